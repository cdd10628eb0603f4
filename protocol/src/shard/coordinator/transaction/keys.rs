//! A transaction's operations grouped by key, and their results so far.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::conflict::register::{
    Expiry, FailureCause, IndexedAction, KEPT_RESULTS_MAX, KeptResults, Lifetime,
    TXN_READ_BYTES_MAX, TxnAction, TxnFailure, TxnResult,
};
use crate::io::transaction::Transaction;

/// The operations on one key.
#[derive(Debug)]
pub(super) struct KeyOps {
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

impl KeyOps {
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
    /// The primary, and then the keys to lock.
    pub(super) groups: Vec<KeyOps>,
    /// The keys that are only read, and validated instead of locked.
    pub(super) validated: Vec<KeyOps>,
    results: BTreeMap<u16, TxnResult>,
    read_bytes: usize,
}

impl Keys {
    /// Groups the operations of a valid transaction. Unless it `validates`, the first key is the primary and all others
    /// are locked.
    pub(super) fn new(transaction: &Transaction, validates: bool) -> Self {
        let (mut groups, mut positions) = (Vec::<KeyOps>::new(), BTreeMap::new());
        for (index, op) in (0..).zip(&transaction.ops) {
            let at = *positions.entry(&op.key).or_insert(groups.len());
            if at == groups.len() {
                let (key, ops) = (op.key.clone(), Vec::new());
                groups.push(KeyOps {
                    key,
                    ops,
                    lifetime: None,
                });
            }
            groups[at].ops.push((index, op.action.clone()));
        }
        let mut validated = Vec::new();
        if validates {
            // Retries look for the idempotency key in the first key.
            let first = usize::from(transaction.idempotency_key.is_some());
            let is_read =
                |group: &mut KeyOps| group.ops.iter().all(|(_, it)| it.update().is_none());
            validated = groups.extract_if(first.., is_read).collect();
        }
        Self {
            groups,
            validated,
            results: BTreeMap::new(),
            read_bytes: 0,
        }
    }

    pub(super) fn primary(&self) -> &KeyOps {
        &self.groups[0]
    }

    /// Returns the index of the first key to lock. The primary is locked too before a validation, and if a commit record
    /// cannot hold its results.
    pub(super) fn first_locked(&self) -> usize {
        let ops = &self.primary().ops;
        let has_get = ops
            .iter()
            .any(|(_, action)| matches!(action, TxnAction::Get(_)));
        usize::from(!has_get && ops.len() <= KEPT_RESULTS_MAX && self.validated.is_empty())
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &KeyOps> {
        self.groups.iter().chain(&self.validated)
    }

    /// Returns the keys from the one with this index on.
    pub(super) fn starting_at(&self, first: usize) -> Vec<Bytes> {
        let groups = self.groups[first..].iter();
        groups.map(|group| group.key.clone()).collect()
    }

    pub(super) fn op_count(&self) -> usize {
        self.all().map(|group| group.ops.len()).sum()
    }

    /// Returns whether several keys get a TTL. A single one is better left to the clock that enforces it.
    pub(super) fn need_origin(&self, origin: TtlOrigin) -> bool {
        let has_ttl = |group: &&KeyOps| {
            group
                .ops
                .iter()
                .any(|(_, it)| origin.expiry_of(it).is_some())
        };
        self.groups.iter().filter(has_ttl).count() > 1
    }

    pub(super) fn lifetimes(&self) -> BTreeSet<Lifetime> {
        self.all().filter_map(|it| it.lifetime).collect()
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

    /// Stores the results of the operations on the key at this position in [`Self::all`]. Fails once the values exceed their limit.
    pub(super) fn add_results(
        &mut self,
        group: usize,
        results: Vec<TxnResult>,
    ) -> Result<(), TxnFailure> {
        let group = self
            .groups
            .get(group)
            .unwrap_or_else(|| &self.validated[group - self.groups.len()]);
        for (&(index, _), result) in group.ops.iter().zip(results) {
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
        for group in self.groups.iter_mut().chain(&mut self.validated) {
            group.lifetime = None;
        }
        (results.len() == self.op_count()).then(|| results.into_values().collect())
    }
}
