//! Collects a page of every reachable member's log, under one ring version.
//!
//! A member that does not respond keeps its position. A poll succeeds only with a majority of every partition, so that
//! an isolated node does not report that nothing has changed.

use std::collections::BTreeMap;

use torc_ring::{Bucket, NodeId};

use crate::io::client::ClientError;
use crate::io::stream::{ChangeCursor, ChangesOp};
use crate::shard::coordinator::OpCx;
use crate::shard::coordinator::scan::{QuorumCache, Quorums};
use crate::shard::effects::RequestHeader;
use crate::shard::topology::Topology;
use crate::types::quorum::{Tally, Verdict};
use crate::types::time::{MS, Mono};
use crate::wire::Blob;
use crate::wire::change_log::{LogPage, LogRequest};
use crate::wire::message::{Refusal, ReplyKind, RequestKind};

/// Requests are sent again after this many microseconds. The interval doubles each time.
const RESEND: u64 = 50 * MS;
/// How long a poll that has its majorities waits for another member, in microseconds.
const PATIENCE: u64 = 500 * MS;
/// The same for a member that is still applying the config.
const PATIENCE_BEHIND: u64 = 100 * MS;

#[derive(Debug)]
struct Pending {
    request: LogRequest,
    /// Once the poll has its majorities, it waits for this member until then.
    awaited_until: Mono,
}

#[derive(Debug)]
pub(super) struct Poll {
    quorums: Quorums,
    pending: BTreeMap<NodeId, Pending>,
    pages: BTreeMap<NodeId, LogPage>,
    started: Mono,
    resend_at: Mono,
    sends: u32,
}

/// Returns the cursor's members that are neither dead nor being removed by force.
pub(super) fn reachable<'a>(
    topo: &'a Topology,
    cursor: &'a ChangeCursor,
) -> impl Iterator<Item = NodeId> + 'a {
    let view = topo.view.as_ref();
    cursor.positions.keys().copied().filter(move |node| {
        !topo.dead.contains(node) && view.is_some_and(|it| !it.config.abandoned.contains(node))
    })
}

impl Poll {
    /// Prepares the requests, which [`Self::advance`] sends.
    pub(super) fn start(
        cx: &OpCx<'_>,
        cache: &mut QuorumCache,
        header: &RequestHeader,
        bucket: &Bucket,
        op: &ChangesOp,
        cursor: &ChangeCursor,
        is_first: bool,
    ) -> Result<Self, ClientError> {
        let view = cx.topo.view.as_ref().ok_or(ClientError::NotReady)?;
        let quorums = Quorums::new(
            cx,
            cache,
            view,
            bucket,
            &op.prefix,
            Some(super::quorum(bucket)),
        );
        for need in quorums.needs() {
            cx.check_available(need, &[])?;
        }
        // Twice a member's share of the page's entries.
        let share = (2 * op.limit * usize::from(bucket.n)).div_ceil(cursor.positions.len());
        let now = cx.now.mono;
        let round_trip = cx.latency.farthest(reachable(cx.topo, cursor));
        let patience = (PATIENCE + round_trip).min(header.deadline.since(now) / 2);
        let pending = reachable(cx.topo, cursor).map(|node| {
            let request = LogRequest {
                bucket: bucket.id,
                after: cursor.position(node),
                prefix: Blob(op.prefix.clone()),
                limit: share.min(op.limit) as u32,
            };
            let is_awaited = is_first || !cx.latency.is_silent(node);
            let awaited_until = now.plus(if is_awaited { patience } else { 0 });
            (
                node,
                Pending {
                    request,
                    awaited_until,
                },
            )
        });
        Ok(Self {
            quorums,
            pending: pending.collect(),
            pages: BTreeMap::new(),
            started: now,
            resend_at: now,
            sends: 0,
        })
    }

    pub(super) fn on_reply(&mut self, from: NodeId, kind: ReplyKind) {
        let Some(pending) = self.pending.get_mut(&from) else {
            return;
        };
        match kind {
            // Otherwise it answers an earlier poll of this operation.
            ReplyKind::Log(page) if page.after == pending.request.after => {
                self.pending.remove(&from);
                self.pages.insert(from, *page);
            }
            ReplyKind::Refused(Refusal::RingVersion { .. } | Refusal::Expired) => {
                // A member without a position is worth the full wait: it would count as lost.
                let patience = pending.request.after.map_or(PATIENCE, |_| PATIENCE_BEHIND);
                pending.awaited_until = self.started.plus(patience).min(pending.awaited_until);
            }
            ReplyKind::Refused(_) => _ = self.pending.remove(&from),
            _ => {}
        }
    }

    fn tallies(&self) -> Vec<Tally> {
        let answered: Vec<NodeId> = self.pages.keys().copied().collect();
        self.quorums.tallies(&answered, &[])
    }

    /// Sends the requests that are due. Returns when to call it again, or `None` if the poll is complete.
    pub(super) fn advance(
        &mut self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
    ) -> Result<Option<Mono>, ClientError> {
        let now = cx.now.mono;
        let awaited = self.pending.values().map(|it| it.awaited_until).max();
        let awaited = awaited.filter(|until| *until > now);
        if awaited.is_none() && self.sends > 0 {
            if self.tallies().iter().all(|it| it.verdict() == Verdict::Met) {
                for (&node, pending) in &self.pending {
                    if pending.awaited_until.since(self.started) >= PATIENCE {
                        cx.latency.mark_silent(node);
                    }
                }
                return Ok(None);
            }
            if self.pending.is_empty() {
                return Err(self.error());
            }
        }
        if now >= self.resend_at {
            for (&node, pending) in &self.pending {
                let kind = RequestKind::ReadLog(Box::new(pending.request.clone()));
                cx.fx.request(cx.now, node, header, kind);
            }
            let round_trip = cx.latency.farthest(self.pending.keys().copied());
            self.resend_at = now.plus((RESEND << self.sends.min(3)) + round_trip);
            self.sends += 1;
        }
        Ok(Some(self.resend_at.min(awaited.unwrap_or(self.resend_at))))
    }

    pub(super) fn take_pages(&mut self) -> BTreeMap<NodeId, LogPage> {
        std::mem::take(&mut self.pages)
    }

    /// Describes the partition that is furthest from its majority.
    pub(super) fn error(&self) -> ClientError {
        let missing = |tally: &Tally| tally.required().saturating_sub(tally.received());
        let worst = self.tallies().into_iter().max_by_key(missing);
        let worst = worst.unwrap_or_default();
        ClientError::Quorum {
            required: worst.required(),
            received: worst.received(),
            maybe_applied: false,
        }
    }
}
