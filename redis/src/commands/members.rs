//! The entries that hashes, sets and sorted sets find by name, and their scans and random samples.
//!
//! An entry's key is a zero byte, a hash of the name, and the name. So the keys in inner nodes are short, and a number can
//! be a cursor. In a hash or a set, its value begins with the position at which it was added.

use std::collections::BTreeSet;
use std::ops::Range;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::{Outcome, zset};
use crate::args::{self, format_double, integer, is};
use crate::collection::Kind;
use crate::db::Open;
use crate::tree::{Entry, put_number, take_number};
use crate::{Db, Error, Protocol, Reply};

/// The length of a key before its name.
const PREFIX_BYTES: usize = 7;
/// Up to this many members are returned in the order of a small collection in Redis, and in one page of a scan.
const SMALL_MEMBERS: u64 = 128;
/// Likewise for a set of integers.
const SMALL_INTEGERS: usize = 512;
/// Ten times Redis's, because each page costs a quorum read.
const SCAN_COUNT: u64 = 100;

/// A field with its value, or a member with its encoded score or with nothing.
pub(crate) type Member = (Bytes, Bytes);

pub(crate) fn key_of(name: &[u8]) -> Bytes {
    let hash = (xxh3_64(name) >> 16).to_be_bytes();
    [&hash[8 - PREFIX_BYTES..], name].concat().into()
}

fn cursor_of(key: &[u8]) -> u64 {
    let prefix = key.iter().take(PREFIX_BYTES);
    prefix.fold(0, |cursor, byte| cursor << 8 | u64::from(*byte))
}

/// Returns the position at which an entry was added, and its member.
pub(crate) fn decode(kind: Kind, (key, mut value): Entry) -> (u64, Member) {
    let position = (kind != Kind::Zset).then(|| take_number(&mut value));
    let name = key.slice(PREFIX_BYTES.min(key.len())..);
    (position.flatten().unwrap_or(0), (name, value))
}

impl Open<'_, '_> {
    pub(crate) fn member(&mut self, name: &[u8]) -> Option<Bytes> {
        let key = key_of(name);
        let value = self.get(&key)?;
        Some(decode(self.kind(), (key, value)).1.1)
    }

    /// Sets a member of a hash or a set, and returns whether it is new.
    pub(crate) fn set_member(&mut self, name: &[u8], value: &[u8]) -> bool {
        let (key, mut counters) = (key_of(name), self.counters());
        let old = self.get(&key);
        let position = old.clone().and_then(|mut old| take_number(&mut old));
        let mut new = Vec::with_capacity(value.len() + 4);
        put_number(&mut new, position.unwrap_or(counters.added));
        new.extend_from_slice(value);
        // As in Redis, setting a field to its value is a change for `WATCH`.
        if old.is_none() || self.kind() == Kind::Hash {
            counters.added += u64::from(old.is_none());
            self.set_counters(counters);
            self.change(key, old.as_ref(), Some(new.into()));
        }
        old.is_none()
    }

    /// Removes a member, and returns whether it existed.
    pub(crate) fn remove_member(&mut self, name: &[u8]) -> bool {
        let key = key_of(name);
        let Some(value) = self.get(&key) else {
            return false;
        };
        if self.kind() == Kind::Zset {
            self.remove(&zset::index_entry(&value, name));
        }
        self.remove(&(key, value));
        true
    }

    pub(crate) fn members_at(&mut self, ranks: Range<u64>) -> Vec<Member> {
        let (kind, entries) = (self.kind(), self.range(ranks).into_iter());
        entries.map(|entry| decode(kind, entry).1).collect()
    }

    /// Returns all members. Redis promises no order, but programs have come to rely on that of small collections.
    pub(crate) fn members(&mut self) -> Vec<Member> {
        let (kind, len) = (self.kind(), self.len());
        let entries = self.range(0..len).into_iter();
        let mut all: Vec<_> = entries.map(|entry| decode(kind, entry)).collect();
        if kind == Kind::Set
            && all.len() <= SMALL_INTEGERS
            && all.iter().all(|(_, (name, _))| integer(name).is_ok())
        {
            all.sort_by_cached_key(|(_, (name, _))| integer(name).ok());
        } else if kind == Kind::Zset && len <= SMALL_MEMBERS {
            all.sort_by(|(_, a), (_, b)| (&a.1, &a.0).cmp(&(&b.1, &b.0)));
        } else if kind != Kind::Zset {
            all.sort_by_key(|(position, _)| *position);
        }
        all.into_iter().map(|(_, member)| member).collect()
    }

    /// Returns up to `count` distinct random members, or exactly `-count` that may repeat.
    pub(super) fn sample(&mut self, count: i64) -> Vec<Member> {
        let (len, wanted) = (self.len(), count.unsigned_abs());
        if count >= 0 && wanted >= len {
            return self.members();
        }
        let bytes = usize::try_from(wanted).unwrap_or(usize::MAX);
        if len == 0 || !self.db.charge(bytes.saturating_mul(size_of::<Member>())) {
            return Vec::new();
        }
        let random = &mut self.db.random;
        let ranks: Vec<u64> = if count < 0 {
            (0..wanted).map(|_| random.between(0, len)).collect()
        } else {
            // Source: Bentley and Floyd, "A Sample of Brilliance" (1987).
            let mut chosen = BTreeSet::new();
            for last in len - wanted..len {
                if !chosen.insert(random.between(0, last + 1)) {
                    chosen.insert(last);
                }
            }
            chosen.into_iter().collect()
        };
        if wanted > len / 64 {
            let all = self.members_at(0..len);
            let members = ranks.iter().filter_map(|rank| all.get(*rank as usize));
            return members.cloned().collect();
        }
        let members = ranks.iter().map(|rank| self.members_at(*rank..rank + 1));
        members.flatten().collect()
    }
}

pub(super) fn len(db: &mut Db<'_>, args: &[Bytes], kind: Kind) -> Outcome {
    Ok(Reply::count(db.open(&args[0], kind)?.len()))
}

pub(super) fn remove(db: &mut Db<'_>, args: &[Bytes], kind: Kind) -> Outcome {
    let mut open = db.open(&args[0], kind)?;
    let removed = args[1..].iter().filter(|name| open.remove_member(name));
    Ok(Reply::count(removed.count()))
}

pub(super) fn contains(db: &mut Db<'_>, args: &[Bytes], kind: Kind) -> Outcome {
    Ok(Reply::count(
        db.open(&args[0], kind)?.member(&args[1]).is_some(),
    ))
}

/// Replies with names and their values: flat in RESP2, and in pairs in RESP3.
pub(super) fn pairs(protocol: Protocol, pairs: impl Iterator<Item = (Bytes, Reply)>) -> Reply {
    let pairs = pairs.map(|(name, value)| [Reply::Bulk(name), value]);
    Reply::Array(match protocol {
        Protocol::Resp2 => pairs.flatten().collect(),
        Protocol::Resp3 => pairs.map(|pair| Reply::Array(pair.into())).collect(),
    })
}

pub(super) fn names(members: Vec<Member>) -> Vec<Reply> {
    let names = members.into_iter().map(|(name, _)| Reply::Bulk(name));
    names.collect()
}

/// `HRANDFIELD`, `SRANDMEMBER` and `ZRANDMEMBER`. `option` asks for values.
pub(super) fn random(db: &mut Db<'_>, args: &[Bytes], kind: Kind, option: Option<&str>) -> Outcome {
    if option.is_none() && args.len() > 2 {
        return Err(Error::SYNTAX);
    }
    let Some(count) = args.get(1) else {
        let mut names = names(db.open(&args[0], kind)?.sample(-1));
        return Ok(names.pop().unwrap_or(Reply::Null));
    };
    let count = args::symmetric(count)?;
    match (&args[2..], option) {
        ([], _) => return Ok(Reply::Array(names(db.open(&args[0], kind)?.sample(count)))),
        ([given], Some(option)) if is(given, option) => {}
        _ => return Err(Error::SYNTAX),
    }
    if count.abs() > i64::MAX / 2 {
        return Err(Error::fixed("ERR value is out of range"));
    }
    let members = db.open(&args[0], kind)?.sample(count).into_iter();
    let with_value = |(name, value): Member| match kind {
        Kind::Zset => (name, Reply::Double(zset::decode_score(&value))),
        _ => (name, Reply::Bulk(value)),
    };
    Ok(pairs(db.context.protocol, members.map(with_value)))
}

/// `HSCAN`, `SSCAN` and `ZSCAN`.
pub(super) fn scan(db: &mut Db<'_>, args: &[Bytes], kind: Kind) -> Outcome {
    let cursor = args::cursor(&args[1])?;
    let mut open = db.open(&args[0], kind)?;
    let (mut glob, mut count, mut has_values) = (None, SCAN_COUNT, kind != Kind::Set);
    let mut options = if open.exists() { &args[2..] } else { &[] };
    loop {
        options = match options {
            [] => break,
            [name, pattern, rest @ ..] if is(name, "match") => {
                glob = Some(args::glob(pattern)?);
                rest
            }
            [name, given, rest @ ..] if is(name, "count") => {
                let given = u64::try_from(integer(given)?).ok();
                count = given.filter(|it| *it > 0).ok_or(Error::SYNTAX)?;
                rest
            }
            [name, rest @ ..] if is(name, "novalues") && kind == Kind::Hash => {
                has_values = false;
                rest
            }
            _ => return Err(Error::SYNTAX),
        };
    }
    let (len, mut members, mut next) = (open.len(), Vec::new(), 0);
    if len <= SMALL_MEMBERS {
        members = open.members();
    } else {
        let start = open.rank(&cursor.min((1 << 48) - 1).to_be_bytes()[8 - PREFIX_BYTES..]);
        let mut last = 0;
        open.search(start..len, false, |_, entry| {
            // Members with the same cursor belong to one page.
            let is_full = members.len() as u64 >= count && cursor_of(&entry.0) != last;
            last = cursor_of(&entry.0);
            if is_full {
                next = last;
            } else {
                members.push(decode(kind, entry).1);
            }
            !is_full
        });
    }
    if let Some(glob) = glob {
        let work: usize = members.iter().map(|it| it.0.len() * glob.steps()).sum();
        let goes_on = open.db.charge(work);
        members.retain(|(name, _)| goes_on && glob.matches(name));
    }
    let items = members.into_iter().flat_map(|(name, value)| {
        let value = has_values.then(|| match kind {
            Kind::Zset => format_double(zset::decode_score(&value)).into(),
            _ => value,
        });
        std::iter::once(name).chain(value).map(Reply::Bulk)
    });
    let (next, items) = (Reply::bulk(next.to_string()), items.collect());
    Ok(Reply::Array(vec![next, Reply::Array(items)]))
}
