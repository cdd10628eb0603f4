//! Problem documents (RFC 9457), in which nodes report errors.

use std::fmt;

use http::StatusCode;
use serde::Deserialize;

use crate::error::Outcome;

/// The maximum number of bytes that a message quotes from a body that is not a problem document.
const QUOTED_BYTES_MAX: usize = 200;

/// A node's refusal.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Problem {
    /// The URI of the problem type; empty if the response was not a problem document.
    #[serde(rename = "type")]
    pub kind: String,
    /// A short description of the problem type.
    pub title: String,
    /// HTTP status.
    pub status: u16,
    /// A description of this occurrence.
    pub detail: String,
    /// The number of replicas required.
    pub required: Option<u64>,
    /// The number of replicas that responded.
    pub received: Option<u64>,
    /// The limit that was exceeded.
    pub limit: Option<u64>,
    /// The outcome of a write: `not-written` or `unknown`.
    pub outcome: Option<String>,
    /// The seconds to wait before a retry.
    #[serde(skip)]
    pub retry_after: Option<u64>,
}

impl Problem {
    /// Parses a response body. If it is not a problem document, its first bytes become the `detail`.
    pub(crate) fn read(status: StatusCode, retry_after: Option<u64>, body: &[u8]) -> Self {
        let mut problem = serde_json::from_slice::<Self>(body).unwrap_or_else(|_| Self {
            detail: String::from_utf8_lossy(&body[..body.len().min(QUOTED_BYTES_MAX)])
                .chars()
                .map(|c| if c.is_control() { ' ' } else { c })
                .collect(),
            ..Self::default()
        });
        problem.status = status.as_u16();
        problem.retry_after = retry_after;
        if problem.title.is_empty() {
            status
                .canonical_reason()
                .unwrap_or("refused")
                .clone_into(&mut problem.title);
        }
        problem
    }

    /// Returns the outcome of the refused write.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        let is_rejected_early = ["not-ready", "too-many-connections"].iter().any(|kind| {
            self.kind
                .strip_suffix(kind)
                .is_some_and(|rest| rest.ends_with(':'))
        });
        match self.outcome.as_deref() {
            Some("not-written") => Outcome::NotWritten,
            // The node rejected the request for its format, size or credentials, or shed it before starting on it. This
            // includes 408, where the body never arrived completely.
            None if is_rejected_early || (400..=429).contains(&self.status) => Outcome::NotWritten,
            _ => Outcome::Unknown,
        }
    }

    /// Returns whether a node refused this very request. Under an idempotency key its outcome may still be unknown.
    pub(crate) fn is_refusal(&self) -> bool {
        let is_from_torc = self.outcome.is_some();
        self.outcome() == Outcome::NotWritten
            || (is_from_torc && (self.status < 500 || self.retry_after.is_some()))
    }

    /// Returns whether the last part of its type is `kind`.
    pub(crate) fn is(&self, kind: &str) -> bool {
        self.kind.rsplit(':').next() == Some(kind)
    }

    /// Makes the outcome unknown, because an earlier attempt or step may have written something.
    pub(crate) fn follow_possible_write(&mut self) {
        if self.outcome() == Outcome::NotWritten {
            self.outcome = Some("unknown".to_owned());
            self.detail += "; however, an earlier attempt or step may have taken effect";
        }
    }

    /// Returns whether the cause lies with the cluster and not with the request, so that a retry may succeed.
    #[must_use]
    pub fn is_clusters_fault(&self) -> bool {
        (self.status >= 500 && !self.is("collection-damaged")) || self.status == 429
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.status, self.title)?;
        if !self.detail.is_empty() && !self.detail.eq_ignore_ascii_case(&self.title) {
            write!(f, ": {}", self.detail)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_document_keeps_replica_counts() {
        let body = br#"{"type":"/problems/quorum","title":"quorum not met","status":503,
            "detail":"1 of 2 replicas","required":2,"received":1,"outcome":"unknown","more":[1]}"#;
        let problem = Problem::read(StatusCode::SERVICE_UNAVAILABLE, Some(1), body);
        assert_eq!((problem.required, problem.received), (Some(2), Some(1)));
        assert_eq!(problem.outcome(), Outcome::Unknown);
        assert_eq!(problem.to_string(), "503 quorum not met: 1 of 2 replicas");
    }

    #[test]
    fn detail_equal_to_title_is_omitted() {
        let body = br#"{"title":"Nothing is running","detail":"nothing is running"}"#;
        let problem = Problem::read(StatusCode::CONFLICT, None, body);
        assert_eq!(problem.to_string(), "409 Nothing is running");
    }

    #[test]
    fn proxy_error_is_one_line_with_unknown_outcome() {
        let problem = Problem::read(StatusCode::BAD_GATEWAY, None, b"<html>\nbad gateway");
        assert_eq!(problem.to_string(), "502 Bad Gateway: <html> bad gateway");
        assert_eq!(problem.outcome(), Outcome::Unknown);
    }

    #[test]
    fn outcome_is_not_written_only_when_certain() {
        for (status, outcome, expected) in [
            (503, Some("not-written"), Outcome::NotWritten),
            (503, Some("unknown"), Outcome::Unknown),
            (503, None, Outcome::Unknown),
            (507, Some("not-written"), Outcome::NotWritten),
            (429, None, Outcome::NotWritten),
            (413, None, Outcome::NotWritten),
            (500, None, Outcome::Unknown),
        ] {
            let problem = Problem {
                status,
                outcome: outcome.map(str::to_owned),
                ..Problem::default()
            };
            assert_eq!(problem.outcome(), expected, "{status} {outcome:?}");
        }
        let not_ready = br#"{"type":"urn:torc:problem:not-ready","status":503}"#;
        let problem = Problem::read(StatusCode::SERVICE_UNAVAILABLE, None, not_ready);
        assert_eq!(problem.outcome(), Outcome::NotWritten);
    }
}
