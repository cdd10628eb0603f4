//! Streams a bucket as JSON Lines.

use std::borrow::Cow;
use std::io::{self, Write};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::TryStreamExt as _;
use serde::Serialize;
use torc_client::bulk::{Entry, EntryValue, Expiry};
use torc_client::{Client, Quorum};

use crate::pace::{Pacer, retry};
use crate::source::Source;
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
    /// Replicas to read; the bucket's default otherwise.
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
    /// Warnings about data that was not exported exactly.
    pub warnings: Vec<String>,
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
    // The listing reports a missing bucket.
    let before = client.bucket_identity(&options.bucket).await?;
    let conflict = before.as_ref().map_or("", |bucket| &bucket.conflict);
    let mut source = Source::new(client, &options.bucket, conflict);
    source.request.prefix.clone_from(&options.prefix);
    source.request.r = options.r;
    let source = Arc::new(source);
    let mut out = io::BufWriter::with_capacity(256 << 10, out);
    let mut pacer = Pacer::new(options.rate);
    let mut keys = 0;
    let mut pages = source.pages();
    while let Some(page) = pages.next().await? {
        let mut batches = source.values(page, &mut pacer);
        while let Some(batch) = batches.try_next().await? {
            batch
                .iter()
                .try_for_each(|read| write_line(&mut out, &read.entry))
                .map_err(Error::Output)?;
            out.flush().map_err(Error::Output)?;
            keys += batch.len() as u64;
            progress(Progress {
                step: "exporting",
                keys,
                fraction: None,
            });
        }
    }
    let after = retry(|| client.bucket_identity(&options.bucket)).await?;
    if before.is_some_and(|before| after.is_none_or(|after| after.id != before.id)) {
        return Err(Error::Refused(format!(
            "bucket `{}` was deleted during the export",
            options.bucket
        )));
    }
    Ok(Exported {
        keys,
        warnings: source.warnings(),
    })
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
        expires_ms: match value.expiry {
            Expiry::At(at) => Some(at),
            // Without it, an import would apply the bucket's TTL.
            _ => Some(0),
        },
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
