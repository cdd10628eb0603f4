//! The audit log: one line for each admin action and, up to a rate, for each denial.

use torc_protocol::time::SECOND;

use super::Call;
use super::problem::Problem;
use super::response::Reply;
use crate::service::tokens::SECRET_PREFIX;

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
        status: Option<u16>,
    }

    impl Drop for Entry<'_> {
        fn drop(&mut self) {
            let outcome = match self.status {
                Some(..400) => "ok",
                Some(400..500) => "failed",
                _ => "unknown",
            };
            log(self.call, outcome, self.status, None, 0);
        }
    }

    let entry = &mut Entry { call, status: None };
    let reply = work.await;
    let status = reply
        .as_ref()
        .map_or_else(|problem| problem.status, http::Response::status);
    entry.status = Some(status.as_u16());
    reply
}

fn log(call: &Call<'_>, outcome: &str, status: Option<u16>, reason: Option<&str>, suppressed: u64) {
    let grant = call.guard.caller.grant.as_ref();
    tracing::info!(
        target: "audit",
        token = grant.map_or("-", |grant| grant.token.name.as_str()),
        action = redact(&format!("{} {}", call.parts.method, call.parts.uri.path())),
        subject = call.audit_subject.get().map(|text| redact(text)),
        source = %call.guard.conn.peer,
        outcome,
        status,
        reason,
        suppressed,
        request_id = %String::from_utf8_lossy(&call.trace),
        "audit"
    );
}

/// Bounds a user's text, and cuts it off at a generated secret that was given in place of a name.
fn redact(text: &str) -> String {
    let is_secret = |at: &usize| {
        text.bytes()
            .skip(at + SECRET_PREFIX.len())
            .take(32)
            .filter(u8::is_ascii_hexdigit)
            .count()
            == 32
    };
    let secret = text
        .match_indices(SECRET_PREFIX)
        .map(|(at, _)| at)
        .find(is_secret);
    text[..secret.unwrap_or(text.len())]
        .chars()
        .take(TEXT_CHARS_MAX)
        .collect()
}
