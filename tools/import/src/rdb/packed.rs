//! Redis's compact containers: listpack, ziplist and intset. Each function returns the elements, with integers as
//! decimal text, or `None` if the container is corrupt.

use std::borrow::Cow;

pub(super) type Elements<'a> = Vec<Cow<'a, [u8]>>;

const END: u8 = 0xff;

pub(super) fn listpack(mut input: &[u8]) -> Option<Elements<'_>> {
    let size = input.len();
    let input = &mut input;
    let (declared_size, count) = (unsigned(input, 4)?, unsigned(input, 2)?);
    let mut elements = Vec::new();
    while *input != [END] {
        let before = input.len();
        let first = *input.split_off_first()?;
        elements.push(match first {
            0..0x80 => decimal(first.into()),
            0x80..0xc0 => string(input, usize::from(first & 0x3f))?,
            0xc0..0xe0 => {
                let bits = i16::from_be_bytes([first, *input.split_off_first()?]);
                // Extends the sign of 13 bits.
                decimal(((bits << 3) >> 3).into())
            }
            0xe0..0xf0 => {
                let len = usize::from(first & 0x0f) << 8 | unsigned(input, 1)?;
                string(input, len)?
            }
            0xf0 => {
                let len = unsigned(input, 4)?;
                string(input, len)?
            }
            0xf1..=0xf3 => signed(input, usize::from(first - 0xef))?,
            0xf4 => signed(input, 8)?,
            _ => return None,
        });
        // The element's size follows, 7 bits per byte. Redis pads sizes such as 16,383 with a zero byte.
        let bytes = (before - input.len()).ilog2() as usize / 7 + 1;
        let padding = usize::from(input.first() == Some(&0));
        input.split_off(..bytes + padding)?;
    }
    (declared_size == size && has_count(&elements, count)).then_some(elements)
}

pub(super) fn ziplist(mut input: &[u8]) -> Option<Elements<'_>> {
    let size = input.len();
    let input = &mut input;
    let (declared_size, _tail) = (unsigned(input, 4)?, unsigned(input, 4)?);
    let count = unsigned(input, 2)?;
    let mut elements = Vec::new();
    while *input != [END] {
        // The size of the previous element.
        if *input.split_off_first()? == 0xfe {
            input.split_off(..4)?;
        }
        let first = *input.split_off_first()?;
        elements.push(match first {
            0..0x40 => string(input, first.into())?,
            0x40..0x80 => {
                let len = usize::from(first & 0x3f) << 8 | unsigned(input, 1)?;
                string(input, len)?
            }
            0x80 => {
                let len = u32::from_be_bytes(input.split_off(..4)?.try_into().ok()?);
                string(input, len as usize)?
            }
            0xc0 => signed(input, 2)?,
            0xd0 => signed(input, 4)?,
            0xe0 => signed(input, 8)?,
            0xf0 => signed(input, 3)?,
            0xf1..=0xfd => decimal((first - 0xf1).into()),
            0xfe => signed(input, 1)?,
            _ => return None,
        });
    }
    (declared_size == size && has_count(&elements, count)).then_some(elements)
}

pub(super) fn intset(mut input: &[u8]) -> Option<Elements<'_>> {
    let (width, count) = (unsigned(&mut input, 4)?, unsigned(&mut input, 4)?);
    if ![2, 4, 8].contains(&width) || count.checked_mul(width)? != input.len() {
        return None;
    }
    (input.chunks(width).map(|mut it| signed(&mut it, width))).collect()
}

/// The largest count in a header means that it is unknown.
fn has_count(elements: &Elements<'_>, count: usize) -> bool {
    count == elements.len() || count == usize::from(u16::MAX)
}

fn string<'a>(input: &mut &'a [u8], len: usize) -> Option<Cow<'a, [u8]>> {
    input.split_off(..len).map(Cow::Borrowed)
}

fn unsigned(input: &mut &[u8], width: usize) -> Option<usize> {
    let bytes = input.split_off(..width)?.iter().rev();
    Some(bytes.fold(0, |sum, &byte| sum << 8 | usize::from(byte)))
}

fn signed(input: &mut &[u8], width: usize) -> Option<Cow<'static, [u8]>> {
    let mut bytes = [0; 8];
    bytes[8 - width..].copy_from_slice(input.split_off(..width)?);
    Some(decimal(i64::from_le_bytes(bytes) >> (8 * (8 - width))))
}

fn decimal(number: i64) -> Cow<'static, [u8]> {
    number.to_string().into_bytes().into()
}
