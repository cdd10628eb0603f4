//! Clocks that are far off for long, and the recovery from that within a fixed time.

use torc_protocol::client::{ClientReply, RequestId};
use torc_protocol::time::{MS, SECOND};
use torc_ring::Quorum;

use super::{Ev, Mend, World};
use crate::check::{Invariant, Violation};

const HOUR: i64 = 3_600 * SECOND.cast_signed();
const YEAR: i64 = 365 * 24 * HOUR;
/// Writes succeed this long after the clocks are corrected, whatever the size of the jump.
const RECOVERY: u64 = 15 * SECOND;
const JUMP_LASTS_MAX: u64 = 40 * SECOND;
/// Shorter than the jumps, and longer than the rest of a run.
const TTL_MS: u64 = 1_800_000;

impl World {
    pub(crate) fn clock_offset(&self) -> u64 {
        self.agreed
            .latest()
            .map_or(0, |config| config.extensions.clock.offset())
    }

    /// Sets one clock, or most of them, amid the other faults.
    pub(crate) fn long_jump(&mut self, node: usize) {
        let size = self.rng.pick(&[HOUR, 1_000 * HOUR, -HOUR]);
        let others = self.rng.pick(&[0, 700, 1_000]);
        let span = self.rng.below(JUMP_LASTS_MAX - SECOND);
        self.ahead_max = self.ahead_max.max(size.unsigned_abs());
        for at in 0..self.nodes.len() {
            if at == node || self.rng.chance(others) {
                self.set_clock(at, size);
                let late = self.rng.below(SECOND);
                self.schedule(span + late, Ev::Mend(Mend::Clock(at)));
            }
        }
    }

    fn set_clock(&mut self, node: usize, offset: i64) {
        self.note(format_args!("n{node} clock is now off by {offset}"));
        self.nodes[node].offset = offset;
    }

    /// Sets one clock or all of them wrong in a healthy cluster, writes, and corrects them.
    pub(crate) fn check_clock_recovery(&mut self) {
        self.pass(JUMP_LASTS_MAX + self.plan.drift_max);
        let members: Vec<usize> = (0..self.nodes.len())
            .filter(|&at| self.nodes[at].serving)
            .collect();
        let first = self.any_serving();
        let is_minority = members.len() > 2 && self.rng.chance(300);
        let wrong = if is_minority {
            vec![first]
        } else {
            members.clone()
        };
        let size = self.rng.pick(&[HOUR, 3 * YEAR, -HOUR]);
        let (early, late, offset) = (self.plan.keys, self.plan.keys + 1, self.clock_offset());
        self.must_write(first, early);

        self.set_clocks(&wrong, size);
        let span = self.rng.pick(&[3, 15, 30]) * SECOND;
        self.pass(span);
        let write = self.write_at(first, late, Quorum::All);
        self.await_reply(write);
        if is_minority {
            self.must_find(first, early);
        }

        self.set_clocks(&wrong, 0);
        self.pass(RECOVERY);
        for &node in &members {
            self.must_write(node, late);
        }
        if self.clock_offset() > offset {
            self.count("clock offset raised");
            self.require(
                !is_minority,
                Invariant::Mint,
                "one wrong clock has reached a durable bound",
            );
        }
        self.pass(self.plan.floor_margin + 2 * self.plan.floor_interval);
        self.check_collected();
        self.must_find(first, late);
        // Otherwise it has expired by the majority's clocks.
        if is_minority || size < 0 {
            self.must_find(first, early);
        }
        self.count("clock recovery checked");
    }

    /// Some of the nodes restart with the new time.
    fn set_clocks(&mut self, nodes: &[usize], offset: i64) {
        for &node in nodes {
            self.set_clock(node, offset);
            if self.plan.fsync && self.rng.chance(400) {
                self.crash(node);
                self.schedule(MS, Ev::Restart { node });
            }
        }
    }

    fn await_reply(&mut self, id: RequestId) -> Option<ClientReply> {
        while self.goes_on() && self.clients.is_waiting(id) {
            self.step();
        }
        self.clients.last_reply.take()
    }

    fn must_write(&mut self, node: usize, key: u64) {
        let write = self.write_expiring_at(node, key, Quorum::All, Some(TTL_MS));
        let reply = self.await_reply(write);
        let wins = matches!(
            reply,
            Some(
                ClientReply::Stored {
                    superseded: false,
                    ..
                } | ClientReply::Updated(_)
            )
        );
        self.require(
            wins,
            Invariant::Progress,
            &format!("with correct clocks, a write through n{node} gets {reply:?}"),
        );
        self.pass(MS);
    }

    fn must_find(&mut self, node: usize, key: u64) {
        let read = self.read_at(node, key, Quorum::All);
        let reply = self.await_reply(read);
        let is_visible = matches!(&reply, Some(ClientReply::Found { record: Some(record), now_micros }) if record.is_visible(*now_micros));
        self.require(
            is_visible,
            Invariant::Readable,
            &format!("unexpired key {key} reads as {reply:?} through n{node}"),
        );
    }

    fn require(&mut self, holds: bool, invariant: Invariant, otherwise: &str) {
        if !holds && self.goes_on() {
            self.fail(Violation::new(invariant, otherwise));
        }
    }
}
