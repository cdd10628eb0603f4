//! The availability during a run: how much failed, how long nothing succeeded, and when the target recovered.

use serde::Serialize;

use crate::record::{SLOT, Slot};

/// Slots count as recovered when they have this fraction of the successes per slot before the failures.
const RECOVERED_FRACTION: f64 = 0.9;
/// The typical number of successes per slot from which an empty slot counts as an outage.
const BUSY_SUCCESSES_MIN: u32 = 5;
/// The number of consecutive recovered slots that end an outage.
const RECOVERED_SLOTS_MIN: usize = 5;

/// The availability of one run, measured in time slots of 100 ms.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Availability {
    /// The fraction of operations that succeeded, from 0 to 1.
    pub answered: f64,
    /// The fraction of slots with more successes than failures, from 0 to 1. Under a light load, slots in which no
    /// operation finished are ignored.
    pub moments_up: f64,
    /// The longest time without a success, in seconds, with a resolution of 0.1 s.
    pub longest_silence_seconds: f64,
    /// The time of the first failure or the first slot without a success, in seconds from the start.
    pub first_trouble_seconds: Option<f64>,
    /// The time from then until failures had stopped and throughput was back at 90 % of its earlier level for half a
    /// second. `None` if there was no outage, or it did not end within the run.
    pub recovery_seconds: Option<f64>,
}

impl Availability {
    /// Computes the availability from a measurement's slots and its totals of successes and failures. The totals are
    /// needed because some responses arrive after the last slot.
    pub(crate) fn of(slots: &[Slot], answered: u64, failed: u64) -> Self {
        let fraction = |some: u64, others: u64| {
            if some + others == 0 {
                1.0
            } else {
                some as f64 / (some + others) as f64
            }
        };
        let silent = |slot: &Slot| slot.answered == 0;
        let longest = slots
            .split(|slot| !silent(slot))
            .map(<[Slot]>::len)
            .max()
            .unwrap_or(0);
        // Under a light load, a slot without a success is not an outage. The load is estimated without the longest
        // stall, which may be an outage.
        let mut usual: Vec<u32> = slots.iter().map(|slot| slot.answered).collect();
        usual.sort_unstable();
        let usual = &usual[longest..];
        let is_busy = usual
            .get(usual.len() * 3 / 4)
            .is_some_and(|answered| *answered >= BUSY_SUCCESSES_MIN);
        let counted: Vec<&Slot> = slots
            .iter()
            .filter(|slot| is_busy || **slot != Slot::default())
            .collect();
        let up = counted
            .iter()
            .filter(|slot| slot.answered > slot.failed)
            .count() as u64;
        let trouble = slots
            .iter()
            .position(|slot| (is_busy && silent(slot)) || slot.failed > 0);
        Self {
            answered: fraction(answered, failed),
            moments_up: fraction(up, counted.len() as u64 - up),
            longest_silence_seconds: seconds(longest),
            first_trouble_seconds: trouble.map(seconds),
            recovery_seconds: trouble.and_then(|at| recovery(slots, at)).map(seconds),
        }
    }
}

impl Availability {
    /// Returns table cells: success rate, uptime, longest stall and recovery time.
    #[must_use]
    pub fn cells(&self) -> Vec<String> {
        let recovered = match (self.first_trouble_seconds, self.recovery_seconds) {
            (None, _) => "no outage".to_owned(),
            (_, None) => "not recovered".to_owned(),
            (_, Some(seconds)) => format!("{seconds:.1}"),
        };
        let silence = self.longest_silence_seconds;
        vec![
            percent(self.answered),
            percent(self.moments_up),
            if silence > 0.0 {
                format!("{silence:.1}")
            } else {
                "-".to_owned()
            },
            recovered,
        ]
    }

    /// Returns the figures of [`Self::cells`] as a sentence.
    #[must_use]
    pub fn sentence(&self) -> String {
        let [answered, up, silence, _]: [String; 4] = self.cells().try_into().unwrap_or_default();
        let trouble = match (self.first_trouble_seconds, self.recovery_seconds) {
            (None, _) => "no outage".to_owned(),
            (_, None) => "did not recover before the run ended".to_owned(),
            (_, Some(seconds)) => format!("recovered after {seconds:.1} s"),
        };
        let silence = if self.longest_silence_seconds > 0.0 {
            format!("longest stall {silence} s; ")
        } else {
            String::new()
        };
        format!("{answered} of operations succeeded, up {up} of the time; {silence}{trouble}")
    }
}

/// Formats a fraction as a percentage. Rounds down, so that it never shows a false 100 %.
fn percent(fraction: f64) -> String {
    format!("{:.3} %", (fraction * 100_000.0).floor() / 1_000.0)
}

fn seconds(slots: usize) -> f64 {
    slots as f64 * SLOT.as_secs_f64()
}

/// Returns the number of slots from `trouble` to the first streak of recovered slots that no failure follows.
fn recovery(slots: &[Slot], trouble: usize) -> Option<usize> {
    let mut before: Vec<u32> = slots[..trouble].iter().map(|slot| slot.answered).collect();
    before.sort_unstable();
    let median = before.get(before.len() / 2).copied().unwrap_or(0);
    let mean = |slots: &[Slot]| {
        slots.iter().map(|it| f64::from(it.answered)).sum::<f64>() / slots.len().max(1) as f64
    };
    let enough = f64::from(median).min(mean(&slots[..trouble])) * RECOVERED_FRACTION;
    // At a low rate, single slots vary by more than 10 % even without a fault, so a streak is judged by its mean.
    let is_recovered = |streak: &[Slot]| {
        let has_stall = median >= BUSY_SUCCESSES_MIN && streak.iter().any(|it| it.answered == 0);
        f64::from(streak[0].answered) >= enough.max(1.0) && mean(streak) >= enough && !has_stall
    };
    let last_failure = slots.iter().rposition(|slot| slot.failed > 0);
    let start = last_failure.map_or(trouble, |at| at + 1);
    let offset = slots[start..]
        .windows(RECOVERED_SLOTS_MIN)
        .position(is_recovered)?;
    Some(start + offset - trouble)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the availability of a run whose operations all finished within these slots.
    fn of(slots: &[Slot]) -> Availability {
        let total = |of: fn(&Slot) -> u32| slots.iter().map(of).map(u64::from).sum();
        let answered = total(|slot| slot.answered);
        Availability::of(slots, answered, total(|slot| slot.failed))
    }

    fn slots(text: &str) -> Vec<Slot> {
        text.chars()
            .map(|c| match c {
                '#' => Slot {
                    answered: 100,
                    failed: 0,
                },
                'x' => Slot {
                    answered: 10,
                    failed: 90,
                },
                'e' => Slot {
                    answered: 99,
                    failed: 1,
                },
                '-' => Slot {
                    answered: 50,
                    failed: 0,
                },
                _ => Slot::default(),
            })
            .collect()
    }

    #[test]
    fn run_without_failures_is_fully_available() {
        let availability = of(&slots("##########"));
        assert_eq!((availability.answered, availability.moments_up), (1.0, 1.0));
        assert_eq!(
            (
                availability.first_trouble_seconds,
                availability.recovery_seconds
            ),
            (None, None)
        );
        let sentence = availability.sentence();
        assert!(
            sentence.ends_with("up 100.000 % of the time; no outage"),
            "{sentence}"
        );
    }

    #[test]
    fn stall_and_recovery_are_measured() {
        let availability = of(&slots("####xx....xx--##########"));
        assert_eq!(
            availability
                .first_trouble_seconds
                .map(|at| (at * 10.0).round()),
            Some(4.0)
        );
        assert!((availability.longest_silence_seconds - 0.4).abs() < 1e-9);
        // Failures, a stall, failures, half the throughput: ten slots.
        assert_eq!(
            availability.recovery_seconds.map(|at| (at * 10.0).round()),
            Some(10.0)
        );
        assert!(availability.answered < 1.0 && availability.moments_up < 1.0);
    }

    #[test]
    fn idle_slots_under_light_load_are_not_an_outage() {
        let rare = Slot {
            answered: 1,
            failed: 0,
        };
        let availability = of(&[rare, Slot::default(), rare, Slot::default(), rare]);
        assert_eq!(
            (availability.first_trouble_seconds, availability.moments_up),
            (None, 1.0)
        );
    }

    #[test]
    fn long_outage_is_not_mistaken_for_light_load() {
        let availability = of(&slots("##........"));
        assert!(
            (availability.moments_up - 0.2).abs() < 1e-9,
            "{availability:?}"
        );
        assert!(
            availability.first_trouble_seconds.is_some(),
            "{availability:?}"
        );
    }

    #[test]
    fn an_uneven_light_load_recovers() {
        let uneven = [3, 2, 4, 3, 3].map(|answered| Slot {
            answered,
            failed: 0,
        });
        let all = [&uneven[..], &slots("x"), &uneven].concat();
        assert_eq!(recovery(&all, 5), Some(1));
    }

    #[test]
    fn failures_until_the_end_mean_no_recovery() {
        assert_eq!(of(&slots("####xx#######x###")).recovery_seconds, None);
        assert_eq!(of(&slots("####....")).recovery_seconds, None);
    }

    #[test]
    fn single_failures_count_as_trouble_but_not_as_an_outage() {
        let availability = of(&slots("####e########"));
        assert!(availability.moments_up >= 1.0);
        assert_eq!(
            availability.recovery_seconds.map(|at| (at * 10.0).round()),
            Some(1.0)
        );
    }
}
