//! Cluster formation: scripted transcripts, then random runs with message loss and crashes.

use std::sync::Arc;

use crate::world::{Flags, Weather, World};
use torc_protocol::agree::Ballot;
use torc_protocol::cluster_io::{
    BootstrapRefusal, ChangeOutcome, ClusterEvent, ClusterInput, ClusterOutput,
};
use torc_protocol::cluster_message::{ClusterMessage, JoinRefusal};
use torc_protocol::hlc::Hlc;
use torc_protocol::time::{MS, SECOND};
use torc_protocol::wire::{self, Blob};
use torc_ring::config::Secret;
use torc_ring::{ClusterId, ConfigVersion};

fn three(seed: u64) -> World {
    let mut world = World::new(seed, Weather::CALM);
    world.add(Flags::Bootstrap, 0);
    world.add(Flags::Join(vec![0]), 0);
    world.add(Flags::Join(vec![0]), 0);
    assert!(
        world.run_till(10 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
    world
}

#[test]
fn a_node_alone_bootstraps_and_serves() {
    let mut world = World::new(1, Weather::CALM);
    world.add(Flags::Bootstrap, 0);
    assert!(
        world.run_till(SECOND, World::is_formed),
        "{}",
        world.account()
    );
    assert_eq!(world.members(), [0]);
}

#[test]
fn a_second_bootstrap_is_refused() {
    let mut world = World::new(1, Weather::CALM);
    world.add(Flags::Bootstrap, 0);
    world.run(SECOND);
    let machine = world.nodes[0].machine.as_mut().expect("up");
    let now = torc_protocol::time::Now::default();
    let again = ClusterInput::Bootstrap {
        cluster: ClusterId(9),
        seed: 1,
        secret: Secret([1; 32]),
        partition_bits: 4,
    };
    machine.handle(now, again);
    let refused = std::iter::from_fn(|| machine.next_output()).any(|output| {
        matches!(
            output,
            ClusterOutput::BootstrapRefused(BootstrapRefusal::Used {
                cluster: ClusterId(1),
                version: ConfigVersion(1)
            })
        )
    });
    assert!(refused);
}

#[test]
fn joins_that_arrive_together_become_one_change() {
    let mut world = World::new(1, Weather::CALM);
    world.add(Flags::Bootstrap, 0);
    world.add(Flags::Join(vec![0]), SECOND);
    world.add(Flags::Join(vec![0]), SECOND);
    world.run(2 * SECOND);
    assert!(world.is_formed(), "{}", world.account());
    assert_eq!(world.members(), [0, 1, 2]);
    assert_eq!(
        world.latest().map(|config| config.version),
        Some(ConfigVersion(3)),
        "a joint phase and a switch"
    );
    assert_eq!(
        world.outcomes(0),
        [
            ChangeOutcome::Started,
            ChangeOutcome::Proposed,
            ChangeOutcome::Committed
        ]
    );
}

#[test]
fn joins_through_any_contact_are_quick() {
    let mut world = three(2);
    let before = world.now;
    world.add(Flags::Join(vec![4, 2]), 0);
    world.add(Flags::Join(vec![3, 1]), 300 * MS);
    assert!(
        world.run_till(10 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
    assert_eq!(world.members(), [0, 1, 2, 3, 4]);
    assert!(
        world.now - before < 5 * SECOND,
        "took {} ms",
        (world.now - before) / MS
    );
}

#[test]
fn torn_batch_leaves_no_gap_in_config_history() {
    // A crash may persist any prefix of the batch in flight. Found by simulator seed 1326.
    let mut left = 0;
    loop {
        let mut world = three(5);
        for _ in 0..4 {
            let latest = world.latest().cloned().expect("it is formed");
            let next = ClusterInput::Propose(Arc::new(latest.reissued()));
            world.input(0, next);
            world.run(SECOND);
        }
        let late = world.add(Flags::Join(vec![0]), 0);
        let mut way = None;
        for _ in 0..20_000 {
            way = world.older_on_its_way(late);
            if way.is_some() {
                break;
            }
            world.run(MS / 2);
        }
        let (commit, older) = way.expect("the joiner fetches older versions");
        assert!(older > 3, "several versions at once: {older}");
        world.crash_within(late, commit, left);
        let kept = world.history(late);
        let newest = *kept.last().expect("the config that it joined with");
        let first = newest + 1 - kept.len() as u64;
        let gapless: Vec<u64> = (first..=newest).collect();
        assert_eq!(kept, gapless, "{left} of {older} writes are on its disk");
        world.start_later(late, 0);
        let all = |w: &World| {
            let latest = w.latest().map_or(0, |config| config.version.0);
            w.is_formed() && w.history(late) == (1..=latest).collect::<Vec<u64>>()
        };
        assert!(world.run_till(60 * SECOND, all), "{}", world.account());
        if left == older {
            return;
        }
        left += 1;
    }
}

#[test]
fn join_with_a_taken_name_is_refused() {
    let mut world = three(4);
    let twin = world.add(Flags::Join(vec![0]), 0);
    world.nodes[twin].name = "node-1".into();
    assert!(world.run_till(10 * SECOND, |w| w.nodes[twin].refused.is_some()));
    assert_eq!(
        world.nodes[twin].refused,
        Some(JoinRefusal::NameTaken {
            name: "node-1".into()
        })
    );
}

#[test]
fn unreachable_joiner_is_refused_and_retries() {
    let mut world = three(5);
    let typo = world.add(Flags::Join(vec![0]), 0);
    world.nodes[typo].wrong_address = true;
    assert!(
        world.run_till(20 * SECOND, |w| w.nodes[typo].refused.is_some()),
        "{}",
        world.account()
    );
    assert!(matches!(
        world.nodes[typo].refused,
        Some(JoinRefusal::Unreachable {
            reached: 0,
            members: 3,
            ..
        })
    ));
    assert_eq!(world.members(), [0, 1, 2], "nothing was proposed");
    world.nodes[typo].wrong_address = false;
    assert!(
        world.run_till(20 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
    assert_eq!(world.members(), [0, 1, 2, 3]);
}

#[test]
fn foreign_clusters_are_reported_by_both_sides() {
    let mut world = World::new(6, Weather::CALM);
    world.add(Flags::Bootstrap, 0);
    world.add(Flags::Bootstrap, 0);
    world.run(SECOND);
    let other = world.nodes[1].id;
    world.input(0, ClusterInput::Contacts(vec![other]));
    world.run(SECOND);
    for index in 0..2 {
        let said = world.nodes[index]
            .events
            .iter()
            .filter(|e| matches!(e, ClusterEvent::Foreign { .. }));
        assert_eq!(said.count(), 1, "node {index}");
    }
    let lost = world.add(Flags::Join(vec![0, 1]), 0);
    world.run(10 * SECOND);
    let refused = matches!(
        world.nodes[lost].refused,
        Some(JoinRefusal::OtherCluster { .. })
    );
    assert!(refused || world.nodes[lost].serves, "{}", world.account());
}

#[test]
fn a_cold_start_of_all_nodes_does_not_deadlock() {
    let mut world = three(7);
    world.run(20 * SECOND);
    (0..3).for_each(|index| world.crash(index));
    world.run(SECOND);
    (0..3).for_each(|index| world.start(index));
    assert!(
        world.run_till(2 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
}

#[test]
fn restart_needs_one_live_peer_to_serve() {
    let mut world = three(8);
    world.crash(1);
    world.crash(2);
    world.start(2);
    assert!(
        world.run_till(5 * SECOND, |w| w.nodes[2].serves),
        "{}",
        world.account()
    );
    world.crash(0);
    world.crash(2);
    world.start(2);
    world.run(30 * SECOND);
    assert!(!world.nodes[2].serves, "no peer confirmed the start check");
    let waits = |event: &ClusterEvent| {
        matches!(
            event,
            ClusterEvent::StartWaits {
                confirmed: 0,
                members: 2
            }
        )
    };
    assert!(
        world.nodes[2].events.iter().any(waits),
        "a StartWaits event is emitted"
    );
    world.start(0);
    assert!(
        world.run_till(5 * SECOND, |w| w.nodes[2].serves && w.nodes[0].serves),
        "{}",
        world.account()
    );
}

#[test]
fn an_old_disk_image_is_noticed_before_the_node_votes_or_serves() {
    let mut world = three(9);
    world.run(10 * SECOND);
    let image = world.nodes[2].disk.clone();
    world.run(20 * SECOND);
    world.crash(2);
    world.nodes[2].disk = image;
    world.start(2);
    assert!(
        world.run_till(5 * SECOND, |w| w.nodes[2].amnesia),
        "{}",
        world.account()
    );
    assert!(!world.nodes[2].serves);
}

#[test]
fn restarted_peer_detects_a_rolled_back_disk() {
    let mut world = three(10);
    world.run(10 * SECOND);
    let image = world.nodes[2].disk.clone();
    world.run(200 * SECOND);
    (0..3).for_each(|index| world.crash(index));
    world.nodes[2].disk = image;
    world.start(0);
    world.start(2);
    assert!(
        world.run_till(5 * SECOND, |w| w.nodes[2].amnesia),
        "{}",
        world.account()
    );
}

#[test]
fn join_waits_for_a_dead_member_to_return() {
    let mut world = three(11);
    world.crash(2);
    // A dead member cannot report completion, so no join finishes meanwhile.
    let late = world.add(Flags::Join(vec![0]), 0);
    world.run(8 * SECOND);
    assert_eq!(world.members(), [0, 1, 2]);
    world.start(2);
    assert!(
        world.run_till(20 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
    assert!(world.members().contains(&late));
}

/// Simulates a proposer that sends Accept for the next version to node `index` only, then disappears.
fn accept_from_a_dead_proposer(world: &mut World, index: usize) -> ConfigVersion {
    let latest = Arc::clone(world.latest().expect("formed"));
    let next = latest.with_members(latest.current.clone());
    let from = world.nodes[(index + 1) % 3].id;
    let hlc = Hlc::from_micros(1_700_000_000 * SECOND + world.now);
    let ballot = Ballot { hlc, node: from };
    let config = Blob(wire::encode_config(&next).expect("encodes"));
    let message = ClusterMessage::Accept { ballot, config };
    world.input(index, ClusterInput::Peer { from, hlc, message });
    next.version
}

#[test]
fn acceptor_completes_a_dead_proposers_value() {
    let mut world = three(14);
    let version = accept_from_a_dead_proposer(&mut world, 1);
    assert!(
        world.run_till(10 * SECOND, |w| w.decided.contains_key(&version)),
        "{}",
        world.account()
    );
    assert!(
        world.run_till(SECOND, World::is_formed),
        "{}",
        world.account()
    );
}

#[test]
fn returning_node_applies_all_missed_versions() {
    let mut world = three(15);
    world.crash(2);
    for _ in 0..20 {
        let version = accept_from_a_dead_proposer(&mut world, 0);
        assert!(world.run_till(10 * SECOND, |w| w.decided.contains_key(&version)));
        world.run(2 * SECOND);
    }
    // `World` checks the order. A slow drain makes several decided versions queue up.
    world.weather.delay = 200 * MS;
    world.start(2);
    assert!(
        world.run_till(30 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
}

#[test]
fn skewed_clock_is_distrusted_until_corrected() {
    let mut world = three(13);
    world.nodes[2].clock_ahead = 70_000_000;
    assert!(world.run_till(3 * SECOND, |w| !w.nodes[2].trusted));
    assert!(world.nodes[0].trusted && world.nodes[1].trusted);
    world.nodes[2].clock_ahead = -2_000_000;
    assert!(world.run_till(3 * SECOND, |w| w.nodes[2].trusted));
    let warned =
        |event: &ClusterEvent| matches!(event, ClusterEvent::ClockDrift { warn: true, .. });
    assert!(world.nodes[2].events.iter().any(warned));
}

/// Forms clusters of 1 to 5 nodes under message loss, duplication and delay, failed commits and crashes.
/// [`World`] checks its invariants at every step, and all nodes must end at the same config.
#[test]
fn formation_survives_storms_and_crashes() {
    let (first, seeds) = crate::seeds(300, 2_000);
    let (mut refused, mut formed) = (0, 0);
    for seed in first..first + seeds {
        let world = storm(seed);
        refused += world
            .nodes
            .iter()
            .filter(|node| node.refused.is_some())
            .count();
        formed += world.members().len();
    }
    println!("{seeds} worlds: {formed} members, {refused} joiners refused");
}

fn storm(seed: u64) -> World {
    let mut world = World::new(seed, Weather::STORM);
    let count = 1 + (seed % 5) as usize;
    world.add(Flags::Bootstrap, 0);
    for index in 1..count {
        let other = world.rng().between(0, count as u64) as usize;
        let delay = world.rng().between(0, 3 * SECOND);
        let contacts = if other == index {
            vec![0]
        } else {
            vec![0, other]
        };
        world.add(Flags::Join(contacts), delay);
    }
    for index in 0..count {
        world.nodes[index].clock_ahead = world.rng().between(0, 800_000).cast_signed() - 400_000;
    }
    let crashes = world.rng().between(0, 12);
    let end = world.now + 20 * SECOND;
    for _ in 0..crashes {
        let pause = world.rng().between(10 * MS, 3 * SECOND);
        world.run(pause);
        let victim = world.rng().between(0, count as u64) as usize;
        world.crash(victim);
        let back = world.rng().between(0, 4 * SECOND);
        world.start_later(victim, back);
    }
    world.run_until(end.max(world.now));
    world.weather = Weather::CALM;
    (0..count).for_each(|index| world.start(index));
    let formed = world.run_till(120 * SECOND, World::is_formed);
    assert!(formed, "seed {seed}: {}", world.account());
    world
}
