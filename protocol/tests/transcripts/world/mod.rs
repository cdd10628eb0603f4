//! A small deterministic simulator for cluster machines: virtual time, a network that drops, duplicates and
//! reorders messages, and disks that lose uncommitted writes in a crash. The seed determines the run.
//!
//! It checks these invariants at every step: one config per version, none skipped, no ballot reused across
//! restarts, no vote sent before it is on disk, and no switch before all transfers are complete.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt::Write as _;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use torc_protocol::agree::{Acceptor, Ballot};
use torc_protocol::cluster::Cluster;
use torc_protocol::cluster_admin::{AdminError, AdminId, AdminReply, AdminRequest, Status};
use torc_protocol::cluster_io::LEFTOVERS_MAX;
use torc_protocol::cluster_io::{
    ChangeOutcome, ClusterEvent, ClusterInput, ClusterOutput, ClusterSettings, Persisted,
};
use torc_protocol::cluster_message::{ClusterMessage, JoinRefusal};
use torc_protocol::message::{PeerBody, PeerMessage};
use torc_protocol::rng::Rng;
use torc_protocol::store::{Batch, CommitId, Leftover, StateKey, StoreError, Write};
use torc_protocol::time::{MS, Mono, Now, SECOND, Wall};
use torc_protocol::wire;
use torc_ring::config::{Secret, WEIGHT_DEFAULT};
use torc_ring::{BucketId, ClusterId, Config, ConfigVersion, Member, NodeId, RingVersion, Token};

const EPOCH: u64 = 1_700_000_000 * SECOND;

/// Fault injection settings.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Weather {
    /// One in this many messages is dropped; 0 for none.
    pub(crate) loss: u64,
    /// One in this many messages is duplicated; 0 for none.
    pub(crate) double: u64,
    /// Maximum message delay, in microseconds.
    pub(crate) delay: u64,
    /// One in this many commits fails; 0 for none.
    pub(crate) full_disk: u64,
}

impl Weather {
    pub(crate) const CALM: Self = Self {
        loss: 0,
        double: 0,
        delay: 2 * MS,
        full_disk: 0,
    };
    pub(crate) const STORM: Self = Self {
        loss: 8,
        double: 10,
        delay: 400 * MS,
        full_disk: 60,
    };
}

#[derive(Debug)]
enum Happening {
    Deliver {
        to: usize,
        from: NodeId,
        frame: Bytes,
    },
    Commit {
        to: usize,
        life: u64,
    },
    Answer {
        to: usize,
        life: u64,
        answer: Answer,
    },
    Wake {
        to: usize,
        life: u64,
    },
    Start {
        node: usize,
    },
}

#[derive(Clone, Copy, Debug)]
enum Answer {
    Drained(RingVersion),
    Leftovers(ConfigVersion),
    Covered(RingVersion),
    Dialled(NodeId),
    Contacts,
}

/// A node's startup mode.
#[derive(Clone, Debug)]
pub(crate) enum Flags {
    Bootstrap,
    Join(Vec<usize>),
}

pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) name: String,
    pub(crate) region: String,
    /// The last round trips given to its shards.
    pub(crate) round_trips: Vec<(NodeId, u64)>,
    /// Its messages take as long as those between regions.
    pub(crate) has_slow_link: bool,
    pub(crate) flags: Flags,
    pub(crate) disk: BTreeMap<StateKey, Bytes>,
    pub(crate) machine: Option<Cluster>,
    life: u64,
    commits: VecDeque<(CommitId, Batch)>,
    wake: Option<Mono>,
    /// The shards' ring version. Reset by a crash.
    ring: Option<RingVersion>,
    pub(crate) serves: bool,
    /// The last config version passed to the shards. Reset by a crash.
    applied: Option<ConfigVersion>,
    pub(crate) clock_ahead: i64,
    pub(crate) trusted: bool,
    pub(crate) confirmed: bool,
    /// The last time given to its shards for expiry checks.
    pub(crate) expiry_time: Option<Wall>,
    /// The last time that a majority was reported to have reached.
    pub(crate) time_reached: Option<Wall>,
    pub(crate) refused: Option<JoinRefusal>,
    pub(crate) amnesia: bool,
    pub(crate) removed: bool,
    /// Whether it left gracefully, once it has been removed.
    pub(crate) graceful: Option<bool>,
    /// Whether its shards complete their transfers and recoveries.
    pub(crate) covers: bool,
    /// The config version of its last cleanup.
    cleaned: ConfigVersion,
    /// Ranges on its disk that it does not own.
    pub(crate) leftovers: usize,
    pub(crate) replaces: Option<String>,
    /// Whether it lost power without fsync and has not recovered yet.
    pub(crate) lost: bool,
    /// The ring version at which its shards began to serve, for each start so far.
    pub(crate) served: Vec<RingVersion>,
    pub(crate) events: Vec<ClusterEvent>,
    /// Whether its advertised address is unreachable.
    pub(crate) wrong_address: bool,
}

pub(crate) struct World {
    pub(crate) now: u64,
    pub(crate) weather: Weather,
    pub(crate) nodes: Vec<Node>,
    pub(crate) decided: BTreeMap<ConfigVersion, Arc<Config>>,
    pub(crate) cut: BTreeSet<(NodeId, NodeId)>,
    rng: Rng,
    queue: BTreeMap<(u64, u64), Happening>,
    next: u64,
    ballots: BTreeMap<Ballot, (usize, u64)>,
    /// Completed transfers and recoveries, by node and ring version.
    pub(crate) covered: BTreeSet<(NodeId, RingVersion)>,
    pub(crate) replies: BTreeMap<AdminId, Result<AdminReply, AdminError>>,
    next_admin: u64,
    /// Maximum duration of a transfer or recovery, in microseconds.
    pub(crate) cover_delay: u64,
    /// The extra delay of a message between regions, in microseconds.
    pub(crate) wan_delay: u64,
    pub(crate) bootstrap_version: torc_ring::ClusterVersion,
    /// Whether a switch that lacks a required report fails the test.
    pub(crate) checks_switches: bool,
    #[cfg(feature = "mutants")]
    pub(crate) mutant: Option<torc_protocol::mutant::Mutant>,
}

pub(crate) fn member(index: usize) -> Member {
    Member {
        id: NodeId(100 + index as u64),
        name: format!("node-{index}"),
        zone: String::new(),
        weight: WEIGHT_DEFAULT,
        peer: format!("127.0.0.1:{}", 7000 + index),
        http: format!("127.0.0.1:{}", 8000 + index),
        region: torc_ring::DEFAULT_REGION.to_owned(),
    }
}

impl World {
    pub(crate) fn new(seed: u64, weather: Weather) -> Self {
        Self {
            now: SECOND,
            weather,
            nodes: Vec::new(),
            decided: BTreeMap::new(),
            cut: BTreeSet::new(),
            rng: Rng::new(seed),
            queue: BTreeMap::new(),
            next: 0,
            ballots: BTreeMap::new(),
            covered: BTreeSet::new(),
            replies: BTreeMap::new(),
            next_admin: 0,
            cover_delay: 300 * MS,
            wan_delay: 0,
            bootstrap_version: torc_ring::ClusterVersion::LATEST,
            checks_switches: true,
            #[cfg(feature = "mutants")]
            mutant: None,
        }
    }

    /// Sends an admin request to a node.
    pub(crate) fn admin(&mut self, index: usize, request: AdminRequest) -> AdminId {
        self.next_admin += 1;
        let id = AdminId(self.next_admin);
        self.input(index, ClusterInput::Admin(id, request));
        id
    }

    /// Sends an admin request and waits for the reply.
    pub(crate) fn ask(
        &mut self,
        index: usize,
        request: AdminRequest,
    ) -> Result<AdminReply, AdminError> {
        let id = self.admin(index, request);
        self.run_till(15 * SECOND, |world| world.replies.contains_key(&id));
        self.replies.remove(&id).expect("an admin reply")
    }

    pub(crate) fn status(&mut self, index: usize) -> Status {
        match self.ask(index, AdminRequest::Status) {
            Ok(AdminReply::Status(status)) => *status,
            other => panic!("no status: {other:?}"),
        }
    }

    /// Adds a node that starts after `delay` microseconds, and returns its index.
    pub(crate) fn add(&mut self, flags: Flags, delay: u64) -> usize {
        let index = self.nodes.len();
        let own = member(index);
        self.nodes.push(Node {
            id: own.id,
            name: own.name,
            region: own.region,
            round_trips: Vec::new(),
            has_slow_link: false,
            flags,
            disk: BTreeMap::new(),
            machine: None,
            life: 0,
            commits: VecDeque::new(),
            wake: None,
            ring: None,
            serves: false,
            applied: None,
            clock_ahead: 0,
            trusted: true,
            confirmed: true,
            expiry_time: None,
            time_reached: None,
            refused: None,
            amnesia: false,
            removed: false,
            graceful: None,
            covers: true,
            cleaned: ConfigVersion(0),
            leftovers: 0,
            replaces: None,
            lost: false,
            served: Vec::new(),
            events: Vec::new(),
            wrong_address: false,
        });
        self.after(delay, Happening::Start { node: index });
        index
    }

    pub(crate) fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    fn after(&mut self, delay: u64, what: Happening) {
        self.next += 1;
        self.queue.insert((self.now + delay, self.next), what);
    }

    fn one_in(&mut self, n: u64) -> bool {
        n > 0 && self.rng.between(0, n) == 0
    }

    fn index(&self, id: NodeId) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == id)
    }

    pub(crate) fn time(&self, node: usize) -> Now {
        let wall = (EPOCH + self.now).saturating_add_signed(self.nodes[node].clock_ahead);
        Now {
            mono: Mono(self.now),
            wall: Wall(wall),
        }
    }

    pub(crate) fn start(&mut self, index: usize) {
        let now = self.time(index);
        let mut own = member(index);
        own.id = self.nodes[index].id;
        own.name.clone_from(&self.nodes[index].name);
        own.region.clone_from(&self.nodes[index].region);
        let seed = self.rng.next_u64();
        let node = &mut self.nodes[index];
        if node.machine.is_some()
            || node.removed
            || node.refused.as_ref().is_some_and(JoinRefusal::is_final)
        {
            return;
        }
        node.life += 1;
        node.wake = None;
        let state = node.disk.iter().map(|(key, value)| (*key, value.clone()));
        let persisted = Persisted::read(own, state).expect("what the node wrote can be read");
        let is_used = !persisted.decided.is_empty();
        let mut settings = ClusterSettings::new(seed);
        settings.replaces.clone_from(&node.replaces);
        settings.lost = node.lost;
        settings.bootstrap_version = self.bootstrap_version;
        #[cfg(feature = "mutants")]
        {
            settings.mutant = self.mutant;
        }
        let mut machine = Cluster::new(persisted, settings, now);
        let flags = node.flags.clone();
        let life = node.life;
        if matches!(flags, Flags::Bootstrap) && !is_used {
            let secret = Secret([7; 32]);
            let cluster = ClusterId(1 + index as u64);
            machine.handle(
                now,
                ClusterInput::Bootstrap {
                    cluster,
                    seed: 7,
                    secret,
                    partition_bits: 4,
                },
            );
        }
        node.machine = Some(machine);
        if matches!(flags, Flags::Join(_)) && !is_used {
            let delay = self.rng.between(0, 50 * MS);
            self.after(
                delay,
                Happening::Answer {
                    to: index,
                    life,
                    answer: Answer::Contacts,
                },
            );
        }
        self.drain(index);
    }

    /// Crashes the node. A random prefix of its pending commits reaches the disk.
    pub(crate) fn crash(&mut self, index: usize) {
        let kept = self
            .rng
            .between(0, self.nodes[index].commits.len() as u64 + 1);
        for _ in 0..kept {
            if let Some((_, batch)) = self.nodes[index].commits.pop_front() {
                self.write(index, batch);
            }
        }
        let node = &mut self.nodes[index];
        node.commits.clear();
        node.machine = None;
        node.serves = false;
        node.ring = None;
        node.applied = None;
        (node.trusted, node.confirmed) = (true, true);
        node.life += 1;
    }

    /// Finds the pending commit that stores config versions older than the oldest one on disk. Returns its
    /// position and the number of those versions.
    pub(crate) fn older_on_its_way(&self, index: usize) -> Option<(usize, usize)> {
        let node = &self.nodes[index];
        let decided = |key: &StateKey| match key {
            StateKey::Decided(version) => Some(*version),
            _ => None,
        };
        let oldest = node.disk.keys().find_map(decided)?;
        let is_older = |write: &Write| match write {
            Write::StatePut { key, .. } => decided(key).is_some_and(|version| version < oldest),
            _ => false,
        };
        let mut batches = node.commits.iter().enumerate();
        batches.find_map(|(at, (_, batch))| {
            let older = batch.writes.iter().filter(|write| is_older(write)).count();
            (older > 0).then_some((at, older))
        })
    }

    /// Crashes the node during a commit. All earlier commits, and `writes` writes of this one, reach the disk.
    pub(crate) fn crash_within(&mut self, index: usize, commit: usize, writes: usize) {
        let commits = std::mem::take(&mut self.nodes[index].commits);
        for (at, (_, mut batch)) in commits.into_iter().take(commit + 1).enumerate() {
            if at == commit {
                batch.writes.truncate(writes);
            }
            self.write(index, batch);
        }
        self.crash(index);
    }

    /// The config versions on a node's disk.
    pub(crate) fn history(&self, index: usize) -> Vec<u64> {
        let keys = self.nodes[index].disk.keys();
        keys.filter_map(|key| match key {
            StateKey::Decided(version) => Some(version.0),
            _ => None,
        })
        .collect()
    }

    pub(crate) fn start_later(&mut self, index: usize, delay: u64) {
        self.after(delay, Happening::Start { node: index });
    }

    pub(crate) fn input(&mut self, index: usize, input: ClusterInput) {
        let now = self.time(index);
        if let Some(machine) = &mut self.nodes[index].machine {
            machine.handle(now, input);
            self.drain(index);
        }
    }

    /// Runs all events that are due up to `until`.
    pub(crate) fn run_until(&mut self, until: u64) {
        while let Some((&(at, number), _)) = self.queue.iter().next() {
            if at > until {
                break;
            }
            self.now = self.now.max(at);
            if let Some(what) = self.queue.remove(&(at, number)) {
                self.happen(what);
            }
        }
        self.now = until;
    }

    pub(crate) fn run(&mut self, us: u64) {
        self.run_until(self.now + us);
    }

    /// Runs until `condition` holds, for at most `us` microseconds. Returns whether it holds.
    pub(crate) fn run_till(&mut self, us: u64, condition: impl Fn(&Self) -> bool) -> bool {
        let until = self.now + us;
        while self.now < until {
            if condition(self) {
                return true;
            }
            self.run(50 * MS);
        }
        condition(self)
    }

    fn happen(&mut self, what: Happening) {
        match what {
            Happening::Start { node } => self.start(node),
            Happening::Deliver { to, from, frame } => {
                let message = wire::decode(&frame).expect("what was encoded decodes");
                let PeerBody::Cluster(body) = message.body else {
                    panic!("the cluster machine sends nothing else");
                };
                self.input(
                    to,
                    ClusterInput::Peer {
                        from,
                        hlc: message.hlc,
                        message: body,
                    },
                );
            }
            Happening::Commit { to, life } if self.nodes[to].life == life => self.finish_commit(to),
            Happening::Answer { to, life, answer } if self.nodes[to].life == life => {
                self.answer(to, answer);
            }
            Happening::Wake { to, life } if self.nodes[to].life == life => {
                self.nodes[to].wake = None;
                self.input(to, ClusterInput::Tick);
            }
            Happening::Commit { .. } | Happening::Answer { .. } | Happening::Wake { .. } => {}
        }
    }

    fn finish_commit(&mut self, index: usize) {
        let Some((id, batch)) = self.nodes[index].commits.pop_front() else {
            return;
        };
        if self.one_in(self.weather.full_disk) {
            self.input(index, ClusterInput::Committed(id, Err(StoreError::Full)));
            return;
        }
        self.write(index, batch);
        self.input(index, ClusterInput::Committed(id, Ok(())));
    }

    fn write(&mut self, index: usize, batch: Batch) {
        for write in batch.writes {
            match write {
                Write::StatePut { key, value } => {
                    if let StateKey::Decided(version) = key {
                        self.check_decided(version, &value);
                    }
                    if key == StateKey::Applied {
                        let version = u64::from_be_bytes(value[..].try_into().expect("8 bytes"));
                        let cleaned = self.nodes[index].cleaned.0;
                        assert!(cleaned >= version, "cleanup must precede apply");
                    }
                    self.nodes[index].disk.insert(key, value);
                }
                Write::StateDelete { key } => {
                    self.nodes[index].disk.remove(&key);
                }
                Write::Remove { .. } => panic!("a cluster machine drops no single record"),
                Write::Drop(_) => {
                    self.nodes[index].leftovers = self.nodes[index].leftovers.saturating_sub(1);
                    if self.nodes[index].leftovers == 0 {
                        self.nodes[index].cleaned = ConfigVersion(u64::MAX);
                    }
                }
                other => panic!("the cluster machine does not write {other:?}"),
            }
        }
    }

    fn check_decided(&mut self, version: ConfigVersion, value: &[u8]) {
        let config = Arc::new(wire::decode_config(value).expect("valid"));
        assert_eq!(config.version, version);
        if config.cluster != ClusterId(1) {
            return;
        }
        if let Some(known) = self.decided.get(&version) {
            assert_eq!(**known, *config, "two configs were decided for {version:?}");
            return;
        }
        if let Some(before) = self.decided.get(&ConfigVersion(version.0 - 1)) {
            self.check_switch(&Arc::clone(before), &config);
        }
        self.decided.insert(version, config);
    }

    /// Asserts that the ring switches only after all required nodes have completed under this exact ring version.
    fn check_switch(&self, before: &Config, config: &Config) {
        if before.current == config.current {
            return;
        }
        let target = before.target.as_ref().expect("a joint phase first");
        assert_eq!(*target, config.current, "switched to the target");
        let leaves = |member: &&Member| {
            !target.iter().any(|m| m.id == member.id) && !before.abandoned.contains(&member.id)
        };
        let reporters = target.iter().chain(before.current.iter().filter(leaves));
        let mut missing: BTreeSet<NodeId> = reporters.map(|member| member.id).collect();
        missing.retain(|&id| !self.covered.contains(&(id, before.ring_version)));
        if before.is_amendable() {
            missing = torc_ring::change::Participants::of(before).required(&missing);
        }
        assert!(
            missing.is_empty() || !self.checks_switches,
            "switched before {missing:?} completed their transfers"
        );
    }

    /// The ring version of the config that a node has durably applied.
    fn applied_ring(&self, index: usize) -> Option<RingVersion> {
        let stored = self.nodes[index].disk.get(&StateKey::Applied)?;
        let version = u64::from_be_bytes(stored[..].try_into().expect("eight bytes"));
        let config = self.decided.get(&ConfigVersion(version))?;
        Some(config.ring_version)
    }

    fn answer(&mut self, to: usize, answer: Answer) {
        if let Answer::Covered(ring) = answer
            && self.applied_ring(to).is_none_or(|applied| applied < ring)
        {
            // Shards transfer data only under a durably applied config.
            let life = self.nodes[to].life;
            self.after(20 * MS, Happening::Answer { to, life, answer });
            return;
        }
        let input = match answer {
            Answer::Drained(ring) => ClusterInput::Drained(ring),
            Answer::Leftovers(version) => {
                let found = self.nodes[to].leftovers;
                if found == 0 {
                    self.nodes[to].cleaned = version;
                }
                let range = |index: usize| Leftover {
                    bucket: BucketId(1),
                    first: Token(2 * index as u64),
                    last: Token(2 * index as u64),
                };
                let ranges = (0..found.min(LEFTOVERS_MAX)).map(range).collect();
                ClusterInput::Leftovers(version, Ok(ranges))
            }
            Answer::Covered(ring) => {
                self.covered.insert((self.nodes[to].id, ring));
                ClusterInput::Covered(ring)
            }
            Answer::Dialled(id) => {
                let reached = self.index(id).is_some_and(|at| {
                    self.nodes[at].machine.is_some() && !self.nodes[at].wrong_address
                });
                ClusterInput::Dialled(id, reached)
            }
            Answer::Contacts => {
                let Flags::Join(contacts) = &self.nodes[to].flags else {
                    return;
                };
                ClusterInput::Contacts(contacts.iter().map(|at| self.nodes[*at].id).collect())
            }
        };
        self.input(to, input);
    }

    /// Executes the machine's outputs and schedules its next timer.
    fn drain(&mut self, index: usize) {
        while let Some(output) = self.nodes[index]
            .machine
            .as_mut()
            .and_then(Cluster::next_output)
        {
            self.carry_out(index, output);
        }
        let life = self.nodes[index].life;
        let deadline = self.nodes[index]
            .machine
            .as_ref()
            .and_then(Cluster::next_deadline);
        let Some(at) = deadline else {
            return;
        };
        assert!(
            at.0 > self.now,
            "a timer that is due was not run: the shell would spin"
        );
        if self.nodes[index].wake.is_none_or(|wake| at < wake) {
            self.nodes[index].wake = Some(at);
            self.after(at.0 - self.now, Happening::Wake { to: index, life });
        }
    }

    fn carry_out(&mut self, index: usize, output: ClusterOutput) {
        let life = self.nodes[index].life;
        let node = &mut self.nodes[index];
        match output {
            ClusterOutput::Send(to, message) => self.carry(index, to, &message),
            ClusterOutput::Commit(id, batch) => {
                node.commits.push_back((id, batch));
                let delay = self.rng.between(MS, 8 * MS);
                self.after(delay, Happening::Commit { to: index, life });
            }
            ClusterOutput::Apply(config) => self.apply(index, &config),
            ClusterOutput::FindLeftovers(config) => {
                let answer = Answer::Leftovers(config.version);
                let delay = self.rng.between(0, 5 * MS);
                self.after(
                    delay,
                    Happening::Answer {
                        to: index,
                        life,
                        answer,
                    },
                );
            }
            ClusterOutput::AdminReply(id, reply) => {
                let before = self.replies.insert(id, reply);
                assert!(before.is_none(), "an admin request got two replies");
            }
            ClusterOutput::Dial(member) => {
                let delay = self.rng.between(MS, 20 * MS);
                let answer = Answer::Dialled(member.id);
                self.after(
                    delay,
                    Happening::Answer {
                        to: index,
                        life,
                        answer,
                    },
                );
            }
            ClusterOutput::Serve => {
                assert!(!node.serves && node.ring.is_some(), "once, after a config");
                node.serves = true;
                node.served.extend(node.ring);
            }
            ClusterOutput::Recovered => node.lost = false,
            ClusterOutput::RoundTrips(round_trips) => node.round_trips = round_trips,
            ClusterOutput::MajorityTime(time) => node.expiry_time = Some(time.wall),
            ClusterOutput::TimeReached(time) => node.time_reached = Some(time),
            ClusterOutput::ClockConfirmed(confirmed) => node.confirmed = confirmed,
            ClusterOutput::ClockTrusted(trusted) => node.trusted = trusted,
            ClusterOutput::JoinRefused(refusal) => {
                let is_final = refusal.is_final();
                node.refused = Some(refusal);
                if is_final {
                    node.removed |= node.applied.is_some();
                    self.crash(index);
                }
            }
            ClusterOutput::BootstrapRefused(_) => self.crash(index),
            ClusterOutput::Amnesia { .. } => {
                node.amnesia = true;
                self.crash(index);
            }
            ClusterOutput::Removed { graceful, .. } => {
                node.removed = true;
                node.graceful = Some(graceful);
                self.crash(index);
            }
            ClusterOutput::Event(event) => node.events.push(event),
        }
    }

    fn apply(&mut self, index: usize, config: &Config) {
        let life = self.nodes[index].life;
        let node = &mut self.nodes[index];
        assert!(
            node.disk.contains_key(&StateKey::Decided(config.version)),
            "a config is persisted before it is applied"
        );
        let stored = node.disk.get(&StateKey::Applied).map_or(0, |bytes| {
            u64::from_be_bytes(bytes[..].try_into().expect("eight bytes"))
        });
        // A restart reapplies the last applied config; a new node may start at any. After that, none is skipped.
        let expected = node.applied.map_or(stored, |last| last.0 + 1);
        let is_next = config.version.0 == expected || (node.applied.is_none() && stored == 0);
        assert!(
            is_next,
            "{} skips from {expected} to {:?}",
            node.name, config.version
        );
        node.applied = Some(config.version);
        node.cleaned = ConfigVersion(0);
        node.ring = Some(config.ring_version);
        let ring = config.ring_version;
        let delay = self.rng.between(0, self.weather.delay);
        self.after(
            delay,
            Happening::Answer {
                to: index,
                life,
                answer: Answer::Drained(ring),
            },
        );
        let has_to_cover = config.target.is_some() || config.recovers(self.nodes[index].id);
        if has_to_cover && self.nodes[index].covers {
            let answer = Answer::Covered(ring);
            let delay = delay + self.rng.between(0, self.cover_delay);
            self.after(
                delay,
                Happening::Answer {
                    to: index,
                    life,
                    answer,
                },
            );
        }
    }

    fn carry(&mut self, from: usize, to: NodeId, message: &PeerMessage) {
        self.check_votes(from, message);
        let sender = self.nodes[from].id;
        assert_ne!(sender, to, "a node must not send to itself");
        let mut frame = BytesMut::new();
        wire::encode(message, &mut frame).expect("within the limit");
        let frame = frame.freeze();
        let Some(index) = self.index(to) else {
            return;
        };
        if self.cut.contains(&(sender, to)) || self.one_in(self.weather.loss) {
            return;
        }
        let copies = 1 + u64::from(self.one_in(self.weather.double));
        for _ in 0..copies {
            let (a, b) = (&self.nodes[from], &self.nodes[index]);
            let crosses = a.region != b.region || a.has_slow_link || b.has_slow_link;
            let delay =
                self.rng.between(MS / 10, self.weather.delay) + u64::from(crosses) * self.wan_delay;
            let frame = frame.clone();
            self.after(
                delay,
                Happening::Deliver {
                    to: index,
                    from: sender,
                    frame,
                },
            );
        }
    }

    fn check_votes(&mut self, from: usize, message: &PeerMessage) {
        let PeerBody::Cluster(body) = &message.body else {
            return;
        };
        let (version, ballot, accepts) = match body {
            ClusterMessage::Prepare { ballot, .. } => {
                let life = (from, self.nodes[from].life);
                let known = *self.ballots.entry(*ballot).or_insert(life);
                assert_eq!(known, life, "a ballot is used twice");
                assert!(self.takes_part(from), "proposed before start check");
                return;
            }
            ClusterMessage::Promise {
                version, ballot, ..
            } => (*version, *ballot, false),
            ClusterMessage::Accepted { version, ballot } => (*version, *ballot, true),
            _ => return,
        };
        let node = &self.nodes[from];
        assert!(self.takes_part(from), "voted before start check");
        if node.disk.contains_key(&StateKey::Decided(version)) {
            return;
        }
        let stored = node
            .disk
            .get(&StateKey::Acceptor(version))
            .expect("the vote is on disk");
        let mut acceptor = Acceptor::decode(stored).expect("readable");
        if accepts {
            assert!(
                acceptor
                    .accepted()
                    .is_some_and(|(stored, _)| *stored >= ballot)
            );
        }
        let below = Ballot {
            hlc: torc_protocol::hlc::Hlc(ballot.hlc.0 - 1),
            node: NodeId(0),
        };
        assert!(acceptor.prepare(below).is_err(), "the promise is on disk");
    }

    /// Whether a node has passed its start check. One that has lost records votes before it serves.
    fn takes_part(&self, index: usize) -> bool {
        let node = &self.nodes[index];
        let votes = |machine: &Cluster| node.lost && machine.is_serving();
        node.serves || node.machine.as_ref().is_some_and(votes)
    }

    /// Simulates a power loss: records may be lost, but fsynced state survives.
    pub(crate) fn cut_power(&mut self, index: usize) {
        self.crash(index);
        self.nodes[index].lost = true;
    }

    pub(crate) fn latest(&self) -> Option<&Arc<Config>> {
        self.decided.values().next_back()
    }

    pub(crate) fn members(&self) -> Vec<usize> {
        let latest = self.latest().into_iter().flat_map(|config| &config.current);
        latest.filter_map(|member| self.index(member.id)).collect()
    }

    /// Returns whether all nodes, except removed and refused ones, serve the newest config and none is recovering.
    pub(crate) fn is_formed(&self) -> bool {
        self.all_but(None)
    }

    fn all_but(&self, absent: Option<usize>) -> bool {
        let absent = absent.map(|index| self.nodes[index].id);
        let Some(latest) = self.latest() else {
            return false;
        };
        self.nodes
            .iter()
            .filter(|node| !node.removed && Some(node.id) != absent)
            .filter(|node| node.refused.as_ref().is_none_or(|r| !r.is_final()))
            .all(|node| {
                node.machine.as_ref().is_some_and(|machine| {
                    machine.is_serving()
                        && node.serves
                        && latest.target.is_none()
                        && latest.recovering.is_empty()
                        && machine.applied() == latest.version
                        && machine.latest().map(|config| config.version) == Some(latest.version)
                })
            })
    }

    /// Like `is_formed`, but ignores node `absent`.
    pub(crate) fn is_formed_without(&self, absent: usize) -> bool {
        self.all_but(Some(absent))
    }

    pub(crate) fn outcomes(&self, index: usize) -> Vec<ChangeOutcome> {
        let events = self.nodes[index].events.iter();
        events
            .filter_map(|event| match event {
                ClusterEvent::Change { outcome, .. } => Some(*outcome),
                _ => None,
            })
            .collect()
    }

    /// Describes the state of every node, for failure messages.
    pub(crate) fn account(&self) -> String {
        let newest = self
            .latest()
            .map(|config| (config.version, config.ring_version));
        let mut text = format!(
            "at {} ms, decided {newest:?}, members {:?}\n",
            self.now / MS,
            self.members()
        );
        for node in &self.nodes {
            let machine = node.machine.as_ref();
            let is_news = |event: &&ClusterEvent| !matches!(event, ClusterEvent::PeerClock { .. });
            let events: Vec<_> = node.events.iter().rev().filter(is_news).take(4).collect();
            let _ = writeln!(
                text,
                "  {} up={} serves={} applied={:?} latest={:?} refused={:?} {events:?}",
                node.name,
                machine.is_some(),
                machine.is_some_and(Cluster::is_serving),
                machine.map(Cluster::applied),
                machine.and_then(|machine| machine.latest().map(|config| config.version)),
                node.refused,
            );
        }
        text
    }
}
