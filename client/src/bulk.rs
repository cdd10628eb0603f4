//! Bulk reads and writes of keys with all their metadata, for backup, restore, import and export.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde::Deserialize;
use serde_json::json;
use torc_ring::Quorum;

use crate::api::Limits;
use crate::batch::BATCH_OPERATIONS_MAX;
use crate::call::Retry;
use crate::client::{Client, require_found};
use crate::error::{Error, Outcome};
use crate::list::Page;
use crate::options::millis;
use crate::problem::Problem;
use crate::text::{Text, encode};
use crate::transport::Call;

/// Request size above which lines go into another batch. Nodes accept at least 16 MiB.
const REQUEST_BYTES: usize = 4 << 20;

/// The maximum number of [`PageRequest::slots`].
pub const SLOTS_MAX: usize = 256;

/// The state of a key, independent of the cluster that stores it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// One value, several concurrent values in a `siblings` bucket, or none if the key is absent.
    pub values: Vec<EntryValue>,
}

/// A value with its metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EntryValue {
    /// The value.
    pub bytes: Bytes,
    /// The content type, as [`crate::content_type::to_text`] writes it; empty for none.
    pub content_type: String,
    /// When the value expires. Reads return [`Expiry::Never`] or [`Expiry::At`].
    pub expiry: Expiry,
}

/// When a value expires.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Expiry {
    /// After the bucket's TTL, if it has one.
    #[default]
    BucketDefault,
    /// Never, whatever the bucket's TTL.
    Never,
    /// At this time, in milliseconds since 1970.
    At(u64),
    /// This long after the write.
    After(Duration),
}

/// An entry as read from a cluster.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Fetched {
    /// The state of the key.
    pub entry: Entry,
    /// Its entity tag without quotes; empty if the key is absent.
    pub etag: String,
    /// Its revision, in a `linearizable` bucket.
    pub revision: Option<u64>,
    /// Its causal context, in a `siblings` bucket.
    pub context: Option<String>,
}

/// The acknowledgement of an entry's write.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stored {
    /// Whether a newer version was already stored, so that reads do not return the entry.
    pub superseded: bool,
}

/// Identifies a bucket beyond its name, which can be reused.
#[derive(Clone, Debug, Deserialize)]
#[non_exhaustive]
pub struct BucketIdentity {
    /// The id of its cluster.
    #[serde(default)]
    pub cluster: String,
    /// Its name.
    pub name: String,
    /// Its id within the cluster.
    pub id: u32,
    /// Its conflict mode.
    pub conflict: String,
}

/// A request for a page of keys.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct PageRequest {
    /// Only keys with this prefix.
    pub prefix: String,
    /// The cursor of the previous page.
    pub cursor: Option<String>,
    /// Maximum number of keys, up to 10,000.
    pub limit: Option<usize>,
    /// Replicas to read; the bucket's default otherwise.
    pub r: Option<Quorum>,
    /// Unless it is empty, only the keys in these slots: up to [`SLOTS_MAX`], in ascending order. Needs
    /// [`Client::at_snapshot`].
    pub slots: Vec<u32>,
}

impl Entry {
    /// Creates an entry of one value without metadata.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        let value = EntryValue {
            bytes: value.into(),
            ..EntryValue::default()
        };
        Self {
            key: key.into(),
            values: vec![value],
        }
    }

    /// Returns the bytes of the key and all values.
    pub fn size(&self) -> usize {
        let values = self.values.iter().map(|value| value.bytes.len());
        self.key.len() + values.sum::<usize>()
    }

    /// Whether only a `siblings` bucket can hold this entry.
    pub fn has_siblings(&self) -> bool {
        self.values.len() > 1
    }

    /// Returns one batch line for each sibling. The first replaces what `context` covers; the others
    /// carry no context and so become its siblings. `common` holds further members of every line.
    fn write_lines(&self, mut context: Option<&str>, common: &str) -> Vec<String> {
        let key = Text::base64(&self.key).text;
        let mut line = |op: &str, options: &str, value: Option<&[u8]>| {
            let context = context.take().map(|text| member("context", text));
            let context = context.unwrap_or_default();
            let mut line = format!(
                r#"{{"op":"{op}","encoding":"base64","key":"{key}"{common}{context}{options}"#
            );
            if let Some(value) = value {
                line.reserve(value.len().div_ceil(3) * 4 + 12);
                line.push_str(r#","value":""#);
                // Base64 needs no JSON escaping.
                STANDARD.encode_string(value, &mut line);
                line.push('"');
            }
            line.push('}');
            line
        };
        let mut lines = Vec::with_capacity(self.values.len());
        if self.values.is_empty() {
            lines.push(line("delete", "", None));
        }
        for value in &self.values {
            let mut options = match value.expiry {
                Expiry::BucketDefault => String::new(),
                Expiry::Never => member("expires_ms", 0),
                Expiry::At(at) => member("expires_ms", at.max(1)),
                Expiry::After(ttl) => member("ttl", millis(ttl)),
            };
            if !value.content_type.is_empty() {
                options.push_str(&member("content_type", &value.content_type));
            }
            lines.push(line("put", &options, Some(&value.bytes[..])));
        }
        lines
    }
}

fn member(name: &str, value: impl serde::Serialize) -> String {
    format!(r#","{name}":{}"#, json!(value))
}

/// A line of a batch response, or one sibling in it.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Line {
    status: u16,
    value: Option<String>,
    encoding: Option<String>,
    content_type: Option<String>,
    expires_ms: Option<u64>,
    etag: String,
    revision: Option<u64>,
    context: Option<String>,
    siblings: Vec<Line>,
    superseded: bool,
    error: Option<Box<Problem>>,
}

impl Line {
    fn failed_with(&self, kind: &str) -> bool {
        self.error
            .as_ref()
            .is_some_and(|it| it.kind.ends_with(kind))
    }

    fn into_problem(self) -> Box<Problem> {
        let mut problem = self.error.unwrap_or_default();
        problem.status = self.status;
        problem
    }

    fn take_value(&mut self) -> Result<EntryValue, Box<Problem>> {
        let text = self.value.take();
        let bytes = text.and_then(|text| Text::from_json(text, self.encoding.as_deref()).bytes());
        Ok(EntryValue {
            bytes: bytes.ok_or_else(|| problem(502, "the response has no valid value"))?,
            content_type: self.content_type.take().unwrap_or_default(),
            expiry: self.expires_ms.map_or(Expiry::Never, Expiry::At),
        })
    }

    fn into_fetched(mut self, key: Bytes) -> Result<Fetched, Box<Problem>> {
        let mut entry = Entry {
            key,
            ..Entry::default()
        };
        match (self.status, &self.error) {
            (200, _) => entry.values = vec![self.take_value()?],
            (300, _) => {
                for sibling in &mut self.siblings {
                    entry.values.push(sibling.take_value()?);
                }
            }
            // A bucket that was deleted meanwhile is also a 404.
            (404, Some(problem)) if problem.kind.ends_with("no-such-key") => {}
            _ => return Err(self.into_problem()),
        }
        Ok(Fetched {
            entry,
            etag: self.etag,
            revision: self.revision,
            context: self.context,
        })
    }
}

#[allow(clippy::unnecessary_box_returns)] // keeps the results of a batch small
pub(crate) fn problem(status: u16, detail: &str) -> Box<Problem> {
    Box::new(Problem {
        status,
        detail: detail.to_owned(),
        ..Problem::default()
    })
}

/// Returns the lines that write the values of `entries` without a context, and the index of each line's entry.
fn put_lines(entries: &[Entry], common: &str) -> (Vec<String>, Vec<usize>) {
    let (mut lines, mut entry_of_line) = (Vec::new(), Vec::new());
    for (at, entry) in entries.iter().enumerate() {
        if !entry.values.is_empty() && !entry.needs_upload() {
            lines.extend(entry.write_lines(None, common));
            entry_of_line.resize(lines.len(), at);
        }
    }
    (lines, entry_of_line)
}

/// Records each reply to a write in the result of the line's entry.
fn record_replies(
    replies: Vec<Line>,
    entry_of_line: Vec<usize>,
    mut results: Vec<Result<Stored, Box<Problem>>>,
) -> Vec<Result<Stored, Box<Problem>>> {
    // An entry with siblings has several lines.
    let mut may_be_written = vec![false; results.len()];
    for (line, at) in replies.into_iter().zip(entry_of_line) {
        if (200..300).contains(&line.status) {
            may_be_written[at] = true;
            if let Ok(stored) = &mut results[at] {
                stored.superseded |= line.superseded;
            }
        } else {
            let problem = line.into_problem();
            may_be_written[at] |= problem.outcome() == Outcome::Unknown;
            results[at] = Err(problem);
        }
        if let (Err(problem), true) = (&mut results[at], may_be_written[at]) {
            problem.follow_possible_write();
        }
    }
    results
}

impl Client {
    /// Looks a bucket up on the data listener. Returns `None` if there is no such bucket.
    ///
    /// # Errors
    /// When no node responds.
    pub async fn bucket_identity(&self, name: &str) -> Result<Option<BucketIdentity>, Error> {
        #[derive(Deserialize)]
        struct Ring {
            cluster: String,
            buckets: Vec<BucketIdentity>,
        }
        let operation = self.operation(Call::get("/ring".to_owned()), Retry::Always);
        let Ring { cluster, buckets } =
            require_found(self.run(&operation, None).await?)?.json("the ring")?;
        let bucket = buckets.into_iter().find(|bucket| bucket.name == name);
        Ok(bucket.map(|bucket| BucketIdentity { cluster, ..bucket }))
    }

    /// Returns the limits of the node that responds.
    ///
    /// # Errors
    /// When no node responds. The status is 404 from a node older than 0.3.0.
    pub async fn limits(&self) -> Result<Limits, Error> {
        let mut operation = self.operation(Call::get("/limits".to_owned()), Retry::Always);
        operation.hedge_after = None;
        require_found(self.run(&operation, None).await?)?.json("the limits")
    }

    /// Lists one page of keys in token order. The request is never hedged, since a large page is slow on any node.
    ///
    /// # Errors
    /// When no node responds, or the request is refused.
    pub async fn list_page(&self, bucket: &str, request: &PageRequest) -> Result<Page, Error> {
        let call = Call::get(format!("/kv/{}", encode(bucket.as_bytes())));
        let mut operation = self.operation(call, Retry::Always);
        operation.hedge_after = None;
        let query = &mut operation.query;
        query.push_some(
            "prefix",
            Some(&request.prefix).filter(|prefix| !prefix.is_empty()),
        );
        query.push_some("cursor", request.cursor.as_ref());
        query.push_some("limit", request.limit);
        query.push_some("r", request.r);
        let slots: Vec<String> = request.slots.iter().map(u32::to_string).collect();
        query.push_bytes("slots", slots.join(".").as_bytes());
        query.push("order", "token".to_owned());
        require_found(self.run(&operation, None).await?)?.json("a list of keys")
    }

    /// Reads keys with their metadata. Returns a result for each key, in order. A large collection needs
    /// [`Client::complete_entry`].
    ///
    /// # Errors
    /// When a request fails as a whole.
    pub async fn read_entries(
        &self,
        bucket: &str,
        keys: &[Bytes],
        r: Option<Quorum>,
    ) -> Result<Vec<Result<Fetched, Box<Problem>>>, Error> {
        let r = r.map(|r| member("r", r.to_string())).unwrap_or_default();
        let line = |key: &Bytes| {
            let key = Text::base64(key).text;
            format!(r#"{{"op":"get","encoding":"base64","key":"{key}"{r}}}"#)
        };
        let lines: Vec<String> = keys.iter().map(line).collect();
        let replies = self.send_lines(bucket, &lines, false).await?;
        Ok(replies
            .into_iter()
            .zip(keys)
            .map(|(line, key)| line.into_fetched(key.clone()))
            .collect())
    }

    /// Replaces the state of each key, which must all differ. Returns a result for each entry, in
    /// order. Writing an entry again after a failure is safe, unless others write to its key.
    ///
    /// `keeps_siblings` must say whether this is a `siblings` bucket; there each key is read first, and may get more
    /// siblings than ordinary writes can create.
    ///
    /// # Errors
    /// When a request fails as a whole. Some entries may have been written.
    pub async fn write_entries(
        &self,
        bucket: &str,
        entries: &[Entry],
        keeps_siblings: bool,
        w: Option<Quorum>,
    ) -> Result<Vec<Result<(), Box<Problem>>>, Error> {
        let results = self.replace_entries(bucket, entries, keeps_siblings, w);
        let results = results.await?.into_iter();
        Ok(results.map(|result| result.map(drop)).collect())
    }

    /// Like [`Client::write_entries`], but also tells which writes lost to a newer version.
    ///
    /// # Errors
    /// When a request fails as a whole. Some entries may have been written.
    pub async fn replace_entries(
        &self,
        bucket: &str,
        entries: &[Entry],
        keeps_siblings: bool,
        w: Option<Quorum>,
    ) -> Result<Vec<Result<Stored, Box<Problem>>>, Error> {
        let r = w.filter(|w| w.is_regional()).unwrap_or(Quorum::Quorum);
        let w = w.map(|w| member("w", w.to_string())).unwrap_or_default();
        let mut current = Vec::new().into_iter();
        if keeps_siblings {
            let keys: Vec<Bytes> = entries.iter().map(|entry| entry.key.clone()).collect();
            let read = self.read_entries(bucket, &keys, Some(r));
            current = read.await?.into_iter();
        }
        let mut results = vec![Ok(Stored::default()); entries.len()];
        let mut lines = Vec::with_capacity(entries.len());
        let mut entry_of_line = Vec::with_capacity(entries.len());
        for (at, entry) in entries.iter().enumerate() {
            match current.next() {
                _ if entry.needs_upload() => {}
                Some(Ok(read)) => lines.extend(entry.write_lines(read.context.as_deref(), &w)),
                Some(Err(problem)) => results[at] = Err(problem),
                None if entry.has_siblings() => {
                    let detail = "the key has siblings, which only a `siblings` bucket can hold";
                    results[at] = Err(problem(400, detail));
                }
                None => lines.extend(entry.write_lines(None, &w)),
            }
            entry_of_line.resize(lines.len(), at);
        }
        let replies = if keeps_siblings {
            self.send_copies(bucket, &lines).await?
        } else {
            self.send_lines(bucket, &lines, true).await?
        };
        let results = record_replies(replies, entry_of_line, results);
        self.upload_collections(bucket, entries, false, results)
            .await
    }

    /// Writes the values of each entry without a context, so a `siblings` bucket keeps those that it
    /// has. With `if_absent`, which needs a `linearizable` bucket, an existing key fails with status 412.
    /// Returns a result for each entry, in order.
    ///
    /// # Errors
    /// When a request fails as a whole. Some entries may have been written.
    pub async fn put_entries(
        &self,
        bucket: &str,
        entries: &[Entry],
        if_absent: bool,
        w: Option<Quorum>,
    ) -> Result<Vec<Result<Stored, Box<Problem>>>, Error> {
        let mut common = w.map(|w| member("w", w.to_string())).unwrap_or_default();
        if if_absent {
            common.push_str(&member("if_none_match", "*"));
        }
        let (lines, entry_of_line) = put_lines(entries, &common);
        let replies = self.send_lines(bucket, &lines, true).await?;
        let results = vec![Ok(Stored::default()); entries.len()];
        let results = record_replies(replies, entry_of_line, results);
        self.upload_collections(bucket, entries, if_absent, results)
            .await
    }

    /// Like [`Client::put_entries`] into a `siblings` bucket, for values that are copied from another: a key may get
    /// more siblings than ordinary writes can create.
    ///
    /// # Errors
    /// When a request fails as a whole. Some entries may have been written.
    pub async fn copy_siblings(
        &self,
        bucket: &str,
        entries: &[Entry],
        w: Option<Quorum>,
    ) -> Result<Vec<Result<Stored, Box<Problem>>>, Error> {
        let w = w.map(|w| member("w", w.to_string())).unwrap_or_default();
        let (lines, entry_of_line) = put_lines(entries, &w);
        let replies = self.send_copies(bucket, &lines).await?;
        let results = vec![Ok(Stored::default()); entries.len()];
        Ok(record_replies(replies, entry_of_line, results))
    }

    /// Writes entries into an `lww` bucket, and replaces no value: a key that has one fails with status 412, and a
    /// concurrent write wins. Returns a result for each entry, in order.
    ///
    /// # Errors
    /// When a request fails as a whole, as it does on a node older than 0.4.0. Some entries may have been written.
    pub async fn put_missing_entries(
        &self,
        bucket: &str,
        entries: &[Entry],
        w: Option<Quorum>,
    ) -> Result<Vec<Result<Stored, Box<Problem>>>, Error> {
        let client = self.with_parameter("if_missing", "true");
        client.put_entries(bucket, entries, false, w).await
    }

    /// Returns a client whose batches fail with status 404 unless their bucket has this [id](BucketIdentity::id). Nodes
    /// refuse its other requests for keys, and those older than 0.4.0 refuse all.
    #[must_use]
    pub fn for_bucket_id(&self, id: u32) -> Self {
        self.with_parameter("bucket_id", &id.to_string())
    }

    /// Sends writes to a `siblings` bucket with the parameter `copy`, so that the values of a key in one batch are one
    /// write. Falls back to ordinary writes until the cluster's upgrade to 0.6.0 is finalized.
    async fn send_copies(&self, bucket: &str, lines: &[String]) -> Result<Vec<Line>, Error> {
        let copier = self.with_parameter("copy", "true");
        let mut replies = match copier.send_lines(bucket, lines, true).await {
            // The node does not know the parameter.
            Err(error) if error.problem().is_some_and(|it| it.status == 400) => {
                return self.send_before_upgrade(bucket, lines).await;
            }
            replies => replies?,
        };
        let is_early = |reply: &Line| reply.failed_with(":upgrade-not-finalized");
        let refused = lines.iter().zip(&replies).filter(|(_, it)| is_early(it));
        let refused: Vec<String> = refused.map(|(line, _)| line.clone()).collect();
        let repeated = match self.send_before_upgrade(bucket, &refused).await {
            Err(error) if refused.len() < lines.len() => return Err(error.after_possible_write()),
            repeated => repeated?,
        };
        for (reply, second) in replies.iter_mut().filter(|it| is_early(it)).zip(repeated) {
            *reply = second;
        }
        Ok(replies)
    }

    /// Sends copies as ordinary writes, and names the remedy for those that exceed the limits on siblings.
    async fn send_before_upgrade(
        &self,
        bucket: &str,
        lines: &[String],
    ) -> Result<Vec<Line>, Error> {
        let mut replies = self.send_lines(bucket, lines, true).await?;
        for problem in replies.iter_mut().filter_map(|it| it.error.as_mut()) {
            if problem.kind.ends_with(":too-many-siblings") {
                "to copy a key that exceeds the limits on siblings, upgrade the cluster and finalize the upgrade"
                    .clone_into(&mut problem.detail);
            }
        }
        Ok(replies)
    }

    /// Sends any number of lines, in as many consecutive batches as they need.
    async fn send_lines(
        &self,
        bucket: &str,
        mut lines: &[String],
        are_writes: bool,
    ) -> Result<Vec<Line>, Error> {
        let mut replies = Vec::with_capacity(lines.len());
        while !lines.is_empty() {
            let mut bytes = 0;
            let fitting = lines.iter().take(BATCH_OPERATIONS_MAX).take_while(|line| {
                bytes += line.len();
                bytes <= REQUEST_BYTES
            });
            let (batch, rest) = lines.split_at(fitting.count().max(1));
            match self.send_batch(bucket, batch).await {
                Ok(mut more) => replies.append(&mut more),
                Err(error) if are_writes && !replies.is_empty() => {
                    return Err(error.after_possible_write());
                }
                Err(error) => return Err(error),
            }
            lines = rest;
        }
        Ok(replies)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_sibling_carries_the_context() {
        let mut entry = Entry::new("k", "a");
        entry.values.push(EntryValue {
            bytes: "b".into(),
            content_type: "text/\"x\"".into(),
            expiry: Expiry::At(7),
        });
        let lines = entry.write_lines(Some("seen"), "");
        let parse = |at: usize| serde_json::from_str::<serde_json::Value>(&lines[at]).unwrap();
        assert_eq!(parse(0)["context"], "seen");
        let second = json!({
            "op": "put", "encoding": "base64", "key": "aw==", "value": "Yg==",
            "content_type": "text/\"x\"", "expires_ms": 7,
        });
        assert_eq!(parse(1), second);
    }

    #[test]
    fn a_missing_bucket_is_not_an_absent_key() {
        let read = |kind: &str| {
            let line = json!({ "status": 404, "error": { "type": kind } });
            Line::deserialize(line).unwrap().into_fetched("k".into())
        };
        assert!(
            read("urn:torc:no-such-key")
                .unwrap()
                .entry
                .values
                .is_empty()
        );
        assert_eq!(read("urn:torc:no-such-bucket").unwrap_err().status, 404);
    }
}
