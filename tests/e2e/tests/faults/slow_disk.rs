//! Writes beyond the disks' throughput are refused before replication.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Instant;

use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
use torc_e2e::http::{Client, Request};
use torc_e2e::shim;
use torc_e2e::workload::is_long;

/// The largest group commit, of 4 MiB, takes 0.5 s. At 2 s the node would count as sick, and `r=all` would be refused.
const DISK_BYTES_PER_SECOND: usize = 8 << 20;
const VALUE_BYTES: usize = 1 << 20;
/// Together they keep 12 s of disk time outstanding, against a deadline of 8 s.
const WRITERS: usize = 96;
/// The slow gossip keeps a node that waits for its disk from being marked down.
const CONFIG: &str = "partition_bits = 4\ndeadline = \"8s\"\n[gossip]\ninterval = \"500ms\"\n";

/// The outcomes of all writers so far.
#[derive(Debug, Default)]
struct Counts {
    written: AtomicUsize,
    refused: AtomicUsize,
}

impl Counts {
    fn is_enough(&self) -> bool {
        let written_min = if is_long() { 48 } else { 12 };
        self.written.load(Relaxed) >= written_min && self.refused.load(Relaxed) >= WRITERS
    }
}

/// Writes until both outcomes have occurred often enough. Returns each key, and whether its write was acknowledged.
fn write_until_enough(node: &Node, writer: usize, counts: &Counts) -> Vec<(String, bool)> {
    let (mut client, mut outcomes) = (Client::new(node.http, READY_MAX), Vec::new());
    let began = Instant::now();
    while !counts.is_enough() {
        assert!(began.elapsed() < 4 * READY_MAX, "timed out with {counts:?}");
        let key = format!("/kv/default/{writer}-{}", outcomes.len());
        let response = client
            .send(&Request::put(&key, vec![7; VALUE_BYTES]))
            .expect("a response");
        if response.status == 204 {
            counts.written.fetch_add(1, Relaxed);
        } else {
            assert_eq!(response.status, 503, "{}", response.text());
            assert_eq!(
                response.json()["outcome"],
                "not-written",
                "{}",
                response.text()
            );
            assert!(response.header("retry-after").is_some());
            counts.refused.fetch_add(1, Relaxed);
        }
        outcomes.push((key, response.status == 204));
    }
    outcomes
}

#[test]
fn excess_writes_are_refused_before_replication() {
    let mut cluster = Cluster::empty(Options {
        config: Some(CONFIG.to_owned()),
        ..Options::default()
    });
    let peers: Vec<_> = (0..3).map(|_| cluster.add().peer).collect();
    // The first coordinator's own disk is fast, and the second one's is slow.
    for node in &mut cluster.nodes[1..] {
        node.options
            .environment
            .extend(shim::slow_disk(DISK_BYTES_PER_SECOND));
    }
    cluster.form(&peers);
    let (nodes, counts) = (&cluster.nodes, &Counts::default());
    let outcomes: Vec<_> = thread::scope(|scope| {
        let start = |writer: usize| {
            scope.spawn(move || write_until_enough(&nodes[writer % 2], writer, counts))
        };
        let writers: Vec<_> = (0..WRITERS).map(start).collect();
        writers
            .into_iter()
            .flat_map(|writer| writer.join().expect("a writer"))
            .collect()
    });
    eprintln!("{counts:?}");
    for node in &nodes[..2] {
        node.wait_metric(
            "torc_shed_total",
            &[("reason", "write_backpressure")],
            |count| count > 0.0,
        );
    }
    nodes[0].put("/kv/default/afterwards?w=all", vec![7; VALUE_BYTES]);
    for (key, written) in outcomes {
        assert_eq!(
            nodes[0].get(&format!("{key}?r=all")).is_some(),
            written,
            "{key}"
        );
    }
}
