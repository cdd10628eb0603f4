//! Commands on lists.
//!
//! An element's key only orders it; the tree's counts give its index. A push takes the next 8-byte number beyond its end,
//! and an insertion a longer fraction between its neighbours.

use bytes::Bytes;
use num_bigint::BigUint;

use super::{Command, Keys, Outcome, TWO_KEYS, members, reads, writes};
use crate::args::{self, at_least, integer, is, positions};
use crate::collection::Kind::List;
use crate::db::Open;
use crate::tree::Entry;
use crate::{Db, Error, Reply};

/// The number between the first keys of the two ends.
const MIDDLE: u64 = 1 << 63;
/// A list is renumbered before a key gets longer than this.
const KEY_BYTES_MAX: usize = 256;

#[rustfmt::skip]
pub(super) static COMMANDS: &[Command] = &[
    writes("lpush", -3, |db, args| push(db, args, End::Left, true)),
    writes("rpush", -3, |db, args| push(db, args, End::Right, true)),
    writes("lpushx", -3, |db, args| push(db, args, End::Left, false)),
    writes("rpushx", -3, |db, args| push(db, args, End::Right, false)),
    writes("lpop", -2, |db, args| pop(db, args, End::Left, "lpop")),
    writes("rpop", -2, |db, args| pop(db, args, End::Right, "rpop")),
    writes("lmpop", -4, |db, args| pop_first(db, &PopFirst::parse(args, End::NAMES)?)).with_keys(Keys::Counted(1)),
    writes("rpoplpush", 3, |db, args| move_element(db, args, End::Right, End::Left)).with_keys(TWO_KEYS),
    writes("lmove", 5, |db, args| move_element(db, args, End::parse(&args[2])?, End::parse(&args[3])?)).with_keys(TWO_KEYS),
    writes("lset", 4, set),
    writes("linsert", 5, insert),
    writes("lrem", 4, remove),
    writes("ltrim", 4, trim),
    reads("llen", 2, |db, args| members::len(db, args, List)),
    reads("lindex", 3, |db, args| Ok(element(&mut db.open(&args[0], List)?, &args[1])?.map(|it| it.1).into())),
    reads("lrange", 4, range),
    reads("lpos", -3, find),
];

/// An end of a list. In a sorted set, the left one has the lowest score.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum End {
    Left,
    Right,
}

impl End {
    pub(super) const NAMES: [&str; 2] = ["left", "right"];

    pub(super) fn parse(arg: &[u8]) -> Result<Self, Error> {
        Self::named(arg, Self::NAMES)
    }

    fn named(arg: &[u8], names: [&str; 2]) -> Result<Self, Error> {
        let mut ends = names.into_iter().zip([Self::Left, Self::Right]);
        let found = ends.find(|(name, _)| is(arg, name));
        found.map(|(_, end)| end).ok_or(Error::SYNTAX)
    }

    /// Returns the positions of up to `count` elements at this end.
    pub(super) fn positions(self, count: u64, len: u64) -> std::ops::Range<u64> {
        match self {
            Self::Left => 0..count.min(len),
            Self::Right => len.saturating_sub(count)..len,
        }
    }
}

/// The arguments of `LMPOP` and `ZMPOP`.
pub(super) struct PopFirst<'a> {
    pub(super) keys: &'a [Bytes],
    pub(super) end: End,
    pub(super) count: u64,
}

impl<'a> PopFirst<'a> {
    pub(super) fn parse(args: &'a [Bytes], ends: [&str; 2]) -> Result<Self, Error> {
        let count = at_least(1, &args[0], "ERR numkeys should be greater than 0")?;
        let Some((keys, [end, options @ ..])) = args[1..].split_at_checked(count as usize) else {
            return Err(Error::SYNTAX);
        };
        let end = End::named(end, ends)?;
        let count = match options {
            [] => 1,
            [name, count, rest @ ..] if is(name, "count") => {
                let count = at_least(1, count, "ERR count should be greater than 0")?;
                rest.is_empty().then_some(count).ok_or(Error::SYNTAX)?
            }
            _ => return Err(Error::SYNTAX),
        };
        Ok(Self { keys, end, count })
    }
}

impl Open<'_, '_> {
    pub(crate) fn push(&mut self, end: End, element: Bytes) {
        let mut counters = self.counters();
        let number = match end {
            End::Left => {
                counters.ends.0 += 1;
                MIDDLE - counters.ends.0
            }
            End::Right => {
                counters.ends.1 += 1;
                MIDDLE + counters.ends.1
            }
        };
        self.set_counters(counters);
        self.insert(Bytes::copy_from_slice(&number.to_be_bytes()), element);
    }

    /// Inserts an element, and leaves room for more on the side of the `pivot`.
    pub(crate) fn insert_at(&mut self, index: u64, element: Bytes, pivot: End) {
        let len = self.len();
        if index == 0 || index == len {
            self.push(if index == 0 { End::Left } else { End::Right }, element);
        } else if let [(low, _), (high, _)] = &self.range(index - 1..index + 1)[..] {
            if let Some(key) = between(low, high, pivot) {
                return self.insert(key, element);
            }
            let all = self.range(0..len).into_iter();
            let mut elements: Vec<_> = all.map(|(_, element)| element).collect();
            elements.insert((index as usize).min(elements.len()), element);
            self.clear();
            for element in elements {
                self.push(End::Right, element);
            }
        }
    }

    /// Removes up to `count` elements, and returns them in the order of removal.
    pub(crate) fn pop(&mut self, end: End, count: u64) -> Vec<Bytes> {
        let mut entries = self.range(end.positions(count, self.len()));
        if end == End::Right {
            entries.reverse();
        }
        for entry in &entries {
            self.remove(entry);
        }
        entries.into_iter().map(|(_, element)| element).collect()
    }
}

fn push(db: &mut Db<'_>, args: &[Bytes], end: End, creates: bool) -> Outcome {
    let mut list = db.open(&args[0], List)?;
    if creates || list.exists() {
        for element in &args[1..] {
            list.push(end, element.clone());
        }
    }
    Ok(Reply::count(list.len()))
}

fn pop(db: &mut Db<'_>, args: &[Bytes], end: End, command: &str) -> Outcome {
    let count = match &args[1..] {
        [] => None,
        [count] => Some(args::count(count)?),
        _ => return Err(Error::arity(command)),
    };
    let mut list = db.open(&args[0], List)?;
    Ok(match count {
        None => list.pop(end, 1).pop().into(),
        Some(_) if !list.exists() => Reply::NullArray,
        Some(count) => Reply::bulks(list.pop(end, count)),
    })
}

pub(super) fn pop_first(db: &mut Db<'_>, pop: &PopFirst<'_>) -> Outcome {
    let Some(key) = pop.keys.iter().find(|key| db.get(key).is_some()) else {
        return Ok(Reply::NullArray);
    };
    let elements = Reply::bulks(db.open(key, List)?.pop(pop.end, pop.count));
    Ok(Reply::Array(vec![Reply::Bulk(key.clone()), elements]))
}

pub(super) fn move_element(db: &mut Db<'_>, args: &[Bytes], from: End, to: End) -> Outcome {
    let (source, target) = (&args[0], &args[1]);
    if !db.open(source, List)?.exists() {
        return Ok(Reply::Null);
    }
    db.open(target, List)?;
    let mut list = db.open(source, List)?;
    let Some(element) = list.pop(from, 1).pop() else {
        return Ok(Reply::Null);
    };
    // A list that is rotated keeps its expiry, even if it has one element.
    if source != target {
        drop(list);
        list = db.open(target, List)?;
    }
    list.push(to, element.clone());
    Ok(Reply::Bulk(element))
}

fn element(list: &mut Open<'_, '_>, index: &[u8]) -> Result<Option<Entry>, Error> {
    if !list.exists() {
        return Ok(None);
    }
    let index = integer(index)?;
    Ok(list.range(positions(index, index, list.len())).pop())
}

fn set(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let mut list = db.open(&args[0], List)?;
    if !list.exists() {
        return Err(Error::NO_KEY);
    }
    let found = element(&mut list, &args[1])?;
    let (key, old) = found.ok_or(Error::fixed("ERR index out of range"))?;
    list.change(key, Some(&old), Some(args[2].clone()));
    Ok(Reply::OK)
}

fn range(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (first, last) = (integer(&args[1])?, integer(&args[2])?);
    let mut list = db.open(&args[0], List)?;
    let entries = list.range(positions(first, last, list.len())).into_iter();
    Ok(Reply::bulks(entries.map(|(_, element)| element)))
}

fn trim(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (first, last) = (integer(&args[1])?, integer(&args[2])?);
    let mut list = db.open(&args[0], List)?;
    let kept = positions(first, last, list.len());
    if kept.is_empty() && list.exists() {
        list.clear();
    } else {
        list.keep(kept);
    }
    Ok(Reply::OK)
}

/// Searches the `limit` elements at one end, and returns up to `count` that are equal, with their indexes.
fn matches(
    list: &mut Open<'_, '_>,
    wanted: &Bytes,
    (end, limit): (End, u64),
    count: u64,
) -> Vec<(u64, Entry)> {
    let (ranks, mut found) = (end.positions(limit, list.len()), Vec::new());
    list.search(ranks, end == End::Right, |index, entry| {
        found.extend((entry.1 == wanted).then_some((index, entry)));
        (found.len() as u64) < count
    });
    found
}

fn start_of(signed: i64) -> End {
    if signed < 0 { End::Right } else { End::Left }
}

fn zero_is_all(count: u64) -> u64 {
    if count == 0 { u64::MAX } else { count }
}

fn remove(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let count = integer(&args[1])?;
    let mut list = db.open(&args[0], List)?;
    let (start, count) = (start_of(count), zero_is_all(count.unsigned_abs()));
    let found = matches(&mut list, &args[2], (start, u64::MAX), count);
    for (_, entry) in &found {
        list.remove(entry);
    }
    Ok(Reply::count(found.len()))
}

fn find(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (mut rank, mut count, mut limit) = (1, None, 0);
    for option in args[2..].chunks(2) {
        match option {
            [name, given] if is(name, "rank") => rank = args::symmetric(given)?,
            [name, given] if is(name, "count") => {
                count = Some(at_least(0, given, "ERR COUNT can't be negative")?);
            }
            [name, given] if is(name, "maxlen") => {
                limit = at_least(0, given, "ERR MAXLEN can't be negative")?;
            }
            _ => return Err(Error::SYNTAX),
        }
        if rank == 0 {
            return Err(Error::fixed(
                "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to start from the end of the list",
            ));
        }
    }
    let (mut list, skipped) = (db.open(&args[0], List)?, rank.unsigned_abs() - 1);
    let total = skipped.saturating_add(count.map_or(1, zero_is_all));
    let found = matches(
        &mut list,
        &args[1],
        (start_of(rank), zero_is_all(limit)),
        total,
    );
    let found = found.into_iter().skip(skipped as usize);
    let mut indexes = found.map(|(index, _)| Reply::count(index));
    Ok(match count {
        Some(_) => Reply::Array(indexes.collect()),
        None => indexes.next().unwrap_or(Reply::Null),
    })
}

/// Returns a key between two others. It leaves most of the gap on the side of the pivot, where further insertions will go.
fn between(low: &[u8], high: &[u8], pivot: End) -> Option<Bytes> {
    let shortest = low.len().max(high.len());
    (shortest..=KEY_BYTES_MAX).step_by(8).find_map(|len| {
        let number = |key: &[u8]| BigUint::from_bytes_be(key) << (8 * (len - key.len()));
        let (low, high) = (number(low), number(high));
        let step = (high > &low + 1_u8).then(|| ((&high - &low) / 2_u8).min(u32::MAX.into()))?;
        let digits = if pivot == End::Left {
            high - step
        } else {
            low + step
        }
        .to_bytes_be();
        Some([vec![0; len - digits.len()], digits].concat().into())
    })
}

fn insert(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (pivot, element) = (End::named(&args[1], ["after", "before"])?, args[3].clone());
    let mut list = db.open(&args[0], List)?;
    let Some((index, _)) = matches(&mut list, &args[2], (End::Left, u64::MAX), 1).pop() else {
        return Ok(Reply::Integer(-i64::from(list.exists())));
    };
    let len = list.len();
    list.insert_at(index + u64::from(pivot == End::Left), element, pivot);
    Ok(Reply::count(len + 1))
}
