//! A transaction's operations grouped by key, and their results so far.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::conflict::register::{
    Expiry, FailureCause, IndexedAction, KeptResults, Lifetime, TXN_READ_BYTES_MAX, TxnAction,
    TxnFailure, TxnResult,
};
use crate::io::transaction::Transaction;

/// The operations on one key.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) key: Bytes,
    pub(super) ops: Vec<IndexedAction>,
    /// As it was last read or locked.
    pub(super) lifetime: Option<Lifetime>,
}

/// The time from which an attempt's TTLs count, so that keys with one TTL get one expiry.
#[derive(Clone, Copy, Debug)]
pub(super) struct TtlOrigin {
    /// In milliseconds since 1970.
    pub(super) now_ms: u64,
    pub(super) default_ttl_ms: Option<u64>,
    /// The cluster supports [`Expiry::KeepOrAt`].
    pub(super) can_keep: bool,
}

impl TtlOrigin {
    fn expiry_of(self, action: &TxnAction) -> Option<Expiry> {
        let expiry = action
            .update()?
            .absolute_expiry(self.now_ms, self.default_ttl_ms)?;
        (self.can_keep || matches!(expiry, Expiry::At(_))).then_some(expiry)
    }
}

impl Group {
    /// Returns the operations to send.
    pub(super) fn ops_from(&self, origin: Option<TtlOrigin>) -> Vec<IndexedAction> {
        let mut ops = self.ops.clone();
        for (_, action) in &mut ops {
            if let Some(expiry) = origin.and_then(|origin| origin.expiry_of(action))
                && let TxnAction::Write(update) = action
            {
                update.expiry = expiry;
            }
        }
        ops
    }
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
                groups.push(Group {
                    key,
                    ops,
                    lifetime: None,
                });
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

    pub(super) fn op_count(&self) -> usize {
        self.groups.iter().map(|group| group.ops.len()).sum()
    }

    /// Returns whether several keys get a TTL. A single one is better left to the clock that enforces it.
    pub(super) fn need_origin(&self, origin: TtlOrigin) -> bool {
        let has_ttl = |group: &&Group| {
            group
                .ops
                .iter()
                .any(|(_, it)| origin.expiry_of(it).is_some())
        };
        self.groups.iter().filter(has_ttl).count() > 1
    }

    pub(super) fn lifetimes(&self) -> BTreeSet<Lifetime> {
        self.groups.iter().filter_map(|it| it.lifetime).collect()
    }

    /// Returns an expiry that only some of the keys with it have reached.
    pub(super) fn partly_expired(&self) -> Option<u64> {
        let all = self.lifetimes();
        all.iter().find_map(|it| it.conflict(all.iter().copied()))
    }

    /// Encodes the results so far for a receipt. A mutant reverses them.
    pub(super) fn kept_results(&self, reverses: bool) -> KeptResults {
        let mut indexes: Vec<u16> = self.results.keys().copied().collect();
        if reverses {
            indexes.reverse();
        }
        let mut kept = KeptResults::default();
        kept.add(indexes.into_iter().zip(self.results.values()));
        kept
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
        for group in &mut self.groups {
            group.lifetime = None;
        }
        (results.len() == self.op_count()).then(|| results.into_values().collect())
    }
}
