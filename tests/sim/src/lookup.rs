//! A hash map without iteration, so that its order cannot affect a run.

use std::fmt;
use std::hash::{BuildHasherDefault, Hash, Hasher};

// The hasher is deterministic, and the wrapper does not allow iteration.
#[allow(clippy::disallowed_types)]
type Map<K, V> = std::collections::HashMap<K, V, BuildHasherDefault<Mixer>>;

/// A map that supports only access by key.
#[derive(Clone)]
pub(crate) struct Lookup<K, V>(Map<K, V>);

impl<K, V> Default for Lookup<K, V> {
    fn default() -> Self {
        Self(Map::default())
    }
}

impl<K, V> fmt::Debug for Lookup<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Lookup({})", self.0.len())
    }
}

impl<K: Hash + Eq, V> Lookup<K, V> {
    pub(crate) fn get(&self, key: &K) -> Option<&V> {
        self.0.get(key)
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        self.0.insert(key, value);
    }

    pub(crate) fn remove(&mut self, key: &K) -> Option<V> {
        self.0.remove(key)
    }

    /// Returns the key's value, after inserting the result of `first` if it has none.
    pub(crate) fn or_insert_with(&mut self, key: K, first: impl FnOnce() -> V) -> &mut V {
        self.0.entry(key).or_insert_with(first)
    }
}

/// A rotate-and-multiply hasher, which is sufficient for keys that are not adversarial.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Mixer(u64);

impl Hasher for Mixer {
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u8(&mut self, word: u8) {
        self.write_u64(u64::from(word));
    }

    fn write_u32(&mut self, word: u32) {
        self.write_u64(u64::from(word));
    }

    fn write_u64(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(5) ^ word).wrapping_mul(0x517c_c1b7_2722_0a95);
    }

    fn write_usize(&mut self, word: usize) {
        self.write_u64(word as u64);
    }

    fn finish(&self) -> u64 {
        self.0.rotate_left(26)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lookup_inserts_overwrites_and_removes() {
        let mut lookup = Lookup::default();
        for number in 0..1_000_u64 {
            lookup.insert((number % 7, number), number);
        }
        lookup.insert((3, 3), 9);
        assert_eq!(lookup.get(&(3, 3)), Some(&9));
        assert_eq!(lookup.get(&(4, 3)), None);
        assert_eq!(lookup.remove(&(3, 3)), Some(9));
        assert_eq!(*lookup.or_insert_with((3, 3), || 5), 5);
        assert_eq!(*lookup.or_insert_with((3, 3), || 6), 5);
    }
}
