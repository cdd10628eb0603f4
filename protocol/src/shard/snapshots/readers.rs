//! Asks a snapshot's nodes for a key or a page: first the nearest that suffice, and then all.

use std::collections::BTreeSet;

use torc_ring::NodeId;

use super::poll::{after, is_dead};
use super::quorums::{BucketSnapshot, Groups};
use crate::io::client::ClientError;
use crate::shard::coordinator::OpCx;
use crate::shard::coordinator::quorum::fanout::{Fanout, Query, ValueFrom};
use crate::shard::coordinator::range::scan::PageQuery;
use crate::shard::coordinator::request::{RequestCx, Wake};
use crate::types::snapshot_id::SnapshotId;
use crate::types::time::MS;
use crate::wire::message::{RecordKey, Reply, ReplyKind, RequestKind};
use crate::wire::snapshot::{SnapshotError, SnapshotReply, SnapshotRequest, TokenRequest};

/// The time after which the remaining nodes are asked, and the interval at which silent ones are asked again.
const HEDGE: u64 = 100 * MS;
const RESEND: u64 = 500 * MS;

pub(super) type Responses = Fanout<SnapshotQuery>;

#[derive(Debug)]
pub(super) enum SnapshotQuery {
    Key(SnapshotId, RecordKey),
    Scan(PageQuery),
    List(BucketSnapshot, TokenRequest),
}

impl Query for SnapshotQuery {
    type Response = Reply;

    fn request(fanout: &Responses, cx: &OpCx<'_>, node: NodeId, with_value: bool) -> RequestKind {
        let request = match &fanout.query {
            Self::Key(id, key) => SnapshotRequest::Read {
                id: *id,
                key: key.clone(),
                digest_only: !with_value,
            },
            Self::Scan(query) => return query.request_for(cx, node, with_value),
            Self::List(bucket, list) => {
                let (view, mut list) = (bucket.view(), list.clone());
                list.ranges
                    .retain(|it| view.keeps(node, bucket.id, view.ring.partition(it.0)));
                SnapshotRequest::List(bucket.snapshot_id(), list)
            }
        };
        RequestKind::Snapshot(Box::new(request))
    }
}

/// Returns the nodes of `groups` that are still members, in order of preference.
pub(super) fn ranked(cx: &OpCx<'_>, groups: &Groups) -> Vec<NodeId> {
    let (topo, mut nodes) = (cx.topo, Vec::from_iter(groups.nodes()));
    nodes.retain(|&node| topo.view.iter().any(|it| it.config.member(node).is_some()));
    nodes.sort_by_key(|&it| {
        (
            topo.dead.contains(&it),
            it != topo.node(),
            cx.latency.round_trip(it),
        )
    });
    nodes
}

/// Collects responses until `decide` has a result.
pub(super) async fn gather<T>(
    request: &RequestCx,
    groups: &Groups,
    query: SnapshotQuery,
    decide: impl Fn(&Responses) -> Option<T>,
) -> Result<T, ClientError> {
    let has_digests = matches!(query, SnapshotQuery::Key(..));
    let nodes = request.with(|cx, _| ranked(cx, groups));
    // The nodes that have sent more than a digest, and those that still may.
    let (mut answered, mut open) = (
        BTreeSet::new(),
        nodes.iter().copied().collect::<BTreeSet<_>>(),
    );
    let mut fanout = request.with(|cx, own| {
        let (mut fanout, expected) = (Fanout::new(query, nodes), &mut groups.tallies());
        fanout.ask_enough(cx, &own.header.request, expected, ValueFrom::First);
        fanout
    });
    let mut due = after(request, HEDGE, &fanout.asked().collect());
    let (mut has_asked_all, mut loss) = (false, ClientError::Snapshot(SnapshotError::Gone));
    loop {
        if let Some(result) = decide(&fanout) {
            return Ok(result);
        }
        if open.is_empty() || !groups.is_met(|it| answered.contains(&it) || open.contains(&it)) {
            return Err(loss);
        }
        if request.is_late() {
            return Err(groups.timeout(|it| answered.contains(&it)));
        }
        let needs_others = fanout.has_refusals() || fanout.pending().next().is_none();
        if request.now() >= due || (needs_others && !has_asked_all) {
            if has_asked_all && open.iter().all(|&node| is_dead(request, node)) {
                let alive = answered.len().min(u8::MAX.into()) as u8;
                let required = alive.saturating_add(1);
                return Err(ClientError::Unavailable { required, alive });
            }
            let resends = has_digests || open.iter().all(|&node| fanout.has_asked(node));
            request.with(|cx, own| {
                for &node in &open {
                    if !fanout.has_asked(node) {
                        fanout.ask(cx, &own.header.request, node);
                    } else if resends {
                        fanout.send(cx, &own.header.request, node, true);
                    }
                }
            });
            (has_asked_all, due) = (true, after(request, RESEND, &open));
        }
        let Wake::Reply(from, mut reply) = request.wait(due).await else {
            continue;
        };
        if reply.kind.value_mut().is_some() && request.with(|cx, _| cx.topo.over_budget) {
            return Err(ClientError::Overloaded);
        }
        match &reply.kind {
            ReplyKind::Digest { .. } if open.contains(&from) => fanout.on_response(from, reply),
            ReplyKind::Full { .. } | ReplyKind::Scanned(_) | ReplyKind::ScannedShare(_) => {
                open.remove(&from);
                answered.insert(from);
                fanout.on_response(from, reply);
            }
            ReplyKind::Snapshot(refusal) => {
                if **refusal == SnapshotReply::NotIndexed {
                    loss = ClientError::NotOrdered;
                }
                open.remove(&from);
                fanout.on_refusal(from);
            }
            _ => {}
        }
    }
}
