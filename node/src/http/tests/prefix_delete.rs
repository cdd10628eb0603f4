//! The outcome of a prefix delete whose deletes fail in different ways.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::mpsc;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, ScanItem, ScanOp};
use torc_protocol::key_range::KeyRange;
use torc_protocol::record::Summary;
use torc_protocol::shard_io::View;
use torc_protocol::version::Digest;
use torc_ring::BucketId;

use super::PATIENCE;
use super::backend::{NODE, config};
use crate::config::Layers;
use crate::http::problem::{Access, Problem};
use crate::metrics::Metrics;
use crate::runtime::Submission;
use crate::service::Handle;
use crate::service::scan::{EtagKind, ScanQuery};

/// Deletes one key for each letter of `keys`: `o` is refused as overloaded, `u` has an unknown outcome, and `d` is
/// deleted. Returns the `outcome` of the error, or the count and the position at which to continue.
async fn delete(keys: &'static str) -> String {
    let digest: Digest = torc_protocol::context::parse_etag("1-1-1").expect("an ETag");
    let summary = Summary {
        digest,
        value_len: 0,
        expiry: None,
    };
    let (queue, mut submissions) = mpsc::channel(64);
    let settings = Layers::new().settings().expect("the defaults are valid");
    let handle = Handle::new(
        Arc::new(settings),
        Arc::new(Metrics::default()),
        NODE,
        vec![queue],
    );
    handle.set_view(View::new(config(1)));
    tokio::spawn(async move {
        while let Some(Submission { request, reply }) = submissions.recv().await {
            let item = |(at, letter)| ScanItem::Key(format!("{at}{letter}").into(), summary, None);
            _ = reply.send(match request.op {
                ClientOp::Put { key, .. } => match key[1] {
                    b'o' => ClientReply::Failed(ClientError::Overloaded),
                    b'u' => ClientReply::Failed(ClientError::Quorum {
                        required: 2,
                        received: 1,
                        maybe_applied: true,
                    }),
                    _ => ClientReply::Stored {
                        digest,
                        superseded: false,
                    },
                },
                _ => ClientReply::Scanned {
                    items: keys.char_indices().map(item).collect(),
                    next: None,
                },
            });
        }
    });
    let query = ScanQuery {
        bucket: BucketId(1),
        op: ScanOp {
            range: KeyRange::prefixed(Bytes::new()),
            limit: 10,
            bytes: None,
            values: false,
            r: None,
        },
        etag: EtagKind::Version,
        trace: Bytes::new(),
    };
    match handle.delete_range(&query, None, PATIENCE).await {
        Ok(deleted) => format!("{} {:?}", deleted.count, deleted.next),
        Err(error) => {
            Problem::client(error, Access::Write, Ok(())).to_json()["outcome"].to_string()
        }
    }
}

#[tokio::test]
async fn not_written_means_that_no_key_was_deleted() {
    assert_eq!(delete("ooo").await, r#""not-written""#);
    assert_eq!(delete("ouo").await, r#""unknown""#);
    assert_eq!(delete("dou").await, r#"1 Some(b"1o")"#);
    assert_eq!(delete("oud").await, r#"1 Some(b"0o")"#);
}
