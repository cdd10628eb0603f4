//! Reads the RDB snapshots of Redis and Valkey, one key at a time. Redis's `rdb.h` and `rdb.c` define the format.
//!
//! Each key becomes a record or is skipped with a reason. The choice does not depend on the time, so that every pass
//! and every resumed run numbers the records alike.

mod connection;
mod decode;
mod group;
pub(crate) mod live;
mod packed;
mod value;

use std::fmt;
use std::io::Read;

use torc_client::bulk::{Entry, EntryValue, Expiry};
use torc_client::collection::CONTENT_TYPE;

use self::decode::{Decoder, Parsed};
use self::value::{Server, Value};
use crate::check::check_key;
use crate::collection::{ELEMENT_BYTES_MAX, Kind, Spilled, temporary_file_error};
use crate::read::{Dialect, Warnings};

/// In Valkey, this opcode marks a slot migration.
const KEY_META: u8 = 243;
const SLOT_INFO: u8 = 244;
const FUNCTION: u8 = 245;
const MODULE_AUX: u8 = 247;
const IDLE: u8 = 248;
const FREQ: u8 = 249;
const AUX: u8 = 250;
const RESIZEDB: u8 = 251;
const EXPIRETIME_MS: u8 = 252;
const EXPIRETIME: u8 = 253;
const SELECTDB: u8 = 254;
const EOF: u8 = 255;

/// Older files have no checksum, or hashes in another encoding.
const VERSION_MIN: u16 = 6;
/// The end of the year 9999: the latest expiry that a node accepts.
const EXPIRY_MS_MAX: u64 = 253_402_300_799_999;
const CLUSTER_NODE: &str =
    "these keys are from one node of a Redis Cluster; import from each of its primaries";

/// A key of a Redis export that cannot be imported.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Skipped {
    /// The key.
    pub key: Vec<u8>,
    /// Why it cannot be imported.
    pub reason: String,
}

impl fmt::Display for Skipped {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", quote(&self.key), self.reason)
    }
}

/// Quotes a key as `redis-cli` does, with only printable ASCII. A key longer than twice torc's limit is cut.
fn quote(key: &[u8]) -> String {
    let (start, rest) = key.split_at(key.len().min(2_048));
    let more = if rest.is_empty() { "" } else { "..." };
    format!("\"{}\"{more}", start.escape_ascii())
}

/// Returns the server and version, if the bytes start like an RDB file.
fn signature(head: &[u8]) -> Option<(Server, u16)> {
    let (server, digits) = match head.get(..9)? {
        [b'R', b'E', b'D', b'I', b'S', b'0', digits @ ..] => (Server::Redis, digits),
        [b'V', b'A', b'L', b'K', b'E', b'Y', digits @ ..] => (Server::Valkey, digits),
        _ => return None,
    };
    Some((server, std::str::from_utf8(digits).ok()?.parse().ok()?))
}

pub(crate) fn is_rdb(head: &[u8]) -> bool {
    signature(head).is_some()
}

/// The keys of an RDB file.
pub(crate) struct Keys<R> {
    input: Decoder<R>,
    server: Server,
    /// The database that the user chose. Without one, keys outside database 0 are reported as skipped.
    chosen: Option<u32>,
    value_bytes_max: usize,
    database: u64,
    is_finished: bool,
    /// The value of the last key, if that is a long collection.
    pub(crate) spilled: Option<Spilled>,
}

impl<R: Read> Keys<R> {
    pub(crate) fn new(input: R, dialect: &Dialect) -> Parsed<Self> {
        let mut input = Decoder::new(input);
        let (server, version) = signature(&input.array::<9>()?).ok_or("it is not an RDB file")?;
        if version < VERSION_MIN {
            return Err(format!(
                "RDB version {version} is too old; load and save the file with a newer Redis"
            ));
        }
        Ok(Self {
            input,
            server,
            chosen: dialect.options.database,
            value_bytes_max: dialect.value_bytes_max(),
            database: 0,
            is_finished: false,
            spilled: None,
        })
    }

    /// Returns the next key, or `None` at the end of a file whose checksum matches.
    pub(crate) fn next_key(
        &mut self,
        warnings: &mut Warnings,
    ) -> Parsed<Option<Result<Entry, Skipped>>> {
        let (mut expiry, mut has_module_data) = (Expiry::Never, false);
        let at = |ms: i64| Expiry::At(ms.max(1).unsigned_abs());
        while !self.is_finished {
            let input = &mut self.input;
            match input.byte()? {
                EOF => {
                    input.finish()?;
                    self.is_finished = true;
                }
                SELECTDB => self.database = input.length()?,
                EXPIRETIME => expiry = at(i64::from(i32::from_le_bytes(input.array()?)) * 1_000),
                EXPIRETIME_MS => expiry = at(i64::from_le_bytes(input.array()?)),
                RESIZEDB => input.skip_lengths(2)?,
                AUX => match (&input.string()?[..], &input.string()?[..]) {
                    (b"aof-base" | b"aof-preamble", b"1") => warnings.add(
                        "this is the base of an append-only file, which lacks later writes; create a snapshot with `redis-cli --rdb`",
                    ),
                    (b"slot-info", _) => warnings.add(CLUSTER_NODE),
                    _ => {}
                },
                FREQ => drop(input.byte()?),
                IDLE => input.skip_lengths(1)?,
                MODULE_AUX => {
                    input.skip_lengths(1)?;
                    value::skip_module_data(input)?;
                }
                FUNCTION => {
                    input.string()?;
                    warnings.add("function libraries are not imported");
                }
                SLOT_INFO => {
                    input.skip_lengths(3)?;
                    warnings.add(CLUSTER_NODE);
                }
                KEY_META if self.server == Server::Valkey => {
                    return Err("the file was saved during a slot migration; save it again afterwards".to_owned());
                }
                KEY_META => {
                    // Each class of metadata has an ID and the module's data.
                    let class = |it: &mut Decoder<R>| it.bytes(4).and_then(|_| value::skip_module_data(it));
                    has_module_data = input.each(class)? > 0;
                }
                code if value::is_known(self.server, code) => {
                    let key = input.string()?;
                    let mut value = value::read(input, self.server, code)
                        .map_err(|reason| format!("key {}: {reason}", quote(&key)))?;
                    if std::mem::take(&mut has_module_data) {
                        value = Value::Unsupported("it has metadata of a module".to_owned());
                    }
                    let expiry = std::mem::replace(&mut expiry, Expiry::Never);
                    if !self.ignores(&value) {
                        return self.entry(key, value, expiry).map(Some);
                    }
                }
                code => {
                    return Err(format!(
                        "the RDB file is corrupt, or its type {code} is not supported; `torc import redis://HOST` skips and names keys of unknown types"
                    ));
                }
            }
        }
        Ok(None)
    }

    /// Redis also ignores the empty collections that old versions could save.
    fn ignores(&self, value: &Value) -> bool {
        self.chosen.is_some_and(|it| u64::from(it) != self.database)
            || matches!(value, Value::Collection(it) if it.length == 0 && it.kind != Kind::Stream)
    }

    fn entry(
        &mut self,
        key: Vec<u8>,
        value: Value,
        expiry: Expiry,
    ) -> Parsed<Result<Entry, Skipped>> {
        let ((bytes, spilled), content_type) = match (
            check_key(&key).and_then(|()| self.check(&value, expiry)),
            value,
        ) {
            (Err(reason), _) | (_, Value::Unsupported(reason)) => {
                return Ok(Err(Skipped { key, reason }));
            }
            (_, Value::String(bytes)) => ((bytes, None), ""),
            (_, Value::Collection(builder)) => (
                builder.finish().map_err(temporary_file_error)?,
                CONTENT_TYPE,
            ),
        };
        self.spilled = spilled;
        let value = EntryValue {
            bytes: bytes.into(),
            content_type: content_type.to_owned(),
            expiry,
        };
        Ok(Ok(Entry {
            key: key.into(),
            values: vec![value],
        }))
    }

    fn check(&self, value: &Value, expiry: Expiry) -> Result<(), String> {
        if self.chosen.is_none() && self.database != 0 {
            return Err(format!(
                "it is in database {}; choose one with --database",
                self.database
            ));
        }
        if matches!(expiry, Expiry::At(ms) if ms > EXPIRY_MS_MAX) {
            return Err("it expires after the year 9999".to_owned());
        }
        let check_size = |what: &str, size: usize, limit: usize| {
            let reason = || format!("{what} has {size} bytes, and the limit is {limit}");
            (size <= limit).then_some(()).ok_or_else(reason)
        };
        match value {
            Value::Unsupported(_) => Ok(()),
            Value::String(bytes) => check_size("the value", bytes.len(), self.value_bytes_max),
            Value::Collection(builder) => check_size(
                "an element",
                builder.largest_element,
                self.value_bytes_max.min(ELEMENT_BYTES_MAX),
            ),
        }
    }
}
