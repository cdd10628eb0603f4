//! The liveness phase: faults end, and everything that was promised for then is looked at.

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

/// Virtual time until hints must have gone, in microseconds.
const DRAIN_MAX: u64 = 120 * SECOND;
/// Virtual time until the members have to serve under one config, in microseconds.
const FORM_MAX: u64 = 120 * SECOND;
/// Clocks that were not further ahead than this are waited for, in microseconds.
const AHEAD_WAITED: u64 = 30 * SECOND;
/// Operators look at the ring this often, in microseconds.
const TIDY_EVERY: u64 = 3 * SECOND;
/// No message or disk operation takes longer, in microseconds.
const SLOWEST: u64 = 10 * SECOND;
/// Virtual time until owners that compare their copies have to be equal, in microseconds.
const COMPARE_MAX: u64 = 240 * SECOND;
/// Virtual time until old tombstones have to be gone, in microseconds.
const COLLECT_MAX: u64 = 180 * SECOND;
/// Virtual time until a node that is stopped has ended, in microseconds.
const STOP_MAX: u64 = 30 * SECOND;
/// Virtual time until the members have settled all transactions, in microseconds.
const SETTLE_MAX: u64 = 10 * SECOND;
/// Tries of a read at all owners.
const TRIES: usize = 3;

/// Owners of a key, and what each has.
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
        self.pass(pauses.saturating_sub(self.now) + SLOWEST + 2 * SECOND);
        self.form_again();
        self.check_settled();
        self.check_buckets();
        self.change_config();
        if self.plan.toggles_read_only() {
            self.end_read_only(FORM_MAX);
            self.form_again();
        }
        self.drain_hints();
        if self.goes_on() {
            self.check_books();
            self.check_rings();
            self.check_stood_in();
        }
        if self.goes_on() && self.loses_no_hint() {
            self.check_handed_over();
        }
        self.converge_by_comparison();
        self.check_mirrors();
        // Where an owner is gone for good, all of them cannot be asked.
        let quorum = if self.lost_members() == 0 {
            Quorum::All
        } else {
            Quorum::Quorum
        };
        self.check_indexes(quorum);
        self.read_all(quorum);
        if self.goes_on() && self.plan.has_accounts() && !self.plan.majority_lost {
            let node = self.any_serving();
            self.succeed("audited", node, |world, node| world.audit(None, node));
        }
        // Until its upgrade is finalized, a cluster cannot recover from a clock that was far ahead.
        let can_recover = self
            .agreed
            .latest()
            .is_some_and(|config| config.supports(Feature::ClockOffset));
        if can_recover || self.ahead_max < AHEAD_WAITED {
            // Floors may be ahead by the allowed drift: the simulator's margins are smaller than a node's.
            self.pass(self.ahead_max.min(self.plan.drift_max.max(AHEAD_WAITED)));
            for node in 0..self.nodes.len() {
                if self.goes_on() && self.nodes[node].serving {
                    let key = self.rng.below(self.plan.keys);
                    self.succeed("written", node, |world, node| {
                        world.write_at(node, key, quorum)
                    });
                }
            }
        }
        self.rehearse_regions();
        self.pass(5 * SECOND);
        if self.has_siblings() {
            // Some owners merged the last writes into a dead set that others had collected.
            self.read_all(quorum);
            self.pass(SECOND);
        }
        if self.goes_on() {
            self.check_converged();
        }
        self.check_collected();
        self.check_mirrors();
        self.check_logs_fit();
        if self.goes_on() && self.plan.faults.long_jumps > 0 && self.lost_members() == 0 {
            self.check_clock_recovery();
        }
        self.stop_all();
    }

    /// Members settle what transactions have left, although no client touches those keys.
    pub(crate) fn check_settled(&mut self) {
        let end = self.now + SETTLE_MAX;
        while self.goes_on()
            && self.plan.has_transactions()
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

    /// Indexes are complete, serve scans, and keep no entries of dropped partitions.
    fn check_indexes(&mut self, quorum: Quorum) {
        let end = self.now + FORM_MAX;
        while self.goes_on()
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
        if self.goes_on() && self.plan.scans() && is_ordered {
            let node = self.any_serving();
            self.succeed("scanned", node, |world, node| world.scan_at(node, quorum));
        }
    }

    fn read_all(&mut self, quorum: Quorum) {
        for key in 0..self.plan.keys {
            if self.goes_on() && (self.stored_anywhere(key) || self.has_siblings()) {
                let node = self.any_serving();
                self.succeed("read", node, |world, node| world.read_at(node, key, quorum));
            }
        }
    }

    /// All nodes can be stopped in order, and what they then write down of their copies is looked at.
    fn stop_all(&mut self) {
        for node in 0..self.nodes.len() {
            self.stop(node);
        }
        let end = self.now + STOP_MAX;
        let stops = |node: &Node| node.stopping != Stopping::No;
        while self.goes_on() && self.nodes.iter().any(stops) {
            if self.now > end {
                let what = "a node that is stopped waits for something that never comes";
                self.fail(Violation::new(Invariant::Progress, what));
            }
            self.step();
        }
    }

    /// Tombstones and expired values that are old enough are gone from the disks of all owners.
    pub(crate) fn check_collected(&mut self) {
        if self.plan.floor_interval == 0 || self.lost_members() > 0 {
            return;
        }
        let oldest = EPOCH + self.now + self.clock_offset() - self.plan.floor_margin;
        // Registers keep their idempotency keys across a rise of the offset.
        let is_held = self.has_registers() && self.clock_offset() > 0;
        let hold = u64::from(is_held) * (IDEMPOTENCY_WINDOW + 2 * self.plan.drift_max);
        let end = self.now + COLLECT_MAX + hold;
        while self.goes_on()
            && let Some((node, what)) = self.uncollected(Hlc::from_micros(oldest))
        {
            if self.now > end {
                let what = format!("n{node} still holds {what} long after faults have ended");
                self.fail(Violation::new(Invariant::Progress, what));
                return;
            }
            self.pass(SECOND);
        }
        if self.goes_on() {
            self.count("rare: everything collected");
        }
    }

    /// A dead record on a disk that should be gone.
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
        self.cuts.clear();
        self.wan.heal();
        self.lags.clear();
        self.ahead_max = self.ahead_max.max(self.drifted_max());
        for node in 0..self.nodes.len() {
            self.set_clock(node, 0);
            let this = &mut self.nodes[node];
            (this.rate, this.disk.full) = (0, false);
            this.slow_until = 0;
            this.doomed = false;
            self.replace_rotten(node);
            self.schedule(0, Ev::Restart { node });
        }
    }

    /// All members serve under the newest config again.
    fn form_again(&mut self) {
        let end = self.now + FORM_MAX;
        let mut tidy_at = self.now + TIDY_EVERY;
        while self.goes_on() && !(self.is_formed() && self.is_tidy()) {
            if self.now > end {
                let what = format!(
                    "the members do not serve under one config long after faults have ended: {}",
                    self.standing()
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

    /// Where the cluster stands, for whoever has to find out why it does not go on.
    pub(crate) fn standing(&self) -> String {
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

    /// Nobody is a member who is gone for good: operators take them out.
    fn is_tidy(&self) -> bool {
        self.lost_members() == 0
    }

    /// The members can still agree on something, and apply it.
    fn change_config(&mut self) {
        let version = |world: &Self| world.agreed.latest().map(|config| config.version);
        let before = version(self);
        let end = self.now + FORM_MAX;
        while self.goes_on() && version(self) == before {
            if self.now > end {
                let what = "no new config is agreed on long after faults have ended";
                self.fail(Violation::new(Invariant::Progress, what));
                return;
            }
            let node = self.any_serving();
            self.new_config(node);
            self.pass(SECOND);
        }
        self.form_again();
        if self.goes_on() && self.plan.faults.changes > 0 {
            let node = self.any_serving();
            self.last_change(node);
            self.pass(SECOND);
            self.form_again();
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
        while self.goes_on() && self.now < end {
            self.step();
        }
    }

    /// Hints that wait. Those for a node that is gone go to the present owners.
    fn hints_on_disk(&self) -> usize {
        let hints = |node: &Node| node.disk.visible.hints.len();
        self.nodes.iter().map(hints).sum()
    }

    pub(crate) fn drain_hints(&mut self) {
        let end = self.now + DRAIN_MAX;
        while self.goes_on() && self.hints_on_disk() > 0 {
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

    /// Hints stored = delivered + dropped + waiting; requests = answered + lost with their nodes.
    fn check_books(&mut self) {
        let clients = &self.clients;
        let requests = books::requests(clients.asked, clients.reported, clients.lost);
        self.check(requests);
        for at in 0..self.nodes.len() {
            let node = &self.nodes[at];
            let told: u64 = node
                .slots
                .iter()
                .flat_map(|slot| slot.waiting.values())
                .sum();
            let stored = node.disk.visible.hints.len() as u64;
            let lives_ended = self.plan.faults.end_lives();
            let balance = node.books.balance(stored, told, lives_ended);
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
                    format!("n{at} holds requests that nobody waits for"),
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
                let what = format!("n{at} never said that it has drained for ring {ring:?}");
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
        // Who leaves takes the hints along that it kept for others.
        let dropped = dropped || self.counts.of("rare: left") > 0;
        !faults.end_lives()
            && faults.full + faults.full_at_close == 0
            && faults.refusals == 0
            && !dropped
    }

    /// Of buckets that were deleted nothing is left, though writes were on their way just then.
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
            // Where a disk has refused to drop a mark, the next start does.
            let refuses = self.plan.faults.refusals > 0;
            let marks = store.floors().filter(|_| !refuses);
            let mut marks = marks.map(|(bucket, ..)| bucket);
            let left = records.find(|b| is_gone(*b));
            let left = left.or_else(|| marks.find(|b| is_gone(*b)))?;
            Some(format!(
                "n{at} still holds something of {left:?}, which is deleted"
            ))
        });
        if let Some(what) = left {
            self.fail(Violation::new(Invariant::Cleaned, what));
        }
    }

    /// What stand-ins counted for is on a majority of the owners, as any other write is, once they keep nothing more
    /// for others.
    fn check_stood_in(&mut self) {
        let all: Vec<_> = self.clients.stood_in().collect();
        for ((key, scope), must) in all {
            let record_key = self.record_key(key);
            let mut owners = self.owned(key);
            let is_in_scope = |(at, _): &(usize, _)| scope == Some(self.plan.region_of(*at));
            if owners.iter().any(is_in_scope) {
                owners.retain(is_in_scope);
            }
            let has = |(at, found): &&(usize, Option<Record>)| {
                found.as_ref().is_some_and(|found| found.version() >= must)
                    || self.is_collected(*at, &record_key, must)
            };
            let copies = owners.iter().filter(has).count();
            if 2 * copies <= owners.len() && !owners.is_empty() {
                let of = owners.len();
                let what = format!(
                    "{copies} of {of} owners of key {key} have {must}, which is acknowledged, when no hint is left"
                );
                self.fail(Violation::new(Invariant::Durable, what));
            }
        }
    }

    /// Where no coordinator crashed and no hint was dropped, every owner has every acknowledged write
    /// before anybody reads.
    fn check_handed_over(&mut self) {
        for key in 0..self.plan.keys {
            let must = self.clients.acknowledged(key);
            for (owner, found) in self.owned(key) {
                let found = found.as_ref().map(Record::version);
                let record_key = self.record_key(key);
                let gone = must.is_some_and(|must| self.is_collected(owner, &record_key, must));
                if found < must && !(gone && found.is_none()) {
                    let what = format!(
                        "n{owner} lacks {must:?} of key {key} after all hints were delivered"
                    );
                    self.fail(Violation::new(Invariant::Converge, what));
                }
            }
        }
    }

    /// Where owners compare their copies, these become equal although nobody reads and no hint is left.
    pub(crate) fn converge_by_comparison(&mut self) {
        // A second value under an equal version hides from the trees until everything is read again.
        let hidden = self.plan.faults.twins > 0;
        if !self.plan.antientropy || hidden || self.lost_members() > 0 {
            return;
        }
        // Worlds with regions are large, and their slow messages have arrived by now.
        self.pass(if self.plan.regions.is_some() {
            SECOND
        } else {
            SLOWEST
        });
        let end = self.now + COMPARE_MAX;
        while self.goes_on() && self.differing().is_some() {
            if self.now > end {
                if let Some((key, states)) = self.differing() {
                    let what = format!(
                        "owners of key {key} differ long after faults have ended, although they compare their copies: {states:?}"
                    );
                    self.fail(Violation::new(Invariant::Converge, what));
                }
                return;
            }
            self.pass(500 * MS);
        }
    }

    /// A key of which owners have different states.
    fn differing(&mut self) -> Option<(u64, States)> {
        (0..self.plan.keys)
            .map(|key| (key, self.owned(key)))
            .find(|(_, states)| states.windows(2).any(|pair| pair[0].1 != pair[1].1))
    }

    /// The owners of a key that are there, by the newest config, and what each has.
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
        let there = ids.into_iter().filter_map(|id| self.index_of(id));
        there
            .filter(|at| self.nodes[*at].fate == Fate::Stays)
            .map(|at| {
                let store = &self.nodes[at].disk.visible;
                let partition = record_key.token.partition(self.plan.bits);
                let floor = store.floor(record_key.bucket, partition);
                let stored = store.records.get(&record_key);
                let alive = |r: &&Record| r.dead_at().is_none_or(|dead_at| dead_at > floor);
                (at, stored.filter(alive).cloned())
            })
            .collect()
    }

    fn stored_anywhere(&self, key: u64) -> bool {
        let key = self.record_key(key);
        self.nodes
            .iter()
            .any(|node| node.disk.visible.records.contains_key(&key))
    }

    /// A request must succeed now, at least when it is repeated.
    pub(crate) fn succeed(
        &mut self,
        what: &str,
        node: usize,
        ask: impl Fn(&mut Self, usize) -> RequestId,
    ) {
        let oks = |world: &Self| {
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
        for _ in 0..TRIES {
            let before = oks(self);
            let id = ask(self, node);
            let end = self.now + 6 * SECOND + self.plan.wan_patience();
            while self.goes_on() && self.clients.is_waiting(id) && self.now < end {
                self.step();
            }
            if !self.goes_on() || oks(self) > before {
                return;
            }
            // A node that has just found its clock set distrusts it for ten seconds.
            self.pass(5 * SECOND);
        }
        if !self.goes_on() {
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
