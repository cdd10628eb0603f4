//! Renders the most common response lines without building a JSON tree, and joins short lines into chunks.
//!
//! Invariant: a line from here has the same bytes as the general renderer's, whose fields are in alphabetical order.

use std::borrow::Cow;
use std::sync::LazyLock;
use std::task::Poll;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt as _};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};
use torc_shell::memory_budget::SMALL;
use torc_shell::service::keys::{OpenBucket, Written};

use super::Completed;
use crate::render::header_values::etag_text;
use crate::render::lines::are_text;
use crate::render::problem::Problem;

static NO_KEY: LazyLock<Box<RawValue>> =
    LazyLock::new(|| to_raw_value(&Problem::no_key().to_json()).expect("JSON values serialize"));

#[derive(Default, Serialize)]
struct Line<'a> {
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    encoding: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<&'a RawValue>,
    #[serde(skip_serializing_if = "Option::is_none")]
    etag: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_ms: Option<u64>,
    key: Cow<'a, str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    revision: Option<u64>,
    status: u16,
    #[serde(skip_serializing_if = "Option::is_none")]
    superseded: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<Cow<'a, str>>,
}

/// Returns the line of a stored write, an absent key or a small value, unless it must count against the memory budget.
pub(super) fn render(bucket: &OpenBucket, completed: &Completed) -> Option<Bytes> {
    let (mut line, mut value) = (Line::default(), None);
    let (key, digest) = match completed {
        Completed::Written(key, Ok(Written::Stored { digest, superseded })) => {
            line.status = 204;
            line.superseded = superseded.then_some(true);
            (key, Some(*digest))
        }
        Completed::Read(key, Ok(found)) if !found.is_collection() => match &found.record {
            Some(record) if bucket.keeps_siblings() || record.len() > SMALL / 2 => return None,
            Some(record) if record.is_visible(found.now_micros) => {
                line.status = 200;
                line.content_type = Some(torc_client::content_type::to_text(record.content_type()));
                line.expires_ms = record.expiry().map(|at| at / 1_000);
                value = Some(record.value_bytes());
                (key, Some(record.digest()))
            }
            _ => {
                line.status = 404;
                line.error = Some(&**NO_KEY);
                (key, None)
            }
        },
        _ => return None,
    };
    let value = value.as_deref();
    let is_text = are_text(key, value.unwrap_or_default());
    let line = Line {
        encoding: (!is_text).then_some("base64"),
        etag: digest.as_ref().map(etag_text),
        key: text(key, is_text),
        revision: digest.and_then(|digest| bucket.revision(digest)),
        value: value.map(|value| text(value, is_text)),
        ..line
    };
    let mut out = Vec::with_capacity(256 + line.value.as_deref().map_or(0, str::len));
    serde_json::to_writer(&mut out, &line).ok()?;
    out.push(b'\n');
    (out.len() <= SMALL).then(|| out.into())
}

fn text(bytes: &[u8], is_text: bool) -> Cow<'_, str> {
    if is_text {
        String::from_utf8_lossy(bytes)
    } else {
        STANDARD.encode(bytes).into()
    }
}

/// Joins the short lines that are ready into small chunks, which saves system calls at both ends. No line waits for
/// a later one.
pub(super) fn chunks(
    lines: impl Stream<Item = Bytes> + Send + 'static,
) -> impl Stream<Item = Bytes> + Send + 'static {
    let mut lines = Box::pin(lines.fuse());
    let mut long: Option<Bytes> = None;
    stream::poll_fn(move |context| {
        let mut chunk: Vec<u8> = Vec::new();
        while long.is_none() && chunk.len() < SMALL / 2 {
            match lines.poll_next_unpin(context) {
                Poll::Ready(Some(line)) if line.len() > SMALL / 2 => long = Some(line),
                Poll::Ready(Some(line)) => chunk.extend_from_slice(&line),
                other if chunk.is_empty() => return other,
                _ => break,
            }
        }
        Poll::Ready(if chunk.is_empty() {
            long.take()
        } else {
            Some(Bytes::from(chunk))
        })
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use torc_protocol::hlc::Hlc;
    use torc_protocol::record::{Parts, Record};
    use torc_protocol::version::Version;
    use torc_shell::service::fake;
    use torc_shell::service::keys::Found;

    use super::*;
    use crate::handlers::batch::json_line;

    fn any_bytes() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![
            "[a\"\n\u{1}é]{0,6}".prop_map(String::into_bytes),
            prop::collection::vec(any::<u8>(), 0..6),
        ]
    }

    proptest! {
        #[test]
        fn common_lines_equal_those_of_the_general_renderer(
            key in any_bytes(),
            value in any_bytes(),
            content_type in any_bytes(),
            expiry in prop::option::of(1..9_000_u64),
            is_linearizable: bool,
            superseded: bool,
        ) {
            let version = Version { hlc: Hlc(7), node: fake::NODE };
            let record = Record::value(Parts { version, expiry, content_type: &content_type, value: &value });
            let (bucket, key) = (fake::bucket(is_linearizable), Bytes::from(key));
            let read = |record| Completed::Read(key.clone(), Ok(Found { record, now_micros: 3_000, is_cached: false }));
            for completed in [
                Completed::Written(key.clone(), Ok(Written::Stored { digest: record.digest(), superseded })),
                read(Some(record)),
                read(Some(Record::tombstone(version))),
                read(None),
            ] {
                let line = render(bucket, &completed);
                let expected = format!("{}\n", json_line(bucket, completed));
                prop_assert_eq!(line, Some(Bytes::from(expected)));
            }
        }
    }

    #[tokio::test]
    async fn short_lines_are_joined_in_order_and_never_wait() {
        let lines = [1, 2, SMALL, 3, SMALL / 2, 4].map(|len| Bytes::from(vec![b'x'; len]));
        let joined = chunks(stream::iter(lines).chain(stream::pending()));
        let lengths: Vec<usize> = joined.take(4).map(|chunk| chunk.len()).collect().await;
        assert_eq!(lengths, [3, SMALL, 3 + SMALL / 2, 4]);
    }
}
