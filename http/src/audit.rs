//! Describes HTTP requests for the audit log.

use torc_shell::service::audit::AuditEntry;

use super::context::Call;
use super::extract::secrets::{self, Secrets};
use super::render::problem::Problem;
use super::render::response::Reply;

/// Logs a refusal if it denies access.
pub(crate) fn denial(call: &Call<'_>, problem: &Problem) {
    let status = problem.status.as_u16();
    if matches!(status, 401 | 403) || problem.kind == "rate-limited" {
        call.keys().audit_denial(|| AuditEntry {
            reason: Some(&problem.detail),
            ..entry(call, describe(call), Some(status))
        });
    }
}

/// Runs an admin action and logs it, also if the client disconnects first.
pub(crate) async fn action(call: &Call<'_>, work: impl Future<Output = Reply>) -> Reply {
    struct Entry<'a> {
        call: &'a Call<'a>,
        /// Computed before the action runs, while a token that it revokes still exists.
        action: String,
        status: Option<u16>,
    }

    impl Drop for Entry<'_> {
        fn drop(&mut self) {
            entry(self.call, std::mem::take(&mut self.action), self.status).log_action();
        }
    }

    let pending = &mut Entry {
        call,
        action: describe(call),
        status: None,
    };
    let reply = work.await;
    let status = reply
        .as_ref()
        .map_or_else(|problem| problem.status, http::Response::status);
    pending.status = Some(status.as_u16());
    reply
}

fn entry<'a>(call: &'a Call<'_>, action: String, status: Option<u16>) -> AuditEntry<'a> {
    let subject = call.audit_subject.get();
    AuditEntry {
        caller: &call.guard.caller,
        source: call.guard.conn.peer,
        trace: &call.trace,
        action,
        subject: subject.map(|text| Secrets::of(call).redact(text)),
        status,
        reason: None,
    }
}

/// Returns the method and path, without secrets.
fn describe(call: &Call<'_>) -> String {
    let path = call.parts.uri.path();
    let path = match secrets::token_name(path) {
        Some(name) if call.keys().is_token_name(name) => path.to_owned(),
        Some(_) => secrets::TOKENS.to_owned(),
        None => Secrets::of(call).redact(path),
    };
    format!("{} {path}", call.parts.method)
}
