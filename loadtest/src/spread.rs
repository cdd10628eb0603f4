//! A figure that was measured in several turns, and the rule for telling a difference from noise.
//!
//! Settings are compared turn by turn, so a machine whose speed drifts affects both sides alike. This is a sign test: of
//! two equal settings, a given one wins all of five turns once in 32 sweeps, and must then still exceed the margin.

use serde::Serialize;

/// The minimum number of turns that can show a difference.
pub(crate) const TURNS_MIN: usize = 3;
/// With fewer turns, winning them all is often luck, so the spreads must not overlap either.
const TURNS_FOR_SIGN_TEST: usize = 5;
/// The minimum ratio of two medians that counts as a difference.
const MARGIN: f64 = 1.05;
/// Explains [`Spread::is_tied_with`] in reports.
pub(crate) const TIE_RULE: &str = "≈ is a tie between neighbours: their difference is under 5 %, or within the spread of their turns.";

/// One figure over all turns.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Spread {
    /// The median of the turns.
    pub median: f64,
    /// The lowest turn.
    pub min: f64,
    /// The highest turn.
    pub max: f64,
    /// Each turn, in order.
    pub turns: Vec<f64>,
}

impl Spread {
    /// Returns `None` without turns.
    pub(crate) fn of(turns: Vec<f64>) -> Option<Self> {
        let mut sorted = turns.clone();
        sorted.sort_by(f64::total_cmp);
        let last = sorted.len().checked_sub(1)?;
        Some(Self {
            median: sorted[last / 2].midpoint(sorted[last.div_ceil(2)]),
            min: sorted[0],
            max: sorted[last],
            turns,
        })
    }

    pub(crate) fn is_tied_with(&self, other: &Self) -> bool {
        !self.is_clearly_below(other) && !other.is_clearly_below(self)
    }

    fn is_clearly_below(&self, other: &Self) -> bool {
        let mut pairs = self.turns.iter().zip(&other.turns);
        pairs.len() >= TURNS_MIN
            && (pairs.len() >= TURNS_FOR_SIGN_TEST || self.max < other.min)
            && self.median * MARGIN < other.median
            && pairs.all(|(own, other)| own < other)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_consistent_difference_breaks_a_tie() {
        let spread = |turns: &[f64]| Spread::of(turns.to_vec()).expect("turns");
        let drifting = spread(&[10.0, 30.0, 20.0, 20.0, 20.0]);
        for (turns, is_tied) in [
            (&[12.0, 35.0, 24.0, 24.0, 24.0][..], false),
            (&[12.0, 29.0, 24.0, 24.0, 24.0], true),
            (&[10.1, 30.1, 20.1, 20.1, 20.1], true),
            (&[12.0, 35.0, 24.0], true),
            (&[31.0, 35.0, 33.0], false),
            (&[90.0, 90.0], true),
        ] {
            assert_eq!(drifting.is_tied_with(&spread(turns)), is_tied, "{turns:?}");
            assert_eq!(spread(turns).is_tied_with(&drifting), is_tied, "{turns:?}");
        }
    }
}
