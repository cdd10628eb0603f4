//! Decides whether the logs still hold every change since a cursor.
//!
//! A majority read sees a state once too few replicas lack it to form a majority. At least a majority of the replicas
//! store it at or after that moment, so any of their entries delivers it. A cursor is therefore valid until a majority
//! of logs is lost unread. A `local` read may consult any one region, so the smallest region sets that majority.

use std::collections::BTreeMap;

use torc_ring::change_log::{ChangeLog, LogLosses};
use torc_ring::{Bucket, Config, NodeId, Quorum};

use crate::io::client::ClientError;
use crate::io::stream::ChangeCursor;
use crate::mutant::Mutant;
use crate::shard::coordinator::register::has_registers;
use crate::shard::topology::Topology;
use crate::wire::change_log::{LogPage, PageEnd};

/// The loss counts and the tolerance that a cursor takes on once it is at the end of every log.
pub(super) type Recount = (LogLosses, u8);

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

fn present(config: &Config, bucket: &Bucket, log: &ChangeLog) -> Recount {
    let (current, target) = config.placed(bucket);
    let counts = current
        .iter()
        .chain(target.iter())
        .map(|(_, n)| usize::from(n));
    // Only a majority of all acceptors shows the state of a register.
    let smallest = if has_registers(bucket) {
        current.total().min(target.total()).into()
    } else {
        counts.min().unwrap_or(0)
    };
    let majority = Quorum::Quorum.required(smallest);
    (log.losses, majority as u8)
}

/// Returns a cursor whose positions are still unknown.
pub(super) fn create(topo: &Topology, bucket: &Bucket) -> Result<ChangeCursor, ClientError> {
    let config = config(topo);
    let log = config
        .change_log(bucket.id)
        .ok_or(ClientError::NoChangeLog)?;
    let (losses, tolerance) = present(config, bucket, log);
    Ok(ChangeCursor {
        cluster: config.cluster,
        bucket: bucket.id,
        recoveries: recoveries(config),
        ring: config.ring_version,
        since: log.since,
        losses,
        tolerance,
        skipped: 0,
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
    let departed = log
        .losses
        .departures
        .saturating_sub(config.departing().count() as u64);
    let lost = departed.saturating_sub(cursor.losses.departures)
        + log.losses.failures.saturating_sub(cursor.losses.failures)
        + u64::from(cursor.skipped);
    let is_gap = lost >= u64::from(cursor.tolerance) && !topo.has(Mutant::LostLogsUncounted);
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

/// Notes what a poll found out about the logs themselves.
pub(super) fn on_pages(
    topo: &Topology,
    cursor: &mut ChangeCursor,
    pages: &BTreeMap<NodeId, LogPage>,
    is_first: bool,
) -> Result<(), ClientError> {
    for (&node, page) in pages {
        if page.end == PageEnd::Gap && !topo.has(Mutant::TrimUnnoticed) {
            return Err(ClientError::CursorGap);
        }
        if page.after.is_none() {
            cursor.positions.insert(node, Some(page.next));
            cursor.skipped = cursor.skipped.saturating_add(u8::from(!is_first));
        }
    }
    Ok(())
}

/// Returns the counts for a cursor that consumes all of these pages, if that takes it to the end of every log.
pub(super) fn recount(
    topo: &Topology,
    bucket: &Bucket,
    pages: &BTreeMap<NodeId, LogPage>,
) -> Option<Recount> {
    let config = config(topo);
    let is_at_end = |node| pages.get(&node).is_some_and(|it| it.end == PageEnd::LogEnd);
    // A delivered state is back on a majority only after a recovery. Members removed by force are never polled.
    let is_complete =
        config.recovering.is_empty() && config.all_members().all(|it| is_at_end(it.id));
    let log = config.change_log(bucket.id)?;
    (is_complete || topo.has(Mutant::RecountedEarly)).then(|| present(config, bucket, log))
}
