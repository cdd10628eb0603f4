//! Extends the responses of the nodes that hold more than their share of a page: by chance, because keys are colocated,
//! or because every node has a key in each folder. Otherwise the page would end early, and the next one would repeat
//! most of the other responses.
//!
//! Invariant: a node's page reports all its keys up to its position. A failed refill therefore only shortens the page.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use torc_ring::NodeId;

use super::query::PageQuery;
use crate::io::client::ScanOp;
use crate::mutant::Mutant;
use crate::shard::coordinator::range::merge::Interrupt;
use crate::shard::coordinator::request::{RequestCx, Wake};
use crate::types::time::MS;
use crate::wire::Blob;
use crate::wire::scan::ScanPage;

/// The maximum number of nodes in each round. In a bucket with colocated keys the first few nodes may fill the whole page.
const ROUNDS: &[usize] = &[usize::MAX];
const COLOCATED_ROUNDS: &[usize] = &[3, 6, 18, usize::MAX];
/// A round waits this many microseconds longer than the request has taken so far.
const EXTRA_WAIT: u64 = 100 * MS;

pub(crate) async fn refill(
    request: &RequestCx,
    query: &PageQuery,
    pages: &mut [(NodeId, ScanPage)],
) -> Result<(), Interrupt> {
    if query.counts.is_none() {
        return Ok(());
    }
    let filled = pages
        .iter()
        .filter(|(node, page)| query.is_filled_by(*node, page));
    // Other pages have reached a limit of the store, which bounds the memory and the time of a request.
    let mut extensible: BTreeSet<NodeId> = filled.map(|(node, _)| *node).collect();
    let is_colocated = query.view.config.layout(query.bucket).colocate > 0;
    for &nodes_max in if is_colocated {
        COLOCATED_ROUNDS
    } else {
        ROUNDS
    } {
        let position = |(node, page): &(NodeId, ScanPage)| Some((*node, page.next.clone()?.0));
        let mut behind: Vec<_> = pages.iter().filter_map(position).collect();
        behind.sort_by(|a, b| query.op.range.order(&a.1, &b.1));
        let Some((_, reached)) = behind.first().filter(|it| extensible.contains(&it.0)) else {
            break;
        };
        let (rest, end) = remainder(&query.op, pages, reached);
        behind.retain(|(node, position)| {
            let is_short = |end: &Bytes| rest.range.order(position, end).is_lt();
            extensible.contains(node) && end.as_ref().is_none_or(is_short)
        });
        behind.truncate(nodes_max);
        if behind.is_empty() {
            break;
        }
        extensible.retain(|node| behind.iter().all(|it| it.0 != *node));
        let mut responses = ask(request, query, &rest, behind).await?;
        for (node, page) in &mut *pages {
            if let Some(more) = responses.remove(node) {
                if request.has(Mutant::RefillReplacesPage) {
                    page.entries.clear();
                }
                page.entries.extend(more.entries);
                page.next = more.next.or_else(|| end.clone().map(Blob));
            }
        }
    }
    Ok(())
}

/// Returns the scan of what the page lacks after `reached`, and the position at which the known keys fill it, if they do.
fn remainder(
    op: &ScanOp,
    pages: &[(NodeId, ScanPage)],
    reached: &Bytes,
) -> (ScanOp, Option<Bytes>) {
    let (range, mut rest) = (&op.range, op.clone());
    rest.range.advance(reached);
    let entries = pages.iter().flat_map(|(_, page)| &page.entries);
    let mut items: Vec<_> = entries.filter(|it| it.live.is_some()).collect();
    items.sort_by(|a, b| range.order(&a.key.0, &b.key.0));
    items.dedup_by(|a, b| {
        a.key == b.key
            || range
                .folder(&a.key.0)
                .is_some_and(|it| b.key.0.starts_with(&it))
    });
    let (mut limit, mut bytes) = (op.limit, op.bytes);
    for entry in items {
        let key = &entry.key.0;
        let weight = entry.weight(range);
        limit = limit.saturating_sub(1);
        bytes = bytes.map(|it| it.saturating_sub(weight));
        if !rest.range.contains(key) {
            (rest.limit, rest.bytes) = (limit, bytes);
        }
        if (limit == 0 || bytes == Some(0))
            && let Some(end) = range.position_after(key)
        {
            rest.range.truncate(&end);
            return (rest, Some(end));
        }
    }
    (rest, None)
}

/// Asks each node for all of `rest` from its position on. Returns the pages that arrive in time.
async fn ask(
    request: &RequestCx,
    first: &PageQuery,
    rest: &ScanOp,
    mut pending: Vec<(NodeId, Bytes)>,
) -> Result<BTreeMap<NodeId, ScanPage>, Interrupt> {
    let due = request.with(|cx, own| {
        // A duplicate of an earlier response must not count as its continuation.
        own.header.disarm(cx);
        own.header.renew_id(cx);
        let (mut query, header) = (first.clone(), &own.header.request);
        for (node, position) in &pending {
            (query.op, query.counts) = (rest.clone(), None);
            query.op.range.advance(position);
            let kind = query.request_for(cx, *node, query.is_sender(*node));
            cx.fx.request(cx.now, *node, header, kind);
        }
        let now = cx.now.mono;
        let wait = EXTRA_WAIT + now.since(own.header.caller.started);
        now.plus(wait.min(header.deadline.since(now) / 2))
    });
    let mut pages = BTreeMap::new();
    while !pending.is_empty() {
        match request.wait(due).await {
            Wake::Reply(from, reply) => {
                pending.retain(|it| it.0 != from);
                pages.extend(reply.kind.into_page().map(|page| (from, page)));
            }
            Wake::NewRing(bucket) => return Err(Interrupt::NewRing(bucket)),
            Wake::Timer => break,
            _ => {}
        }
    }
    Ok(pages)
}
