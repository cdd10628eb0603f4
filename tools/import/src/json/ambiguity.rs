//! Recognises JSON whose values may be encoded once more: in base64 by Consul, or with escapes by PostgreSQL's `COPY`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use torc_client::bulk::Entry;

use crate::read::Warnings;

const OPTIONS: &str =
    "--json-layout consul decodes the values, --json-layout records stores them as they are";

/// Evidence from the records that have only Consul's fields.
#[derive(Default)]
pub(super) struct ConsulEvidence {
    /// Whether a record was read as Consul's.
    pub(super) has_decoded: bool,
    /// Whether an undecoded record is in an array or has `flags`, unlike ordinary JSON Lines.
    has_consul_shape: bool,
    has_base64: bool,
    has_padding: bool,
    decodes_to_binary: bool,
    has_other_text: bool,
}

impl ConsulEvidence {
    /// Adds a record that was not decoded. `is_string` distinguishes `"1234"`, which may be base64, from `1234`.
    pub(super) fn add(&mut self, entry: &Entry, is_string: bool, has_consul_shape: bool) {
        let value = entry.values.first().map(|value| &value.bytes);
        let Some(value) = value.filter(|value| !value.is_empty()) else {
            return;
        };
        self.has_consul_shape |= has_consul_shape;
        self.has_other_text |= !is_string;
        if self.has_other_text {
            return;
        }
        match STANDARD.decode(value) {
            Ok(bytes) => {
                let is_control = |c: char| c.is_control() && !c.is_whitespace();
                self.has_base64 = true;
                self.has_padding |= value.ends_with(b"=");
                self.decodes_to_binary |=
                    !str::from_utf8(&bytes).is_ok_and(|text| !text.contains(is_control));
            }
            Err(_) => self.has_other_text = true,
        }
    }

    /// Fails if both readings are likely, and warns if base64 is merely possible.
    pub(super) fn check(&self, warnings: &mut Warnings) -> Result<(), String> {
        if self.has_decoded && self.has_consul_shape {
            return Err(format!(
                "the JSON is ambiguous: only some records have the `flags` of a Consul export; {OPTIONS}"
            ));
        }
        if !self.has_base64 || self.has_other_text {
            return Ok(());
        }
        // Any word of four letters is valid base64, but it has no padding and rarely decodes to text.
        let is_likely = self.has_padding || !self.decodes_to_binary;
        if is_likely && self.has_consul_shape {
            return Err(format!(
                "the JSON is ambiguous: every value is valid base64, as in a Consul export; {OPTIONS}"
            ));
        }
        if is_likely || self.has_consul_shape {
            warnings.add(format!(
                "every value is valid base64, but is stored as text; {OPTIONS}"
            ));
        }
        Ok(())
    }
}

/// Evidence that the JSON went through `COPY` in text format, which doubles each backslash and often leaves it valid.
#[derive(Default)]
pub(super) struct CopyEvidence {
    has_doubled_escape: bool,
    has_other_escape: bool,
}

impl CopyEvidence {
    pub(super) fn add(&mut self, mut json: &str) {
        while !self.has_other_escape
            && let Some(at) = json.find('\\')
        {
            match json.as_bytes()[at..] {
                [_, b'\\', b'\\', b'\\', ..] => json = &json[at + 4..],
                [_, b'\\', b'b' | b'f' | b'n' | b'r' | b't' | b'u', ..] => json = &json[at + 3..],
                _ => self.has_other_escape = true,
            }
            self.has_doubled_escape = true;
        }
    }

    pub(super) fn doubt(&self) -> Option<&'static str> {
        (self.has_doubled_escape && !self.has_other_escape).then_some(
            "every backslash is doubled, as PostgreSQL's COPY does; if it wrote the file, export again with \
             `psql -At -c 'SELECT ...'`",
        )
    }
}
