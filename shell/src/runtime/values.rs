//! Counts large values against `limits.bodies` from the moment they are read until their last use.
//! Concurrent readers of one value share one buffer.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use parking_lot::Mutex;
use torc_protocol::message::PeerBody;
use torc_protocol::record::Record;
use torc_protocol::shard::Shard;
use torc_protocol::shard_io::Input;
use torc_protocol::version::Digest;

use super::RuntimeHandle;
use crate::memory_budget::{MemoryBudget, SMALL, Share};

#[derive(Debug, Default)]
pub(crate) struct Values {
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

impl RuntimeHandle {
    /// Charges a large value that an input brings to its bucket. Returns false if it does not fit.
    pub(super) fn admit_value(&self, shard: &Shard, input: &mut Input) -> bool {
        if value_of(input).is_none_or(|record| record.len() <= SMALL) {
            return true;
        }
        let tenant = self.tenant_of(shard.bucket_of(input));
        value_of(input).is_none_or(|record| self.values().admit(record, &tenant.memory))
    }
}

fn value_of(input: &mut Input) -> Option<&mut Record> {
    match input {
        Input::Read(_, Ok(found)) => found.record_mut(),
        Input::Peer(_, message) => match &mut message.body {
            PeerBody::Reply(reply) => reply.kind.value_mut(),
            _ => None,
        },
        _ => None,
    }
}

impl Values {
    /// Moves a large record into a counted buffer. Returns false if the budget has no room for it.
    fn admit(&self, record: &mut Record, budget: &MemoryBudget) -> bool {
        let known = self
            .index
            .lock()
            .by_digest
            .get(&record.digest())
            .and_then(Weak::upgrade);
        if known.is_some_and(|buffer| record.share(Bytes::from_owner(Reader(buffer)))) {
            return true;
        }
        let Some(share) = budget.take(record.len()) else {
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
        let (values, budget) = (Values::default(), MemoryBudget::new(100 << 10));
        let (mut first, mut second, mut other) = (record(1), record(1), record(2));
        assert!(values.admit(&mut first, &budget) && values.admit(&mut second, &budget));
        assert_eq!(first.as_bytes().as_ptr(), second.as_bytes().as_ptr());

        let download = second.value_bytes();
        drop((first, second));
        assert!(values.holds(&download) && !values.holds(other.as_bytes()));
        assert!(!values.admit(&mut other, &budget));
        drop(download);
        assert!(values.admit(&mut other, &budget));
        assert_eq!(values.index.lock().by_digest.len(), 1);
    }
}
