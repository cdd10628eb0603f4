//! Random ring changes under fault injection.

use super::*;

/// Runs all kinds of changes under message loss, duplication and delay, failed commits and crashes. `World` checks
/// at every step: one config per version, none skipped, cleanup before apply, and no switch before all transfers
/// complete. At the end, all members must be at the same config with no change in progress.
#[test]
fn ring_changes_survive_storms_and_crashes() {
    let (first, seeds) = crate::seeds(300, 300);
    let (mut switched, mut aborted, mut removed) = (0, 0, 0);
    for seed in first..first + seeds {
        let world = storm(seed);
        let mut ends: Vec<_> = world
            .decided
            .values()
            .filter_map(|c| c.last_change)
            .collect();
        ends.dedup();
        switched += ends.iter().filter(|e| e.end == ChangeEnd::Switched).count();
        aborted += ends.iter().filter(|e| e.end != ChangeEnd::Switched).count();
        removed += world.nodes.iter().filter(|node| node.removed).count();
    }
    println!("{seeds} worlds: {switched} switches, {aborted} aborts, {removed} nodes gone");
    assert!(seeds < 100 || (switched > 100 && aborted > 10 && removed > 10));
}

fn storm(seed: u64) -> World {
    let mut world = World::new(seed, Weather::CALM);
    world.add(Flags::Bootstrap, 0);
    let count = 2 + (seed % 4) as usize;
    for index in 1..count {
        let delay = world.rng().between(0, SECOND);
        let others = (0..count).filter(|other| *other != index).collect();
        world.add(Flags::Join(others), delay);
    }
    world.run(SECOND);
    world.weather = Weather::STORM;
    for _ in 0..6 {
        let pause = world.rng().between(10 * MS, 4 * SECOND);
        world.run(pause);
        act(&mut world);
    }
    world.run(5 * SECOND);
    world.weather = Weather::CALM;
    world.cut.clear();
    let all = world.nodes.len();
    (0..all)
        .filter(|i| !world.nodes[*i].removed)
        .collect::<Vec<_>>()
        .into_iter()
        .for_each(|i| world.start(i));
    assert!(
        world.run_till(120 * SECOND, World::is_formed),
        "seed {seed}: {}",
        world.account()
    );
    world
}

fn act(world: &mut World) {
    let members = world.members();
    let count = world.nodes.len() as u64;
    let any = |world: &mut World| world.rng().between(0, count) as usize;
    let member = members[world.rng().between(0, members.len() as u64) as usize];
    match world.rng().between(0, 9) {
        0 if count < 8 => {
            // Use all nodes as contacts, since some may be gone by the time it joins.
            world.add(Flags::Join((0..count as usize).collect()), 0);
        }
        1 if members.len() > 1 => {
            let change = leave(world, member);
            world.admin(member, commit(vec![change]));
        }
        2 if members.len() > 2 => {
            // A full move of a small ring: all but one go.
            let changes = members[1..].iter().map(|m| leave(world, *m)).collect();
            world.admin(members[0], commit(changes));
        }
        3 => {
            world.admin(member, AdminRequest::Abort);
        }
        4 => {
            let node = id(world, member);
            let weight = 50 + world.rng().between(0, 300) as u32;
            world.admin(member, commit(vec![RingChange::Reweigh { node, weight }]));
        }
        5 if members.len() > 2 => {
            let node = id(world, member);
            let asked = any(world);
            world.admin(asked, commit(vec![RingChange::Remove { node }]));
        }
        6 => {
            let victim = any(world);
            world.cut_power(victim);
            let back = world.rng().between(0, 6 * SECOND);
            if !world.nodes[victim].removed {
                world.start_later(victim, back);
            }
            let (a, b) = (any(world), any(world));
            let pair = (id(world, a), id(world, b));
            world.cut.insert(pair);
        }
        7 => {
            world.cut.clear();
            let n = 1 + world.rng().between(0, 3) as u8;
            let bucket = String::from("default");
            world.admin(member, commit(vec![RingChange::Replicas { bucket, n }]));
        }
        _ => {
            let victim = any(world);
            world.crash(victim);
            let back = world.rng().between(0, 6 * SECOND);
            if !world.nodes[victim].removed {
                world.start_later(victim, back);
            }
        }
    }
}
