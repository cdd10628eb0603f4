//! Checks the stubs of expired values, and that such values free their space while a replica is down.

use torc_protocol::record::{Record, holds_value};
use torc_protocol::shard_io::Input;
use torc_protocol::store::Write;
use torc_protocol::time::{SECOND, Wall};
use torc_ring::Feature;

use super::{EPOCH, Ev, Place, World};
use crate::check::{Invariant, feed};

/// The virtual time within which an expired value must lose its content, and its replicas agree again,
/// besides the margin, in microseconds.
const FREE_MAX: u64 = 40 * SECOND;
/// Clocks that were set are trusted again, and the offset is raised, within this time.
const RECOVERY: u64 = 15 * SECOND;
const HOUR: u64 = 3_600 * SECOND;

impl World {
    /// Passes the majority's time to a node's shards. It draws no delay, so worlds without stubs are not affected.
    pub(super) fn report_time(&mut self, node: usize, time: Wall) {
        if self.plan.floor_interval == 0 {
            return;
        }
        for shard in 0..self.nodes[node].slots.len() as u8 {
            let (life, input) = (self.nodes[node].life, Input::TimeReached(time));
            let at = Place { node, life, shard };
            self.schedule(0, Ev::Mail { at, input });
        }
    }

    /// Checks the stubs in a batch. Returns whether the batch only replaces values by their stubs, which is no change.
    pub(super) fn check_stubs(&mut self, at: Place, writes: &[Write]) -> bool {
        let records = writes.iter().filter_map(|write| match write {
            Write::Merge { record, .. } => Some(record),
            _ => None,
        });
        for record in records.clone().filter(|record| record.is_stub()) {
            let is_early = record.expiry_times().has_early_stub(self.expiry_time_max());
            let what = format!(
                "n{} stores a stub before any credible clock allows it",
                at.node
            );
            self.require(!is_early, Invariant::Readable, &what);
            if record.digest() != record.written_digest() {
                self.count("rare: early stub replaced");
            }
        }
        let frees = writes.iter().any(|it| matches!(it, Write::Garbage { .. }));
        if !frees || !records.clone().all(Record::is_stub) {
            return false;
        }
        self.count("rare: expired value became a stub");
        let is_entry = |it: &Write| matches!(it, Write::LogAppend(_)) || feed::entry(it).is_some();
        let what = format!("n{} reports a stub as a change", at.node);
        self.require(!writes.iter().any(is_entry), Invariant::Logged, &what);
        true
    }

    /// Lets a value expire while its first replica is down, by correct clocks or by clocks that are all ahead.
    pub(crate) fn check_expiry_without_a_replica(&mut self) {
        let (plan, key) = (&self.plan, self.plan.keys + 5);
        let applies = plan.ttl && plan.floor_interval > 0 && plan.fsync && plan.regions.is_none();
        let has_jumps = plan.faults.jumps > 0 && !self.has_registers();
        let latest = self.agreed.latest();
        let is_supported = latest.is_some_and(|it| it.supports(Feature::ExpiredStubs));
        if !applies || !is_supported || self.lost_members() > 0 || !self.should_continue() {
            return;
        }
        let replicas: Vec<usize> = self.owned(key).iter().map(|(at, _)| *at).collect();
        let [down, live, _, ..] = replicas[..] else {
            return;
        };
        let ttl_ms = if has_jumps { HOUR / 2_000 } else { 2_000 };
        self.succeed("written", live, |world, node| {
            world.write_large_expiring_at(node, key, ttl_ms)
        });
        if has_jumps {
            // One wrong clock must not free the value.
            self.set_clock(live, HOUR.cast_signed());
            self.pass(RECOVERY);
            self.set_clock(live, 0);
            self.pass(RECOVERY);
        }
        self.crash(down);
        let nodes = 0..self.nodes.len();
        if has_jumps {
            nodes
                .clone()
                .for_each(|at| self.set_clock(at, HOUR.cast_signed()));
            self.pass(RECOVERY);
        }
        self.wait_for(Invariant::Progress, |world| {
            let holder = replicas[1..]
                .iter()
                .find(|&&at| world.holds_value(at, key))?;
            Some(format!(
                "n{holder} keeps the expired key {key} while a replica is down"
            ))
        });
        self.count("rare: expired value freed without a replica");
        if has_jumps {
            nodes.for_each(|at| self.set_clock(at, 0));
        }
        self.schedule(0, Ev::Restart { node: down });
        self.pass(RECOVERY);
        self.wait_for(Invariant::Converge, |world| {
            let states: Vec<_> = replicas
                .iter()
                .map(|&at| world.uncollected_record(at, key))
                .collect();
            let differ = states.windows(2).any(|pair| pair[0] != pair[1]);
            differ.then(|| format!("replicas of key {key} differ after a stub: {states:?}"))
        });
    }

    fn holds_value(&self, node: usize, key: u64) -> bool {
        let stored = self.nodes[node]
            .disk
            .visible
            .records
            .get(&self.record_key(key));
        stored.is_some_and(|record| holds_value(record.as_bytes()))
    }

    /// Returns a node's record unless its floor hides it. Floors are in ordering time, which may be far ahead by now.
    fn uncollected_record(&self, node: usize, key: u64) -> Option<Record> {
        let (store, key) = (&self.nodes[node].disk.visible, self.record_key(key));
        let floor = store.floor(key.bucket, key.token.partition(self.plan.bits));
        let record = store.records.get(&key)?;
        let dead_at = record.dead_at_with(self.clock_offset());
        dead_at
            .is_none_or(|at| at > floor)
            .then(|| self.as_compared(record))
    }

    /// Waits until `problem` describes none.
    fn wait_for(&mut self, invariant: Invariant, problem: impl Fn(&mut Self) -> Option<String>) {
        let end = self.now + self.plan.floor_margin + FREE_MAX;
        while self.should_continue()
            && let Some(what) = problem(self)
        {
            self.require(self.now <= end, invariant, &what);
            self.pass(SECOND);
        }
    }

    /// Returns a record as replicas compare it: it is equal to its stub once it has expired.
    pub(crate) fn as_compared(&self, record: &Record) -> Record {
        let stub = record.with_stubs(EPOCH + self.now);
        stub.unwrap_or_else(|| record.clone())
    }
}
