//! The I/O shell of one shard: feeds it inputs and performs its outputs.
//!
//! Each turn handles the pending inputs with one reading of the clocks, and performs outputs in the order produced.
//! Inputs with large values go last, a few in each turn, so that they hold up neither small ones nor the thread.
//! Client requests and peer messages are bounded by their queues; read and commit results by the work requested.

mod endings;
mod events;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, ClientRequest, RequestId};
use torc_protocol::cluster_admin::{Obstacles, Progress};
use torc_protocol::floor::CollectProgress;
use torc_protocol::hlc::Hlc;
use torc_protocol::io::program::Evaluation;
use torc_protocol::io::refusals::Refusals;
use torc_protocol::io::trace::TraceEvent;
use torc_protocol::record::Record;
use torc_protocol::shard::Shard;
use torc_protocol::shard_io::{ClockFault, Event, Input, Merge, MergeProgress, Output};
use torc_protocol::store::{Batch, CommitId, Found, Query, ReadId, StoreError, Sync, Write};
use torc_protocol::time::{Mono, Now};
use torc_ring::{BucketId, ConfigVersion, NodeId, RingVersion};
use torc_storage::{Committer, Outcome, Store};

use super::backpressure::Signals;
use crate::log_rate_limiter::LogRateLimiter;
use crate::logs::warn;
use crate::memory_budget::SMALL;
use crate::monitor::slow_log::Stopwatch;
use crate::runtime::activity::ReplyContext;
use crate::runtime::peer_queue::{PeerBatch, PeerSender};
use crate::runtime::{RuntimeHandle, Submission};
use crate::scheduling::yield_to_others;
use crate::trace::TracedOp;
use crate::transport::{RecentValues, Transport, payload_len};

/// Maximum inputs per queue in one turn.
const BATCH_MAX: usize = 256;
/// Maximum concurrent blocking reads per shard; further ones queue.
const BLOCKING_READS_MAX: usize = 64;
/// A read of a record counts as one for each MiB of `limits.value_bytes`, up to this many, because its value is outside
/// the memory budget until the shard gets it.
const READ_WEIGHT_MAX: usize = 8;
/// Maximum inline commit rounds per turn, each caused by the previous one. The committer thread does the rest.
const COMMITS_MAX: usize = 4;
/// Capacity of a shard's queue of client requests.
pub(crate) const SUBMISSIONS_MAX: usize = 16_384;
/// A turn takes no further large input after this many bytes of values, each of which is copied and hashed.
const TURN_BYTES_MAX: usize = 4 << 20;
/// After this many, it reads only small cached records inline.
const INLINE_READ_BYTES_MAX: usize = 2 * TURN_BYTES_MAX;
/// Programs with up to this much [work](Evaluation::work) take about a millisecond, and run in the shard's turn.
const INLINE_WORK_MAX: usize = 256 << 10;

/// Inputs of a shard other than client requests and peer messages.
#[derive(Debug)]
pub(crate) enum Mail {
    /// Results of finished commits.
    Committed(Vec<(CommitId, Result<(), StoreError>)>),
    /// The result of a blocking read, which keeps its permit until the shard has handled it.
    Read(
        ReadId,
        Result<Found, StoreError>,
        Option<OwnedSemaphorePermit>,
    ),
    /// From the cluster task.
    Control(Input),
    /// Merge a bucket from its live replicas, and reply with the progress.
    MergeFromLive(Merge, oneshot::Sender<MergeProgress>),
    /// Reply with the progress of [`Input::Collect`].
    CollectProgress(oneshot::Sender<CollectProgress>),
    /// Reply whether the intents that the bucket held at this time are settled.
    IsSettled(BucketId, Mono, oneshot::Sender<bool>),
    /// The node is stopping: signal once no client request is in flight.
    Drain(oneshot::Sender<()>),
}

/// Notifications from a shard to the cluster task.
#[derive(Debug)]
pub(crate) enum ShardNotice {
    Drained(usize, RingVersion),
    /// The shard has received all data that it gains under this joint ring version.
    Covered(usize, RingVersion),
    /// The shard's transfer progress under this joint ring version.
    Progress(usize, RingVersion, Progress),
    Obstacles(usize, RingVersion, Obstacles),
    HintsCleared(usize, RingVersion),
    NewerConfig(NodeId, ConfigVersion),
    IssuedAhead(Hlc),
}

/// The sending ends of a shard's channels.
#[derive(Clone, Debug)]
pub(crate) struct ShardSenders {
    pub(crate) peers: PeerSender,
    pub(crate) mail: mpsc::UnboundedSender<Mail>,
}

/// The receiving ends of [`ShardSenders`] and of the submission queue.
#[derive(Debug)]
pub(crate) struct ShardReceivers {
    pub(crate) submissions: mpsc::Receiver<Submission>,
    pub(crate) peers: mpsc::Receiver<PeerBatch>,
    pub(crate) mail: mpsc::UnboundedReceiver<Mail>,
}

/// Executes a step of a multi-step operation. The service layer provides it, because writes invalidate the cache.
pub(crate) type StepRunner =
    Arc<dyn Fn(ClientRequest) -> BoxFuture<'static, ClientReply> + Send + std::marker::Sync>;

/// Runs programs on another thread.
pub(crate) type Evaluator =
    Arc<dyn Fn(Box<Evaluation>) -> BoxFuture<'static, Box<Evaluation>> + Send + std::marker::Sync>;

/// A shard task's dependencies.
#[derive(Clone)]
pub(crate) struct ShardDependencies {
    pub(crate) index: usize,
    pub(crate) handle: RuntimeHandle,
    pub(crate) store: Store,
    pub(crate) committer: Committer,
    pub(crate) transport: Transport,
    pub(crate) mail: mpsc::UnboundedSender<Mail>,
    pub(crate) shards: Vec<ShardSenders>,
    pub(crate) news: mpsc::UnboundedSender<ShardNotice>,
    pub(crate) run_step: StepRunner,
    pub(crate) evaluate: Evaluator,
    pub(crate) outbox: Option<Arc<super::outbox::Outbox>>,
}

/// Runs until the shard's mailbox is closed.
pub(crate) async fn run(shard: Shard, tools: ShardDependencies, mut outlets: ShardReceivers) {
    let mut task = Task {
        shard,
        tools,
        waiting: HashMap::new(),
        traces: HashMap::new(),
        context: ReplyContext::default(),
        write_refused: false,
        next_request: 0,
        blocking: Arc::new(Semaphore::new(BLOCKING_READS_MAX)),
        drains: Vec::new(),
        looked: Mono(0),
        large_inputs: VecDeque::new(),
        turn_bytes: 0,
        sent_values: RecentValues::default(),
        commits: Commits::default(),
        hint_warnings: LogRateLimiter::new(1),
        sibling_warnings: LogRateLimiter::new(1),
        audit_warnings: LogRateLimiter::new(1),
    };
    let mut submissions = Vec::with_capacity(BATCH_MAX);
    let mut peers = Vec::with_capacity(BATCH_MAX);
    let mut mail = Vec::with_capacity(BATCH_MAX);
    let mut armed = Instant::now();
    let alarm = tokio::time::sleep_until(armed);
    tokio::pin!(alarm);
    loop {
        // A timer that fires early costs one turn, which is cheaper than resetting it for every request.
        if let Some(due) = task.due()
            && (due < armed || alarm.is_elapsed())
        {
            armed = due;
            alarm.as_mut().reset(due);
        }
        tokio::select! {
            biased;
            count = outlets.mail.recv_many(&mut mail, BATCH_MAX) => if count == 0 { return },
            _ = outlets.peers.recv_many(&mut peers, BATCH_MAX), if !outlets.peers.is_closed() => {}
            _ = outlets.submissions.recv_many(&mut submissions, BATCH_MAX), if !outlets.submissions.is_closed() => {}
            () = &mut alarm => {}
            () = std::future::ready(()), if !task.large_inputs.is_empty() => {}
        }
        // Inputs that arrive meanwhile share one turn, one commit and one datagram.
        yield_to_others().await;
        drain(&mut outlets, &mut mail, &mut peers, &mut submissions);
        let now = task.tools.handle.now();
        task.tools.handle.on_turn(task.tools.index, now);
        task.turn_bytes = 0;
        let has_due_timers = task.shard.next_deadline().is_some_and(|at| at <= now.mono);
        if has_due_timers {
            task.shard.defer_timers();
        }
        for item in mail.drain(..) {
            task.on_mail(now, item);
        }
        for batch in peers.drain(..) {
            task.on_peer_batch(now, batch);
        }
        if has_due_timers || alarm.is_elapsed() {
            task.handle(now, Input::Tick);
        }
        for submission in submissions.drain(..) {
            task.on_submission(now, submission);
        }
        task.handle_large_inputs(now);
        task.end_unwanted(now);
        // Must follow everything that can submit a batch, which would otherwise wait until the next turn.
        task.commit_all(now);
        task.finish_drains();
        if task.turn_bytes >= TURN_BYTES_MAX {
            // Lets the runtime poll its sockets and timers.
            tokio::task::yield_now().await;
        }
    }
}

/// Takes the other pending inputs, so that one turn handles them all.
fn drain(
    outlets: &mut ShardReceivers,
    mail: &mut Vec<Mail>,
    peers: &mut Vec<PeerBatch>,
    submissions: &mut Vec<Submission>,
) {
    while mail.len() < BATCH_MAX
        && let Ok(item) = outlets.mail.try_recv()
    {
        mail.push(item);
    }
    while peers.len() < BATCH_MAX
        && let Ok(item) = outlets.peers.try_recv()
    {
        peers.push(item);
    }
    while submissions.len() < BATCH_MAX
        && let Ok(item) = outlets.submissions.try_recv()
    {
        submissions.push(item);
    }
}

/// Returns the bytes of values that a read or a peer's message brings.
fn value_len(input: &Input) -> usize {
    match input {
        Input::Read(_, Ok(found)) => found.record().map_or(0, Record::len),
        Input::Peer(_, message) => payload_len(message),
        _ => 0,
    }
}

/// A request without a reply yet.
struct Waiting {
    reply: oneshot::Sender<ClientReply>,
    is_write: bool,
    refusals: Refusals,
    stopwatch: Option<Stopwatch>,
    signals: Option<Arc<Signals>>,
    /// The request is withdrawn when the token with this hash ends.
    token: Option<blake3::Hash>,
}

struct Task {
    shard: Shard,
    tools: ShardDependencies,
    waiting: HashMap<RequestId, Waiting>,
    /// The traces that have not ended. One can outlast its reply.
    traces: HashMap<RequestId, TracedOp>,
    context: ReplyContext,
    /// This shard has set `State::write_refused`.
    write_refused: bool,
    next_request: u64,
    blocking: Arc<Semaphore>,
    drains: Vec<oneshot::Sender<()>>,
    looked: Mono,
    /// Inputs with a large value, each with the permit that bounds their number.
    large_inputs: VecDeque<(Input, Option<OwnedSemaphorePermit>)>,
    /// The bytes of values that this turn has read, received or committed.
    turn_bytes: usize,
    sent_values: RecentValues,
    commits: Commits,
    /// Limits warnings about dropped hints: with a full disk there is one for each write.
    hint_warnings: LogRateLimiter,
    sibling_warnings: LogRateLimiter,
    audit_warnings: LogRateLimiter,
}

/// This shard's batches in flight at the committer.
#[derive(Default)]
struct Commits {
    /// Batches without a result yet, excluding those in `apart`.
    open: usize,
    /// The number of those submitted in this turn.
    new: usize,
    /// Batches that wait for an fsync of their own: others may overtake them.
    apart: BTreeSet<CommitId>,
    /// Whether one of those was submitted in this turn.
    new_apart: bool,
    outcomes: Vec<Outcome>,
}

impl Commits {
    fn begin(&mut self, id: CommitId, apart: bool) {
        if apart {
            self.apart.insert(id);
            self.new_apart = true;
        } else {
            self.open += 1;
            self.new += 1;
        }
    }

    fn end(&mut self, id: CommitId) {
        if self.apart.is_empty() || !self.apart.remove(&id) {
            self.open -= 1;
        }
    }
}

impl Task {
    /// Returns whether an evaluation may run in the shard's turn.
    fn is_quick(&self, evaluation: &Evaluation) -> bool {
        let costs = &self.tools.handle.tenants().program_costs;
        evaluation.work() <= INLINE_WORK_MAX && !costs.is_costly(evaluation.bucket, Instant::now())
    }

    fn due(&self) -> Option<Instant> {
        let due = self.shard.next_deadline()?;
        let now: Mono = self.tools.handle.now().mono;
        Some(Instant::now() + Duration::from_micros(due.since(now)))
    }

    fn on_mail(&mut self, now: Now, mail: Mail) {
        match mail {
            Mail::Committed(results) => {
                for (id, result) in results {
                    self.commits.end(id);
                    self.handle(now, Input::Committed(id, result));
                }
            }
            Mail::Read(id, result, permit) => match Input::Read(id, result) {
                input if value_len(&input) > SMALL => self.large_inputs.push_back((input, permit)),
                input => self.handle(now, input),
            },
            Mail::Control(input) => {
                if matches!(input, Input::Config(_)) {
                    self.withdraw_revoked(now);
                }
                self.handle(now, input);
            }
            Mail::MergeFromLive(merge, reply) => {
                self.handle(now, Input::MergeFromLive(merge.clone()));
                let _ = reply.send(self.shard.merge_progress(&merge));
            }
            Mail::CollectProgress(reply) => _ = reply.send(self.shard.collect_progress()),
            Mail::IsSettled(bucket, time, reply) => {
                let _ = reply.send(!self.shard.has_unsettled_from(bucket, time));
            }
            Mail::Drain(done) => {
                self.handle(now, Input::Stop);
                self.drains.push(done);
            }
        }
    }

    fn on_peer_batch(&mut self, now: Now, mut batch: PeerBatch) {
        for message in batch.messages {
            // The transport reorders large and small messages too.
            match Input::Peer(batch.from, message) {
                input if batch.room.is_some() && value_len(&input) > SMALL => {
                    self.large_inputs.push_back((input, batch.room.take()));
                }
                input => self.handle(now, input),
            }
        }
    }

    /// Handles the oldest large inputs, at least one.
    fn handle_large_inputs(&mut self, now: Now) {
        let before = std::mem::take(&mut self.turn_bytes);
        while self.turn_bytes < TURN_BYTES_MAX
            && let Some((input, _permit)) = self.large_inputs.pop_front()
        {
            self.handle(now, input);
        }
        self.turn_bytes += before;
    }

    fn on_submission(&mut self, now: Now, submission: Submission) {
        // The token may have ended while the request waited for admission.
        if let Some(token) = &submission.token
            && self.tools.handle.tokens().has_ended(token, now.wall)
        {
            let withdrawn = ClientError::Contended {
                maybe_applied: false,
            };
            let _ = submission.reply.send(ClientReply::Failed(withdrawn));
            return;
        }
        self.next_request += 1;
        let id = RequestId(self.next_request);
        let is_write = match &submission.request.op {
            ClientOp::Put { .. } | ClientOp::Replace { .. } | ClientOp::Update { .. } => true,
            op @ (ClientOp::Transact(_) | ClientOp::Execute(_)) => op.is_write(),
            _ => false,
        };
        self.waiting.insert(
            id,
            Waiting {
                reply: submission.reply,
                signals: submission.signals,
                token: submission.token,
                is_write,
                refusals: Refusals::default(),
                stopwatch: self
                    .tools
                    .handle
                    .stopwatch(&submission.request, submission.received),
            },
        );
        if let Some(trace) = submission.trace {
            self.shard.trace(id, &submission.request);
            self.traces.insert(id, trace);
        }
        self.handle(now, Input::Client(id, submission.request));
    }

    /// Hands an input to the shard, after counting a value that it brings against the memory budget.
    fn feed(&mut self, now: Now, mut input: Input) {
        self.turn_bytes += value_len(&input);
        self.context.on_input(&input, self.tools.handle.node());
        if self.tools.handle.admit_value(&self.shard, &mut input) {
            self.shard.handle(now, input);
        } else {
            self.shard.handle_over_budget(now, input);
        }
        if !self.traces.is_empty() {
            self.record_traces();
        }
    }

    #[cold]
    fn record_traces(&mut self) {
        while let Some((id, event)) = self.shard.next_trace_event() {
            if event == TraceEvent::Ended {
                self.traces.remove(&id);
            } else if let Some(trace) = self.traces.get(&id) {
                trace.record(event);
            }
        }
    }

    fn reply(&mut self, waiting: Waiting, mut reply: ClientReply) {
        waiting.refusals.explain(&mut reply);
        let handle = &self.tools.handle;
        match reply {
            ClientReply::Failed(ClientError::Refused { reasons, .. })
                if waiting.is_write && reasons.needs_operator() =>
            {
                self.write_refused = true;
                handle.update_state(|state| {
                    state.write_refused = Some((Instant::now().into_std(), reasons));
                });
            }
            ClientReply::Stored { .. } if std::mem::take(&mut self.write_refused) => {
                handle.update_state(|state| state.write_refused = None);
            }
            _ => {}
        }
        // The client may have disconnected, and then needs no reply.
        let _ = waiting.reply.send(reply);
        self.context.on_reply(handle, waiting.stopwatch);
    }

    fn handle(&mut self, now: Now, input: Input) {
        self.feed(now, input);
        while let Some(output) = self.shard.next_output() {
            self.perform(now, output);
        }
        self.sent_values.clear();
    }

    fn signals(&self, id: RequestId) -> Option<&Signals> {
        self.waiting.get(&id)?.signals.as_deref()
    }

    fn perform(&mut self, now: Now, output: Output) {
        let index = self.tools.index;
        match output {
            Output::Reply(id, reply) => {
                if let Some(waiting) = self.waiting.remove(&id) {
                    self.reply(waiting, reply);
                }
            }
            Output::Send(to, message) => {
                let transport = &self.tools.transport;
                transport.send_sharing(to, message, &mut self.sent_values);
            }
            Output::ToShard(shard, message) => {
                let (handle, inlet) = (&self.tools.handle, &self.tools.shards[usize::from(shard)]);
                if !inlet.peers.try_send(handle.node(), vec![message]) {
                    handle.metrics().on_shed_count("shard_peers", 1);
                }
            }
            Output::Step(id, request) => {
                let (mut step, mail) = ((self.tools.run_step)(*request), self.tools.mail.clone());
                if let Some(trace) = self
                    .shard
                    .traced_request(id)
                    .and_then(|it| self.traces.get(&it))
                {
                    step = Box::pin(trace.recording().scope(step));
                }
                tokio::spawn(async move {
                    // A shard exits only when the node stops.
                    let _ = mail.send(Mail::Control(Input::StepDone(id, step.await)));
                });
            }
            Output::Evaluate(mut evaluation) if self.is_quick(&evaluation) => {
                let costs = &self.tools.handle.tenants().program_costs;
                costs.run(&mut evaluation);
                self.shard.handle(now, Input::Evaluated(evaluation));
                if !self.traces.is_empty() {
                    self.record_traces();
                }
            }
            Output::Evaluate(evaluation) => {
                let (running, mail) = ((self.tools.evaluate)(evaluation), self.tools.mail.clone());
                tokio::spawn(async move {
                    let _ = mail.send(Mail::Control(Input::Evaluated(running.await)));
                });
            }
            Output::Read(id, query) => self.read(now, id, query),
            Output::Commit(id, batch) => {
                for write in &batch.writes {
                    if let Write::Merge { record, .. } = write {
                        self.turn_bytes += record.len();
                    }
                }
                let apart = batch.sync == Sync::Fsync && self.tools.committer.syncs_apart();
                if let Err((id, _)) = self.commit(id, batch) {
                    self.shard
                        .handle(now, Input::Committed(id, Err(StoreError::Failed)));
                } else {
                    self.commits.begin(id, apart);
                }
            }
            Output::Garbage(garbage) => self.tools.handle.garbage().lock().add(*garbage, false),
            Output::Drained(ring) => self.tell(ShardNotice::Drained(index, ring)),
            Output::Covered(ring) => self.tell(ShardNotice::Covered(index, ring)),
            Output::Obstacles(ring, it) => self.tell(ShardNotice::Obstacles(index, ring, it)),
            Output::HintsCleared(ring) => self.tell(ShardNotice::HintsCleared(index, ring)),
            Output::NewerConfig(peer, version) => {
                self.tell(ShardNotice::NewerConfig(peer, version));
            }
            Output::Event(Event::ReplicaRefused(id, refusal)) => {
                if let Some(waiting) = self.waiting.get_mut(&id) {
                    waiting.refusals.insert(refusal);
                }
            }
            Output::Event(Event::Overdue(id, replicas)) => {
                let waiting = self.waiting.get_mut(&id);
                if let Some(stopwatch) = waiting.and_then(|it| it.stopwatch.as_mut()) {
                    stopwatch.on_overdue(replicas, now.mono);
                }
            }
            Output::Event(Event::Resumed(id)) => {
                if let Some(signals) = self.signals(id) {
                    signals.resumed.get_or_init(Instant::now);
                }
            }
            Output::Event(Event::Clock(fault)) => {
                self.tools.handle.set_clock_fault(index, fault);
                if let Some(ClockFault::IssuedAhead(hlc)) = fault {
                    warn!(issued = %hlc, "clock was set back; writes are blocked until the members raise the clock offset");
                    self.tell(ShardNotice::IssuedAhead(hlc));
                }
            }
            Output::Event(Event::StoredAhead(hlc)) => {
                warn!(stored = %hlc, "stored versions are in the future; their keys refuse writes until the members raise the clock offset");
                self.tell(ShardNotice::IssuedAhead(hlc));
            }
            Output::Event(event) => {
                self.on_event(&event);
                self.context.on_event(event);
            }
        }
    }

    fn commit(&self, id: CommitId, batch: Batch) -> Result<(), (CommitId, Batch)> {
        let (index, committer) = (self.tools.index, &self.tools.committer);
        match &self.tools.outbox {
            None => committer.submit_quietly(index, id, batch),
            Some(outbox) => {
                outbox.submit_entries(self.tools.handle.metrics(), committer, index, id, batch)
            }
        }
    }

    /// Commits this turn's batches: inline if that does not block on the disk and cannot overtake an outstanding
    /// result, and otherwise on the committer thread.
    fn commit_all(&mut self, now: Now) {
        let (index, committer) = (self.tools.index, self.tools.committer.clone());
        for _ in 0..COMMITS_MAX {
            let new = std::mem::take(&mut self.commits.new);
            let new_apart = std::mem::take(&mut self.commits.new_apart);
            if new == 0 && !new_apart {
                return;
            }
            if self.commits.open > new {
                break;
            }
            let mut outcomes = std::mem::take(&mut self.commits.outcomes);
            committer.commit_here(index, &mut outcomes);
            for (id, result) in outcomes.drain(..) {
                self.commits.end(id);
                self.handle(now, Input::Committed(id, result));
            }
            self.commits.outcomes = outcomes;
        }
        (self.commits.new, self.commits.new_apart) = (0, false);
        committer.commit_there();
    }

    fn tell(&self, news: ShardNotice) {
        // The cluster task exits only when the node stops.
        let _ = self.tools.news.send(news);
    }

    /// Reads inline if that does not block and the turn is short, and otherwise on the blocking pool.
    fn read(&mut self, now: Now, id: ReadId, query: Query) {
        let has_large_values = self.turn_bytes >= INLINE_READ_BYTES_MAX;
        let inline = match &query {
            Query::Record(key) if has_large_values => {
                let cached = self.tools.store.small_cached_record(key);
                cached.map(|record| Ok(Found::Record(Some(record))))
            }
            _ if has_large_values && query.is_for_one_record() => None,
            _ => self.tools.store.query_here(&query),
        };
        if let Some(result) = inline {
            self.feed(now, Input::Read(id, result));
            return;
        }
        let (store, mail, blocking) = (
            self.tools.store.clone(),
            self.tools.mail.clone(),
            Arc::clone(&self.blocking),
        );
        let value_mib = self
            .tools
            .handle
            .settings()
            .limits
            .value_bytes
            .div_ceil(1 << 20);
        let weight = match (query.is_for_one_record(), has_large_values) {
            (true, true) => READ_WEIGHT_MAX as u32,
            (true, false) => value_mib.min(READ_WEIGHT_MAX) as u32,
            (false, _) => 1,
        };
        tokio::spawn(async move {
            // The semaphore is never closed.
            let permit = blocking.acquire_many_owned(weight).await.ok();
            let result = tokio::task::spawn_blocking(move || store.query(&query)).await;
            let result = result.unwrap_or(Err(StoreError::Failed));
            let _ = mail.send(Mail::Read(id, result, permit));
        });
    }

    fn finish_drains(&mut self) {
        if !self.drains.is_empty() && self.shard.is_idle() {
            for done in self.drains.drain(..) {
                let _ = done.send(());
            }
        }
    }
}
