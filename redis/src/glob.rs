//! The patterns of `SCAN`, `KEYS`, `PSUBSCRIBE` and `CONFIG GET`.
//!
//! Unlike a shell's, they match bytes, and none is invalid: an unclosed `[` runs to the end. Matching never backtracks.
//! Source: Baeza-Yates and Gonnet, "A New Approach to Text Searching" (1992): shift-and.

/// Maximum length of a pattern in bytes.
pub const PATTERN_BYTES_MAX: usize = 4 << 10;
const WORD_BITS: usize = u64::BITS as usize;
/// The work of a match besides the steps of its automaton.
const BASE_WORK: usize = 16;

/// A compiled pattern: the literal bytes at both ends, and what lies between them.
#[derive(Debug)]
pub struct Glob {
    prefix: Vec<u8>,
    suffix: Vec<u8>,
    /// The length of the shortest match.
    len_min: usize,
    middle: Middle,
}

#[derive(Debug)]
enum Middle {
    Nothing,
    Anything,
    Automaton(Automaton),
}

/// Its state `n` means that `n` parts other than stars have matched. A set of states has one bit each.
#[derive(Debug)]
struct Automaton {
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
        let prefix: Vec<_> = parts.iter().map_while(Part::literal).collect();
        let rest = &parts[prefix.len()..];
        let mut suffix: Vec<_> = rest.iter().rev().map_while(Part::literal).collect();
        suffix.reverse();
        let middle = match &rest[..rest.len() - suffix.len()] {
            [] => Middle::Nothing,
            [Part::Star] => Middle::Anything,
            parts => Middle::Automaton(Automaton::new(parts)),
        };
        Some(Self {
            prefix,
            suffix,
            len_min: parts.iter().filter(|part| **part != Part::Star).count(),
            middle,
        })
    }

    /// Returns the bytes with which every match begins.
    pub fn prefix(&self) -> Vec<u8> {
        self.prefix.clone()
    }

    /// Returns [`Self::prefix`] without compiling the pattern.
    pub fn prefix_of(pattern: &[u8]) -> Vec<u8> {
        parse(pattern).iter().map_while(Part::literal).collect()
    }

    /// Returns the steps that matching takes at most for each byte of a text.
    pub fn steps(&self) -> usize {
        match &self.middle {
            Middle::Automaton(automaton) => automaton.loops.len(),
            _ => 1,
        }
    }

    /// Returns about how many steps matching a text of this length takes at most.
    #[inline]
    pub fn work(&self, len: usize) -> usize {
        match &self.middle {
            Middle::Automaton(it) if len >= self.len_min => BASE_WORK + len * it.loops.len(),
            _ => BASE_WORK,
        }
    }

    /// Returns the size of its table in bytes.
    pub fn table_bytes(&self) -> usize {
        match &self.middle {
            Middle::Automaton(automaton) => size_of_val(&automaton.entered[..]),
            _ => 0,
        }
    }

    /// Returns whether all of `text` matches.
    pub fn matches(&self, text: &[u8]) -> bool {
        if text.len() < self.len_min
            || !(self.suffix.is_empty() || text.ends_with(&self.suffix))
            || !(self.prefix.is_empty() || text.starts_with(&self.prefix))
        {
            return false;
        }
        let rest = &text[self.prefix.len()..text.len() - self.suffix.len()];
        match &self.middle {
            Middle::Nothing => rest.is_empty(),
            Middle::Anything => true,
            Middle::Automaton(automaton) => automaton.matches(rest),
        }
    }
}

impl Part {
    fn literal(&self) -> Option<u8> {
        match self {
            Self::Byte(byte) => Some(*byte),
            Self::Star | Self::Class(_) => None,
        }
    }
}

impl Automaton {
    fn new(parts: &[Part]) -> Self {
        let last = parts.iter().filter(|part| **part != Part::Star).count();
        let words = last / WORD_BITS + 1;
        let (mut loops, mut entered, mut state) = (vec![0; words], vec![0; 256 * words], 0);
        for part in parts {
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
        Self {
            last,
            loops,
            entered,
        }
    }

    fn matches(&self, text: &[u8]) -> bool {
        if let [loops] = self.loops[..] {
            let (entered, mut states) = (&self.entered[..256], 1_u64);
            for &byte in text {
                states = ((states << 1) & entered[usize::from(byte)]) | (states & loops);
            }
            return (states >> self.last) & 1 == 1;
        }
        let words = self.loops.len();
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

    /// Returns all strings of up to five of these bytes.
    fn strings(alphabet: &[u8]) -> Vec<Vec<u8>> {
        let (mut all, mut at) = (vec![Vec::new()], 0);
        while all[at].len() < 5 {
            for byte in alphabet {
                all.push([&all[at][..], &[*byte]].concat());
            }
            at += 1;
        }
        all
    }

    fn backtrack(pattern: &[u8], text: &[u8]) -> bool {
        match (pattern, text) {
            ([b'*', rest @ ..], _) => (0..=text.len()).any(|at| backtrack(rest, &text[at..])),
            ([part, rest @ ..], [byte, text @ ..]) => {
                [b'?', *byte].contains(part) && backtrack(rest, text)
            }
            _ => pattern.is_empty() && text.is_empty(),
        }
    }

    #[test]
    fn short_patterns_match_as_by_backtracking() {
        let texts = strings(b"ab");
        for pattern in strings(b"ab*?") {
            let glob = Glob::new(&pattern).unwrap();
            assert_eq!(glob.prefix(), Glob::prefix_of(&pattern));
            for text in &texts {
                assert_eq!(
                    glob.matches(text),
                    backtrack(&pattern, text),
                    "{pattern:?} {text:?}"
                );
            }
        }
    }

    #[test]
    fn patterns_longer_than_a_word_match() {
        for len in [62, 63, 64, 65, 128, 1_000] {
            let run = "a".repeat(len);
            let glob = Glob::new(format!("*{run}*?b").as_bytes()).unwrap();
            assert_eq!(glob.steps(), (len + 1) / 64 + 1);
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
