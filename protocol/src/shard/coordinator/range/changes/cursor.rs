//! Creates and checks cursors, and keeps their members current.
//!
//! [`super::scopes`] decides whether lost logs are a gap. A cursor from before the cluster had a log history has only
//! the config's counts, which name no node or region. It takes on scopes once it has read all logs.

use std::collections::BTreeMap;

use torc_ring::change_log::ChangeLog;
use torc_ring::{Bucket, Config, Feature, NodeId, PartitionId, Quorum};

use super::scopes;
use crate::io::client::ClientError;
use crate::io::stream::ChangeCursor;
use crate::mutant::Mutant;
use crate::shard::coordinator::register::acceptors::has_registers;
use crate::shard::topology::Topology;
use crate::types::change_cursor::{Coverage, LossCounts, SKIPPED_WITH_ZONE};
use crate::wire::change_log::{LogPage, PageEnd};

fn config(topo: &Topology) -> &Config {
    &topo
        .view
        .as_ref()
        .expect("an operation has a config")
        .config
}

fn recoveries(config: &Config) -> u32 {
    config.extensions.recoveries.0.len() as u32
}

/// Returns the present counts. A `local` read may consult any one region, so the smallest sets the tolerance.
fn counts(config: &Config, bucket: &Bucket, log: &ChangeLog, skipped: u8) -> LossCounts {
    let (current, target) = config.placed(bucket);
    let regional = current.iter().chain(target.iter()).map(|(_, n)| n);
    // Only a majority of all acceptors shows the state of a register.
    let smallest = if has_registers(bucket) {
        current.total().min(target.total())
    } else {
        regional.min().unwrap_or(0)
    };
    LossCounts {
        losses: log.losses,
        tolerance: Quorum::Quorum.required(smallest.into()) as u8,
        skipped,
    }
}

fn is_within_tolerance(config: &Config, log: &ChangeLog, counts: &LossCounts) -> bool {
    let departing = config.departing().count() as u64;
    let departed = log.losses.departures.saturating_sub(departing);
    let lost = departed.saturating_sub(counts.losses.departures)
        + log.losses.failures.saturating_sub(counts.losses.failures)
        + u64::from(counts.skipped);
    lost < u64::from(counts.tolerance)
}

/// Returns a cursor whose positions are still unknown.
pub(super) fn create(topo: &Topology, bucket: &Bucket) -> Result<ChangeCursor, ClientError> {
    let config = config(topo);
    let log = config
        .change_log(bucket.id)
        .ok_or(ClientError::NoChangeLog)?;
    let coverage = if config.supports(Feature::LogHistory) {
        Coverage::Scopes(scopes::create(config, bucket, topo.node()))
    } else {
        Coverage::Counts(counts(config, bucket, log, 0))
    };
    Ok(ChangeCursor {
        cluster: config.cluster,
        bucket: bucket.id,
        recoveries: recoveries(config),
        ring: config.ring_version,
        since: log.since,
        coverage,
        positions: config.all_members().map(|it| (it.id, None)).collect(),
    })
}

/// Checks a cursor against the config.
pub(super) fn check(
    topo: &Topology,
    cursor: &ChangeCursor,
    bucket: &Bucket,
) -> Result<(), ClientError> {
    let config = config(topo);
    let is_ahead = (cursor.recoveries, cursor.ring) > (recoveries(config), config.ring_version);
    if is_ahead && cursor.cluster == config.cluster {
        return Err(ClientError::NotReady);
    }
    let log = config
        .change_log(bucket.id)
        .ok_or(ClientError::NoChangeLog)?;
    if (cursor.cluster, cursor.bucket) != (config.cluster, bucket.id) {
        return Err(ClientError::ForeignCursor);
    }
    let is_covered = match &cursor.coverage {
        Coverage::Counts(counts) => is_within_tolerance(config, log, counts),
        Coverage::Scopes(scopes) => scopes::are_covered(config, bucket, scopes),
    };
    let is_gap = !is_covered && !topo.has(Mutant::LostLogsUncounted);
    if is_gap || (cursor.recoveries, cursor.since) != (recoveries(config), log.since) {
        return Err(ClientError::CursorGap);
    }
    Ok(())
}

/// Drops the positions of former members, and starts new ones at the beginning of their logs.
pub(super) fn adopt_members(topo: &Topology, cursor: &mut ChangeCursor) {
    let config = config(topo);
    let position = |node| cursor.positions.get(&node).copied().unwrap_or(Some(0));
    let members = config.all_members().map(|it| (it.id, position(it.id)));
    cursor.positions = members.collect();
    cursor.ring = config.ring_version;
}

/// Notes that this node is about to read keys for the cursor.
pub(super) fn note_reads(topo: &Topology, cursor: &mut ChangeCursor, bucket: &Bucket) {
    if let Coverage::Scopes(scopes) = &mut cursor.coverage {
        scopes::note_reads(config(topo), bucket, topo.node(), scopes);
    }
    cursor.ring = topo.ring_version();
}

fn share_zone(config: &Config, one: NodeId, other: NodeId) -> bool {
    let zone = |node| config.member(node).map(|it| (&it.region, &it.zone));
    zone(one) == zone(other)
}

/// Marks the members in the zone of a skipped log that the cursor has not reached either.
fn mark_zone(config: &Config, cursor: &mut ChangeCursor, skipped: NodeId) {
    if config.supports(Feature::AbsentMembers) {
        for (&node, position) in &mut cursor.positions {
            if position.is_none() && share_zone(config, node, skipped) {
                *position = Some(SKIPPED_WITH_ZONE);
            }
        }
    }
}

/// Returns whether skipping all logs in the zone of `node` skips at most one of each key: no partition has had two
/// replicas there since the cursor's only scope began.
fn zone_counts_once(topo: &Topology, cursor: &ChangeCursor, bucket: &Bucket, node: NodeId) -> bool {
    let (Coverage::Scopes(scopes), Some(view)) = (&cursor.coverage, &topo.view) else {
        return false;
    };
    let config = &view.config;
    let has_one_replica = |partition| {
        let owners = view.ring.owners_of(bucket, PartitionId(partition as u16));
        let inside = owners
            .current
            .iter()
            .filter(|it| share_zone(config, **it, node));
        inside.count() <= 1 || topo.has(Mutant::CrowdedZoneSkippedOnce)
    };
    matches!(&scopes.list[..], [scope] if scope.since == config.ring_version)
        && config.target.is_none()
        && (0..view.ring.partitions()).all(has_one_replica)
}

/// Notes what a poll found out about the logs themselves, and removes the pages of trimmed logs that the cursor
/// does not depend on.
pub(super) fn on_pages(
    topo: &Topology,
    (cursor, bucket): (&mut ChangeCursor, &Bucket),
    pages: &mut BTreeMap<NodeId, LogPage>,
    is_first: bool,
) -> Result<(), ClientError> {
    let config = config(topo);
    if let (Coverage::Scopes(scopes), false) = (&mut cursor.coverage, is_first) {
        scopes::note_scan(config, bucket, topo.node(), scopes);
    }
    for (&node, page) in pages.iter().filter(|(_, page)| page.after.is_none()) {
        let before = cursor.positions.insert(node, Some(page.next));
        let is_counted =
            before == Some(Some(SKIPPED_WITH_ZONE)) && zone_counts_once(topo, cursor, bucket, node);
        match &mut cursor.coverage {
            _ if is_first || is_counted => {}
            Coverage::Counts(counts) => counts.skipped = counts.skipped.saturating_add(1),
            Coverage::Scopes(scopes) => {
                scopes::note_skipped(config, bucket, node, scopes);
                mark_zone(config, cursor, node);
            }
        }
    }
    note_reads(topo, cursor, bucket);
    let is_trimmed = |page: &LogPage| page.end == PageEnd::Gap && !topo.has(Mutant::TrimUnnoticed);
    for (&node, _) in pages.iter().filter(|(_, page)| is_trimmed(page)) {
        match &cursor.coverage {
            Coverage::Scopes(scopes) if !scopes::depend_on(config, bucket, node, scopes) => {
                cursor.positions.insert(node, None);
            }
            _ => return Err(ClientError::CursorGap),
        }
    }
    pages.retain(|_, page| !is_trimmed(page));
    Ok(())
}

/// Returns the coverage of the cursor once it has consumed all of these pages.
pub(super) fn recount(
    topo: &Topology,
    (cursor, bucket): (&ChangeCursor, &Bucket),
    pages: &BTreeMap<NodeId, LogPage>,
) -> Option<Coverage> {
    let config = config(topo);
    let log = config.change_log(bucket.id)?;
    // A delivered state is back on a majority only after a recovery. Members removed by force are never polled.
    let is_read = |node| {
        let is_at_end = pages.get(&node).is_some_and(|it| it.end == PageEnd::LogEnd);
        (is_at_end && !config.recovers(node)) || topo.has(Mutant::RecountedEarly)
    };
    match &cursor.coverage {
        Coverage::Scopes(old) => Some(Coverage::Scopes(scopes::recount(
            config, bucket, old, is_read,
        ))),
        Coverage::Counts(_) if !config.all_members().all(|it| is_read(it.id)) => None,
        Coverage::Counts(old) if config.supports(Feature::LogHistory) => {
            Some(Coverage::Scopes(scopes::every(config, bucket, old.skipped)))
        }
        Coverage::Counts(old) => Some(Coverage::Counts(counts(config, bucket, log, old.skipped))),
    }
}
