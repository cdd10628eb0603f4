//! I1: nothing expires by a clock that is far ahead, unless a majority's clocks were as far ahead.
//!
//! A clock's *lead* is its distance from the true time in microseconds, negative if it is behind.

use torc_protocol::time::SECOND;

/// A reading can influence decisions for this long: peers keep it as a sample, and messages are slow.
const READING_LIFETIME: u64 = 15 * SECOND;
/// A trusted clock is within this many times `drift_max` of the majority's: once when it is confirmed, once
/// for a later step, and the same again after a restart without a majority.
const DRIFT_MULTIPLE: i64 = 4;

/// Tracks which clocks the cluster has had reason to trust.
#[derive(Clone, Debug)]
pub struct CredibleClocks {
    drift_max: i64,
    /// Each node's lead.
    current: Vec<i64>,
    /// The node and previous lead of each recently set clock, and the time until which that lead still counts.
    recent: Vec<(usize, i64, u64)>,
    /// The maximum lead that a majority has had.
    majority_lead: i64,
    majority_was_wrong: bool,
    lead_max: u64,
}

impl CredibleClocks {
    /// Starts with `nodes` correct clocks.
    #[must_use]
    pub fn new(nodes: usize, drift_max: u64) -> Self {
        Self {
            drift_max: drift_max.cast_signed(),
            current: vec![0; nodes],
            recent: Vec::new(),
            majority_lead: 0,
            majority_was_wrong: false,
            lead_max: 0,
        }
    }

    /// Records a node's current lead.
    pub fn observe(&mut self, node: usize, lead: i64, now: u64) {
        self.current[node] = lead;
        self.recent.retain(|&(.., until)| until >= now);
    }

    /// Records that a node's clock is about to be set.
    pub fn will_set(&mut self, node: usize, now: u64) {
        self.recent
            .push((node, self.current[node], now + READING_LIFETIME));
    }

    fn leads(&self) -> impl Iterator<Item = (usize, i64)> + '_ {
        let recent = self.recent.iter().map(|&(node, lead, _)| (node, lead));
        self.current.iter().copied().enumerate().chain(recent)
    }

    /// Records that some node compares its clock with those of `voters`. `None` is a voter that is gone.
    pub fn compare(&mut self, voters: &[Option<usize>]) {
        let of_majority = |sign: i64| {
            let greatest = |&voter: &usize| {
                let own = self.leads().filter(|&(node, _)| node == voter);
                own.map(|(_, lead)| sign * lead).max()
            };
            let mut leads: Vec<i64> = voters.iter().flatten().filter_map(greatest).collect();
            leads.sort_unstable();
            leads
                .iter()
                .rev()
                .nth(voters.len() / 2)
                .copied()
                .unwrap_or(0)
        };
        let (ahead, behind) = (of_majority(1), of_majority(-1));
        self.majority_lead = self.majority_lead.max(ahead);
        self.majority_was_wrong |= ahead.max(behind) > self.drift_max / 2;
    }

    /// Returns the maximum lead by which something may expire now.
    pub fn lead(&mut self) -> u64 {
        let ceiling = self.majority_lead + DRIFT_MULTIPLE * self.drift_max;
        let credible = self.leads().filter(|&(_, lead)| lead <= ceiling);
        let lead = credible.fold(0, |most, (_, lead)| lead.max(most));
        self.lead_max = self.lead_max.max(lead.cast_unsigned());
        lead.cast_unsigned()
    }

    /// Returns the maximum result of [`Self::lead`] so far.
    #[must_use]
    pub fn lead_max(&self) -> u64 {
        self.lead_max
    }

    /// Returns whether the trusted time may have jumped recently, which ends the window of idempotency keys.
    #[must_use]
    pub fn may_have_jumped(&self) -> bool {
        self.majority_was_wrong
            && self
                .leads()
                .any(|(_, lead)| lead.abs() > self.drift_max / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: i64 = 3_600_000_000;

    fn with_wrong(wrong: usize) -> CredibleClocks {
        let mut clocks = CredibleClocks::new(5, 60 * SECOND);
        for node in 0..wrong {
            clocks.observe(node, HOUR, 0);
        }
        clocks.compare(&[0, 1, 2, 3, 4].map(Some));
        clocks
    }

    #[test]
    fn wrong_minority_excuses_nothing() {
        let mut clocks = with_wrong(2);
        assert_eq!((clocks.lead(), clocks.may_have_jumped()), (0, false));
    }

    #[test]
    fn wrong_majority_excuses_only_while_it_is_wrong() {
        let mut clocks = with_wrong(3);
        for node in 0..3 {
            clocks.will_set(node, 0);
            clocks.observe(node, 0, 0);
        }
        let hour = HOUR.cast_unsigned();
        assert_eq!((clocks.lead(), clocks.may_have_jumped()), (hour, true));
        clocks.observe(0, 0, READING_LIFETIME + 1);
        assert_eq!((clocks.lead(), clocks.may_have_jumped()), (0, false));
        assert_eq!(clocks.lead_max(), hour);
    }
}
