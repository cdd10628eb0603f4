//! The consistent-hash ring of torc and the cluster's config, as pure values. No I/O, no clocks, no randomness.
//!
//! [`placement`] finds the replicas of a key. [`config`] is the state on which all members agree.

pub mod config;
pub mod placement;

// Short paths for other crates. Code in this crate uses the full paths.
pub use change::{ChangeEnd, LastChange, RingChange, StageError};
pub use config::{
    Bucket, BucketId, ClusterId, Config, ConfigError, ConfigVersion, ConflictMode, Member, NodeId,
    Quorum, ReadRepair, RingVersion, Secret,
};
pub use extensions::{Extensions, Section};
pub use owner_table::OwnerTable;
pub use placement::{NodeLoad, Owners, Ring};
pub use plan::Plan;
pub use region::{DEFAULT_REGION, RegionLoss, Replicas};
pub use token::{PartitionId, Token};
pub use version::{ClusterVersion, Feature, NotFinalized};

pub use self::config::{
    auth, availability, backups, change, change_log, chosen_quorums, clock, extensions,
    hint_holders, holes, layout, log_history, quota, rates, read_only, recovery, region, revisions,
    secrets, version,
};
pub use self::placement::{owner_table, plan, spans, token};
