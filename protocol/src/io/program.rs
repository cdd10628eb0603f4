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
use crate::io::transaction::{
    InvalidTransaction, TXN_KEY_BYTES_MAX, TXN_KEYS_MAX, TXN_READ_BYTES_MAX, TXN_WRITE_BYTES_MAX,
    Width,
};
use crate::wire::message::OpId;

/// The work for one step of a program is like that for parsing this many bytes.
const STEP_WORK: usize = 256;
/// Maximum number of [pages](Draft::page) that a commit writes under [`ProgramLimits::SHARED`].
pub const PAGE_WRITES_MAX: usize = 10_000;
/// Maximum total length of those pages, in bytes. A single value may be larger.
pub const PAGE_WRITE_BYTES_MAX: usize = 64 << 20;
/// The highest useful value of [`ProgramLimits::keys`]. It leaves some operations of a commit for pages.
pub const PROGRAM_KEYS_MAX: usize = 50_000;
/// Maximum number of keys and written pages in a commit, whose operations have 16-bit indexes.
const COMMIT_OPS_MAX: usize = 65_000;
/// Maximum total [`commit_weight`] of the keys and pages that a commit writes. Its record lists them, and no release
/// decodes more than 2 MiB of a register's intent and commit records.
pub const COMMIT_WEIGHT_MAX: usize = 2_000 << 10;
/// Maximum length of a delegated program's encoding, and of that of its output, in bytes.
pub const DELEGATED_BYTES_MAX: usize = 16 << 10;
/// A commit takes no further program once its pages have this many bytes.
const SHARED_PAGE_BYTES: usize = 4 << 20;

/// Returns the bytes that a written key counts against the limit of the commit record's decoder: 24 until the key is
/// decoded, and then 8 more than its length.
#[must_use]
pub fn commit_weight(key: &[u8]) -> usize {
    (key.len() + 8).max(24)
}

/// The limits of a program. Only its coordinator applies them, so they may differ between nodes.
#[derive(Clone, Copy, Debug)]
pub struct ProgramLimits {
    /// Maximum number of distinct keys.
    pub keys: usize,
    /// Maximum total length of those keys, in bytes.
    pub key_bytes: usize,
    /// Maximum total length of the values that it reads, in bytes. A single value may be larger.
    pub read_bytes: usize,
    /// Likewise for those that it writes.
    pub write_bytes: usize,
    /// Maximum number of [pages](Draft::page) that it reads, and of those that it writes.
    pub pages: usize,
    /// Maximum total length of the pages that it reads, in bytes.
    pub page_read_bytes: usize,
    /// Likewise for those that it writes. One value may come on top.
    pub page_write_bytes: usize,
}

impl ProgramLimits {
    /// The limits of a transaction, and of programs that share a commit. Only a long program may have higher ones.
    pub const SHARED: Self = Self {
        keys: TXN_KEYS_MAX,
        key_bytes: TXN_KEY_BYTES_MAX,
        read_bytes: TXN_READ_BYTES_MAX,
        write_bytes: TXN_WRITE_BYTES_MAX,
        pages: PAGE_WRITES_MAX,
        page_read_bytes: 256 << 20,
        page_write_bytes: PAGE_WRITE_BYTES_MAX,
    };
}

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

/// Returns a program in the form that a [`Decoder`] takes, if it has one.
pub type Encoder = Box<dyn Fn() -> Option<Bytes> + Send + Sync>;

/// Rebuilds the programs that other shards have delegated to this one.
pub trait Decoder: fmt::Debug + Send + Sync {
    /// Returns a program whose output is [`Bytes`], which the origin's client gets as its output. If this or the program
    /// fails, the origin runs the original.
    fn decode(&self, bucket: BucketId, encoded: &Bytes) -> Option<Program>;
}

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
    /// Its other limits.
    pub limits: ProgramLimits,
    /// It may take seconds, so it shares no commit.
    pub is_long: bool,
    /// The code.
    pub function: Function,
    /// Lets the program run at the home of its busy keys, and on guesses of their state. So its result must depend only
    /// on values: a commit does not notice that an absent key has had one in between.
    pub encode: Option<Encoder>,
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
        Width::of(&self.keys.keys(), 0, &self.limits)
    }

    /// Makes a decoded program fail unless its output can be sent. It then has writes only if its output is [`Bytes`].
    pub(crate) fn into_delegated(self) -> Self {
        let fits = |it: &ProgramOutput| {
            it.get::<Bytes>()
                .is_some_and(|it| it.len() <= DELEGATED_BYTES_MAX)
        };
        let function = self.function;
        Self {
            function: Box::new(move |draft| {
                function(draft)
                    .ok()
                    .filter(fits)
                    .ok_or_else(|| ProgramOutput::new(()))
            }),
            encode: Some(Box::new(|| None)),
            ..self
        }
    }

    /// Checks that a draft with this program's changes can be committed.
    fn check_writes(&self, draft: &Draft) -> Result<(), InvalidTransaction> {
        let ((keys, bytes), (pages, page_bytes)) = (draft.written(), draft.written_pages());
        debug_assert!(!self.is_read_only() || keys + pages == 0);
        if (keys > 1 && bytes > self.limits.write_bytes)
            || pages > self.limits.pages
            || page_bytes > self.limits.page_write_bytes + self.value_bytes_max
        {
            Err(InvalidTransaction::ValuesTooLarge)
        } else if draft.key_count() > COMMIT_OPS_MAX && keys + pages > 0 {
            Err(InvalidTransaction::TooManyOps)
        } else if draft.commit_weight() > COMMIT_WEIGHT_MAX {
            Err(InvalidTransaction::KeysTooLarge)
        } else {
            Ok(())
        }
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
            draft.put_bytes_max = program.limits.write_bytes.max(TXN_READ_BYTES_MAX);
            let read = program.keys.iter().filter(|(_, it)| it.need == Need::Value);
            let read_bytes = read
                .filter_map(|(key, _)| draft.get(key))
                .map(|it| it.value.len())
                .sum();
            let result = (program.function)(draft);
            if result.is_err() {
                draft.require_rerun();
            }
            if result.is_err() && !self.keeps_failed_writes {
                draft.roll_back();
            }
            let (Ok(output) | Err(output)) = result;
            if let Err(error) = program.check_writes(draft) {
                draft.roll_back();
                if self.outputs.is_empty() {
                    self.outputs.push(Err(error));
                }
                return;
            }
            self.outputs.push(Ok(ProgramOutput {
                bytes: read_bytes,
                ..output
            }));
            self.may_use_reserve = self.may_use_reserve && !draft.adds_data();
            put_bytes += draft.put_bytes();
            if put_bytes > TXN_READ_BYTES_MAX || draft.written_pages().1 > SHARED_PAGE_BYTES {
                return;
            }
        }
    }
}
