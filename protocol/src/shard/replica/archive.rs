//! Stores and finds the receipts that proposers move out of busy registers.
//!
//! Invariant: a reply follows the fsync of the receipts to store, and a read of all those to find under the
//! request's ring version. Receipts are immutable and already chosen, so they need no promise.

use std::collections::BTreeMap;

use torc_ring::{NodeId, RingVersion};

use super::batch::admit_round;
use super::{Requester, accept, refusal_of, refuse, stale};
use crate::conflict::register::{ArchiveRequest, KeyedReceipt};
use crate::io::store::{CommitId, Found, Query, ReadId, StoreError, Sync, Write};
use crate::shard::effects::Owner;
use crate::shard::local::{LocalCx, trees};
use crate::types::hlc::Hlc;
use crate::types::version::Version;
use crate::wire::message::{RecordKey, Refusal, ReplyKind};
use crate::wire::register::{RegisterReply, receipt_key};

/// The request's name in metrics.
pub(super) const NAME: &str = "accept";
/// Maximum number of receipts that the requests in flight store or look for.
const RECEIPTS_MAX: usize = 1 << 18;

/// The archive requests in flight in a shard.
#[derive(Debug, Default)]
pub(super) struct Archive {
    commits: BTreeMap<CommitId, Storing>,
    reads: BTreeMap<ReadId, Lookup>,
    receipts: usize,
}

#[derive(Debug)]
struct Storing {
    keys: Vec<RecordKey>,
    ballot: Version,
    then: Lookup,
}

#[derive(Debug)]
struct Lookup {
    from: Requester,
    /// The records that remain to be read, in order.
    keys: Vec<RecordKey>,
    found: Vec<KeyedReceipt>,
    /// The request's share of [`RECEIPTS_MAX`].
    weight: usize,
}

impl Archive {
    pub(super) fn on_request(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: Requester,
        register: &RecordKey,
        ballot: Version,
        clock: Hlc,
        request: &ArchiveRequest,
    ) {
        let stored: usize = request.store.iter().map(KeyedReceipt::load).sum();
        let weight = 1 + stored + request.find.len();
        if self.receipts + weight > RECEIPTS_MAX {
            return refuse(cx, &from, NAME, Refusal::Overloaded);
        }
        let tree = cx.topo.tree_of(register);
        if let Err(refusal) = admit_round(cx, tree, clock) {
            return refuse(cx, &from, NAME, refusal);
        }
        // The ballot becomes the version of the records, which must be above the close.
        let hlc = cx.floors.ballot_close(tree);
        if ballot.hlc <= hlc {
            let node = NodeId(u64::MAX);
            let rejected = RegisterReply::Rejected(Version { hlc, node });
            return accept(cx, &from, NAME, ReplyKind::Register(rejected));
        }
        let bits = cx.topo.partition_bits();
        let address = |key| receipt_key(register, key, bits);
        let mut keys: Vec<_> = request.find.iter().copied().map(address).collect();
        keys.sort_unstable();
        keys.dedup();
        self.receipts += weight;
        let then = Lookup {
            from,
            keys,
            found: Vec::new(),
            weight,
        };
        if request.store.is_empty() {
            return self.look_up(cx, then);
        }
        let (mut keys, mut writes) = (Vec::new(), Vec::new());
        for receipt in &request.store {
            let (key, record) = (
                address(receipt.idempotency_key()),
                receipt.to_record(ballot),
            );
            cx.floors.touch(tree, &key, &record);
            keys.push(key.clone());
            writes.push(Write::merge(key, record));
        }
        let id = cx.commit_without_feed(Owner::Acceptor, writes, Sync::Fsync);
        self.commits.insert(id, Storing { keys, ballot, then });
    }

    /// Handles the result of a commit, if it belongs here.
    pub(super) fn on_committed(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: CommitId,
        result: Result<(), StoreError>,
    ) {
        let Some(Storing { keys, ballot, then }) = self.commits.remove(&id) else {
            return;
        };
        for key in &keys {
            trees::wrote(cx, key);
            if result == Err(StoreError::Full) {
                cx.note_full(cx.topo.tree_of(key), ballot.hlc);
            }
        }
        match result {
            Ok(()) => self.look_up(cx, then),
            Err(error) => self.finish(cx, then, Err(refusal_of(error))),
        }
    }

    fn look_up(&mut self, cx: &mut LocalCx<'_>, lookup: Lookup) {
        // Under a newer ring, the partition may have been dropped before a read.
        if lookup.from.ring != cx.topo.ring_version() {
            let refusal = stale(cx);
            self.finish(cx, lookup, Err(refusal));
        } else if lookup.keys.is_empty() {
            self.finish(cx, lookup, Ok(()));
        } else {
            let query = Query::Keys {
                keys: lookup.keys.clone(),
                bytes: usize::MAX,
            };
            self.reads
                .insert(cx.fx.read(Owner::Acceptor, query), lookup);
        }
    }

    /// Handles the result of a read, if it belongs here.
    pub(super) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: ReadId,
        result: &Result<Found, StoreError>,
    ) {
        let Some(mut lookup) = self.reads.remove(&id) else {
            return;
        };
        let Ok(Found::Records { entries, reached }) = result else {
            return self.finish(cx, lookup, Err(Refusal::Storage));
        };
        for (_, record) in entries {
            match KeyedReceipt::decode(record) {
                Some(receipt) => lookup.found.push(receipt),
                None => return self.finish(cx, lookup, Err(Refusal::Storage)),
            }
        }
        lookup.keys.retain(|key| {
            let position = reached.as_ref();
            position.is_some_and(|(token, name)| (key.token, &key.key) > (*token, name))
        });
        self.look_up(cx, lookup);
    }

    fn finish(&mut self, cx: &mut LocalCx<'_>, lookup: Lookup, result: Result<(), Refusal>) {
        self.receipts -= lookup.weight;
        let reply = ReplyKind::Register(RegisterReply::Archived(lookup.found));
        match result {
            Ok(()) => accept(cx, &lookup.from, NAME, reply),
            Err(refusal) => refuse(cx, &lookup.from, NAME, refusal),
        }
    }

    pub(super) fn has_commits_below(&self, ring: RingVersion) -> bool {
        self.commits.values().any(|it| it.then.from.ring < ring)
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.commits.is_empty()
    }
}
