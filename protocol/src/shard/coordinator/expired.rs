//! Deletes what has expired in registers that no client uses. Every Paxos round deletes an expired value and expired
//! receipts, so a read by consensus is all that it takes.

use bytes::Bytes;

use crate::shard::coordinator::Coordinator;
use crate::shard::coordinator::context::{OpCx, ReadRecipient};
use crate::shard::coordinator::op::Op;
use crate::shard::coordinator::register::RegisterOp;
use crate::shard::effects::RequestHeader;
use crate::types::time::SECOND;
use crate::wire::message::{OpId, RecordKey};

/// Timeout of a deletion, in microseconds. A later scan finds the registers that remain.
const TIMEOUT: u64 = 2 * SECOND;

impl Coordinator {
    /// Has a register's expired value and receipts deleted. Ends with [`crate::shard::effects::Notice::RegisterExpired`].
    pub(crate) fn delete_expired(&mut self, cx: &mut OpCx<'_>, op: OpId, key: RecordKey) {
        let request = RequestHeader {
            op,
            ring: cx.topo.ring_version(),
            deadline: cx.now.mono.plus(TIMEOUT),
            trace: Bytes::new(),
        };
        match RegisterOp::read_by_consensus(cx, request, key, ReadRecipient::Gc) {
            Ok(read) => self.insert(cx, op, Op::Register(read)),
            Err(error) => self.on_read_outcome(cx, op, ReadRecipient::Gc, Err(error)),
        }
    }
}
