//! Reads the rest of a collection whose first response lacks items.

use bytes::Bytes;
use torc_client::bulk::{Entry, Expiry};
use torc_client::{Client, Error, Value};

/// Returns the value with all its items, or `None` if the key has been deleted meanwhile.
pub(crate) async fn whole(
    client: &Client,
    (bucket, key): (&str, &[u8]),
    mut value: Value,
) -> Result<Option<Value>, Error> {
    let mut entry = Entry::new(Bytes::copy_from_slice(key), value.bytes.clone());
    entry.values[0].content_type = value.meta.content_type.clone().unwrap_or_default();
    if !entry.is_partial() {
        return Ok(Some(value));
    }
    client.complete_entry(bucket, &mut entry).await?;
    Ok(entry.values.pop().map(|read| {
        value.bytes = read.bytes;
        value.meta.content_type = Some(read.content_type).filter(|it| !it.is_empty());
        value.meta.expires_ms = match read.expiry {
            Expiry::At(at) => Some(at),
            _ => None,
        };
        value
    }))
}
