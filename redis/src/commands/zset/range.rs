//! Ranges of a sorted set: by rank, by score, or by name among equal scores.

use std::ops::Range;

use bytes::Bytes;

use super::{Outcome, Scored, ordinal};
use crate::args::{self, integer, positions};
use crate::collection::Kind::Zset;
use crate::db::Open;
use crate::{Db, Error, Reply};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum By {
    Rank,
    Score,
    Name,
}

/// A place between two names.
enum NameBound {
    Lowest,
    Before(Bytes),
    Highest,
}

enum Bounds {
    /// Inclusive.
    Ranks(i64, i64),
    /// The [ordinals](ordinal) from the first and below the second.
    Scores(u64, u64),
    Names(NameBound, NameBound),
}

fn score_bound(text: &[u8], is_upper: bool) -> Result<u64, Error> {
    let (digits, is_open) = text
        .strip_prefix(b"(")
        .map_or((text, false), |it| (it, true));
    // As for `strtod`, no digits are 0.
    let score = match digits.trim_ascii_start() {
        _ if digits.is_empty() => Some(0.0),
        digits => args::parse(digits).filter(|it: &f64| !it.is_nan()),
    };
    let score = score.ok_or(Error::fixed("ERR min or max is not a float"))?;
    Ok(ordinal(score) + u64::from(is_open != is_upper))
}

fn name_bound(text: &Bytes, is_upper: bool) -> Result<NameBound, Error> {
    Ok(match &text[..] {
        b"-" => NameBound::Lowest,
        b"+" => NameBound::Highest,
        [kind @ (b'(' | b'['), name @ ..] if (*kind == b'(') != is_upper => {
            NameBound::Before([name, &[0]].concat().into())
        }
        [b'(' | b'[', ..] => NameBound::Before(text.slice(1..)),
        _ => return Err(Error::fixed("ERR min or max not valid string range item")),
    })
}

impl Bounds {
    fn parse(by: By, min: &Bytes, max: &Bytes) -> Result<Self, Error> {
        Ok(match by {
            By::Rank => Self::Ranks(integer(min)?, integer(max)?),
            By::Score => Self::Scores(score_bound(min, false)?, score_bound(max, true)?),
            By::Name => Self::Names(name_bound(min, false)?, name_bound(max, true)?),
        })
    }

    fn ranks(&self, zset: &mut Open<'_, '_>) -> Range<u64> {
        let [start, end] = match self {
            Self::Ranks(first, last) => return positions(*first, *last, zset.len()),
            Self::Scores(min, max) => [min, max].map(|it| zset.index_rank(*it, b"")),
            Self::Names(min, max) => [min, max].map(|bound| match bound {
                NameBound::Lowest => 0,
                NameBound::Before(name) => name_rank(zset, name),
                NameBound::Highest => zset.len(),
            }),
        };
        start..end.max(start)
    }
}

/// Returns the number of members before this name. The names must ascend with the scores.
fn name_rank(zset: &mut Open<'_, '_>, name: &Bytes) -> u64 {
    let (mut low, mut high) = (0, zset.len());
    let ends = [0, high.saturating_sub(1)].map(|rank| zset.scored(rank..rank + 1).pop());
    if let [Some((_, first)), Some((_, last))] = ends
        && ordinal(first) == ordinal(last)
    {
        return zset.index_rank(ordinal(first), name);
    }
    while low < high {
        let middle = low.midpoint(high);
        match zset.scored(middle..middle + 1).pop() {
            Some((found, _)) if found < name => low = middle + 1,
            Some(_) => high = middle,
            None => break,
        }
    }
    low
}

/// Runs `ZRANGE`, whose older forms have a `fixed` order. Also returns whether scores are wanted.
fn select(
    db: &mut Db<'_>,
    args: &[Bytes],
    fixed: Option<(By, bool)>,
    may_have_scores: bool,
) -> Result<(Vec<Scored>, bool), Error> {
    let (mut by, mut reverse) = fixed.unzip();
    let (mut options, mut has_scores, mut offset, mut limit) = (&args[3..], false, 0, -1);
    while let [option, rest @ ..] = options {
        options = rest;
        match (&option.to_ascii_lowercase()[..], rest) {
            (b"withscores", _) if may_have_scores => has_scores = true,
            (b"limit", [first, count, rest @ ..]) => {
                (offset, limit, options) = (integer(first)?, integer(count)?, rest);
            }
            (b"rev", _) if reverse.is_none() => reverse = Some(true),
            (b"byscore", _) if by.is_none() => by = Some(By::Score),
            (b"bylex", _) if by.is_none() => by = Some(By::Name),
            _ => return Err(Error::SYNTAX),
        }
    }
    let (by, is_reverse) = (by.unwrap_or(By::Rank), reverse == Some(true));
    if by == By::Rank && limit != -1 {
        return Err(Error::fixed(
            "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
        ));
    }
    if by == By::Name && has_scores {
        return Err(Error::fixed(
            "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
        ));
    }
    let bounds = match Bounds::parse(by, &args[1], &args[2])? {
        // Rank `n` from the top is rank `-1 - n` from the bottom.
        Bounds::Ranks(first, last) if is_reverse => Bounds::Ranks(!last, !first),
        _ if is_reverse => Bounds::parse(by, &args[2], &args[1])?,
        bounds => bounds,
    };
    let mut zset = db.open(&args[0], Zset)?;
    let ranks = bounds.ranks(&mut zset);
    let len = ranks.end - ranks.start;
    // A negative offset skips everything, and a negative limit is none.
    let skipped = if by == By::Rank {
        0
    } else {
        offset.cast_unsigned().min(len)
    };
    let count = limit.cast_unsigned().min(len - skipped);
    let start = ranks.start
        + if is_reverse {
            len - skipped - count
        } else {
            skipped
        };
    let mut members = zset.scored(start..start + count);
    if is_reverse {
        members.reverse();
    }
    Ok((members, has_scores))
}

pub(super) fn read(db: &mut Db<'_>, args: &[Bytes], fixed: Option<(By, bool)>) -> Outcome {
    let (members, has_scores) = select(db, args, fixed, true)?;
    Ok(super::reply(db, members, has_scores))
}

pub(super) fn store(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (members, _) = select(db, &args[1..], None, false)?;
    super::replace(db, &args[0], &members)
}

pub(super) fn count(db: &mut Db<'_>, args: &[Bytes], by: By) -> Outcome {
    let bounds = Bounds::parse(by, &args[1], &args[2])?;
    let ranks = bounds.ranks(&mut db.open(&args[0], Zset)?);
    Ok(Reply::count(ranks.end - ranks.start))
}

/// Its cost follows the smaller of the removed and the remaining part.
pub(super) fn remove(db: &mut Db<'_>, args: &[Bytes], by: By) -> Outcome {
    let bounds = Bounds::parse(by, &args[1], &args[2])?;
    let mut zset = db.open(&args[0], Zset)?;
    let (ranks, len) = (bounds.ranks(&mut zset), zset.len());
    let count = ranks.end - ranks.start;
    if count > len / 2 {
        let kept = [zset.scored(0..ranks.start), zset.scored(ranks.end..len)].concat();
        let growth = zset.db.effects.growth;
        zset.clear();
        for (name, score) in kept {
            zset.set_score(&name, score);
        }
        zset.db.effects.growth = growth;
    } else {
        let removed = zset.scored(ranks);
        zset.remove_scored(&removed);
    }
    Ok(Reply::count(count))
}
