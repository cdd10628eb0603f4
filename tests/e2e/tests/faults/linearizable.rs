//! Puts and gets through all nodes with r = w = quorum are linearizable per key while nodes are killed and paused.
//! Each test runs for ten minutes with `TORC_LONG=1`, or for `TORC_SECONDS`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use torc_e2e::cluster::{Cluster, Formation, Options, READY_MAX};
use torc_e2e::linearize::check;
use torc_e2e::workload::{Load, Mix, Random, is_long, seed};
use torc_e2e::{history, wait};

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

/// Runs the load for a while, so that a fault can take effect.
fn run_for(load: &Load, time: Duration) {
    let end = load.now_ns() + time.as_nanos() as u64;
    wait::until("time to pass", time + READY_MAX, || {
        if load.now_ns() >= end {
            Ok(())
        } else {
            Err("not yet")
        }
    });
}

fn inject(cluster: &mut Cluster, fault: Fault, load: &Load, random: &mut Random) {
    let victim = random.below(cluster.nodes.len());
    let other = (victim + 1) % cluster.nodes.len();
    let downtime = Duration::from_millis(300 + random.below(4_000) as u64);
    match fault {
        Fault::Kill => {
            cluster.nodes[victim].kill();
            run_for(load, downtime);
            cluster.nodes[victim].start(&Formation::Known);
        }
        Fault::KillAll => {
            cluster.kill_all();
            cluster.restart_all();
        }
        Fault::GracefulStop => {
            cluster.nodes[victim].stop();
            run_for(load, downtime / 2);
            cluster.nodes[victim].start(&Formation::Known);
        }
        Fault::Pause => {
            cluster.nodes[victim].pause();
            run_for(load, downtime * 2);
            cluster.nodes[victim].resume();
        }
        Fault::PauseMajority => {
            cluster.nodes[victim].pause();
            cluster.nodes[other].pause();
            run_for(load, downtime / 2);
            cluster.nodes[other].resume();
            run_for(load, downtime / 2);
            cluster.nodes[victim].resume();
        }
    }
}

/// How long faults are injected: `TORC_SECONDS`, else ten minutes in the long form.
fn duration() -> Duration {
    let given = std::env::var("TORC_SECONDS")
        .ok()
        .and_then(|seconds| seconds.parse().ok());
    Duration::from_secs(given.unwrap_or(if is_long() { 600 } else { 15 }))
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
    let mut cluster = Cluster::start(
        nodes,
        Options {
            durability,
            ..Options::default()
        },
    );
    let mix = Mix {
        clients: 12,
        operations_max: usize::MAX,
        get_query: "r=quorum&deadline=1s",
        put_query: "w=quorum&deadline=1s",
        timeout: Duration::from_millis(1_500),
        pace: Duration::from_millis(if time.as_secs() > 60 { 5 } else { 1 }),
        ..Mix::default()
    };
    let load = Load::start(&cluster.addresses(), &mix, seed);
    run_for(&load, Duration::from_secs(1));
    let began = Instant::now();
    let mut injected: BTreeMap<Fault, u32> = BTreeMap::new();
    for number in 0.. {
        // Each kind once, then at random.
        let random_fault = FAULTS[random.below(FAULTS.len())];
        let fault = FAULTS.get(number).copied().unwrap_or(random_fault);
        if number >= FAULTS.len() && began.elapsed() >= time {
            break;
        }
        inject(&mut cluster, fault, &load, &mut random);
        *injected.entry(fault).or_default() += 1;
        run_for(&load, Duration::from_millis(500));
    }
    cluster.wait_members(nodes);
    let seen = load.finish_reading(&cluster.addresses());
    eprintln!(
        "{injected:?}, {} succeeded, {} failed",
        seen.succeeded(),
        seen.failures_count
    );
    assert!(
        seen.succeeded() > 1_000,
        "too few successful operations for a meaningful check: {}",
        seen.succeeded()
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
