//! Bulk transfer of a whole partition from another replica. One page is stored while the next is in flight.

use torc_ring::BucketId;

use super::SessionCx;
use super::session::{Flow, Session, Stage};
use super::task::Step;
use crate::types::hlc::Hlc;
use crate::wire::message::Cursor;
use crate::wire::sync::{SyncAsk, SyncEntry};

#[derive(Debug)]
pub(super) struct Bulk {
    pub(super) bucket: BucketId,
    /// Whether this is the partition's first copy. Its records get no journal entries, or else are added to the Merkle
    /// tree directly.
    pub(super) counts: bool,
    storing: bool,
    held: Option<(Hlc, Vec<SyncEntry>)>,
    /// The start of the next page; `None` if there is none.
    after: Option<Cursor>,
}

impl Session {
    /// Returns the bucket whose records are being added to its tree directly.
    pub(super) fn fills(&self) -> Option<BucketId> {
        match &self.stage {
            Stage::Bulk(bulk) if bulk.counts => Some(bulk.bucket),
            _ => None,
        }
    }

    pub(super) fn take_all(
        &mut self,
        cx: &mut SessionCx<'_, '_>,
        bucket: BucketId,
        counts: bool,
        after: Option<Cursor>,
    ) -> Flow {
        self.stage = Stage::Bulk(Bulk {
            bucket,
            counts,
            storing: false,
            held: None,
            after: after.clone(),
        });
        self.ask(cx, SyncAsk::Page { bucket, after })
    }

    pub(super) fn on_page(
        &mut self,
        cx: &mut SessionCx<'_, '_>,
        floor: Hlc,
        entries: Vec<SyncEntry>,
        reached: Option<Cursor>,
    ) -> Flow {
        let Stage::Bulk(bulk) = &mut self.stage else {
            return Flow::Failed("peer");
        };
        // A page that makes no progress would be requested forever. A page of only dead records is empty,
        // but still advances the cursor.
        if reached.is_some() && reached <= bulk.after {
            return Flow::Failed("peer");
        }
        bulk.after = reached;
        let tree = (bulk.bucket, self.partition);
        cx.local.floors.hear(tree, self.peer, floor);
        if bulk.storing {
            bulk.held = Some((floor, entries));
            return Flow::Going;
        }
        self.store_page(cx, floor, entries)
    }

    /// Stores a page, and asks for the next one.
    fn store_page(
        &mut self,
        cx: &mut SessionCx<'_, '_>,
        floor: Hlc,
        entries: Vec<SyncEntry>,
    ) -> Flow {
        let Stage::Bulk(bulk) = &mut self.stage else {
            return Flow::Failed("peer");
        };
        bulk.storing = true;
        let (bucket, after) = (bulk.bucket, bulk.after.clone());
        if let Some(task) = &mut self.task {
            task.step = Some(Step::Keys(after.clone()));
        }
        let stored = self.store(cx, floor, entries);
        match after {
            Some(_) if stored == Flow::Going => self.ask(cx, SyncAsk::Page { bucket, after }),
            _ => stored,
        }
    }

    pub(super) fn on_page_stored(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        self.complete_step(cx);
        let Stage::Bulk(bulk) = &mut self.stage else {
            return Flow::Failed("peer");
        };
        bulk.storing = false;
        match bulk.held.take() {
            Some((floor, entries)) => self.store_page(cx, floor, entries),
            None if bulk.after.is_none() && self.task.is_some() => self.advance(cx),
            None if bulk.after.is_none() => {
                // Records that arrive from now on may already be stored.
                let tree = (bulk.bucket, self.partition);
                cx.local.trees.stop_counting(tree);
                self.next_bucket(cx)
            }
            None => Flow::Going,
        }
    }
}
