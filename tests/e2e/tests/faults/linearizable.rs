//! Puts and gets through all nodes with r = w = quorum are linearizable per key while nodes are killed and paused.
//! Each test runs for ten minutes with `TORC_LONG=1`, or for `TORC_SECONDS`. The short form injects each fault once.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use torc_e2e::cluster::{Cluster, Formation};
use torc_e2e::history;
use torc_e2e::linearize::check;
use torc_e2e::workload::{Load, Mix, Random, is_long, seed};

use crate::settings::options_for;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Kill,
    KillAll,
    Pause,
    PauseMajority,
    GracefulStop,
}

const FAULTS: [Fault; 5] = [
    Fault::Kill,
    Fault::Pause,
    Fault::KillAll,
    Fault::PauseMajority,
    Fault::GracefulStop,
];

/// The downtime in the short form. A pause lasts twice as long, which exceeds the failure detector's timeout.
const SHORT_DOWNTIME: Duration = Duration::from_millis(700);

fn inject(cluster: &mut Cluster, fault: Fault, downtime: Duration, random: &mut Random) {
    let victim = random.below(cluster.nodes.len());
    let other = (victim + 1) % cluster.nodes.len();
    match fault {
        Fault::Kill => {
            cluster.nodes[victim].kill();
            thread::sleep(downtime);
            cluster.nodes[victim].start(&Formation::Known);
        }
        Fault::KillAll => {
            cluster.kill_all();
            cluster.restart_all();
        }
        Fault::GracefulStop => {
            cluster.nodes[victim].stop();
            thread::sleep(downtime / 2);
            cluster.nodes[victim].start(&Formation::Known);
        }
        Fault::Pause => {
            cluster.nodes[victim].pause();
            thread::sleep(downtime * 2);
            cluster.nodes[victim].resume();
        }
        Fault::PauseMajority => {
            cluster.nodes[victim].pause();
            cluster.nodes[other].pause();
            thread::sleep(downtime / 2);
            cluster.nodes[other].resume();
            thread::sleep(downtime / 2);
            cluster.nodes[victim].resume();
        }
    }
}

/// How long faults are injected: `TORC_SECONDS`, else ten minutes in the long form and zero in the short form.
fn duration() -> Duration {
    let given = std::env::var("TORC_SECONDS")
        .ok()
        .and_then(|seconds| seconds.parse().ok());
    Duration::from_secs(given.unwrap_or(if is_long() { 600 } else { 0 }))
}

#[test]
fn three_nodes_are_linearizable_while_they_are_killed_and_paused() {
    run(3, "os", duration());
}

#[test]
fn five_nodes_are_linearizable_while_they_are_killed_and_paused() {
    // Here most requests reach a node that is not a replica of the key.
    run(5, "fsync", duration());
}

fn run(nodes: usize, durability: &'static str, time: Duration) {
    let seed = seed();
    let mut random = Random(seed);
    let long = !time.is_zero();
    let mut cluster = Cluster::start(nodes, options_for(long, durability, ""));
    let mix = Mix {
        clients: 12,
        operations_max: usize::MAX,
        get_query: "r=quorum&deadline=1s",
        put_query: "w=quorum&deadline=1s",
        timeout: Duration::from_millis(1_500),
        pace: Duration::from_millis(match time.as_secs() {
            0 => 15,
            1..=60 => 1,
            _ => 5,
        }),
        ..Mix::default()
    };
    let load = Load::start(&cluster.addresses(), &mix, seed);
    load.wait_for_successes(200);
    let began = Instant::now();
    let mut injected: BTreeMap<Fault, u32> = BTreeMap::new();
    for number in 0.. {
        // Each kind once, then at random.
        let random_fault = FAULTS[random.below(FAULTS.len())];
        let fault = FAULTS.get(number).copied().unwrap_or(random_fault);
        if number >= FAULTS.len() && began.elapsed() >= time {
            break;
        }
        if long {
            let downtime = Duration::from_millis(300 + random.below(4_000) as u64);
            inject(&mut cluster, fault, downtime, &mut random);
            thread::sleep(Duration::from_millis(500));
        } else {
            inject(&mut cluster, fault, SHORT_DOWNTIME, &mut random);
            load.wait_for_successes(150);
        }
        *injected.entry(fault).or_default() += 1;
    }
    cluster.wait_members(nodes);
    load.wait_for_total_successes(1_000);
    let seen = load.finish_reading(&cluster.addresses());
    eprintln!(
        "{injected:?}, {} succeeded, {} failed",
        seen.succeeded(),
        seen.failures_count
    );
    match check(&seen.operations) {
        Ok(checked) => eprintln!("{checked:?}"),
        Err(violation) => {
            let path = cluster.folder().join("history.txt");
            let dumped = history::dump(&seen.operations, &path);
            panic!(
                "seed {seed}: {violation}\nthe whole history: {} ({dumped:?})",
                path.display()
            );
        }
    }
}
