//! Errors, classified by what the caller can do about them.

use std::time::Duration;

use crate::problem::Problem;

/// The outcome of a write that was not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Nothing was stored, and nothing will be.
    NotWritten,
    /// The write may have been stored, or may be stored later.
    Unknown,
}

/// The cause of a failed attempt on one node.
#[derive(Debug, thiserror::Error)]
pub enum Cause {
    /// No connection was made, so nothing was sent.
    #[error("connection failed: {}", root_cause(.0))]
    Connect(#[source] hyper_util::client::legacy::Error),
    /// The connection broke while the request or response was in flight.
    #[error("connection lost: {0}")]
    Broken(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// No complete response arrived before the deadline.
    #[error("no response within {} ms", .0.as_millis())]
    Deadline(Duration),
    /// The response exceeds the client's size limit.
    #[error("the response exceeds {limit} bytes")]
    TooLarge {
        /// `ClientConfig::answer_bytes_max`.
        limit: usize,
    },
    /// This version of the client cannot interpret the response.
    #[error("invalid response: {what}")]
    NotUnderstood {
        /// The expected content.
        what: &'static str,
    },
}

/// The error of a failed operation.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The client was given no nodes.
    #[error("no nodes configured; specify at least one data address, such as 127.0.0.1:8081")]
    NoNodes,
    /// A node address is invalid.
    #[error("invalid node address `{given}`; expected HOST:PORT or http[s]://HOST[:PORT]")]
    BadNode {
        /// The invalid address.
        given: String,
    },
    /// The request is not valid HTTP, for example because its content type has a line break.
    #[error("cannot send the request: {0}")]
    BadRequest(#[from] http::Error),
    /// A batch has too many operations.
    #[error("the batch has {given} operations; the limit is {limit}")]
    BatchTooLong {
        /// The number of operations.
        given: usize,
        /// The limit.
        limit: usize,
    },
    /// A node refused the request, and a retry on another node would not help or would be unsafe.
    #[error("{node} refused: {problem}")]
    Refused {
        /// The node that responded, as `host:port`.
        node: String,
        /// The reason that it gave.
        problem: Box<Problem>,
    },
    /// No node could be reached. Nothing was written.
    #[error("{}cannot reach {node}: {cause}", attempts_prefix(*tried))]
    Unreachable {
        /// The number of attempts.
        tried: usize,
        /// The node of the last attempt.
        node: String,
        /// The cause of that attempt's failure.
        cause: Cause,
    },
    /// A write was sent, but no response arrived. It may have been stored, or may be stored later.
    #[error(
        "the outcome of the write to {node} is unknown: {cause}; it may or may not have been stored"
    )]
    Unknown {
        /// The node of the last attempt.
        node: String,
        /// The cause of that attempt's failure.
        cause: Cause,
    },
    /// A node sent a response that this version of the client cannot interpret.
    #[error("unexpected response from {node}: expected {what}; is it a torc node of this version?")]
    Malformed {
        /// The node that responded.
        node: String,
        /// The expected content.
        what: &'static str,
    },
}

/// Returns the root cause, such as `Connection refused`. The errors that wrap it add no information.
fn root_cause(error: &dyn std::error::Error) -> String {
    let mut root = error;
    while let Some(source) = root.source() {
        root = source;
    }
    root.to_string()
}

fn attempts_prefix(tried: usize) -> String {
    match tried {
        0 | 1 => String::new(),
        _ => format!("{tried} attempts failed; last error: "),
    }
}

impl Error {
    /// Returns whether the cluster was unreachable or had no quorum, as opposed to rejecting the request itself.
    #[must_use]
    pub fn is_clusters_fault(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Unknown { .. } => true,
            Self::Refused { problem, .. } => problem.is_clusters_fault(),
            _ => false,
        }
    }

    /// Returns the outcome of the write that failed with this error.
    #[must_use]
    pub fn outcome(&self) -> Outcome {
        match self {
            Self::Unknown { .. } | Self::Malformed { .. } => Outcome::Unknown,
            Self::Refused { problem, .. } => problem.outcome(),
            _ => Outcome::NotWritten,
        }
    }

    pub(crate) fn empty_key() -> Self {
        let detail = "a key must have at least one byte".to_owned();
        Self::refused_locally("key", "Empty key", detail)
    }

    /// Returns the refusal of a request that was not sent, with the status and type that a node would give it.
    pub(crate) fn refused_locally(kind: &str, title: &str, detail: String) -> Self {
        Self::Refused {
            node: "the client".to_owned(),
            problem: Box::new(Problem {
                kind: format!("urn:torc:problem:{kind}"),
                title: title.to_owned(),
                status: 400,
                detail,
                ..Problem::default()
            }),
        }
    }

    /// Returns this error for a call of which an earlier attempt or step may have written something.
    pub(crate) fn after_possible_write(self) -> Self {
        match self {
            Self::Unreachable { node, cause, .. } => Self::Unknown { node, cause },
            Self::Refused { node, mut problem } => {
                problem.follow_possible_write();
                Self::Refused { node, problem }
            }
            other => other,
        }
    }

    /// Returns this error for a call that has certainly written nothing yet.
    pub(crate) fn before_any_write(mut self) -> Self {
        if let Self::Refused { problem, .. } = &mut self {
            problem.outcome = Some("not-written".to_owned());
            if let Some(end) = problem.detail.find("; the outcome is unknown") {
                problem.detail.truncate(end);
            }
        }
        self
    }

    /// Returns the node's problem document, if the request was refused.
    #[must_use]
    pub fn problem(&self) -> Option<&Problem> {
        match self {
            Self::Refused { problem, .. } => Some(problem),
            _ => None,
        }
    }
}
