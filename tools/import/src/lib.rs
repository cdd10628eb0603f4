//! Brings the export of another store into a cluster.
//!
//! Three forms of export are read ([`Format`]), a record at a time, so that a file may be larger than
//! memory. The whole export is checked first ([`Checked`]).
//! Records are then written in batches; after each, a checkpoint says how many are stored, and a run that
//! was interrupted goes on there. At the end every key is read back: the numbers of keys and a checksum over
//! keys and values must be equal on both sides.
//!
//! A record is stored without regard to what the key held before, and one whose fate is unknown is stored
//! again. So import before clients write to the same keys.

mod check;
mod checkpoint;
mod delimited;
mod input;
mod json;
mod read;
mod run;
#[cfg(test)]
mod samples;
mod sql;
mod store;

pub use check::{Checked, Contents};
pub use checkpoint::Checkpoint;
pub use json::JsonObjects;
pub use read::{ColumnType, Columns, Format, JsonLayout, Options, Reader, Record};
pub use run::{Import, Progress, Summary, run, run_checked};
pub use store::Store;

use std::io;
use std::path::PathBuf;

/// Why an import does not go on.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read or written.
    #[error("cannot {what} {path}: {source}", path = path.display())]
    File {
        /// What was tried.
        what: &'static str,
        /// On what.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// The export is malformed.
    #[error("{}{reason}", location(*record))]
    Malformed {
        /// Which record, from 1; 0 for the export as a whole.
        record: u64,
        /// What is wrong with it.
        reason: String,
    },
    /// The checkpoint belongs to another import.
    #[error("the checkpoint {path} belongs to another import ({reason}); remove it to start from the beginning", path = path.display())]
    OtherImport {
        /// The checkpoint.
        path: PathBuf,
        /// What differs.
        reason: String,
    },
    /// The cluster refused a record.
    #[error("record {record} of the export was refused with status {status}: {detail}")]
    Refused {
        /// Which record, from 1.
        record: u64,
        /// HTTP status.
        status: u16,
        /// Why.
        detail: String,
    },
    /// The cluster could not be asked, after several tries.
    #[error(
        "the cluster is unavailable for record {record} and later (stored so far: {stored}); run \
         the same command again to resume"
    )]
    Unavailable {
        /// The first record that is not stored.
        record: u64,
        /// How many are.
        stored: u64,
        /// The last failure of a whole request; none where single records found no quorum.
        #[source]
        source: Option<Box<torc_client::Error>>,
    },
}

fn location(record: u64) -> String {
    match record {
        0 => String::new(),
        _ => format!("record {record} of the export: "),
    }
}
