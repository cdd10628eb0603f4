//! The checker's own requests.

use bytes::Bytes;
use torc_protocol::client::{ClientOp, RequestId, Value};
use torc_protocol::register::{Action, Expiry, Update};
use torc_ring::Quorum;

use super::{OpKind, Written};
use crate::world::World;

impl World {
    /// Sends a read on behalf of the checker.
    pub(crate) fn read_at(&mut self, node: usize, key: u64, quorum: Quorum) -> RequestId {
        if self.has_registers() {
            return self.call_register(None, node, key, None);
        }
        let op = ClientOp::Get {
            key: self.record_key(key).key,
            r: Some(quorum),
        };
        self.ask(
            None,
            node,
            op,
            OpKind::Read {
                key,
                r: Some(quorum),
            },
        )
    }

    /// Sends a write on behalf of the checker.
    pub(crate) fn write_at(&mut self, node: usize, key: u64, quorum: Quorum) -> RequestId {
        self.write_expiring_at(node, key, quorum, None)
    }

    /// Sends a write with a TTL on behalf of the checker. Sibling writes ignore the TTL.
    pub(crate) fn write_expiring_at(
        &mut self,
        node: usize,
        key: u64,
        quorum: Quorum,
        ttl_ms: Option<u64>,
    ) -> RequestId {
        if self.has_siblings() {
            return self.write_sibling(None, node, key, Some(quorum), false);
        }
        if self.has_registers() {
            let update = Update {
                expiry: ttl_ms.map_or(Expiry::Default, Expiry::After),
                ..Update::new(Action::Increment(1))
            };
            return self.call_register(None, node, key, Some(update));
        }
        let write = self.clients.next;
        let value = Value {
            bytes: self.clients.value_of(write),
            content_type: Bytes::new(),
            expires_ms: None,
            ttl_ms,
        };
        self.clients.writes.insert(write, key);
        let written = Written {
            write,
            key,
            w: Some(quorum),
            sloppy: Some(false),
            fsync: false,
            context: None,
            queued: false,
        };
        let op = written.op(self.record_key(key).key, Some(value));
        self.ask(None, node, op, OpKind::Write(written))
    }
}
