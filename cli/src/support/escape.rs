//! Escapes text that other clients wrote, so that it can neither control a terminal nor forge a line.

use std::io::Write as _;

/// Escapes control characters and invalid UTF-8, except newlines and tabs. JSON stays valid and keeps its meaning.
pub(crate) fn text(bytes: &[u8]) -> Vec<u8> {
    escape(bytes, true, |c| is_unsafe(c) && !matches!(c, '\n' | '\t'))
}

/// Escapes a part of one line: newlines and tabs too.
pub(crate) fn field(bytes: &[u8]) -> Vec<u8> {
    escape(bytes, true, is_unsafe)
}

/// Like [`field`], for a string.
pub(crate) fn string(text: &str) -> String {
    String::from_utf8_lossy(&field(text.as_bytes())).into_owned()
}

/// Escapes only these characters, for a program that splits at them.
pub(crate) fn separators(bytes: &[u8], separators: &[char]) -> Vec<u8> {
    escape(bytes, false, |c| separators.contains(&c))
}

/// Besides control characters, these break lines or reverse the text after them.
fn is_unsafe(c: char) -> bool {
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

fn escape(bytes: &[u8], invalid: bool, is_escaped: impl Fn(char) -> bool) -> Vec<u8> {
    let mut out = Vec::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for c in chunk.valid().chars() {
            match c {
                _ if !is_escaped(c) => out.extend(c.encode_utf8(&mut [0; 4]).bytes()),
                '\0'..' ' => out.extend((c as u8).escape_ascii()),
                // JSON encoders leave these as they are, so the escape is JSON's. Writing to a `Vec` cannot fail.
                _ => drop(write!(out, "\\u{:04x}", u32::from(c))),
            }
        }
        if invalid {
            out.extend(chunk.invalid().escape_ascii());
        } else {
            out.extend(chunk.invalid());
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn escaping_depends_on_the_destination() {
        let given = ["é\x1b[2J\t\r\n\u{9b}\u{202e}".as_bytes(), b"\xff"].concat();
        assert_eq!(field(&given), r"é\x1b[2J\t\r\n\u009b\u202e\xff".as_bytes());
        assert_eq!(
            text(&given),
            "é\\x1b[2J\t\\r\n\\u009b\\u202e\\xff".as_bytes()
        );
        assert_eq!(separators(b"\x1b\n\xff", &['\n']), b"\x1b\\n\xff");
    }

    #[test]
    fn escaped_json_keeps_its_meaning() {
        let value = serde_json::json!({"key": "\\\x1b\x7f\u{9b}\u{2066}\n"});
        let shown = text(serde_json::to_string_pretty(&value).unwrap().as_bytes());
        assert!(shown.is_ascii() && !shown.contains(&0x7f));
        assert_eq!(
            serde_json::from_slice::<serde_json::Value>(&shown).unwrap(),
            value
        );
    }
}
