//! Starts a client request: validates it, chooses its replicas and mints its version.

use bytes::Bytes;
use torc_ring::{Bucket, Quorum};

use crate::conflict;
use crate::conflict::register::Update;
use crate::io::client::{
    ClientError, ClientOp, ClientReply, ClientRequest, RequestId, Value, record_with_offset,
    update_of,
};
use crate::io::shard::{Event, View};
use crate::mutant::Mutant;
use crate::shard::coordinator::forward::Forward;
use crate::shard::coordinator::get::{Get, Outcome, ReadRecipient};
use crate::shard::coordinator::list::{List, What};
use crate::shard::coordinator::op::Op;
use crate::shard::coordinator::put::{Put, PutChoice};
use crate::shard::coordinator::range_watch::RangeWatch;
use crate::shard::coordinator::register::{OpenUpdates, RegisterOp, has_registers};
use crate::shard::coordinator::scan::{QuorumCache, Scan};
use crate::shard::coordinator::verify::Verify;
use crate::shard::coordinator::watch::{RENEW, Watch};
use crate::shard::coordinator::{Caller, Coordinator, OpCx, Parked};
use crate::shard::effects::{Notice, RequestHeader};
use crate::shard::replica::{self};
use crate::types::record::Record;
use crate::types::time::{Mono, Wall};
use crate::types::version::Version;
use crate::wire::Blob;
use crate::wire::message::{OpId, RecordKey, SiblingWrite};

impl Coordinator {
    pub(crate) fn on_client(
        &mut self,
        cx: &mut OpCx<'_>,
        id: RequestId,
        request: ClientRequest,
        started: Mono,
    ) {
        let Some(view) = cx.topo.view.as_ref().filter(|_| cx.topo.serving) else {
            cx.refuse(id, &request, started, ClientError::NotReady);
            return;
        };
        let bucket = match self.plan_client(cx, view, &request) {
            Ok(bucket) => bucket,
            Err(error) => return cx.refuse(id, &request, started, error),
        };
        let caller = Caller {
            request: Some(id),
            started,
            op: name_of(&request.op),
            mended: false,
        };
        let op_id = cx.fx.new_op();
        match cx.start(
            cx.ask(op_id, &request),
            caller,
            bucket,
            &request.op,
            &mut self.open_updates,
            &mut self.quorums,
        ) {
            Ok(Some(op)) => self.insert(cx, op_id, op),
            Ok(None) => {}
            Err(NotStarted::Park) => {
                self.park(cx, id, request, started);
                cx.fx.notify(Notice::ClockBoundNeeded);
            }
            Err(NotStarted::Failed(error)) => cx.refuse(id, &request, started, error),
        }
    }

    /// Queues a request until it can be served, or rejects it if the queue is full.
    pub(super) fn park(
        &mut self,
        cx: &mut OpCx<'_>,
        id: RequestId,
        request: ClientRequest,
        started: Mono,
    ) {
        if self.parked.len() < cx.topo.settings.ops_max {
            self.parked.push_back(Parked {
                id,
                request,
                started,
            });
        } else {
            cx.refuse(id, &request, started, ClientError::Overloaded);
        }
    }

    /// The request's bucket, if the request can be served now.
    fn plan_client<'a>(
        &self,
        cx: &OpCx<'_>,
        view: &'a View,
        request: &ClientRequest,
    ) -> Result<&'a Bucket, ClientError> {
        let open = match request.op {
            ClientOp::Watch { .. } => self.watches,
            // Each replaces its watcher's previous one, and the caller bounds the number of watchers.
            ClientOp::WatchRange(_) => 0,
            _ => self.open,
        };
        if open >= cx.topo.settings.ops_max {
            return Err(ClientError::Overloaded);
        }
        let Some(bucket) = view.bucket(request.bucket) else {
            return Err(ClientError::NoBucket);
        };
        let has_siblings = conflict::needs_both_states(bucket.conflict);
        let quorum = match &request.op {
            ClientOp::Put { w, .. } | ClientOp::Replace { w, .. } | ClientOp::Store { w, .. } => *w,
            ClientOp::Get { r, .. } | ClientOp::Watch { r, .. } | ClientOp::List { r, .. } => *r,
            ClientOp::Scan(scan) => scan.r,
            ClientOp::Prepare { .. }
            | ClientOp::Update { .. }
            | ClientOp::Verify { .. }
            | ClientOp::WatchRange(_) => None,
        };
        if let Some(Quorum::Count(given)) = quorum
            && given > bucket.n
        {
            return Err(ClientError::QuorumTooLarge { given, n: bucket.n });
        }
        let mints = match &request.op {
            ClientOp::Prepare { .. } | ClientOp::Store { .. } if has_registers(bucket) => {
                return Err(ClientError::Mode);
            }
            ClientOp::Update { .. } if !has_registers(bucket) => return Err(ClientError::Mode),
            ClientOp::Put { .. } | ClientOp::Prepare { .. } | ClientOp::Store { .. }
                if has_siblings =>
            {
                return Err(ClientError::Mode);
            }
            ClientOp::Replace { .. } if !has_siblings => return Err(ClientError::Mode),
            ClientOp::Replace { .. }
            | ClientOp::Update { .. }
            | ClientOp::Put { .. }
            | ClientOp::Prepare { .. } => true,
            ClientOp::Store { record, .. } if !conflict::accepts(bucket.conflict, record) => {
                return Err(ClientError::Mode);
            }
            ClientOp::Store { .. }
            | ClientOp::Get { .. }
            | ClientOp::Watch { .. }
            | ClientOp::Verify { .. }
            | ClientOp::Scan(_)
            | ClientOp::WatchRange(_)
            | ClientOp::List { .. } => false,
        };
        if let ClientOp::Update { update, .. } = &request.op
            && let Some(feature) = update.required_feature()
        {
            view.config.require(feature)?;
        }
        let is_usable = cx.topo.clock_fit || (cx.topo.clock_orders && !has_registers(bucket));
        if mints && !is_usable {
            return Err(ClientError::ClockDrift);
        }
        Ok(bucket)
    }

    /// Adds the client of a new watch to an equal watch, or starts it.
    pub(super) fn add_watch(&mut self, cx: &mut OpCx<'_>, mut new: Box<Watch>) {
        self.watches += 1;
        let of_key = self.watched.entry(new.key.clone()).or_default();
        let shared = of_key
            .iter()
            .copied()
            .find(|id| match self.ops.get_mut(id) {
                Some(Op::Watch(watch)) => watch.absorb(cx.now.mono, &mut new),
                _ => false,
            });
        let id = shared.unwrap_or(new.ask.op);
        if shared.is_none() {
            of_key.push(id);
            self.ops.insert(id, Op::Watch(new));
        }
        self.update_watch(cx, id, |_, _| {});
    }

    /// Applies `change` to a watch, runs any work that is due, and removes the watch once it has no clients.
    pub(super) fn update_watch(
        &mut self,
        cx: &mut OpCx<'_>,
        id: OpId,
        change: impl FnOnce(&mut Watch, &mut OpCx<'_>),
    ) {
        let Some(Op::Watch(watch)) = self.ops.get_mut(&id) else {
            return;
        };
        let before = watch.clients();
        change(watch, cx);
        let starts_read = watch.advance(cx);
        self.watches -= before - watch.clients();
        if starts_read {
            self.read_for_watch(cx, id);
        } else if watch.clients() == 0 {
            if let Some(of_key) = self.watched.get_mut(&watch.key) {
                of_key.retain(|&other| other != id);
                if of_key.is_empty() {
                    self.watched.remove(&watch.key);
                }
            }
            self.remove(cx, id);
        }
    }

    fn read_for_watch(&mut self, cx: &mut OpCx<'_>, op: OpId) {
        let Some(Op::Watch(watch)) = self.ops.get(&op) else {
            return;
        };
        let (key, r, ring) = (watch.key.clone(), watch.r, cx.topo.ring_version());
        let (deadline, trace) = (cx.now.mono.plus(RENEW), watch.ask.trace.clone());
        let Some(bucket) = cx
            .topo
            .view
            .as_ref()
            .and_then(|view| view.bucket(key.bucket))
            .cloned()
        else {
            return;
        };
        let ask = RequestHeader {
            op: cx.fx.new_op(),
            ring,
            deadline,
            trace,
        };
        self.start_read(cx, ask, key, ReadRecipient::Watch(op), &bucket, r);
    }

    /// Starts a read on behalf of another operation.
    pub(super) fn start_read(
        &mut self,
        cx: &mut OpCx<'_>,
        ask: RequestHeader,
        key: RecordKey,
        destination: ReadRecipient,
        bucket: &Bucket,
        r: Option<Quorum>,
    ) {
        let read = ask.op;
        let caller = Caller {
            request: None,
            started: cx.now.mono,
            op: "get",
            mended: false,
        };
        match cx.start_get(ask, caller, key, destination, bucket, r) {
            Ok(get) => self.insert(cx, read, get),
            Err(error) => self.on_read_outcome(cx, read, destination, Err(error)),
        }
    }

    /// Hands the result of a read to the operation that started it.
    pub(super) fn on_read_outcome(
        &mut self,
        cx: &mut OpCx<'_>,
        read: OpId,
        destination: ReadRecipient,
        outcome: Outcome,
    ) {
        match destination {
            ReadRecipient::Client => {}
            ReadRecipient::Watch(op) => {
                self.update_watch(cx, op, |watch, cx| watch.on_outcome(cx, outcome));
            }
            ReadRecipient::Scan(op) => self.on_scan_read(cx, op, read, outcome),
        }
    }
}

fn name_of(op: &ClientOp) -> &'static str {
    match op {
        ClientOp::Put { value: Some(_), .. } | ClientOp::Replace { value: Some(_), .. } => "put",
        ClientOp::Put { value: None, .. } | ClientOp::Replace { value: None, .. } => "delete",
        ClientOp::Prepare { .. } => "prepare",
        ClientOp::Store { .. } => "store",
        ClientOp::Update { .. } => "update",
        ClientOp::Get { .. } => "get",
        ClientOp::Watch { .. } => "watch",
        ClientOp::Verify { .. } => "verify",
        ClientOp::List { .. } => "list",
        ClientOp::Scan(_) => "scan",
        ClientOp::WatchRange(_) => "watch_range",
    }
}

/// Why an operation did not start.
enum NotStarted {
    /// It must wait for the clock's durable bound.
    Park,
    Failed(ClientError),
}

impl From<ClientError> for NotStarted {
    fn from(error: ClientError) -> Self {
        Self::Failed(error)
    }
}

impl OpCx<'_> {
    /// Sends the first requests of an operation. Returns `None` if it is answered already.
    fn start(
        &mut self,
        ask: RequestHeader,
        mut caller: Caller,
        bucket: &Bucket,
        op: &ClientOp,
        open: &mut OpenUpdates,
        quorums: &mut QuorumCache,
    ) -> Result<Option<Op>, NotStarted> {
        Ok(Some(match op {
            ClientOp::Update { key, update } => {
                self.start_update(ask, caller, bucket, key, update.clone(), open)?
            }
            ClientOp::Put { key, value, .. } if has_registers(bucket) => {
                let update = Box::new(update_of(value.clone()));
                self.start_update(ask, caller, bucket, key, update, open)?
            }
            ClientOp::Put {
                key,
                value,
                w,
                sloppy,
                fsync,
                context,
            } => {
                let key = self.record_key(bucket.id, key.clone());
                let record = self.mint(bucket, caller.started, value.as_ref(), *context)?;
                let choice = PutChoice {
                    w: *w,
                    sloppy: *sloppy,
                    fsync: *fsync,
                };
                self.start_put(ask, caller, key, record, bucket, choice)?
            }
            ClientOp::Replace {
                key,
                value,
                w,
                sloppy,
                fsync,
                seen,
            } => {
                let key = self.record_key(bucket.id, key.clone());
                let record = self.mint(bucket, caller.started, value.as_ref(), None)?;
                let write = SiblingWrite {
                    record,
                    seen: seen.dots().collect(),
                    fsync: *fsync,
                };
                let choice = PutChoice {
                    w: *w,
                    sloppy: *sloppy,
                    fsync: *fsync,
                };
                Forward::start(self, ask, caller, bucket, key, write, choice)?
            }
            ClientOp::Prepare { value, context, .. } => {
                let record = self.mint(bucket, caller.started, value.as_ref(), *context)?;
                caller.answer(self, &ask, 0, ClientReply::Prepared { record });
                return Ok(None);
            }
            ClientOp::Store { key, record, w } => {
                let key = self.record_key(bucket.id, key.clone());
                // Advance the HLC as for a peer message, so that later local writes order after this record.
                self.fx.clock.observe(record.version().hlc, self.now.wall);
                let choice = PutChoice {
                    w: *w,
                    sloppy: None,
                    fsync: false,
                };
                self.start_put(ask, caller, key, record.clone(), bucket, choice)?
            }
            ClientOp::Get { key, r } => {
                let key = self.record_key(bucket.id, key.clone());
                self.start_get(ask, caller, key, ReadRecipient::Client, bucket, *r)?
            }
            ClientOp::Watch { key, r, known } => {
                let key = self.record_key(bucket.id, key.clone());
                Op::Watch(Box::new(Watch::new(ask, caller, key, *r, *known)))
            }
            ClientOp::Verify { key } => {
                let key = self.record_key(bucket.id, key.clone());
                let owners = self.all_owners(bucket, &key);
                Op::Verify(Box::new(Verify::start(self, ask, caller, key, owners)))
            }
            ClientOp::Scan(op) => Op::Scan(Scan::start(
                self,
                quorums,
                ask,
                caller,
                bucket,
                (**op).clone(),
            )?),
            ClientOp::WatchRange(op) => {
                Op::RangeWatch(Box::new(RangeWatch::start(self, ask, caller, bucket, op)))
            }
            ClientOp::List {
                partition,
                after,
                prefix,
                limit,
                r,
            } => {
                let what = What {
                    r: *r,
                    bucket: bucket.id,
                    partition: *partition,
                    after: after.clone(),
                    prefix: Blob(prefix.clone()),
                    limit: (*limit).clamp(1, replica::LIST_MAX as usize),
                };
                let (order, need) = self.list_plan(bucket, *partition, *r);
                self.check_available(&need, 0)?;
                Op::List(Box::new(List::start(self, ask, caller, what, order, need)))
            }
        }))
    }

    fn start_update(
        &mut self,
        ask: RequestHeader,
        caller: Caller,
        bucket: &Bucket,
        key: &Bytes,
        update: Box<Update>,
        open: &mut OpenUpdates,
    ) -> Result<Op, NotStarted> {
        let key = self.record_key(bucket.id, key.clone());
        let version = self.mint(bucket, caller.started, None, None)?.version();
        Ok(Op::Register(RegisterOp::update(
            self, ask, caller, key, update, version, open,
        )?))
    }

    fn start_put(
        &mut self,
        ask: RequestHeader,
        caller: Caller,
        key: RecordKey,
        record: Record,
        bucket: &Bucket,
        choice: PutChoice,
    ) -> Result<Op, ClientError> {
        let plan = self.put_plan(bucket, &key, choice);
        self.check_available(&plan.need, plan.stand_ins.len())?;
        let put = Put::start(self, ask, caller, key, record, plan, choice);
        Ok(Op::Put(Box::new(put)))
    }

    fn start_get(
        &mut self,
        ask: RequestHeader,
        caller: Caller,
        key: RecordKey,
        destination: ReadRecipient,
        bucket: &Bucket,
        r: Option<Quorum>,
    ) -> Result<Op, ClientError> {
        if has_registers(bucket) {
            return RegisterOp::read(self, ask, caller, key, destination).map(Op::Register);
        }
        let plan = self.get_plan(bucket, &key, r);
        self.check_available(&plan.need, 0)?;
        let get = Get::start(self, ask, caller, key, destination, plan, r);
        Ok(Op::Get(Box::new(get)))
    }

    pub(super) fn ask(&self, op: OpId, request: &ClientRequest) -> RequestHeader {
        RequestHeader {
            op,
            ring: self.topo.ring_version(),
            deadline: request.deadline,
            trace: request.trace.clone(),
        }
    }

    pub(super) fn refuse(
        &mut self,
        id: RequestId,
        request: &ClientRequest,
        started: Mono,
        error: ClientError,
    ) {
        if error == ClientError::Overloaded {
            self.fx.event(Event::Shed {
                reason: "shard_requests",
            });
        }
        let ask = self.ask(OpId(0), request);
        let mut caller = Caller {
            request: Some(id),
            started,
            op: name_of(&request.op),
            mended: false,
        };
        caller.answer(self, &ask, 0, ClientReply::Failed(error));
    }

    /// Builds a record with a fresh version. It orders after the client's context, and after every write
    /// that was acknowledged before the request began.
    fn mint(
        &mut self,
        bucket: &Bucket,
        started: Mono,
        value: Option<&Value>,
        context: Option<Version>,
    ) -> Result<Record, NotStarted> {
        let wall = self.now.wall;
        if let Some(seen) = context
            && !self.topo.has(Mutant::ContextUnheard)
            && !self.fx.clock.observe(seen.hlc, wall)
        {
            return Err(NotStarted::Failed(ClientError::ContextFromFuture));
        }
        let arrived = Wall(wall.0.saturating_sub(self.now.mono.since(started)));
        let Ok(hlc) = self.fx.clock.mint_since(arrived, wall) else {
            return Err(NotStarted::Park);
        };
        let version = Version {
            hlc,
            node: self.topo.node(),
        };
        Ok(record_with_offset(
            version,
            value,
            bucket.ttl_ms,
            self.topo.clock_offset(),
        ))
    }
}
