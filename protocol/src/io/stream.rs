//! The request and response of the change stream.

use bytes::Bytes;

use crate::conflict::Summary;
pub use crate::types::change_cursor::{CURSOR_TEXT_MAX, ChangeCursor, CursorError};
use crate::types::record::Record;

/// The maximum of [`ChangesOp::limit`].
pub const CHANGES_LIMIT_MAX: usize = 10_000;

/// The parameters of [`crate::io::client::ClientOp::Changes`].
///
/// It fails with `NoChangeLog`, `ForeignCursor` or `CursorGap`, or like a read. After a failure like a read's, the
/// same cursor can be sent again, to any node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangesOp {
    /// The cursor of the previous page. Without one, the response is an empty page with a cursor for the present,
    /// and comes at once. The consumer then reads the bucket with a majority quorum, and follows that cursor.
    pub cursor: Option<ChangeCursor>,
    /// Only keys with this prefix. A cursor is not bound to it.
    pub prefix: Bytes,
    /// The maximum number of items, 1..=[`CHANGES_LIMIT_MAX`].
    pub limit: usize,
    /// The page ends with the item at which its keys and included records reach this many bytes. The caller
    /// reserves that memory. Reads in flight are bounded by about as much again.
    pub bytes: usize,
    /// Whether to return values.
    pub values: bool,
    /// How long to wait for a change if there is none, in microseconds. The request's deadline should exceed it by
    /// the time that reads may take. A waiting request ends with an empty page when the node shuts down, and
    /// without a reply on [`crate::io::shard::Input::Cancel`].
    pub wait_us: u64,
}

/// A page of the change stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangePage {
    /// Distinct keys that may have changed, each with its current state. A later page may repeat them.
    pub items: Vec<ChangeItem>,
    /// The cursor for the next request. It may have advanced even if there are no items.
    pub cursor: ChangeCursor,
    /// Whether further changes may be waiting. Such a page can be empty.
    pub more: bool,
    /// Microseconds since 1970, by which to judge the expiry of the values in a sibling set.
    pub now_micros: u64,
}

/// The current state of a key, as a majority of its replicas holds it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangeItem {
    /// The key.
    pub key: Bytes,
    /// The metadata of a `put`; `None` for a `delete`, which also stands for an expired value.
    pub live: Option<Summary>,
    /// What a `Get` would return, if values were requested: a value, a sibling set or a tombstone.
    pub record: Option<Record>,
}

impl ChangeItem {
    /// Returns its size for [`ChangesOp::bytes`].
    #[must_use]
    pub fn weight(&self) -> usize {
        self.key.len() + self.record.as_ref().map_or(0, Record::len)
    }
}
