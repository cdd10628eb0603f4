//! Decodes the values of a dump: COPY escapes, `bytea` and character sets.

use encoding_rs::Encoding;

/// A value of a row.
#[derive(Clone)]
pub(super) enum Cell {
    Null,
    /// A string whose meaning depends on the column's type.
    Text(Vec<u8>),
    /// An `E'...'` string, which is text unless its column is known to be binary.
    Escaped(Vec<u8>),
    /// A value that needs no more decoding.
    Bytes(Vec<u8>),
    /// An expression; an error only in the key or value column.
    Expression,
}

/// The `client_encoding` of a dump.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Charset {
    /// UTF-8, or bytes without a declared meaning.
    Raw,
    /// Separate, because `encoding_rs` treats this label as Windows-1252.
    Latin1,
    Other(&'static Encoding),
    /// Only ASCII can be read, which all of PostgreSQL's encodings share.
    Unsupported,
}

impl Charset {
    pub(super) fn from_name(name: &str) -> Self {
        let plain = name.to_ascii_lowercase().replace(['_', '-'], "");
        let label = match plain.as_str() {
            "utf8" | "unicode" | "sqlascii" | "default" => return Self::Raw,
            "latin1" | "iso88591" => return Self::Latin1,
            "latin7" => "iso-8859-13",
            "latin8" => "iso-8859-14",
            "latin9" => "iso-8859-15",
            "latin10" => "iso-8859-16",
            "koi8r" => "koi8-r",
            "koi8u" => "koi8-u",
            "win866" => "ibm866",
            "eucjp" => "euc-jp",
            "euckr" | "uhc" => "euc-kr",
            "euccn" => "gbk",
            other => &other.replace("windows", "win").replace("win", "windows-"),
        };
        let encoding = Encoding::for_label_no_replacement(label.as_bytes());
        encoding.map_or(Self::Unsupported, Self::Other)
    }

    pub(super) fn decode(self, text: Vec<u8>) -> Result<Vec<u8>, String> {
        let decoded =
            match self {
                Self::Raw => return Ok(text),
                Self::Unsupported if text.is_ascii() => return Ok(text),
                Self::Unsupported => return Err(
                    "the dump's client_encoding is not supported; run pg_dump with --encoding UTF8"
                        .to_owned(),
                ),
                Self::Latin1 => encoding_rs::mem::decode_latin1(&text),
                Self::Other(encoding) => encoding
                    .decode_without_bom_handling_and_without_replacement(&text)
                    .ok_or_else(|| {
                        format!(
                            "the text is not {} as the dump declares; see --encoding",
                            encoding.name()
                        )
                    })?,
            };
        Ok(decoded.into_owned().into_bytes())
    }
}

/// Decodes `bytea` in hex or escape format.
pub(crate) fn bytea(mut text: &[u8]) -> Result<Vec<u8>, String> {
    if let Some(digits) = text.strip_prefix(b"\\x") {
        return hex(digits).ok_or_else(|| "invalid hexadecimal digits in a bytea value".to_owned());
    }
    let mut bytes = Vec::with_capacity(text.len());
    loop {
        let (byte, len) = match text {
            [] => return Ok(bytes),
            [b'\\', b'\\', ..] => (b'\\', 2),
            [b'\\', b'0'..=b'3', b'0'..=b'7', b'0'..=b'7', ..] => {
                (leading_digits(&text[1..], 8, 3).0, 4)
            }
            [b'\\', ..] => return Err("invalid escape in a bytea value".to_owned()),
            [byte, ..] => (*byte, 1),
        };
        bytes.push(byte);
        text = &text[len..];
    }
}

pub(crate) fn hex(digits: &[u8]) -> Option<Vec<u8>> {
    let digit = |b: u8| char::from(b).to_digit(16).map(|d| d as u8);
    if !digits.len().is_multiple_of(2) {
        return None;
    }
    let pairs = digits.chunks_exact(2);
    pairs
        .map(|pair| Some(digit(pair[0])? << 4 | digit(pair[1])?))
        .collect()
}

/// Decodes a cell in COPY's text format.
pub(super) fn decode_copy_cell(cell: &[u8]) -> Cell {
    if cell == b"\\N" {
        return Cell::Null;
    }
    let mut text = Vec::with_capacity(cell.len());
    let mut rest = cell;
    while let Some((&byte, after)) = rest.split_first() {
        rest = after;
        if byte != b'\\' {
            text.push(byte);
            continue;
        }
        let Some((&escaped, after)) = rest.split_first() else {
            text.push(b'\\');
            break;
        };
        rest = after;
        text.push(match escaped {
            b'n' => b'\n',
            b't' => b'\t',
            b'r' => b'\r',
            b'b' => 8,
            b'f' => 12,
            b'v' => 11,
            b'x' => {
                let (code, len) = leading_digits(rest, 16, 2);
                rest = &rest[len..];
                if len == 0 { b'x' } else { code }
            }
            b'0'..=b'7' => {
                let digits = &cell[cell.len() - rest.len() - 1..];
                let (code, len) = leading_digits(digits, 8, 3);
                rest = &digits[len..];
                code
            }
            other => other,
        });
    }
    Cell::Text(text)
}

/// Parses up to `len` leading digits, and returns the byte and the number of digits. Excess bits are truncated, as in
/// PostgreSQL.
fn leading_digits(digits: &[u8], radix: u32, len: usize) -> (u8, usize) {
    let to_digit = |byte: &u8| char::from(*byte).to_digit(radix);
    let found: Vec<u32> = digits.iter().take(len).map_while(to_digit).collect();
    let code = found.iter().fold(0, |code, digit| code * radix + digit);
    (code as u8, found.len())
}
