//! The cluster state machine, one per node. It owns the config and consensus on it, joins, the
//! start check, and clock comparison between members. It does no I/O: see [`crate::io::cluster`].
//!
//! Invariants:
//! - There is one config per version. All are applied in order, and each is reported as applied
//!   only once that is durable.
//! - A node votes, proposes and serves only after its start check has passed.
//! - Membership changes only through a joint config. The ring switches only after every member that gains
//!   or loses a partition has reported, for the joint ring version, that its part is done (`drive.rs`).
//!
//! Sources: Lamport, "Paxos Made Simple" (2001), one instance per version; Ongaro, Ousterhout, "In
//! Search of an Understandable Consensus Algorithm" (2014), section 6, for joint consensus. The
//! shards move the data (`transfer.rs`) and report completion.

mod admin;
pub mod agree;
mod apply;
mod change;
pub mod clocks;
mod configs;
mod context;
mod drive;
mod effects;
mod history;
mod holders;
mod join;
mod leave;
mod peers;
mod probe;
mod recovery;
mod start;
mod trust;
mod vote;

use std::collections::BTreeMap;
use std::sync::Arc;

use torc_ring::{ClusterVersion, Config, ConfigVersion, Feature, NodeId};

pub use self::peers::PINGS_PER_SECOND;
pub use self::start::Freshness;

use self::agree::Verdict;
use self::context::{Context, Phase};
use self::effects::{After, Effects};
use crate::io::admin::{ChangeWait, Obstacles};
use crate::io::cluster::{
    BootstrapRefusal, ClusterEvent, ClusterInput, ClusterOutput, ClusterSettings, Persisted,
};
use crate::io::store::StoreError;
use crate::mutant::Mutant;
use crate::types::hlc::Hlc;
use crate::types::time::{Mono, Now, Wall};
use crate::wire::cluster::ClusterMessage;

/// The cluster state machine. It routes each input to the components, which own the state.
#[derive(Debug)]
pub struct Cluster {
    cx: Context,
    applier: apply::Applier,
    history: history::History,
    votes: vote::Votes,
    trust: trust::ClockTrust,
    start: start::StartCheck,
    joiner: join::Joiner,
    leaver: leave::Leaver,
    recovery: recovery::Recovery,
    drive: drive::Drive,
    holders: holders::Holders,
    admin: admin::Admin,
    probes: probe::Probes,
    changes: change::Changes,
}

impl Cluster {
    /// Creates the state machine from the node's persisted state.
    #[must_use]
    pub fn new(persisted: Persisted, settings: ClusterSettings, now: Now) -> Self {
        let latest = persisted.decided.last().cloned();
        let ring = latest.as_ref().map(|config| config.ring_version);
        let mut cx = Context {
            fx: Effects::new(&persisted, &settings),
            node: persisted.node,
            member: persisted.member,
            settings,
            now,
            phase: Phase::Blank,
            clock_trusted: true,
            has_round_trips: false,
            sick: BTreeMap::new(),
            relayed: Vec::new(),
            configs: configs::Configs::new(persisted.decided, persisted.applied),
            peers: peers::Peers::new(persisted.peer_bounds, now.mono),
        };
        let next_version = ConfigVersion(cx.configs.latest_version().0 + 1);
        let mut cluster = Self {
            applier: apply::Applier::default(),
            history: history::History::new(now.mono),
            votes: vote::Votes::new(persisted.acceptors, next_version),
            trust: trust::ClockTrust::new(&cx, persisted.own_bound),
            start: start::StartCheck::default(),
            joiner: join::Joiner::default(),
            leaver: leave::Leaver::default(),
            recovery: recovery::Recovery::new(ring, cx.settings.lost, persisted.holes),
            drive: drive::Drive::new(now.mono),
            holders: holders::Holders::default(),
            admin: admin::Admin::new(now.mono),
            probes: probe::Probes::default(),
            changes: change::Changes::new(cx.fx.rng.next_u64()),
            cx,
        };
        if let Some(latest) = latest {
            if let Some(applied) = cluster.cx.configs.applied_config().cloned() {
                cluster.cx.fx.output(ClusterOutput::Apply(applied));
            }
            cluster.begin_start_check(&latest);
            cluster
                .leaver
                .check_removal(&mut cluster.cx, &mut cluster.joiner);
            cluster.applier.apply_next(&mut cluster.cx);
            cluster.settle();
        } else if cluster.cx.settings.lost {
            // A node that never joined a cluster had no data to lose.
            cluster.cx.fx.output(ClusterOutput::Recovered);
        }
        cluster
    }

    /// Handles one input. Drain the resulting effects with [`Self::next_output`].
    pub fn handle(&mut self, now: Now, input: ClusterInput) {
        let cx = &mut self.cx;
        if cx.phase == Phase::Halted {
            return;
        }
        cx.now = now;
        self.trust.watch_clock(cx);
        match input {
            ClusterInput::IssuedAhead(hlc) => self.trust.on_issued_ahead(hlc),
            ClusterInput::Bootstrap {
                cluster,
                seed,
                secret,
                partition_bits,
            } => {
                let mut config =
                    Config::bootstrap(cluster, (seed, secret), partition_bits, cx.member.clone());
                config.cluster_version = cx.settings.bootstrap_version;
                config.set_initial_layout(config.buckets[0].id, None, 0);
                config.extensions.auth = cx.settings.bootstrap_auth.clone();
                for name in &cx.settings.bootstrap_buckets {
                    config.add_initial_bucket(name, torc_ring::ConflictMode::Linearizable);
                }
                self.bootstrap(config);
            }
            ClusterInput::Contacts(contacts) => self.joiner.on_contacts(cx, contacts),
            ClusterInput::Peer { from, .. } if cx.fx.is_excluded(from) => {}
            ClusterInput::Peer { from, hlc, message } => {
                cx.fx.hlc.observe(hlc, cx.ordering_time(now));
                cx.peers.heard(from, now.mono);
                if self.accepts_from(from, &message) {
                    self.on_message(from, message);
                }
            }
            ClusterInput::NewerConfig(peer, version) => cx.configs.on_newer_version(peer, version),
            ClusterInput::Committed(id, outcome) => match (cx.fx.finish_commit(id), outcome) {
                (Some(after), Ok(())) => self.on_committed(after),
                (Some(after), Err(error)) => self.on_commit_failed(after, error),
                (None, _) => {}
            },
            ClusterInput::Drained(ring) => self.applier.on_drained(cx, ring),
            ClusterInput::Leftovers(version, found) => {
                self.applier.on_leftovers(cx, version, found);
            }
            // The node may have lost data. Its shards restart the transfer under a new ring version.
            ClusterInput::Covered(_) if !self.recovery.may_serve() => {}
            ClusterInput::Covered(ring) => {
                self.recovery.on_covered(ring);
                self.drive.on_covered(ring);
            }
            ClusterInput::Progress { ring, progress } => self.drive.on_own_progress(ring, progress),
            ClusterInput::Obstacles {
                ring,
                shard,
                obstacles,
            } => self.drive.on_own_obstacles(ring, shard, obstacles),
            ClusterInput::HintsCleared(ring) => self.holders.on_cleared(ring),
            ClusterInput::Admin(id, request) => {
                // Operators decide by the members' silence whether a node is safe to stop.
                cx.peers.watch_all(now.mono);
                self.admin().on_request(id, request);
            }
            ClusterInput::Suspects(nodes) => cx.peers.set_suspects(nodes),
            ClusterInput::Fitness { sick, relayed } => cx.set_fitness(&sick, relayed),
            ClusterInput::PeerBounds(bounds) => cx.peers.on_bounds(&bounds),
            ClusterInput::Dialled(node, reached) => self.probes.on_dialled(cx, node, reached),
            ClusterInput::Propose(config) => {
                self.votes.propose(cx, config);
            }
            ClusterInput::Tick => {}
        }
        self.settle();
    }

    /// Returns the next effect for the shell to perform.
    pub fn next_output(&mut self) -> Option<ClusterOutput> {
        self.cx.fx.next_output()
    }

    /// When [`ClusterInput::Tick`] is due, if nothing else comes first.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Mono> {
        let phase = match self.cx.phase {
            Phase::Blank | Phase::Halted => return None,
            Phase::Bootstrapping => return Some(self.cx.peers.ping_at()),
            Phase::Joining => Some(self.joiner.next_try()),
            Phase::Checking => Some(self.start.next_try()),
            Phase::Leaving => Some(self.leaver.notify_at()),
            Phase::Serving | Phase::Removed => None,
        };
        let timers = [
            phase,
            Some(self.cx.peers.ping_at()),
            self.cx.configs.deadline(),
            self.applier.deadline(),
            self.votes.deadline(),
            self.changes.deadline(),
            self.admin.deadline(),
            self.drive.deadline(),
            self.holders.deadline(),
            self.recovery.deadline(),
            self.history.deadline(),
            self.joiner.rejoin_deadline(),
        ];
        timers.into_iter().flatten().min()
    }

    /// The newest decided config.
    #[must_use]
    pub fn latest(&self) -> Option<&Arc<Config>> {
        self.cx.latest()
    }

    /// The version applied last, durably; 0 for none.
    #[must_use]
    pub fn applied(&self) -> ConfigVersion {
        self.cx.configs.applied()
    }

    /// Whether the start check has passed.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        self.cx.is_serving()
    }

    /// Returns this node's durable clock bound, which the members remember for its next start check.
    #[must_use]
    pub fn clock_bound(&self) -> Hlc {
        let bound = self.cx.fx.hlc.bound();
        if self.cx.fx.has(Mutant::GossipedBoundRoundedUp) {
            return Hlc(bound.0.next_multiple_of(1 << 29));
        }
        bound
    }

    /// Returns when a member last sent a message, or was presumed to be reachable.
    #[must_use]
    pub fn reached_at(&self, member: NodeId) -> Option<Mono> {
        self.cx.peers.alive_at(member)
    }

    /// Returns how far this node can rely on its config.
    #[must_use]
    pub fn freshness(&self, now: Now) -> Freshness {
        self.start.freshness(&self.cx, now.mono)
    }

    /// Returns the data format of the commits issued so far. The shell durably raises the data directory's
    /// format mark to it before it performs a commit.
    #[must_use]
    pub fn data_format(&self) -> ClusterVersion {
        self.cx.fx.data_format()
    }

    /// Returns what the running ring change waits for, if this node drives it.
    #[must_use]
    pub fn change_waits(&self) -> Vec<ChangeWait> {
        let latest = self.latest().filter(|_| self.drive.is_driving());
        latest.map_or_else(Vec::new, |latest| self.drive.waits(&self.cx, latest))
    }

    /// Returns whether the running ring change waits for this member only for a while, and then goes on without it.
    #[must_use]
    pub fn is_dispensable(&self, node: NodeId) -> bool {
        self.latest()
            .is_some_and(|latest| self.drive.dispensable(&self.cx, latest).contains(&node))
    }

    fn admin(&mut self) -> admin::Handler<'_> {
        admin::Handler {
            admin: &mut self.admin,
            cx: &mut self.cx,
            votes: &mut self.votes,
            drive: &mut self.drive,
        }
    }

    fn on_message(&mut self, from: NodeId, message: ClusterMessage) {
        use ClusterMessage as M;
        let (cx, votes) = (&mut self.cx, &mut self.votes);
        let joining = cx.phase == Phase::Joining;
        match message {
            M::Ping { seq, standing } => {
                if cx.record_standing(from, standing) {
                    let (wall, standing) = (cx.now.wall.0, cx.standing());
                    cx.fx.send(
                        from,
                        M::Pong {
                            seq,
                            wall,
                            standing,
                        },
                    );
                }
            }
            M::Pong {
                seq,
                wall,
                standing,
            } => {
                if cx.record_standing(from, standing)
                    && cx.peers.on_pong(&mut cx.fx, from, seq, Wall(wall), cx.now)
                {
                    self.trust.evaluate(cx);
                    if cx.phase == Phase::Checking {
                        cx.report_round_trips();
                        self.start.evaluate(cx);
                        self.serve_if_ready();
                    }
                }
            }
            M::StartCheck { bound, cluster } => {
                start::StartCheck::on_start_check(cx, from, bound, cluster);
            }
            M::StartChecked { bound, remembered } => {
                if self.start.on_start_checked(cx, from, bound, remembered) {
                    self.serve_if_ready();
                }
            }
            M::Foreign { cluster } => {
                if cx.latest().is_some_and(|config| config.cluster != cluster) {
                    cx.peers.report_foreign(&mut cx.fx, from, cluster);
                }
            }
            M::Fetch { after } => cx.configs.on_fetch(&mut cx.fx, from, after),
            M::Configs { configs, .. } if joining => {
                self.joiner.on_fetched(cx, from, configs.last());
            }
            M::Configs {
                oldest,
                latest,
                configs,
            } => {
                self.history.store_older(cx, oldest, &configs);
                cx.configs
                    .on_configs(&mut cx.fx, &cx.peers, from, oldest, latest, &configs);
            }
            join @ (M::Join { .. } | M::JoinRegion { .. }) => {
                if let Some(request) = change::JoinRequest::of(join) {
                    self.changes
                        .on_join(cx, votes, &mut self.admin, from, request);
                }
            }
            M::JoinBusy => self.joiner.on_join_busy(cx),
            M::JoinRefused { refusal } => self.joiner.on_join_refused(cx, refusal),
            M::Probe { change, joiners } => self.probes.on_probe(cx, from, change, joiners),
            M::Probed { change, reached } => self.changes.on_probed(from, change, &reached),
            M::Prepare { version, ballot } => votes.on_prepare(cx, from, version, ballot),
            M::Promise {
                version,
                ballot,
                accepted,
            } => match votes.on_promise(cx, from, version, ballot, accepted) {
                Some(Verdict::Accept(value)) if self.admin.confirm_unchanged(cx, &value) => {
                    votes.withdraw(&value);
                }
                verdict => votes.follow(cx, verdict, ballot),
            },
            M::Accept { ballot, config } => votes.on_accept(cx, from, ballot, &config.0),
            M::Accepted { version, ballot } => votes.on_accepted(cx, from, version, ballot),
            M::Rejected {
                version,
                ballot,
                promised,
            } => votes.on_rejected(cx, version, ballot, promised),
            M::Learn { config } if joining => join::Joiner::on_learn(cx, from, &config.0),
            M::Learn { config } => cx.configs.on_learn(&mut cx.fx, &cx.peers, from, &config.0),
            M::Learned { version } => cx.peers.on_learned(from, version),
            M::Ask { ring, drives } => self.drive.on_ask(cx, from, ring, drives),
            M::Progress { ring, progress } => {
                self.drive
                    .on_progress(cx, from, ring, progress, Obstacles::default());
            }
            M::Waiting {
                ring,
                progress,
                obstacles,
            } => self.drive.on_progress(cx, from, ring, progress, obstacles),
            M::HintsCleared { ring } => self.holders.on_report(cx, from, ring),
            M::Lost { above } => recovery::Recovery::on_lost(cx, votes, from, above),
            M::Damaged { above, holes } => {
                recovery::Recovery::on_damaged(cx, votes, from, above, &holes);
            }
            M::Recovered { ring } => recovery::Recovery::on_recovered(cx, votes, from, ring),
        }
    }

    /// Delivers this node's messages to itself and runs the timers that are due.
    fn settle(&mut self) {
        self.deliver_local();
        if matches!(self.cx.phase, Phase::Blank | Phase::Halted) {
            return;
        }
        self.tick_pings();
        let cx = &mut self.cx;
        self.applier.tick(cx);
        cx.configs.tick(&mut cx.fx, &cx.peers, cx.now);
        if self.start.tick(cx) {
            self.serve_if_ready();
        }
        let (cx, votes) = (&mut self.cx, &mut self.votes);
        self.joiner.tick(cx);
        votes.tick(cx, |cx| self.changes.on_unknown(cx));
        self.trust.raise_offset(cx, votes);
        self.changes.tick(cx, votes);
        self.drive.tick(cx, votes);
        self.holders.tick(cx, votes);
        self.recovery.tick(cx);
        self.history.tick(cx);
        self.joiner.tick_rejoin(cx);
        self.leaver.tick(cx);
        self.trust.renew_bound(cx);
        self.deliver_local();
        self.admin().tick();
    }

    /// Runs a round of pings if that is due, and runs the work that shares this timer.
    fn tick_pings(&mut self) {
        let cx = &mut self.cx;
        if cx.peers.ping_at() > cx.now.mono {
            return;
        }
        let gossips_bounds = cx
            .latest()
            .is_some_and(|it| it.supports(Feature::LargeClusters));
        if !gossips_bounds
            || !cx.is_serving()
            || self.drive.is_driving()
            || self.trust.is_in_doubt(cx)
        {
            cx.peers.watch_all(cx.now.mono);
        }
        for peer in cx
            .peers
            .start_round(&mut cx.fx, cx.configs.latest_version(), cx.now)
        {
            cx.ping(peer);
        }
        cx.peers
            .watch_applied(cx.configs.latest_version(), cx.now.mono);
        cx.report_round_trips();
        self.trust.evaluate(cx);
        trust::ClockTrust::report_time(cx);
        cx.peers.store_bounds(&mut cx.fx);
        self.probes.drop_old_probes(cx);
        // A member that was started at new addresses records them in the config.
        if let Some(latest) = cx.acting()
            && let Some(next) = latest.with_addresses(&cx.member)
            && cx.reaches_majority(&latest)
        {
            self.votes.propose(cx, next.into());
        }
    }

    fn deliver_local(&mut self) {
        while let Some(message) = self.cx.fx.next_local()
            && self.cx.phase != Phase::Halted
        {
            self.on_message(self.cx.node, message);
        }
    }

    fn bootstrap(&mut self, config: Config) {
        let cx = &mut self.cx;
        let refusal = match (cx.phase, cx.configs.latest()) {
            (_, Some(latest)) => Some(BootstrapRefusal::Used {
                cluster: latest.cluster,
                version: latest.version,
            }),
            (Phase::Blank, None) if config.validate().is_err() => Some(BootstrapRefusal::Invalid),
            (Phase::Blank, None) => None,
            _ => Some(BootstrapRefusal::Busy),
        };
        if let Some(refusal) = refusal {
            cx.fx.output(ClusterOutput::BootstrapRefused(refusal));
            return;
        }
        cx.phase = Phase::Bootstrapping;
        cx.configs.store_base(&mut cx.fx, Arc::new(config));
    }

    fn begin_start_check(&mut self, latest: &Arc<Config>) {
        self.cx.peers.sync(latest, self.cx.node);
        self.drive.on_decided(&mut self.cx, latest, false);
        self.start.begin(&mut self.cx);
    }

    fn serve_if_ready(&mut self) {
        let cx = &mut self.cx;
        if self.start.is_ready(cx) {
            self.trust.evaluate(cx);
            cx.phase = Phase::Serving;
            self.recovery.start_shards(cx);
            self.votes.repropose_later(cx);
        }
    }

    fn on_committed(&mut self, after: After) {
        let cx = &mut self.cx;
        match after {
            After::Send(to, message) => cx.fx.send(to, message),
            After::Base(config) => {
                cx.configs.on_base(&mut cx.fx, &config);
                self.begin_start_check(&config);
                self.applier.apply_next(&mut self.cx);
            }
            After::Decided(config) => {
                cx.configs.on_decided(&mut cx.fx, &config);
                cx.peers.sync(&config, cx.node);
                let led = self.admin.leads(&config) || self.changes.leads(&config);
                self.drive.on_decided(cx, &config, led);
                self.votes.on_decided(cx, config.version);
                self.changes.on_decided(cx, &config);
                self.admin.on_decided(cx, &config);
                cx.configs.store_next(&mut cx.fx, &cx.peers, cx.node);
                self.applier.apply_next(cx);
            }
            After::Older(older) => self.history.on_older(cx, older),
            After::Cleaned(config, more) => self.applier.on_cleaned(cx, config, more),
            After::Applied(config) => {
                self.applier.on_applied(cx, &config);
                self.leaver.check_removal(cx, &mut self.joiner);
                self.recovery.on_applied(cx, &config);
                self.serve_if_ready();
                self.recovery.start_shards(&mut self.cx);
                self.applier.apply_next(&mut self.cx);
            }
            After::Bound => cx.fx.hlc.on_bound_durable(cx.ordering_time(cx.now)),
            After::PeerBounds(bounds) => cx.peers.on_bounds_durable(&bounds),
            After::Healed => {}
        }
    }

    fn on_commit_failed(&mut self, after: After, error: StoreError) {
        let cx = &mut self.cx;
        cx.fx.event(ClusterEvent::StoreFailed { error });
        match after {
            // The request is resent, and the bounds are stored again on a later tick.
            After::Send(..) | After::PeerBounds(_) | After::Healed => {}
            After::Base(_) => {
                cx.configs.storing_failed();
                if cx.phase == Phase::Bootstrapping {
                    cx.phase = Phase::Blank;
                    let refusal = BootstrapRefusal::Store(error);
                    cx.fx.output(ClusterOutput::BootstrapRefused(refusal));
                }
            }
            After::Decided(_) => cx.configs.storing_failed(),
            After::Older(_) => self.history.storing_failed(),
            After::Applied(config) => self.applier.retry_applied(cx, config),
            After::Cleaned(config, _) => self.applier.clean_later(cx, config),
            After::Bound => cx.fx.hlc.on_bound_failed(),
        }
    }

    /// Whether to accept this message from `from`. Any node may send queries, but votes and remembered bounds count
    /// only from members. A decided config is accepted from any node if it validly follows ours, because all members
    /// that we know may have been replaced while we were down. A node without a config trusts its contacts.
    fn accepts_from(&self, from: NodeId, message: &ClusterMessage) -> bool {
        use ClusterMessage as M;
        match message {
            M::Ping { .. }
            | M::Pong { .. }
            | M::StartCheck { .. }
            | M::Foreign { .. }
            | M::Fetch { .. }
            | M::Configs { .. }
            | M::Join { .. }
            | M::JoinRegion { .. }
            | M::JoinBusy
            | M::JoinRefused { .. } => true,
            M::StartChecked { .. }
            | M::Probe { .. }
            | M::Probed { .. }
            | M::Prepare { .. }
            | M::Promise { .. }
            | M::Accept { .. }
            | M::Accepted { .. }
            | M::Rejected { .. }
            | M::Learn { .. }
            | M::Learned { .. }
            | M::Ask { .. }
            | M::Progress { .. }
            | M::Waiting { .. }
            | M::HintsCleared { .. }
            | M::Lost { .. }
            | M::Damaged { .. }
            | M::Recovered { .. } => self
                .latest()
                .is_none_or(|config| config.member(from).is_some()),
        }
    }
}

#[cfg(test)]
impl Cluster {
    /// Returns member 1, serving, with `config` applied and nothing in flight.
    fn serving(config: &Config) -> Self {
        let persisted = Persisted {
            node: NodeId(1),
            member: crate::fixture::member(1),
            decided: vec![Arc::new(config.clone())],
            applied: config.version,
            acceptors: Vec::new(),
            own_bound: Hlc(0),
            peer_bounds: Vec::new(),
            holes: None,
        };
        let settings = ClusterSettings::new(1);
        let mut cluster = Self::new(persisted, settings, crate::fixture::START);
        cluster.cx.phase = Phase::Serving;
        cluster.trust.assume_confirmed(&cluster.cx);
        cluster.outputs().for_each(drop);
        cluster
    }

    /// Drains the outputs.
    fn outputs(&mut self) -> impl Iterator<Item = ClusterOutput> {
        let all: Vec<_> = std::iter::from_fn(|| self.next_output()).collect();
        all.into_iter()
    }

    /// Drains the outputs and returns the cluster messages among them.
    fn sent(&mut self) -> Vec<(NodeId, ClusterMessage)> {
        let sent = self.outputs().filter_map(|output| match output {
            ClusterOutput::Send(to, message) => match message.body {
                crate::wire::message::PeerBody::Cluster(message) => Some((to, message)),
                _ => None,
            },
            _ => None,
        });
        sent.collect()
    }
}
