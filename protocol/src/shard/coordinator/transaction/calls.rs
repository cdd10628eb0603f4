//! The calls of one task. Of those that return a value, only a window is in flight.
//!
//! Each value may have the maximum size. So the window starts small, and doubles with each round trip while
//! the values are small. Delaying a call is always safe, because the network may delay it too.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use torc_ring::BucketId;

use crate::conflict::register::{TxnAction, TxnRequest};
use crate::shard::coordinator::OpCx;
use crate::types::time::Mono;
use crate::wire::message::OpId;

/// The window grows until it would hold this many bytes of the largest value so far.
const WINDOW_BYTES: usize = 4 << 20;

/// A call that has not started.
#[derive(Debug)]
pub(super) struct Call {
    pub(super) tag: usize,
    pub(super) key: Bytes,
    /// `None` for a read.
    pub(super) request: Option<TxnRequest>,
    pub(super) deadline: Mono,
}

impl Call {
    fn returns_value(&self) -> bool {
        match &self.request {
            None => true,
            Some(TxnRequest::Lock(_, ops)) => {
                ops.iter().any(|(_, it)| matches!(it, TxnAction::Get(_)))
            }
            Some(_) => false,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Calls {
    /// The tag of each call in flight.
    in_flight: BTreeMap<OpId, usize>,
    waiting: VecDeque<Call>,
    /// The window grows by one with each call that ends.
    growth: usize,
    /// The most bytes that a call has returned.
    largest: usize,
}

impl Calls {
    /// Queues the new calls that return a value, and returns all that start now, each with its operation id.
    pub(super) fn start(
        &mut self,
        cx: &mut OpCx<'_>,
        bucket: BucketId,
        new: Vec<Call>,
    ) -> Vec<(OpId, Call)> {
        let window_min = cx.topo.settings.call_window_min;
        if let Some(first) = new.first().filter(|_| new.len() > window_min) {
            let acceptors = cx.acceptors(&cx.record_key(bucket, first.key.clone()));
            // Round trips between regions are too slow to wait for the window's growth.
            if acceptors.nodes().iter().any(|&it| cx.topo.is_remote(it)) {
                self.growth = new.len();
            }
        }
        let (reads, others): (Vec<_>, Vec<_>) = new.into_iter().partition(Call::returns_value);
        self.waiting.extend(reads);
        let window = (window_min + self.growth).min(WINDOW_BYTES / self.largest.max(1));
        let free = window.max(window_min).saturating_sub(self.in_flight.len());
        let reads = self.waiting.drain(..free.min(self.waiting.len()));
        let start = |call: Call| {
            let op = cx.fx.new_op();
            self.in_flight.insert(op, call.tag);
            (op, call)
        };
        reads.chain(others).map(start).collect()
    }

    /// Returns the keys of the calls that have not started.
    pub(super) fn waiting_keys(&self) -> impl Iterator<Item = &Bytes> {
        self.waiting.iter().map(|call| &call.key)
    }

    /// Drops all calls, and returns those in flight.
    pub(super) fn cancel(&mut self) -> Vec<OpId> {
        self.waiting.clear();
        std::mem::take(&mut self.in_flight).into_keys().collect()
    }

    /// Returns the tag of a call that has returned `bytes` of values, unless it was cancelled.
    pub(super) fn finish(&mut self, op: OpId, bytes: usize) -> Option<usize> {
        let tag = self.in_flight.remove(&op)?;
        self.growth += 1;
        self.largest = self.largest.max(bytes);
        Some(tag)
    }
}
