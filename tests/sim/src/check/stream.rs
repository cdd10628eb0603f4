//! The change stream: a key's items never go back in time, and a mirror ends up equal to the bucket.

use std::collections::{BTreeMap, BTreeSet};

use torc_protocol::hlc::Hlc;
use torc_protocol::record::{Kind, Record, Summary};
use torc_protocol::version::Version;

use super::{Invariant, Violation};

/// The values of a key, each with its expiry.
pub type Values = Vec<(Version, Option<u64>)>;

/// Returns the values that a stored record holds, expired ones included.
#[must_use]
pub fn values_of(record: &Record) -> Values {
    let records = match record.kind() {
        Kind::Siblings => record.sibling_values(0),
        _ => record.client_view().into_iter().collect(),
    };
    let values = records.iter().filter(|it| it.kind() == Kind::Value);
    values.map(|it| (it.version(), it.expiry())).collect()
}

/// A consumer's view of the bucket since its last restart.
#[derive(Debug, Default)]
pub struct Mirror {
    keys: BTreeMap<u64, Key>,
}

#[derive(Debug, Default)]
struct Key {
    values: Values,
    /// The newest version that an item has had.
    newest: Option<Version>,
    /// The values that an item has shown to be replaced or deleted.
    gone: BTreeSet<Version>,
}

impl Mirror {
    /// Applies an item. `floor` is the highest floor that the key's partition has had on any node.
    ///
    /// # Errors
    /// When it is older than an earlier one.
    pub fn apply(
        &mut self,
        number: u64,
        live: Option<Summary>,
        record: Option<&Record>,
        floor: Hlc,
    ) -> Result<(), Violation> {
        let key = self.keys.entry(number).or_default();
        let version = record
            .map(Record::version)
            .or(live.map(|it| it.digest.version));
        let of_summary = || Values::from_iter(live.map(|it| (it.digest.version, it.expiry)));
        let values = record.map_or_else(of_summary, values_of);
        let before = std::mem::replace(&mut key.values, values);
        // A sibling set's version falls when its newest dot is collected.
        let is_collected = record.is_some_and(|it| it.kind() == Kind::Siblings)
            && key.newest.is_some_and(|newest| newest.hlc <= floor);
        let is_older = version.is_some() && version < key.newest && !is_collected;
        let returns = key.values.iter().any(|(it, _)| key.gone.contains(it));
        // A value that expires may seem absent by one clock, and present by the next.
        let is_gone =
            |value: &&(Version, Option<u64>)| value.1.is_none() && !key.values.contains(value);
        key.gone
            .extend(before.iter().filter(is_gone).map(|(it, _)| *it));
        key.newest = key.newest.max(version);
        if is_older || returns {
            let (newest, values) = (key.newest, &key.values);
            let what = format!(
                "an item of key {number} goes back in time: {version:?} {values:?} after {newest:?} {before:?}"
            );
            return Err(Violation::new(Invariant::Streamed, what));
        }
        Ok(())
    }

    /// Compares a key with its state on the replicas, without the values that expire by `time`.
    ///
    /// # Errors
    /// When they differ.
    pub fn compare(&self, number: u64, stored: &Values, time: u64) -> Result<(), Violation> {
        let mirrored = self.keys.get(&number).map_or(&[][..], |key| &key.values);
        if unexpired(mirrored, time) == unexpired(stored, time) {
            return Ok(());
        }
        let what = format!(
            "a mirror that has caught up holds {mirrored:?} for key {number}, not {stored:?}"
        );
        Err(Violation::new(Invariant::Streamed, what))
    }
}

/// Returns the versions of the values that outlive `time`.
#[must_use]
pub fn unexpired(values: &[(Version, Option<u64>)], time: u64) -> Vec<Version> {
    let live = values
        .iter()
        .filter(|(_, expiry)| expiry.is_none_or(|at| at > time));
    live.map(|(version, _)| *version).collect()
}

#[cfg(test)]
mod tests {
    use torc_protocol::record::Parts;
    use torc_ring::NodeId;

    use super::*;

    fn value(hlc: u64) -> Record {
        Record::value(Parts {
            version: Version {
                hlc: Hlc(hlc),
                node: NodeId(1),
            },
            expiry: None,
            content_type: &[],
            value: b"v",
        })
    }

    #[test]
    fn older_items_returning_values_and_stale_mirrors_are_found() {
        let passes = |items: &[Option<u64>]| {
            let mut mirror = Mirror::default();
            let mut records = items.iter().map(|item| item.map(value));
            records.all(|record| mirror.apply(1, None, record.as_ref(), Hlc(0)).is_ok())
        };
        assert!(passes(&[Some(1), Some(1), None, Some(2)]));
        assert!(!passes(&[Some(2), Some(1)]));
        assert!(!passes(&[Some(1), None, Some(1)]));

        let mut mirror = Mirror::default();
        mirror.apply(1, None, Some(&value(1)), Hlc(0)).unwrap();
        assert!(mirror.compare(1, &values_of(&value(1)), 0).is_ok());
        assert!(mirror.compare(1, &values_of(&value(2)), 0).is_err());
        assert!(mirror.compare(1, &Values::new(), 0).is_err());
        assert!(mirror.compare(2, &values_of(&value(1)), 0).is_err());
    }
}
