//! `cjson.decode`. Beyond JSON, it accepts what Redis does: any bytes in strings, and the numbers of C's `strtod`.
//!
//! It builds Lua values directly, so that the script's memory limit applies.

use mlua::{Lua, Value};

use crate::script::budget::Budget;
use crate::script::convert::DEPTH_MAX;

enum Token {
    Scalar(Value),
    /// One of `{}[]:,`.
    Symbol(u8),
    End,
    Invalid(&'static str),
}

struct Decoder<'a> {
    lua: &'a Lua,
    budget: &'a Budget,
    rest: &'a [u8],
    len: usize,
    /// The offset of the last token, or of the fault in it.
    offset: usize,
}

pub(super) fn decode(lua: &Lua, budget: &Budget, text: &[u8]) -> mlua::Result<Value> {
    if matches!(text, [0, _, ..] | [_, 0, ..]) {
        return Err(mlua::Error::runtime(
            "JSON parser does not support UTF-16 or UTF-32",
        ));
    }
    let len = memchr::memchr(0, text).unwrap_or(text.len());
    let mut decoder = Decoder {
        lua,
        budget,
        rest: &text[..len],
        len,
        offset: 0,
    };
    let first = decoder.token()?;
    let value = decoder.value(first, 0)?;
    match decoder.token()? {
        Token::End => Ok(value),
        other => Err(decoder.expected("the end", &other)),
    }
}

impl Decoder<'_> {
    fn value(&mut self, first: Token, depth: usize) -> mlua::Result<Value> {
        let (closing, separator) = match first {
            Token::Scalar(value) => return Ok(value),
            Token::Symbol(b'[') => (b']', "comma or array end"),
            Token::Symbol(b'{') => (b'}', "comma or object end"),
            other => return Err(self.expected("value", &other)),
        };
        if depth >= DEPTH_MAX {
            return Err(mlua::Error::runtime(format!(
                "Found too many nested data structures ({}) at character {}",
                depth + 1,
                self.offset + 1
            )));
        }
        let (table, mut token, mut len) = (self.lua.create_table()?, self.token()?, 0);
        if matches!(token, Token::Symbol(symbol) if symbol == closing) {
            return Ok(Value::Table(table));
        }
        loop {
            len += 1;
            let (key, first) = match closing {
                b']' => (Value::Integer(len), token),
                _ => (self.key(token)?, self.token()?),
            };
            table.raw_set(key, self.value(first, depth + 1)?)?;
            match self.token()? {
                Token::Symbol(b',') => token = self.token()?,
                Token::Symbol(symbol) if symbol == closing => return Ok(Value::Table(table)),
                other => return Err(self.expected(separator, &other)),
            }
        }
    }

    /// Returns the key of an object's member, and skips its colon.
    fn key(&mut self, token: Token) -> mlua::Result<Value> {
        let Token::Scalar(key @ Value::String(_)) = token else {
            return Err(self.expected("object key string", &token));
        };
        match self.token()? {
            Token::Symbol(b':') => Ok(key),
            other => Err(self.expected("colon", &other)),
        }
    }

    fn expected(&self, wanted: &str, found: &Token) -> mlua::Error {
        let found = match found {
            Token::Scalar(Value::String(_)) => "T_STRING",
            Token::Scalar(Value::Number(_)) => "T_NUMBER",
            Token::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Token::Scalar(_) => "T_NULL",
            Token::Symbol(b'{') => "T_OBJ_BEGIN",
            Token::Symbol(b'}') => "T_OBJ_END",
            Token::Symbol(b'[') => "T_ARR_BEGIN",
            Token::Symbol(b']') => "T_ARR_END",
            Token::Symbol(b':') => "T_COLON",
            Token::Symbol(_) => "T_COMMA",
            Token::End => "T_END",
            Token::Invalid(fault) => fault,
        };
        let position = self.offset + 1;
        mlua::Error::runtime(format!(
            "Expected {wanted} but found {found} at character {position}"
        ))
    }

    fn token(&mut self) -> mlua::Result<Token> {
        self.budget.check()?;
        self.skip_while(|byte| b" \t\r\n".contains(byte));
        self.offset = self.len - self.rest.len();
        let token;
        (token, self.rest) = match self.rest {
            [] => return Ok(Token::End),
            [
                symbol @ (b'{' | b'}' | b'[' | b']' | b':' | b','),
                rest @ ..,
            ] => (Token::Symbol(*symbol), rest),
            [b't', b'r', b'u', b'e', rest @ ..] => (Token::Scalar(Value::Boolean(true)), rest),
            [b'f', b'a', b'l', b's', b'e', rest @ ..] => {
                (Token::Scalar(Value::Boolean(false)), rest)
            }
            [b'n', b'u', b'l', b'l', rest @ ..] => (Token::Scalar(Value::NULL), rest),
            [b'"', ..] => return self.string(),
            [b'+' | b'-', ..] => return self.number("invalid number"),
            [b'.', ..] => return Ok(Token::Invalid("invalid token")),
            _ => return self.number("invalid token"),
        };
        Ok(token)
    }

    /// Returns whether it has skipped anything.
    fn skip_while(&mut self, is_skipped: impl Fn(&u8) -> bool) -> bool {
        let count = self.rest.iter().take_while(|it| is_skipped(it)).count();
        self.rest = &self.rest[count..];
        count > 0
    }

    /// Skips the first of these words that follows, in any case. Returns whether there was one.
    fn skip_word(&mut self, words: &[&str]) -> bool {
        let rest = words.iter().find_map(|word| {
            let (start, rest) = self.rest.split_at_checked(word.len())?;
            start.eq_ignore_ascii_case(word.as_bytes()).then_some(rest)
        });
        self.rest = rest.unwrap_or(self.rest);
        rest.is_some()
    }

    /// Runs `skip`, and undoes it if it returns false.
    fn attempt(&mut self, skip: impl FnOnce(&mut Self) -> bool) -> bool {
        let (before, is_skipped) = (self.rest, skip(self));
        if !is_skipped {
            self.rest = before;
        }
        is_skipped
    }

    /// Skips digits with an optional point and exponent. Returns whether there were any.
    fn skip_digits(&mut self, is_digit: fn(&u8) -> bool, exponent: [&str; 3]) -> bool {
        let has_integer = self.skip_while(is_digit);
        let has_fraction = self.skip_word(&["."]) && self.skip_while(is_digit);
        self.attempt(|it| it.skip_word(&exponent) && it.skip_while(u8::is_ascii_digit));
        has_integer || has_fraction
    }

    fn number(&mut self, fault: &'static str) -> mlua::Result<Token> {
        let start = self.rest;
        self.skip_word(&["+", "-"]);
        if self.skip_word(&["nan"]) {
            self.attempt(|it| {
                let is_open = it.skip_word(&["("]);
                it.skip_while(|byte| byte.is_ascii_alphanumeric() || *byte == b'_');
                is_open && it.skip_word(&[")"])
            });
        } else if !self.skip_word(&["infinity", "inf"])
            && !self.attempt(|it| {
                it.skip_word(&["0x"]) && it.skip_digits(u8::is_ascii_hexdigit, ["p+", "p-", "p"])
            })
            && !self.skip_digits(u8::is_ascii_digit, ["e+", "e-", "e"])
        {
            return Ok(Token::Invalid(fault));
        }
        let text = &start[..start.len() - self.rest.len()];
        let mut number = str::from_utf8(text).ok().and_then(|it| it.parse().ok());
        if number.is_none() {
            // Only Lua parses hexadecimal numbers and the payload of a NaN.
            number = self
                .lua
                .coerce_number(Value::String(self.lua.create_string(text)?))?;
        }
        Ok(number.map_or(Token::Invalid(fault), |it| Token::Scalar(Value::Number(it))))
    }

    fn string(&mut self) -> mlua::Result<Token> {
        let (mut rest, mut bytes) = (&self.rest[1..], Vec::new());
        let fault = loop {
            let plain;
            (plain, rest) = rest.split_at(memchr::memchr2(b'"', b'\\', rest).unwrap_or(rest.len()));
            bytes.extend_from_slice(plain);
            let (character, len) = match rest {
                [] => break "unexpected end of string",
                [b'"', after @ ..] => {
                    self.rest = after;
                    return Ok(Token::Scalar(Value::String(self.lua.create_string(bytes)?)));
                }
                [_, byte @ (b'"' | b'\\' | b'/'), ..] => (char::from(*byte), 2),
                [_, b'b', ..] => ('\x08', 2),
                [_, b'f', ..] => ('\x0c', 2),
                [_, b'n', ..] => ('\n', 2),
                [_, b'r', ..] => ('\r', 2),
                [_, b't', ..] => ('\t', 2),
                [_, b'u', ..] => {
                    match char::decode_utf16(rest.chunks_exact(6).map_while(code_unit)).next() {
                        Some(Ok(character)) => (character, 6 * character.len_utf16()),
                        _ => break "invalid unicode escape code",
                    }
                }
                _ => break "invalid escape code",
            };
            bytes.extend(character.encode_utf8(&mut [0; 4]).bytes());
            rest = &rest[len..];
            self.budget.check()?;
        };
        self.offset = self.len - rest.len();
        Ok(Token::Invalid(fault))
    }
}

/// Parses the six bytes of a `\u` escape.
fn code_unit(escape: &[u8]) -> Option<u16> {
    let mut digits = escape.strip_prefix(b"\\u")?.iter();
    digits.try_fold(0, |unit, digit| {
        Some(unit << 4 | char::from(*digit).to_digit(16)? as u16)
    })
}
