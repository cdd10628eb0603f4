//! Combines the shards' reports on background work: the limits in force, what is left, and for how long.
//!
//! Invariant: a figure is `None` until every shard has reported its part.

use std::collections::BTreeMap;

use torc_client::api::{Backlog, RateLimit, TransferEstimate};
use torc_protocol::shard_io::Background;
use torc_ring::rates::{Rate, Rates};
use torc_ring::{NodeId, RingVersion};

use super::RuntimeHandle;
use super::trend::Trend;
use crate::status::Estimates;

/// About this many partitions of a shard are compared at once, in its own sessions and those of its peers.
const PARTITIONS_RUNNING: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct BackgroundWork {
    shards: BTreeMap<usize, Background>,
    /// Each shard's estimate of the bytes that it has yet to copy under a joint ring version.
    to_copy: BTreeMap<usize, (RingVersion, Option<u64>)>,
    /// The bytes that anti-entropy has stored since the start.
    fetched: u64,
    partitions: Option<Trend>,
    /// For the live targets that have hints.
    hints: BTreeMap<NodeId, Trend>,
    transfer: Option<(RingVersion, Trend)>,
}

impl BackgroundWork {
    fn sum(&self, count: usize, part: impl Fn(&Background) -> u64) -> Option<u64> {
        (self.shards.len() == count).then(|| self.shards.values().map(part).sum())
    }

    fn transfer(&self, count: usize, ring: RingVersion, bytes: u64) -> TransferEstimate {
        let part = |shard| self.to_copy.get(&shard).filter(|it| it.0 == ring)?.1;
        let trend = self
            .transfer
            .as_ref()
            .filter(|it| it.0 == ring)
            .map(|it| &it.1);
        let mut transfer = TransferEstimate::default();
        (transfer.bytes, transfer.bytes_left) = (bytes, (0..count).map(part).sum());
        transfer.seconds_left = transfer.bytes_left.and_then(|it| Trend::seconds(trend, it));
        transfer
    }
}

impl RuntimeHandle {
    pub(super) fn on_fetched(&self, bytes: u64) {
        self.published().background.lock().fetched += bytes;
    }

    pub(super) fn set_bytes_to_copy(&self, shard: usize, ring: RingVersion, bytes: Option<u64>) {
        self.published()
            .background
            .lock()
            .to_copy
            .insert(shard, (ring, bytes));
    }

    /// Records a shard's report. That of the first shard also samples the progress.
    pub(super) fn set_background(&self, shard: usize, report: Background) {
        self.published()
            .background
            .lock()
            .shards
            .insert(shard, report);
        if shard != 0 {
            return;
        }
        let (now, state, moving) = (self.mono(), self.state(), self.moving());
        let work = &mut *self.published().background.lock();
        let left = work.sum(self.settings().shards, |it| it.partitions_left);
        let running = PARTITIONS_RUNNING * self.settings().shards as u64;
        work.partitions =
            left.map(|left| Trend::after(work.partitions, now, left, work.fetched, running));
        let before = std::mem::take(&mut work.hints);
        for &(target, _, bytes) in &state.hints {
            if bytes > 0 && !state.dead.contains(&target) {
                let trend = Trend::after(before.get(&target).copied(), now, bytes, 0, 1);
                work.hints.insert(target, trend);
            }
        }
        // The estimate of the size varies, so the speed is measured by what has arrived.
        work.transfer = moving.map(|(ring, received)| {
            let before = work.transfer.filter(|it| it.0 == ring).map(|it| it.1);
            (ring, Trend::after(before, now, u64::MAX - received, 0, 1))
        });
    }

    /// Returns the joint ring version of the running change, and the bytes received for it.
    fn moving(&self) -> Option<(RingVersion, u64)> {
        let view = self.view().filter(|it| it.config.target.is_some())?;
        let ring = view.config.ring_version;
        Some((ring, self.progress(ring).bytes))
    }

    pub(crate) fn estimates(&self) -> Estimates {
        let (count, hints, moving) = (self.settings().shards, self.state().hints, self.moving());
        let cluster = self
            .view()
            .map(|it| it.config.extensions.rates)
            .unwrap_or_default();
        let work = self.published().background.lock();
        let mut compare = Backlog::default();
        compare.pairs = work.sum(count, |it| it.pairs_left);
        let left = work.sum(count, |it| it.partitions_left);
        compare.bytes = left.and_then(|it| Trend::bytes(work.partitions.as_ref(), it));
        compare.seconds = left.and_then(|it| Trend::seconds(work.partitions.as_ref(), it));
        let hints = hints.into_iter().filter(|&(_, waiting, _)| waiting > 0);
        let seconds = |(target, _, bytes)| (target, Trend::seconds(work.hints.get(&target), bytes));
        let limits = Rate::ALL.into_iter().enumerate().map(|(at, rate)| {
            limit(
                rate,
                &cluster,
                &self.settings().rates,
                work.sum(count, |it| it.rates[at]),
            )
        });
        Estimates {
            compare,
            hint_seconds: hints.map(seconds).collect(),
            transfer: moving.map(|(ring, bytes)| work.transfer(count, ring, bytes)),
            limits: limits.collect(),
        }
    }
}

fn limit(rate: Rate, cluster: &Rates, own: &Rates, current: Option<u64>) -> RateLimit {
    let (source, maximum) = match (cluster.of(rate), own.of(rate)) {
        (Some(set), _) => ("cluster", set),
        (None, Some(set)) => ("node", set),
        (None, None) => (
            "default",
            rate.default_limit() * u64::from(rate.raise_max()),
        ),
    };
    let mut limit = RateLimit::default();
    (limit.setting, limit.source) = (rate.name().to_owned(), source.to_owned());
    // The shards round their parts up, and report a change a second late.
    (limit.maximum, limit.current) = (maximum, current.map(|it| it.min(maximum)));
    limit
}
