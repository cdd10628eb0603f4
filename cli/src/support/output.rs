//! Writes raw values, tables and JSON to standard output.

use std::io::{self, IsTerminal as _, Write as _};

use anyhow::Context as _;
use clap::ValueEnum;
use comfy_table::{ContentArrangement, Table, presets};
use indicatif::BinaryBytes;
use serde::Serialize;

use crate::support::escape;

/// How results are printed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable text
    #[default]
    Text,
    /// Machine-readable JSON
    Json,
}

impl Output {
    /// Prints a result in this format.
    pub(crate) fn print(self, value: &impl Serialize, text: impl AsRef<str>) -> anyhow::Result<()> {
        match self {
            Self::Json => json(value),
            Self::Text => line(text),
        }
    }
}

/// Standard output for text that others may have written. A terminal gets control characters escaped; a pipe or a
/// file gets every byte as it is.
pub(crate) struct Stdout {
    is_terminal: bool,
    /// Held back until the line ends, because a write may end inside a character.
    line: Vec<u8>,
}

impl Stdout {
    pub(crate) fn new() -> Self {
        Self {
            is_terminal: io::stdout().is_terminal(),
            line: Vec::new(),
        }
    }
}

impl io::Write for Stdout {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if !self.is_terminal {
            return io::stdout().write(bytes);
        }
        let end = bytes.iter().rposition(|&byte| byte == b'\n');
        let taken = end.map_or(bytes.len(), |end| end + 1);
        self.line.extend(&bytes[..taken]);
        if end.is_some() {
            self.flush()?;
        }
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        let line = std::mem::take(&mut self.line);
        io::stdout().write_all(&escape::text(&line))?;
        io::stdout().flush()
    }
}

/// Writes text through [`Stdout`].
pub(crate) fn text(bytes: &[u8]) -> anyhow::Result<()> {
    let mut out = Stdout::new();
    out.write_all(bytes)
        .and_then(|()| out.flush())
        .context("cannot write to standard output")
}

/// Writes bytes as they are, to a terminal too. Only for the program's own text.
pub(crate) fn raw(bytes: &[u8]) -> anyhow::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(bytes)
        .and_then(|()| out.flush())
        .context("cannot write to standard output")
}

/// Writes a line.
pub(crate) fn line(text: impl AsRef<str>) -> anyhow::Result<()> {
    self::text(format!("{}\n", text.as_ref()).as_bytes())
}

/// Writes a value as JSON, indented on a terminal.
pub(crate) fn json(value: &impl Serialize) -> anyhow::Result<()> {
    let text = if io::stdout().is_terminal() {
        serde_json::to_string_pretty(value)
    } else {
        serde_json::to_string(value)
    };
    line(text.context("cannot write JSON")?)
}

/// Writes a line to standard error, and ignores errors.
pub(crate) fn note(text: impl AsRef<str>) {
    let _ = writeln!(io::stderr(), "{}", text.as_ref());
}

/// Writes warnings to standard error, a line each.
pub(crate) fn warnings(warnings: &[String]) {
    for warning in warnings {
        let warning = warning.replace(char::is_control, " ");
        note(format!("torc: warning: {warning}"));
    }
}

/// Formats a table without borders, so that scripts can split it into columns.
pub(crate) fn table(header: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(header);
    for row in rows {
        table.add_row(row.iter().map(|cell| escape::string(cell)));
    }
    // Each line has a space of padding at both ends.
    let lines: Vec<String> = table
        .to_string()
        .lines()
        .map(|line| line.strip_prefix(' ').unwrap_or(line).trim_end().to_owned())
        .collect();
    lines.join("\n")
}

/// Like [`table`], but omits the column `optional` if all of its cells are empty.
pub(crate) fn table_without_empty(
    optional: &str,
    header: &[&str],
    rows: impl IntoIterator<Item = Vec<String>>,
) -> String {
    let (mut header, mut rows): (_, Vec<_>) = (header.to_vec(), rows.into_iter().collect());
    if let Some(at) = header.iter().position(|name| *name == optional)
        && rows.iter().all(|row| row[at].is_empty())
    {
        header.remove(at);
        for row in &mut rows {
            row.remove(at);
        }
    }
    table(&header, rows)
}

/// Formats a fraction as a percentage.
pub(crate) fn percent(share: f64) -> String {
    format!("{:.1} %", share * 100.0)
}

/// Formats a byte count with a binary unit.
pub(crate) fn size(bytes: u64) -> String {
    BinaryBytes(bytes).to_string()
}
