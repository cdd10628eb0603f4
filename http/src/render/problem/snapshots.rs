//! Problems of snapshots.

use http::StatusCode;
use torc_protocol::io::snapshot::{SNAPSHOTS_MAX, TEMPORARY_MAX};
use torc_protocol::wire::snapshot::SnapshotError;

use super::{Problem, Refused};

#[allow(clippy::unnecessary_box_returns)] // see `Refused`
impl Problem {
    pub(super) fn snapshot(error: SnapshotError) -> Self {
        match error {
            SnapshotError::Gone => {
                let detail = format!("{error}; take a new one with `torc snapshot create`");
                Self::new(StatusCode::GONE, "snapshot-gone", "Snapshot gone", detail)
            }
            SnapshotError::NotIncluded => {
                let detail = format!("{error}; `torc snapshot list` shows its buckets");
                Self::bad("not-in-snapshot", "Bucket not in snapshot", detail)
            }
            SnapshotError::TooMany => {
                let detail = format!(
                    "{error}; wait until one ends, or have an administrator run `torc snapshot delete`"
                );
                Self::new(
                    StatusCode::CONFLICT,
                    "too-many-snapshots",
                    "Too many snapshots",
                    detail,
                )
                .with("limit", SNAPSHOTS_MAX)
                .with("temporary_limit", TEMPORARY_MAX)
            }
            SnapshotError::NoSpace => {
                let detail = format!("{error}; free or add disk space");
                Self::new(
                    StatusCode::INSUFFICIENT_STORAGE,
                    "disk-full",
                    "Disk full",
                    detail,
                )
            }
            SnapshotError::Untracked => {
                let detail = format!("{error}; compare all keys");
                Self::new(
                    StatusCode::CONFLICT,
                    "changes-unknown",
                    "Changes not known",
                    detail,
                )
            }
        }
    }

    /// Refuses a parameter or an operation that makes no sense for a snapshot.
    pub(crate) fn not_with_snapshot(what: &str) -> Refused {
        let detail =
            format!("{what} cannot be combined with `snapshot`, because a snapshot never changes");
        Self::bad("query", "Invalid parameter", detail)
            .with("parameter", "snapshot")
            .boxed()
    }
}
