//! Asks all replicas about the keys in which a walk has found a difference at or below the floor, and stores what the
//! majority decides (`conflict/dispute.rs`).
//!
//! Invariants: a key that the live replicas cannot decide is neither copied nor deleted, and the next audit meets it again.
//! A replica that may have copied another one's loss does not count as lacking a value.
//! Bounds: one page of records from each replica.

use std::collections::BTreeMap;

use torc_ring::NodeId;

use super::SessionCx;
use super::diff::{Diff, cursor, record_key};
use super::session::{Flow, Session, Stage};
use crate::conflict::dispute::{self, Ruling, Witness};
use crate::io::store::{Found, Query, StoreError};
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::wire::journal::Head;
use crate::wire::message::Cursor;
use crate::wire::sync::{SYNC_BYTES_MAX, SyncAsk, SyncEntry};

#[derive(Debug)]
pub(super) struct Vote {
    /// The comparison that continues afterwards.
    diff: Box<Diff>,
    keys: Vec<Cursor>,
    replicas: usize,
    /// The replicas that have yet to respond. The last one is being asked.
    pub(super) voters: Vec<NodeId>,
    /// Whether the replica that is being asked is a copy.
    is_copy: bool,
    responses: Vec<Response>,
}

#[derive(Debug)]
struct Response {
    floor: Hlc,
    is_copy: bool,
    records: BTreeMap<Cursor, Record>,
}

impl Vote {
    /// Adds a response that ends at `reached`, and leaves the later keys to the next vote.
    fn add(&mut self, floor: Hlc, entries: Vec<SyncEntry>, reached: Option<&Cursor>) {
        if let Some(reached) = reached {
            let covered = self.keys.partition_point(|at| at <= reached).max(1);
            self.diff.dispute_again(self.keys.split_off(covered));
        }
        let records = entries.into_iter().map(|it| (it.at, it.record));
        self.responses.push(Response {
            floor,
            is_copy: self.is_copy,
            records: records.collect(),
        });
    }

    /// Returns what this replica must merge into a key, and whether that changes its values. Its own response is the last.
    fn repair(&self, at: &Cursor, floor: Hlc) -> Option<(Record, bool)> {
        // A replica with another floor may show what this one has collected, or the reverse.
        let equals = self.responses.iter().filter(|it| it.floor == floor);
        let witnesses: Vec<Witness<'_>> = equals
            .map(|it| (if it.is_copy { Hlc(0) } else { floor }, it.records.get(at)))
            .collect();
        let mut records = witnesses.iter().filter_map(|it| it.1.cloned());
        let first = records.next()?;
        let merged = records.try_fold(first, Record::merge).ok()?;
        let ours = witnesses.last()?.1;
        let right = match dispute::judge(&merged, &witnesses, self.replicas) {
            Ruling::Open => return None,
            Ruling::Stands => merged,
            Ruling::Deleted(it) if ours.is_none() && it.is_deletion() => return None,
            Ruling::Deleted(it) => it,
        };
        let is_loss = ours.is_none_or(|it| !dispute::has_same_values(it, &right));
        (ours.map(Record::digest) != Some(right.digest())).then_some((right, is_loss))
    }
}

impl Session {
    pub(super) fn begin_vote(&mut self, cx: &mut SessionCx<'_, '_>, keys: Vec<Cursor>) -> Flow {
        let Stage::Diff(diff) = std::mem::replace(&mut self.stage, Stage::Closing) else {
            return Flow::Failed("peer");
        };
        let topo = cx.local.topo;
        let Some(owners) = topo.steady_owners((diff.bucket, self.partition)) else {
            return Flow::Failed("ring_version");
        };
        let is_voter = |node: &NodeId| *node != topo.node() && !topo.dead.contains(node);
        self.stage = Stage::Vote(Box::new(Vote {
            diff,
            keys,
            replicas: owners.len(),
            voters: owners.iter().copied().filter(is_voter).collect(),
            is_copy: false,
            responses: Vec::new(),
        }));
        self.ask_next_voter(cx)
    }

    fn ask_next_voter(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        let Stage::Vote(vote) = &self.stage else {
            return Flow::Failed("peer");
        };
        let bucket = vote.diff.bucket;
        if !vote.voters.is_empty() {
            let request = SyncAsk::Heads {
                buckets: vec![bucket],
                with_cursors: false,
            };
            return self.ask(cx, request);
        }
        let query = Query::Keys {
            keys: vote.keys.iter().map(|at| record_key(bucket, at)).collect(),
            bytes: SYNC_BYTES_MAX,
        };
        self.read(cx, query)
    }

    pub(super) fn on_voter(&mut self, cx: &mut SessionCx<'_, '_>, heads: &[Head]) -> Flow {
        let (Stage::Vote(vote), [head]) = (&mut self.stage, heads) else {
            return Flow::Failed("peer");
        };
        vote.is_copy = head.is_copy;
        let (bucket, keys) = (vote.diff.bucket, vote.keys.clone());
        self.ask(cx, SyncAsk::Pull { bucket, keys })
    }

    pub(super) fn on_vote(
        &mut self,
        cx: &mut SessionCx<'_, '_>,
        floor: Hlc,
        entries: Vec<SyncEntry>,
        reached: Option<&Cursor>,
    ) -> Flow {
        if let Stage::Vote(vote) = &mut self.stage {
            vote.voters.pop();
            vote.add(floor, entries, reached);
        }
        self.ask_next_voter(cx)
    }

    /// Handles the local records, which complete the vote.
    pub(super) fn on_own_vote(
        &mut self,
        cx: &mut SessionCx<'_, '_>,
        result: Result<Found, StoreError>,
    ) -> Flow {
        let (Stage::Vote(mut vote), Ok(Found::Records { entries, reached })) =
            (std::mem::replace(&mut self.stage, Stage::Closing), result)
        else {
            return Flow::Failed("storage");
        };
        let tree = (vote.diff.bucket, self.partition);
        let floor = cx.local.floors.floor(tree);
        if !vote.diff.is_at(floor) {
            return Flow::Failed("floor");
        }
        let reached = reached.map(|(token, key)| cursor(token, key));
        vote.is_copy = cx.local.is_copy(tree);
        vote.add(floor, cx.entries(tree, entries), reached.as_ref());
        let mut repairs = Vec::new();
        for at in std::mem::take(&mut vote.keys) {
            if let Some((record, is_loss)) = vote.repair(&at, floor) {
                let is_old = record.version().hlc < vote.diff.lacked_before;
                vote.diff.lacked += u64::from(is_loss && is_old);
                repairs.push(SyncEntry { at, record });
            }
        }
        self.stage = Stage::Diff(vote.diff);
        self.store(cx, floor, repairs)
    }
}
