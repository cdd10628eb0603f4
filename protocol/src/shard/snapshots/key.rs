//! Reads one key of a snapshot.
//!
//! The key's record is the one that a sufficient set of the snapshot's replicas shares. Otherwise, if such a set has
//! no value, it is the merge of those without one, and else the merge of all. Each case is what a quorum read could
//! have returned. An intent counts if its primary's record has the commit record.
//!
//! Invariant: the result does not depend on which replicas respond. If it would, the read waits or fails.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_ring::NodeId;

use super::quorums::BucketSnapshot;
use super::readers::Readers;
use super::{Cx, Progress};
use crate::conflict::register::{State, UpdateId};
use crate::conflict::sibling_set::without_collected;
use crate::io::client::ClientReply;
use crate::mutant::Mutant;
use crate::types::hlc::Hlc;
use crate::types::record::{Kind, Record};
use crate::types::version::Digest;
use crate::wire::message::{RecordKey, ReplyKind};
use crate::wire::snapshot::{SnapshotReply, SnapshotRequest};

/// A replica's record, and its floor.
type Stored = (Option<Record>, Hlc);

#[derive(Debug)]
pub(super) struct KeyRead {
    bucket: BucketSnapshot,
    key: RecordKey,
    /// While the primary is read: the record with the intent, and the attempt that holds it.
    intent: Option<(Record, UpdateId)>,
    readers: Readers,
    /// Whether all replicas are asked for their records. At first one is, and the others for digests.
    wants_records: bool,
    digests: BTreeMap<NodeId, Option<Digest>>,
    records: BTreeMap<NodeId, Stored>,
}

impl KeyRead {
    pub(super) fn new(bucket: BucketSnapshot, key: Bytes) -> Self {
        let key = bucket.record_key(key);
        let groups = bucket.groups([bucket.view().ring.partition(key.token)]);
        Self {
            bucket,
            key,
            intent: None,
            readers: Readers::new(groups),
            wants_records: false,
            digests: BTreeMap::new(),
            records: BTreeMap::new(),
        }
    }

    pub(super) fn on_reply(&mut self, from: NodeId, floor: Hlc, kind: ReplyKind) {
        match kind {
            ReplyKind::Digest { digest } => _ = self.digests.insert(from, digest),
            ReplyKind::Full { record } => {
                self.digests
                    .insert(from, record.as_ref().map(Record::digest));
                self.records.insert(from, (record, floor));
            }
            ReplyKind::Snapshot(reply) if *reply == SnapshotReply::Gone => {
                self.readers.on_lost(from);
            }
            _ => {}
        }
    }

    pub(super) fn advance(&mut self, cx: &mut Cx<'_, '_>) -> Progress {
        if let Some((record, _)) = self.decide(cx) {
            return self.resolve(cx, record.as_ref());
        }
        let is_undecided = self.readers.is_idle(|it| self.digests.contains_key(&it));
        if !self.wants_records && (is_undecided || self.readers.is_due(cx.now())) {
            self.wants_records = true;
            self.readers.restart();
        }
        let (nodes, progress) = self.readers.next(cx, |it| self.records.contains_key(&it));
        for (at, node) in nodes.into_iter().enumerate() {
            let request = SnapshotRequest::Read {
                id: self.bucket.snapshot_id(),
                key: self.key.clone(),
                digest_only: at > 0 && !self.wants_records,
            };
            cx.send(node, request);
        }
        progress
    }

    /// Returns the key's record, once no further response can change it.
    fn decide(&self, cx: &Cx<'_, '_>) -> Option<Stored> {
        let (groups, topo) = (&self.readers.groups, cx.shard.topo);
        let agreed = self.records.values().find(|(record, _)| {
            let digest = record.as_ref().map(Record::digest);
            groups.is_met(|node| self.digests.get(&node) == Some(&digest))
                || topo.has(Mutant::SnapshotReadsOneReplica)
        });
        if let Some(stored) = agreed {
            return Some(stored.clone());
        }
        let micros = self.bucket.snapshot_id().micros;
        let is_dead = |(record, _): &Stored| {
            let record = record.as_ref();
            record.is_none_or(|it| !it.has_staged() && it.summary(micros).is_none())
        };
        let is_absent = groups.is_met(|node| self.records.get(&node).is_some_and(is_dead));
        // A primary without a value may still have the commit record.
        if is_absent && self.intent.is_none() {
            return Some((None, Hlc(0)));
        }
        let has_answered = |node: NodeId| self.records.contains_key(&node);
        let is_complete = groups.nodes().into_iter().all(has_answered)
            || topo.has(Mutant::SnapshotReadsAnyQuorum) && groups.is_met(has_answered);
        let merged = self.records.values().filter(|it| !is_absent || is_dead(it));
        is_complete.then(|| merge(&merged.collect::<Vec<_>>()))
    }

    /// Responds with the value that a record stands for, or goes on to the primary of its intent.
    fn resolve(&mut self, cx: &Cx<'_, '_>, record: Option<&Record>) -> Progress {
        let topo = cx.shard.topo;
        let state = || record.and_then(State::decode);
        let value = if let Some((locked, attempt)) = self.intent.take() {
            let is_committed =
                state().is_some_and(|it| it.commit_records().any(|id| id == attempt));
            if is_committed || topo.has(Mutant::SnapshotAppliesIntents) {
                locked.staged()
            } else {
                locked.client_view()
            }
        } else if let Some(locked) = record.filter(|it| it.has_staged())
            && let Some(attempt) = state().and_then(|state| state.holder().cloned())
            && !topo.has(Mutant::SnapshotIgnoresIntents)
        {
            let mut primary = Self::new(self.bucket.clone(), attempt.primary.into());
            primary.intent = Some((locked.clone(), attempt.id));
            return Progress::Continue(Box::new(primary));
        } else {
            record.and_then(Record::client_view)
        };
        let now_micros = self.bucket.snapshot_id().micros;
        Progress::Done(ClientReply::Found {
            record: value.filter(|value| value.is_visible(now_micros)),
            now_micros,
        })
    }
}

/// Merges the replicas' records. A version up to the highest floor counts only if a replica with that floor has it.
fn merge(stored: &[&Stored]) -> Stored {
    let floor = stored
        .iter()
        .map(|(_, floor)| *floor)
        .max()
        .unwrap_or_default();
    let witnesses = || {
        let highest = stored.iter().filter(|(_, own)| *own == floor);
        highest.filter_map(|(record, _)| record.as_ref())
    };
    let kept = stored.iter().filter_map(|(record, _)| {
        let record = record.as_ref()?;
        if record.kind() == Kind::Siblings {
            return Some(without_collected(record, floor, witnesses()));
        }
        let counts =
            record.version().hlc > floor || witnesses().any(|it| it.digest() == record.digest());
        counts.then(|| record.clone())
    });
    // Only corruption puts records of different kinds under one key.
    let merged = kept.reduce(|all, next| all.clone().merge(next).unwrap_or(all));
    (merged, floor)
}
