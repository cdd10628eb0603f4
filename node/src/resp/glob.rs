//! The patterns of `SCAN`, `KEYS` and `CONFIG GET`. This file is also compiled into a fuzz target.
//!
//! Unlike a shell's, they match bytes, and none is invalid: an unclosed `[` runs to the end.

/// Maximum length of a pattern in bytes. Matching takes up to the product of both lengths.
pub(crate) const PATTERN_BYTES_MAX: usize = 4 << 10;

#[derive(Debug)]
pub(crate) struct Glob(Vec<Part>);

#[derive(Debug, PartialEq, Eq)]
enum Part {
    Star,
    Byte(u8),
    /// One bit for each byte that matches.
    Class([u64; 4]),
}

impl Glob {
    /// Returns `None` if the pattern is too long.
    pub(crate) fn new(mut pattern: &[u8]) -> Option<Self> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return None;
        }
        let mut parts = Vec::new();
        loop {
            let (part, rest) = match pattern {
                [] => return Some(Self(parts)),
                [b'*', rest @ ..] => (Part::Star, rest),
                [b'?', rest @ ..] => (Part::Class([u64::MAX; 4]), rest),
                [b'[', b'^', rest @ ..] => class(rest, true),
                [b'[', rest @ ..] => class(rest, false),
                [b'\\', byte, rest @ ..] | [byte, rest @ ..] => (Part::Byte(*byte), rest),
            };
            parts.push(part);
            pattern = rest;
        }
    }

    /// Returns the bytes with which every match begins.
    pub(crate) fn prefix(&self) -> Vec<u8> {
        let literal = |part: &Part| match part {
            Part::Byte(byte) => Some(*byte),
            Part::Star | Part::Class(_) => None,
        };
        self.0.iter().map_while(literal).collect()
    }

    pub(crate) fn matches(&self, text: &[u8]) -> bool {
        let (mut part, mut at) = (0, 0);
        // Only the last star needs backtracking: the part after it, and the end of the text that it covers.
        let mut star = None;
        while let Some(&byte) = text.get(at) {
            let is_match = match self.0.get(part) {
                Some(Part::Star) => {
                    part += 1;
                    star = Some((part, at));
                    continue;
                }
                Some(Part::Byte(expected)) => *expected == byte,
                Some(Part::Class(bits)) => (bits[usize::from(byte / 64)] >> (byte % 64)) & 1 == 1,
                None => false,
            };
            (part, at) = match &mut star {
                _ if is_match => (part + 1, at + 1),
                Some((after, end)) => {
                    *end += 1;
                    (*after, *end)
                }
                None => return false,
            };
        }
        self.0[part..].iter().all(|part| *part == Part::Star)
    }
}

fn class(mut pattern: &[u8], is_negated: bool) -> (Part, &[u8]) {
    let mut bits = [0_u64; 4];
    let rest = loop {
        let (first, last, rest) = match pattern {
            [] => break pattern,
            [b']', rest @ ..] => break rest,
            [b'\\', byte, rest @ ..] => (byte, byte, rest),
            [first, b'-', last, rest @ ..] => (first, last, rest),
            [byte, rest @ ..] => (byte, byte, rest),
        };
        for byte in *first.min(last)..=*first.max(last) {
            bits[usize::from(byte / 64)] |= 1 << (byte % 64);
        }
        pattern = rest;
    };
    let bits = bits.map(|word| if is_negated { !word } else { word });
    (Part::Class(bits), rest)
}
