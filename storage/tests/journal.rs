//! Journals in RocksDB behave like the in-memory ones that the simulator uses, across restarts too.

// Test helpers may panic and print, as tests do.
#![allow(clippy::unwrap_used, clippy::print_stdout)]

mod common;

use torc_protocol::hlc::Hlc;
use torc_protocol::io::memory_store::{PageLimits, Tables};
use torc_protocol::message::Cursor;
use torc_protocol::rng::Rng;
use torc_protocol::store::{Query, Write};
use torc_protocol::version::{Digest, Version};
use torc_protocol::wire::Blob;
use torc_protocol::wire::journal::{Entry, Position};
use torc_ring::{BucketId, NodeId, PartitionId, Token};

use common::{Commits, OnDisk, Place};

fn some_place(rng: &mut Rng) -> (BucketId, PartitionId, u64) {
    let bucket = BucketId(rng.between(1, 3) as u32);
    let partition = PartitionId([0, u16::MAX][rng.between(0, 2) as usize]);
    (bucket, partition, rng.between(0, 2_000))
}

fn some_write(rng: &mut Rng) -> Write {
    let (bucket, partition, number) = some_place(rng);
    let trim = |numbers| Write::JournalTrim {
        bucket,
        partition,
        numbers,
    };
    let entry = match rng.between(0, 3_000) {
        0 => return trim(0..u64::MAX),
        1..30 => return trim(number..number + rng.between(0, 100)),
        30..60 => Entry::Marker,
        60..90 => Entry::Gap,
        _ => {
            let key = vec![b'k'; rng.between(1, 1_000) as usize];
            let (token, key) = (Token(rng.next_u64()), Blob(key.into()));
            let (hlc, node) = (Hlc(rng.next_u64()), NodeId(rng.next_u64()));
            let (version, hash) = (Version { hlc, node }, rng.next_u64());
            Entry::Record(Cursor { token, key }, Digest { version, hash })
        }
    };
    let epoch = rng.next_u64();
    Write::JournalPut {
        bucket,
        partition,
        position: Position { number, epoch },
        entry,
    }
}

#[test]
fn journals_match_the_model_across_trims_and_restarts() {
    let (place, mut model, mut rng) = (OnDisk::in_memory(|_| {}), Tables::default(), Rng::new(43));
    for _ in 0..4 {
        let (store, _) = place.open();
        let mut commits = Commits::of(&store);
        for _ in 0..20 {
            assert_eq!(store.journals().unwrap(), model.journal_extents());
            let (bucket, partition, first) = some_place(&mut rng);
            let query = Query::Journal {
                bucket,
                partition,
                first,
            };
            let expected = model.query(&query, PageLimits::default());
            assert_eq!(store.query(&query), expected, "{query:?}");
            let writes: Vec<Write> = (0..200).map(|_| some_write(&mut rng)).collect();
            commits.write(writes.clone()).unwrap();
            for write in writes {
                model.apply(write);
            }
        }
        drop(commits);
        place.close(store);
    }
}
