//! What an operator asks of a cluster machine, and what it answers: plans, commits, aborts, buckets, status.
//!
//! The shell hands requests in as [`crate::io::cluster::ClusterInput::Admin`] and gets exactly one
//! [`crate::io::cluster::ClusterOutput::AdminReply`] for each, within about ten seconds. Any member can be
//! asked, at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_ring::auth::{AccessError, Credential};
use torc_ring::change::StageError;
use torc_ring::{
    Bucket, ClusterVersion, Config, ConfigError, ConfigVersion, ConflictMode, Extensions,
    LastChange, Member, NodeId, NotFinalized, Quorum, ReadRepair, RingChange, RingVersion,
};

pub use crate::wire::cluster::Progress;

/// Names a request for the shell that made it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AdminId(pub u64);

/// What an operator wants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminRequest {
    /// What would these changes do? Answered by [`AdminReply::Planned`]; nothing is changed.
    Plan(Vec<RingChange>),
    /// Begin these changes, together. Answered by [`AdminReply::Committed`] when a majority of the current
    /// members has stored the decision: the data moves from then on.
    Commit {
        /// What.
        changes: Vec<RingChange>,
        /// The config version that the plan was made for; refused when it is another one by now.
        version: Option<ConfigVersion>,
    },
    /// Take the running change back.
    Abort,
    /// Make, change or delete a bucket. Answered by [`AdminReply::Committed`].
    Bucket(BucketChange),
    /// Where does the cluster stand? Answered by [`AdminReply::Status`].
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
    /// Make it, or give it these settings. Another n moves data as a change of the ring does, and must be
    /// the only difference; the conflict mode never changes.
    Put {
        /// Its name.
        name: String,
        /// All of its settings.
        settings: BucketSettings,
        /// Only if this is the present version: what of the settings was to stay was read there.
        version: Option<ConfigVersion>,
    },
    /// Delete it with all of its keys. A bucket of the same name that is made later does not see them.
    Delete {
        /// Its name.
        name: String,
    },
}

/// What a bucket is like, besides its name and its id.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs)] // they are those of `torc_ring::Bucket`
pub struct BucketSettings {
    pub n: u8,
    pub r: Quorum,
    pub w: Quorum,
    pub conflict: ConflictMode,
    pub ttl_ms: Option<u64>,
    pub read_repair: ReadRepair,
    pub sloppy: bool,
    /// Whether replicas keep an ordered index. `None` keeps the present state, or takes the default.
    pub ordered: Option<bool>,
    /// See [`torc_ring::layout::KeyLayout::colocate`]. `None` keeps the present value, or takes 0.
    pub colocate: Option<u8>,
}

impl BucketSettings {
    /// Those of that bucket.
    #[must_use]
    pub fn of(bucket: &Bucket) -> Self {
        Self {
            n: bucket.n,
            r: bucket.r,
            w: bucket.w,
            conflict: bucket.conflict,
            ttl_ms: bucket.ttl_ms,
            read_repair: bucket.read_repair,
            sloppy: bucket.sloppy,
            ordered: None,
            colocate: None,
        }
    }

    /// Gives them to a bucket.
    pub fn apply_to(&self, bucket: &mut Bucket) {
        (bucket.n, bucket.r, bucket.w) = (self.n, self.r, self.w);
        (bucket.conflict, bucket.ttl_ms) = (self.conflict, self.ttl_ms);
        (bucket.read_repair, bucket.sloppy) = (self.read_repair, self.sloppy);
    }
}

/// What an operator is answered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdminReply {
    /// To [`AdminRequest::Plan`]. [`torc_ring::Plan::running`] of `joint` says what would move.
    Planned {
        /// The config that the plan was made for: its version goes into the commit.
        present: Arc<Config>,
        /// What a commit would propose.
        joint: Box<Config>,
    },
    /// The decision is stored by a majority.
    Committed {
        /// The config version that was decided.
        version: ConfigVersion,
        /// Its ring version.
        ring: RingVersion,
    },
    /// To [`AdminRequest::Status`].
    Status(Box<Status>),
}

/// Where the cluster stands, as this node knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// The newest config.
    pub config: Arc<Config>,
    /// What is going on.
    pub phase: ChangePhase,
    /// Every member of both rings, ordered by id.
    pub nodes: Vec<NodeStatus>,
    /// How the last change of the ring ended.
    pub last: Option<LastChange>,
    /// Nodes that want to be taken in and have asked this node lately.
    pub waiting: Vec<Member>,
}

/// How far a change is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangePhase {
    /// No change is running.
    Idle,
    /// Something is proposed and not decided yet.
    Proposing,
    /// Data moves; operations need both rings.
    Joint,
    /// All data is where it belongs; the switch is being decided.
    Switching,
}

impl ChangePhase {
    /// For people.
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
    /// Who.
    pub member: Member,
    /// What the change does with it.
    pub role: Role,
    /// Microseconds since it was heard of; `None` if never. 0 for the node asked.
    pub silent_us: Option<u64>,
    /// Newest config version that it is known to have decided.
    pub version: ConfigVersion,
    /// What it has said of the running change; `None` outside one, and before it has said anything.
    pub progress: Option<Progress>,
}

/// What a change of the ring does with a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// It is a member before and after.
    Stays,
    /// It becomes a member.
    Joins,
    /// It gives its data away and goes.
    Leaves,
    /// It is dead and is taken out.
    Removed,
}

impl Role {
    /// For people.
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

/// Why an operator's wish is not fulfilled.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AdminError {
    /// The node has no config, or still checks its start.
    #[error("this node is not ready yet: use another node, or wait")]
    NotServing,
    /// The node is no member of the current ring.
    #[error("this node is not a member of the current ring: send the request to a member")]
    NotMember,
    /// Something else is running.
    #[error("a ring change is already running ({}); check its status, then wait for it or abort it", .0.phase.name())]
    Busy(Box<Status>),
    /// Nothing is running.
    #[error("no ring change is running")]
    NothingToAbort,
    /// The config is another one than the plan was made for.
    #[error("the plan is for config version {}, but the current version is {}: plan again", .planned.0, .now.0)]
    Moved {
        /// The plan's.
        planned: ConfigVersion,
        /// The newest.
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
    /// The conflict mode is for ever.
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
    /// Another n moves data, which is a change of its own.
    #[error(
        "changing n of bucket `{name}` moves data: change n alone, and other settings before or after"
    )]
    ReplicasAlone {
        /// The bucket.
        name: String,
    },
    /// A member that is to be removed as dead is alive.
    #[error("node {node} is still alive: decommission it with `torc ring leave`, or stop it first")]
    Alive {
        /// Who.
        node: NodeId,
    },
    /// Too many operators at a time.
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
    fn people_and_scripts_read_these_words() {
        use ChangePhase as P;
        let phases = [P::Idle, P::Proposing, P::Joint, P::Switching].map(P::name);
        assert_eq!(phases, ["idle", "proposing", "moving", "switching"]);
        let roles = [Role::Stays, Role::Joins, Role::Leaves, Role::Removed].map(Role::name);
        assert_eq!(roles, ["stays", "joins", "leaves", "removed"]);
    }
}
