//! Walks the ordered index for one scan: jumps over known gaps, and reports the ones that it finds.

use std::cell::Cell;
use std::time::Instant;

use bytes::Bytes;
use rocksdb::perf::{PerfContext, PerfMetric};
use rocksdb::{DBRawIterator, ReadOptions};
use torc_protocol::io::index::{self, IndexReader};
use torc_protocol::io::memory_store::QUERY_KEYS_MAX;
use torc_protocol::key_range::KeyRange;
use torc_protocol::message::RecordKey;
use torc_protocol::record::Record;
use torc_protocol::store::{Found, StoreError};
use torc_protocol::time::MS;
use torc_protocol::wire::scan::ScanRequest;
use torc_ring::BucketId;

use super::gaps::{Contents, Ticket};
use super::read_ahead::ReadAhead;
use super::{PageTimer, current_entry};
use crate::read::KEYS_CHUNK;
use crate::rocks::Inner;
use crate::schema::{self, Arena, INDEX};

/// A run becomes a gap once it has cost this many steps.
const STEPS_MIN: u64 = 32;
/// A key that expired less than this many microseconds ago joins no gap: a coordinator with a slightly
/// slower clock could not use any part of that gap.
const EXPIRY_MARGIN: u64 = 250 * MS;
/// A short scan fails once it has read this many bytes. Each record counts as at least [`READ_BYTES_MIN`].
const SHORT_BYTES_MAX: usize = 256 << 10;
const READ_BYTES_MIN: usize = 1 << 10;
/// It also fails at this many deletion markers and overwritten entries in a row.
const SHORT_SKIPS_MAX: u64 = 64;

pub(super) struct Reader<'a> {
    inner: &'a Inner,
    bucket: BucketId,
    now_micros: u64,
    ticket: Ticket,
    /// The range of the last seek.
    range: KeyRange,
    /// The part of the range up to the next gap, and an iterator that is bounded by it.
    segment: Option<(KeyRange, DBRawIterator<'a>)>,
    /// The entry that was returned last, and whether it is dead.
    current: Option<(Bytes, bool)>,
    run: Run,
    /// RocksDB's counters of this thread.
    counters: PerfContext,
    arena: Arena,
    /// The bytes that a short scan may still read.
    budget: Option<Cell<usize>>,
    timer: PageTimer,
    /// `None` if the scan must not block, or jumps over folders.
    ahead: Option<ReadAhead>,
}

/// The keys since the last seek or live entry.
#[derive(Default)]
struct Run {
    /// The live entry before them.
    after: Option<Bytes>,
    /// The gaps that were jumped over.
    passed: Contents,
    dead_entries: u64,
    /// RocksDB's count of deleted entries that it has stepped over, when the run began.
    deletions_before: u64,
}

impl<'a> Reader<'a> {
    pub(super) fn new(inner: &'a Inner, request: &ScanRequest) -> Self {
        Self {
            inner,
            bucket: request.bucket,
            now_micros: request.now_micros,
            ticket: inner.gaps.ticket(),
            range: request.range.clone(),
            segment: None,
            current: None,
            run: Run::default(),
            counters: PerfContext::default(),
            arena: Arena::with_chunk_size(KEYS_CHUNK),
            budget: None,
            timer: PageTimer::start(),
            ahead: (request.range.delimiter.is_empty())
                .then(|| ReadAhead::new(request.limit as usize)),
        }
    }

    /// Returns a reader that fails instead of doing much work.
    pub(super) fn short(inner: &'a Inner, request: &ScanRequest) -> Self {
        Self {
            budget: Some(Cell::new(SHORT_BYTES_MAX)),
            ahead: None,
            ..Self::new(inner, request)
        }
    }

    pub(super) fn scan(mut self, request: &ScanRequest) -> Result<Found, StoreError> {
        let found = index::scan(&mut self, request, QUERY_KEYS_MAX)?;
        self.finish();
        Ok(found)
    }

    /// Ends the run at the current entry, if the scan has not reached the end of its range.
    fn finish(&mut self) {
        if self.current.is_some() {
            self.end_run();
        }
    }

    /// Reports the run if that saves later scans enough, and begins the next one after the current entry.
    fn end_run(&mut self) {
        let (current, deletions_before) = (self.current.take(), self.deletions());
        let next = Run {
            after: current.as_ref().map(|(key, _)| key.clone()),
            deletions_before,
            ..Run::default()
        };
        let mut run = std::mem::replace(&mut self.run, next);
        let steps = run.dead_entries + deletions_before.saturating_sub(run.deletions_before);
        if steps < STEPS_MIN && run.passed.gaps < 2 {
            return;
        }
        let mut gap = self.range.clone();
        if let Some(key) = &run.after {
            gap.pass_key(key);
        }
        if let Some((key, is_dead)) = current {
            let is_above = is_dead != gap.reverse;
            gap.truncate(&[&key[..], &[0][..usize::from(is_above)]].concat().into());
        }
        run.passed.weight += steps;
        let gaps = &self.inner.gaps;
        gaps.insert(self.bucket, &gap, run.passed, self.now_micros, self.ticket);
    }

    fn deletions(&self) -> u64 {
        self.counters.metric(PerfMetric::InternalDeleteSkippedCount)
    }

    /// Opens the first segment of `rest`, or none if only gaps remain.
    fn open(&mut self, mut rest: KeyRange) {
        let (gaps, passed) = (&self.inner.gaps, &mut self.run.passed);
        if let Some(next_gap) = gaps.skip(self.bucket, &mut rest, self.now_micros, passed) {
            rest.truncate(&next_gap);
        }
        self.segment = rest.position().map(|_| {
            let entries = self.entries(&rest, self.budget.is_some());
            (rest, entries)
        });
    }

    /// Returns an iterator at the first entry of the range.
    fn entries(&self, range: &KeyRange, limits_skips: bool) -> DBRawIterator<'a> {
        let mut options = ReadOptions::default();
        options.set_iterate_lower_bound(schema::index_key(self.bucket, &range.start));
        options.set_iterate_upper_bound(schema::index_key(self.bucket, &range.end));
        if limits_skips {
            options.set_max_skippable_internal_keys(SHORT_SKIPS_MAX);
        }
        let family = self.inner.db.family(INDEX);
        let mut entries = self.inner.db.raw_iterator_cf_opt(family, options);
        seek(&mut entries, self.bucket, range);
        entries
    }

    /// Returns up to `count` keys of the segment after the current one.
    pub(super) fn keys_ahead(&mut self, count: usize) -> Vec<RecordKey> {
        let mut keys = Vec::new();
        let (Some((segment, _)), Some((current, _))) = (&self.segment, &self.current) else {
            return keys;
        };
        let mut rest = segment.clone();
        rest.pass_key(current);
        if rest.position().is_none() {
            return keys;
        }
        let deletions = self.deletions();
        let mut entries = self.entries(&rest, true);
        while keys.len() < count
            && let Some((key, value)) = entries.item()
            && let Some(entry) = schema::parse_index_entry(key, value, &mut self.arena)
        {
            keys.push(entry);
            if rest.reverse {
                entries.prev();
            } else {
                entries.next();
            }
        }
        // These steps do not belong to the run.
        self.run.deletions_before += self.deletions().saturating_sub(deletions);
        keys
    }

    fn read_ahead(&mut self) {
        let Some(count) = self.ahead.as_ref().and_then(ReadAhead::next_round) else {
            return;
        };
        let (keys, inner) = (self.keys_ahead(count), self.inner);
        inner.read_ahead.read_all(&keys, self.timer.due(), |key| {
            let record = inner.lookups.cached_record(&inner.db, key);
            record.ok().flatten().map_or(0, |it| it.len())
        });
    }

    /// Returns the iterator's entry, or the first one of a later segment.
    fn entry(&mut self) -> Result<Option<RecordKey>, StoreError> {
        self.current = None;
        while let Some((segment, entries)) = &self.segment {
            if let Some(entry) = current_entry(self.inner, entries, &mut self.arena)? {
                self.current = Some((entry.key.clone(), false));
                return Ok(Some(entry));
            }
            let mut rest = self.range.clone();
            rest.advance(if rest.reverse {
                &segment.start
            } else {
                &segment.end
            });
            self.open(rest);
        }
        self.end_run();
        Ok(None)
    }
}

pub(crate) fn seek(entries: &mut DBRawIterator<'_>, bucket: BucketId, range: &KeyRange) {
    if range.reverse {
        let end = schema::index_key(bucket, &range.end);
        entries.seek_for_prev(&end);
        if entries.key() == Some(&end) {
            entries.prev();
        }
    } else {
        entries.seek(schema::index_key(bucket, &range.start));
    }
}

impl IndexReader for Reader<'_> {
    fn seek(&mut self, range: &KeyRange) -> Result<Option<RecordKey>, StoreError> {
        self.finish();
        self.range = range.clone();
        self.run = Run {
            deletions_before: self.deletions(),
            ..Run::default()
        };
        match &mut self.segment {
            Some((segment, entries))
                if (&segment.start).max(&range.start) < (&segment.end).min(&range.end) =>
            {
                segment.start_at(&range.start);
                segment.end_at(&range.end);
                seek(entries, self.bucket, segment);
            }
            _ => self.open(range.clone()),
        }
        self.entry()
    }

    fn next(&mut self, reverse: bool) -> Result<Option<RecordKey>, StoreError> {
        self.read_ahead();
        if matches!(self.current, Some((_, false))) {
            self.end_run();
        }
        match &mut self.segment {
            Some((_, entries)) if reverse => entries.prev(),
            Some((_, entries)) => entries.next(),
            None => return Ok(None),
        }
        self.entry()
    }

    fn record(&self, key: &RecordKey) -> Result<Option<Record>, StoreError> {
        let ahead = self.ahead.as_ref().map(|it| (it, Instant::now()));
        let record = self.inner.lookups.cached_record(&self.inner.db, key)?;
        let len = record.as_ref().map_or(0, Record::len);
        if let Some((ahead, began)) = ahead {
            ahead.on_read(began.elapsed(), len, crate::pace::waits);
        }
        if let Some(budget) = &self.budget {
            let cost = len.max(READ_BYTES_MIN);
            budget.set(budget.get().checked_sub(cost).ok_or(StoreError::Failed)?);
        }
        Ok(record)
    }

    fn is_overdue(&mut self) -> bool {
        self.timer.check()
    }

    fn mark_dead(&mut self, since_micros: u64) {
        if let Some((_, is_dead)) = &mut self.current
            && since_micros <= self.now_micros.saturating_sub(EXPIRY_MARGIN)
        {
            *is_dead = true;
            self.run.dead_entries += 1;
            self.run.passed.dead_since = self.run.passed.dead_since.max(since_micros);
        }
    }
}
