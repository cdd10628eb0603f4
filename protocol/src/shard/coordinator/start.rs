//! Starts a client request: validates it, chooses its replicas and mints its version.

use bytes::Bytes;
use torc_ring::spans::Span;
use torc_ring::{Bucket, Feature, Quorum};

use crate::conflict::register::Update;
use crate::conflict::{self, sibling_set};
use crate::io::client::{
    ClientError, ClientOp, ClientReply, ClientRequest, RequestId, Value, record_with_offset,
    update_of,
};
use crate::io::shard::{Event, View};
use crate::mutant::Mutant;
use crate::shard::coordinator::context::{Caller, OpCx, OpHeader, OpKind, ReadRecipient};
use crate::shard::coordinator::forward::Forward;
use crate::shard::coordinator::op::Op;
use crate::shard::coordinator::procedure::Procedure;
use crate::shard::coordinator::quorum::plan::PutOptions;
use crate::shard::coordinator::quorum::put::Put;
use crate::shard::coordinator::range::list::{List, ListParams};
use crate::shard::coordinator::range::watch::RangeWatch;
use crate::shard::coordinator::range::{changes, scan};
use crate::shard::coordinator::register::acceptors::has_registers;
use crate::shard::coordinator::register::{OpenUpdates, RegisterOp};
use crate::shard::coordinator::request::{Answer, Class, Request, RequestCx};
use crate::shard::coordinator::transaction::work::Work;
use crate::shard::coordinator::verify::Verify;
use crate::shard::coordinator::watch::Watch;
use crate::shard::coordinator::{Coordinator, Parked};
use crate::shard::coordinator::{multi_step, quiesce};
use crate::shard::effects::{Notice, RequestHeader};
use crate::shard::replica::{self};
use crate::types::record::Record;
use crate::types::siblings::SiblingLimit;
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
        let op_id = cx.fx.new_op();
        cx.fx.tracer.on_op(id, op_id);
        let mut header = cx.client_header(op_id, id, &request, started);
        header.caller.is_remote = cx
            .topo
            .may_cross_regions(bucket, quorum_of(&request.op, bucket));
        if let Some(work) = Work::of(&request.op) {
            return self.scheduler.submit(cx, &mut self.ops, header, work);
        }
        match cx.start(header, bucket, &request.op, &mut self.open_updates) {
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
        let clients = self.open + self.scheduler.clients();
        let open = match request.op {
            ClientOp::Watch { .. } => self.watches,
            // Each replaces its watcher's previous one, and the caller bounds the number of watchers.
            ClientOp::WatchRange(_) => 0,
            // Counted apart, so that they cannot use up the capacity that their steps need.
            ClientOp::MultiStep(_) => self.multi_steps,
            ClientOp::Transact(_) | ClientOp::Execute(_) => clients.max(self.scheduler.load()),
            ClientOp::Changes(_) => self.streams,
            _ => clients,
        };
        if open >= cx.topo.settings.ops_max {
            return Err(ClientError::Overloaded);
        }
        let Some(bucket) = view.bucket(request.bucket) else {
            return Err(ClientError::NoBucket);
        };
        if reads_lost_keys(view, bucket, &request.op) {
            return Err(ClientError::DataLost);
        }
        let has_siblings = conflict::needs_both_states(bucket.conflict);
        match quorum_of(&request.op, bucket) {
            Quorum::LOCAL if has_registers(bucket) => return Err(ClientError::Mode),
            quorum @ Quorum::Count(given) if !quorum.fits(bucket.n) => {
                return Err(ClientError::QuorumTooLarge { given, n: bucket.n });
            }
            _ => {}
        }
        let mints = match &request.op {
            ClientOp::Prepare { .. } | ClientOp::Store { .. } if has_registers(bucket) => {
                return Err(ClientError::Mode);
            }
            ClientOp::Update { .. } | ClientOp::Transact(_) | ClientOp::Execute(_)
                if !has_registers(bucket) =>
            {
                return Err(ClientError::Mode);
            }
            ClientOp::Transact(transaction) => {
                view.config.require(Feature::Transactions)?;
                view.config
                    .require(transaction.width()?.required_feature())?;
                view.config.require(transaction.required_feature())?;
                !transaction.is_read_only()
            }
            ClientOp::Execute(program) => {
                view.config.require(program.width()?.required_feature())?;
                !program.is_read_only()
            }
            ClientOp::Put { .. } | ClientOp::Prepare { .. } | ClientOp::Store { .. }
                if has_siblings =>
            {
                return Err(ClientError::Mode);
            }
            ClientOp::Replace { .. } if !has_siblings => return Err(ClientError::Mode),
            ClientOp::Replace {
                limit: SiblingLimit::Copy,
                ..
            } => {
                view.config.require(Feature::SiblingCopies)?;
                true
            }
            ClientOp::Replace { .. }
            | ClientOp::Update { .. }
            | ClientOp::Put { .. }
            | ClientOp::Prepare { .. } => true,
            ClientOp::Store { record, .. } if !conflict::accepts(bucket.conflict, record) => {
                return Err(ClientError::Mode);
            }
            ClientOp::Store { .. }
            | ClientOp::Get { .. }
            | ClientOp::GetPart { .. }
            | ClientOp::Watch { .. }
            | ClientOp::Verify { .. }
            | ClientOp::Scan(_)
            | ClientOp::MultiStep(_)
            | ClientOp::Quiesce { .. }
            | ClientOp::Snapshot(_)
            | ClientOp::Changes(_)
            | ClientOp::WatchRange(_)
            | ClientOp::List { .. } => false,
        };
        if let ClientOp::Update { update, .. } = &request.op
            && let Some(feature) = update.required_feature()
        {
            view.config.require(feature)?;
        }
        // A retry under an idempotency key gets its first outcome, which only the register knows. A program may turn out
        // to write nothing.
        let may_succeed = match &request.op {
            ClientOp::Execute(_) => true,
            ClientOp::Update { update, .. } => update.idempotency_key.is_some(),
            ClientOp::Transact(transaction) => transaction.idempotency_key.is_some(),
            _ => false,
        };
        if view.config.is_read_only(bucket.id) && request.op.is_write() && !may_succeed {
            return Err(ClientError::ReadOnly);
        }
        let is_usable = cx.topo.clock_fit || (cx.topo.clock_orders && !has_registers(bucket));
        if mints && !is_usable {
            return Err(ClientError::ClockDrift);
        }
        Ok(bucket)
    }
}

/// Returns whether an operation is known to need a lost partition. Any other read of one finds no replica that counts.
fn reads_lost_keys(view: &View, bucket: &Bucket, op: &ClientOp) -> bool {
    let config = &view.config;
    if !config
        .extensions
        .holes
        .lost
        .touches(Span::of_bucket(bucket.id))
    {
        return false;
    }
    let partition = |key: &Bytes| {
        view.ring
            .token(bucket.id, key)
            .partition(config.partition_bits)
    };
    let is_lost = |key: &Bytes| config.is_lost(bucket.id, partition(key));
    match op {
        ClientOp::Get { key, .. }
        | ClientOp::GetPart { key, .. }
        | ClientOp::Watch { key, .. }
        | ClientOp::Update { key, .. } => is_lost(key),
        ClientOp::Put { key, .. } => has_registers(bucket) && is_lost(key),
        ClientOp::Transact(transaction) => transaction.ops.iter().any(|it| is_lost(&it.key)),
        ClientOp::Execute(program) => program.keys.keys().any(is_lost),
        ClientOp::List { partition, .. } => config.is_lost(bucket.id, *partition),
        ClientOp::Scan(_) => true,
        _ => false,
    }
}

/// Returns the quorum that an operation asks for, or its bucket's default.
fn quorum_of(op: &ClientOp, bucket: &Bucket) -> Quorum {
    match op {
        ClientOp::Put { w, .. } | ClientOp::Replace { w, .. } | ClientOp::Store { w, .. } => {
            w.unwrap_or(bucket.w)
        }
        ClientOp::Get { r, .. }
        | ClientOp::GetPart { r, .. }
        | ClientOp::Watch { r, .. }
        | ClientOp::List { r, .. } => r.unwrap_or(bucket.r),
        ClientOp::Scan(scan) => scan.r.unwrap_or(bucket.r),
        ClientOp::Prepare { .. }
        | ClientOp::Update { .. }
        | ClientOp::Transact(_)
        | ClientOp::Execute(_)
        | ClientOp::Verify { .. }
        | ClientOp::MultiStep(_)
        | ClientOp::Quiesce { .. }
        | ClientOp::Snapshot(_)
        | ClientOp::Changes(_)
        | ClientOp::WatchRange(_) => Quorum::Quorum,
    }
}

fn kind_of(op: &ClientOp) -> OpKind {
    match op {
        ClientOp::Put { value: Some(_), .. } | ClientOp::Replace { value: Some(_), .. } => {
            OpKind::Put
        }
        ClientOp::Put { value: None, .. } | ClientOp::Replace { value: None, .. } => OpKind::Delete,
        ClientOp::Prepare { .. } => OpKind::Prepare,
        ClientOp::Store { .. } => OpKind::Store,
        ClientOp::Update { .. } => OpKind::Update,
        ClientOp::Transact(_) | ClientOp::Execute(_) => OpKind::Transact,
        ClientOp::Get { .. } | ClientOp::GetPart { .. } => OpKind::Get,
        ClientOp::Watch { .. } => OpKind::Watch,
        ClientOp::Verify { .. } => OpKind::Verify,
        ClientOp::List { .. } => OpKind::List,
        ClientOp::Scan(_) => OpKind::Scan,
        ClientOp::WatchRange(_) => OpKind::WatchRange,
        ClientOp::MultiStep(op) => OpKind::MultiStep(op.name()),
        ClientOp::Quiesce { .. } => OpKind::Quiesce,
        ClientOp::Changes(_) => OpKind::Changes,
        ClientOp::Snapshot(_) => OpKind::Snapshot,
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
    // size: one arm per operation
    fn start(
        &mut self,
        mut header: OpHeader,
        bucket: &Bucket,
        op: &ClientOp,
        open: &mut OpenUpdates,
    ) -> Result<Option<Op>, NotStarted> {
        Ok(Some(match op {
            ClientOp::Update { key, update } => {
                self.start_update(header, bucket, key, update.clone(), open)?
            }
            ClientOp::Put { key, value, .. } if has_registers(bucket) => {
                let update = Box::new(update_of(value.clone()));
                self.start_update(header, bucket, key, update, open)?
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
                let record = self.mint(bucket, header.caller.started, value.as_ref(), *context)?;
                let options = PutOptions {
                    w: *w,
                    sloppy: *sloppy,
                    fsync: *fsync,
                };
                self.start_put(header, key, record, bucket, options)?
            }
            ClientOp::Replace {
                key,
                value,
                w,
                sloppy,
                fsync,
                seen,
                limit,
                more,
            } => {
                let key = self.record_key(bucket.id, key.clone());
                let started = header.caller.started;
                let record = self.mint_siblings(bucket, started, value.as_ref(), more)?;
                let write = SiblingWrite {
                    record,
                    seen: seen.dots().collect(),
                    fsync: *fsync,
                    limit: *limit,
                };
                let options = PutOptions {
                    w: *w,
                    sloppy: *sloppy,
                    fsync: *fsync,
                };
                Op::Forward(Forward::start(self, header, bucket, key, write, options)?)
            }
            ClientOp::Prepare { value, context, .. } => {
                let record = self.mint(bucket, header.caller.started, value.as_ref(), *context)?;
                header.respond(self, 0, ClientReply::Prepared { record });
                return Ok(None);
            }
            ClientOp::Store { key, record, w } => {
                let key = self.record_key(bucket.id, key.clone());
                // Advance the HLC as for a peer message, so that later local writes order after this record.
                self.fx.clock.observe(record.version().hlc, self.now.wall);
                let options = PutOptions {
                    w: *w,
                    sloppy: None,
                    fsync: false,
                };
                self.start_put(header, key, record.clone(), bucket, options)?
            }
            ClientOp::Get { key, r } => {
                let key = self.record_key(bucket.id, key.clone());
                self.start_get(header, key, ReadRecipient::Client, bucket, *r)?
                    .into()
            }
            ClientOp::GetPart { key, r, part } => {
                let target = (self.record_key(bucket.id, key.clone()), Some(part.clone()));
                self.start_get_part(header, target, ReadRecipient::Client, bucket, *r)?
                    .into()
            }
            ClientOp::Watch { key, r, known } => {
                let key = self.record_key(bucket.id, key.clone());
                Op::Watch(Box::new(Watch::new(header, key, *r, *known)))
            }
            ClientOp::Verify { key } => {
                let key = self.record_key(bucket.id, key.clone());
                Op::Verify(Box::new(Verify::start(self, header, bucket, key)))
            }
            ClientOp::Scan(op) => self.spawn(header, Class::Plain, |it| {
                scan::run(it, bucket.clone(), (**op).clone())
            }),
            ClientOp::MultiStep(op) => self.spawn(header, Class::MultiStep, |it| {
                multi_step::run(it, bucket.conflict, bucket.ttl_ms, (**op).clone())
            }),
            ClientOp::Quiesce { ring } => {
                self.spawn(header, Class::Plain, |it| quiesce::run(it, *ring))
            }
            // These go to the snapshots or to the scheduler instead.
            ClientOp::Snapshot(_) | ClientOp::Transact(_) | ClientOp::Execute(_) => {
                return Err(ClientError::Mode.into());
            }
            ClientOp::Changes(op) => self.spawn(header, Class::Changes, |it| {
                changes::run(it, bucket.clone(), (**op).clone())
            }),
            ClientOp::WatchRange(op) => {
                Op::RangeWatch(Box::new(RangeWatch::start(self, header, bucket, op)))
            }
            ClientOp::List {
                partition,
                after,
                prefix,
                limit,
                r,
            } => {
                let params = ListParams {
                    r: *r,
                    bucket: bucket.id,
                    partition: *partition,
                    after: after.clone(),
                    prefix: Blob(prefix.clone()),
                    limit: (*limit).clamp(1, replica::LIST_MAX as usize),
                };
                let need = self.list_need(bucket, *partition, *r);
                self.check_available(&need, &[])?;
                Op::List(Box::new(List::start(self, header, params, need)))
            }
        }))
    }

    /// Returns the record of a [`SiblingWrite`].
    fn mint_siblings(
        &mut self,
        bucket: &Bucket,
        started: Mono,
        value: Option<&Value>,
        more: &[Value],
    ) -> Result<Record, NotStarted> {
        if more.is_empty() {
            return self.mint(bucket, started, value, None);
        }
        let mut records = Vec::with_capacity(1 + more.len());
        for value in value.into_iter().chain(more) {
            records.push(self.mint(bucket, started, Some(value), None)?);
        }
        Ok(sibling_set::pack(&records).ok_or(ClientError::TooManySiblings)?)
    }

    fn spawn<F>(&self, header: OpHeader, class: Class, body: impl FnOnce(RequestCx) -> F) -> Op
    where
        F: Future<Output = Answer> + Send + Sync + 'static,
    {
        Op::Request(Procedure::new(self, Request::new(header, class), body))
    }

    fn start_update(
        &mut self,
        header: OpHeader,
        bucket: &Bucket,
        key: &Bytes,
        update: Box<Update>,
        open: &mut OpenUpdates,
    ) -> Result<Op, NotStarted> {
        let key = self.record_key(bucket.id, key.clone());
        let version = self
            .mint(bucket, header.caller.started, None, None)?
            .version();
        Ok(Op::Register(RegisterOp::update(
            self, header, key, update, version, open,
        )?))
    }

    fn start_put(
        &mut self,
        header: OpHeader,
        key: RecordKey,
        record: Record,
        bucket: &Bucket,
        options: PutOptions,
    ) -> Result<Op, ClientError> {
        let plan = self.put_plan(bucket, &key, options);
        self.check_available(&plan.need, &plan.fallbacks)?;
        let put = Put::start(self, header, key, record, plan, options);
        Ok(Op::Put(Box::new(put)))
    }

    pub(crate) fn client_header(
        &self,
        op: OpId,
        id: RequestId,
        request: &ClientRequest,
        started: Mono,
    ) -> OpHeader {
        OpHeader {
            request: RequestHeader {
                op,
                ring: self.topo.ring_version(),
                deadline: request.deadline,
                trace: request.trace.clone(),
            },
            bucket: request.bucket,
            caller: Caller {
                request: Some(id),
                started,
                op: kind_of(&request.op),
                repaired: false,
                is_remote: false,
                may_write: request.op.is_write() && !self.topo.is_read_only(request.bucket),
                overtime: request.overtime,
            },
            wake: None,
        }
    }

    pub(crate) fn refuse(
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
        self.client_header(OpId(0), id, request, started).respond(
            self,
            0,
            ClientReply::Failed(error),
        );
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
