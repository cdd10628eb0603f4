//! The responses about this replica's journals.

use torc_ring::BucketId;

use super::super::follow::{records, summarize};
use super::super::{Requester, SessionCx};
use super::busy;
use crate::io::store::Sync;
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::types::time::MS;
use crate::wire::journal::{Entry, Head, Page, PageRequest, Position};
use crate::wire::sync::SyncAnswer;

/// The pause until a head may be known, in microseconds.
const HEAD_PENDING_FOR: u64 = 50 * MS;

/// Returns the heads of these buckets' journals. Begins the journal of a partition whose records are older than journals.
pub(super) fn heads(
    cx: &mut SessionCx<'_, '_>,
    asker: &Requester,
    buckets: &[BucketId],
) -> SyncAnswer {
    let (mut heads, mut gaps) = (Vec::new(), Vec::new());
    for &bucket in buckets {
        let tree = (bucket, asker.partition);
        let position = cx.local.known.journals.head(tree);
        let occupancy = &cx.local.floors.occupancy;
        if position.is_some() || occupancy.is_vacant(tree) {
            heads.push(Head {
                position,
                cursor: cx.local.known.progress.stored_cursor(tree, asker.node),
                floor: cx.local.floors.floor(tree),
                whole: cx.is_whole(tree),
            });
        } else if occupancy.is_occupied(tree)
            && cx.may_store()
            && !cx.local.known.journals.is_writing(tree)
        {
            gaps.push(cx.local.known.journals.append(tree, Entry::Gap));
        }
    }
    if !gaps.is_empty() {
        cx.local.commit(Owner::Journal, gaps, Sync::Policy);
    }
    if heads.len() < buckets.len() {
        return busy(HEAD_PENDING_FOR);
    }
    SyncAnswer::Heads(heads)
}

/// Returns the response to a request, from the entries that begin at its cursor.
pub(super) fn page(
    cx: &LocalCx<'_>,
    request: &PageRequest,
    entries: &[(Position, Entry)],
) -> SyncAnswer {
    let is_cursor = |it: Position| it == request.after || cx.topo.has(Mutant::CursorUnchecked);
    let is_gap = |it: &(_, Entry)| it.1 == Entry::Gap && !cx.topo.has(Mutant::GapIgnored);
    let later = match entries {
        [(first, _), later @ ..] if is_cursor(*first) && !later.iter().any(is_gap) => later,
        _ => return SyncAnswer::Journal(None),
    };
    let reached = later.last().map_or(request.after, |it| it.0);
    if request.fingerprints.is_empty() {
        let (newest, fingerprints) = summarize(cx, later);
        return SyncAnswer::Journal(Some(Page {
            fingerprints,
            newest,
            reached,
        }));
    }
    let wanted = records(later).filter(|&(at, digest)| {
        let fingerprint = cx.fingerprint(at.token, &at.key.0, &digest);
        request.fingerprints.binary_search(&fingerprint).is_ok()
    });
    SyncAnswer::Names {
        entries: wanted.map(|(at, digest)| (at.clone(), digest)).collect(),
        reached,
    }
}
