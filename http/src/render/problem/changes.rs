//! Problems of the change stream.

use http::StatusCode;
use torc_protocol::io::stream::CursorError;

use super::{Problem, Refused};

#[allow(clippy::unnecessary_box_returns)] // see `Refused`
impl Problem {
    pub(super) fn no_change_log(bucket: &str) -> Self {
        let detail = format!(
            "the bucket keeps no change log; turn it on with `torc bucket update {bucket} --changes 256MiB`, and start without a cursor"
        );
        Self::bad("no-change-log", "No change log", detail)
    }

    pub(crate) fn damaged_cursor(error: CursorError) -> Refused {
        Self::bad("cursor", "Malformed cursor", error.to_string()).boxed()
    }

    pub(super) fn foreign_cursor() -> Self {
        let detail = "the cursor belongs to another bucket or cluster, or to a deleted bucket of this name; \
            send it there, or omit it to start again";
        Self::bad("cursor", "Cursor of another bucket", detail)
    }

    pub(super) fn cursor_gap() -> Self {
        let detail = "the logs no longer hold all changes since this cursor; request a new cursor, scan the \
            bucket, and drop the keys that the scan does not return";
        Self::new(StatusCode::GONE, "cursor-gap", "Cursor too old", detail)
    }
}
