//! The calls of one task. Only a window of them is in flight.
//!
//! Each value that a call returns may have the maximum size. So the window for those calls starts small, and doubles with
//! each round trip while the values are small. Delaying a call is always safe, because the network may delay it too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use torc_ring::{BucketId, NodeId};

use super::pace::Pace;
use crate::conflict::register::{TxnAction, TxnRequest};
use crate::io::client::ClientError;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::register::Response;
use crate::types::hlc::Hlc;
use crate::types::time::Mono;
use crate::wire::message::OpId;
use crate::wire::register::ProposerRequest;

/// The window grows until it would hold this many bytes of the largest value so far.
const WINDOW_BYTES: usize = 4 << 20;
/// No further write starts while this many bytes are in flight, so that a large commit fits into the queues to peers.
const WRITE_WINDOW_BYTES: usize = 8 << 20;
/// Maximum number of calls in flight, so that a wide task does not delay all other requests.
const WINDOW_MAX: usize = 256;
/// The same across regions, where round trips are slow.
const REMOTE_WINDOW_MAX: usize = 2_048;

pub(crate) type CallResult = Result<Response, ClientError>;

/// A call that has not started.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) tag: usize,
    pub(crate) key: Bytes,
    pub(crate) request: ProposerRequest,
    /// With a priority, a read does not pass an undecided intent.
    pub(crate) read_priority: Option<Hlc>,
    pub(crate) deadline: Mono,
}

impl Call {
    pub(super) fn new(tag: usize, key: &Bytes, request: ProposerRequest, deadline: Mono) -> Self {
        Self {
            tag,
            key: key.clone(),
            request,
            read_priority: None,
            deadline,
        }
    }

    fn weight(&self) -> usize {
        match &self.request {
            ProposerRequest::Transaction(request) => request.weight(),
            _ => 0,
        }
    }

    fn returns_value(&self) -> bool {
        match &self.request {
            ProposerRequest::Read | ProposerRequest::Hold { .. } => true,
            ProposerRequest::Transaction(request) => match &**request {
                TxnRequest::Lock(_, ops) => {
                    ops.iter().any(|(_, it)| matches!(it, TxnAction::Get(_)))
                }
                _ => false,
            },
            _ => false,
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Calls {
    /// The calls since the task last waited.
    pub(super) new: Vec<Call>,
    /// The tag, the key, the weight and the start of each call in flight.
    in_flight: BTreeMap<OpId, (usize, Bytes, usize, Mono)>,
    in_flight_bytes: usize,
    /// The key of the last call, if that has failed.
    pub(crate) failed_key: Option<Bytes>,
    /// The calls that have not started: those that return a value, and the others.
    waiting: [VecDeque<Call>; 2],
    is_remote: bool,
    /// Only for a recovery, and for more calls than one window has.
    pace: Option<Pace>,
    /// The start of the call that has just ended.
    ended: Option<Mono>,
    /// The nodes that may keep holds of the task.
    pub(crate) holding_nodes: BTreeSet<NodeId>,
    /// Its calls on one key may have gone to different proposers.
    pub(crate) has_failed_over: bool,
    /// The window grows by one with each call that ends.
    growth: usize,
    /// The most bytes that a call has returned.
    largest: usize,
}

impl Calls {
    /// Queues the new calls, and returns all that start now, each with its operation id.
    pub(crate) fn start(&mut self, cx: &mut OpCx<'_>, bucket: BucketId) -> Vec<(OpId, Call)> {
        let new = &self.new;
        let window_min = cx.topo.settings.call_window_min;
        if let Some((began, pace)) = self.ended.take().zip(self.pace.as_mut()) {
            pace.on_call(cx.now.mono.since(began), WINDOW_MAX);
        }
        if let Some(first) = new.first() {
            // A coordinator resolves its intents without asking the primary first.
            let is_recovery = self.growth > 0
                && matches!(&first.request, ProposerRequest::Transaction(it) if matches!(**it, TxnRequest::Resolve { .. }));
            self.pace = (is_recovery || new.len() > WINDOW_MAX).then_some(Pace::START);
        }
        if let Some(first) = new.first().filter(|_| new.len() > window_min) {
            let acceptors = cx.acceptors(&cx.record_key(bucket, first.key.clone()));
            // Round trips between regions are too slow to wait for the window's growth.
            if acceptors.nodes().iter().any(|&it| cx.topo.is_remote(it)) {
                (self.growth, self.is_remote) = (new.len(), true);
            }
        }
        let [reads, others] = &mut self.waiting;
        for call in self.new.drain(..) {
            if call.returns_value() {
                reads.push_back(call);
            } else {
                others.push_back(call);
            }
        }
        self.new.shrink_to(window_min);
        if reads.is_empty() && others.is_empty() {
            return Vec::new();
        }
        let window_max = if self.is_remote {
            REMOTE_WINDOW_MAX
        } else {
            self.pace.as_ref().map_or(WINDOW_MAX, |pace| pace.window)
        };
        let window = (window_min + self.growth).min(WINDOW_BYTES / self.largest.max(1));
        let free = |window: usize| window.min(window_max).saturating_sub(self.in_flight.len());
        let mut bytes = self.in_flight_bytes;
        let fitting = others.iter().take(free(window_max)).take_while(|call| {
            let fits = bytes < WRITE_WINDOW_BYTES;
            bytes += call.weight();
            fits
        });
        let count = fitting.count();
        let others = others.drain(..count);
        let reads = reads.drain(..free(window.max(window_min)).min(reads.len()));
        let start = |call: Call| {
            let op = cx.fx.new_op();
            let weight = call.weight();
            self.in_flight_bytes += weight;
            self.in_flight
                .insert(op, (call.tag, call.key.clone(), weight, cx.now.mono));
            (op, call)
        };
        reads.chain(others).map(start).collect()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
            && self.new.is_empty()
            && self.waiting.iter().all(VecDeque::is_empty)
    }

    /// Returns the tags of the Locks that have not started.
    pub(super) fn waiting_locks(&self) -> impl Iterator<Item = usize> {
        let is_lock = |call: &&Call| matches!(&call.request, ProposerRequest::Transaction(it) if matches!(**it, TxnRequest::Lock(..)));
        self.waiting
            .iter()
            .flatten()
            .filter(is_lock)
            .map(|call| call.tag)
    }

    /// Drops all calls, and returns those in flight.
    pub(crate) fn cancel(&mut self) -> Vec<OpId> {
        // The buffers are kept for the next calls.
        if self.is_empty() {
            return Vec::new();
        }
        (self.new, self.waiting, self.in_flight_bytes) = Default::default();
        std::mem::take(&mut self.in_flight).into_keys().collect()
    }

    /// Returns the tag of a call that has ended, unless it was cancelled.
    pub(crate) fn finish(&mut self, op: OpId, result: &CallResult) -> Option<usize> {
        let (tag, key, weight, began) = self.in_flight.remove(&op)?;
        self.ended = Some(began);
        self.in_flight_bytes -= weight;
        let bytes = result.as_ref().map_or(0, Response::value_bytes);
        self.failed_key = result.is_err().then_some(key);
        self.growth += 1;
        self.largest = self.largest.max(bytes);
        Some(tag)
    }
}
