//! Which clocks are trusted while a minority is cut off.

use torc_protocol::cluster_io::ClusterInput;
use torc_protocol::hlc::Hlc;
use torc_protocol::time::SECOND;

use crate::world::{Flags, Weather, World};

const YEAR: i64 = 365 * 86_400 * 1_000_000;
const MINORITY: [usize; 2] = [3, 4];

/// Returns five nodes, of which the last two reach each other and the first `linked` of the others.
fn partitioned(linked: usize) -> World {
    let mut world = World::new(1, Weather::CALM);
    world.add(Flags::Bootstrap, 0);
    for _ in 1..5 {
        world.add(Flags::Join(vec![0]), 0);
    }
    assert!(world.run_till(60 * SECOND, World::is_formed));
    world.run(2 * SECOND);
    for (one, other) in (linked..3).flat_map(|one| MINORITY.map(|other| (one, other))) {
        let (one, other) = (world.nodes[one].id, world.nodes[other].id);
        world.cut.extend([(one, other), (other, one)]);
    }
    world
}

fn set_clocks(world: &mut World, ahead: i64) {
    for node in MINORITY {
        world.nodes[node].clock_ahead = ahead;
    }
    world.run(25 * SECOND);
}

fn restart(world: &mut World, downtime: u64, ahead: i64) {
    for node in MINORITY {
        world.crash(node);
        world.nodes[node].clock_ahead = ahead;
        world.start_later(node, downtime);
    }
    world.run(downtime + 15 * SECOND);
    assert!(MINORITY.iter().all(|&node| world.nodes[node].serves));
}

/// Returns whether the minority's clocks are trusted, and whether they are confirmed too.
fn trust(world: &World) -> (bool, bool) {
    let [one, other] = MINORITY.map(|node| {
        let node = &world.nodes[node];
        (node.trusted, node.trusted && node.confirmed)
    });
    assert_eq!(one, other);
    one
}

fn assert_nothing_expires_early(world: &World) {
    for node in MINORITY {
        assert!(world.nodes[node].expiry_time.expect("a time") <= world.time(0).wall);
    }
}

fn offset(world: &World) -> u64 {
    world.latest().expect("a config").extensions.clock.offset()
}

#[test]
fn minority_distrusts_its_jump_until_it_is_undone() {
    for linked in [0, 1] {
        let mut world = partitioned(linked);
        world.run(300 * SECOND);
        assert_eq!(trust(&world), (true, true));
        set_clocks(&mut world, YEAR);
        assert_eq!(trust(&world), (false, false));
        assert!(world.nodes[0].trusted);
        assert_nothing_expires_early(&world);
        set_clocks(&mut world, 0);
        assert_eq!(trust(&world), (true, true));
        world.cut.clear();
        world.run(20 * SECOND);
        assert_eq!(offset(&world), 0);
    }
}

#[test]
fn small_steps_of_a_minority_add_up() {
    let mut world = partitioned(0);
    // Until then the majority's last samples confirm a step within the drift.
    world.run(15 * SECOND);
    set_clocks(&mut world, 40_000_000);
    assert_eq!(trust(&world), (true, true));
    set_clocks(&mut world, 80_000_000);
    assert_eq!(trust(&world), (false, false));
}

#[test]
fn minority_stays_writable_across_restarts() {
    let mut world = partitioned(0);
    restart(&mut world, 10 * SECOND, 0);
    assert_eq!(trust(&world), (true, true));
    restart(&mut world, 600 * SECOND, 0);
    assert_eq!(trust(&world), (true, false));
    world.cut.clear();
    world.run(3 * SECOND);
    assert_eq!(trust(&world), (true, true));
}

#[test]
fn restarts_do_not_confirm_a_minority_clock() {
    let mut world = partitioned(0);
    for _ in 0..2 {
        restart(&mut world, SECOND, YEAR);
        assert_eq!(trust(&world), (true, false));
        assert_nothing_expires_early(&world);
    }
    restart(&mut world, SECOND, -YEAR);
    assert_eq!(trust(&world), (false, false));
    world.cut.clear();
    set_clocks(&mut world, 0);
    assert_eq!((trust(&world), offset(&world)), ((true, true), 0));
}

#[test]
fn one_correct_peer_overrules_restarted_minority() {
    let mut world = partitioned(1);
    restart(&mut world, SECOND, YEAR);
    assert_eq!(trust(&world), (false, false));
}

#[test]
fn new_offset_needs_a_new_confirmation() {
    let mut world = partitioned(1);
    for node in 0..5 {
        world.nodes[node].clock_ahead = YEAR;
    }
    world.run(25 * SECOND);
    for node in 0..3 {
        world.nodes[node].clock_ahead = 0;
    }
    assert!(world.run_till(25 * SECOND, |world| offset(world) > 0));
    world.run(5 * SECOND);
    assert_eq!(trust(&world), (false, false));
}

#[test]
fn minority_cannot_raise_the_offset() {
    let mut world = partitioned(1);
    set_clocks(&mut world, -YEAR);
    let issued = Hlc::from_micros(world.time(0).wall.0);
    world.input(3, ClusterInput::IssuedAhead(issued));
    world.run(10 * SECOND);
    assert_eq!(offset(&world), 0);
}

#[test]
fn minority_that_creeps_ahead_reports_no_time_beyond_the_majoritys() {
    for linked in [0, 1] {
        let mut world = partitioned(linked);
        // Small enough for the clocks to stay confirmed.
        set_clocks(&mut world, 40 * SECOND.cast_signed());
        assert_eq!(trust(&world), (true, true));
        let now = world.time(0).wall;
        let reached = |node: usize| world.nodes[node].time_reached.expect("a time");
        assert!((0..5).all(|node| reached(node).0 <= now.0 + SECOND));
        assert!(reached(0).0 + 5 * SECOND >= now.0);
    }
}
