use std::fmt::Write as _;
use std::time::{Duration, Instant};

use torc_protocol::message::RecordKey;
use torc_protocol::record::{Parts, Record};
use torc_protocol::rng::Rng;
use torc_protocol::store::{Found, Query, Write};
use torc_ring::{ClusterVersion, Token};

use super::*;
use crate::testing::{Writer, key, record};
use crate::{Compaction, Options, Store};

fn document(rng: &mut Rng) -> Vec<u8> {
    let mut text = String::new();
    while text.len() < 800 {
        let (id, cents) = (rng.next_u64() % 100_000, rng.next_u64() % 10_000);
        write!(
            text,
            r#"{{"item":{id},"price_cents":{cents},"currency":"EUR"}},"#
        )
        .unwrap();
    }
    text.into()
}

fn noise(rng: &mut Rng) -> Vec<u8> {
    (0..100)
        .flat_map(|_| rng.next_u64().to_le_bytes())
        .collect()
}

/// Stores and compacts values in a directory of this format. Returns whether a file uses zstd, and the files' size.
fn stored(format: ClusterVersion, value: fn(&mut Rng) -> Vec<u8>) -> (bool, u64) {
    let folder = tempfile::tempdir().unwrap();
    let mut options = Options::new(folder.path().join("data"));
    options.reserve = 1 << 20;
    let (store, _) = Store::open(options.clone()).unwrap();
    store.raise_format(format).unwrap();
    let mut rng = Rng::new(1);
    let mut entry = |version| {
        let record = Record::value(Parts {
            version: record(version).version(),
            expiry: None,
            content_type: b"",
            value: &value(&mut rng),
        });
        let token = Token(rng.next_u64());
        (RecordKey { token, ..key() }, record)
    };
    let entries: Vec<_> = (1..=1_000).map(&mut entry).collect();
    let writes = entries
        .iter()
        .map(|(key, record)| Write::merge(key.clone(), record.clone()));
    let mut writer = Writer::new(&store);
    writer.commit(writes.collect()).unwrap();
    assert!(store.compact(None));
    let deadline = Instant::now() + Duration::from_secs(60);
    while store.compaction() == Compaction::Running && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(10));
    }
    assert_eq!(store.compaction(), Compaction::Done);
    drop(writer);
    store.close().unwrap();

    let (store, _) = Store::open(options).unwrap();
    for (key, record) in entries {
        let found = store.query(&Query::Record(key));
        assert_eq!(found, Ok(Found::Record(Some(record))));
    }
    let inner = store.inner();
    let files = crate::open::files(&inner.place.db(), &["sst"]).unwrap();
    let contents: Vec<_> = files.iter().map(|it| std::fs::read(it).unwrap()).collect();
    // The magic number of a zstd frame, at the start of most blocks.
    let frames = |file: &Vec<u8>| {
        file.windows(4)
            .filter(|it| it == b"\x28\xb5\x2f\xfd")
            .count()
    };
    let bytes = contents.iter().map(|it| it.len() as u64).sum();
    (contents.iter().map(frames).sum::<usize>() > 100, bytes)
}

#[test]
fn documents_get_zstd_once_the_upgrade_is_finalized() {
    let (had_zstd, before) = stored(Feature::Healing.version(), document);
    let (has_zstd, after) = stored(Feature::Compression.version(), document);
    assert_eq!((had_zstd, has_zstd), (false, true));
    assert!(after < before * 7 / 10, "{after} of {before} bytes");
}

#[test]
fn random_values_are_not_worth_zstd() {
    assert!(!stored(ClusterVersion::LATEST, noise).0);
}
