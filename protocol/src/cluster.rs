//! The cluster state machine, one per node. It owns the config and consensus on it, joins, the
//! start check, and clock comparison between members. It does no I/O: see [`crate::io::cluster`].
//!
//! Invariants:
//! - There is one config per version. All are applied in order, and each is reported as applied
//!   only once that is durable.
//! - A node votes, proposes and serves only after its start check has passed.
//! - Membership changes only through a joint config. The ring switches only after every target replica
//!   has reported, for the joint ring version, that it has all the data that it gains (`drive.rs`).
//!
//! Sources: Lamport, "Paxos Made Simple" (2001), one instance per version; Ongaro, Ousterhout, "In
//! Search of an Understandable Consensus Algorithm" (2014), section 6, for joint consensus. The
//! shards move the data (`transfer.rs`) and report completion.

mod address;
mod admin;
pub mod agree;
mod buckets;
mod change;
pub mod clocks;
mod configs;
mod drive;
mod forced;
mod history;
mod join;
mod leave;
mod mutants;
mod offset;
mod peers;
mod probe;
mod recovery;
mod start;
mod trust;
mod upgrade;
mod vote;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use torc_ring::{ClusterVersion, Config, ConfigVersion, Member, NodeId};

pub use self::start::Freshness;

use self::trust::{Anchor, ClockTrust, Trust};
use crate::io::cluster::{
    BootstrapRefusal, CLUSTER_BOUND, CLUSTER_CLOCK_SHARD, ClusterEvent, ClusterInput,
    ClusterOutput, ClusterSettings, Persisted,
};
use crate::io::store::{Batch, CommitId, StateKey, StoreError, Sync, Write};
use crate::mutant::Mutant;
use crate::types::hlc::{Hlc, HlcClock, Pace};
use crate::types::rng::Rng;
use crate::types::time::{JumpGuard, MS, Mono, Now, SECOND};
use crate::wire::cluster::ClusterMessage;
use crate::wire::message::{PeerBody, PeerMessage};

/// With this many commits in flight, Paxos requests are dropped; their senders retry.
const COMMITS_MAX: usize = 256;
/// Delay before retrying a failed commit, in microseconds.
const STORE_RETRY: u64 = SECOND;

/// The cluster state machine. See the module documentation.
#[derive(Debug)]
pub struct Cluster {
    node: NodeId,
    member: Member,
    settings: ClusterSettings,
    clock: HlcClock,
    jump: JumpGuard,
    trust: ClockTrust,
    /// The highest [`ClusterInput::IssuedAhead`].
    issued_ahead: Hlc,
    rng: Rng,
    phase: Phase,
    configs: configs::Configs,
    votes: vote::Votes,
    peers: peers::Peers,
    changes: change::Changes,
    admin: admin::Admin,
    drive: drive::Drive,
    recovery: recovery::Recovery,
    history: history::History,
    /// When this node, which is not in the config, next retries its join.
    ask_again: Option<Mono>,
    probes: probe::Probes,
    commits: BTreeMap<CommitId, After>,
    next_commit: u64,
    started: Mono,
    data_format: ClusterVersion,
    local: VecDeque<ClusterMessage>,
    out: VecDeque<ClusterOutput>,
}

/// The node's lifecycle state.
#[derive(Debug)]
enum Phase {
    /// Neither config nor contacts.
    Blank,
    /// The first config is being persisted.
    Bootstrapping,
    /// Has no config yet, and is requesting to join.
    Joining(join::Joiner),
    /// Has a config, and checks with the members that its disk was not rolled back.
    Checking(start::StartCheck),
    /// Votes, proposes, serves.
    Serving,
    /// No longer a member; waits until a majority of the members has stored that.
    Leaving(leave::Leaver),
    /// Removal is complete; still serves config fetches.
    Removed,
    /// The disk was rolled back; ignores all input.
    Halted,
}

/// The action to take once a batch is durable.
#[derive(Debug)]
enum After {
    /// Send the response that depended on the batch.
    Send(NodeId, ClusterMessage),
    /// The first config that this node has.
    Base(Arc<Config>),
    /// The next decided config.
    Decided(Arc<Config>),
    /// Configs that predate this node's join.
    Older(Vec<Arc<Config>>),
    /// Data that this node does not own in that config was dropped; `true` if more may remain.
    Cleaned(Arc<Config>, bool),
    /// The config that is applied.
    Applied(Arc<Config>),
    /// This node's clock bound.
    Bound,
    /// Bounds of peers.
    PeerBounds(Vec<(NodeId, Hlc)>),
}

impl Cluster {
    /// Creates the state machine from the node's persisted state.
    #[must_use]
    pub fn new(persisted: Persisted, settings: ClusterSettings, now: Now) -> Self {
        let mut rng = Rng::new(settings.rng_seed ^ persisted.node.0.rotate_left(32));
        let clock = HlcClock::new(
            CLUSTER_CLOCK_SHARD,
            persisted.own_bound,
            settings.drift_max,
            Pace::BALLOTS,
        );
        let latest = persisted.decided.last().cloned();
        let ring = latest.as_ref().map(|config| config.ring_version);
        let lost = ring.filter(|_| settings.lost);
        let next_version = latest.as_ref().map_or(0, |config| config.version.0) + 1;
        let offset = latest.as_ref().map_or(0, |it| it.extensions.clock.offset());
        let mut cluster = Self {
            node: persisted.node,
            member: persisted.member,
            clock,
            jump: JumpGuard::new(now, settings.drift_max),
            trust: ClockTrust::new(Anchor::from_bound(persisted.own_bound, offset, now.mono)),
            issued_ahead: Hlc(0),
            phase: Phase::Blank,
            configs: configs::Configs::new(persisted.decided, persisted.applied),
            votes: vote::Votes::new(persisted.acceptors, ConfigVersion(next_version)),
            peers: peers::Peers::new(persisted.peer_bounds, now.mono),
            changes: change::Changes::new(rng.next_u64()),
            admin: admin::Admin::default(),
            drive: drive::Drive::new(now.mono),
            recovery: recovery::Recovery::new(lost),
            history: history::History::new(now.mono),
            ask_again: None,
            probes: probe::Probes::default(),
            settings,
            rng,
            commits: BTreeMap::new(),
            next_commit: 0,
            started: now.mono,
            data_format: latest
                .as_ref()
                .map_or(ClusterVersion::BASE, |c| c.cluster_version),
            local: VecDeque::new(),
            out: VecDeque::new(),
        };
        if latest.is_some() {
            cluster.resume(now);
            cluster.settle(now);
        } else if cluster.settings.lost {
            // A node that never joined a cluster had no data to lose.
            cluster.out.push_back(ClusterOutput::Recovered);
        }
        cluster
    }

    fn resume(&mut self, now: Now) {
        self.sync_peers();
        if let Some(applied) = self.configs.applied_config().cloned() {
            self.out.push_back(ClusterOutput::Apply(applied));
        }
        self.begin_start_check(now);
        if let Some(latest) = self.configs.latest().cloned() {
            self.drive_decided(&latest, false, now);
        }
        self.note_removal(now);
        self.apply_next();
    }

    /// Handles one input. Drain the resulting effects with [`Self::next_output`].
    pub fn handle(&mut self, now: Now, input: ClusterInput) {
        if matches!(self.phase, Phase::Halted) {
            return;
        }
        self.watch_clock(now);
        match input {
            ClusterInput::IssuedAhead(hlc) => self.issued_ahead = self.issued_ahead.max(hlc),
            ClusterInput::Bootstrap {
                cluster,
                seed,
                secret,
                partition_bits,
            } => {
                let mut config =
                    Config::bootstrap(cluster, (seed, secret), partition_bits, self.member.clone());
                config.cluster_version = self.settings.bootstrap_version;
                config.set_initial_layout(config.buckets[0].id, None, 0);
                config.extensions.auth = self.settings.bootstrap_auth.clone();
                self.bootstrap(config);
            }
            ClusterInput::Contacts(contacts) => self.on_contacts(contacts, now),
            ClusterInput::Peer { from, .. } if self.is_excluded(from) => {}
            ClusterInput::Peer { from, hlc, message } => {
                self.clock.observe(hlc, self.ordering_time(now));
                self.peers.heard(from, now.mono);
                if self.may_say(from, &message) {
                    self.on_message(from, message, now);
                }
            }
            ClusterInput::NewerConfig(peer, version) => self.news(peer, version),
            ClusterInput::Committed(id, outcome) => self.on_committed(id, outcome, now),
            ClusterInput::Drained(ring) => self.on_drained(ring),
            ClusterInput::Leftovers(version, found) => self.on_leftovers(version, found, now),
            ClusterInput::Covered(ring) => self.on_covered(ring),
            ClusterInput::Progress { ring, progress } => self.on_own_progress(ring, progress),
            ClusterInput::Admin(id, request) => self.on_admin(id, request, now),
            ClusterInput::Dialled(node, reached) => self.on_dialled(node, reached),
            ClusterInput::Propose(config) => {
                self.propose(config, now);
            }
            ClusterInput::Tick => {}
        }
        self.settle(now);
    }

    /// Returns the next effect for the shell to perform.
    pub fn next_output(&mut self) -> Option<ClusterOutput> {
        self.out.pop_front()
    }

    /// When [`ClusterInput::Tick`] is due, if nothing else comes first.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Mono> {
        let phase = match &self.phase {
            Phase::Blank | Phase::Halted => return None,
            Phase::Bootstrapping => return Some(self.peers.ping_at()),
            Phase::Joining(joiner) => Some(joiner.next_try()),
            Phase::Checking(check) => Some(check.next_try()),
            Phase::Leaving(leaver) => Some(leaver.tell_at()),
            Phase::Serving | Phase::Removed => None,
        };
        let timers = [
            phase,
            Some(self.peers.ping_at()),
            self.configs.deadline(),
            self.votes.deadline(),
            self.changes.deadline(),
            self.admin.deadline(),
            self.drive.deadline(),
            self.recovery.deadline(),
            self.history.deadline(),
            self.ask_again,
        ];
        timers.into_iter().flatten().min()
    }

    /// The newest decided config.
    #[must_use]
    pub fn latest(&self) -> Option<&Arc<Config>> {
        self.configs.latest()
    }

    /// The version applied last, durably; 0 for none.
    #[must_use]
    pub fn applied(&self) -> ConfigVersion {
        self.configs.applied()
    }

    /// Whether the start check has passed.
    #[must_use]
    pub fn is_serving(&self) -> bool {
        matches!(self.phase, Phase::Serving)
    }

    fn on_message(&mut self, from: NodeId, message: ClusterMessage, now: Now) {
        match message {
            ClusterMessage::Ping { seq, standing } => self.on_ping(from, seq, standing, now),
            ClusterMessage::Pong {
                seq,
                wall,
                standing,
            } => {
                self.on_pong(from, (seq, wall), standing, now);
            }
            ClusterMessage::StartCheck { bound, cluster } => {
                self.on_start_check(from, bound, cluster);
            }
            ClusterMessage::StartChecked { bound, remembered } => {
                self.on_start_checked(from, bound, remembered, now);
            }
            ClusterMessage::Foreign { cluster } => self.on_foreign(from, cluster),
            ClusterMessage::Fetch { after } => self.on_fetch(from, after),
            ClusterMessage::Configs {
                oldest,
                latest,
                configs,
            } => {
                self.on_configs(from, (oldest, latest), &configs, now);
            }
            ClusterMessage::Join {
                protocol,
                version,
                cluster,
                member,
                replaces,
            } => {
                let terms = (protocol, version, cluster);
                self.on_join(from, terms, (member, replaces), now);
            }
            ClusterMessage::JoinBusy => self.on_join_busy(now),
            ClusterMessage::JoinRefused { refusal } => self.on_join_refused(refusal, now),
            ClusterMessage::Probe { change, joiners } => self.on_probe(from, change, joiners),
            ClusterMessage::Probed { change, reached } => self.on_probed(from, change, &reached),
            ClusterMessage::Prepare { version, ballot } => {
                self.on_prepare(from, version, ballot, now);
            }
            ClusterMessage::Promise {
                version,
                ballot,
                accepted,
            } => {
                self.on_promise(from, version, ballot, accepted, now);
            }
            ClusterMessage::Accept { ballot, config } => {
                self.on_accept(from, ballot, &config.0, now);
            }
            ClusterMessage::Accepted { version, ballot } => {
                self.on_accepted(from, version, ballot, now);
            }
            ClusterMessage::Rejected {
                version,
                ballot,
                promised,
            } => {
                self.on_rejected(version, ballot, promised, now);
            }
            ClusterMessage::Learn { config } => self.on_learn(from, &config.0),
            ClusterMessage::Learned { version } => self.peers.on_learned(from, version),
            ClusterMessage::Ask { ring, drives } => self.on_ask(from, ring, drives, now),
            ClusterMessage::Progress { ring, progress } => self.on_progress(from, ring, progress),
            ClusterMessage::Lost { above } => self.on_lost(from, above, now),
            ClusterMessage::Recovered { ring } => self.on_recovered(from, ring, now),
        }
    }

    /// Delivers this node's messages to itself and runs the timers that are due.
    fn settle(&mut self, now: Now) {
        self.deliver_local(now);
        if matches!(self.phase, Phase::Blank | Phase::Halted) {
            return;
        }
        self.tick_peers(now);
        self.tick_configs(now);
        self.tick_start(now);
        self.tick_join(now);
        self.tick_votes(now);
        self.tick_offset(now);
        self.tick_changes(now);
        self.tick_drive(now);
        self.tick_recovery(now);
        self.tick_history(now);
        self.tick_leave(now);
        self.renew_bound(now);
        self.deliver_local(now);
        self.tick_admin(now);
    }

    fn deliver_local(&mut self, now: Now) {
        while let Some(message) = self.local.pop_front() {
            if matches!(self.phase, Phase::Halted) {
                return;
            }
            self.on_message(self.node, message, now);
        }
    }

    fn bootstrap(&mut self, config: Config) {
        let refusal = match (&self.phase, self.configs.latest()) {
            (_, Some(latest)) => Some(BootstrapRefusal::Used {
                cluster: latest.cluster,
                version: latest.version,
            }),
            (Phase::Blank, None) if config.validate().is_err() => Some(BootstrapRefusal::Invalid),
            (Phase::Blank, None) => None,
            _ => Some(BootstrapRefusal::Busy),
        };
        if let Some(refusal) = refusal {
            self.out.push_back(ClusterOutput::BootstrapRefused(refusal));
            return;
        }
        self.phase = Phase::Bootstrapping;
        self.store_base(Arc::new(config));
    }

    fn on_committed(&mut self, id: CommitId, outcome: Result<(), StoreError>, now: Now) {
        let Some(after) = self.commits.remove(&id) else {
            return;
        };
        if let Err(error) = outcome {
            self.on_commit_failed(after, error, now);
            return;
        }
        match after {
            After::Send(to, message) => self.send(to, message),
            After::Base(config) => self.on_base(&config, now),
            After::Decided(config) => self.on_decided(&config, now),
            After::Older(older) => self.on_older(older, now),
            After::Cleaned(config, more) => self.on_cleaned(config, more),
            After::Applied(config) => self.on_applied(&config, now),
            After::Bound => self.clock.on_bound_durable(self.ordering_time(now)),
            After::PeerBounds(bounds) => self.peers.on_bounds_durable(&bounds),
        }
    }

    fn on_commit_failed(&mut self, after: After, error: StoreError, now: Now) {
        self.event(ClusterEvent::StoreFailed { error });
        match after {
            // The request is resent, and the bounds are stored again on a later tick.
            After::Send(..) | After::PeerBounds(_) => {}
            After::Base(_) => {
                self.configs.storing_failed();
                if matches!(self.phase, Phase::Bootstrapping) {
                    self.phase = Phase::Blank;
                    let refusal = BootstrapRefusal::Store(error);
                    self.out.push_back(ClusterOutput::BootstrapRefused(refusal));
                }
            }
            After::Decided(_) => self.configs.storing_failed(),
            After::Older(_) => self.history.storing_failed(),
            After::Applied(config) => {
                self.configs
                    .retry_applied(config, now.mono.plus(STORE_RETRY));
            }
            After::Cleaned(config, _) => self.clean_later(config, now),
            After::Bound => self.clock.on_bound_failed(),
        }
    }

    /// Whether to accept this message from `from`. Any node may send queries, but votes and remembered bounds count
    /// only from members. A decided config is accepted from any node if it validly follows ours, because all members
    /// that we know may have been replaced while we were down. A node without a config trusts its contacts.
    fn may_say(&self, from: NodeId, message: &ClusterMessage) -> bool {
        use ClusterMessage as M;
        match message {
            M::Ping { .. }
            | M::Pong { .. }
            | M::StartCheck { .. }
            | M::Foreign { .. }
            | M::Fetch { .. }
            | M::Configs { .. }
            | M::Join { .. }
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
            | M::Lost { .. }
            | M::Recovered { .. } => self
                .latest()
                .is_none_or(|config| config.member(from).is_some()),
        }
    }

    /// Renews the clock's durable bound. Waits for the start check, because raising the bound would
    /// hide a disk rollback from the members. Also waits while the clock is wrong, because a bound
    /// far in the future would remain after the clock is fixed.
    fn renew_bound(&mut self, now: Now) {
        if !self.is_serving() || !self.jump.is_steady() || !self.has_usable_time(now) {
            return;
        }
        let time = match self.trust.level {
            Trust::Confirmed => now,
            // The next start must not take the bound for a confirmation of this clock.
            Trust::Unconfirmed => self.trust.anchor.time(now),
            Trust::Distrusted => return,
        };
        if let Some(bound) = self.clock.renewal(self.ordering_time(time)) {
            let put = put_number(StateKey::HlcBound(CLUSTER_BOUND), bound.0);
            self.commit(vec![put], After::Bound);
        }
    }

    fn is_excluded(&self, node: NodeId) -> bool {
        self.latest().is_some_and(|config| config.is_excluded(node))
    }

    fn send(&mut self, to: NodeId, message: ClusterMessage) {
        if self.is_excluded(to) {
            return;
        }
        if to == self.node {
            self.local.push_back(message);
            return;
        }
        let message = PeerMessage {
            hlc: self.clock.last(),
            body: PeerBody::Cluster(message),
        };
        self.out.push_back(ClusterOutput::Send(to, message));
    }

    fn commit(&mut self, writes: Vec<Write>, after: After) {
        let id = CommitId(self.next_commit);
        self.next_commit += 1;
        self.commits.insert(id, after);
        self.out.push_back(ClusterOutput::Commit(
            id,
            Batch {
                writes,
                sync: Sync::Fsync,
            },
        ));
    }

    fn event(&mut self, event: ClusterEvent) {
        self.out.push_back(ClusterOutput::Event(event));
    }

    #[cfg(feature = "mutants")]
    fn has(&self, mutant: Mutant) -> bool {
        self.settings.mutant == Some(mutant)
    }

    #[cfg(not(feature = "mutants"))]
    #[allow(clippy::unused_self)]
    const fn has(&self, _: Mutant) -> bool {
        false
    }

    /// The newest config, when this node may act as one of its members.
    fn acting(&self) -> Option<Arc<Config>> {
        let latest = self.configs.latest()?;
        let may = self.is_serving() || self.has(Mutant::VoteBeforeStartCheck);
        (may && latest.is_current(self.node)).then(|| Arc::clone(latest))
    }

    fn jitter(&mut self, now: Now, low: u64, high: u64) -> Mono {
        now.mono.plus(self.rng.between(low, high))
    }
}

fn put_number(key: StateKey, number: u64) -> Write {
    Write::StatePut {
        key,
        value: Bytes::copy_from_slice(&number.to_be_bytes()),
    }
}

/// Resend interval for unanswered messages, in microseconds.
const RESEND: u64 = 250 * MS;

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
        };
        let settings = ClusterSettings::new(1);
        let mut cluster = Self::new(persisted, settings, crate::fixture::START);
        cluster.phase = Phase::Serving;
        cluster.trust.anchor = Anchor::confirmed(crate::fixture::START, cluster.clock_offset());
        cluster.out.clear();
        cluster
    }

    /// Drains the outputs and returns the cluster messages among them.
    fn said(&mut self) -> Vec<(NodeId, ClusterMessage)> {
        let said = self.out.drain(..).filter_map(|output| match output {
            ClusterOutput::Send(to, message) => match message.body {
                PeerBody::Cluster(message) => Some((to, message)),
                _ => None,
            },
            _ => None,
        });
        said.collect()
    }
}
