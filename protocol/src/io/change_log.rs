//! The rules by which every store numbers, trims and reads a bucket's change log.
//!
//! The store numbers entries as it commits them, so positions become readable in order. The high bits of a position
//! are a ring version. A node that has lost the end of its log serves only under a higher one, so it reuses no position.
//!
//! Invariant: the entries' weights add up to at most the log's size.

use std::collections::VecDeque;

use bytes::{Buf, BufMut, Bytes};
use torc_ring::{BucketId, RingVersion};

use crate::wire::Blob;
use crate::wire::change_log::{LogEntry, LogPage, LogRequest, PageEnd};

/// The bytes that an entry counts besides its key.
pub const ENTRY_OVERHEAD: u64 = 48;
/// A full log consists of about this many segments, and is trimmed by whole ones.
const SEGMENTS: u64 = 16;
/// The low bits of a position, which count the entries under one ring version.
const COUNTER_BITS: u32 = 40;
/// The maximum number of entries that one page examines.
const EXAMINED_MAX: usize = 20_000;
/// The weight of entries at which a page ends, in bytes.
const PAGE_BYTES_MAX: u64 = 512 << 10;

/// An entry for the store to append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogAppend {
    /// The bucket.
    pub bucket: BucketId,
    /// The key.
    pub key: Bytes,
    /// See [`LogEntry::version_micros`].
    pub version_micros: u64,
    /// See [`LogEntry::record_len`].
    pub record_len: u32,
    /// The physical time, in microseconds since 1970.
    pub now_micros: u64,
    /// The shard's ring version.
    pub ring: RingVersion,
    /// The log's size in bytes. The store trims it as needed.
    pub bytes_max: u64,
}

impl LogAppend {
    /// Returns the entry at this position.
    #[must_use]
    pub fn entry(&self, position: u64) -> LogEntry {
        LogEntry {
            position,
            version_micros: self.version_micros,
            record_len: self.record_len,
            key: Blob(self.key.clone()),
        }
    }
}

/// Returns the bytes that an entry of this key counts towards its log's size.
#[must_use]
pub fn entry_weight(key: &[u8]) -> u64 {
    ENTRY_OVERHEAD + key.len() as u64
}

/// Returns the position below all that are assigned under a ring version.
#[must_use]
pub fn base_position(ring: RingVersion) -> u64 {
    ring.0.min((u64::MAX >> COUNTER_BITS) - 1) << COUNTER_BITS
}

/// The state of one node's log of a bucket, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogSize {
    /// The bucket.
    pub bucket: BucketId,
    /// The weight of its entries, in bytes.
    pub bytes: u64,
    /// When the oldest entry was appended, in microseconds since 1970; `None` if the log is empty.
    pub oldest_micros: Option<u64>,
}

/// A run of entries that is trimmed as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Segment {
    /// The position of its last entry.
    last: u64,
    bytes: u64,
    first_micros: u64,
}

/// The extent of a log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogHead {
    /// The position of the last entry that was trimmed.
    trimmed: u64,
    segments: VecDeque<Segment>,
}

/// The result of [`LogHead::append`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Appended {
    /// The entry's position.
    pub position: u64,
    /// The weight of its segment, including it.
    pub segment_bytes: u64,
}

impl LogHead {
    /// Returns the position of the last entry, even if that was trimmed; 0 if there never was one.
    #[must_use]
    pub fn end(&self) -> u64 {
        self.segments.back().map_or(self.trimmed, |open| open.last)
    }

    /// Returns the position up to which the entries are deleted.
    #[must_use]
    pub fn trimmed(&self) -> u64 {
        self.trimmed
    }

    /// Returns the figures for metrics.
    #[must_use]
    pub fn size(&self, bucket: BucketId) -> LogSize {
        LogSize {
            bucket,
            bytes: self.bytes(),
            oldest_micros: self.segments.front().map(|oldest| oldest.first_micros),
        }
    }

    fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Numbers an entry, after trimming the log to make room for it.
    pub fn append(&mut self, append: &LogAppend) -> Appended {
        let weight = entry_weight(&append.key);
        self.trim(append.bytes_max.saturating_sub(weight));
        let position = self.end().max(base_position(append.ring)) + 1;
        let is_full = |open: &Segment| open.bytes >= append.bytes_max / SEGMENTS;
        if self.segments.back().is_none_or(is_full) {
            self.segments.push_back(Segment {
                last: position,
                bytes: 0,
                first_micros: append.now_micros,
            });
        }
        let open = self.segments.back_mut().expect("a segment is open");
        (open.last, open.bytes) = (position, open.bytes + weight);
        Appended {
            position,
            segment_bytes: open.bytes,
        }
    }

    /// Drops the oldest segments until the log has at most `bytes_max` bytes.
    pub fn trim(&mut self, bytes_max: u64) {
        while self.bytes() > bytes_max
            && let Some(oldest) = self.segments.pop_front()
        {
            self.trimmed = oldest.last;
        }
    }

    /// Whether [`Self::resume`] can turn `stored` into this head, so that it need not be stored again.
    #[must_use]
    pub fn resumes_from(&self, stored: &Self) -> bool {
        self.trimmed == stored.trimmed && self.segments.len() == stored.segments.len()
    }

    /// Updates a stored head from the log's last entry.
    pub fn resume(&mut self, last: Appended) {
        if let Some(open) = self.segments.back_mut() {
            (open.last, open.bytes) = (last.position, last.segment_bytes);
        }
    }

    /// Encodes the head for storage.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u64(self.trimmed);
        for segment in &self.segments {
            out.put_u64(segment.last);
            out.put_u64(segment.bytes);
            out.put_u64(segment.first_micros);
        }
        out
    }

    /// Decodes the output of [`Self::encode`]; `None` for any other length.
    #[must_use]
    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let (trimmed, rest) = bytes.split_first_chunk()?;
        let segments = rest.chunks_exact(24);
        segments.remainder().is_empty().then(|| Self {
            trimmed: u64::from_be_bytes(*trimmed),
            segments: segments
                .map(|mut segment| Segment {
                    last: segment.get_u64(),
                    bytes: segment.get_u64(),
                    first_micros: segment.get_u64(),
                })
                .collect(),
        })
    }
}

impl LogPage {
    /// Begins the response from a log that holds the entries after `trimmed` up to `end`. The store then calls
    /// [`PageBuilder::visit`] with the entries after `next`, for as long as [`PageBuilder::wants_more`].
    #[must_use]
    pub fn begin(request: &LogRequest, trimmed: u64, end: u64) -> PageBuilder<'_> {
        let (next, page_end) = match request.after {
            Some(after) if after < trimmed => (after, PageEnd::Gap),
            Some(after) if after < end => (after, PageEnd::Limit),
            _ => (end, PageEnd::LogEnd),
        };
        PageBuilder {
            page: Self {
                after: request.after,
                entries: Vec::new(),
                next,
                end: page_end,
            },
            request,
            log_end: end,
            examined: 0,
            bytes: 0,
        }
    }
}

/// A page that is being read.
#[derive(Debug)]
pub struct PageBuilder<'a> {
    /// The page so far.
    pub page: LogPage,
    request: &'a LogRequest,
    log_end: u64,
    examined: usize,
    bytes: u64,
}

impl PageBuilder<'_> {
    /// Whether the log has another entry, and the limits allow it.
    #[must_use]
    pub fn wants_more(&self) -> bool {
        self.page.end == PageEnd::Limit
            && self.page.entries.len() < self.request.limit.max(1) as usize
            && self.examined < EXAMINED_MAX
            && self.bytes < PAGE_BYTES_MAX
    }

    /// Examines the next entry. `entry` is called only if the key matches.
    pub fn visit(&mut self, position: u64, key: &[u8], entry: impl FnOnce() -> LogEntry) {
        self.examined += 1;
        self.page.next = position;
        if position >= self.log_end {
            self.page.end = PageEnd::LogEnd;
        }
        if key.starts_with(&self.request.prefix.0) {
            self.bytes += entry_weight(key);
            self.page.entries.push(entry());
        }
    }
}

/// A log in memory.
#[derive(Clone, Debug, Default)]
pub struct MemoryLog {
    /// Its extent.
    pub head: LogHead,
    /// Its entries, in order.
    pub entries: VecDeque<LogEntry>,
}

impl MemoryLog {
    pub(crate) fn append(&mut self, append: &LogAppend) {
        let appended = self.head.append(append);
        self.entries.push_back(append.entry(appended.position));
        self.trim(append.bytes_max);
    }

    pub(crate) fn trim(&mut self, bytes_max: u64) {
        self.head.trim(bytes_max);
        self.entries.drain(..self.first_after(self.head.trimmed));
    }

    fn first_after(&self, position: u64) -> usize {
        self.entries
            .partition_point(|entry| entry.position <= position)
    }

    pub(crate) fn page(&self, request: &LogRequest, examined_max: usize) -> LogPage {
        let mut builder = LogPage::begin(request, self.head.trimmed, self.head.end());
        let later = self.entries.range(self.first_after(builder.page.next)..);
        for entry in later.take(examined_max) {
            if !builder.wants_more() {
                break;
            }
            builder.visit(entry.position, &entry.key.0, || entry.clone());
        }
        builder.page
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn log_keeps_its_size_and_its_head_can_be_restored(
            steps in prop::collection::vec((1..300_usize, 1..4_u64, 1..3_u64), 1..300),
        ) {
            let (mut log, mut stored) = (MemoryLog::default(), LogHead::default());
            for (key_len, ring, pages) in steps {
                let append = LogAppend {
                    bucket: BucketId(1),
                    key: vec![7; key_len].into(),
                    version_micros: 1,
                    record_len: 1,
                    now_micros: 1,
                    ring: RingVersion(ring),
                    bytes_max: pages << 12,
                };
                let (end, appended) = (log.head.end(), log.head.clone().append(&append));
                log.append(&append);
                prop_assert!(appended.position > end.max(base_position(append.ring)));
                let bytes: u64 = log.entries.iter().map(|entry| entry_weight(&entry.key.0)).sum();
                prop_assert!(bytes <= append.bytes_max);
                prop_assert_eq!(log.head.size(append.bucket).bytes, bytes);
                if !log.head.resumes_from(&stored) {
                    stored = log.head.clone();
                }
                let mut restored = LogHead::decode(&stored.encode()).expect("decodes");
                restored.resume(appended);
                prop_assert_eq!(&restored, &log.head);
            }
        }
    }
}
