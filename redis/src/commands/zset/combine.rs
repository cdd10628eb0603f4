//! Unions, intersections and differences of sorted sets. A set counts as a sorted set whose scores are 1.

use std::collections::HashMap;

use bytes::Bytes;

use super::{Outcome, Scored, decode_score, ordinal};
use crate::args::{double, integer, is};
use crate::collection::Kind;
use crate::commands::set::count_limit;
use crate::{Db, Error, Reply};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Operation {
    Union,
    Intersection,
    Difference,
}

type Aggregate = fn(f64, f64) -> f64;

const SUM: Aggregate = |a, b| or_zero(a + b);

struct Source<'a> {
    key: &'a Bytes,
    kind: Kind,
    len: u64,
    weight: f64,
}

fn or_zero(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}

impl Source<'_> {
    fn weighted(&self, encoded: &[u8]) -> f64 {
        let is_set = self.kind == Kind::Set;
        self.weight * if is_set { 1.0 } else { decode_score(encoded) }
    }

    fn members(&self, db: &mut Db<'_>) -> Result<Vec<Scored>, Error> {
        let members = db.open(self.key, self.kind)?.members_at(0..self.len);
        let score = |(name, score): (Bytes, Bytes)| (name, or_zero(self.weighted(&score)));
        Ok(members.into_iter().map(score).collect())
    }
}

/// Returns the keys, and the options that follow them.
fn sources<'a>(
    db: &mut Db<'_>,
    args: &'a [Bytes],
    command: &str,
) -> Result<(Vec<Source<'a>>, &'a [Bytes]), Error> {
    let count @ 1.. = integer(&args[0])? else {
        let message = format!("at least 1 input key is needed for '{command}' command");
        return Err(Error::invalid(message));
    };
    let split = args[1..].split_at_checked(count as usize);
    let (keys, options) = split.ok_or(Error::SYNTAX)?;
    let source = |key: &'a Bytes| {
        let is_set = db.get(key).and_then(Kind::of) == Some(Kind::Set);
        let kind = if is_set { Kind::Set } else { Kind::Zset };
        Ok(Source {
            key,
            kind,
            len: db.open(key, kind)?.len(),
            weight: 1.0,
        })
    };
    Ok((
        keys.iter().map(source).collect::<Result<_, Error>>()?,
        options,
    ))
}

fn apply(
    db: &mut Db<'_>,
    mut sources: Vec<Source<'_>>,
    operation: Operation,
    aggregate: Aggregate,
) -> Result<Vec<Scored>, Error> {
    if operation != Operation::Difference {
        sources.sort_by_key(|source| source.len);
    }
    let mut members = sources[0].members(db)?;
    if operation == Operation::Union {
        let mut scores: HashMap<_, _> = members.into_iter().collect();
        for source in &sources[1..] {
            for (name, score) in source.members(db)? {
                let sum = scores.entry(name);
                sum.and_modify(|it| *it = aggregate(*it, score))
                    .or_insert(score);
            }
        }
        members = scores.into_iter().collect();
    } else {
        for source in &sources[1..] {
            let mut other = db.open(source.key, source.kind)?;
            members.retain_mut(|(name, score)| {
                let found = other.member(name);
                if let Some(encoded) = &found {
                    *score = aggregate(*score, source.weighted(encoded));
                }
                found.is_some() == (operation == Operation::Intersection)
            });
        }
    }
    members.sort_unstable_by(|a, b| (ordinal(a.1), &a.0).cmp(&(ordinal(b.1), &b.0)));
    Ok(members)
}

/// Also returns whether scores are wanted.
fn combine(
    db: &mut Db<'_>,
    args: &[Bytes],
    (operation, command): (Operation, &str),
    may_have_scores: bool,
) -> Result<(Vec<Scored>, bool), Error> {
    let (mut sources, mut options) = sources(db, args, command)?;
    let (mut aggregate, mut has_scores) = (SUM, false);
    let has_weights = operation != Operation::Difference;
    loop {
        options = match options {
            [] => break,
            [name, rest @ ..]
                if has_weights && is(name, "weights") && rest.len() >= sources.len() =>
            {
                for (source, weight) in sources.iter_mut().zip(rest) {
                    let invalid = |_| Error::fixed("ERR weight value is not a float");
                    source.weight = double(weight).map_err(invalid)?;
                }
                &rest[sources.len()..]
            }
            [name, mode, rest @ ..] if has_weights && is(name, "aggregate") => {
                aggregate = match &mode.to_ascii_lowercase()[..] {
                    b"sum" => SUM,
                    b"min" => f64::min,
                    b"max" => f64::max,
                    _ => return Err(Error::SYNTAX),
                };
                rest
            }
            [name, rest @ ..] if may_have_scores && is(name, "withscores") => {
                has_scores = true;
                rest
            }
            _ => return Err(Error::SYNTAX),
        };
    }
    Ok((apply(db, sources, operation, aggregate)?, has_scores))
}

pub(super) fn read(
    db: &mut Db<'_>,
    args: &[Bytes],
    operation: Operation,
    command: &str,
) -> Outcome {
    let (members, has_scores) = combine(db, args, (operation, command), true)?;
    Ok(super::reply(db, members, has_scores))
}

pub(super) fn store(
    db: &mut Db<'_>,
    args: &[Bytes],
    operation: Operation,
    command: &str,
) -> Outcome {
    let (members, _) = combine(db, &args[1..], (operation, command), false)?;
    super::replace(db, &args[0], &members)
}

pub(super) fn count(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (sources, options) = sources(db, args, "zintercard")?;
    let limit = count_limit(options)?;
    let members = apply(db, sources, Operation::Intersection, SUM)?;
    Ok(Reply::count(limit.min(members.len() as u64)))
}
