//! Reports which replicas a client's request still waits for when one of its timers fires. No decision depends on it.

use crate::io::shard::Event;
use crate::shard::coordinator::get::ReadRecipient;
use crate::shard::coordinator::op::Op;
use crate::shard::coordinator::{Coordinator, OpCx};
use crate::wire::message::OpId;

impl Coordinator {
    pub(super) fn report_overdue(&self, cx: &mut OpCx<'_>, id: OpId) {
        let (recipient, replicas) = match self.ops.get(&id) {
            Some(Op::Put(put)) => (ReadRecipient::Client, put.awaited()),
            Some(Op::Get(get)) => (get.destination, get.awaited()),
            Some(Op::Register(op)) => (op.destination, op.awaited(cx.topo.node())),
            Some(Op::Forward(forward)) => (ReadRecipient::Client, forward.awaited()),
            Some(Op::List(list)) => (ReadRecipient::Client, list.awaited()),
            Some(Op::Scan(scan)) => (ReadRecipient::Client, scan.awaited()),
            _ => return,
        };
        let owner = match recipient {
            ReadRecipient::Client => id,
            ReadRecipient::Scan(owner) | ReadRecipient::Task(owner) => owner,
            ReadRecipient::Watch(_) | ReadRecipient::Changes(_) => return,
        };
        let owner = self.ops.get(&owner);
        if let Some(request) = owner.and_then(|op| op.header().caller.request)
            && !replicas.is_empty()
        {
            cx.fx.event(Event::Overdue(request, replicas));
        }
    }
}
