//! Chooses the shard that runs the programs on busy keys. This is only routing: any shard may run any program.
//!
//! A key is busy once a hold on it has had to wait. Busy keys that are used together get the same *label*, which is the
//! lowest of their tokens. Their *home* is the shard that proposes for that token.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_ring::{BucketId, NodeId, Token};

use crate::shard::coordinator::context::OpCx;
use crate::types::time::{Mono, SECOND};
use crate::wire::delegation::Delegation;
use crate::wire::message::{OpId, ReplyKind};

/// How long a key counts as busy after the last sign of it, in microseconds.
const BUSY_FOR: u64 = 2 * SECOND;
const BUSY_KEYS_MAX: usize = 4_096;

/// The label of each busy key, and when it stops being busy.
#[derive(Debug, Default)]
pub(crate) struct BusyKeys(BTreeMap<Token, (Token, Mono)>);

impl BusyKeys {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Marks a key as busy, lowers its label to at most `label`, and returns its label.
    pub(crate) fn mark(&mut self, key: Token, label: Token, now: Mono) -> Token {
        let known = self.0.get(&key).map(|&(known, _)| known);
        let label = label.min(known.unwrap_or(key));
        if known.is_some() || self.0.len() < BUSY_KEYS_MAX {
            self.0.insert(key, (label, now.plus(BUSY_FOR)));
        }
        label
    }

    /// Marks those of the keys again that are busy.
    pub(super) fn renew(&mut self, keys: &[Token], label: Token, now: Mono) {
        for &key in keys {
            if self.0.contains_key(&key) {
                self.mark(key, label, now);
            }
        }
    }

    /// Gives the busy ones among the keys their lowest label, and returns it.
    pub(crate) fn unite(&mut self, keys: &[Token]) -> Option<Token> {
        let busy = keys.iter().filter_map(|key| self.0.get(key));
        let lowest = busy.map(|&(label, _)| label).min()?;
        for key in keys {
            if let Some((label, _)) = self.0.get_mut(key) {
                *label = lowest;
            }
        }
        Some(lowest)
    }

    /// Stops routing by a label whose home does not respond.
    pub(super) fn remove_label(&mut self, label: Token) {
        self.0.retain(|_, (own, _)| *own != label);
    }

    pub(super) fn expire(&mut self, now: Mono) {
        self.0.retain(|_, (_, until)| *until > now);
    }
}

impl OpCx<'_> {
    pub(crate) fn tokens<'a>(
        &self,
        bucket: BucketId,
        keys: impl Iterator<Item = &'a Bytes>,
    ) -> Vec<Token> {
        let token = |key: &Bytes| Some(self.topo.view.as_ref()?.ring.token(bucket, key));
        keys.filter_map(token).collect()
    }

    /// Returns the node of a token's home, unless that is this shard. Keys with replicas in other regions have no home:
    /// their commits can take longer than an origin waits.
    pub(crate) fn other_home(&self, bucket: BucketId, token: Token) -> Option<NodeId> {
        let own = self.topo.node();
        let partition = token.partition(self.topo.partition_bits());
        let is_usable = |&node: &NodeId| {
            !self.topo.dead.contains(&node) && (node == own || !self.latency.is_silent(node))
        };
        let acceptors = self.acceptors_of(bucket, partition);
        if acceptors
            .nodes()
            .iter()
            .any(|&node| self.topo.is_remote(node))
        {
            return None;
        }
        let home = acceptors.nodes().iter().copied().find(is_usable);
        home.filter(|&node| node != own || !self.topo.is_in_shard(partition))
    }

    /// Sends a message to an operation of an origin or a home.
    pub(crate) fn tell(&mut self, (node, op): (NodeId, OpId), message: Delegation) {
        let kind = ReplyKind::Delegation(Box::new(message));
        self.fx.respond(node, op, self.topo.ring_version(), kind);
    }
}
