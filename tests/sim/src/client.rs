//! Simulated clients: their requests, and the checks of their responses.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use torc_protocol::client::{
    ClientError, ClientOp, ClientReply, ClientRequest, MultiStepOp, RequestId, Value,
};
use torc_protocol::message::{Cursor, OpId, RecordKey};
use torc_protocol::record::{Kind, Record};

use torc_protocol::time::{MS, Mono, SECOND};
use torc_protocol::version::{Digest, Version};
use torc_ring::{ConfigVersion, PartitionId, Quorum, RingVersion};

use crate::check::order::{Floor, Part, Scope};
use crate::check::{Invariant, Violation};
use crate::lookup::Lookup;
use crate::place::Placed;
use crate::plan::Plan;
use crate::world::{BUCKET, Ev, Place, Slot, World, bucket_of, number_in, number_of_bytes};

mod answers;
mod bank;
mod collections;
mod consumers;
mod delegation;
mod iterations;
mod local;
mod multi_step;
mod probes;
mod programs;
mod quorums;
mod read_only;
mod registers;
mod replays;
mod scans;
mod siblings;
mod snapshots;
mod transactions;
mod writes;

use self::answers::{is_ok, outcome, refusal};
pub(crate) use self::writes::Queued;

/// The time by which a response may miss its deadline: the housekeeping interval plus a margin.
const GRACE: u64 = 400 * MS;

/// The state of all clients.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    issued: u64,
    pub(crate) codec: Arc<delegation::Codec>,
    /// The reply to the checker's last own request.
    pub(crate) last_reply: Option<ClientReply>,
    /// The number of requests sent to shards.
    pub(crate) asked: u64,
    /// The number of requests that shards have reported as finished.
    pub(crate) reported: u64,
    /// The number of requests whose node exited before it responded.
    pub(crate) lost: u64,
    waiting: BTreeMap<RequestId, Op>,
    next: u64,
    /// By key: the versions that completed operations have shown to be stored.
    floors: BTreeMap<u64, Arc<Floor>>,
    /// The key of each write.
    pub(crate) writes: Lookup<u64, u64>,
    /// The writes that were reported to have had no effect.
    not_written: BTreeSet<u64>,
    /// The write that each exchange between nodes belongs to.
    pub(crate) exchanges: Lookup<(usize, u32, OpId), Version>,
    /// By key: the highest acknowledged version.
    acknowledged: BTreeMap<u64, Version>,
    /// The highest acknowledged version that fallback replicas may have counted for. Cleared when any node loses its
    /// hints.
    fallback_writes: BTreeMap<(u64, Scope), Version>,
    /// Bytes that are added to the values of the checker's own writes.
    pub(crate) padding: usize,
    /// Whether the cluster is healthy, except for a region that the checker may cut off.
    pub(crate) is_rehearsing: bool,
    /// By key and version: when each value with a time to live expires, and 0 for each tombstone.
    collectable: BTreeMap<(u64, Version), u64>,
    /// When a request last went to a node whose cluster version replays transactions without their results.
    pub(crate) without_results_at: Option<u64>,
    frozen: Option<read_only::Frozen>,
    registers: registers::Registers,
    siblings: siblings::Siblings,
    snapshots: snapshots::Snapshots,
    newest: scans::Newest,
    iterations: iterations::Iterations,
    multi_steps: multi_step::MultiSteps,
    transactions: transactions::Transactions,
    collections: collections::Collections,
    consumers: Vec<consumers::Consumer>,
}

/// A request in flight.
#[derive(Clone, Debug)]
struct Op {
    /// `None` for the checker's own requests at the end, and for writes that come from a queue.
    client: Option<usize>,
    node: usize,
    /// Whether the node was serving when the request began.
    was_serving: bool,
    begun: u64,
    deadline: u64,
    overtime: u64,
    /// The config version of its shard when it began.
    since: ConfigVersion,
    /// For a watch or a page of changes: the ring version of its shard when it began. The response may contain data
    /// read at that time.
    watched: Option<RingVersion>,
    what: OpKind,
    /// The known versions of the request's keys when it began, in order.
    floors: Vec<(u64, Arc<Floor>)>,
}

impl Op {
    /// Returns the known versions of this key when the request began.
    fn floor(&self, key: u64) -> Arc<Floor> {
        let known = self.floors.iter().find(|(of, _)| *of == key);
        known
            .map(|(_, floor)| Arc::clone(floor))
            .unwrap_or_default()
    }
}

#[derive(Clone, Debug)]
enum OpKind {
    Write(Written),
    /// A write that gets its version now and is stored later.
    Prepare(Written),
    Read {
        key: u64,
        r: Option<Quorum>,
    },
    List(Listing),
    Scan(scans::Scanning),
    Register(registers::Attempt),
    Replay(replays::Replay),
    /// A wait for the `read_only` setting of this config.
    Quiesce(ConfigVersion),
    MultiStep(Box<MultiStepOp>),
    /// A transaction, by its index among the transactions on registers.
    Transaction(usize),
    Bank(bank::BankRequest),
    Snapshot(snapshots::SnapshotRequest),
    Consume(consumers::ConsumerRequest),
    /// A request of a procedure on collections, for the shard of this partition.
    Collection(u16),
}

/// A write and the options that its client chose.
#[derive(Clone, Copy, Debug)]
struct Written {
    write: u64,
    key: u64,
    w: Option<Quorum>,
    sloppy: Option<bool>,
    fsync: bool,
    context: Option<Version>,
    /// Whether it has waited in a queue, and so may be stored more than once.
    queued: bool,
}

/// A paginated listing of a partition.
#[derive(Clone, Debug)]
struct Listing {
    partition: u16,
    limit: usize,
    /// The keys and versions on the pages so far.
    listed: BTreeMap<u64, Version>,
}

impl Clients {
    /// Returns whether every operation has been issued and has completed.
    pub(crate) fn finished(&self, plan: &Plan) -> bool {
        self.issued >= plan.ops && self.waiting.is_empty()
    }

    /// Returns the number of operations that clients have issued.
    pub(crate) fn issued(&self) -> u64 {
        self.issued
    }

    pub(crate) fn is_waiting(&self, id: RequestId) -> bool {
        self.waiting.contains_key(&id)
    }

    pub(crate) fn acknowledged(&self, key: u64) -> Option<Version> {
        self.acknowledged.get(&key).copied()
    }

    /// Returns, by key and scope, the version that must be on a majority of the replicas once all hints are delivered.
    pub(crate) fn fallback_writes(&self) -> impl Iterator<Item = ((u64, Scope), Version)> + '_ {
        self.fallback_writes
            .iter()
            .map(|(&key, &version)| (key, version))
    }

    /// Forgets the writes that fallback replicas counted for, because a node that may have been one has lost its data.
    pub(crate) fn forget_fallback_writes(&mut self) {
        self.fallback_writes.clear();
    }

    /// Applies a data loss to everything that is known about where versions are stored.
    pub(crate) fn forget(&mut self, lose: impl Fn(&mut Floor)) {
        let waiting = self.waiting.values_mut().flat_map(|op| &mut op.floors);
        let floors = self
            .floors
            .values_mut()
            .chain(waiting.map(|(_, floor)| floor));
        floors
            .map(Arc::make_mut)
            .chain(self.siblings.quorums())
            .for_each(lose);
    }

    /// Returns a value that identifies its write.
    fn value_of(&self, write: u64) -> Bytes {
        let mut bytes = write.to_be_bytes().to_vec();
        bytes.resize(8 + self.padding, 7);
        bytes.into()
    }

    pub(crate) fn floor(&self, key: u64) -> Arc<Floor> {
        self.floors.get(&key).cloned().unwrap_or_default()
    }
}

impl World {
    /// Sends a client's next request.
    pub(crate) fn client_turn(&mut self, client: usize) {
        if self.clients.issued >= self.plan.ops {
            return;
        }
        let mut node = self.rng.below(self.nodes.len() as u64) as usize;
        if !self.nodes[node].serving && self.rng.chance(800) {
            // Most clients know which nodes are serving.
            let serving = (0..self.nodes.len()).filter(|at| self.nodes[*at].serving);
            let serving: Vec<usize> = serving.collect();
            if !serving.is_empty() {
                node = self.rng.pick(&serving);
            }
        }
        if let Some(newcomer) = self.newcomer() {
            node = newcomer;
        }
        if !self.takes_clients(node) {
            self.schedule(MS, Ev::Client { client });
            return;
        }
        self.clients.issued += 1;
        self.upgrade_turn(node);
        if self.plan.has_collections() {
            return self.collection_turn(client, node);
        }
        if self.read_only_turn(client, node) || self.snapshot_turn(client, node) {
            return;
        }
        if self.plan.has_transactions() && self.transaction_turn(client, node) {
            return;
        }
        if self.plan.has_long_scans() && self.iteration_turn(client, node) {
            return;
        }
        if self.plan.has_multi_steps() && self.rng.chance(100) {
            return self.multi_step_turn(client, node);
        }
        if self.plan.scans() && self.rng.chance(200) {
            return self.scan_turn(client, node);
        }
        if self.has_registers() {
            return self.register_turn(client, node);
        }
        if self.has_siblings() {
            return self.sibling_turn(client, node);
        }
        let key = self.some_key(node);
        let mix = self.plan.mix;
        let mut at = self.rng.below(mix.iter().sum());
        let mut kind = 0;
        while at >= mix[kind] {
            at -= mix[kind];
            kind += 1;
        }
        match kind {
            0 => self.ask_read(client, node, key, false),
            1 => self.ask_write(client, node, key, false),
            2 => self.ask_write(client, node, key, true),
            3 => self.ask_read(client, node, key, true),
            _ => self.ask_list(client, node, key % self.plan.keys),
        }
    }

    /// Returns a random key for a client of that node. Some keys belong to a temporary bucket.
    fn some_key(&mut self, node: usize) -> u64 {
        let others = self.nodes[node].latest().map_or(&[][..], |c| &c.buckets);
        let other = others.iter().map(|b| b.id).rfind(|id| *id != BUCKET);
        match other {
            Some(bucket) if self.rng.chance(150) => number_in(bucket, self.rng.below(5)),
            _ => self.rng.below(self.plan.keys),
        }
    }

    fn own_quorum(&mut self) -> Option<Quorum> {
        if !self.plan.own_quorums || self.rng.chance(500) {
            return None;
        }
        if self.plan.regions.is_some() && !self.has_registers() && self.rng.chance(700) {
            return Some(self.rng.pick(&[Quorum::LOCAL, Quorum::EACH]));
        }
        Some(match self.rng.below(4) {
            0 => Quorum::One,
            1 => Quorum::Quorum,
            2 => Quorum::All,
            _ => Quorum::Count(self.rng.between(1, u64::from(self.plan.n)) as u8),
        })
    }

    fn ask_read(&mut self, client: usize, node: usize, key: u64, watch: bool) {
        let own = self.own_quorum();
        let bytes = self.record_key(key).key;
        let op = if watch {
            ClientOp::Watch {
                key: bytes,
                r: own,
                known: self.stored_digest(node, key),
            }
        } else {
            ClientOp::Get { key: bytes, r: own }
        };
        self.ask(Some(client), node, op, OpKind::Read { key, r: own });
    }

    /// Returns a digest that some client might know for a key.
    fn stored_digest(&self, node: usize, key: u64) -> Option<Digest> {
        let stored = self.nodes[node]
            .disk
            .visible
            .records
            .get(&self.record_key(key));
        stored.map(Record::digest)
    }

    fn ask_write(&mut self, client: usize, node: usize, key: u64, delete: bool) {
        let write = self.clients.next;
        let padding = self.rng.below(40) as usize;
        // Collection is tracked only for the permanent bucket.
        let is_collectable = self.plan.floor_interval == 0 || bucket_of(key) == BUCKET;
        let mut bytes = BytesMut::with_capacity(8 + padding);
        bytes.put_u64(write);
        bytes.put_bytes(7, padding);
        let value = Value {
            bytes: bytes.freeze(),
            content_type: Bytes::new(),
            expires_ms: None,
            ttl_ms: (is_collectable && self.plan.ttl && self.rng.chance(300))
                .then(|| self.rng.between(1, 3_000)),
        };
        let value = (!(delete && is_collectable)).then_some(value);
        let context = if self.rng.chance(200) {
            // The client may have read its context from any node.
            let seen_at = self.rng.below(self.nodes.len() as u64) as usize;
            self.stored_digest(seen_at, key).map(|d| d.version)
        } else {
            None
        };
        let sloppy = self.plan.sloppy && self.rng.chance(500);
        let written = Written {
            write,
            key,
            w: self.own_quorum(),
            // Some writes use the bucket's setting.
            sloppy: (!self.rng.chance(200)).then_some(sloppy),
            fsync: self.rng.chance(50),
            context,
            queued: self.rng.chance(50),
        };
        self.clients.writes.insert(write, key);
        let bytes = self.record_key(key).key;
        if written.queued {
            let op = ClientOp::Prepare {
                key: bytes,
                value,
                context,
            };
            self.ask(Some(client), node, op, OpKind::Prepare(written));
        } else {
            self.ask(
                Some(client),
                node,
                written.op(bytes, value),
                OpKind::Write(written),
            );
        }
    }

    fn ask_list(&mut self, client: usize, node: usize, key: u64) {
        let listing = Listing {
            partition: self.partition_of(key),
            limit: self.rng.between(1, 20) as usize,
            listed: BTreeMap::new(),
        };
        self.ask_page(client, node, listing, None);
    }

    fn ask_page(
        &mut self,
        client: usize,
        node: usize,
        listing: Listing,
        after: Option<Cursor>,
    ) -> RequestId {
        let op = ClientOp::List {
            partition: PartitionId(listing.partition),
            after,
            prefix: Bytes::new(),
            limit: listing.limit,
            r: None,
        };
        self.ask(Some(client), node, op, OpKind::List(listing))
    }

    fn ask(&mut self, client: Option<usize>, node: usize, op: ClientOp, what: OpKind) -> RequestId {
        let deadline = self.draw_deadline(client);
        self.submit(client, node, op, what, deadline)
    }

    fn draw_deadline(&mut self, client: Option<usize>) -> u64 {
        let patience = if !self.plan.orderly && self.rng.chance(100) {
            self.rng.below(100 * MS)
        } else {
            2 * SECOND
        };
        let patience = if client.is_some() {
            patience
        } else {
            5 * SECOND
        };
        let wan = if patience >= SECOND {
            self.plan.wan_allowance()
        } else {
            0
        };
        self.now + patience + wan
    }

    /// Records a request and sends it to its shard.
    fn submit(
        &mut self,
        client: Option<usize>,
        node: usize,
        op: ClientOp,
        what: OpKind,
        deadline: u64,
    ) -> RequestId {
        let id = RequestId(self.clients.next);
        self.clients.next += 1;
        let (partition, bucket, floors) = match &what {
            OpKind::Write(Written { key, .. })
            | OpKind::Prepare(Written { key, .. })
            | OpKind::Register(registers::Attempt { key, .. })
            | OpKind::Replay(replays::Replay { key, .. })
            | OpKind::Read { key, .. } => (
                self.partition_of(*key),
                bucket_of(*key),
                vec![(*key, self.clients.floor(*key))],
            ),
            OpKind::List(Listing { partition, .. }) => {
                let known = self.clients.floors.range(..self.plan.keys);
                let after = match &op {
                    ClientOp::List { after, .. } => after.as_ref(),
                    _ => None,
                };
                let listed = known.filter(|(key, _)| {
                    self.partition_of(**key) == *partition && self.is_after(**key, after)
                });
                let listed = listed.map(|(key, floor)| (*key, Arc::clone(floor)));
                (*partition, BUCKET, listed.collect())
            }
            OpKind::MultiStep(_)
            | OpKind::Quiesce(_)
            | OpKind::Snapshot(_)
            | OpKind::Transaction(_)
            | OpKind::Bank(_) => (id.0 as u16, BUCKET, Vec::new()),
            OpKind::Collection(partition) => (*partition, BUCKET, Vec::new()),
            OpKind::Consume(_) => {
                let known = self.clients.floors.range(..self.plan.keys);
                let floors = known.map(|(key, floor)| (*key, Arc::clone(floor)));
                (id.0 as u16, BUCKET, floors.collect())
            }
            OpKind::Scan(scan) => {
                let keys = self.keys_in(&scan.op.range).into_iter();
                let floors = keys.map(|key| (key, self.clients.floor(key))).collect();
                // Any shard coordinates a scan.
                (id.0 as u16, BUCKET, floors)
            }
        };
        self.note(format_args!("client asks n{node} {id:?}: {op:?}"));
        let watched = matches!(op, ClientOp::Watch { .. } | ClientOp::Changes(_))
            .then(|| self.ring_at(node, partition));
        let overtime = match op {
            ClientOp::Update { .. } | ClientOp::Execute(_) if client.is_some() => {
                self.plan.overtime
            }
            _ => 0,
        };
        let waiting = Op {
            client,
            node,
            was_serving: self.nodes[node].serving,
            begun: self.now,
            deadline,
            overtime,
            since: ConfigVersion(self.version_at(node, PartitionId(partition))),
            watched,
            what,
            floors,
        };
        self.clients.waiting.insert(id, waiting);
        self.clients.asked += 1;
        let request = ClientRequest {
            deadline: Mono(deadline),
            overtime,
            trace: multi_step::trace(id, &op),
            bucket,
            op: self.clients.codec.make_portable(op),
        };
        self.hand_over(node, partition, id, request, client.is_some());
        id
    }

    /// Drops the requests of a node that has exited. Their outcomes stay unknown.
    pub(crate) fn clients_lost(&mut self, node: usize) {
        let lost: Vec<RequestId> = self
            .clients
            .waiting
            .iter()
            .filter(|(_, op)| op.node == node)
            .map(|(&id, _)| id)
            .collect();
        for id in lost {
            self.clients.lost += 1;
            match self
                .clients
                .waiting
                .remove(&id)
                .map(|op| (op.client, op.what))
            {
                Some((Some(client), _)) => {
                    self.count("op: lost with its node");
                    self.schedule(MS, Ev::Client { client });
                }
                Some((_, OpKind::Consume(asked))) => {
                    let consumer = asked.consumer;
                    self.schedule(MS, Ev::Consumer { consumer });
                }
                _ => self.on_iteration_reply(id, &ClientReply::Failed(ClientError::NotReady)),
            }
        }
    }

    /// Checks a node's response.
    pub(crate) fn on_reply(&mut self, at: Place, id: RequestId, reply: &ClientReply) {
        let decoded = self.clients.codec.decode_reply(reply);
        let reply = decoded.as_ref().unwrap_or(reply);
        if self.is_traced() {
            let what = format!("{reply:?}");
            self.note(format_args!("n{} answers {id:?}: {what:.300}", at.node));
        }
        let Some(op) = self.clients.waiting.remove(&id) else {
            self.fail(Violation::new(
                Invariant::Books,
                format!("{id:?} got two responses, or was never sent"),
            ));
            return;
        };
        if !self.finish_step(id, reply) && op.client.is_none() {
            self.clients.last_reply = Some(reply.clone());
        }
        if op.overtime > 0 && self.now > op.deadline {
            self.count(match reply {
                ClientReply::Failed(it) if it.may_have_applied() => "rare: unknown, in overtime",
                ClientReply::Failed(_) => "rare: not applied, in overtime",
                _ => "rare: applied, in overtime",
            });
        }
        if self.now > op.deadline + op.overtime + GRACE
            && self.nodes[at.node].paused_until < op.begun
        {
            let late = self.now - op.deadline;
            self.fail(Violation::new(
                Invariant::Bounded,
                format!("{id:?} got its response {late} us too late"),
            ));
        }
        self.count(outcome(&op.what, reply));
        self.check_read_only(&op, reply);
        self.check_local(at, &op, reply);
        if let ClientReply::Failed(error) = reply {
            let id = self.nodes[at.node].member.id;
            let latest = self.agreed.latest();
            // A node that has left but does not know it yet is about to exit, and clients are sent elsewhere.
            let stays = latest.is_some_and(|config| config.member(id).is_some());
            self.count(if stays {
                refusal(*error)
            } else {
                "op: refused by a node that has left"
            });
        }
        if let ClientReply::Found { now_micros, .. } = reply {
            self.check_expiry_time(at.node, *now_micros);
        }
        if let OpKind::Write(Written { key, .. })
        | OpKind::Register(registers::Attempt { key, .. }) = op.what
        {
            self.note_acknowledged(key, reply);
        }
        match (&op.what, reply) {
            (OpKind::Write(written), _) if self.has_siblings() => {
                self.on_sibling_written(at, &op, written, reply);
            }
            (OpKind::Read { key, r }, ClientReply::Found { record, .. }) if self.has_siblings() => {
                self.on_siblings_found(at, &op, *key, *r, record.as_ref());
            }
            (OpKind::Collection(_), _) => {
                return self.resume_collection(op.client, at.node, Some(reply.clone()));
            }
            (OpKind::Consume(asked), _) => self.on_consumed(at, &op, asked, reply),
            (OpKind::Snapshot(request), _) => {
                if self.on_snapshot_reply(op.client.unwrap_or_default(), *request, reply) {
                    return;
                }
            }
            (OpKind::MultiStep(parent), _) => self.check_multi_step(id, parent, reply),
            (OpKind::Register(attempt), _) => self.on_register_reply(*attempt, reply),
            (OpKind::Replay(replay), _) => self.check_replay(*replay, reply),
            (OpKind::Quiesce(version), _) => self.on_quiesced(*version, reply),
            (OpKind::Transaction(index), _) => {
                self.on_transaction_reply(op.client.unwrap_or_default(), *index, reply);
            }
            (OpKind::Bank(request), _) => self.on_bank_reply(op.client, request, reply),
            (OpKind::Write(written), ClientReply::Stored { digest, superseded }) => {
                self.on_link_stored(written.key);
                self.on_stored(at, &op, written, *digest, *superseded);
            }
            (OpKind::Prepare(written), ClientReply::Prepared { record }) => {
                self.on_prepared(*written, record);
            }
            (OpKind::Read { key, r }, ClientReply::Found { record, .. }) => {
                self.on_found(at, &op, *key, *r, record.as_ref());
            }
            (OpKind::List(listing), ClientReply::Listed { keys, next }) => {
                if self.on_listed(at, &op, listing.clone(), keys, next.as_ref()) {
                    return;
                }
            }
            (OpKind::Scan(scan), ClientReply::Scanned { .. } | ClientReply::Failed(_)) => {
                if self.on_scan_reply(at, &op, scan, reply) {
                    return;
                }
            }
            (OpKind::Write(written), ClientReply::Failed(error)) => {
                self.on_write_failed(written, *error);
            }
            (_, ClientReply::Failed(_)) => {}
            (what, reply) => {
                self.fail(Violation::new(
                    Invariant::Genuine,
                    format!("{what:?} got the response {reply:?}"),
                ));
            }
        }
        self.on_iteration_reply(id, reply);
        if let Some(client) = op.client {
            let after = self.draw_pause(client);
            self.schedule(after, Ev::Client { client });
        }
    }

    /// Returns the time until a client's next request. A backup beside a sick node hardly pauses.
    fn draw_pause(&mut self, client: usize) -> u64 {
        let is_backup = self.patient.is_some() && self.clients.is_auditing(client);
        self.rng.below(if is_backup {
            MS
        } else {
            2 * self.plan.think + 1
        })
    }

    /// Returns the ring version that the partition's shard uses.
    fn ring_at(&self, node: usize, partition: u16) -> RingVersion {
        let slots = &self.nodes[node].slots;
        let slot = slots.get(usize::from(partition) % slots.len().max(1));
        slot.map_or(RingVersion(0), Slot::ring)
    }

    /// Returns the config and placement that the shard uses.
    pub(crate) fn placed_at(&self, at: Place) -> Option<Arc<Placed>> {
        let slot = self.nodes[at.node].slots.get(usize::from(at.shard))?;
        slot.placed.clone()
    }

    pub(crate) fn raise(&mut self, key: u64, on: &[Part], version: Version) {
        let floor = self.clients.floors.entry(key).or_default();
        Arc::make_mut(floor).raise(on, version);
    }

    /// Returns whether the key's bucket is deleted. Some replicas may have dropped its data while others do not know
    /// yet.
    fn is_deleted(&self, key: u64) -> bool {
        let latest = self.agreed.latest();
        latest.is_some_and(|config| config.bucket_by_id(bucket_of(key)).is_none())
    }

    /// Records that a record is being written to a disk.
    pub(crate) fn saw(&mut self, key: &RecordKey, record: &Record) {
        if self.has_registers() {
            return self.saw_register(key, record);
        }
        if record.dead_at().is_some() {
            let at = (number_of_bytes(&key.key), record.version());
            self.clients
                .collectable
                .insert(at, record.expiry().unwrap_or(0));
        }
        self.clients.newest.saw(number_of_bytes(&key.key), record);
        self.deleted.saw(record);
    }
}

/// Returns the client operation that wrote this record. Tombstones do not identify theirs.
pub(crate) fn write_of(record: &Record) -> Option<u64> {
    if record.kind() != Kind::Value {
        return None;
    }
    record
        .value_bytes()
        .get(..8)
        .and_then(|id| id.try_into().ok())
        .map(u64::from_be_bytes)
}
