//! Streams a bucket as JSON Lines.

use std::borrow::Cow;
use std::collections::HashSet;
use std::io::{self, Read as _, Seek as _, Write};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::TryStreamExt as _;
use serde::Serialize;
use tempfile::SpooledTempFile;
use torc_client::bulk::{Entry, EntryValue, Expiry};
use torc_client::{Client, Quorum};

use crate::pace::{Pacer, retry};
use crate::snapshot::{Snapshot, Taker, not_consistent};
use crate::source::{Document, Source};
use crate::{Error, Progress};

/// Size above which a value is written as base64: JSON escapes can make text six times as long,
/// which would exceed the record limit of `torc import`.
const TEXT_BYTES_MAX: usize = 8 << 20;

/// The options of an export.
#[derive(Debug, Default)]
pub struct ExportOptions {
    /// The bucket.
    pub bucket: String,
    /// Only keys with this prefix.
    pub prefix: String,
    /// The snapshot to read. By default the export takes its own.
    pub snapshot: Option<String>,
    /// Replicas to read. With anything but a majority, the export takes no snapshot.
    pub r: Option<Quorum>,
    /// Limit on the keys and values fetched, in bytes per second.
    pub rate: Option<u64>,
}

/// The result of an export.
#[derive(Debug)]
#[non_exhaustive]
pub struct Exported {
    /// Keys written.
    pub keys: u64,
    /// Whether they were all read from one snapshot.
    pub consistent: bool,
    /// Warnings about data that was not exported exactly.
    pub warnings: Vec<String>,
    /// The collections that are left out because they are damaged, with escapes. Any makes the export incomplete.
    pub damaged_keys: Vec<String>,
    /// Likewise, the collections that kept changing while the disks were too full for a snapshot.
    pub busy_keys: Vec<String>,
}

/// Writes a line for each key.
///
/// # Errors
/// When the cluster stays unavailable, the bucket is deleted or `out` fails. The output is then incomplete.
pub async fn export(
    client: &Client,
    options: &ExportOptions,
    out: &mut dyn Write,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<Exported, Error> {
    client.avoid_unready_nodes().await;
    // The listing reports a missing bucket.
    let before = client.bucket_identity(&options.bucket).await?;
    let conflict = before.as_ref().map_or("", |bucket| &bucket.conflict);
    let (mut own, mut warnings) = (None, Vec::new());
    if options.snapshot.is_none() && before.is_some() {
        match Snapshot::try_take(
            Taker::Reader(client.clone()),
            vec![options.bucket.clone()],
            options.r,
        )
        .await
        {
            Ok(snapshot) => own = Some(snapshot),
            Err(reason) => warnings.push(not_consistent("export", &reason)),
        }
    }
    warnings.extend(own.iter().flat_map(Snapshot::warnings));
    let snapshot = own
        .as_ref()
        .map(|own| &own.point.id)
        .or(options.snapshot.as_ref());
    let mut consistent = snapshot.is_some();
    let source = |snapshot: Option<&String>| {
        let mut source = match snapshot {
            Some(id) => Source::of_snapshot(client, id, &options.bucket, conflict),
            None => Source::new(client, &options.bucket, conflict),
        };
        source.request.prefix.clone_from(&options.prefix);
        source.request.r = options.r;
        Arc::new(source)
    };
    let mut writer = Writer {
        out: io::BufWriter::with_capacity(256 << 10, out),
        pacer: Pacer::new(options.rate),
        keys: 0,
        cursor: None,
        written: HashSet::new(),
        damaged_keys: Vec::new(),
        busy_keys: Vec::new(),
    };
    let mut reader = source(snapshot);
    let mut result = writer.copy(&reader, progress).await;
    if let (Err(Error::SnapshotLost(error)), Some(_)) = (&result, &own) {
        warnings.push(not_consistent(
            "export",
            &format!("its snapshot was lost ({error})"),
        ));
        (consistent, reader) = (false, source(None));
        result = writer.copy(&reader, progress).await;
    }
    if let Some(own) = own {
        own.delete().await;
    }
    result?;
    warnings.extend(reader.warnings());
    let after = retry(|| client.bucket_identity(&options.bucket)).await?;
    if before.is_some_and(|before| after.is_none_or(|after| after.id != before.id)) {
        return Err(Error::Refused(format!(
            "bucket `{}` was deleted during the export",
            options.bucket
        )));
    }
    Ok(Exported {
        keys: writer.keys,
        damaged_keys: writer.damaged_keys,
        busy_keys: writer.busy_keys,
        consistent,
        warnings,
    })
}

/// Writes the keys, and can go on from another source.
struct Writer<'a> {
    out: io::BufWriter<&'a mut dyn Write>,
    pacer: Pacer,
    keys: u64,
    /// The start of the current page, and its keys that are written.
    cursor: Option<String>,
    written: HashSet<Bytes>,
    damaged_keys: Vec<String>,
    busy_keys: Vec<String>,
}

impl Writer<'_> {
    async fn copy(
        &mut self,
        source: &Arc<Source>,
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<(), Error> {
        let earlier = std::mem::take(&mut self.written);
        let mut pages = source.pages_from(self.cursor.clone());
        while let Some(mut page) = pages.next().await? {
            page.retain(|listed| !earlier.contains(&listed.key));
            let mut batches = source.values(page, &self.pacer);
            while let Some(batch) = batches.try_next().await? {
                for read in batch {
                    let key = read.entry.key.clone();
                    // A line is begun only once all of its collection has been read.
                    let document = if read.entry.is_partial() {
                        let buffer = || io::BufWriter::new(SpooledTempFile::new(TEXT_BYTES_MAX));
                        match source
                            .document(source.reader(read.entry), &self.pacer, buffer)
                            .await
                        {
                            Err(error) if error.is_busy_collection() => {
                                self.busy_keys.push(key.escape_ascii().to_string());
                                continue;
                            }
                            other => other?,
                        }
                    } else {
                        Document::Inline(read.entry)
                    };
                    let written = match document {
                        Document::Inline(entry) if entry.values.is_empty() => Ok(0),
                        Document::Inline(entry) => write_line(&mut self.out, &entry).map(|()| 1),
                        Document::Written(entry, buffer) => {
                            write_buffered(&mut self.out, entry, buffer).map(|()| 1)
                        }
                        Document::Damaged => {
                            self.damaged_keys.push(key.escape_ascii().to_string());
                            Ok(0)
                        }
                    };
                    self.keys += written.map_err(Error::Output)?;
                    self.written.insert(key);
                }
                self.out.flush().map_err(Error::Output)?;
                progress(Progress {
                    step: "exporting",
                    keys: self.keys,
                    fraction: None,
                });
            }
            self.cursor.clone_from(&pages.cursor);
            self.written.clear();
        }
        Ok(())
    }
}

/// A record, or one of its siblings.
#[derive(Default, Serialize)]
struct Line<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    siblings: Vec<Self>,
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<&'static str>,
    #[serde(skip_serializing_if = "str::is_empty")]
    content_type: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
}

/// Returns 0 for never. Without it, an import would apply the bucket's TTL.
fn expires_ms(value: &EntryValue) -> u64 {
    if let Expiry::At(at) = value.expiry {
        at
    } else {
        0
    }
}

/// Writes the same line as [`write_line`], for an entry whose value is in a buffer.
fn write_buffered(
    out: &mut impl Write,
    mut entry: Entry,
    buffer: io::BufWriter<SpooledTempFile>,
) -> io::Result<()> {
    let (mut buffer, value) = (buffer.into_inner()?, &mut entry.values[0]);
    buffer.rewind()?;
    if !buffer.is_rolled() {
        let mut bytes = Vec::new();
        buffer.read_to_end(&mut bytes)?;
        value.bytes = bytes.into();
        return write_line(out, &entry);
    }
    write!(
        out,
        r#"{{"key":"{}","value":""#,
        STANDARD.encode(&entry.key)
    )?;
    let mut encoder = base64::write::EncoderWriter::new(out, &STANDARD);
    io::copy(&mut buffer, &mut encoder)?;
    let (content_type, expires_ms) = (&value.content_type, expires_ms(value));
    writeln!(
        encoder.finish()?,
        r#"","encoding":"base64","content_type":"{content_type}","expires_ms":{expires_ms}}}"#
    )
}

fn write_line<'a>(out: &mut impl Write, entry: &'a Entry) -> io::Result<()> {
    let mut parts = entry
        .values
        .iter()
        .map(|value| &value.bytes)
        .chain([&entry.key]);
    let is_text =
        entry.size() <= TEXT_BYTES_MAX && parts.all(|bytes| std::str::from_utf8(bytes).is_ok());
    let text = |bytes: &'a [u8]| {
        if is_text {
            String::from_utf8_lossy(bytes)
        } else {
            STANDARD.encode(bytes).into()
        }
    };
    let of_value = |value: &'a EntryValue| Line {
        value: Some(text(&value.bytes)),
        content_type: &value.content_type,
        expires_ms: Some(expires_ms(value)),
        ..Line::default()
    };
    let mut line = Line::default();
    if entry.has_siblings() {
        line.siblings.extend(entry.values.iter().map(of_value));
        // Their order in a response depends on node ids, which differ between clusters.
        line.siblings.sort_by(|a, b| a.value.cmp(&b.value));
    } else {
        line = of_value(&entry.values[0]);
    }
    line.key = Some(text(&entry.key));
    line.encoding = (!is_text).then_some("base64");
    serde_json::to_writer(&mut *out, &line)?;
    out.write_all(b"\n")
}
