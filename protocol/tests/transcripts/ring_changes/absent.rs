//! Ring changes while members are down: skipping them, amending a change, and naming what it still waits for.

use torc_protocol::cluster_admin::{ChangeWait, Obstacles};
use torc_ring::Feature;

use super::*;

/// Crashes members, and waits until the others have noticed.
fn lose(world: &mut World, indexes: &[usize]) {
    for &index in indexes {
        world.crash(index);
    }
    world.run(6 * SECOND);
}

fn switches(world: &mut World) -> bool {
    let begun = world
        .latest()
        .and_then(|it| it.change_begun())
        .expect("a change");
    let ended = |w: &World| {
        w.latest()
            .and_then(|it| it.last_change)
            .is_some_and(|it| it.ring == begun)
    };
    world.run_till(40 * SECOND, ended) && end(world) == Some(ChangeEnd::Switched)
}

fn begin_join(world: &mut World) -> usize {
    world.cover_delay = 3 * SECOND;
    let late = world.add(Flags::Join(vec![0]), 0);
    let is_listed = |w: &World| {
        w.latest()
            .is_some_and(|it| it.member(id(w, late)).is_some())
    };
    assert!(
        world.run_till(10 * SECOND, is_listed),
        "{}",
        world.account()
    );
    late
}

fn waits(world: &mut World) -> Vec<ChangeWait> {
    world.status(0).waits
}

#[test]
fn join_skips_a_dead_member_once_finalized() {
    for (version, finishes) in [
        (Feature::LostBuckets, false),
        (Feature::AbsentMembers, true),
    ] {
        let mut world = formed_at(1, 7, version.version());
        lose(&mut world, &[6]);
        begin_join(&mut world);
        assert_eq!(switches(&mut world), finishes, "{}", world.account());
        let named = (!finishes).then(|| ChangeWait::Down(id(&world, 6)));
        assert_eq!(waits(&mut world), Vec::from_iter(named));
        assert_eq!(world.status(0).dispensable, [].into());
        world.start(6);
        assert!(world.run_till(20 * SECOND, World::is_formed));
    }
}

#[test]
fn joiner_is_not_called_down_before_it_could_respond() {
    let mut world = formed(12, 5);
    let late = begin_join(&mut world);
    world.crash(late);
    world.run(SECOND);
    for index in 0..5 {
        assert_eq!(world.status(index).waits, []);
    }
    world.run(7 * SECOND);
    assert_eq!(waits(&mut world), [ChangeWait::Down(id(&world, late))]);
    assert_eq!(world.status(0).dispensable, [id(&world, late)].into());
}

#[test]
fn change_is_amended_when_a_donor_dies() {
    let mut world = formed(2, 7);
    world.nodes[6].covers = false;
    begin_join(&mut world);
    let first = ring(&world);
    world.crash(6);
    assert!(switches(&mut world), "{}", world.account());
    assert_eq!(ring(&world).0, first.0 + 2, "one amendment, and the switch");
}

#[test]
fn every_member_foresees_that_the_change_goes_on_without_a_dead_donor() {
    let mut world = formed(2, 7);
    world.nodes[6].covers = false;
    begin_join(&mut world);
    world.crash(6);
    world.run(7 * SECOND);
    let dead = id(&world, 6);
    assert_eq!(waits(&mut world), [ChangeWait::Down(dead)]);
    for index in 0..6 {
        assert_eq!(world.status(index).dispensable, [dead].into());
    }
    assert!(switches(&mut world), "{}", world.account());
}

#[test]
fn change_that_has_run_for_long_waits_as_long_for_a_restart() {
    let mut world = formed(3, 7);
    world.nodes[6].covers = false;
    slow_joiner(&mut world);
    let first = ring(&world);
    world.run(60 * SECOND);
    world.crash(6);
    world.run(50 * SECOND);
    assert_eq!(ring(&world), first);
    world.run(20 * SECOND);
    assert!(ring(&world) > first);
}

#[test]
fn change_is_amended_when_a_live_donor_cannot_be_reached() {
    let mut world = formed(4, 7);
    let late = slow_joiner(&mut world);
    world.run(SECOND);
    let (first, node, by) = (ring(&world), id(&world, 6), id(&world, late));
    let obstacles = Obstacles {
        nodes: [node].into(),
        disk_space: false,
    };
    world.input(
        late,
        ClusterInput::Obstacles {
            ring: first,
            shard: 0,
            obstacles,
        },
    );
    world.run(SECOND);
    assert_eq!(waits(&mut world), [ChangeWait::Unreachable { node, by }]);
    assert_eq!(world.status(0).dispensable, [node].into());
    world.nodes[late].covers = true;
    assert!(switches(&mut world), "{}", world.account());
}

#[test]
fn dead_leaver_is_named_and_a_forced_removal_amends_the_change() {
    let mut world = formed(5, 6);
    world.nodes[5].covers = false;
    let (change, node) = (leave(&world, 5), id(&world, 5));
    assert!(world.ask(0, commit(vec![change])).is_ok());
    world.crash(5);
    assert!(!switches(&mut world), "silence is not removal");
    assert_eq!(waits(&mut world), [ChangeWait::Down(node)]);
    assert_eq!(world.status(0).dispensable, [].into());
    world.cover_delay = 3 * SECOND;
    assert!(
        world
            .ask(1, commit(vec![RingChange::Remove { node }]))
            .is_ok()
    );
    assert!(switches(&mut world), "{}", world.account());
}

#[test]
fn two_replacements_finish_together() {
    let mut world = formed(6, 6);
    lose(&mut world, &[4, 5]);
    world.cover_delay = 5 * SECOND;
    for (dead, delay) in [(4, 0), (5, 300 * MS)] {
        let by = world.add(Flags::Join(vec![0]), delay);
        world.nodes[by].replaces = Some(world.nodes[dead].name.clone());
    }
    let replaced = |w: &World| !is_joint(w) && w.members() == [0, 1, 2, 3, 6, 7];
    assert!(world.run_till(40 * SECOND, replaced), "{}", world.account());
}

#[test]
fn dead_joiner_is_dropped_and_joins_again() {
    let mut world = formed(7, 5);
    let lost = slow_joiner(&mut world);
    let other = begin_join(&mut world);
    world.crash(lost);
    assert!(switches(&mut world), "{}", world.account());
    assert_eq!(world.members(), [0, 1, 2, 3, 4, other]);
    world.nodes[lost].covers = true;
    world.start(lost);
    let joined = |w: &World| w.is_formed() && w.members().contains(&lost);
    assert!(world.run_till(40 * SECOND, joined), "{}", world.account());
}

#[test]
fn plan_survives_the_release_of_hint_holders() {
    let mut world = formed(8, 6);
    begin_join(&mut world);
    assert!(switches(&mut world));
    let planned = world.latest().cloned().expect("formed");
    let holders = |w: &World| {
        w.latest()
            .map_or(0, |it| it.extensions.hint_holders.nodes().count())
    };
    assert!(holders(&world) > 0);
    world.run(SECOND);
    for index in world.members() {
        world.input(index, ClusterInput::HintsCleared(planned.ring_version));
    }
    assert!(world.run_till(5 * SECOND, |w| holders(w) == 0 && w.is_formed()));
    assert_eq!(
        world.latest().map(|it| it.version.0),
        Some(planned.version.0 + 1)
    );
    let (changes, version) = (vec![leave(&world, 5)], Some(planned.version));
    assert!(
        world
            .ask(0, AdminRequest::Commit { changes, version })
            .is_ok()
    );
}

#[cfg(feature = "mutants")]
mod mutants {
    use torc_protocol::mutant::Mutant;

    use super::*;

    fn formed_with(seed: u64, count: usize, mutant: Option<Mutant>) -> World {
        let mut world = World::new(seed, Weather::CALM);
        world.mutant = mutant;
        form(world, count)
    }

    #[test]
    fn joiner_serves_without_waiting_for_a_dead_member() {
        for mutant in [None, Some(Mutant::JoinerAwaitsAbsent)] {
            let mut world = formed_with(11, 7, mutant);
            lose(&mut world, &[6]);
            let late = begin_join(&mut world);
            let serves = world.run_till(SECOND, |w| w.nodes[late].serves);
            assert_eq!(serves, mutant.is_none(), "{}", world.account());
        }
    }

    #[test]
    fn switch_needs_a_majority_of_each_shrunk_partition() {
        for mutant in [None, Some(Mutant::ShrinkUnchecked)] {
            // This member holds every partition, before and after, so it neither gains nor loses one.
            let mut world = formed_with(9, 5, mutant);
            let (node, weight) = (id(&world, 4), 1_000);
            let reweigh = commit(vec![RingChange::Reweigh { node, weight }]);
            assert!(world.ask(0, reweigh).is_ok());
            assert!(world.run_till(20 * SECOND, World::is_formed));
            world.cover_delay = 3 * SECOND;
            world.checks_switches = false;
            let bucket = "default".to_owned();
            let shrink = commit(vec![RingChange::Replicas { bucket, n: 2 }]);
            assert!(world.ask(0, shrink).is_ok());
            world.crash(4);
            assert_eq!(switches(&mut world), mutant.is_some());
        }
    }

    #[test]
    fn switch_needs_a_majority_of_the_new_ring() {
        for mutant in [None, Some(Mutant::TargetMajorityUnchecked)] {
            // With one replica, the dead members have no part in the leavers' partitions.
            let mut world = formed_with(9, 5, mutant);
            let bucket = "default".to_owned();
            assert!(
                world
                    .ask(0, commit(vec![RingChange::Replicas { bucket, n: 1 }]))
                    .is_ok()
            );
            assert!(world.run_till(20 * SECOND, World::is_formed));
            lose(&mut world, &[3, 4]);
            world.cover_delay = 3 * SECOND;
            world.checks_switches = false;
            let change = leave(&world, 2);
            assert!(world.ask(0, commit(vec![change])).is_ok());
            assert_eq!(switches(&mut world), mutant.is_some());
        }
    }

    #[test]
    fn holder_report_of_an_earlier_ring_does_not_count() {
        for mutant in [None, Some(Mutant::StaleHolderReport)] {
            let mut world = formed_with(10, 6, mutant);
            let earlier = ring(&world);
            begin_join(&mut world);
            assert!(switches(&mut world));
            let listed = world.latest().cloned().expect("formed");
            for index in world.members() {
                world.input(index, ClusterInput::HintsCleared(earlier));
            }
            world.run(10 * SECOND);
            assert_eq!(world.latest() != Some(&listed), mutant.is_some());
        }
    }
}
