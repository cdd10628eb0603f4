//! I11 in a `siblings` bucket: a write replaces exactly the values that its author was shown.
//!
//! The checker knows only what clients sent and received. It never looks at dots or contexts.

use std::collections::{BTreeMap, BTreeSet};

use super::order::{Floor, Part};
use super::{Invariant, Violation};

/// A client's put or delete.
#[derive(Clone, Debug, Default)]
pub struct Write {
    /// The writes whose values were in the read that gave it its context.
    pub replaces: Vec<u64>,
    /// The earliest simulated time at which its value may be gone: 0 for a delete.
    pub lives_until: u64,
    /// When it was acknowledged, and by which quorums.
    pub acknowledged: Option<(u64, Floor)>,
}

/// The writes of one key that may have taken effect, by id.
#[derive(Clone, Debug, Default)]
pub struct History(pub BTreeMap<u64, Write>);

impl History {
    /// Checks a read that began at `begun`, asked these quorums and returned `shown`. No clock is ahead
    /// of `latest_clock`.
    ///
    /// # Errors
    /// When a value is unknown, shown twice, shown although it was replaced, or missing although it was not.
    pub fn check_read(
        &self,
        key: u64,
        begun: u64,
        latest_clock: u64,
        asked: &[Part],
        shown: &[u64],
    ) -> Result<(), Violation> {
        let fail = |invariant, what: String| {
            Err(Violation::new(
                invariant,
                format!("a read of key {key} shows writes {shown:?}, but {what}"),
            ))
        };
        let present: BTreeSet<u64> = shown
            .iter()
            .copied()
            .filter(|id| self.0.contains_key(id))
            .collect();
        if present.len() < shown.len() {
            return fail(
                Invariant::Genuine,
                format!("only {present:?} may have taken effect"),
            );
        }
        let replaced: BTreeSet<&u64> = self.0.values().flat_map(|write| &write.replaces).collect();
        for (id, write) in &self.0 {
            let is_shown = present.contains(id);
            let is_due = write
                .acknowledged
                .as_ref()
                .is_some_and(|(at, quorums)| *at < begun && quorums.seen_by(asked).is_some());
            if (is_shown || is_due)
                && let Some(old) = write.replaces.iter().find(|old| present.contains(old))
            {
                return fail(Invariant::Causal, format!("{id} replaced {old}"));
            }
            if is_due && !is_shown && !replaced.contains(id) && write.lives_until > latest_clock {
                return fail(
                    Invariant::Causal,
                    format!("{id} was acknowledged and never replaced"),
                );
            }
        }
        Ok(())
    }
}
