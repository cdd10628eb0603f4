//! The checker's own requests.

use bytes::Bytes;
use torc_protocol::client::{ClientOp, RequestId, Value};
use torc_protocol::register::{Action, Expiry, Update};
use torc_ring::Quorum;

use super::{OpKind, Written};
use crate::world::World;

/// Makes a value large enough for its space to be freed when it expires.
pub(super) fn large_content_type() -> Bytes {
    Bytes::from_static(&[b't'; 70])
}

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

    /// Writes a value whose space can be freed to all replicas.
    pub(crate) fn write_large_expiring_at(
        &mut self,
        node: usize,
        key: u64,
        ttl_ms: u64,
    ) -> RequestId {
        if self.has_siblings() {
            return self.write_sibling(None, node, key, Some(Quorum::All), false, Some(ttl_ms));
        }
        if self.has_registers() {
            let mut update = self.draw_update(key, Action::Put);
            (update.condition, update.idempotency_key) = Default::default();
            (update.expiry, update.content_type) = (Expiry::After(ttl_ms), large_content_type());
            return self.call_register(None, node, key, Some(update));
        }
        self.clients.padding = 100;
        let id = self.write_expiring_at(node, key, Quorum::All, Some(ttl_ms));
        self.clients.padding = 0;
        id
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
            return self.write_sibling(None, node, key, Some(quorum), false, None);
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
