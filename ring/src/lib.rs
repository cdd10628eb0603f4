//! The consistent-hash ring of torc as pure values: tokens, partitions, placement, members, the
//! cluster configuration, and what a change of it would move. No I/O, no clocks, no randomness.

mod address;
mod assign;
pub mod auth;
pub mod availability;
pub mod backups;
mod balance;
pub mod change;
pub mod change_log;
pub mod chosen_quorums;
pub mod clock;
pub mod config;
pub mod extensions;
mod fair;
pub mod hint_holders;
pub mod holes;
pub mod layout;
pub mod log_history;
mod next_tables;
pub mod owner_table;
pub mod placement;
pub mod plan;
pub mod quota;
pub mod rates;
pub mod read_only;
mod rebalance;
pub mod recovery;
pub mod region;
pub mod revisions;
pub mod secrets;
pub mod spans;
pub mod token;
pub mod version;
mod walk;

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
