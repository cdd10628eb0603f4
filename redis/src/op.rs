//! Parsed commands, and the meaning of those on strings and on keys of any type.

use bytes::Bytes;
use torc_protocol::io::program::{Entry, KeyUse, Need};
use torc_protocol::register::Expiry;
use xxhash_rust::xxh3::xxh3_64;

use crate::args::integer;
use crate::float::{self, FloatError};
use crate::{Command, Db, Error, Eval, Kind, Reply};

/// The expiry of a value that never expires.
pub(crate) const NEVER: Expiry = Expiry::At(0);

/// A parsed command. An `Err` in a field is an error that Redis reports only if the key exists.
#[derive(Debug)]
#[allow(missing_docs, reason = "the variants are named after their commands")]
pub enum Op {
    Read(Bytes, Query),
    GetMany(Vec<Bytes>),
    Exists(Vec<Bytes>),
    Set(Set),
    SetMany {
        pairs: Vec<(Bytes, Bytes)>,
        if_absent: bool,
    },
    Append(Bytes, Bytes),
    GetDel(Bytes),
    GetEx(Bytes, Result<Expiry, Error>),
    Incr(Bytes, i64),
    IncrFloat(Bytes, Bytes),
    Delete(Vec<Bytes>),
    DeleteIf(Bytes, Result<Guard, Error>),
    Rename {
        from: Bytes,
        to: Bytes,
        if_absent: bool,
    },
    Expire(Bytes, Expiry, ExpireIf),
    Persist(Bytes),
    /// A command that parses its arguments when it runs.
    Call(&'static Command, Vec<Bytes>),
    Eval(Eval),
}

/// A read of one key.
#[derive(Clone, Copy, Debug)]
#[allow(missing_docs, reason = "named after the options of Redis")]
pub enum Query {
    Value,
    Length,
    /// From the first to the last offset; negative ones count from the end.
    Range(i64, i64),
    Digest,
    Exists,
    Type,
    Expiry(TimeFormat),
}

/// The way in which a command takes or returns an expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimeFormat {
    pub(crate) unit_ms: u16,
    pub(crate) is_absolute: bool,
}

/// A command of the `SET` family.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "named after the options of Redis")]
pub struct Set {
    pub key: Bytes,
    pub value: Bytes,
    pub expiry: Expiry,
    pub guard: Guard,
    pub returns: Returns,
}

/// The condition of a `SET` or `DELEX`.
#[derive(Clone, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "named after the options of Redis")]
pub enum Guard {
    Always,
    Absent,
    Present,
    /// The value, or its digest, equals the operand or differs from it. An absent key differs.
    Compare {
        operand: Bytes,
        is_digest: bool,
        is_equal: bool,
    },
}

/// The reply of a command of the `SET` family.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "named after the options of Redis")]
pub enum Returns {
    Status,
    Flag,
    OldValue,
}

/// The options of `EXPIRE`. No expiry counts as later than any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ExpireIf {
    pub(crate) has_none: bool,
    pub(crate) has_one: bool,
    pub(crate) is_later: bool,
    pub(crate) is_earlier: bool,
}

impl Op {
    /// Returns the length of the command's list of keys, or 1 if it has none.
    pub fn key_count(&self) -> usize {
        match self {
            Self::GetMany(keys) | Self::Exists(keys) | Self::Delete(keys) => keys.len(),
            Self::SetMany { pairs, .. } => pairs.len(),
            Self::Call(command, args) => command.keys.of(args).count().max(1),
            Self::Eval(eval) => eval.keys.len().max(1),
            _ => 1,
        }
    }

    /// Passes the keys that the command names to `add`. A script or a `SORT` may find others when it runs.
    pub fn for_each_key(&self, mut add: impl FnMut(&Bytes, KeyUse)) {
        let (read, write) = (false, true);
        let mut add = |keys: &[Bytes], writes, need| {
            for key in keys {
                add(key, KeyUse { need, writes });
            }
        };
        let one = std::slice::from_ref;
        match self {
            Self::Read(key, Query::Exists | Query::Expiry(_)) => {
                add(one(key), read, Need::Metadata);
            }
            Self::Read(key, _) => add(one(key), read, Need::Value),
            Self::GetMany(keys) => add(keys, read, Need::Value),
            Self::Exists(keys) => add(keys, read, Need::Metadata),
            Self::Delete(keys) => add(keys, write, Need::Metadata),
            Self::Set(set) => add(one(&set.key), write, set.need()),
            Self::SetMany { pairs, if_absent } => {
                let need = if *if_absent {
                    Need::Metadata
                } else {
                    Need::Nothing
                };
                for (key, _) in pairs {
                    add(one(key), write, need);
                }
            }
            Self::Rename { from, to, .. } => {
                add(one(from), write, Need::Value);
                add(one(to), write, Need::Metadata);
            }
            Self::Append(key, _)
            | Self::GetDel(key)
            | Self::GetEx(key, _)
            | Self::Incr(key, _)
            | Self::IncrFloat(key, _)
            | Self::DeleteIf(key, _) => add(one(key), write, Need::Value),
            Self::Expire(key, ..) | Self::Persist(key) => add(one(key), write, Need::Metadata),
            Self::Call(command, args) => {
                for key in command.keys.of(args) {
                    add(one(key), command.writes, Need::Value);
                }
            }
            Self::Eval(eval) => add(&eval.keys, eval.may_write, Need::Value),
        }
    }

    /// Returns the size of the command's values, in bytes.
    pub fn value_bytes(&self) -> usize {
        match self {
            Self::Set(Set { value, .. }) | Self::Append(_, value) => value.len(),
            Self::SetMany { pairs, .. } => pairs.iter().map(|(_, value)| value.len()).sum(),
            Self::Call(_, args) | Self::Eval(Eval { args, .. }) => {
                args.iter().map(Bytes::len).sum()
            }
            _ => 0,
        }
    }

    /// Runs the command. Its own errors are replies. A limit of torc [stops](Db::has_stopped) the whole run.
    pub fn apply(&self, db: &mut Db<'_>) -> Reply {
        if db.has_stopped() {
            return Reply::Null;
        }
        self.for_each_key(|key, key_use| db.written.extend(key_use.writes.then(|| key.clone())));
        self.evaluate(db).unwrap_or_else(Reply::Error)
    }

    pub(crate) fn evaluate(&self, db: &mut Db<'_>) -> Result<Reply, Error> {
        Ok(match self {
            Self::Read(key, query) => query.reply(db.get(key), db.now_ms()),
            Self::GetMany(keys) => {
                let values = keys.iter().map(|key| db.string(key).ok().flatten().into());
                Reply::Array(values.collect())
            }
            Self::Exists(keys) => Reply::count(keys.iter().filter_map(|it| db.get(it)).count()),
            Self::Delete(keys) => Reply::count(keys.iter().filter(|it| db.delete(it)).count()),
            Self::Set(set) => set.apply(db)?,
            Self::SetMany { pairs, if_absent } => set_many(db, pairs, *if_absent),
            Self::Append(key, suffix) => {
                let new = [&db.string(key)?.unwrap_or_default()[..], suffix].concat();
                let len = new.len();
                db.update(key, new.into(), "");
                Reply::count(len)
            }
            Self::GetDel(key) => {
                let value = db.string(key)?;
                db.delete(key);
                value.into()
            }
            Self::GetEx(key, expiry) => {
                let value = db.string(key)?;
                if let Some(entry) = db.get(key)
                    && (expiry.clone()? != NEVER || entry.expires_ms.is_some())
                {
                    db.set_expiry(key, expiry.clone()?);
                }
                value.into()
            }
            Self::Incr(key, by) => {
                let old = db.string(key)?.map_or(Ok(0), |it| integer(&it))?;
                let sum = old.checked_add(*by).ok_or(Error::OVERFLOW)?;
                db.update(key, sum.to_string().into(), "text/plain");
                Reply::Integer(sum)
            }
            Self::IncrFloat(key, by) => increment_float(db, key, by)?,
            Self::DeleteIf(key, guard) => match db.get(key) {
                None => Reply::Integer(0),
                entry => Reply::count(guard.clone()?.holds(entry)? && db.delete(key)),
            },
            Self::Rename {
                from,
                to,
                if_absent,
            } => rename(db, from, to, *if_absent)?,
            Self::Expire(key, expiry, only) => {
                let new = db.draft().expires_ms(*expiry);
                let holds = |entry: &Entry| only.holds(entry.expires_ms, new);
                let is_set = db.get(key).is_some_and(holds);
                if is_set {
                    db.set_expiry(key, *expiry);
                }
                Reply::count(is_set)
            }
            Self::Persist(key) => {
                let expires = db.get(key).is_some_and(|it| it.expires_ms.is_some());
                if expires {
                    db.set_expiry(key, NEVER);
                }
                Reply::count(expires)
            }
            Self::Call(command, args) => command.run(db, args)?,
            Self::Eval(eval) => eval.run(db),
        })
    }
}

impl Query {
    /// Returns the reply for a key in this state at this time, in milliseconds since 1970.
    pub fn reply(self, entry: Option<&Entry>, now_ms: u64) -> Reply {
        match (self, entry) {
            (Self::Value | Self::Length | Self::Range(..) | Self::Digest, Some(entry))
                if entry.is_head() =>
            {
                Error::WRONG_TYPE.into()
            }
            (Self::Value, _) | (Self::Digest, None) => value(entry),
            (Self::Length, _) => Reply::count(entry.map_or(0, |entry| entry.value.len())),
            (Self::Range(..), None) => Reply::bulk(""),
            (Self::Range(first, last), Some(entry)) => {
                Reply::Bulk(range(&entry.value, first, last))
            }
            (Self::Digest, Some(entry)) => Reply::bulk(digest(&entry.value)),
            (Self::Exists, _) => Reply::count(entry.is_some()),
            (Self::Type, _) => Reply::Status(entry.map_or("none", Kind::name_of)),
            (Self::Expiry(_), None) => Reply::Integer(-2),
            (Self::Expiry(format), Some(entry)) => {
                entry.expires_ms.map_or(Reply::Integer(-1), |at| {
                    let ms = at.saturating_sub(if format.is_absolute { 0 } else { now_ms });
                    let unit = u64::from(format.unit_ms);
                    Reply::count((ms + unit / 2) / unit)
                })
            }
        }
    }
}

impl Set {
    fn need(&self) -> Need {
        match (&self.guard, self.returns, self.expiry) {
            (Guard::Compare { .. }, ..) | (_, Returns::OldValue, _) => Need::Value,
            (Guard::Absent | Guard::Present, ..) | (.., Expiry::Keep(_)) => Need::Metadata,
            _ => Need::Nothing,
        }
    }

    fn apply(&self, db: &mut Db<'_>) -> Result<Reply, Error> {
        if self.returns == Returns::OldValue {
            db.string(&self.key)?;
        }
        let old = db.get(&self.key).cloned();
        let is_set = self.guard.holds(old.as_ref())?;
        if is_set {
            db.put(&self.key, self.value.clone(), self.expiry);
        }
        Ok(self.returns.reply(is_set, old.as_ref()))
    }
}

impl Returns {
    /// Returns the reply, given whether the key was set, and its earlier value.
    pub fn reply(self, is_set: bool, old: Option<&Entry>) -> Reply {
        match self {
            Self::Status if is_set => Reply::OK,
            Self::Status => Reply::Null,
            Self::Flag => Reply::count(is_set),
            Self::OldValue => value(old),
        }
    }
}

impl Guard {
    fn holds(&self, entry: Option<&Entry>) -> Result<bool, Error> {
        Ok(match (self, entry) {
            (Self::Always, _) => true,
            (Self::Absent, _) => entry.is_none(),
            (Self::Present, _) => entry.is_some(),
            (Self::Compare { is_equal, .. }, None) => !is_equal,
            (Self::Compare { .. }, Some(entry)) if entry.is_head() => {
                return Err(Error::WRONG_TYPE);
            }
            (
                Self::Compare {
                    operand,
                    is_digest,
                    is_equal,
                },
                Some(entry),
            ) => {
                let matches = match (is_digest, operand.len()) {
                    (false, _) => *operand == entry.value,
                    (true, 16) => operand.eq_ignore_ascii_case(digest(&entry.value).as_bytes()),
                    (true, _) => {
                        return Err(Error::invalid("must be exactly 16 hexadecimal characters"));
                    }
                };
                matches == *is_equal
            }
        })
    }
}

impl ExpireIf {
    fn holds(self, old: Option<u64>, new: Option<u64>) -> bool {
        let order = new.unwrap_or(u64::MAX).cmp(&old.unwrap_or(u64::MAX));
        (!self.has_none || old.is_none())
            && (!self.has_one || old.is_some())
            && (!self.is_later || order.is_gt())
            && (!self.is_earlier || order.is_lt())
    }
}

fn value(entry: Option<&Entry>) -> Reply {
    entry.map_or(Reply::Null, |entry| Reply::Bulk(entry.value.clone()))
}

fn digest(value: &[u8]) -> String {
    format!("{:016x}", xxh3_64(value))
}

fn range(value: &Bytes, first: i64, last: i64) -> Bytes {
    let offset = |given: i64| {
        let distance = usize::try_from(given.unsigned_abs()).unwrap_or(usize::MAX);
        if given < 0 {
            value.len().saturating_sub(distance)
        } else {
            distance
        }
    };
    let (start, end) = (
        offset(first),
        offset(last).saturating_add(1).min(value.len()),
    );
    if start >= end || (last < first && first < 0) {
        return Bytes::new();
    }
    value.slice(start..end)
}

fn set_many(db: &mut Db<'_>, pairs: &[(Bytes, Bytes)], if_absent: bool) -> Reply {
    if if_absent && pairs.iter().any(|(key, _)| db.get(key).is_some()) {
        return Reply::Integer(0);
    }
    for (key, value) in pairs {
        db.put(key, value.clone(), Expiry::Default);
    }
    if if_absent {
        Reply::Integer(1)
    } else {
        Reply::OK
    }
}

fn increment_float(db: &mut Db<'_>, key: &Bytes, by: &[u8]) -> Result<Reply, Error> {
    let old = db.string(key)?.unwrap_or(Bytes::from_static(b"0"));
    let sum = Bytes::from(float::add(&old, by).map_err(|error| match error {
        FloatError::Invalid => Error::NOT_FLOAT,
        FloatError::NotFinite => Error::NOT_FINITE,
    })?);
    db.update(key, sum.clone(), "");
    Ok(Reply::Bulk(sum))
}

fn rename(db: &mut Db<'_>, from: &Bytes, to: &Bytes, if_absent: bool) -> Result<Reply, Error> {
    db.get(from).ok_or(Error::NO_KEY)?;
    let is_moved = from != to && !(if_absent && db.get(to).is_some());
    if is_moved {
        db.rename(from, to);
    }
    Ok(if if_absent {
        Reply::count(is_moved)
    } else {
        Reply::OK
    })
}
