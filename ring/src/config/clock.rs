//! The agreed offset between physical time and ordering time, in microseconds.
//!
//! Versions and floors use ordering time: physical time plus the offset. When clocks are set back, the
//! members raise the offset, so that ordering time stays above every timestamp that was issued.

use serde::{Deserialize, Serialize};

use crate::config::Config;
use crate::config::extensions::Section;
use crate::config::version::Feature;

/// Plausible times in microseconds since 1970: the years 2020 to 2096. Timestamps end in 2112.
pub const PLAUSIBLE_TIME: std::ops::Range<u64> = 1_577_836_800_000_000..4_000_000_000_000_000;
/// The year 2080. Trusting a later clock would leave too little ordering time after its correction.
const PHYSICAL_TIME_MAX: u64 = 3_471_292_800_000_000;
/// Older steps are forgotten. They only serve to show versions as dates.
const STEPS_MAX: usize = 64;

/// Returns whether timestamps may be issued at this physical and ordering time.
#[must_use]
pub fn is_usable_time(physical: u64, ordering: u64) -> bool {
    physical < PHYSICAL_TIME_MAX && ordering < PLAUSIBLE_TIME.end
}

/// The offset and its history.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockOffset {
    steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Step {
    /// The ordering time from which `offset` applies.
    from: u64,
    offset: u64,
}

impl ClockOffset {
    /// Returns the current offset.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.steps.last().map_or(0, |step| step.offset)
    }

    /// Converts an ordering time to the physical time at that moment.
    #[must_use]
    pub fn physical_time(&self, ordering: u64) -> u64 {
        let step = self.steps.iter().rfind(|step| step.from <= ordering);
        ordering.saturating_sub(step.map_or(0, |step| step.offset))
    }
}

impl Section for ClockOffset {
    const FEATURE: Feature = Feature::ClockOffset;

    fn validate(&self, _config: &Config) -> Result<(), String> {
        let is_plausible = |step: &Step| {
            PLAUSIBLE_TIME.contains(&step.from)
                && PLAUSIBLE_TIME.contains(&step.from.saturating_sub(step.offset))
        };
        if self.steps.len() > STEPS_MAX || !self.steps.iter().all(is_plausible) {
            return Err(format!(
                "at most {STEPS_MAX} steps between the years 2020 and 2096"
            ));
        }
        Ok(())
    }

    fn may_become(&self, next: &Self) -> bool {
        next.offset() > self.offset()
    }
}

impl Config {
    /// Returns the next config, whose ordering time is `ordering` when the clocks show `physical`. It has a
    /// new ring version, because replicas must agree on the offset to agree on what a floor has collected.
    #[must_use]
    pub fn with_ordering_time(&self, ordering: u64, physical: u64) -> Self {
        let mut next = self.reissued();
        let steps = &mut next.extensions.clock.steps;
        if steps.len() == STEPS_MAX {
            steps.remove(0);
        }
        steps.push(Step {
            from: ordering,
            offset: ordering.saturating_sub(physical),
        });
        next
    }
}
