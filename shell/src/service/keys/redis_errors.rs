//! Turns the errors of the node into those of Redis commands, which scripts see too.
//!
//! Invariant: clients repeat a command after `TRYAGAIN`, `LOADING` and `READONLY`, so these mean that nothing was written.
//! A write that may have taken effect is always `UNKNOWN`. Only a command that Redis would refuse too gets `ERR`.

use torc_protocol::client::ClientError;
use torc_protocol::record::KEY_LEN_MAX;
use torc_protocol::register::Outcome;
use torc_protocol::transaction::TXN_READ_BYTES_MAX;
use torc_redis::Error;

use super::{BulkError, KeyError};
use crate::config::format_duration;
use crate::logs::error;
use crate::service::auth::Denial;
use crate::status::NotReady;

/// The released name in log lines and `TORC_LOG` filters.
const LOG_TARGET: &str = "torc_node::resp::error";
/// The status under which a `READONLY` error is counted.
pub const READONLY_STATUS: u16 = 423;

/// Returns a [limit](Error::limit) that counts under another status than 413.
fn limit(status: u16, message: impl std::fmt::Display) -> Error {
    Error {
        status,
        ..Error::limit(message)
    }
}

impl From<Denial> for Error {
    fn from(denial: Denial) -> Self {
        let message = denial.message();
        match denial {
            Denial::NoToken => Self::new(401, "NOAUTH", "Authentication required."),
            Denial::UnknownToken | Denial::Expired => Self::new(401, "NOAUTH", message),
            Denial::Unverified(_) => Self::try_again(503, message),
            Denial::Throttled => Self::new(401, "WRONGPASS", message),
            Denial::Role(_) | Denial::Scope(..) => Self::new(403, "NOPERM", message),
        }
    }
}

impl From<NotReady> for Error {
    fn from(reason: NotReady) -> Self {
        match reason {
            NotReady::NoConfig | NotReady::StartCheck => Self::new(503, "LOADING", reason),
            _ => Self::try_again(503, reason),
        }
    }
}

impl From<KeyError> for Error {
    fn from(error: KeyError) -> Self {
        match error {
            KeyError::Failed { error: cause, .. } if error.may_have_applied() => {
                Self::unknown(cause)
            }
            KeyError::Failed {
                error, readiness, ..
            } => match (error, readiness) {
                (ClientError::NotReady, Err(reason)) => reason.into(),
                _ => not_written(error),
            },
            KeyError::Denied(denial) => denial.into(),
            KeyError::NotReady(reason) => reason.into(),
            KeyError::RateLimited(name) => Self {
                is_denial: true,
                ..Self::try_again(429, format!("the rate exceeds limits.{name}"))
            },
            KeyError::TooManyRequests(limit) => Self::try_again(
                429,
                format!("{limit} requests are in flight (limits.requests)"),
            ),
            KeyError::OutOfMemory => {
                Self::try_again(503, "the memory for requests is in use (limits.bodies)")
            }
            KeyError::Busy => Self::try_again(503, "the command needs more CPU time than is free"),
            KeyError::QuotaExceeded(full) => Self::new(507, "OOM", full),
            KeyError::NoBucket(name) => limit(
                404,
                format!(
                    "bucket `{name}` of this database does not exist: create it with `torc bucket create {name} --conflict linearizable`"
                ),
            ),
            KeyError::EmptyKey => Self::limit("torc does not store the empty key"),
            KeyError::HiddenKey => Self::limit("keys with this prefix are reserved for torc"),
            KeyError::Damaged(key) => Self::new(500, "DAMAGED", key),
            KeyError::Command(error) => *error,
            KeyError::KeyTooLong(len) => Self::limit(format!(
                "the key has {len} bytes; the limit is {KEY_LEN_MAX}"
            )),
            KeyError::ValueTooLarge(limit) => Self::limit(format!(
                "the value exceeds {limit} bytes (limits.value_bytes)"
            )),
            KeyError::Mode(_) => Self::limit(
                "this command must be atomic, which needs a linearizable bucket: create one with `torc bucket create NAME --conflict linearizable` and name it in --resp-buckets",
            ),
            KeyError::NotApplied(Outcome::NotANumber) => Self::NOT_INTEGER,
            KeyError::NotApplied(Outcome::Overflow) => Self::OVERFLOW,
            KeyError::InvalidTransaction(error) => Self::limit(error),
            // Failed conditions are handled where they are set, so only the size can be the cause.
            KeyError::TransactionFailed { .. } => Self::limit(format!(
                "a command or transaction may read at most {TXN_READ_BYTES_MAX} bytes of values"
            )),
            // The others belong to operations and options that no command uses.
            other => {
                error!(target: LOG_TARGET, error = ?other, "unexpected result of a Redis command");
                Self {
                    status: 500,
                    ..Self::unknown("internal error")
                }
            }
        }
    }
}

pub fn not_written(error: ClientError) -> Error {
    match error {
        ClientError::DiskFull { .. } => Error::new(507, "OOM", error),
        ClientError::ReadOnly => Error::new(READONLY_STATUS, "READONLY", error),
        ClientError::NotFinalized(_) => limit(409, error),
        ClientError::NoBucket => limit(404, error),
        ClientError::DataLost => Error::new(500, "DAMAGED", error),
        ClientError::InvalidTransaction(_) | ClientError::Mode | ClientError::NotOrdered => {
            Error::limit(error)
        }
        _ => Error::try_again(503, error),
    }
}

impl From<BulkError> for Error {
    fn from(error: BulkError) -> Self {
        match error {
            BulkError::Failed(error) => error.into(),
            BulkError::Interrupted(cause) => {
                let cause = Self::from(*cause);
                let cause = cause.message().trim_start_matches("nothing was written: ");
                let message = format!("some of the keys may have been deleted: {cause}");
                Self::new(503, "UNKNOWN", message)
            }
            BulkError::TimedOut(time) => limit(
                503,
                format!(
                    "there are too many keys to go through in {} (deadline_max); use SCAN, or name fewer keys",
                    format_duration(time)
                ),
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::keys::Access;

    #[test]
    fn only_unwritten_commands_invite_a_retry() {
        let (required, received) = (2, 1);
        for maybe_applied in [false, true] {
            let errors = [
                ClientError::Contended { maybe_applied },
                ClientError::Quorum {
                    required,
                    received,
                    maybe_applied,
                },
            ];
            for (error, access) in errors
                .into_iter()
                .flat_map(|it| [(it, Access::Read), (it, Access::Write)])
            {
                let failed = || KeyError::Failed {
                    error,
                    access,
                    readiness: Err(NotReady::StartCheck),
                    lacking_regions: Box::default(),
                };
                let is_unknown = maybe_applied && access == Access::Write;
                let code = if is_unknown { "UNKNOWN" } else { "TRYAGAIN" };
                let text = Error::from(failed()).text;
                assert!(text.starts_with(code), "{error:?}, {access:?}: {text}");
                let text = Error::from(BulkError::Interrupted(Box::new(failed().into()))).text;
                assert!(
                    text.starts_with("UNKNOWN") && !text.contains("nothing"),
                    "{text}"
                );
            }
        }
    }
}
