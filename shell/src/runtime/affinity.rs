//! Sends the transactions that write the same key to the same shard, where they share commits instead of competing.
//!
//! A transaction follows the running ones on its busiest key, and later ones on any of its keys follow it. A key is
//! forgotten with its last transaction, so keys that are rarely used at the same time stay spread over all shards.
//!
//! Invariant: this affects only speed. Any shard may run any transaction.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use parking_lot::Mutex;
use torc_protocol::transaction::{NARROW_KEYS_MAX, Transaction};
use torc_ring::BucketId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The written keys of the running transactions, by their hashes.
#[derive(Debug, Default)]
pub(super) struct Affinity(Mutex<HashMap<u64, Writers>>);

#[derive(Clone, Copy, Debug)]
struct Writers {
    count: usize,
    /// The shard of the latest one.
    shard: usize,
}

/// A transaction that counts as running until this is dropped.
#[derive(Debug)]
pub(super) struct Route<'a> {
    pub(super) shard: usize,
    affinity: &'a Affinity,
    keys: Vec<u64>,
}

impl Affinity {
    /// Chooses the shard of a transaction; `default` if no running one writes any of its keys.
    pub(super) fn route(
        &self,
        bucket: BucketId,
        transaction: &Transaction,
        default: usize,
    ) -> Route<'_> {
        let writes = transaction.ops.iter();
        let writes = writes.filter(|op| op.action.update().is_some());
        let hashes = writes.map(|op| xxh3_64_with_seed(&op.key, bucket.0.into()));
        let keys: Vec<u64> = hashes.take(NARROW_KEYS_MAX).collect();
        let mut running = self.0.lock();
        let known = keys.iter().filter_map(|key| running.get(key));
        let shard = known.max_by_key(|it| it.count);
        let shard = shard.map_or(default, |it| it.shard);
        for &key in &keys {
            let writers = running.entry(key).or_insert(Writers { count: 0, shard });
            (writers.count, writers.shard) = (writers.count + 1, shard);
        }
        Route {
            shard,
            affinity: self,
            keys,
        }
    }
}

impl Drop for Route<'_> {
    fn drop(&mut self) {
        let mut running = self.affinity.0.lock();
        for &key in &self.keys {
            let Entry::Occupied(mut writers) = running.entry(key) else {
                unreachable!("a running transaction's keys are counted");
            };
            writers.get_mut().count -= 1;
            if writers.get().count == 0 {
                writers.remove();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use torc_protocol::client::update_of;
    use torc_protocol::register::Condition;
    use torc_protocol::transaction::{TxnAction, TxnOp};

    use super::*;

    /// Each character is a key, which is written unless it is a digit.
    fn route<'a>(affinity: &'a Affinity, keys: &str, default: usize) -> Route<'a> {
        let op = |key: u8| TxnOp {
            key: Bytes::from(vec![key]),
            action: if key.is_ascii_digit() {
                TxnAction::Get(Condition::default())
            } else {
                TxnAction::Write(update_of(None))
            },
        };
        let transaction = Transaction {
            ops: keys.bytes().map(op).collect(),
            idempotency_key: None,
        };
        affinity.route(BucketId(1), &transaction, default)
    }

    #[test]
    fn writers_of_a_key_meet_while_they_run() {
        let affinity = Affinity::default();
        let routes = [("abz0", 1), ("cdzz", 2), ("ef0", 3), ("ez", 4), ("e", 5)];
        let routes = routes.map(|(keys, default)| route(&affinity, keys, default));
        assert_eq!(routes.each_ref().map(|it| it.shard), [1, 1, 3, 1, 1]);
        drop(routes);
        assert!(affinity.0.lock().is_empty());
        assert_eq!(route(&affinity, "z", 6).shard, 6);
    }
}
