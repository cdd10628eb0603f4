//! A healing keeps what can be read, lists the rest as holes, uncovers nothing, and survives an interruption at each step.

// Test helpers may panic and print, as tests do.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod common;

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use torc_protocol::message::{Cursor, RecordKey};
use torc_protocol::record::Record;
use torc_protocol::store::{StateKey, Write};
use torc_protocol::wire::journal::{Entry, Position};
use torc_protocol::wire::{self, Blob};
use torc_ring::spans::{Span, Spans};
use torc_ring::{ClusterId, ClusterVersion, Config, Member, NodeId, Secret};
use torc_storage::{Healing, Method, StorageError, Store};

use common::rng::{Rng, seed};
use common::*;

const KEYS: u64 = 600;

fn member(id: u64) -> Member {
    Member {
        id: NodeId(id),
        name: format!("n{id}"),
        zone: "z".to_owned(),
        weight: 100,
        peer: format!("n{id}:7001"),
        http: format!("n{id}:8081"),
        region: torc_ring::DEFAULT_REGION.to_owned(),
    }
}

fn key_of(number: u64) -> RecordKey {
    key(1, number * (u64::MAX / KEYS), number.to_string().as_bytes())
}

fn version(number: u64, hlc: u64) -> Record {
    let mut rng = Rng::new(number * 2 + hlc);
    value(
        hlc,
        &(0..if number % 50 == 1 { 70_000 } else { 500 })
            .map(|_| rng.below(256) as u8)
            .collect::<Vec<_>>(),
    )
}

fn is_rewritten(number: u64) -> bool {
    number.is_multiple_of(2)
}

/// Some keys are removed, as after their tombstones were collected.
fn newest(number: u64) -> Option<Record> {
    if !is_rewritten(number) {
        return Some(version(number, 1));
    }
    (!number.is_multiple_of(3)).then(|| version(number, 2))
}

/// Returns a store of a cluster with this many members.
fn loaded(members: u64, is_indexed: bool) -> OnDisk {
    let place = OnDisk::in_memory(|_| {});
    let mut config = Config::bootstrap(ClusterId(1), (7, Secret([0; 32])), 4, member(1));
    config.cluster_version = ClusterVersion::LATEST;
    let config = config.with_members((1..=members).map(member).collect());
    let state = [
        (
            StateKey::Identity,
            Bytes::from([1_u64.to_be_bytes(), [0; 8], [0; 8]].concat()),
        ),
        (
            StateKey::Decided(config.version),
            wire::encode_config(&config).unwrap(),
        ),
    ];
    let mut first: Vec<Write> = state
        .map(|(key, value)| Write::StatePut { key, value })
        .into();
    first.extend((0..KEYS).map(|it| merge(&key_of(it), &version(it, 1))));
    first.extend(
        (0..KEYS)
            .filter(|_| is_indexed)
            .map(|it| Write::IndexPut { key: key_of(it) }),
    );
    let second = (0..KEYS).filter(|&it| is_rewritten(it)).map(|it| {
        newest(it).map_or(Write::Remove { key: key_of(it) }, |record| {
            merge(&key_of(it), &record)
        })
    });
    for writes in [first, second.collect(), Vec::new()] {
        // Each opening moves the WAL into files.
        let (store, _) = place.open();
        store.raise_format(ClusterVersion::LATEST).unwrap();
        if !writes.is_empty() {
            Commits::of(&store).write(writes).unwrap();
        }
        place.close(store);
    }
    place
}

fn files(place: &OnDisk, extension: &str) -> impl Iterator<Item = PathBuf> {
    let files = fs::read_dir(path(place, "db")).unwrap();
    let files = files.map(|it| it.unwrap().path());
    files.filter(move |it| it.extension().is_some_and(|it| it == extension))
}

/// Returns the file of records that hides older versions, and its length.
fn newest_file(place: &OnDisk) -> (PathBuf, u64) {
    let files = files(place, "sst").map(|it| (it.clone(), it.metadata().unwrap().len()));
    files.filter(|it| it.1 > 50_000).max().unwrap()
}

fn flip(path: &Path, at: u64, bit: u64) {
    let mut bytes = fs::read(path).unwrap();
    bytes[at as usize] ^= 1 << bit;
    fs::write(path, bytes).unwrap();
}

fn damaged(members: u64, is_indexed: bool, rng: &mut Rng) -> OnDisk {
    let place = loaded(members, is_indexed);
    let (file, len) = newest_file(&place);
    flip(&file, rng.below(len * 9 / 10), 0);
    place
}

fn path(place: &OnDisk, name: &str) -> PathBuf {
    place.options().path.join(name)
}

fn request(place: &OnDisk, method: Method) {
    let (store, _) = place.open();
    store.request_healing(method, "a test").unwrap();
    place.close(store);
}

/// Opens and checks a store that heals. Returns the numbers of the keys that it lacks.
fn assert_heals(place: &OnDisk) -> Vec<u64> {
    let (store, opened) = place.open();
    assert!(
        matches!(opened.healing, Some(Healing::Done { has_gaps: true, .. })),
        "{:?}",
        opened.healing
    );
    let holes = Spans::decode(&store.state(StateKey::Holes).unwrap().unwrap()).unwrap();
    let is_missing = |&number: &u64| {
        let (key, expected) = (key_of(number), newest(number));
        let (found, at) = (read(&store, &key).unwrap(), (key.bucket, key.token));
        let is_in_hole = holes.touches(Span {
            first: at,
            last: at,
        });
        assert!(
            found == expected || (found.is_none() && is_in_hole),
            "key {number}"
        );
        found != expected
    };
    let missing = (0..KEYS).filter(is_missing).collect();
    place.close(store);
    assert!(
        ["HEAL", "db.copy", "db.names", "db.healed", "db/DAMAGE"]
            .iter()
            .all(|it| !path(place, it).exists())
    );
    missing
}

fn unreadable(place: &OnDisk) -> Vec<u64> {
    let (store, _) = place.open();
    let fails = |&it: &u64| read(&store, &key_of(it)).is_err() && newest(it).is_some();
    let numbers = (0..KEYS).filter(fails).collect();
    place.close(store);
    numbers
}

#[test]
fn copy_keeps_all_that_can_be_read_and_uncovers_nothing() {
    let mut rng = Rng::new(seed());
    for round in 0..10 {
        let is_indexed = round % 2 == 0;
        let place = damaged(3, is_indexed, &mut rng);
        let before = unreadable(&place);
        request(&place, Method::Copy);
        let missing = assert_heals(&place);
        assert!(!before.is_empty());
        assert_eq!(missing, before);
    }
}

#[test]
fn healing_continues_after_a_stop_and_after_a_crash_during_the_swap() {
    let place = damaged(3, true, &mut Rng::new(seed()));
    request(&place, Method::Copy);
    let options = place.options();
    options.cancel.store(true, Relaxed);
    assert!(matches!(Store::open(options), Err(StorageError::Cancelled)));
    assert!(path(&place, "db.copy").exists());
    let missing = assert_heals(&place);
    for is_old_left in [true, false] {
        fs::rename(path(&place, "db"), path(&place, "db.healed")).unwrap();
        if is_old_left {
            fs::create_dir(path(&place, "db")).unwrap();
            fs::write(path(&place, "HEAL"), "copy\na test\n").unwrap();
        }
        assert_eq!(assert_heals(&place), missing);
    }
}

#[test]
fn only_copy_of_a_key_is_given_up_only_on_request() {
    let place = damaged(1, true, &mut Rng::new(seed()));
    let before = unreadable(&place);
    for method in [Method::Copy, Method::Refill] {
        request(&place, method);
        let (store, opened) = place.open();
        assert!(matches!(opened.healing, Some(Healing::Failed(_))));
        assert!(store.damage().is_some(), "it is remembered");
        assert!(!store.survey().unwrap().keys.is_empty());
        place.close(store);
        assert_eq!(unreadable(&place), before);
    }
    request(&place, Method::AcceptLoss);
    assert_eq!(assert_heals(&place), before);
}

#[test]
fn file_that_cannot_be_opened_is_healed_at_the_start() {
    // The footer, the index of the metadata, and the properties.
    for from_end in [3, 80, 600] {
        let place = loaded(3, true);
        let (file, len) = newest_file(&place);
        flip(&file, len - from_end, 0);
        assert!(!assert_heals(&place).is_empty());
    }
}

#[test]
fn only_replica_is_left_as_it_is_if_it_cannot_open_a_file() {
    let place = loaded(1, true);
    let (file, len) = newest_file(&place);
    flip(&file, len - 3, 0);
    let error = Store::open(place.options()).err().unwrap().to_string();
    assert!(
        error.contains("no other replica") && error.contains("torc restore"),
        "{error}"
    );
    flip(&file, len - 3, 0);
    assert!(unreadable(&place).is_empty());
}

#[test]
fn damaged_database_is_kept_until_the_holes_are_refilled_and_no_loss_is_open() {
    let place = damaged(3, true, &mut Rng::new(seed()));
    request(&place, Method::Copy);
    let (store, _) = place.open();
    let is_gone = |is_loss_open| {
        let is_gone = store.release_original(is_loss_open).unwrap();
        assert_eq!(is_gone, !path(&place, "db.old/CURRENT").exists());
        is_gone
    };
    assert!(!is_gone(false));
    let key = StateKey::Holes;
    Commits::of(&store)
        .write(vec![Write::StateDelete { key }])
        .unwrap();
    assert!(!is_gone(true));
    assert!(is_gone(false));
}

#[test]
fn blob_file_that_vanishes_while_the_store_is_open_is_healed() {
    let place = loaded(3, true);
    let (store, _) = place.open();
    fs::remove_file(files(&place, "blob").min().unwrap()).unwrap();
    let failed = (0..KEYS).filter(|&it| read(&store, &key_of(it)).is_err());
    let failed: Vec<u64> = failed.collect();
    let cause = store.damage().unwrap().cause;
    assert!(cause.contains(".blob"), "{cause}");
    store.request_healing(Method::Copy, &cause).unwrap();
    place.close(store);
    assert_eq!(assert_heals(&place), failed);
}

#[test]
fn flipped_bit_in_current_is_corrected() {
    let place = loaded(3, false);
    for at in 0.."MANIFEST-000005\n".len() as u64 {
        flip(&path(&place, "db/CURRENT"), at, at % 8);
        let (store, opened) = place.open();
        assert!(opened.healing.is_none() && !opened.dirty_boot, "byte {at}");
        place.close(store);
    }
    assert!(unreadable(&place).is_empty());
}

#[test]
fn refill_keeps_what_fewer_than_two_peers_are_known_to_have() {
    let entry = |number: u64, at: u64, entry| Write::JournalPut {
        bucket: key_of(number).bucket,
        partition: key_of(number).token.partition(4),
        position: Position {
            number: at,
            epoch: 1,
        },
        entry,
    };
    let RecordKey { token, key, .. } = key_of(1);
    let listed = Entry::Record(
        Cursor {
            token,
            key: Blob(key),
        },
        version(1, 1).digest(),
    );
    // Partition 14 has no journal, and that of 15 has a gap.
    let markers = (0..KEYS).filter(|&it| key_of(it).token.partition(4).0 != 14);
    let mut journals: Vec<_> = markers.map(|it| entry(it, 1, Entry::Marker)).collect();
    journals.extend([entry(1, 2, listed), entry(KEYS - 1, 2, Entry::Gap)]);
    for members in [3, 2] {
        let place = loaded(members, true);
        let (store, _) = place.open();
        Commits::of(&store).write(journals.clone()).unwrap();
        store.request_healing(Method::Refill, "a test").unwrap();
        place.close(store);
        let (store, _) = place.open();
        for number in 0..KEYS {
            let is_kept = members == 2 || number == 1 || key_of(number).token.partition(4).0 >= 14;
            assert_eq!(
                read(&store, &key_of(number)).unwrap(),
                newest(number).filter(|_| is_kept),
                "{number}"
            );
        }
    }
}

#[test]
fn damage_does_not_hide_leftovers_or_block_the_search_for_them() {
    let place = damaged(3, false, &mut Rng::new(seed()));
    let (store, _) = place.open();
    // With a partition for each key, some seek needs the damaged block.
    let found = store
        .leftovers(10, 1_024, |_, partition| partition.0 >= 1_000)
        .unwrap();
    let is_dropped = |key: &RecordKey| {
        found
            .iter()
            .any(|it| (it.first..=it.last).contains(&key.token))
    };
    for key in (0..KEYS).filter(|&it| newest(it).is_some()).map(key_of) {
        assert_eq!(is_dropped(&key), key.token.partition(10).0 < 1_000);
    }
    assert!(store.damage().is_none_or(|it| !it.is_blocking));
}

#[test]
fn check_finds_damage_behind_the_cache() {
    // The first value is in a blob, and the second in a data block.
    for (number, extension) in [(1, "blob"), (3, "sst")] {
        let place = loaded(3, false);
        let (store, _) = place.open();
        let (key, spans) = (key_of(number), [Span::of_bucket(key_of(number).bucket)]);
        let query = torc_protocol::store::Query::Record(key);
        store.query(&query).unwrap();
        assert_eq!(store.check_records(&spans).unwrap(), 1);
        assert_eq!(store.damage(), None);

        let mut rng = Rng::new(number * 2 + 1);
        let part: Vec<u8> = (0..32).map(|_| rng.below(256) as u8).collect();
        let found = files(&place, extension).find_map(|path| {
            let bytes = fs::read(&path).unwrap();
            let at = bytes.windows(16).position(|it| it == &part[16..])?;
            Some((path, at as u64, bytes[at]))
        });
        let (path, at, byte) = found.unwrap();
        let file = fs::File::options().write(true).open(path).unwrap();
        std::os::unix::fs::FileExt::write_all_at(&file, &[byte ^ 1], at).unwrap();
        store.query(&query).unwrap();
        store.check_records(&spans).unwrap();
        assert!(store.damage().is_some(), "{extension}");
        place.close(store);
    }
}
