//! Runs an import: stores the records, saves checkpoints, and verifies the result.

use std::io::BufRead;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use torc_client::BATCH_OPERATIONS_MAX;
use torc_client::bulk::{Entry, EntryValue, Expiry};
use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128};

use crate::read::{Row, malformed};
use crate::store::TargetBucket;
use crate::{Checked, Checkpoint, Columns, Error, Format, Options, Reader, Store};

/// Size of keys and values at which a batch is sent, even if it could hold more records.
const BATCH_BYTES: usize = 2 << 20;
/// Size above which a record may exceed the limit that the nodes are configured with.
const LARGE_RECORD_BYTES: usize = 16 << 10;
/// An export with expiries is refused if this machine's clock differs more from the cluster's.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(60);
/// Precedes the identity of the cluster and bucket in [`Checkpoint::reading`].
const TARGET_MARKER: &str = " target=";

/// The parameters of an import.
#[derive(Clone, Debug)]
pub struct Import {
    /// The export; `-` is standard input, and a `redis://` or `rediss://` URL is a server.
    pub export: PathBuf,
    /// The export's format.
    pub format: Format,
    /// The location of the key and value.
    pub columns: Columns,
    /// Bucket to write to.
    pub bucket: String,
    /// The checkpoint file.
    pub checkpoint: PathBuf,
    /// Store nothing, only compare.
    pub verify_only: bool,
    /// Write only the keys that the bucket lacks, and accept any value in the others.
    pub only_missing: bool,
    /// How long a batch is retried while the cluster is unreachable or has no quorum.
    pub patience: Duration,
}

/// A progress report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// Number of records that an earlier run stored.
    Resumed(u64),
    /// Number of records that an interrupted run stored from a different export, or with other options.
    Restarted(u64),
    /// Number of records stored so far.
    Stored(u64),
    /// Number of keys read back so far, and the total.
    Verified(u64, u64),
}

/// The result of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize)]
pub struct Summary {
    /// Number of records in the export.
    pub records: u64,
    /// Number of distinct keys. If a key has several records, the last one wins.
    pub keys: u64,
    /// Keys whose value in the cluster matches the export.
    pub equal: u64,
    /// Keys that are absent because their expiry time in the export has passed.
    pub expired: u64,
    /// Keys that are missing from the cluster.
    pub missing: u64,
    /// Keys that have a different value in the cluster.
    pub different: u64,
    /// Keys that keep a different value because of [`Import::only_missing`]. The checksums leave them out.
    pub kept: u64,
    /// Keys of a Redis export that cannot be imported. They are not counted in `keys`.
    pub skipped: u64,
    /// The first few keys that are missing or different, as text.
    pub examples: Vec<String>,
    /// Checksum of the export's keys and values, independent of order.
    pub checksum_export: String,
    /// The same checksum of the data read back from the cluster.
    pub checksum_cluster: String,
}

impl Summary {
    /// Returns whether the cluster matches the export, apart from skipped and kept keys.
    #[must_use]
    pub fn is_equal(&self) -> bool {
        self.equal + self.expired + self.kept == self.keys
            && self.checksum_export == self.checksum_cluster
    }
}

/// Checks the export, stores the records that are not stored yet, then reads every key back.
///
/// # Errors
/// When the export or the checkpoint is unreadable, the cluster refuses a record or stays
/// unavailable for `patience`, or every key has expired.
pub async fn run(
    import: &Import,
    store: &impl Store,
    progress: &mut dyn FnMut(Progress),
) -> Result<Summary, Error> {
    let mut export = Checked::new(import, &Options::default())?;
    if let Some(client) = store.client() {
        export.apply_limits(client).await?;
    }
    run_checked(&export, store, progress).await
}

/// Like [`run()`], for an export that has been checked.
///
/// # Errors
/// Like [`run()`].
pub async fn run_checked(
    export: &Checked,
    store: &impl Store,
    progress: &mut dyn FnMut(Progress),
) -> Result<Summary, Error> {
    let started = SystemTime::now();
    if export.contents().expired == export.contents().keys {
        return Err(malformed(0, &"every key is skipped or has expired"));
    }
    let target = TargetBucket::connect(store, &export.import, &export.largest.key).await?;
    if let Some(client) = store.client().filter(|_| export.has_expiry) {
        check_clock(client).await?;
    }
    if let Some(record) = export.first_collection.filter(|_| !target.is_linearizable) {
        return Err(malformed(
            record,
            &"hashes, sets, sorted sets, lists and streams need a bucket with --conflict linearizable",
        ));
    }
    if let Some(record) = export
        .first_with_siblings
        .filter(|_| !target.keeps_siblings)
    {
        return Err(malformed(
            record,
            &"the key has siblings; import into a bucket with --conflict siblings",
        ));
    }
    if export.import.only_missing {
        if let Some(record) = export.first_with_siblings {
            return Err(malformed(
                record,
                &"the key has siblings, which --only-missing cannot write in one step",
            ));
        }
        if store.client().is_none() {
            return Err(malformed(0, &"this store cannot write only missing keys"));
        }
    }
    if let Some(record) = export
        .first_with_metadata
        .filter(|_| store.client().is_none())
    {
        return Err(malformed(
            record,
            &"this store cannot keep a content type or an expiry",
        ));
    }
    // A TTL counts from the write. Without a better bound, assume that earlier writes followed the export's
    // modification time.
    let (mut stored_earlier, mut first_started) = (u64::MAX, export.modified);
    if !export.import.verify_only {
        let (checkpoint, reader) = resume(export, &target.identity, progress)?;
        stored_earlier = checkpoint.stored;
        if let Some(ms) = checkpoint.started_ms {
            first_started = UNIX_EPOCH + Duration::from_millis(ms);
        }
        copy(export, &target, checkpoint, reader, progress).await?;
    }
    let written_after = |record: u64| match record {
        _ if record > stored_earlier => started,
        _ => first_started,
    };
    let verified = verify(export, &target, written_after, progress)
        .await
        .map_err(Error::while_verifying);
    // Whatever the comparison has found, the import is over, and the same command starts a new one.
    if !export.import.verify_only && matches!(verified, Ok(_) | Err(Error::Malformed { .. })) {
        Checkpoint::remove(&export.import.checkpoint)?;
    }
    verified
}

/// Fails if this machine would take live keys for expired. Older nodes do not tell their time.
async fn check_clock(client: &torc_client::Client) -> Result<(), Error> {
    let time = client
        .limits()
        .await
        .ok()
        .and_then(|it| it.time_ms)
        .map(Duration::from_millis);
    let skew = time.map(|time| time.abs_diff(UNIX_EPOCH.elapsed().unwrap_or_default()));
    skew.filter(|skew| *skew > CLOCK_SKEW_MAX).map_or(Ok(()), |skew| {
        let skew = humantime::format_duration(Duration::from_secs(skew.as_secs()));
        Err(malformed(0, &format!("some keys expire, and this machine's clock differs from the cluster's by {skew}; correct it first")))
    })
}

/// Returns the checkpoint to continue from, and a reader at the first record after it. The saved checkpoint counts
/// only if the export still begins with the records that it covers.
fn resume(
    export: &Checked,
    target: &str,
    progress: &mut dyn FnMut(Progress),
) -> Result<(Checkpoint, Reader<impl BufRead + use<>>), Error> {
    let import = &export.import;
    let target = format!("{TARGET_MARKER}{target}");
    let fresh = Checkpoint {
        bytes: export.size,
        bucket: import.bucket.clone(),
        reading: export.reading() + &target,
        stored: 0,
        checksum: format_checksum(0),
        started_ms: UNIX_EPOCH.elapsed().ok().map(|now| now.as_millis() as u64),
    };
    // Progress in another cluster or bucket, as in a rehearsal, says nothing about this one.
    let applies = |saved: &Checkpoint| {
        saved.stored > 0 && saved.bucket == fresh.bucket && saved.reading.ends_with(&target)
    };
    if let Some(saved) = Checkpoint::load(&import.checkpoint)?.filter(applies) {
        if (saved.bytes, &saved.reading) == (fresh.bytes, &fresh.reading) {
            let (mut reader, mut checksum) = (export.reader()?, 0);
            for _ in 0..saved.stored {
                let Some(Row { entry, .. }) = reader.next_row(false)? else {
                    break;
                };
                checksum = rolling_checksum(checksum, &entry);
            }
            if saved.checksum == format_checksum(checksum) {
                progress(Progress::Resumed(saved.stored));
                return Ok((saved, reader));
            }
        }
        progress(Progress::Restarted(saved.stored));
    }
    // Saving now reports an unwritable directory before anything is stored.
    fresh.save(&import.checkpoint)?;
    Ok((fresh, export.reader()?))
}

/// Stores the records after the checkpoint.
async fn copy(
    export: &Checked,
    target: &TargetBucket<'_, impl Store>,
    mut checkpoint: Checkpoint,
    mut reader: Reader<impl BufRead>,
    progress: &mut dyn FnMut(Progress),
) -> Result<(), Error> {
    let import = &export.import;
    // If only missing keys are written, an earlier record of a key would keep the last one out.
    let is_wanted = |record: u64, entry: &Entry| {
        !import.only_missing || export.last_record(&entry.key) == record
    };
    if checkpoint.stored == 0
        && export.largest.size() > LARGE_RECORD_BYTES
        && import.format != Format::Rdb
    {
        // Only the nodes know their limit. If they refuse this record, nothing has been stored.
        let largest = std::slice::from_ref(&export.largest);
        let mut written = target
            .write(largest, 1, |_, entry| {
                is_wanted(export.largest_record, entry)
            })
            .await;
        if let Err(Error::Refused { record, .. }) = &mut written {
            *record = export.largest_record;
        }
        written?;
    }
    let mut checksum = u64::from_str_radix(&checkpoint.checksum, 16).unwrap_or_default();
    loop {
        let mut rows = next_batch(|| reader.next_row(true))?;
        let Some(large) = rows.last_mut().map(|row| row.large.take()) else {
            return Ok(());
        };
        let batch: Vec<Entry> = rows.into_iter().map(|row| row.entry).collect();
        let (small, rest) = batch.split_at(batch.len() - usize::from(large.is_some()));
        target
            .write(small, checkpoint.stored + 1, is_wanted)
            .await?;
        let record = checkpoint.stored + batch.len() as u64;
        if let Some((large, entry)) = large.zip(rest.first().filter(|it| is_wanted(record, it))) {
            target.upload(entry, &large, record).await?;
        }
        checksum = batch.iter().fold(checksum, rolling_checksum);
        checkpoint.stored += batch.len() as u64;
        checkpoint.checksum = format_checksum(checksum);
        checkpoint.save(&import.checkpoint)?;
        progress(Progress::Stored(checkpoint.stored));
    }
}

/// Only the last row of a batch can be large.
fn next_batch(mut next: impl FnMut() -> Result<Option<Row>, Error>) -> Result<Vec<Row>, Error> {
    let (mut batch, mut bytes) = (Vec::new(), 0);
    while batch.len() < BATCH_OPERATIONS_MAX
        && bytes < BATCH_BYTES
        && let Some(row) = next()?
    {
        bytes += if row.large.is_some() {
            BATCH_BYTES
        } else {
            row.entry.size()
        };
        batch.push(row);
    }
    Ok(batch)
}

async fn verify(
    export: &Checked,
    target: &TargetBucket<'_, impl Store>,
    written_after: impl Fn(u64) -> SystemTime,
    progress: &mut dyn FnMut(Progress),
) -> Result<Summary, Error> {
    let mut summary = Summary {
        records: export.contents().records,
        keys: export.contents().keys,
        skipped: export.contents().skipped,
        ..Summary::default()
    };
    let mut reader = export.reader()?;
    let (mut export_sum, mut cluster_sum, mut number) = (0_u64, 0_u64, 0);
    loop {
        let batch = next_batch(|| {
            while let Some(row) = reader.next_row(false)? {
                number += 1;
                if export.last_record(&row.entry.key) == number {
                    return Ok(Some(row));
                }
            }
            Ok(None)
        })?;
        if batch.is_empty() {
            break;
        }
        let keys: Vec<Bytes> = batch.iter().map(|row| row.entry.key.clone()).collect();
        for (row, found) in batch.into_iter().zip(target.read(&keys, number).await?) {
            let (mut expected, _) = row
                .canonical()
                .map_err(|reason| malformed(number, &reason))?;
            let found = target.canonical(found, number).await?;
            let written = written_after(export.last_record(&expected.key));
            let is_found =
                |value: &EntryValue| found.values.iter().any(|other| satisfies(other, value));
            expected
                .values
                .retain(|value| is_found(value) || !may_have_expired(value.expiry, written));
            let is_equal =
                expected.values.len() == found.values.len() && expected.values.iter().all(is_found);
            if export.import.only_missing && !is_equal && !found.values.is_empty() {
                summary.kept += 1;
                continue;
            }
            export_sum = export_sum.wrapping_add(checksum(&expected.key, &expected.values));
            cluster_sum = cluster_sum.wrapping_add(checksum(&found.key, &found.values));
            if expected.values.is_empty() && found.values.is_empty() {
                summary.expired += 1;
                continue;
            }
            if is_equal {
                summary.equal += 1;
                continue;
            }
            if found.values.is_empty() {
                summary.missing += 1;
            } else {
                summary.different += 1;
            }
            add_example(&mut summary, &expected.key);
        }
        let read =
            summary.equal + summary.expired + summary.kept + summary.missing + summary.different;
        progress(Progress::Verified(read, summary.keys));
    }
    if summary.expired == summary.keys {
        return Err(malformed(
            0,
            &"the cluster holds no key of the export: all have expired by their `ttl` or `expires_ms`",
        ));
    }
    summary.checksum_export = format_checksum(export_sum);
    summary.checksum_cluster = format_checksum(cluster_sum);
    Ok(summary)
}

/// Returns whether a stored value has the expected bytes, and any metadata that the export specifies.
fn satisfies(found: &EntryValue, expected: &EntryValue) -> bool {
    found.bytes == expected.bytes
        && (expected.content_type.is_empty() || found.content_type == expected.content_type)
        && match expected.expiry {
            Expiry::BucketDefault => true,
            Expiry::After(_) => found.expiry != Expiry::Never,
            exact => found.expiry == exact,
        }
}

pub(crate) fn has_expired(value: &EntryValue) -> bool {
    matches!(value.expiry, Expiry::At(_)) && may_have_expired(value.expiry, UNIX_EPOCH)
}

fn may_have_expired(expiry: Expiry, written_after: SystemTime) -> bool {
    let has_passed =
        |start: SystemTime, time: Duration| start.elapsed().is_ok_and(|elapsed| elapsed >= time);
    match expiry {
        Expiry::At(at) => has_passed(UNIX_EPOCH, Duration::from_millis(at)),
        Expiry::After(ttl) => has_passed(written_after, ttl),
        Expiry::BucketDefault | Expiry::Never => false,
    }
}

fn add_example(summary: &mut Summary, key: &[u8]) {
    const EXAMPLES_MAX: usize = 10;
    if summary.examples.len() < EXAMPLES_MAX {
        let key = String::from_utf8_lossy(key).into_owned();
        summary.examples.push(key);
    }
}

/// Returns the checksum of a key and its values, whatever their order.
pub(crate) fn checksum<'a>(key: &[u8], values: impl IntoIterator<Item = &'a EntryValue>) -> u64 {
    let key = xxh3_128(key);
    let pairs = values
        .into_iter()
        .map(|value| pair_checksum(key, digest(&value.bytes)));
    pairs.fold(0, u64::wrapping_add)
}

fn digest(bytes: &[u8]) -> u64 {
    xxh3_64_with_seed(bytes, 0)
}

/// Returns the checksum of a key and one value. Sums of these are independent of order.
fn pair_checksum(key: u128, value: u64) -> u64 {
    let mut bytes = [0; 24];
    bytes[..16].copy_from_slice(&key.to_le_bytes());
    bytes[16..].copy_from_slice(&value.to_le_bytes());
    digest(&bytes)
}

/// Extends the order-dependent checksum of all records so far with one more.
fn rolling_checksum(before: u64, entry: &Entry) -> u64 {
    let key = xxh3_64_with_seed(&entry.key, before);
    entry.values.iter().fold(key, |seed, value| {
        let seed = xxh3_64_with_seed(&value.bytes, seed);
        match (&*value.content_type, value.expiry) {
            ("", Expiry::BucketDefault) => seed,
            metadata => xxh3_64_with_seed(format!("{metadata:?}").as_bytes(), seed),
        }
    })
}

pub(crate) fn format_checksum(checksum: u64) -> String {
    format!("{checksum:016x}")
}
