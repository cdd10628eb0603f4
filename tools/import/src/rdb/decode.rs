//! The lengths and strings of an RDB file, and its checksum. Memory grows only with bytes that were read or decoded.

use std::io::{self, Read};

use crc_fast::{CrcAlgorithm, Digest};

/// Maximum size of a string. Redis's default limit is half of it.
const STRING_BYTES_MAX: u64 = 1 << 30;
const TRUNCATED: &str = "the RDB file ends early: it is truncated or corrupt";

/// A description of the problem on failure.
pub(super) type Parsed<T> = Result<T, String>;

pub(super) fn corrupt(what: &str) -> String {
    format!("the RDB file is corrupt: invalid {what}")
}

pub(super) struct Decoder<R> {
    input: R,
    crc: Digest,
}

impl<R: Read> Decoder<R> {
    pub(super) fn new(input: R) -> Self {
        let crc = Digest::new(CrcAlgorithm::Crc64Redis);
        Self { input, crc }
    }

    pub(super) fn array<const N: usize>(&mut self) -> Parsed<[u8; N]> {
        let mut bytes = [0; N];
        (self.input.read_exact(&mut bytes)).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => TRUNCATED.to_owned(),
            _ => error.to_string(),
        })?;
        self.crc.update(&bytes);
        Ok(bytes)
    }

    pub(super) fn byte(&mut self) -> Parsed<u8> {
        self.array().map(u8::from_le_bytes)
    }

    fn up_to(&mut self, len: u64) -> Parsed<Vec<u8>> {
        let mut bytes = Vec::new();
        let read = self.input.by_ref().take(len).read_to_end(&mut bytes);
        read.map_err(|error| error.to_string())?;
        self.crc.update(&bytes);
        Ok(bytes)
    }

    pub(super) fn bytes(&mut self, len: u64) -> Parsed<Vec<u8>> {
        let bytes = self.up_to(check_size(len)?)?;
        (bytes.len() as u64 == len)
            .then_some(bytes)
            .ok_or_else(|| TRUNCATED.to_owned())
    }

    pub(super) fn length(&mut self) -> Parsed<u64> {
        let first = self.byte()?;
        self.length_after(first)
    }

    fn length_after(&mut self, first: u8) -> Parsed<u64> {
        match first {
            0..0x40 => Ok(first.into()),
            0x40..0x80 => Ok(u16::from_be_bytes([first & 0x3f, self.byte()?]).into()),
            0x80 => Ok(u32::from_be_bytes(self.array()?).into()),
            0x81 => Ok(u64::from_be_bytes(self.array()?)),
            _ => Err(corrupt("length")),
        }
    }

    pub(super) fn skip_lengths(&mut self, count: usize) -> Parsed<()> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    /// Reads a count, and then that many parts. Returns the count.
    pub(super) fn each(&mut self, mut part: impl FnMut(&mut Self) -> Parsed<()>) -> Parsed<u64> {
        let count = self.length()?;
        (0..count).try_for_each(|_| part(self))?;
        Ok(count)
    }

    pub(super) fn string(&mut self) -> Parsed<Vec<u8>> {
        let number: i32 = match self.byte()? {
            0xc0 => i8::from_le_bytes(self.array()?).into(),
            0xc1 => i16::from_le_bytes(self.array()?).into(),
            0xc2 => i32::from_le_bytes(self.array()?),
            0xc3 => {
                let (compressed, len) = (self.length()?, check_size(self.length()?)?);
                let bytes = decompress(&self.bytes(compressed)?, len as usize);
                return bytes.ok_or_else(|| corrupt("LZF data"));
            }
            first => {
                let len = self.length_after(first)?;
                return self.bytes(len);
            }
        };
        Ok(number.to_string().into_bytes())
    }

    /// Checks the checksum after the last opcode, and that no more data follows.
    pub(super) fn finish(&mut self) -> Parsed<()> {
        /// `redis-cli --rdb -` leaves the end marker of the replication stream, in hex digits.
        const MARKER_BYTES: usize = 40;
        let computed = self.crc.finalize();
        // It is 0 with `rdbchecksum no`.
        if ![0, computed].contains(&u64::from_le_bytes(self.array()?)) {
            return Err(corrupt("checksum"));
        }
        let rest = self.up_to(MARKER_BYTES as u64 + 1)?;
        if rest.is_empty() || rest.len() == MARKER_BYTES && rest.iter().all(u8::is_ascii_hexdigit) {
            return Ok(());
        }
        Err("more data follows the RDB file, as in an append-only file; create a snapshot with `redis-cli --rdb`".to_owned())
    }
}

fn check_size(len: u64) -> Parsed<u64> {
    (len <= STRING_BYTES_MAX).then_some(len).ok_or_else(|| {
        format!("the RDB file is corrupt, or has a string of more than {STRING_BYTES_MAX} bytes")
    })
}

/// Decodes LZF. Returns `None` unless the result has `len` bytes.
fn decompress(mut input: &[u8], len: usize) -> Option<Vec<u8>> {
    let mut output = Vec::new();
    while let Some(&control) = input.split_off_first() {
        let (mut count, low) = (usize::from(control >> 5), usize::from(control & 0x1f));
        if count == 0 {
            output.extend(input.split_off(..=low)?);
        } else {
            if count == 7 {
                count += usize::from(*input.split_off_first()?);
            }
            let distance = (low << 8) + usize::from(*input.split_off_first()?) + 1;
            let (start, end) = (
                output.len().checked_sub(distance)?,
                output.len() + count + 2,
            );
            // A match may overlap its own output.
            while output.len() < end {
                let available = (output.len() - start).min(end - output.len());
                output.extend_from_within(start..start + available);
            }
        }
        if output.len() > len {
            return None;
        }
    }
    (output.len() == len).then_some(output)
}
