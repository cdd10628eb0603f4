//! Estimates a partition's size and garbage without reading it, and decides whether a scan is worth its reads.
//!
//! Writes do not read the record that they replace, so an overwritten record is counted until the next scan.
//! Invariant: a known estimate counts every stored record that can die, unless it is marked as incomplete.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use torc_ring::Token;

use super::ages::{Ages, Size};
use crate::conflict::stubs::ExpiryTimes;
use crate::types::hlc::Hlc;

/// Any garbage is worth a scan once this many times the size that the last scan found has been written.
const REWRITES: u64 = 4;

/// The flags of an encoded [`Estimate`].
const KNOWN: u8 = 1;
const FINAL: u8 = 2;
const RECOUNT: u8 = 4;

/// The records that a scan has left, and those written since it began.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Counts {
    /// By the lowest floor at which they are dead.
    pub(crate) dead: Ages,
    /// The values that a stub would free, by the physical time of their expiry.
    pub(crate) expiring: Ages,
    pub(crate) times: ExpiryTimes,
    pub(crate) scanned: Size,
    values: Size,
    deletions: Size,
    /// The writes of the last seconds before a crash may be missing.
    pub(crate) is_incomplete: bool,
}

impl Counts {
    /// Counts a record's garbage.
    pub(crate) fn add_garbage(&mut self, size: Size, dead_at: Option<Hlc>, times: ExpiryTimes) {
        if let Some(at) = dead_at {
            self.dead.add(at, size);
        }
        if let Some(at) = times.first_value {
            self.expiring.add(Hlc::from_micros(at), size);
        }
    }

    pub(super) fn add_written(&mut self, size: Size, is_deletion: bool) {
        if is_deletion {
            self.deletions.add(size);
        } else {
            self.values.add(size);
        }
    }

    /// Returns whether a record is dead at `floor`.
    pub(crate) fn has_dead(&self, floor: Hlc) -> bool {
        self.dead.first().is_some_and(|at| at <= floor)
    }

    fn written_bytes(&self) -> u64 {
        self.values.bytes + self.deletions.bytes
    }

    /// Returns the scanned bytes that deletions have replaced. They are assumed to replace newer values first.
    fn deleted_bytes(&self) -> u64 {
        let Size { records, bytes } = self.scanned;
        let deleted = self.deletions.records.saturating_sub(self.values.records);
        bytes / records.max(1) * deleted.min(records)
    }

    /// Returns the bytes that a scan would read.
    pub(crate) fn bytes(&self) -> u64 {
        self.scanned.bytes - self.deleted_bytes() + self.written_bytes()
    }

    /// Returns whether a scan that frees `garbage` is worth its reads. It then reads at most twice the bytes that it
    /// frees, or that were written or deleted since the last scan.
    pub(crate) fn is_worth_scanning(&self, garbage: Size, small_bytes: u64) -> bool {
        let (bytes, written) = (self.bytes(), self.written_bytes());
        let records = self.scanned.records + self.values.records;
        let is_quarter = 4 * garbage.records >= records || 4 * garbage.bytes >= bytes;
        let is_paid = bytes <= 2 * (written + self.deleted_bytes());
        // Overwrites inflate the size, which hides the share of the garbage.
        let is_rewritten =
            self.scanned.bytes > small_bytes && written >= REWRITES * self.scanned.bytes;
        garbage.records > 0
            && (2 * garbage.bytes >= bytes || (is_quarter && is_paid) || is_rewritten)
    }

    fn encode(&self, first_kept: Option<u64>, out: &mut BytesMut) {
        let mut times = self.times;
        times.add(ExpiryTimes {
            first_kept,
            ..ExpiryTimes::default()
        });
        out.put_u8(self.is_incomplete.into());
        for size in [self.scanned, self.values, self.deletions] {
            size.encode(out);
        }
        for time in [times.first_value, times.last_stub, times.first_kept] {
            put_time(time, out);
        }
        self.dead.encode(out);
        self.expiring.encode(out);
    }

    fn decode(input: &mut &[u8], is_final: bool) -> Option<Self> {
        Some(Self {
            is_incomplete: input.try_get_u8().ok()? != 0 || !is_final,
            scanned: Size::decode(input)?,
            values: Size::decode(input)?,
            deletions: Size::decode(input)?,
            times: ExpiryTimes {
                first_value: time_of(input.try_get_u64().ok()?),
                last_stub: time_of(input.try_get_u64().ok()?),
                first_kept: time_of(input.try_get_u64().ok()?),
            },
            dead: Ages::decode(input)?,
            expiring: Ages::decode(input)?,
        })
    }
}

fn put_time(time: Option<u64>, out: &mut BytesMut) {
    out.put_u64(time.map_or(u64::MAX, |micros| micros.min(u64::MAX - 1)));
}

fn time_of(number: u64) -> Option<u64> {
    (number != u64::MAX).then_some(number)
}

/// A scan that has begun. It continues after an interruption or a restart.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Recount {
    /// All records before this token are handled. A key's name is not kept, because it may be erased.
    pub(crate) next: Token,
    pub(crate) counts: Counts,
}

/// What a short read has shown of a partition that was small at its last scan, but has had many writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Probed {
    Small,
    Large,
}

/// What is known about one partition's garbage.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Estimate {
    /// Whether the counts cover the records of earlier runs.
    pub(crate) is_known: bool,
    pub(crate) counts: Counts,
    pub(crate) recount: Option<Box<Recount>>,
    /// Since when a scan would have freed something, in microseconds of ordering time.
    pub(crate) waiting_since: Option<u64>,
    /// Replicas that have not scanned yet may count overwritten records that die up to this time.
    pub(crate) others_count_until: Hlc,
    pub(crate) probed: Option<Probed>,
}

impl Estimate {
    /// Returns the counts that a write changes.
    pub(super) fn all_counts(&mut self) -> impl Iterator<Item = &mut Counts> {
        let recount = self.recount.as_mut().map(|it| &mut it.counts);
        std::iter::once(&mut self.counts).chain(recount)
    }

    /// Begins a scan at `first`, or continues the last one. Returns the token at which to read.
    pub(crate) fn begin_scan(&mut self, first: Token) -> Token {
        let new = || {
            let (next, counts) = (first, Counts::default());
            Box::new(Recount { next, counts })
        };
        self.recount.get_or_insert_with(new).next
    }

    /// Replaces the counts by those of the completed scan.
    pub(crate) fn end_scan(&mut self, small_bytes: u64) {
        let Some(recount) = self.recount.take() else {
            return;
        };
        let before = std::mem::replace(&mut self.counts, recount.counts);
        // Every replica scans a small partition after every raise.
        if before.bytes() > small_bytes {
            let last = before.dead.last().unwrap_or_default();
            self.others_count_until = self.others_count_until.max(last);
        }
        (self.is_known, self.waiting_since, self.probed) = (true, None, None);
    }

    /// Encodes the estimate. `is_final` says that no write follows. `first_kept` stands for the partition's registers
    /// in the [`super::KeptQueue`], which a restart loses.
    pub(crate) fn encode(&self, is_final: bool, first_kept: Option<u64>) -> Bytes {
        let flag = |flag, is_set| flag * u8::from(is_set);
        let mut out = BytesMut::new();
        out.put_u8(
            flag(KNOWN, self.is_known)
                | flag(FINAL, is_final)
                | flag(RECOUNT, self.recount.is_some()),
        );
        put_time(self.waiting_since, &mut out);
        out.put_u64(self.others_count_until.0);
        self.counts.encode(first_kept, &mut out);
        if let Some(recount) = &self.recount {
            out.put_u64(recount.next.0);
            recount.counts.encode(first_kept, &mut out);
        }
        out.freeze()
    }

    /// Decodes the output of [`Self::encode`]. The counts are incomplete unless it was final.
    pub(crate) fn decode(mut input: &[u8]) -> Option<Self> {
        let flags = input.try_get_u8().ok()?;
        let is_final = flags & FINAL != 0;
        let mut estimate = Self {
            is_known: flags & KNOWN != 0,
            waiting_since: time_of(input.try_get_u64().ok()?),
            others_count_until: Hlc(input.try_get_u64().ok()?),
            counts: Counts::decode(&mut input, is_final)?,
            ..Self::default()
        };
        if flags & RECOUNT != 0 {
            estimate.recount = Some(Box::new(Recount {
                next: Token(input.try_get_u64().ok()?),
                counts: Counts::decode(&mut input, is_final)?,
            }));
        }
        input.is_empty().then_some(estimate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn size(records: u64, bytes_each: u64) -> Size {
        let bytes = records * bytes_each;
        Size { records, bytes }
    }

    #[test]
    fn scan_must_be_paid_by_its_garbage_or_by_writes() {
        let (none, all) = (Size::default(), size(1_000, 1_000));
        let tombstones = |count| size(count, 50);
        for (scanned, values, deletions, garbage, is_worth) in [
            (none, all, 50, tombstones(50), false),
            (none, all, 250, tombstones(250), true),
            (all, none, 250, tombstones(250), false),
            (all, none, 350, tombstones(350), true),
            // Small keys come and go beside large values.
            (all, size(2_000, 60), 2_000, tombstones(2_000), false),
            // Values expire.
            (none, all, 0, size(250, 1_000), true),
            (all, none, 0, size(499, 1_000), false),
            (all, none, 0, size(500, 1_000), true),
            // Values are overwritten.
            (all, size(3_000, 1_000), 1, tombstones(1), false),
            (all, size(4_000, 1_000), 1, tombstones(1), true),
            (all, size(4_000, 1_000), 0, none, false),
        ] {
            let counts = Counts {
                scanned,
                values,
                deletions: tombstones(deletions),
                ..Counts::default()
            };
            let found = counts.is_worth_scanning(garbage, 16 << 10);
            assert_eq!(found, is_worth, "{garbage:?} of {counts:?}");
        }
    }

    #[test]
    fn only_a_final_encoding_is_complete() {
        let mut estimate = Estimate {
            is_known: true,
            waiting_since: Some(3),
            others_count_until: Hlc(4),
            ..Estimate::default()
        };
        let times = ExpiryTimes {
            first_value: Some(5),
            last_stub: Some(6),
            first_kept: None,
        };
        estimate.counts.scanned = size(7, 8);
        estimate.begin_scan(Token(9));
        for counts in estimate.all_counts() {
            counts.add_written(size(1, 10), true);
            counts.add_garbage(size(1, 10), Some(Hlc(11)), times);
            counts.times = times;
        }
        let encoded = estimate.encode(true, None);
        assert_eq!(Estimate::decode(&encoded).as_ref(), Some(&estimate));
        assert!((0..encoded.len()).all(|len| Estimate::decode(&encoded[..len]).is_none()));

        let decoded = Estimate::decode(&estimate.encode(false, Some(12)));
        for counts in estimate.all_counts() {
            (counts.is_incomplete, counts.times.first_kept) = (true, Some(12));
        }
        assert_eq!(decoded, Some(estimate));
    }
}
