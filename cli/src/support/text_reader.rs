//! Reads a text file or pipe as UTF-8, whether it is that or the UTF-16 that Windows PowerShell writes.
//!
//! Invariant: all text before an invalid byte is returned, and then an error that names the byte's line. Nothing is
//! replaced or guessed.

use std::io::{self, BufRead, Read};

use encoding_rs::{Decoder, DecoderResult, UTF_8, UTF_16BE, UTF_16LE};

const CHUNK_BYTES: usize = 64 << 10;

pub(crate) struct TextReader<R> {
    input: R,
    /// Chosen once two bytes have been read.
    decoder: Option<Decoder>,
    /// Decoded text, of which `consumed` bytes have been returned.
    text: Vec<u8>,
    consumed: usize,
    line: u64,
    /// Why no text follows.
    end: Option<End>,
}

enum End {
    Complete,
    Invalid(String),
}

impl<R: Read> TextReader<R> {
    pub(crate) fn new(input: R) -> Self {
        Self {
            input,
            decoder: None,
            text: Vec::new(),
            consumed: 0,
            line: 1,
            end: None,
        }
    }

    /// Returns the line of the next byte, from 1.
    pub(crate) fn line(&self) -> u64 {
        self.line
    }

    /// Returns the input if the next read has to wait for it.
    pub(crate) fn awaited_input(&self) -> Option<&R> {
        (self.consumed == self.text.len() && self.end.is_none()).then_some(&self.input)
    }

    fn decode_chunk(&mut self) -> io::Result<()> {
        let mut chunk = vec![0; CHUNK_BYTES];
        let mut len = self.input.read(&mut chunk)?;
        if self.decoder.is_none() && len == 1 {
            len += self.input.read(&mut chunk[1..])?;
        }
        let chunk = &chunk[..len];
        // The decoder itself follows and removes a byte order mark.
        let decoder = self.decoder.get_or_insert_with(|| match chunk {
            [1..=255, 0, ..] => UTF_16LE.new_decoder(),
            [0, 1..=255, ..] => UTF_16BE.new_decoder(),
            _ => UTF_8.new_decoder(),
        });
        let capacity = decoder.max_utf8_buffer_length_without_replacement(len);
        self.text.resize(capacity.expect("a chunk is small"), 0);
        let (result, _, written) =
            decoder.decode_to_utf8_without_replacement(chunk, &mut self.text, len == 0);
        self.text.truncate(written);
        self.consumed = 0;
        if let Some(at) = self.text.iter().position(|&byte| byte == 0) {
            self.text.truncate(at);
            self.end = Some(End::Invalid("has a NUL byte".to_owned()));
        } else if let DecoderResult::Malformed(..) = result {
            let name = decoder.encoding().name();
            self.end = Some(End::Invalid(format!("is not valid {name}")));
        } else if len == 0 {
            self.end = Some(End::Complete);
        }
        Ok(())
    }
}

impl<R: Read> BufRead for TextReader<R> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        while self.consumed == self.text.len() {
            match &self.end {
                None => self.decode_chunk()?,
                Some(End::Complete) => break,
                Some(End::Invalid(flaw)) => {
                    return Err(io::Error::other(format!(
                        "line {} {flaw}; save the input as uncompressed UTF-8, or convert it with iconv",
                        self.line
                    )));
                }
            }
        }
        Ok(&self.text[self.consumed..])
    }

    fn consume(&mut self, len: usize) {
        for &byte in &self.text[self.consumed..][..len] {
            self.line += u64::from(byte == b'\n');
        }
        self.consumed += len;
    }
}

impl<R: Read> Read for TextReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.fill_buf()?.read(buffer)?;
        self.consume(len);
        Ok(len)
    }
}

/// Returns the remedy for a line that people add to JSON, but that is not JSON.
pub(crate) fn stray_line_remedy(line: &[u8]) -> Option<&'static str> {
    match line.trim_ascii_start() {
        [b'#' | b'/', ..] => Some("comments are not allowed"),
        [b'`', ..] => Some("remove the Markdown code fence"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reads `bytes`, which arrive in two parts.
    fn read(bytes: &[u8], split: usize) -> (String, Option<String>) {
        let mut text = Vec::new();
        let input = bytes[..split].chain(&bytes[split..]);
        let error = TextReader::new(input).read_to_end(&mut text).err();
        let error = error.as_ref().map(ToString::to_string);
        (String::from_utf8(text).unwrap(), error)
    }

    #[test]
    fn every_encoding_gives_the_same_text() {
        let plain = "{é\r\n\u{a0a}😀\n";
        for text in [plain.to_owned(), format!("\u{feff}{plain}")] {
            let little = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
            let big = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
            for bytes in [text.into_bytes(), little, big] {
                for split in 0..=bytes.len() {
                    assert_eq!(read(&bytes, split), (plain.to_owned(), None));
                }
            }
        }
    }

    #[test]
    fn invalid_text_ends_with_its_line() {
        for (bytes, flaw) in [
            (&b"a\nb\xe9\nc\n"[..], "line 2 is not valid UTF-8"),
            (b"a\nb\xc3", "line 2 is not valid UTF-8"),
            (b"a\nb\0\n", "line 2 has a NUL byte"),
            (b"a\0\n\0b\0\n", "line 2 is not valid UTF-16LE"),
            (b"\0a\0\n\0b\xd8\0\0c", "line 2 is not valid UTF-16BE"),
        ] {
            for split in 0..=bytes.len() {
                let (text, error) = read(bytes, split);
                assert_eq!(text, "a\nb");
                assert!(error.unwrap().starts_with(flaw), "{flaw}");
            }
        }
    }
}
