//! Copies what can be read of a damaged database into a new one, and lists the rest as holes.
//!
//! Invariants:
//! - The damaged database is only read.
//! - The new one has no WAL, and flushes all families together. The progress is stored in it with each batch, so after a crash
//!   it holds exactly what the progress says.
//! - It gets no record that the damaged one would not have returned: no older version, and no removed key.
//! - To save space, it leaves out only records that every peer has had, in partitions with at least three replicas.
//! - A gap in the node's state or in its votes fails the copy.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use bytes::{Buf as _, BufMut as _};
use rocksdb::{Options, WriteBatch, WriteOptions};
use torc_protocol::message::RecordKey;
use torc_protocol::store::StateKey;
use torc_protocol::wire::journal::Entry;
use torc_protocol::{fitness, record};
use torc_ring::BucketId;
use torc_ring::spans::{Span, Spans};

use super::walk::{Gap, Item, Prefix, first_key, prefix, span_of, walk};
use super::{Method, Placement, Unreadable, expected, names};
use crate::database::Database;
use crate::error::StorageError;
use crate::read::KEYS_CHUNK;
use crate::schema::{self, AGREEMENT, Arena, CHANGES, HINTS, INDEX, RECORDS, STATE, journal, log};
use crate::stall;

/// The key of the progress, in the new database's state. No state has it.
const PROGRESS_KEY: [u8; 1] = [u8::MAX];
const BATCH_BYTES: usize = 1 << 20;
/// Beyond this many, the last gap grows instead. A blob file that cannot be opened leaves one for each of its values.
const GAPS_MAX: usize = 1_000;
/// The bits of a prefix after a journal's tag, bucket and partition.
const IN_JOURNAL: Prefix = Prefix::MAX >> 56;

/// The passes of a copy, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pass {
    Agreement,
    State,
    Records,
    /// Finds the records in holes that can be read one by one.
    Holes,
    /// It names more of those.
    Index,
    /// Reads the new records, to fill the gaps of the index.
    Reindex,
    Hints,
    /// So do the journals.
    Changes,
}

const PASSES: [(Pass, &str); 8] = [
    (Pass::Agreement, AGREEMENT),
    (Pass::State, STATE),
    (Pass::Records, RECORDS),
    (Pass::Holes, RECORDS),
    (Pass::Index, INDEX),
    (Pass::Reindex, RECORDS),
    (Pass::Hints, HINTS),
    (Pass::Changes, CHANGES),
];

#[derive(Debug, Default, PartialEq, Eq)]
struct Progress {
    /// An index into [`PASSES`].
    pass: u8,
    /// Each with its pass.
    gaps: Vec<(u8, Gap)>,
    /// The pass continues at this key.
    key: Vec<u8>,
}

impl Progress {
    fn encode(&self) -> Vec<u8> {
        let mut out = vec![self.pass];
        out.put_u16(self.gaps.len() as u16);
        for (pass, gap) in &self.gaps {
            out.put_u8(*pass);
            out.put_u128(*gap.start());
            out.put_u128(*gap.end());
        }
        out.put_slice(&self.key);
        out
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let (pass, count) = (bytes.try_get_u8().ok()?, bytes.try_get_u16().ok()?);
        let gap = |_| {
            Some((
                bytes.try_get_u8().ok()?,
                bytes.try_get_u128().ok()?..=bytes.try_get_u128().ok()?,
            ))
        };
        let gaps = (0..count).map(gap).collect::<Option<_>>()?;
        let key = bytes.to_vec();
        Some(Self { pass, gaps, key })
    }

    fn gaps(&self, pass: Pass) -> impl Iterator<Item = Gap> {
        let gaps = self.gaps.iter().filter(move |it| it.0 == pass as u8);
        gaps.map(|it| it.1.clone())
    }
}

/// One run of a copy.
pub(super) struct Copier<'a> {
    old: &'a Database,
    new: &'a Database,
    /// The options of the family of records.
    options: &'a Options,
    placement: &'a Placement,
    cancel: &'a AtomicBool,
    progress: Progress,
    batch: WriteBatch,
    method: Method,
    /// The records that cannot be read in order, once all others are copied.
    holes: Spans,
    journals: expected::Journals,
    arena: Arena,
}

impl<'a> Copier<'a> {
    /// Continues the copy that `new` holds, or begins one.
    pub(super) fn new(
        (old, new): (&'a Database, &'a Database),
        options: &'a Options,
        placement: &'a Placement,
        method: Method,
        cancel: &'a AtomicBool,
    ) -> Result<Self, StorageError> {
        let stored = new.get_cf(new.family(STATE), PROGRESS_KEY);
        let stored = stored.map_err(StorageError::rocks("read the copy's progress", &new.path))?;
        Ok(Self {
            old,
            new,
            options,
            placement,
            cancel,
            progress: stored
                .and_then(|it| Progress::decode(&it))
                .unwrap_or_default(),
            batch: WriteBatch::default(),
            method,
            holes: Spans::default(),
            journals: expected::check_journals(old, placement.view.config.partition_bits)?,
            arena: Arena::with_chunk_size(KEYS_CHUNK),
        })
    }

    /// Completes and flushes the new database. Returns the number of gaps.
    pub(super) fn run(mut self) -> Result<usize, StorageError> {
        while let Some(&(pass, family)) = PASSES.get(usize::from(self.progress.pass)) {
            self.holes = self.placement.holes(self.progress.gaps(Pass::Records));
            let lost = self.placement.unreplicated(&self.holes);
            if self.method != Method::AcceptLoss && !lost.is_empty() {
                let buckets = self.placement.view.config.buckets.iter();
                let buckets = buckets.filter(|it| lost.touches(Span::of_bucket(it.id)));
                let names = buckets.map(|it| it.name.clone()).collect();
                return Err(StorageError::OnlyCopyDamaged(names));
            }
            match pass {
                Pass::Holes => self.search_holes()?,
                Pass::Reindex => self.reindex()?,
                _ => {
                    let start = self.progress.key.clone();
                    walk(self.old, family, (&start, None), |item| {
                        self.copy(pass, family, item)
                    })?;
                }
            }
            self.progress.pass += 1;
            self.save(&[])?;
        }
        self.finish()?;
        Ok(self.progress.gaps.len())
    }

    fn copy(&mut self, pass: Pass, family: &str, item: Item<'_>) -> Result<(), StorageError> {
        let (key, value) = match item {
            Item::Gap(gap) => return self.on_gap(pass, gap),
            Item::Entry { key, value } => (key, value),
        };
        if !self.is_intact(pass, key, value) {
            return self.on_gap(pass, prefix(key)..=prefix(key));
        }
        let named = match pass {
            Pass::Records if self.method == Method::Refill => {
                schema::parse_record_key(key, &mut self.arena)
            }
            Pass::Index => schema::parse_index_entry(key, value, &mut self.arena),
            _ => None,
        };
        if !named.as_ref().is_some_and(|it| self.leaves_out(it)) {
            self.batch.put_cf(self.new.family(family), key, value);
        }
        match (pass, named) {
            (Pass::Index, Some(key)) => _ = self.rescue(&key)?,
            (Pass::Changes, _) => self.on_journal_entry(key, value)?,
            _ => {}
        }
        self.save_if_full(key)
    }

    /// Returns whether a record is left to the refill, unless a journal lists it.
    fn leaves_out(&self, key: &RecordKey) -> bool {
        let (view, bits) = (
            &self.placement.view,
            self.placement.view.config.partition_bits,
        );
        let partition = Span::of_partition(key.bucket, key.token.partition(bits), bits);
        self.method == Method::Refill
            && fitness::has_spare_replica(view, key.bucket)
            && self.journals.complete.contains(&partition)
    }

    fn is_in_hole(&self, key: &RecordKey) -> bool {
        self.holes.contains((key.bucket, key.token))
    }

    /// Copies a key's record if it lies in a hole, and can be read. Returns whether it is unreadable.
    fn rescue(&mut self, key: &RecordKey) -> Result<bool, StorageError> {
        if !self.is_in_hole(key) || self.leaves_out(key) {
            return Ok(false);
        }
        self.copy_singly(key)
    }

    /// Returns whether the key is unreadable.
    fn copy_singly(&mut self, key: &RecordKey) -> Result<bool, StorageError> {
        let found = super::read_singly(self.old, key)?;
        if let Ok(Some(record)) = &found {
            let at = schema::record_key(key.bucket, key.token, &key.key);
            self.batch
                .put_cf(self.new.family(RECORDS), at, record.as_bytes());
            if self.placement.view.is_indexed(key) {
                self.put_in_index(key);
            }
        }
        Ok(matches!(found, Err(Unreadable)))
    }

    fn put_in_index(&mut self, key: &RecordKey) {
        let entry = schema::index_key(key.bucket, &key.key);
        self.batch
            .put_cf(self.new.family(INDEX), entry, key.token.0.to_be_bytes());
    }

    fn search_holes(&mut self) -> Result<(), StorageError> {
        let (old, options, holes) = (self.old, self.options, self.holes.clone());
        for source in names::sources(old, &holes)? {
            if holes.is_empty() || source.as_bytes() < self.progress.key.as_slice() {
                continue;
            }
            names::visit(old, options, &source, &holes, |at: &[u8], version| {
                if let Some(key) = schema::parse_record_key(at, &mut self.arena)
                    && self.rescue(&key)?
                    && let Some(version) = version
                {
                    expected::put(self.new, &mut self.batch, &key, version);
                }
                self.save_if_full(source.as_bytes())
            })?;
        }
        Ok(())
    }

    /// Keeps a write that some peer may lack, or else notes that the refill must bring it.
    fn on_journal_entry(&mut self, at: &[u8], value: &[u8]) -> Result<(), StorageError> {
        let (Some((bucket, ..)), Some((_, Entry::Record(cursor, digest)))) = (
            journal::parse_key(at),
            journal::parse(at, value, &mut self.arena),
        ) else {
            return Ok(());
        };
        let (token, key) = (cursor.token, cursor.key.0);
        let key = RecordKey { bucket, token, key };
        if (self.is_in_hole(&key) || self.leaves_out(&key)) && self.copy_singly(&key)? {
            expected::put(self.new, &mut self.batch, &key, digest.version);
        }
        Ok(())
    }

    /// Checks torc's own checksums. Readers of the other families tolerate a corrupt entry, or stop the node.
    fn is_intact(&mut self, pass: Pass, key: &[u8], value: &[u8]) -> bool {
        match pass {
            Pass::Records => record::check_digest(value).is_ok(),
            Pass::Index => schema::parse_index_entry(key, value, &mut self.arena).is_some(),
            Pass::Changes => match key.first() {
                Some(&journal::TAG) => journal::parse(key, value, &mut self.arena).is_some(),
                Some(&log::ENTRY) => {
                    let bucket = BucketId((prefix(key) >> 88) as u32);
                    log::parse_entry(bucket, key, value).is_some()
                }
                _ => schema::parse_state_value(key, value).is_some(),
            },
            Pass::Agreement | Pass::State | Pass::Holes | Pass::Reindex | Pass::Hints => true,
        }
    }

    fn on_gap(&mut self, pass: Pass, gap: Gap) -> Result<(), StorageError> {
        if matches!(pass, Pass::Agreement | Pass::State) {
            return Err(StorageError::NotHealed(
                "the node's own state is damaged, which no other node has",
            ));
        }
        if self.progress.gaps.len() >= GAPS_MAX
            && let Some((_, last)) = self
                .progress
                .gaps
                .last_mut()
                .filter(|it| it.0 == pass as u8)
        {
            *last = *last.start()..=*gap.end();
            return Ok(());
        }
        tracing::warn!(
            family = PASSES[pass as usize].1,
            range = format!("{gap:032x?}"),
            "cannot read a range of keys"
        );
        self.progress.gaps.push((pass as u8, gap));
        Ok(())
    }

    /// Adds the entries that the index has lost.
    fn reindex(&mut self) -> Result<(), StorageError> {
        let gaps: Vec<Gap> = self.progress.gaps(Pass::Index).collect();
        let (Some(first), Some(last)) = (gaps.first(), gaps.last()) else {
            return Ok(());
        };
        // Both families begin their keys with the bucket.
        let start = first_key(first.start() >> 96 << 96).max(self.progress.key.clone());
        let end = (last.end() | Prefix::MAX >> 32)
            .checked_add(1)
            .map(first_key);
        walk(self.new, RECORDS, (&start, end.as_deref()), |item| {
            let Item::Entry { key: at, .. } = item else {
                return Err(StorageError::NotHealed("the copy is damaged too"));
            };
            let is_indexed = |key: &RecordKey| self.placement.view.is_indexed(key);
            if let Some(key) = schema::parse_record_key(at, &mut self.arena).filter(is_indexed) {
                let entry = schema::index_key(key.bucket, &key.key);
                if gaps.iter().any(|gap| gap.contains(&prefix(&entry))) {
                    self.put_in_index(&key);
                }
            }
            self.save_if_full(at)
        })
    }

    /// Deletes the journals and logs that have gaps, and stores the holes.
    fn finish(&mut self) -> Result<(), StorageError> {
        let (changes, tag) = (self.new.family(CHANGES), |tag: u8| prefix(&[tag]));
        let (journals_end, logs) = (tag(journal::TAG + 1), tag(log::ENTRY)..tag(log::HEAD + 1));
        let mut has_lost_changes = false;
        for gap in self.progress.gaps(Pass::Changes) {
            if *gap.start() < journals_end {
                let end = ((*gap.end()).min(journals_end - 1) | IN_JOURNAL) + 1;
                self.batch.delete_range_cf(
                    changes,
                    first_key(gap.start() & !IN_JOURNAL),
                    first_key(end),
                );
            }
            if *gap.start() < logs.end && *gap.end() >= logs.start {
                self.batch
                    .delete_range_cf(changes, first_key(logs.start), first_key(logs.end));
            }
            has_lost_changes |= *gap.end() >= journals_end;
        }
        let unreadable = self.placement.holes(self.progress.gaps(Pass::Records));
        let (view, mut holes) = (&self.placement.view, unreadable.clone());
        if self.method == Method::Refill {
            let buckets = view.config.buckets.iter().map(|it| it.id);
            holes.extend(
                buckets
                    .filter(|&it| fitness::has_spare_replica(view, it))
                    .map(Span::of_bucket),
            );
        }
        if has_lost_changes || !holes.is_empty() {
            let unlisted = self
                .journals
                .incomplete
                .iter()
                .flat_map(|&it| unreadable.within(it));
            expected::put_unlisted((self.old, self.new), &mut self.batch, unlisted)?;
            // An earlier healing may not have ended.
            let earlier = self
                .old
                .state(StateKey::Holes)?
                .and_then(|it| Spans::decode(&it));
            holes.extend(earlier.iter().flat_map(Spans::iter));
            let (family, key) = schema::state_key(StateKey::Holes);
            let value = schema::state_value(&key, &holes.encode());
            self.batch.put_cf(self.new.family(family), key, value);
        }
        self.batch.delete_cf(self.new.family(STATE), PROGRESS_KEY);
        self.write()?;
        self.flush()
    }

    fn save_if_full(&mut self, key: &[u8]) -> Result<(), StorageError> {
        if self.batch.size_in_bytes() < BATCH_BYTES && !self.cancel.load(Relaxed) {
            return Ok(());
        }
        self.save(key)
    }

    fn save(&mut self, key: &[u8]) -> Result<(), StorageError> {
        key.clone_into(&mut self.progress.key);
        self.batch
            .put_cf(self.new.family(STATE), PROGRESS_KEY, self.progress.encode());
        self.write()?;
        if self.cancel.load(Relaxed) {
            self.flush()?;
            return Err(StorageError::Cancelled);
        }
        Ok(())
    }

    fn write(&mut self) -> Result<(), StorageError> {
        // Unlike a write that RocksDB stops, a flush fails when the disk is full.
        if stall::has_full_memtables(self.new) {
            self.flush()?;
        }
        let mut options = WriteOptions::default();
        options.disable_wal(true);
        let written = self
            .new
            .write_opt(std::mem::take(&mut self.batch), &options);
        written.map_err(StorageError::rocks("write the copy", &self.new.path))
    }

    fn flush(&self) -> Result<(), StorageError> {
        self.new
            .flush_all()
            .map_err(StorageError::rocks("flush the copy", &self.new.path))
    }
}

impl Placement {
    /// Returns the records of these gaps that lie in the buckets created so far.
    pub(super) fn holes(&self, gaps: impl Iterator<Item = Gap>) -> Spans {
        let newest = BucketId(self.view.config.next_bucket.0 - 1);
        let created = Span {
            first: Span::of_bucket(BucketId(0)).first,
            last: Span::of_bucket(newest).last,
        };
        gaps.map(|gap| span_of(&gap))
            .collect::<Spans>()
            .within(created)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_bytes_decode_to_nothing_or_to_themselves(bytes in prop::collection::vec(0..2_u8, 0..80)) {
            prop_assert!(Progress::decode(&bytes).is_none_or(|it| it.encode() == bytes));
        }
    }

    #[test]
    fn passes_are_listed_in_their_order() {
        assert!(
            PASSES
                .iter()
                .enumerate()
                .all(|(at, it)| it.0 as usize == at)
        );
    }
}
