//! Reads known versions of keys from this node's own store, without a coordinator.
//!
//! Invariant: a value is returned only if it has the digest that the caller names. The caller got that digest from a
//! quorum, so nothing here decides which version is current, and leaving a value out is always correct.

use bytes::Bytes;
use torc_protocol::message::RecordKey;
use torc_protocol::record::{Kind, Record};
use torc_protocol::store::{Found, Query};
use torc_protocol::version::Digest;
use torc_storage::Store;

use super::{Access, KeyError, Keys, OpenBucket, Request};

/// The size of the records that one call returns at most, in bytes: 1 MiB of values and their metadata.
const RECORDS_BYTES_MAX: usize = 5 << 18;

/// A key of this node, its position in the request, and the digest that it must have.
type Wanted = (usize, RecordKey, Digest);

impl Keys {
    /// Returns, for each key, its live value if this node stores that with the given digest. Only `lww` buckets have
    /// such values. Those beyond the size limit are left out, and so are all after a timeout.
    pub(crate) async fn fetch(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        versions: Vec<(Bytes, Option<Digest>)>,
    ) -> Result<Vec<Option<Record>>, KeyError> {
        let (runtime, view, id) = (self.runtime(), &bucket.view, bucket.id());
        let mut values = vec![None; versions.len()];
        let mut wanted: Vec<Wanted> = Vec::with_capacity(versions.len());
        for (at, (key, digest)) in versions.into_iter().enumerate() {
            bucket.authorize_key(request.caller, Access::Read, &key)?;
            let token = bucket.token(&key);
            if let Some(digest) = digest
                && view.keeps(runtime.node(), id, view.ring.partition(token))
            {
                let key = RecordKey {
                    bucket: id,
                    token,
                    key,
                };
                wanted.push((at, key, digest));
            }
        }
        let Some(parts) = runtime.parts().filter(|_| !wanted.is_empty()) else {
            return Ok(values);
        };
        // The size of a record is known only after its read. The share also bounds the number of blocked threads.
        let share = self.reserve(RECORDS_BYTES_MAX + self.settings().limits.value_bytes)?;
        let (store, now_micros) = (parts.store.clone(), runtime.now().wall.0);
        let reading =
            tokio::task::spawn_blocking(move || (read(&store, wanted, now_micros), share));
        if let Ok(Ok((records, _share))) = tokio::time::timeout(request.timeout, reading).await {
            for (at, record) in records {
                values[at] = Some(record);
            }
        }
        Ok(values)
    }
}

/// Reads past the record cache, so that a backup does not displace what clients read. Blocks.
fn read(store: &Store, wanted: Vec<Wanted>, now_micros: u64) -> Vec<(usize, Record)> {
    let (mut records, mut bytes) = (Vec::with_capacity(wanted.len()), 0);
    for (at, key, digest) in wanted {
        let query = Query::Keys {
            keys: vec![key],
            bytes: RECORDS_BYTES_MAX,
        };
        // The store logs its errors, and the caller's ordinary read can use another replica.
        let Ok(Found::Records { mut entries, .. }) = store.query(&query) else {
            break;
        };
        let Some((_, record)) = entries.pop() else {
            continue;
        };
        bytes += record.len();
        if bytes > RECORDS_BYTES_MAX {
            break;
        }
        if record.kind() == Kind::Value
            && record.digest() == digest
            && record.is_visible(now_micros)
        {
            records.push((at, record));
        }
    }
    records
}
