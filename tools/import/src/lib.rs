//! Imports another store's export into a cluster.
//!
//! Four formats are supported ([`Format`]). They are read one record at a time, so a file may be larger than memory.
//! The whole export is validated first ([`Checked`]). Records are then written in batches. After each batch, a
//! checkpoint records how many are stored, and an interrupted run resumes there. Finally every key is read back: the
//! key count and a checksum of the keys and values must match on both sides. The checkpoint is then removed.
//!
//! Each record overwrites its key unless [`Import::only_missing`] is set. A write with an unknown outcome is repeated.

mod check;
mod checkpoint;
mod collection;
mod delimited;
#[cfg(test)]
#[allow(unreachable_pub, reason = "shared with the fuzz targets")]
#[path = "../../../tests/fuzz/src/edits.rs"]
mod edits;
mod input;
mod json;
mod rdb;
mod read;
mod run;
#[cfg(test)]
mod samples;
mod sql;
mod store;

pub use check::{Checked, Contents};
pub use checkpoint::Checkpoint;
pub use delimited::CsvDialect;
pub use json::JsonObjects;
pub use rdb::Skipped;
pub use rdb::live::export_name;
pub use read::{ColumnType, Columns, Format, JsonLayout, Options, Reader, Record};
pub use run::{Import, Progress, Summary, run, run_checked};
pub use store::Store;

use std::io;
use std::path::PathBuf;

/// The cause of a failed import.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read or written.
    #[error("cannot {what} {path}: {source}", path = path.display())]
    File {
        /// The attempted action.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The export is malformed.
    #[error("{}{reason}", location(*record))]
    Malformed {
        /// The record number, from 1; 0 for the export as a whole.
        record: u64,
        /// A description of the problem.
        reason: String,
    },
    /// The checkpoint's path names some other file, which must not be overwritten.
    #[error("{path} is not a checkpoint ({reason}); name another file with --checkpoint", path = path.display())]
    OtherImport {
        /// The checkpoint.
        path: PathBuf,
        /// Why it cannot be parsed.
        reason: String,
    },
    /// The cluster refused a record.
    #[error("record {record} of the export was refused with status {status}: {detail}")]
    Refused {
        /// The record number, from 1.
        record: u64,
        /// HTTP status.
        status: u16,
        /// The node's explanation.
        detail: String,
    },
    /// The cluster stayed unavailable after several attempts, or refused a whole request.
    #[error(
        "the cluster {} record {record} and later (stored so far: {stored}); {}run the same command again to resume",
        if is_refusal(.source.as_deref()) { "refuses" } else { "is unavailable for" },
        if is_refusal(.source.as_deref()) { "remove the cause, and " } else { "" },
    )]
    Unavailable {
        /// The first record that is not stored.
        record: u64,
        /// Number of records stored.
        stored: u64,
        /// The last failure of a whole request; `None` if only individual records failed to reach a quorum.
        #[source]
        source: Option<Box<torc_client::Error>>,
    },
    /// Like [`Self::Unavailable`], but while the keys were read back for the comparison with the export.
    #[error(
        "cannot read the keys back to compare them with the export; run the same command again once the cluster serves them"
    )]
    Unverified {
        /// The last failure of a whole request; `None` if only individual keys failed to reach a quorum.
        #[source]
        source: Option<Box<torc_client::Error>>,
    },
}

impl Error {
    /// Describes a failure of the comparison, which stores nothing.
    fn while_verifying(self) -> Self {
        match self {
            Self::Unavailable { source, .. } => Self::Unverified { source },
            other => other,
        }
    }
}

fn is_refusal(error: Option<&torc_client::Error>) -> bool {
    error.is_some_and(|it| it.problem().is_some() && !it.is_clusters_fault())
}

fn location(record: u64) -> String {
    match record {
        0 => String::new(),
        _ => format!("record {record} of the export: "),
    }
}
