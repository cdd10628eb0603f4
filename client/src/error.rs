//! What can go wrong, told apart by what the caller can do about it.

use std::time::Duration;

use crate::problem::Problem;

/// What became of a write that was not acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Nothing was stored, nor will be.
    NotWritten,
    /// It may have been stored, or may still be.
    Unknown,
}

/// Why an attempt on one node came to nothing.
#[derive(Debug, thiserror::Error)]
pub enum Cause {
    /// No connection was made, so nothing was sent.
    #[error("connection failed: {}", root(.0))]
    Connect(#[source] hyper_util::client::legacy::Error),
    /// The connection broke while the request or the answer was under way.
    #[error("connection lost: {0}")]
    Broken(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// No whole answer came in time.
    #[error("no response within {} ms", .0.as_millis())]
    Deadline(Duration),
    /// The answer has more bytes than the client takes.
    #[error("the response exceeds {limit} bytes")]
    TooLarge {
        /// `ClientConfig::answer_bytes_max`.
        limit: usize,
    },
    /// The answer is not what this version of the client knows.
    #[error("invalid response: {what}")]
    NotUnderstood {
        /// What was looked for.
        what: &'static str,
    },
}

/// Why an operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The client was given no nodes.
    #[error("no nodes configured; specify at least one data address, such as 127.0.0.1:8081")]
    NoNodes,
    /// An address is none.
    #[error("invalid node address `{given}`; expected HOST:PORT or http[s]://HOST[:PORT]")]
    BadNode {
        /// What was given.
        given: String,
    },
    /// A request cannot be put into HTTP: for example a content type with a line break.
    #[error("cannot send the request: {0}")]
    BadRequest(#[from] http::Error),
    /// More operations than a batch may have.
    #[error("the batch has {given} operations; the limit is {limit}")]
    BatchTooLong {
        /// Operations given.
        given: usize,
        /// The limit.
        limit: usize,
    },
    /// A node refused, and asking another one would change nothing or might do harm.
    #[error("{node} refused: {problem}")]
    Refused {
        /// The node that answered, `host:port`.
        node: String,
        /// What it said.
        problem: Box<Problem>,
    },
    /// No node could be asked. Nothing was written.
    #[error("{}cannot reach {node}: {cause}", attempts(*tried))]
    Unreachable {
        /// Attempts made.
        tried: usize,
        /// The node of the last attempt.
        node: String,
        /// What happened there.
        cause: Cause,
    },
    /// A write was sent, and no answer came: it may have been stored, or may still be.
    #[error(
        "the outcome of the write to {node} is unknown: {cause}; it may or may not have been stored"
    )]
    Unknown {
        /// The node of the last attempt.
        node: String,
        /// What happened there.
        cause: Cause,
    },
    /// A node answered something that this version of the client does not know.
    #[error("unexpected response from {node}: expected {what}; is it a torc node of this version?")]
    Malformed {
        /// The node that answered.
        node: String,
        /// What was expected.
        what: &'static str,
    },
}

/// What is at the bottom of it, such as `Connection refused`: the layers above only say that they failed.
fn root(error: &dyn std::error::Error) -> String {
    let mut root = error;
    while let Some(source) = root.source() {
        root = source;
    }
    root.to_string()
}

fn attempts(tried: usize) -> String {
    match tried {
        0 | 1 => String::new(),
        _ => format!("{tried} attempts failed; last error: "),
    }
}

impl Error {
    /// Whether the cluster could not be reached or had no quorum, rather than having said no.
    #[must_use]
    pub fn is_clusters_fault(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::Unknown { .. } => true,
            Self::Refused { problem, .. } => problem.is_clusters_fault(),
            _ => false,
        }
    }

    /// For a write: what became of it.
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

    /// Returns this error of a read for a call that has written nothing yet.
    pub(crate) fn before_any_write(mut self) -> Self {
        if let Self::Refused { problem, .. } = &mut self {
            problem.outcome = Some("not-written".to_owned());
        }
        self
    }

    /// What the node said, if it is one that answered.
    #[must_use]
    pub fn problem(&self) -> Option<&Problem> {
        match self {
            Self::Refused { problem, .. } => Some(problem),
            _ => None,
        }
    }
}
