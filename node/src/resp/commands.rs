//! The table of all commands. To add one, add its line here and in `docs/redis.md`.

use bytes::Bytes;

use super::error::{Error, quoted};
use super::op::{Guard, Op, Query, Returns};
use super::parse::{self, AT_MILLIS, AT_SECONDS, MILLIS, Parsed, SECONDS, integer, is, read};
use super::reply::Reply;
use super::session::Session;
use super::{client, info};
use crate::service::keys::Access;

#[derive(Debug)]
pub(super) struct Command {
    pub(super) name: &'static str,
    /// The number of arguments with the name, or its negated minimum.
    pub(super) arity: i8,
    /// The position of the last key, or -1 for the last argument, and the distance between keys. Zeros without keys.
    pub(super) keys: (i8, i8),
    pub(super) kind: Kind,
}

type Parse = fn(&[Bytes]) -> Parsed;

#[derive(Clone, Copy, Debug)]
pub(super) enum Kind {
    Key(Access, Parse),
    /// Its reply depends only on its arguments.
    Pure(fn(&[Bytes]) -> Result<Reply, Error>),
    /// It uses only the connection's state.
    Local(fn(&mut Session, &[Bytes]) -> Result<Reply, Error>),
    Keyspace(Keyspace),
    Multi,
    Exec,
    Discard,
    Watch,
    Unwatch,
    Reset,
    Quit,
}

/// A command on a whole bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Keyspace {
    Scan,
    Keys,
    Size,
    Flush,
}

const ALL_KEYS: (i8, i8) = (-1, 1);

const fn command(name: &'static str, arity: i8, kind: Kind) -> Command {
    Command {
        name,
        arity,
        keys: (0, 0),
        kind,
    }
}

const fn reads(name: &'static str, arity: i8, parse: Parse) -> Command {
    command(name, arity, Kind::Key(Access::Read, parse)).with_keys((1, 1))
}

const fn writes(name: &'static str, arity: i8, parse: Parse) -> Command {
    command(name, arity, Kind::Key(Access::Write, parse)).with_keys((1, 1))
}

/// Searched in order, so the most frequent commands come first.
#[rustfmt::skip]
pub(super) static COMMANDS: &[Command] = &[
    reads("get", 2, |args| Ok(read(args, Query::Value))),
    writes("set", -3, parse::set),
    writes("setnx", 3, |args| Ok(parse::set_plain(args, Guard::Absent, Returns::Flag))),
    writes("setex", 4, |args| parse::set_expiring(args, SECONDS, "setex")),
    writes("psetex", 4, |args| parse::set_expiring(args, MILLIS, "psetex")),
    writes("getset", 3, |args| Ok(parse::set_plain(args, Guard::Always, Returns::OldValue))),
    writes("getdel", 2, |args| Ok(Op::GetDel(args[0].clone()))),
    writes("getex", -2, parse::get_ex),
    reads("mget", -2, |args| Ok(Op::GetMany(args.to_vec()))).with_keys(ALL_KEYS),
    writes("mset", -3, |args| parse::set_many(args, false)).with_keys((-1, 2)),
    writes("msetnx", -3, |args| parse::set_many(args, true)).with_keys((-1, 2)),
    writes("append", 3, |args| Ok(Op::Append(args[0].clone(), args[1].clone()))),
    reads("strlen", 2, |args| Ok(read(args, Query::Length))),
    reads("getrange", 4, parse::get_range),
    reads("digest", 2, |args| Ok(read(args, Query::Digest))),

    writes("incr", 2, |args| Ok(Op::Incr(args[0].clone(), 1))),
    writes("decr", 2, |args| Ok(Op::Incr(args[0].clone(), -1))),
    writes("incrby", 3, |args| Ok(Op::Incr(args[0].clone(), integer(&args[1])?))),
    writes("decrby", 3, parse::decrement_by),
    writes("incrbyfloat", 3, |args| Ok(Op::IncrFloat(args[0].clone(), args[1].clone()))),

    writes("del", -2, |args| Ok(Op::Delete(args.to_vec()))).with_keys(ALL_KEYS),
    writes("unlink", -2, |args| Ok(Op::Delete(args.to_vec()))).with_keys(ALL_KEYS),
    writes("delex", -2, parse::delete_if),
    reads("exists", -2, |args| Ok(parse::exists(args))).with_keys(ALL_KEYS),
    reads("type", 2, |args| Ok(read(args, Query::Type))),
    writes("rename", 3, |args| Ok(parse::rename(args, false))).with_keys((2, 1)),
    writes("renamenx", 3, |args| Ok(parse::rename(args, true))).with_keys((2, 1)),
    writes("expire", -3, |args| parse::expire(args, SECONDS, "expire")),
    writes("pexpire", -3, |args| parse::expire(args, MILLIS, "pexpire")),
    writes("expireat", -3, |args| parse::expire(args, AT_SECONDS, "expireat")),
    writes("pexpireat", -3, |args| parse::expire(args, AT_MILLIS, "pexpireat")),
    reads("ttl", 2, |args| Ok(read(args, Query::Expiry(SECONDS)))),
    reads("pttl", 2, |args| Ok(read(args, Query::Expiry(MILLIS)))),
    reads("expiretime", 2, |args| Ok(read(args, Query::Expiry(AT_SECONDS)))),
    reads("pexpiretime", 2, |args| Ok(read(args, Query::Expiry(AT_MILLIS)))),
    writes("persist", 2, |args| Ok(Op::Persist(args[0].clone()))),
    command("scan", -2, Kind::Keyspace(Keyspace::Scan)),
    command("keys", 2, Kind::Keyspace(Keyspace::Keys)),
    command("dbsize", 1, Kind::Keyspace(Keyspace::Size)),
    command("flushdb", -1, Kind::Keyspace(Keyspace::Flush)),

    command("multi", 1, Kind::Multi),
    command("exec", 1, Kind::Exec),
    command("discard", 1, Kind::Discard),
    command("watch", -2, Kind::Watch).with_keys(ALL_KEYS),
    command("unwatch", 1, Kind::Unwatch),

    command("ping", -1, Kind::Pure(client::ping)),
    command("echo", 2, Kind::Pure(|args| Ok(Reply::Bulk(args[0].clone())))),
    command("hello", -1, Kind::Local(client::hello)),
    command("auth", -2, Kind::Local(client::auth)),
    command("select", 2, Kind::Local(client::select)),
    command("quit", -1, Kind::Quit),
    command("reset", 1, Kind::Reset),
    command("client", -2, Kind::Local(client::client)),
    command("command", -1, Kind::Pure(info::command)),
    command("info", -1, Kind::Local(|session, args| Ok(info::info(session, args)))),
    command("config", -2, Kind::Local(|session, args| info::config(session, args))),
];

impl Command {
    const fn with_keys(self, keys: (i8, i8)) -> Self {
        Self { keys, ..self }
    }

    pub(super) fn find(name: &[u8]) -> Option<&'static Self> {
        COMMANDS.iter().find(|command| is(name, command.name))
    }

    pub(super) fn unknown(name: &[u8]) -> Error {
        Error::invalid(format!(
            "unknown command '{}', torc has only those in COMMAND LIST: no data types but strings, and no scripts, pub/sub or cluster mode",
            quoted(name)
        ))
    }

    /// Checks the number of arguments, which here exclude the name.
    pub(super) fn check_arity(&self, args: &[Bytes]) -> Result<(), Error> {
        let expected = usize::from(self.arity.unsigned_abs()) - 1;
        if args.len() == expected || (self.arity < 0 && args.len() > expected) {
            return Ok(());
        }
        Err(Error::arity(self.name))
    }

    pub(super) fn needs_token(&self) -> bool {
        !matches!(self.name, "auth" | "hello" | "quit" | "reset")
    }

    /// Returns how it uses the bucket, unless it is queued.
    pub(super) fn access(&self) -> Option<Access> {
        match self.kind {
            Kind::Key(access, _) => Some(access),
            Kind::Keyspace(Keyspace::Flush) | Kind::Exec => Some(Access::Write),
            Kind::Keyspace(_) | Kind::Watch => Some(Access::Read),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::COMMANDS;

    #[test]
    fn manual_lists_every_command() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/redis.md");
        let manual = std::fs::read_to_string(path).unwrap();
        for command in COMMANDS {
            let name = command.name.to_uppercase();
            let is_listed = [format!("`{name}`"), format!("`{name} ")];
            assert!(is_listed.iter().any(|it| manual.contains(it)), "{name}");
        }
    }
}
