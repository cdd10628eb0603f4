//! Decides whether the logs that are left still hold every change since a cursor.
//!
//! A scope is a set of replicas whose majority the consumer has read from. If its last read of a key missed a state,
//! then at most a minority of the scope had logged that state. The others log it later, and any one of their entries
//! delivers it. New replicas log it too, until the floor passes it. So a change can be lost only if, in some period,
//! all replicas but such a minority have since lost their logs unread. Source: protocol, section 10.

use torc_ring::{Bucket, Config, NodeId, Quorum, Replicas, RingVersion};

use crate::shard::coordinator::register::acceptors::has_registers;
use crate::types::change_cursor::{SCOPES_MAX, Scope, Scopes};

/// Returns the number of replicas in a region, or in all.
fn count(replicas: &Replicas, region: Option<&str>) -> u8 {
    region.map_or(replicas.total(), |region| replicas.get(region))
}

/// Returns the region whose majority a read through `node` consults; `None` for a majority of several regions.
fn read_region<'a>(
    config: &Config,
    bucket: &Bucket,
    replicas: &'a Replicas,
    node: NodeId,
) -> Option<&'a str> {
    let is_local = super::quorum(bucket) == Quorum::LOCAL;
    let is_read = |region: &&str| {
        replicas.len() == 1 || (is_local && config.region_of(node) == Some(*region))
    };
    let region = replicas.iter().map(|(region, _)| region).find(is_read);
    region.filter(|_| !has_registers(bucket))
}

fn add(scopes: &mut Scopes, region: Option<&str>, since: RingVersion) {
    if scopes.list.iter().all(|it| it.region.as_deref() != region) {
        scopes.list.push(Scope {
            region: region.map(str::to_owned),
            since,
            minority: 0,
            skipped: 0,
        });
    }
}

fn add_reads(
    config: &Config,
    bucket: &Bucket,
    (node, since): (NodeId, RingVersion),
    scopes: &mut Scopes,
) {
    let (current, target) = config.placed(bucket);
    for replicas in [&current, &target] {
        add(scopes, read_region(config, bucket, replicas, node), since);
    }
}

/// Returns the scopes of a first cursor, which `node` issues.
pub(super) fn create(config: &Config, bucket: &Bucket, node: NodeId) -> Scopes {
    let mut scopes = Scopes {
        list: Vec::new(),
        is_before_scan: true,
    };
    note_reads(config, bucket, node, &mut scopes);
    scopes
}

/// Returns the scopes of a cursor that may have been used anywhere.
pub(super) fn every(config: &Config, bucket: &Bucket, skipped: u8) -> Scopes {
    let (current, target) = config.placed(bucket);
    let mut scopes = Scopes::default();
    for replicas in [&current, &target] {
        if replicas.len() > 1 || has_registers(bucket) {
            add(&mut scopes, None, config.ring_version);
        }
        for (region, _) in replicas.iter().filter(|_| !has_registers(bucket)) {
            add(&mut scopes, Some(region), config.ring_version);
        }
    }
    for scope in &mut scopes.list {
        scope.skipped = skipped;
    }
    scopes
}

/// Adds the scopes of the reads that `node` is about to start.
pub(super) fn note_reads(config: &Config, bucket: &Bucket, node: NodeId, scopes: &mut Scopes) {
    add_reads(config, bucket, (node, config.ring_version), scopes);
}

/// Adds the scopes that the consumer's scan may have read, if the bucket's replicas have changed since its cursor.
pub(super) fn note_scan(config: &Config, bucket: &Bucket, node: NodeId, scopes: &mut Scopes) {
    let created = scopes.list.first().map(|scope| scope.since);
    let Some(created) = created.filter(|_| std::mem::take(&mut scopes.is_before_scan)) else {
        return;
    };
    let mut resizes = config.extensions.log_history.resizes(bucket.id, created);
    let Some((since, first)) = resizes.next() else {
        return;
    };
    add_reads(config, bucket, (node, since), scopes);
    // The scan of a bucket in one region uses `quorum`, and goes on doing so when the bucket gains another.
    let has_spread = bucket.spans_regions() || resizes.any(|(_, later)| later.len() > 1);
    if first.len() == 1 && has_spread {
        add(scopes, None, since);
    }
}

fn contains(config: &Config, bucket: &Bucket, scope: &Scope, node: NodeId) -> bool {
    config.region_of(node).is_some_and(|region| {
        config.is_stored_in(bucket, region) && scope.region.as_ref().is_none_or(|it| it == region)
    })
}

/// Returns whether a change may be in no log that the consumer will read but that of `node`.
pub(super) fn depend_on(config: &Config, bucket: &Bucket, node: NodeId, scopes: &Scopes) -> bool {
    let mut list = scopes.list.iter();
    list.any(|scope| contains(config, bucket, scope, node))
}

/// Notes that a log is followed from its end, although keys have been read before.
pub(super) fn note_skipped(config: &Config, bucket: &Bucket, node: NodeId, scopes: &mut Scopes) {
    for scope in &mut scopes.list {
        let is_inside = contains(config, bucket, scope, node);
        scope.skipped = scope.skipped.saturating_add(is_inside.into());
    }
}

/// Replays the periods that a scope has missed. Returns its largest minority, or `None` if a change may be lost.
fn replay(config: &Config, bucket: &Bucket, scope: &Scope) -> Option<u8> {
    let region = scope.region.as_deref();
    let periods = config.log_periods(bucket, scope.since)?;
    // The running ring change adds this region, so none of its logs is needed yet.
    if region.is_some_and(|region| config.is_stored_in(bucket, region))
        && config
            .last_change
            .is_none_or(|last| last.ring < scope.since)
        && periods.iter().all(|it| count(&it.replicas, region) == 0)
    {
        return Some(scope.minority);
    }
    periods.iter().try_fold(scope.minority, |minority, period| {
        let replicas = count(&period.replicas, region);
        let minority = minority.max(replicas.saturating_sub(1) / 2);
        let useless = [minority, scope.skipped, count(&period.lost, region)];
        (useless.into_iter().fold(0, u8::saturating_add) < replicas).then_some(minority)
    })
}

/// Returns whether every change since the cursor is still in a log.
pub(super) fn are_covered(config: &Config, bucket: &Bucket, scopes: &Scopes) -> bool {
    let mut list = scopes.list.iter();
    list.len() <= SCOPES_MAX && list.all(|scope| replay(config, bucket, scope).is_some())
}

/// Moves each scope to the present if the cursor reaches the end of all its logs.
pub(super) fn recount(
    config: &Config,
    bucket: &Bucket,
    scopes: &Scopes,
    is_read: impl Fn(NodeId) -> bool,
) -> Scopes {
    let mut scopes = scopes.clone();
    for scope in &mut scopes.list {
        let mut members = config.all_members().map(|member| member.id);
        if members.all(|node| is_read(node) || !contains(config, bucket, scope, node))
            && let Some(minority) = replay(config, bucket, scope)
        {
            (scope.since, scope.minority) = (config.ring_version, minority);
        }
    }
    scopes
}
