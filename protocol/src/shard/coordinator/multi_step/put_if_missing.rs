//! Writes a key of an `lww` bucket unless it has a value, as a restore does.
//!
//! Invariant: the write replaces no value. A value that the read does not find was written by a request that is
//! still in flight or comes later, and the write's version is lower than any such request's.

use bytes::Bytes;
use torc_ring::Quorum;

use super::{Procedure, Steps};
use crate::conflict::register::Outcome;
use crate::io::client::{ClientOp, ClientReply, Value};
use crate::types::hlc::Hlc;
use crate::types::record::{Parts, Record};
use crate::types::version::Version;

#[derive(Debug)]
pub(super) struct PutIfMissing {
    key: Bytes,
    /// The value, until the read has ended.
    value: Option<Value>,
    w: Option<Quorum>,
    expiry: Option<u64>,
    /// A timestamp below those of all writes in flight, which no replica has closed yet.
    backdated: Hlc,
}

impl PutIfMissing {
    pub(super) fn start(
        steps: &mut Steps<'_, '_>,
        key: Bytes,
        value: Value,
        w: Option<Quorum>,
        bucket_ttl_ms: Option<u64>,
    ) -> Self {
        let r = Some(w.filter(|w| w.is_regional()).unwrap_or(Quorum::Quorum));
        steps.run(
            0,
            ClientOp::Get {
                key: key.clone(),
                r,
            },
        );
        let (now, topo) = (steps.cx.now.wall, steps.cx.topo);
        Self {
            key,
            expiry: value.expiry(topo.physical.0, bucket_ttl_ms),
            value: Some(value),
            w,
            backdated: Hlc::from_micros(now.0.saturating_sub(topo.settings.floor_margin / 3 * 2)),
        }
    }
}

impl Procedure for PutIfMissing {
    fn on_step(&mut self, steps: &mut Steps<'_, '_>, _: usize, reply: ClientReply) {
        let (value, found, now_micros) = match (self.value.take(), reply) {
            (Some(value), ClientReply::Found { record, now_micros }) => (value, record, now_micros),
            (Some(_), other) => return steps.fail(&other),
            (None, reply) => return steps.answer(reply),
        };
        if let Some(live) = found.as_ref().filter(|it| it.is_visible(now_micros)) {
            let outcome = Outcome::ConditionFailed(Some(live.digest()));
            return steps.answer(ClientReply::Updated(outcome));
        }
        let deleted = found.map_or(0, |it| it.version().hlc.0);
        let version = Version {
            hlc: self.backdated.max(Hlc(deleted.saturating_add(1))),
            node: steps.cx.topo.node(),
        };
        let record = Record::value(Parts {
            version,
            expiry: self.expiry,
            content_type: &value.content_type,
            value: &value.bytes,
        });
        let (key, w) = (self.key.clone(), self.w);
        steps.run(0, ClientOp::Store { key, record, w });
    }
}
