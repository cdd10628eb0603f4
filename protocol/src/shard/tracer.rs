//! Reports the messages that a shard exchanges for a traced request.
//!
//! Invariant: the tracer only observes. It sends nothing and sets no timer, so a traced request behaves like any other.
//! Messages are attributed by operation id, never by the request id that a client chooses.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use torc_ring::{NodeId, PartitionId};

use crate::io::client::{ClientOp, ClientRequest, RequestId};
use crate::io::trace::{Action, Call, CallResult, TraceEvent};
use crate::shard::topology::Topology;
use crate::types::time::{MS, Mono};
use crate::wire::message::{OpId, PeerBody, RecordKey, Reply, Request, RequestKind, Route};

mod messages;

/// Maximum number of calls in a trace.
const CALLS_MAX: usize = 64;
/// How long a trace awaits calls after the reply, in microseconds. A silent replica gets its hint within this time.
const LINGER: u64 = 1_250 * MS;

/// Identifies a hint that this node stores: its target, its partition, and the time of its write.
pub(crate) type HintId = (NodeId, PartitionId, u64);

/// What a response must belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Op(OpId),
    Hint(HintId),
}

#[derive(Debug)]
struct Trace {
    /// The current id of the request's operation.
    op: Option<OpId>,
    /// Each call, with its source while it is awaited.
    calls: Vec<(Call, Option<Source>)>,
    /// This trace's entries in [`Tracer::sources`].
    sources: Vec<Source>,
    /// Its entry in [`Tracer::proposed`].
    proposed: Option<RecordKey>,
    has_quorum: bool,
    has_reply: bool,
    expires: Mono,
}

/// The traced requests of one shard.
#[derive(Debug, Default)]
pub(crate) struct Tracer {
    traces: BTreeMap<RequestId, Trace>,
    sources: BTreeSet<(Source, RequestId)>,
    /// The requests that wait for this shard's proposer, whose rounds serve all requests on a key together.
    proposed: BTreeSet<(RecordKey, RequestId)>,
    /// The traces that may have ended.
    changed: Vec<RequestId>,
    events: VecDeque<(RequestId, TraceEvent)>,
    /// Set while an operation handles its timer.
    pub(crate) is_in_timer: bool,
}

impl Tracer {
    pub(crate) fn is_active(&self) -> bool {
        !self.traces.is_empty()
    }

    pub(crate) fn begin(&mut self, topo: &Topology, id: RequestId, request: &ClientRequest) {
        let trace = Trace {
            op: None,
            calls: Vec::new(),
            sources: Vec::new(),
            proposed: None,
            has_quorum: false,
            has_reply: false,
            expires: request.deadline.plus(LINGER),
        };
        self.traces.insert(id, trace);
        self.events.extend(locate(topo, request).map(|it| (id, it)));
    }

    /// Records that a request continues under this operation id.
    #[inline]
    pub(crate) fn on_op(&mut self, id: RequestId, op: OpId) {
        if let Some(trace) = self.traces.get_mut(&id) {
            trace.op = Some(op);
            trace.sources.push(Source::Op(op));
            self.sources.insert((Source::Op(op), id));
        }
    }

    pub(crate) fn request_of(&self, op: OpId) -> Option<RequestId> {
        requests(&self.sources, Source::Op(op)).pop()
    }

    #[cold]
    pub(crate) fn on_send(&mut self, own: NodeId, to: NodeId, body: &PeerBody) {
        match body {
            PeerBody::Request(request) => self.on_request(own, to, request),
            PeerBody::Relay(relay) => {
                if let Route::Onward(others) = &relay.route {
                    for &node in std::iter::once(&to).chain(others) {
                        self.on_request(own, node, &relay.request);
                    }
                }
            }
            _ => {}
        }
    }

    fn on_request(&mut self, own: NodeId, node: NodeId, request: &Request) {
        let Some(action) = messages::action(&request.kind) else {
            return;
        };
        let source = Source::Op(request.op);
        let ids = match (action, request.kind.key()) {
            (Action::Prepare | Action::Accept, Some(key)) => requests(&self.proposed, key.clone()),
            _ => requests(&self.sources, source),
        };
        for id in ids {
            let trace = self.traces.get_mut(&id).expect("an indexed trace");
            if let (Action::Forward, Some(key)) = (action, request.kind.key())
                && node == own
            {
                trace.proposed = Some(key.clone());
                self.proposed.insert((key.clone(), id));
            }
            let is_hedge = self.is_in_timer
                && matches!(
                    action,
                    Action::Read | Action::Digest | Action::Probe | Action::Scan
                )
                && trace.calls.iter().all(|(call, _)| call.node != node)
                && trace.calls.iter().any(|(_, awaited)| awaited.is_some());
            let target = match request.kind {
                RequestKind::StandIn { target, .. } => Some(target),
                _ => None,
            };
            self.add(
                id,
                source,
                Call {
                    action,
                    node,
                    target,
                    is_hedge,
                },
            );
        }
    }

    fn add(&mut self, id: RequestId, source: Source, call: Call) {
        let trace = self.traces.get_mut(&id).expect("an indexed trace");
        if trace.calls.len() == CALLS_MAX {
            return self.events.push_back((id, TraceEvent::Omitted));
        }
        if self.sources.insert((source, id)) {
            trace.sources.push(source);
        }
        trace.calls.push((call, Some(source)));
        self.events.push_back((id, TraceEvent::Called(call)));
    }

    #[cold]
    pub(crate) fn on_response(&mut self, from: NodeId, reply: &Reply) {
        self.complete(Source::Op(reply.op), |call| {
            messages::result(call.action, &reply.kind).filter(|_| call.node == from)
        });
    }

    /// Completes the oldest awaited call of `source` for which there is a result.
    fn complete(&mut self, source: Source, result: impl Fn(&Call) -> Option<CallResult>) {
        for id in requests(&self.sources, source) {
            let trace = self.traces.get_mut(&id).expect("an indexed trace");
            for (number, (call, awaited)) in trace.calls.iter_mut().enumerate() {
                if *awaited == Some(source)
                    && let Some(result) = result(call)
                {
                    *awaited = None;
                    self.events
                        .push_back((id, TraceEvent::Responded(number, result)));
                    self.changed.push(id);
                    break;
                }
            }
        }
    }

    /// Records that a write gives up on a replica, and that this node stores a hint for it.
    pub(crate) fn on_hint(&mut self, op: OpId, own: NodeId, hint: HintId) {
        let Some(id) = self.request_of(op) else {
            return;
        };
        let trace = self.traces.get_mut(&id).expect("an indexed trace");
        for (call, awaited) in &mut trace.calls {
            if call.target.unwrap_or(call.node) == hint.0 {
                *awaited = None;
            }
        }
        let call = Call {
            action: Action::Hint,
            node: own,
            target: Some(hint.0),
            is_hedge: false,
        };
        self.add(id, Source::Hint(hint), call);
    }

    /// Records that a hint was stored, or the reason of [`crate::io::shard::Event::HintsDropped`] for which it was not.
    pub(crate) fn on_hint_result(&mut self, hint: HintId, dropped: Option<&str>) {
        self.complete(Source::Hint(hint), |_| Some(messages::hint_result(dropped)));
    }

    #[inline]
    pub(crate) fn on_quorum(&mut self, id: RequestId, required: u8) {
        if let Some(trace) = self.traces.get_mut(&id)
            && !std::mem::replace(&mut trace.has_quorum, true)
        {
            self.events.push_back((id, TraceEvent::Quorum(required)));
        }
    }

    /// Records the reply to the client, with the values of [`crate::io::shard::Event::Coordinated`].
    #[cold]
    pub(crate) fn on_reply(&mut self, id: RequestId, now: Mono, required: u8, outcome: &str) {
        let Some(trace) = self.traces.get_mut(&id) else {
            return;
        };
        (trace.has_reply, trace.expires) = (true, now.plus(LINGER));
        if let Some(key) = trace.proposed.take() {
            self.proposed.remove(&(key, id));
        }
        self.changed.push(id);
        match outcome {
            "ok" if required > 0 => self.on_quorum(id, required),
            "quorum" | "unavailable" | "disk_full" => {
                self.events.push_back((id, TraceEvent::NoQuorum));
            }
            _ => {}
        }
    }

    /// Ends the traces whose calls are overdue.
    pub(crate) fn housekeeping(&mut self, now: Mono) {
        let expired = self.traces.iter().filter(|(_, it)| it.expires <= now);
        for id in expired.map(|(&id, _)| id).collect::<Vec<_>>() {
            self.end(id);
        }
    }

    pub(crate) fn next_event(
        &mut self,
        is_running: impl Fn(OpId) -> bool,
    ) -> Option<(RequestId, TraceEvent)> {
        while let Some(id) = self.changed.pop() {
            if let Some(trace) = self.traces.get(&id)
                && trace.has_reply
                && trace.calls.iter().all(|(_, awaited)| awaited.is_none())
                && !trace.op.is_some_and(&is_running)
            {
                self.end(id);
            }
        }
        self.events.pop_front()
    }

    fn end(&mut self, id: RequestId) {
        let trace = self.traces.remove(&id).expect("a running trace");
        for source in trace.sources {
            self.sources.remove(&(source, id));
        }
        if let Some(key) = trace.proposed {
            self.proposed.remove(&(key, id));
        }
        self.events.push_back((id, TraceEvent::Ended));
    }
}

/// Returns the requests that an index holds under `key`.
fn requests<K: Ord + Clone>(index: &BTreeSet<(K, RequestId)>, key: K) -> Vec<RequestId> {
    let range = (key.clone(), RequestId(0))..=(key, RequestId(u64::MAX));
    index.range(range).map(|&(_, id)| id).collect()
}

/// Returns the placement of a request on one key.
fn locate(topo: &Topology, request: &ClientRequest) -> Option<TraceEvent> {
    let (ClientOp::Get { key, .. }
    | ClientOp::GetPart { key, .. }
    | ClientOp::Put { key, .. }
    | ClientOp::Replace { key, .. }
    | ClientOp::Store { key, .. }
    | ClientOp::Update { key, .. }) = &request.op
    else {
        return None;
    };
    let view = topo.view.as_ref()?;
    let bucket = view.bucket(request.bucket)?;
    let partition = view.ring.partition(view.ring.token(bucket.id, key));
    let replicas = topo.need(bucket, partition, |_| 0).nodes().to_vec();
    let dead = replicas.iter().filter(|node| topo.dead.contains(node));
    Some(TraceEvent::Located {
        partition,
        dead: dead.copied().collect(),
        replicas,
    })
}
