//! A sparse bitmap of partitions, ordered by stripe.
//!
//! A stripe is the set of partitions with the same remainder modulo [`STRIPES`]. Every possible number of shards
//! divides that, so a stripe belongs to one shard on every node, and one message can concern all of it.

use torc_ring::PartitionId;

use crate::codec::{self, Decode, DecodeError, Decoder, Encode};

/// The number of stripes.
pub const STRIPES: u16 = 32;
/// The number of 64-bit words that cover a stripe of the largest ring.
const STRIPE_WORDS: u16 = u16::MAX / STRIPES / 64 + 1;

const _: () = assert!(STRIPES as usize == crate::types::hlc::SHARDS_MAX / 2);

/// The partitions with the same remainder modulo [`STRIPES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stripe(u16);

impl Stripe {
    /// Returns the stripe that contains the partition.
    #[must_use]
    pub fn of(partition: PartitionId) -> Self {
        Self(partition.0 % STRIPES)
    }

    /// Returns the lowest partition, which stands for the stripe in messages.
    #[must_use]
    pub fn first(self) -> PartitionId {
        PartitionId(self.0)
    }

    /// Returns the stripe's partitions in a ring with 2^`bits` of them.
    pub fn partitions(self, bits: u8) -> impl Iterator<Item = PartitionId> + Clone {
        (u32::from(self.0)..1 << bits)
            .step_by(STRIPES.into())
            .map(|index| PartitionId(index as u16))
    }
}

/// A set of partitions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Encode)]
pub struct PartitionSet {
    /// The words that are not zero, sorted by their index.
    words: Vec<(u16, u64)>,
}

/// Returns the index of a partition's word, and its bit there.
fn locate(partition: PartitionId) -> (u16, u64) {
    let (stripe, rank) = (partition.0 % STRIPES, partition.0 / STRIPES);
    (stripe * STRIPE_WORDS + rank / 64, 1 << (rank % 64))
}

impl PartitionSet {
    fn find(&self, index: u16) -> Result<usize, usize> {
        self.words.binary_search_by_key(&index, |word| word.0)
    }

    fn word(&self, index: u16) -> u64 {
        self.find(index).map_or(0, |at| self.words[at].1)
    }

    /// Sets bits of a word. Returns whether any was clear.
    fn set(&mut self, (index, bits): (u16, u64)) -> bool {
        let at = self.find(index).unwrap_or_else(|at| {
            self.words.insert(at, (index, 0));
            at
        });
        let before = self.words[at].1;
        self.words[at].1 |= bits;
        before & bits != bits
    }

    /// Clears bits of a word. Returns whether any was set.
    fn clear(&mut self, (index, bits): (u16, u64)) -> bool {
        let Ok(at) = self.find(index) else {
            return false;
        };
        let before = self.words[at].1;
        self.words[at].1 &= !bits;
        if self.words[at].1 == 0 {
            self.words.remove(at);
        }
        before & bits != 0
    }

    /// Returns the number of partitions.
    #[must_use]
    pub fn len(&self) -> usize {
        self.words
            .iter()
            .map(|word| word.1.count_ones() as usize)
            .sum()
    }

    /// Returns whether the set has no partition.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.words.is_empty()
    }

    /// Returns whether the set has this partition.
    #[must_use]
    pub fn contains(&self, partition: PartitionId) -> bool {
        let (index, bit) = locate(partition);
        self.word(index) & bit != 0
    }

    /// Adds a partition. Returns whether it is new.
    pub fn insert(&mut self, partition: PartitionId) -> bool {
        self.set(locate(partition))
    }

    /// Removes a partition. Returns whether the set had it.
    pub fn remove(&mut self, partition: PartitionId) -> bool {
        self.clear(locate(partition))
    }

    /// Adds all partitions of `other`.
    pub fn insert_all(&mut self, other: &Self) {
        for &word in &other.words {
            self.set(word);
        }
    }

    /// Removes all partitions of `other`.
    pub fn remove_all(&mut self, other: &Self) {
        for &word in other.words.iter().rev() {
            self.clear(word);
        }
    }

    /// Returns the partitions that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let common = |&(index, bits): &(u16, u64)| (index, bits & other.word(index));
        let words = self.words.iter().map(common);
        Self {
            words: words.filter(|word| word.1 != 0).collect(),
        }
    }

    /// Returns the partitions that are in this stripe.
    #[must_use]
    pub fn in_stripe(&self, stripe: Stripe) -> Self {
        let start = |stripe: u16| self.find(stripe * STRIPE_WORDS).unwrap_or_else(|at| at);
        Self {
            words: self.words[start(stripe.0)..start(stripe.0 + 1)].to_vec(),
        }
    }

    /// Returns the partitions, stripe by stripe.
    pub fn iter(&self) -> impl Iterator<Item = PartitionId> {
        self.words.iter().flat_map(|&(index, bits)| {
            let without_lowest = |&bits: &u64| Some(bits & (bits - 1)).filter(|&rest| rest != 0);
            std::iter::successors(Some(bits), without_lowest).map(move |bits| {
                let rank = index % STRIPE_WORDS * 64 + bits.trailing_zeros() as u16;
                PartitionId(rank * STRIPES + index / STRIPE_WORDS)
            })
        })
    }
}

impl FromIterator<PartitionId> for PartitionSet {
    fn from_iter<I: IntoIterator<Item = PartitionId>>(partitions: I) -> Self {
        let mut set = Self::default();
        for partition in partitions {
            set.insert(partition);
        }
        set
    }
}

impl<Context> Decode<Context> for PartitionSet {
    fn decode<D: Decoder<Context = Context>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let mut words: Vec<(u16, u64)> = Vec::new();
        for _ in 0..u64::decode(decoder)? {
            let (index, bits) = <(u16, u64)>::decode(decoder)?;
            let is_sorted = words.last().is_none_or(|last| last.0 < index);
            if !is_sorted || index >= STRIPES * STRIPE_WORDS || bits == 0 {
                return Err(DecodeError::Other("a set of partitions is malformed"));
            }
            words.push((index, bits));
        }
        Ok(Self { words })
    }
}

codec::impl_borrow_decode!(PartitionSet);

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn model() -> impl Strategy<Value = BTreeSet<PartitionId>> {
        let index = prop_oneof![0_u16..100, any::<u16>(), Just(u16::MAX)];
        prop::collection::btree_set(index.prop_map(PartitionId), 0..40)
    }

    fn set(model: &BTreeSet<PartitionId>) -> PartitionSet {
        model.iter().copied().collect()
    }

    proptest! {
        #[test]
        fn behaves_like_an_ordinary_set(a in model(), b in model(), index in 0_u16..100) {
            let (partition, mut changed) = (PartitionId(index), set(&a));
            prop_assert_eq!(&set(&a).iter().collect::<BTreeSet<_>>(), &a);
            prop_assert_eq!(set(&a).contains(partition), a.contains(&partition));
            prop_assert_eq!(set(&a).insert(partition), !a.contains(&partition));
            prop_assert_eq!(set(&a).remove(partition), a.contains(&partition));
            prop_assert_eq!(set(&a).intersection(&set(&b)), set(&(&a & &b)));
            changed.insert_all(&set(&b));
            prop_assert_eq!(&changed, &set(&(&a | &b)));
            changed.remove_all(&set(&b));
            prop_assert_eq!(&changed, &set(&(&a - &b)));
            let stripe = Stripe::of(partition);
            let expected = stripe.partitions(16).filter(|it| a.contains(it));
            prop_assert!(set(&a).in_stripe(stripe).iter().eq(expected));
        }

        #[test]
        fn only_canonical_encodings_are_decoded(
            words in prop::collection::vec((prop_oneof![0_u16..4, 1_020_u16..1_028], 0_u64..9), 0..4),
        ) {
            let bytes = codec::encode_to_vec(&words, codec::fixed::<{ 1 << 20 }>()).expect("encodes");
            let decoded = codec::decode_from_slice::<PartitionSet, _>(&bytes, codec::fixed::<{ 1 << 20 }>());
            let is_valid = words.is_sorted_by(|a, b| a.0 < b.0)
                && words.iter().all(|&(index, bits)| index < 1_024 && bits != 0);
            let rebuilt = decoded.ok().map(|it| it.0.iter().collect::<PartitionSet>().words);
            prop_assert_eq!(rebuilt, is_valid.then_some(words));
        }
    }
}
