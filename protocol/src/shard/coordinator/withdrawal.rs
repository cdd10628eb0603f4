//! Withdraws running updates, transactions and programs, for example because their token was revoked.
//!
//! Invariant: a withdrawn request still gets its true outcome. It is told that it wrote nothing only once it cannot commit.

use std::collections::BTreeSet;

use super::Coordinator;
use super::op::Op;
use super::register::RegisterOp;
use super::transaction::task::Wake;
use crate::io::client::RequestId;
use crate::shard::coordinator::context::OpCx;

impl Coordinator {
    pub(crate) fn withdraw(&mut self, cx: &mut OpCx<'_>, requests: &BTreeSet<RequestId>) {
        let (mut members, mut updates, mut tasks) = (BTreeSet::new(), Vec::new(), Vec::new());
        for (&id, op) in &mut self.ops {
            let request = op.header().caller.request;
            let is_named = request.is_some_and(|it| requests.contains(&it));
            match op {
                Op::Member(member) if is_named => {
                    member.is_withdrawn = true;
                    members.insert(id);
                }
                Op::Register(_) if is_named => updates.push(id),
                Op::Task(_) => tasks.push(id),
                _ => {}
            }
        }
        for id in updates {
            self.update_register(cx, id, RegisterOp::withdraw_when_blocked);
        }
        for id in tasks.into_iter().filter(|_| !members.is_empty()) {
            let Some(Op::Task(task)) = self.ops.get(&id) else {
                continue;
            };
            let mut own = task.members.clone();
            own.retain(|member| members.contains(member));
            if !own.is_empty() {
                self.resume_task(cx, id, Some(Wake::Withdrawn(own)));
            }
        }
    }

    /// Withdraws those of the requests that are not worth finishing without a client.
    pub(crate) fn on_abandoned(&mut self, cx: &mut OpCx<'_>, mut requests: BTreeSet<RequestId>) {
        let is_needless = |op: &Op| match op {
            Op::Member(member) => {
                let request = requests.take(&member.header.caller.request?)?;
                member.work.needs_client().then_some(request)
            }
            _ => None,
        };
        let needless = self.ops.values().filter_map(is_needless).collect();
        self.withdraw(cx, &needless);
    }
}
