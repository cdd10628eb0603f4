//! The audit log: one line for each admin action and, up to a rate, for each denial.

use std::net::SocketAddr;

use torc_protocol::time::{Mono, SECOND};

use super::auth::Caller;
use crate::log_rate_limiter::LogRateLimiter;
use crate::logs::info;

/// Denials beyond this are counted in the next line's `suppressed`.
const DENIALS_PER_SECOND: u64 = 20;
const TEXT_CHARS_MAX: usize = 1_024;

/// One line. The front end removes secrets from its texts.
pub struct AuditEntry<'a> {
    pub caller: &'a Caller,
    pub source: SocketAddr,
    pub trace: &'a [u8],
    pub action: String,
    pub subject: Option<String>,
    /// The HTTP status, or its equivalent; `None` if the action did not finish.
    pub status: Option<u16>,
    pub reason: Option<&'a str>,
}

impl AuditEntry<'_> {
    /// Logs an admin action. Denials go through `Keys::audit_denial`.
    pub fn log_action(&self) {
        let outcome = match self.status {
            Some(..400) => "ok",
            Some(400..500) => "failed",
            _ => "unknown",
        };
        self.log(outcome, 0);
    }

    fn log(&self, outcome: &str, suppressed: u64) {
        let bounded = |text: &str| text.chars().take(TEXT_CHARS_MAX).collect::<String>();
        let grant = self.caller.grant.as_ref();
        info!(
            target: "audit",
            token = grant.map_or("-", |grant| grant.token.name.as_str()),
            action = bounded(&self.action),
            subject = self.subject.as_deref().map(bounded),
            source = %self.source,
            outcome,
            status = self.status,
            reason = self.reason,
            suppressed,
            request_id = %String::from_utf8_lossy(self.trace),
            "audit"
        );
    }
}

#[derive(Debug)]
pub(super) struct DenialLog(LogRateLimiter);

impl DenialLog {
    pub(super) fn new() -> Self {
        Self(LogRateLimiter::new(DENIALS_PER_SECOND))
    }

    pub(super) fn log<'a>(&self, now: Mono, entry: impl FnOnce() -> AuditEntry<'a>) {
        if let Some(suppressed) = self.0.admits(now.0 / SECOND) {
            entry().log("denied", suppressed);
        }
    }
}
