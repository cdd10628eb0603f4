//! A node of a large cluster pings few members, and all of those about which there is doubt.

use torc_protocol::cluster::PINGS_PER_SECOND;
use torc_protocol::cluster_io::{ClusterEvent, ClusterInput};
use torc_protocol::time::{MS, SECOND};

use crate::world::{Flags, Weather, World};

const SIZE: usize = 26;
/// The longest time between two rounds, and a round trip.
const ROUND: u64 = 1_110 * MS;

fn idle() -> World {
    let mut world = World::new(1, Weather::CALM);
    world.add(Flags::Bootstrap, 0);
    for _ in 1..SIZE {
        world.add(Flags::Join(vec![0]), 0);
    }
    assert!(world.run_till(120 * SECOND, World::is_formed));
    world.run(8 * SECOND);
    world
}

#[test]
fn idle_node_pings_few_members_until_an_operator_asks() {
    let mut world = idle();
    world.nodes[0].events.clear();
    world.run(18 * SECOND);
    let events = world.nodes[0].events.iter();
    let pongs = events.filter(|it| matches!(it, ClusterEvent::PeerClock { .. }));
    assert!((16..=21).contains(&(pongs.count() / PINGS_PER_SECOND)));
    let reached = world.nodes[0].time_reached.expect("a time");
    assert!(reached.0 + ROUND >= world.time(0).wall.0);

    let longest_silence = |world: &mut World| {
        let status = world.status(0);
        assert!(status.absent.is_empty());
        status.nodes.iter().filter_map(|it| it.silent_us).max()
    };
    assert!(
        longest_silence(&mut world) > Some(ROUND),
        "silence is never presumed"
    );
    world.run(ROUND);
    assert!(longest_silence(&mut world) <= Some(ROUND));
}

#[test]
fn dead_member_is_absent_as_soon_as_in_a_small_cluster_and_also_without_gossip() {
    let mut world = idle();
    let dead = world.nodes[0].id;
    world.crash(0);
    for node in 1..SIZE / 2 {
        world.input(node, ClusterInput::Suspects(vec![dead]));
    }
    for nodes in [1..SIZE / 2, SIZE / 2..SIZE] {
        world.run(5 * ROUND);
        for node in nodes {
            assert_eq!(world.status(node).absent, [dead].into());
        }
    }
}

#[test]
fn new_config_adds_few_pings_to_a_round() {
    let mut world = idle();
    let next = world.latest().expect("a config").reissued();
    world.input(0, ClusterInput::Propose(next.into()));
    let most = (0..8).map(|_| {
        world.nodes[1].events.clear();
        world.run(ROUND / 2);
        let events = world.nodes[1].events.iter();
        events
            .filter(|it| matches!(it, ClusterEvent::PeerClock { .. }))
            .count()
    });
    assert_eq!(most.max(), Some(PINGS_PER_SECOND + 8));
}

#[test]
fn one_differing_clock_has_all_clocks_compared() {
    let mut world = idle();
    for node in (1..SIZE).filter(|it| it % 3 != 0) {
        world.nodes[node].clock_ahead = 3_600_000_000;
    }
    world.run(2 * ROUND);
    assert!((0..SIZE).step_by(3).all(|node| !world.nodes[node].trusted));
}

#[test]
fn rollback_is_noticed_by_a_member_that_knows_the_bound_only_from_gossip() {
    let mut world = idle();
    let ids: Vec<_> = world.nodes.iter().map(|it| it.id).collect();
    world
        .cut
        .extend(ids[1..].iter().map(|&other| (ids[0], other)));
    let image = world.nodes[0].disk.clone();
    world.run(6 * SECOND);
    let bound = world.nodes[0]
        .machine
        .as_ref()
        .expect("it runs")
        .clock_bound();
    world.input(1, ClusterInput::PeerBounds(vec![(ids[0], bound)]));
    world.crash(0);
    world.nodes[0].disk = image;
    world.cut.remove(&(ids[0], ids[1]));
    world.start(0);
    assert!(world.run_till(5 * SECOND, |it| it.nodes[0].amnesia));
}
