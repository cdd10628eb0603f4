//! The results that a transaction's receipt keeps for replays.
//!
//! Invariant: each of the first [`KEPT_RESULTS_MAX`] results is kept, in at most 64 bytes. Only the values of gets can be
//! left out.

use super::TxnResult;
use super::state::{encode, format};
use crate::codec::{self, BorrowDecode, Decode, Encode};
use crate::types::record::Record;
use crate::types::version::Digest;

/// Maximum total size of the records that a receipt keeps for a transaction's gets, in bytes.
pub const KEPT_VALUE_BYTES_MAX: usize = 16 << 10;

/// Maximum number of results that a receipt or a commit record keeps.
pub const KEPT_RESULTS_MAX: usize = 1_024;

/// Encoded results, one after the other and in any order.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct KeptResults(Vec<u8>);

#[derive(Encode, BorrowDecode)]
struct Entry<'a> {
    index: u16,
    existed: bool,
    digest: Option<Digest>,
    expiry: Option<u64>,
    number: Option<i64>,
    record: Option<&'a [u8]>,
}

impl KeptResults {
    /// Adds the results of the operations with these indexes, and the values that fit [`KEPT_VALUE_BYTES_MAX`].
    pub fn add<'a>(&mut self, results: impl IntoIterator<Item = (u16, &'a TxnResult)>) {
        let mut bytes_left = KEPT_VALUE_BYTES_MAX;
        let is_kept = |(index, _): &(u16, _)| usize::from(*index) < KEPT_RESULTS_MAX;
        for (index, result) in results.into_iter().filter(is_kept) {
            let record = result.value.as_ref().filter(|it| it.len() <= bytes_left);
            bytes_left -= record.map_or(0, Record::len);
            self.0.extend(encode(&Entry {
                index,
                existed: result.existed,
                digest: result.digest,
                expiry: result.expiry,
                number: result.number,
                record: record.map(|record| &record.as_bytes()[..]),
            }));
        }
    }

    /// Returns the results in order; `None` unless they are valid, and there is one for each of `count` operations.
    #[must_use]
    pub fn unpack(&self, count: usize) -> Option<Vec<TxnResult>> {
        let (mut results, mut rest) = (vec![None; count], &self.0[..]);
        while !rest.is_empty() {
            let (entry, used): (Entry<'_>, _) =
                codec::borrow_decode_from_slice(rest, format()).ok()?;
            rest = &rest[used..];
            let value = entry.record.map(|it| Record::parse(it.to_vec().into()));
            *results.get_mut(usize::from(entry.index))? = Some(TxnResult {
                existed: entry.existed,
                digest: entry.digest,
                expiry: entry.expiry,
                number: entry.number,
                value: value.transpose().ok()?,
            });
        }
        results.into_iter().collect()
    }

    pub(super) fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns whether encoded results contain a key's value: one that was read, or a counter's.
    pub(super) fn have_value(mut bytes: &[u8]) -> bool {
        while let Ok((entry, used)) =
            codec::borrow_decode_from_slice::<Entry<'_>, _>(bytes, format())
        {
            if entry.record.is_some() || entry.number.is_some() {
                return true;
            }
            bytes = &bytes[used..];
        }
        false
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use torc_ring::NodeId;

    use super::*;
    use crate::types::hlc::Hlc;
    use crate::types::record::Parts;
    use crate::types::version::Version;

    fn largest_result(value_len: Option<usize>) -> TxnResult {
        let record = Record::value(Parts {
            version: Version {
                hlc: Hlc(u64::MAX),
                node: NodeId(u64::MAX),
            },
            expiry: Some(u64::MAX),
            content_type: &[],
            value: &vec![0; value_len.unwrap_or(0)],
        });
        TxnResult {
            existed: true,
            digest: Some(record.digest()),
            expiry: record.expiry(),
            number: Some(i64::MIN),
            value: value_len.map(|_| record),
        }
    }

    proptest! {
        #[test]
        fn only_values_beyond_the_limit_are_lost(
            lengths in prop::collection::vec(prop::option::of(0..20_000_usize), 1..8),
        ) {
            let results: Vec<_> = lengths.into_iter().map(largest_result).collect();
            let mut kept = KeptResults::default();
            kept.add((0..).zip(&results));
            prop_assert!(kept.len() <= KEPT_VALUE_BYTES_MAX + 64 * results.len());
            prop_assert_eq!(kept.unpack(results.len() + 1), None);
            let total: usize = results.iter().flat_map(|it| &it.value).map(Record::len).sum();
            for (mut first, replayed) in results.iter().cloned().zip(kept.unpack(results.len()).unwrap()) {
                first.value.take_if(|_| replayed.value.is_none() && total > KEPT_VALUE_BYTES_MAX);
                prop_assert_eq!(first, replayed);
            }
        }

        #[test]
        fn damaged_results_cause_no_panic(at in 0..200_usize, bytes in prop::collection::vec(any::<u8>(), 0..12)) {
            let mut kept = KeptResults::default();
            kept.add([(0, &largest_result(Some(150)))]);
            kept.0.splice(at..=at, bytes);
            prop_assert!(kept.unpack(1).is_none_or(|results| results.len() == 1));
        }
    }
}
