//! Tells the acceptors of a register that its deletion is chosen, so that their scans can pass over it.
//!
//! The message may be lost. A scan that still meets the register sends it again.

use bytes::Bytes;
use torc_ring::Feature;

use crate::shard::coordinator::context::OpCx;
use crate::shard::effects::RequestHeader;
use crate::types::time::SECOND;
use crate::types::version::Digest;
use crate::wire::message::{RecordKey, RequestKind};
use crate::wire::register::AcceptorRequest;

/// The time after which an acceptor drops the message, in microseconds.
const TIMEOUT: u64 = 2 * SECOND;

impl OpCx<'_> {
    /// Announces the digest of a chosen tombstone, or of a chosen register that holds one.
    pub(crate) fn announce_deletion(&mut self, key: &RecordKey, deletion: Digest) {
        let is_needed = self.topo.view.as_ref().is_some_and(|view| {
            view.config.supports(Feature::ChosenDeletions) && view.config.is_ordered(key.bucket)
        });
        if !is_needed {
            return;
        }
        let header = RequestHeader {
            op: self.fx.new_op(),
            ring: self.topo.ring_version(),
            deadline: self.now.mono.plus(TIMEOUT),
            trace: Bytes::new(),
        };
        for &node in self.acceptors(key).nodes() {
            if !self.topo.dead.contains(&node) {
                let (key, request) = (key.clone(), AcceptorRequest::Deleted(deletion));
                let kind = RequestKind::Acceptor { key, request };
                self.fx.request(self.now, node, &header, kind);
            }
        }
    }
}
