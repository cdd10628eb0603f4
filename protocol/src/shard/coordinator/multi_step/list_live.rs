//! Lists a page of a partition, and reads each key that it names. A stored register may never have been chosen,
//! and whether a sibling set has a live value shows only after a merge.

use torc_ring::{ConflictMode, Quorum};

use super::{Answer, Steps, found};
use crate::io::client::{ClientOp, ClientReply, ListedKey};

/// Concurrent reads for one page.
const READS_IN_FLIGHT: usize = 8;

pub(super) async fn run(
    steps: &mut Steps,
    mode: ConflictMode,
    list: ClientOp,
    r: Option<Quorum>,
) -> Answer {
    let (listed, next) = match steps.run(list).await? {
        ClientReply::Listed { keys, next } if mode != ConflictMode::Lww => (keys, next),
        reply => return Ok(reply),
    };
    let has_siblings = mode == ConflictMode::Siblings;
    let reads = listed.iter().map(|it| ClientOp::Get {
        key: it.key.clone(),
        r: r.filter(|_| has_siblings),
    });
    let mut live = vec![None; listed.len()];
    let done = steps.run_each(READS_IN_FLIGHT, reads.collect(), |index, reply| {
        let (record, now_micros) = found(reply)?;
        // A register's value stays visible until a Paxos round has deleted it.
        let time = if has_siblings { now_micros } else { 0 };
        let summary = record.and_then(|record| record.summary(time));
        live[index] = summary.map(|it| ListedKey::new(listed[index].key.clone(), it));
        Ok(())
    });
    done.await?;
    let keys = live.into_iter().flatten().collect();
    Ok(ClientReply::Listed { keys, next })
}
