//! Asks all replicas about the keys in which a session has found a difference at or below the floor. A deletion that one of
//! them has not collected yet decides, and otherwise the majority (`conflict/dispute.rs`).
//!
//! Invariants: a copy, which may have taken over another replica's loss, does not count as lacking a value. It will count
//! later, so it waits for the replicas that could decide a key, and keeps the value if there is none. Any other replica leaves
//! an open key to the next audit.
//! Bounds: one page of records from each replica.

use std::collections::BTreeMap;

use torc_ring::NodeId;

use super::diff::{Diff, cursor, record_key};
use super::session::{Flow, Session, Stage, UNDECIDED};
use super::{SessionCx, receive};
use crate::conflict::dispute::{self, Ruling, Witness};
use crate::io::shard::Event;
use crate::io::store::{Found, Query, StoreError};
use crate::mutant::Mutant;
use crate::shard::local::LocalCx;
use crate::shard::topology::TreeId;
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::wire::message::Cursor;
use crate::wire::sync::{SYNC_BYTES_MAX, SyncAsk, SyncEntry};

#[derive(Debug)]
pub(super) struct Vote {
    /// The comparison that continues afterwards.
    diff: Box<Diff>,
    keys: Vec<Cursor>,
    /// The number of replicas in the current ring.
    replicas: usize,
    /// The replicas that have yet to respond. The last one is being asked.
    pub(super) voters: Vec<NodeId>,
    /// The replicas that are dead or have failed to respond, and that the cluster has not given up.
    pub(super) silent: Vec<NodeId>,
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
    pub(super) fn add(
        &mut self,
        floor: Hlc,
        is_copy: bool,
        entries: Vec<SyncEntry>,
        reached: Option<&Cursor>,
    ) {
        if let Some(reached) = reached {
            let covered = self.keys.partition_point(|at| at <= reached).max(1);
            self.diff.dispute_again(self.keys.split_off(covered));
        }
        let records = entries.into_iter().map(|it| (it.at, it.record));
        self.responses.push(Response {
            floor,
            is_copy,
            records: records.collect(),
        });
    }

    /// Returns the merge of a key's records, and the ruling on it.
    fn judge(&self, cx: &LocalCx<'_>, tree: TreeId, at: &Cursor) -> Option<(Record, Ruling)> {
        let floor = cx.floors.floor(tree);
        // A replica with a lower floor may show what this one has collected.
        let valid = || self.responses.iter().filter(|it| it.floor >= floor);
        let counts =
            |it: &&Record| is_alive(cx, tree, it) || !cx.topo.has(Mutant::VoteIgnoresDeletions);
        let mut records = valid()
            .filter_map(|it| it.records.get(at))
            .filter(counts)
            .cloned();
        let first = records.next()?;
        let merged = records.try_fold(first, Record::merge).ok()?;
        if !is_alive(cx, tree, &merged) {
            return Some((merged, Ruling::Stands));
        }
        let witnesses: Vec<Witness<'_>> = valid()
            .filter(|it| !it.is_copy)
            .map(|it| {
                (
                    it.floor,
                    it.records.get(at).filter(|it| is_alive(cx, tree, it)),
                )
            })
            .collect();
        let ruling = dispute::judge(&merged, &witnesses, self.replicas);
        Some((merged, ruling))
    }
}

fn is_alive(cx: &LocalCx<'_>, tree: TreeId, record: &Record) -> bool {
    !cx.floors.is_dead(tree, cx.floors.dead_at(record))
}

impl Session {
    pub(super) fn begin_vote(&mut self, cx: &mut SessionCx<'_, '_>, keys: Vec<Cursor>) -> Flow {
        let Stage::Diff(diff) = std::mem::replace(&mut self.stage, Stage::Closing) else {
            return Flow::Failed("peer");
        };
        let topo = cx.local.topo;
        let view = topo.view.as_ref();
        let Some((view, bucket)) = view.and_then(|it| Some((it, it.bucket(diff.bucket)?))) else {
            return Flow::Failed("ring_version");
        };
        let owners = view.ring.owners_of(bucket, self.partition).current;
        let is_other = |&node: &NodeId| {
            ![topo.node(), self.peer].contains(&node) && !topo.is_abandoned(&view.config, node)
        };
        let others = owners.iter().copied().filter(is_other);
        let (silent, mut voters): (_, Vec<_>) = others.partition(|it| topo.dead.contains(it));
        voters.push(self.peer);
        self.stage = Stage::Vote(Box::new(Vote {
            diff,
            keys,
            replicas: owners.len(),
            voters,
            silent,
            responses: Vec::new(),
        }));
        self.ask_next_voter(cx)
    }

    pub(super) fn ask_next_voter(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        let Stage::Vote(vote) = &self.stage else {
            return Flow::Failed("peer");
        };
        let bucket = vote.diff.bucket;
        if !vote.voters.is_empty() {
            let keys = vote.keys.clone();
            return self.ask(cx, SyncAsk::Vote { bucket, keys });
        }
        let query = Query::Keys {
            keys: vote.keys.iter().map(|at| record_key(bucket, at)).collect(),
            bytes: SYNC_BYTES_MAX,
        };
        self.read(cx, query)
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
        let is_copy = cx.local.is_copy(tree);
        let entries = entries.into_iter().map(receive::entry).collect();
        vote.add(floor, is_copy, entries, reached.as_ref());
        let (mut repairs, mut undecided) = (Vec::new(), 0);
        for at in std::mem::take(&mut vote.keys) {
            let record = match vote.judge(cx.local, tree, &at) {
                Some((right, Ruling::Stands) | (_, Ruling::Deleted(right))) => right,
                Some((_, Ruling::Open)) if is_copy && !vote.silent.is_empty() => {
                    self.awaited_voters = vote.silent;
                    return Flow::Failed(UNDECIDED);
                }
                Some((merged, Ruling::Open)) if is_copy => {
                    undecided += 1;
                    merged
                }
                Some((_, Ruling::Open)) | None => continue,
            };
            let ours = vote.responses.last().and_then(|it| it.records.get(&at));
            let shows = |it: &&Record| is_alive(cx.local, tree, it);
            let is_loss = match (ours.filter(shows), Some(&record).filter(shows)) {
                (None, None) => continue,
                (Some(ours), Some(right)) if ours.digest() == right.digest() => continue,
                (Some(ours), Some(right)) => !dispute::has_same_values(ours, right),
                _ => true,
            };
            let is_old = record.version().hlc < vote.diff.lacked_before;
            vote.diff.lacked += u64::from(is_loss && is_old);
            repairs.push(SyncEntry { at, record });
        }
        if undecided > 0 {
            cx.local.fx.event(Event::KeptUndecided {
                bucket: tree.0,
                partition: tree.1,
                keys: undecided,
            });
        }
        self.stage = Stage::Diff(vote.diff);
        self.store(cx, floor, repairs)
    }
}
