//! Commands on hashes.

use bytes::Bytes;

use super::{Command, Outcome, members, reads, writes};
use crate::args::integer;
use crate::collection::Kind::Hash;
use crate::float::{self, FloatError};
use crate::{Db, Error, Reply};

#[rustfmt::skip]
pub(super) static COMMANDS: &[Command] = &[
    writes("hset", -4, |db, args| set(db, args, "hset").map(Reply::count)),
    writes("hmset", -4, |db, args| set(db, args, "hmset").map(|_| Reply::OK)),
    writes("hsetnx", 4, set_if_absent),
    writes("hdel", -3, |db, args| members::remove(db, args, Hash)),
    writes("hincrby", 4, increment),
    writes("hincrbyfloat", 4, increment_float),
    reads("hget", 3, |db, args| Ok(field(db, args)?.into())),
    reads("hmget", -3, get_many),
    reads("hstrlen", 3, |db, args| Ok(Reply::count(field(db, args)?.map_or(0, |it| it.len())))),
    reads("hexists", 3, |db, args| members::contains(db, args, Hash)),
    reads("hlen", 2, |db, args| members::len(db, args, Hash)),
    reads("hkeys", 2, |db, args| Ok(Reply::Array(members::names(all(db, args)?)))),
    reads("hvals", 2, |db, args| Ok(Reply::bulks(all(db, args)?.into_iter().map(|it| it.1)))),
    reads("hgetall", 2, get_all),
    reads("hrandfield", -2, |db, args| members::random(db, args, Hash, Some("withvalues"))),
    reads("hscan", -3, |db, args| members::scan(db, args, Hash)),
];

fn field(db: &mut Db<'_>, args: &[Bytes]) -> Result<Option<Bytes>, Error> {
    Ok(db.open(&args[0], Hash)?.member(&args[1]))
}

fn all(db: &mut Db<'_>, args: &[Bytes]) -> Result<Vec<members::Member>, Error> {
    Ok(db.open(&args[0], Hash)?.members())
}

fn get_all(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let fields = all(db, args)?.into_iter();
    Ok(Reply::map(fields.map(|(name, it)| (name, Reply::Bulk(it)))))
}

fn get_many(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let mut hash = db.open(&args[0], Hash)?;
    let values = args[1..].iter().map(|name| hash.member(name).into());
    Ok(Reply::Array(values.collect()))
}

/// Returns the number of new fields.
fn set(db: &mut Db<'_>, args: &[Bytes], command: &str) -> Result<usize, Error> {
    let (pairs, []) = args[1..].as_chunks::<2>() else {
        return Err(Error::arity(command));
    };
    let mut hash = db.open(&args[0], Hash)?;
    let new = pairs.iter().filter(|[name, it]| hash.set_member(name, it));
    Ok(new.count())
}

fn set_if_absent(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let mut hash = db.open(&args[0], Hash)?;
    let is_set = hash.member(&args[1]).is_none() && hash.set_member(&args[1], &args[2]);
    Ok(Reply::count(is_set))
}

fn increment(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let by = integer(&args[2])?;
    let mut hash = db.open(&args[0], Hash)?;
    let old = hash.member(&args[1]).map_or(Ok(0), |it| integer(&it));
    let old = old.map_err(|_| Error::fixed("ERR hash value is not an integer"))?;
    let sum = old.checked_add(by).ok_or(Error::OVERFLOW)?;
    hash.set_member(&args[1], sum.to_string().as_bytes());
    Ok(Reply::Integer(sum))
}

fn increment_float(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    float::add(b"0", &args[2]).map_err(|error| match error {
        FloatError::Invalid => Error::NOT_FLOAT,
        FloatError::NotFinite => Error::fixed("ERR value is NaN or Infinity"),
    })?;
    let mut hash = db.open(&args[0], Hash)?;
    let old = hash.member(&args[1]).unwrap_or(Bytes::from_static(b"0"));
    let sum = float::add(&old, &args[2]).map_err(|error| match error {
        FloatError::Invalid => Error::fixed("ERR hash value is not a float"),
        FloatError::NotFinite => Error::NOT_FINITE,
    })?;
    hash.set_member(&args[1], sum.as_bytes());
    Ok(Reply::bulk(sum))
}
