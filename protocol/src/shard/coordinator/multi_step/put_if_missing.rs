//! Writes a key of an `lww` bucket unless it has a value, as a restore does.
//!
//! Invariant: the write replaces no value. A value that the read does not find was written by a request that is
//! still in flight or comes later, and the write's version is lower than any such request's.

use bytes::Bytes;
use torc_ring::Quorum;

use super::{Answer, Steps};
use crate::conflict::register::Outcome;
use crate::io::client::{ClientOp, ClientReply, Value};
use crate::types::hlc::Hlc;
use crate::types::record::{Parts, Record};
use crate::types::version::Version;

pub(super) async fn run(
    steps: &mut Steps,
    key: Bytes,
    value: Value,
    w: Option<Quorum>,
    bucket_ttl_ms: Option<u64>,
) -> Answer {
    let (node, backdated, expiry) = steps.request.with(|cx, _| {
        // A timestamp below those of all writes in flight, which no replica has closed yet.
        let margin = cx.topo.settings.floor_margin / 3 * 2;
        let backdated = Hlc::from_micros(cx.now.wall.0.saturating_sub(margin));
        let expiry = value.expiry(cx.topo.physical.0, bucket_ttl_ms);
        (cx.topo.node(), backdated, expiry)
    });
    let r = Some(w.filter(|w| w.is_regional()).unwrap_or(Quorum::Quorum));
    let (found, now_micros) = steps.get(&key, r).await?;
    if let Some(live) = found.as_ref().filter(|it| it.is_visible(now_micros)) {
        let outcome = Outcome::ConditionFailed(Some(live.digest()));
        return Ok(ClientReply::Updated(outcome));
    }
    let deleted = found.map_or(0, |it| it.version().hlc.0);
    let hlc = backdated.max(Hlc(deleted.saturating_add(1)));
    let record = Record::value(Parts {
        version: Version { hlc, node },
        expiry,
        content_type: &value.content_type,
        value: &value.bytes,
    });
    steps.run(ClientOp::Store { key, record, w }).await
}
