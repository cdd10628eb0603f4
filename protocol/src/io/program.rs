//! Programs: functions from the state of some keys to writes and an output, such as a Redis command or `MULTI`.
//!
//! A front end submits [`ClientOp::Execute`](crate::io::client::ClientOp::Execute) to any shard. The shard reads the keys
//! of all programs that wait for them, has them run in order on one [`Draft`], and commits once. A program may run
//! several times, and only the output of the run that took effect is returned.

use std::any::Any;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use torc_ring::BucketId;

pub use crate::io::draft::{Draft, DraftError, Entry, Missing, PageRead};
use crate::io::transaction::{InvalidTransaction, TXN_READ_BYTES_MAX, TXN_WRITE_BYTES_MAX, Width};
use crate::wire::message::OpId;

/// The work for one step of a program is like that for parsing this many bytes.
const STEP_WORK: usize = 256;
/// Maximum number of [pages](Draft::page) that one commit writes.
pub const PAGE_WRITES_MAX: usize = 8_192;
/// Maximum total length of those pages, in bytes. A single value may be larger.
pub const PAGE_WRITE_BYTES_MAX: usize = 64 << 20;
/// A commit takes no further program once its pages have this many bytes.
const SHARED_PAGE_BYTES: usize = 4 << 20;

/// The part of a key's state on which a result depends.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// The key is overwritten without being read.
    #[default]
    Nothing,
    /// Its existence, version and expiry. The value may be left empty.
    Metadata,
    /// Its value too.
    Value,
}

/// How a request uses a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyUse {
    /// What must be read.
    pub need: Need,
    /// Whether the key may be written.
    pub writes: bool,
}

impl KeyUse {
    /// Adds another use of the same key.
    pub fn merge(&mut self, other: Self) {
        (self.need, self.writes) = (self.need.max(other.need), self.writes || other.writes);
    }
}

/// The code of a program. It may use the declared keys, and those that it [requires](Draft::require). It may write
/// only if it has declared a write. With `Err`, its writes are undone.
pub type Function = Box<dyn Fn(&mut Draft) -> Result<ProgramOutput, ProgramOutput> + Send + Sync>;

/// A function on keys of one `linearizable` bucket, which takes effect atomically. Only identical ones are equal.
pub struct Program {
    /// The keys.
    pub keys: BTreeMap<Bytes, KeyUse>,
    /// How often the function uses a key, as an estimate of its work.
    pub steps: usize,
    /// The size of its arguments in bytes.
    pub bytes: usize,
    /// Maximum length of a value that it writes, in bytes.
    pub value_bytes_max: usize,
    /// It may take seconds, so it shares no commit.
    pub is_long: bool,
    /// The code.
    pub function: Function,
}

/// What a program returns. The core passes it on unread.
#[derive(Clone)]
pub struct ProgramOutput {
    value: Arc<dyn Any + Send + Sync>,
    /// The total length of the values that the program has read, in bytes.
    pub bytes: usize,
}

/// Programs to run on a draft, as [`Output::Evaluate`](crate::io::shard::Output::Evaluate).
#[derive(Debug)]
pub struct Evaluation {
    /// The bucket of the keys.
    pub bucket: BucketId,
    pub(crate) task: OpId,
    pub(crate) draft: Draft,
    pub(crate) programs: Vec<Arc<Program>>,
    /// One for each of the first programs. The others did not fit into the same commit.
    pub(crate) outputs: Vec<Result<ProgramOutput, InvalidTransaction>>,
    /// Whether the commit may use the disk space that is reserved for deletions.
    pub(crate) may_use_reserve: bool,
    /// A mutant.
    pub(crate) keeps_failed_writes: bool,
}

impl Program {
    /// Returns whether it writes no key.
    #[must_use]
    pub fn is_read_only(&self) -> bool {
        !self.keys.values().any(|it| it.writes)
    }

    pub(crate) fn width(&self) -> Result<Width, InvalidTransaction> {
        Width::of(&self.keys.keys(), self.keys.len())
    }
}

impl PartialEq for Program {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self, other)
    }
}

impl Eq for Program {}

impl fmt::Debug for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Program")
            .field("keys", &self.keys)
            .finish_non_exhaustive()
    }
}

impl ProgramOutput {
    /// Wraps a program's result.
    pub fn new(value: impl Any + Send + Sync) -> Self {
        let value = Arc::new(value);
        Self { value, bytes: 0 }
    }

    /// Returns the result, if it has this type.
    #[must_use]
    pub fn get<T: Any>(&self) -> Option<&T> {
        self.value.downcast_ref()
    }
}

impl PartialEq for ProgramOutput {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.value, &other.value)
    }
}

impl Eq for ProgramOutput {}

impl fmt::Debug for ProgramOutput {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ProgramOutput").finish_non_exhaustive()
    }
}

impl Evaluation {
    /// Returns the number of its programs.
    #[must_use]
    pub fn program_count(&self) -> usize {
        self.programs.len()
    }

    /// Returns whether its program is [long](Program::is_long).
    #[must_use]
    pub fn is_long(&self) -> bool {
        self.programs.iter().any(|program| program.is_long)
    }

    /// Estimates the work of [`Self::run`], as a number of bytes that take as long to parse.
    #[must_use]
    pub fn work(&self) -> usize {
        if self.is_long() {
            return usize::MAX;
        }
        let arguments = self.programs.iter().map(|program| program.bytes);
        let longest = self.draft.longest_value().max(arguments.max().unwrap_or(0));
        let steps: usize = self.programs.iter().map(|program| program.steps).sum();
        // Each step may hash or copy a value, which is faster than parsing it.
        steps.saturating_mul(STEP_WORK + longest / 8)
    }

    /// Runs the programs in order, as many as fit into one commit. Without this call, they fail as overloaded.
    pub fn run(&mut self) {
        let (draft, mut put_bytes) = (&mut self.draft, 0);
        for program in &self.programs {
            draft.begin(program.value_bytes_max);
            let read = program.keys.iter().filter(|(_, it)| it.need == Need::Value);
            let read_bytes = read
                .filter_map(|(key, _)| draft.get(key))
                .map(|it| it.value.len())
                .sum();
            let result = (program.function)(draft);
            if result.is_err() && !self.keeps_failed_writes {
                draft.roll_back();
            }
            let (Ok(output) | Err(output)) = result;
            let (keys, bytes) = draft.written();
            let (pages, page_bytes) = draft.written_pages();
            debug_assert!(!program.is_read_only() || keys + pages == 0);
            if (keys > 1 && bytes > TXN_WRITE_BYTES_MAX)
                || pages > PAGE_WRITES_MAX
                || page_bytes > PAGE_WRITE_BYTES_MAX + program.value_bytes_max
            {
                draft.roll_back();
                if self.outputs.is_empty() {
                    self.outputs.push(Err(InvalidTransaction::ValuesTooLarge));
                }
                return;
            }
            self.outputs.push(Ok(ProgramOutput {
                bytes: read_bytes,
                ..output
            }));
            self.may_use_reserve = self.may_use_reserve && !draft.adds_data();
            put_bytes += draft.put_bytes();
            if put_bytes > TXN_READ_BYTES_MAX || page_bytes > SHARED_PAGE_BYTES {
                return;
            }
        }
    }
}
