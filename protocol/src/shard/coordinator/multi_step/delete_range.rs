//! Deletes the keys of one page of an ordered scan. It scans for at most half of the client's time, and then deletes
//! in batches. No further batch starts in the last quarter.
//!
//! Invariant: every scanned key before the returned position has an acknowledged delete.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_ring::{ConflictMode, Quorum};

use super::{Answer, Steps};
use crate::io::client::{ClientError, ClientOp, ClientReply, MultiStepOp, ScanItem, ScanOp};

/// The number of concurrent deletes.
const BATCH: usize = 64;

pub(super) async fn run(
    steps: &mut Steps,
    mode: ConflictMode,
    mut scan: ScanOp,
    w: Option<Quorum>,
) -> Answer {
    let began = steps.request.now();
    let time = steps.request.deadline().since(began);
    let scan_deadline = began.plus(time / 2);
    let (mut keys, mut next) = (Vec::new(), None);
    loop {
        let op = ClientOp::Scan(Box::new(scan.clone()));
        let items;
        (items, next) = match steps.run_until(scan_deadline, op).await {
            Ok(ClientReply::Scanned { items, next }) => (items, next),
            // Only the first scan fails the request. A later failure ends the page early.
            other if next.is_none() => return other.and(Err(ClientError::Mode)),
            _ => break,
        };
        let weight: usize = items.iter().map(ScanItem::weight).sum();
        scan.limit = scan.limit.saturating_sub(items.len());
        scan.bytes = scan.bytes.map(|bytes| bytes.saturating_sub(weight));
        keys.extend(items.iter().map(|item| item.key().clone()));
        let is_full = scan.limit == 0 || scan.bytes == Some(0);
        match &next {
            Some(at) if !is_full && steps.request.now() < scan_deadline => scan.range.advance(at),
            _ => break,
        }
    }
    let mut count = 0;
    for batch in keys.chunks(BATCH) {
        if count > 0 && steps.request.now() >= began.plus(time / 4 * 3) {
            next = Some(batch[0].clone());
            break;
        }
        let deletes = batch.iter().map(|key| delete(mode, key.clone(), w));
        let mut failures = BTreeMap::new();
        let done = steps.run_each(BATCH, deletes.collect(), |index, reply| {
            failures.extend(reply.err().map(|error| (index, error)));
            Ok(())
        });
        done.await?;
        count += (batch.len() - failures.len()) as u64;
        if let Some((&index, &first)) = failures.first_key_value() {
            if count == 0 {
                let ambiguous = failures.into_values().find(|it| it.may_have_applied());
                return Err(ambiguous.unwrap_or(first));
            }
            next = Some(batch[index].clone());
            break;
        }
    }
    Ok(ClientReply::Deleted { count, next })
}

fn delete(mode: ConflictMode, key: Bytes, w: Option<Quorum>) -> ClientOp {
    let (sloppy, fsync) = (None, false);
    if mode == ConflictMode::Siblings {
        MultiStepOp::DeleteSiblings {
            key,
            w,
            sloppy,
            fsync,
        }
        .into()
    } else {
        ClientOp::Put {
            key,
            value: None,
            w,
            sloppy,
            fsync,
            context: None,
        }
    }
}
