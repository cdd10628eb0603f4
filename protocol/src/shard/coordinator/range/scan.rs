//! Coordinates one page of an ordered scan. It asks each node for its share, merges the sorted responses, and
//! reads the keys on which the replicas disagree as a `Get` would.
//!
//! Invariant: a page covers only keys that a read quorum of their partition has examined.

use bytes::Bytes;
use torc_ring::{Bucket, NodeId};

use self::gather::Gather;
pub(crate) use self::query::PageQuery;
pub(crate) use self::refill::refill;
use crate::io::client::{ClientReply, ScanOp};
use crate::mutant::Mutant;
use crate::shard::coordinator::context::{OpCx, ReadRecipient};
use crate::shard::coordinator::quorum::fanout::no_quorum;
use crate::shard::coordinator::range::merge::{Agreement, Interrupt, Merge};
use crate::shard::coordinator::register::RegisterOp;
use crate::shard::coordinator::register::acceptors::has_registers;
use crate::shard::coordinator::request::{Answer, Read, RequestCx};
use crate::types::quorum::{Need, Verdict};
use crate::wire::scan::ScanEntry;

mod gather;
mod query;
mod refill;

/// The maximum number of reads in flight. Registers that have expired share their messages and fsyncs.
const READS_MAX: usize = 256;

pub(crate) async fn run(request: RequestCx, mut bucket: Bucket, op: ScanOp) -> Answer {
    loop {
        match read_page(&request, &bucket, &op).await {
            Ok(page) => return Ok(page),
            Err(Interrupt::Failed(error)) => return Err(error),
            Err(Interrupt::NewRing(current)) => bucket = *current,
        }
    }
}

async fn read_page(
    request: &RequestCx,
    bucket: &Bucket,
    op: &ScanOp,
) -> Result<ClientReply, Interrupt> {
    let mut gather = request.with(|cx, own| Gather::start(cx, own, bucket, op))?;
    gather.run(request).await?;
    refill(request, &gather.fanout.query, &mut gather.pages).await?;

    let is_register = has_registers(bucket);
    // A consensus read has judged expiry already.
    let now_micros = if is_register {
        0
    } else {
        gather.fanout.query.now_micros
    };
    let (merge, scan, required) = request.with(|cx, own| {
        let judge = |key: &Bytes, reports: &[(NodeId, ScanEntry)]| {
            let key = cx.record_key(bucket.id, key.clone());
            let need = gather.quorums.of(cx.topo.partition(&key));
            let replicas = || reports.iter().filter(|it| need.nodes().contains(&it.0));
            agreed(cx, need, replicas, is_register)
        };
        let merge = Merge::new(cx, gather.pages, op, now_micros, judge);
        (merge, own.header.request.op, own.required)
    });
    let (recipient, timeout) = (ReadRecipient::Scan(scan), no_quorum(required, 0));
    let page = merge.run(request, READS_MAX, timeout, |cx, header, unread| {
        let key = cx.record_key(bucket.id, unread.key);
        if unread.needs_consensus {
            RegisterOp::read_by_consensus(cx, header.request, key, recipient).map(Read::Register)
        } else {
            cx.start_get(header, key, recipient, bucket, op.r)
        }
    });
    let (items, next) = page.await?;
    Ok(ClientReply::Scanned { items, next })
}

fn agreed<'a, I: Iterator<Item = &'a (NodeId, ScanEntry)>>(
    cx: &OpCx<'_>,
    need: &Need,
    reports: impl Fn() -> I,
    is_register: bool,
) -> Agreement {
    let Some((_, newest)) = reports().max_by_key(|(_, entry)| entry.digest) else {
        return Agreement::Absent;
    };
    let (mut votes, mut abstentions, mut record) = (need.tally(), need.tally(), None);
    for (node, entry) in reports().filter(|(_, entry)| entry.digest == newest.digest) {
        if entry.is_vote {
            votes.ack(*node);
            record = record.or_else(|| entry.record.clone());
        } else {
            abstentions.ack(*node);
        }
    }
    let is_agreed = votes.verdict() == Verdict::Met || cx.topo.has(Mutant::ScanTrustsNewest);
    let has_deleted_vote = is_register && reports().any(|(_, it)| it.is_vote && it.live.is_none());
    match newest.live {
        Some(summary) if is_agreed => Agreement::Live(summary, record),
        None if is_agreed && is_register => Agreement::DeletedRegister(newest.digest),
        None if is_agreed => Agreement::Absent,
        None if abstentions.verdict() == Verdict::Met => Agreement::NoVotes { has_deleted_vote },
        _ if !is_register && reports().all(|(_, entry)| entry.live.is_none()) => Agreement::Absent,
        _ => Agreement::Differs { has_deleted_vote },
    }
}
