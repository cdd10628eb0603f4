//! Decides whether a history of one register per key is linearizable.
//!
//! Sources: Wing and Gong, "Testing and verifying concurrent objects" (1993); Lowe, "Testing for linearizability"
//! (2017), for the just-in-time search with memoised configurations; Gibbons and Korach, "Testing shared memories"
//! (1997), for the simplifications that unique values allow.
//!
//! The search visits invocations and returns in time order, and keeps every *configuration* that explains the results
//! so far: the set of pending operations that have taken effect, and the current value. An operation is linearized as
//! late as possible, when it returns. Because each value is written only once, three rules keep the set of
//! configurations small without losing a solution:
//!
//! - a pending read takes effect as soon as the register holds its value, which affects no other operation;
//! - a value that a later read will see cannot be overwritten yet, because it is never written again;
//! - a pending put whose reads, if any, are all pending too can always be linearized, with those reads, directly
//!   before any other write.
//!
//! Deletes are not unique. Of several that could explain an absence, the one that returns first is used, and those
//! with an unknown outcome are used last. `laws` compares the search with brute force.

mod explain;
mod search;

#[cfg(test)]
mod laws;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use crate::history::Operation;

pub use search::Reason;

/// Statistics of a successful check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Checked {
    /// Distinct keys.
    pub keys: usize,
    /// Operations over all keys, dropped ones included.
    pub operations: usize,
    /// The largest set of configurations that was held at a time.
    pub configurations_max: usize,
}

/// A key whose history no order of operations explains.
#[derive(Debug, Clone)]
pub struct Violation {
    /// The key.
    pub key: Arc<str>,
    /// The kind of violation.
    pub reason: Reason,
    /// A small subset of the history that is not linearizable by itself, sorted by invocation time.
    pub operations: Vec<Operation>,
    /// The number of operations in the key's whole history.
    pub of: usize,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "key {}: {}; {} of its {} operations show it:",
            self.key,
            self.reason,
            self.operations.len(),
            self.of
        )?;
        for operation in &self.operations {
            writeln!(f, "  {operation}")?;
        }
        Ok(())
    }
}

impl std::error::Error for Violation {}

/// Checks every key's history on its own (linearizability is a local property). Keys are absent at
/// the beginning.
///
/// # Errors
/// The first key, in key order, whose history is not linearizable, with a shortened counterexample. Also if the
/// history cannot be checked: two puts of one value, or too many concurrent operations.
pub fn check(history: &[Operation]) -> Result<Checked, Box<Violation>> {
    let mut by_key: BTreeMap<Arc<str>, Vec<Operation>> = BTreeMap::new();
    for operation in history {
        by_key
            .entry(Arc::clone(&operation.key))
            .or_default()
            .push(operation.clone());
    }
    let mut checked = Checked {
        keys: by_key.len(),
        operations: history.len(),
        configurations_max: 0,
    };
    for (key, operations) in by_key {
        match search::search(&operations) {
            Ok(peak) => checked.configurations_max = checked.configurations_max.max(peak),
            Err(reason) => return Err(Box::new(explain::shorten(key, &operations, reason))),
        }
    }
    Ok(checked)
}
