//! Splits a stream of JSON into objects without loading it whole. `serde_json` validates each member.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, Seek as _, Write as _};

use serde_json::value::RawValue;

use crate::collection::{IN_MEMORY_BYTES_MAX, starts_document, temporary_file_error};
use crate::read::{COLUMNS_MAX, RECORD_BYTES_MAX};

const TRUNCATED: &str =
    "the JSON ends early: the file is truncated, or a quote or bracket is not closed";
pub(super) const TOO_MANY_FIELDS: &str = "an object has more than";
/// Members of an etcd range response besides `kvs`.
const ETCD_MEMBERS: [&str; 3] = ["header", "count", "more"];

/// Members stay unparsed, because long numbers would lose digits.
pub(super) type Object = BTreeMap<String, Box<RawValue>>;

/// The container that encloses an object.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Container {
    None,
    Array,
    /// The `kvs` array of `etcdctl get -w json`.
    Etcd,
    /// An object whose members are read one at a time.
    Map,
}

/// The objects in JSON Lines, in concatenated JSON or in JSON arrays, one at a time.
pub struct JsonObjects<R> {
    input: R,
    pub(super) container: Container,
    pub(super) has_array: bool,
    pub(super) has_object: bool,
    /// Number of objects started so far.
    pub(super) count: u64,
    is_first_element: bool,
    /// Bytes that the current object may still use.
    budget: usize,
    /// The field that may hold a collection, which can be larger than any other value.
    pub(super) long_field: Option<String>,
    /// Above this many bytes, that field goes to a temporary file.
    pub(super) long_bytes: usize,
    /// Such a field of the last object, with the text between its quotes. The object has an empty string instead.
    pub(super) spilled: Option<(String, File)>,
}

impl<R: BufRead> JsonObjects<R> {
    /// Reads from the start of `input`.
    pub fn new(input: R) -> Self {
        Self {
            input,
            container: Container::None,
            has_array: false,
            has_object: false,
            count: 0,
            is_first_element: false,
            budget: 0,
            long_field: None,
            long_bytes: IN_MEMORY_BYTES_MAX,
            spilled: None,
        }
    }

    /// Returns the next object as one line of JSON, or `None` at the end.
    ///
    /// # Errors
    /// Describes input that is malformed, truncated or too large.
    pub fn next_line(&mut self) -> Result<Option<String>, String> {
        let Some(object) = self.next_object()? else {
            return Ok(None);
        };
        let text = serde_json::to_string(&object).map_err(|error| error.to_string())?;
        Ok(Some(text.replace(['\n', '\r'], " ")))
    }

    pub(super) fn next_object(&mut self) -> Result<Option<Object>, String> {
        loop {
            self.budget = RECORD_BYTES_MAX;
            if self.container == Container::None {
                if self.peek()?.is_none() {
                    return Ok(None);
                }
                if self.accept(b'[')? {
                    self.enter(Container::Array);
                    continue;
                }
            } else if self.accept(b']')? {
                if self.container == Container::Etcd {
                    check_complete(&self.members(false)?)?;
                }
                self.container = Container::None;
                continue;
            } else if !std::mem::take(&mut self.is_first_element) {
                self.comma()?;
            }
            self.expect(b'{')?;
            self.count += 1;
            self.spilled = None;
            let container = self.container;
            let object = self.members(true)?;
            let is_etcd_response = self.container != container
                || container == Container::None
                    && object.contains_key("header")
                    && is_etcd(&object);
            if !is_etcd_response {
                self.has_object = true;
                return Ok(Some(object));
            }
            check_complete(&object)?;
        }
    }

    /// Returns the next member of the top-level objects, which may be of any size. Do not mix with `next_object`.
    pub(super) fn next_member(&mut self) -> Result<Option<(String, Box<RawValue>)>, String> {
        loop {
            self.budget = RECORD_BYTES_MAX;
            if self.container == Container::None {
                if self.peek()?.is_none() {
                    return Ok(None);
                }
                self.expect(b'{')?;
                self.count += 1;
                self.enter(Container::Map);
            }
            if self.accept(b'}')? {
                self.container = Container::None;
                continue;
            }
            if !std::mem::take(&mut self.is_first_element) {
                self.comma()?;
            }
            let name = self.member_name()?;
            let value = self.member_value(&name)?;
            return Ok(Some((name, value)));
        }
    }

    fn member_name(&mut self) -> Result<String, String> {
        let name = serde_json::from_str(&self.value(None)?)
            .map_err(|error| format!("invalid JSON field name: {error}"))?;
        self.expect(b':')?;
        Ok(name)
    }

    fn member_value(&mut self, name: &str) -> Result<Box<RawValue>, String> {
        // A repeated field replaces the earlier one, which must still be valid.
        if let Some((_, file)) = self.spilled.take_if(|(earlier, _)| earlier == name) {
            load_spilled(name, file)?;
        }
        let is_long = self.container != Container::Map
            && self.spilled.is_none()
            && self
                .long_field
                .as_ref()
                .is_some_and(|it| it.eq_ignore_ascii_case(name));
        validate(name, self.value(is_long.then_some(name))?)
    }

    fn enter(&mut self, container: Container) {
        self.container = container;
        self.is_first_element = true;
        self.has_array = true;
    }

    /// Reads up to the end of an object, or up to the first element of an etcd response.
    fn members(&mut self, mut is_first: bool) -> Result<Object, String> {
        let mut object = Object::new();
        while !self.accept(b'}')? {
            if !std::mem::take(&mut is_first) {
                self.comma()?;
            }
            let name = self.member_name()?;
            if name == "kvs"
                && self.container == Container::None
                && is_etcd(&object)
                && self.accept(b'[')?
            {
                self.enter(Container::Etcd);
                break;
            }
            let value = self.member_value(&name)?;
            object.insert(name, value);
            if object.len() > COLUMNS_MAX {
                return Err(format!("{TOO_MANY_FIELDS} {COLUMNS_MAX} fields"));
            }
        }
        Ok(object)
    }

    /// Returns the text up to the next `,`, `:` or closing bracket outside strings and brackets.
    fn value(&mut self, long_field: Option<&str>) -> Result<String, String> {
        self.peek()?;
        let (mut text, mut file) = (Vec::new(), None);
        let (mut depth, mut in_string, mut is_escaped) = (0_usize, false, false);
        loop {
            let chunk = self.input.fill_buf().map_err(|error| error.to_string())?;
            if chunk.is_empty() {
                return Err(TRUNCATED.to_owned());
            }
            let mut len = 0;
            while len < chunk.len() {
                match chunk[len] {
                    _ if is_escaped => is_escaped = false,
                    b'"' => in_string = !in_string,
                    b'\\' => is_escaped = in_string,
                    b'\n' if in_string => {
                        return Err("a quote is not closed on its line".to_owned());
                    }
                    _ if in_string => {}
                    b',' | b':' | b'}' | b']' if depth == 0 => break,
                    b'{' | b'[' => depth += 1,
                    b'}' | b']' => depth -= 1,
                    _ => {}
                }
                len += 1;
            }
            let is_complete = len < chunk.len();
            self.budget = self.budget.checked_sub(len).ok_or_else(too_long)?;
            text.extend_from_slice(&chunk[..len]);
            self.input.consume(len);
            if long_field.is_some()
                && file.is_none()
                && in_string
                && text.len() > self.long_bytes
                && starts_document(&text)
            {
                file = Some(tempfile::tempfile().map_err(temporary_file_error)?);
            }
            if let Some(file) = file.as_mut().filter(|_| in_string || is_complete) {
                // The quotes stay in `text`, and so does anything after them.
                let end = if in_string {
                    text.len()
                } else {
                    text.iter().rposition(|it| *it == b'"').unwrap_or(0).max(1)
                };
                file.write_all(&text[1..end])
                    .map_err(temporary_file_error)?;
                self.budget += text.drain(1..end).len();
            }
            if is_complete {
                self.spilled = long_field
                    .map(str::to_owned)
                    .zip(file)
                    .or(self.spilled.take());
                return String::from_utf8(text).map_err(|_| {
                    "the JSON is not UTF-8; name its encoding with --encoding".to_owned()
                });
            }
        }
    }

    /// Skips whitespace and returns the next byte without consuming it.
    fn peek(&mut self) -> Result<Option<u8>, String> {
        loop {
            let chunk = self.input.fill_buf().map_err(|error| error.to_string())?;
            let spaces = chunk.len() - chunk.trim_ascii_start().len();
            if spaces == 0 {
                return Ok(chunk.first().copied());
            }
            self.budget = self.budget.checked_sub(spaces).ok_or_else(too_long)?;
            self.input.consume(spaces);
        }
    }

    fn accept(&mut self, byte: u8) -> Result<bool, String> {
        let is_next = self.peek()?.ok_or(TRUNCATED)? == byte;
        self.input.consume(usize::from(is_next));
        Ok(is_next)
    }

    fn expect(&mut self, byte: u8) -> Result<(), String> {
        if self.accept(byte)? {
            return Ok(());
        }
        Err(match self.peek()?.unwrap_or_default() {
            b'/' | b'#' => "invalid JSON: comments are not allowed".to_owned(),
            b'`' => "invalid JSON: remove the Markdown code fence".to_owned(),
            found => format!(
                "invalid JSON: expected `{}`, found `{}`",
                char::from(byte),
                found.escape_ascii()
            ),
        })
    }

    fn comma(&mut self) -> Result<(), String> {
        self.expect(b',')?;
        match self.peek()? {
            Some(b']' | b'}') => Err("invalid JSON: trailing comma".to_owned()),
            _ => Ok(()),
        }
    }
}

fn validate(name: &str, json: String) -> Result<Box<RawValue>, String> {
    RawValue::from_string(json)
        .map_err(|error| format!("`{name:.60}` is invalid JSON: {error} of its value"))
}

/// Reads a field back from the temporary file that it was just written to.
pub(super) fn load_spilled(name: &str, mut file: File) -> Result<Box<RawValue>, String> {
    if file.stream_position().map_err(temporary_file_error)? > RECORD_BYTES_MAX as u64 {
        return Err(too_long());
    }
    file.rewind().map_err(temporary_file_error)?;
    let mut json = io::read_to_string(file).map_err(|error| error.to_string())?;
    json.insert(0, '"');
    validate(name, json + "\"")
}

fn too_long() -> String {
    format!("a record is longer than {RECORD_BYTES_MAX} bytes")
}

fn is_etcd(object: &Object) -> bool {
    object
        .keys()
        .all(|name| ETCD_MEMBERS.contains(&name.as_str()))
}

fn check_complete(response: &Object) -> Result<(), String> {
    match response.get("more").map(|more| more.get()) {
        Some("true") => Err(
            "the etcd response is truncated (`more` is true); export without --limit".to_owned(),
        ),
        _ => Ok(()),
    }
}
