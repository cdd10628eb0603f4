//! Inputs, outputs and persisted state of a [`crate::cluster::Cluster`].
//!
//! How a shell uses the machine:
//!
//! ```text
//! let mut cluster = Cluster::new(Persisted::read(node, member, state)?, settings, now);
//! if --bootstrap   cluster.handle(now, ClusterInput::Bootstrap { … })
//! if --join        dial the addresses; cluster.handle(now, ClusterInput::Contacts(ids)) as often as they change
//! loop {
//!     while let Some(output) = cluster.next_output() { do it }
//!     wait for the next input, at the latest until cluster.next_deadline(): then ClusterInput::Tick
//! }
//! ```
//!
//! The shell must handle these as follows:
//! - [`ClusterOutput::Commit`]: batches are committed in order, each answered by one
//!   [`ClusterInput::Committed`] after it is on disk.
//! - [`ClusterOutput::Apply`]: compute the ring, pass it to all shards, and connect to all members.
//!   Send [`ClusterInput::Drained`] once all shards report `Drained` for its ring version. Configs
//!   arrive in version order without gaps; after a restart, the last applied one comes first.
//! - [`ClusterOutput::FindLeftovers`]: respond once to each. Send [`ClusterInput::Covered`] once all shards
//!   report `Covered` for a joint ring version, and their summed progress as [`ClusterInput::Progress`].
//! - [`ClusterOutput::Dial`]: respond once to each.
//! - Forward a shard's `NewerConfig` as [`ClusterInput::NewerConfig`], and cluster messages from
//!   any authenticated node, member or not, as [`ClusterInput::Peer`].
//!
//! A node with a config needs neither `Bootstrap` nor `Contacts`.

use std::sync::Arc;

use bytes::Bytes;
use torc_ring::config::Secret;
use torc_ring::spans::Spans;
use torc_ring::{ClusterId, ClusterVersion, Config, ConfigVersion, Member, NodeId, RingVersion};

use crate::io::admin::{AdminError, AdminId, AdminReply, AdminRequest, Progress};
use crate::io::store::{Batch, CommitId, Leftover, StateKey, StoreError};
use crate::types::hlc::Hlc;
use crate::wire::acceptor::{Acceptor, AcceptorError};
use crate::wire::cluster::{ClusterMessage, JoinRefusal};
use crate::wire::message::PeerMessage;
use crate::wire::{self, WireError};

/// Maximum number of ranges in one [`ClusterInput::Leftovers`]. A full response triggers another request.
pub const LEFTOVERS_MAX: usize = 1_024;
/// Index of the cluster machine among [`StateKey::HlcBound`]s.
pub const CLUSTER_BOUND: u8 = 255;
/// The shard index of the cluster machine's clock. Real shards have lower indexes.
pub const CLUSTER_CLOCK_SHARD: u8 = 63;

/// Settings that are fixed while a node runs.
#[derive(Clone, Debug)]
pub struct ClusterSettings {
    /// Seed for jitter and identifiers, chosen by the shell at each start.
    pub rng_seed: u64,
    /// `max_clock_drift`, in microseconds.
    pub drift_max: u64,
    /// The drift above which the node warns, in microseconds.
    pub drift_warn: u64,
    /// The name or id of the dead member that this node replaces.
    pub replaces: Option<String>,
    /// Storage has detected that records may be lost. Stays set across restarts until
    /// [`ClusterOutput::Recovered`].
    pub lost: bool,
    /// The version of a cluster that this node bootstraps.
    pub bootstrap_version: ClusterVersion,
    /// The tokens of a cluster that this node bootstraps.
    pub bootstrap_auth: torc_ring::auth::Auth,
    /// The `linearizable` buckets of a cluster that this node bootstraps. The name `default` is ignored.
    pub bootstrap_buckets: Vec<String>,
    /// A deliberate bug.
    #[cfg(feature = "mutants")]
    pub mutant: Option<crate::mutant::Mutant>,
}

impl ClusterSettings {
    /// The documented defaults: 60 s and 1 s.
    #[must_use]
    pub fn new(rng_seed: u64) -> Self {
        use crate::types::time::SECOND;
        Self {
            rng_seed,
            drift_max: 60 * SECOND,
            drift_warn: SECOND,
            replaces: None,
            lost: false,
            bootstrap_version: ClusterVersion::LATEST,
            bootstrap_auth: torc_ring::auth::Auth::default(),
            bootstrap_buckets: Vec::new(),
            #[cfg(feature = "mutants")]
            mutant: None,
        }
    }
}

/// The state that a node loads at startup.
#[derive(Clone, Debug)]
pub struct Persisted {
    /// This node's id, which lives in its data directory.
    pub node: NodeId,
    /// The member entry that it advertises when it joins.
    pub member: Member,
    /// Decided configs in order of their versions, without gaps.
    pub decided: Vec<Arc<Config>>,
    /// The version applied last; 0 for none.
    pub applied: ConfigVersion,
    /// Acceptor state per config version.
    pub acceptors: Vec<(ConfigVersion, Acceptor)>,
    /// The durable bound of the cluster machine's own clock ([`StateKey::HlcBound`] of
    /// [`CLUSTER_BOUND`]), not of the shards': peers remember exactly this one.
    pub own_bound: Hlc,
    /// The clock bounds that this node remembers of its peers.
    pub peer_bounds: Vec<(NodeId, Hlc)>,
    /// The records that it must refill, if it has healed its files. Without any, only its change logs have gaps.
    pub holes: Option<Spans>,
}

/// Why the state on disk cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum PersistedError {
    /// A number that is not 8 bytes long.
    #[error(
        "stored node state {key:?} has {len} bytes instead of 8: the data directory is corrupt or \
         was written by a newer version"
    )]
    Number {
        /// The state key.
        key: StateKey,
        /// The actual length in bytes.
        len: usize,
    },
    /// A decided config that cannot be read.
    #[error("cannot decode stored config {version:?}: {source}")]
    Config {
        /// Its version.
        version: ConfigVersion,
        /// The cause.
        source: WireError,
    },
    /// A decided version is missing, or is stored under the wrong key.
    #[error("stored configs have a gap or are out of order at {version:?}")]
    Gap {
        /// The affected version.
        version: ConfigVersion,
    },
    /// Acceptor state that cannot be read.
    #[error("cannot decode the stored votes for config {version:?}: {source}")]
    Acceptor {
        /// Its version.
        version: ConfigVersion,
        /// The cause.
        source: AcceptorError,
    },
    /// The holes cannot be decoded.
    #[error("cannot decode the stored list of damaged ranges")]
    Holes,
}

impl Persisted {
    /// Returns the state of a new node.
    #[must_use]
    pub fn fresh(member: Member) -> Self {
        Self {
            node: member.id,
            member,
            decided: Vec::new(),
            applied: ConfigVersion(0),
            acceptors: Vec::new(),
            own_bound: Hlc(0),
            peer_bounds: Vec::new(),
            holes: None,
        }
    }

    /// Extracts the cluster machine's state from all node state, in any order. Ignores other keys.
    ///
    /// # Errors
    /// When something cannot be read: the node must then not start, because it may have voted.
    pub fn read(
        member: Member,
        state: impl IntoIterator<Item = (StateKey, Bytes)>,
    ) -> Result<Self, PersistedError> {
        let mut found = Self::fresh(member);
        for (key, value) in state {
            match key {
                StateKey::HlcBound(CLUSTER_BOUND) => found.own_bound = Hlc(number(key, &value)?),
                StateKey::Identity
                | StateKey::HlcBound(_)
                | StateKey::NewestBound(_)
                | StateKey::Change(..)
                | StateKey::Tree(..)
                | StateKey::Index
                | StateKey::IndexSweep
                | StateKey::Estimate(..)
                | StateKey::Unsettled(..)
                | StateKey::Progress(..)
                | StateKey::PageAudit(_)
                | StateKey::Floor(..) => {}
                StateKey::PeerBound(peer) => {
                    found.peer_bounds.push((peer, Hlc(number(key, &value)?)));
                }
                StateKey::Holes => {
                    found.holes = Some(Spans::decode(&value).ok_or(PersistedError::Holes)?);
                }
                StateKey::Applied => found.applied = ConfigVersion(number(key, &value)?),
                StateKey::Acceptor(version) => {
                    let acceptor = Acceptor::decode(&value)
                        .map_err(|source| PersistedError::Acceptor { version, source })?;
                    found.acceptors.push((version, acceptor));
                }
                StateKey::Decided(version) => {
                    let config = wire::decode_config(&value)
                        .map_err(|source| PersistedError::Config { version, source })?;
                    if config.version != version {
                        return Err(PersistedError::Gap { version });
                    }
                    found.decided.push(Arc::new(config));
                }
            }
        }
        found.decided.sort_by_key(|config| config.version);
        for pair in found.decided.windows(2) {
            if pair[1].version.0 != pair[0].version.0 + 1 {
                return Err(PersistedError::Gap {
                    version: pair[1].version,
                });
            }
        }
        let applied_is_kept = found.applied.0 == 0
            || found
                .decided
                .iter()
                .any(|config| config.version == found.applied);
        if !applied_is_kept {
            return Err(PersistedError::Gap {
                version: found.applied,
            });
        }
        Ok(found)
    }
}

fn number(key: StateKey, value: &[u8]) -> Result<u64, PersistedError> {
    let bytes: [u8; 8] = value.try_into().map_err(|_| PersistedError::Number {
        key,
        len: value.len(),
    })?;
    Ok(u64::from_be_bytes(bytes))
}

/// An input of the cluster state machine.
#[derive(Debug)]
pub enum ClusterInput {
    /// A shard may have issued or stored timestamps up to this one, far ahead of the ordering time.
    IssuedAhead(Hlc),
    /// Create a cluster with this node as its only member. Answered by [`ClusterOutput::Serve`] or
    /// [`ClusterOutput::BootstrapRefused`].
    Bootstrap {
        /// A random cluster id.
        cluster: ClusterId,
        /// Seed of the token hash, drawn at random.
        seed: u64,
        /// Key of message authentication codes, drawn at random by a secure generator.
        secret: Secret,
        /// Partitions as a power of two.
        partition_bits: u8,
    },
    /// The connected `--join` contacts, replacing the previous list. A node without a config joins
    /// through them; one with a config checks that they belong to its cluster.
    Contacts(Vec<NodeId>),
    /// A peer's message. The sender is authenticated.
    Peer {
        /// The sender.
        from: NodeId,
        /// The sender's clock.
        hlc: Hlc,
        /// The message.
        message: ClusterMessage,
    },
    /// A shard learned that this peer has this config version.
    NewerConfig(NodeId, ConfigVersion),
    /// The members that gossip marks down, or that have no connection with this node. It replaces the previous list.
    Suspects(Vec<NodeId>),
    /// What gossip says of the members. It replaces the previous lists.
    Fitness {
        /// The members that report that they cannot serve. It may include this node.
        sick: Vec<NodeId>,
        /// The members that have no connection with this node, but that other members still hear.
        relayed: Vec<NodeId>,
    },
    /// Durable clock bounds of members, from gossip. Pings alone bring them too seldom in a large cluster.
    PeerBounds(Vec<(NodeId, Hlc)>),
    /// The outcome of [`ClusterOutput::Commit`].
    Committed(CommitId, Result<(), StoreError>),
    /// All shards have drained everything below this ring version.
    Drained(RingVersion),
    /// The answer to [`ClusterOutput::FindLeftovers`]: in order, at most [`LEFTOVERS_MAX`].
    Leftovers(ConfigVersion, Result<Vec<Leftover>, StoreError>),
    /// All shards have durably stored the data that this node gains under this joint ring version.
    /// Valid only for that version, and sent again after a restart.
    Covered(RingVersion),
    /// The combined transfer progress of this node's shards, sent periodically.
    Progress {
        /// The joint ring version.
        ring: RingVersion,
        /// The progress; `covered` is ignored.
        progress: Progress,
    },
    /// What keeps one of this node's shards from finishing, replacing its previous report.
    Obstacles {
        /// The joint ring version.
        ring: RingVersion,
        /// The shard's index.
        shard: u8,
        /// What it waits for.
        obstacles: crate::io::admin::Obstacles,
    },
    /// All shards have reported [`crate::io::shard::Output::HintsCleared`] for this ring version.
    HintsCleared(RingVersion),
    /// An admin request. Answered by one [`ClusterOutput::AdminReply`].
    Admin(AdminId, AdminRequest),
    /// The answer to [`ClusterOutput::Dial`].
    Dialled(NodeId, bool),
    /// Propose this as the next config. Ignored if it cannot follow the newest one, or if this node
    /// may not propose or is already proposing. A competing proposal may win.
    Propose(Arc<Config>),
    /// Time has passed: [`crate::cluster::Cluster::next_deadline`] was reached.
    Tick,
}

/// An effect that the cluster state machine requests.
#[derive(Debug)]
pub enum ClusterOutput {
    /// Send to a peer (never to this node itself). May be lost.
    Send(NodeId, PeerMessage),
    /// Write to disk; answered by [`ClusterInput::Committed`].
    Commit(CommitId, Batch),
    /// Apply this config; see the module documentation.
    Apply(Arc<Config>),
    /// Find stored records in buckets or partitions that this node does not own in this config
    /// ([`crate::io::shard::View::keeps`]). Answered by [`ClusterInput::Leftovers`] with the first
    /// [`LEFTOVERS_MAX`] ranges. Emitted after the shards have drained, before the config counts as
    /// applied.
    FindLeftovers(Arc<Config>),
    /// The response to an admin request.
    AdminReply(AdminId, Result<AdminReply, AdminError>),
    /// Open a **new** connection to this joiner's `peer` address, check that its certificate names
    /// `id`, and respond with [`ClusterInput::Dialled`] within a few seconds. An inbound connection
    /// would prove nothing about its advertised address.
    Dial(Member),
    /// Start serving: the start check has passed and a config is applied. If this node may have
    /// lost records, that config lists it as recovering. Emitted once per run.
    Serve,
    /// Recovery is durable and recorded in the config: clear [`ClusterSettings::lost`].
    Recovered,
    /// Whether this node's clock is within the allowed drift. Initially true.
    ClockTrusted(bool),
    /// For the shards: see [`crate::io::shard::Input::ClockConfirmed`]. Initially true.
    ClockConfirmed(bool),
    /// For the shards: the majority's time, or an early estimate of it. Repeated while this node's clock is in doubt.
    MajorityTime(crate::types::time::Now),
    /// For the shards: see [`crate::io::shard::Input::TimeReached`]. Repeated while a majority agrees with this node's clock.
    TimeReached(crate::types::time::Wall),
    /// For the shards: see [`crate::io::shard::Input::RoundTrips`].
    RoundTrips(Vec<(NodeId, u64)>),
    /// The join was refused. If [`JoinRefusal::is_final`], the node should report it and exit;
    /// otherwise it retries.
    JoinRefused(JoinRefusal),
    /// No cluster was created.
    BootstrapRefused(BootstrapRefusal),
    /// This node's disk was rolled back, so it must exit immediately. No output follows.
    Amnesia {
        /// The peer that remembers a higher bound.
        peer: NodeId,
        /// The clock bound that the peer remembers.
        remembered: Hlc,
        /// The clock bound on this node's disk.
        own: Hlc,
    },
    /// This node was removed and a majority of the remaining members has stored that, so it exits.
    Removed {
        /// The config version that removed it.
        version: ConfigVersion,
        /// True if it was decommissioned and handed over its data. Otherwise it was removed as
        /// dead, and its data is obsolete.
        graceful: bool,
    },
    /// For metrics and logs.
    Event(ClusterEvent),
}

/// Why a bootstrap is refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BootstrapRefusal {
    /// The data directory has been used.
    #[error("this data directory already belongs to cluster {cluster} (config version {}): start \
        without --bootstrap, or pass an empty --data directory", .version.0)]
    Used {
        /// Its cluster.
        cluster: ClusterId,
        /// The newest config version in it.
        version: ConfigVersion,
    },
    /// It is joining another cluster, or being bootstrapped already.
    #[error(
        "this node is already joining or creating a cluster: pass either --bootstrap or --join"
    )]
    Busy,
    /// The first config would not be valid.
    #[error("the initial configuration is invalid: check --name, --weight and partition_bits")]
    Invalid,
    /// It could not be stored.
    #[error("cannot store the initial configuration: {0}")]
    Store(StoreError),
}

/// An event for the shell's metrics and logs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ClusterEvent {
    /// A config is applied, durably.
    Applied {
        /// Its version.
        version: ConfigVersion,
        /// Its ring version.
        ring: RingVersion,
        /// Its current members.
        members: usize,
    },
    /// A pong was received; feeds the per-peer metrics.
    PeerClock {
        /// The peer.
        peer: NodeId,
        /// Microseconds by which its clock is ahead of this node's (negative: behind).
        offset_us: i64,
        /// Microseconds that the round trip took.
        round_trip_us: u64,
    },
    /// This node's drift from the median of a majority's clocks crossed the warning threshold, in
    /// either direction.
    ClockDrift {
        /// Microseconds ahead of the median (negative: behind).
        drift_us: i64,
        /// Whether it is above the warning bound.
        warn: bool,
    },
    /// The start check is still waiting for members.
    StartWaits {
        /// Members that confirmed.
        confirmed: usize,
        /// Members asked.
        members: usize,
    },
    /// A joiner was refused by this member.
    JoinerRefused {
        /// The joiner.
        joiner: NodeId,
        /// The reason.
        refusal: JoinRefusal,
    },
    /// A membership change that this node leads has advanced.
    Change {
        /// Nodes that want to join.
        joiners: Vec<NodeId>,
        /// The new state of the change.
        outcome: ChangeOutcome,
    },
    /// All members are complete, and this node proposes the switch.
    Switching {
        /// The joint ring version.
        ring: RingVersion,
    },
    /// The running change has waited too long for these members, and this node proposes a plan without them.
    Amending {
        /// The joint ring version.
        ring: RingVersion,
        /// The members.
        absent: Vec<NodeId>,
    },
    /// Too few target replicas have been reachable for too long, and this node proposes to abort
    /// the change.
    TargetLost {
        /// The joint ring version.
        ring: RingVersion,
    },
    /// The config now lists this node as recovering. It refetches its records under this ring version.
    Recovering {
        /// The ring version.
        ring: RingVersion,
    },
    /// A node of another cluster contacted this one.
    Foreign {
        /// The foreign node.
        peer: NodeId,
        /// Its cluster.
        cluster: ClusterId,
    },
    /// A peer sent a config that cannot follow this node's, or cannot be read.
    BadConfig {
        /// The sender.
        peer: NodeId,
    },
    /// This node lacks config versions that no peer keeps any more: it can only come back as a new node.
    FarBehind {
        /// The peer that reported its history.
        peer: NodeId,
        /// This node's newest version.
        have: ConfigVersion,
        /// The peer's oldest version.
        oldest: ConfigVersion,
    },
    /// Something could not be stored; it will be tried again.
    StoreFailed {
        /// The cause.
        error: StoreError,
    },
}

/// The state of a membership change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeOutcome {
    /// The members are probing the joiners.
    Started,
    /// A majority reached the joiners, and the joint config is proposed.
    Proposed,
    /// It is decided.
    Committed,
    /// Another change was decided in its place, or members did not answer; the joiners try again.
    Postponed,
    /// No majority responds. Any proposer may still complete the change.
    Unknown,
}
