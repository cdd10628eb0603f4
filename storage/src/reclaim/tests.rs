use torc_protocol::changes::Lane;
use torc_protocol::io::pinned::{PinQuery, PinRead, Pinned};
use torc_protocol::message::RecordKey;
use torc_protocol::record::{Parts, Record};
use torc_protocol::store::{Found, Hint, HintKey, Leftover, Query, StateKey};
use torc_protocol::types::snapshot_id::SnapshotId;
use torc_ring::{ClusterVersion, NodeId, PartitionId, Token};
use xxhash_rust::xxh3::xxh3_64;

use super::*;
use crate::testing::{Writer, key, record};
use crate::{Options, Store};

const COUNT: u64 = 128;

fn numbered(number: u64) -> RecordKey {
    let token = Token(number);
    RecordKey { token, ..key() }
}

/// 32 KiB that do not compress.
fn large(number: u64) -> Record {
    let words = (0..4096).map(|at: u64| xxh3_64(&(number << 32 | at).to_le_bytes()));
    let value: Vec<u8> = words.flat_map(u64::to_le_bytes).collect();
    Record::value(Parts {
        version: record(1).version(),
        expiry: None,
        content_type: b"",
        value: &value,
    })
}

fn put(number: u64) -> Write {
    replace(number, number)
}

/// A plain put, since a flush keeps merge operands out of blob files.
fn replace(key: u64, value: u64) -> Write {
    Write::Merge {
        key: numbered(key),
        record: large(value),
        newest: true,
    }
}

fn wait_until(what: &str, is_met: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_met() {
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

fn open(directory: &tempfile::TempDir, format: ClusterVersion) -> Store {
    let mut options = Options::new(directory.path());
    options.reserve = 0;
    let (store, _) = Store::open(options).unwrap();
    store.raise_format(format).unwrap();
    store
}

/// Runs [`frees_in`] without and with blob files.
fn frees(add: impl Fn(u64) -> Write, remove: impl Fn(u64) -> Write, then: impl Fn(&Store)) {
    for format in [ClusterVersion::BASE, ClusterVersion::LATEST] {
        frees_in(format, &add, &remove, &then);
    }
}

/// Stores and flushes `COUNT` entries, removes all but every eighth, and waits for their space.
fn frees_in(
    format: ClusterVersion,
    add: impl Fn(u64) -> Write,
    remove: impl Fn(u64) -> Write,
    then: impl Fn(&Store),
) {
    let directory = tempfile::tempdir().unwrap();
    let store = open(&directory, format);
    let mut writer = Writer::new(&store);
    writer.commit((0..COUNT).map(&add).collect()).unwrap();
    store.inner().db.flush_all().unwrap();
    let before = store.properties().disk_bytes;
    assert!(before >= 4 << 20);
    let removed = (0..COUNT).filter(|number| number % 8 != 0);
    writer.commit(removed.map(remove).collect()).unwrap();
    then(&store);
    wait_until("space", || store.properties().disk_bytes < before / 4);
    assert!(store.properties().disk_bytes > before / 9, "the rest stays");
    for kept in (0..COUNT).step_by(8).map(add) {
        if let Write::Merge { key, record, .. } = kept {
            assert_eq!(
                store.query(&Query::Record(key)),
                Ok(Found::Record(Some(record)))
            );
        }
    }
}

#[test]
fn dropped_partitions_free_their_space() {
    let range = |n| Leftover {
        bucket: key().bucket,
        first: Token(n),
        last: Token(n),
    };
    frees(put, |n| Write::Drop(range(n)), |_| ());
}

#[test]
fn dropping_a_partition_compacts_only_its_range() {
    const KEYS: u64 = 8 * COUNT;
    let directory = tempfile::tempdir().unwrap();
    let mut options = Options::new(directory.path());
    (options.reserve, options.write_buffer) = (0, 1 << 20);
    let (store, _) = Store::open(options).unwrap();
    let mut writer = Writer::new(&store);
    for number in 0..KEYS {
        writer.commit(vec![put(number)]).unwrap();
    }
    assert!(store.compact(None));
    wait_until("the compaction", || store.compaction() == Compaction::Done);
    let (inner, bucket) = (store.inner(), key().bucket);
    let mut dropped = Dropped::default();
    for (first, last) in [(10, 19), (30, 39), (900, 909)] {
        dropped.add(Token(first), Token(last));
    }
    let spans = [(10, 39), (900, 909)].map(|it| Scope::Tokens(bucket, Token(it.0), Token(it.1)));
    assert_eq!(dropped.scopes(bucket, inner), spans);

    // A compaction of the bucket would merge this file with nearly all others.
    let overwrites = (100..KEYS)
        .step_by(16)
        .map(|n| Write::merge(numbered(n), record(1)));
    writer.commit(overwrites.collect()).unwrap();
    inner.db.flush_all().unwrap();
    let before = store.properties();
    let (first, last) = (Token(10), Token(49));
    writer
        .commit(vec![Write::Drop(Leftover {
            bucket,
            first,
            last,
        })])
        .unwrap();
    wait_until("the reclaimer", || {
        inner.reclaimer.state.lock().garbage.is_empty()
    });
    let after = store.properties();
    assert!(
        after.disk_bytes < before.disk_bytes - (1 << 20),
        "{after:?}"
    );
    let read = after.compaction_read_bytes - before.compaction_read_bytes;
    assert!(read < before.disk_bytes / 4, "read {read} bytes");
    let found = |number| store.query(&Query::Record(numbered(number)));
    assert_eq!(found(11), Ok(Found::Record(None)));
    assert_eq!(found(501), Ok(Found::Record(Some(large(501)))));
}

#[test]
fn a_pin_keeps_dropped_records_until_it_ends() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(&directory, ClusterVersion::LATEST);
    let mut writer = Writer::new(&store);
    writer.commit((0..COUNT).map(put).collect()).unwrap();
    store.inner().db.flush_all().unwrap();
    let before = store.properties().disk_bytes;
    let id = SnapshotId {
        micros: 1,
        nonce: 1,
    };
    let ask = |query| store.query(&Query::Pinned(id, Box::new(query))).unwrap();
    let read = || ask(PinQuery::Read(PinRead::Record(numbered(7), PartitionId(0))));
    ask(PinQuery::Pin);
    let all = Leftover {
        bucket: key().bucket,
        first: Token(0),
        last: Token(u64::MAX),
    };
    writer.commit(vec![Write::Drop(all)]).unwrap();
    store.inner().db.flush_all().unwrap();
    let current = store.query(&Query::Record(numbered(7)));
    assert_eq!(current, Ok(Found::Record(None)));
    assert_eq!(
        read(),
        Found::Pinned(Pinned::Record(Some(large(7)), None).into())
    );
    ask(PinQuery::Unpin);
    assert_eq!(read(), Found::Pinned(Pinned::Missing.into()));
    wait_until("space", || store.properties().disk_bytes < before / 4);
}

#[test]
fn deleted_keys_free_their_space() {
    let tombstone = || Record::tombstone(record(2).version());
    frees(put, |n| Write::merge(numbered(n), tombstone()), |_| ());
}

#[test]
fn collected_keys_free_their_space() {
    frees(put, |n| Write::Remove { key: numbered(n) }, |_| ());
}

#[test]
fn stubs_free_the_space_of_their_values_among_many_older_records() {
    let expiring = |number| {
        Record::value(Parts {
            version: record(1).version(),
            expiry: Some(1),
            content_type: b"",
            value: &large(number).value_bytes(),
        })
    };
    let stub = |number| expiring(number).with_stubs(1).unwrap();
    let directory = tempfile::tempdir().unwrap();
    let store = open(&directory, ClusterVersion::LATEST);
    let mut writer = Writer::new(&store);
    let older = (COUNT..20 * COUNT).map(|n| Write::merge(numbered(n), record(1)));
    let values = (0..COUNT).map(|n| Write::merge(numbered(n), expiring(n)));
    writer.commit(older.chain(values).collect()).unwrap();
    store.inner().db.flush_all().unwrap();
    let before = store.properties().disk_bytes;
    assert!(store.inner().db.blob_bytes().total >= 4 << 20);

    let (bucket, bytes) = (key().bucket, COUNT << 15);
    let stubs = (0..COUNT).map(|n| Write::merge(numbered(n), stub(n)));
    let writes = stubs.chain([Write::Garbage { bucket, bytes }]);
    writer.commit(writes.collect()).unwrap();
    wait_until("space", || store.properties().disk_bytes < before / 8);
    let late = Write::merge(numbered(7), expiring(7));
    writer.commit(vec![late]).unwrap();
    let found = store.query(&Query::Record(numbered(7)));
    assert_eq!(found, Ok(Found::Record(Some(stub(7)))));
}

#[test]
fn delivered_hints_free_their_space() {
    let at = |seq| HintKey {
        target: NodeId(1),
        slot: 0,
        seq,
    };
    let hint = |n| Hint {
        key: key(),
        record: large(n),
        counted: false,
    };
    frees(
        |n| Write::HintPut {
            at: at(n),
            hint: hint(n),
        },
        |n| Write::HintDelete { at: at(n) },
        |_| (),
    );
}

#[test]
fn published_changes_free_their_space() {
    let at = |n| StateKey::Change(Lane::First, n);
    let add = |n| Write::StatePut {
        key: at(n),
        value: large(n).as_bytes().clone(),
    };
    frees(add, |n| Write::StateDelete { key: at(n) }, |_| ());
}

#[test]
fn a_requested_compaction_frees_overwritten_values() {
    for bucket in [None, Some(key().bucket)] {
        let compact = |store: &Store| {
            assert_eq!(store.compaction(), Compaction::Idle);
            assert!(store.compact(bucket));
            wait_until("the end", || store.compaction() == Compaction::Done);
        };
        frees(put, |n| Write::merge(numbered(n), record(2)), compact);
    }
}

#[test]
fn blob_files_require_the_raised_format() {
    let directory = tempfile::tempdir().unwrap();
    // The last run finds the format already raised.
    let (old, new) = (ClusterVersion::BASE, ClusterVersion::LATEST);
    for (number, format) in (0..).zip([old, new, old]) {
        let store = open(&directory, format);
        Writer::new(&store).commit(vec![put(number)]).unwrap();
        store.inner().db.flush_all().unwrap();
        assert_eq!(store.inner().db.blob_bytes().total >> 15, number);
    }
}

#[test]
fn overwritten_blobs_are_collected() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(&directory, ClusterVersion::LATEST);
    let mut writer = Writer::new(&store);
    // Each file keeps one live value, so none is freed without a rewrite. Eight flushes start a compaction.
    for round in 0..8 {
        let writes = (round..COUNT).map(|key| replace(key, round * COUNT + key));
        writer.commit(writes.collect()).unwrap();
        store.inner().db.flush_all().unwrap();
    }
    wait_until("space", || {
        store.properties().disk_bytes < 2 * (COUNT << 15)
    });
    for key in 0..COUNT {
        let expected = large(key.min(7) * COUNT + key);
        assert_eq!(
            store.query(&Query::Record(numbered(key))),
            Ok(Found::Record(Some(expected)))
        );
    }
}

#[test]
fn blobs_are_rewritten_after_sst_deletion() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(&directory, ClusterVersion::LATEST);
    let (inner, mut writer) = (store.inner(), Writer::new(&store));
    // Two SST files in the last level. The older blob file stays in use, which keeps the newer one too.
    for numbers in [0..1, 1..COUNT] {
        writer.commit(numbers.map(put).collect()).unwrap();
        crate::compact::compact(inner, Scope::Family(RECORDS), false).unwrap();
    }
    let [first, last] = crate::schema::record_bounds(key().bucket, Token(1), Token(COUNT));
    inner
        .db
        .delete_file_in_range_cf(inner.db.family(RECORDS), first, last)
        .unwrap();
    let blobs = inner.db.blob_bytes();
    assert!(blobs.total > COUNT << 15 && blobs.garbage == 0, "{blobs:?}");
    inner.reclaimer.note_uncounted_blobs();
    wait_until("space", || inner.db.blob_bytes().total < 2 << 15);
    assert_eq!(
        store.query(&Query::Record(numbered(0))),
        Ok(Found::Record(Some(large(0))))
    );
}

/// Returns the names of the database's files that contain `needle`.
fn files_with(directory: &tempfile::TempDir, needle: &[u8]) -> Vec<String> {
    let files = std::fs::read_dir(directory.path().join("db")).unwrap();
    let holds = |file: &std::fs::DirEntry| {
        let bytes = std::fs::read(file.path()).unwrap_or_default();
        bytes.windows(needle.len()).any(|window| window == needle)
    };
    let name = |file: std::fs::DirEntry| file.file_name().to_string_lossy().into_owned();
    files.flatten().filter(holds).map(name).collect()
}

fn compact_now(store: &Store, bucket: Option<BucketId>) {
    assert!(store.compact(bucket));
    wait_until("the end", || store.compaction() != Compaction::Running);
    assert_eq!(store.compaction(), Compaction::Done);
}

#[test]
fn a_requested_compaction_erases_removed_values_from_every_file() {
    const ERASED: u64 = 1_000;
    let record = large(ERASED);
    let needle = &record.value_bytes()[9_000..9_016];
    let at = HintKey {
        target: NodeId(1),
        slot: 0,
        seq: 1,
    };
    for bucket in [None, Some(key().bucket)] {
        let directory = tempfile::tempdir().unwrap();
        let store = open(&directory, ClusterVersion::LATEST);
        let mut writer = Writer::new(&store);
        // The value is a negligible part of its blob file, and lies deep in WALs that are recycled.
        for round in 0..3 {
            let hint = Hint {
                key: key(),
                record: record.clone(),
                counted: false,
            };
            let others = (0..if round == 2 { 70 } else { 2 }).map(put);
            let writes = others.chain([put(ERASED), Write::HintPut { at, hint }]);
            writer.commit(writes.collect()).unwrap();
            store.inner().db.flush_all().unwrap();
        }
        let tombstone = Record::tombstone(crate::testing::record(2).version());
        let delete = Write::merge(numbered(ERASED), tombstone);
        writer
            .commit(vec![delete, Write::HintDelete { at }])
            .unwrap();
        let before = files_with(&directory, needle).concat();
        assert!(
            [".log", ".blob", ".sst"]
                .iter()
                .all(|kind| before.contains(kind)),
            "{before}"
        );

        compact_now(&store, bucket);
        assert_eq!(files_with(&directory, needle), [""; 0], "{bucket:?}");

        // The mark and the WAL still agree after a crash.
        writer.commit(vec![put(ERASED + 1)]).unwrap();
        drop((writer, store));
        let store = open(&directory, ClusterVersion::LATEST);
        for kept in [69, ERASED + 1] {
            let found = store.query(&Query::Record(numbered(kept)));
            assert_eq!(found, Ok(Found::Record(Some(large(kept)))));
        }
    }
}

#[test]
fn collected_key_is_erased_after_restart() {
    let directory = tempfile::tempdir().unwrap();
    let store = open(&directory, ClusterVersion::LATEST);
    let mut writer = Writer::new(&store);
    let name = b"jane.doe@example.com";
    let key = RecordKey {
        key: name[..].into(),
        ..key()
    };
    writer
        .commit(vec![Write::merge(key.clone(), record(1))])
        .unwrap();
    store.inner().db.flush_all().unwrap();
    writer.commit(vec![Write::Remove { key }]).unwrap();
    compact_now(&store, None);
    let left = files_with(&directory, name);
    assert!(
        matches!(&left[..], [only] if only.starts_with("MANIFEST")),
        "{left:?}"
    );
    drop((writer, store));
    let _store = open(&directory, ClusterVersion::LATEST);
    assert_eq!(files_with(&directory, name), [""; 0]);
}
