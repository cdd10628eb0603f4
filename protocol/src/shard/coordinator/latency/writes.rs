//! Measures how long each replica takes to store a `siblings` write, so that a slow one is not chosen to mint.
//!
//! Every replica gets every write, so one that is avoided is still measured, and is chosen again once it has recovered.
//! One write per replica is timed at once, as TCP does for round trips (RFC 6298). Its age counts until it is
//! acknowledged, which reveals a disk that hangs.

use std::collections::BTreeMap;

use torc_ring::NodeId;

use super::PEERS_MAX;
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::message::{OpId, Reply, ReplyKind};

/// A replica is slow if it takes this many times as long as the fastest, plus [`SLOW_MARGIN`].
const SLOW_FACTOR: u64 = 2;
/// In microseconds. A smaller difference is not worth forwarding a write.
const SLOW_MARGIN: u64 = 2 * MS;
/// A write without a reply counts as having taken this many microseconds, and gives way to the next.
const SAMPLE_TIMEOUT: u64 = 2 * SECOND;

/// The write latencies of all replicas, this node included.
#[derive(Clone, Debug, Default)]
pub(crate) struct WriteLatencies(BTreeMap<NodeId, Replica>);

#[derive(Clone, Copy, Debug, Default)]
struct Replica {
    /// Exponentially weighted mean in microseconds.
    mean: Option<u64>,
    /// The write that is being timed, and when it was sent.
    timed: Option<(OpId, Mono)>,
}

impl Replica {
    fn observe(&mut self, micros: u64) {
        let micros = micros.min(SAMPLE_TIMEOUT);
        self.mean = Some(self.mean.map_or(micros, |mean| (3 * mean + micros) / 4));
    }

    /// Returns the mean, or the age of the timed write if that is higher.
    fn latency(&self, now: Mono) -> u64 {
        let age = self.timed.map_or(0, |(_, sent)| now.since(sent));
        self.mean.unwrap_or(0).max(age)
    }
}

impl WriteLatencies {
    /// Starts timing a write, unless an earlier one to `node` is still being timed.
    pub(crate) fn on_sent(&mut self, node: NodeId, op: OpId, now: Mono) {
        if self.0.len() >= PEERS_MAX {
            self.0.clear();
        }
        let replica = self.0.entry(node).or_default();
        match replica.timed {
            Some((_, sent)) if now.since(sent) < SAMPLE_TIMEOUT => return,
            Some(_) => replica.observe(SAMPLE_TIMEOUT),
            None => {}
        }
        replica.timed = Some((op, now));
    }

    /// Takes any reply, also one whose operation has ended.
    pub(crate) fn on_reply(&mut self, from: NodeId, reply: &Reply, now: Mono) {
        if let Some(replica) = self.0.get_mut(&from)
            && let Some((_, sent)) = replica.timed.take_if(|(op, _)| *op == reply.op)
            && !matches!(reply.kind, ReplyKind::Refused(_))
        {
            replica.observe(now.since(sent));
        }
    }

    /// Returns the latency of `node` in microseconds, if it is slow compared with the fastest of `others`.
    pub(crate) fn slow_latency(
        &self,
        node: NodeId,
        others: impl Iterator<Item = NodeId>,
        now: Mono,
    ) -> Option<u64> {
        let latency = self.0.get(&node)?.latency(now);
        let measured = others.filter_map(|other| self.0.get(&other).filter(|it| it.mean.is_some()));
        let fastest = measured.map(|it| it.latency(now)).min()?;
        (latency > SLOW_FACTOR * fastest + SLOW_MARGIN).then_some(latency)
    }
}
