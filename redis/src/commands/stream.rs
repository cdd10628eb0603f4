//! Commands on streams. An entry's key is its ID, and its value its fields and their values. The [records] of consumer
//! groups follow the entries.

mod group;
mod info;
mod pending;
mod progress;
pub(super) mod read;
pub(crate) mod records;

use std::ops::Range;

use bytes::Bytes;

use super::{Command, Keys, Outcome, members, reads, writes};
use crate::args::{self, integer, is};
use crate::collection::Kind::Stream;
use crate::db::Open;
use crate::tree::{Entry, put_bytes, take_bytes};
use crate::{Db, Error, Reply, quoted};

const INVALID_ID: Error =
    Error::fixed("ERR Invalid stream ID specified as stream command argument");
const NOT_HIGHER: Error = Error::fixed(
    "ERR The ID specified in XADD is equal or smaller than the target stream top item",
);
/// Approximate trimming removes a multiple of this many entries, like whole nodes in Redis.
const TRIM_STEP: u64 = 100;

#[rustfmt::skip]
pub(super) static COMMANDS: &[Command] = &[
    writes("xadd", -5, add),
    writes("xdel", -3, delete),
    writes("xtrim", -4, trim),
    writes("xsetid", -3, set_id),
    reads("xlen", 2, |db, args| members::len(db, args, Stream)),
    reads("xrange", -4, |db, args| range(db, args, false)),
    reads("xrevrange", -4, |db, args| range(db, args, true)),
    reads("xread", -4, read::plain).with_keys(Keys::Streams).blocking(),
    reads("xinfo", -2, info::run).with_keys(Keys::Range(2, 2, 1)),

    writes("xgroup", -2, group::run).with_keys(Keys::Range(2, 2, 1)),
    writes("xreadgroup", -7, read::in_group).with_keys(Keys::Streams).blocking(),
    writes("xack", -4, pending::acknowledge),
    reads("xpending", -3, pending::list),
    writes("xclaim", -6, pending::claim),
    writes("xautoclaim", -6, pending::claim_idle),
];

/// The milliseconds in the upper half, and the sequence number in the lower.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Id(u128);

impl From<(u64, u64)> for Id {
    fn from((ms, sequence): (u64, u64)) -> Self {
        Self(u128::from(ms) << 64 | u128::from(sequence))
    }
}

impl std::fmt::Display for Id {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}-{}", self.parts().0, self.parts().1)
    }
}

impl Id {
    const MAX: Self = Self(u128::MAX);

    /// Parses `MS-SEQUENCE`, or `MS`, which gets this sequence number.
    pub(crate) fn parse(text: &[u8], sequence: u64) -> Result<Self, Error> {
        let mut parts = text.splitn(2, |byte| *byte == b'-').map(args::parse);
        let parts = parts
            .next()
            .flatten()
            .zip(parts.next().unwrap_or(Some(sequence)));
        parts.map(Self::from).ok_or(INVALID_ID)
    }

    /// Parses an end of a range, and returns it as an inclusive one.
    fn parse_bound(text: &[u8], is_upper: bool) -> Result<Self, Error> {
        let sequence = if is_upper { u64::MAX } else { 0 };
        let id = match text {
            b"-" => return Ok(Self(0)),
            b"+" => return Ok(Self::MAX),
            [b'(', text @ ..] => Self::parse(text, sequence)?.0,
            _ => return Self::parse(text, sequence),
        };
        let (inner, message) = if is_upper {
            (id.checked_sub(1), "ERR invalid end ID for the interval")
        } else {
            (id.checked_add(1), "ERR invalid start ID for the interval")
        };
        inner.map(Self).ok_or(Error::fixed(message))
    }

    pub(crate) fn parts(self) -> (u64, u64) {
        ((self.0 >> 64) as u64, self.0 as u64)
    }

    fn of_key(key: &[u8]) -> Self {
        Self(u128::from_be_bytes(key.try_into().unwrap_or_default()))
    }

    fn key(self) -> Bytes {
        Bytes::copy_from_slice(&self.0.to_be_bytes())
    }

    fn reply(self) -> Reply {
        Reply::bulk(self.to_string())
    }
}

/// Returns an entry's ID, and its fields and values.
pub(crate) fn decode((key, mut value): Entry) -> (Id, impl Iterator<Item = Bytes>) {
    let fields = std::iter::from_fn(move || take_bytes(&mut value));
    (Id::of_key(&key), fields)
}

impl Open<'_, '_> {
    pub(crate) fn last_id(&self) -> Id {
        self.counters().ends.into()
    }

    pub(crate) fn append(&mut self, id: Id, fields: &[Bytes]) -> Result<(), Error> {
        if id <= self.last_id() {
            return Err(NOT_HIGHER);
        }
        self.db.check_element(fields.iter().map(Bytes::len).sum());
        let (mut value, mut counters) = (Vec::new(), self.counters());
        for field in fields {
            put_bytes(&mut value, field);
        }
        (counters.ends, counters.added) = (id.parts(), counters.added.saturating_add(1));
        self.set_counters(counters);
        self.insert(id.key(), value.into());
        Ok(())
    }

    /// Returns the number of entries up to this ID.
    fn rank_after(&mut self, id: Id) -> u64 {
        if id >= self.last_id() {
            return self.len();
        }
        self.rank(&Id(id.0 + 1).key())
    }

    fn first_id(&mut self) -> Option<Id> {
        self.entries(0..1).pop().map(|(key, _)| Id::of_key(&key))
    }

    fn entry(&mut self, id: Id) -> Option<Entry> {
        let key = id.key();
        self.get(&key).map(|value| (key, value))
    }

    /// Like [`Self::range`], without the records of groups.
    fn entries(&mut self, ranks: Range<u64>) -> Vec<Entry> {
        self.range(ranks.start..ranks.end.min(self.len()))
    }

    /// Returns an array whose memory counts against the limit of the run.
    fn row<const N: usize>(&mut self, items: [Reply; N]) -> Reply {
        if self.db.charge(size_of_val(&items)) {
            Reply::Array(items.into())
        } else {
            Reply::Null
        }
    }

    fn entry_reply(&mut self, entry: Entry) -> Reply {
        // A field may take one byte in its entry, but much more in a reply.
        if self.db.has_stopped()
            || !self
                .db
                .charge(decode(entry.clone()).1.count() * size_of::<Reply>())
        {
            return Reply::Null;
        }
        let (id, fields) = decode(entry);
        self.row([id.reply(), Reply::bulks(fields)])
    }

    fn entry_replies(&mut self, ranks: Range<u64>) -> Vec<Reply> {
        let entries = self.entries(ranks).into_iter();
        entries.map(|entry| self.entry_reply(entry)).collect()
    }
}

#[derive(Clone, Copy)]
enum Threshold {
    Length(u64),
    Id(Id),
}

/// The options of `XADD` and `XTRIM`.
#[derive(Default)]
struct Options {
    threshold: Option<Threshold>,
    is_approximate: bool,
    limit: Option<u64>,
    needs_stream: bool,
}

impl Options {
    /// Consumes options, and returns the arguments from the first that is none.
    fn parse(mut args: &[Bytes], is_add: bool) -> Result<(Self, &[Bytes]), Error> {
        let mut options = Self::default();
        loop {
            args = match args {
                [name, rest @ ..]
                    if !rest.is_empty() && (is(name, "maxlen") || is(name, "minid")) =>
                {
                    if options.threshold.is_some() {
                        return Err(Error::fixed(
                            "ERR syntax error, MAXLEN and MINID options at the same time are not compatible",
                        ));
                    }
                    let has_mode = rest.len() > 1 && matches!(&rest[0][..], b"~" | b"=");
                    options.is_approximate = has_mode && rest[0] == "~";
                    let given = &rest[usize::from(has_mode)];
                    options.threshold = Some(if is(name, "minid") {
                        Threshold::Id(Id::parse(given, 0)?)
                    } else {
                        Threshold::Length(not_negative(given, "MAXLEN")?)
                    });
                    &rest[usize::from(has_mode) + 1..]
                }
                [name, given, rest @ ..] if is(name, "limit") => {
                    options.limit = Some(not_negative(given, "LIMIT")?);
                    rest
                }
                [name, rest @ ..] if is_add && is(name, "nomkstream") => {
                    options.needs_stream = true;
                    rest
                }
                _ => return Ok((options, args)),
            };
        }
    }

    fn check(&self, is_add: bool) -> Result<(), Error> {
        Err(Error::fixed(match (self.threshold, self.limit) {
            (None, Some(1..)) => {
                "ERR syntax error, LIMIT cannot be used without specifying a trimming strategy"
            }
            (None, _) if !is_add => {
                "ERR syntax error, XTRIM must be called with a trimming strategy"
            }
            (_, Some(_)) if !self.is_approximate => {
                "ERR syntax error, LIMIT cannot be used without the special ~ option"
            }
            _ => return Ok(()),
        }))
    }

    /// Returns the number of entries removed.
    fn trim(&self, stream: &mut Open<'_, '_>) -> u64 {
        let len = stream.len();
        let mut count = match self.threshold {
            None => 0,
            Some(Threshold::Length(kept)) => len.saturating_sub(kept),
            Some(Threshold::Id(id)) => stream.rank(&id.key()),
        };
        if self.is_approximate {
            let limit = self.limit.unwrap_or(TRIM_STEP * 100);
            count = if limit == 0 { count } else { count.min(limit) };
            count -= if count < len { count % TRIM_STEP } else { 0 };
        }
        if count > 0 && count == stream.tree_len() {
            stream.clear();
        } else if count > 0 {
            stream.keep(count..stream.tree_len());
        }
        count
    }
}

fn not_negative(text: &[u8], option: &str) -> Result<u64, Error> {
    let negative = |_| Error::invalid(format!("The {option} argument must be >= 0."));
    u64::try_from(integer(text)?).map_err(negative)
}

fn add(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (options, rest) = Options::parse(&args[1..], true)?;
    // The ID, and whether its sequence number is automatic.
    let given = match rest.first().map(|id| (id, id.strip_suffix(b"-*"))) {
        None => None,
        Some((id, _)) if id == "*" => None,
        Some((_, Some(ms))) => Some((Id::from((args::parse(ms).ok_or(INVALID_ID)?, 0)), true)),
        Some((id, None)) => Some((Id::parse(id, 0)?, false)),
    };
    options.check(true)?;
    if rest.len() < 3 || rest.len() % 2 == 0 {
        return Err(Error::arity("xadd"));
    }
    if given == Some((Id(0), false)) {
        return Err(Error::fixed(
            "ERR The ID specified in XADD must be greater than 0-0",
        ));
    }
    let now = Id::from((db.now_ms(), 0));
    let mut stream = db.open(&args[0], Stream)?;
    if options.needs_stream && !stream.exists() {
        return Ok(Reply::Null);
    }
    let next = stream
        .last_id()
        .0
        .checked_add(1)
        .map(Id)
        .ok_or(Error::fixed(
            "ERR The stream has exhausted the last possible ID, unable to add more items",
        ))?;
    let id = match given {
        None => now.max(next),
        Some((id, true)) if id.parts().0 == next.parts().0 => next,
        Some((id, _)) => id,
    };
    stream.append(id, &rest[1..])?;
    options.trim(&mut stream);
    Ok(id.reply())
}

fn trim(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (options, []) = Options::parse(&args[1..], false)? else {
        return Err(Error::SYNTAX);
    };
    options.check(false)?;
    Ok(Reply::count(options.trim(&mut db.open(&args[0], Stream)?)))
}

fn delete(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (mut stream, mut count) = (db.open(&args[0], Stream)?, 0);
    let ids = args[1..].iter().filter(|_| stream.exists());
    for id in ids
        .map(|it| Id::parse(it, 0))
        .collect::<Result<Vec<_>, _>>()?
    {
        if let Some(entry) = stream.entry(id) {
            let mut counters = stream.counters();
            counters.deleted = counters.deleted.max(id.parts());
            stream.set_counters(counters);
            stream.remove(&entry);
            count += 1;
        }
    }
    Ok(Reply::Integer(count))
}

fn set_id(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (id, mut added, mut deleted) = (Id::parse(&args[1], 0)?, None, Id(0));
    for option in args[2..].chunks(2) {
        match option {
            [name, given] if is(name, "entriesadded") => {
                let negative = |_| Error::fixed("ERR entries_added must be positive");
                added = Some(u64::try_from(integer(given)?).map_err(negative)?);
            }
            [name, given] if is(name, "maxdeletedid") => deleted = Id::parse(given, 0)?,
            _ => return Err(Error::SYNTAX),
        }
        if id < deleted {
            return Err(Error::fixed(
                "ERR The ID specified in XSETID is smaller than the provided max_deleted_entry_id",
            ));
        }
    }
    let mut stream = db.open(&args[0], Stream)?;
    let mut counters = stream.counters();
    Err(Error::fixed(if !stream.exists() {
        return Err(Error::NO_KEY);
    } else if id.parts() < counters.deleted {
        "ERR The ID specified in XSETID is smaller than current max_deleted_entry_id"
    } else if stream.rank_after(id) < stream.len() {
        "ERR The ID specified in XSETID is smaller than the target stream top item"
    } else if added.is_some_and(|added| added < stream.len()) {
        "ERR The entries_added specified in XSETID is smaller than the target stream length"
    } else {
        (counters.ends, counters.added) = (id.parts(), added.unwrap_or(counters.added));
        if deleted != Id(0) {
            counters.deleted = deleted.parts();
        }
        stream.set_counters(counters);
        return Ok(Reply::OK);
    }))
}

fn range(db: &mut Db<'_>, args: &[Bytes], is_reverse: bool) -> Outcome {
    let first = Id::parse_bound(&args[if is_reverse { 2 } else { 1 }], false)?;
    let last = Id::parse_bound(&args[if is_reverse { 1 } else { 2 }], true)?;
    let mut count = u64::MAX;
    for option in args[3..].chunks(2) {
        match option {
            [name, given] if is(name, "count") => count = integer(given)?.max(0) as u64,
            _ => return Err(Error::SYNTAX),
        }
    }
    let mut stream = db.open(&args[0], Stream)?;
    if count == 0 && stream.exists() {
        return Ok(Reply::NullArray);
    }
    let (start, end) = (stream.rank(&first.key()), stream.rank_after(last));
    let count = count.min(end.saturating_sub(start));
    let start = if is_reverse { end - count } else { start };
    let mut entries = stream.entry_replies(start..start + count);
    if is_reverse {
        entries.reverse();
    }
    Ok(Reply::Array(entries))
}

/// Returns the subcommand in the first argument. `known` has their names, each with its [arity](Command::arity).
fn subcommand(
    command: &str,
    known: &[(&'static str, i8)],
    args: &[Bytes],
) -> Result<&'static str, Error> {
    match known.iter().find(|it| is(&args[0], it.0)) {
        Some(&(name, arity)) if Command::accepts(arity, args.len()) => Ok(name),
        Some((name, _)) => Err(Error::arity(&format!("{command}|{name}"))),
        None => {
            let names: Vec<_> = known.iter().map(|it| it.0).collect();
            let names = format!("{command} {}", names.join(", "));
            Err(Error::subcommand(&args[0], &names.to_uppercase()))
        }
    }
}

/// Redis refers to its `HELP` subcommand here, which torc does not have.
fn subcommand_syntax(options: &str, args: &[Bytes]) -> Error {
    let name = quoted(&args[0]);
    Error::invalid(format!(
        "unknown subcommand or wrong number of arguments for '{name}'. Its options are {options}."
    ))
}

fn no_group(key: &[u8], group: &[u8]) -> Error {
    let (key, group) = (quoted(key), quoted(group));
    Error::verbatim(format!(
        "NOGROUP No such consumer group '{group}' for key name '{key}'"
    ))
}

fn no_key_or_group(key: &[u8], group: &[u8], suffix: &str) -> Error {
    let (key, group) = (quoted(key), quoted(group));
    Error::verbatim(format!(
        "NOGROUP No such key '{key}' or consumer group '{group}'{suffix}"
    ))
}
