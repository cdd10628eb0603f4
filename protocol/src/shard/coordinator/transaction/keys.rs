//! A transaction's operations grouped by key, and their results so far.

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::conflict::register::{
    FailureCause, IndexedAction, TXN_READ_BYTES_MAX, TxnAction, TxnFailure, TxnResult,
};
use crate::io::transaction::Transaction;

/// The operations on one key.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) key: Bytes,
    pub(super) ops: Vec<IndexedAction>,
}

#[derive(Debug)]
pub(super) struct Keys {
    /// In order of first use, so the primary comes first.
    pub(super) groups: Vec<Group>,
    results: BTreeMap<u16, TxnResult>,
    read_bytes: usize,
}

impl Keys {
    /// Groups the operations of a valid transaction.
    pub(super) fn new(transaction: &Transaction) -> Self {
        let (mut groups, mut positions) = (Vec::<Group>::new(), BTreeMap::new());
        for (index, op) in (0..).zip(&transaction.ops) {
            let at = *positions.entry(&op.key).or_insert(groups.len());
            if at == groups.len() {
                let (key, ops) = (op.key.clone(), Vec::new());
                groups.push(Group { key, ops });
            }
            groups[at].ops.push((index, op.action.clone()));
        }
        Self {
            groups,
            results: BTreeMap::new(),
            read_bytes: 0,
        }
    }

    pub(super) fn primary(&self) -> &Group {
        &self.groups[0]
    }

    /// Returns the index of the first key to lock. A commit record holds no values, so a primary with a get is
    /// locked too.
    pub(super) fn first_locked(&self) -> usize {
        let mut actions = self.primary().ops.iter().map(|(_, action)| action);
        usize::from(!actions.any(|action| matches!(action, TxnAction::Get(_))))
    }

    /// Returns the keys from the one with this index on.
    pub(super) fn starting_at(&self, first: usize) -> Vec<Bytes> {
        let groups = self.groups[first..].iter();
        groups.map(|group| group.key.clone()).collect()
    }

    /// Stores the results of the operations on one key. Fails once the values exceed their limit.
    pub(super) fn add_results(
        &mut self,
        group: usize,
        results: Vec<TxnResult>,
    ) -> Result<(), TxnFailure> {
        for (&(index, _), result) in self.groups[group].ops.iter().zip(results) {
            let value = result.value.as_ref();
            self.read_bytes += value.map_or(0, |value| value.value_bytes().len());
            if value.is_some() && self.read_bytes > TXN_READ_BYTES_MAX {
                let cause = FailureCause::TooLarge;
                return Err(TxnFailure { index, cause });
            }
            self.results.insert(index, result);
        }
        Ok(())
    }

    /// Removes the results, and returns them if every operation has one.
    pub(super) fn take_results(&mut self) -> Option<Vec<TxnResult>> {
        self.read_bytes = 0;
        let results = std::mem::take(&mut self.results);
        let count: usize = self.groups.iter().map(|group| group.ops.len()).sum();
        (results.len() == count).then(|| results.into_values().collect())
    }
}
