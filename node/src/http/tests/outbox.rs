//! Tests the outbox as used by a program that embeds a node.

use std::sync::Arc;

use torc_protocol::changes::Lane;
use torc_protocol::hlc::Hlc;
use torc_protocol::message::RecordKey;
use torc_protocol::record::Record;
use torc_protocol::store::{Batch, CommitId, Sync, Write};
use torc_protocol::version::Version;
use torc_ring::Token;
use torc_storage::{Options, Store};

use super::backend::NODE;
use super::{Facade, until};
use crate::side::changes::Outbox;

#[tokio::test]
async fn a_submitted_record_gets_a_change_feed_entry() {
    let facade = Facade::start().await;
    let handle = &facade.backend.handle;
    let view = handle.view().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let (store, _) = Store::open(Options::new(directory.path())).unwrap();
    let committer = store.committer(Arc::new(|_, _| ())).unwrap();
    let outbox = Outbox::open(&store, 10).unwrap();
    let write = Write::Merge {
        key: RecordKey {
            bucket: view.config.buckets[0].id,
            token: Token(1),
            key: "k".into(),
        },
        record: Record::tombstone(Version {
            hlc: Hlc(1),
            node: NODE,
        }),
        newest: false,
    };
    let batch = Batch {
        writes: vec![write],
        sync: Sync::Policy,
    };
    outbox
        .submit((Some(&*view), handle), &committer, (0, CommitId(1)), batch)
        .unwrap();
    assert_eq!(outbox.waiting(), (1, 0));
    committer.commit_there();
    until("the entry is stored", || {
        store.count_changes(Lane::First).unwrap().count == 1
    })
    .await;
}
