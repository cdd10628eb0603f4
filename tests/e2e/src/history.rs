//! Client histories: operations, each with the interval in which it must have taken effect.
//!
//! All times come from one clock in one test process, so "returned before the other was invoked" is exact. The
//! checker relies on every put of a history writing a unique value.

use std::fmt;
use std::io::{self, Write as _};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

/// A value that a client wrote or read. Puts of one history never write the same value twice.
pub type Value = Arc<str>;

/// The operation that a client requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Call {
    /// Write this value.
    Put(Value),
    /// Write a tombstone.
    Delete,
    /// Read.
    Get,
}

/// The result as the client saw it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    /// The write was acknowledged.
    Written,
    /// The read returned this; `None` is "no such key".
    Saw(Option<Value>),
    /// It had no effect and never will (for example a 400, or a connection that was refused).
    Refused,
    /// A timeout, a 503 or a broken connection. A write may take effect at any time after its invocation, or never.
    Unknown,
}

/// One operation of one client on one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Operation {
    /// The client's id. A client has at most one operation in flight.
    pub client: u32,
    /// The key.
    pub key: Arc<str>,
    /// The requested operation.
    pub call: Call,
    /// When it was sent, in nanoseconds since the history began.
    pub invoked_ns: u64,
    /// When the response or error arrived, in nanoseconds since the history began.
    pub returned_ns: u64,
    /// The result.
    pub outcome: Outcome,
    /// Details of the response, such as the version. The checker ignores them.
    pub note: Option<Arc<str>>,
}

impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = |ns: u64| ns as f64 / 1e6;
        let call = match &self.call {
            Call::Put(value) => format!("put {value}"),
            Call::Delete => "delete".to_owned(),
            Call::Get => "get".to_owned(),
        };
        let outcome_text = match &self.outcome {
            Outcome::Written => "acknowledged".to_owned(),
            Outcome::Saw(Some(value)) => format!("saw {value}"),
            Outcome::Saw(None) => "saw nothing".to_owned(),
            Outcome::Refused => "refused".to_owned(),
            Outcome::Unknown => "outcome unknown".to_owned(),
        };
        write!(
            f,
            "client {:>3}  [{:>12.3} .. {:>12.3} ms]  {call:<20} {outcome_text:<20} {}",
            self.client,
            ms(self.invoked_ns),
            ms(self.returned_ns),
            self.note.as_deref().unwrap_or_default(),
        )
    }
}

/// Collects the operations of many threads under one clock.
#[derive(Debug)]
pub struct Recorder {
    began: Instant,
    operations: Mutex<Vec<Operation>>,
}

impl Default for Recorder {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            operations: Mutex::new(Vec::new()),
        }
    }
}

impl Recorder {
    /// Creates a recorder whose clock starts now.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the nanoseconds since the recorder was created.
    pub fn now_ns(&self) -> u64 {
        self.began.elapsed().as_nanos() as u64
    }

    /// Runs `send`, which returns the outcome and a note, and records the operation with its start and end times.
    pub fn run(
        &self,
        client: u32,
        key: &Arc<str>,
        call: Call,
        send: impl FnOnce() -> (Outcome, Option<Arc<str>>),
    ) -> Outcome {
        let invoked_ns = self.now_ns();
        let (outcome, note) = send();
        let operation = Operation {
            client,
            key: Arc::clone(key),
            call,
            invoked_ns,
            returned_ns: self.now_ns(),
            outcome: outcome.clone(),
            note,
        };
        self.operations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(operation);
        outcome
    }

    /// Returns the number of completed operations.
    pub fn len(&self) -> usize {
        self.operations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .len()
    }

    /// Returns whether no operation has completed yet.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the operations so far, in order of completion.
    pub fn operations(&self) -> Vec<Operation> {
        self.operations
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }
}

/// Writes a history to a file, one operation a line, so that a failure can be studied later.
///
/// # Errors
/// When the file cannot be written.
pub fn dump(operations: &[Operation], path: &Path) -> io::Result<()> {
    let mut file = io::BufWriter::new(std::fs::File::create(path)?);
    for operation in operations {
        writeln!(file, "{:<12} {operation}", operation.key)?;
    }
    file.flush()
}
