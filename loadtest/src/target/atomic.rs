//! Operations whose write depends on a read: read-modify-write, compare-and-set and increment.

use std::time::Instant;

use bytes::Bytes;

use super::{Connection, Failure, StoreRequest, StoreResponse, Wire};

impl Connection {
    /// Writes the key that this connection has just read; if `conditional`, only when it is unchanged.
    /// Returns whether it was written.
    pub(crate) async fn replace(
        &mut self,
        key: &str,
        value: &Bytes,
        conditional: bool,
    ) -> Result<bool, Failure> {
        match (&mut self.wire, conditional) {
            (Wire::Torc(wire), _) => wire.replace(key, value, conditional).await,
            (_, false) => self
                .perform(StoreRequest::Put { key, value })
                .await
                .map(|_| true),
            (Wire::Client(wire), true) => wire.swap(key, value).await,
            (Wire::Etcd(wire), true) => wire.swap(key, value).await,
            (Wire::EtcdGrpc(wire), true) => wire.swap(key, value).await,
            (Wire::Redis(_), true) => Err(Failure::Refused),
        }
    }

    /// Reads and conditionally writes until that succeeds. Returns whether the key was missing.
    pub(crate) async fn compare_and_set(
        &mut self,
        key: &str,
        change: impl Fn(Option<&[u8]>) -> Option<Bytes>,
    ) -> Result<bool, Failure> {
        let began = Instant::now();
        while began.elapsed() < self.deadline {
            let current = match self.perform(StoreRequest::Get { key }).await? {
                StoreResponse::Value(value) => Some(value),
                StoreResponse::Missing | StoreResponse::Written => None,
            };
            let (missing, next) = (
                current.is_none(),
                change(current).ok_or(Failure::Malformed)?,
            );
            if self.replace(key, &next, true).await? {
                return Ok(missing);
            }
        }
        Err(Failure::Timeout)
    }

    /// Adds 1 to a counter. etcd has no such operation, so its clients use compare-and-set.
    pub(crate) async fn increment(&mut self, key: &str) -> Result<(), Failure> {
        let add_one = |current: Option<&[u8]>| {
            let number: u64 = std::str::from_utf8(current.unwrap_or(b"0"))
                .ok()?
                .parse()
                .ok()?;
            Some((number + 1).to_string().into())
        };
        match &mut self.wire {
            Wire::Torc(wire) => wire.increment(key).await,
            Wire::Client(wire) => wire.increment(key).await,
            _ => self.compare_and_set(key, add_one).await.map(|_| ()),
        }
    }
}
