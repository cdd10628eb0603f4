//! Parsing JSON bodies in memory near their own size.
//!
//! A tree of `serde_json::Value` takes up to 140 times the size of its text, and serde's errors quote whole strings.
//! So large bodies are never parsed into a tree, and admin bodies only after their cost has been estimated.

use std::fmt;

use bytes::Bytes;
use hyper::body::Incoming;
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, MapAccess, Visitor};
use serde_json::value::RawValue;
use torc_shell::memory_budget;

use super::{body, headers};
use crate::context::{Call, Document, Guard};
use crate::render::problem::{Problem, Refused};

/// Maximum size of an admin request body.
pub(crate) const BODY_BYTES_MAX: usize = 256 << 10;
/// Maximum memory for the arrays and objects of an admin body. It admits over 1,000 objects, one for each bucket.
const TREE_BYTES_MAX: usize = 1 << 20;
/// Characters of a parser's message that an error repeats.
const MESSAGE_CHARS_MAX: usize = 600;

/// Reads an admin body.
pub(crate) async fn gather(call: &Call<'_>, body: Incoming) -> Result<Bytes, Refused> {
    headers::require_json(call)?;
    body::gather_text(call, body, BODY_BYTES_MAX).await
}

/// Reads and parses an admin body.
pub(crate) async fn read<T: DeserializeOwned>(
    call: &Call<'_>,
    body: Incoming,
) -> Result<T, Refused> {
    parse(call.guard, gather(call, body).await?)
}

/// Parses an admin body.
pub(crate) fn parse<T: DeserializeOwned>(guard: &Guard, text: Bytes) -> Result<T, Refused> {
    // An upper bound, since it also counts punctuation in strings.
    let cost = |byte: &u8| match byte {
        b'{' => 704,
        b'[' => 128,
        b',' => 64,
        _ => 0,
    };
    let tree_bytes: usize = text.iter().map(cost).sum();
    if tree_bytes > TREE_BYTES_MAX {
        return Err(Problem::bad_json(
            "the body has too many objects, arrays or elements",
        ));
    }
    // Small bodies are not counted, so that a node whose buffers are full can still be administered.
    let bytes = tree_bytes + text.len();
    let take = || guard.keys().reserve(bytes);
    let share = (bytes > memory_budget::SMALL).then(take).transpose()?;
    let document = guard.document.get_or_init(|| Document {
        text,
        _share: share,
    });
    serde_json::from_slice(&document.text).map_err(|error| {
        let message: String = error.to_string().chars().take(MESSAGE_CHARS_MAX).collect();
        Problem::bad_json(message)
    })
}

/// The JSON text of selected members of an object.
pub(crate) struct Members<'a, const N: usize> {
    /// In the order of their names. Of a repeated member, the last.
    pub(crate) values: [Option<&'a str>; N],
    repeated: bool,
}

impl<'a, const N: usize> Members<'a, N> {
    /// Returns the values unless a member was repeated.
    pub(crate) fn unique(self) -> Option<[Option<&'a str>; N]> {
        (!self.repeated).then_some(self.values)
    }
}

/// Finds the members with these names and skips all others. Returns `None` unless `text` is a JSON object.
pub(crate) fn members<'a, const N: usize>(
    text: &'a [u8],
    names: [&'static str; N],
) -> Option<Members<'a, N>> {
    if !text.trim_ascii_start().starts_with(b"{") {
        return None;
    }
    let mut parser = serde_json::Deserializer::from_slice(text);
    let members = parser.deserialize_map(Select(names)).ok()?;
    parser.end().ok().map(|()| members)
}

struct Select<const N: usize>([&'static str; N]);

impl<'de, const N: usize> Visitor<'de> for Select<N> {
    type Value = Members<'de, N>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Self::Value, A::Error> {
        let (mut values, mut repeated) = ([None; N], false);
        while let Some(position) = map.next_key_seed(Position(&self.0))? {
            let value: &RawValue = map.next_value()?;
            if let Some(position) = position {
                repeated |= values[position].replace(value.get()).is_some();
            }
        }
        Ok(Members { values, repeated })
    }
}

/// Reads a member's name as its position in a list.
struct Position<'a>(&'a [&'static str]);

impl<'de> DeserializeSeed<'de> for Position<'_> {
    type Value = Option<usize>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_str(self)
    }
}

impl Visitor<'_> for Position<'_> {
    type Value = Option<usize>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a name")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        Ok(self.0.iter().position(|known| *known == name))
    }
}

/// The reason that a JSON value is not an acceptable string.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum StringError {
    Invalid,
    /// It has at least this many bytes.
    TooLong(usize),
}

/// Decodes a JSON string of at most `limit` bytes.
pub(crate) fn string(raw: &str, limit: usize) -> Result<String, StringError> {
    if !raw.starts_with('"') {
        return Err(StringError::Invalid);
    }
    // Decoding copies the string twice, so one that is certainly too long is refused first.
    if raw.len() > limit {
        let (mut at, mut characters) = (1, 0);
        while let Some(rest @ [_, _, ..]) = raw.as_bytes().get(at..) {
            at += match rest {
                [b'\\', b'u', ..] => 6,
                [b'\\', ..] => 2,
                _ => 1,
            };
            characters += 1;
        }
        if characters > limit {
            return Err(StringError::TooLong(characters));
        }
    }
    match serde_json::from_str::<String>(raw) {
        Ok(text) if text.len() > limit => Err(StringError::TooLong(text.len())),
        Ok(text) => Ok(text),
        Err(_) => Err(StringError::Invalid),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn members_are_selected_by_their_decoded_names() {
        let found = members(
            br#" {"a":1,"x":{"a":[]},"\u0062": "t" ,"a":[2]}"#,
            ["a", "b", "c"],
        );
        let found = found.unwrap();
        assert_eq!(found.values, [Some("[2]"), Some(r#""t""#), None]);
        assert!(found.unique().is_none());
        for text in ["", "[]", r#""a""#, r#"{"a":1}x"#, r#"{"a":}"#] {
            assert!(members(text.as_bytes(), ["a"]).is_none(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn a_string_is_refused_exactly_above_its_limit(text in "[a\\\\\"\n\u{1}é😀]{0,12}", limit in 0..24_usize) {
            let plain = json!(text).to_string();
            for raw in [plain.replace('é', r"\u00e9").replace('😀', r"\ud83d\ude00"), plain] {
                match string(&raw, limit) {
                    Ok(decoded) => prop_assert!(decoded == text && text.len() <= limit),
                    Err(StringError::TooLong(len)) => prop_assert!(limit < len && len <= text.len()),
                    Err(StringError::Invalid) => prop_assert!(false, "{raw}"),
                }
            }
        }

        #[test]
        fn arbitrary_text_is_read_as_serde_json_reads_it(text in r#"\{?("[ab]":("[a\\u0]{0,7}"|[01\[\]{}]{1,3}),?){0,3}\}?"#) {
            let expected = serde_json::from_str::<Value>(&text).ok().filter(Value::is_object);
            let found = members(text.as_bytes(), ["a"]);
            prop_assert_eq!(found.is_some(), expected.is_some());
            if let Some((found, expected)) = found.zip(expected) {
                let decoded = found.values[0].and_then(|raw| string(raw, 100).ok());
                prop_assert_eq!(decoded.as_deref(), expected["a"].as_str());
            }
        }
    }
}
