//! Lua's patterns. Its own matcher can neither be interrupted nor limit its recursion, so a script could hang or crash a
//! node with it.
//!
//! Source: Lua 5.1 Reference Manual, section 5.4.1.

use std::ops::Range;

use super::budget::Budget;

const DEPTH_MAX: usize = 200;
const CAPTURES_MAX: usize = 32;
/// The budget is checked after this many steps.
const CHECK_STEPS: usize = 8_192;

#[derive(Clone, Debug)]
pub(super) enum Capture {
    /// It began here, and has not ended.
    Open(usize),
    Text(Range<usize>),
    Position(usize),
}

pub(super) struct Matcher<'a> {
    text: &'a [u8],
    budget: &'a Budget,
    /// Those of the last match.
    pub(super) captures: Vec<Capture>,
    steps: usize,
}

/// The end of a match, if there is one.
type Matched = mlua::Result<Option<usize>>;

fn invalid(message: &str) -> mlua::Error {
    mlua::Error::runtime(message)
}

/// Splits a pattern after its first character class.
fn split_class(pattern: &[u8]) -> mlua::Result<(&[u8], &[u8])> {
    let len = match pattern {
        [b'%'] => return Err(invalid("malformed pattern (ends with '%')")),
        [b'%', ..] => 2,
        [b'[', rest @ ..] => {
            // The first member may be a `]`.
            let mut at = if rest.first() == Some(&b'^') { 2 } else { 1 };
            loop {
                at += if pattern.get(at) == Some(&b'%') { 2 } else { 1 };
                match pattern.get(at) {
                    None => return Err(invalid("malformed pattern (missing ']')")),
                    Some(b']') => break at + 1,
                    Some(_) => {}
                }
            }
        }
        _ => 1,
    };
    Ok(pattern.split_at(len))
}

fn contains(class: &[u8], byte: u8) -> bool {
    match class {
        b"." => true,
        [b'%', letter] => {
            let is_member = match letter.to_ascii_lowercase() {
                b'a' => byte.is_ascii_alphabetic(),
                b'c' => byte.is_ascii_control(),
                b'd' => byte.is_ascii_digit(),
                b'l' => byte.is_ascii_lowercase(),
                b'p' => byte.is_ascii_punctuation(),
                b's' => byte.is_ascii_whitespace() || byte == 0x0b,
                b'u' => byte.is_ascii_uppercase(),
                b'w' => byte.is_ascii_alphanumeric(),
                b'x' => byte.is_ascii_hexdigit(),
                b'z' => byte == 0,
                _ => return *letter == byte,
            };
            is_member == letter.is_ascii_lowercase()
        }
        [b'[', b'^', members @ .., _] => !set_contains(members, byte),
        [b'[', members @ .., _] => set_contains(members, byte),
        _ => class == [byte],
    }
}

fn set_contains(mut members: &[u8], byte: u8) -> bool {
    loop {
        let (is_member, rest) = match members {
            [] => return false,
            [b'%', _, rest @ ..] => (contains(&members[..2], byte), rest),
            [first, b'-', last, rest @ ..] => ((*first..=*last).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
        if is_member {
            return true;
        }
        members = rest;
    }
}

impl<'a> Matcher<'a> {
    pub(super) fn new(text: &'a [u8], budget: &'a Budget) -> Self {
        Self {
            text,
            budget,
            captures: Vec::new(),
            steps: 0,
        }
    }

    /// Returns the first match that begins at one of these positions. `^` is an ordinary character here.
    pub(super) fn find(
        &mut self,
        pattern: &[u8],
        starts: Range<usize>,
    ) -> mlua::Result<Option<Range<usize>>> {
        for start in starts {
            self.captures.clear();
            if let Some(end) = self.run(start, pattern, 0)? {
                return Ok(Some(start..end));
            }
        }
        Ok(None)
    }

    fn count_steps(&mut self, steps: usize) -> mlua::Result<()> {
        self.steps += steps;
        if self.steps < CHECK_STEPS {
            return Ok(());
        }
        self.steps = 0;
        self.budget.check()
    }

    fn has(&mut self, at: usize, class: &[u8]) -> mlua::Result<bool> {
        self.count_steps(class.len())?;
        Ok(self.text.get(at).is_some_and(|byte| contains(class, *byte)))
    }

    fn run(&mut self, mut at: usize, mut pattern: &[u8], depth: usize) -> Matched {
        if depth > DEPTH_MAX {
            return Err(self.budget.refuse("pattern too complex"));
        }
        loop {
            self.count_steps(1)?;
            let (end, rest) = match pattern {
                [] => return Ok(Some(at)),
                b"$" => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', rest @ ..] => {
                    return self.open(Capture::Position(at), at, rest, depth);
                }
                [b'(', rest @ ..] => return self.open(Capture::Open(at), at, rest, depth),
                [b')', rest @ ..] => return self.close(at, rest, depth),
                [b'%', b'b', open, close, rest @ ..] => (self.balanced(at, *open, *close)?, rest),
                [b'%', b'b', ..] => return Err(invalid("unbalanced pattern")),
                [b'%', b'f', b'[', ..] => {
                    let (class, rest) = split_class(&pattern[2..])?;
                    self.count_steps(class.len())?;
                    let has = |at: usize| contains(class, self.text.get(at).copied().unwrap_or(0));
                    ((has(at) && !has(at.wrapping_sub(1))).then_some(at), rest)
                }
                [b'%', b'f', ..] => return Err(invalid("missing '[' after '%f' in pattern")),
                [b'%', digit @ b'0'..=b'9', rest @ ..] => (self.repeated(at, *digit)?, rest),
                _ => match split_class(pattern)? {
                    (class, [mode @ (b'?' | b'*' | b'+' | b'-'), rest @ ..]) => {
                        return self.repeat(at, (class, *mode), rest, depth + 1);
                    }
                    (class, rest) => (self.has(at, class)?.then_some(at + 1), rest),
                },
            };
            let Some(end) = end else { return Ok(None) };
            (at, pattern) = (end, rest);
        }
    }

    fn repeat(
        &mut self,
        start: usize,
        (class, mode): (&[u8], u8),
        rest: &[u8],
        depth: usize,
    ) -> Matched {
        let mut end = start;
        if mode == b'-' {
            loop {
                let matched = self.run(end, rest, depth)?;
                if matched.is_some() || !self.has(end, class)? {
                    return Ok(matched);
                }
                end += 1;
            }
        }
        while (mode != b'?' || end == start) && self.has(end, class)? {
            end += 1;
        }
        for at in (start + usize::from(mode == b'+')..=end).rev() {
            if let Some(end) = self.run(at, rest, depth)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    fn open(&mut self, capture: Capture, at: usize, rest: &[u8], depth: usize) -> Matched {
        if self.captures.len() >= CAPTURES_MAX {
            return Err(invalid("too many captures"));
        }
        self.captures.push(capture);
        let matched = self.run(at, rest, depth + 1)?;
        if matched.is_none() {
            self.captures.pop();
        }
        Ok(matched)
    }

    fn close(&mut self, at: usize, rest: &[u8], depth: usize) -> Matched {
        let open = self
            .captures
            .iter()
            .rposition(|it| matches!(it, Capture::Open(_)));
        let Some((index, &Capture::Open(start))) = open.map(|it| (it, &self.captures[it])) else {
            return Err(invalid("invalid pattern capture"));
        };
        self.captures[index] = Capture::Text(start..at);
        let matched = self.run(at, rest, depth + 1)?;
        if matched.is_none() {
            self.captures[index] = Capture::Open(start);
        }
        Ok(matched)
    }

    fn balanced(&mut self, start: usize, open: u8, close: u8) -> Matched {
        let mut level = usize::from(self.text.get(start) == Some(&open));
        let mut at = start + 1;
        while level > 0
            && let Some(&byte) = self.text.get(at)
        {
            self.count_steps(1)?;
            at += 1;
            if byte == close && level == 1 {
                return Ok(Some(at));
            }
            level = if byte == close {
                level - 1
            } else {
                level + usize::from(byte == open)
            };
        }
        Ok(None)
    }

    fn repeated(&mut self, at: usize, digit: u8) -> Matched {
        match self
            .captures
            .get(usize::from(digit.wrapping_sub(b'1')))
            .cloned()
        {
            Some(Capture::Text(range)) => {
                self.count_steps(range.len())?;
                let end = at + range.len();
                Ok(self.text[at..]
                    .starts_with(&self.text[range])
                    .then_some(end))
            }
            Some(Capture::Position(_)) => Ok(None),
            _ => Err(invalid("invalid capture index")),
        }
    }
}
