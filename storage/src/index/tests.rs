use rocksdb::statistics::Ticker;
use torc_protocol::store::{Query, Write};
use torc_ring::Token;

use super::*;
use crate::testing::{Writer, record};
use crate::{Options, Store};

/// Returns the index entries and records that RocksDB reads for ten keys among `others`.
fn cost_of_ten_keys(others: u64) -> u64 {
    let directory = tempfile::tempdir().unwrap();
    let mut options = Options::new(directory.path());
    options.reserve = 0;
    let (store, _) = Store::open(options).unwrap();
    let mut writer = Writer::new(&store);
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
    let reads = || {
        let tickers = [
            Ticker::NumberDbSeek,
            Ticker::NumberDbNext,
            Ticker::NumberIterSkip,
            Ticker::NumberKeysRead,
        ];
        tickers
            .map(|ticker| store.inner().rocks.get_ticker_count(ticker))
            .iter()
            .sum::<u64>()
    };
    let start = reads();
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
    reads() - start
}

mod aside {
    #[test]
    fn ten_keys_cost_the_same_among_a_million_as_among_a_thousand() {
        let (few, many) = (
            super::cost_of_ten_keys(1_000),
            super::cost_of_ten_keys(1_000_000),
        );
        assert!(
            (20..=40).contains(&few) && many == few,
            "{few} and {many} reads"
        );
    }
}
