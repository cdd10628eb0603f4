//! Change logs in RocksDB behave like the in-memory ones that the simulator uses, across restarts too.

// Test helpers may panic and print, as tests do.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod common;

use bytes::Bytes;
use torc_protocol::io::change_log::LogAppend;
use torc_protocol::io::memory_store::{PageLimits, Tables};
use torc_protocol::rng::Rng;
use torc_protocol::store::{Found, Query, Write};
use torc_protocol::wire::Blob;
use torc_protocol::wire::change_log::{LogRequest, PageEnd};
use torc_ring::{BucketId, RingVersion};

use common::{Commits, OnDisk, Place};

fn some_write(rng: &mut Rng, ring: u64) -> Write {
    let bucket = BucketId(rng.between(1, 3) as u32);
    match rng.between(0, 300) {
        0 => Write::LogTrim {
            bucket,
            bytes_max: 0,
        },
        1 => Write::LogTrim {
            bucket,
            bytes_max: 4_096,
        },
        number => Write::LogAppend(LogAppend {
            bucket,
            key: format!("{}/{number}", number % 3).into(),
            version_micros: number,
            record_len: number as u32,
            now_micros: ring,
            ring: RingVersion(ring),
            bytes_max: 8_192,
        }),
    }
}

#[test]
fn logs_match_the_model_across_trims_removals_and_restarts() {
    let (place, mut model, mut rng) = (OnDisk::in_memory(|_| {}), Tables::default(), Rng::new(41));
    let (mut positions, mut ends) = (vec![None, Some(0)], Vec::new());
    for ring in 1..=5 {
        let (store, _) = place.open();
        let mut commits = Commits::of(&store);
        for _ in 0..60 {
            let sizes = model.logs.iter().map(|(id, log)| log.head.size(*id));
            assert_eq!(store.change_logs(), sizes.collect::<Vec<_>>());
            let recent = positions.iter().rev().take(40);
            for after in positions[..2].iter().chain(recent) {
                let query = Query::Log(Box::new(LogRequest {
                    bucket: BucketId(rng.between(1, 4) as u32),
                    after: *after,
                    prefix: Blob(Bytes::from_static(&b"1/"[..rng.between(0, 3) as usize])),
                    limit: rng.between(1, 100) as u32,
                }));
                let expected = model.query(&query, PageLimits::default());
                assert_eq!(store.query(&query), expected, "{query:?}");
                if let Ok(Found::Log(page)) = &expected {
                    assert!(store.query_cached(&query).is_none_or(|it| it == expected));
                    ends.push(page.end);
                }
            }
            let writes: Vec<Write> = (0..rng.between(1, 30))
                .map(|_| some_write(&mut rng, ring))
                .collect();
            commits.write(writes.clone()).unwrap();
            for write in writes {
                model.apply(write);
            }
            positions.extend(model.logs.values().map(|log| Some(log.head.end())));
        }
        drop(commits);
        place.close(store);
    }
    for end in [PageEnd::Limit, PageEnd::LogEnd, PageEnd::Gap] {
        assert!(ends.contains(&end), "no page ended with {end:?}");
    }
}
