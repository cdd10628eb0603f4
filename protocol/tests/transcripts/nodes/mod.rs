//! In-memory nodes for transcripts. Each has one shard, and makes progress only when the test drives it.

mod disk;
mod network;
mod ops;

pub use ops::{delete, get, put, put_with, stored};

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use torc_protocol::client::{ClientOp, ClientReply, ClientRequest, RequestId, StepId};
use torc_protocol::floor::{FloorStatus, Mark};
use torc_protocol::hlc::Hlc;
use torc_protocol::io::memory_store::Tables;
use torc_protocol::message::{PeerBody, PeerMessage, RecordKey, ReplyKind};
use torc_protocol::record::Record;
use torc_protocol::shard::{Shard, ShardSettings};
use torc_protocol::shard_io::{Event, Input, Output, View};
use torc_protocol::store::{Batch, CommitId, Found, HintKey, Query, ReadId, StateKey, Write};
use torc_protocol::sync_message::SYNC_BYTES_MAX;
use torc_protocol::time::{Mono, Now, SECOND, Wall};
use torc_protocol::wire;
use torc_ring::{BucketId, ClusterId, Config, Member, NodeId, RingVersion, Secret, Token};

pub const A: NodeId = NodeId(1);
pub const B: NodeId = NodeId(2);
pub const C: NodeId = NodeId(3);
pub const D: NodeId = NodeId(4);
pub const E: NodeId = NodeId(5);
pub const F: NodeId = NodeId(6);

pub type Tune = fn(NodeId, &mut ShardSettings);
pub type Filter = fn(&PeerMessage) -> bool;

struct Node {
    id: NodeId,
    shard: Shard,
    view: Arc<View>,
    tables: Tables,
    bad_hints: BTreeSet<HintKey>,
    commits: VecDeque<(CommitId, Batch)>,
    hold_commits: bool,
    reads: VecDeque<(ReadId, Query, Option<Found>)>,
    hold_reads: bool,
    /// Whether the disk is full and refuses values and hints.
    full: bool,
    events: Vec<Event>,
    /// Number of keys read by digest scans.
    scanned: usize,
    /// Number of index entries read by sweeps.
    swept: usize,
}

pub struct Cluster {
    /// Steps of multi-step operations that have not started.
    pub steps: VecDeque<(NodeId, StepId, ClientRequest)>,
    pub hold_steps: bool,
    running_steps: BTreeMap<RequestId, StepId>,
    nodes: Vec<Node>,
    tune: Tune,
    pub now: Now,
    replies: BTreeMap<RequestId, ClientReply>,
    requests: u64,
    cuts: BTreeSet<(NodeId, NodeId)>,
    lost: Vec<(NodeId, NodeId, PeerMessage)>,
    inbox: VecDeque<(NodeId, NodeId, PeerMessage)>,
    /// Message latency, in microseconds.
    pub delay: u64,
    /// Whether the latency applies only between regions.
    pub delays_only_regions: bool,
    on_the_way: VecDeque<(Mono, (NodeId, NodeId, PeerMessage))>,
    /// Messages between nodes, lost ones included.
    pub sent: usize,
    pub sent_rings: Vec<RingVersion>,
    /// If set, the encoded bytes that each node has sent to each other node.
    pub traffic: Option<BTreeMap<(NodeId, NodeId), usize>>,
    /// Every message is delivered twice.
    pub duplicate: bool,
    pub newer: BTreeSet<(NodeId, NodeId)>,
    pub drained: BTreeSet<(NodeId, RingVersion)>,
    pub covered: Vec<(NodeId, RingVersion)>,
    /// What each node last reported as keeping it from finishing a ring change.
    pub obstacles: BTreeMap<NodeId, torc_protocol::cluster_admin::Obstacles>,
    /// The nodes that have reported the hints of their former partitions as delivered.
    pub cleared: BTreeSet<NodeId>,
    /// Whether nodes durably apply a config as soon as they drain it, which enables anti-entropy and transfers.
    pub repairs: bool,
    /// Bytes of anti-entropy and transfer messages.
    pub sync_bytes: usize,
    /// Bytes of the pages that nodes have sent for scans.
    pub scan_bytes: usize,
    /// Bytes of the keys and records that all nodes have written.
    pub record_bytes: usize,
    /// Whether all floor messages are dropped.
    pub lose_floor_messages: bool,
    /// Messages from and to this node are lost if they match.
    pub lose: Option<(NodeId, Filter)>,
    /// The time that clients wait, in microseconds.
    pub timeout: u64,
    /// The overtime of clients' requests.
    pub overtime: u64,
    /// A node whose clock is ahead, and by how many microseconds.
    pub ahead: Option<(NodeId, u64)>,
}

impl Cluster {
    pub fn new(count: u64) -> Self {
        Self::with(count, |_, _| {})
    }

    pub fn with(count: u64, tune: Tune) -> Self {
        Self::build(count, 4, tune)
    }

    pub fn with_bits(count: u64, bits: u8) -> Self {
        Self::build(count, bits, |_, _| {})
    }

    pub fn build(count: u64, bits: u8, tune: Tune) -> Self {
        let mut config = Config::bootstrap(ClusterId(1), (7, Secret([0; 32])), bits, member(1));
        config.current = (1..=count).map(member).collect();
        config.validate().expect("valid");
        let view = View::new(config);
        let now = Now {
            mono: Mono(SECOND),
            wall: Wall(1_800_000_000 * SECOND),
        };
        let nodes = (1..=count)
            .map(|id| Node::new(NodeId(id), view.clone(), now, tune))
            .collect();
        let mut cluster = Self {
            nodes,
            tune,
            now,
            replies: BTreeMap::new(),
            requests: 0,
            steps: VecDeque::new(),
            hold_steps: false,
            running_steps: BTreeMap::new(),
            cuts: BTreeSet::new(),
            lost: Vec::new(),
            inbox: VecDeque::new(),
            delay: 0,
            delays_only_regions: false,
            on_the_way: VecDeque::new(),
            sent: 0,
            sent_rings: Vec::new(),
            traffic: None,
            duplicate: false,
            newer: BTreeSet::new(),
            drained: BTreeSet::new(),
            covered: Vec::new(),
            obstacles: BTreeMap::new(),
            cleared: BTreeSet::new(),
            repairs: false,
            sync_bytes: 0,
            scan_bytes: 0,
            record_bytes: 0,
            lose_floor_messages: false,
            lose: None,
            timeout: 2 * SECOND,
            overtime: 0,
            ahead: None,
        };
        for id in 1..=count {
            cluster.configure(NodeId(id));
        }
        cluster.settle();
        cluster
    }

    fn node(&mut self, id: NodeId) -> &mut Node {
        self.nodes
            .iter_mut()
            .find(|node| node.id == id)
            .expect("a node")
    }

    fn peek(&self, id: NodeId) -> &Node {
        self.nodes
            .iter()
            .find(|node| node.id == id)
            .expect("a node")
    }

    pub fn input(&mut self, id: NodeId, input: Input) {
        let mut now = self.now;
        if let Some((_, micros)) = self.ahead.filter(|(node, _)| *node == id) {
            now.wall.0 += micros;
        }
        self.node(id).shard.handle(now, input);
        self.collect(id);
    }

    pub fn set_decoder(&mut self, decoder: &Arc<dyn torc_protocol::io::program::Decoder>) {
        for node in &mut self.nodes {
            node.shard.set_decoder(Arc::clone(decoder));
        }
    }

    pub fn defer_timers(&mut self, id: NodeId) {
        self.node(id).shard.defer_timers();
    }

    pub fn configure(&mut self, id: NodeId) {
        let view = self.view(id);
        self.input(id, Input::Config(view));
        self.input(id, Input::Serve);
    }

    pub fn client(&mut self, id: NodeId, op: ClientOp) -> RequestId {
        self.client_of(BucketId(1), id, op)
    }

    pub fn client_of(&mut self, bucket: BucketId, id: NodeId, op: ClientOp) -> RequestId {
        self.requests += 1;
        let request = RequestId(self.requests);
        let deadline = self.now.mono.plus(self.timeout);
        let body = ClientRequest {
            deadline,
            overtime: self.overtime,
            trace: Bytes::from_static(b"t"),
            bucket,
            op,
        };
        // Every transcript also shows that tracing changes nothing.
        self.node(id).shard.trace(request, &body);
        self.input(id, Input::Client(request, body));
        request
    }

    /// Returns the new trace events of a request, and discards those of others.
    pub fn trace(
        &mut self,
        id: NodeId,
        request: RequestId,
    ) -> Vec<torc_protocol::io::trace::TraceEvent> {
        let shard = &mut self.node(id).shard;
        let events = std::iter::from_fn(|| shard.next_trace_event());
        events
            .filter_map(|(of, event)| (of == request).then_some(event))
            .collect()
    }

    /// Writes a value and asserts that it is acknowledged.
    pub fn write(&mut self, id: NodeId, key: &[u8], value: &[u8]) {
        let request = self.client(id, put(key, value));
        self.settle();
        assert!(
            stored(self.reply(request)).is_some(),
            "the write succeeds: {:?}",
            self.reply(request)
        );
    }

    /// Writes a value, and leaves the commit of the resulting hint pending.
    pub fn write_holding_hint(&mut self, id: NodeId, key: &[u8], value: &[u8]) {
        self.node(id).hold_commits = true;
        let request = self.client(id, put(key, value));
        self.settle();
        self.commit(id, Ok(()));
        self.settle();
        assert!(stored(self.reply(request)).is_some(), "the write succeeds");
        assert!(matches!(
            self.waiting_writes(id)[..],
            [Write::HintPut { .. }]
        ));
    }

    pub fn believe_dead(&mut self, id: NodeId, dead: &[NodeId]) {
        self.input(id, Input::Liveness(dead.to_vec()));
    }

    pub fn raise_ring(&mut self, id: NodeId) {
        let view = View::new(self.peek(id).view.config.reissued());
        self.node(id).view = view.clone();
        self.input(id, Input::Config(view));
    }

    /// Builds `count` nodes, all of them members at first, then shrinks the ring to `current`.
    pub fn ring_of(count: u64, current: &[NodeId]) -> Self {
        let mut cluster = Self::new(count);
        cluster.rings(current, None);
        cluster
    }

    /// Applies the next ring version, with these current and target members, on every node.
    pub fn rings(&mut self, current: &[NodeId], target: Option<&[NodeId]>) {
        let view = self.next_rings(current, target);
        for id in self.nodes.iter().map(|node| node.id).collect::<Vec<_>>() {
            self.node(id).view = view.clone();
            self.input(id, Input::Config(view.clone()));
        }
        self.settle();
    }

    pub fn next_rings(&self, current: &[NodeId], target: Option<&[NodeId]>) -> Arc<View> {
        let newest = self.nodes.iter().map(|node| &node.view.config);
        let newest = newest.max_by_key(|config| config.version).expect("nodes");
        let members =
            |ids: &[NodeId]| -> Vec<Member> { ids.iter().map(|id| member(id.0)).collect() };
        let mut config = newest.reissued();
        config.current = members(current);
        config.target = target.map(members);
        config.validate().expect("valid");
        View::new(config)
    }

    pub fn apply_view(&mut self, id: NodeId, view: &Arc<View>) {
        self.node(id).view = view.clone();
        self.input(id, Input::Config(view.clone()));
    }

    pub fn restart(&mut self, id: NodeId) {
        self.restart_unconfigured(id);
        self.configure(id);
        self.settle();
    }

    pub fn restart_unconfigured(&mut self, id: NodeId) {
        let (now, tune) = (self.now, self.tune);
        let node = self.node(id);
        let fresh = Node::new(id, node.view.clone(), now, tune);
        let old = std::mem::replace(node, fresh);
        node.tables = old.tables;
        node.events = old.events;
        let mut settings = settings(id, tune, node.bound());
        settings.newest_bound = node.newest_bound();
        settings.store_empty = node.tables.records.is_empty();
        settings.change_logs = node.tables.logs.keys().copied().collect();
        node.shard = Shard::new(settings, &node.totals(), now);
        for (key, mark) in &node.tables.states {
            match *key {
                StateKey::Floor(bucket, partition) => {
                    node.shard.restore_floor(bucket, partition, mark);
                }
                StateKey::Estimate(bucket, partition) => {
                    node.shard.restore_estimate(bucket, partition, mark);
                }
                StateKey::Unsettled(bucket, token) => node.shard.restore_unsettled(bucket, token),
                StateKey::Progress(bucket, partition) => {
                    node.shard.restore_progress(bucket, partition, mark);
                }
                _ => {}
            }
        }
        for extent in node.tables.journal_extents() {
            node.shard.restore_journal(extent);
        }
    }

    /// Returns the node's persisted floor mark for partition 0.
    pub fn mark(&self, id: NodeId) -> Mark {
        let key = StateKey::Floor(BucketId(1), torc_ring::PartitionId(0));
        let stored = self.peek(id).tables.states.get(&key);
        stored
            .and_then(|bytes| Mark::decode(bytes))
            .unwrap_or_default()
    }

    pub fn lag(&self, id: NodeId) -> Option<torc_protocol::io::lag::LagReport> {
        self.peek(id).shard.lag(self.now)
    }

    pub fn floor_status(&self, id: NodeId) -> FloorStatus {
        self.peek(id).shard.floor_status()
    }

    /// Stores `mark` for partition 0 and restarts the node.
    pub fn set_mark(&mut self, id: NodeId, mark: Mark) {
        let key = StateKey::Floor(BucketId(1), torc_ring::PartitionId(0));
        self.node(id).tables.states.insert(key, mark.encode());
        self.restart(id);
    }

    /// Resets the node's persisted floor to 0, as the loss of a file does.
    pub fn lose_floor(&mut self, id: NodeId) {
        let mark = Mark {
            floor: Hlc(0),
            ..self.mark(id)
        };
        let key = StateKey::Floor(BucketId(1), torc_ring::PartitionId(0));
        self.node(id).tables.states.insert(key, mark.encode());
    }

    pub fn advance(&mut self, micros: u64) {
        let end = self.now.mono.plus(micros);
        self.settle();
        loop {
            let next = self
                .nodes
                .iter()
                .filter_map(|node| node.shard.next_deadline())
                .chain(self.on_the_way.front().map(|(at, _)| *at))
                .min();
            let at = next
                .filter(|&at| at <= end)
                .unwrap_or(end)
                .max(self.now.mono);
            self.now.wall.0 += at.since(self.now.mono);
            self.now.mono = at;
            let arrived = self.on_the_way.partition_point(|(due, _)| *due <= at);
            let messages = self.on_the_way.drain(..arrived).map(|(_, message)| message);
            self.inbox.extend(messages);
            for id in self.nodes.iter().map(|node| node.id).collect::<Vec<_>>() {
                self.input(id, Input::Tick);
            }
            self.settle();
            if at == end {
                return;
            }
        }
    }

    /// Submits the oldest waiting step to its node, and returns it.
    pub fn start_step(&mut self) -> Option<ClientOp> {
        let (node, step, body) = self.steps.pop_front()?;
        self.requests += 1;
        let (request, op) = (RequestId(self.requests), body.op.clone());
        self.running_steps.insert(request, step);
        self.input(node, Input::Client(request, body));
        Some(op)
    }

    /// Delivers all messages, commits and reads that are not held, until none is left.
    pub fn settle(&mut self) {
        loop {
            if !self.hold_steps && self.start_step().is_some() {
                continue;
            }
            if let Some((from, to, message)) = self.inbox.pop_front() {
                for _ in 0..=usize::from(self.duplicate) {
                    self.input(to, Input::Peer(from, message.clone()));
                }
                continue;
            }
            let ids: Vec<NodeId> = self.nodes.iter().map(|node| node.id).collect();
            let mut quiet = true;
            for id in ids {
                if !self.peek(id).hold_commits && !self.peek(id).commits.is_empty() {
                    let result = self.peek(id).room_for_next();
                    self.commit(id, result);
                    quiet = false;
                }
                if !self.peek(id).hold_reads {
                    quiet &= !self.answer_read(id);
                }
            }
            if quiet && self.inbox.is_empty() {
                return;
            }
        }
    }

    fn collect(&mut self, id: NodeId) {
        let mut applied = None;
        while let Some(output) = self.node(id).shard.next_output() {
            match output {
                Output::Step(step, request) => self.steps.push_back((id, step, *request)),
                Output::Evaluate(mut evaluation) => {
                    evaluation.run();
                    self.input(id, Input::Evaluated(evaluation));
                }
                Output::Reply(request, reply) => {
                    if let Some(step) = self.running_steps.remove(&request) {
                        self.input(id, Input::StepDone(step, reply));
                        continue;
                    }
                    assert!(
                        self.replies.insert(request, reply).is_none(),
                        "a request got two replies"
                    );
                }
                Output::Send(to, message) => {
                    self.sent += 1;
                    if let Some(traffic) = &mut self.traffic {
                        *traffic.entry((id, to)).or_default() +=
                            wire::encode(&message, &mut BytesMut::new()).expect("encodes");
                    }
                    if let PeerBody::Request(request) = &message.body {
                        self.sent_rings.push(request.ring);
                    }
                    if let PeerBody::Sync(_) = &message.body {
                        let mut frame = BytesMut::new();
                        let len = wire::encode(&message, &mut frame).expect("encodes");
                        assert!(len <= SYNC_BYTES_MAX + (64 << 10), "{len} bytes");
                        self.sync_bytes += len;
                    }
                    if let PeerBody::Reply(reply) = &message.body
                        && let ReplyKind::Scanned(_) | ReplyKind::ScannedShare(_) = reply.kind
                    {
                        self.scan_bytes +=
                            wire::encode(&message, &mut BytesMut::new()).expect("encodes");
                    }
                    let floor = matches!(message.body, PeerBody::Floor(_));
                    let matches = self.lose.is_some_and(|(node, filter)| {
                        (node == id || node == to) && filter(&message)
                    });
                    if self.cuts.contains(&(id, to))
                        || matches
                        || (floor && self.lose_floor_messages)
                    {
                        self.lost.push((id, to, message));
                    } else if self.delay > 0
                        && !(self.delays_only_regions
                            && self.peek(id).view.ring.same_region(id, to))
                    {
                        let at = self.now.mono.plus(self.delay);
                        self.on_the_way.push_back((at, (id, to, message)));
                    } else {
                        self.inbox.push_back((id, to, message));
                    }
                }
                Output::Read(read, query) => self.node(id).reads.push_back((read, query, None)),
                Output::Commit(commit, batch) => self.node(id).commits.push_back((commit, batch)),
                Output::Drained(ring) => {
                    self.drained.insert((id, ring));
                    applied = Some(ring).filter(|_| self.repairs);
                }
                Output::Covered(ring) => self.covered.push((id, ring)),
                Output::Obstacles(_, obstacles) => _ = self.obstacles.insert(id, obstacles),
                Output::HintsCleared(_) => _ = self.cleared.insert(id),
                Output::Garbage(_) => panic!("these nodes store no collection"),
                Output::ToShard(..) => panic!("these nodes have one shard"),
                Output::NewerConfig(from, _) => {
                    self.newer.insert((id, from));
                }
                Output::Event(event) => self.node(id).events.push(event),
            }
        }
        if let Some(ring) = applied {
            self.input(id, Input::Applied(ring));
        }
    }

    /// Enables anti-entropy and transfers on every node.
    pub fn repair(&mut self) {
        self.repairs = true;
        for id in self.ids() {
            let ring = self.ring(id);
            self.input(id, Input::Applied(ring));
        }
        self.settle();
    }

    pub fn ids(&self) -> Vec<NodeId> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    /// Returns the next config, with one more bucket and the same ring.
    pub fn with_bucket(&self, name: &str) -> Arc<View> {
        let config = &self.nodes[0].view.config;
        let mut buckets = config.buckets.clone();
        buckets.push(torc_ring::Bucket::new(config.next_bucket, name));
        View::new(config.with_buckets(buckets, BucketId(config.next_bucket.0 + 1)))
    }

    /// Applies `view` on a node, creating the node if it does not exist.
    pub fn apply(&mut self, id: NodeId, view: &Arc<View>) {
        if !self.nodes.iter().any(|node| node.id == id) {
            let node = Node::new(id, view.clone(), self.now, self.tune);
            self.nodes.push(node);
        }
        self.node(id).view = view.clone();
        self.configure(id);
    }

    /// Returns all records on the node's disk.
    pub fn records(&self, id: NodeId) -> &BTreeMap<RecordKey, Record> {
        &self.peek(id).tables.records
    }

    pub fn scanned(&self, id: NodeId) -> usize {
        self.peek(id).scanned
    }

    pub fn swept(&self, id: NodeId) -> usize {
        self.peek(id).swept
    }

    /// Shuts a node down gracefully and restarts it.
    pub fn restart_cleanly(&mut self, id: NodeId) {
        self.input(id, Input::Stop);
        self.settle();
        self.input(id, Input::Save);
        self.settle();
        assert!(self.peek(id).shard.is_idle(), "all state is persisted");
        let node = self.node(id);
        let (trees, others) = std::mem::take(&mut node.tables.states)
            .into_iter()
            .partition(|(key, _)| matches!(key, StateKey::Tree(..)));
        node.tables.states = others;
        let trees: BTreeMap<StateKey, Bytes> = trees;
        self.restart_unconfigured(id);
        let node = self.node(id);
        for (key, bytes) in trees {
            if let StateKey::Tree(bucket, partition) = key {
                node.shard.restore_tree(bucket, partition, bytes);
            }
        }
        self.configure(id);
        self.settle();
    }

    pub fn reply(&self, request: RequestId) -> Option<ClientReply> {
        self.replies.get(&request).cloned()
    }

    /// The value that a read found, if it is visible.
    pub fn found(&self, request: RequestId) -> Option<Bytes> {
        match self.reply(request) {
            Some(ClientReply::Found { record, now_micros }) => record
                .filter(|record| record.is_visible(now_micros))
                .map(|record| record.value_bytes()),
            other => panic!("the read did not return Found: {other:?}"),
        }
    }

    pub fn events(&self, id: NodeId) -> &[Event] {
        &self.peek(id).events
    }

    pub fn open(&self, id: NodeId) -> usize {
        self.peek(id).shard.open_requests()
    }

    pub fn shard(&self, id: NodeId) -> &Shard {
        &self.peek(id).shard
    }

    pub fn is_idle(&self, id: NodeId) -> bool {
        self.peek(id).shard.is_idle()
    }

    /// Returns the node's next timer deadline.
    pub fn wakes_at(&self, id: NodeId) -> Option<Mono> {
        self.peek(id).shard.next_deadline()
    }

    pub fn view(&self, id: NodeId) -> Arc<View> {
        self.peek(id).view.clone()
    }

    pub fn ring(&self, id: NodeId) -> RingVersion {
        self.peek(id).view.config.ring_version
    }

    /// Returns the replicas of a key and its first fallback replica.
    pub fn placement(&self, key: &[u8]) -> (Vec<NodeId>, NodeId) {
        let view = &self.nodes[0].view;
        let partition = record_key(key).token.partition(view.config.partition_bits);
        (
            view.ring.owners(3, partition).to_vec(),
            view.ring.stand_ins(3, partition)[0],
        )
    }
}

impl Node {
    fn new(id: NodeId, view: Arc<View>, now: Now, tune: Tune) -> Self {
        Self {
            id,
            shard: Shard::new(settings(id, tune, Hlc(0)), &[], now),
            view,
            tables: Tables::default(),
            bad_hints: BTreeSet::new(),
            commits: VecDeque::new(),
            hold_commits: false,
            reads: VecDeque::new(),
            hold_reads: false,
            full: false,
            events: Vec::new(),
            scanned: 0,
            swept: 0,
        }
    }
}

pub fn member(id: u64) -> Member {
    Member {
        id: NodeId(id),
        name: format!("n{id}"),
        zone: format!("z{id}"),
        weight: 100,
        peer: format!("h:{id}"),
        http: format!("h:{}", 100 + id),
        region: torc_ring::DEFAULT_REGION.to_owned(),
    }
}

fn settings(id: NodeId, tune: Tune, bound: Hlc) -> ShardSettings {
    let mut settings = ShardSettings::new(id, 0, 1);
    settings.zone = format!("z{}", id.0);
    settings.durable_bound = bound;
    settings.seed = bound.0 ^ id.0;
    tune(id, &mut settings);
    settings
}

fn record_key(key: &[u8]) -> RecordKey {
    let bucket = BucketId(1);
    RecordKey {
        bucket,
        token: Token::of(7, bucket, key),
        key: Bytes::copy_from_slice(key),
    }
}
