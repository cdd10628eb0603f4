//! What goes to standard output: values as they are, tables, JSON.

use std::io::{self, IsTerminal as _, Write as _};
use std::time::Duration;

use anyhow::Context as _;
use comfy_table::{ContentArrangement, Table, presets};
use indicatif::{BinaryBytes, ProgressBar, ProgressStyle};
use serde::Serialize;

use crate::escape;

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

/// Writes a value as JSON, indented for people when they read it.
pub(crate) fn json(value: &impl Serialize) -> anyhow::Result<()> {
    let text = if io::stdout().is_terminal() {
        serde_json::to_string_pretty(value)
    } else {
        serde_json::to_string(value)
    };
    line(text.context("cannot write JSON")?)
}

/// Writes warnings to standard error, a line each.
pub(crate) fn warnings(warnings: &[String]) {
    for warning in warnings {
        let warning = warning.replace(char::is_control, " ");
        // A closed standard error is no reason to stop.
        let _ = writeln!(io::stderr(), "torc: warning: {warning}");
    }
}

/// A table without borders, which can be cut by columns too.
pub(crate) fn table(head: &[&str], rows: impl IntoIterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled);
    table.set_header(head);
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

/// A share as people read it.
pub(crate) fn percent(share: f64) -> String {
    format!("{:.1} %", share * 100.0)
}

/// Bytes as people read them.
pub(crate) fn size(bytes: u64) -> String {
    BinaryBytes(bytes).to_string()
}

/// Says what goes on, on standard error: in place on a terminal, a line each in a pipe.
pub(crate) struct Progress {
    bar: Option<ProgressBar>,
    last: String,
}

impl Progress {
    pub(crate) fn new() -> Self {
        let bar = io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new_spinner();
            if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} ({elapsed})") {
                bar.set_style(style);
            }
            bar.enable_steady_tick(Duration::from_millis(100));
            bar
        });
        Self {
            bar,
            last: String::new(),
        }
    }

    /// What is done now.
    pub(crate) fn say(&mut self, text: &str) {
        if text == self.last {
            return;
        }
        text.clone_into(&mut self.last);
        let text = escape::string(text);
        match &self.bar {
            Some(bar) => bar.set_message(text),
            // A closed standard error is no reason to stop.
            None => drop(writeln!(io::stderr(), "{text}")),
        }
    }

    /// How far it is: a bar, on a terminal.
    pub(crate) fn at(&self, done: u64, total: u64) {
        let Some(bar) = self.bar.as_ref().filter(|_| total > 0) else {
            return;
        };
        if bar.length().is_none()
            && let Ok(style) =
                ProgressStyle::with_template("{spinner} {bar:30} {percent:>3} % ({elapsed}) {msg}")
        {
            bar.set_style(style);
        }
        bar.set_length(total);
        bar.set_position(done.min(total));
    }

    /// Nothing more is to be said.
    pub(crate) fn finish(&mut self) {
        if let Some(bar) = self.bar.take() {
            bar.finish_and_clear();
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.finish();
    }
}
