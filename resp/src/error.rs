//! Error replies of the connection itself, and how clients treat an error. The shell's `redis_errors` has those of
//! operations.

use torc_redis::Error;
use torc_shell::service::keys::Access;
use torc_shell::service::keys::redis_errors::READONLY_STATUS;
pub(super) use torc_shell::service::keys::redis_errors::not_written;

pub(super) const WRONGDB_STATUS: u16 = 409;

/// Ends a command whose client has closed its side of the connection.
pub(super) fn abandoned(access: Access) -> Error {
    let reason = "the command was stopped, because the client has closed the connection";
    match access {
        Access::Read => Error::invalid(reason),
        Access::Write => Error::unknown(reason),
    }
}

/// Refuses a command because its node stops serving.
pub(super) fn closing() -> Error {
    Error::try_again(503, "the node is closing the connection")
}

/// Returns whether some client resends a whole pipeline after this error.
pub(super) fn causes_resend(error: &Error) -> bool {
    error.is_transient() || error.status == READONLY_STATUS
}

/// Returns the same failure with a code after which no client resends anything.
pub(super) fn without_resend(error: &Error) -> Error {
    if !causes_resend(error) {
        return error.clone();
    }
    Error::new(error.status, "REFUSED", error.message())
}

/// Returns whether Redis would not have failed like this, and waiting does not help.
fn is_limit(error: &Error) -> bool {
    error.is_over_limit
        || error.is_out_of_space()
        || matches!(error.status, WRONGDB_STATUS | READONLY_STATUS)
}

/// Returns whether the cause is in torc, and not in the command.
pub(super) fn is_torc_failure(error: &Error) -> bool {
    is_limit(error) || error.is_transient() || error.is_unknown()
}
