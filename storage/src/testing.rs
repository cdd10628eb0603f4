//! Helpers for the crate's unit tests.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use bytes::Bytes;
use torc_protocol::hlc::Hlc;
use torc_protocol::message::RecordKey;
use torc_protocol::record::{Parts, Record};
use torc_protocol::store::{Batch, CommitId, StoreError, Sync, Write};
use torc_protocol::version::Version;
use torc_ring::{BucketId, NodeId, Token};

use crate::Store;
use crate::commit::{Committer, Outcome};

/// Returns whether the long form of a test was asked for (`TORC_LONG=1`).
pub(crate) fn is_long() -> bool {
    std::env::var("TORC_LONG").is_ok_and(|value| value == "1")
}

/// The key of all writes.
pub(crate) fn key() -> RecordKey {
    RecordKey {
        bucket: BucketId(1),
        token: Token(5),
        key: Bytes::from_static(b"hot"),
    }
}

pub(crate) fn record(version: u64) -> Record {
    Record::value(Parts {
        version: Version {
            hlc: Hlc(version),
            node: NodeId(1),
        },
        expiry: None,
        content_type: b"",
        value: b"value",
    })
}

/// Commits writes one at a time, and waits for each outcome.
pub(crate) struct Writer {
    committer: Committer,
    outcomes: Receiver<Vec<Outcome>>,
}

impl Writer {
    pub(crate) fn new(store: &Store) -> Self {
        let (sender, outcomes) = channel();
        let deliver = Arc::new(move |_, outcomes| drop(sender.send(outcomes)));
        let committer = store.committer(deliver).unwrap();
        Self {
            committer,
            outcomes,
        }
    }

    pub(crate) fn write(&mut self, version: u64) -> Result<(), StoreError> {
        self.commit(vec![Write::merge(key(), record(version))])
    }

    pub(crate) fn commit(&mut self, writes: Vec<Write>) -> Result<(), StoreError> {
        let sync = Sync::Policy;
        let batch = Batch { writes, sync };
        self.committer
            .submit(0, CommitId(0), batch)
            .expect("room in the queue");
        let outcomes = self.outcomes.recv_timeout(Duration::from_secs(30));
        outcomes.expect("an outcome in time")[0].1
    }
}
