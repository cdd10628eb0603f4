//! Withdraws running transactions and programs, for example because their token was revoked.
//!
//! Invariant: a withdrawn request still gets its true outcome. It is told that it wrote nothing only once it cannot commit.

use std::collections::BTreeSet;

use super::Scheduler;
use crate::io::client::RequestId;
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::op::Ops;
use crate::shard::coordinator::transaction::task::Wake;

impl Scheduler {
    pub(in crate::shard::coordinator) fn withdraw(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        requests: &BTreeSet<RequestId>,
    ) {
        let mut withdrawn = BTreeSet::new();
        for (&id, member) in &mut self.members {
            if member
                .header
                .caller
                .request
                .is_some_and(|it| requests.contains(&it))
            {
                member.is_withdrawn = true;
                withdrawn.insert(id);
            }
        }
        if withdrawn.is_empty() {
            return;
        }
        for id in self.tasks.keys().copied().collect::<Vec<_>>() {
            let Some(task) = self.tasks.get(&id) else {
                continue;
            };
            let mut own = task.members.clone();
            own.retain(|member| withdrawn.contains(member));
            if !own.is_empty() {
                self.run(cx, ops, id, Some(Wake::Withdrawn(own)));
            }
        }
    }

    /// Withdraws those of the requests that are not worth finishing without a client.
    pub(in crate::shard::coordinator) fn on_abandoned(
        &mut self,
        cx: &mut OpCx<'_>,
        ops: &mut Ops,
        requests: &BTreeSet<RequestId>,
    ) {
        let needless = self.members.values().filter_map(|member| {
            let request = member.header.caller.request?;
            (requests.contains(&request) && member.work.needs_client()).then_some(request)
        });
        self.withdraw(cx, ops, &needless.collect());
    }
}
