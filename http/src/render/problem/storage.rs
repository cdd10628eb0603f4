//! Problems of the disk usage and compaction routes.

use http::StatusCode;

use super::{Problem, Refused};

impl Problem {
    pub(crate) fn data_lost(detail: String) -> Self {
        Self::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            "data-lost",
            "Data lost",
            detail,
        )
    }

    pub(crate) fn loss_not_accepted(refusal: &torc_shell::service::losses::Refusal) -> Refused {
        Self::new(
            StatusCode::CONFLICT,
            "loss-not-accepted",
            "Loss not accepted",
            refusal.to_string(),
        )
        .boxed()
    }

    pub(crate) fn compaction_running() -> Refused {
        let detail =
            "this node is still running a requested compaction; retry when it has finished";
        Self::new(
            StatusCode::CONFLICT,
            "compaction-running",
            "Compaction running",
            detail,
        )
        .boxed()
    }

    pub(crate) fn usage_unavailable(reason: &str) -> Refused {
        let detail = format!("cannot estimate bucket sizes: {reason}");
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "usage-unavailable",
            "Usage unavailable",
            detail,
        )
        .retry(1)
        .boxed()
    }
}
