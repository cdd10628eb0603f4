//! Simulated nodes: their state, startup and shutdown. A *life* is one run of a node's process.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_protocol::cluster::Cluster;
use torc_protocol::cluster_io::{ClusterInput, ClusterSettings, Persisted};
use torc_protocol::message::RecordKey;
use torc_protocol::shard::{Ledger, Shard, ShardSettings};
use torc_protocol::store::{Hint, HintKey, StateKey, Write};
use torc_protocol::time::{MS, Mono, Now, SECOND, Wall};
use torc_protocol::wire;
use torc_ring::{
    ClusterId, Config, ConfigVersion, DEFAULT_REGION, Member, NodeId, RingVersion, Secret,
};

use super::rollback::Snapshot;
use super::stop::Stopping;
use super::{Ev, World};
use crate::absence::Absence;
use crate::check::books::Hints;
use crate::check::exchanges::Drain;
use crate::check::order::Floor;
use crate::disk::Disk;
use crate::place::Placed;
use crate::plan::{Formation, Plan, REGIONS};

/// The target age of anti-entropy's last agreement between replicas, in microseconds.
const AGE_TARGET: u64 = 20 * SECOND;
/// Wall clock at the start of a run, in microseconds since 1970.
pub(crate) const EPOCH: u64 = 1_800_000_000 * SECOND;
/// The cluster's secret; nothing here depends on it.
pub(super) const SECRET: Secret = Secret([0; 32]);

/// One shard, or the cluster machine, of one life of a node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    pub(crate) node: usize,
    pub(crate) life: u32,
    /// Index of the shard; [`CLUSTER`] for the cluster machine.
    pub(crate) shard: u8,
}

/// The maximum number of shards of a simulated node.
pub(super) const SHARDS_MAX: u8 = 4;
/// The shard index that identifies the cluster machine's commits.
pub(super) const CLUSTER: u8 = u8::MAX;

pub(crate) struct Slot {
    pub(crate) shard: Shard,
    pub(super) tick_at: Option<u64>,
    /// The arrival time of the last message sent to it from within the node. These messages keep their order.
    pub(super) mail_at: u64,
    /// The config and placement that it uses.
    pub(crate) placed: Option<Arc<Placed>>,
    /// Those that it has replaced since its last commit. A snapshot may have held back batches that were built under them.
    pub(crate) replaced: Vec<Arc<Placed>>,
    pub(crate) drained: RingVersion,
    /// Its record commits in flight.
    pub(super) drain: Drain,
    /// The number of commits of any kind whose outcome it has not received.
    pub(super) open_commits: usize,
    /// The number of waiting hints by target, as last reported.
    pub(crate) waiting: BTreeMap<NodeId, u64>,
    /// Its last lag report, and the time of that.
    pub(super) lag: Option<(Mono, torc_protocol::io::lag::LagReport)>,
}

impl Slot {
    /// Returns the ring version that the shard uses.
    pub(crate) fn ring(&self) -> RingVersion {
        let placed = self.placed.as_ref();
        placed.map_or(RingVersion(0), |placed| placed.view.config.ring_version)
    }
}

/// The cluster machine of one life.
pub(crate) struct Machine {
    pub(crate) cluster: Cluster,
    pub(super) tick_at: Option<u64>,
    pub(super) mail_at: u64,
    /// The last config version that it applied in this life.
    pub(super) handed: Option<ConfigVersion>,
    pub(super) drained: Gather,
    pub(super) covered: Gather,
    pub(super) hints_cleared: Gather,
    /// Whether a peer has told this node that it remembers a later state than the node's disk holds.
    pub(super) warned: bool,
}

/// The shards that have reported the same ring version.
#[derive(Clone, Debug, Default)]
pub(super) struct Gather {
    ring: RingVersion,
    shards: BTreeSet<u8>,
}

impl Gather {
    /// Records a shard's report. Returns whether all shards have now reported.
    pub(super) fn add(&mut self, shard: u8, ring: RingVersion, of: usize) -> bool {
        if ring > self.ring {
            self.ring = ring;
            self.shards.clear();
        }
        ring == self.ring && self.shards.insert(shard) && self.shards.len() == of
    }
}

/// Whether a node returns with its own data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    /// Its disk is intact.
    Stays,
    /// Its disk was restored to an old image, which it must detect.
    SetBack,
}

pub(crate) struct Node {
    pub(crate) member: Member,
    /// The number of times that it has lost its identity.
    incarnation: u64,
    pub(crate) life: u32,
    /// Empty while the node is down.
    pub(crate) slots: Vec<Slot>,
    /// None while the node is down.
    pub(crate) machine: Option<Machine>,
    pub(crate) fate: Fate,
    /// Whether it has not been started yet.
    pub(crate) dormant: bool,
    /// Whether it is about to be removed by force, so that its data counts as lost.
    pub(crate) doomed: bool,
    /// The member that it will replace.
    pub(crate) replaces: Option<String>,
    pub(crate) serving: bool,
    /// When its shards were last given a config.
    pub(crate) applied_at: u64,
    pub(crate) stopping: Stopping,
    pub(crate) disk: Disk,
    /// Whether it has lost a file, so that deleted values have reappeared.
    pub(crate) relics: bool,
    /// An earlier image of the disk.
    pub(crate) image: Option<Disk>,
    /// A copy of the disk that is about to be restored.
    pub(super) snapshot: Option<Snapshot>,
    pub(crate) offset: i64,
    /// The drift of its clock, in parts per million.
    pub(crate) rate: i64,
    pub(crate) paused_until: u64,
    /// The time until which its disk is slow.
    pub(crate) slow_until: u64,
    /// The completion time of the last fsync that a commit waits for.
    pub(crate) synced_at: u64,
    pub(crate) believed_dead: BTreeSet<NodeId>,
    pub(crate) books: Hints,
    /// The hints that it removed while their target lacked the write.
    pub(crate) dropped_hints: Vec<(HintKey, Hint)>,
    /// The placement under which a shard asked to delete each hint. A slow disk may do so under a later one.
    pub(crate) hint_deletions: BTreeMap<HintKey, Arc<Placed>>,
}

impl Node {
    pub(super) fn new(at: usize, zones: u64, plan: &Plan) -> Self {
        Self {
            member: member(at, 0, format!("z{}", at as u64 % zones), plan),
            incarnation: 0,
            life: 0,
            slots: Vec::new(),
            machine: None,
            fate: Fate::Stays,
            dormant: at >= plan.nodes,
            doomed: false,
            replaces: None,
            serving: false,
            applied_at: 0,
            stopping: Stopping::No,
            disk: Disk::new(plan.fsync, plan.mutant),
            relics: false,
            image: None,
            snapshot: None,
            offset: 0,
            rate: 0,
            paused_until: 0,
            slow_until: 0,
            synced_at: 0,
            believed_dead: BTreeSet::new(),
            books: Hints::default(),
            dropped_hints: Vec::new(),
            hint_deletions: BTreeMap::new(),
        }
    }

    pub(crate) fn is_up(&self) -> bool {
        self.machine.is_some()
    }

    /// Returns whether the node accepts client requests.
    pub(crate) fn is_open(&self) -> bool {
        self.is_up() && self.stopping == Stopping::No
    }

    /// Returns the newest config that the node has stored as decided.
    pub(crate) fn latest(&self) -> Option<&Arc<Config>> {
        self.machine.as_ref().and_then(|m| m.cluster.latest())
    }
}

/// Returns the index of the node that has or had this identity.
pub(crate) fn place_of(id: NodeId) -> usize {
    (id.0 as usize - 1) % 100
}

fn member(at: usize, incarnation: u64, zone: String, plan: &Plan) -> Member {
    let region = plan
        .regions
        .as_ref()
        .map_or(DEFAULT_REGION, |it| REGIONS[it.of_node[at]]);
    let id = at as u64 + 1 + 100 * incarnation;
    Member {
        id: NodeId(id),
        name: format!("n{id}"),
        zone,
        weight: 100,
        peer: format!("n{id}:1"),
        http: format!("n{id}:2"),
        region: region.to_owned(),
    }
}

impl World {
    pub(crate) fn clock(&self, node: usize) -> Now {
        let this = &self.nodes[node];
        let drifted = i64::try_from(self.now).unwrap_or(0) / 1_000 * this.rate / 1_000;
        let wall = (EPOCH + self.now).saturating_add_signed(this.offset + drifted);
        Now {
            mono: Mono(self.now),
            wall: Wall(wall),
        }
    }

    pub(super) fn alive(&self, node: usize, life: u32) -> bool {
        self.nodes[node].life == life && self.nodes[node].is_up()
    }

    /// Returns whether the newest config includes every started node, all of them serve under it, and none is
    /// recovering. While a member's data is lost, no node can join.
    pub(crate) fn is_formed(&self) -> bool {
        let Some(latest) = self.agreed.latest() else {
            return false;
        };
        let can_join = self.lost_members() == 0;
        let settled = latest.target.is_none() && latest.recovering.is_empty();
        let nodes = self.nodes.iter();
        let mut started = nodes.filter(|n| !n.dormant);
        settled
            && started.all(|node| {
                let is_member = latest.member(node.member.id).is_some();
                if !is_member && !can_join {
                    return true;
                }
                latest
                    .member(node.member.id)
                    .is_some_and(|m| m.peer == node.member.peer)
                    && node.serving
                    && node
                        .machine
                        .as_ref()
                        .is_some_and(|machine| machine.cluster.applied() == latest.version)
            })
    }

    /// Stores the first config on the disks of the nodes that start with it.
    pub(super) fn prepare_disks(&mut self) {
        let first = match self.plan.formation {
            Formation::Formed => self.plan.nodes,
            Formation::Joined => 1,
            Formation::Bootstrapped => 0,
        };
        if first == 0 {
            return;
        }
        let members: Vec<Member> = self.nodes[..first]
            .iter()
            .map(|node| node.member.clone())
            .collect();
        let seeds = (self.token_seed, SECRET);
        let mut config = Config::bootstrap(ClusterId(1), seeds, self.plan.bits, members[0].clone());
        config.current = members;
        // Half of the plain worlds stay at the first cluster version, which does not account for lag.
        if self.plan.faults.addresses > 0
            || self.plan.faults.long_jumps > 0
            || self.plan.seed % 2 == 1
            || self.plan.is_large()
        {
            config.cluster_version = torc_ring::ClusterVersion::LATEST;
        }
        let bucket = &mut config.buckets[0];
        (bucket.n, bucket.r, bucket.w) = (self.plan.n, self.plan.r, self.plan.w);
        bucket.read_repair = self.plan.repair;
        bucket.conflict = self.plan.conflict;
        // A cluster that begins in one region names none.
        if let Some(regions) = self
            .plan
            .regions
            .as_ref()
            .filter(|it| it.replicas[0] < self.plan.n)
        {
            bucket.replicas = crate::regions::replicas(regions.replicas, self.plan.seed as usize);
        }
        if self.plan.regions.is_some()
            || self.has_registers()
            || self.has_siblings()
            || self.plan.scans()
            || self.plan.takes_snapshots()
            || self.plan.follows_changes()
        {
            config.cluster_version = torc_ring::ClusterVersion::LATEST;
        }
        if let Some(upgrade) = self.plan.upgrade {
            config.cluster_version = upgrade.from;
        }
        config.set_initial_layout(super::BUCKET, None, 0);
        config.set_initial_change_log(super::BUCKET, self.plan.change_log_bytes());
        let value = wire::encode_config(&config).expect("a small config");
        for node in &mut self.nodes[..first] {
            node.disk.plant(Write::StatePut {
                key: StateKey::Decided(config.version),
                value: value.clone(),
            });
            node.disk.plant(Write::StatePut {
                key: StateKey::Applied,
                value: config.version.0.to_be_bytes().to_vec().into(),
            });
        }
        self.decided(config);
    }

    pub(crate) fn start(&mut self, node: usize) {
        let this = &self.nodes[node];
        if this.is_up() || this.dormant || self.is_absent(node, Absence::Stopped) {
            return;
        }
        // The deletion of its holes may not have reached the disk.
        self.nodes[node].disk.lost |= self.holes_of(node).is_some();
        self.note_marks_found(node);
        self.check_indexed(node);
        if self.has_begun_to_gain(node) {
            self.count("rare: crash as it gained partitions");
        }
        // Large worlds and those with regions have more nodes, and each shard takes time.
        let shards_max = if self.plan.regions.is_some() || self.plan.is_large() {
            1
        } else {
            SHARDS_MAX
        };
        let count = self.rng.pick(&[1, 1, 2, shards_max]);
        let now = self.clock(node);
        let seed = self.rng.word();
        let this = &mut self.nodes[node];
        this.life += 1;
        this.serving = false;
        this.believed_dead.clear();
        let life = this.life;
        self.note(format_args!(
            "n{node} starts life {life} with {count} shards"
        ));
        let ledger = Ledger::default();
        for index in 0..count {
            self.start_shard(node, index, count, seed, &ledger);
        }
        self.restore_trees(node);
        self.start_machine(node, seed, now);
        if !self.plan.fsync {
            self.schedule(50 * MS, Ev::Sync { node, life });
        }
    }

    /// Returns whether a node holds records that its applied config does not assign to it.
    fn has_begun_to_gain(&mut self, node: usize) -> bool {
        let applied = self.nodes[node].disk.visible.applied();
        let Some(config) = self.agreed.at(applied).cloned() else {
            return false;
        };
        let view = self.placed(&config).view.clone();
        let (this, bits) = (&self.nodes[node], self.plan.bits);
        let is_other = |key: &RecordKey| {
            let exists = config.bucket_by_id(key.bucket).is_some();
            exists && !view.keeps(this.member.id, key.bucket, key.token.partition(bits))
        };
        this.disk.visible.records.keys().any(is_other)
    }

    fn start_shard(&mut self, node: usize, index: u8, count: u8, seed: u64, ledger: &Ledger) {
        let (now, holes) = (self.clock(node), self.holes_of(node));
        let plan = &self.plan;
        let this = &mut self.nodes[node];
        let totals = this.disk.visible.totals();
        let mut settings = ShardSettings::new(this.member.id, index, count);
        settings.zone.clone_from(&this.member.zone);
        settings.ledger = ledger.clone();
        let has_default_rates = plan.seed.is_multiple_of(2);
        settings.raises_repair_rate = has_default_rates;
        settings.raises_hint_rate = has_default_rates;
        settings.raises_transfer_rate = has_default_rates;
        settings.durable_bound = this.disk.visible.shards_bound();
        settings.newest_bound = this.disk.visible.newest_bound();
        settings.store_empty = this.disk.visible.records.is_empty();
        settings.lost = this.disk.lost_any;
        settings.holes = holes.unwrap_or_default();
        settings.change_feed = true;
        settings.change_logs = this.disk.visible.logs.keys().copied().collect();
        settings.always_fsyncs = plan.fsync;
        if plan.archives_receipts() || (plan.has_transactions() && plan.seed % 5 < 2) {
            settings.inline_receipts_max = 1 + (plan.seed / 4 % 3) as usize;
        }
        settings.call_window_min = [16, 16, 16, 16, 16, 2, 1][(plan.seed % 7) as usize];
        if plan.seed % 11 == 10 {
            (settings.large_round_bytes, settings.unsized_rounds_max) = (64, 1);
            settings.large_rounds_bytes_max = 512;
        }
        if plan.seed % 3 == 2 {
            // Holds a few ballots, and no register.
            settings.ballot_cache_bytes = 1 << 10;
        }
        if plan.seed % 13 < 4 {
            // Partitions count as large, and rebuilds need several attempts.
            settings.small_partition_bytes = plan.seed % 2 * 256;
            (settings.rebuild_drops_max, settings.watched_keys_max) = (1, 2);
        }
        if plan.seed % 7 == 3 && plan.upgrade.is_none() && plan.seed % 2 == 1 {
            // A few fingerprints, so that sessions read the journals from disk.
            settings.tree_bytes_max = 256;
        }
        if plan.seed % 5 == 3 {
            // A few entries, so that a replica which was down has to walk.
            settings.journal_bytes_max = 1 << 10;
        }
        // Opening a store syncs what it replays.
        this.disk.sync();
        settings.seed = seed.wrapping_add(u64::from(index) << 32);
        settings.drift_max = plan.drift_max;
        settings.hint_bytes_max = plan.hint_bytes_max;
        settings.hint_age_max = plan.hint_age_max;
        settings.ops_max = plan.ops_max;
        settings.lingering_max = plan.lingering_max;
        settings.antientropy_age_target = AGE_TARGET;
        settings.collect_wait_max = 10 * SECOND;
        if plan.faults.twins == 0 {
            // Scrubbing would repair what anti-entropy misses before any check sees it.
            settings.scrub_rate = 0;
        }
        settings.floor_interval = plan.floor_interval;
        settings.floor_margin = plan.floor_margin;
        settings.mutant = plan.mutant;
        let mut waiting: BTreeMap<NodeId, u64> = BTreeMap::new();
        for total in totals.iter().filter(|total| total.slot % count == index) {
            *waiting.entry(total.target).or_default() += total.count;
        }
        let mut shard = Shard::new(settings, &totals, now);
        shard.set_decoder(self.clients.codec.clone());
        for (bucket, partition, mark) in this.disk.visible.floors() {
            shard.restore_floor(bucket, partition, mark);
        }
        for (key, value) in &this.disk.visible.states {
            match *key {
                StateKey::Unsettled(bucket, token) => shard.restore_unsettled(bucket, token),
                StateKey::Estimate(bucket, at) => shard.restore_estimate(bucket, at, value),
                StateKey::Progress(bucket, partition) => {
                    shard.restore_progress(bucket, partition, value);
                }
                _ => {}
            }
        }
        for extent in this.disk.visible.journal_extents() {
            shard.restore_journal(extent);
        }
        this.slots.push(Slot {
            shard,
            tick_at: None,
            mail_at: 0,
            placed: None,
            replaced: Vec::new(),
            drained: RingVersion(0),
            drain: Drain::default(),
            open_commits: 0,
            waiting,
            lag: None,
        });
    }

    fn start_machine(&mut self, node: usize, seed: u64, now: Now) {
        let mut settings = ClusterSettings::new(seed);
        settings.drift_max = self.plan.drift_max;
        settings.mutant = self.plan.mutant;
        settings.lost = self.nodes[node].disk.lost_any;
        settings.replaces.clone_from(&self.nodes[node].replaces);
        let this = &mut self.nodes[node];
        let state = this.disk.visible.states.clone();
        let persisted =
            Persisted::read(this.member.clone(), state).expect("what a node wrote can be read");
        let is_new = persisted.decided.is_empty();
        let incarnation = this.incarnation;
        this.machine = Some(Machine {
            cluster: Cluster::new(persisted, settings, now),
            tick_at: None,
            mail_at: 0,
            handed: None,
            drained: Gather::default(),
            covered: Gather::default(),
            hints_cleared: Gather::default(),
            warned: false,
        });
        if !is_new {
            self.after_cluster(node);
        } else if node == 0 && incarnation == 0 && self.is_unfounded() {
            let bootstrap = ClusterInput::Bootstrap {
                cluster: ClusterId(1),
                seed: self.token_seed,
                secret: SECRET,
                partition_bits: self.plan.bits,
            };
            self.cluster_input(node, bootstrap);
        } else {
            self.name_contacts(node);
        }
    }

    /// Returns whether no disk has a config. A crash before the first commit leaves this state, and `--bootstrap` repeats.
    fn is_unfounded(&self) -> bool {
        let mut disks = self.nodes.iter().map(|it| &it.disk.visible);
        self.agreed.at(2).is_none() && disks.all(|it| it.decided() == 0)
    }

    /// Gives a joining node the other nodes as contacts.
    pub(crate) fn name_contacts(&mut self, node: usize) {
        let others = self.nodes.iter().enumerate();
        let others = others.filter(|(at, other)| *at != node && !other.dormant);
        let contacts = others.map(|(_, other)| other.member.id).collect();
        self.cluster_input(node, ClusterInput::Contacts(contacts));
    }

    /// Crashes a node. In runs with power cuts, only the process dies and nothing is lost. Otherwise, the machine
    /// crashes with it.
    pub(crate) fn crash(&mut self, node: usize) {
        self.note(format_args!("n{node} crashes"));
        let rng = &mut self.rng;
        let this = &mut self.nodes[node];
        if self.plan.faults.power > 0 {
            this.disk.kill(rng);
        } else {
            this.disk.crash(rng);
        }
        self.lose_votes(node);
        self.down(node);
    }

    /// Cuts a machine's power, which loses its unsynced data.
    pub(crate) fn lose_power(&mut self, node: usize) {
        self.note(format_args!("n{node} loses its power"));
        let rng = &mut self.rng;
        let this = &mut self.nodes[node];
        this.disk.crash(rng);
        (this.disk.lost, this.disk.lost_any) = (true, true);
        self.cut_at = Some(self.now);
        self.forget_fallback_writes();
        self.clients.forget(Floor::forget_one);
        self.down(node);
    }

    pub(super) fn down(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        this.slots.clear();
        this.machine = None;
        this.serving = false;
        this.stopping = Stopping::No;
        this.paused_until = 0;
        self.clients_lost(node);
    }

    /// Wipes the data directory of a node that is down. It returns with a new identity.
    pub(crate) fn wipe(&mut self, node: usize) {
        self.absences.remove(&node);
        let as_replacement = self.rng.chance(500);
        let plan = &self.plan;
        let this = &mut self.nodes[node];
        this.incarnation += 1;
        this.replaces = as_replacement.then(|| this.member.name.clone());
        let zone = std::mem::take(&mut this.member.zone);
        this.member = member(node, this.incarnation, zone, plan);
        this.disk = Disk::new(plan.fsync, plan.mutant);
        this.image = None;
        (this.fate, this.doomed) = (Fate::Stays, false);
        this.relics = false;
        this.books = Hints::default();
        let name = this.member.name.clone();
        self.forget_fallback_writes();
        self.note(format_args!("n{node} has lost its data and is {name} now"));
    }

    /// Records that a node has lost its stored data, including its hints for other nodes.
    pub(crate) fn forget_fallback_writes(&mut self) {
        self.lost_at = self.now;
        self.clients.forget_fallback_writes();
    }

    /// Returns the number of members of the newest config that have lost their data.
    pub(crate) fn lost_members(&self) -> usize {
        let members = self
            .agreed
            .latest()
            .into_iter()
            .flat_map(|c| c.all_members());
        let is_intact = |at: usize| self.has_its_data(at) && !self.nodes[at].doomed;
        members
            .filter(|member| !self.index_of(member.id).is_some_and(is_intact))
            .count()
    }

    /// Returns whether a node's disk is current and readable.
    pub(crate) fn has_its_data(&self, node: usize) -> bool {
        self.nodes[node].fate == Fate::Stays && self.nodes[node].disk.corrupt_parity.is_none()
    }
}
