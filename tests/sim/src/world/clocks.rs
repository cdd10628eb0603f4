//! Large and lasting clock errors, and the recovery from them within a fixed time.

use torc_protocol::client::{ClientError, ClientReply, RequestId};
use torc_protocol::cluster_io::ClusterInput;
use torc_protocol::hlc::Hlc;
use torc_protocol::register::{Action, Update};
use torc_protocol::time::{MS, SECOND};
use torc_ring::Quorum;

use super::{EPOCH, Ev, FaultEnd, World};
use crate::check::{Invariant, Violation};

const HOUR: i64 = 3_600 * SECOND.cast_signed();
const YEAR: i64 = 365 * 24 * HOUR;
/// Writes succeed this long after the clocks are corrected, whatever the size of the jump.
const RECOVERY: u64 = 15 * SECOND;
const JUMP_LASTS_MAX: u64 = 40 * SECOND;
/// A TTL that is shorter than the jumps, and longer than the rest of a run.
const TTL_MS: u64 = 1_800_000;
/// A node that distrusts its clock may estimate the time from its durable bound, which quick restarts push ahead.
const ESTIMATE_ERROR: u64 = 10 * SECOND;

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
                self.schedule(span + late, Ev::EndFault(FaultEnd::Clock(at)));
            }
        }
    }

    pub(crate) fn set_clock(&mut self, node: usize, offset: i64) {
        self.note(format_args!("n{node} clock is now off by {offset}"));
        self.read_clocks();
        self.credible.will_set(node, self.now);
        self.nodes[node].offset = offset;
    }

    fn read_clocks(&mut self) {
        for node in 0..self.nodes.len() {
            let lead = self.clock(node).wall.0.wrapping_sub(EPOCH + self.now);
            self.credible.observe(node, lead.cast_signed(), self.now);
        }
    }

    /// Records that a cluster machine has run, and may have compared its clock with the voters' clocks.
    pub(super) fn note_clocks_compared(&mut self, node: usize) {
        let faults = &self.plan.faults;
        if faults.jumps + faults.long_jumps + faults.drift_ppm == 0 {
            return;
        }
        let Some(config) = self.nodes[node].latest() else {
            return;
        };
        let voters: Vec<_> = config.voters().map(|it| self.index_of(it.id)).collect();
        self.read_clocks();
        self.credible.compare(&voters);
        self.note_expiries();
    }

    /// Returns the latest time by which something may expire now.
    pub(crate) fn credible_time(&mut self) -> u64 {
        self.read_clocks();
        EPOCH + self.now + self.credible.lead()
    }

    /// Returns the latest time by which something may have expired so far.
    pub(crate) fn expiry_time_max(&mut self) -> u64 {
        self.credible_time();
        let error = u64::from(self.plan.faults.jumps > 0) * ESTIMATE_ERROR;
        EPOCH + self.now + self.credible.lead_max() + error
    }

    pub(crate) fn may_time_have_jumped(&mut self) -> bool {
        self.read_clocks();
        self.credible.may_have_jumped()
    }

    /// Checks the time by which a read judges expiry.
    pub(crate) fn check_expiry_time(&mut self, node: usize, time: u64) {
        let early = time.saturating_sub(self.expiry_time_max());
        if early > 0 {
            let what = format!("n{node} expires keys {early} us before any credible clock does");
            self.fail(Violation::new(Invariant::Readable, what));
        }
    }

    /// Runs the clock faults that need a healthy cluster.
    pub(crate) fn check_clock_recovery(&mut self) {
        self.pass(JUMP_LASTS_MAX + self.plan.drift_max);
        let members: Vec<usize> = (0..self.nodes.len())
            .filter(|&at| self.nodes[at].serving)
            .collect();
        if members.len() > 2 {
            self.check_cut_off_minority(&members);
        }
        self.check_correction(&members);
        if self.has_registers() {
            self.check_retry_across_offset();
        }
    }

    /// Cuts a minority off and sets its clocks ahead. They stay wrong after the partition has healed.
    fn check_cut_off_minority(&mut self, members: &[usize]) {
        let (wrong, right) = members.split_at((members.len() - 1) / 2);
        let (live, written) = (self.plan.keys + 2, self.plan.keys + 3);
        self.must_write(right[0], live);
        let offset = self.clock_offset();
        for &node in wrong {
            // Some keep a link to one node of the majority, and so know the clocks of a majority.
            let linked = usize::from(wrong.len() > 1 && self.rng.chance(200));
            let others = right[linked..].iter();
            self.cuts
                .extend(others.flat_map(|&it| [(node, it), (it, node)]));
        }
        let size = self.rng.pick(&[HOUR, 3 * YEAR]);
        let restarts = self.plan.fsync && self.rng.chance(500);
        for &node in wrong {
            self.set_clock(node, size);
            if restarts {
                self.restart(node);
            }
        }
        self.pass(RECOVERY);
        let mut has_minted = false;
        for &node in wrong {
            let read = self.read_at(node, live, Quorum::One);
            let reply = self.await_reply(read);
            if !matches!(reply, Some(ClientReply::Failed(_))) {
                self.require_visible(node, live, reply.as_ref());
            }
            let write = self.write_at(node, written, Quorum::One);
            has_minted |= !matches!(
                self.await_reply(write),
                Some(ClientReply::Failed(
                    ClientError::ClockDrift | ClientError::NotReady
                ))
            );
        }

        self.cuts.clear();
        self.pass(RECOVERY);
        self.check_no_version_is_ahead(right, written);
        self.set_clocks(wrong, 0);
        self.pass(RECOVERY);
        self.must_find(right[0], live);
        self.must_write(right[0], written);
        // After a restart, wrong clocks cannot be told from a long downtime.
        self.require(
            (restarts && has_minted) || self.clock_offset() == offset,
            Invariant::Mint,
            "the clocks of a minority have raised the offset",
        );
        self.count("cut-off minority checked");
    }

    /// Checks that no stored version of a key is so far ahead that a new write would lose to it.
    fn check_no_version_is_ahead(&mut self, nodes: &[usize], key: u64) {
        let (key, ordering) = (self.record_key(key), EPOCH + self.now + self.clock_offset());
        let stored = nodes
            .iter()
            .filter_map(|&at| self.nodes[at].disk.visible.records.get(&key));
        let newest = stored.map(|record| record.version().hlc.micros()).max();
        self.require(
            newest < Some(ordering + self.plan.drift_max),
            Invariant::Progress,
            "a stored version stays far ahead of the ordering time",
        );
    }

    /// Raises the offset, as versions from the future in another bucket would, between an update and its retry.
    fn check_retry_across_offset(&mut self) {
        let (node, key, offset) = (self.any_serving(), self.plan.keys + 4, self.clock_offset());
        let update = Update {
            idempotency_key: Some(1),
            ..Update::new(Action::Increment(1))
        };
        let call = self.call_register(None, node, key, Some(update));
        let first = self.await_reply(call);
        let ahead = EPOCH + self.now + offset + HOUR.cast_unsigned();
        self.cluster_input(node, ClusterInput::IssuedAhead(Hlc::from_micros(ahead)));
        self.pass(RECOVERY);
        self.require(
            matches!(first, Some(ClientReply::Updated(_))) && self.clock_offset() > offset,
            Invariant::Progress,
            &format!("an increment gets {first:?}, or the offset is not raised"),
        );
        let call = self.retry_register(node, key);
        let retry = self.await_reply(call);
        self.require(
            retry == first,
            Invariant::Order,
            &format!("an increment gets {first:?}, and its retry {retry:?}"),
        );
    }

    /// Sets one clock or all of them wrong, writes, and corrects them.
    fn check_correction(&mut self, members: &[usize]) {
        let first = self.any_serving();
        let is_minority = members.len() > 2 && self.rng.chance(300);
        let wrong = if is_minority {
            vec![first]
        } else {
            members.to_vec()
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
        for &node in members {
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

    /// Sets the clocks of these nodes, and restarts some of them with the new time.
    fn set_clocks(&mut self, nodes: &[usize], offset: i64) {
        for &node in nodes {
            self.set_clock(node, offset);
            if self.plan.fsync && self.rng.chance(400) {
                self.restart(node);
            }
        }
    }

    pub(crate) fn restart(&mut self, node: usize) {
        self.crash(node);
        self.schedule(MS, Ev::Restart { node });
    }

    pub(crate) fn await_reply(&mut self, id: RequestId) -> Option<ClientReply> {
        while self.should_continue() && self.clients.is_waiting(id) {
            self.step();
        }
        self.clients.last_reply.take()
    }

    fn must_write(&mut self, node: usize, key: u64) {
        let started = self.now;
        let write = self.write_expiring_at(node, key, Quorum::All, Some(TTL_MS));
        let mut reply = self.await_reply(write);
        // The floor can overtake a slow write, because the simulator's margin is shorter than a node allows.
        if self.plan.floor_interval > 0
            && self.now - started > self.plan.floor_margin + self.plan.floor_interval
            && matches!(reply, Some(ClientReply::Failed(ClientError::Quorum { .. })))
        {
            let write = self.write_expiring_at(node, key, Quorum::All, Some(TTL_MS));
            reply = self.await_reply(write);
        }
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
        self.require_visible(node, key, reply.as_ref());
    }

    fn require_visible(&mut self, node: usize, key: u64, reply: Option<&ClientReply>) {
        let is_visible = matches!(reply, Some(ClientReply::Found { record: Some(record), now_micros }) if record.is_visible(*now_micros));
        self.require(
            is_visible,
            Invariant::Readable,
            &format!("unexpired key {key} reads as {reply:?} through n{node}"),
        );
    }

    pub(crate) fn require(&mut self, holds: bool, invariant: Invariant, otherwise: &str) {
        if !holds && self.should_continue() {
            self.fail(Violation::new(invariant, otherwise));
        }
    }
}
