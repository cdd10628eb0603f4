//! Commands on strings and on keys of any type, and those without keys that scripts may call.

use bytes::Bytes;

use super::{ALL_KEYS, Code, Command, Keys, Outcome, TWO_KEYS, command, reads, writes};
use crate::args::{integer, is};
use crate::op::{Guard, Op, Query, Returns};
use crate::parse::{self, AT_MILLIS, AT_SECONDS, MILLIS, Parsed, SECONDS, read};
use crate::{Db, Error, Reply};

/// The longest string of Redis, in bytes.
pub(super) const STRING_BYTES_MAX: u64 = 512 << 20;

const fn query(name: &'static str, arity: i8, parse: fn(&[Bytes]) -> Parsed) -> Command {
    command(name, arity, false, Code::Parse(parse))
}

const fn update(name: &'static str, arity: i8, parse: fn(&[Bytes]) -> Parsed) -> Command {
    command(name, arity, true, Code::Parse(parse))
}

#[rustfmt::skip]
pub(super) static COMMANDS: &[Command] = &[
    query("get", 2, |args| Ok(read(args, Query::Value))),
    update("set", -3, parse::set),
    update("setnx", 3, |args| Ok(parse::set_plain(args, Guard::Absent, Returns::Flag))),
    update("setex", 4, |args| parse::set_expiring(args, SECONDS, "setex")),
    update("psetex", 4, |args| parse::set_expiring(args, MILLIS, "psetex")),
    update("getset", 3, |args| Ok(parse::set_plain(args, Guard::Always, Returns::OldValue))),
    update("getdel", 2, |args| Ok(Op::GetDel(args[0].clone()))),
    update("getex", -2, parse::get_ex),
    query("mget", -2, |args| Ok(Op::GetMany(args.to_vec()))).with_keys(ALL_KEYS),
    update("mset", -3, |args| parse::set_many(args, false)).with_keys(Keys::Range(1, -1, 2)),
    update("msetnx", -3, |args| parse::set_many(args, true)).with_keys(Keys::Range(1, -1, 2)),
    update("append", 3, |args| Ok(Op::Append(args[0].clone(), args[1].clone()))),
    query("strlen", 2, |args| Ok(read(args, Query::Length))),
    query("getrange", 4, parse::get_range),
    query("substr", 4, parse::get_range),
    writes("setrange", 4, set_range),
    query("digest", 2, |args| Ok(read(args, Query::Digest))),

    update("incr", 2, |args| Ok(Op::Incr(args[0].clone(), 1))),
    update("decr", 2, |args| Ok(Op::Incr(args[0].clone(), -1))),
    update("incrby", 3, |args| Ok(Op::Incr(args[0].clone(), integer(&args[1])?))),
    update("decrby", 3, parse::decrement_by),
    update("incrbyfloat", 3, |args| Ok(Op::IncrFloat(args[0].clone(), args[1].clone()))),

    update("del", -2, |args| Ok(Op::Delete(args.to_vec()))).with_keys(ALL_KEYS),
    update("unlink", -2, |args| Ok(Op::Delete(args.to_vec()))).with_keys(ALL_KEYS),
    update("delex", -2, parse::delete_if),
    query("exists", -2, |args| Ok(parse::exists(args))).with_keys(ALL_KEYS),
    query("touch", -2, |args| Ok(parse::exists(args))).with_keys(ALL_KEYS),
    query("type", 2, |args| Ok(read(args, Query::Type))),
    update("rename", 3, |args| Ok(parse::rename(args, false))).with_keys(TWO_KEYS),
    update("renamenx", 3, |args| Ok(parse::rename(args, true))).with_keys(TWO_KEYS),
    writes("copy", -3, copy).with_keys(TWO_KEYS),
    update("expire", -3, |args| parse::expire(args, SECONDS, "expire")),
    update("pexpire", -3, |args| parse::expire(args, MILLIS, "pexpire")),
    update("expireat", -3, |args| parse::expire(args, AT_SECONDS, "expireat")),
    update("pexpireat", -3, |args| parse::expire(args, AT_MILLIS, "pexpireat")),
    query("ttl", 2, |args| Ok(read(args, Query::Expiry(SECONDS)))),
    query("pttl", 2, |args| Ok(read(args, Query::Expiry(MILLIS)))),
    query("expiretime", 2, |args| Ok(read(args, Query::Expiry(AT_SECONDS)))),
    query("pexpiretime", 2, |args| Ok(read(args, Query::Expiry(AT_MILLIS)))),
    update("persist", 2, |args| Ok(Op::Persist(args[0].clone()))),

    reads("time", 1, |db, _| Ok(Reply::time(db.read_time_ms() * 1_000))).with_keys(Keys::None),
    reads("publish", 3, |db, args| Ok(Reply::count(db.publish(&args[0], &args[1])))).with_keys(Keys::None),
    reads("ping", -1, |_, args| Reply::pong(args)).with_keys(Keys::None),
    reads("echo", 2, |_, args| Ok(Reply::Bulk(args[0].clone()))).with_keys(Keys::None),
    reads("select", 2, select).with_keys(Keys::None),
];

/// Returns a copy of a string that is padded to at least `len` bytes, unless that exceeds the limit.
pub(super) fn padded(db: &mut Db<'_>, old: &[u8], len: usize) -> Option<Vec<u8>> {
    db.check_element(len).then(|| {
        let mut value = old.to_vec();
        value.resize(len.max(old.len()), 0);
        value
    })
}

fn set_range(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let offset = u64::try_from(integer(&args[1])?);
    let offset = offset.map_err(|_| Error::fixed("ERR offset is out of range"))?;
    let (old, part) = (db.string(&args[0])?.unwrap_or_default(), &args[2]);
    if part.is_empty() {
        return Ok(Reply::count(old.len()));
    }
    if offset + part.len() as u64 > STRING_BYTES_MAX {
        return Err(Error::fixed(
            "ERR string exceeds maximum allowed size (proto-max-bulk-len)",
        ));
    }
    let range = offset as usize..offset as usize + part.len();
    let len = range.end.max(old.len());
    if let Some(mut value) = padded(db, &old, len) {
        value[range].copy_from_slice(part);
        db.update(&args[0], value.into(), "");
    }
    Ok(Reply::count(len))
}

fn check_database(db: &Db<'_>, number: &[u8]) -> Result<(), Error> {
    if usize::try_from(integer(number)?) == Ok(db.context.database) {
        return Ok(());
    }
    Err(Error::fixed(
        "ERR a command, transaction or script can use only one database",
    ))
}

fn select(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    check_database(db, &args[0]).map(|()| Reply::OK)
}

fn copy(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (mut options, mut replaces) = (args[2..].iter(), false);
    while let Some(option) = options.next() {
        if is(option, "replace") {
            replaces = true;
        } else {
            let number = options.next().filter(|_| is(option, "db"));
            check_database(db, number.ok_or(Error::SYNTAX)?)?;
        }
    }
    let (from, to) = (&args[0], &args[1]);
    if from == to {
        return Err(Error::fixed(
            "ERR source and destination objects are the same",
        ));
    }
    let is_copied = db.get(from).is_some() && (replaces || db.get(to).is_none());
    if is_copied {
        db.copy(from, to)?;
    }
    Ok(Reply::count(is_copied))
}
