//! Runs a [`Fetch`] on this node's store.

use bytes::Bytes;
use torc_protocol::record::Record;
use torc_protocol::scan::{FETCH_BYTES_MAX, Fetch};
use torc_protocol::version::Digest;

use super::{Access, KeyError, Keys, OpenBucket, Request};

impl Keys {
    /// Returns, for each key, its live value if this node stores that with the given digest. Only `lww` buckets have
    /// such values. Those beyond the size limit are left out, and so are all after a timeout.
    pub async fn fetch(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        versions: Vec<(Bytes, Option<Digest>)>,
    ) -> Result<Vec<Option<Record>>, KeyError> {
        for (key, _) in &versions {
            bucket.authorize_key(request.caller, Access::Read, key)?;
        }
        let runtime = self.runtime();
        let mut values = vec![None; versions.len()];
        let fetch = Fetch::new(&bucket.view, runtime.node(), bucket.id(), versions);
        let (Some(fetch), Some(parts)) = (fetch, runtime.parts()) else {
            return Ok(values);
        };
        // The size of a record is known only after its read. The share also bounds the number of blocked threads.
        let share = self.reserve(FETCH_BYTES_MAX + self.settings().limits.value_bytes)?;
        let (store, now_micros) = (parts.store.clone(), runtime.now().wall.0);
        let reading = tokio::task::spawn_blocking(move || {
            // The store logs its errors.
            (
                fetch.run(now_micros, |query| store.query(query).ok()),
                share,
            )
        });
        if let Ok(Ok((records, _share))) = tokio::time::timeout(request.timeout, reading).await {
            for (at, record) in records {
                values[at] = Some(record);
            }
        }
        Ok(values)
    }
}
