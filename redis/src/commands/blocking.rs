//! Blocking pops and moves. They never wait here: one that finds nothing reports what it would wait for.

use std::time::Duration;

use bytes::Bytes;

use super::list::{self, End, PopFirst};
use super::{Command, Keys, Outcome, TWO_KEYS, writes, zset};
use crate::args::double;
use crate::collection::Kind;
use crate::{Blocked, Db, Error, Reply};

const ALL_BUT_LAST: Keys = Keys::Range(1, -2, 1);

#[rustfmt::skip]
pub(super) static COMMANDS: &[Command] = &[
    writes("blpop", -3, |db, args| pop(db, args, Kind::List, End::Left)).with_keys(ALL_BUT_LAST).blocking(),
    writes("brpop", -3, |db, args| pop(db, args, Kind::List, End::Right)).with_keys(ALL_BUT_LAST).blocking(),
    writes("bzpopmin", -3, |db, args| pop(db, args, Kind::Zset, End::Left)).with_keys(ALL_BUT_LAST).blocking(),
    writes("bzpopmax", -3, |db, args| pop(db, args, Kind::Zset, End::Right)).with_keys(ALL_BUT_LAST).blocking(),
    writes("blmpop", -5, |db, args| pop_first(db, args, Kind::List)).with_keys(Keys::Counted(2)).blocking(),
    writes("bzmpop", -5, |db, args| pop_first(db, args, Kind::Zset)).with_keys(Keys::Counted(2)).blocking(),
    writes("brpoplpush", 4, |db, args| move_element(db, args, End::Right, End::Left)).with_keys(TWO_KEYS).blocking(),
    writes("blmove", 6, |db, args| move_element(db, args, End::parse(&args[2])?, End::parse(&args[3])?)).with_keys(TWO_KEYS).blocking(),
];

/// Checks a timeout in milliseconds. 0 is none.
pub(super) fn timeout(db: &Db<'_>, ms: i64) -> Result<Option<Duration>, Error> {
    let ms = u64::try_from(ms).map_err(|_| Error::fixed("ERR timeout is negative"))?;
    if ms + db.now_ms() > i64::MAX.cast_unsigned() {
        return Err(Error::fixed("ERR timeout is out of range"));
    }
    Ok((ms > 0).then(|| Duration::from_millis(ms)))
}

/// Returns the first of `keys` that exists, or records the wait for one.
fn first_key<'a>(
    db: &mut Db<'_>,
    args: &[Bytes],
    (keys, kind): (&'a [Bytes], Kind),
    seconds: &[u8],
) -> Result<Option<&'a Bytes>, Error> {
    let invalid = |_| Error::fixed("ERR timeout is not a float or out of range");
    let timeout = timeout(db, (double(seconds).map_err(invalid)? * 1e3).ceil() as i64)?;
    let found = keys.iter().find(|key| db.get(key).is_some());
    db.effects.blocked = found.is_none().then(|| Blocked {
        keys: keys.to_vec(),
        kind,
        timeout,
        args: args.to_vec(),
    });
    Ok(found)
}

fn pop(db: &mut Db<'_>, args: &[Bytes], kind: Kind, end: End) -> Outcome {
    let (keys, seconds) = (&args[..args.len() - 1], &args[args.len() - 1]);
    let Some(key) = first_key(db, args, (keys, kind), seconds)? else {
        return Ok(Reply::NullArray);
    };
    let (mut open, mut reply) = (db.open(key, kind)?, vec![Reply::Bulk(key.clone())]);
    if kind == Kind::List {
        reply.extend(open.pop(end, 1).into_iter().map(Reply::Bulk));
    } else {
        reply.extend(open.pop_scored(end, 1).into_iter().flat_map(zset::flat));
    }
    Ok(Reply::Array(reply))
}

fn pop_first(db: &mut Db<'_>, args: &[Bytes], kind: Kind) -> Outcome {
    let is_list = kind == Kind::List;
    let pop = PopFirst::parse(&args[1..], if is_list { End::NAMES } else { zset::ENDS })?;
    first_key(db, args, (pop.keys, kind), &args[0])?;
    if is_list {
        list::pop_first(db, &pop)
    } else {
        zset::pop_first(db, &pop)
    }
}

fn move_element(db: &mut Db<'_>, args: &[Bytes], from: End, to: End) -> Outcome {
    first_key(db, args, (&args[..1], Kind::List), &args[args.len() - 1])?;
    list::move_element(db, args, from, to)
}
