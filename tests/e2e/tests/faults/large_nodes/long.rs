//! The scenarios. They need an optimized binary; `TORC_NODE_MB` sets the size of each node.

use std::thread::sleep;
use std::time::{Duration, Instant};

use torc_e2e::cluster::{Cluster, Formation, Node, Options};
use torc_e2e::wait;

use super::data::{Data, VALUE_BYTES, Writer};
use super::reads::{Reads, Sample};
use super::replicas;

const MB: u64 = 1_000_000;
/// How long a step may take to end healthy. At the default `transfer_rate`, 5 GB take 75 s.
const STEP_MAX: Duration = Duration::from_secs(600);
const QUIET_TIME: Duration = Duration::from_secs(30);
const SHORT_OUTAGE: Duration = Duration::from_secs(3);
const HINT_AGE: Duration = Duration::from_secs(15);
/// The disk space that a test needs, in multiples of one node's data: four nodes, and their compactions.
const SPACE_FACTOR: u64 = 9;

/// Returns the bytes to store on each node, or `None` after a skip.
fn node_bytes() -> Option<u64> {
    let given = std::env::var("TORC_NODE_MB");
    let bytes = MB * given.map_or(5_000, |it| it.parse().expect("TORC_NODE_MB is a number"));
    let disk = nix::sys::statvfs::statvfs(&std::env::temp_dir()).expect("the free disk space");
    if disk.blocks_available() * disk.fragment_size() < SPACE_FACTOR * bytes {
        let needed = SPACE_FACTOR * bytes / MB;
        torc_e2e::skip(&format!(
            "the temporary directory has less than {needed} MB free"
        ));
        return None;
    }
    Some(bytes)
}

/// Three loaded nodes. The writer uses the first, which never stops.
struct Scenario {
    cluster: Cluster,
    data: Data,
    writer: Writer,
}

/// What a step has cost. Bytes are sums over all nodes.
#[derive(Clone, Copy)]
struct Cost {
    until_healthy: Duration,
    reads: Reads,
    written_bytes: u64,
}

impl Scenario {
    fn start(bytes: u64, settings: &str) -> Self {
        let options = Options {
            durability: "fsync",
            ..Options::with_config(&format!("memory = '512MiB'\n{settings}"))
        };
        let (cluster, began) = (Cluster::start(3, options), Instant::now());
        let data = Data::load(&cluster.nodes, bytes);
        println!(
            "\nLoaded {} MB on each node in {:.0?}.\n",
            bytes / MB,
            began.elapsed()
        );
        println!(
            "| Step | Seconds until healthy | MB read | MB read by compaction | MB overwritten |"
        );
        println!("|---|---|---|---|---|");
        let writer = Writer::start(cluster.nodes[0].http, data);
        let mut scenario = Self {
            cluster,
            data,
            writer,
        };
        scenario.step("After loading", |_| {});
        scenario
    }

    fn running(&self) -> impl Iterator<Item = &Node> {
        self.cluster.nodes.iter().filter(|node| node.is_launched())
    }

    /// Runs `action`, waits until every node finds the cluster healthy, and prints a row of the table.
    ///
    /// The time counts from the end of the action, and the bytes from its start.
    fn step(&mut self, name: &str, action: impl FnOnce(&mut Self)) -> Cost {
        let (before, writes) = (Sample::of(&self.cluster.nodes), self.writer.acknowledged());
        action(self);
        let ended = Instant::now();
        self.wait_ring();
        self.wait_status("healthy");
        let cost = Cost {
            until_healthy: ended.elapsed(),
            reads: Sample::of(&self.cluster.nodes).since(&before),
            written_bytes: 3 * (self.writer.acknowledged() - writes) * VALUE_BYTES as u64,
        };
        let [read, compaction, written] =
            [cost.reads.other, cost.reads.compaction, cost.written_bytes].map(megabytes);
        let seconds = cost.until_healthy.as_secs_f64();
        println!("| {name} | {seconds:.1} | {read:.1} | {compaction:.1} | {written:.1} |");
        cost
    }

    /// Waits until the members are exactly the running nodes, and no partition moves.
    fn wait_ring(&self) {
        let mut names: Vec<_> = self.running().map(|node| node.name.clone()).collect();
        names.sort();
        for node in self.running() {
            node.wait_ready_for(STEP_MAX);
            wait::slowly_until(&format!("the ring on {}", node.name), STEP_MAX, || {
                let (mut members, is_changing) = (node.members()?, node.is_changing()?);
                members.sort();
                (members == names && !is_changing)
                    .then_some(())
                    .ok_or_else(|| format!("members {members:?}, changing: {is_changing}"))
            });
        }
    }

    fn wait_status(&self, state: &str) {
        let (count, seconds) = (self.running().count(), STEP_MAX.as_secs());
        let words = format!("status --until {state} --nodes {count} --timeout {seconds}s");
        for node in self.running() {
            node.assert_command(&words, 0, "");
        }
    }

    fn outage(&mut self, node: usize, stop: fn(&mut Node), time: Duration) {
        stop(&mut self.cluster.nodes[node]);
        sleep(time);
        self.cluster.nodes[node].launch(&Formation::Known);
    }

    fn add_node(&mut self, arguments: Option<String>) {
        let contact = self.cluster.nodes[0].peer;
        let node = self.cluster.add();
        node.options.arguments.extend(arguments);
        node.launch(&Formation::Join(vec![contact]));
    }

    fn finish(self) {
        let Self {
            mut cluster,
            mut data,
            writer,
        } = self;
        data.overwrites = writer.finish();
        cluster.wait_synced();
        replicas::stop_and_compare(&mut cluster, &data);
    }
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / MB as f64
}

#[test]
fn every_fault_ends_healthy_with_equal_replicas() {
    let Some(bytes) = node_bytes() else { return };
    let settings = format!("hints.age = '{}s'", HINT_AGE.as_secs());
    let mut scenario = Scenario::start(bytes, &settings);
    let quiet = scenario.step("No fault", |_| sleep(QUIET_TIME));
    scenario.step("Graceful restart", |it| {
        it.outage(1, Node::stop, SHORT_OUTAGE);
    });
    scenario.step("kill -9", |it| it.outage(1, Node::kill, SHORT_OUTAGE));

    let dropped_hints = |it: &Scenario| it.cluster.nodes[0].count("torc_hints_dropped_total", &[]);
    let dropped_before = dropped_hints(&scenario);
    scenario.step("Outage that outlasts its hints", |it| {
        it.outage(1, Node::stop, 2 * HINT_AGE);
    });
    assert!(dropped_hints(&scenario) > dropped_before, "no hint expired");

    // Another node than above, so that the final comparison finds what that one has not caught up on.
    scenario.step("Replacement", |it| {
        let lost = &mut it.cluster.nodes[2];
        lost.kill();
        std::fs::remove_dir_all(&lost.data).expect("delete its data");
        let replace = format!("--replace={}", lost.name);
        it.add_node(Some(replace));
    });
    scenario.step("Join", |it| it.add_node(None));
    scenario.step("Deleting a tenth of the keys", |it| {
        it.data.delete_tenth(&it.cluster.nodes[0]);
    });
    scenario.finish();

    let (read, written) = (quiet.reads.other, quiet.written_bytes);
    println!(
        "Without faults, the nodes read {:.2} times the bytes written.",
        read as f64 / written as f64
    );
    assert!(
        read <= 2 * written,
        "read {read} bytes, and wrote {written}"
    );
}

/// Returns the median seconds until healthy, and the median megabytes read, of three short outages.
fn short_outage(bytes: u64) -> [f64; 2] {
    let mut scenario = Scenario::start(bytes, "");
    let costs = [(); 3]
        .map(|()| scenario.step("Short outage", |it| it.outage(1, Node::stop, SHORT_OUTAGE)));
    scenario.finish();
    let seconds = costs.map(|it| it.until_healthy.as_secs_f64());
    [seconds, costs.map(|it| megabytes(it.reads.other))].map(|mut values| {
        values.sort_by(f64::total_cmp);
        values[1]
    })
}

#[test]
fn short_outage_costs_the_same_with_ten_times_the_data() {
    let Some(bytes) = node_bytes() else { return };
    let sizes = [bytes / 10, bytes];
    let [small, large] = sizes.map(short_outage);
    println!("\n| MB on each node | Seconds until healthy | MB read |\n|---|---|---|");
    for (bytes, [seconds, read]) in sizes.into_iter().zip([small, large]) {
        println!("| {} | {seconds:.1} | {read:.1} |", bytes / MB);
    }
    assert!(large[0] <= 2.0 * small[0], "the time has more than doubled");
    assert!(
        large[1] <= 2.0 * small[1],
        "the bytes read have more than doubled"
    );
}
