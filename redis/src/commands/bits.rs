//! Commands on the bits of a string. Bit 0 is the highest of the first byte.

use std::ops::Range;

use bytes::Bytes;
use torc_protocol::register::Expiry;

use super::string::{STRING_BYTES_MAX, padded};
use super::{Command, Keys, Outcome, reads, writes};
use crate::args::{integer, is};
use crate::{Db, Error, Reply};

const BAD_OFFSET: Error = Error::fixed("ERR bit offset is not an integer or out of range");

#[rustfmt::skip]
pub(super) static COMMANDS: &[Command] = &[
    reads("getbit", 3, get_bit),
    writes("setbit", 4, set_bit),
    reads("bitcount", -2, count),
    reads("bitpos", -3, position),
    writes("bitop", -4, combine).with_keys(Keys::Range(2, -1, 1)),
    writes("bitfield", -2, |db, args| fields(db, args, true)),
    reads("bitfield_ro", -2, |db, args| fields(db, args, false)),
];

/// Parses a bit offset. With a `#`, it counts fields of `width` bits.
fn offset(text: &[u8], width: Option<u64>) -> Result<u64, Error> {
    let (digits, unit) = text.strip_prefix(b"#").zip(width).unwrap_or((text, 1));
    let number = integer(digits).ok().and_then(|it| u64::try_from(it).ok());
    let offset = number.and_then(|it| it.checked_mul(unit));
    offset
        .filter(|it| it / 8 < STRING_BYTES_MAX)
        .ok_or(BAD_OFFSET)
}

fn bit(value: &[u8], at: u64) -> bool {
    let byte = value.get((at / 8) as usize);
    byte.is_some_and(|byte| byte & (0x80 >> (at % 8)) != 0)
}

fn write_bit(value: &mut [u8], at: u64, is_set: bool) {
    let (byte, mask) = (&mut value[(at / 8) as usize], 0x80 >> (at % 8));
    *byte = if is_set { *byte | mask } else { *byte & !mask };
}

fn get_bit(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let at = offset(&args[1], None)?;
    Ok(Reply::count(bit(
        &db.string(&args[0])?.unwrap_or_default(),
        at,
    )))
}

fn set_bit(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let at = offset(&args[1], None)?;
    if !matches!(&args[2][..], b"0" | b"1") {
        return Err(Error::fixed("ERR bit is not an integer or out of range"));
    }
    let (old, is_set) = (db.string(&args[0])?.unwrap_or_default(), args[2] == "1");
    let len = (at / 8 + 1) as usize;
    if (len > old.len() || bit(&old, at) != is_set)
        && let Some(mut value) = padded(db, &old, len)
    {
        write_bit(&mut value, at, is_set);
        db.update(&args[0], value.into(), "");
    }
    Ok(Reply::count(bit(&old, at)))
}

/// Returns the bits that `[START [END [BYTE | BIT]]]` selects.
fn selected(args: &[Bytes], len: usize) -> Result<Range<u64>, Error> {
    if args.len() > 3 {
        return Err(Error::SYNTAX);
    }
    let number = |at: usize, default| args.get(at).map_or(Ok(default), |it| integer(it));
    let (first, last) = (number(0, 0)?, number(1, -1)?);
    let unit = match args.get(2) {
        Some(unit) if is(unit, "bit") => 1,
        Some(unit) if !is(unit, "byte") => return Err(Error::SYNTAX),
        _ => 8,
    };
    let units = 8 * len as u64 / unit;
    let from_start = |given: i64| match u64::try_from(given) {
        Ok(offset) => offset,
        Err(_) => units.saturating_add_signed(given),
    };
    Ok(unit * from_start(first).min(units)..unit * (from_start(last) + 1).min(units))
}

/// Returns the bytes that hold these bits, with their positions, and a mask of those bits in each.
fn masked(value: &[u8], bits: Range<u64>) -> impl Iterator<Item = (u64, u8, u8)> {
    let bytes = bits.start / 8..if bits.is_empty() {
        0
    } else {
        bits.end.div_ceil(8)
    };
    bytes.map(move |at| {
        let (before, after) = (
            bits.start.saturating_sub(8 * at),
            (8 * at + 8).saturating_sub(bits.end),
        );
        (at, value[at as usize], 0xff >> before & 0xff << after)
    })
}

fn count(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    if args.len() == 2 {
        return Err(Error::SYNTAX);
    }
    selected(&args[1..], 0)?;
    let value = db.string(&args[0])?.unwrap_or_default();
    if let [_, first, last, ..] = args
        && integer(last)? < integer(first)?
        && integer(first)? < 0
    {
        return Ok(Reply::Integer(0));
    }
    db.charge(value.len());
    let bytes = masked(&value, selected(&args[1..], value.len())?);
    let ones = bytes.map(|(_, byte, mask)| u64::from((byte & mask).count_ones()));
    Ok(Reply::count(ones.sum::<u64>()))
}

fn position(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let inversion = match integer(&args[1])? {
        0 => 0xff,
        1 => 0,
        _ => return Err(Error::fixed("ERR The bit argument must be 1 or 0.")),
    };
    selected(&args[2..], 0)?;
    let Some(value) = db.string(&args[0])? else {
        return Ok(Reply::Integer(if inversion == 0 { -1 } else { 0 }));
    };
    db.charge(value.len());
    let bits = selected(&args[2..], value.len())?;
    let found = masked(&value, bits.clone()).find_map(|(at, byte, mask)| {
        let wanted = (byte ^ inversion) & mask;
        (wanted != 0).then(|| 8 * at + u64::from(wanted.leading_zeros()))
    });
    // Without an end, the string counts as padded with zeros.
    let padding = (inversion != 0 && args.len() < 4 && !bits.is_empty()).then_some(bits.end);
    Ok(found.or(padding).map_or(Reply::Integer(-1), Reply::count))
}

fn combine(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let operation: fn(u8, u8) -> u8 = match &args[0].to_ascii_lowercase()[..] {
        b"and" => |a, b| a & b,
        b"or" => |a, b| a | b,
        b"xor" => |a, b| a ^ b,
        b"not" if args.len() == 3 => |a, _| !a,
        b"not" => {
            return Err(Error::fixed(
                "ERR BITOP NOT must be called with a single source key.",
            ));
        }
        _ => return Err(Error::SYNTAX),
    };
    let sources = args[2..]
        .iter()
        .map(|key| Ok(db.string(key)?.unwrap_or_default()));
    let mut sources = sources.collect::<Result<Vec<_>, Error>>()?;
    if is(&args[0], "not") {
        sources.push(Bytes::new());
    }
    let len = sources.iter().map(Bytes::len).max().unwrap_or(0);
    if len == 0 {
        db.delete(&args[1]);
    } else if db.charge(len * sources.len())
        && let Some(mut result) = padded(db, &sources[0], len)
    {
        for source in &sources[1..] {
            for (at, byte) in result.iter_mut().enumerate() {
                *byte = operation(*byte, source.get(at).copied().unwrap_or(0));
            }
        }
        db.put(&args[1], result.into(), Expiry::Default);
    }
    Ok(Reply::count(len))
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Overflow {
    Wrap,
    Saturate,
    Fail,
}

/// One `GET`, `SET` or `INCRBY` of `BITFIELD`.
struct Field {
    bits: Range<u64>,
    /// The numbers that it can hold.
    numbers: Range<i128>,
    /// The argument of a write, and whether it is an increment.
    write: Option<(i64, bool)>,
    overflow: Overflow,
}

impl Field {
    fn parse(kind: &[u8], at: &[u8], overflow: Overflow) -> Result<Self, Error> {
        let width = kind.get(1..).and_then(|it| integer(it).ok());
        let (width, numbers) = match (kind.first(), width) {
            (Some(b'i'), Some(width @ 1..=64)) => (width, -(1 << (width - 1))..1 << (width - 1)),
            (Some(b'u'), Some(width @ 1..=63)) => (width, 0..1 << width),
            _ => {
                return Err(Error::fixed(
                    "ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.",
                ));
            }
        };
        let start = offset(at, Some(width as u64))?;
        Ok(Self {
            bits: start..start + width as u64,
            numbers,
            write: None,
            overflow,
        })
    }

    fn wrap(&self, number: i128) -> i128 {
        let Range { start, end } = self.numbers;
        (number - start).rem_euclid(end - start) + start
    }

    fn read(&self, value: &[u8]) -> i128 {
        let bits = self.bits.clone().map(|at| i128::from(bit(value, at)));
        self.wrap(bits.fold(0, |number, bit| number << 1 | bit))
    }

    fn apply(&self, value: &mut [u8]) -> Reply {
        let old = self.read(value);
        let (wanted, is_increment) = match self.write {
            None => return Reply::count(old),
            Some((by, true)) => (old + i128::from(by), true),
            Some((number, false)) if self.numbers.start == 0 => ((number as u64).into(), false),
            Some((number, false)) => (number.into(), false),
        };
        let new = match self.overflow {
            Overflow::Fail if !self.numbers.contains(&wanted) => return Reply::Null,
            Overflow::Saturate => wanted.clamp(self.numbers.start, self.numbers.end - 1),
            _ => self.wrap(wanted),
        };
        for (shift, at) in self.bits.clone().rev().enumerate() {
            write_bit(value, at, new >> shift & 1 == 1);
        }
        Reply::count(if is_increment { new } else { old })
    }
}

fn fields(db: &mut Db<'_>, args: &[Bytes], may_write: bool) -> Outcome {
    let (mut rest, mut overflow, mut fields) = (&args[1..], Overflow::Wrap, Vec::new());
    loop {
        rest = match rest {
            [] => break,
            [name, kind, at, rest @ ..] if is(name, "get") => {
                fields.push(Field::parse(kind, at, overflow)?);
                rest
            }
            [name, kind, at, number, rest @ ..] if is(name, "set") || is(name, "incrby") => {
                let field = Field::parse(kind, at, overflow)?;
                let write = Some((integer(number)?, is(name, "incrby")));
                fields.push(Field { write, ..field });
                rest
            }
            [name, mode, rest @ ..] if is(name, "overflow") => {
                overflow = match &mode.to_ascii_lowercase()[..] {
                    b"wrap" => Overflow::Wrap,
                    b"sat" => Overflow::Saturate,
                    b"fail" => Overflow::Fail,
                    _ => return Err(Error::fixed("ERR Invalid OVERFLOW type specified")),
                };
                rest
            }
            _ => return Err(Error::SYNTAX),
        };
    }
    let written = fields.iter().filter(|field| field.write.is_some());
    let len = written
        .map(|field| field.bits.end.div_ceil(8) as usize)
        .max();
    if len.is_some() && !may_write {
        return Err(Error::fixed(
            "ERR BITFIELD_RO only supports the GET subcommand",
        ));
    }
    let old = db.string(&args[0])?.unwrap_or_default();
    let Some(mut value) = padded(db, &old, len.unwrap_or(0)) else {
        return Ok(Reply::Null);
    };
    let replies = fields.iter().map(|field| field.apply(&mut value)).collect();
    if old != value {
        db.update(&args[0], value.into(), "");
    }
    Ok(Reply::Array(replies))
}
