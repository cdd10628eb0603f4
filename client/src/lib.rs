//! Client of a torc cluster.
//!
//! The client keeps connections to several nodes and sends each request to one of the key's replicas, which it computes
//! from the ring as the nodes do. It retries on another node when that is safe:
//!
//! - A read is retried after a failure. It is also hedged: sent to a second node if the first is slow to respond.
//! - A write is retried only if it certainly stored nothing: the connection was refused, or the node reported so. A
//!   write with an unknown outcome fails with [`Error::Unknown`], because a retried blind write gets a new version and
//!   may overwrite another client's write in between.
//!
//! Concurrent reads of a bucket share requests; [`Client::with_single_reads`] turns that off.
//!
//! In a cluster with several regions, a client stays in the region of its first node. It uses configured nodes in other
//! regions only when those in its own fail.
//!
//! Every operation has a deadline, and attempts, response sizes and connections are limited. The client needs a tokio
//! runtime.
//!
//! ```no_run
//! # async fn example() -> Result<(), torc_client::Error> {
//! use torc_client::{Client, ClientConfig, ReadOptions, WriteOptions};
//!
//! let client = Client::new(ClientConfig::new(["127.0.0.1:8081", "127.0.0.1:8082"]))?;
//! client.put("default", b"hello", "good morning", &WriteOptions::default()).await?;
//! let read = client.get("default", b"hello", &ReadOptions::default()).await?;
//! assert_eq!(read.value.map(|value| value.bytes), Some("good morning".into()));
//! # Ok(())
//! # }
//! ```

mod admin;
pub mod api;
mod batch;
pub mod bulk;
mod call;
mod change;
mod changes;
mod client;
pub mod collection;
mod combine;
pub mod content_type;
mod credentials;
mod error;
mod fetch;
mod list;
mod lock;
mod nodes;
mod options;
mod probe;
mod problem;
mod quorums;
mod register;
mod ring;
mod scan;
mod self_signed;
mod siblings;
mod snapshots;
mod status;
mod text;
mod tokens;
mod trace;
mod transaction;
mod transport;
mod value_condition;

pub use admin::{Admin, Agreement, StopVerdict};
pub use batch::{BATCH_OPERATIONS_MAX, BatchLine, BatchOp, BatchReply};
pub use change::{
    BucketView, BucketWish, Change, ChangeNode, ChangeView, Decided, LastView, LayoutView,
    NodePlanView, PlanView, ProgressView, WaitingView,
};
pub use changes::{Changes, FollowEvent, FollowOptions, Follower, KeyChange, KeyState, Mirror};
pub use client::{Client, Meta, Read, Value, Watched, Written};
pub use credentials::{Credentials, CredentialsError, read_token};
pub use error::{Cause, Error, Outcome};
pub use list::{ListOptions, ListedKey, Page, Pages};
pub use lock::{Lease, LeaseLost};
pub use options::{ClientConfig, ReadOptions, Routing, WriteOptions};
pub use problem::Problem;
pub use register::{AtomicOptions, Committed, Condition};
pub use ring::{
    CopyView, Owner, OwnersView, RingBucket, RingMember, RingReport, RingTable, RingView,
    VerifyView,
};
pub use scan::{ScanOptions, Scanned, ScannedKey};
pub use siblings::Siblings;
pub use status::{ChangeStatus, NodeStatus, Status, StatusReport, Verdict};
pub use text::{Text, plural};
pub use torc_ring::{Quorum, Replicas};
pub use transaction::{TransactOptions, TransactResponse, Transacted, Transaction};
pub use value_condition::{Conditional, ValueCondition};
