//! The liveness phase: ends all faults, and checks everything that must hold afterwards.

use std::fmt::Write as _;

use torc_protocol::client::RequestId;
use torc_protocol::hlc::Hlc;
use torc_protocol::record::Record;
use torc_protocol::register::IDEMPOTENCY_WINDOW;
use torc_protocol::store::StateKey;
use torc_protocol::time::{MS, SECOND};

use torc_ring::{BucketId, Feature, NodeId, Quorum};

use crate::check::{Invariant, Violation, books, converge};
use crate::world::{BUCKET, EPOCH, Ev, Fate, Node, Stopping, World};

/// The virtual time within which all hints must be delivered, in microseconds.
const DRAIN_MAX: u64 = 120 * SECOND;
/// The virtual time within which the members must serve under one config, in microseconds.
const FORM_MAX: u64 = 120 * SECOND;
/// The checker waits for time to catch up with clocks that were at most this far ahead, in microseconds.
const LEAD_AWAITED_MAX: u64 = 30 * SECOND;
/// The interval at which operators inspect the ring, in microseconds.
const TIDY_EVERY: u64 = 3 * SECOND;
/// The maximum duration of a message or disk operation, in microseconds.
const LATENCY_MAX: u64 = 10 * SECOND;
/// The virtual time within which anti-entropy must make replicas equal, in microseconds.
const COMPARE_MAX: u64 = 240 * SECOND;
/// The virtual time within which old tombstones must be collected, in microseconds.
const COLLECT_MAX: u64 = 180 * SECOND;
/// The virtual time within which a stopping node must exit, in microseconds.
const STOP_MAX: u64 = 30 * SECOND;
/// The virtual time within which the members must settle all transactions, in microseconds.
const SETTLE_MAX: u64 = 10 * SECOND;
/// The maximum number of attempts for a read from all replicas.
const ATTEMPTS_MAX: usize = 3;

/// The replicas of a key, each with its record.
type States = Vec<(usize, Option<Record>)>;

impl World {
    pub(crate) fn finish(&mut self) {
        self.count("liveness checked");
        self.heal();
        let pauses = self
            .nodes
            .iter()
            .map(|node| node.paused_until)
            .max()
            .unwrap_or(0);
        self.pass(pauses.saturating_sub(self.now) + LATENCY_MAX + 2 * SECOND);
        self.wait_until_formed();
        self.check_settled();
        self.check_buckets();
        self.finish_upgrade();
        self.change_config();
        if self.plan.toggles_read_only() || self.plan.regions.is_some() {
            self.end_read_only(FORM_MAX);
            self.wait_until_formed();
        }
        self.drain_hints();
        if self.should_continue() {
            self.check_accounting();
            self.check_rings();
            self.check_fallback_writes();
        }
        if self.should_continue() && self.loses_no_hint() {
            self.check_hints_delivered();
        }
        self.wait_until_synced();
        self.converge_by_comparison();
        self.check_mirrors();
        // A quorum of all replicas is impossible if one is permanently lost.
        let quorum = if self.lost_members() == 0 {
            Quorum::All
        } else {
            Quorum::Quorum
        };
        self.check_indexes(quorum);
        self.read_all(quorum);
        if self.should_continue() && self.plan.has_accounts() && !self.plan.majority_lost {
            let node = self.any_serving();
            self.succeed("audited", node, |world, node| world.audit(None, node));
        }
        // Until its upgrade is finalized, a cluster cannot recover from a clock that was far ahead.
        let can_recover = self
            .agreed
            .latest()
            .is_some_and(|config| config.supports(Feature::ClockOffset));
        if can_recover || self.ahead_max < LEAD_AWAITED_MAX {
            // Floors may be ahead by the allowed drift: the simulator's margins are smaller than a node's.
            self.pass(
                self.ahead_max
                    .min(self.plan.drift_max.max(LEAD_AWAITED_MAX)),
            );
            for node in 0..self.nodes.len() {
                if self.should_continue() && self.nodes[node].serving {
                    let key = self.rng.below(self.plan.keys);
                    self.succeed("written", node, |world, node| {
                        world.write_at(node, key, quorum)
                    });
                }
            }
        }
        self.check_collections();
        self.rehearse_regions();
        self.pass(5 * SECOND);
        if self.has_siblings() {
            // Some replicas merged the last writes into a dead set that others had collected.
            self.read_all(quorum);
            self.pass(SECOND);
        }
        if self.should_continue() {
            self.check_converged();
        }
        self.check_collected();
        self.check_mirrors();
        self.check_logs_fit();
        if self.should_continue() && self.plan.faults.long_jumps > 0 && self.lost_members() == 0 {
            self.check_clock_recovery();
        }
        self.check_expiry_without_a_replica();
        self.stop_all();
    }

    /// Checks that members settle the remains of transactions, even though no client touches those keys.
    pub(crate) fn check_settled(&mut self) {
        let end = self.now + SETTLE_MAX;
        while self.should_continue()
            && (self.plan.has_transactions() || self.plan.has_collections())
            && let Some(what) = self.unsettled()
        {
            if self.now > end {
                return self.fail(Violation::new(Invariant::Settled, what));
            }
            self.pass(500 * MS);
        }
    }

    fn unsettled(&self) -> Option<String> {
        let latest = self.agreed.latest()?;
        let nodes = self.nodes.iter().enumerate();
        let mut members = nodes.filter(|(_, node)| latest.member(node.member.id).is_some());
        members.find_map(|(at, node)| {
            let store = &node.disk.visible;
            let register = store
                .records
                .iter()
                .find(|(_, record)| record.is_unsettled());
            let marker = store
                .states
                .keys()
                .find(|key| matches!(key, StateKey::Unsettled(..)));
            let left = (register.map(|(key, _)| key), marker);
            (left != (None, None))
                .then(|| format!("n{at} keeps {left:?} long after faults have ended"))
        })
    }

    /// Checks that indexes are complete, serve scans, and keep no entries of dropped partitions.
    fn check_indexes(&mut self, quorum: Quorum) {
        let end = self.now + FORM_MAX;
        while self.should_continue()
            && self.plan.scans()
            && self.plan.antientropy
            && let Some(what) = self.unswept_entry()
        {
            if self.now > end {
                return self.fail(Violation::new(Invariant::Cleaned, what));
            }
            self.pass(SECOND);
        }
        for node in 0..self.nodes.len() {
            self.check_indexed(node);
        }
        let is_ordered = self.agreed.latest().is_some_and(|it| it.is_ordered(BUCKET));
        if self.should_continue() && self.plan.scans() && is_ordered {
            let node = self.any_serving();
            self.succeed("scanned", node, |world, node| world.scan_at(node, quorum));
        }
    }

    fn read_all(&mut self, quorum: Quorum) {
        for key in 0..self.plan.keys {
            if self.should_continue() && (self.stored_anywhere(key) || self.has_siblings()) {
                let node = self.any_serving();
                self.succeed("read", node, |world, node| world.read_at(node, key, quorum));
            }
        }
    }

    /// Checks that all nodes can shut down gracefully, and checks the Merkle trees that they save.
    fn stop_all(&mut self) {
        for node in 0..self.nodes.len() {
            self.stop(node);
        }
        let end = self.now + STOP_MAX;
        let stops = |node: &Node| node.stopping != Stopping::No;
        while self.should_continue() && self.nodes.iter().any(stops) {
            if self.now > end {
                let what = "a stopping node never exits";
                self.fail(Violation::new(Invariant::Progress, what));
            }
            self.step();
        }
    }

    /// Checks that sufficiently old tombstones and expired values are removed from the disks of all replicas.
    pub(crate) fn check_collected(&mut self) {
        if self.plan.floor_interval == 0 || self.lost_members() > 0 {
            return;
        }
        let oldest = EPOCH + self.now + self.clock_offset() - self.plan.floor_margin;
        // Registers keep their idempotency keys across a rise of the offset.
        let is_held = self.has_registers() && self.clock_offset() > 0;
        let hold = u64::from(is_held) * (IDEMPOTENCY_WINDOW + 2 * self.plan.drift_max);
        let end = self.now + COLLECT_MAX + hold;
        while self.should_continue()
            && let Some((node, what)) = self.uncollected(Hlc::from_micros(oldest))
        {
            if self.now > end {
                let what = format!("n{node} still holds {what} long after faults have ended");
                self.fail(Violation::new(Invariant::Progress, what));
                return;
            }
            self.pass(SECOND);
        }
        if self.should_continue() {
            self.count("rare: everything collected");
        }
    }

    /// Returns a dead record that should have been collected.
    fn uncollected(&self, oldest: Hlc) -> Option<(usize, String)> {
        let latest = self.agreed.latest()?;
        self.nodes
            .iter()
            .enumerate()
            .filter(|(_, node)| latest.member(node.member.id).is_some())
            .find_map(|(at, node)| {
                let mut records = node.disk.visible.records.values();
                let record = records.find(|r| {
                    r.dead_at_with(self.clock_offset())
                        .is_some_and(|dead| dead <= oldest)
                })?;
                Some((at, format!("{:?} {}", record.kind(), record.version())))
            })
    }

    pub(crate) fn heal(&mut self) {
        self.note(format_args!("faults end"));
        self.faults.calm();
        self.is_healed = true;
        self.cuts.clear();
        self.wan.heal();
        self.lags.clear();
        self.ahead_max = self.ahead_max.max(self.drifted_max());
        for node in 0..self.nodes.len() {
            self.set_clock(node, 0);
            let this = &mut self.nodes[node];
            this.rate = 0;
            this.slow_until = 0;
            this.doomed = false;
            self.free_disk(node);
            self.replace_corrupt(node);
            self.schedule(0, Ev::Restart { node });
        }
    }

    /// Waits until all members serve under the newest config again.
    fn wait_until_formed(&mut self) {
        let end = self.now + FORM_MAX;
        let mut tidy_at = self.now + TIDY_EVERY;
        while self.should_continue() && !(self.is_formed() && self.is_tidy()) {
            if self.now > end {
                let what = format!(
                    "the members do not serve under one config long after faults have ended: {}",
                    self.describe_state()
                );
                self.fail(Violation::new(Invariant::Progress, what));
                return;
            }
            if self.now >= tidy_at {
                tidy_at = self.now + TIDY_EVERY;
                self.tidy_ring();
            }
            self.step();
        }
    }

    /// Describes the cluster's state, to help diagnose why it is stuck.
    pub(crate) fn describe_state(&self) -> String {
        let latest = self.agreed.latest();
        let mut text = latest.map_or_else(String::new, |config| {
            let (moves, recovering) = (config.target.is_some(), &config.recovering);
            format!(
                "config {}, moves {moves}, recovering {recovering:?}",
                config.version.0
            )
        });
        for (at, node) in self.nodes.iter().enumerate() {
            let applied = node
                .machine
                .as_ref()
                .map(|machine| machine.cluster.applied().0);
            let (serving, dormant) = (node.serving, node.dormant);
            let _ = write!(
                text,
                "; n{at} applied {applied:?}, serving {serving}, dormant {dormant}"
            );
        }
        text
    }

    /// Returns whether operators have removed all permanently lost members.
    fn is_tidy(&self) -> bool {
        self.lost_members() == 0
    }

    /// Checks that the members can still agree on a config and apply it.
    fn change_config(&mut self) {
        let version = |world: &Self| world.agreed.latest().map(|config| config.version);
        let before = version(self);
        let end = self.now + FORM_MAX;
        while self.should_continue() && version(self) == before {
            if self.now > end {
                let what = "no new config is agreed on long after faults have ended";
                self.fail(Violation::new(Invariant::Progress, what));
                return;
            }
            let node = self.any_serving();
            self.new_config(node);
            self.pass(SECOND);
        }
        self.wait_until_formed();
        if self.should_continue() && self.plan.faults.changes > 0 {
            let node = self.any_serving();
            self.last_change(node);
            self.pass(SECOND);
            self.wait_until_formed();
        }
    }

    pub(crate) fn any_serving(&mut self) -> usize {
        let serving: Vec<usize> = (0..self.nodes.len())
            .filter(|at| self.nodes[*at].serving)
            .collect();
        if serving.is_empty() {
            return 0;
        }
        self.rng.pick(&serving)
    }

    pub(crate) fn pass(&mut self, span: u64) {
        let end = self.now + span;
        while self.should_continue() && self.now < end {
            self.step();
        }
    }

    /// Returns the number of waiting hints. Hints for a removed node go to the current replicas.
    fn hints_on_disk(&self) -> usize {
        let hints = |node: &Node| node.disk.visible.hints.len();
        self.nodes.iter().map(hints).sum()
    }

    pub(crate) fn drain_hints(&mut self) {
        let end = self.now + DRAIN_MAX;
        while self.should_continue() && self.hints_on_disk() > 0 {
            if self.now > end {
                let left = self.hints_on_disk();
                let what = format!("{left} hints are not delivered long after faults have ended");
                self.fail(Violation::new(Invariant::Progress, what));
                return;
            }
            self.step();
        }
        self.pass(100 * MS);
    }

    /// Checks the accounting: hints stored = delivered + dropped + waiting, and requests = completed + lost with their
    /// nodes.
    fn check_accounting(&mut self) {
        let clients = &self.clients;
        let requests = books::requests(clients.asked, clients.reported, clients.lost);
        self.check(requests);
        for at in 0..self.nodes.len() {
            let node = &self.nodes[at];
            let reported: u64 = node
                .slots
                .iter()
                .flat_map(|slot| slot.waiting.values())
                .sum();
            let stored = node.disk.visible.hints.len() as u64;
            let has_crashed = self.plan.faults.can_crash();
            let balance = node.books.balance(stored, reported, has_crashed);
            self.check(balance.map_err(|violation| Violation {
                what: format!("n{at}: {}", violation.what),
                ..violation
            }));
            if self.nodes[at]
                .slots
                .iter()
                .any(|slot| slot.shard.open_requests() > 0)
            {
                self.fail(Violation::new(
                    Invariant::Bounded,
                    format!("n{at} holds requests that no client waits for"),
                ));
            }
        }
    }

    fn check_rings(&mut self) {
        let ring = self.agreed.latest().map(|config| config.ring_version);
        for at in 0..self.nodes.len() {
            if self.nodes[at].latest().is_none() {
                continue;
            }
            let slots = &self.nodes[at].slots;
            if slots.iter().any(|slot| Some(slot.drained) != ring) {
                let what = format!("n{at} never reported that it has drained for ring {ring:?}");
                self.fail(Violation::new(Invariant::Progress, what));
            }
        }
    }

    fn loses_no_hint(&self) -> bool {
        let faults = &self.plan.faults;
        let dropped = self
            .nodes
            .iter()
            .any(|node| node.books.dropped + node.books.refused > 0);
        // A node that leaves takes its hints with it.
        let dropped = dropped || self.counts.of("rare: left") > 0;
        !faults.can_crash()
            && faults.full + faults.full_at_close == 0
            && faults.refusals == 0
            && !dropped
    }

    /// Checks that nothing remains of deleted buckets, even if writes were in flight during the deletion.
    fn check_buckets(&mut self) {
        let Some(latest) = self.agreed.latest().cloned() else {
            return;
        };
        let is_gone = |bucket: BucketId| latest.bucket_by_id(bucket).is_none();
        let members = self.nodes.iter().enumerate();
        let mut members = members.filter(|(_, node)| latest.member(node.member.id).is_some());
        let left = members.find_map(|(at, node)| {
            let store = &node.disk.visible;
            let mut records = store.records.keys().map(|key| key.bucket);
            // If a disk refused to drop a mark, the next start drops it.
            let refuses = self.plan.faults.refusals > 0;
            let marks = store.floors().filter(|_| !refuses);
            // The inherited promises under id 0 belong to no single bucket.
            let mut marks = marks.map(|(bucket, ..)| bucket).filter(|it| it.0 > 0);
            let left = records.find(|b| is_gone(*b));
            let left = left.or_else(|| marks.find(|b| is_gone(*b)))?;
            Some(format!(
                "n{at} still holds data of {left:?}, which is deleted"
            ))
        });
        if let Some(what) = left {
            self.fail(Violation::new(Invariant::Cleaned, what));
        }
    }

    /// Checks that writes that fallback replicas counted for are on a majority of the replicas once all hints are
    /// delivered.
    fn check_fallback_writes(&mut self) {
        let all: Vec<_> = self.clients.fallback_writes().collect();
        for ((key, scope), required) in all {
            let record_key = self.record_key(key);
            let mut owners = self.owned(key);
            let is_in_scope = |(at, _): &(usize, _)| scope == Some(self.plan.region_of(*at));
            if owners.iter().any(is_in_scope) {
                owners.retain(is_in_scope);
            }
            let has = |(at, found): &&(usize, Option<Record>)| {
                found
                    .as_ref()
                    .is_some_and(|found| found.version() >= required)
                    || self.is_collected(*at, &record_key, required)
            };
            let copies = owners.iter().filter(has).count();
            if 2 * copies <= owners.len() && !owners.is_empty() {
                let of = owners.len();
                let what = format!(
                    "{copies} of {of} replicas of key {key} have {required}, which is acknowledged, when no hint is left"
                );
                self.fail(Violation::new(Invariant::Durable, what));
            }
        }
    }

    /// Checks that every replica has every acknowledged write before any read. This holds if no coordinator crashed and
    /// no hint was dropped.
    fn check_hints_delivered(&mut self) {
        for key in 0..self.plan.keys {
            let required = self.clients.acknowledged(key);
            for (owner, found) in self.owned(key) {
                let found = found.as_ref().map(Record::version);
                let record_key = self.record_key(key);
                let gone = required
                    .is_some_and(|required| self.is_collected(owner, &record_key, required));
                if found < required && !(gone && found.is_none()) {
                    let what = format!(
                        "n{owner} lacks {required:?} of key {key} after all hints were delivered"
                    );
                    self.fail(Violation::new(Invariant::Converge, what));
                }
            }
        }
    }

    /// Checks that anti-entropy makes replicas equal without reads or hints.
    pub(crate) fn converge_by_comparison(&mut self) {
        // The Merkle trees miss a second value under the same version until the next full disk scan.
        let hidden = self.plan.faults.twins > 0;
        if !self.plan.antientropy || hidden || self.lost_members() > 0 {
            return;
        }
        // Worlds with regions are large, and their slow messages have arrived by now.
        self.pass(if self.plan.regions.is_some() {
            SECOND
        } else {
            LATENCY_MAX
        });
        let end = self.now + COMPARE_MAX;
        while self.should_continue() && self.differing().is_some() {
            if self.now > end {
                if let Some((key, states)) = self.differing() {
                    let what = format!(
                        "replicas of key {key} differ long after faults have ended, despite anti-entropy: {states:?}"
                    );
                    self.fail(Violation::new(Invariant::Converge, what));
                }
                return;
            }
            self.pass(500 * MS);
        }
    }

    /// Returns a key whose replicas differ.
    fn differing(&mut self) -> Option<(u64, States)> {
        (0..self.plan.keys)
            .map(|key| (key, self.owned(key)))
            .find(|(_, states)| states.windows(2).any(|pair| pair[0].1 != pair[1].1))
    }

    /// Returns the existing replicas of a key under the newest config, each with its record.
    pub(crate) fn owned(&mut self, key: u64) -> States {
        let record_key = self.record_key(key);
        let Some(placed) = self.newest() else {
            return Vec::new();
        };
        let ids: Vec<NodeId> = placed
            .sets(&record_key)
            .iter()
            .flat_map(|set| set.nodes.iter().copied())
            .collect();
        let existing = ids.into_iter().filter_map(|id| self.index_of(id));
        existing
            .filter(|at| self.nodes[*at].fate == Fate::Stays)
            .map(|at| {
                let store = &self.nodes[at].disk.visible;
                let partition = record_key.token.partition(self.plan.bits);
                let floor = store.floor(record_key.bucket, partition);
                let stored = store.records.get(&record_key);
                let alive = |r: &&Record| r.dead_at().is_none_or(|dead_at| dead_at > floor);
                (at, stored.filter(alive).map(|it| self.as_compared(it)))
            })
            .collect()
    }

    fn stored_anywhere(&self, key: u64) -> bool {
        let key = self.record_key(key);
        self.nodes
            .iter()
            .any(|node| node.disk.visible.records.contains_key(&key))
    }

    /// Checks that a request succeeds now, at least after retries.
    pub(crate) fn succeed(
        &mut self,
        what: &str,
        node: usize,
        ask: impl Fn(&mut Self, usize) -> RequestId,
    ) {
        let successes = |world: &Self| {
            [
                "op: read ok",
                "op: write ok",
                "op: register ok",
                "op: scan ok",
                "op: transaction ok",
            ]
            .iter()
            .map(|name| world.counts.of(name))
            .sum::<u64>()
        };
        for _ in 0..ATTEMPTS_MAX {
            let before = successes(self);
            let id = ask(self, node);
            let end = self.now + 6 * SECOND + self.plan.wan_allowance();
            while self.should_continue() && self.clients.is_waiting(id) && self.now < end {
                self.step();
            }
            if !self.should_continue() || successes(self) > before {
                return;
            }
            // A node that has just found its clock set distrusts it for ten seconds.
            self.pass(5 * SECOND);
        }
        if !self.should_continue() {
            return;
        }
        let what = format!("a key cannot be {what} through n{node} long after faults have ended");
        self.fail(Violation::new(Invariant::Progress, what));
    }

    fn check_converged(&mut self) {
        if self.plan.repair == torc_ring::ReadRepair::Off || self.lost_members() > 0 {
            return;
        }
        for key in 0..self.plan.keys {
            let states = self.owned(key);
            let agree = converge::owners(key, &states);
            self.check(agree);
        }
    }
}
