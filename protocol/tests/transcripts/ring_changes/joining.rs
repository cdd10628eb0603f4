//! Joining nodes.

use super::*;

#[test]
fn three_nodes_form_through_a_joint_phase() {
    let mut world = World::new(1, Weather::CALM);
    world.add(Flags::Bootstrap, 0);
    world.add(Flags::Join(vec![0]), 0);
    world.add(Flags::Join(vec![0]), 0);
    let there = |w: &World| w.is_formed() && w.members() == [0, 1, 2];
    assert!(world.run_till(5 * SECOND, there), "{}", world.account());
    assert_eq!(end(&world), Some(ChangeEnd::Switched));
}

#[test]
fn late_joiner_stores_the_config_history() {
    let mut world = formed(40, 4);
    world.run(10 * SECOND);
    for node in &world.nodes {
        let first = StateKey::Decided(ConfigVersion(1));
        assert!(node.disk.contains_key(&first), "{}", world.account());
    }
    // After a restart, the node reads its persisted state and resumes at the same config.
    world.crash(3);
    world.start(3);
    let there = |w: &World| w.is_formed() && w.members() == [0, 1, 2, 3];
    assert!(world.run_till(20 * SECOND, there), "{}", world.account());
}

#[test]
fn member_catches_up_after_many_configs() {
    let mut world = formed(44, 3);
    world.crash(2);
    let default = world.latest().and_then(|config| config.bucket("default"));
    let mut settings = BucketSettings::of(default.expect("the bucket exists"));
    for change in 1..=1_200 {
        settings.ttl_ms = Some(change);
        let put = BucketChange::Put {
            name: "default".into(),
            settings: settings.clone(),
            version: None,
        };
        assert!(world.ask(0, AdminRequest::Bucket(put)).is_ok());
    }
    world.start(2);
    let there = |w: &World| w.is_formed() && w.nodes[2].serves;
    assert!(world.run_till(60 * SECOND, there), "{}", world.account());
}

#[test]
fn joins_are_batched_and_a_late_one_amends_the_change() {
    // Before the upgrade is finalized, it waits for a second change of two steps.
    for (mut world, steps) in [(formed(3, 3), 3), (formed_unamendable(3, 3), 4)] {
        let before = ring(&world);
        world.cover_delay = 2 * SECOND;
        world.add(Flags::Join(vec![0]), 0);
        world.add(Flags::Join(vec![0]), 0);
        assert!(world.run_till(5 * SECOND, is_joint));
        let late = world.add(Flags::Join(vec![2]), 0);
        let there = |w: &World| w.is_formed() && w.members() == [0, 1, 2, 3, 4, late];
        assert!(world.run_till(30 * SECOND, there), "{}", world.account());
        assert_eq!(ring(&world).0, before.0 + steps);
    }
}

#[test]
fn unreachable_joiner_is_not_proposed() {
    let mut world = formed(4, 3);
    let before = ring(&world);
    let typo = world.add(Flags::Join(vec![0]), 0);
    world.nodes[typo].wrong_address = true;
    world.run(15 * SECOND);
    assert!(matches!(
        world.nodes[typo].refused,
        Some(JoinRefusal::Unreachable { .. })
    ));
    assert_eq!(ring(&world), before);
}

#[test]
fn joiner_retries_after_an_automatic_abort() {
    let mut world = formed(5, 1);
    let late = slow_joiner(&mut world);
    world.run(500 * MS);
    // The only other target replica dies, so no write can reach a quorum.
    world.crash(late);
    let aborted = |w: &World| end(w) == Some(ChangeEnd::NoTargetQuorum);
    assert!(world.run_till(20 * SECOND, aborted), "{}", world.account());
    world.nodes[late].covers = true;
    world.start(late);
    let there = |w: &World| w.is_formed() && w.members() == [0, late];
    assert!(world.run_till(30 * SECOND, there), "{}", world.account());
}

#[test]
fn sole_member_restarts_without_its_joiner() {
    let mut world = formed(41, 1);
    let late = slow_joiner(&mut world);
    world.crash(late);
    world.crash(0);
    world.start(0);
    let serves = |w: &World| w.nodes[0].serves;
    assert!(world.run_till(15 * SECOND, serves), "{}", world.account());
    let aborted = |w: &World| end(w) == Some(ChangeEnd::NoTargetQuorum);
    assert!(world.run_till(20 * SECOND, aborted), "{}", world.account());
}

#[test]
fn joiner_stops_after_an_operator_abort() {
    let mut world = formed(6, 3);
    let late = slow_joiner(&mut world);
    let reply = world.ask(1, AdminRequest::Abort);
    assert!(
        matches!(reply, Ok(AdminReply::Committed { .. })),
        "{reply:?}"
    );
    let refused = |w: &World| w.nodes[late].refused == Some(JoinRefusal::Aborted);
    assert!(world.run_till(5 * SECOND, refused), "{}", world.account());
    assert_eq!(world.members(), [0, 1, 2]);
}

#[test]
fn crowd_joins_in_few_configs_without_overwhelming_its_only_member() {
    let mut world = alone(1);
    for _ in 1..60 {
        let delay = world.rng().between(0, 300 * MS);
        world.add(Flags::Join(vec![0]), delay);
    }
    let is_complete = |it: &World| it.latest().is_some_and(|it| it.current.len() == 60);
    assert!(
        world.run_till(30 * SECOND, is_complete),
        "{}",
        world.account()
    );
    let first = world.decided.values().filter(|it| it.current.len() == 1);
    assert_eq!(first.map(|it| it.all_members().count()).max(), Some(17));
    assert!(world.decided.len() <= 10, "{}", world.decided.len());
}
