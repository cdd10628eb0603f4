//! A range of keys in byte order, as a scan walks it.
//!
//! A position in a scan is a bound: the new `start` of a forward scan, or the new `end` of a reverse one.

use std::cmp::Ordering;

use bytes::Bytes;

use crate::types::record::KEY_LEN_MAX;

/// The maximum length of a bound in bytes.
pub const BOUND_LEN_MAX: usize = KEY_LEN_MAX + 1;
/// A bound above every key.
const ABOVE_ALL: &[u8] = &[u8::MAX; BOUND_LEN_MAX];

/// The keys that a scan has yet to visit, its direction, and how it groups keys into folders.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyRange {
    /// Every key in the range begins with this.
    pub prefix: Bytes,
    /// The lower bound, inclusive.
    pub start: Bytes,
    /// The upper bound, exclusive.
    pub end: Bytes,
    /// Keys that contain this after the prefix are grouped into folders (S3's common prefixes). May be empty.
    pub delimiter: Bytes,
    /// Whether the scan runs from `end` to `start`.
    pub reverse: bool,
}

impl KeyRange {
    /// Returns all keys with this prefix, in ascending order.
    #[must_use]
    pub fn prefixed(prefix: Bytes) -> Self {
        Self {
            start: prefix.clone(),
            end: successor(&prefix),
            prefix,
            delimiter: Bytes::new(),
            reverse: false,
        }
    }

    /// Removes the keys below `bound`.
    pub fn start_at(&mut self, bound: &Bytes) {
        if *bound > self.start {
            self.start = bound.clone();
        }
    }

    /// Removes the keys from `bound` on.
    pub fn end_at(&mut self, bound: &Bytes) {
        if *bound < self.end {
            self.end = bound.clone();
        }
    }

    /// Removes the keys that the scan visits before `position`.
    pub fn advance(&mut self, position: &Bytes) {
        if self.reverse {
            self.end_at(position);
        } else {
            self.start_at(position);
        }
    }

    /// Removes the keys that the scan visits after `position`.
    pub fn truncate(&mut self, position: &Bytes) {
        if self.reverse {
            self.start_at(position);
        } else {
            self.end_at(position);
        }
    }

    /// Returns the position from which the scan continues, or `None` if no key remains.
    #[must_use]
    pub fn position(&self) -> Option<Bytes> {
        let position = if self.reverse { &self.end } else { &self.start };
        (self.start < self.end).then(|| position.clone())
    }

    /// Returns whether `key` is in the range.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        *self.start <= *key && *key < *self.end
    }

    /// Compares two keys in scan order.
    #[must_use]
    pub fn order(&self, a: &[u8], b: &[u8]) -> Ordering {
        if self.reverse { b.cmp(a) } else { a.cmp(b) }
    }

    /// Returns the folder of a key in the range: the key through the first delimiter after the prefix.
    #[must_use]
    pub fn folder(&self, key: &Bytes) -> Option<Bytes> {
        if self.delimiter.is_empty() {
            return None;
        }
        let (skipped, width) = (self.prefix.len(), self.delimiter.len());
        let mut windows = key.get(skipped..)?.windows(width);
        let at = windows.position(|window| *window == *self.delimiter)?;
        Some(key.slice(..skipped + at + width))
    }

    /// Returns the position after a key and its folder, or `None` if no key remains.
    pub(crate) fn position_after(&self, key: &Bytes) -> Option<Bytes> {
        let mut rest = self.clone();
        match self.folder(key) {
            Some(folder) => rest.pass_folder(&folder),
            None => rest.pass_key(key),
        }
        rest.position()
    }

    /// Moves past a key.
    pub fn pass_key(&mut self, key: &Bytes) {
        if self.reverse {
            self.end_at(key);
        } else {
            self.start_at(&[key, &[0][..]].concat().into());
        }
    }

    /// Moves past all keys in a folder.
    pub fn pass_folder(&mut self, folder: &Bytes) {
        if self.reverse {
            self.end_at(folder);
        } else {
            self.start_at(&successor(folder));
        }
    }
}

/// Returns the lowest bound above all keys that begin with `prefix`.
fn successor(prefix: &[u8]) -> Bytes {
    let Some(last) = prefix.iter().rposition(|byte| *byte != u8::MAX) else {
        return Bytes::from_static(ABOVE_ALL);
    };
    [&prefix[..last], &[prefix[last] + 1]].concat().into()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn bytes(min: usize) -> impl Strategy<Value = Bytes> {
        let byte = prop::sample::select(vec![0, 1, b'/', 254, 255]);
        prop::collection::vec(byte, min..5).prop_map(Bytes::from)
    }

    proptest! {
        #[test]
        fn a_prefixed_range_contains_exactly_the_keys_with_the_prefix(prefix in bytes(0), key in bytes(1)) {
            prop_assert_eq!(KeyRange::prefixed(prefix.clone()).contains(&key), key.starts_with(&prefix));
        }

        #[test]
        fn passing_a_key_or_folder_leaves_exactly_the_later_keys(passed in bytes(1), key in bytes(1), reverse: bool) {
            let mut range = KeyRange { reverse, ..KeyRange::prefixed(Bytes::new()) };
            let is_later = range.order(&key, &passed).is_gt();
            let mut past_folder = range.clone();
            range.pass_key(&passed);
            past_folder.pass_folder(&passed);
            prop_assert_eq!(range.contains(&key), is_later);
            prop_assert_eq!(past_folder.contains(&key), is_later && !key.starts_with(&passed));
        }
    }

    #[test]
    fn the_greatest_key_is_in_the_full_range_and_ends_it() {
        let key = Bytes::from(vec![u8::MAX; KEY_LEN_MAX]);
        let mut range = KeyRange::prefixed(Bytes::new());
        assert!(range.contains(&key));
        range.pass_folder(&key);
        assert_eq!(range.position(), None);
    }
}
