//! Counts a bucket's size, or estimates it from a sample. Records are ordered by hash, so the first ones are a random sample.

use rocksdb::ReadOptions;
use torc_protocol::record;
use torc_protocol::types::hidden::is_hidden;
use torc_ring::{BucketId, Token};

use crate::blobs::BLOB_BYTES_MIN;
use crate::database::Database;
use crate::error::StorageError;
use crate::schema::{self, Arena, RECORDS};

/// The positions of the token and the key in a stored key, which begins with its bucket.
const TOKEN_START: usize = 4;
const KEY_START: usize = TOKEN_START + 8;
/// Minimum budget that each record costs, so that the budget bounds the number of records too.
const RECORD_COST_MIN: usize = 4 << 10;
/// Sizes of SST ranges are rounded to blocks, so smaller samples are too imprecise.
const SST_SAMPLE_MIN: u64 = 128 << 10;

/// One store's part of a bucket. Exact if it fits the sample.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Keys that are neither deleted, expired nor hidden.
    pub keys: u64,
    /// Uncompressed bytes of the live keys and their records, hidden ones included.
    pub bytes: u64,
    /// Approximate bytes in SST and blob files, including data that awaits compaction.
    pub disk_bytes: u64,
}

/// A count of a bucket's live records, made in steps.
#[derive(Debug, Default)]
pub struct Count {
    /// Keys so far.
    pub keys: u64,
    /// Uncompressed bytes of those keys and their records.
    pub bytes: u64,
    /// Like `keys`, with each key counted as many times as its partition's weight.
    pub weighted_keys: u64,
    /// Like `bytes`, with the same weights.
    pub weighted_bytes: u64,
    weights: Vec<u8>,
    large_bytes: u64,
    /// The stored key at which it goes on.
    next: Option<Vec<u8>>,
}

impl Count {
    /// Starts a count that also keeps a weighted sum. `weights` has an entry for every partition, or is empty if all are 0.
    #[must_use]
    pub fn with_weights(weights: Vec<u8>) -> Self {
        assert!(weights.is_empty() || weights.len().is_power_of_two());
        Self {
            weights,
            ..Self::default()
        }
    }

    fn weight(&self, stored_key: &[u8]) -> Option<u8> {
        let bits = self.weights.len().checked_ilog2()?;
        let token = stored_key.get(TOKEN_START..)?.first_chunk()?;
        let partition = Token(u64::from_be_bytes(*token)).partition(bits as u8);
        self.weights.get(usize::from(partition.0)).copied()
    }

    /// Returns the share of all tokens that the steps have passed, with each partition multiplied by its weight.
    #[must_use]
    pub fn weighted_share(&self) -> f64 {
        let token = |key: &Vec<u8>| key.get(TOKEN_START..)?.first_chunk().copied();
        let token = self.next.as_ref().and_then(token).map(u64::from_be_bytes);
        let partitions = self.weights.len().max(1) as f64;
        let passed = token.map_or(1.0, |it| it as f64 / u64::MAX as f64) * partitions;
        let weights = self.weights.iter().enumerate();
        let shares = weights.map(|(at, &it)| f64::from(it) * (passed - at as f64).clamp(0.0, 1.0));
        shares.sum::<f64>() / partitions
    }

    /// Returns whether the last step reached the end of the bucket.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.next.is_none()
    }
}

pub(crate) fn count(
    db: &Database,
    bucket: BucketId,
    now_micros: u64,
    mut budget: usize,
    mut count: Count,
) -> Result<Count, StorageError> {
    let [first, last] = schema::record_bounds(bucket, Token(0), Token(u64::MAX));
    let mut options = ReadOptions::default();
    options.fill_cache(false);
    options.set_iterate_upper_bound(last);
    let mut records = db.raw_iterator_cf_opt(db.family(RECORDS), options);
    records.seek(count.next.as_deref().unwrap_or(&first));
    while budget > 0
        && let Some((key, value)) = records.item()
    {
        budget = budget.saturating_sub(value.len().max(RECORD_COST_MIN));
        if value.len() >= BLOB_BYTES_MIN {
            count.large_bytes += value.len() as u64;
        }
        let outline = record::check_outline(value);
        if outline.is_ok_and(|it| {
            record::holds_value(value) && it.last_expiry.is_none_or(|at| at > now_micros)
        }) {
            let keys = u64::from(!key.get(KEY_START..).is_some_and(is_hidden));
            let bytes = (key.len() + value.len()) as u64;
            let weight = u64::from(count.weight(key).unwrap_or(0));
            count.keys += keys;
            count.bytes += bytes;
            count.weighted_keys += weight * keys;
            count.weighted_bytes += weight * bytes;
        }
        records.next();
    }
    records
        .status()
        .map_err(StorageError::rocks("sample a bucket", &db.path))?;
    count.next = records.key().map(<[u8]>::to_vec);
    Ok(count)
}

pub(crate) fn usage(
    db: &Database,
    bucket: BucketId,
    now_micros: u64,
    budget: usize,
    share_up_to: impl Fn(Token) -> f64,
) -> Result<Usage, StorageError> {
    let [first, last] = schema::record_bounds(bucket, Token(0), Token(u64::MAX));
    let count = count(db, bucket, now_micros, budget, Count::default())?;
    let mut usage = Usage {
        keys: count.keys,
        bytes: count.bytes,
        disk_bytes: db.sst_bytes(RECORDS, &first, &last),
    };
    let mut large_bytes = count.large_bytes;
    if let Some(next) = &count.next {
        // File sizes stay accurate for unevenly filled partitions; tokens also work for data in memtables.
        let share = match db.sst_bytes(RECORDS, &first, next) {
            sampled @ SST_SAMPLE_MIN.. => sampled as f64 / usage.disk_bytes as f64,
            _ => schema::parse_record_key(next, &mut Arena::with_chunk_size(0))
                .map_or(1.0, |key| share_up_to(key.token)),
        };
        if share > 0.0 && share < 1.0 {
            usage.keys = (usage.keys as f64 / share) as u64;
            usage.bytes = (usage.bytes as f64 / share) as u64;
            large_bytes = (large_bytes as f64 / share) as u64;
        }
    }
    // Blob files mix all buckets, so a bucket's part is estimated from its large records.
    usage.disk_bytes += large_bytes.min(db.blob_bytes().total);
    Ok(usage)
}

#[cfg(test)]
mod tests {
    use torc_protocol::message::RecordKey;
    use torc_protocol::record::{Parts, Record};
    use torc_protocol::siblings::{Causal, Content, Dot, Sibling, Siblings};
    use torc_protocol::store::Write;
    use xxhash_rust::xxh3::xxh3_64;

    use super::*;
    use crate::testing::{Writer, key, record};
    use crate::{Options, Store};

    #[test]
    fn expired_and_deleted_keys_are_not_counted_in_any_mode() {
        let value = Record::value(Parts {
            version: record(1).version(),
            expiry: Some(5),
            content_type: b"",
            value: &[7; 100],
        });
        let set = |expiry, content: Option<&'static [u8]>| {
            let (node, hlc) = (value.version().node, value.version().hlc);
            let content = content.map(|value| Content {
                content_type: "".into(),
                value: value.into(),
            });
            let (mut set, write) = (Siblings::default(), 1);
            let dot = Dot {
                node,
                epoch: 1,
                hlc,
            };
            set.write(
                &Causal::new(),
                dot,
                Sibling {
                    write,
                    expiry,
                    content,
                },
            );
            set.to_record().unwrap()
        };
        let expiring = [value.clone(), set(Some(5), Some(&[7; 100]))];
        let stubs = expiring.iter().filter_map(|it| it.with_stubs(5));
        let records = stubs.chain(expiring.clone()).chain([set(None, None)]);
        let writes = (0..).zip(records).map(|(n, record)| {
            let token = Token(n);
            Write::merge(RecordKey { token, ..key() }, record)
        });
        let directory = tempfile::tempdir().unwrap();
        let mut options = Options::new(directory.path());
        options.reserve = 0;
        let (store, _) = Store::open(options).unwrap();
        Writer::new(&store).commit(writes.collect()).unwrap();
        let keys = |now| {
            store
                .usage(key().bucket, now, usize::MAX, |_| 1.0)
                .unwrap()
                .keys
        };
        assert_eq!([keys(4), keys(5)], [2, 0]);
    }

    #[test]
    fn weighted_sum_counts_each_key_by_its_partition() {
        let writes = [0, 1, 1 << 62, 2 << 62, u64::MAX].map(|token| {
            let token = Token(token);
            Write::merge(RecordKey { token, ..key() }, record(1))
        });
        let directory = tempfile::tempdir().unwrap();
        let mut options = Options::new(directory.path());
        options.reserve = 0;
        let (store, _) = Store::open(options).unwrap();
        Writer::new(&store).commit(writes.into()).unwrap();
        for (weights, expected) in [(vec![], 0), (vec![3], 15), (vec![1, 0, 0, 4], 6)] {
            let count = Count::with_weights(weights);
            let count = store.count(key().bucket, 0, 1 << 20, count).unwrap();
            assert_eq!((count.keys, count.weighted_keys), (5, expected));
            assert_eq!(count.weighted_bytes, count.bytes / 5 * expected);
        }
        let mut count = Count::with_weights(vec![1, 2, 0, 4]);
        for quarters in [0.0, 1.0, 3.0, 7.0, 7.0] {
            count = store.count(key().bucket, 0, 1, count).unwrap();
            assert!((count.weighted_share() * 4.0 - quarters).abs() < 1e-9);
        }
    }

    #[test]
    fn live_keys_are_counted_or_estimated_within_a_tenth() {
        let directory = tempfile::tempdir().unwrap();
        let mut options = Options::new(directory.path());
        options.reserve = 0;
        let (store, _) = Store::open(options).unwrap();
        let writes = (0..30_000_u64).map(|n| {
            let token = Token(xxh3_64(&n.to_le_bytes()));
            let state = match n % 3 {
                0 => Record::tombstone(record(n).version()),
                _ => record(n),
            };
            Write::merge(RecordKey { token, ..key() }, state)
        });
        Writer::new(&store).commit(writes.collect()).unwrap();
        let share = |token: Token| token.0 as f64 / u64::MAX as f64;
        let usage = |bucket, budget| store.usage(bucket, 0, budget, share).unwrap();
        for place in ["memtable", "SST file"] {
            assert_eq!(usage(key().bucket, usize::MAX).keys, 20_000, "{place}");
            let estimate = usage(key().bucket, 32 << 20).keys;
            assert!(estimate.abs_diff(20_000) < 2_000, "{place}: {estimate}");
            let step = |count| store.count(key().bucket, 0, 1 << 20, count).unwrap();
            let mut count = step(Count::default());
            while !count.is_complete() {
                count = step(count);
            }
            assert_eq!(count.keys, 20_000, "{place}");
            assert_eq!(usage(BucketId(0), 1 << 20), Usage::default());
            store.inner().db.flush_all().unwrap();
        }
    }
}
