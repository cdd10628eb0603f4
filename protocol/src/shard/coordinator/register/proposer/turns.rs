//! Lets the rounds of large registers take turns.
//!
//! A round sends the whole register to and from each acceptor, however small its requests are. Too many such rounds at
//! once are all slow, so their messages are repeated and rivals take over, and then none ends.

use std::collections::{BTreeMap, VecDeque};

use torc_ring::BucketId;

use crate::types::time::{Mono, SECOND};
use crate::wire::message::OpId;

/// The rounds of each bucket that has large ones.
#[derive(Debug, Default)]
pub(super) struct Turns(BTreeMap<BucketId, Line>);

#[derive(Debug, Default)]
struct Line {
    /// The size of the rounds that run.
    bytes: usize,
    /// Their requests count as queued, which bounds their number.
    waiting: VecDeque<OpId>,
    /// When a round last succeeded, or the line formed.
    moved_at: Mono,
}

impl Turns {
    pub(super) fn wait(&mut self, bucket: BucketId, proposal: OpId, now: Mono) {
        let new = || Line {
            moved_at: now,
            ..Line::default()
        };
        self.0
            .entry(bucket)
            .or_insert_with(new)
            .waiting
            .push_back(proposal);
    }

    /// Returns whether the bucket's rounds succeed. If they do not, another proposer may.
    pub(super) fn is_moving(&self, bucket: BucketId, now: Mono) -> bool {
        self.0
            .get(&bucket)
            .is_some_and(|line| now.since(line.moved_at) < SECOND)
    }

    /// Returns the next proposal, if the bucket's rounds are smaller than `bytes_max` together.
    pub(super) fn next(&mut self, bucket: BucketId, bytes_max: usize) -> Option<OpId> {
        let line = self.0.get_mut(&bucket).filter(|it| it.bytes < bytes_max)?;
        let next = line.waiting.pop_front();
        if next.is_none() && line.bytes == 0 {
            self.0.remove(&bucket);
        }
        next
    }

    pub(super) fn begin(&mut self, bucket: BucketId, bytes: usize) {
        self.0.entry(bucket).or_default().bytes += bytes;
    }

    pub(super) fn end(&mut self, bucket: BucketId, bytes: usize, succeeded_at: Option<Mono>) {
        let line = self.0.entry(bucket).or_default();
        line.bytes -= bytes;
        line.moved_at = succeeded_at.unwrap_or(line.moved_at);
    }
}
