//! Ring changes, as transcripts of cluster machines: start, progress and completion, and safety under crashes,
//! partitions and concurrent requests. `World` stands in for the shards: it drains, cleans up and reports
//! completed transfers.

mod absent;
mod buckets;
mod driving;
mod forced;
mod joining;
mod leaving;
mod plans;
mod recovery;
mod regions;
mod stale;
mod storms;
mod upgrade;

use crate::world::{Flags, Weather, World};
use torc_protocol::cluster_admin::{
    AdminError, AdminReply, AdminRequest, BucketChange, BucketSettings, ChangePhase, Role,
};
use torc_protocol::cluster_io::{ClusterEvent, ClusterInput};
use torc_protocol::cluster_message::{ClusterMessage, JoinRefusal};
use torc_protocol::hlc::Hlc;
use torc_protocol::store::StateKey;
use torc_protocol::time::{MS, SECOND};
use torc_ring::change::StageError;
use torc_ring::{
    ChangeEnd, ClusterVersion, ConfigVersion, NodeId, Quorum, RingChange, RingVersion,
};

fn alone(seed: u64) -> World {
    formed(seed, 1)
}

fn formed(seed: u64, count: usize) -> World {
    formed_at(seed, count, ClusterVersion::LATEST)
}

/// Forms a cluster of the last version in which a change needs every member, and cannot be amended.
fn formed_unamendable(seed: u64, count: usize) -> World {
    formed_at(seed, count, torc_ring::Feature::LostBuckets.version())
}

fn formed_at(seed: u64, count: usize, version: ClusterVersion) -> World {
    let mut world = World::new(seed, Weather::CALM);
    world.bootstrap_version = version;
    form(world, count)
}

fn form(mut world: World, count: usize) -> World {
    world.add(Flags::Bootstrap, 0);
    assert!(world.run_till(SECOND, World::is_formed));
    for _ in 1..count {
        world.add(Flags::Join(vec![0]), 0);
    }
    let all: Vec<usize> = (0..count).collect();
    let there = |w: &World| w.is_formed() && w.members() == all;
    assert!(world.run_till(20 * SECOND, there), "{}", world.account());
    world
}

fn id(world: &World, index: usize) -> NodeId {
    world.nodes[index].id
}

fn commit(changes: Vec<RingChange>) -> AdminRequest {
    let version = None;
    AdminRequest::Commit { changes, version }
}

fn leave(world: &World, index: usize) -> RingChange {
    let node = id(world, index);
    RingChange::Leave { node }
}

fn ring(world: &World) -> RingVersion {
    world.latest().expect("formed").ring_version
}

fn end(world: &World) -> Option<ChangeEnd> {
    let last = world.latest().and_then(|config| config.last_change);
    last.map(|last| last.end)
}

fn is_joint(world: &World) -> bool {
    world.latest().is_some_and(|config| config.target.is_some())
}

/// Adds a joiner that never completes its transfer, so the ring stays in the joint phase.
fn slow_joiner(world: &mut World) -> usize {
    let late = world.add(Flags::Join(vec![0]), 0);
    world.nodes[late].covers = false;
    assert!(world.run_till(5 * SECOND, is_joint), "{}", world.account());
    late
}
