//! Deletes a key of a `siblings` bucket for a client without a context.
//!
//! Invariant: only the values that the read returned are deleted, so a concurrent write survives.

use bytes::Bytes;
use torc_ring::Quorum;

use super::{Procedure, Steps};
use crate::io::client::{ClientOp, ClientReply};

#[derive(Debug)]
pub(super) struct DeleteSiblings {
    /// The delete, until the read has supplied its context.
    delete: Option<ClientOp>,
}

impl DeleteSiblings {
    pub(super) fn start(
        steps: &mut Steps<'_, '_>,
        key: Bytes,
        w: Option<Quorum>,
        sloppy: Option<bool>,
        fsync: bool,
    ) -> Self {
        steps.run(
            0,
            ClientOp::Get {
                key: key.clone(),
                r: w,
            },
        );
        Self {
            delete: Some(ClientOp::Put {
                key,
                value: None,
                w,
                sloppy,
                fsync,
                context: None,
            }),
        }
    }
}

impl Procedure for DeleteSiblings {
    fn on_step(&mut self, steps: &mut Steps<'_, '_>, _: usize, reply: ClientReply) {
        match (self.delete.take(), reply) {
            (Some(delete), ClientReply::Found { record, .. }) => {
                let seen = record.map(|set| set.sibling_context()).unwrap_or_default();
                steps.run(0, delete.replacing(seen));
            }
            (Some(_), other) => steps.fail(&other),
            (None, reply) => steps.answer(reply),
        }
    }
}
