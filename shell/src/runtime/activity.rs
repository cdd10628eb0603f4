//! Feeds the node's hot keys and slow log from the requests that pass through it.

use torc_protocol::client::{ClientOp, ClientRequest};
use torc_protocol::message::PeerBody;
use torc_protocol::shard_io::{Event, Input};
use torc_protocol::time::Mono;
use torc_ring::NodeId;

use super::RuntimeHandle;
use crate::monitor::slow_log::{Ending, Stopwatch};

impl RuntimeHandle {
    /// Counts a client's reads and writes of single keys. A queued write counts when it is stored.
    pub(crate) fn count_keys(&self, request: &ClientRequest) {
        let Some(activity) = self.activity() else {
            return;
        };
        let count = |key: &[u8], is_write| {
            activity.hot_keys.count(request.bucket, key, is_write, || {
                let view = self.published().view();
                let ring = &view.as_ref()?.ring;
                Some(ring.partition(ring.token(request.bucket, key)))
            });
        };
        match &request.op {
            ClientOp::Get { key, .. }
            | ClientOp::GetPart { key, .. }
            | ClientOp::Watch { key, .. } => count(key, false),
            ClientOp::Put { key, .. }
            | ClientOp::Store { key, .. }
            | ClientOp::Update { key, .. }
            | ClientOp::Replace { key, .. } => count(key, true),
            ClientOp::Transact(transaction) => {
                for op in &transaction.ops {
                    count(&op.key, op.action.update().is_some());
                }
            }
            ClientOp::Execute(program) => {
                for (key, key_use) in &program.keys {
                    count(key, key_use.writes);
                }
            }
            _ => {}
        }
    }

    pub(super) fn stopwatch(&self, request: &ClientRequest, received: Mono) -> Option<Stopwatch> {
        self.activity()?;
        Stopwatch::start(request, received)
    }

    /// Logs a write that backpressure has kept from its shard.
    pub(super) fn log_shed_write(&self, request: &ClientRequest, received: Mono) {
        let ending = Ending {
            operation: "write",
            outcome: "overloaded",
            trace: &request.trace,
            responder: None,
        };
        self.log_if_slow(self.stopwatch(request, received), ending);
    }

    fn log_if_slow(&self, stopwatch: Option<Stopwatch>, ending: Ending<'_>) {
        if let (Some(activity), Some(stopwatch)) = (self.activity(), stopwatch) {
            // A turn's own time would miss the reads and commits that the shard does inline.
            let now = self.mono();
            let now_ms = || self.now().wall.0 / 1_000;
            activity.slow_log.finish(stopwatch, now, now_ms, ending);
        }
    }
}

/// What led up to a shard's next reply.
#[derive(Debug, Default)]
pub(super) struct ReplyContext {
    /// The replica whose response is being handled.
    responder: Option<NodeId>,
    /// The last [`Event::Coordinated`].
    ended: Option<Event>,
}

impl ReplyContext {
    pub(super) fn on_input(&mut self, input: &Input, own: NodeId) {
        self.responder = match input {
            Input::Peer(from, message) if matches!(message.body, PeerBody::Reply(_)) => Some(*from),
            Input::Read(..) | Input::Committed(..) => Some(own),
            _ => None,
        };
    }

    pub(super) fn on_event(&mut self, event: Event) {
        if matches!(event, Event::Coordinated { .. }) {
            self.ended = Some(event);
        }
    }

    pub(super) fn on_reply(&mut self, handle: &RuntimeHandle, stopwatch: Option<Stopwatch>) {
        if let Some(Event::Coordinated {
            op, outcome, trace, ..
        }) = self.ended.take()
        {
            let ending = Ending {
                operation: op,
                outcome,
                trace: &trace,
                responder: self.responder,
            };
            handle.log_if_slow(stopwatch, ending);
        }
    }
}
