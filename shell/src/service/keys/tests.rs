//! Guarantees that hold for any front end, even one that checks nothing itself.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use torc_protocol::client::ScanOp;
use torc_protocol::key_range::KeyRange;
use torc_protocol::register::{Condition, Expiry};
use torc_protocol::shard_io::View;
use torc_ring::auth::{ApiToken, Role, SecretHash};

use super::scan::{EtagKind, ScanQuery};
use super::{
    Access, Change, KeyError, ReadFrom, Request, Slot, TxnOperation, WatchUntil, WriteOptions,
};
use crate::config::Layers;
use crate::service::fake::Backend;

const SECRET: &[u8] = b"a-secret-of-enough-bytes";

fn start() -> Backend {
    let mut settings = Layers::new().settings().unwrap();
    settings.limits.requests = 1;
    Backend::start(Arc::new(settings))
}

#[tokio::test]
async fn every_operation_checks_the_token_scope() {
    let backend = start();
    let config = &backend.handle.view().unwrap().config;
    let mut extensions = config.extensions.clone();
    let token = ApiToken {
        role: Role::Write,
        bucket: Some("default".into()),
        prefix: Some("own/".into()),
        ..ApiToken::admin("app".into(), SecretHash(blake3::hash(SECRET).into()))
    };
    extensions.auth.create(token).unwrap();
    let view = View::new(config.with_extensions(extensions));
    backend.handle.set_view(view);

    let keys = backend.handle.keys();
    let caller = keys.identify(Some(SECRET), ([0, 0, 0, 0], 0).into());
    let request = Request {
        caller: &caller,
        trace: &Bytes::new(),
        timeout: Duration::from_secs(20),
    };
    let (bucket, slot) = (&keys.bucket("default").unwrap(), &Slot::new(keys.clone()));
    let key = || Bytes::from_static(b"other");
    let delete = |key| {
        bucket
            .prepare(key, Change::Delete, WriteOptions::default())
            .unwrap()
    };
    let query = || ScanQuery {
        op: ScanOp {
            range: KeyRange::prefixed(key()),
            limit: 1,
            bytes: None,
            values: false,
            r: None,
        },
        etag: EtagKind::Version,
    };
    let transaction = vec![
        TxnOperation::Write(delete("own/k".into())),
        TxnOperation::Get(key(), Condition::default()),
    ];
    let errors = [
        keys.transact(request, bucket, transaction, None)
            .await
            .err(),
        keys.get(request, bucket, key(), ReadFrom::Cache)
            .await
            .err(),
        keys.watch(request, slot, bucket, key(), None, WatchUntil::default())
            .await
            .err(),
        keys.write(request, bucket, delete(key())).await.err(),
        keys.scan(request, bucket, &query()).await.err(),
        keys.range_watches()
            .watch(keys, request, slot, bucket, query(), |_| true)
            .await
            .err(),
        keys.delete_prefix(request, bucket, query()).await.err(),
        keys.list(request, bucket.clone(), key(), None, None, 1)
            .err(),
        keys.verify(request, bucket.id(), key()).await.err(),
    ];
    for (index, error) in errors.iter().enumerate() {
        assert!(
            matches!(error, Some(KeyError::Denied(_))),
            "{index}: {error:?}"
        );
    }
    assert_eq!(backend.count(), 0);
    keys.write(request, bucket, delete("own/k".into()))
        .await
        .unwrap();
}

#[tokio::test]
async fn dropped_slot_admits_the_next_request() {
    let backend = start();
    let keys = backend.handle.keys();
    let caller = keys.identify(None, ([127, 0, 0, 1], 0).into());
    let (first, second) = (Slot::new(keys.clone()), Slot::new(keys.clone()));
    first.admit(&caller, Access::Read).unwrap();
    let refused = second.admit(&caller, Access::Read);
    assert!(matches!(refused, Err(KeyError::TooManyRequests(1))));
    drop(first);
    second.admit(&caller, Access::Read).unwrap();
}

#[tokio::test]
async fn walk_resumes_after_pages_that_run_out_of_time() {
    let mut settings = Layers::new().settings().unwrap();
    (settings.deadline, settings.deadline_max) = (Duration::ZERO, Duration::ZERO);
    let backend = Backend::start(Arc::new(settings));
    let keys = backend.handle.keys();
    let caller = keys.identify(None, ([127, 0, 0, 1], 0).into());
    let request = Request {
        caller: &caller,
        trace: &Bytes::new(),
        timeout: Duration::from_secs(20),
    };
    let bucket = &keys.bucket("default").unwrap();
    let names =
        |prefix: &'static str| (0..150).map(move |n| Bytes::from(format!("{prefix}{n:03}")));
    for key in names("wanted").chain(names("other")) {
        let change = Change::put(Bytes::new(), Bytes::new(), Expiry::Default);
        let write = bucket.prepare(key, change, WriteOptions::default());
        keys.write(request, bucket, write.unwrap()).await.unwrap();
    }

    let (mut found, mut cursor, mut pages) = (Vec::new(), 0, 0);
    while cursor != 0 || pages == 0 {
        let walk = keys.walk(request, bucket, b"wanted").unwrap();
        let (page, next) = walk.page(cursor, 1_000).await.unwrap();
        found.extend(page);
        (cursor, pages) = (next, pages + 1);
        assert!(cursor < 1 << 53 && pages < 300, "page {pages}: {cursor}");
    }
    found.sort();
    assert_eq!(found, names("wanted").collect::<Vec<_>>());
    assert!(pages > 1);
}
