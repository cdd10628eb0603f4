//! Decodes a JSON string that is too long for memory. `serde_json` decodes it piece by piece.

use std::io::{self, BufRead, Cursor, Read};

use crate::read::RECORD_BYTES_MAX;

const PIECE_BYTES: u64 = if cfg!(test) { 3 } else { 64 << 10 };
/// The length of `\uXXXX`.
const ESCAPE_BYTES_MAX: usize = 6;

pub(super) struct LongString<R> {
    /// The text between the quotes.
    input: R,
    is_base64: bool,
    piece: Cursor<Vec<u8>>,
}

/// Returns whether the text ends outside any character, escape and surrogate pair.
fn can_end_piece(text: &[u8]) -> bool {
    let end = &text[text.len().saturating_sub(ESCAPE_BYTES_MAX)..];
    end.ends_with(b",") || (end.last().is_some_and(u8::is_ascii) && !end.contains(&b'\\'))
}

impl<R: BufRead> LongString<R> {
    pub(super) fn new(input: R, is_base64: bool) -> Self {
        Self {
            input,
            is_base64,
            piece: Cursor::default(),
        }
    }

    fn next_piece(&mut self) -> io::Result<Vec<u8>> {
        let (mut text, mut wanted) = (vec![b'"'], PIECE_BYTES);
        while (&mut self.input).take(wanted).read_to_end(&mut text)? > 0
            && !can_end_piece(&text)
            && text.len() < RECORD_BYTES_MAX
        {
            wanted = 1;
        }
        text.push(b'"');
        let mut bytes = serde_json::from_slice::<String>(&text)?.into_bytes();
        if self.is_base64 {
            bytes.retain(|byte| !byte.is_ascii_whitespace());
        }
        Ok(bytes)
    }
}

impl<R: BufRead> Read for LongString<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.piece.fill_buf()?.is_empty() && !self.input.fill_buf()?.is_empty() {
            self.piece = Cursor::new(self.next_piece()?);
        }
        self.piece.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn pieces_decode_like_the_whole(text in r#"([a,é😀]|\\[\\"n]|\\u00e9|\\ud83d\\ude00|aaaaaaa){0,30}[\\"a]?"#) {
            let whole = serde_json::from_str::<String>(&format!("\"{text}\""));
            let pieces = io::read_to_string(LongString::new(text.as_bytes(), false));
            proptest::prop_assert_eq!(pieces.ok(), whole.ok());
        }
    }
}
