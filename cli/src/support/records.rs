//! Prints keys with their values for `torc ls` and `torc watch`: one line per key, or fields that end in NUL.

use std::io::{self, IsTerminal as _};

use bytes::Bytes;
use serde_json::json;
use torc_client::Text;

use crate::support::escape;

#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct RecordFormat {
    /// End each field with NUL and escape nothing, for scripts; a key is repeated for each of its values
    #[arg(long, short = '0', conflicts_with = "output")]
    null: bool,
}

impl RecordFormat {
    /// Formats `fields`, then `values` if they are shown.
    ///
    /// # Errors
    /// If a field contains the NUL that would end it.
    pub(crate) fn format(
        self,
        fields: &[&[u8]],
        values: Option<&[Bytes]>,
    ) -> anyhow::Result<Vec<u8>> {
        if self.null {
            null_terminated(fields, values)
        } else {
            Ok(line(fields, values, io::stdout().is_terminal()))
        }
    }
}

fn line(fields: &[&[u8]], values: Option<&[Bytes]>, is_terminal: bool) -> Vec<u8> {
    let escape = |bytes: &[u8], separators: &[char]| {
        if is_terminal {
            escape::field(bytes)
        } else {
            escape::separators(bytes, separators)
        }
    };
    // A tab matters only where it would move the start of the values.
    let separators: &[char] = match values {
        Some(_) => &['\n', '\r', '\t'],
        None => &['\n', '\r'],
    };
    let fields = fields.iter().map(|field| escape(field, separators));
    let values = values.unwrap_or_default().iter();
    let all: Vec<_> = fields
        .chain(values.map(|value| escape(value, &['\n', '\r'])))
        .collect();
    let mut line = all.join(&b'\t');
    line.push(b'\n');
    line
}

/// Every record has the same number of fields, so that a script can read them in groups.
fn null_terminated(fields: &[&[u8]], values: Option<&[Bytes]>) -> anyhow::Result<Vec<u8>> {
    let last_fields = match values {
        None => vec![None],
        Some([]) => vec![Some(&b""[..])],
        Some(values) => values.iter().map(|value| Some(&value[..])).collect(),
    };
    let mut out = Vec::new();
    for last in last_fields {
        for field in fields.iter().copied().chain(last) {
            anyhow::ensure!(
                !field.contains(&0),
                "key `{}` or its value contains NUL; use --output json",
                fields.last().copied().unwrap_or_default().escape_ascii()
            );
            out.extend(field);
            out.push(0);
        }
    }
    Ok(out)
}

/// Returns a JSON object with these bytes as text or base64.
pub(crate) fn named(name: &str, bytes: &[u8]) -> serde_json::Value {
    match Text::of(bytes) {
        Text {
            text,
            is_base64: true,
        } => json!({ name: text, "encoding": "base64" }),
        Text { text, .. } => json!({ name: text }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn null_terminated_records_have_a_fixed_number_of_fields() {
        let values = [Bytes::from("a\n"), Bytes::from("b")];
        let format = |values| null_terminated(&[b"k"], values).unwrap();
        assert_eq!(format(None), b"k\0");
        assert_eq!(format(Some(&[])), b"k\0\0");
        assert_eq!(format(Some(&values)), b"k\0a\n\0k\0b\0");
    }
}
