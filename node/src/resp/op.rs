//! The meaning of each key command, as a pure function of a [`Draft`].

use bytes::Bytes;
use torc_protocol::register::Expiry;
use xxhash_rust::xxh3::xxh3_64;

use super::error::Error;
use super::float::{self, FloatError};
use super::reply::Reply;
use super::request::integer;
use crate::service::keys::{Access, Draft, Entry, KeyError, KeySet, Need};

/// The expiry of a value that never expires.
pub(super) const NEVER: Expiry = Expiry::At(0);

/// A parsed key command. An `Err` in a field is an error that Redis reports only if the key exists.
#[derive(Debug)]
pub(super) enum Op {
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
}

/// A read of one key.
#[derive(Clone, Copy, Debug)]
pub(super) enum Query {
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
pub(super) struct TimeFormat {
    pub(super) unit_ms: u16,
    pub(super) is_absolute: bool,
}

#[derive(Debug)]
pub(super) struct Set {
    pub(super) key: Bytes,
    pub(super) value: Bytes,
    pub(super) expiry: Expiry,
    pub(super) guard: Guard,
    pub(super) returns: Returns,
}

/// The condition of a `SET` or `DELEX`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Guard {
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
pub(super) enum Returns {
    Status,
    Flag,
    OldValue,
}

/// The options of `EXPIRE`. No expiry counts as later than any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ExpireIf {
    pub(super) has_none: bool,
    pub(super) has_one: bool,
    pub(super) is_later: bool,
    pub(super) is_earlier: bool,
}

impl Op {
    /// Returns the length of the command's list of keys, or 1 if it has none.
    pub(super) fn key_count(&self) -> usize {
        match self {
            Self::GetMany(keys) | Self::Exists(keys) | Self::Delete(keys) => keys.len(),
            Self::SetMany { pairs, .. } => pairs.len(),
            _ => 1,
        }
    }

    /// Adds the command's keys to `set`.
    pub(super) fn add_keys(&self, set: &mut KeySet) {
        let (read, write) = (Access::Read, Access::Write);
        let mut add = |keys: &[Bytes], access, need| {
            for key in keys {
                set.add(key, access, need);
            }
        };
        let one = std::slice::from_ref;
        match self {
            Self::Read(key, Query::Exists | Query::Type | Query::Expiry(_)) => {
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
        }
        set.bytes += match self {
            Self::Set(Set { value, .. }) | Self::Append(_, value) => value.len(),
            Self::SetMany { pairs, .. } => pairs.iter().map(|(_, value)| value.len()).sum(),
            _ => 0,
        };
    }

    /// Evaluates the command. Its own errors are replies; an `Err` is a limit of torc, and fails the whole transaction.
    pub(super) fn apply(&self, draft: &mut Draft) -> Result<Reply, KeyError> {
        Ok(match self {
            Self::Read(key, query) => query.reply(draft.get(key), draft.now_ms()),
            Self::GetMany(keys) => {
                Reply::Array(keys.iter().map(|it| value(draft.get(it))).collect())
            }
            Self::Exists(keys) => Reply::count(keys.iter().filter_map(|it| draft.get(it)).count()),
            Self::Delete(keys) => {
                Reply::count(keys.iter().filter_map(|it| draft.delete(it)).count())
            }
            Self::Set(set) => set.apply(draft)?,
            Self::SetMany { pairs, if_absent } => set_many(draft, pairs, *if_absent)?,
            Self::Append(key, suffix) => {
                let old = draft.get(key).map_or(&[][..], |entry| &entry.value);
                let new = [old, suffix].concat();
                let len = new.len();
                draft.update(key, new.into(), "")?;
                Reply::count(len)
            }
            Self::GetDel(key) => value(draft.delete(key).as_ref()),
            Self::GetEx(key, expiry) => match (draft.get(key).cloned(), expiry) {
                (None, _) => Reply::Null,
                (_, Err(error)) => error.clone().into(),
                (Some(entry), Ok(expiry)) => {
                    if *expiry != NEVER || entry.expires_ms.is_some() {
                        draft.set_expiry(key, *expiry);
                    }
                    Reply::Bulk(entry.value)
                }
            },
            Self::Incr(key, by) => {
                let old = draft.get(key).map_or(Some(0), |it| integer(&it.value));
                match old.map(|old| old.checked_add(*by)) {
                    None => Error::NOT_INTEGER.into(),
                    Some(None) => Error::OVERFLOW.into(),
                    Some(Some(sum)) => {
                        draft.update(key, sum.to_string().into(), "text/plain")?;
                        Reply::Integer(sum)
                    }
                }
            }
            Self::IncrFloat(key, by) => increment_float(draft, key, by)?,
            Self::DeleteIf(key, guard) => match (draft.get(key), guard) {
                (None, _) => Reply::Integer(0),
                (_, Err(error)) => error.clone().into(),
                (entry, Ok(guard)) => match guard.holds(entry) {
                    Ok(holds) => Reply::count(holds && draft.delete(key).is_some()),
                    Err(error) => error.into(),
                },
            },
            Self::Rename {
                from,
                to,
                if_absent,
            } => rename(draft, from, to, *if_absent),
            Self::Expire(key, expiry, only) => {
                let new = draft.expires_ms(*expiry);
                let holds = |entry: &Entry| only.holds(entry.expires_ms, new);
                let is_set = draft.get(key).is_some_and(holds);
                if is_set {
                    draft.set_expiry(key, *expiry);
                }
                Reply::count(is_set)
            }
            Self::Persist(key) => {
                let expires = draft.get(key).is_some_and(|it| it.expires_ms.is_some());
                if expires {
                    draft.set_expiry(key, NEVER);
                }
                Reply::count(expires)
            }
        })
    }
}

impl Query {
    pub(super) fn reply(self, entry: Option<&Entry>, now_ms: u64) -> Reply {
        match (self, entry) {
            (Self::Value, _) | (Self::Digest, None) => value(entry),
            (Self::Length, _) => Reply::count(entry.map_or(0, |entry| entry.value.len())),
            (Self::Range(..), None) => Reply::bulk(""),
            (Self::Range(first, last), Some(entry)) => {
                Reply::Bulk(range(&entry.value, first, last))
            }
            (Self::Digest, Some(entry)) => Reply::bulk(digest(&entry.value)),
            (Self::Exists, _) => Reply::count(entry.is_some()),
            (Self::Type, _) => Reply::Status(entry.map_or("none", |_| "string")),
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

    fn apply(&self, draft: &mut Draft) -> Result<Reply, KeyError> {
        let old = draft.get(&self.key).cloned();
        let is_set = match self.guard.holds(old.as_ref()) {
            Ok(holds) => holds,
            Err(error) => return Ok(error.into()),
        };
        if is_set {
            draft.put(&self.key, self.value.clone(), self.expiry)?;
        }
        Ok(self.returns.reply(is_set, old.as_ref()))
    }
}

impl Returns {
    pub(super) fn reply(self, is_set: bool, old: Option<&Entry>) -> Reply {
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

fn set_many(
    draft: &mut Draft,
    pairs: &[(Bytes, Bytes)],
    if_absent: bool,
) -> Result<Reply, KeyError> {
    if if_absent && pairs.iter().any(|(key, _)| draft.get(key).is_some()) {
        return Ok(Reply::Integer(0));
    }
    for (key, value) in pairs {
        draft.put(key, value.clone(), Expiry::Default)?;
    }
    Ok(if if_absent {
        Reply::Integer(1)
    } else {
        Reply::OK
    })
}

fn increment_float(draft: &mut Draft, key: &Bytes, by: &[u8]) -> Result<Reply, KeyError> {
    let old = draft.get(key).map_or(&b"0"[..], |entry| &entry.value);
    Ok(match float::add(old, by) {
        Ok(sum) => {
            let sum = Bytes::from(sum);
            draft.update(key, sum.clone(), "")?;
            Reply::Bulk(sum)
        }
        Err(FloatError::Invalid) => Error::invalid("value is not a valid float").into(),
        Err(FloatError::NotFinite) => {
            Error::invalid("increment would produce NaN or Infinity").into()
        }
    })
}

fn rename(draft: &mut Draft, from: &Bytes, to: &Bytes, if_absent: bool) -> Reply {
    if draft.get(from).is_none() {
        return Error::invalid("no such key").into();
    }
    let is_moved = from != to && !(if_absent && draft.get(to).is_some());
    if is_moved {
        draft.rename(from, to);
    }
    if if_absent {
        Reply::count(is_moved)
    } else {
        Reply::OK
    }
}
