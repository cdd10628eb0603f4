//! Large collections, which are stored as chunks in segments of their own, and one *head* among the bucket's keys.
//!
//! Invariant: the index entry of a head covers those of its chunks. So a head is reused only together with exactly its
//! chunks, and the loss of a segment makes the next backup store what it held.

mod read;
mod store;

use serde::{Deserialize, Serialize};
use torc_client::bulk::Entry;
use torc_client::collection::{Header, Item};

pub(crate) use self::read::{Catalog, ChunkReader};
pub(crate) use self::store::{ChunkStore, Stored};

/// The content type of a head. It is not a valid header value, so no client's value has it.
const HEAD_TYPE: &str = "\x01chunks";

/// The value of a head.
#[derive(Serialize, Deserialize)]
pub(crate) struct Head {
    #[serde(flatten)]
    pub(crate) header: Header,
    /// The upper half of the key's token, which orders the chunks of different keys.
    pub(crate) slot: u32,
}

impl Head {
    pub(crate) fn of(entry: &Entry) -> Option<Self> {
        let value = entry
            .values
            .first()
            .filter(|it| it.content_type == HEAD_TYPE)?;
        serde_json::from_slice(&value.bytes).ok()
    }
}

/// Returns the bytes that order a chunk's record among those of its key.
fn position(record: &Entry) -> Option<&[u8]> {
    Some(&record.values.first()?.bytes)
}

/// Returns the items in a chunk's record. A malformed one has none, so its collection is incomplete.
fn items(record: &Entry) -> Vec<Item> {
    let value = record.values.get(1);
    value
        .and_then(|it| serde_json::from_slice(&it.bytes).ok())
        .unwrap_or_default()
}
