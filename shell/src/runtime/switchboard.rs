//! Routes incoming peer messages to the shards and the cluster state machine.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use tokio::sync::mpsc;
use torc_protocol::message::{PeerBody, PeerMessage};
use torc_ring::NodeId;

use crate::metrics::{Direction, Metrics};
use crate::runtime::shard_task::ShardSenders;
use crate::transport::{Inbound, TransportMetrics};

/// The partition and shard counts needed to find a message's shard.
#[derive(Debug)]
pub(crate) struct Routing {
    bits: AtomicU8,
    shards: usize,
}

/// No config yet.
const NO_BITS: u8 = u8::MAX;

impl Routing {
    pub(crate) fn new(shards: usize) -> Self {
        Self {
            bits: AtomicU8::new(NO_BITS),
            shards,
        }
    }

    pub(crate) fn set_partition_bits(&self, bits: u8) {
        self.bits.store(bits, Ordering::Release);
    }

    /// Returns the shards that a message is for; `None` if it is for the cluster state machine.
    fn shards(&self, message: &PeerMessage) -> Option<Range<usize>> {
        let number = match &message.body {
            PeerBody::Cluster(_) => return None,
            PeerBody::Reply(reply) => reply.op.shard().into(),
            PeerBody::Sync(message) => message.partition.0,
            PeerBody::Floor(message) => message.partition.0,
            PeerBody::Request(_) | PeerBody::Relay(_) => {
                let request = message.body.request()?;
                let bits = match self.bits.load(Ordering::Acquire) {
                    NO_BITS => 0,
                    bits => bits,
                };
                return Some(request.shards(bits, self.shards));
            }
        };
        let shard = usize::from(number) & (self.shards - 1);
        Some(shard..shard + 1)
    }
}

/// Routes incoming peer messages to the shards and the cluster state machine.
pub(crate) struct Switchboard {
    pub(crate) routing: Arc<Routing>,
    pub(crate) shards: Vec<ShardSenders>,
    pub(crate) cluster: mpsc::Sender<(NodeId, PeerMessage)>,
    pub(crate) gossip: crate::transport::gossip::Inbox,
    pub(crate) metrics: Arc<Metrics>,
}

impl Inbound for Switchboard {
    fn on_messages(&self, from: NodeId, messages: Vec<PeerMessage>) {
        if self.shards.len() == 1
            && messages
                .iter()
                .all(|m| !matches!(m.body, PeerBody::Cluster(_)))
        {
            self.deliver(0, from, messages);
            return;
        }
        let mut slots: Vec<Vec<PeerMessage>> = (0..self.shards.len()).map(|_| Vec::new()).collect();
        for message in messages {
            match self.routing.shards(&message) {
                Some(shards) => {
                    for slot in &mut slots[shards.start + 1..shards.end] {
                        slot.push(message.clone());
                    }
                    slots[shards.start].push(message);
                }
                None => {
                    if self.cluster.try_send((from, message)).is_err() {
                        self.metrics.on_shed_count("cluster_queue", 1);
                    }
                }
            }
        }
        for (shard, batch) in slots.into_iter().enumerate() {
            if !batch.is_empty() {
                self.deliver(shard, from, batch);
            }
        }
    }

    fn on_gossip(&self, from: std::net::SocketAddr, bytes: Bytes) {
        self.gossip.deliver(from, bytes);
    }

    fn on_link(&self, _peer: NodeId, _up: bool) {}
}

impl Switchboard {
    /// Drops the batch if the queue is full; the senders' deadlines and hints cover the loss.
    fn deliver(&self, shard: usize, from: NodeId, batch: Vec<PeerMessage>) {
        let count = batch.len() as u64;
        if !self.shards[shard].peers.try_send(from, batch) {
            self.metrics.on_shed_count("shard_peers", count);
        }
    }
}

impl TransportMetrics for Metrics {
    fn sent(&self, peer: Option<NodeId>, bytes: u64) {
        self.on_peer_bytes(peer, Direction::Sent, bytes);
    }

    fn received(&self, peer: Option<NodeId>, bytes: u64) {
        self.on_peer_bytes(peer, Direction::Received, bytes);
    }

    fn refused(&self, reason: &'static str) {
        self.on_peer_refused(reason);
    }

    fn shed(&self, reason: &'static str, messages: u64) {
        self.on_shed_count(reason, messages);
    }

    fn lost(&self, _peer: NodeId, messages: u64) {
        self.on_shed_count("peer_link_lost", messages);
    }
}
