//! Chooses the compression of the last level of records, which holds most of the data and is rewritten least often.
//!
//! zstd nearly halves what LZ4 leaves of a document, but takes several times the CPU even if it gains nothing. So it is
//! used only while the stored records are known to shrink. Releases up to 0.5.0 cannot read it.

use parking_lot::Mutex;
use torc_ring::Feature;

use crate::rocks::Inner;
use crate::schema::RECORDS;

/// RocksDB's default.
const LEVELS: u8 = 7;
/// The least ratio of raw to stored bytes that is worth zstd. The headers of random values shrink by less.
const RATIO_MIN: f64 = 1.3;

#[derive(Default)]
pub(crate) struct LastLevel {
    uses_zstd: Mutex<bool>,
}

impl LastLevel {
    /// Sets the compression of later compactions.
    pub(crate) fn update(&self, inner: &Inner) {
        if inner.place.format() < Feature::Compression.version() {
            return;
        }
        let mut uses_zstd = self.uses_zstd.lock();
        let ratio = (0..LEVELS).rev().find_map(|it| ratio_at(inner, it));
        let wants_zstd = ratio.map_or(*uses_zstd, |it| it >= RATIO_MIN);
        if std::mem::replace(&mut *uses_zstd, wants_zstd) != wants_zstd {
            let kind = if wants_zstd {
                "kZSTD"
            } else {
                "kDisableCompressionOption"
            };
            let options = [("bottommost_compression", kind)];
            inner.db.set_record_options(&options);
        }
    }
}

/// Returns the ratio of raw to stored bytes in a level of records; `None` if it has no files with statistics.
fn ratio_at(inner: &Inner, level: u8) -> Option<f64> {
    let name = format!("rocksdb.compression-ratio-at-level{level}");
    let text = inner.db.property_value_cf(inner.db.family(RECORDS), &name);
    text.ok()??.parse().ok().filter(|&ratio| ratio > 0.0)
}

#[cfg(test)]
mod tests;
