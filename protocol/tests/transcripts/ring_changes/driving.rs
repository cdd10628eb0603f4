//! Cleanup, and driving a ring change to its switch or abort.

use super::*;

#[test]
fn cleanup_precedes_applying_a_config() {
    let mut world = formed(29, 4);
    world.weather.full_disk = 5;
    world.nodes[1].leftovers = 3_000;
    let change = leave(&world, 3);
    assert!(world.ask(0, commit(vec![change])).is_ok());
    assert!(
        world.run_till(30 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
    assert_eq!(world.nodes[1].leftovers, 0, "the world checks the order");
}

#[test]
fn node_down_during_a_change_cleans_up() {
    let mut world = formed(30, 4);
    world.crash(1);
    let change = RingChange::Replicas {
        bucket: "default".into(),
        n: 2,
    };
    assert!(world.ask(0, commit(vec![change])).is_ok());
    world.run(2 * SECOND);
    assert!(world.ask(0, AdminRequest::Abort).is_ok());
    world.nodes[1].leftovers = 7;
    world.start(1);
    assert!(
        world.run_till(30 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
    assert_eq!(world.nodes[1].leftovers, 0);
}

#[test]
fn change_survives_a_crash_of_its_driver() {
    let mut world = formed(23, 5);
    world.cover_delay = 3 * SECOND;
    let change = leave(&world, 4);
    assert!(world.ask(0, commit(vec![change])).is_ok());
    world.crash(0);
    world.run(SECOND);
    world.start(0);
    let left = |w: &World| w.nodes[4].removed && w.is_formed();
    assert!(world.run_till(30 * SECOND, left), "{}", world.account());
}

#[test]
fn switch_waits_for_every_target_member() {
    let mut world = formed(24, 4);
    world.nodes[1].covers = false;
    let change = leave(&world, 3);
    assert!(world.ask(0, commit(vec![change])).is_ok());
    world.run(60 * SECOND);
    assert!(is_joint(&world), "a retained replica has not completed");
    assert!(!world.nodes[3].removed);
}

#[test]
fn aborted_changes_completion_does_not_count() {
    let mut world = formed(25, 4);
    let change = leave(&world, 3);
    assert!(world.ask(0, commit(vec![change.clone()])).is_ok());
    let old = ring(&world);
    assert!(is_joint(&world));
    assert!(world.ask(0, AdminRequest::Abort).is_ok());
    assert!(
        world.run_till(5 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
    (0..4).for_each(|index| world.nodes[index].covers = false);
    assert!(world.ask(0, commit(vec![change])).is_ok());
    world.run(SECOND);
    for index in 0..4 {
        // Late progress reports from the first change.
        let progress = torc_protocol::cluster_admin::Progress {
            covered: true,
            ..Default::default()
        };
        let message = ClusterMessage::Progress {
            ring: old,
            progress,
        };
        let (from, hlc) = (id(&world, index), Hlc(0));
        world.input(0, ClusterInput::Peer { from, hlc, message });
    }
    world.run(5 * SECOND);
    assert!(is_joint(&world), "stale completions do not count");
}

#[test]
fn abort_needs_only_the_current_members() {
    let mut world = formed(26, 3);
    let lost = slow_joiner(&mut world);
    world.run(SECOND);
    world.crash(lost);
    world.run(6 * SECOND);
    let reply = world.ask(1, AdminRequest::Abort);
    assert!(
        matches!(reply, Ok(AdminReply::Committed { .. })),
        "{reply:?}"
    );
    assert_eq!(end(&world), Some(ChangeEnd::Aborted));
}

#[test]
fn only_an_unreachable_target_aborts_a_change() {
    let mut world = formed(27, 1);
    let late = slow_joiner(&mut world);
    world.run(30 * SECOND);
    assert!(is_joint(&world), "the joiner is slow but reachable");
    world.crash(late);
    let aborted = |w: &World| end(w) == Some(ChangeEnd::NoTargetQuorum);
    assert!(world.run_till(15 * SECOND, aborted), "{}", world.account());
    let said = |event: &ClusterEvent| matches!(event, ClusterEvent::TargetLost { .. });
    assert!(world.nodes[0].events.iter().any(said), "event emitted");
}

#[test]
fn node_that_was_cut_off_does_not_blame_those_that_it_hears_last() {
    for form in [formed, formed_unamendable] {
        let mut world = form(44, 3);
        let late = slow_joiner(&mut world);
        world.run(15 * SECOND);
        let ids: Vec<_> = world.nodes.iter().map(|it| it.id).collect();
        let links = |other: usize| [(ids[0], ids[other]), (ids[other], ids[0])];
        world.cut.extend([1, 2, late].into_iter().flat_map(links));
        world.run(25 * SECOND);
        world.nodes[0].events.clear();
        world.cut.retain(|it| !links(1).contains(it));
        world.run(3 * SECOND);
        world.cut.clear();
        world.run(20 * SECOND);
        let blames = |event: &ClusterEvent| {
            matches!(
                event,
                ClusterEvent::TargetLost { .. } | ClusterEvent::Amending { .. }
            )
        };
        let events = &world.nodes[0].events;
        assert!(!events.iter().any(blames), "{events:?}");
        assert!(is_joint(&world), "{}", world.account());
    }
}

#[test]
fn one_dead_replica_does_not_abort_a_change() {
    let mut world = formed_unamendable(28, 4);
    let late = world.add(Flags::Join(vec![0]), 0);
    assert!(world.run_till(5 * SECOND, is_joint));
    world.crash(late);
    world.run(40 * SECOND);
    assert!(is_joint(&world), "each partition has a quorum without it");
    world.start(late);
    assert!(
        world.run_till(20 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
}

/// Aborting would restore no quorum, and the joiner would retry immediately, in an endless loop.
#[test]
fn earlier_quorum_loss_does_not_abort_a_change() {
    let mut world = formed_unamendable(42, 3);
    let default = world.latest().and_then(|config| config.bucket("default"));
    let mut settings = BucketSettings::of(default.expect("the bucket exists"));
    settings.n = 2;
    let name = String::from("pairs");
    let put = AdminRequest::Bucket(BucketChange::Put {
        name,
        settings,
        version: None,
    });
    assert!(world.ask(0, put).is_ok());
    world.crash(2);
    let late = world.add(Flags::Join(vec![0]), 0);
    assert!(world.run_till(5 * SECOND, is_joint), "{}", world.account());
    let before = ring(&world);
    world.run(40 * SECOND);
    assert!(is_joint(&world) && ring(&world) == before);
    world.start(2);
    let there = |w: &World| w.is_formed() && w.members() == [0, 1, 2, late];
    assert!(world.run_till(20 * SECOND, there), "{}", world.account());
}

#[test]
fn change_aborts_if_target_loses_quorum_of_one() {
    let mut world = formed(43, 3);
    let default = world.latest().and_then(|config| config.bucket("default"));
    let mut settings = BucketSettings::of(default.expect("the bucket exists"));
    (settings.n, settings.r, settings.w) = (2, Quorum::One, Quorum::One);
    let put = AdminRequest::Bucket(BucketChange::Put {
        name: "pairs".into(),
        settings,
        version: None,
    });
    assert!(world.ask(0, put).is_ok());
    world.crash(2);
    let late = slow_joiner(&mut world);
    world.run(30 * SECOND);
    assert!(is_joint(&world), "the new replica is available");
    world.crash(late);
    let aborted = |w: &World| end(w) == Some(ChangeEnd::NoTargetQuorum);
    assert!(world.run_till(15 * SECOND, aborted), "{}", world.account());
}
