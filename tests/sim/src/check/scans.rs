//! I5 for assembled scans. Each step is checked as a read of the keys that it covers, so a page or an iteration is
//! correct if it follows from its steps.

use std::collections::BTreeSet;

use torc_protocol::client::{ScanItem, ScanOp};

use super::{Invariant, Violation};

/// The items of a page or of its steps, and the keys in the range that they cover. Both are in scan order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scanned {
    /// The keys that the range contains, live or not.
    pub covered: Vec<u64>,
    /// The items returned.
    pub items: Vec<ScanItem>,
}

/// Checks a page against its request and its steps. `must_be_full` means that more keys follow, and that neither a
/// failure nor the deadline ended the page.
///
/// # Errors
///
/// If the page differs from its steps, exceeds a limit, or is short without a cause.
pub fn page(
    request: &ScanOp,
    page: &Scanned,
    steps: &Scanned,
    must_be_full: bool,
) -> Result<(), Violation> {
    if page != steps {
        let what = format!("a page of {request:?} is {page:?}, but its steps are {steps:?}");
        return Err(Violation::new(Invariant::Order, what));
    }
    let reaches_limit = |items: &[ScanItem]| {
        let weight: usize = items.iter().map(ScanItem::weight).sum();
        items.len() >= request.limit || request.bytes.is_some_and(|bytes| weight >= bytes)
    };
    let last = page.items.split_last();
    let is_overfull = last.is_some_and(|(_, others)| reaches_limit(others));
    if is_overfull || (must_be_full && !reaches_limit(&page.items)) {
        let what = format!("a page of {request:?} has {} items", page.items.len());
        return Err(Violation::new(Invariant::Bounded, what));
    }
    Ok(())
}

/// An iteration over a whole bucket, page by page.
#[derive(Debug, Default)]
pub struct Iteration {
    /// The keys that some step found live.
    live: BTreeSet<u64>,
    /// The keys that some step covered and did not find.
    absent: BTreeSet<u64>,
    returned: BTreeSet<u64>,
}

impl Iteration {
    /// Records the keys that a step covered, and those that it found.
    pub fn on_step(&mut self, covered: &[u64], live: &[u64]) {
        let absent = covered.iter().filter(|key| !live.contains(key));
        self.absent.extend(absent);
        self.live.extend(live);
    }

    /// Checks the keys of a page.
    ///
    /// # Errors
    ///
    /// If no step found one of them, or if one is repeated without `may_repeat`.
    pub fn on_page(&mut self, keys: &[u64], may_repeat: bool) -> Result<(), Violation> {
        for key in keys {
            let is_new = self.returned.insert(*key);
            if !self.live.contains(key) || !(is_new || may_repeat) {
                let what = format!("an iteration returns key {key} twice, or without reading it");
                return Err(Violation::new(Invariant::Genuine, what));
            }
        }
        Ok(())
    }

    /// Checks a finished iteration over the keys below `keys`.
    ///
    /// # Errors
    ///
    /// If it skipped a key that no step found absent.
    pub fn on_end(&self, keys: u64) -> Result<(), Violation> {
        let is_skipped = |key: &u64| !self.returned.contains(key) && !self.absent.contains(key);
        (0..keys).find(is_skipped).map_or(Ok(()), |key| {
            let what = format!("an iteration skips key {key}");
            Err(Violation::new(Invariant::Order, what))
        })
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use torc_protocol::key_range::KeyRange;

    use super::*;

    fn broken(result: Result<(), Violation>) -> Option<Invariant> {
        result.err().map(|violation| violation.invariant)
    }

    #[test]
    fn page_must_equal_its_steps_and_keep_its_limit() {
        let request = ScanOp {
            range: KeyRange::prefixed(Bytes::new()),
            limit: 2,
            bytes: None,
            values: false,
            r: None,
        };
        let scanned = |covered: u64, items: usize| Scanned {
            covered: (0..covered).collect(),
            items: vec![ScanItem::Folder("a/".into()); items],
        };
        let check = |it, steps, full| broken(page(&request, &it, &steps, full));
        assert_eq!(check(scanned(3, 2), scanned(3, 2), true), None);
        assert_eq!(check(scanned(3, 1), scanned(3, 1), false), None);
        let (order, bounded) = (Some(Invariant::Order), Some(Invariant::Bounded));
        assert_eq!(check(scanned(4, 2), scanned(3, 2), true), order);
        assert_eq!(check(scanned(3, 1), scanned(3, 2), false), order);
        assert_eq!(check(scanned(3, 3), scanned(3, 3), false), bounded);
        assert_eq!(check(scanned(3, 1), scanned(3, 1), true), bounded);
    }

    #[test]
    fn iteration_must_not_skip_invent_or_repeat_keys() {
        let mut iteration = Iteration::default();
        iteration.on_step(&[0, 1, 2], &[0, 2]);
        assert_eq!(iteration.on_page(&[0], false), Ok(()));
        assert_eq!(broken(iteration.on_end(3)), Some(Invariant::Order));
        assert_eq!(iteration.on_page(&[0, 2], true), Ok(()));
        assert_eq!(iteration.on_end(3), Ok(()));
        assert_eq!(broken(iteration.on_end(4)), Some(Invariant::Order));
        for keys in [[1], [2]] {
            let result = iteration.on_page(&keys, false);
            assert_eq!(broken(result), Some(Invariant::Genuine));
        }
    }
}
