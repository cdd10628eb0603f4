//! The audit log: one line for each admin action and, up to a rate, for each denial.

use torc_protocol::time::SECOND;

use super::Call;
use super::problem::Problem;
use super::response::Reply;
use super::secrets::{self, Secrets};

/// Denials beyond this are counted in the next line's `suppressed`.
pub(super) const DENIALS_PER_SECOND: u64 = 20;
const TEXT_CHARS_MAX: usize = 1_024;

/// Logs a refusal if it denies access.
pub(super) fn denial(call: &Call<'_>, problem: &Problem) {
    let status = problem.status.as_u16();
    if (matches!(status, 401 | 403) || problem.kind == "rate-limited")
        && let Some(suppressed) = call
            .facade
            .denials
            .admits(call.handle().now().mono.0 / SECOND)
    {
        log(
            call,
            &describe(call),
            "denied",
            Some(status),
            Some(&problem.detail),
            suppressed,
        );
    }
}

/// Runs an admin action and logs it, also if the client disconnects first.
pub(super) async fn action(call: &Call<'_>, work: impl Future<Output = Reply>) -> Reply {
    struct Entry<'a> {
        call: &'a Call<'a>,
        /// Computed before the action runs, while a token that it revokes still exists.
        action: String,
        status: Option<u16>,
    }

    impl Drop for Entry<'_> {
        fn drop(&mut self) {
            let outcome = match self.status {
                Some(..400) => "ok",
                Some(400..500) => "failed",
                _ => "unknown",
            };
            log(self.call, &self.action, outcome, self.status, None, 0);
        }
    }

    let entry = &mut Entry {
        call,
        action: describe(call),
        status: None,
    };
    let reply = work.await;
    let status = reply
        .as_ref()
        .map_or_else(|problem| problem.status, http::Response::status);
    entry.status = Some(status.as_u16());
    reply
}

fn log(
    call: &Call<'_>,
    action: &str,
    outcome: &str,
    status: Option<u16>,
    reason: Option<&str>,
    suppressed: u64,
) {
    let grant = call.guard.caller.grant.as_ref();
    tracing::info!(
        target: "audit",
        token = grant.map_or("-", |grant| grant.token.name.as_str()),
        action,
        subject = call.audit_subject.get().map(|text| bounded(&Secrets::of(call).redact(text))),
        source = %call.guard.conn.peer,
        outcome,
        status,
        reason,
        suppressed,
        request_id = %String::from_utf8_lossy(&call.trace),
        "audit"
    );
}

/// Returns the method and path, without secrets.
fn describe(call: &Call<'_>) -> String {
    let path = call.parts.uri.path();
    let is_token = |name| {
        let tokens = call.handle().tokens();
        tokens.grants.values().any(|it| it.token.name == name)
    };
    let path = match secrets::token_name(path) {
        Some(name) if is_token(name) => path.to_owned(),
        Some(_) => secrets::TOKENS.to_owned(),
        None => Secrets::of(call).redact(path),
    };
    bounded(&format!("{} {path}", call.parts.method))
}

fn bounded(text: &str) -> String {
    text.chars().take(TEXT_CHARS_MAX).collect()
}
