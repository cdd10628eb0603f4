//! Errors of writes to `siblings` buckets.

use http::StatusCode;
use torc_protocol::siblings::{SIBLINGS_BYTES_MAX, SIBLINGS_REFUSE};

use super::{Problem, Refused};

impl Problem {
    pub(super) fn too_many_siblings() -> Self {
        let detail = format!(
            "a key can hold at most {SIBLINGS_REFUSE} concurrent values of {} MiB in total; read it, merge the values, and write the result with its X-Torc-Context",
            SIBLINGS_BYTES_MAX >> 20
        );
        Self::new(
            StatusCode::CONFLICT,
            "too-many-siblings",
            "Too many siblings",
            detail,
        )
        .with("limit", SIBLINGS_REFUSE)
        .with("outcome", "not-written")
    }

    #[allow(clippy::unnecessary_box_returns)] // see `Refused`
    pub(in crate::http) fn siblings_not_idempotent() -> Refused {
        let detail = "`Idempotency-Key` is not allowed in a `siblings` bucket, where a repeated write adds another sibling; it needs a bucket with conflict mode `linearizable`";
        Self::bad("conflict-mode", "Conflict mode not supported", detail).boxed()
    }

    #[allow(clippy::unnecessary_box_returns)] // see `Refused`
    pub(in crate::http) fn siblings_not_queued() -> Refused {
        let detail = "`Prefer: respond-async` is not allowed in a `siblings` bucket: a redelivered write would bring back a replaced value";
        Self::bad("conflict-mode", "Conflict mode not supported", detail).boxed()
    }
}
