//! Chooses the backups that a prune keeps because of their time.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::time::Duration;

use crate::manifest::Manifest;

const HOUR_MS: u64 = 3_600_000;

/// The backups to keep. A backup stays if any rule selects it.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Retention {
    /// This many of the newest whole backups.
    pub newest: NonZeroUsize,
    /// Every backup that is at most this much older than the newest.
    pub within: Option<Duration>,
    /// Whether `within` counts back from the present instead, as it must once no newer backup fits.
    pub is_within_now: bool,
    /// The last backup of each of this many hours that have one.
    pub hourly: usize,
    /// The last backup of each of this many days that have one, in UTC.
    pub daily: usize,
}

impl Retention {
    /// Keeps only the newest backups.
    #[must_use]
    pub fn newest(newest: NonZeroUsize) -> Self {
        Self {
            newest,
            within: None,
            is_within_now: false,
            hourly: 0,
            daily: 0,
        }
    }
}

/// Applies the rules by time to a series of backups, newest first.
#[derive(Default)]
pub(crate) struct Thinning {
    pub(crate) newest_ms: Option<u64>,
    /// The hours and the days that have a backup. A partial or inconsistent backup never displaces a better one, so
    /// each kind has its own.
    periods: BTreeMap<(bool, bool), [BTreeSet<u64>; 2]>,
}

impl Thinning {
    pub(crate) fn keeps(&mut self, retention: &Retention, manifest: &Manifest) -> bool {
        let time = manifest.point_ms();
        let age = self.newest_ms.get_or_insert(time).saturating_sub(time);
        let mut keeps = retention
            .within
            .is_some_and(|it| u128::from(age) <= it.as_millis());
        let kind = (manifest.is_whole(), manifest.snapshot.is_some());
        let rules = [(HOUR_MS, retention.hourly), (24 * HOUR_MS, retention.daily)];
        for (rule, (length, count)) in rules.into_iter().enumerate() {
            let period = time / length;
            // Once the best kind has its count, older backups of the others are not needed either.
            let best = self
                .periods
                .get(&(true, true))
                .map_or(0, |it| it[rule].len());
            let seen = &mut self.periods.entry(kind).or_default()[rule];
            keeps |= best < count && seen.len() < count && seen.insert(period);
        }
        keeps
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifest::Point;

    #[test]
    fn old_points_are_thinned_to_hours_and_days() {
        let retention = Retention {
            within: Some(Duration::from_secs(3_600)),
            hourly: 4,
            daily: 3,
            ..Retention::newest(NonZeroUsize::MIN)
        };
        let mut thinning = Thinning::default();
        // A point every 20 minutes for five days, newest first.
        let kept = (0..5 * 72).rev().filter(|step| {
            let snapshot = Some(Point {
                id: String::new(),
                time_ms: step * HOUR_MS / 3,
            });
            thinning.keeps(
                &retention,
                &Manifest {
                    snapshot,
                    ..Manifest::default()
                },
            )
        });
        assert_eq!(
            kept.collect::<Vec<_>>(),
            [359, 358, 357, 356, 353, 350, 287, 215]
        );
    }
}
