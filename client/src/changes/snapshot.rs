//! The scan with which a follower starts. It reads the same majorities as the stream.
//!
//! A bucket without an ordered index lists no values, so they are read in batches.

use std::collections::VecDeque;

use serde_json::{Value as Json, json};
use torc_ring::Quorum;

use super::{FollowOptions, KeyState, bad_base64, has_type};
use crate::client::Client;
use crate::error::Error;
use crate::list::ListedKey;
use crate::scan::ScanOptions;

/// The maximum number of keys in one batch of reads.
const BATCH_KEYS: usize = 256;
/// A batch of reads ends with the value at which it reaches this many bytes.
const BATCH_BYTES: u64 = 4 << 20;
/// Names the sender of a batch's line in errors.
const SENDER: &str = "a node";

#[derive(Debug)]
pub(super) struct Snapshot {
    scan: ScanOptions,
    wants_values: bool,
    is_listed: bool,
    /// Listed keys whose values have yet to be read.
    unread: VecDeque<ListedKey>,
}

impl Snapshot {
    pub(super) fn new(options: &FollowOptions, r: Quorum) -> Self {
        Self {
            scan: ScanOptions {
                values: options.values,
                limit: options.limit,
                r: Some(r),
                ..ScanOptions::prefix(options.prefix.clone())
            },
            wants_values: options.values,
            is_listed: false,
            unread: VecDeque::new(),
        }
    }

    pub(super) fn is_complete(&self) -> bool {
        self.is_listed && self.unread.is_empty()
    }

    /// Sends one request, and returns the keys that it yields. A failure or cancellation loses nothing.
    pub(super) async fn step(
        &mut self,
        client: &Client,
        bucket: &str,
    ) -> Result<Vec<KeyState>, Error> {
        if !self.unread.is_empty() {
            return self.read_values(client, bucket).await;
        }
        let page = match client.scan(bucket, &self.scan).await {
            Err(error)
                if self.scan.values
                    && (has_type(&error, "not-ordered") || has_type(&error, "index-building")) =>
            {
                (self.scan.values, self.scan.cursor) = (false, None);
                return Ok(Vec::new());
            }
            page => page?,
        };
        let entries = page.keys.into_iter().map(|key| key.entry);
        let states = if self.scan.values == self.wants_values {
            let states: Option<_> = entries.map(KeyState::decode).collect();
            states.ok_or_else(|| bad_base64(SENDER.to_owned()))?
        } else {
            self.unread.extend(entries.map(|entry| entry.listed));
            Vec::new()
        };
        self.is_listed = page.cursor.is_none();
        self.scan.cursor = page.cursor;
        Ok(states)
    }

    async fn read_values(&mut self, client: &Client, bucket: &str) -> Result<Vec<KeyState>, Error> {
        let (mut lines, mut bytes) = (Vec::new(), 0);
        let r = self.scan.r.map(|r| r.to_string());
        for listed in self.unread.iter().take(BATCH_KEYS) {
            let (key, encoding) = (&listed.key, &listed.encoding);
            let line = json!({ "op": "get", "key": key, "encoding": encoding, "r": r });
            lines.push(line.to_string());
            bytes += listed.size;
            if bytes >= BATCH_BYTES {
                break;
            }
        }
        let replies: Vec<Json> = client.send_batch(bucket, &lines).await?;
        let mut states = Vec::new();
        for (index, reply) in replies.into_iter().enumerate() {
            match state_of(reply) {
                Ok(state) => states.push(state),
                Err(error) if has_type(&error, "no-such-key") => {}
                Err(error) if index == 0 => return Err(error),
                // Keep the lines before a failure, so that a short deadline still allows progress.
                Err(_) => {
                    lines.truncate(index);
                    break;
                }
            }
        }
        self.unread.drain(..lines.len());
        Ok(states)
    }
}

/// Converts the response line of a `get`, which has the fields of a scanned key except its size.
fn state_of(mut reply: Json) -> Result<KeyState, Error> {
    let malformed = || Error::Malformed {
        node: SENDER.to_owned(),
        what: "the result of a read",
    };
    let fields = reply.as_object_mut().ok_or_else(malformed)?;
    if let Some(problem) = fields.remove("error") {
        return Err(Error::Refused {
            node: SENDER.to_owned(),
            problem: serde_json::from_value(problem).map_err(|_| malformed())?,
        });
    }
    fields.insert("size".to_owned(), 0.into());
    let entry = serde_json::from_value(reply).ok();
    let mut state = entry.and_then(KeyState::decode).ok_or_else(malformed)?;
    // A key with siblings expires with the last of them.
    let expiries = state.values.iter().map(|value| value.meta.expires_ms);
    let expiries: Option<Vec<_>> = expiries.collect();
    state.expires_ms = expiries.and_then(|all| all.into_iter().max());
    Ok(state)
}
