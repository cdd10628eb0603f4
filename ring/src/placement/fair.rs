//! Fair shares: how many replicas each member would hold if replicas were divisible.
//!
//! A share is proportional to weight, within two limits: no node holds a partition twice, and each partition
//! spans as many zones as possible. A limited node's excess is spread over the others by weight
//! (water-filling). All arithmetic is in integers, so that every machine gets the same result.

use crate::placement::Site;

/// One replica of each partition, in the fixed-point format of shares.
pub(crate) const ONE: u64 = 1 << 48;

/// A site's share and virtual node density, in units of [`ONE`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FairShare {
    /// Fair share in replicas per partition, 0..=`ONE`. The shares sum to `n`, with a rounding error below one
    /// millionth.
    pub(crate) share: u64,
    /// Virtual nodes per unit of distance; only ratios matter. Proportional to weight, but clamped between the
    /// share and a fixed multiple of it, so that walks reach small zones and light nodes early enough.
    pub(crate) pace: u64,
}

const HASTE_MAX: u64 = 8;
const HASTE_OF_ALL: u64 = 64;

/// The fair share of each site, where each partition has `n` owners, at most as many as there are sites.
pub(crate) fn fair_shares(sites: &[Site], n: usize) -> Vec<FairShare> {
    let zones = sites.iter().map(|site| site.zone + 1).max().unwrap_or(0);
    let mut weights = vec![Vec::new(); zones];
    for site in sites {
        weights[site.zone].push(u64::from(site.weight));
    }
    let limits: Vec<(u64, u64)> = weights
        .iter()
        .map(|zone| limits(zone.len(), zones, n))
        .collect();
    let level = fill(n as u64 * ONE, |level| {
        let zone_share = |(zone, limits): (&Vec<u64>, &(u64, u64))| {
            volume(zone, level).clamp(limits.0, limits.1)
        };
        weights.iter().zip(&limits).map(zone_share).sum()
    });
    let zone_level = |(zone, limits): (&Vec<u64>, &(u64, u64))| {
        let unlimited = volume(zone, level);
        let limited = unlimited.clamp(limits.0, limits.1);
        if unlimited == limited {
            level
        } else {
            fill(limited, |level| volume(zone, level))
        }
    };
    let levels: Vec<u64> = weights.iter().zip(&limits).map(zone_level).collect();
    let fair = |site: &Site| {
        let weight = u64::from(site.weight);
        let share = ONE.min(levels[site.zone] * weight).max(1);
        // If every zone gets a replica, the relative pace of zones does not matter.
        let common = if zones <= n { levels[site.zone] } else { level };
        // Even at a high pace, a node that holds everything places only one virtual node per partition.
        let haste = if share == ONE {
            HASTE_OF_ALL
        } else {
            HASTE_MAX
        };
        let pace = (common * weight).clamp(share, haste * share);
        FairShare { share, pace }
    };
    sites.iter().map(fair).collect()
}

/// Minimum and maximum number of replicas of one partition that a zone of `size` nodes can hold.
fn limits(size: usize, zones: usize, n: usize) -> (u64, u64) {
    if zones >= n {
        (0, ONE)
    } else {
        (ONE, size as u64 * ONE)
    }
}

/// Total share of nodes with these weights, at a water level of `level` per unit of weight.
fn volume(weights: &[u64], level: u64) -> u64 {
    weights.iter().map(|weight| ONE.min(level * weight)).sum()
}

/// The highest level, up to one that fills a node of weight 1, at which `volume` is at most `wanted`.
fn fill(wanted: u64, volume: impl Fn(u64) -> u64) -> u64 {
    let (mut low, mut high) = (0, ONE);
    while low < high {
        let middle = low + (high - low).div_ceil(2);
        if volume(middle) <= wanted {
            low = middle;
        } else {
            high = middle - 1;
        }
    }
    low
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::NodeId;

    fn shares(weights_and_zones: &[(u32, usize)], n: usize) -> Vec<f64> {
        let sites: Vec<Site> = (0..)
            .zip(weights_and_zones)
            .map(|(id, &(weight, zone))| Site {
                id: NodeId(id),
                weight,
                zone,
            })
            .collect();
        let round = |share: u64| (share as f64 / ONE as f64 * 1000.0).round() / 1000.0;
        fair_shares(&sites, n)
            .into_iter()
            .map(|fair| round(fair.share))
            .collect()
    }

    #[test]
    fn shares_follow_the_weights() {
        assert_eq!(shares(&[(100, 0); 10], 3), vec![0.3; 10]);
        assert_eq!(
            shares(&[(100, 0), (200, 0), (300, 0)], 1),
            vec![0.167, 0.333, 0.5]
        );
    }

    #[test]
    fn no_node_holds_a_partition_twice() {
        assert_eq!(shares(&[(100, 0); 3], 3), vec![1.0; 3]);
        assert_eq!(
            shares(&[(10_000, 0), (1, 0), (1, 0), (2, 0)], 3),
            vec![1.0, 0.5, 0.5, 1.0]
        );
    }

    #[test]
    fn zone_limits_override_weights() {
        // Three zones for three replicas: each zone holds one, however many nodes it has.
        assert_eq!(
            shares(&[(100, 0), (100, 1), (100, 1), (100, 2), (100, 2)], 3),
            vec![1.0, 0.5, 0.5, 0.5, 0.5]
        );
        // Two zones for three replicas: at least one in each, and no node twice.
        assert_eq!(
            shares(&[(100, 0), (100, 1), (100, 1), (100, 1)], 3),
            vec![1.0, 0.667, 0.667, 0.667]
        );
        // Four zones: the heavy one holds at most one of three.
        assert_eq!(
            shares(&[(300, 0), (100, 1), (100, 2), (100, 3)], 3),
            vec![1.0, 0.667, 0.667, 0.667]
        );
    }
}
