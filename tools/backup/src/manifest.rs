//! The manifest, which describes the contents of one backup.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::Error;
use crate::records::RECORDS_MAX;
use crate::settings::Settings;

const FORMAT: u32 = 1;
/// The format of a partial backup. Readers of format 1 would ignore `missing`, and treat the backup as whole.
const FORMAT_PARTIAL: u32 = 2;
/// The format of a backup with chunks or damaged keys, which earlier readers would ignore.
const FORMAT_CHUNKS: u32 = 3;
/// Maximum number of keys that a message names.
const EXAMPLES_MAX: usize = 10;
/// Maximum size of a segment's records: a collection can be one value, whose length has 32 bits.
pub(crate) const RAW_BYTES_MAX: u64 = u32::MAX as u64;

#[derive(Serialize, Deserialize)]
struct Envelope<'a> {
    format: u32,
    blake3: String,
    #[serde(borrow)]
    backup: &'a RawValue,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Manifest {
    pub(crate) id: String,
    pub(crate) cluster: String,
    pub(crate) started_ms: u64,
    /// When the manifest was written.
    pub(crate) written_ms: u64,
    /// Whether it reuses nothing of a completed backup.
    pub(crate) full: bool,
    /// The buckets that were asked for; empty for all.
    pub(crate) selection: Vec<String>,
    pub(crate) recipients: Vec<String>,
    pub(crate) warnings: Vec<String>,
    /// Whether the cluster required tokens.
    #[serde(default)]
    pub(crate) secured: bool,
    /// The snapshot that all its buckets were read from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) snapshot: Option<Point>,
    /// The snapshot of the backup that a round of a continuous backup builds on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) since: Option<String>,
    /// The interval of its continuous backup, in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) every_ms: Option<u64>,
    /// The id from which on all backups up to this one have the same [shape](crate::history::shape).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) same_since: Option<String>,
    /// Buckets of which it has no complete copy, with the reason. Any makes the backup partial.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) missing: BTreeMap<String, String>,
    pub(crate) buckets: Vec<Bucket>,
}

/// The snapshot of a backup.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Point {
    pub(crate) id: String,
    /// A time just after the snapshot's instant, by the cluster's clock.
    pub(crate) time_ms: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Bucket {
    pub(crate) name: String,
    pub(crate) id: u32,
    pub(crate) settings: Settings,
    /// Not among the settings, because a restore must set it after the keys, which may exceed it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) quota: Option<String>,
    pub(crate) highest_revision: u64,
    pub(crate) segments: Vec<Segment>,
    /// The segments with the [chunks](crate::chunks) of its large collections.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) chunks: Vec<Segment>,
    /// The keys that are left out, because they were damaged or busy in the cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) damaged: Vec<DamagedKey>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct DamagedKey {
    pub(crate) slot: u32,
    /// With escapes. An encrypted backup does not name it.
    pub(crate) name: Option<String>,
    /// It was intact, but kept changing while no snapshot could be taken.
    #[serde(default)]
    pub(crate) is_busy: bool,
}

/// Counts the keys that are left out, if any, and names the first few.
pub(crate) fn describe_left_out(damaged: &[String], busy: &[String]) -> Option<String> {
    let describe = |keys: &[String], noun, reason| {
        let more = if keys.len() > EXAMPLES_MAX {
            ", …"
        } else {
            ""
        };
        let names = keys[..keys.len().min(EXAMPLES_MAX)].join(", ");
        let count = torc_client::plural(keys.len(), noun);
        (!keys.is_empty()).then(|| format!("{count} ({names}{more}){reason}"))
    };
    let busy = describe(
        busy,
        "collection",
        " that kept changing while the disks were too full for a snapshot",
    );
    let parts = describe(damaged, "damaged collection", "")
        .into_iter()
        .chain(busy);
    parts.reduce(|first, second| format!("{first} and {second}"))
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Segment {
    pub(crate) data: File,
    pub(crate) index: File,
    pub(crate) encrypted: bool,
    pub(crate) raw_bytes: u64,
    /// Records in the files.
    pub(crate) records: u64,
    /// Records that belong to this backup. The keys of the others were changed or deleted.
    pub(crate) keys: u64,
    /// Which ones, unless all: a bitmap, in zstd and base64.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) included: Option<String>,
    /// The start of its lowest and of its highest key, in base64, unless it is encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) range: Option<[String; 2]>,
}

#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct File {
    pub(crate) path: String,
    pub(crate) bytes: u64,
    pub(crate) blake3: String,
}

/// One bit for each record of a segment, least significant first.
pub(crate) struct Bitmap(Vec<u8>);

impl Bitmap {
    pub(crate) fn new(records: u64) -> Self {
        Self(vec![0; records.div_ceil(8) as usize])
    }

    pub(crate) fn set(&mut self, ordinal: usize) {
        self.0[ordinal / 8] |= 1 << (ordinal % 8);
    }

    pub(crate) fn clear(&mut self, ordinal: usize) {
        self.0[ordinal / 8] &= !(1 << (ordinal % 8));
    }

    pub(crate) fn get(&self, ordinal: usize) -> bool {
        self.0[ordinal / 8] & (1 << (ordinal % 8)) != 0
    }
}

impl Segment {
    /// Returns the id of the backup that wrote it.
    pub(crate) fn origin(&self) -> &str {
        origin(&self.data.path)
    }

    pub(crate) fn files(&self) -> [&File; 2] {
        [&self.data, &self.index]
    }

    /// Returns false only if it has no key with this prefix.
    pub(crate) fn may_have(&self, prefix: &[u8]) -> bool {
        let range = self
            .range
            .as_ref()
            .map(|it| it.each_ref().map(|key| STANDARD.decode(key)));
        let Some([Ok(lowest), Ok(highest)]) = range else {
            return true;
        };
        (*lowest <= *prefix || lowest.starts_with(prefix))
            && (*prefix <= *highest || prefix.starts_with(&highest))
    }

    /// Returns the included records, or `None` if the bitmap is malformed.
    pub(crate) fn included(&self) -> Option<Bitmap> {
        let len = self.records.div_ceil(8) as usize;
        let bits = match &self.included {
            None => {
                let mut bits = vec![0xff; len];
                if let Some(last) = bits.last_mut() {
                    *last >>= len * 8 - self.records as usize;
                }
                bits
            }
            Some(text) => zstd::bulk::decompress(&STANDARD.decode(text).ok()?, len).ok()?,
        };
        (bits.len() == len).then_some(Bitmap(bits))
    }

    pub(crate) fn include(&mut self, bitmap: &Bitmap) -> Result<(), Error> {
        self.keys = bitmap
            .0
            .iter()
            .map(|byte| u64::from(byte.count_ones()))
            .sum();
        self.included = None;
        if self.keys < self.records {
            let bits = zstd::bulk::compress(&bitmap.0, 0)
                .map_err(|error| Error::io("compress a bitmap", error))?;
            self.included = Some(STANDARD.encode(bits));
        }
        Ok(())
    }
}

/// Returns the backup id in the path of a segment file.
pub(crate) fn origin(path: &str) -> &str {
    path.split('/').nth(1).unwrap_or_default()
}

impl Bucket {
    pub(crate) fn all_segments(&self) -> impl Iterator<Item = &Segment> {
        self.segments.iter().chain(&self.chunks)
    }

    pub(crate) fn retain_segments(&mut self, mut keeps: impl FnMut(&Segment) -> bool) {
        self.segments.retain(&mut keeps);
        self.chunks.retain(keeps);
    }

    pub(crate) fn keys(&self) -> u64 {
        self.segments.iter().map(|segment| segment.keys).sum()
    }
}

/// Describes a backup.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct Summary {
    /// Its id, which starts with its sequence number.
    pub id: String,
    /// The id of its cluster.
    pub cluster: String,
    /// When it started, in RFC 3339.
    pub started: String,
    /// Whether all its buckets were read from one snapshot.
    pub consistent: bool,
    /// The time of that snapshot, or else of the backup's end, in RFC 3339. It holds no later write.
    pub point: String,
    /// Whether it shares files with an earlier backup.
    pub incremental: bool,
    /// Whether its keys and values are encrypted.
    pub encrypted: bool,
    /// Number of keys in each bucket.
    pub buckets: BTreeMap<String, u64>,
    /// Number of keys.
    pub keys: u64,
    /// Size of all the segments that it needs.
    pub bytes: u64,
    /// Keys that it wrote itself.
    pub new_keys: u64,
    /// Size of the segments that it wrote itself.
    pub new_bytes: u64,
    /// Problems that did not stop it.
    pub warnings: Vec<String>,
    /// Buckets of which it has no complete copy, with the reason. Any makes the backup partial.
    pub missing: BTreeMap<String, String>,
    /// Keys that are left out because they were damaged in the cluster, as `bucket/key`. Any makes the backup partial.
    pub damaged_keys: Vec<String>,
    /// Likewise, the collections that kept changing while the disks were too full for a snapshot.
    pub busy_keys: Vec<String>,
}

impl Summary {
    /// Describes what a partial backup lacks; `None` for a whole one.
    pub fn lacks(&self) -> Option<String> {
        let buckets = (!self.missing.is_empty()).then(|| describe_missing(&self.missing));
        let keys = describe_left_out(&self.damaged_keys, &self.busy_keys)
            .map(|keys| format!("it lacks {keys}"));
        buckets
            .into_iter()
            .chain(keys)
            .reduce(|first, second| format!("{first}; {second}"))
    }
}

/// Names every missing bucket, and gives the reasons for the first few.
pub(crate) fn describe_missing(missing: &BTreeMap<String, String>) -> String {
    const REASONS_MAX: usize = 5;
    let parts = missing.iter().enumerate().map(|(at, (name, reason))| {
        if at < REASONS_MAX {
            format!("bucket `{name}` {reason}")
        } else {
            format!("also `{name}`")
        }
    });
    parts.collect::<Vec<_>>().join("; ")
}

impl Manifest {
    pub(crate) fn is_whole(&self) -> bool {
        self.missing.is_empty() && self.buckets.iter().all(|it| it.damaged.is_empty())
    }

    fn format(&self) -> u32 {
        if self
            .buckets
            .iter()
            .any(|it| !it.chunks.is_empty() || !it.damaged.is_empty())
        {
            FORMAT_CHUNKS
        } else if self.is_whole() {
            FORMAT
        } else {
            FORMAT_PARTIAL
        }
    }

    /// Returns the damaged or the busy keys that may have this prefix, as `bucket/key`.
    pub(crate) fn left_out(&self, prefix: &[u8], is_busy: bool) -> Vec<String> {
        let (prefix, mut keys) = (prefix.escape_ascii().to_string(), Vec::new());
        for bucket in &self.buckets {
            let names = bucket
                .damaged
                .iter()
                .filter(|key| key.is_busy == is_busy)
                .map(|key| key.name.as_deref());
            let names = names.filter(|name| name.is_none_or(|it| it.starts_with(&prefix)));
            keys.extend(names.map(|name| format!("{}/{}", bucket.name, name.unwrap_or("?"))));
        }
        keys
    }

    /// Returns the names of the buckets of which it has a complete copy.
    pub(crate) fn complete_buckets(&self) -> impl Iterator<Item = &String> {
        let names = self
            .buckets
            .iter()
            .filter(|it| it.damaged.is_empty())
            .map(|bucket| &bucket.name);
        names.filter(|name| !self.missing.contains_key(*name))
    }

    /// Returns the time after which it holds no write.
    pub(crate) fn point_ms(&self) -> u64 {
        self.snapshot
            .as_ref()
            .map_or(self.written_ms, |it| it.time_ms)
    }

    pub(crate) fn segments(&self) -> impl Iterator<Item = &Segment> {
        self.buckets.iter().flat_map(Bucket::all_segments)
    }

    /// Returns the paths of the files that it needs.
    pub(crate) fn paths(&self) -> impl Iterator<Item = String> {
        let files = self.segments().flat_map(Segment::files);
        files.map(|file| file.path.clone())
    }

    pub(crate) fn summary(&self) -> Summary {
        let is_own = |segment: &&Segment| segment.origin() == self.id;
        let of_keys = self.buckets.iter().flat_map(|bucket| &bucket.segments);
        let size = |segment: &Segment| segment.data.bytes + segment.index.bytes;
        Summary {
            id: self.id.clone(),
            cluster: self.cluster.clone(),
            started: rfc3339(self.started_ms),
            consistent: self.snapshot.is_some(),
            point: rfc3339_millis(self.point_ms()),
            incremental: !self.full,
            encrypted: !self.recipients.is_empty(),
            buckets: self
                .buckets
                .iter()
                .map(|bucket| (bucket.name.clone(), bucket.keys()))
                .collect(),
            keys: self.buckets.iter().map(Bucket::keys).sum(),
            bytes: self.segments().map(size).sum(),
            new_keys: of_keys.filter(is_own).map(|segment| segment.keys).sum(),
            new_bytes: self.segments().filter(is_own).map(size).sum(),
            warnings: self.warnings.clone(),
            missing: self.missing.clone(),
            damaged_keys: self.left_out(b"", false),
            busy_keys: self.left_out(b"", true),
        }
    }

    pub(crate) fn encode(&self) -> serde_json::Result<Vec<u8>> {
        let backup = serde_json::value::to_raw_value(self)?;
        serde_json::to_vec(&Envelope {
            format: self.format(),
            blake3: checksum(backup.get().as_bytes()),
            backup: &backup,
        })
    }

    /// Parses and validates a manifest. The error completes a sentence that starts with the file's name.
    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let corrupt = |error| format!("is corrupt: {error}");
        let envelope: Envelope<'_> = serde_json::from_slice(bytes).map_err(corrupt)?;
        if !(FORMAT..=FORMAT_CHUNKS).contains(&envelope.format) {
            return Err(format!(
                "has backup format {}, but this torc reads formats {FORMAT} to {FORMAT_CHUNKS}; {NEWER_FORMAT}",
                envelope.format
            ));
        }
        if envelope.blake3 != checksum(envelope.backup.get().as_bytes()) {
            return Err(CHECKSUM_MISMATCH.to_owned());
        }
        let manifest: Self = serde_json::from_str(envelope.backup.get()).map_err(corrupt)?;
        // The checksum does not cover the format.
        if envelope.format != manifest.format() {
            return Err("is corrupt: its format does not match its content".to_owned());
        }
        let is_oversized = |segment: &Segment| {
            segment.raw_bytes > RAW_BYTES_MAX
                || segment.records > RECORDS_MAX as u64
                || segment.keys > segment.records
                || segment
                    .files()
                    .iter()
                    .any(|file| file.bytes > RAW_BYTES_MAX + (1 << 20))
        };
        if manifest.segments().any(is_oversized) {
            return Err("describes a segment that exceeds the limits of the format".to_owned());
        }
        Ok(manifest)
    }
}

pub(crate) const NEWER_FORMAT: &str = "use a newer torc";
pub(crate) const CHECKSUM_MISMATCH: &str = "is corrupt: its checksum does not match";

pub(crate) fn checksum(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex().to_string()
}

fn system_time(unix_ms: u64) -> SystemTime {
    const END_OF_9999_MS: u64 = 253_402_300_799_000;
    UNIX_EPOCH + Duration::from_millis(unix_ms.min(END_OF_9999_MS))
}

pub(crate) fn rfc3339(unix_ms: u64) -> String {
    humantime::format_rfc3339_seconds(system_time(unix_ms)).to_string()
}

pub(crate) fn rfc3339_millis(unix_ms: u64) -> String {
    humantime::format_rfc3339_millis(system_time(unix_ms)).to_string()
}
