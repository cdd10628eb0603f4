//! Decommissioning, removing and replacing nodes, and changing their weights and zones.

use super::*;

#[test]
fn leaver_exits_once_a_majority_has_the_config() {
    let mut world = formed(14, 4);
    let change = leave(&world, 3);
    assert!(world.ask(3, commit(vec![change])).is_ok());
    assert!(
        world.run_till(10 * SECOND, |w| w.nodes[3].removed),
        "{}",
        world.account()
    );
    assert_eq!(world.nodes[3].graceful, Some(true));
    let version = world.latest().expect("formed").version;
    let knows = |index: &usize| {
        let machine = world.nodes[*index].machine.as_ref();
        machine
            .and_then(|m| m.latest())
            .is_some_and(|c| c.version == version)
    };
    assert!((0..3).filter(knows).count() >= 2);
    assert!(world.run_till(5 * SECOND, |w| w.is_formed() && w.members() == [0, 1, 2]));
}

#[test]
fn leaver_waits_for_the_remaining_members() {
    let mut world = formed(15, 4);
    let change = leave(&world, 3);
    assert!(world.ask(3, commit(vec![change])).is_ok());
    // Isolate the leaver as soon as the switch is decided: the others can learn of it only from the leaver.
    let decided =
        |w: &World| !is_joint(w) && end(w) == Some(ChangeEnd::Switched) && w.members() == [0, 1, 2];
    while !decided(&world) {
        world.run(MS / 10);
        assert!(world.now < 60 * SECOND);
    }
    for other in 0..3 {
        let pair = (id(&world, other), id(&world, 3));
        world.cut.insert(pair);
        world.cut.insert((pair.1, pair.0));
    }
    let known = |w: &World| {
        let newest = w.latest().map(|c| c.version);
        (0..3)
            .filter(|i| {
                w.nodes[*i]
                    .machine
                    .as_ref()
                    .and_then(|m| m.latest())
                    .map(|c| c.version)
                    == newest
            })
            .count()
    };
    if known(&world) < 2 {
        world.run(200 * MS);
        assert!(!world.nodes[3].removed);
    }
    world.cut.clear();
    assert!(
        world.run_till(10 * SECOND, |w| w.nodes[3].removed),
        "{}",
        world.account()
    );
    assert!(
        world.run_till(5 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
}

#[test]
fn two_of_three_nodes_leave_at_once() {
    let mut world = formed(16, 3);
    let changes = vec![leave(&world, 1), leave(&world, 2)];
    assert!(world.ask(1, commit(changes)).is_ok());
    let left = |w: &World| w.nodes[1].removed && w.nodes[2].removed && w.is_formed();
    assert!(world.run_till(20 * SECOND, left), "{}", world.account());
    assert_eq!(world.members(), [0]);
}

#[test]
fn removed_node_learns_of_removal_on_return() {
    let mut world = formed(17, 3);
    world.crash(2);
    world.run(6 * SECOND);
    let node = id(&world, 2);
    assert!(
        world
            .ask(0, commit(vec![RingChange::Remove { node }]))
            .is_ok()
    );
    let gone = |w: &World| w.is_formed_without(2) && w.members() == [0, 1];
    assert!(world.run_till(20 * SECOND, gone), "{}", world.account());
    world.start(2);
    assert!(
        world.run_till(20 * SECOND, |w| w.nodes[2].removed),
        "{}",
        world.account()
    );
    assert_eq!(world.nodes[2].graceful, Some(false));
    assert_eq!(world.members(), [0, 1], "the removed node does not rejoin");
}

#[test]
fn replacement_reuses_the_dead_nodes_name() {
    let mut world = formed(18, 3);
    world.crash(2);
    world.run(6 * SECOND);
    let heir = world.add(Flags::Join(vec![0]), 0);
    world.nodes[heir].name = "node-2".into();
    world.nodes[heir].replaces = Some("node-2".into());
    let there = |w: &World| w.is_formed_without(2) && w.members() == [0, 1, heir];
    assert!(world.run_till(20 * SECOND, there), "{}", world.account());
}

#[test]
fn two_nodes_are_replaced_at_once() {
    let mut world = formed(19, 5);
    world.crash(3);
    world.crash(4);
    world.run(6 * SECOND);
    for dead in ["node-3", "node-4"] {
        let heir = world.add(Flags::Join(vec![0]), 0);
        world.nodes[heir].replaces = Some(dead.into());
    }
    let there = |w: &World| w.members() == [0, 1, 2, 5, 6] && !is_joint(w);
    assert!(world.run_till(30 * SECOND, there), "{}", world.account());
}

#[test]
fn live_member_is_not_replaced() {
    let mut world = formed(20, 3);
    let heir = world.add(Flags::Join(vec![0]), 0);
    world.nodes[heir].replaces = Some("node-2".into());
    world.run(6 * SECOND);
    let name = String::from("node-2");
    assert_eq!(world.nodes[heir].refused, Some(JoinRefusal::Alive { name }));
    assert_eq!(world.members(), [0, 1, 2]);
}

#[test]
fn weight_zone_and_n_change_together() {
    let mut world = formed(21, 4);
    let (heavy, far) = (id(&world, 1), id(&world, 2));
    let changes = vec![
        RingChange::Reweigh {
            node: heavy,
            weight: 300,
        },
        RingChange::Rezone {
            node: far,
            zone: "b".into(),
        },
        RingChange::Replicas {
            bucket: "default".into(),
            n: 2,
        },
    ];
    assert!(world.ask(0, commit(changes)).is_ok());
    assert!(
        world.run_till(10 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
    let latest = world.latest().expect("formed");
    assert_eq!(latest.member(heavy).map(|m| m.weight), Some(300));
    assert_eq!(latest.member(far).map(|m| m.zone.as_str()), Some("b"));
    assert_eq!(latest.bucket("default").map(|b| b.n), Some(2));
}
