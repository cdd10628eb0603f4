//! The world: nodes, network, disks and time, as one queue of events.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use torc_protocol::cluster_io::ClusterInput;
use torc_protocol::shard_io::Input;
use torc_protocol::store::{CommitId, Found, Query, ReadId, StoreError};
use torc_protocol::time::{MS, SECOND};
use torc_protocol::wire::{self, WireError};
use torc_ring::{BucketId, Config, NodeId, Token};

use crate::absence::Absences;
use crate::check::agreed::Agreed;
use crate::check::ballots::Ballots;
use crate::check::clocks::CredibleClocks;
use crate::check::deleted::Deleted;
use crate::check::exchanges::{Exchange, Exchanges};
use crate::check::floors::Marks;
use crate::check::mint::Mint;
use crate::check::rounds::Rounds;
use crate::check::votes::Votes;
use crate::check::{Invariant, Violation};
use crate::client::{Clients, Queued};
use crate::lookup::Lookup;
use crate::moves::{Act, Moving, Recovery};
use crate::place::{Placed, Places};
use crate::plan::{Faults, Plan};
use crate::queue::Queue;
use crate::rng::Rng;
use crate::sickness::Patient;
use crate::tally::Tally;

pub(crate) use self::node::{EPOCH, Fate, Node, Place, Slot, place_of};
pub(crate) use self::stop::Stopping;
use torc_protocol::message::{OpId, RecordKey};

mod addresses;
mod clocks;
mod cluster;
mod cursors;
mod disaster;
mod disks;
mod index;
mod lag;
mod logs;
mod network;
mod node;
mod rollback;
mod shards;
mod stop;
mod stubs;
mod text;
mod trees;
mod votes;
mod wan;

/// The permanent bucket, which exists throughout a run.
pub(crate) const BUCKET: BucketId = BucketId(1);
/// The virtual time within which a cluster usually forms, in microseconds. Clients wait no longer.
const FORMING_MAX: u64 = 60 * SECOND;
/// The size of each allocation for encoded messages, in bytes.
const BUFFER: usize = 1 << 14;
/// The number of recent encoded configs that are cached.
const HEARD_MAX: usize = 4;
/// The maximum number of trace lines to keep.
const TRACE_MAX: usize = 200_000;
/// The number of events per operation after which a run is considered stuck in a loop.
const EVENTS_PER_OP_MAX: u64 = 20_000;
/// The additional events allowed for each second of the longest region outage.
const EVENTS_PER_SECOND_MAX: u64 = 5_000;

/// Counters by name.
pub type Counts = BTreeMap<&'static str, u64>;

/// How a run ended.
#[derive(Debug)]
pub struct Outcome {
    /// The time of the first violation, in microseconds, and the violation.
    pub violation: Option<(u64, Violation)>,
    /// Hash of everything that happened.
    pub hash: u64,
    /// Operations by outcome, faults by kind, rare paths taken.
    pub counts: Counts,
    /// Virtual time of the run in microseconds.
    pub micros: u64,
    /// The number of operations issued.
    pub issued: u64,
    /// The number of faults drawn.
    pub faults: u64,
    /// The trace, if it was requested.
    pub trace: VecDeque<String>,
}

/// Runs a plan to its end, or to the first violation.
#[must_use]
pub fn run(plan: &Plan, trace: bool) -> Outcome {
    let mut world = World::new(plan, trace);
    let result = catch_unwind(AssertUnwindSafe(|| {
        world.form();
        world.run_cell();
        world.live();
        world.check_registers();
        world.rehearse_absence();
        if world.should_continue() && plan.faults.disaster > 0 {
            world.lose_majority();
        }
        if world.should_continue() {
            world.finish();
            world.check_registers();
        }
    }));
    if let Err(panic) = result {
        let what = panic
            .downcast_ref::<String>()
            .cloned()
            .or_else(|| panic.downcast_ref::<&str>().map(|&text| text.to_owned()));
        world.fail(Violation::new(
            Invariant::Asserted,
            what.unwrap_or_default(),
        ));
    }
    let mut counts = world.counts.into_counts();
    if world.messages > 0 {
        counts.insert("messages", world.messages);
    }
    Outcome {
        violation: world.violation,
        hash: world.hash,
        counts,
        micros: world.now,
        issued: world.clients.issued(),
        faults: world.next_fault,
        trace: world.trace,
    }
}

/// A scheduled event.
#[derive(Debug)]
pub(crate) enum Ev {
    /// A message arrives.
    Deliver {
        from: NodeId,
        to: NodeId,
        frame: Bytes,
    },
    /// A shard's timer.
    Tick { at: Place },
    /// The cluster machine's timer.
    ClusterTick { node: usize, life: u32 },
    /// A message from within a node reaches one of its shards.
    Mail { at: Place, input: Input },
    /// A message from within a node reaches its cluster machine.
    ClusterMail {
        node: usize,
        life: u32,
        input: ClusterInput,
    },
    /// The disk executes a read.
    ReadRun { at: Place, id: ReadId, query: Query },
    /// The result of a read reaches its shard.
    ReadDone {
        at: Place,
        id: ReadId,
        result: Result<Found, StoreError>,
    },
    /// The disk has written a group of commits, or the committer has ended its wait for the next.
    Flushed { node: usize, life: u32 },
    /// The outcome of a commit reaches its caller.
    Committed {
        at: Place,
        id: CommitId,
        result: Result<(), StoreError>,
    },
    /// The disk syncs periodically, in runs without fsync.
    Sync { node: usize, life: u32 },
    /// A node processes gossip.
    Gossip { node: usize },
    /// A node starts.
    Restart { node: usize },
    /// A node crashes at a step of a change.
    Crash { node: usize, life: u32 },
    /// A node that is being stopped may take the next step.
    Stop { node: usize, life: u32 },
    /// A machine loses its power.
    PowerCut { node: usize },
    /// An operator performs a scheduled action.
    Operate(Act),
    /// A fault is injected.
    Fault,
    /// A fault ends.
    EndFault(FaultEnd),
    /// A client sends its next request.
    Client { client: usize },
    /// A consumer of the change stream sends its next request.
    Consumer { consumer: usize },
    /// The queue delivers a write.
    Store(Box<Queued>),
}

/// The end of a fault.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FaultEnd {
    Cut(usize, usize),
    Full(usize),
    Clock(usize),
    Lag(usize, usize),
    Rot(usize),
    Snapshot(usize),
    Regions,
}

pub(crate) struct World {
    pub(crate) plan: Plan,
    /// The current fault rates: those of the plan, or none once faults have ended.
    pub(crate) faults: Faults,
    pub(crate) rng: Rng,
    pub(crate) now: u64,
    seq: u64,
    queue: Queue<Ev>,
    pub(crate) nodes: Vec<Node>,
    /// Seed of the token hash.
    token_seed: u64,
    /// The keys that clients use, by number.
    keys: Vec<RecordKey>,
    pub(crate) places: Places,
    pub(crate) cuts: BTreeSet<(usize, usize)>,
    /// The address that one node has heard of another.
    gossiped: BTreeMap<(usize, usize), String>,
    /// The slow links and their added delays.
    pub(crate) lags: BTreeMap<(usize, usize), u64>,
    pub(crate) wan: wan::Wan,
    pub(crate) absences: Absences,
    pub(crate) patient: Option<Patient>,
    /// Number of the next fault.
    pub(crate) next_fault: u64,
    /// Number of the operators' last request.
    pub(crate) last_admin_id: u64,
    /// The running ring change.
    pub(crate) moving: Option<Moving>,
    pub(crate) recoveries: BTreeMap<NodeId, Recovery>,
    /// The node that will lose power once it has acknowledged a write to a key that it owns.
    pub(crate) doomed: Option<usize>,
    pub(crate) clients: Clients,
    /// The time of the last power cut.
    pub(crate) cut_at: Option<u64>,
    /// The last time that a node lost stored data; 0 for never.
    pub(crate) lost_at: u64,
    pub(crate) agreed: Agreed,
    pub(crate) mint: Mint,
    pub(crate) deleted: Deleted,
    pub(crate) marks: Marks,
    pub(crate) logs: logs::Logs,
    acknowledged: lag::Acknowledged,
    /// The read requests sent so far, so that a repeated one can be lost.
    pub(crate) asked: BTreeSet<(usize, u32, OpId, NodeId)>,
    pub(crate) rounds: Rounds,
    pub(crate) exchanges: Exchanges,
    /// The exchanges about snapshots, which keep their own ring version and data.
    pub(crate) snapshot_exchanges: Lookup<Exchange, ()>,
    ballots: Ballots,
    votes: Votes,
    /// The deletions of registers that each node was told are chosen.
    retired: BTreeSet<(usize, torc_protocol::version::Digest)>,
    pub(crate) counts: Tally,
    pub(crate) violation: Option<(u64, Violation)>,
    /// Whether something outside the fault model has happened, which makes the rest of the run meaningless.
    pub(crate) void: bool,
    /// The maximum lead that any clock has had, in microseconds.
    pub(crate) ahead_max: u64,
    pub(crate) credible: CredibleClocks,
    hash: u64,
    /// The faults have ended.
    pub(crate) is_healed: bool,
    /// The buffer that messages are encoded into, one after another.
    buffer: BytesMut,
    /// The most recently seen encoded configs.
    heard: VecDeque<Bytes>,
    messages: u64,
    tracing: bool,
    trace: VecDeque<String>,
    events: u64,
}

impl World {
    fn new(plan: &Plan, tracing: bool) -> Self {
        let run = plan.run.wrapping_mul(0x9e37_79b9);
        let mut rng = Rng::new(plan.seed.wrapping_mul(0x2545_f491_4f6c_dd1d) ^ 1 ^ run);
        let zones = rng.between(1, 3);
        let nodes = (0..plan.nodes + plan.spares).map(|at| Node::new(at, zones, plan));
        let token_seed = rng.word();
        let mut world = Self {
            plan: plan.clone(),
            faults: plan.faults.clone(),
            token_seed,
            keys: (0..plan.keys)
                .map(|number| record_key(token_seed, number))
                .collect(),
            rng,
            now: SECOND,
            seq: 0,
            queue: Queue::new(),
            nodes: nodes.collect(),
            places: Places::new(plan),
            cuts: BTreeSet::new(),
            gossiped: BTreeMap::new(),
            lags: BTreeMap::new(),
            wan: wan::Wan::default(),
            absences: Absences::new(),
            patient: None,
            next_fault: 0,
            last_admin_id: 0,
            moving: None,
            recoveries: BTreeMap::new(),
            doomed: None,
            clients: Clients::default(),
            cut_at: None,
            lost_at: 0,
            agreed: Agreed::default(),
            mint: Mint::default(),
            deleted: Deleted::default(),
            marks: Marks::default(),
            logs: logs::Logs::default(),
            acknowledged: lag::Acknowledged::default(),
            asked: BTreeSet::new(),
            rounds: Rounds::default(),
            exchanges: Exchanges::default(),
            snapshot_exchanges: Lookup::default(),
            ballots: Ballots::default(),
            votes: Votes::default(),
            retired: BTreeSet::new(),
            counts: Tally::default(),
            violation: None,
            void: false,
            ahead_max: 0,
            credible: CredibleClocks::new(plan.nodes + plan.spares, plan.drift_max),
            hash: 0,
            is_healed: false,
            buffer: BytesMut::with_capacity(BUFFER),
            heard: VecDeque::new(),
            messages: 0,
            tracing,
            trace: VecDeque::new(),
            events: 0,
        };
        world.prepare_disks();
        world.set_rates();
        for node in 0..plan.nodes + plan.spares {
            world.schedule(0, Ev::Restart { node });
            world.schedule(100 * MS, Ev::Gossip { node });
        }
        let after = world.rng.below(plan.faults.every);
        world.schedule(after, Ev::Fault);
        world
    }

    /// Runs until all nodes are serving members, or until a timeout, and then starts the clients.
    fn form(&mut self) {
        let end = self.now + FORMING_MAX;
        while self.should_continue() && self.now < end && !self.is_formed() {
            if self.plan.early && self.nodes.iter().any(|node| node.serving) {
                break;
            }
            self.step();
        }
        for client in 0..self.plan.clients as usize {
            let after = self.rng.below(100 * MS);
            self.schedule(after, Ev::Client { client });
        }
        self.start_consumers();
        if self.faults.absences > 0 {
            self.rotate_absence();
        }
    }

    /// Runs the safety phase, until the clients have completed all their operations.
    fn live(&mut self) {
        while self.should_continue() && !self.clients.finished(&self.plan) {
            self.step();
        }
    }

    /// Returns whether the run continues: it has no violation, and is still within the fault model.
    pub(crate) fn should_continue(&self) -> bool {
        self.violation.is_none() && !self.void
    }

    pub(crate) fn schedule(&mut self, after: u64, event: Ev) {
        self.seq += 1;
        self.queue.push((self.now + after, self.seq), event);
    }

    pub(crate) fn count(&mut self, name: &'static str) {
        self.counts.count(name);
    }

    pub(crate) fn fail(&mut self, violation: Violation) {
        self.note(format_args!("VIOLATION {violation}"));
        self.violation.get_or_insert((self.now, violation));
    }

    pub(crate) fn check(&mut self, result: Result<(), Violation>) {
        if let Err(violation) = result {
            self.fail(violation);
        }
    }

    pub(crate) fn note(&mut self, what: fmt::Arguments<'_>) {
        if self.tracing {
            let line = format!("{:>12} {what}", self.now);
            if self.trace.len() == TRACE_MAX {
                self.trace.pop_front();
            }
            self.trace.push_back(line);
        }
    }

    /// Returns whether tracing is enabled.
    pub(crate) fn is_traced(&self) -> bool {
        self.tracing
    }

    fn mix(&mut self, word: u64) {
        self.hash = (self.hash.rotate_left(5) ^ word).wrapping_mul(0x517c_c1b7_2722_0a95);
    }

    fn mix_bytes(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks::<8>();
        for word in words {
            self.mix(u64::from_le_bytes(*word));
        }
        if !rest.is_empty() {
            let mut word = [0; 8];
            word[..rest.len()].copy_from_slice(rest);
            self.mix(u64::from_le_bytes(word));
        }
    }

    /// Processes the next event.
    pub(crate) fn step(&mut self) {
        let Some(((at, seq), event)) = self.queue.pop() else {
            return;
        };
        self.now = at;
        self.events += 1;
        let idle = self.plan.faults.outage / SECOND * EVENTS_PER_SECOND_MAX;
        if self.events > EVENTS_PER_OP_MAX * (self.plan.ops + 100) + idle {
            self.fail(Violation::new(
                Invariant::Progress,
                "the run exceeds its event limit",
            ));
        }
        if let Some(node) = self.subject(&event)
            && self.nodes[node].paused_until > at
        {
            self.queue.push((self.nodes[node].paused_until, seq), event);
            return;
        }
        self.mix(at);
        self.dispatch(event);
    }

    fn dispatch(&mut self, event: Ev) {
        match event {
            Ev::Deliver { from, to, frame } => self.deliver(from, to, &frame),
            Ev::Tick { at } => self.tick(at),
            Ev::ClusterTick { node, life } => self.cluster_tick(node, life),
            Ev::Mail { at, input } => self.input_if_alive(at, input),
            Ev::ClusterMail { node, life, input } => {
                if self.alive(node, life) {
                    self.cluster_input(node, input);
                }
            }
            Ev::ReadRun { at, id, query } => self.read(at, id, &query),
            Ev::ReadDone { at, id, result } => self.input_if_alive(at, Input::Read(id, result)),
            Ev::Flushed { node, life } => self.flushed(node, life),
            Ev::Committed { at, id, result } => self.committed(at, id, result),
            Ev::Sync { node, life } => self.sync(node, life),
            Ev::Gossip { node } => self.gossip(node),
            Ev::Restart { node } => self.start(node),
            Ev::Crash { node, life } => self.crash_now(node, life),
            Ev::Stop { node, life } => self.continue_shutdown(node, life),
            Ev::PowerCut { node } => self.cut_power(node),
            Ev::Operate(act) => self.operate(&act),
            Ev::Fault => self.fault(),
            Ev::EndFault(end_fault) => self.end_fault(end_fault),
            Ev::Client { client } => self.client_turn(client),
            Ev::Consumer { consumer } => self.consumer_turn(consumer),
            Ev::Store(queued) => self.store_queued(*queued),
        }
    }

    /// Returns the node whose pause delays this event.
    fn subject(&self, event: &Ev) -> Option<usize> {
        match event {
            Ev::Deliver { to, .. } => self.index_of(*to),
            Ev::Tick { at }
            | Ev::Mail { at, .. }
            | Ev::ReadRun { at, .. }
            | Ev::ReadDone { at, .. }
            | Ev::Committed { at, .. } => Some(at.node),
            Ev::ClusterTick { node, .. }
            | Ev::ClusterMail { node, .. }
            | Ev::Flushed { node, .. }
            | Ev::Sync { node, .. }
            | Ev::Stop { node, .. }
            | Ev::Gossip { node } => Some(*node),
            Ev::Restart { .. }
            | Ev::Crash { .. }
            | Ev::PowerCut { .. }
            | Ev::Operate(_)
            | Ev::Fault
            | Ev::EndFault(_)
            | Ev::Client { .. }
            | Ev::Consumer { .. }
            | Ev::Store(_) => None,
        }
    }

    /// Returns the index of the node with this ID, or `None` once it has lost its data.
    pub(crate) fn index_of(&self, id: NodeId) -> Option<usize> {
        let at = (id.0 > 0).then(|| place_of(id))?;
        (self.nodes.get(at)?.member.id == id).then_some(at)
    }

    pub(crate) fn record_key(&self, number: u64) -> RecordKey {
        let known = self.keys.get(number as usize).cloned();
        known.unwrap_or_else(|| record_key(self.token_seed, number))
    }

    /// Returns the key with these bytes in the permanent bucket.
    pub(crate) fn key_of_bytes(&self, key: Bytes) -> RecordKey {
        let (bucket, token) = (BUCKET, Token::of(self.token_seed, BUCKET, &key));
        RecordKey { bucket, token, key }
    }

    /// Returns the partition of a key.
    pub(crate) fn partition_of(&self, number: u64) -> u16 {
        let known = self.keys.get(number as usize).map(|key| key.token);
        let token = known.unwrap_or_else(|| record_key(self.token_seed, number).token);
        token.partition(self.plan.bits).0
    }

    /// Returns the placement of a config.
    pub(crate) fn placed(&mut self, config: &Config) -> Arc<Placed> {
        self.places.of(config)
    }

    /// Records that a node reports this config as decided.
    pub(crate) fn decided(&mut self, config: Config) {
        let newly_decided_config = self
            .agreed
            .at(config.version.0)
            .is_none()
            .then(|| config.clone());
        let decided = self.agreed.decided(config);
        self.check(decided);
        if let Some(config) = newly_decided_config {
            self.note_log_config(&config);
            self.newly_decided(&config);
        }
    }

    /// Records an encoded config, from a disk or a message, as decided.
    fn heard_decided(&mut self, bytes: &Bytes) -> Result<(), WireError> {
        if !self.heard.contains(bytes) {
            self.decided(wire::decode_config(bytes)?);
            self.heard.truncate(HEARD_MAX - 1);
            self.heard.push_front(bytes.clone());
        }
        Ok(())
    }

    /// Returns the placement of the newest decided config, if there is one.
    pub(crate) fn newest(&mut self) -> Option<Arc<Placed>> {
        let latest = self.agreed.latest()?;
        Some(self.places.of(latest))
    }
}

fn record_key(token_seed: u64, number: u64) -> RecordKey {
    let bucket = bucket_of(number);
    let key = Bytes::copy_from_slice(&number.to_be_bytes());
    let token = Token::of(token_seed, bucket, &key);
    RecordKey { bucket, token, key }
}

/// Returns the number of a key in a temporary bucket. It includes the bucket's ID, so that all numbers are distinct.
pub(crate) fn number_in(bucket: BucketId, key: u64) -> u64 {
    (u64::from(bucket.0) << 32) | key
}

/// Returns the bucket of the key with this number.
pub(crate) fn bucket_of(number: u64) -> BucketId {
    match (number >> 32) as u32 {
        0 => BUCKET,
        other => BucketId(other),
    }
}

pub(crate) fn number_of_bytes(key: &[u8]) -> u64 {
    // The keys of collections and their pages are no numbers. Theirs lie above those of all other keys in the bucket.
    let hashed = |_| Token::of(0, BUCKET, key).0 >> 32 | 1 << 31;
    key.try_into().map_or_else(hashed, u64::from_be_bytes)
}
