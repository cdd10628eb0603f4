//! Six nodes in three zones, so that most requests reach a node that is no replica of their key.

mod growth;
mod traffic;

use std::fs;
use std::time::{Duration, Instant};

use nix::sys::signal::Signal;
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX, STOP_MAX};
use torc_e2e::http::Request;
use torc_e2e::workload::is_long;
use torc_e2e::{ports, redis, shim, wait};

use self::traffic::{BUCKETS, Listeners, Traffic};
use crate::settings::{delay_detection, options};

const ZONES: [&str; 3] = ["a", "b", "c"];
/// A node whose disk has hung for this long counts as down.
const DISK_STALLED_AFTER: Duration = Duration::from_secs(2);

struct Zones {
    cluster: Cluster,
    listeners: Vec<Listeners>,
}

impl Zones {
    /// Starts `size` nodes. The first and the fourth are in zone `a`. `prepare` may change them before.
    fn start(size: usize, durability: &'static str, prepare: impl FnOnce(&mut Cluster)) -> Self {
        let mut options = options(durability, "");
        delay_detection(&mut options);
        Self::start_with(size, options, prepare)
    }

    fn start_with(size: usize, options: Options, prepare: impl FnOnce(&mut Cluster)) -> Self {
        let mut cluster = Cluster::empty(options);
        let mut listeners = Vec::new();
        for zone in ZONES.into_iter().cycle().take(size) {
            let (node, resp) = (cluster.add(), ports::free());
            node.options.arguments.extend([
                format!("--zone={zone}"),
                format!("--resp={resp}"),
                "--resp-buckets=redis".to_owned(),
            ]);
            listeners.push(Listeners {
                http: node.http,
                resp,
            });
        }
        prepare(&mut cluster);
        let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
        cluster.form(&peers);
        Self { cluster, listeners }
    }

    fn with_traffic() -> (Self, Traffic) {
        let zones = Self::start(6, "os", |_| {});
        let traffic = zones.start_traffic();
        (zones, traffic)
    }

    fn start_traffic(&self) -> Traffic {
        for (bucket, flags) in BUCKETS {
            let create = format!("bucket create {bucket} {flags}");
            self.cluster.nodes[0].assert_command(&create, 0, bucket);
        }
        for node in &self.cluster.nodes {
            node.wait_command("bucket list", BUCKETS[BUCKETS.len() - 1].0);
        }
        Traffic::start(self.listeners.clone())
    }

    fn listeners_without(&self, absent: &[usize]) -> Vec<Listeners> {
        let others = (0..self.listeners.len()).filter(|at| !absent.contains(at));
        others.map(|at| self.listeners[at]).collect()
    }
}

/// Pauses a node, and waits until none of its threads runs.
fn freeze(node: &Node) {
    node.pause();
    wait::until("all threads to stop", READY_MAX, || {
        let threads = fs::read_dir(format!("/proc/{}/task", node.pid())).expect("its threads");
        threads.flatten().try_for_each(|thread| {
            let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
            status.contains("State:\tT").then_some(()).ok_or(status)
        })
    });
}

#[test]
fn restarting_zone_by_zone_fails_no_request() {
    let (mut zones, traffic) = Zones::with_traffic();
    let count = if is_long() { ZONES.len() } else { 1 };
    for (first, zone) in ZONES.into_iter().enumerate().take(count) {
        let (members, witness) = ([first, first + 3], (first + 1) % 3);
        let question = format!("status --safe-to-stop zone:{zone}");
        let answer = format!("(node-{}, node-{}) is safe to stop", first + 1, first + 4);
        zones.cluster.nodes[witness].wait_command(&question, &answer);
        traffic.set_nodes(zones.listeners_without(&members));
        for member in members {
            zones.cluster.nodes[member].signal(Signal::SIGTERM);
        }
        for member in members {
            assert!(zones.cluster.nodes[member].wait_exit(STOP_MAX).success());
        }
        traffic.run();
        zones.cluster.restart_all();
        traffic.set_nodes(zones.listeners.clone());
        traffic.run();
    }
    let failures = traffic.finish();
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn killed_or_frozen_node_fails_only_requests_in_flight() {
    let (mut zones, traffic) = Zones::with_traffic();
    let assert_no_later_failure = || {
        let down = Instant::now();
        traffic.run();
        let failures = traffic.take_failures().into_iter();
        let later = failures.filter(|it| it.sent > down).map(|it| it.what);
        assert_eq!(later.collect::<Vec<_>>(), [""; 0]);
    };
    traffic.set_nodes(zones.listeners_without(&[3]));
    traffic.run();
    assert!(traffic.take_failures().is_empty());

    freeze(&zones.cluster.nodes[3]);
    assert_no_later_failure();
    zones.cluster.nodes[3].resume();
    zones.cluster.wait_members(6);
    traffic.run();
    let failures = traffic.take_failures();
    assert!(failures.is_empty(), "{failures:#?}");

    zones.cluster.nodes[3].kill();
    assert_no_later_failure();
    let failures = traffic.finish();
    assert!(failures.is_empty(), "{failures:#?}");
}

#[test]
fn nodes_and_zones_are_judged_together_with_the_dead() {
    let mut zones = Zones::start(5, "os", |_| {});
    let assert_answer = |node: &Node, nodes: &str, code, answer: &str| {
        node.assert_command(&format!("status --safe-to-stop {nodes}"), code, answer);
    };
    let node = &zones.cluster.nodes[0];
    node.wait_command("status --safe-to-stop node-2 node-5", "are safe to stop");
    for (nodes, reason) in [
        // Only node-3, alone in its zone, is sure to share a partition with node-1.
        ("node-1,node-3", "no quorum without node-1, node-3"),
        ("zone:a --safe-to-stop node-3", "node-1, node-3, node-4"),
        ("node-1,node-9", "no member has the name or id `node-9`"),
        ("zone:d", "the zones are a, b, c"),
        (",", "an empty list is not safe"),
    ] {
        assert_answer(node, nodes, 1, reason);
    }
    zones.cluster.nodes[3].kill();
    let node = &zones.cluster.nodes[0];
    assert_answer(node, "zone:b", 1, "node-2, node-4, node-5");
    let (code, text) = node.operate("status --safe-to-stop zone:a,node-4 --output json");
    let json: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    assert_eq!(code, Some(0), "{text}");
    assert_eq!(json["nodes"], serde_json::json!(["node-1", "node-4"]));
}

/// The disk hangs for as long as the writes run, so a write that waits for it fails.
#[test]
fn siblings_writes_do_not_wait_for_a_hanging_disk() {
    let switch = |cluster: &Cluster| cluster.folder().join("hang");
    let zones = Zones::start(4, "fsync", |cluster| {
        let environment = shim::hanging_disk(shim::Hang::Syncs, &switch(cluster));
        cluster.nodes[3].options.environment.extend(environment);
        // Each shard learns from its own writes.
        let arguments = &mut cluster.nodes[0].options.arguments;
        arguments.push("--set=shards=1".to_owned());
    });
    zones.cluster.create_bucket_in_mode("carts", "siblings");
    let node = &zones.cluster.nodes[0];
    for key in 0..16 {
        node.put(&format!("/kv/carts/before-{key}?w=all"), "v");
    }
    let hung = Instant::now();
    fs::write(switch(&zones.cluster), "").expect("hang the disk");
    for key in 0..16 {
        let first = Request::put(&format!("/kv/carts/onset-{key}?deadline=500ms"), "v");
        node.ask(&first).expect("a response");
    }
    for key in 0..16 {
        // Until it counts as down, the node with that disk responds to reads, so it does not count as silent.
        let read = Request::get(&format!("/kv/carts/after-{key}?r=all"));
        let read = node.ask(&read).expect("a response");
        let is_down = hung.elapsed() >= DISK_STALLED_AFTER
            && read.json()["type"] == "urn:torc:problem:unavailable";
        assert!(read.status == 404 || is_down, "{}", read.text());
        node.put(&format!("/kv/carts/after-{key}"), "v");
    }
}

#[test]
fn status_names_a_slow_disk() {
    let switch = |cluster: &Cluster| cluster.folder().join("slow");
    let zones = Zones::start(3, "fsync", |cluster| {
        let environment = shim::slow_syncs(&switch(cluster));
        cluster.nodes[2].options.environment.extend(environment);
    });
    let (node, note) = (&zones.cluster.nodes[0], "The disk of node-3 is slow");
    let wait_for_note = |is_shown: bool| {
        wait::slowly_until("the note to change", 2 * READY_MAX, || {
            node.put("/kv/default/k?w=all", "v");
            let status = node.ask_admin(&Request::get("/status"))?.text();
            (status.contains(note) == is_shown)
                .then_some(())
                .ok_or(status)
        });
    };
    fs::write(switch(&zones.cluster), "").expect("slow the disk down");
    wait_for_note(true);
    node.assert_command("status --until healthy", 0, note);
    if is_long() {
        fs::remove_file(switch(&zones.cluster)).expect("restore the disk");
        wait_for_note(false);
    }
}

#[test]
fn publish_counts_a_node_as_soon_as_it_is_back() {
    let mut zones = Zones::start(3, "os", |_| {});
    let subscribe = |node: Listeners| {
        let mut subscriber = redis::Client::connect(node.resp);
        subscriber.expect("SUBSCRIBE news => [subscribe news :1]");
        subscriber
    };
    let mut publisher = redis::Client::connect(zones.listeners[0].resp);
    let mut steady = subscribe(zones.listeners[1]);
    let _frozen = subscribe(zones.listeners[2]);
    publisher.expect("PUBLISH news 1 => :2");
    freeze(&zones.cluster.nodes[2]);
    publisher.expect("PUBLISH news 2 => :1\nPUBLISH news 3 => :1");
    zones.cluster.nodes[2].resume();
    zones.cluster.nodes[2].stop();
    publisher.expect("PUBLISH news 4 => :1");
    zones.cluster.nodes[2].start(&Formation::Known);
    zones.cluster.nodes[0].wait_command("status --safe-to-stop node-2", "is safe to stop");
    let _restarted = subscribe(zones.listeners[2]);
    publisher.expect("PUBLISH news 5 => :2");
    for number in 1..=5 {
        let message = steady.receive().expect("a message").text();
        assert_eq!(message, format!("[message news {number}]"));
    }
}
