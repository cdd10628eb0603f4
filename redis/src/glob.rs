//! The patterns of `SCAN`, `KEYS` and `CONFIG GET`.
//!
//! Unlike a shell's, they match bytes, and none is invalid: an unclosed `[` runs to the end. Matching never backtracks.
//! Source: Baeza-Yates and Gonnet, "A New Approach to Text Searching" (1992): shift-and.

/// Maximum length of a pattern in bytes.
pub const PATTERN_BYTES_MAX: usize = 4 << 10;
const WORD_BITS: usize = u64::BITS as usize;

/// An automaton whose state `n` means that `n` parts other than stars have matched. A set of states has one bit each.
#[derive(Debug)]
pub struct Glob {
    prefix: Vec<u8>,
    /// The last state, which accepts.
    last: usize,
    /// The states that a star follows.
    loops: Vec<u64>,
    /// For each byte, the states that it leads into.
    entered: Vec<u64>,
}

#[derive(Debug, PartialEq, Eq)]
enum Part {
    Star,
    Byte(u8),
    /// One bit for each byte that matches.
    Class([u64; 4]),
}

impl Glob {
    /// Returns `None` if the pattern is too long.
    pub fn new(pattern: &[u8]) -> Option<Self> {
        if pattern.len() > PATTERN_BYTES_MAX {
            return None;
        }
        let parts = parse(pattern);
        let literal = |part: &Part| match part {
            Part::Byte(byte) => Some(*byte),
            Part::Star | Part::Class(_) => None,
        };
        let last = parts.iter().filter(|part| **part != Part::Star).count();
        let words = last / WORD_BITS + 1;
        let (mut loops, mut entered, mut state) = (vec![0; words], vec![0; 256 * words], 0);
        for part in &parts {
            state += usize::from(*part != Part::Star);
            let (word, bit) = (state / WORD_BITS, state % WORD_BITS);
            match part {
                Part::Star => loops[word] |= 1 << bit,
                Part::Byte(byte) => entered[usize::from(*byte) * words + word] |= 1 << bit,
                Part::Class(bits) => {
                    for byte in 0..256 {
                        entered[byte * words + word] |=
                            ((bits[byte / 64] >> (byte % 64)) & 1) << bit;
                    }
                }
            }
        }
        Some(Self {
            prefix: parts.iter().map_while(literal).collect(),
            last,
            loops,
            entered,
        })
    }

    /// Returns the bytes with which every match begins.
    pub fn prefix(&self) -> Vec<u8> {
        self.prefix.clone()
    }

    /// Returns the steps that matching takes for each byte of a text.
    pub fn steps(&self) -> usize {
        self.loops.len()
    }

    /// Returns the size of its table in bytes.
    pub fn table_bytes(&self) -> usize {
        size_of_val(&self.entered[..])
    }

    /// Returns whether all of `text` matches.
    pub fn matches(&self, text: &[u8]) -> bool {
        if text.len() < self.last {
            return false;
        }
        let words = self.steps();
        let mut states = vec![0_u64; words];
        states[0] = 1;
        for &byte in text {
            let entered = &self.entered[usize::from(byte) * words..][..words];
            let mut carry = 0;
            for ((word, entered), loops) in states.iter_mut().zip(entered).zip(&self.loops) {
                let advanced = (*word << 1) | carry;
                carry = *word >> (WORD_BITS - 1);
                *word = (advanced & entered) | (*word & loops);
            }
        }
        (states[words - 1] >> (self.last % WORD_BITS)) & 1 == 1
    }
}

fn parse(mut pattern: &[u8]) -> Vec<Part> {
    let mut parts = Vec::new();
    loop {
        let (part, rest) = match pattern {
            [] => return parts,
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_longer_than_a_word_match() {
        for len in [62, 63, 64, 65, 128, 1_000] {
            let run = "a".repeat(len);
            let glob = Glob::new(format!("*{run}*?b").as_bytes()).unwrap();
            assert_eq!(glob.steps(), (len + 2) / 64 + 1);
            for (text, matches) in [
                (format!("{run}xb"), true),
                (format!("ax{run}aabb"), true),
                (format!("{run}b"), false),
                (format!("x{}xxb", &run[1..]), false),
                (format!("{run}xbx"), false),
            ] {
                assert_eq!(glob.matches(text.as_bytes()), matches, "{text}");
            }
        }
    }
}
