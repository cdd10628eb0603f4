//! The value types of an RDB file. Their numbers and names are those of Redis's `rdb.h`.

use std::io::Read;

use super::decode::{Decoder, Parsed, corrupt};
use super::group;
use super::packed::{Elements, intset, listpack, ziplist};
use crate::collection::{Builder, Kind, StreamId};

/// A type without data that no server uses. In the copy of a server, it marks a key whose value was not copied.
pub(super) const PLACEHOLDER: u8 = 8;
const FIELD_EXPIRIES: &str = "the hash has fields with an expiry";

/// The server that wrote a file. From type 22 on, they use the same numbers for different things.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Server {
    Redis,
    Valkey,
}

pub(super) enum Value {
    String(Vec<u8>),
    Collection(Builder),
    /// The reason why torc cannot store it.
    Unsupported(String),
}

/// Returns whether [`read`] can decode or skip a type.
pub(super) fn is_known(server: Server, code: u8) -> bool {
    matches!(code, 0..=5 | 7 | PLACEHOLDER | 10..=22)
        || server == Server::Redis && matches!(code, 23..=28)
}

pub(super) fn read<R: Read>(input: &mut Decoder<R>, server: Server, code: u8) -> Parsed<Value> {
    match code {
        0 => input.string().map(Value::String),
        1 => plain(input, Kind::List, |it| Ok([it.string()?])),
        2 => plain(input, Kind::Set, |it| Ok([it.string()?])),
        3 => plain(input, Kind::Zset, |it| Ok([it.string()?, text_score(it)?])),
        4 => plain(input, Kind::Hash, |it| Ok([it.string()?, it.string()?])),
        5 => plain(input, Kind::Zset, |it| {
            let (member, score) = (it.string()?, f64::from_le_bytes(it.array()?));
            Ok([member, format!("{score:?}").into_bytes()])
        }),
        7 => module(input),
        PLACEHOLDER => Ok(unsupported("its type or encoding is not supported")),
        10 => compact(input, Kind::List, ziplist),
        11 => compact(input, Kind::Set, intset),
        12 => compact(input, Kind::Zset, ziplist),
        13 => compact(input, Kind::Hash, ziplist),
        14 => quicklist(input, 1),
        15 => stream(input, 1),
        16 => compact(input, Kind::Hash, listpack),
        17 => compact(input, Kind::Zset, listpack),
        18 => quicklist(input, 2),
        19 => stream(input, 2),
        20 => compact(input, Kind::Set, listpack),
        21 => stream(input, 3),
        22..=25 => expiring_hash(input, server, code),
        26 => stream(input, 4),
        27 => stream(input, 5),
        28 => array(input),
        _ => Err(corrupt("type")),
    }
}

fn unsupported(reason: &str) -> Value {
    Value::Unsupported(reason.to_owned())
}

/// Reads a count and that many items.
fn plain<R: Read, const N: usize>(
    input: &mut Decoder<R>,
    kind: Kind,
    item: impl Fn(&mut Decoder<R>) -> Parsed<[Vec<u8>; N]>,
) -> Parsed<Value> {
    let mut builder = Builder::new(kind);
    input.each(|input| item(input).map(|item| builder.push(&item)))?;
    Ok(Value::Collection(builder))
}

fn text_score(input: &mut Decoder<impl Read>) -> Parsed<Vec<u8>> {
    match input.byte()? {
        253 => Err(corrupt("score")),
        254 => Ok(b"inf".to_vec()),
        255 => Ok(b"-inf".to_vec()),
        len => input.bytes(len.into()),
    }
}

type Unpack = fn(&[u8]) -> Option<Elements<'_>>;

fn unpack(bytes: &[u8], container: Unpack, item_len: usize) -> Parsed<Elements<'_>> {
    let elements = container(bytes).filter(|it| it.len() % item_len == 0);
    elements.ok_or_else(|| corrupt("listpack, ziplist or intset"))
}

fn push_packed(builder: &mut Builder, bytes: &[u8], container: Unpack) -> Parsed<()> {
    let item_len = 1 + usize::from(matches!(builder.kind, Kind::Hash | Kind::Zset));
    for item in unpack(bytes, container, item_len)?.chunks(item_len) {
        builder.push(item);
    }
    Ok(())
}

fn compact(input: &mut Decoder<impl Read>, kind: Kind, container: Unpack) -> Parsed<Value> {
    let mut builder = Builder::new(kind);
    push_packed(&mut builder, &input.string()?, container)?;
    Ok(Value::Collection(builder))
}

fn quicklist(input: &mut Decoder<impl Read>, version: u8) -> Parsed<Value> {
    let mut builder = Builder::new(Kind::List);
    input.each(|input| {
        if version == 1 {
            return push_packed(&mut builder, &input.string()?, ziplist);
        }
        match input.length()? {
            1 => input.string().map(|element| builder.push(&[element])),
            2 => push_packed(&mut builder, &input.string()?, listpack),
            _ => Err(corrupt("list node")),
        }
    })?;
    Ok(Value::Collection(builder))
}

/// Reads a hash whose fields can expire. It keeps this encoding after its last expiry is removed.
fn expiring_hash(input: &mut Decoder<impl Read>, server: Server, code: u8) -> Parsed<Value> {
    let (mut builder, mut has_expiry) = (Builder::new(Kind::Hash), false);
    if code >= 24 {
        let _earliest_expiry = input.array::<8>()?;
    }
    if matches!(code, 23 | 25) {
        for item in unpack(&input.string()?, listpack, 3)?.chunks(3) {
            has_expiry |= *item[2] != *b"0";
            builder.push(&item[..2]);
        }
    } else {
        input.each(|input| {
            has_expiry |= server == Server::Redis && input.length()? != 0;
            builder.push(&[input.string()?, input.string()?]);
            has_expiry |= server == Server::Valkey && i64::from_le_bytes(input.array()?) != -1;
            Ok(())
        })?;
    }
    Ok(if has_expiry {
        unsupported(FIELD_EXPIRIES)
    } else {
        Value::Collection(builder)
    })
}

fn stream(input: &mut Decoder<impl Read>, version: u8) -> Parsed<Value> {
    let mut builder = Builder::new(Kind::Stream);
    input.each(|input| {
        let (base, bytes) = (input.string()?, input.string()?);
        let base = u128::from_be_bytes(base.try_into().map_err(|_| corrupt("stream ID"))?);
        let elements = unpack(&bytes, listpack, 1)?;
        stream_node(&mut builder, ((base >> 64) as u64, base as u64), &elements)
            .ok_or_else(|| corrupt("stream node"))
    })?;
    if input.length()? != builder.length {
        return Err(corrupt("stream length"));
    }
    builder.last_id = Some((input.length()?, input.length()?));
    let (deleted, added) = if version >= 2 {
        // The first ID.
        input.skip_lengths(2)?;
        (
            format!("{}-{}", input.length()?, input.length()?),
            input.length()?,
        )
    } else {
        ("0-0".to_owned(), builder.length)
    };
    let (groups, mut refusal) = (input.length()?, None);
    if groups > 0 {
        builder.push(&["counters", &added.to_string(), &deleted]);
    }
    for _ in 0..groups {
        refusal = refusal.or(group::read(input, version, &mut builder)?);
    }
    let mut producers = 0;
    if version >= 4 {
        // The settings, the producers with their recent IDs, and the counters of `XADD IDMP`.
        input.skip_lengths(2)?;
        producers = input.each(|input| {
            input.string()?;
            input
                .each(|it| it.string().and_then(|_| it.skip_lengths(2)))
                .map(drop)
        })?;
        input.skip_lengths(2)?;
    }
    Ok(match (refusal, producers) {
        (None, 0) => Value::Collection(builder),
        (None, _) => unsupported("the stream has idempotent producers"),
        (Some(reason), _) => unsupported(reason),
    })
}

/// Adds the entries of one listpack. Their IDs are relative to `base`.
fn stream_node(builder: &mut Builder, base: StreamId, elements: &Elements<'_>) -> Option<()> {
    const DELETED: i64 = 1;
    const SAME_FIELDS: i64 = 2;
    let elements: Vec<&[u8]> = elements.iter().map(AsRef::as_ref).collect();
    let integer = |rest: &mut &[&[u8]]| -> Option<i64> {
        std::str::from_utf8(rest.split_off_first()?)
            .ok()?
            .parse()
            .ok()
    };
    // The header has the numbers of live and deleted entries, the shared fields and a terminator.
    let rest = &mut elements.get(2..)?;
    let count = usize::try_from(integer(rest)?).ok()?;
    let shared = rest.split_off(..count)?;
    integer(rest)?;
    while !rest.is_empty() {
        let flags = integer(rest)?;
        let ms = base.0.wrapping_add_signed(integer(rest)?);
        let id = format!("{ms}-{}", base.1.wrapping_add_signed(integer(rest)?));
        let mut item = vec![id.as_bytes()];
        if flags & SAME_FIELDS == 0 {
            let count = usize::try_from(integer(rest)?).ok()?;
            item.extend(rest.split_off(..count.checked_mul(2)?)?);
        } else {
            let pairs = shared.iter().zip(rest.split_off(..shared.len())?);
            item.extend(pairs.flat_map(|(field, value)| [*field, *value]));
        }
        let _element_count = integer(rest)?;
        if flags & DELETED == 0 {
            builder.push(&item);
        }
    }
    Some(())
}

fn array(input: &mut Decoder<impl Read>) -> Parsed<Value> {
    let count = input.length()?;
    let has_cursor = input.length()? != 0;
    input.skip_lengths(has_cursor.into())?;
    for _ in 0..count {
        let _index = input.length()?;
        match input.length()? {
            0 | 3 => drop(input.string()?),
            1 | 2 => drop(input.bytes(8)?),
            _ => return Err(corrupt("array element")),
        }
    }
    Ok(unsupported("the type array is not supported"))
}

fn module(input: &mut Decoder<impl Read>) -> Parsed<Value> {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    // Nine characters of 6 bits, then a version of 10 bits.
    let id = input.length()?;
    let character = |index: u32| char::from(ALPHABET[(id >> (58 - 6 * index)) as usize & 0x3f]);
    let name: String = (0..9).map(character).collect();
    skip_module_data(input)?;
    Ok(unsupported(&format!(
        "the module type {name} is not supported"
    )))
}

/// Skips tagged integers, floats and strings up to their terminator.
pub(super) fn skip_module_data(input: &mut Decoder<impl Read>) -> Parsed<()> {
    loop {
        match input.length()? {
            0 => return Ok(()),
            1 | 2 => input.skip_lengths(1)?,
            3 => drop(input.bytes(4)?),
            4 => drop(input.bytes(8)?),
            5 => drop(input.string()?),
            _ => return Err(corrupt("module data")),
        }
    }
}
