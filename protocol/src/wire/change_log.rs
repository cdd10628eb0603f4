//! Messages that read a node's change log.

use torc_ring::BucketId;

use crate::codec::{BorrowDecode, Decode, Encode};
use crate::wire::Blob;

/// Asks a node for entries of its log.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct LogRequest {
    /// The bucket.
    #[bincode(with_serde)]
    pub bucket: BucketId,
    /// Only entries after this position; `None` asks only for the position of the log's end.
    pub after: Option<u64>,
    /// Only keys with this prefix.
    pub prefix: Blob,
    /// The maximum number of entries.
    pub limit: u32,
}

/// One node's response to a [`LogRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct LogPage {
    /// The request's position.
    pub after: Option<u64>,
    /// The matching entries, in order.
    pub entries: Vec<LogEntry>,
    /// The position up to which the log was examined.
    pub next: u64,
    /// Why the page ends there.
    pub end: PageEnd,
}

/// The reason why a [`LogPage`] ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum PageEnd {
    /// It reached a limit.
    Limit,
    /// It reached the end of the log.
    LogEnd,
    /// Entries after the request's position are gone. The page is empty.
    Gap,
}

/// A key that a node has stored.
#[derive(Clone, Debug, PartialEq, Eq, Encode, BorrowDecode)]
#[bincode(decode_context = "crate::wire::Frame")]
pub struct LogEntry {
    /// The entry's position in its log.
    pub position: u64,
    /// The record's timestamp in microseconds. It is the same on every replica, which aligns their logs.
    pub version_micros: u64,
    /// The record's length in bytes, which estimates the cost of reading the key.
    pub record_len: u32,
    /// The key.
    pub key: Blob,
}
