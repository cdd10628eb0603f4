//! Large clusters, with the default gossip settings.

use torc_e2e::cluster::READY_MAX;
use torc_e2e::http::Request;
use torc_e2e::metrics::sum_series;
use torc_e2e::wait;

use super::Zones;

#[test]
fn scrape_with_few_peers_has_every_metric_and_names_three_members() {
    let zones = Zones::start(9, "os", |_| {});
    let node = &zones.cluster.nodes[0];
    for key in 0..96 {
        assert_eq!(node.get(&format!("/kv/default/{key}?r=all")), None);
    }
    for peer in &zones.cluster.nodes[1..] {
        wait::slowly_until("a measured clock offset", READY_MAX, || {
            let drift = node.metric("torc_clock_drift_seconds", &[("peer", &peer.name)])?;
            drift.ok_or_else(|| format!("no series for {}", peer.name))
        });
    }
    let [all, few] = ["/metrics", "/metrics?peers=few"]
        .map(|it| node.ask_admin(&Request::get(it)).expect("metrics").text());
    for line in all.lines().filter(|it| it.starts_with("# TYPE")) {
        assert!(few.contains(line), "{line}");
    }
    let count = |text: &str, name: &str| text.matches(&format!("{name}{{peer=\"node-")).count();
    for name in ["torc_peer_rtt_seconds", "torc_clock_drift_seconds"] {
        assert_eq!((count(&all, name), count(&few, name)), (8, 3), "{name}");
        assert!(sum_series(&few, name, &[("peer", "(others)")]).is_some());
    }
    assert_eq!(count(&few, "torc_peer_reply_seconds_count"), 3);
    let bytes = |text| sum_series(text, "torc_peer_bytes_total", &[]);
    assert!(bytes(&few) >= bytes(&all));
}

mod long {
    use std::time::{Duration, Instant};

    use nix::sys::signal::Signal;
    use torc_e2e::cluster::{Formation, Node, READY_MAX};

    use crate::settings::options_for;
    use crate::zones::{ZONES, Zones};

    const KEYS: usize = 600;
    /// How long no member may be marked down, before any is stopped.
    const IDLE_TIME: Duration = Duration::from_secs(20);

    fn read_all(nodes: &[Node]) {
        let running = nodes.iter().filter(|it| it.is_launched());
        for (key, node) in (0..KEYS).zip(running.cycle()) {
            let value = node.get(&format!("/kv/default/{key}"));
            assert_eq!(value, Some(key.to_string().into_bytes()));
        }
    }

    /// Waits until each running node knows that exactly the others are down.
    fn await_detection(nodes: &[Node]) {
        let running: Vec<_> = nodes.iter().filter(|it| it.is_launched()).collect();
        for node in &running {
            node.wait_metric("torc_nodes_live", &[], |live| {
                live as usize == running.len()
            });
        }
    }

    fn times_marked_down(nodes: &[Node]) -> usize {
        let count = |node: &Node| node.log().matches("peer marked down").count();
        nodes.iter().map(count).sum()
    }

    #[test]
    fn sixty_nodes_form_serve_replace_one_and_restart_zone_by_zone() {
        let size = std::env::var("TORC_NODES").map_or(60, |it| it.parse().expect("a number"));
        let start = Instant::now();
        let report = |step: &str, nodes: &[Node]| {
            let down = times_marked_down(nodes);
            println!(
                "{step} after {:.0?}; marked down {down} times",
                start.elapsed()
            );
            down
        };
        let mut zones = Zones::start_with(size, options_for(true, "fsync", ""), |_| {});
        report("formed", &zones.cluster.nodes);
        for (key, node) in (0..KEYS).zip(zones.cluster.nodes.iter().cycle()) {
            node.put(&format!("/kv/default/{key}"), key.to_string());
        }
        let down = report("filled", &zones.cluster.nodes);
        std::thread::sleep(IDLE_TIME);
        read_all(&zones.cluster.nodes);
        assert_eq!(report("served", &zones.cluster.nodes), down);

        let (traffic, contact) = (zones.start_traffic(), zones.cluster.nodes[0].peer);
        traffic.set_nodes(zones.listeners[..3].to_vec());
        traffic.run();
        let lost = &mut zones.cluster.nodes[size - 1];
        lost.stop();
        std::fs::remove_dir_all(&lost.data).expect("delete its data");
        await_detection(&zones.cluster.nodes);
        report("one node lost", &zones.cluster.nodes);
        let lost = &mut zones.cluster.nodes[size - 1];
        lost.options
            .arguments
            .push(format!("--replace={}", lost.name));
        lost.launch(&Formation::Join(vec![contact]));
        lost.options.arguments.pop();
        lost.wait_ready_for(4 * READY_MAX);
        zones.cluster.wait_members(size);
        report("replaced", &zones.cluster.nodes);

        for (first, zone) in ZONES.into_iter().enumerate() {
            let members: Vec<usize> = (first..size).step_by(ZONES.len()).collect();
            traffic.set_nodes(zones.listeners_without(&members)[..3].to_vec());
            let nodes = &mut zones.cluster.nodes;
            nodes[first + 1].wait_command(
                &format!("status --safe-to-stop zone:{zone}"),
                "is safe to stop",
            );
            for &member in &members {
                nodes[member].signal(Signal::SIGTERM);
            }
            for &member in &members {
                assert!(nodes[member].wait_exit(READY_MAX).success());
            }
            await_detection(nodes);
            read_all(nodes);
            traffic.run();
            zones.cluster.restart_all();
            report(&format!("zone {zone} restarted"), &zones.cluster.nodes);
        }
        let failures = traffic.finish();
        assert!(failures.is_empty(), "{failures:#?}");
        read_all(&zones.cluster.nodes);
    }
}
