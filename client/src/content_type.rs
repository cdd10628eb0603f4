//! Content types as JSON carries them. A stored one is a header value, which need not be UTF-8.
//!
//! Each byte that is not part of valid UTF-8 becomes a private-use character, U+10FF80 to U+10FFFF. So do the bytes of
//! those characters themselves. Invariant: `from_text(&to_text(bytes)) == bytes`.

use std::borrow::Cow;

/// The code point that stands for the byte 0.
const BASE: u32 = 0x10_FF00;

fn escaped_byte(character: char) -> Option<u8> {
    let offset = u32::from(character).checked_sub(BASE)?;
    u8::try_from(offset).ok().filter(|byte| !byte.is_ascii())
}

/// Returns whether the text stands for bytes that are not UTF-8.
#[must_use]
pub fn has_escapes(text: &str) -> bool {
    !text.is_ascii() && text.chars().any(|it| escaped_byte(it).is_some())
}

/// Converts a stored content type to text, without loss.
#[must_use]
pub fn to_text(bytes: &[u8]) -> Cow<'_, str> {
    if let Ok(text) = std::str::from_utf8(bytes)
        && !has_escapes(text)
    {
        return text.into();
    }
    let escape = |&byte: &u8| char::from_u32(BASE + u32::from(byte));
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            if escaped_byte(character).is_some() {
                text.extend(character.to_string().as_bytes().iter().filter_map(escape));
            } else {
                text.push(character);
            }
        }
        text.extend(chunk.invalid().iter().filter_map(escape));
    }
    text.into()
}

/// Converts text to the content type that is stored.
#[must_use]
pub fn from_text(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    for character in text.chars() {
        match escaped_byte(character) {
            Some(byte) => bytes.push(byte),
            None => bytes.extend(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    bytes
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn utf8_is_unchanged() {
        assert_eq!(to_text("text/é".as_bytes()), "text/é");
        assert_eq!(to_text(b"t\xe9"), "t\u{10ffe9}");
    }

    proptest! {
        #[test]
        fn any_bytes_round_trip(before: Vec<u8>, text in "[aé\u{10ff7f}-\u{10ff81}]{0,4}", after: Vec<u8>) {
            let bytes = [before, text.into_bytes(), after].concat();
            prop_assert_eq!(from_text(&to_text(&bytes)), bytes);
        }
    }
}
