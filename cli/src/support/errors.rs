//! Errors, their exit codes, and their one-line messages on standard error.

use std::io;
use std::process::ExitCode;

use torc_client::{Cause, Error as ClientError, Problem};
use torc_import::Error as ImportError;
use torc_loadtest::Error as LoadError;
use torc_node::config::SettingsError;

/// Refused, or not found.
pub(crate) const REFUSED: u8 = 1;
/// The command line or the configuration is wrong.
pub(crate) const USAGE: u8 = 2;
/// The cluster cannot be reached, or has no quorum.
pub(crate) const UNREACHABLE: u8 = 3;

/// A mistake in the command line.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Usage(pub(crate) String);

/// The cluster is unreachable, or did not reach the expected state.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Unreachable(pub(crate) String);

/// Returns whether the reader of standard output has closed it, as `head` does.
pub(crate) fn is_output_closed(error: &anyhow::Error) -> bool {
    // A broken connection to a node or to S3 has the same kind, but is a failure.
    let mut local = error.chain().take_while(|cause| {
        !cause.is::<ClientError>()
            && !matches!(cause.downcast_ref(), Some(torc_backup::Error::Io { .. }))
    });
    local.any(|cause| {
        cause
            .downcast_ref::<io::Error>()
            .is_some_and(|error| error.kind() == io::ErrorKind::BrokenPipe)
    })
}

/// Returns success, or else [`REFUSED`].
pub(crate) fn success_if(is_success: bool) -> ExitCode {
    ExitCode::from(if is_success { 0 } else { REFUSED })
}

/// Prints the error and returns its exit code. `context` names the context that the command connected with.
pub(crate) fn report(error: &anyhow::Error, context: Option<&str>) -> ExitCode {
    if is_output_closed(error) {
        return ExitCode::SUCCESS;
    }
    let mut line = text(error);
    if let Some(hint) = error
        .chain()
        .find_map(|cause| cause.downcast_ref().and_then(hint))
    {
        line.push_str("; ");
        line.push_str(hint);
    }
    let code = code(error);
    if let Some(name) = context
        && (code == UNREACHABLE || error.chain().any(is_access_error))
    {
        let name = name.escape_debug();
        line = format!("{line}; context `{name}` is in use, see `torc context list`");
    }
    torc_node::logs::write_error(&format!("torc: {line}"));
    ExitCode::from(code)
}

/// Returns whether a wrong address, token or CA may be the cause.
fn is_access_error(cause: &(dyn std::error::Error + 'static)) -> bool {
    match cause.downcast_ref() {
        Some(ClientError::Refused { problem, .. }) => matches!(problem.status, 401 | 403),
        Some(ClientError::Malformed { .. }) => true,
        _ => cause.is::<torc_client::CredentialsError>(),
    }
}

/// Formats the error and its causes, omitting any cause that the preceding text already contains.
fn text(error: &anyhow::Error) -> String {
    let mut text = String::new();
    for cause in error.chain() {
        let cause = cause.to_string();
        if !text.contains(&cause) {
            if !text.is_empty() {
                text.push_str(": ");
            }
            text.push_str(&cause);
        }
    }
    text.replace(char::is_control, " ")
}

fn code(error: &anyhow::Error) -> u8 {
    for cause in error.chain() {
        if cause.is::<Usage>()
            || cause.is::<SettingsError>()
            || cause.is::<torc_client::CredentialsError>()
        {
            return USAGE;
        }
        if let Some(torc_backup::Error::Usage(_)) = cause.downcast_ref() {
            return USAGE;
        }
        if cause.is::<Unreachable>() {
            return UNREACHABLE;
        }
        if let Some(error) = cause.downcast_ref::<LoadError>() {
            return match error {
                error if error.is_usage() => USAGE,
                LoadError::Unreachable { .. } => UNREACHABLE,
                LoadError::Refused { status, .. } => refusal_code(*status),
                _ => REFUSED,
            };
        }
        // No source means that individual records failed to reach a quorum.
        if let Some(ImportError::Unavailable { source, .. } | ImportError::Unverified { source }) =
            cause.downcast_ref()
        {
            return source.as_deref().map_or(UNREACHABLE, client_code);
        }
        if let Some(error) = cause.downcast_ref::<ClientError>() {
            return client_code(error);
        }
    }
    REFUSED
}

fn client_code(error: &ClientError) -> u8 {
    match error {
        ClientError::NoNodes
        | ClientError::BadNode { .. }
        | ClientError::BadRequest(_)
        | ClientError::BatchTooLong { .. } => USAGE,
        ClientError::Refused { problem, .. } => refusal_code(problem.status),
        error if error.is_clusters_fault() => UNREACHABLE,
        _ => REFUSED,
    }
}

/// Returns the exit code for an HTTP error status.
pub(crate) fn refusal_code(status: u16) -> u8 {
    let problem = Problem {
        status,
        ..Problem::default()
    };
    // A full disk is not a quorum failure: as with other refusals, retrying does not help.
    if problem.is_clusters_fault() && status != 507 {
        UNREACHABLE
    } else {
        REFUSED
    }
}

/// Returns a suggested remedy for the error.
fn hint(error: &ClientError) -> Option<&'static str> {
    match error {
        ClientError::Refused { problem, .. } if problem.status == 401 => {
            Some("pass a token with TORC_TOKEN, --token-file or `torc context`")
        }
        ClientError::Unreachable { cause, .. } if cause.to_string().contains("certificate") => {
            Some("pass the cluster's CA with --ca, and use an address that the certificate names")
        }
        ClientError::Unreachable {
            cause: Cause::Deadline(_),
            ..
        } => Some("the node is slow, paused or cut off; `torc status` shows what the others see"),
        ClientError::Unreachable { .. } => Some(
            "is the node running? Select another node with --node for keys, or with --admin for the cluster; \
             if you have no cluster yet, `torc demo` starts one",
        ),
        ClientError::Unknown { .. } => {
            Some("read the key to check, then decide whether to write again")
        }
        ClientError::Refused { problem, .. } if problem.kind.ends_with(":change-running") => {
            Some("`torc ring follow` shows its progress, `torc ring abort` aborts it")
        }
        ClientError::Refused { problem, .. }
            if problem.kind.ends_with(":quorum") || problem.kind.ends_with(":unavailable") =>
        {
            Some(
                "`torc status` shows which nodes are down; commands that take -r or -w can require fewer replicas",
            )
        }
        _ => None,
    }
}

/// Explains the 404 of a node that predates a route.
pub(crate) fn explain_old_node(error: torc_client::Error) -> anyhow::Error {
    if error.problem().is_some_and(|problem| problem.status == 404) {
        return anyhow::Error::new(error)
            .context("--admin must name the admin listener of an upgraded node");
    }
    error.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(status: u16) -> anyhow::Error {
        let problem = Problem {
            status,
            ..Problem::default()
        };
        ClientError::Refused {
            node: "a:1".into(),
            problem: Box::new(problem),
        }
        .into()
    }

    fn unavailable(source: Option<ClientError>) -> anyhow::Error {
        let error = ImportError::Unavailable {
            record: 1,
            stored: 0,
            source: source.map(Box::new),
        };
        error.into()
    }

    #[test]
    fn repeated_cause_is_printed_once() {
        let error = anyhow::anyhow!("in use")
            .context("cannot listen: in use")
            .context("cannot start");
        assert_eq!(text(&error), "cannot start: cannot listen: in use");
    }

    #[test]
    fn each_kind_of_error_has_its_exit_code() {
        for (error, expected) in [
            (refused(404), REFUSED),
            (refused(400), REFUSED),
            (refused(413), REFUSED),
            (refused(507), REFUSED),
            (refused(503), UNREACHABLE),
            (refused(429), UNREACHABLE),
            (ClientError::NoNodes.into(), USAGE),
            (ClientError::BadNode { given: "x".into() }.into(), USAGE),
            (SettingsError::BootstrapAndJoin.into(), USAGE),
            (Usage("x".into()).into(), USAGE),
            (Unreachable("x".into()).into(), UNREACHABLE),
            (unavailable(None), UNREACHABLE),
            (unavailable(refused(503).downcast().ok()), UNREACHABLE),
            (unavailable(refused(404).downcast().ok()), REFUSED),
            (anyhow::anyhow!("other"), REFUSED),
            (refused(503).context("while trying"), UNREACHABLE),
        ] {
            assert_eq!(code(&error), expected, "{error:#}");
        }
    }
}
