//! The tasks that drive the protocol's state machines, their mailboxes and their published status.

mod activity;
mod affinity;
mod background;
mod backpressure;
mod clock;
pub(crate) mod cluster_task;
mod findings;
mod fitness;
pub(crate) mod garbage;
mod handle;
pub(crate) mod healing;
pub(crate) mod identity;
pub(crate) mod join;
mod lag;
mod links;
mod load;
pub(crate) mod memory_limit;
pub(crate) mod outbox;
mod peer_checks;
pub(crate) mod peer_queue;
mod program_costs;
mod published;
pub(crate) mod rate_limiter;
mod ring_findings;
mod shard_tally;
pub(crate) mod shard_task;
mod slow_disk;
mod stopped_scripts;
pub(crate) mod switchboard;
pub mod tenants;
pub mod tokens;
mod trend;
mod values;

pub(crate) use self::handle::Mailboxes;
pub use self::handle::{Parts, RuntimeHandle, Submission};
