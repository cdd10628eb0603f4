//! Regions: groups of members that share a local network, and the replicas that a bucket keeps in each.
//!
//! Invariants: a member's region never changes; every region that a bucket names has a member in that ring.

use std::collections::BTreeMap;

use crate::config::version::Feature;
use crate::config::{Bucket, Config, ConfigError, ConflictMode, Member, NodeId, Quorum};

mod replicas;
mod stored;

pub use self::replicas::Replicas;
pub use self::stored::StoredRegions;

/// The region of a node that was started without one.
pub const DEFAULT_REGION: &str = "default";

pub(crate) fn default_region() -> String {
    DEFAULT_REGION.to_owned()
}

/// Returns whether `name` is a valid region name: 1–32 bytes of `a-z 0-9 _ -`.
#[must_use]
pub fn is_region_name(name: &str) -> bool {
    name.len() <= 32 && crate::config::is_bucket_name(name)
}

fn check_name(name: &str) -> Result<(), ConfigError> {
    if is_region_name(name) {
        return Ok(());
    }
    let name = name.chars().take(64).collect();
    Err(ConfigError::BadRegionName { name })
}

/// Returns the members of a region, in the same order.
pub(crate) fn members_in(members: &[Member], region: &str) -> Vec<Member> {
    let inside = members.iter().filter(|member| member.region == region);
    inside.cloned().collect()
}

pub(crate) fn count_in(members: &[Member], region: &str) -> usize {
    members.iter().filter(|m| m.region == region).count()
}

fn sizes<'a>(members: impl IntoIterator<Item = &'a Member>) -> BTreeMap<&'a str, usize> {
    let mut sizes = BTreeMap::new();
    for member in members {
        *sizes.entry(member.region.as_str()).or_default() += 1;
    }
    sizes
}

/// Checks that each region of `replicas` has a member.
fn check_known(replicas: &Replicas, members: &[Member]) -> Result<(), ConfigError> {
    let is_empty = |(region, _): &(&str, u8)| members.iter().all(|m| m.region != *region);
    let Some((region, _)) = replicas.iter().find(is_empty) else {
        return Ok(());
    };
    let known: Vec<&str> = sizes(members).into_keys().collect();
    Err(ConfigError::UnknownRegion {
        region: region.to_owned(),
        known: known.join(", "),
    })
}

/// The effect of losing a region on a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RegionLoss {
    /// The other regions that store the bucket can still read and write with the bucket's default quorums.
    Available,
    /// Replicas remain, but too few for the default quorums.
    Unavailable,
    /// No replica remains.
    DataLost,
}

impl Bucket {
    /// Returns whether the bucket has replicas in several regions of the current ring.
    #[must_use]
    pub fn spans_regions(&self) -> bool {
        self.replicas.len() > 1
    }

    /// Returns the default `r` and `w` after a change to `replicas`. When the bucket begins to span regions,
    /// `quorum` becomes `local`, which keeps its latency and availability.
    #[must_use]
    pub fn quorums_with(&self, replicas: &Replicas) -> (Quorum, Quorum) {
        let adapt = |quorum| match quorum {
            Quorum::Quorum if !self.spans_regions() => replicas.default_quorum(self.conflict),
            other => other,
        };
        (adapt(self.r), adapt(self.w))
    }
}

impl Config {
    /// Returns the regions of both rings: the first region, then the others by name.
    #[must_use]
    pub fn regions(&self) -> Vec<&str> {
        let mut regions: Vec<&str> = sizes(self.all_members()).into_keys().collect();
        regions.sort_by_key(|region| *region != self.first_region);
        regions
    }

    /// Returns whether the members of both rings are in more than one region.
    #[must_use]
    pub fn has_regions(&self) -> bool {
        self.all_members().any(|m| m.region != self.first_region)
    }

    /// Returns a member's region.
    #[must_use]
    pub fn region_of(&self, node: NodeId) -> Option<&str> {
        self.member(node).map(|member| member.region.as_str())
    }

    /// Returns a bucket's replicas in the current ring, by region.
    #[must_use]
    pub fn placement(&self, bucket: &Bucket) -> Replicas {
        bucket.replicas.or_in(&self.first_region, bucket.n)
    }

    /// Returns a bucket's replicas in the target ring, by region. They are the current ones unless they are changing.
    #[must_use]
    pub fn target_placement(&self, bucket: &Bucket) -> Replicas {
        self.target_setting(bucket)
            .or_in(&self.first_region, self.target_replicas(bucket))
    }

    /// Returns the value of [`Bucket::replicas`] in the target ring.
    #[must_use]
    pub fn target_setting<'a>(&'a self, bucket: &'a Bucket) -> &'a Replicas {
        let changes = &self.target_regions;
        let at = changes.binary_search_by_key(&bucket.id, |(id, _)| *id);
        at.map_or(&bucket.replicas, |at| &changes[at].1)
    }

    /// Returns whether the bucket has replicas in `region`, in either ring.
    #[must_use]
    pub fn is_stored_in(&self, bucket: &Bucket, region: &str) -> bool {
        let holds = |replicas: &Replicas| {
            replicas.get(region) > 0 || (replicas.is_empty() && region == self.first_region)
        };
        holds(&bucket.replicas) || holds(self.target_setting(bucket))
    }

    /// Returns the number of replicas of a key in each region: in the current ring, and in the target ring.
    /// A region has no more replicas than members.
    #[must_use]
    pub fn placed(&self, bucket: &Bucket) -> (Replicas, Replicas) {
        let capped = |replicas: Replicas, members: &[Member]| {
            let cap = |(region, n)| (region, count_in(members, region).min(usize::from(n)) as u8);
            replicas.iter().map(cap).collect()
        };
        let target = self.target.as_ref().unwrap_or(&self.current);
        (
            capped(self.placement(bucket), &self.current),
            capped(self.target_placement(bucket), target),
        )
    }

    /// Returns what happens to a bucket when all nodes of `region` are lost.
    #[must_use]
    pub fn region_loss(&self, bucket: &Bucket, region: &str) -> RegionLoss {
        let (regions, rules) = (self.regions(), self.quorum_rules(bucket));
        let (current, target) = self.placed(bucket);
        let serves = |placed: &Replicas, own: usize| {
            let counts: Vec<usize> = regions.iter().map(|it| placed.get(it).into()).collect();
            let left = |at: usize| if regions[at] == region { 0 } else { counts[at] };
            let total: usize = (0..counts.len()).map(left).sum();
            let mut requirements = rules.requirements(&counts, Some(own)).into_iter();
            requirements.all(|it| it.region.map_or(total, left) >= it.replicas)
        };
        let remains = |at: &usize| regions[*at] != region && current.get(regions[*at]) > 0;
        let mut remaining = (0..regions.len()).filter(remains).peekable();
        if remaining.peek().is_none() {
            RegionLoss::DataLost
        } else if remaining.all(|own| serves(&current, own) && serves(&target, own)) {
            RegionLoss::Available
        } else {
            RegionLoss::Unavailable
        }
    }

    /// Returns whether `node` reaches a majority of all voters, or of those in its region.
    pub fn has_serving_majority(&self, node: NodeId, is_alive: impl Fn(NodeId) -> bool) -> bool {
        let has_majority = |region: Option<&str>| {
            let voters = || {
                self.voters()
                    .filter(|m| region.is_none_or(|region| m.region == region))
            };
            let alive = voters().filter(|m| m.id == node || is_alive(m.id));
            2 * alive.count() > voters().count()
        };
        has_majority(None) || has_majority(self.region_of(node))
    }

    /// Returns the first region of a ring with these members: the present one if it remains, or else the largest.
    pub(crate) fn first_region_of(&self, members: &[Member]) -> String {
        let sizes = sizes(members);
        let largest = sizes.iter().rev().max_by_key(|(_, size)| **size);
        match largest {
            Some((region, _)) if !sizes.contains_key(self.first_region.as_str()) => {
                (*region).to_owned()
            }
            _ => self.first_region.clone(),
        }
    }

    pub(crate) fn validate_regions(&self) -> Result<(), ConfigError> {
        let is_regional = |bucket: &Bucket| bucket.r.is_regional() || bucket.w.is_regional();
        if self.uses_regions() || self.buckets.iter().any(is_regional) {
            self.require(Feature::Regions)?;
        }
        for member in self.current.iter().chain(self.target.iter().flatten()) {
            check_name(&member.region)?;
        }
        check_known(
            &Replicas::default().or_in(&self.first_region, 1),
            &self.current,
        )?;
        for member in self.target.iter().flatten() {
            let before = self.current.binary_search_by_key(&member.id, |m| m.id);
            if before.is_ok_and(|at| self.current[at].region != member.region) {
                return Err(replicas::invalid("a member cannot change its region"));
            }
        }
        for (_, replicas) in &self.target_regions {
            replicas.validate()?;
        }
        for bucket in &self.buckets {
            if bucket.conflict == ConflictMode::Linearizable
                && [bucket.r, bucket.w].contains(&Quorum::LOCAL)
            {
                return Err(ConfigError::LocalLinearizable);
            }
            if !bucket.replicas.is_empty() {
                bucket.replicas.validate()?;
            }
            let (current, target) = (self.placement(bucket), self.target_placement(bucket));
            if (current.total(), target.total()) != (bucket.n, self.target_replicas(bucket)) {
                return Err(replicas::invalid("n is not their total"));
            }
            check_known(&current, &self.current)?;
            check_known(&target, self.target.as_ref().unwrap_or(&self.current))?;
        }
        Ok(())
    }
}
