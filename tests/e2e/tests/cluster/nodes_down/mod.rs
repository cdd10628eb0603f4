//! Maintenance while members are down, with more nodes than replicas.

mod clients;
mod space;

use std::time::{Duration, Instant};

use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use torc_e2e::http::{self, Request};
use torc_e2e::wait;
use torc_e2e::workload::is_long;

use clients::{BUCKETS, Clients};

/// Tombstones may be collected after 10 s + 2 × 2 s.
const CONFIG: &str = "partition_bits = 6\nmemory = \"256MiB\"\ndeadline = \"10s\"\ndeadline_max = \"10s\"\n\
    [clock]\ndrift_warn = \"1s\"\ndrift_max = \"2s\"\n[floor]\ninterval = \"5s\"\n";
/// Covers the detection of a dead member, an amendment, and the transfer.
const CHANGE_MAX: Duration = Duration::from_secs(120);

fn add_in_zone(cluster: &mut Cluster, zone: usize) -> &mut Node {
    let node = cluster.add();
    node.options
        .arguments
        .extend(["--zone".to_owned(), format!("z{zone}")]);
    node
}

/// Starts `size` nodes; the one at index i is in zone i mod `zones`.
fn start(size: usize, zones: usize, config: &str) -> Cluster {
    let mut cluster = Cluster::empty(Options {
        config: Some(config.to_owned()),
        ..Options::default()
    });
    let peers: Vec<_> = (0..size)
        .map(|index| add_in_zone(&mut cluster, index % zones).peer)
        .collect();
    cluster.form(&peers);
    cluster
}

/// Starts a node that joins through the first one, and returns its index.
fn join(cluster: &mut Cluster, zone: usize, replaces: Option<&str>) -> usize {
    let contact = Formation::Join(vec![cluster.nodes[0].peer]);
    let node = add_in_zone(cluster, zone);
    let before = node.options.arguments.len();
    node.options.arguments.extend(
        replaces
            .into_iter()
            .flat_map(|name| ["--replace".to_owned(), name.to_owned()]),
    );
    node.launch(&contact);
    node.options.arguments.truncate(before);
    cluster.nodes.len() - 1
}

/// Waits until no change runs, and the ring has `size` members but none of `gone`.
#[track_caller]
fn wait_ring(node: &Node, size: usize, gone: &[&str]) {
    wait::slowly_until("the ring change to finish", CHANGE_MAX, || {
        // In this order, because joiners are listed as soon as their change begins.
        let (members, is_changing) = (node.members()?, node.is_changing()?);
        let is_done = !is_changing
            && members.len() == size
            && !members.iter().any(|it| gone.contains(&it.as_str()));
        is_done
            .then_some(())
            .ok_or_else(|| format!("{members:?}, changing: {is_changing}"))
    });
}

/// Waits until the node has heard nothing from `name` for long enough to plan without it.
fn wait_absent(node: &Node, name: &str) {
    wait::slowly_until("the member to count as absent", READY_MAX, || {
        let change = node.ask_admin(&Request::get("/ring/change"))?.json();
        let mut nodes = change["nodes"].as_array().into_iter().flatten();
        let silent = nodes
            .find(|it| it["name"] == name)
            .and_then(|it| it["silent_ms"].as_u64());
        (silent > Some(6_000))
            .then_some(())
            .ok_or(format!("{silent:?}"))
    });
}

fn collected(cluster: &Cluster) -> f64 {
    let running = cluster.nodes.iter().filter(|node| node.is_launched());
    running
        .filter_map(|node| node.metric("torc_tombstones_collected_total", &[]).ok()?)
        .sum()
}

/// Sends a request for each of 150 keys that the clients leave alone, and asserts the status of the response.
#[track_caller]
fn send_to_idle_keys(node: &Node, status: u16, request: impl Fn(&str) -> Request) {
    for bucket in BUCKETS {
        for key in 0..50 {
            let path = format!("/kv/{bucket}/idle-{key}");
            let response = http::send(node.http, &request(&path), READY_MAX).expect("a response");
            assert_eq!(response.status, status, "{path}: {}", response.text());
        }
    }
}

#[test]
fn twelve_nodes_are_maintained_with_one_dead_and_restarted_by_zone() {
    // The long form has the machine to itself, so its requests must meet the default deadline.
    let config = if is_long() {
        CONFIG.replace("deadline = \"10s\"\n", "")
    } else {
        CONFIG.to_owned()
    };
    let mut cluster = start(12, 3, &config);
    for mode in &BUCKETS[1..] {
        cluster.create_bucket_in_mode(mode, mode);
    }
    let clients = Clients::start(&cluster.addresses());
    let mut kills = Vec::new();
    let mut kill = |cluster: &mut Cluster, index: usize| {
        clients.avoid(cluster.nodes[index].http);
        let before = Instant::now();
        cluster.nodes[index].kill();
        kills.push((before, Instant::now()));
    };
    clients.wait_for_requests(600);
    let (dead, leaver, replaced) = (4, 5, 7);
    send_to_idle_keys(&cluster.nodes[0], 204, |path| {
        Request::put(&format!("{path}?w=all"), "deleted later")
    });
    kill(&mut cluster, dead);
    send_to_idle_keys(&cluster.nodes[0], 204, Request::delete);

    let joined = [join(&mut cluster, 1, None), join(&mut cluster, 2, None)];
    wait_ring(&cluster.nodes[0], 14, &[]);
    for index in joined {
        cluster.nodes[index].wait_ready();
        clients.add(cluster.nodes[index].http);
    }

    clients.drain(cluster.nodes[leaver].http);
    let text = cluster.nodes[0].assert_command("ring leave node-6 --yes", 0, "done");
    assert!(
        text.contains("node-5 is down and keeps its partitions"),
        "{text}"
    );
    assert!(cluster.nodes[leaver].wait_exit(READY_MAX).success());

    kill(&mut cluster, replaced);
    let replacement = join(&mut cluster, 1, Some("node-8"));
    wait_ring(&cluster.nodes[0], 13, &["node-6", "node-8"]);
    cluster.nodes[replacement].wait_ready();
    clients.add(cluster.nodes[replacement].http);

    let before = collected(&cluster);
    wait::slowly_until("tombstones to be collected", CHANGE_MAX, || {
        (collected(&cluster) > before).then_some(()).ok_or("none")
    });

    cluster.nodes[dead].start(&Formation::Known);
    cluster.wait_members(13);
    clients.add(cluster.nodes[dead].http);
    send_to_idle_keys(&cluster.nodes[dead], 404, Request::get);
    cluster.nodes[0].wait_command("status", "torc ring rebalance");
    cluster.nodes[0].assert_command("ring rebalance --yes", 0, "done");
    cluster.wait_members(13);
    cluster.nodes[0].assert_command("ring rebalance --yes", 0, "nothing was changed");

    for zone in 0..3 {
        restart_zone(&mut cluster, &clients, &format!("z{zone}"));
    }

    let (keys, mut failures) = clients.finish();
    failures.retain(|it| {
        !kills
            .iter()
            .any(|&(before, after)| it.began <= after && it.ended >= before)
    });
    assert!(failures.is_empty(), "{failures:#?}");
    // `r=all` fails until gossip has told the reading node that the last zone is back.
    cluster.wait_members(13);
    for keys in keys {
        keys.check_all(cluster.nodes[dead].http);
    }
    send_to_idle_keys(&cluster.nodes[dead], 404, |path| {
        Request::get(&format!("{path}?r=all"))
    });
}

fn restart_zone(cluster: &mut Cluster, clients: &Clients, zone: &str) {
    let check = format!("status --safe-to-stop zone:{zone}");
    wait::slowly_until("the zone to be safe to stop", READY_MAX, || {
        match cluster.nodes[0].operate(&check) {
            (Some(0), _) => Ok(()),
            (_, text) => Err(text),
        }
    });
    let is_inside =
        |node: &&mut Node| node.is_launched() && node.options.arguments.iter().any(|it| it == zone);
    let mut nodes: Vec<&mut Node> = cluster.nodes.iter_mut().filter(is_inside).collect();
    for node in &*nodes {
        clients.drain(node.http);
    }
    std::thread::scope(|scope| {
        for node in &mut nodes {
            scope.spawn(|| node.stop());
        }
    });
    clients.wait_for_requests(100);
    for node in &mut *nodes {
        node.launch(&Formation::Known);
    }
    for node in nodes {
        node.wait_ready();
        clients.add(node.http);
    }
}

#[test]
fn two_dead_nodes_are_replaced_while_a_sloppy_bucket_stays_writable() {
    let mut cluster = start(6, 1, CONFIG);
    cluster.nodes[0].assert_command("bucket create sloppy --sloppy true", 0, "sloppy");
    cluster.nodes[4].kill();
    cluster.nodes[5].kill();
    wait_absent(&cluster.nodes[0], "node-6");
    let write_all = |cluster: &Cluster, value: &str| {
        for key in 0..100 {
            cluster.nodes[key % 4].put(&format!("/kv/sloppy/{key}"), value);
        }
    };
    cluster.nodes[0].wait_command("status", "node-6");
    write_all(&cluster, "before");

    // Some partitions have only one live replica, and silence is not removal.
    join(&mut cluster, 0, Some("node-5"));
    cluster.nodes[1].wait_command("status", "`--replace node-6`");
    write_all(&cluster, "during");

    join(&mut cluster, 0, Some("node-6"));
    wait_ring(&cluster.nodes[0], 6, &["node-5", "node-6"]);
    cluster.wait_members(6);
    cluster.nodes[0].assert_command("status --until synced --timeout 60s", 0, "");
    for key in 0..100 {
        let value = cluster.nodes[6].get(&format!("/kv/sloppy/{key}?r=one"));
        assert_eq!(value.as_deref(), Some(&b"during"[..]), "{key}");
    }
}

#[test]
fn change_just_after_a_death_says_that_it_continues_and_advises_no_removal() {
    let mut cluster = start(5, 1, CONFIG);
    cluster.nodes[4].kill();
    let text = cluster.nodes[0].assert_command("ring leave node-4 --yes", 0, "done");
    // A plan that is made more than five seconds after the death does not wait at all.
    assert!(
        text.contains("will continue without this node by itself")
            || text.contains("node-5 is down and keeps its partitions"),
        "{text}"
    );
    assert!(!text.contains("--force"), "{text}");
}
