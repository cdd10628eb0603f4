//! Cluster versions: which message and data formats the members have agreed to use.
//!
//! Invariant: a node sends and stores only what its cluster's version allows, so until an upgrade is
//! finalized any node can go back to the previous binary. The version never decreases.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::config::Config;

/// The version of a cluster's formats. It is also the format number of its data directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ClusterVersion(pub u32);

impl ClusterVersion {
    /// The first release, whose configs carry no version.
    pub const BASE: Self = Self(1);
    /// The newest version that this build supports.
    pub const LATEST: Self = Self(Self::BASE.0 + Feature::ALL.len() as u32);

    /// Returns whether this build can run in a cluster of this version.
    #[must_use]
    pub fn is_supported(self) -> bool {
        (Self::BASE..=Self::LATEST).contains(&self)
    }
}

impl Default for ClusterVersion {
    fn default() -> Self {
        Self::BASE
    }
}

impl fmt::Display for ClusterVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

macro_rules! features {
    ($($name:ident => $description:literal,)+) => {
        /// A format change. Each has its own cluster version.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub enum Feature {
            $(#[doc = $description] $name,)+
        }

        impl Feature {
            /// All features, oldest first.
            pub const ALL: &[Self] = &[$(Self::$name),+];

            /// Returns the feature's name in messages.
            #[must_use]
            pub const fn description(self) -> &'static str {
                match self {
                    $(Self::$name => $description,)+
                }
            }
        }
    };
}

// Append only: a feature's position is its cluster version.
features! {
    MembershipRepair => "recording address changes and forced recoveries",
    Tokens => "API tokens",
    Linearizable => "the `linearizable` conflict mode",
    ClockOffset => "recovering from clocks that were ahead",
    Siblings => "the `siblings` conflict mode",
    OrderedKeys => "the bucket settings `ordered` and `colocate`",
    BlobFiles => "storing large values in blob files",
    ExpiryUpdates => "`keep_ttl` and `expire`",
    Backups => "recording backups and restores in the cluster",
    ChosenDeletions => "removing deleted registers from the ordered index",
    ReceiptArchive => "more than 4,096 idempotency keys for one key",
    ReadOnly => "the bucket setting `read_only`",
    Transactions => "transactions",
    ChangeStream => "the bucket setting `changes`",
    Regions => "regions",
    CatchUp => "measuring replication lag",
    ChosenQuorums => "recording which quorums are defaults",
    LogHistory => "cursors that depend only on the replicas that they read",
    TransactionReplay => "results of replayed transactions, and keys that expire together",
    SealedCursors => "encrypted change stream cursors for limited tokens",
    Quotas => "the bucket setting `quota`",
    ProposerTurns => "waiting for a proposer that is busy with large values",
    ValueConditions => "`if_value`, `min` and `max`",
    BusyKeys => "queues at busy keys, and transactions of more than 256 keys",
    Snapshots => "snapshots",
    Collections => "collections, scripts and pub/sub",
    QuickPrepare => "writing a new key of a `linearizable` bucket with one fsync",
    SecretRotation => "rotating the cluster secret",
    LostBuckets => "making a bucket read-only when all of its regions are removed",
    AbsentMembers => "ring changes and tombstone collection while members are down",
    ExpiredStubs => "freeing the space of expired values while replicas are down",
    CollectionUpkeep => "copying collections in parts, and removing from them on a full disk",
    ConsumerGroups => "consumer groups",
    LargeClusters => "the messages that keep large clusters and busy keys cheap",
    SiblingCopies => "copying a key that has more siblings than a write may create",
    LargeNodes => "repair from journals, and background work that resumes",
    Healing => "healing damaged files",
    Compression => "compressing values between zones, and with zstd on disk",
    PartialReads => "reading a part of a value from another node",
    SpreadPlacement => "spreading the partitions that nodes have in common",
}

impl Feature {
    /// Returns the first cluster version that has this feature.
    #[must_use]
    pub const fn version(self) -> ClusterVersion {
        ClusterVersion(ClusterVersion::BASE.0 + 1 + self as u32)
    }
}

/// A feature was used before the upgrade that brings it was finalized.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, thiserror::Error)]
#[error(
    "cluster version {} is required for {}, and this cluster is at version {active}: upgrade every node, then finalize the upgrade with `torc upgrade finalize --yes`",
    .feature.version(),
    .feature.description()
)]
pub struct NotFinalized {
    /// The feature.
    pub feature: Feature,
    /// The cluster's version.
    pub active: ClusterVersion,
}

impl Config {
    /// Returns whether the cluster may use `feature`.
    #[must_use]
    pub fn supports(&self, feature: Feature) -> bool {
        self.cluster_version >= feature.version()
    }

    /// Checks that the cluster may use `feature`.
    ///
    /// # Errors
    /// When the upgrade has to be finalized first.
    pub fn require(&self, feature: Feature) -> Result<(), NotFinalized> {
        if self.supports(feature) {
            return Ok(());
        }
        let active = self.cluster_version;
        Err(NotFinalized { feature, active })
    }

    /// Returns the next config, at `cluster_version`. It has a new ring version, so that no replica accepts
    /// a record in a new format before it has applied this config.
    ///
    /// A step that adds only features from [`Feature::SiblingCopies`] to [`Feature::SpreadPlacement`] has no such format.
    /// It keeps the ring version, because a new one ends the change stream cursors that have skipped a zone.
    #[must_use]
    pub fn finalized(&self, cluster_version: ClusterVersion) -> Self {
        let mut next = Self {
            cluster_version,
            ..self.reissued()
        };
        if self.supports(Feature::LargeClusters)
            && cluster_version > self.cluster_version
            && cluster_version <= Feature::SpreadPlacement.version()
        {
            next.ring_version = self.ring_version;
        }
        next.assume_hints_everywhere(self);
        next
    }
}
