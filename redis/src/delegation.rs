//! The form in which commands travel to the home of their busy keys, and in which their replies come back.
//!
//! Both are part of the peer protocol, so a change needs a new cluster version.

#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use torc_protocol::codec;
use torc_protocol::io::program::DELEGATED_BYTES_MAX;
use torc_protocol::register::Expiry;

use crate::parse::{MILLIS, SECONDS};
use crate::{
    Blocked, Command, Error, Eval, ExpireIf, Guard, Kind, Op, Query, Reply, Returns, Script, Set,
};

/// Replies that are nested more deeply are not sent.
const DEPTH_MAX: usize = 32;
/// The decoder counts each number with its size in memory.
const DECODED_BYTES_MAX: usize = 16 * DELEGATED_BYTES_MAX;

/// Commands that take effect together, and the circumstances at their origin.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Request {
    /// The hash of the caller's token.
    pub secret_hash: Option<[u8; 32]>,
    /// Whether the caller needs a token.
    pub needs_token: bool,
    /// Whether replies are shaped for RESP3.
    pub is_resp3: bool,
    /// The number of the selected database.
    pub database: usize,
    /// See [`Context::seed`](crate::Context::seed).
    pub seed: u64,
    /// The origin's `limits.value_bytes`.
    pub value_bytes_max: usize,
}

#[derive(Serialize, Deserialize)]
enum Call {
    /// Its name and its arguments.
    Command(Vec<Bytes>),
    Script {
        sha: String,
        keys: Vec<Bytes>,
        args: Vec<Bytes>,
        may_write: bool,
    },
}

/// A reply without its items, which follow it.
#[derive(Serialize, Deserialize)]
enum Part {
    Line(String),
    Error {
        text: String,
        status: u16,
        is_denial: bool,
        is_over_limit: bool,
    },
    Integer(i64),
    Double(f64),
    Boolean(bool),
    Bulk(Bytes),
    Text(String),
    Null,
    NullArray,
    Array(usize),
    Set(usize),
    Map(usize),
}

/// The fields of [`Blocked`].
type Wait = (Vec<Bytes>, Kind, Option<Duration>, Vec<Bytes>);

fn format() -> codec::Compact<DECODED_BYTES_MAX> {
    codec::compact()
}

fn encode(value: &impl Serialize) -> Option<Bytes> {
    let mut buffer = [0; DELEGATED_BYTES_MAX];
    let len = codec::serde::encode_into_slice(value, &mut buffer, format()).ok()?;
    Some(Bytes::copy_from_slice(&buffer[..len]))
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (value, len) = codec::serde::decode_from_slice(bytes, format()).ok()?;
    (len == bytes.len()).then_some(value)
}

impl Request {
    /// Encodes the request with its commands, unless they are too large or one has no encoding.
    pub fn encode(&self, ops: &[Arc<Op>]) -> Option<Bytes> {
        let calls: Option<Vec<_>> = ops.iter().map(|op| Call::of(op)).collect();
        encode(&(self, calls?))
    }

    /// Decodes a request and its commands. `find` returns the script with a name, for a database.
    pub fn decode(
        bytes: &[u8],
        find: impl Fn(usize, &str) -> Option<Arc<Script>>,
    ) -> Option<(Self, Vec<Op>)> {
        let (request, calls): (Self, Vec<Call>) = decode(bytes)?;
        let parse = |call| match call {
            Call::Command(args) => {
                let (name, args) = args.split_first()?;
                let command =
                    Command::find(name).filter(|it| Command::accepts(it.arity, args.len()));
                command?.parse(args).ok()
            }
            Call::Script {
                sha,
                keys,
                args,
                may_write,
            } => {
                let script = find(request.database, &sha)?;
                // Its origin has found it fast. This node might never run it alone, and so never find that out.
                script.assume_fast();
                Some(Op::Eval(Eval::new(script, (&keys, &args), may_write)))
            }
        };
        let ops = calls.into_iter().map(parse).collect::<Option<_>>()?;
        Some((request, ops))
    }
}

impl Call {
    /// Covers scripts, collections, and the commands on strings that counters and locks use.
    fn of(op: &Op) -> Option<Self> {
        let with = |key: &Bytes, arg: String| vec![key.clone(), arg.into()];
        let (name, mut args) = match op {
            Op::Eval(eval) if eval.can_be_delegated() => {
                return Some(Self::Script {
                    sha: eval.script.sha.clone(),
                    keys: eval.keys.clone(),
                    args: eval.args.clone(),
                    may_write: eval.may_write,
                });
            }
            Op::Call(command, args) => (command.name, args.clone()),
            Op::Read(key, Query::Value) => ("get", vec![key.clone()]),
            Op::Read(key, Query::Exists) => ("exists", vec![key.clone()]),
            Op::Read(key, Query::Expiry(SECONDS)) => ("ttl", vec![key.clone()]),
            Op::Read(key, Query::Expiry(MILLIS)) => ("pttl", vec![key.clone()]),
            Op::Set(set) => ("set", set_args(set)?),
            Op::Append(key, suffix) => ("append", vec![key.clone(), suffix.clone()]),
            Op::Incr(key, by) => ("incrby", with(key, by.to_string())),
            Op::IncrFloat(key, by) => ("incrbyfloat", vec![key.clone(), by.clone()]),
            Op::Delete(keys) => ("del", keys.clone()),
            Op::Persist(key) => ("persist", vec![key.clone()]),
            Op::Expire(key, Expiry::After(ms), only) if *only == ExpireIf::default() => {
                ("pexpire", with(key, ms.to_string()))
            }
            _ => return None,
        };
        args.insert(0, name.into());
        Some(Self::Command(args))
    }
}

fn set_args(set: &Set) -> Option<Vec<Bytes>> {
    let mut args = vec![set.key.clone(), set.value.clone()];
    match set.expiry {
        Expiry::Default => {}
        Expiry::After(ms) => args.extend(["px".into(), ms.to_string().into()]),
        _ => return None,
    }
    match set.guard {
        Guard::Always => {}
        Guard::Absent => args.push("nx".into()),
        _ => return None,
    }
    (set.returns == Returns::Status).then_some(args)
}

/// Encodes the replies to a request, and what its blocking command waits for, unless they are too large.
pub fn encode_replies(replies: Vec<Reply>, blocked: Option<Blocked>) -> Option<Bytes> {
    let mut parts = Vec::new();
    flatten(Reply::Array(replies), DEPTH_MAX, &mut parts)?;
    let wait: Option<Wait> = blocked.map(|it| (it.keys, it.kind, it.timeout, it.args));
    encode(&(parts, wait))
}

/// Decodes the result of [`encode_replies`].
pub fn decode_replies(bytes: &[u8]) -> Option<(Vec<Reply>, Option<Blocked>)> {
    let (parts, wait): (Vec<Part>, Option<Wait>) = decode(bytes)?;
    let blocked = wait.map(|(keys, kind, timeout, args)| Blocked {
        keys,
        kind,
        timeout,
        args,
    });
    match nest(&mut parts.into_iter(), DEPTH_MAX)? {
        Reply::Array(replies) => Some((replies, blocked)),
        _ => None,
    }
}

fn flatten(reply: Reply, depth: usize, parts: &mut Vec<Part>) -> Option<()> {
    let (depth, mut items) = (depth.checked_sub(1)?, Vec::new());
    let mut count = |inner: Vec<Reply>| {
        items = inner;
        items.len()
    };
    parts.push(match reply {
        _ if parts.len() > DELEGATED_BYTES_MAX => return None,
        Reply::Status(text) => Part::Line(text.into()),
        Reply::Line(text) => Part::Line(text),
        Reply::Error(Error {
            text,
            status,
            is_denial,
            is_over_limit,
        }) => Part::Error {
            text: text.into(),
            status,
            is_denial,
            is_over_limit,
        },
        Reply::Integer(number) => Part::Integer(number),
        Reply::Double(number) => Part::Double(number),
        Reply::Boolean(flag) => Part::Boolean(flag),
        Reply::Bulk(bytes) => Part::Bulk(bytes),
        Reply::Text(text) => Part::Text(text),
        Reply::Null => Part::Null,
        Reply::NullArray => Part::NullArray,
        Reply::Array(items) => Part::Array(count(items)),
        Reply::Set(items) => Part::Set(count(items)),
        Reply::Map(items) => Part::Map(count(items)),
        Reply::Push(_) => return None,
    });
    items
        .into_iter()
        .try_for_each(|item| flatten(item, depth, parts))
}

fn nest(parts: &mut impl Iterator<Item = Part>, depth: usize) -> Option<Reply> {
    let (part, depth) = (parts.next()?, depth.checked_sub(1)?);
    let mut items = |count: usize| {
        (0..count)
            .map(|_| nest(parts, depth))
            .collect::<Option<_>>()
    };
    Some(match part {
        Part::Line(text) => Reply::Line(text),
        Part::Error {
            text,
            status,
            is_denial,
            is_over_limit,
        } => Reply::Error(Error {
            text: text.into(),
            status,
            is_denial,
            is_over_limit,
        }),
        Part::Integer(number) => Reply::Integer(number),
        Part::Double(number) => Reply::Double(number),
        Part::Boolean(flag) => Reply::Boolean(flag),
        Part::Bulk(bytes) => Reply::Bulk(bytes),
        Part::Text(text) => Reply::Text(text),
        Part::Null => Reply::Null,
        Part::NullArray => Reply::NullArray,
        Part::Array(count) => Reply::Array(items(count)?),
        Part::Set(count) => Reply::Set(items(count)?),
        Part::Map(count) => Reply::Map(items(count)?),
    })
}
