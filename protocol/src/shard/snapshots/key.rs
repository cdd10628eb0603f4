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
use super::readers::{Responses, SnapshotQuery, gather};
use crate::conflict::register::State;
use crate::conflict::sibling_set::without_collected;
use crate::io::client::{ClientError, ClientReply};
use crate::mutant::Mutant;
use crate::shard::coordinator::request::{Answer, RequestCx};
use crate::types::hlc::Hlc;
use crate::types::record::{Kind, Record};
use crate::wire::message::ReplyKind;

/// A replica's record, and its floor.
type Stored = (Option<Record>, Hlc);

pub(super) async fn read(request: RequestCx, bucket: BucketSnapshot, key: Bytes) -> Answer {
    let record = read_record(&request, &bucket, key, false).await?;
    let mut value = record.as_ref().and_then(Record::client_view);
    if let Some(locked) = record.filter(Record::has_staged)
        && let Some(attempt) = State::decode(&locked).and_then(|it| it.holder().cloned())
        && !request.has(Mutant::SnapshotIgnoresIntents)
    {
        request.renew_id();
        let primary = read_record(&request, &bucket, attempt.primary.into(), true).await?;
        let state = primary.as_ref().and_then(State::decode);
        let is_committed = state.is_some_and(|it| it.commit_records().any(|id| id == attempt.id));
        if is_committed || request.has(Mutant::SnapshotAppliesIntents) {
            value = locked.staged();
        }
    }
    let now_micros = bucket.snapshot_id().micros;
    let record = value.filter(|value| value.is_visible(now_micros));
    Ok(ClientReply::Found { record, now_micros })
}

/// Returns the key's record, once no further response can change it.
async fn read_record(
    request: &RequestCx,
    bucket: &BucketSnapshot,
    key: Bytes,
    is_primary: bool,
) -> Result<Option<Record>, ClientError> {
    let (id, key) = (bucket.snapshot_id(), bucket.record_key(key));
    let groups = bucket.groups([bucket.view().ring.partition(key.token)]);
    let decide = |responses: &Responses| {
        let (mut digests, mut records) = (BTreeMap::new(), BTreeMap::new());
        for (node, reply) in responses.responses() {
            if let ReplyKind::Full { record } = &reply.kind {
                digests.insert(node, record.as_ref().map(Record::digest));
                records.insert(node, (record.clone(), reply.floor));
            } else if let ReplyKind::Digest { digest } = reply.kind {
                digests.insert(node, digest);
            }
        }
        let agreed = records.iter().find(|(holder, _)| {
            groups.is_met(|node| digests.get(&node) == digests.get(holder))
                || request.has(Mutant::SnapshotReadsOneReplica)
        });
        if let Some((_, (record, _))) = agreed {
            return Some(record.clone());
        }
        let is_dead = |(record, _): &Stored| {
            let record = record.as_ref();
            record.is_none_or(|it| !it.has_staged() && it.summary(id.micros).is_none())
        };
        let is_absent = groups.is_met(|node| records.get(&node).is_some_and(is_dead));
        // A primary without a value may still have the commit record.
        if is_absent && !is_primary {
            return Some(None);
        }
        let has_answered = |node: NodeId| records.contains_key(&node);
        let is_complete = groups.nodes().into_iter().all(has_answered)
            || request.has(Mutant::SnapshotReadsAnyQuorum) && groups.is_met(has_answered);
        let merged = records.values().filter(|it| !is_absent || is_dead(it));
        is_complete.then(|| merge(&merged.collect::<Vec<_>>()))
    };
    gather(request, &groups, SnapshotQuery::Key(id, key), decide).await
}

/// Merges the replicas' records. A version up to the highest floor counts only if a replica with that floor has it.
fn merge(stored: &[&Stored]) -> Option<Record> {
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
    kept.reduce(|all, next| all.clone().merge(next).unwrap_or(all))
}
