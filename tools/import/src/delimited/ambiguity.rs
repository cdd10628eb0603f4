//! Refuses a delimited file that has several meanings, and names the options that choose one.
//!
//! A file is ambiguous if a database could have written all of it, and would have meant other keys or values.

use std::io::BufRead;

use super::dialect::Binary;
use super::split::{Field, Syntax, TOO_LONG};
use super::{CsvDialect, Rows};
use crate::Error;
use crate::read::{ColumnType, Columns, Options, Warnings, malformed};

/// The NULL markers of common exporters, as a shell needs them, with their descriptions.
const NULLS: [(&str, &str, &str); 3] = [
    ("", "''", "empty and not quoted"),
    ("\\N", "'\\N'", "`\\N`"),
    ("NULL", "NULL", "`NULL`"),
];

/// Reads the file that `open` returns once, and again in each dialect that may fit.
pub(crate) fn check<R: BufRead>(
    open: impl Fn() -> std::io::Result<R>,
    columns: &Columns,
    options: &Options,
) -> Result<(), Error> {
    let rows = |dialect| {
        let options = Options {
            dialect,
            ..options.clone()
        };
        let input = open().map_err(|error| error.to_string())?;
        Rows::new(input, columns, options, &mut Warnings::default())
    };
    let mut own = rows(options.dialect).map_err(|reason| malformed(0, &reason))?;
    let is_tabbed = own.delimiter == b'\t';
    let others = CsvDialect::ALL.into_iter().filter(|&dialect| {
        dialect.has_escapes() && (is_tabbed || dialect != CsvDialect::MysqlBatch)
    });
    let mut evidence = Evidence::default();
    let gathered = evidence.gather(&mut own);
    // Neither a header nor a quote shows where the first row's text ends, and MySQL does not escape CR.
    if own.dialect.has_bare_cr()
        && !own.dialect.has_quotes()
        && (options.columns.is_some() && options.crlf.is_none())
        && own.splitter.syntax.has_cr_ending
    {
        return Err(ambiguous(
            "the first row ends with CR and LF; pass --line-ending lf if the CR belongs to its last field, as by \
             MySQL's default, or --line-ending crlf",
        ));
    }
    if let Err(mut reason) = gathered {
        let fits = |&dialect: &CsvDialect| {
            let syntax = rows(Some(dialect)).and_then(read_to_end);
            syntax.is_ok_and(|syntax| is_tabbed || syntax.has_backslash)
        };
        if !reason.starts_with(TOO_LONG)
            && let Some(flags) = dialect_flags(others.filter(fits))
        {
            reason = format!("{reason}; if a database wrote the file, pass {flags}");
        }
        return Err(malformed(evidence.rows + 1, &reason));
    }
    let syntax = own.splitter.syntax;
    let has_tab_syntax = syntax.has_quoted_field || syntax.has_cr_ending && syntax.has_lf_ending;
    // Doubled quotes mark real CSV. Only with tabs is an export without quoting as likely.
    let may_differ = if is_tabbed {
        syntax.has_backslash || has_tab_syntax
    } else {
        syntax.has_backslash && !syntax.has_doubled_quote
    };
    if options.dialect.is_none() && may_differ {
        let differences: Vec<_> = others
            .filter_map(|dialect| {
                let found = first_difference(rows(None).ok()?, rows(Some(dialect)).ok()?)?;
                Some((dialect, found))
            })
            .collect();
        if let Some(flags) = dialect_flags(differences.iter().map(|(dialect, _)| *dialect))
            && let Some((line, text)) = differences.iter().map(|(_, found)| found).min()
        {
            return Err(ambiguous(&format!(
                "on line {line}, `{text}` means something else in a database's export than in CSV; if a \
                 database wrote the file, pass {flags}; for CSV, pass --dialect csv or --dialect postgres-csv"
            )));
        }
    }
    let doubts = evidence.doubts(options);
    if doubts.is_empty() {
        return Ok(());
    }
    Err(ambiguous(&doubts.join("; also, ")))
}

fn ambiguous(reason: &str) -> Error {
    malformed(0, &format!("the export is ambiguous: {reason}"))
}

fn dialect_flags(dialects: impl Iterator<Item = CsvDialect>) -> Option<String> {
    let flags: Vec<_> = dialects.map(|name| format!("--dialect {name}")).collect();
    (!flags.is_empty()).then(|| flags.join(" or "))
}

fn read_to_end(mut rows: Rows<impl BufRead>) -> Result<Syntax, String> {
    while rows.next_row()?.is_some() {}
    Ok(rows.splitter.syntax)
}

/// Returns the line and the start of the first field that `other` reads differently, if it can read the whole file.
fn first_difference<R: BufRead>(mut plain: Rows<R>, mut other: Rows<R>) -> Option<(u64, String)> {
    let is_tabbed = plain.delimiter == b'\t';
    while let Some(cells) = plain.next_row().ok()? {
        let other_cells = other.next_row().ok()??;
        for ((cell, other_cell), at) in cells.iter().zip(&other_cells).zip(plain.columns) {
            let Field { text, .. } = plain.row.field(at);
            let is_windows_path = matches!(text, [b'A'..=b'Z' | b'a'..=b'z', b':', b'\\', next, ..] if *next != b'\\');
            if cell != other_cell && (is_tabbed || text.contains(&b'\\') && !is_windows_path) {
                let start = format!("{:.60}", String::from_utf8_lossy(text));
                return read_to_end(other).ok().map(|_| (plain.row.line, start));
            }
        }
    }
    None
}

/// Signs of NULLs and of binary columns.
#[derive(Default)]
struct Evidence {
    rows: u64,
    /// For each of [`NULLS`], the first line that has it.
    null_lines: [Option<u64>; 3],
    /// Of the key and the value.
    columns: [ColumnEvidence; 2],
}

/// The binary notations that a column's fields rule out. NULLs and empty fields say nothing.
#[derive(Default)]
struct ColumnEvidence {
    has_text: bool,
    has_octal_escape: bool,
    is_not_bytea_hex: bool,
    is_not_bytea_escape: bool,
    is_not_hex: bool,
}

impl ColumnEvidence {
    fn add(&mut self, text: &[u8]) {
        let is_bytea = || Binary::Bytea.decode(text).is_ok();
        let has_prefix = text.starts_with(b"\\x");
        self.has_text = true;
        self.is_not_hex = self.is_not_hex || Binary::Hex.decode(text).is_err();
        self.is_not_bytea_hex = self.is_not_bytea_hex || !(has_prefix && is_bytea());
        // In escape format, printable text stands for itself.
        if !self.is_not_bytea_escape && text.contains(&b'\\') {
            let is_octal = |pair: &[u8]| matches!(pair, [b'\\', b'0'..=b'3']);
            self.has_octal_escape |= text.windows(2).any(is_octal);
            self.is_not_bytea_escape = has_prefix || !is_bytea();
        }
    }

    fn is_bytea(&self) -> bool {
        self.has_text && !self.is_not_bytea_hex
            || self.has_octal_escape && !self.is_not_bytea_escape
    }

    fn is_hex(&self) -> bool {
        self.has_text && !self.is_not_hex
    }
}

impl Evidence {
    fn gather(&mut self, rows: &mut Rows<impl BufRead>) -> Result<(), String> {
        while let Some(cells) = rows.next_row()? {
            self.rows += 1;
            let value = rows.field(rows.columns[1]);
            let marker = NULLS
                .iter()
                .position(|null| null.0.as_bytes() == value.text);
            if let Some(at) = marker.filter(|_| !value.is_quoted) {
                self.null_lines[at].get_or_insert(rows.row.line);
            }
            for (column, cell) in self.columns.iter_mut().zip(&cells) {
                if let Some(text) = cell.as_deref().filter(|text| !text.is_empty()) {
                    column.add(text);
                }
            }
        }
        Ok(())
    }

    /// Describes what the options leave open.
    fn doubts(&self, options: &Options) -> Vec<String> {
        let dialect = options.dialect.unwrap_or(CsvDialect::Csv);
        let mut doubts = Vec::new();
        let nulls = NULLS.iter().zip(self.null_lines);
        let (places, flags): (Vec<_>, Vec<_>) = nulls
            .filter_map(|((_, quoted, what), line)| {
                Some((
                    format!("on line {} is {what}", line?),
                    format!("--null {quoted}"),
                ))
            })
            .unzip();
        if dialect.null().is_none()
            && options.null.is_none()
            && !options.no_null
            && !places.is_empty()
        {
            doubts.push(format!(
                "the value {}, which may mean NULL; pass {} with --skip-nulls to leave such records out, \
                 or --no-null to store them as they are",
                places.join(" and "),
                flags.join(" or ")
            ));
        }
        let kinds = [("key", options.key_type), ("value", options.value_type)];
        for ((name, kind), column) in kinds.into_iter().zip(&self.columns) {
            let is_hex = column.is_hex();
            let needed_dialect = match (dialect.binary(), kind) {
                (Binary::Bytea, None) if column.is_bytea() => "",
                (Binary::Hex, None) if is_hex => "",
                (_, None | Some(ColumnType::Bytea)) if is_hex && dialect == CsvDialect::Csv => {
                    " with --dialect cqlsh or --dialect mysql-batch"
                }
                _ => continue,
            };
            doubts.push(format!(
                "the {name}s look like encoded binary data; pass --{name}-type bytea{needed_dialect} to decode \
                 them, or --{name}-type text to store them as they are"
            ));
        }
        doubts
    }
}
