//! Reads one page of a snapshot, in byte order or in token order.
//!
//! A sufficient set of nodes lists its live keys. A key on which they agree needs no further request, and the others
//! are read singly. Invariant: a page shows each key as [`key::read`] does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use torc_ring::{NodeId, Token};

use super::key;
use super::quorums::{BucketSnapshot, Groups, partitions};
use super::readers::{Responses, SnapshotQuery, gather, ranked};
use crate::io::client::{ClientError, ClientReply, ListedKey, ScanItem, ScanOp};
use crate::io::snapshot::Part;
use crate::shard::coordinator::procedure::Procedure;
use crate::shard::coordinator::range::merge::{Agreement, Interrupt, Merge, Page};
use crate::shard::coordinator::range::scan::{PageQuery, refill};
use crate::shard::coordinator::range_quorums::PartitionCounts;
use crate::shard::coordinator::request::{Answer, Class, Read, Request, RequestCx};
use crate::types::key_range::KeyRange;
use crate::wire::Blob;
use crate::wire::message::Cursor;
use crate::wire::scan::{ScanEntry, ScanPage};
use crate::wire::snapshot::{TokenRequest, tokens_of};

/// The maximum number of single reads in flight.
const READS_MAX: usize = 16;
/// A page ends after this many bytes of values, whatever its limits are.
const VALUE_BYTES_MAX: usize = 4 << 20;
const TOKEN_BYTES: usize = size_of::<Token>();

pub(super) async fn scan(request: &RequestCx, bucket: &BucketSnapshot, mut op: ScanOp) -> Answer {
    if !bucket.view().config.is_ordered(bucket.id) {
        return Err(ClientError::NotOrdered);
    }
    if op.values {
        op.bytes = Some(op.bytes.unwrap_or(usize::MAX).min(VALUE_BYTES_MAX));
    }
    let (id, view) = (bucket.snapshot_id(), bucket.view());
    let groups = match view.ring.partition_of_prefix(bucket.id, &op.range.prefix) {
        Some(partition) => bucket.groups([partition]),
        None => bucket.groups(partitions(view)),
    };
    let query = request.with(|cx, _| {
        let mut query = PageQuery::new(cx, Arc::clone(view), bucket.id, op.clone(), Some(id));
        let quorums = groups.tallies();
        if quorums.len() > 1 {
            let counts = PartitionCounts::new(view, bucket.settings());
            query.divide(counts, &ranked(cx, &groups), &quorums);
        }
        query
    });
    let mut pages = gather_pages(request, &groups, SnapshotQuery::Scan(query.clone())).await?;
    refill(request, &query, &mut pages)
        .await
        .map_err(|why| failure(&why))?;
    let (items, next) = merge(request, bucket, &groups, pages, &op, 0).await?;
    Ok(ClientReply::Scanned { items, next })
}

pub(super) async fn list(
    request: &RequestCx,
    bucket: &BucketSnapshot,
    part: &Part,
    after: Option<Cursor>,
    prefix: Bytes,
    limit: usize,
) -> Answer {
    let (ring, bits) = (&bucket.view().ring, bucket.view().config.partition_bits);
    let ranges: Vec<_> = match part {
        Part::Partition(it) => vec![(it.first_token(bits), it.last_token(bits))],
        Part::Slots(slots) => slots.iter().copied().map(tokens_of).collect(),
    };
    let touched: BTreeSet<_> = ranges.iter().map(|it| ring.partition(it.0)).collect();
    let query = TokenRequest {
        bucket: bucket.id,
        ranges,
        after,
        prefix: Blob(prefix),
        limit: limit.clamp(1, u32::MAX as usize) as u32,
    };
    let groups = bucket.groups(touched);
    let query = SnapshotQuery::List(bucket.clone(), query);
    let mut pages = gather_pages(request, &groups, query).await?;

    // Token order is the byte order of places. A scan continues at the last place with a zero byte appended.
    for (_, page) in &mut pages {
        for ScanEntry { key: Blob(key), .. } in &mut page.entries {
            *key = token_place(ring.token(bucket.id, key), key);
        }
        if let Some(Blob(last)) = &mut page.next {
            *last = [&last[..], &[0]].concat().into();
        }
    }
    let op = ScanOp {
        range: KeyRange::prefixed(Bytes::new()),
        limit,
        bytes: None,
        values: false,
        r: None,
    };
    let (items, next) = merge(request, bucket, &groups, pages, &op, TOKEN_BYTES).await?;
    let keys = items.into_iter().filter_map(|item| match item {
        ScanItem::Key(place, summary, _) => {
            Some(ListedKey::new(place.slice(TOKEN_BYTES..), summary))
        }
        ScanItem::Folder(_) => None,
    });
    let cursor = |position: Bytes| {
        let (token, key) = position.strip_suffix(&[0])?.split_first_chunk()?;
        Some(Cursor {
            token: Token(u64::from_be_bytes(*token)),
            key: Blob(position.slice_ref(key)),
        })
    };
    Ok(ClientReply::Listed {
        keys: keys.collect(),
        next: next.and_then(cursor),
    })
}

/// Returns a key's place in token order.
pub(super) fn token_place(token: Token, key: &[u8]) -> Bytes {
    [&token.0.to_be_bytes(), key].concat().into()
}

async fn gather_pages(
    request: &RequestCx,
    groups: &Groups,
    query: SnapshotQuery,
) -> Result<Vec<(NodeId, ScanPage)>, ClientError> {
    let pages = |responses: &Responses| {
        let all = responses.responses();
        let pages = all.filter_map(|(node, reply)| Some((node, reply.kind.clone().into_page()?)));
        let is_met = groups.is_met(|node| responses.response(node).is_some());
        is_met.then(|| pages.collect())
    };
    gather(request, groups, query, pages).await
}

/// Merges pages whose entries have their key from this offset on.
async fn merge(
    request: &RequestCx,
    bucket: &BucketSnapshot,
    groups: &Groups,
    pages: Vec<(NodeId, ScanPage)>,
    op: &ScanOp,
    key_offset: usize,
) -> Result<Page, ClientError> {
    let (ring, mut known) = (&bucket.view().ring, BTreeMap::new());
    let judge = |place: &Bytes, reports: &[(NodeId, ScanEntry)]| {
        let partition = ring.partition(ring.token(bucket.id, &place[key_offset..]));
        let groups = known.entry(partition);
        let groups = groups.or_insert_with(|| bucket.groups([partition]));
        let agreed = reports.iter().map(|(_, entry)| entry).find(|entry| {
            let same = || reports.iter().filter(|it| it.1.digest == entry.digest);
            entry.is_vote && groups.is_met(|node| same().any(|it| it.0 == node))
        });
        match agreed.map(|entry| (entry.live, entry.digest)) {
            Some((None, _)) => Agreement::Absent,
            Some((Some(summary), digest)) => {
                let mut same = reports.iter().filter(|it| it.1.digest == digest);
                Agreement::Live(summary, same.find_map(|it| it.1.record.clone()))
            }
            None => Agreement::Differs {
                has_deleted_vote: false,
            },
        }
    };
    let (parent, merge) = request.with(|cx, own| {
        let merge = Merge::new(cx, pages, op, bucket.snapshot_id().micros, judge);
        (own.header.request.op, merge)
    });
    let timeout = groups.timeout(|_| false);
    let page = merge.run(request, READS_MAX, timeout, |cx, header, unread| {
        let (read, key) = (header.request.op, unread.key.slice(key_offset..));
        let state = Request::new(header, Class::SnapshotKey { parent, read });
        let body = |request| key::read(request, bucket.clone(), key);
        Ok(Read::Procedure(Procedure::new(cx, state, body)))
    });
    page.await.map_err(|why| failure(&why))
}

fn failure(interrupt: &Interrupt) -> ClientError {
    match *interrupt {
        Interrupt::Failed(error) => error,
        Interrupt::NewRing(_) => unreachable!("a snapshot keeps its ring"),
    }
}
