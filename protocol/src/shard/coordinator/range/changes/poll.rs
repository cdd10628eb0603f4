//! Collects a page of every reachable member's log, under one ring version.
//!
//! A member that does not respond keeps its position. A poll succeeds only with a majority of every partition, so that
//! an isolated node does not report that nothing has changed.

use std::collections::BTreeMap;

use torc_ring::{Bucket, NodeId};

use crate::io::client::ClientError;
use crate::io::stream::{ChangeCursor, ChangesOp};
use crate::shard::coordinator::context::OpCx;
use crate::shard::coordinator::quorum::fanout::{Fanout, Query, worst_shortfall};
use crate::shard::coordinator::range_quorums::{QuorumCache, Quorums};
use crate::shard::effects::RequestHeader;
use crate::shard::topology::Topology;
use crate::types::quorum::Verdict;
use crate::types::time::{MS, Mono};
use crate::wire::Blob;
use crate::wire::change_log::{LogPage, LogRequest};
use crate::wire::message::{Refusal, ReplyKind, RequestKind};

/// How long a poll that has its majorities waits for another member, in microseconds.
const MEMBER_TIMEOUT: u64 = 500 * MS;
/// The same for a member that is still applying the config.
const BEHIND_TIMEOUT: u64 = 100 * MS;

#[derive(Debug)]
struct PolledMember {
    request: LogRequest,
    /// Once the poll has its majorities, it waits for this member until then.
    awaited_until: Mono,
}

#[derive(Debug)]
struct LogQuery {
    members: BTreeMap<NodeId, PolledMember>,
}

impl Query for LogQuery {
    type Response = ();

    fn request(fanout: &Fanout<Self>, _: &OpCx<'_>, node: NodeId, _: bool) -> RequestKind {
        RequestKind::ReadLog(Box::new(fanout.query.members[&node].request.clone()))
    }
}

#[derive(Debug)]
pub(super) struct Poll {
    quorums: Quorums,
    fanout: Fanout<LogQuery>,
    pages: BTreeMap<NodeId, LogPage>,
    started: Mono,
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
        let timeout = (MEMBER_TIMEOUT + round_trip).min(header.deadline.since(now) / 2);
        let members = reachable(cx.topo, cursor).map(|node| {
            let request = LogRequest {
                bucket: bucket.id,
                after: cursor.position(node),
                prefix: Blob(op.prefix.clone()),
                limit: share.min(op.limit) as u32,
            };
            let is_awaited = is_first || !cx.latency.is_silent(node);
            let awaited_until = now.plus(if is_awaited { timeout } else { 0 });
            (
                node,
                PolledMember {
                    request,
                    awaited_until,
                },
            )
        });
        let query = LogQuery {
            members: members.collect(),
        };
        Ok(Self {
            quorums,
            fanout: Fanout::new(query, reachable(cx.topo, cursor).collect::<Vec<_>>()),
            pages: BTreeMap::new(),
            started: now,
        })
    }

    pub(super) fn on_reply(&mut self, from: NodeId, kind: ReplyKind) {
        let is_pending = self.fanout.is_pending(from);
        let Some(member) = self
            .fanout
            .query
            .members
            .get_mut(&from)
            .filter(|_| is_pending)
        else {
            return;
        };
        match kind {
            // Otherwise it answers an earlier poll of this operation.
            ReplyKind::Log(page) if page.after == member.request.after => {
                self.fanout.on_response(from, ());
                self.pages.insert(from, *page);
            }
            ReplyKind::Refused(Refusal::RingVersion { .. } | Refusal::Expired) => {
                // A member without a position is worth the full wait: it would count as lost.
                let timeout = member
                    .request
                    .after
                    .map_or(MEMBER_TIMEOUT, |_| BEHIND_TIMEOUT);
                member.awaited_until = self.started.plus(timeout).min(member.awaited_until);
            }
            ReplyKind::Refused(_) => _ = self.fanout.on_refusal(from),
            _ => {}
        }
    }

    fn awaited_until(&self, node: NodeId) -> Mono {
        self.fanout.query.members[&node].awaited_until
    }

    /// Sends the requests that are due. Returns when to call it again, or `None` if the poll is complete.
    pub(super) fn advance(
        &mut self,
        cx: &mut OpCx<'_>,
        header: &RequestHeader,
    ) -> Result<Option<Mono>, ClientError> {
        let now = cx.now.mono;
        let is_new = self.fanout.rounds() == 0;
        if is_new {
            self.fanout.ask_all(cx, header);
            self.fanout.back_off(cx, 1);
        }
        let last = self.fanout.pending().map(|it| self.awaited_until(it)).max();
        let awaited = last.filter(|until| *until > now);
        if awaited.is_none() && !is_new {
            let tallies = self.quorums.tallies(&self.fanout);
            if tallies.iter().all(|it| it.verdict() == Verdict::Met) {
                for node in self.fanout.pending() {
                    if self.awaited_until(node).since(self.started) >= MEMBER_TIMEOUT {
                        cx.latency.mark_silent(node);
                    }
                }
                return Ok(None);
            }
            if self.fanout.pending().next().is_none() {
                return Err(self.error());
            }
        }
        if now >= self.fanout.hedge_at {
            self.fanout.resend(cx, header);
            self.fanout.back_off(cx, 1);
        }
        let resend_at = self.fanout.hedge_at;
        Ok(Some(resend_at.min(awaited.unwrap_or(resend_at))))
    }

    pub(super) fn take_pages(&mut self) -> BTreeMap<NodeId, LogPage> {
        std::mem::take(&mut self.pages)
    }

    /// Describes the partition that is furthest from its majority.
    pub(super) fn error(&self) -> ClientError {
        worst_shortfall(self.quorums.tallies(&self.fanout))
    }
}
