//! Logical backup, restore and export of a cluster, through its HTTP API.
//!
//! A backup is a manifest that names immutable segment files and says which of their records it
//! includes. An incremental backup reuses the segments of earlier ones, but never needs their manifests.
//! Invariants: a manifest is written only after every file that it names. Its marker is written after
//! it and removed before it, so a marker without a manifest means loss, never an interruption. The
//! format is specified in `docs/internals/format.md`.

mod base;
mod choice;
mod chunks;
mod clock;
mod codec;
mod copy;
mod create;
mod delete;
mod export;
mod follow;
mod history;
mod inherit;
mod maintain;
mod manifest;
mod pace;
mod placement;
mod records;
mod repository;
mod restore;
mod resume;
mod retention;
mod scrub;
mod settings;
mod snapshot;
mod source;
mod target;
#[cfg(test)]
mod tests;
mod update;
mod verify;
mod writer;

pub use clock::Clock;
pub use codec::{Identities, Recipients};
pub use create::{CreateOptions, create};
pub use delete::{Deletion, Selection};
pub use export::{ExportOptions, Exported, export};
pub use follow::{Follower, Round};
pub use maintain::{Pruned, Report, list, prune, prune_with, verify};
pub use manifest::Summary;
pub use repository::Repository;
pub use restore::{PointInTime, Restore, RestoreOptions, Restored};
pub use resume::abandon_restore;
pub use retention::Retention;

use std::collections::BTreeMap;

use torc_client::api::UnfinishedRestore;
use torc_client::{Admin, Client};

use crate::pace::{has_status, retry};

/// The data and admin listeners of one cluster.
#[derive(Clone, Debug)]
pub struct Cluster {
    /// Client of the data listeners.
    pub client: Client,
    /// Client of the admin listeners.
    pub admin: Admin,
}

impl Cluster {
    async fn avoid_unready_nodes(&self) {
        let (data, admin) = (
            self.client.avoid_unready_nodes(),
            self.admin.avoid_unready_nodes(),
        );
        futures_util::future::join(data, admin).await;
    }

    /// Returns the ring, after checking that both clients reach the same cluster.
    async fn ring(&self) -> Result<torc_client::RingView, Error> {
        self.avoid_unready_nodes().await;
        let ring = self.client.ring().await?;
        if ring.cluster != self.admin.ring().await?.cluster {
            return Err(Error::Usage(
                "--node and --admin belong to different clusters".to_owned(),
            ));
        }
        Ok(ring)
    }

    /// Returns the unfinished restores by bucket, or `None` if the cluster's version cannot record them.
    async fn restores(&self) -> Result<Option<BTreeMap<String, UnfinishedRestore>>, Error> {
        match retry(|| self.admin.restores()).await {
            Err(error) if has_status(&error, &[404, 409]) => Ok(None),
            other => Ok(Some(other?.restores)),
        }
    }

    /// Returns whether the cluster requires tokens.
    async fn is_secured(&self) -> Result<bool, Error> {
        Ok(retry(|| self.admin.auth()).await?.enabled)
    }
}

/// The progress of one step, such as backing up a bucket.
#[derive(Clone, Copy, Debug)]
pub struct Progress<'a> {
    /// A description of the step.
    pub step: &'a str,
    /// Keys processed in this step.
    pub keys: u64,
    /// Completed fraction of the step, 0..=1, if known.
    pub fraction: Option<f64>,
}

/// The cause of a failed backup, restore or export.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An argument is invalid.
    #[error("{0}")]
    Usage(String),
    /// The state of the cluster or the destination does not allow the operation.
    #[error("{0}")]
    Refused(String),
    /// A file of a backup is missing or corrupt.
    #[error("{file} {reason}")]
    Damaged {
        /// The file, relative to the destination.
        file: String,
        /// A description of the damage.
        reason: String,
    },
    /// An intact file is encrypted to another key.
    #[error("the backup cannot be decrypted with this --identity: it was encrypted to another key")]
    WrongKey,
    /// Reading or writing failed.
    #[error("failed to {action}")]
    Io {
        /// The attempted action.
        action: String,
        /// The cause.
        source: std::io::Error,
    },
    /// The output of an export cannot be written.
    #[error("failed to write the export")]
    Output(#[source] std::io::Error),
    /// None of the buckets of a backup could be read.
    #[error("no bucket could be read ({})", buckets.join(", "))]
    Unreadable {
        /// Their names.
        buckets: Vec<String>,
        /// The error of the first bucket.
        source: torc_client::Error,
    },
    /// No snapshot could be taken.
    #[error("no snapshot could be taken")]
    NoSnapshot(#[source] torc_client::Error),
    /// The snapshot ended while it was being read.
    #[error("the snapshot was lost")]
    SnapshotLost(#[source] torc_client::Error),
    /// A request to the cluster failed.
    #[error("a request to the cluster failed")]
    Cluster(#[from] torc_client::Error),
}

impl Error {
    /// Returns whether the destination has no space left.
    #[must_use]
    pub fn is_destination_full(&self) -> bool {
        // `object_store` has no kind for it. These are the names of `io::ErrorKind`, and part of the codes of S3 services.
        let is_full = |text: String| text.contains("StorageFull") || text.contains("QuotaExceeded");
        matches!(self, Self::Io { source, .. } if is_full(format!("{source:?}")))
    }

    /// Returns whether a read has failed because the disks are too full for the snapshot that a changing collection needs.
    fn is_busy_collection(&self) -> bool {
        matches!(self, Self::Cluster(error) if has_status(error, &[507]))
    }

    fn damaged(file: &str, reason: impl Into<String>) -> Self {
        Self::Damaged {
            file: file.to_owned(),
            reason: reason.into(),
        }
    }

    fn io(action: impl Into<String>, source: impl Into<std::io::Error>) -> Self {
        Self::Io {
            action: action.into(),
            source: source.into(),
        }
    }
}
