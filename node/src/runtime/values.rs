//! Counts large values against `limits.bodies` from the moment they are read until their last use.
//! Concurrent readers of one value share one buffer.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use torc_protocol::record::Record;
use torc_protocol::version::Digest;

use crate::memory_budget::{BATCH_BYTES_MAX, MemoryBudget, SMALL, Share};

#[derive(Debug)]
pub(crate) struct Values {
    budget: MemoryBudget,
    index: Arc<Mutex<Index>>,
}

#[derive(Debug, Default)]
struct Index {
    by_digest: BTreeMap<Digest, Weak<Buffer>>,
    /// The start and end address of each buffer.
    spans: BTreeMap<usize, usize>,
}

#[derive(Debug)]
struct Buffer {
    record: Record,
    index: Arc<Mutex<Index>>,
    _share: Share,
}

struct Reader(Arc<Buffer>);

impl AsRef<[u8]> for Reader {
    fn as_ref(&self) -> &[u8] {
        self.0.record.as_bytes()
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut index = self.index.lock();
        index.by_digest.remove(&self.record.digest());
        index.spans.remove(&self.record.as_bytes().as_ptr().addr());
    }
}

impl Values {
    pub(crate) fn new(budget: usize, value_bytes: usize) -> Self {
        // An idle node has room for any one request: a batch, or a value with its JSON, each byte escaped.
        let least = (2 * BATCH_BYTES_MAX).max(value_bytes.saturating_mul(8));
        Self {
            budget: MemoryBudget::new(budget.max(least)),
            index: Arc::default(),
        }
    }

    /// Returns the budget, which request and response bodies use too.
    pub(crate) fn budget(&self) -> &MemoryBudget {
        &self.budget
    }

    /// Moves a large record into a counted buffer. Returns false if the budget has no room for it.
    pub(crate) fn admit(&self, record: &mut Record) -> bool {
        if record.len() <= SMALL {
            return true;
        }
        let known = self
            .index
            .lock()
            .by_digest
            .get(&record.digest())
            .and_then(Weak::upgrade);
        if known.is_some_and(|buffer| record.share(Bytes::from_owner(Reader(buffer)))) {
            return true;
        }
        let Some(share) = self.budget.take(record.len()) else {
            return false;
        };
        let buffer = Arc::new(Buffer {
            record: record.clone(),
            index: Arc::clone(&self.index),
            _share: share,
        });
        let span = record.as_bytes().as_ptr_range();
        let mut index = self.index.lock();
        index
            .by_digest
            .insert(record.digest(), Arc::downgrade(&buffer));
        index.spans.insert(span.start.addr(), span.end.addr());
        drop(index);
        record.share(Bytes::from_owner(Reader(buffer)))
    }

    /// Returns whether `bytes` are part of a counted buffer.
    pub(crate) fn holds(&self, bytes: &[u8]) -> bool {
        let span = bytes.as_ptr_range();
        let index = self.index.lock();
        index
            .spans
            .range(..=span.start.addr())
            .next_back()
            .is_some_and(|(_, &end)| span.end.addr() <= end)
    }
}

#[cfg(test)]
mod tests {
    use torc_protocol::hlc::Hlc;
    use torc_protocol::record::Parts;
    use torc_protocol::version::Version;
    use torc_ring::NodeId;

    use super::*;

    #[test]
    fn equal_values_share_one_counted_buffer() {
        let record = |hlc| {
            let version = Version {
                hlc: Hlc(hlc),
                node: NodeId(1),
            };
            Record::value(Parts {
                version,
                expiry: None,
                content_type: b"",
                value: &vec![7; 60 << 10],
            })
        };
        let values = Values {
            budget: MemoryBudget::new(100 << 10),
            index: Arc::default(),
        };
        let (mut first, mut second, mut other) = (record(1), record(1), record(2));
        assert!(values.admit(&mut first) && values.admit(&mut second));
        assert_eq!(first.as_bytes().as_ptr(), second.as_bytes().as_ptr());

        let download = second.value_bytes();
        drop((first, second));
        assert!(values.holds(&download) && !values.holds(other.as_bytes()));
        assert!(!values.admit(&mut other));
        drop(download);
        assert!(values.admit(&mut other));
        assert_eq!(values.index.lock().by_digest.len(), 1);
    }
}
