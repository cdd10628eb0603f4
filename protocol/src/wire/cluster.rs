//! Messages between the cluster state machines of two nodes.
//!
//! Configurations travel as [`Blob`]s from [`crate::wire::encode_config`], so a node can forward
//! one without decoding it. A node that uses one decodes and validates it.

use std::collections::BTreeSet;

use torc_ring::{ClusterId, ConfigVersion, Member, NodeId, RingVersion};

use crate::codec::{BorrowDecode, Decode, Encode};
use crate::paxos::Ballot;
use crate::types::hlc::Hlc;
use crate::wire::Blob;

/// Version of the cluster protocol. A joiner with a different one is refused.
pub const CLUSTER_PROTOCOL: u32 = 1;
/// Maximum number of joiners in one change.
pub const JOINERS_MAX: usize = 64;
/// Maximum number of configurations in one [`ClusterMessage::Configs`].
pub const CONFIGS_MAX: usize = 16;

/// A message between cluster state machines.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub enum ClusterMessage {
    /// A heartbeat that carries the sender's config versions and clock bound.
    Ping {
        /// Repeated by the pong.
        seq: u64,
        /// The sender's state.
        standing: Standing,
    },
    /// Response to a ping.
    Pong {
        /// The ping's sequence number.
        seq: u64,
        /// The sender's wall clock, in microseconds since 1970.
        wall: u64,
        /// The sender's state.
        standing: Standing,
    },
    /// A starting node checks whether its disk was rolled back. Every node responds, at any time.
    StartCheck {
        /// The clock bound that it found on its disk.
        bound: Hlc,
        /// Its cluster.
        #[bincode(with_serde)]
        cluster: ClusterId,
    },
    /// Response to a start check.
    StartChecked {
        /// The requester's bound, echoed.
        bound: Hlc,
        /// The requester's highest clock bound that the sender remembers; 0 for none.
        remembered: Hlc,
    },
    /// The sender belongs to another cluster and refuses further exchange.
    Foreign {
        /// The sender's cluster.
        #[bincode(with_serde)]
        cluster: ClusterId,
    },
    /// Requests decided configurations. Non-members get a response too.
    Fetch {
        /// Those after this version, in order; `None` for the newest alone.
        #[bincode(with_serde)]
        after: Option<ConfigVersion>,
    },
    /// Decided configurations.
    Configs {
        /// The oldest version that the sender still has; 0 when it has none.
        #[bincode(with_serde)]
        oldest: ConfigVersion,
        /// The newest version that the sender has; 0 when it has none.
        #[bincode(with_serde)]
        latest: ConfigVersion,
        /// At most [`CONFIGS_MAX`], in order.
        configs: Vec<Blob>,
    },
    /// A node without a configuration wants to become a member.
    Join {
        /// [`CLUSTER_PROTOCOL`] of the joiner.
        protocol: u32,
        /// The configuration that it has fetched.
        #[bincode(with_serde)]
        version: ConfigVersion,
        /// That configuration's cluster.
        #[bincode(with_serde)]
        cluster: ClusterId,
        /// The joiner.
        #[bincode(with_serde)]
        member: Member,
        /// The name or id of the member that it replaces.
        replaces: Option<String>,
    },
    /// The cluster is busy: fetch the current configuration and retry later.
    JoinBusy,
    /// The join is refused.
    JoinRefused {
        /// The reason.
        refusal: JoinRefusal,
    },
    /// Asks a member whether it can reach the joiners, before the change is proposed.
    Probe {
        /// The leader's id for the change.
        change: u64,
        /// The joiners.
        #[bincode(with_serde)]
        joiners: Vec<Member>,
    },
    /// Response to a probe, sent again whenever another joiner is reached.
    Probed {
        /// The probe's change id.
        change: u64,
        /// Joiners that were reached at their advertised address.
        #[bincode(with_serde)]
        reached: Vec<NodeId>,
    },
    /// Paxos, first phase.
    Prepare {
        /// The config version to be decided.
        #[bincode(with_serde)]
        version: ConfigVersion,
        /// The proposer's ballot.
        ballot: Ballot,
    },
    /// Response to [`ClusterMessage::Prepare`].
    Promise {
        /// The config version.
        #[bincode(with_serde)]
        version: ConfigVersion,
        /// The ballot promised.
        ballot: Ballot,
        /// The previously accepted ballot and value, if any.
        accepted: Option<(Ballot, Blob)>,
    },
    /// Paxos, second phase.
    Accept {
        /// The proposer's ballot.
        ballot: Ballot,
        /// The configuration, which holds its version.
        config: Blob,
    },
    /// Response to [`ClusterMessage::Accept`].
    Accepted {
        /// The config version.
        #[bincode(with_serde)]
        version: ConfigVersion,
        /// The ballot in which it was accepted.
        ballot: Ballot,
    },
    /// Response to either phase: a higher ballot was promised.
    Rejected {
        /// The config version.
        #[bincode(with_serde)]
        version: ConfigVersion,
        /// The ballot refused.
        ballot: Ballot,
        /// The ballot promised.
        promised: Ballot,
    },
    /// This configuration is decided.
    Learn {
        /// The configuration.
        config: Blob,
    },
    /// The sender has stored all versions up to this one as decided.
    Learned {
        /// The version.
        #[bincode(with_serde)]
        version: ConfigVersion,
    },
    /// Requests a member's progress in a joint phase. Only nodes that have applied it respond.
    Ask {
        /// The joint ring version.
        #[bincode(with_serde)]
        ring: RingVersion,
        /// The sender is the driver, so no other member needs to take over.
        drives: bool,
    },
    /// The sender has applied this joint ring version and reports its progress. The switch relies on these reports.
    Progress {
        /// The joint ring version.
        #[bincode(with_serde)]
        ring: RingVersion,
        /// The progress.
        progress: Progress,
    },
    /// The sender may have lost records. It asks to be listed as recovering, under a ring version
    /// above this one.
    Lost {
        /// The newest ring version on its disk at startup.
        #[bincode(with_serde)]
        above: RingVersion,
    },
    /// The recovering sender has merged from the other replicas under this ring version.
    Recovered {
        /// The ring version.
        #[bincode(with_serde)]
        ring: RingVersion,
    },
    /// [`ClusterMessage::Join`] from a node outside the default region. Needs [`torc_ring::Feature::Regions`].
    JoinRegion {
        /// [`CLUSTER_PROTOCOL`] of the joiner.
        protocol: u32,
        /// The configuration that it has fetched.
        #[bincode(with_serde)]
        version: ConfigVersion,
        /// That configuration's cluster.
        #[bincode(with_serde)]
        cluster: ClusterId,
        /// The joiner, whose encoding omits the region.
        #[bincode(with_serde)]
        member: Member,
        /// The name or id of the member that it replaces.
        replaces: Option<String>,
        /// Its region.
        region: String,
    },
    /// [`ClusterMessage::Progress`] of a member that cannot finish. Needs [`torc_ring::Feature::AbsentMembers`].
    Waiting {
        /// The joint ring version.
        #[bincode(with_serde)]
        ring: RingVersion,
        /// The progress.
        progress: Progress,
        /// What it waits for.
        obstacles: Obstacles,
    },
    /// The sender has drained the older ring versions, and holds no counted hint of a partition for which the config
    /// lists it as a hint holder. Needs [`torc_ring::Feature::AbsentMembers`].
    HintsCleared {
        /// The sender's ring version.
        #[bincode(with_serde)]
        ring: RingVersion,
    },
    /// Like [`Self::Lost`], from a member that lacks only some records. Needs [`torc_ring::Feature::Healing`].
    Damaged {
        /// The newest ring version on its disk.
        #[bincode(with_serde)]
        above: RingVersion,
        /// The records that it lacks.
        #[bincode(with_serde)]
        holes: torc_ring::spans::Spans,
    },
}

/// The sender's state, included in every ping and pong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub struct Standing {
    /// Its cluster, if it knows one.
    #[bincode(with_serde)]
    pub cluster: Option<ClusterId>,
    /// Newest config version that it has stored as decided; 0 for none.
    #[bincode(with_serde)]
    pub decided: ConfigVersion,
    /// Config version that it has applied, durably; 0 for none.
    #[bincode(with_serde)]
    pub applied: ConfigVersion,
    /// Its durable clock bound.
    pub bound: Hlc,
}

/// Why a node cannot become a member.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Encode, Decode)]
pub enum JoinRefusal {
    /// The joiner is older or newer than the cluster.
    #[error(
        "the cluster uses cluster protocol {cluster}, this node {joiner}: install the same version of torc"
    )]
    Protocol {
        /// The cluster's protocol version.
        cluster: u32,
        /// The joiner's protocol version.
        joiner: u32,
    },
    /// The joiner's configuration is another cluster's.
    #[error(
        "the contacted node belongs to cluster {theirs}, this node to cluster {ours}: check the \
         addresses passed to --join"
    )]
    OtherCluster {
        /// The cluster that was asked.
        #[bincode(with_serde)]
        theirs: ClusterId,
        /// The cluster that the joiner knows.
        #[bincode(with_serde)]
        ours: ClusterId,
    },
    /// The name is taken.
    #[error(
        "a member named `{name}` already exists: to replace it after data loss, start this node \
         with --replace {name}; otherwise choose another --name"
    )]
    NameTaken {
        /// The name.
        name: String,
    },
    /// The peer address is taken.
    #[error("a member already has the peer address {address}: choose another --peer")]
    AddressTaken {
        /// The address.
        address: String,
    },
    /// The joiner's name, zone, weight or addresses are not valid.
    #[error(
        "this node's name, zone, weight or addresses are invalid: check --name, --zone, --weight, --peer and --http"
    )]
    BadMember,
    /// The cluster is full.
    #[error("the cluster already has the maximum of {count} members")]
    TooManyMembers {
        /// Members that it has.
        count: u32,
    },
    /// The member to be replaced does not exist.
    #[error("no member is named `{name}`: check --replace")]
    NoSuchMember {
        /// The name given.
        name: String,
    },
    /// The member to be replaced is alive.
    #[error(
        "member `{name}` is still alive, and only a dead member can be replaced: stop it first, \
         or join without --replace and decommission it"
    )]
    Alive {
        /// The name given.
        name: String,
    },
    /// An operator aborted the change that would have added the joiner.
    #[error(
        "an operator aborted this node's join: to join again, empty its data directory and restart it"
    )]
    Aborted,
    /// Too few members can reach the joiner at its advertised address.
    #[error(
        "only {reached} of {members} members can reach this node at {address} in time: if that persists, \
         check --peer, that the firewall allows UDP, and that the hosts are not overloaded"
    )]
    Unreachable {
        /// The address.
        address: String,
        /// Members that reached it.
        reached: u32,
        /// Members.
        members: u32,
    },
    /// The joiner names a region, but the cluster version is too old.
    #[error(
        "this cluster does not support regions yet: upgrade every node and run `torc upgrade finalize --yes`, or omit --region"
    )]
    RegionsNotFinalized,
    /// The joiner names no region, but all members do.
    #[error(
        "every member of this cluster names its region: pass --region (the regions are: {regions})"
    )]
    RegionRequired {
        /// The cluster's regions.
        regions: String,
    },
    /// The member to be replaced is in another region.
    #[error(
        "member `{name}` is in region `{region}`: start its replacement with --region {region}"
    )]
    OtherRegion {
        /// The member's name.
        name: String,
        /// Its region.
        region: String,
    },
    /// The member to be replaced has a live replacement.
    #[error(
        "member `{name}` is already being replaced by `{by}`: stop that node first, or join without --replace"
    )]
    BeingReplaced {
        /// The name given.
        name: String,
        /// The name of its replacement.
        by: String,
    },
}

impl JoinRefusal {
    /// Whether retrying is pointless.
    #[must_use]
    pub fn is_final(&self) -> bool {
        !matches!(
            self,
            Self::Unreachable { .. } | Self::Alive { .. } | Self::BeingReplaced { .. }
        )
    }
}

/// What keeps a member from finishing its part of a ring change.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Obstacles {
    /// Members that are down or do not respond, and that it must copy from or deliver counted hints to.
    #[bincode(with_serde)]
    pub nodes: BTreeSet<NodeId>,
    /// Its transfer has paused, to leave disk space to clients.
    pub disk_space: bool,
}

/// One member's progress in a joint phase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct Progress {
    /// All data that it gains is durably stored.
    pub covered: bool,
    /// Completed bucket partitions.
    pub done: u64,
    /// Bucket partitions that it gains or must check.
    pub total: u64,
    /// Bytes that it has received for the change.
    pub bytes: u64,
}
