//! Finalizing an upgrade, and changing the config's extension sections.

use torc_ring::recovery::Recovery;
use torc_ring::{ClusterVersion, Extensions};

use super::*;

const OLD: ClusterVersion = ClusterVersion::BASE;
const NEW: ClusterVersion = ClusterVersion::LATEST;

pub(super) fn unfinalized(seed: u64) -> World {
    let mut world = World::new(seed, Weather::CALM);
    world.bootstrap_version = OLD;
    world.add(Flags::Bootstrap, 0);
    world.add(Flags::Join(vec![0]), SECOND);
    world.add(Flags::Join(vec![0]), SECOND);
    assert!(world.run_till(20 * SECOND, |w| w.is_formed() && w.members().len() == 3));
    world
}

fn finalize(world: &mut World, versions: &[ClusterVersion]) -> Result<AdminReply, AdminError> {
    let nodes = world.nodes.iter().map(|node| node.id);
    let supported = nodes.zip(versions.iter().copied()).collect();
    world.ask(0, AdminRequest::Finalize { supported })
}

fn formats(world: &World) -> Vec<ClusterVersion> {
    let machines = world.nodes.iter().filter_map(|node| node.machine.as_ref());
    machines
        .map(torc_protocol::cluster::Cluster::data_format)
        .collect()
}

#[test]
fn a_new_cluster_starts_at_the_newest_version() {
    let world = formed(1, 2);
    assert_eq!(world.latest().unwrap().cluster_version, NEW);
    assert_eq!(formats(&world), [NEW; 2]);
}

#[test]
fn finalize_needs_all_members_upgraded_and_up() {
    let mut world = unfinalized(2);
    let refusal = |world: &mut World, versions: &[ClusterVersion]| {
        finalize(world, versions).unwrap_err().to_string()
    };
    assert!(refusal(&mut world, &[NEW, OLD, NEW]).contains("`node-1` supports cluster version 1"));
    assert!(refusal(&mut world, &[NEW, NEW]).contains("`node-2` is unreachable"));
    world.crash(2);
    world.run(6 * SECOND);
    assert!(refusal(&mut world, &[NEW; 3]).contains("`node-2` is unreachable"));
    world.start(2);
    world.run(2 * SECOND);
    assert_eq!(formats(&world), [OLD; 3], "a rollback is still possible");

    let before = ring(&world);
    let first = finalize(&mut world, &[NEW; 3]).unwrap();
    assert!(world.run_till(5 * SECOND, World::is_formed));
    assert_eq!(formats(&world), [NEW; 3]);
    assert!(ring(&world) > before);
    assert_eq!(finalize(&mut world, &[NEW; 3]), Ok(first), "idempotent");
}

#[test]
fn buckets_from_before_the_upgrade_keep_their_quorums() {
    let mut world = unfinalized(4);
    finalize(&mut world, &[NEW; 3]).unwrap();
    assert!(world.run_till(5 * SECOND, World::is_formed));
    let config = world.latest().unwrap();
    let bucket = &config.buckets[0];
    let after = config.quorums_after(bucket, &"eu=3,us=3".parse().unwrap());
    assert_eq!(after, (bucket.r, bucket.w));
}

#[test]
fn finalizing_waits_for_a_ring_change() {
    let mut world = unfinalized(3);
    slow_joiner(&mut world);
    world.run(SECOND);
    assert!(matches!(
        finalize(&mut world, &[NEW; 4]),
        Err(AdminError::Busy(_))
    ));
}

#[test]
fn section_changes_need_finalize_and_validation() {
    let mut world = unfinalized(4);
    let stale = world.latest().unwrap().version;
    let mut changed = Extensions::default();
    changed.recoveries.0.push(Recovery {
        version: stale,
        at_micros: 1,
        excluded: Vec::new(),
    });
    let set = |version, extensions: &Extensions| AdminRequest::SetExtensions {
        version,
        extensions: Box::new(extensions.clone()),
    };
    let early = world.ask(0, set(stale, &changed)).unwrap_err();
    assert!(
        early.to_string().contains("torc upgrade finalize"),
        "{early}"
    );
    finalize(&mut world, &[NEW; 3]).unwrap();
    assert!(matches!(
        world.ask(0, set(stale, &changed)),
        Err(AdminError::Moved { .. })
    ));

    let before = world.latest().unwrap().clone();
    world.ask(0, set(before.version, &changed)).unwrap();
    let after = world.latest().unwrap().clone();
    assert_eq!(after.extensions, changed);
    assert_eq!(after.ring_version, before.ring_version);
    let undo = world.ask(0, set(after.version, &Extensions::default()));
    assert!(matches!(undo, Err(AdminError::Config(_))), "{undo:?}");
    assert!(!torc_ring::change::follows(&before, &before.finalized(OLD)));
}

#[test]
fn clock_offset_is_raised_once_after_finalize() {
    const YEAR: u64 = 365 * 86_400 * SECOND;
    let offset = |world: &World| world.latest().unwrap().extensions.clock.offset();
    let mut world = unfinalized(9);
    for ahead in [YEAR, 0] {
        for node in &mut world.nodes {
            node.clock_ahead = ahead.cast_signed();
        }
        world.run(15 * SECOND);
    }
    // After the restart, node 0's ballots start at its clock bound, a year ahead.
    world.crash(0);
    world.start(0);
    world.run(5 * SECOND);
    assert_eq!(offset(&world), 0);

    finalize(&mut world, &[NEW; 3]).unwrap();
    world.run(3 * SECOND);
    let raised = offset(&world);
    assert!((YEAR - 20 * SECOND..YEAR).contains(&raised), "{raised}");
    world.run(120 * SECOND);
    assert_eq!(offset(&world), raised);
}
