//! Commands on sorted sets.
//!
//! Each member has two entries: one by [name](super::members), whose value is its score, and one in the *index*, whose key
//! is the byte 1, the score and the name. So the index is the upper half of the tree.

mod combine;
mod range;

use std::ops::Range;

use bytes::Bytes;

use self::combine::Operation;
use self::range::By;
use super::list::{End, PopFirst};
use super::{Command, Keys, Outcome, TWO_KEYS, members, reads, writes};
use crate::args::{self, double, is};
use crate::collection::Kind::Zset;
use crate::db::Open;
use crate::tree::Entry;
use crate::{Db, Error, Reply};

pub(super) const ENDS: [&str; 2] = ["min", "max"];
const SIGN: u64 = 1 << 63;

#[rustfmt::skip]
pub(super) static COMMANDS: &[Command] = &[
    writes("zadd", -4, |db, args| add(db, args, Flags::default())),
    writes("zincrby", 4, |db, args| add(db, args, Flags { increments: true, ..Flags::default() })),
    writes("zrem", -3, |db, args| members::remove(db, args, Zset)),
    writes("zpopmin", -2, |db, args| pop(db, args, End::Left)),
    writes("zpopmax", -2, |db, args| pop(db, args, End::Right)),
    writes("zmpop", -4, |db, args| pop_first(db, &PopFirst::parse(args, ENDS)?)).with_keys(Keys::Counted(1)),
    reads("zcard", 2, |db, args| members::len(db, args, Zset)),
    reads("zscore", 3, |db, args| Ok(score_reply(&mut db.open(&args[0], Zset)?, &args[1]))),
    reads("zmscore", -3, scores),
    reads("zrank", -3, |db, args| rank(db, args, false, "zrank")),
    reads("zrevrank", -3, |db, args| rank(db, args, true, "zrevrank")),
    reads("zrandmember", -2, |db, args| members::random(db, args, Zset, Some("withscores"))),
    reads("zscan", -3, |db, args| members::scan(db, args, Zset)),

    reads("zrange", -4, |db, args| range::read(db, args, None)),
    reads("zrevrange", -4, |db, args| range::read(db, args, Some((By::Rank, true)))),
    reads("zrangebyscore", -4, |db, args| range::read(db, args, Some((By::Score, false)))),
    reads("zrevrangebyscore", -4, |db, args| range::read(db, args, Some((By::Score, true)))),
    reads("zrangebylex", -4, |db, args| range::read(db, args, Some((By::Name, false)))),
    reads("zrevrangebylex", -4, |db, args| range::read(db, args, Some((By::Name, true)))),
    writes("zrangestore", -5, range::store).with_keys(TWO_KEYS),
    reads("zcount", 4, |db, args| range::count(db, args, By::Score)),
    reads("zlexcount", 4, |db, args| range::count(db, args, By::Name)),
    writes("zremrangebyrank", 4, |db, args| range::remove(db, args, By::Rank)),
    writes("zremrangebyscore", 4, |db, args| range::remove(db, args, By::Score)),
    writes("zremrangebylex", 4, |db, args| range::remove(db, args, By::Name)),

    reads("zunion", -3, |db, args| combine::read(db, args, Operation::Union, "zunion")).with_keys(Keys::Counted(1)),
    reads("zinter", -3, |db, args| combine::read(db, args, Operation::Intersection, "zinter")).with_keys(Keys::Counted(1)),
    reads("zdiff", -3, |db, args| combine::read(db, args, Operation::Difference, "zdiff")).with_keys(Keys::Counted(1)),
    writes("zunionstore", -4, |db, args| combine::store(db, args, Operation::Union, "zunionstore")).with_keys(Keys::TargetAndCounted),
    writes("zinterstore", -4, |db, args| combine::store(db, args, Operation::Intersection, "zinterstore")).with_keys(Keys::TargetAndCounted),
    writes("zdiffstore", -4, |db, args| combine::store(db, args, Operation::Difference, "zdiffstore")).with_keys(Keys::TargetAndCounted),
    reads("zintercard", -3, combine::count).with_keys(Keys::Counted(1)),
];

/// A member and its score.
pub(crate) type Scored = (Bytes, f64);

/// Maps scores to numbers in the same order. Both zeros get the same.
fn ordinal(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

pub(crate) fn decode_score(encoded: &[u8]) -> f64 {
    let ordinal = u64::from_be_bytes(encoded.first_chunk().copied().unwrap_or_default());
    f64::from_bits(if ordinal & SIGN == 0 {
        !ordinal
    } else {
        ordinal ^ SIGN
    })
}

pub(super) fn index_entry(encoded_score: &[u8], name: &[u8]) -> Entry {
    ([&[1], encoded_score, name].concat().into(), Bytes::new())
}

pub(crate) fn decode_index(key: &Bytes) -> Scored {
    let score = decode_score(key.get(1..).unwrap_or_default());
    (key.slice(key.len().min(9)..), score)
}

impl Open<'_, '_> {
    fn score(&mut self, name: &[u8]) -> Option<f64> {
        self.member(name).map(|score| decode_score(&score))
    }

    pub(crate) fn set_score(&mut self, name: &[u8], score: f64) {
        let (key, new) = (members::key_of(name), ordinal(score).to_be_bytes());
        let old = self.get(&key);
        if let Some(old) = &old {
            self.remove(&index_entry(old, name));
        }
        self.change(key, old.as_ref(), Some(Bytes::copy_from_slice(&new)));
        self.insert(index_entry(&new, name).0, Bytes::new());
    }

    /// Returns the number of members below this place in the index.
    fn index_rank(&mut self, ordinal: u64, name: &[u8]) -> u64 {
        let key = index_entry(&ordinal.to_be_bytes(), name).0;
        self.rank(&key).saturating_sub(self.len())
    }

    /// Returns the members with these ranks, in order of their scores.
    pub(super) fn scored(&mut self, ranks: Range<u64>) -> Vec<Scored> {
        let len = self.len();
        let entries = self.range(len + ranks.start..len + ranks.end);
        entries.iter().map(|(key, _)| decode_index(key)).collect()
    }

    /// Removes members that were just read.
    fn remove_scored(&mut self, members: &[Scored]) {
        for (name, score) in members {
            let score = Bytes::copy_from_slice(&ordinal(*score).to_be_bytes());
            self.remove(&index_entry(&score, name));
            self.remove(&(members::key_of(name), score));
        }
    }

    /// Removes up to `count` members, and returns them in the order of removal.
    pub(super) fn pop_scored(&mut self, end: End, count: u64) -> Vec<Scored> {
        let mut members = self.scored(end.positions(count, self.len()));
        if end == End::Right {
            members.reverse();
        }
        self.remove_scored(&members);
        members
    }
}

fn reply(db: &Db<'_>, members: Vec<Scored>, has_scores: bool) -> Reply {
    let members = members.into_iter();
    if has_scores {
        let pairs = members.map(|(name, score)| (name, Reply::Double(score)));
        members::pairs(db.context.protocol, pairs)
    } else {
        Reply::bulks(members.map(|(name, _)| name))
    }
}

fn replace(db: &mut Db<'_>, key: &Bytes, members: &[Scored]) -> Outcome {
    let mut target = db.replace(key, Zset)?;
    for (name, score) in members {
        target.set_score(name, *score);
    }
    Ok(Reply::count(members.len()))
}

/// The options of `ZADD`.
#[derive(Clone, Copy, Default)]
struct Flags {
    only_new: bool,
    only_existing: bool,
    only_higher: bool,
    only_lower: bool,
    counts_changes: bool,
    increments: bool,
}

/// Consumes the options of `ZADD`, and returns its scores and members.
fn parse_add<'a>(mut args: &'a [Bytes], flags: &mut Flags) -> Result<Vec<(f64, &'a Bytes)>, Error> {
    while let [option, rest @ ..] = args {
        *match &option[..option.len().min(5)].to_ascii_lowercase()[..] {
            b"nx" => &mut flags.only_new,
            b"xx" => &mut flags.only_existing,
            b"gt" => &mut flags.only_higher,
            b"lt" => &mut flags.only_lower,
            b"ch" => &mut flags.counts_changes,
            b"incr" => &mut flags.increments,
            _ => break,
        } = true;
        args = rest;
    }
    let (pairs @ [_, ..], []) = args.as_chunks::<2>() else {
        return Err(Error::SYNTAX);
    };
    let exclusive = [flags.only_new, flags.only_higher, flags.only_lower];
    Err(Error::fixed(if flags.only_new && flags.only_existing {
        "ERR XX and NX options at the same time are not compatible"
    } else if exclusive.into_iter().filter(|it| *it).count() > 1 {
        "ERR GT, LT, and/or NX options at the same time are not compatible"
    } else if flags.increments && pairs.len() > 1 {
        "ERR INCR option supports a single increment-element pair"
    } else {
        let pairs = pairs.iter().map(|[score, name]| Ok((double(score)?, name)));
        return pairs.collect();
    }))
}

fn add(db: &mut Db<'_>, args: &[Bytes], mut flags: Flags) -> Outcome {
    let pairs = parse_add(&args[1..], &mut flags)?;
    let (mut zset, mut count, mut last) = (db.open(&args[0], Zset)?, 0, Reply::Null);
    for (mut score, name) in pairs {
        let old = zset.score(name);
        match old {
            None if flags.only_existing => continue,
            Some(_) if flags.only_new => continue,
            Some(old) if flags.increments => score += old,
            _ => {}
        }
        if score.is_nan() {
            return Err(Error::fixed("ERR resulting score is not a number (NaN)"));
        }
        let is_refused =
            |old| flags.only_higher && score <= old || flags.only_lower && score >= old;
        if old.is_some_and(is_refused) {
            continue;
        }
        last = Reply::Double(score);
        if old.map(ordinal) != Some(ordinal(score)) {
            zset.set_score(name, score);
            count += i64::from(old.is_none() || flags.counts_changes);
        }
    }
    Ok(if flags.increments {
        last
    } else {
        Reply::Integer(count)
    })
}

fn score_reply(zset: &mut Open<'_, '_>, name: &[u8]) -> Reply {
    zset.score(name).map_or(Reply::Null, Reply::Double)
}

fn scores(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let mut zset = db.open(&args[0], Zset)?;
    let scores = args[1..].iter().map(|name| score_reply(&mut zset, name));
    Ok(Reply::Array(scores.collect()))
}

fn rank(db: &mut Db<'_>, args: &[Bytes], is_reverse: bool, command: &str) -> Outcome {
    let has_score = match &args[2..] {
        [] => false,
        [option] if is(option, "withscore") => true,
        [_] => return Err(Error::SYNTAX),
        _ => return Err(Error::arity(command)),
    };
    let mut zset = db.open(&args[0], Zset)?;
    let Some(score) = zset.score(&args[1]) else {
        return Ok(if has_score {
            Reply::NullArray
        } else {
            Reply::Null
        });
    };
    let rank = zset.index_rank(ordinal(score), &args[1]);
    let rank = Reply::count(if is_reverse {
        zset.len().saturating_sub(rank + 1)
    } else {
        rank
    });
    Ok(if has_score {
        Reply::Array(vec![rank, Reply::Double(score)])
    } else {
        rank
    })
}

pub(super) fn flat((name, score): Scored) -> [Reply; 2] {
    [Reply::Bulk(name), Reply::Double(score)]
}

fn pop(db: &mut Db<'_>, args: &[Bytes], end: End) -> Outcome {
    let count = match &args[1..] {
        [] => None,
        [count] => Some(args::count(count)?),
        _ => return Err(Error::SYNTAX),
    };
    let popped = db.open(&args[0], Zset)?.pop_scored(end, count.unwrap_or(1));
    Ok(match count {
        None => Reply::Array(popped.into_iter().flat_map(flat).collect()),
        Some(_) => reply(db, popped, true),
    })
}

pub(super) fn pop_first(db: &mut Db<'_>, pop: &PopFirst<'_>) -> Outcome {
    let Some(key) = pop.keys.iter().find(|key| db.get(key).is_some()) else {
        return Ok(Reply::NullArray);
    };
    let popped = db.open(key, Zset)?.pop_scored(pop.end, pop.count);
    let pairs = popped.into_iter().map(|it| Reply::Array(flat(it).into()));
    let pairs = Reply::Array(pairs.collect());
    Ok(Reply::Array(vec![Reply::Bulk(key.clone()), pairs]))
}
