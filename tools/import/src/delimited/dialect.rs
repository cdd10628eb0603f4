//! The conventions of the programs that write delimited text: quoting, escapes, NULL and binary values.
//!
//! Invariant: a dialect accepts only the escapes that its program writes, so reading a file in the wrong one usually
//! fails. Sources: the output of PostgreSQL 15, MariaDB 10.11 and cqlsh 6.2.

use std::fmt;

use crate::sql::{bytea, hex};

/// The program that wrote a delimited file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CsvDialect {
    /// RFC 4180: a backslash is an ordinary character.
    Csv,
    /// PostgreSQL's `COPY` in CSV format: an empty field without quotes is NULL.
    PostgresCsv,
    /// PostgreSQL's `COPY` in text format, its default.
    PostgresText,
    /// MySQL's `SELECT … INTO OUTFILE`.
    Mysql,
    /// The same with `ENCLOSED BY '"'`.
    MysqlQuoted,
    /// The output of `mysql --batch`.
    MysqlBatch,
    /// cqlsh's `COPY TO` under Python 3.10 or later, whose CSV writer escapes cqlsh's own escapes again.
    Cqlsh,
    /// cqlsh's `COPY TO` under an older Python, which quotes a field with escapes instead.
    CqlshLegacy,
}

/// The notation of a binary column.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Binary {
    /// PostgreSQL's hex or escape format.
    Bytea,
    /// `0x` and hexadecimal digits.
    Hex,
    Raw,
}

impl Binary {
    pub(super) fn decode(self, text: &[u8]) -> Result<Vec<u8>, String> {
        match self {
            Self::Bytea => bytea(text),
            Self::Hex => text
                .strip_prefix(b"0x")
                .and_then(hex)
                .ok_or_else(|| "a binary value is not 0x and hexadecimal digits".to_owned()),
            Self::Raw => Ok(text.to_vec()),
        }
    }
}

impl CsvDialect {
    /// Every dialect.
    pub const ALL: [Self; 8] = [
        Self::Csv,
        Self::PostgresCsv,
        Self::PostgresText,
        Self::Mysql,
        Self::MysqlQuoted,
        Self::MysqlBatch,
        Self::Cqlsh,
        Self::CqlshLegacy,
    ];

    /// Returns the name that `--dialect` takes.
    pub fn name(self) -> &'static str {
        match self {
            Self::Csv => "csv",
            Self::PostgresCsv => "postgres-csv",
            Self::PostgresText => "postgres-text",
            Self::Mysql => "mysql",
            Self::MysqlQuoted => "mysql-quoted",
            Self::MysqlBatch => "mysql-batch",
            Self::Cqlsh => "cqlsh",
            Self::CqlshLegacy => "cqlsh-legacy",
        }
    }

    pub(super) fn has_quotes(self) -> bool {
        !matches!(self, Self::PostgresText | Self::Mysql | Self::MysqlBatch)
    }

    pub(super) fn has_escapes(self) -> bool {
        !matches!(self, Self::Csv | Self::PostgresCsv)
    }

    /// Returns whether a CR may be data outside quotes.
    pub(super) fn has_bare_cr(self) -> bool {
        matches!(self, Self::Mysql | Self::MysqlQuoted | Self::MysqlBatch)
    }

    pub(super) fn null(self) -> Option<&'static str> {
        match self {
            Self::Csv => None,
            Self::PostgresCsv | Self::Cqlsh | Self::CqlshLegacy => Some(""),
            Self::PostgresText | Self::Mysql | Self::MysqlQuoted => Some("\\N"),
            Self::MysqlBatch => Some("NULL"),
        }
    }

    pub(super) fn binary(self) -> Binary {
        match self {
            Self::Csv | Self::PostgresCsv | Self::PostgresText => Binary::Bytea,
            Self::MysqlBatch | Self::Cqlsh | Self::CqlshLegacy => Binary::Hex,
            Self::Mysql | Self::MysqlQuoted => Binary::Raw,
        }
    }

    /// Decodes the escapes of a field. Returns `None` if this dialect's program would not have written them.
    pub(super) fn unescape(self, text: &[u8], is_quoted: bool, delimiter: u8) -> Option<Vec<u8>> {
        if !self.has_escapes() || !text.contains(&b'\\') {
            return Some(text.to_vec());
        }
        let literal = |bytes: &'static [u8]| move |byte| bytes.contains(&byte).then_some(byte);
        match self {
            Self::Csv | Self::PostgresCsv => unreachable!("these have no escapes"),
            Self::PostgresText => replace_escapes(text, false, |byte| match byte {
                b'b' => Some(8),
                b'v' => Some(11),
                b'f' => Some(12),
                _ if byte == delimiter && byte != b'\t' => Some(byte),
                _ => common_escape(byte),
            }),
            Self::Mysql | Self::MysqlQuoted => replace_escapes(text, false, |byte| match byte {
                b'0' => Some(0),
                b'"' if self.has_quotes() => Some(byte),
                _ if byte == delimiter => Some(byte),
                _ => literal(b"\\\n\r")(byte),
            }),
            Self::MysqlBatch => replace_escapes(text, false, |byte| match byte {
                b'0' => Some(0),
                b'r' => None,
                _ => common_escape(byte),
            }),
            Self::Cqlsh if is_quoted && !text.contains(&delimiter) => None,
            Self::Cqlsh => {
                let text = replace_escapes(text, false, literal(b"\\\""))?;
                replace_escapes(&text, true, common_escape)
            }
            Self::CqlshLegacy if is_quoted => replace_escapes(text, true, |byte| {
                common_escape(byte).or(literal(b"\"")(byte))
            }),
            Self::CqlshLegacy => replace_escapes(text, false, literal(b"\"")),
        }
    }
}

impl fmt::Display for CsvDialect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

fn common_escape(byte: u8) -> Option<u8> {
    match byte {
        b'n' => Some(b'\n'),
        b'r' => Some(b'\r'),
        b't' => Some(b'\t'),
        b'\\' => Some(byte),
        _ => None,
    }
}

/// Replaces each backslash and the byte after it. With `has_code_points`, `\xa0` is the control character U+00A0.
fn replace_escapes(
    mut text: &[u8],
    has_code_points: bool,
    meaning: impl Fn(u8) -> Option<u8>,
) -> Option<Vec<u8>> {
    let mut decoded = Vec::with_capacity(text.len());
    while let Some(at) = text.iter().position(|&byte| byte == b'\\') {
        decoded.extend_from_slice(&text[..at]);
        text = match &text[at + 1..] {
            [b'x', high, low, rest @ ..] if has_code_points => {
                let code = hex(&[*high, *low])?[0];
                let control = matches!(code, ..0x20 | 0x7f..=0xa0).then_some(char::from(code))?;
                decoded.extend(control.encode_utf8(&mut [0; 2]).bytes());
                rest
            }
            [byte, rest @ ..] => {
                decoded.push(meaning(*byte)?);
                rest
            }
            [] => return None,
        };
    }
    decoded.extend_from_slice(text);
    Some(decoded)
}
