//! Every node's status reports a stalled disk, a cut link or a paused node.

mod logs;

use std::fs;
use std::time::Instant;

use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::process::torc;
use torc_e2e::proxy::{Link, Network};
use torc_e2e::shim::{self, Hang};
use torc_e2e::wait;

fn three_nodes(durability: &'static str) -> Cluster {
    let mut cluster = Cluster::empty(Options {
        durability,
        config: Some("partition_bits = 4\n".to_owned()),
        request_max: READY_MAX,
        ..Options::default().default_deadline()
    });
    for _ in 0..3 {
        cluster.add();
    }
    cluster
}

fn wait_healthy(cluster: &Cluster) {
    for node in &cluster.nodes {
        node.assert_command("status --until healthy --timeout 30s", 0, "healthy");
    }
}

/// Waits until each node's status gives `reason`, and prints the time since the fault.
#[track_caller]
fn assert_detected(nodes: &[Node], since: Instant, reason: &str) {
    for node in nodes {
        let what = format!("{} to report {reason:?}", node.name);
        wait::slowly_until(&what, 2 * READY_MAX, || {
            let status = node.ask_admin(&Request::get("/status"))?.text();
            status.contains(reason).then_some(()).ok_or(status)
        });
    }
    eprintln!("{reason:?} was reported after {:?}", since.elapsed());
    for node in nodes {
        let status = node.assert_command("status --check", 1, reason);
        assert!(status.contains("another node failure would"), "{status}");
    }
    nodes[0].assert_command("status --until healthy --timeout 1s", 3, "not healthy");
}

fn assert_stalled_disk_is_reported(durability: &'static str, hang: Hang, under_load: bool) {
    let mut cluster = three_nodes(durability);
    let switch = cluster.folder().join("hang");
    let environment = &mut cluster.nodes[2].options.environment;
    environment.extend(shim::hanging_disk(hang, &switch));
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
    cluster.form(&peers);
    wait_healthy(&cluster);
    let (healthy, stalled) = (&cluster.nodes[0], &cluster.nodes[2]);
    healthy.put("/kv/default/before?w=all&deadline=20s", "v");

    fs::write(&switch, "").expect("hang the disk");
    let since = Instant::now();
    if under_load {
        for number in 0..20 {
            healthy.put(&format!("/kv/default/{number}?deadline=20s"), "v");
        }
    }
    assert_detected(&cluster.nodes, since, "The disk of node-3 is stalled");
    for node in &cluster.nodes {
        node.assert_command("status --safe-to-stop node-2", 1, "disk of node-3");
    }
    healthy.wait_command("status --safe-to-stop node-3", "is safe to stop");
    let get = |path| stalled.ask(&Request::get(path)).expect("a response");
    assert_eq!(get("/health/live").status, 200);
    assert_eq!(get("/health/ready").status, 503);
    assert_eq!(
        get("/health").json()["components"]["store"]["status"],
        "down"
    );
    let refused = stalled.ask(&Request::put("/kv/default/k", "v"));
    let refused = refused.expect("a response").json();
    assert_eq!(refused["type"], "urn:torc:problem:not-ready");
    assert_eq!(refused["outcome"], "not-written");
    stalled.wait_metric("torc_finding", &[("kind", "disk-stalled")], |on| on > 0.0);
    stalled.wait_metric("torc_disk_pending_write_seconds", &[], |age| age >= 5.0);

    fs::remove_file(&switch).expect("release the disk");
    wait_healthy(&cluster);
    stalled.put("/kv/default/after?w=all&deadline=20s", "v");
}

#[test]
fn frozen_disk_of_an_idle_node_is_reported() {
    assert_stalled_disk_is_reported("fsync", Hang::Writes, false);
}

/// Here a write blocks a thread of the async runtime.
#[test]
fn frozen_disk_is_reported_without_fsync() {
    assert_stalled_disk_is_reported("os", Hang::Writes, true);
}

#[test]
fn hung_fsync_is_reported_while_writes_complete() {
    assert_stalled_disk_is_reported("interval", Hang::Syncs, true);
}

#[test]
fn cut_link_is_reported_by_every_node() {
    let mut cluster = three_nodes("os");
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
    let network = Network::start(&peers, 1);
    let fronts: Vec<_> = (0..3).map(|node| network.front(node)).collect();
    for (node, front) in cluster.nodes.iter_mut().zip(&fronts) {
        let advertise = ["--advertise-peer".to_owned(), front.to_string()];
        node.options.arguments.extend(advertise);
    }
    cluster.form(&fronts);
    wait_healthy(&cluster);

    for directions in [&[(1, 2), (2, 1)][..], &[(1, 2)]] {
        for &(from, to) in directions {
            let cut = Link {
                cut: true,
                ..Link::default()
            };
            network.set(from, to, cut);
        }
        assert_detected(&cluster.nodes, Instant::now(), "node-3 cannot reach node-2");
        for node in &cluster.nodes {
            node.assert_command("status --safe-to-stop node-1", 1, "cannot reach node-2");
        }
        cluster.nodes[0].wait_command("status --safe-to-stop node-2", "is safe to stop");
        let kind = [("kind", "peer-unreachable")];
        cluster.nodes[1].wait_metric("torc_finding", &kind, |on| on > 0.0);

        network.set_all(Link::default());
        wait_healthy(&cluster);
    }
}

#[test]
fn paused_node_is_reported_even_if_it_is_the_first_address() {
    let mut cluster = three_nodes("os");
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
    cluster.form(&peers);
    wait_healthy(&cluster);
    cluster.nodes[0].wait_command("status --check", "healthy");
    let paused = &cluster.nodes[2];
    paused.pause();
    let since = Instant::now();
    cluster.nodes[0].assert_command("status --safe-to-stop node-2", 1, "node-2, node-3");
    let reason = format!("node-3 ({}) is down", paused.http);
    assert_detected(&cluster.nodes[..2], since, &reason);

    let addresses = format!("{},{}", paused.admin, cluster.nodes[0].admin);
    let mut status = torc(cluster.folder());
    let output = status.args(["status", "--admin", &addresses]).output();
    let output = output.expect("run torc");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(text.contains(&reason), "{output:?}");

    paused.resume();
    wait_healthy(&cluster);
    cluster.nodes[2].assert_command("status --check", 0, "healthy");
}
