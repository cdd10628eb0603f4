//! The table of the commands on keys. To add one, add its line to its module's table, and to
//! `docs/reference/redis-commands.md`.
//!
//! Each function gets the arguments without the command's name, after their number was checked.

mod bits;
mod blocking;
pub(crate) mod hash;
pub(crate) mod list;
pub(crate) mod members;
mod set;
mod sort;
pub(crate) mod stream;
mod string;
pub(crate) mod zset;

use std::collections::HashMap;
use std::sync::LazyLock;

use bytes::Bytes;

use crate::args::integer;
use crate::parse::Parsed;
use crate::{Db, Error, Op, Reply};

/// The length of the longest name of a command.
const NAME_BYTES_MAX: usize = 24;

type Outcome = Result<Reply, Error>;

/// A command that can run in a transaction or a script.
#[derive(Clone, Copy, Debug)]
pub struct Command {
    /// In lower case.
    pub name: &'static str,
    /// The number of arguments with the name, or its negated minimum.
    pub arity: i8,
    /// The positions of its keys.
    pub keys: Keys,
    /// Whether it may write.
    pub writes: bool,
    /// Whether it may wait, outside a transaction or a script.
    pub may_block: bool,
    code: Code,
}

/// The positions of a command's keys. Its name has position 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Keys {
    /// It has none.
    None,
    /// The first, the last, and the distance between them. A negative position counts from the end.
    Range(u8, i8, u8),
    /// They follow their number, which has this position.
    Counted(u8),
    /// One at position 1, and others after their number at position 2.
    TargetAndCounted,
    /// The first half of the arguments after `STREAMS`.
    Streams,
}

#[derive(Clone, Copy, Debug)]
enum Code {
    /// The front end may run the result as a single update.
    Parse(fn(&[Bytes]) -> Parsed),
    Run(fn(&mut Db<'_>, &[Bytes]) -> Outcome),
}

const ALL_KEYS: Keys = Keys::Range(1, -1, 1);
const TWO_KEYS: Keys = Keys::Range(1, 2, 1);

const fn command(name: &'static str, arity: i8, writes: bool, code: Code) -> Command {
    Command {
        name,
        arity,
        keys: Keys::Range(1, 1, 1),
        writes,
        may_block: false,
        code,
    }
}

const fn reads(
    name: &'static str,
    arity: i8,
    run: fn(&mut Db<'_>, &[Bytes]) -> Outcome,
) -> Command {
    command(name, arity, false, Code::Run(run))
}

const fn writes(
    name: &'static str,
    arity: i8,
    run: fn(&mut Db<'_>, &[Bytes]) -> Outcome,
) -> Command {
    command(name, arity, true, Code::Run(run))
}

/// Finds items by their names, in any case.
#[derive(Debug)]
pub struct Names<T: 'static>(HashMap<&'static [u8], &'static T>);

impl<T> Names<T> {
    /// Indexes items by their names in lower case.
    pub fn new(items: impl Iterator<Item = &'static T>, name: fn(&T) -> &'static str) -> Self {
        Self(items.map(|item| (name(item).as_bytes(), item)).collect())
    }

    /// Returns the item with this name.
    pub fn find(&self, name: &[u8]) -> Option<&'static T> {
        let mut buffer = [0; NAME_BYTES_MAX];
        let lower = buffer.get_mut(..name.len())?;
        lower.copy_from_slice(name);
        lower.make_ascii_lowercase();
        self.0.get(&*lower).copied()
    }
}

impl Command {
    const fn with_keys(self, keys: Keys) -> Self {
        Self { keys, ..self }
    }

    const fn blocking(self) -> Self {
        Self {
            may_block: true,
            ..self
        }
    }

    /// Returns all commands.
    pub fn all() -> impl Iterator<Item = &'static Self> {
        let tables = [
            string::COMMANDS,
            bits::COMMANDS,
            hash::COMMANDS,
            set::COMMANDS,
            zset::COMMANDS,
            list::COMMANDS,
            sort::COMMANDS,
            blocking::COMMANDS,
            stream::COMMANDS,
        ];
        tables.into_iter().flatten()
    }

    /// Returns the command with this name, in any case.
    pub fn find(name: &[u8]) -> Option<&'static Self> {
        static NAMES: LazyLock<Names<Command>> =
            LazyLock::new(|| Names::new(Command::all(), |it| it.name));
        NAMES.find(name)
    }

    /// Returns whether a command of this arity takes `count` arguments besides its name.
    pub fn accepts(arity: i8, count: usize) -> bool {
        let expected = usize::from(arity.unsigned_abs()) - 1;
        count == expected || (arity < 0 && count > expected)
    }

    /// Parses arguments whose number it [accepts](Self::accepts).
    ///
    /// # Errors
    /// For some invalid arguments. Most commands report them when they run.
    pub fn parse(&'static self, args: &[Bytes]) -> Result<Op, Error> {
        match self.code {
            Code::Parse(parse) => parse(args),
            Code::Run(_) => Ok(Op::Call(self, args.to_vec())),
        }
    }

    pub(crate) fn run(&self, db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
        if self.writes {
            db.check_element(args.iter().map(Bytes::len).max().unwrap_or(0));
        }
        match self.code {
            Code::Parse(parse) => parse(args)?.evaluate(db),
            Code::Run(run) => run(db, args),
        }
    }
}

impl Keys {
    /// Returns the keys among the arguments after a command's name. If their number is invalid, there are none.
    pub(crate) fn of(self, args: &[Bytes]) -> impl Iterator<Item = &Bytes> {
        let counted = |at: usize| {
            let count = usize::try_from(integer(args.get(at)?).ok()?).ok()?;
            args[at + 1..].get(..count)
        };
        let (keys, step) = match self {
            Self::None => (None, 1),
            Self::Range(first, last, step) => {
                let distance = usize::from(last.unsigned_abs());
                let end = if last < 0 {
                    args.len() + 1 - distance
                } else {
                    distance
                };
                (args.get(usize::from(first) - 1..end), step)
            }
            Self::Counted(at) => (counted(usize::from(at) - 1), 1),
            Self::TargetAndCounted => (counted(1), 1),
            Self::Streams => (stream::read::keys(args), 1),
        };
        let target = args.first().filter(|_| self == Self::TargetAndCounted);
        let keys = keys.unwrap_or_default().iter().step_by(step.into());
        target.into_iter().chain(keys)
    }
}
