//! Tracks the keys that are written while a collection or a rebuild decides which records to delete.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::hlc::Hlc;
use crate::wire::Blob;
use crate::wire::message::{Cursor, RecordKey};

#[derive(Debug)]
pub(crate) struct Watch {
    /// Each written key with its highest version.
    touched: BTreeMap<Cursor, Hlc>,
    scope: Scope,
}

/// The keys whose writes are known.
#[derive(Debug)]
enum Scope {
    /// All, until more than this many are written.
    All(usize),
    Only(BTreeSet<Cursor>),
    Overflowed,
}

/// What has happened to a key since the watch began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Touched {
    No,
    /// With this highest version.
    Yes(Hlc),
    Unknown,
}

impl Watch {
    pub(crate) fn all(keys_max: usize) -> Self {
        let (touched, scope) = (BTreeMap::new(), Scope::All(keys_max));
        Self { touched, scope }
    }

    /// Returns a watch that cannot overflow.
    pub(crate) fn only(keys: BTreeSet<Cursor>) -> Self {
        let (touched, scope) = (BTreeMap::new(), Scope::Only(keys));
        Self { touched, scope }
    }

    pub(crate) fn has_overflowed(&self) -> bool {
        matches!(self.scope, Scope::Overflowed)
    }

    fn covers(&self, at: &Cursor) -> bool {
        match &self.scope {
            Scope::All(_) => true,
            Scope::Only(keys) => keys.contains(at),
            Scope::Overflowed => false,
        }
    }

    pub(crate) fn touched(&self, at: &Cursor) -> Touched {
        match self.touched.get(at) {
            Some(&version) => Touched::Yes(version),
            None if self.covers(at) => Touched::No,
            None => Touched::Unknown,
        }
    }

    pub(super) fn on_write(&mut self, key: &RecordKey, version: Hlc) {
        if matches!(self.scope, Scope::All(keys_max) if self.touched.len() >= keys_max) {
            (self.touched, self.scope) = (BTreeMap::new(), Scope::Overflowed);
        }
        if self.has_overflowed() {
            return;
        }
        let at = Cursor {
            token: key.token,
            key: Blob(key.detached().key),
        };
        if self.covers(&at) {
            let seen = self.touched.entry(at).or_insert(version);
            *seen = version.max(*seen);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::key_at;

    fn at(token: u64) -> Cursor {
        let RecordKey { token, key, .. } = key_at(token);
        let key = Blob(key);
        Cursor { token, key }
    }

    #[test]
    fn watch_of_all_keys_overflows_at_its_limit() {
        let mut watch = Watch::all(2);
        for hlc in [20, 30, 25] {
            watch.on_write(&key_at(0), Hlc(hlc));
        }
        watch.on_write(&key_at(1), Hlc(1));
        let touched = [0, 2].map(|token| watch.touched(&at(token)));
        assert_eq!(touched, [Touched::Yes(Hlc(30)), Touched::No]);
        watch.on_write(&key_at(2), Hlc(1));
        assert!(watch.has_overflowed());
        assert_eq!(watch.touched(&at(3)), Touched::Unknown);
    }

    #[test]
    fn watch_of_some_keys_knows_only_those() {
        let mut watch = Watch::only([at(0), at(1)].into());
        (1..9).for_each(|token| watch.on_write(&key_at(token), Hlc(5)));
        assert_eq!(
            [0, 1, 2, 9].map(|token| watch.touched(&at(token))),
            [
                Touched::No,
                Touched::Yes(Hlc(5)),
                Touched::Unknown,
                Touched::Unknown
            ]
        );
    }
}
