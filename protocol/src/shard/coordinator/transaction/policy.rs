//! What a shard remembers of its busy keys, by which a group holds them early, or a program runs at their home.
//!
//! Invariant: this affects only speed. A commit or a pass confirms every result, whatever is remembered here.

use super::group::Group;
use super::origin::Delegated;
use super::task::Shared;
use super::work::{Member, Work};
use crate::io::program::DELEGATED_BYTES_MAX;
use crate::shard::coordinator::context::OpCx;
use crate::wire::delegation::{HomeRequest, HomeRequestKind};
use crate::wire::message::RequestKind;

impl Group<'_> {
    /// Records that a snapshot of its keys has needed holds.
    pub(super) fn mark_changing(&self, pass_time: u64) {
        self.task.with(|cx, task| {
            let (changing, bucket) = (&mut task.shared.changing, task.header.bucket);
            changing.mark(bucket, self.reads.key(0), pass_time, cx.now.mono);
        });
    }

    pub(super) fn pass_time_if_changing(&self) -> Option<u64> {
        self.task.with(|cx, task| {
            let (changing, bucket) = (&task.shared.changing, task.header.bucket);
            changing.pass_time(bucket, self.reads.key(0), cx.now.mono)
        })
    }

    /// Records that a writer of its keys has had a conflict, or has waited for a hold.
    pub(super) fn mark_contended(&self) {
        self.task.with(|cx, task| {
            let (contended, bucket) = (&mut task.shared.contended, task.header.bucket);
            contended.mark(bucket, self.reads.key(0), cx.now.mono);
        });
    }

    /// Returns whether a writer that reads nothing should hold its keys anyway.
    pub(super) fn expects_rivals(&self) -> bool {
        self.jobs.len() > 1
            || (self.is_narrow()
                && self.task.with(|cx, task| {
                    let (contended, bucket) = (&task.shared.contended, task.header.bucket);
                    contended.contains(bucket, self.reads.key(0), cx.now.mono)
                }))
    }

    /// Marks the keys for which it has had to wait as busy, and agrees on their label with their other users.
    pub(super) fn mark_busy(&self, tags: &[usize]) {
        self.task.with(|cx, task| {
            let (bucket, shared, now) = (task.header.bucket, &mut task.shared, cx.now.mono);
            let keys = cx.tokens(bucket, (0..self.reads.len()).map(|tag| self.reads.key(tag)));
            for &tag in tags {
                shared.recent.mark_shared(bucket, self.reads.key(tag), now);
                shared.busy.mark(keys[tag], keys[tag], now);
            }
            let lowest = tags.iter().map(|&tag| keys[tag]).min();
            if let Some((token, label)) = lowest.zip(shared.busy.unite(&keys))
                && let Some(home) = cx.other_home(bucket, token)
            {
                let kind = HomeRequestKind::MergeLabel(label);
                let request = RequestKind::Home(Box::new(HomeRequest {
                    bucket,
                    token,
                    kind,
                }));
                cx.fx.request(cx.now, home, &task.header.request, request);
            }
        });
    }
}

impl Shared {
    /// Returns the home at which a program is to run, unless it runs here.
    pub(crate) fn route(&mut self, cx: &OpCx<'_>, member: &Member) -> Option<Delegated> {
        let (busy, bucket) = (&mut self.busy, member.header.bucket);
        let (Work::Program(program), Some(queue)) = (&member.work, member.queue) else {
            return None;
        };
        if busy.is_empty() || queue.is_read_only || !queue.is_small {
            return None;
        }
        let keys = cx.tokens(bucket, program.keys.keys());
        let label = busy.unite(&keys)?;
        let home = cx.other_home(bucket, label)?;
        let encoded = program.encode.as_ref()?().filter(|it| it.len() <= DELEGATED_BYTES_MAX)?;
        Some(Delegated {
            job: member.job(),
            encoded,
            keys,
            label,
            home,
        })
    }
}
