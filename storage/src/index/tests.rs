use std::collections::BTreeMap;

use proptest::prelude::*;
use rocksdb::statistics::Ticker;
use torc_protocol::key_range::KeyRange;
use torc_protocol::record::{Parts, Record};
use torc_protocol::store::{Query, Write};
use torc_protocol::time::SECOND;
use torc_ring::Token;

use super::*;
use crate::testing::{Writer, record};
use crate::{Durability, Options, Store};

fn open() -> (tempfile::TempDir, Store, Writer) {
    let directory = tempfile::tempdir().unwrap();
    let mut options = Options::new(directory.path());
    (options.reserve, options.record_cache) = (0, 0);
    options.durability = Durability::Os;
    let (store, _) = Store::open(options).unwrap();
    let writer = Writer::new(&store);
    (directory, store, writer)
}

/// Returns the number of index entries and records that RocksDB has read or stepped over.
fn reads(store: &Store) -> u64 {
    let tickers = [
        Ticker::NumberDbSeek,
        Ticker::NumberDbNext,
        Ticker::NumberDbPrev,
        Ticker::NumberIterSkip,
        Ticker::NumberKeysRead,
    ];
    let count = |ticker| store.inner().rocks.get_ticker_count(ticker);
    tickers.map(count).iter().sum()
}

/// Returns the index entries and records that RocksDB reads for ten keys among `others`.
fn cost_of_ten_keys(others: u64) -> u64 {
    let (_directory, store, mut writer) = open();
    let wanted = (0..10).map(|number| format!("m/{number}"));
    let before = (0..others / 2).map(|number| format!("a/{number:06}"));
    let after = (0..others / 2).map(|number| format!("z/{number:06}"));
    let names: Vec<String> = before.chain(wanted).chain(after).collect();
    for chunk in names.chunks(10_000) {
        let writes = chunk.iter().flat_map(|name| {
            let key = RecordKey {
                bucket: BucketId(1),
                token: Token(0),
                key: name.clone().into(),
            };
            [
                Write::merge(key.clone(), record(1)),
                Write::IndexPut { key },
            ]
        });
        writer.commit(writes.collect()).unwrap();
    }
    let start = reads(&store);
    let request = ScanRequest {
        bucket: BucketId(1),
        range: KeyRange::prefixed("m/".into()),
        limit: 1_000,
        values: false,
        now_micros: 0,
    };
    let Ok(Found::Scan { page, .. }) = store.query(&Query::Scan(Box::new(request))) else {
        panic!("a page");
    };
    assert_eq!((page.entries.len(), page.next), (10, None));
    reads(&store) - start
}

#[test]
fn keys_ahead_follow_the_current_one_within_the_range() {
    let (_directory, store, mut writer) = open();
    let put = |name: &'static str| Write::IndexPut {
        key: RecordKey {
            bucket: BucketId(1),
            token: Token(0),
            key: name.into(),
        },
    };
    let names = ["a", "m1", "m2", "m3", "m4", "z"];
    writer.commit(names.map(put).into_iter().collect()).unwrap();
    for (reverse, expected) in [(false, ["m2", "m3", "m4"]), (true, ["m3", "m2", "m1"])] {
        let mut range = KeyRange::prefixed("m".into());
        range.reverse = reverse;
        let request = ScanRequest {
            bucket: BucketId(1),
            range,
            limit: 1_000,
            values: false,
            now_micros: 0,
        };
        let mut reader = Reader::new(store.inner(), &request);
        reader.seek(&request.range).unwrap();
        for count in [2, 64] {
            let keys = reader.keys_ahead(count);
            let keys: Vec<_> = keys.into_iter().map(|it| it.key).collect();
            assert_eq!(keys, expected[..count.min(3)]);
        }
        assert_eq!(reader.next(reverse).unwrap().unwrap().key, expected[0]);
    }
}

#[test]
fn only_short_scans_run_inline() {
    let (_directory, store, mut writer) = open();
    let large = Record::value(Parts {
        version: record(1).version(),
        expiry: None,
        content_type: b"",
        value: &vec![0; 100 << 10],
    });
    let key = |name: String| RecordKey {
        bucket: BucketId(1),
        token: Token(0),
        key: name.into(),
    };
    let mut writes = Vec::new();
    for (folder, record) in [("large", large), ("small", record(1)), ("worn", record(1))] {
        for key in (0..10).map(|number| key(format!("{folder}/{number}"))) {
            writes.push(Write::merge(key.clone(), record.clone()));
            writes.push(Write::IndexPut { key });
        }
    }
    let deleted = (0..100).map(|number| key(format!("worn/5/{number}")));
    writes.extend(deleted.map(|key| Write::IndexDelete { key }));
    let many = (0..=SHORT_LIMIT).map(|number| key(format!("many/{number}")));
    writes.extend(many.map(|key| Write::IndexPut { key }));
    writer.commit(writes).unwrap();
    let request = |prefix: &'static str, limit| ScanRequest {
        bucket: BucketId(1),
        range: KeyRange::prefixed(prefix.into()),
        limit,
        values: true,
        now_micros: 0,
    };
    let scan = |prefix| {
        let (inner, request) = (store.inner(), request(prefix, 20));
        let short = Reader::short(inner, &request).scan(&request).ok();
        let whole = scan(inner, &request).unwrap();
        assert!(matches!(&whole, Found::Scan { page, .. } if page.entries.len() == 10));
        short.map(|short| short == whole)
    };
    assert_eq!(scan("small/"), Some(true));
    assert_eq!(scan("large/"), None);
    assert_eq!(scan("worn/"), None);
    assert_eq!(scan("worn/"), Some(true), "the long scan has found the gap");
    let has_few = |prefix| has_few_entries(store.inner(), &request(prefix, 1_000));
    assert!(has_few("small/") && has_few("none/") && !has_few("many/"));
    let long = Query::Scan(Box::new(request("many/", 1_000)));
    assert_eq!(store.query_here(&long), None);
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum State {
    Live,
    Deleted,
    /// Expires after this many seconds.
    Expiring(u64),
}

fn name(number: usize) -> Bytes {
    format!("{:03}/{:02}", number / 100, number % 100).into()
}

/// Stores keys as a shard does.
fn set(writer: &mut Writer, numbers: std::ops::Range<usize>, state: State) {
    let version = record(1).version();
    let writes = numbers.flat_map(|number| {
        let key = RecordKey {
            bucket: BucketId(1),
            token: Token(0),
            key: name(number),
        };
        let entry = match state {
            State::Deleted => Write::IndexDelete { key: key.clone() },
            _ => Write::IndexPut { key: key.clone() },
        };
        let record = match state {
            State::Live => record(1),
            State::Deleted => Record::tombstone(version),
            State::Expiring(seconds) => Record::value(Parts {
                version,
                expiry: Some(seconds * SECOND),
                content_type: b"",
                value: b"",
            }),
        };
        let newest = true;
        [
            Write::Merge {
                key,
                record,
                newest,
            },
            entry,
        ]
    });
    writer.commit(writes.collect()).unwrap();
}

/// Returns the first `limit` keys of a range at a time in seconds.
fn first_keys(store: &Store, mut range: KeyRange, limit: usize, seconds: u64) -> Vec<Bytes> {
    let mut keys = Vec::new();
    loop {
        let request = ScanRequest {
            bucket: BucketId(1),
            range: range.clone(),
            limit: (limit - keys.len()) as u32,
            values: false,
            now_micros: seconds * SECOND,
        };
        let Ok(Found::Scan { page, .. }) = store.query(&Query::Scan(Box::new(request))) else {
            panic!("a page");
        };
        keys.extend(page.entries.into_iter().map(|entry| entry.key.0));
        match page.next {
            Some(next) if keys.len() < limit => range.advance(&next.0),
            _ => return keys,
        }
    }
}

#[test]
fn scans_step_over_20_000_dead_keys_only_once() {
    for (dead, reverse) in [
        (State::Deleted, false),
        (State::Deleted, true),
        (State::Expiring(1), false),
    ] {
        let (_directory, store, mut writer) = open();
        let range = KeyRange {
            reverse,
            ..KeyRange::prefixed(Bytes::new())
        };
        // The nth job in scan order.
        let job = |n: usize| if reverse { 29_999 - n } else { n };
        let mut set_jobs = |first: usize, last: usize, state| {
            let (a, b) = (job(first), job(last));
            set(&mut writer, a.min(b)..a.max(b) + 1, state);
        };
        let cost_of_head = |n| {
            let before = reads(&store);
            assert_eq!(first_keys(&store, range.clone(), 1, 9), [name(job(n))]);
            reads(&store) - before
        };
        set_jobs(0, 20_999, State::Live);
        let before = cost_of_head(0);
        set_jobs(0, 19_999, dead);
        assert!(cost_of_head(20_000) >= 20_000);
        assert!(cost_of_head(20_000) <= 2 * before);

        // A consumer goes on, and finished jobs are put back now and then.
        for n in 20_000..20_500 {
            if n % 10 == 0 {
                set_jobs(n % 777, n % 777, State::Live);
                assert!(cost_of_head(n % 777) <= 100);
                set_jobs(n % 777, n % 777, dead);
            }
            assert!(cost_of_head(n) <= 100, "{dead:?} {reverse} {n}");
            set_jobs(n, n, dead);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(16))]

    #[test]
    fn gaps_hide_no_live_key(
        steps in prop::collection::vec((
            (0..400_usize, prop_oneof![1..3_usize, 30..200_usize]),
            prop_oneof![Just(State::Live), Just(State::Deleted), (1..6_u64).prop_map(State::Expiring)],
            (0..300_usize, 200..700_usize, any::<[bool; 2]>(), 1..40_usize, 0..8_u64),
        ), 60),
    ) {
        let (_directory, store, mut writer) = open();
        let mut model = BTreeMap::new();
        for ((first, count), state, (start, end, [reverse, folders], limit, seconds)) in steps {
            let count = if state == State::Live { count % 5 } else { count };
            set(&mut writer, first..first + count, state);
            model.extend((first..first + count).map(|number| (name(number), state)));
            let range = KeyRange {
                start: name(start),
                end: name(end),
                delimiter: if folders { "/".into() } else { Bytes::new() },
                reverse,
                prefix: Bytes::new(),
            };
            let live = model.iter().filter(|(key, state)| {
                range.contains(key) && match state {
                    State::Expiring(at) => *at > seconds,
                    other => **other == State::Live,
                }
            });
            let mut expected: Vec<Bytes> = live.map(|(key, _)| key.clone()).collect();
            expected.sort_by(|a, b| range.order(a, b));
            expected.dedup_by_key(|key| range.folder(key).unwrap_or_else(|| key.clone()));
            expected.truncate(limit);
            prop_assert_eq!(first_keys(&store, range, limit, seconds), expected);
        }
    }
}

mod aside {
    #[test]
    fn scan_cost_is_independent_of_bucket_size() {
        let others = if crate::testing::is_long() {
            1_000_000
        } else {
            30_000
        };
        let (few, many) = (
            super::cost_of_ten_keys(1_000),
            super::cost_of_ten_keys(others),
        );
        assert!(
            (20..=40).contains(&few) && many == few,
            "{few} and {many} reads"
        );
    }
}
