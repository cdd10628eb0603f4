//! Stores sibling sets from a replica that may have collected other records than this one. One set can hold both collected
//! and new values, so each is first compared with the local one.

use torc_ring::{NodeId, RingVersion};

use super::{Continuation, Reader, SessionCx};
use crate::conflict::sibling_set::without_collected;
use crate::io::store::{Found, Query, StoreError};
use crate::shard::effects::Owner;
use crate::shard::topology::TreeId;
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::wire::message::RecordKey;

/// A page of a peer's sets, compared key by key and then committed as a whole.
#[derive(Debug)]
pub(super) struct Reconcile {
    tree: TreeId,
    peer: NodeId,
    peer_floor: Hlc,
    /// The local state that the comparisons assume.
    basis: Basis,
    transfer: bool,
    pub(super) then: Continuation,
    /// The peer's state of each remaining key. The last one is being read.
    remaining: Vec<(RecordKey, Option<Record>)>,
    merges: Vec<(RecordKey, Record)>,
}

#[derive(Debug, PartialEq, Eq)]
struct Basis {
    ring: RingVersion,
    floor: Hlc,
    intake: Hlc,
}

impl SessionCx<'_, '_> {
    fn basis(&self, tree: TreeId) -> Basis {
        Basis {
            ring: self.local.topo.ring_version(),
            floor: self.local.floors.floor(tree),
            intake: self.local.intake(tree),
        }
    }

    pub(super) fn reconcile(
        &mut self,
        tree: TreeId,
        peer: NodeId,
        peer_floor: Hlc,
        transfer: bool,
        remaining: Vec<(RecordKey, Option<Record>)>,
        then: Continuation,
    ) {
        Reconcile {
            tree,
            peer,
            peer_floor,
            basis: self.basis(tree),
            transfer,
            then,
            remaining,
            merges: Vec::new(),
        }
        .advance(self);
    }
}

impl Reconcile {
    fn advance(self, cx: &mut SessionCx<'_, '_>) {
        if let Some((key, _)) = self.remaining.last() {
            let id = cx.local.fx.read(Owner::Repair, Query::Record(key.clone()));
            cx.shared
                .reads
                .insert(id, Reader::Reconcile(Box::new(self)));
        } else {
            let bytes = self
                .merges
                .iter()
                .map(|(key, record)| key.key.len() + record.len())
                .sum();
            cx.commit(
                self.tree,
                self.peer,
                self.peer_floor,
                self.transfer,
                self.merges,
                bytes,
                self.then,
            );
        }
    }

    /// Handles a key's local state. On failure it stores nothing, and returns the continuation to notify.
    pub(super) fn on_read(
        mut self,
        cx: &mut SessionCx<'_, '_>,
        result: Result<Found, StoreError>,
    ) -> Result<(), Continuation> {
        let (Ok(Found::Record(ours)), Some((key, theirs))) = (result, self.remaining.pop()) else {
            return Err(self.then);
        };
        if !cx.may_store() || cx.basis(self.tree) != self.basis {
            return Err(self.then);
        }
        let mut merged = ours.clone();
        if self.peer_floor >= self.basis.intake && cx.local.floors.is_rebuilding(self.tree) {
            // A rebuild: the peer knows which of the local values are gone.
            merged = merged.map(|ours| without_collected(&ours, self.peer_floor, &theirs));
            if merged != ours {
                cx.local.on_rebuild_from(self.tree, self.peer);
            }
        }
        if let Some(theirs) = theirs {
            merged = cx
                .local
                .merge_siblings(self.tree, merged.as_ref(), &theirs, self.peer_floor);
            if merged.is_none() {
                return Err(self.then);
            }
        }
        if merged != ours {
            self.merges.extend(merged.map(|record| (key, record)));
        }
        self.advance(cx);
        Ok(())
    }
}
