//! Splits a JSON array, or a sequence of indented objects, into operations without loading it whole.
//!
//! Invariant: each operation keeps its text, apart from line breaks. A null or a repeated field reaches the node.

use std::cell::Cell;
use std::fmt;
use std::io::{self, Read, Write};

use serde::de::{self, Deserializer as _, SeqAccess, Visitor};
use serde_json::value::RawValue;

use super::input::{LINE_BYTES_MAX, check_operation};

/// The parser's place in the input. `serde_json` reads one byte at a time, and none beyond an object.
#[derive(Default)]
struct Position {
    line_breaks: Cell<u64>,
    /// Bytes read since the last operation.
    bytes: Cell<usize>,
}

struct Tracked<'a, R>(R, &'a Position);

impl<R: Read> Read for Tracked<'_, R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let Position { line_breaks, bytes } = self.1;
        let len = self.0.read(buffer)?;
        for &byte in &buffer[..len] {
            line_breaks.set(line_breaks.get() + u64::from(byte == b'\n'));
        }
        bytes.set(bytes.get() + len);
        if bytes.get() > LINE_BYTES_MAX {
            return Err(io::Error::other(format!(
                "the operation on line {} exceeds {LINE_BYTES_MAX} bytes",
                line_breaks.get() + 1
            )));
        }
        Ok(len)
    }
}

struct Spool<'a, W>(W, &'a Position);

impl<W: Write> Spool<'_, W> {
    fn add(&mut self, operation: &RawValue) -> anyhow::Result<()> {
        let text = operation.get();
        let line = self.1.line_breaks.get() + 1 - text.matches('\n').count() as u64;
        self.1.bytes.set(0);
        check_operation(text, line)?;
        writeln!(self.0, "{line} {}", text.replace(['\n', '\r'], " "))
            .map_err(|error| anyhow::anyhow!("cannot buffer the input in $TMPDIR: {error}"))
    }
}

impl<'de, W: Write> Visitor<'de> for &mut Spool<'_, W> {
    /// The error stays outside the parser, which would call it invalid JSON.
    type Value = anyhow::Result<()>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array of operations")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Self::Value, A::Error> {
        let mut added = Ok(());
        while let Some(operation) = array.next_element::<Box<RawValue>>()? {
            added = added.and_then(|()| self.add(&operation));
        }
        Ok(added)
    }
}

/// Writes each operation as a line: the number of its first line in the input, a space, and its text.
pub(super) fn split(input: impl Read, is_array: bool, output: impl Write) -> anyhow::Result<()> {
    let position = Position::default();
    let mut parser = serde_json::Deserializer::from_reader(Tracked(input, &position));
    let mut spool = Spool(output, &position);
    while let Err(error) = parser.end() {
        if error.is_io() {
            return Err(invalid(error));
        }
        if is_array {
            parser.deserialize_seq(&mut spool).map_err(invalid)??;
        } else {
            let operation: Box<RawValue> =
                de::Deserialize::deserialize(&mut parser).map_err(invalid)?;
            spool.add(&operation)?;
        }
    }
    Ok(())
}

fn invalid(error: serde_json::Error) -> anyhow::Error {
    if error.is_io() {
        io::Error::from(error).into()
    } else if error.is_eof() {
        anyhow::anyhow!("the JSON is truncated, or a quote or bracket is not closed: {error}")
    } else {
        anyhow::anyhow!("invalid JSON: {:.300}", error.to_string())
    }
}
