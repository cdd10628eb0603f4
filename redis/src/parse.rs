//! Parses the arguments of the commands that have their own [`Op`]. Each function gets them without the command's name, and after the arity check.

use bytes::Bytes;
use torc_protocol::register::Expiry;

use crate::args::{integer, is};
use crate::op::{ExpireIf, Guard, NEVER, Op, Query, Returns, Set, TimeFormat};
use crate::{Error, quoted};

/// The limits of the HTTP API: 36,500 days, and the end of the year 9999.
const TTL_MS_MAX: u64 = 36_500 * 86_400_000;
const EXPIRES_MS_MAX: u64 = 253_402_300_799_999;
const PAST: Expiry = Expiry::At(1);

pub(crate) const SECONDS: TimeFormat = time_format(1_000, false);
pub(crate) const MILLIS: TimeFormat = time_format(1, false);
pub(crate) const AT_SECONDS: TimeFormat = time_format(1_000, true);
pub(crate) const AT_MILLIS: TimeFormat = time_format(1, true);

pub(crate) type Parsed = Result<Op, Error>;

const fn time_format(unit_ms: u16, is_absolute: bool) -> TimeFormat {
    TimeFormat {
        unit_ms,
        is_absolute,
    }
}

pub(crate) fn read(args: &[Bytes], query: Query) -> Op {
    Op::Read(args[0].clone(), query)
}

pub(crate) fn get_range(args: &[Bytes]) -> Parsed {
    Ok(read(
        args,
        Query::Range(integer(&args[1])?, integer(&args[2])?),
    ))
}

pub(crate) fn exists(args: &[Bytes]) -> Op {
    match args {
        [_] => read(args, Query::Exists),
        _ => Op::Exists(args.to_vec()),
    }
}

/// Returns a `SET` of a key and a value without an expiry.
pub(crate) fn set_plain(args: &[Bytes], guard: Guard, returns: Returns) -> Op {
    Op::Set(Set {
        key: args[0].clone(),
        value: args[1].clone(),
        expiry: Expiry::Default,
        guard,
        returns,
    })
}

pub(crate) fn set_expiring(args: &[Bytes], format: TimeFormat, command: &str) -> Parsed {
    Ok(Op::Set(Set {
        key: args[0].clone(),
        value: args[2].clone(),
        expiry: positive_expiry(&args[1], format, command)?,
        guard: Guard::Always,
        returns: Returns::Status,
    }))
}

/// An option that sets the expiry. It may be repeated, but not combined with another.
#[derive(Clone, Copy)]
enum ExpiryOption<'a> {
    /// `KEEPTTL` or `PERSIST`.
    Flag,
    Time(TimeFormat, &'a Bytes),
}

impl<'a> ExpiryOption<'a> {
    fn parse(
        option: &[u8],
        rest: &mut impl Iterator<Item = &'a Bytes>,
        flag: &str,
        earlier: Option<Self>,
    ) -> Result<Self, Error> {
        let formats = [
            ("ex", SECONDS),
            ("px", MILLIS),
            ("exat", AT_SECONDS),
            ("pxat", AT_MILLIS),
        ];
        let format = formats.into_iter().find(|(name, _)| is(option, name));
        match (format, earlier) {
            (None, None | Some(Self::Flag)) if is(option, flag) => Ok(Self::Flag),
            (Some((_, format)), Some(Self::Time(other, _))) if format != other => {
                Err(Error::SYNTAX)
            }
            (Some((_, format)), None | Some(Self::Time(..))) => {
                Ok(Self::Time(format, rest.next().ok_or(Error::SYNTAX)?))
            }
            _ => Err(Error::SYNTAX),
        }
    }
}

/// Returns the guard that compares with `operand`, if `option` names one.
fn comparison(option: &[u8], operand: Option<&Bytes>) -> Option<Guard> {
    let names = ["ifeq", "ifne", "ifdeq", "ifdne"];
    let at = names.iter().position(|name| is(option, name))?;
    Some(Guard::Compare {
        operand: operand?.clone(),
        is_digest: at >= 2,
        is_equal: at % 2 == 0,
    })
}

pub(crate) fn set(args: &[Bytes]) -> Parsed {
    let (mut guard, mut returns, mut expiry) = (Guard::Always, Returns::Status, None);
    let mut guard_name: Option<&Bytes> = None;
    let mut options = args[2..].iter();
    while let Some(option) = options.next() {
        guard = if is(option, "nx") {
            Guard::Absent
        } else if is(option, "xx") {
            Guard::Present
        } else if let Some(guard) = comparison(option, options.as_slice().first()) {
            options.next();
            guard
        } else if is(option, "get") {
            returns = Returns::OldValue;
            continue;
        } else {
            expiry = Some(ExpiryOption::parse(
                option,
                &mut options,
                "keepttl",
                expiry,
            )?);
            continue;
        };
        let earlier = guard_name.replace(option);
        if earlier.is_some_and(|name| !name.eq_ignore_ascii_case(option)) {
            return Err(Error::SYNTAX);
        }
    }
    let expiry = match expiry {
        None => Expiry::Default,
        Some(ExpiryOption::Flag) => Expiry::Keep(None),
        Some(ExpiryOption::Time(format, time)) => positive_expiry(time, format, "set")?,
    };
    Ok(Op::Set(Set {
        key: args[0].clone(),
        value: args[1].clone(),
        expiry,
        guard,
        returns,
    }))
}

pub(crate) fn get_ex(args: &[Bytes]) -> Parsed {
    let (mut options, mut expiry) = (args[1..].iter(), None);
    while let Some(option) = options.next() {
        expiry = Some(ExpiryOption::parse(
            option,
            &mut options,
            "persist",
            expiry,
        )?);
    }
    let expiry = match expiry {
        None => return Ok(read(args, Query::Value)),
        Some(ExpiryOption::Flag) => Ok(NEVER),
        Some(ExpiryOption::Time(format, time)) => positive_expiry(time, format, "getex"),
    };
    Ok(Op::GetEx(args[0].clone(), expiry))
}

pub(crate) fn set_many(args: &[Bytes], if_absent: bool) -> Parsed {
    let (pairs, []) = args.as_chunks::<2>() else {
        return Err(Error::arity(if if_absent { "msetnx" } else { "mset" }));
    };
    if pairs.len() == 1 && !if_absent {
        return Ok(set_plain(args, Guard::Always, Returns::Status));
    }
    let pairs = pairs.iter().map(|pair| pair.clone().into()).collect();
    Ok(Op::SetMany { pairs, if_absent })
}

pub(crate) fn decrement_by(args: &[Bytes]) -> Parsed {
    let by = integer(&args[1])?.checked_neg();
    let by = by.ok_or(Error::fixed("ERR decrement would overflow"))?;
    Ok(Op::Incr(args[0].clone(), by))
}

pub(crate) fn delete_if(args: &[Bytes]) -> Parsed {
    const INVALID: Error = Error::fixed("ERR Invalid condition. Use IFEQ, IFNE, IFDEQ, or IFDNE");
    match args {
        [_] => Ok(Op::Delete(args.to_vec())),
        [key, option, operand] => {
            let guard = comparison(option, Some(operand)).ok_or(INVALID);
            Ok(Op::DeleteIf(key.clone(), guard))
        }
        _ => Err(Error::arity("delex")),
    }
}

pub(crate) fn rename(args: &[Bytes], if_absent: bool) -> Op {
    Op::Rename {
        from: args[0].clone(),
        to: args[1].clone(),
        if_absent,
    }
}

pub(crate) fn expire(args: &[Bytes], format: TimeFormat, command: &str) -> Parsed {
    let mut only = ExpireIf::default();
    for option in &args[2..] {
        match &option.to_ascii_lowercase()[..] {
            b"nx" => only.has_none = true,
            b"xx" => only.has_one = true,
            b"gt" => only.is_later = true,
            b"lt" => only.is_earlier = true,
            _ => {
                return Err(Error::invalid(format!(
                    "Unsupported option {}",
                    quoted(option)
                )));
            }
        }
    }
    if only.has_none && (only.has_one || only.is_later || only.is_earlier) {
        return Err(Error::invalid(
            "NX and XX, GT or LT options at the same time are not compatible",
        ));
    }
    if only.is_later && only.is_earlier {
        return Err(Error::invalid(
            "GT and LT options at the same time are not compatible",
        ));
    }
    let expiry = expiry(integer(&args[1])?, format, command)?;
    Ok(Op::Expire(args[0].clone(), expiry, only))
}

fn positive_expiry(arg: &[u8], format: TimeFormat, command: &str) -> Result<Expiry, Error> {
    match integer(arg)? {
        ..=0 => Err(invalid_expiry(command, "")),
        time => expiry(time, format, command),
    }
}

fn expiry(time: i64, format: TimeFormat, command: &str) -> Result<Expiry, Error> {
    let ms = time.checked_mul(format.unit_ms.into());
    let ms = ms.ok_or_else(|| invalid_expiry(command, ""))?;
    let over_limit = |reason| Error::limit(invalid_expiry(command, reason).message());
    match (u64::try_from(ms).unwrap_or(0), format.is_absolute) {
        (0, _) => Ok(PAST),
        (ms @ ..=EXPIRES_MS_MAX, true) => Ok(Expiry::At(ms)),
        (ms @ ..=TTL_MS_MAX, false) => Ok(Expiry::After(ms)),
        (_, true) => Err(over_limit(": the limit is the year 9999")),
        (_, false) => Err(over_limit(": the limit is 36500 days")),
    }
}

fn invalid_expiry(command: &str, reason: &str) -> Error {
    Error::invalid(format!(
        "invalid expire time in '{command}' command{reason}"
    ))
}
