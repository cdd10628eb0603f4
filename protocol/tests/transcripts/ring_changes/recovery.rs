//! Members that may have lost records.

use super::*;

/// Returns the `recovering` list of each decided config, starting at version `from`.
fn recovering(world: &World, from: ConfigVersion) -> Vec<Vec<NodeId>> {
    let configs = world.decided.range(from..);
    configs
        .map(|(_, config)| config.recovering.clone())
        .collect()
}

#[test]
fn member_is_listed_as_recovering_until_done() {
    let mut world = formed(41, 3);
    let before = ring(&world);
    world.cut_power(1);
    world.nodes[1].covers = false;
    world.start(1);
    assert!(
        world.run_till(10 * SECOND, |w| w.nodes[1].serves),
        "{}",
        world.account()
    );
    let lost = id(&world, 1);
    let named = world.latest().expect("formed").clone();
    assert_eq!(named.recovering, [lost]);
    assert!(named.ring_version > before);
    assert_eq!(world.nodes[1].served.last(), Some(&named.ring_version));
    world.run(20 * SECOND);
    assert_eq!(world.latest().expect("formed").version, named.version);
    assert!(world.nodes[1].lost, "it has not merged from any replica");

    world.input(1, ClusterInput::Covered(named.ring_version));
    assert!(
        world.run_till(10 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
    assert!(!world.nodes[1].lost);
    assert_eq!(
        recovering(&world, named.version),
        [vec![lost], Vec::new()],
        "listed by one config and unlisted by the next"
    );
}

#[test]
fn each_power_loss_gets_a_new_ring_version() {
    let mut world = formed(42, 3);
    world.cut_power(2);
    world.nodes[2].covers = false;
    world.start(2);
    assert!(world.run_till(10 * SECOND, |w| w.nodes[2].serves));
    let first = ring(&world);
    world.cut_power(2);
    world.nodes[2].covers = true;
    world.start(2);
    assert!(
        world.run_till(10 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
    let served = world.nodes[2].served.clone();
    assert!(
        served.last().is_some_and(|ring| *ring > first),
        "{served:?}"
    );
    assert!(!world.nodes[2].lost);
}

#[test]
fn all_members_recover_at_once() {
    let mut world = formed(43, 3);
    (0..3).for_each(|index| world.cut_power(index));
    (0..3).for_each(|index| world.start(index));
    assert!(
        world.run_till(30 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
    assert!(world.nodes.iter().all(|node| !node.lost));
}

#[test]
fn sole_member_recovers_under_new_ring_version() {
    let mut world = alone(44);
    let before = ring(&world);
    world.cut_power(0);
    world.start(0);
    assert!(world.run_till(5 * SECOND, World::is_formed));
    assert!(ring(&world) > before && !world.nodes[0].lost);
}

#[test]
fn nodes_recover_during_a_ring_change() {
    let mut world = formed(45, 3);
    let late = slow_joiner(&mut world);
    let joint = ring(&world);
    for index in [1, late] {
        world.cut_power(index);
        world.start(index);
    }
    let (member, joiner) = (id(&world, 1), id(&world, late));
    let named = |w: &World| {
        let latest = w.latest().expect("formed");
        latest.recovers(joiner) && latest.target.is_some()
    };
    assert!(world.run_till(10 * SECOND, named), "{}", world.account());
    assert!(ring(&world) > joint, "earlier completions are voided");
    world.nodes[late].covers = true;
    world.cut_power(late);
    world.start(late);
    assert!(
        world.run_till(30 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
    assert_eq!(world.members(), [0, 1, 2, late]);
    let said = recovering(&world, ConfigVersion(1));
    assert!(said.iter().any(|list| list.contains(&member)));
}

#[test]
fn late_lost_message_causes_harmless_recovery() {
    let mut world = formed(46, 3);
    let (sound, above) = (id(&world, 1), ring(&world));
    let message = ClusterMessage::Lost { above };
    let (from, hlc) = (sound, Hlc(0));
    world.input(0, ClusterInput::Peer { from, hlc, message });
    let named = |w: &World| w.latest().is_some_and(|config| config.recovers(sound));
    assert!(world.run_till(5 * SECOND, named), "{}", world.account());
    assert!(
        world.run_till(10 * SECOND, World::is_formed),
        "{}",
        world.account()
    );
}

#[test]
fn peer_proposes_recovery_for_untrusted_clock() {
    let mut world = formed(47, 3);
    world.cut_power(1);
    world.nodes[1].clock_ahead = 70_000_000;
    world.start(1);
    let lost = id(&world, 1);
    let named = |w: &World| w.latest().is_some_and(|config| config.recovers(lost));
    assert!(world.run_till(10 * SECOND, named), "{}", world.account());
}
