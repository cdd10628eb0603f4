//! Sends programs on busy keys to their homes, and admits those that other shards have sent here.

use std::sync::Arc;

use bytes::Bytes;
use torc_ring::{BucketId, Feature, NodeId};

use super::Scheduler;
use crate::io::program::{DELEGATED_BYTES_MAX, Decoder, Program};
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::op::Ops;
use crate::shard::coordinator::procedure::Procedure;
use crate::shard::coordinator::transaction::origin;
use crate::shard::coordinator::transaction::task::{Task, Wake};
use crate::shard::coordinator::transaction::work::{Member, Origin, Work, home_timeout};
use crate::shard::effects::RequestHeader;
use crate::wire::delegation::{Delegation, HomeRequest, HomeRequestKind};
use crate::wire::message::{OpId, Request, RequestKind};

impl Scheduler {
    pub(in crate::shard::coordinator) fn set_decoder(&mut self, decoder: Option<Arc<dyn Decoder>>) {
        self.decoder = decoder;
    }

    /// Starts a client's transaction or program, here or at the home of its busy keys.
    pub(in crate::shard::coordinator) fn submit(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        header: OpHeader,
        work: Work,
    ) {
        let mut member = Member::new(header, work);
        if cx.topo.clock_fit && !member.work.is_read_only() {
            member.priority = cx.fx.clock.mint(cx.now.wall).ok();
        }
        let Some(delegated) = self.shared.route(cx, &member) else {
            return self.enqueue(cx, ops, member);
        };
        let id = member.header.request.op;
        let mut task = Task::new(
            cx,
            member.header.bucket,
            member.header.request.trace.clone(),
        );
        (task.members, member.is_delegated) = (vec![id], true);
        self.members.insert(id, member);
        let task = self.add_task(Procedure::new(cx, task, |it| origin::run(it, delegated)));
        self.run(cx, ops, task, None);
    }

    pub(in crate::shard::coordinator) fn on_home_request(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        from: NodeId,
        request: Request,
    ) {
        let RequestKind::Home(home_request) = request.kind else {
            return;
        };
        let HomeRequest {
            bucket,
            token,
            kind,
        } = *home_request;
        let (address, now) = ((from, request.op), cx.now.mono);
        if !cx.topo.supports(Feature::LargeClusters) {
            return cx.tell(address, Delegation::Returned);
        }
        let (encoded, overtime) = match kind {
            HomeRequestKind::Run { program, overtime } => (program.0, overtime),
            HomeRequestKind::MergeLabel(label) => {
                let label = self.shared.busy.mark(token, label, now);
                return cx.tell(address, Delegation::Label { key: token, label });
            }
        };
        if self.origins.contains(&address) {
            return;
        }
        let Some(program) = self.admit(cx, bucket, &encoded) else {
            return cx.tell(address, Delegation::Returned);
        };
        // This shard's own programs on these keys stay here too.
        let (busy, mut keys) = (
            &mut self.shared.busy,
            cx.tokens(bucket, program.keys.keys()),
        );
        busy.mark(token, token, now);
        keys.push(token);
        let label = busy.unite(&keys);

        let time = u64::from(request.remaining_us);
        let header = RequestHeader {
            op: cx.fx.new_op(),
            ring: cx.topo.ring_version(),
            deadline: now.plus(time),
            trace: Bytes::copy_from_slice(&request.trace.0),
        };
        let mut header = OpHeader::internal(header, bucket, now);
        (header.caller.may_write, header.caller.overtime) = (true, overtime);
        let mut member = Member::new(header, Work::Program(Arc::new(program)));
        member.priority = cx.fx.clock.mint(cx.now.wall).ok();
        let offer_by = now.plus(home_timeout(time) * 2 / 3);
        member.origin = Some(Origin {
            address,
            offer_by,
            label,
        });
        self.origins.insert(address);
        self.enqueue(cx, ops, member);
    }

    /// Decodes a delegated program, if this shard can run it now.
    fn admit(&self, cx: &OpCx<'_>, bucket: BucketId, encoded: &Bytes) -> Option<Program> {
        let topo = cx.topo;
        // Each has its arguments, and later its output.
        let has_room = 2 * DELEGATED_BYTES_MAX * self.origins.len()
            < topo.settings.queued_bytes_max
            && self.origins.len().max(self.load()) < topo.settings.ops_max;
        let can_write = topo.serving
            && topo.clock_fit
            && topo.has_registers(bucket)
            && !topo.is_read_only(bucket);
        let decoder = self.decoder.as_ref().filter(|_| has_room && can_write)?;
        let program = decoder.decode(bucket, encoded)?;
        (!program.is_read_only() && program.width().is_ok()).then(|| program.into_delegated())
    }

    pub(in crate::shard::coordinator) fn on_delegation(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        from: NodeId,
        op: OpId,
        message: Box<Delegation>,
    ) {
        let is_running = self.tasks.get(&op).is_some_and(|it| it.settling.is_none());
        let shared = &mut self.shared;
        match *message {
            Delegation::Acknowledged {
                attempt,
                op: origin,
            } => {
                return shared.lanes.on_acknowledged(op, attempt, (from, origin));
            }
            Delegation::Label { key, label } => _ = shared.busy.mark(key, label, cx.now.mono),
            Delegation::Verdict { id, lane, .. } => {
                let attempt = id.version.hlc;
                cx.tell((from, lane), Delegation::Acknowledged { attempt, op });
            }
            Delegation::Offer(ref offer) if !is_running => {
                let (attempt, is_given) = (offer.id.version.hlc, false);
                cx.tell(
                    (from, offer.group),
                    Delegation::Consent {
                        attempt,
                        op,
                        is_given,
                    },
                );
            }
            _ => {}
        }
        if is_running {
            self.run(cx, ops, op, Some(Wake::Message(from, message)));
        }
    }
}
