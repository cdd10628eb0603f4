//! What a shard reports about a traced request. Events hold no keys or values, and the caller adds their times.

use torc_ring::{NodeId, PartitionId};

use crate::types::version::Version;

/// One event of a trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TraceEvent {
    /// The placement of the request's key.
    Located {
        /// The key's partition.
        partition: PartitionId,
        /// Its replicas in order of preference, followed by those that a ring change adds.
        replicas: Vec<NodeId>,
        /// The replicas that this node believes to be down.
        dead: Vec<NodeId>,
    },
    /// A call began. Calls are numbered from 0.
    Called(Call),
    /// The call with this number got its response.
    Responded(usize, CallResult),
    /// A call was left out, because the trace has too many.
    Omitted,
    /// A quorum of this size has responded.
    Quorum(u8),
    /// The request failed, because too few replicas responded.
    NoQuorum,
    /// The last event: the request has its reply, and no call is awaited any longer.
    Ended,
}

/// A request to one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    /// What the node is asked to do.
    pub action: Action,
    /// The node.
    pub node: NodeId,
    /// The replica for which a hint is stored.
    pub target: Option<NodeId>,
    /// Whether it was sent because another node was slow to respond.
    pub is_hedge: bool,
}

/// The kind of a [`Call`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// Return the value.
    Read,
    /// Return only the version and a hash.
    Digest,
    /// Store a client's write.
    Write,
    /// Store the newest value that a read has found.
    Repair,
    /// Keep a write for a replica that missed it.
    Hint,
    /// Show that the node is responsive.
    Probe,
    /// Decide the request by consensus.
    Forward,
    /// Paxos phase 1.
    Prepare,
    /// Paxos phase 2, or the confirmation of an unchanged state.
    Accept,
    /// Return a page of keys.
    Scan,
}

impl Action {
    /// Returns the name that traces show.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Digest => "digest",
            Self::Write => "write",
            Self::Repair => "repair",
            Self::Hint => "hint",
            Self::Probe => "probe",
            Self::Forward => "forward",
            Self::Prepare => "prepare",
            Self::Accept => "accept",
            Self::Scan => "scan",
        }
    }
}

/// The response to a [`Call`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallResult {
    /// A replica's state of the key; `None` if it has none.
    State(Option<ReplicaState>),
    /// A success, with the version that the node holds afterwards.
    Done(&'static str, Option<Version>),
    /// A refusal or a failure, with its reason.
    Failed(&'static str),
}

/// What a replica holds for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReplicaState {
    /// The version, or the ballot of a register.
    pub version: Version,
    /// The version of the value. A vote without the value does not show it.
    pub value_version: Option<Version>,
    /// Distinguishes sibling sets that have the same version.
    pub hash: u64,
    /// Whether the response shows a deletion. A digest does not.
    pub is_deletion: bool,
}
