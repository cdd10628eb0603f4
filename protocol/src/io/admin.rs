//! Admin requests to the cluster state machine and their responses: plans, commits, aborts, buckets, status.
//!
//! The shell submits requests as [`crate::io::cluster::ClusterInput::Admin`] and gets exactly one
//! [`crate::io::cluster::ClusterOutput::AdminReply`] for each, within about ten seconds. Any member
//! accepts them at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_ring::auth::{AccessError, Credential};
use torc_ring::change::StageError;
use torc_ring::{
    Bucket, ClusterVersion, Config, ConfigError, ConfigVersion, ConflictMode, Extensions,
    LastChange, Member, NodeId, NotFinalized, Quorum, ReadRepair, Replicas, RingChange,
    RingVersion,
};

pub use crate::wire::cluster::{Obstacles, Progress};

/// Identifies an admin request for the shell.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AdminId(pub u64);

/// An operator's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminRequest {
    /// Preview these changes without applying them. Answered by [`AdminReply::Planned`].
    Plan(Vec<RingChange>),
    /// Start these changes as one. Answered by [`AdminReply::Committed`] once a majority of the
    /// current members has stored the decision. Data starts moving then.
    Commit {
        /// The ring changes.
        changes: Vec<RingChange>,
        /// The config version of the plan. The request is refused if the config has changed.
        version: Option<ConfigVersion>,
    },
    /// Abort the running change.
    Abort,
    /// Create, change or delete a bucket. Answered by [`AdminReply::Committed`].
    Bucket(BucketChange),
    /// Get the cluster's status. Answered by [`AdminReply::Status`].
    Status,
    /// Replace the config's extension sections. Answered by [`AdminReply::Committed`].
    SetExtensions {
        /// The config version that they were read from; refused when there is a newer one.
        version: ConfigVersion,
        /// All sections.
        extensions: Box<Extensions>,
    },
    /// Plan or force a recovery without a majority. Also works before the start check has passed.
    Recover(RecoveryRequest),
    /// Raise the cluster version to this build's newest. Answered by [`AdminReply::Committed`].
    Finalize {
        /// The newest version that each reachable peer supports.
        supported: BTreeMap<NodeId, ClusterVersion>,
    },
    /// Carry out a request only if the config that it would change grants the credential the admin role.
    OnBehalf(Credential, Box<AdminRequest>),
}

impl AdminRequest {
    /// Returns this request on behalf of a client, or unchanged if the node itself makes it.
    #[must_use]
    pub fn by(self, client: Option<Credential>) -> Self {
        match client {
            Some(credential) => Self::OnBehalf(credential, Box::new(self)),
            None => self,
        }
    }
}

/// The parameters of a forced recovery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecoveryRequest {
    /// The surviving members.
    pub keep: BTreeSet<NodeId>,
    /// The newest cluster version that each reachable peer supports.
    pub supported: BTreeMap<NodeId, ClusterVersion>,
    /// The config version of the plan to carry out; `None` only plans.
    pub commit: Option<ConfigVersion>,
    /// How far revisions jump; at least [`torc_ring::revisions::RECOVERY_BUMP`] is used.
    pub bump_revision: u64,
}

/// The reason why a request about a forced recovery is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // the messages say it
pub enum RecoveryRefusal {
    #[error(
        "a majority of the members is reachable: remove dead ones with `torc ring remove NODE --force`"
    )]
    MajorityReachable,
    #[error("`{name}` is running: add it to --keep, or stop it")]
    StillRunning { name: String },
    #[error("`{name}` is unreachable: start it, or omit it from --keep")]
    Unreachable { name: String },
    #[error("`{name}` runs an older binary: upgrade it first")]
    OldBinary { name: String },
    #[error("this node has not finished joining: send the request to a kept member")]
    NotMember,
    #[error("the kept nodes are still starting or exchanging configs: retry in a few seconds")]
    Unsettled,
    #[error(
        "a forced recovery cannot be aborted: if a kept node is lost too, run `torc ring recover` again"
    )]
    CannotAbort,
    #[error("the revision bump is too large: revisions can rise by at most {most}")]
    BumpTooLarge { most: u64 },
}

/// A change of one bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BucketChange {
    /// Create the bucket or update its settings. Changing n moves data like a ring change, and must
    /// be the only change. The conflict mode is immutable.
    Put {
        /// Its name.
        name: String,
        /// All of its settings.
        settings: BucketSettings,
        /// Apply only at this config version, from which the unchanged settings were read.
        version: Option<ConfigVersion>,
    },
    /// Delete the bucket and all its keys. A later bucket with the same name does not see them.
    Delete {
        /// Its name.
        name: String,
    },
}

/// A bucket's settings, excluding its name and id.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)] // they are those of `torc_ring::Bucket`
pub struct BucketSettings {
    pub n: u8,
    pub r: Quorum,
    pub w: Quorum,
    /// Whether the request itself sets `r` and `w`. A `quorum` that it sets never becomes `local`.
    pub sets_quorums: (bool, bool),
    pub conflict: ConflictMode,
    pub ttl_ms: Option<u64>,
    pub read_repair: ReadRepair,
    pub sloppy: bool,
    /// Whether replicas keep an ordered index. `None` keeps the present state, or takes the default.
    pub ordered: Option<bool>,
    /// See [`torc_ring::layout::KeyLayout::colocate`]. `None` keeps the present value, or takes 0.
    pub colocate: Option<u8>,
    /// Whether the bucket refuses writes. `None` keeps the present state.
    pub read_only: Option<bool>,
    /// The change log's size on each node in bytes, or 0 for no log. `None` keeps the present size, or takes 0.
    /// [`Config::change_log_bytes`] returns it.
    pub changes: Option<u64>,
    /// Replicas by region. If any are listed, they determine `n`, unless `n` is all that changes. A change moves
    /// data, and may come with new values of `r` and `w` only.
    pub replicas: Replicas,
}

impl BucketSettings {
    /// Returns the settings of `bucket`.
    #[must_use]
    pub fn of(bucket: &Bucket) -> Self {
        Self {
            n: bucket.n,
            r: bucket.r,
            w: bucket.w,
            sets_quorums: (false, false),
            conflict: bucket.conflict,
            ttl_ms: bucket.ttl_ms,
            read_repair: bucket.read_repair,
            sloppy: bucket.sloppy,
            ordered: None,
            colocate: None,
            read_only: None,
            changes: None,
            replicas: bucket.replicas.clone(),
        }
    }

    /// Applies the settings to `bucket`.
    pub fn apply_to(&self, bucket: &mut Bucket) {
        (bucket.n, bucket.r, bucket.w) = (self.n, self.r, self.w);
        (bucket.conflict, bucket.ttl_ms) = (self.conflict, self.ttl_ms);
        (bucket.read_repair, bucket.sloppy) = (self.read_repair, self.sloppy);
        bucket.replicas.clone_from(&self.replicas);
    }
}

/// The response to an [`AdminRequest`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminReply {
    /// Response to [`AdminRequest::Plan`]. [`torc_ring::Plan::running`] of `joint` shows what would move.
    Planned {
        /// The config that the plan was made for: its version goes into the commit.
        present: Arc<Config>,
        /// The config that a commit would propose.
        joint: Box<Config>,
    },
    /// The decision is stored by a majority.
    Committed {
        /// The config version that was decided.
        version: ConfigVersion,
        /// Its ring version.
        ring: RingVersion,
    },
    /// Response to [`AdminRequest::Status`].
    Status(Box<Status>),
}

/// This node's view of the cluster's status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The newest config.
    pub config: Arc<Config>,
    /// The phase of the running change.
    pub phase: ChangePhase,
    /// Every member of both rings, ordered by id.
    pub nodes: Vec<NodeStatus>,
    /// How the last change of the ring ended.
    pub last: Option<LastChange>,
    /// Nodes that recently sent this node a join request.
    pub waiting: Vec<Member>,
    /// What the running change waits for.
    pub waits: Vec<ChangeWait>,
    /// The members that the change waits for only for a while. It then goes on without them.
    pub dispensable: BTreeSet<NodeId>,
    /// The members that are down or stalled. A new plan leaves their partitions alone.
    pub absent: BTreeSet<NodeId>,
}

/// A reason why the running ring change cannot finish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeWait {
    /// It needs this member, which does not respond.
    Down(NodeId),
    /// It needs this member, which responds but is sick or applies no config.
    Stalled(NodeId),
    /// A member cannot exchange data with another one that it needs.
    Unreachable {
        /// The member that is needed.
        node: NodeId,
        /// The member that needs it.
        by: NodeId,
    },
    /// This member has paused its transfer, to leave disk space to clients.
    DiskSpace(NodeId),
}

impl ChangeWait {
    /// Returns the member that the change waits for.
    #[must_use]
    pub fn node(self) -> NodeId {
        match self {
            Self::Down(node)
            | Self::Stalled(node)
            | Self::DiskSpace(node)
            | Self::Unreachable { node, .. } => node,
        }
    }
}

/// The phase of a ring change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangePhase {
    /// No change is running.
    Idle,
    /// A config is proposed but not yet decided.
    Proposing,
    /// Data moves; operations need both rings.
    Joint,
    /// All transfers are complete, and the switch is being decided.
    Switching,
}

impl ChangePhase {
    /// Returns the display name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Proposing => "proposing",
            Self::Joint => "moving",
            Self::Switching => "switching",
        }
    }
}

/// One member in a [`Status`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeStatus {
    /// The member.
    pub member: Member,
    /// Its role in the running change.
    pub role: Role,
    /// Microseconds since it was last heard from; `None` if never, 0 for this node.
    pub silent_us: Option<u64>,
    /// Newest config version that it is known to have decided.
    pub version: ConfigVersion,
    /// Its reported progress in the running change; `None` if there is no change or no report yet.
    pub progress: Option<Progress>,
    /// The smoothed round trip to it in microseconds; `None` for this node, or if none was measured.
    pub round_trip_us: Option<u64>,
}

/// A member's role in a ring change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It is a member before and after.
    Stays,
    /// It becomes a member.
    Joins,
    /// It hands over its data and leaves.
    Leaves,
    /// It is removed as dead.
    Removed,
}

impl Role {
    /// Returns the display name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Stays => "stays",
            Self::Joins => "joins",
            Self::Leaves => "leaves",
            Self::Removed => "removed",
        }
    }
}

/// The reason why an admin request failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// The node has no config, or has not passed its start check.
    #[error("this node is not ready yet: use another node, or wait")]
    NotServing,
    /// The node is not a member of the current ring.
    #[error("this node is not a member of the current ring: send the request to a member")]
    NotMember,
    /// A ring change is running.
    #[error("a ring change is already running ({}); check its status, then wait for it or abort it", .0.phase.name())]
    Busy(Box<Status>),
    /// Other config changes are being decided. This one was not proposed.
    #[error("the cluster is busy with other config changes, so nothing was changed: retry")]
    Contended,
    /// A majority of the members is unreachable or decides nothing. This change was not proposed.
    #[error("no majority of the members responds, so nothing was changed: see `torc status`")]
    NoMajority,
    /// No change is running.
    #[error("no ring change is running")]
    NothingToAbort,
    /// The config has changed since the plan was made.
    #[error("the plan is for config version {}, but the current version is {}: plan again", .planned.0, .now.0)]
    Moved {
        /// The plan's config version.
        planned: ConfigVersion,
        /// The newest config version.
        now: ConfigVersion,
    },
    /// These changes cannot be made.
    #[error(transparent)]
    Stage(#[from] StageError),
    /// The config would not be valid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Another change was decided first.
    #[error("another change was committed first, as config version {}: review it, then retry", .version.0)]
    Overtaken {
        /// The version.
        version: ConfigVersion,
    },
    /// No majority of the members has answered so far.
    #[error(
        "no majority of the members responded; config version {} may still be committed: check the status later",
        .version.0
    )]
    Unknown {
        /// The version that is proposed.
        version: ConfigVersion,
    },
    /// This node's clock is outside the allowed drift.
    #[error("this node's clock exceeds the allowed drift: use another node")]
    ClockDrift,
    /// No such bucket.
    #[error("bucket `{name}` does not exist")]
    NoBucket {
        /// The name asked for.
        name: String,
    },
    /// The conflict mode is immutable.
    #[error("the conflict mode of bucket `{name}` cannot be changed: create another bucket")]
    ConflictMode {
        /// The bucket.
        name: String,
    },
    /// `colocate` decides where keys are stored, so it is fixed.
    #[error("`colocate` of bucket `{name}` is fixed at creation: create another bucket")]
    Colocate {
        /// The bucket.
        name: String,
    },
    /// Changing n moves data, so it must be a separate change.
    #[error(
        "changing n of bucket `{name}` moves data: change n alone, and other settings before or after"
    )]
    ReplicasAlone {
        /// The bucket.
        name: String,
    },
    /// Changing the replicas by region moves data, so it must be a separate change.
    #[error(
        "changing the replicas of bucket `{name}` moves data: change only replicas, r and w, and other settings before or after"
    )]
    RegionsAlone {
        /// The bucket.
        name: String,
    },
    /// A member that is to be removed as dead is alive.
    #[error(
        "node {node} is still alive, or was within the last 5 s: stop it first or, if it has finished joining, decommission it with `torc ring leave`"
    )]
    Alive {
        /// The member.
        node: NodeId,
    },
    /// Too many admin requests are pending.
    #[error("too many pending requests: retry later")]
    TooMany,
    /// The request needs a higher cluster version.
    #[error(transparent)]
    NotFinalized(#[from] NotFinalized),
    /// A forced recovery is not possible.
    #[error(transparent)]
    Recovery(#[from] RecoveryRefusal),
    /// Some members are old or unreachable.
    #[error("cannot finalize the upgrade: {}", .reasons.join("; "))]
    UpgradeBlocked {
        /// One reason for each such member.
        reasons: Vec<String>,
    },
    /// The newest config does not grant the client the admin role.
    #[error(transparent)]
    Denied(#[from] AccessError),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phase_and_role_names_are_stable() {
        use ChangePhase as P;
        let phases = [P::Idle, P::Proposing, P::Joint, P::Switching].map(P::name);
        assert_eq!(phases, ["idle", "proposing", "moving", "switching"]);
        let roles = [Role::Stays, Role::Joins, Role::Leaves, Role::Removed].map(Role::name);
        assert_eq!(roles, ["stays", "joins", "leaves", "removed"]);
    }
}
