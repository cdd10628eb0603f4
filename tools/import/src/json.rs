//! JSON records: those of `torc export`, `consul kv export`, `etcdctl get -w json`, plain objects and flat maps.

mod ambiguity;
mod long_string;
mod stream;
#[cfg(test)]
mod tests;

use std::io::{BufRead, BufReader, Seek as _};
use std::time::Duration;

use base64::Engine as _;
use base64::alphabet::STANDARD;
use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use torc_client::bulk::{Entry, EntryValue, Expiry};

use self::ambiguity::{ConsulEvidence, CopyEvidence};
use self::long_string::LongString;
pub use self::stream::JsonObjects;
use self::stream::{Container, Object, TOO_MANY_FIELDS, load_spilled};
use crate::collection::{Spilled, temporary_file_error};
use crate::read::{Columns, Dialect, JsonLayout, Warnings};

static BASE64: GeneralPurpose = GeneralPurpose::new(
    &STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);
const CONSUL_FIELDS: [&str; 9] = [
    "key",
    "flags",
    "value",
    "namespace",
    "partition",
    "lockindex",
    "createindex",
    "modifyindex",
    "session",
];
/// The limits of a node.
const TTL_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);
const EXPIRES_MS_MAX: u64 = 253_402_300_799_999;
const CONTENT_TYPE_MAX: usize = 256;
const MAP_HINT: &str = "if the object maps keys to values, pass --json-layout map";

/// Returns whether the input is one object of scalars that is not a record.
pub(crate) fn is_flat_map(input: impl BufRead, columns: &Columns) -> bool {
    // A custom column name implies that the input holds records.
    if (&*columns.key, &*columns.value) != ("key", "value") {
        return false;
    }
    let mut objects = JsonObjects::new(input);
    let mut has_member = false;
    // The import itself reports a syntax error.
    while let Ok(Some((name, value))) = objects.next_member() {
        let is_column = |column: &String| name.trim().eq_ignore_ascii_case(column);
        if objects.count > 1
            || is_column(&columns.key)
            || is_column(&columns.value)
            || value.get().starts_with(['{', '['])
        {
            return false;
        }
        has_member = true;
    }
    has_member
}

/// The records of a JSON export.
pub(crate) struct Records<R> {
    objects: JsonObjects<R>,
    columns: Columns,
    /// Detected for each object if `None`.
    layout: Option<JsonLayout>,
    /// The user has chosen the layout, and so confirmed the values.
    is_confirmed: bool,
    evidence: ConsulEvidence,
    copy_evidence: CopyEvidence,
    /// The value of the last record, if that is a long collection.
    pub(crate) spilled: Option<Spilled>,
}

impl<R: BufRead> Records<R> {
    pub(crate) fn new(input: R, columns: Columns, dialect: &Dialect) -> Self {
        let chosen = dialect.options.json_layout;
        let mut objects = JsonObjects::new(input);
        objects.long_field = Some(columns.value.clone());
        Self {
            objects,
            spilled: None,
            columns,
            layout: chosen.or(dialect.is_flat_map.then_some(JsonLayout::Map)),
            is_confirmed: chosen.is_some(),
            evidence: ConsulEvidence::default(),
            copy_evidence: CopyEvidence::default(),
        }
    }

    pub(crate) fn next_entry(&mut self, warnings: &mut Warnings) -> Result<Option<Entry>, String> {
        if self.layout == Some(JsonLayout::Map) {
            let Some((key, raw)) = self.objects.next_member()? else {
                return Ok(None);
            };
            self.copy_evidence.add(raw.get());
            let is_null = raw.get() == "null";
            let value = decode(&key, raw, false)?;
            let mut entry = Entry::new(key, value);
            entry.values.retain(|_| !is_null);
            return Ok(Some(entry));
        }
        self.next_record(warnings).map_err(|error| {
            let may_be_map = error.starts_with("no `") || error.starts_with(TOO_MANY_FIELDS);
            if may_be_map && self.has_read_one_object() {
                format!("{error}; --key-column and --value-column name the fields of records; {MAP_HINT}")
            } else {
                error
            }
        })
    }

    /// After the last record: fails or warns if the export could also be read in another way.
    pub(crate) fn check_ambiguity(&self, warnings: &mut Warnings) -> Result<(), String> {
        // The only warnings about a plain record concern fields that it leaves out.
        if self.has_read_one_object() && !warnings.0.is_empty() {
            warnings.add(format!("the export is read as one record; {MAP_HINT}"));
        }
        if let Some(doubt) = self.copy_evidence.doubt() {
            if !self.is_confirmed {
                let layout = self.layout.map_or("records", |_| "map");
                return Err(format!(
                    "the JSON is ambiguous: {doubt}; --json-layout {layout} stores the values as they are"
                ));
            }
            warnings.add(doubt);
        }
        self.evidence.check(warnings)
    }

    fn has_read_one_object(&self) -> bool {
        self.layout.is_none() && self.objects.count == 1 && !self.objects.has_array
    }

    /// Returns the object's long value if it is a collection, and otherwise puts it back.
    fn take_spilled(&mut self, object: &mut Object) -> Result<Option<Spilled>, String> {
        let Some((name, mut file)) = self.objects.spilled.take() else {
            return Ok(None);
        };
        let is_alternative = |field: &String| {
            *field != name
                && [&*name, "siblings", "mod_revision"]
                    .iter()
                    .any(|it| field.trim().eq_ignore_ascii_case(it))
        };
        let is_plain_value = self.layout != Some(JsonLayout::Consul)
            && self.objects.container != Container::Etcd
            && !object.keys().any(is_alternative);
        let mut fields = Fields(object.clone());
        let mut text = |name| {
            fields
                .parse::<String>(name)
                .ok()
                .flatten()
                .unwrap_or_default()
        };
        if is_plain_value && text("content_type") == torc_client::collection::CONTENT_TYPE {
            let is_base64 = text("encoding").eq_ignore_ascii_case("base64");
            file.rewind().map_err(temporary_file_error)?;
            let string = LongString::new(BufReader::new(file), is_base64);
            return Ok(Some(if is_base64 {
                Box::new(base64::read::DecoderReader::new(string, &BASE64))
            } else {
                Box::new(string)
            }));
        }
        let raw = load_spilled(&name, file)?;
        object.insert(name, raw);
        Ok(None)
    }

    fn next_record(&mut self, warnings: &mut Warnings) -> Result<Option<Entry>, String> {
        let Some(mut object) = self.objects.next_object()? else {
            if self.objects.has_array && !self.objects.has_object {
                return Err("the JSON array holds no records".to_owned());
            }
            return Ok(None);
        };
        self.spilled = self.take_spilled(&mut object)?;
        let has = |name: &str| object.keys().any(|field| field.eq_ignore_ascii_case(name));
        let is_consul_field = |field: &String| {
            CONSUL_FIELDS
                .iter()
                .any(|it| field.eq_ignore_ascii_case(it))
        };
        let in_array = self.objects.container == Container::Array;
        let is_etcd = self.objects.container == Container::Etcd
            || has("create_revision") && has("mod_revision") && !has("encoding");
        let has_flags = has("flags");
        let may_be_consul = object.keys().all(is_consul_field);
        let has_string = object
            .iter()
            .any(|(name, raw)| name.eq_ignore_ascii_case("value") && raw.get().starts_with('"'));
        // `torc export` writes `expires_ms`.
        if !has("expires_ms") {
            for raw in object.values() {
                self.copy_evidence.add(raw.get());
            }
        }
        let fields = Fields(object);
        let entry = match self.layout {
            Some(JsonLayout::Consul) => fields.consul(warnings)?,
            None if is_etcd => fields.etcd(warnings)?,
            None if may_be_consul && has_flags && in_array => {
                self.evidence.has_decoded = true;
                fields.consul(warnings)?
            }
            None if may_be_consul => {
                let entry = fields.plain(&self.columns, warnings)?;
                self.evidence.add(&entry, has_string, in_array || has_flags);
                entry
            }
            _ => fields.plain(&self.columns, warnings)?,
        };
        Ok(Some(entry))
    }
}

/// The fields of an object that have not been used yet.
struct Fields(Object);

impl Fields {
    fn plain(mut self, columns: &Columns, warnings: &mut Warnings) -> Result<Entry, String> {
        let encoding = self
            .parse::<String>("encoding")?
            .map(|name| name.to_ascii_lowercase());
        let is_base64 = match encoding.as_deref() {
            Some("base64") => true,
            None | Some("" | "text" | "utf-8" | "utf8") => false,
            Some(other) => {
                return Err(format!(
                    "unknown `encoding` \"{other:.60}\"; use \"base64\" or \"text\""
                ));
            }
        };
        let mut entry = Entry {
            key: self.required(&columns.key, is_base64)?,
            ..Entry::default()
        };
        if !self.0.contains_key(&columns.value)
            && let Some(siblings) = self.parse::<Vec<Object>>("siblings")?
        {
            for mut sibling in siblings.into_iter().map(Self) {
                entry.values.push(sibling.value("value", is_base64)?);
            }
        } else if self
            .0
            .get(&columns.value)
            .is_none_or(|value| value.get() != "null")
        {
            entry.values = vec![self.value(&columns.value, is_base64)?];
        }
        for name in self.0.keys().filter(|_| !entry.values.is_empty()) {
            warnings.add(format!("the field `{name:.60}` is not imported"));
        }
        Ok(entry)
    }

    fn etcd(mut self, warnings: &mut Warnings) -> Result<Entry, String> {
        if self.take("lease").is_some_and(|lease| lease.get() != "0") {
            warnings.add("etcd leases are not imported: their keys do not expire");
        }
        // etcd omits an empty value.
        let value = self.bytes("value", true)?.unwrap_or_default();
        Ok(Entry::new(self.required("key", true)?, value))
    }

    fn consul(mut self, warnings: &mut Warnings) -> Result<Entry, String> {
        if self.take("flags").is_some_and(|flags| flags.get() != "0") {
            warnings.add("Consul flags are not imported");
        }
        let value = self.bytes("value", true).map_err(|error| {
            format!("{error} (it is read as a Consul export; --json-layout records stores values as they are)")
        })?;
        Ok(Entry::new(
            self.required("key", false)?,
            value.unwrap_or_default(),
        ))
    }

    fn value(&mut self, name: &str, is_base64: bool) -> Result<EntryValue, String> {
        let bytes = self.required(name, is_base64)?;
        let content_type: String = self.parse("content_type")?.unwrap_or_default();
        if torc_client::content_type::from_text(&content_type).len() > CONTENT_TYPE_MAX
            || content_type.contains(|c: char| c.is_ascii_control() && c != '\t')
        {
            return Err(format!(
                "`content_type` has control characters or is longer than {CONTENT_TYPE_MAX} bytes"
            ));
        }
        let expiry = match (self.take("ttl"), self.parse("expires_ms")?) {
            (None, None) => Expiry::BucketDefault,
            (None, Some(0)) => Expiry::Never,
            (None, Some(at)) if at > EXPIRES_MS_MAX => {
                return Err("`expires_ms` is after the year 9999".to_owned());
            }
            (None, Some(at)) => Expiry::At(at),
            (Some(ttl), None) => Expiry::After(parse_ttl(ttl.get())?),
            (Some(_), Some(_)) => {
                return Err("`ttl` and `expires_ms` are mutually exclusive".to_owned());
            }
        };
        Ok(EntryValue {
            bytes,
            content_type,
            expiry,
        })
    }

    /// Removes a field, ignoring case unless it matches exactly. `null` counts as absent.
    fn take(&mut self, name: &str) -> Option<Box<RawValue>> {
        let value = self.0.remove(name).or_else(|| {
            let similar = self
                .0
                .keys()
                .find(|field| field.trim().eq_ignore_ascii_case(name))?
                .clone();
            self.0.remove(&similar)
        });
        value.filter(|value| value.get() != "null")
    }

    fn parse<T: DeserializeOwned>(&mut self, name: &str) -> Result<Option<T>, String> {
        let parsed = self.take(name).map(|raw| serde_json::from_str(raw.get()));
        parsed
            .transpose()
            .map_err(|error| format!("`{name}`: {error}"))
    }

    fn required(&mut self, name: &str, is_base64: bool) -> Result<Bytes, String> {
        self.bytes(name, is_base64)?
            .ok_or_else(|| format!("no `{name}`"))
    }

    fn bytes(&mut self, name: &str, is_base64: bool) -> Result<Option<Bytes>, String> {
        let raw = self.take(name);
        raw.map(|raw| decode(name, raw, is_base64)).transpose()
    }
}

/// Returns the content of a string, or the JSON text of any other value.
fn decode(name: &str, raw: Box<RawValue>, is_base64: bool) -> Result<Bytes, String> {
    if !raw.get().starts_with('"') {
        return Ok(raw.get().to_owned().into());
    }
    let text: String =
        serde_json::from_str(raw.get()).map_err(|error| format!("`{name:.60}`: {error}"))?;
    drop(raw);
    let mut bytes = text.into_bytes();
    if is_base64 {
        // PostgreSQL and base64(1) wrap long lines.
        bytes.retain(|byte| !byte.is_ascii_whitespace());
        bytes = BASE64
            .decode(bytes)
            .map_err(|error| format!("`{name}` is not base64: {error}"))?;
    }
    Ok(bytes.into())
}

fn parse_ttl(json: &str) -> Result<Duration, String> {
    let text = json.trim_matches('"');
    let ttl = match text.parse() {
        Ok(seconds) => Duration::try_from_secs_f64(seconds).ok(),
        Err(_) => humantime::parse_duration(text).ok(),
    };
    ttl.filter(|ttl| (Duration::from_millis(1)..=TTL_MAX).contains(ttl)).ok_or_else(|| {
        format!("`ttl` is {json:.60}; expected seconds or a duration such as \"30m\", positive and at most 100 years")
    })
}
