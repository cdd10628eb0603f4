//! Error replies. Their first word is the code on which clients act.
//!
//! Invariant: clients repeat a command after `TRYAGAIN` and `LOADING`, so both mean that nothing was written. A write
//! that may have taken effect is always `UNKNOWN`.

use std::borrow::Cow;
use std::fmt::Display;

use torc_protocol::client::ClientError;
use torc_protocol::record::KEY_LEN_MAX;
use torc_protocol::register::Outcome;
use torc_protocol::transaction::TXN_READ_BYTES_MAX;

use crate::config::format_duration;
use crate::service::auth::Denial;
use crate::service::keys::{Access, BulkError, KeyError};
use crate::status::NotReady;

/// Maximum bytes of a client's argument that an error repeats.
const QUOTED_BYTES_MAX: usize = 128;

#[derive(Clone, Debug)]
pub(super) struct Error {
    pub(super) text: Cow<'static, str>,
    /// The equivalent HTTP status, for metrics and the audit log.
    pub(super) status: u16,
    /// Whether it belongs in the audit log.
    pub(super) is_denial: bool,
    /// Whether an argument that Redis accepts exceeds a limit of torc.
    pub(super) is_over_limit: bool,
}

impl Error {
    pub(super) const SYNTAX: Self = Self::fixed("ERR syntax error");
    pub(super) const NOT_INTEGER: Self = Self::fixed("ERR value is not an integer or out of range");
    pub(super) const OVERFLOW: Self = Self::fixed("ERR increment or decrement would overflow");

    pub(super) const fn fixed(text: &'static str) -> Self {
        Self {
            text: Cow::Borrowed(text),
            status: 400,
            is_denial: false,
            is_over_limit: false,
        }
    }

    pub(super) fn new(status: u16, code: &str, message: impl Display) -> Self {
        Self {
            text: format!("{code} {message}").into(),
            status,
            is_denial: matches!(status, 401 | 403),
            is_over_limit: false,
        }
    }

    pub(super) fn invalid(message: impl Display) -> Self {
        Self::new(400, "ERR", message)
    }

    pub(super) fn arity(command: &str) -> Self {
        Self::invalid(format!("wrong number of arguments for '{command}' command"))
    }

    pub(super) fn subcommand(given: &[u8], known: &str) -> Self {
        Self::invalid(format!(
            "unknown subcommand '{}'. torc has {known}.",
            quoted(given)
        ))
    }

    /// Returns the text without its code.
    pub(super) fn message(&self) -> &str {
        self.text.split_once(' ').map_or("", |(_, message)| message)
    }

    /// Returns the `outcome` label in metrics.
    pub(super) fn outcome(&self) -> &'static str {
        match self.status {
            _ if self.text.starts_with("UNKNOWN") => "unknown",
            401 | 403 => "denied",
            429 | 500.. => "unavailable",
            _ => "invalid",
        }
    }

    /// Ends a command whose client has closed its side of the connection.
    pub(super) fn abandoned(access: Access) -> Self {
        let reason = "the command was stopped, because the client has closed the connection";
        match access {
            Access::Read => Self::invalid(reason),
            Access::Write => Self::unknown(reason),
        }
    }

    /// Returns whether the command was refused, and a client may repeat it at once.
    pub(super) fn invites_retry(&self) -> bool {
        self.text.starts_with("TRYAGAIN")
    }

    /// Returns the error of a read that ran together with writes whose outcome is unknown.
    pub(super) fn beside_unknown() -> Self {
        Self::try_again(503, "the writes around it in the pipeline have failed")
    }

    fn try_again(status: u16, reason: impl Display) -> Self {
        Self::new(status, "TRYAGAIN", format!("nothing was written: {reason}"))
    }

    fn unknown(reason: impl Display) -> Self {
        let message = format!("the write may or may not take effect: {reason}");
        Self::new(503, "UNKNOWN", message)
    }
}

/// Returns a client's argument as printable text.
pub(super) fn quoted(arg: &[u8]) -> impl Display {
    arg[..arg.len().min(QUOTED_BYTES_MAX)].escape_ascii()
}

impl From<Denial> for Error {
    fn from(denial: Denial) -> Self {
        let message = denial.message();
        match denial {
            Denial::NoToken => Self::new(401, "NOAUTH", "Authentication required."),
            Denial::UnknownToken | Denial::Expired => Self::new(401, "NOAUTH", message),
            Denial::Role(_) | Denial::Scope(..) => Self::new(403, "NOPERM", message),
        }
    }
}

impl From<NotReady> for Error {
    fn from(reason: NotReady) -> Self {
        match reason {
            // Some clients repeat a whole pipeline after `LOADING`, so it is only for a node that has not served yet.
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
            KeyError::NoBucket(name) => Self::new(
                404,
                "ERR",
                format!(
                    "bucket `{name}` of this database does not exist: create it with `torc bucket create {name} --conflict linearizable`"
                ),
            ),
            KeyError::EmptyKey => Self::invalid("torc does not store the empty key"),
            KeyError::KeyTooLong(len) => Self::invalid(format!(
                "the key has {len} bytes; the limit is {KEY_LEN_MAX}"
            )),
            KeyError::ValueTooLarge(limit) => Self::new(
                413,
                "ERR",
                format!("the value exceeds {limit} bytes (limits.value_bytes)"),
            ),
            KeyError::Mode(_) => Self::invalid(
                "this command must be atomic, which needs a linearizable bucket: create one with `torc bucket create NAME --conflict linearizable` and name it in --resp-buckets",
            ),
            KeyError::NotApplied(Outcome::NotANumber) => Self::NOT_INTEGER,
            KeyError::NotApplied(Outcome::Overflow) => Self::OVERFLOW,
            KeyError::InvalidTransaction(error) => Self::invalid(error),
            // Failed conditions are handled where they are set, so only the size can be the cause.
            KeyError::TransactionFailed { .. } => Self::invalid(format!(
                "a command or transaction may read at most {TXN_READ_BYTES_MAX} bytes of values"
            )),
            // The others belong to operations and options that no command uses.
            other => {
                tracing::error!(error = ?other, "unexpected result of a Redis command");
                Self {
                    status: 500,
                    ..Self::unknown("internal error")
                }
            }
        }
    }
}

fn not_written(error: ClientError) -> Error {
    match error {
        ClientError::DiskFull { .. } => Error::new(507, "OOM", error),
        ClientError::ReadOnly => Error::new(423, "READONLY", error),
        ClientError::NotFinalized(_) => Error::new(409, "ERR", error),
        ClientError::NoBucket => Error::new(404, "ERR", error),
        ClientError::InvalidTransaction(_) | ClientError::Mode | ClientError::NotOrdered => {
            Error::invalid(error)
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
            BulkError::TimedOut(time) => Self::new(
                503,
                "ERR",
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
