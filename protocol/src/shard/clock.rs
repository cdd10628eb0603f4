//! Decides whether the node's clock is usable, and keeps the HLC's durable bound ahead of it.

use bytes::Bytes;

use crate::io::store::{CommitId, StateKey, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::{Cx, Owner};
use crate::types::hlc::{Pace, SLOW_AHEAD_MAX};
use crate::types::time::{JumpGuard, Mono, Now, SECOND};

/// How long a start waits for the physical clock to pass the bound of the earlier life, in microseconds.
const CLOCK_WAIT: u64 = 3 * SECOND;

const _: () = assert!(SLOW_AHEAD_MAX < CLOCK_WAIT && Pace::WRITES.ahead < CLOCK_WAIT);

#[derive(Debug)]
pub(crate) struct ClockGuard {
    /// The cluster machine's verdict on this node's clock.
    trusted: bool,
    jump: JumpGuard,
    /// The wall clock has not just jumped.
    steady: bool,
    bound_commit: Option<CommitId>,
    started: Mono,
}

impl ClockGuard {
    pub(crate) fn new(now: Now, drift_max: u64) -> Self {
        Self {
            trusted: true,
            jump: JumpGuard::new(now, drift_max),
            steady: true,
            bound_commit: None,
            started: now.mono,
        }
    }

    pub(crate) fn observe(&mut self, now: Now) {
        self.steady = self.jump.look(now);
    }

    pub(crate) fn set_trusted(&mut self, trusted: bool) {
        self.trusted = trusted;
    }

    pub(crate) fn is_fit(&self) -> bool {
        self.trusted && self.steady
    }

    pub(crate) fn housekeeping(&mut self, cx: &mut Cx<'_>) {
        if cx.now.mono.since(self.started) > CLOCK_WAIT {
            cx.fx.clock.stop_waiting();
        }
        self.renew_bound(cx);
    }

    /// Asks for the clock's next durable bound when it is time. Not while the clock is off: a bound far in
    /// the future would outlive the clock's repair, and the node could mint nothing that others accept.
    pub(crate) fn renew_bound(&mut self, cx: &mut Cx<'_>) {
        if !self.is_fit() {
            return;
        }
        if let Some(bound) = cx.fx.clock.renewal(cx.now.wall) {
            let key = StateKey::HlcBound(cx.topo.settings.index);
            let value = Bytes::copy_from_slice(&bound.0.to_be_bytes());
            if cx.topo.has(Mutant::BoundNotPersisted) {
                cx.fx.clock.on_bound_durable(cx.now.wall);
                return;
            }
            self.bound_commit = Some(cx.fx.commit(
                Owner::Clock,
                Write::StatePut { key, value },
                Sync::Fsync,
            ));
        }
    }

    /// Takes the outcome of the bound's commit.
    pub(crate) fn on_committed(&mut self, cx: &mut Cx<'_>, id: CommitId, ok: bool) {
        if self.bound_commit != Some(id) {
            return;
        }
        self.bound_commit = None;
        if ok {
            cx.fx.clock.on_bound_durable(cx.now.wall);
        } else {
            cx.fx.clock.on_bound_failed();
        }
    }
}
