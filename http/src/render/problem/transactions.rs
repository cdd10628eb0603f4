//! Errors of transactions.

use http::StatusCode;
use torc_protocol::register::{Outcome, revision};
use torc_protocol::transaction::{
    FailureCause, InvalidTransaction, KEPT_VALUE_BYTES_MAX, TXN_KEY_BYTES_MAX, TXN_KEYS_MAX,
    TXN_OPS_MAX, TXN_READ_BYTES_MAX, TXN_WRITE_BYTES_MAX, TxnFailure,
};
use torc_shell::service::views;

use super::{Problem, Refused};
use crate::render::header_values::etag_text;

#[allow(clippy::unnecessary_box_returns)] // see `Refused`
impl Problem {
    pub(crate) fn invalid_transaction(error: InvalidTransaction) -> Refused {
        let limit = match error {
            InvalidTransaction::Empty | InvalidTransaction::KeyLength => {
                return Self::bad_json(error.to_string());
            }
            InvalidTransaction::TooManyOps => TXN_OPS_MAX,
            InvalidTransaction::TooManyKeys => TXN_KEYS_MAX,
            InvalidTransaction::KeysTooLarge => TXN_KEY_BYTES_MAX,
            InvalidTransaction::ValuesTooLarge => TXN_WRITE_BYTES_MAX,
        };
        Self::transaction_too_large(error.to_string(), limit)
    }

    /// Describes a get of a replayed transaction whose value was not kept.
    pub(crate) fn value_not_kept() -> Self {
        let detail = format!(
            "the transaction read a value here, but a replay keeps only {KEPT_VALUE_BYTES_MAX} bytes of values; read the key again, and compare its ETag"
        );
        Self::new(StatusCode::GONE, "value-not-kept", "Value not kept", detail)
    }

    pub(crate) fn transaction_condition() -> Refused {
        let detail = "a transaction takes no If-Match or If-None-Match header; give its operations \
            \"if_match\" or \"if_none_match\"";
        Self::bad("condition", "Conditional request not supported", detail).boxed()
    }

    fn transaction_too_large(detail: String, limit: usize) -> Refused {
        Self::new(
            StatusCode::PAYLOAD_TOO_LARGE,
            "too-large",
            "Transaction too large",
            detail,
        )
        .with("limit", limit)
        .with("outcome", "not-written")
        .boxed()
    }

    /// Describes the operation that made a transaction fail.
    pub(super) fn transaction_failed(failure: TxnFailure, replayed: bool) -> Refused {
        let mut problem = match failure.cause {
            FailureCause::ConditionFailed(None) => {
                Self::not_applied(Outcome::ConditionFailed(None))
            }
            FailureCause::ConditionFailed(Some(digest)) => {
                Self::not_applied(Outcome::ConditionFailed(Some(digest)))
                    .with("etag", etag_text(&digest))
                    .with("revision", revision(digest))
                    .boxed()
            }
            FailureCause::NotANumber => Self::not_applied(Outcome::NotANumber),
            FailureCause::Overflow => Self::not_applied(Outcome::Overflow),
            FailureCause::Absent => Self::not_applied(Outcome::Absent),
            FailureCause::TooLarge => {
                let detail = format!(
                    "the values are too large; a transaction may read at most {TXN_READ_BYTES_MAX} bytes"
                );
                Self::transaction_too_large(detail, TXN_READ_BYTES_MAX)
            }
        };
        if replayed {
            problem = problem.with("replayed", true).boxed();
        }
        problem.of_operation(usize::from(failure.index))
    }

    /// Names the operation of a transaction that this error is about.
    pub(crate) fn of_operation(mut self, index: usize) -> Refused {
        self.detail = format!("ops[{index}]: {}", self.detail).into();
        self.with("index", index).boxed()
    }

    /// Names the key that this error is about.
    pub(crate) fn of_key(self, key: &[u8]) -> Refused {
        match views::text(key) {
            (text, None) => self.with("key", text).boxed(),
            (text, Some(name)) => self.with("key", text).with("encoding", name).boxed(),
        }
    }

    pub(super) fn contended(maybe_applied: bool) -> Self {
        let effect = if maybe_applied {
            "the outcome is unknown: the write may still take effect"
        } else {
            "nothing was written; retry, or allow a longer `deadline`"
        };
        Self::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "contended",
            "Key locked",
            format!("other transactions kept a key locked until the deadline; {effect}"),
        )
        .retry(1)
    }
}
