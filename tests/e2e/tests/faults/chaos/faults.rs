//! The faults: each is injected, lasts for a while under load, and is undone.

use std::thread;
use std::time::Duration;

use torc_e2e::cluster::Formation;
use torc_e2e::http::Request;
use torc_e2e::proxy::Link;
use torc_e2e::wait;

use super::{SETTLE_TIMEOUT, Scenario};

/// Less than the reserve, so that ordinary writes are refused.
const FREE_BYTES: u64 = 12 * 1024 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Fault {
    /// One node is cut off in both directions, until the others have noticed.
    Isolate,
    /// `kill -9` of one node, followed by a restart.
    Kill,
    /// SIGSTOP of one node, for less or more than the failure detector's timeout.
    Pause,
    /// One direction between two nodes is cut.
    CutOneWay,
    /// Both directions between two nodes are cut; the others see both.
    CutPair,
    /// Delay, loss, duplication and reordering on every link (proxies only).
    BadLinks,
    /// One node's wall clock jumps by seconds, and stays there for a while.
    ClockJump,
    /// One node's wall clock jumps by minutes, beyond the allowed drift.
    LargeClockJump,
    /// The disk of one node is full.
    FullDisk,
    /// `kill -9` of all nodes at once.
    KillAll,
    /// SIGTERM, followed by a restart.
    Restart,
    /// SIGSTOP of two nodes: no quorum for the keys that they share.
    PauseMajority,
}

/// The order in which each fault is first injected, with the most revealing first.
pub(crate) const ALL_FAULTS: [Fault; 12] = [
    Fault::Isolate,
    Fault::Kill,
    Fault::CutOneWay,
    Fault::FullDisk,
    Fault::Pause,
    Fault::BadLinks,
    Fault::ClockJump,
    Fault::KillAll,
    Fault::CutPair,
    Fault::PauseMajority,
    Fault::LargeClockJump,
    Fault::Restart,
];

/// Injects a fault and undoes it. Returns `false` if this setup does not support it.
pub(crate) fn inject(scenario: &mut Scenario, fault: Fault) -> bool {
    let size = scenario.cluster.nodes.len();
    let victim = scenario.random.below(size);
    let other = (victim + 1 + scenario.random.below(size - 1)) % size;
    match fault {
        Fault::Isolate => isolate(scenario, victim),
        Fault::Kill => {
            scenario.cluster.nodes[victim].kill();
            let down = scenario.fault_duration(300, 3_000);
            thread::sleep(down);
            start(scenario, victim);
        }
        Fault::KillAll => {
            scenario.cluster.kill_all();
            scenario.cluster.restart_all();
        }
        Fault::Restart => {
            scenario.cluster.nodes[victim].stop();
            start(scenario, victim);
        }
        Fault::Pause => {
            scenario.cluster.nodes[victim].pause();
            let paused = scenario.fault_duration(300, 5_000);
            thread::sleep(paused);
            scenario.cluster.nodes[victim].resume();
        }
        Fault::PauseMajority => {
            scenario.cluster.nodes[victim].pause();
            scenario.cluster.nodes[other].pause();
            let paused = scenario.fault_duration(300, 1_500);
            thread::sleep(paused);
            scenario.cluster.nodes[other].resume();
            thread::sleep(paused);
            scenario.cluster.nodes[victim].resume();
        }
        Fault::CutOneWay => {
            scenario.net.set_cut(victim, other, true);
            let cut = scenario.fault_duration(500, 4_000);
            thread::sleep(cut);
            scenario.net.set_cut(victim, other, false);
        }
        Fault::CutPair => {
            let both = [(victim, other), (other, victim)];
            for (from, to) in both {
                scenario.net.set_cut(from, to, true);
            }
            let cut = scenario.fault_duration(500, 4_000);
            thread::sleep(cut);
            for (from, to) in both {
                scenario.net.set_cut(from, to, false);
            }
        }
        Fault::BadLinks => return bad_links(scenario),
        Fault::ClockJump => {
            let by = [-20_000, -5_000, 700, 20_000][scenario.random.below(4)];
            jump_clock(scenario, victim, by, 1_000, 3_000);
        }
        Fault::LargeClockJump => {
            let by = [-120_000, 120_000][scenario.random.below(2)];
            jump_clock(scenario, victim, by, 1_000, 2_000);
        }
        Fault::FullDisk => return full_disk(scenario),
    }
    true
}

fn start(scenario: &mut Scenario, node: usize) {
    scenario.cluster.nodes[node].start(&Formation::Known);
}

/// Also checks that cuts work: the other nodes must see the victim go down and come back.
fn isolate(scenario: &mut Scenario, victim: usize) {
    let size = scenario.cluster.nodes.len();
    let others: Vec<usize> = (0..size).filter(|node| *node != victim).collect();
    let live = |scenario: &Scenario, count: f64| {
        for node in &others {
            let node = &scenario.cluster.nodes[*node];
            node.wait_metric("torc_nodes_live", &[], |live| (live - count).abs() < 0.5);
        }
    };
    let both = |cut: bool| {
        for other in &others {
            scenario.net.set_cut(victim, *other, cut);
            scenario.net.set_cut(*other, victim, cut);
        }
    };
    both(true);
    live(scenario, others.len() as f64);
    thread::sleep(Duration::from_millis(500));
    both(false);
    live(scenario, size as f64);
}

fn bad_links(scenario: &mut Scenario) -> bool {
    let mut below = |bound: usize| scenario.random.below(bound) as u64;
    let bad = Link {
        cut: false,
        lost: below(150) as u32,
        doubled: below(100) as u32,
        delay_us: below(20_000),
        jitter_us: 1_000 + below(60_000),
    };
    if !scenario.net.set_bad(Some(bad)) {
        return false;
    }
    let time = scenario.fault_duration(2_000, 5_000);
    thread::sleep(time);
    scenario.net.set_bad(None)
}

fn jump_clock(scenario: &mut Scenario, victim: usize, by_ms: i64, from_ms: u64, to_ms: u64) {
    let set = |scenario: &Scenario, ms: i64| {
        scenario.clocks[victim]
            .set_ms(ms)
            .unwrap_or_else(|error| panic!("set a clock: {error}"));
    };
    set(scenario, by_ms);
    let time = scenario.fault_duration(from_ms, to_ms);
    thread::sleep(time);
    set(scenario, 0);
}

/// Fills the third node's disk. The node must survive, and accept writes again afterwards.
fn full_disk(scenario: &mut Scenario) -> bool {
    let Some(disk) = &scenario.disk else {
        return false;
    };
    let node = &scenario.cluster.nodes[2];
    let (pid, before) = (node.pid(), node.log().len());
    let squeeze = disk.squeeze(FREE_BYTES, || {
        if node.log_since(before).contains("disk is full") {
            return Ok(());
        }
        Err("the node has not noticed".to_owned())
    });
    // The other nodes keep working, but a write that needs this replica must fail.
    let is_replica = |key: &String| {
        let owners = node.assert_command(&format!("ring owners {key} --output json"), 0, "");
        let owners: serde_json::Value = serde_json::from_str(&owners).expect("JSON");
        owners["owners"].to_string().contains(&node.name)
    };
    let mut keys = (0..50).map(|number| format!("full-disk-{number}"));
    let key = keys.find(is_replica).expect("a key of this node");
    let write_to_all = || {
        let request = Request::put(&format!("/kv/default/{key}?w=all&deadline=2s"), "x");
        node.ask(&request).map(|response| response.status)
    };
    let refused = write_to_all();
    assert!(
        matches!(refused, Ok(503 | 507)),
        "w=all on a full disk: {refused:?}"
    );
    thread::sleep(Duration::from_millis(if scenario.long {
        1_500
    } else {
        500
    }));
    std::fs::remove_file(&squeeze).unwrap_or_else(|error| panic!("free disk space: {error}"));
    wait::until(
        "writes to be accepted again",
        SETTLE_TIMEOUT,
        || match write_to_all() {
            Ok(204) => Ok(()),
            other => Err(format!("{other:?}")),
        },
    );
    assert_eq!(scenario.cluster.nodes[2].pid(), pid);
    true
}
