//! Combines concurrent reads of one bucket into one request, which costs the client and the nodes less.
//!
//! A read waits only for the tasks that are ready to run, never for another response. Whatever the combined request does
//! not answer is read singly, so retries and errors are those of single reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::{Method, StatusCode};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::oneshot;
use torc_ring::Quorum;

use crate::call::{GRACE, Operation, Retry};
use crate::client::{Client, Meta, Read, Value};
use crate::error::{Cause, Error};
use crate::nodes::Node;
use crate::options::ReadOptions;
use crate::text::{encode, push_encoded};
use crate::transport::Call;

/// The most keys that a node reads in one request.
const KEYS_MAX: usize = 64;
/// Longer keys are invalid, and get their error from a single read.
const KEY_BYTES_MAX: usize = 1_024;
/// Reads are combined once this many others are running.
const CONCURRENT_MIN: usize = 2;
/// A combined request may take this fraction of a read's deadline, and leaves the rest to a single read.
const DEADLINE_PARTS: u32 = 4;
/// Combining pauses for a bucket if a request fails, or leaves more than this fraction of its keys unanswered.
const UNANSWERED_PARTS: usize = 8;
const PAUSE: Duration = Duration::from_secs(10);

/// The reads of a client and its clones.
#[derive(Default)]
pub(crate) struct Combiner {
    running: AtomicUsize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The groups that have not been sent.
    groups: Vec<Group>,
    last_id: u64,
    /// Buckets whose reads are not combined, and until when.
    paused: Vec<(String, Instant)>,
}

struct Group {
    id: u64,
    bucket: String,
    r: Option<Quorum>,
    deadline: Duration,
    node: Arc<Node>,
    lines: String,
    replies: Vec<oneshot::Sender<Read>>,
}

/// Counts a running read.
pub(crate) struct Running<'a>(&'a Combiner);

impl Drop for Running<'_> {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Combiner {
    /// Counts a read, and returns whether it is worth combining.
    pub(crate) fn begin(&self) -> (Running<'_>, bool) {
        let others = self.running.fetch_add(1, Ordering::Relaxed);
        (Running(self), others >= CONCURRENT_MIN)
    }

    fn pause(&self, bucket: String) {
        let paused = &mut self.state.lock().paused;
        paused.retain(|(name, _)| *name != bucket);
        paused.push((bucket, Instant::now() + PAUSE));
    }
}

/// A group that has not been sent. Dropping it leaves the group's keys to single reads.
struct Unsent {
    client: Client,
    id: u64,
}

impl Unsent {
    fn take(&self) -> Option<Group> {
        let groups = &mut self.client.combiner().state.lock().groups;
        let at = groups.iter().position(|group| group.id == self.id)?;
        Some(groups.swap_remove(at))
    }

    async fn send(self) {
        tokio::task::yield_now().await;
        if let Some(group) = self.take().filter(|group| group.replies.len() > 1) {
            self.client.send_group(group).await;
        }
    }
}

impl Drop for Unsent {
    fn drop(&mut self) {
        self.take();
    }
}

impl Client {
    /// Reads a key together with others. Returns `None` if it must be read singly.
    pub(crate) async fn get_combined(
        &self,
        bucket: &str,
        key: &[u8],
        options: &ReadOptions,
    ) -> Option<Read> {
        if !(1..=KEY_BYTES_MAX).contains(&key.len()) {
            return None;
        }
        let deadline = options.deadline.unwrap_or(self.config().deadline) / DEADLINE_PARTS;
        let deadline = deadline.min(self.config().hedge_after.unwrap_or(deadline));
        let reply = self.join_group(bucket, key, options.r, deadline)?;
        tokio::time::timeout(deadline + 2 * GRACE, reply)
            .await
            .ok()?
            .ok()
    }

    /// Adds a key to a group for one of its replicas, or starts one.
    fn join_group(
        &self,
        bucket: &str,
        key: &[u8],
        r: Option<Quorum>,
        deadline: Duration,
    ) -> Option<oneshot::Receiver<Read>> {
        let routes = self.routes();
        let owners = routes
            .as_ref()
            .map_or_else(Vec::new, |routes| routes.owners(bucket, key));
        let mut state = self.combiner().state.lock();
        state.paused.retain(|(_, until)| Instant::now() < *until);
        if state.paused.iter().any(|(name, _)| name == bucket) {
            return None;
        }
        let (sender, receiver) = oneshot::channel();
        let fits = |group: &&mut Group| {
            (group.bucket.as_str(), group.r, group.deadline) == (bucket, r, deadline)
                && group.replies.len() < KEYS_MAX
                && (owners.is_empty() || owners.contains(&group.node.authority()))
        };
        if let Some(group) = state.groups.iter_mut().find(fits) {
            group.add(key, sender);
            return Some(receiver);
        }
        state.last_id += 1;
        let mut group = Group {
            id: state.last_id,
            bucket: bucket.to_owned(),
            r,
            deadline,
            node: self.nodes().candidates(owners, 1).pop()?,
            lines: String::new(),
            replies: Vec::new(),
        };
        group.add(key, sender);
        let unsent = Unsent {
            client: self.clone(),
            id: group.id,
        };
        state.groups.push(group);
        drop(state);
        tokio::spawn(unsent.send());
        Some(receiver)
    }

    async fn send_group(&self, group: Group) {
        let call = Call {
            method: Method::POST,
            body: group.lines.into(),
            ..Call::get(format!("/kv/{}/_get", encode(group.bucket.as_bytes())))
        };
        let mut operation = Operation {
            deadline: group.deadline,
            attempts_max: 1,
            ..self.operation(call, Retry::Always)
        };
        operation.query.push_some("r", group.r);
        let reads = match operation.run(self.transport(), &[group.node]).await {
            Ok(response) if response.status == StatusCode::OK => {
                decode(&response.body, group.replies.len())
            }
            // The next group goes to another node.
            Err(Error::Unreachable {
                cause: Cause::Connect(_),
                ..
            }) => return,
            _ => None,
        };
        let reads = reads.unwrap_or_default();
        let unanswered = group.replies.len() - reads.iter().flatten().count();
        if unanswered > group.replies.len().div_ceil(UNANSWERED_PARTS) {
            self.combiner().pause(group.bucket);
        }
        for (reply, read) in group.replies.into_iter().zip(reads) {
            if let Some(read) = read {
                // The caller may have given up.
                let _ = reply.send(read);
            }
        }
    }
}

impl Group {
    fn add(&mut self, key: &[u8], reply: oneshot::Sender<Read>) {
        push_encoded(&mut self.lines, key);
        self.lines.push('\n');
        self.replies.push(reply);
    }
}

/// Returns `None` unless the body has exactly `count` items and their values.
fn decode(body: &[u8], count: usize) -> Option<Vec<Option<Read>>> {
    #[derive(Deserialize)]
    struct Item {
        length: Option<usize>,
        content_type: Option<String>,
        etag: Option<String>,
        context: Option<String>,
        last_modified: Option<String>,
        expires_ms: Option<u64>,
    }
    let mut documents = serde_json::Deserializer::from_slice(body).into_iter();
    let items: Vec<Option<Item>> = documents.next()?.ok()?;
    let mut rest = body[documents.byte_offset()..].strip_prefix(b"\n")?;
    let mut reads = Vec::with_capacity(count);
    for item in items {
        let Some(item) = item else {
            reads.push(None);
            continue;
        };
        let bytes = rest.split_off(..item.length.unwrap_or(0))?;
        let value = item.length.map(|length| Value {
            // A slice would keep the other values in memory.
            bytes: Bytes::copy_from_slice(bytes),
            meta: Meta {
                etag: item.etag,
                content_type: item.content_type,
                last_modified: item.last_modified,
                length: Some(length as u64),
                expires_ms: item.expires_ms,
            },
        });
        let context = item.context;
        reads.push(Some(Read { value, context }));
    }
    (reads.len() == count && rest.is_empty()).then_some(reads)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const BODY: &[u8] =
        b"[{\"length\":3,\"etag\":\"\\\"1\\\"\"},null,{\"context\":\"c\"},{\"length\":0}]\na\nb";

    #[test]
    fn only_a_whole_response_is_accepted() {
        let reads = decode(BODY, 4).expect("valid");
        let values: Vec<_> = (reads.iter())
            .map(|read| Some(read.as_ref()?.value.as_ref().map(|it| &it.bytes[..])))
            .collect();
        assert_eq!(
            values,
            [Some(Some(&b"a\nb"[..])), None, Some(None), Some(Some(b""))]
        );
        for len in 0..BODY.len() {
            assert_eq!(decode(&BODY[..len], 4), None, "{len}");
        }
        assert_eq!(decode(BODY, 3), None);
    }

    proptest! {
        #[test]
        fn edited_response_is_decoded_or_refused(at in 0..BODY.len(), edit in "[0-9,{}\\[\\]\n\"]{0,24}") {
            let body = [&BODY[..at], edit.as_bytes(), &BODY[at + 1..]].concat();
            prop_assert!(decode(&body, 4).is_none_or(|reads| reads.len() == 4));
        }
    }
}
