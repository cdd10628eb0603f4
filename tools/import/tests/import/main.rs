//! Imports into a store that fails at chosen moments.

mod dialects;
mod formats;
mod rdb;

use std::collections::BTreeMap;
use std::fs;
use std::sync::Mutex;
use std::time::Duration;

use bytes::Bytes;
use tempfile::TempDir;
use torc_client::{BatchOp, BatchReply, Cause, Error as ClientError};
use torc_import::{Columns, Error, Format, Import, Progress, Store, Summary, run};

/// An in-memory store. Each batch first consumes the next fault, if any is left.
#[derive(Default)]
struct FakeStore {
    keys: Mutex<BTreeMap<Bytes, Bytes>>,
    faults: Mutex<Vec<Fault>>,
    puts: Mutex<u64>,
}

#[derive(Clone, Copy)]
enum Fault {
    /// The batch succeeds.
    Healthy,
    /// The cluster is unreachable from now on.
    Unreachable,
    /// Every second operation fails to reach a quorum.
    HalfWithoutQuorum,
    /// The third operation of the batch is refused permanently.
    RefuseThird,
}

impl FakeStore {
    fn failing(faults: &[Fault]) -> Self {
        let fake = Self::default();
        fake.faults
            .lock()
            .expect("lock")
            .extend(faults.iter().rev());
        fake
    }
}

impl Store for FakeStore {
    async fn batch(&self, _: &str, operations: &[BatchOp]) -> Result<Vec<BatchReply>, ClientError> {
        let fault = self.faults.lock().expect("lock").pop();
        if matches!(fault, Some(Fault::Unreachable)) {
            self.faults.lock().expect("lock").push(Fault::Unreachable);
        }
        match fault.unwrap_or(Fault::Healthy) {
            Fault::Unreachable => Err(ClientError::Unreachable {
                tried: 1,
                node: "a:1".to_owned(),
                cause: Cause::Deadline(Duration::from_secs(1)),
            }),
            fault => {
                let operations = operations.iter().enumerate();
                Ok(operations
                    .map(|(at, op)| self.execute(fault, at, op))
                    .collect())
            }
        }
    }
}

impl FakeStore {
    fn execute(&self, fault: Fault, at: usize, operation: &BatchOp) -> BatchReply {
        let reply = |status, value: Option<&Bytes>| BatchReply {
            status,
            value: value.map(|value| String::from_utf8_lossy(value).into_owned()),
            encoding: None,
            more: serde_json::Map::new(),
        };
        match (fault, at) {
            (Fault::HalfWithoutQuorum, at) if at % 2 == 1 => return reply(503, None),
            (Fault::RefuseThird, 2) => {
                let line = r#"{"status":413,"error":{"detail":"the value is too long"}}"#;
                return serde_json::from_str(line).expect("a valid reply");
            }
            _ => {}
        }
        let mut keys = self.keys.lock().expect("lock");
        match operation {
            BatchOp::Put { key, value } => {
                *self.puts.lock().expect("lock") += 1;
                keys.insert(key.clone(), value.clone());
                reply(204, None)
            }
            BatchOp::Get { key } => match keys.get(key) {
                None => reply(404, None),
                found => reply(200, found),
            },
            BatchOp::Delete { .. } => unreachable!("an import deletes nothing"),
        }
    }
}

fn import(directory: &TempDir, text: &str) -> Import {
    let export = directory.path().join("export.csv");
    fs::write(&export, text).expect("write");
    Import {
        export,
        format: Format::Csv,
        columns: Columns {
            table: "kv".to_owned(),
            key: "key".to_owned(),
            value: "value".to_owned(),
        },
        bucket: "default".to_owned(),
        checkpoint: directory.path().join("export.checkpoint"),
        verify_only: false,
        only_missing: false,
        patience: Duration::from_secs(60),
    }
}

/// Returns a CSV export with this many records. Every tenth is another value of key 0.
fn export(records: usize) -> String {
    let line = |n: usize| format!("k{},v{n}\n", if n.is_multiple_of(10) { 0 } else { n });
    let lines: String = (0..records).map(line).collect();
    format!("key,value\n{lines}")
}

async fn run_import(import: &Import, store: &FakeStore) -> Result<(Summary, Vec<Progress>), Error> {
    let mut steps = Vec::new();
    let summary = run(import, store, &mut |step| steps.push(step)).await?;
    Ok((summary, steps))
}

#[tokio::test]
async fn import_stores_and_verifies_every_key() {
    let directory = TempDir::new().expect("a directory");
    let import = import(&directory, &export(2_500));
    let store = FakeStore::default();
    let (summary, steps) = run_import(&import, &store).await.expect("an import");
    assert!(summary.is_equal(), "{summary:?}");
    assert_eq!(
        (summary.records, summary.keys, summary.equal),
        (2_500, 2_251, 2_251)
    );
    assert_eq!(steps[0], Progress::Stored(1_000));
    let keys = store.keys.lock().expect("lock");
    assert_eq!(keys[&b"k0"[..]], "v2490", "the last record of a key counts");
}

#[tokio::test]
async fn interrupted_import_resumes() {
    let directory = TempDir::new().expect("a directory");
    let mut import = import(&directory, &export(3_000));
    import.patience = Duration::from_millis(300);
    let store = FakeStore::failing(&[Fault::Healthy, Fault::HalfWithoutQuorum, Fault::Unreachable]);
    let error = run_import(&import, &store)
        .await
        .expect_err("the cluster is unreachable");
    assert!(
        matches!(
            error,
            Error::Unavailable {
                record: 1_001,
                stored: 1_000,
                ..
            }
        ),
        "{error}"
    );
    store.faults.lock().expect("lock").clear();
    *store.puts.lock().expect("lock") = 0;
    let (summary, steps) = run_import(&import, &store)
        .await
        .expect("the resumed import");
    assert_eq!(
        steps[..2],
        [Progress::Resumed(1_000), Progress::Stored(2_000)]
    );
    assert!(summary.is_equal(), "{summary:?}");
    // In each batch of 1,000 records, 100 are values of key 0.
    assert_eq!(
        *store.puts.lock().expect("lock"),
        2 * 901,
        "stored records are not written again"
    );
    assert!(!import.checkpoint.exists());
    store.keys.lock().expect("lock").clear();
    let (summary, _) = run_import(&import, &store)
        .await
        .expect("the repeated import");
    assert!(summary.is_equal(), "{summary:?}");
}

#[tokio::test]
async fn last_record_wins_despite_retries() {
    let directory = TempDir::new().expect("a directory");
    let import = import(&directory, "key,value\na,1\nk,old\nk,new\n");
    let store = FakeStore::failing(&[Fault::HalfWithoutQuorum]);
    let (summary, _) = run_import(&import, &store).await.expect("an import");
    assert_eq!(store.keys.lock().expect("lock")[&b"k"[..]], "new");
    assert!(summary.is_equal(), "{summary:?}");
}

#[tokio::test]
async fn verify_finds_missing_and_changed_keys() {
    let directory = TempDir::new().expect("a directory");
    let mut import = import(&directory, "key,value\na,1\nb,2\nc,3\n");
    let store = FakeStore::default();
    run_import(&import, &store).await.expect("an import");
    store.keys.lock().expect("lock").remove(&b"a"[..]);
    store
        .keys
        .lock()
        .expect("lock")
        .insert("b".into(), "other".into());
    import.verify_only = true;
    let (summary, _) = run_import(&import, &store).await.expect("a comparison");
    assert!(!summary.is_equal());
    assert_eq!(
        (summary.missing, summary.different, summary.equal),
        (1, 1, 1)
    );
    assert_eq!(summary.examples, ["a", "b"]);
    assert_ne!(summary.checksum_export, summary.checksum_cluster);
}

#[tokio::test]
async fn interrupted_comparison_claims_no_stored_records() {
    let directory = TempDir::new().expect("a directory");
    let mut import = import(&directory, &export(3_000));
    (import.verify_only, import.patience) = (true, Duration::from_millis(300));
    let store = FakeStore::failing(&[Fault::Healthy, Fault::Unreachable]);
    let error = run_import(&import, &store)
        .await
        .expect_err("the cluster is unreachable");
    assert!(
        matches!(error, Error::Unverified { source: Some(_) }),
        "{error}"
    );
}

#[tokio::test]
async fn refused_record_error_has_number_and_reason() {
    let directory = TempDir::new().expect("a directory");
    let import = import(&directory, &export(1_500));
    let store = FakeStore::failing(&[Fault::Healthy, Fault::RefuseThird]);
    let error = run_import(&import, &store).await.expect_err("refused");
    assert!(
        matches!(
            error,
            Error::Refused {
                record: 1_004,
                status: 413,
                ..
            }
        ),
        "{error}"
    );
    assert!(
        error.to_string().ends_with("the value is too long"),
        "{error}"
    );
}

#[tokio::test]
async fn changed_export_restarts_an_interrupted_import() {
    let directory = TempDir::new().expect("a directory");
    for changed in [export(1_501), export(1_500).replace("k7,v7", "k7,w7")] {
        let store = FakeStore::failing(&[Fault::Healthy, Fault::RefuseThird]);
        let first = import(&directory, &export(1_500));
        run_import(&first, &store).await.expect_err("refused");
        let second = import(&directory, &changed);
        let (summary, steps) = run_import(&second, &store).await.expect("an import");
        assert_eq!(
            steps[..2],
            [Progress::Restarted(1_000), Progress::Stored(1_000)]
        );
        assert!(summary.is_equal(), "{summary:?}");
    }
}

#[tokio::test]
async fn key_lost_before_resuming_is_reported_then_stored() {
    let directory = TempDir::new().expect("a directory");
    let import = import(&directory, &export(1_500));
    let store = FakeStore::failing(&[Fault::Healthy, Fault::RefuseThird]);
    run_import(&import, &store).await.expect_err("refused");
    store.keys.lock().expect("lock").remove(&b"k7"[..]);
    for missing in [1, 0] {
        let (summary, _) = run_import(&import, &store).await.expect("an import");
        assert_eq!(
            (summary.missing, summary.is_equal()),
            (missing, missing == 0)
        );
    }
}

#[tokio::test]
async fn other_file_is_not_overwritten_as_checkpoint() {
    let directory = TempDir::new().expect("a directory");
    let import = import(&directory, &export(20));
    fs::write(&import.checkpoint, "notes").expect("write");
    let result = run_import(&import, &FakeStore::default()).await;
    assert!(matches!(result, Err(Error::OtherImport { .. })));
    assert_eq!(fs::read(&import.checkpoint).expect("read"), b"notes");
}
