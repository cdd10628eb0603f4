//! Commands on sets.

use std::collections::HashSet;

use bytes::Bytes;

use super::members::{self, names};
use super::{ALL_KEYS, Command, Keys, Outcome, TWO_KEYS, reads, writes};
use crate::args::{self, at_least, is};
use crate::collection::Kind::Set;
use crate::{Db, Error, Reply};

#[rustfmt::skip]
pub(super) static COMMANDS: &[Command] = &[
    writes("sadd", -3, add),
    writes("srem", -3, |db, args| members::remove(db, args, Set)),
    writes("spop", -2, pop),
    writes("smove", 4, move_member).with_keys(TWO_KEYS),
    reads("scard", 2, |db, args| members::len(db, args, Set)),
    reads("sismember", 3, |db, args| members::contains(db, args, Set)),
    reads("smismember", -3, contains_many),
    reads("smembers", 2, |db, args| Ok(Reply::Set(names(db.open(&args[0], Set)?.members())))),
    reads("srandmember", -2, |db, args| members::random(db, args, Set, None)),
    reads("sscan", -3, |db, args| members::scan(db, args, Set)),
    reads("sinter", -2, |db, args| intersection(db, args).map(reply)).with_keys(ALL_KEYS),
    reads("sunion", -2, |db, args| union(db, args).map(reply)).with_keys(ALL_KEYS),
    reads("sdiff", -2, |db, args| difference(db, args).map(reply)).with_keys(ALL_KEYS),
    writes("sinterstore", -3, |db, args| store(db, args, intersection)).with_keys(ALL_KEYS),
    writes("sunionstore", -3, |db, args| store(db, args, union)).with_keys(ALL_KEYS),
    writes("sdiffstore", -3, |db, args| store(db, args, difference)).with_keys(ALL_KEYS),
    reads("sintercard", -3, count_intersection).with_keys(Keys::Counted(1)),
];

type Combined = Result<Vec<Bytes>, Error>;

fn add(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let mut set = db.open(&args[0], Set)?;
    let new = args[1..].iter().filter(|name| set.set_member(name, b""));
    Ok(Reply::count(new.count()))
}

fn contains_many(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let mut set = db.open(&args[0], Set)?;
    let flags = args[1..].iter().map(|name| set.member(name).is_some());
    Ok(Reply::Array(flags.map(Reply::count).collect()))
}

fn pop(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let count = match &args[1..] {
        [] => None,
        [count] => Some(args::count(count)?),
        _ => return Err(Error::SYNTAX),
    };
    let mut set = db.open(&args[0], Set)?;
    let popped = set.sample(count.unwrap_or(1).cast_signed());
    if count.unwrap_or(1) < set.len() {
        for (name, _) in &popped {
            set.remove_member(name);
        }
    } else if set.exists() {
        set.clear();
    }
    let mut popped = names(popped);
    Ok(match count {
        Some(_) => Reply::Set(popped),
        None => popped.pop().unwrap_or(Reply::Null),
    })
}

fn move_member(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (from, to, name) = (&args[0], &args[1], &args[2]);
    if db.get(from).is_none() {
        return Ok(Reply::Integer(0));
    }
    db.open(to, Set)?;
    let is_member = db.open(from, Set)?.member(name).is_some();
    if is_member && from != to {
        db.open(from, Set)?.remove_member(name);
        db.open(to, Set)?.set_member(name, b"");
    }
    Ok(Reply::count(is_member))
}

fn all(db: &mut Db<'_>, key: &Bytes) -> Combined {
    let members = db.open(key, Set)?.members().into_iter();
    Ok(members.map(|(name, _)| name).collect())
}

/// Returns the members of `first` that are in all of `others`, or in none.
fn filter(db: &mut Db<'_>, first: &Bytes, others: &[Bytes], is_wanted: bool) -> Combined {
    let mut members = all(db, first)?;
    for key in others {
        let mut other = db.open(key, Set)?;
        members.retain(|name| other.member(name).is_some() == is_wanted);
    }
    Ok(members)
}

fn intersection(db: &mut Db<'_>, keys: &[Bytes]) -> Combined {
    let mut by_size = Vec::new();
    for key in keys {
        by_size.push((db.open(key, Set)?.len(), key.clone()));
    }
    by_size.sort_by_key(|(len, _)| *len);
    let keys: Vec<_> = by_size.into_iter().map(|(_, key)| key).collect();
    filter(db, &keys[0], &keys[1..], true)
}

fn difference(db: &mut Db<'_>, keys: &[Bytes]) -> Combined {
    filter(db, &keys[0], &keys[1..], false)
}

fn union(db: &mut Db<'_>, keys: &[Bytes]) -> Combined {
    let (mut members, mut seen) = (Vec::new(), HashSet::new());
    for key in keys {
        let new = all(db, key)?.into_iter();
        members.extend(new.filter(|name| seen.insert(name.clone())));
    }
    Ok(members)
}

fn reply(members: Vec<Bytes>) -> Reply {
    Reply::Set(members.into_iter().map(Reply::Bulk).collect())
}

fn store(
    db: &mut Db<'_>,
    args: &[Bytes],
    combine: fn(&mut Db<'_>, &[Bytes]) -> Combined,
) -> Outcome {
    let members = combine(db, &args[1..])?;
    let mut target = db.replace(&args[0], Set)?;
    for name in &members {
        target.set_member(name, b"");
    }
    Ok(Reply::count(members.len()))
}

/// Parses the options of `SINTERCARD` and `ZINTERCARD`, and returns the highest count to report.
pub(super) fn count_limit(options: &[Bytes]) -> Result<u64, Error> {
    let mut limit = 0;
    for option in options.chunks(2) {
        match option {
            [name, given] if is(name, "limit") => {
                limit = at_least(0, given, "ERR LIMIT can't be negative")?;
            }
            _ => return Err(Error::SYNTAX),
        }
    }
    Ok(if limit == 0 { u64::MAX } else { limit })
}

fn count_intersection(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let count = at_least(1, &args[0], "ERR numkeys should be greater than 0")?;
    let (keys, options) = args[1..]
        .split_at_checked(count as usize)
        .ok_or(Error::fixed(
            "ERR Number of keys can't be greater than number of args",
        ))?;
    let limit = count_limit(options)?;
    Ok(Reply::count(
        limit.min(intersection(db, keys)?.len() as u64),
    ))
}
