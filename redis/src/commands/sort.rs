//! `SORT` and `SORT_RO`.

use std::cmp::Ordering;

use bytes::Bytes;
use torc_protocol::io::program::{KeyUse, Need};

use super::list::End;
use super::{Command, Outcome, reads, writes};
use crate::args::{self, integer};
use crate::collection::Kind;
use crate::{Db, Error, Reply};

#[rustfmt::skip]
pub(super) static COMMANDS: &[Command] = &[
    writes("sort", -2, |db, args| sort(db, args, true)),
    reads("sort_ro", -2, |db, args| sort(db, args, false)),
];

#[derive(Default)]
struct Options<'a> {
    by: Option<&'a Bytes>,
    limit: Option<(i64, i64)>,
    gets: Vec<&'a Bytes>,
    is_descending: bool,
    is_text: bool,
    target: Option<&'a Bytes>,
}

impl<'a> Options<'a> {
    fn parse(mut args: &'a [Bytes], may_store: bool) -> Result<Self, Error> {
        let mut options = Self::default();
        while let [name, rest @ ..] = args {
            args = rest;
            match (&name.to_ascii_lowercase()[..], rest) {
                (b"asc", _) => options.is_descending = false,
                (b"desc", _) => options.is_descending = true,
                (b"alpha", _) => options.is_text = true,
                (b"limit", [offset, count, rest @ ..]) => {
                    (options.limit, args) = (Some((integer(offset)?, integer(count)?)), rest);
                }
                (b"store", [key, rest @ ..]) if may_store => {
                    (options.target, args) = (Some(key), rest);
                }
                (b"by", [pattern, rest @ ..]) => (options.by, args) = (Some(pattern), rest),
                (b"get", [pattern, rest @ ..]) => {
                    options.gets.push(pattern);
                    args = rest;
                }
                _ => return Err(Error::SYNTAX),
            }
        }
        Ok(options)
    }
}

/// Returns the string or hash field that a pattern such as `user:*->age` names for an element.
fn look_up(db: &mut Db<'_>, pattern: &[u8], element: &Bytes) -> Option<Bytes> {
    if !db.charge(size_of::<Reply>() + pattern.len()) || pattern == b"#" {
        return Some(element.clone());
    }
    let (before, after) = pattern.split_at(memchr::memchr(b'*', pattern)?);
    let arrow = memchr::memmem::find(after, b"->").filter(|at| at + 2 < after.len());
    let after_star = &after[1..arrow.unwrap_or(after.len())];
    let key = Bytes::from([before, element, after_star].concat());
    db.declare_read(&key);
    match arrow {
        Some(at) => db.open(&key, Kind::Hash).ok()?.member(&after[at + 2..]),
        None => db.string(&key).ok()?,
    }
}

fn elements(db: &mut Db<'_>, key: &Bytes) -> Result<(Kind, Vec<Bytes>), Error> {
    let kind = db.get(key).and_then(Kind::of);
    let kind = kind.filter(|it| matches!(it, Kind::Set | Kind::Zset));
    let mut open = db.open(key, kind.unwrap_or(Kind::List))?;
    let all = 0..open.len();
    let elements = match open.kind() {
        Kind::Set => open.members().into_iter().map(|it| it.0).collect(),
        Kind::Zset => open.scored(all).into_iter().map(|it| it.0).collect(),
        _ => open.range(all).into_iter().map(|it| it.1).collect(),
    };
    Ok((open.kind(), elements))
}

fn ordered(
    db: &mut Db<'_>,
    elements: Vec<Bytes>,
    options: &Options<'_>,
) -> Result<Vec<Bytes>, Error> {
    let (mut keyed, mut has_invalid) = (Vec::new(), false);
    for element in elements {
        let weight = look_up(db, options.by.map_or(b"#", |it| it), &element);
        let number = match weight.as_deref().filter(|_| !options.is_text) {
            None | Some(b"") => Some(0.0),
            Some(text) => args::double(text.trim_ascii_start()).ok(),
        };
        has_invalid |= number.is_none();
        let text = if options.is_text {
            weight
        } else {
            Some(element.clone())
        };
        keyed.push(((number, text), element));
    }
    if has_invalid {
        return Err(Error::fixed(
            "ERR One or more scores can't be converted into double",
        ));
    }
    keyed.sort_by(|(a, _), (b, _)| {
        let order = a.partial_cmp(b).unwrap_or(Ordering::Equal);
        if options.is_descending {
            order.reverse()
        } else {
            order
        }
    });
    Ok(keyed.into_iter().map(|(_, element)| element).collect())
}

fn sort(db: &mut Db<'_>, args: &[Bytes], may_store: bool) -> Outcome {
    let options = Options::parse(&args[1..], may_store)?;
    let (kind, mut elements) = elements(db, &args[0])?;
    if options.by.is_none_or(|pattern| pattern.contains(&b'*')) {
        elements = ordered(db, elements, &options)?;
    } else {
        if kind == Kind::Set {
            elements.sort();
        }
        if options.is_descending {
            elements.reverse();
        }
    }
    let (offset, count) = options.limit.unwrap_or((0, -1));
    let selected = elements.iter().skip(offset.max(0) as usize);
    let mut values = Vec::new();
    for element in selected.take(count.cast_unsigned() as usize) {
        if db.has_stopped() {
            break;
        }
        values.extend(options.gets.is_empty().then(|| Some(element.clone())));
        values.extend(options.gets.iter().map(|it| look_up(db, it, element)));
    }
    let Some(key) = options.target else {
        return Ok(Reply::Array(values.into_iter().map(Reply::from).collect()));
    };
    let (need, writes) = (Need::Value, true);
    db.declare(key, KeyUse { need, writes });
    let (mut list, count) = (db.replace(key, Kind::List)?, values.len());
    for value in values {
        list.push(End::Right, value.unwrap_or_default());
    }
    Ok(Reply::count(count))
}
