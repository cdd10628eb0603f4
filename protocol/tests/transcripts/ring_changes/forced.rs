//! Forced recovery after the loss of a majority.

use torc_protocol::cluster_admin::{RecoveryRefusal, RecoveryRequest};
use torc_ring::ClusterVersion;
use torc_ring::revisions::{RECOVERY_BUMP, REVISION_FLOOR_MAX};

use super::*;

fn request(world: &World, keep: &[usize]) -> RecoveryRequest {
    RecoveryRequest {
        keep: keep.iter().map(|&index| id(world, index)).collect(),
        supported: world
            .nodes
            .iter()
            .map(|node| (node.id, ClusterVersion::LATEST))
            .collect(),
        commit: world.latest().map(|config| config.version),
        bump_revision: 0,
    }
}

fn recover(world: &mut World, keep: &[usize]) -> Result<AdminReply, AdminError> {
    world.ask(keep[0], AdminRequest::Recover(request(world, keep)))
}

fn lose(world: &mut World, nodes: std::ops::Range<usize>) {
    nodes.for_each(|node| world.crash(node));
    world.run(6 * SECOND);
}

#[track_caller]
fn assert_recovers(world: &mut World, kept: &[usize]) {
    let done = |w: &World| {
        !is_joint(w) && w.members() == kept && kept.iter().all(|&node| w.nodes[node].serves)
    };
    assert!(world.run_till(20 * SECOND, done), "{}", world.account());
}

#[test]
fn lone_survivor_recovers_and_ignores_excluded() {
    let mut world = upgrade::unfinalized(1);
    lose(&mut world, 0..3);
    world.start(0);
    assert_eq!(
        recover(&mut world, &[0]),
        Err(RecoveryRefusal::Unsettled.into())
    );
    world.run(20 * SECOND);
    assert!(!world.nodes[0].serves);
    recover(&mut world, &[0]).unwrap();
    assert_recovers(&mut world, &[0]);
    let config = world.latest().unwrap();
    assert_eq!(config.cluster_version, ClusterVersion::LATEST);
    assert_eq!(config.extensions.recoveries.0[0].excluded.len(), 2);

    let history = world.history(1);
    world.start(1);
    world.run(20 * SECOND);
    assert!(!world.nodes[1].serves);
    assert_eq!(
        world.history(1),
        history,
        "it learns no config that would make it drop its data"
    );
}

#[test]
fn kept_members_must_be_the_reachable_minority() {
    let mut world = formed(2, 5);
    lose(&mut world, 3..5);
    assert_eq!(
        recover(&mut world, &[0]),
        Err(RecoveryRefusal::MajorityReachable.into())
    );
    lose(&mut world, 2..3);
    let name = |index| format!("node-{index}");
    assert_eq!(
        recover(&mut world, &[0]),
        Err(RecoveryRefusal::StillRunning { name: name(1) }.into())
    );
    assert_eq!(
        recover(&mut world, &[0, 1, 2]),
        Err(RecoveryRefusal::Unreachable { name: name(2) }.into())
    );
    let mut old = request(&world, &[0, 1]);
    old.supported.insert(id(&world, 1), ClusterVersion::BASE);
    assert_eq!(
        world.ask(0, AdminRequest::Recover(old)),
        Err(RecoveryRefusal::OldBinary { name: name(1) }.into())
    );
    assert!(!is_joint(&world));
}

#[test]
fn concurrent_requests_yield_one_recovery() {
    for seed in 0..10 {
        let mut world = formed(seed, 5);
        world.crash(0);
        let name = "default".into();
        world
            .ask(1, AdminRequest::Bucket(BucketChange::Delete { name }))
            .unwrap();
        lose(&mut world, 2..5);
        world.start(0);
        world.nodes[1].clock_ahead = 1_000;
        world.run(6 * SECOND);
        let request = AdminRequest::Recover(request(&world, &[0, 1]));
        let asked = [1, 0].map(|node| world.admin(node, request.clone()));
        assert_recovers(&mut world, &[0, 1]);
        world.run(2 * SECOND);
        assert_eq!(
            asked.iter().filter(|id| world.replies[id].is_ok()).count(),
            1,
            "seed {seed}"
        );
        let config = world.latest().unwrap();
        assert_eq!(
            (config.buckets.len(), config.extensions.recoveries.0.len()),
            (0, 1)
        );
    }
}

#[test]
fn recovery_replaces_a_change_and_cannot_abort() {
    let mut world = formed(3, 7);
    slow_joiner(&mut world);
    world.run(SECOND);
    world.nodes[2].covers = false;
    lose(&mut world, 3..8);
    recover(&mut world, &[0, 1, 2]).unwrap();
    assert_eq!(
        world.ask(0, AdminRequest::Abort),
        Err(RecoveryRefusal::CannotAbort.into())
    );
    lose(&mut world, 2..3);
    recover(&mut world, &[0, 1]).unwrap();
    assert_recovers(&mut world, &[0, 1]);
    assert_eq!(world.latest().unwrap().extensions.recoveries.0.len(), 2);
}

/// Returns the revision floor of a recovery that keeps the first node.
fn planned_floor(world: &mut World, bump_revision: u64) -> Result<u64, AdminError> {
    let request = RecoveryRequest {
        commit: None,
        bump_revision,
        ..request(world, &[0])
    };
    match world.ask(0, AdminRequest::Recover(request))? {
        AdminReply::Planned { joint, .. } => Ok(joint.extensions.revision_floors.of_all()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn revision_bump_is_at_least_the_default() {
    let mut world = formed(4, 3);
    lose(&mut world, 1..3);
    let mut plan = |bump| planned_floor(&mut world, bump);
    let default = plan(RECOVERY_BUMP).unwrap();
    assert_eq!(plan(1), Ok(default));
    assert_eq!(plan(RECOVERY_BUMP + 7), Ok(default + 7));
    let most = RECOVERY_BUMP + REVISION_FLOOR_MAX - default;
    assert_eq!(plan(most), Ok(REVISION_FLOOR_MAX));
    assert_eq!(
        plan(most + 1),
        Err(RecoveryRefusal::BumpTooLarge { most }.into())
    );
}

#[test]
fn revisions_exceed_the_lost_nodes_clocks() {
    const DAY: u64 = 86_400 * SECOND;
    let [punctual, ahead] = [0, DAY].map(|ahead| {
        let mut world = formed(5, 3);
        for node in &mut world.nodes[1..] {
            node.clock_ahead = ahead.cast_signed();
        }
        world.run(30 * SECOND);
        lose(&mut world, 1..3);
        planned_floor(&mut world, 0).unwrap()
    });
    assert!(ahead + 20 * SECOND > punctual + DAY, "{punctual}, {ahead}");
}
