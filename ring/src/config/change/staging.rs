//! Turns a list of ring changes into a joint config, which begins a change or amends the running one.

use std::collections::{BTreeMap, BTreeSet};

use super::running::Intent;
use super::{ChangeEnd, RingChange, RunningChange, StageError};
use crate::config::region::{Replicas, count_in};
use crate::config::version::Feature;
use crate::config::{Bucket, BucketId, Config, ConfigError, Member, NodeId, Quorum};
use crate::placement::next_tables::target_tables;

/// Returns the joint config that applies `changes` to `config`. `waiting` holds the nodes waiting to join.
///
/// # Errors
/// Names the invalid change and the reason.
pub fn stage(
    config: &Config,
    changes: &[RingChange],
    waiting: &BTreeMap<NodeId, Member>,
) -> Result<Config, StageError> {
    if config.target.is_some() {
        return Err(StageError::Running);
    }
    stage_around(config, changes, waiting, &BTreeSet::new())
}

/// Like [`stage`], but the members in `absent` keep exactly their partitions, as far as zones and replica counts allow.
///
/// Joins, removals and replacements amend a running change, and an empty list only plans it again. New replicas keep
/// their partitions where they can. If an amendment leaves nothing to change, the result aborts the change.
///
/// # Errors
/// Names the invalid change and the reason.
pub fn stage_around(
    config: &Config,
    changes: &[RingChange],
    waiting: &BTreeMap<NodeId, Member>,
    absent: &BTreeSet<NodeId>,
) -> Result<Config, StageError> {
    let may_amend = |change: &RingChange| {
        use RingChange::{Join, Remove, Replace};
        matches!(change, Join { .. } | Remove { .. } | Replace { .. })
    };
    if config.target.is_some() && !(config.is_amendable() && changes.iter().all(may_amend)) {
        return Err(StageError::Running);
    }
    let members = config.target.as_ref().unwrap_or(&config.current);
    let mut staged = Staged {
        members: members.iter().map(|m| (m.id, m.clone())).collect(),
        named: BTreeSet::new(),
        abandoned: config.abandoned.iter().copied().collect(),
        target_n: config.target_n.iter().copied().collect(),
        target_regions: config.target_regions.iter().cloned().collect(),
        buckets: config.buckets.clone(),
        running: config.extensions.running_change.clone(),
        absent,
    };
    for change in changes {
        staged.add(config, change, waiting)?;
    }
    let target: Vec<Member> = staged.members.values().cloned().collect();
    if target.is_empty() {
        return Err(StageError::NobodyLeft);
    }
    for joiner in target.iter().filter(|m| !config.is_current(m.id)) {
        if target
            .iter()
            .any(|m| m.id != joiner.id && m.peer == joiner.peer)
        {
            let peer = joiner.peer.clone();
            return Err(ConfigError::DuplicatePeer { peer }.into());
        }
    }
    staged.settle_regions(config, &target)?;
    let keeps_members =
        target == config.current && staged.target_n.is_empty() && staged.target_regions.is_empty();
    if keeps_members && !staged.running.rebalances {
        return config
            .aborted(ChangeEnd::NoTargetQuorum)
            .ok_or(StageError::Nothing);
    }
    let mut joint = Config {
        target: Some(target),
        target_n: staged.target_n.into_iter().collect(),
        abandoned: staged.abandoned.into_iter().collect(),
        target_regions: staged.target_regions.into_iter().collect(),
        target_tables: Vec::new(),
        buckets: staged.buckets,
        ..config.reissued()
    };
    joint.prune_recovering();
    let has_new_rules = config.supports(Feature::AbsentMembers);
    if has_new_rules {
        let begun = config.change_begun().or(Some(joint.ring_version));
        joint.extensions.running_change = RunningChange {
            begun,
            ..staged.running
        };
    }
    // Validate first too: computing the owners requires a valid config.
    joint.validate()?;
    joint.count_lost_logs(config);
    joint.freeze_lost_buckets(changes, &config.target_regions);
    let nobody = BTreeSet::new();
    let absent = if has_new_rules { absent } else { &nobody };
    joint.target_tables = target_tables(&joint, config, absent);
    joint.validate()?;
    Ok(joint)
}

impl Config {
    /// Makes each bucket read-only that loses all of its regions in this joint config, unless `changes` or the
    /// change that they amend give it new ones. Its data may not be allowed where it restarts.
    pub(crate) fn freeze_lost_buckets(
        &mut self,
        changes: &[RingChange],
        amended: &[(BucketId, Replicas)],
    ) {
        let target = self.target.as_ref();
        let Some(target) = target.filter(|_| self.supports(Feature::LostBuckets)) else {
            return;
        };
        let is_lost = |bucket: &&Bucket| {
            let is_moved = |change: &RingChange| matches!(change, RingChange::Regions { bucket: name, .. } if *name == bucket.name);
            let placement = self.placement(bucket);
            placement.iter().all(|(it, _)| count_in(target, it) == 0)
                && !changes.iter().any(is_moved)
                && amended.iter().all(|(id, _)| *id != bucket.id)
        };
        let lost: Vec<_> = self
            .buckets
            .iter()
            .filter(is_lost)
            .map(|it| it.id)
            .collect();
        for bucket in lost {
            self.set_read_only(bucket, true);
        }
    }
}

struct Staged<'a> {
    members: BTreeMap<NodeId, Member>,
    named: BTreeSet<NodeId>,
    abandoned: BTreeSet<NodeId>,
    target_n: BTreeMap<BucketId, u8>,
    target_regions: BTreeMap<BucketId, Replicas>,
    /// With the quorums that suit their target replicas.
    buckets: Vec<Bucket>,
    running: RunningChange,
    absent: &'a BTreeSet<NodeId>,
}

impl Staged<'_> {
    fn add(
        &mut self,
        config: &Config,
        change: &RingChange,
        waiting: &BTreeMap<NodeId, Member>,
    ) -> Result<(), StageError> {
        match change {
            RingChange::Join { node } => self.join(config, *node, waiting),
            RingChange::Leave { node } => self.remove_member(*node),
            RingChange::Remove { node } => self.remove(config, *node),
            RingChange::Replace { dead, by } => {
                // A node that started without `--replace` has amended the change already.
                let has_joined =
                    config.is_joining(*by) && !self.running.replacements.contains_key(by);
                self.replace(config, *dead, *by)?;
                if has_joined {
                    self.name(*by)
                } else {
                    self.join(config, *by, waiting)
                }
            }
            RingChange::Rebalance => {
                config.require(Feature::AbsentMembers)?;
                self.running.rebalances = true;
                Ok(())
            }
            RingChange::Reweigh { node, weight } => {
                self.member(*node)?.weight = *weight;
                Ok(())
            }
            RingChange::Rezone { node, zone } => {
                self.member(*node)?.zone.clone_from(zone);
                Ok(())
            }
            RingChange::Replicas { bucket, n } => self.replicas(config, bucket, *n),
            RingChange::Regions {
                bucket,
                replicas,
                r,
                w,
            } => self.regions(config, bucket, replicas, (*r, *w)),
        }
    }

    fn name(&mut self, node: NodeId) -> Result<(), StageError> {
        if self.named.insert(node) {
            Ok(())
        } else {
            Err(StageError::Twice { node })
        }
    }

    /// A member that stays; its weight and its zone may both change.
    fn member(&mut self, node: NodeId) -> Result<&mut Member, StageError> {
        self.members
            .get_mut(&node)
            .ok_or(StageError::NoMember { node })
    }

    fn join(
        &mut self,
        config: &Config,
        node: NodeId,
        waiting: &BTreeMap<NodeId, Member>,
    ) -> Result<(), StageError> {
        self.name(node)?;
        if config.member(node).is_some() {
            return Err(StageError::IsMember { node });
        }
        let member = waiting.get(&node).ok_or(StageError::NotWaiting { node })?;
        self.members.insert(node, member.clone());
        Ok(())
    }

    fn remove_member(&mut self, node: NodeId) -> Result<(), StageError> {
        self.name(node)?;
        match self.members.remove(&node) {
            Some(_) => Ok(()),
            None => Err(StageError::NoMember { node }),
        }
    }

    /// Removes a dead member, even one that was leaving. Removing a joiner also cancels the replacement that it makes.
    fn remove(&mut self, config: &Config, node: NodeId) -> Result<(), StageError> {
        self.name(node)?;
        config.member(node).ok_or(StageError::NoMember { node })?;
        self.members.remove(&node);
        if config.is_current(node) {
            return self
                .abandoned
                .insert(node)
                .then_some(())
                .ok_or(StageError::Running);
        }
        let replaced = self.running.replacements.remove(&node);
        if let Some(member) = replaced.and_then(|dead| config.member(dead)) {
            let intent = self.running.superseded.remove(&member.id);
            if intent != Some(Intent::Remove) {
                self.abandoned.remove(&member.id);
            }
            if let Some(Intent::Keep { weight, zone }) = intent {
                let kept = Member {
                    zone,
                    weight,
                    ..member.clone()
                };
                self.members.insert(member.id, kept);
            }
        }
        Ok(())
    }

    /// Makes room for `by`. If `dead` is a joiner or already has an absent replacement, `by` takes over that role.
    fn replace(&mut self, config: &Config, dead: NodeId, by: NodeId) -> Result<(), StageError> {
        self.name(dead)?;
        config
            .member(dead)
            .ok_or(StageError::NoMember { node: dead })?;
        let earlier = config.replacement_of(dead);
        if earlier.is_some_and(|joiner| !self.absent.contains(&joiner)) {
            return Err(StageError::Running);
        }
        let dropped = earlier.unwrap_or(dead);
        let intent = match self.members.remove(&dropped) {
            Some(Member { weight, zone, .. }) => Intent::Keep { weight, zone },
            None if self.abandoned.contains(&dropped) => Intent::Remove,
            None => Intent::Decommission,
        };
        let inherited = self.running.replacements.remove(&dropped);
        if let Some(member) = inherited.or(config.is_current(dead).then_some(dead)) {
            self.abandoned.insert(member);
            self.running.replacements.insert(by, member);
            self.running.superseded.entry(member).or_insert(intent);
        }
        Ok(())
    }

    fn replicas(&mut self, config: &Config, name: &str, n: u8) -> Result<(), StageError> {
        let bucket = config.bucket(name).ok_or_else(|| StageError::NoBucket {
            bucket: name.to_owned(),
        })?;
        if n == 0 || n > crate::config::REPLICAS_MAX {
            return Err(ConfigError::BadReplicas { n }.into());
        }
        if bucket.spans_regions() {
            return Err(StageError::SpansRegions {
                bucket: name.to_owned(),
            });
        }
        if let Some((region, _)) = bucket.replicas.iter().next() {
            return self.regions(
                config,
                name,
                &Replicas::from_iter([(region, n)]),
                (None, None),
            );
        }
        if !bucket.r.fits(n) || !bucket.w.fits(n) {
            return Err(StageError::QuorumAboveReplicas {
                bucket: name.to_owned(),
                n,
            });
        }
        if n != bucket.n {
            self.target_n.insert(bucket.id, n);
        }
        Ok(())
    }

    fn regions(
        &mut self,
        config: &Config,
        name: &str,
        replicas: &Replicas,
        (r, w): (Option<Quorum>, Option<Quorum>),
    ) -> Result<(), StageError> {
        let bucket = name.to_owned();
        let Some(at) = config.buckets.iter().position(|it| it.name == name) else {
            return Err(StageError::NoBucket { bucket });
        };
        replicas.validate()?;
        let (before, n) = (&config.buckets[at], replicas.total());
        let defaults = config.quorums_after(before, replicas);
        let (r, w) = (r.unwrap_or(defaults.0), w.unwrap_or(defaults.1));
        // They apply to both rings.
        if let Some(n) = [n, before.n]
            .into_iter()
            .find(|&n| !r.fits(n) || !w.fits(n))
        {
            return Err(StageError::QuorumAboveReplicas { bucket, n });
        }
        if *replicas != before.replicas {
            (self.buckets[at].r, self.buckets[at].w) = (r, w);
            self.set_regions(before, replicas.clone());
        }
        Ok(())
    }

    fn set_regions(&mut self, bucket: &Bucket, replicas: Replicas) {
        self.target_n.remove(&bucket.id);
        if replicas.total() != bucket.n {
            self.target_n.insert(bucket.id, replicas.total());
        }
        self.target_regions.insert(bucket.id, replicas);
    }

    /// Checks the buckets' regions against the target members. A region that loses its last members as dead is
    /// dropped from every bucket; one that had no other region continues, empty, in the first region.
    fn settle_regions(&mut self, config: &Config, target: &[Member]) -> Result<(), StageError> {
        let abandoned = self.abandoned.iter();
        let dead: BTreeSet<&str> = abandoned.filter_map(|&id| config.region_of(id)).collect();
        for (at, bucket) in config.buckets.iter().enumerate() {
            let planned = self.target_regions.get(&bucket.id);
            if let Some(replicas) = planned.filter(|_| config.target.is_none()) {
                replicas.check_fit(target)?;
                continue;
            }
            let placement = planned.cloned().unwrap_or_else(|| config.placement(bucket));
            let (kept, gone): (Vec<_>, Vec<_>) = placement
                .iter()
                .partition(|(region, _)| count_in(target, region) > 0);
            if let Some((region, _)) = gone.iter().find(|(region, _)| !dead.contains(region)) {
                return Err(StageError::RegionInUse {
                    region: (*region).to_owned(),
                    bucket: bucket.name.clone(),
                });
            }
            if gone.is_empty() {
                continue;
            }
            let replicas =
                Replicas::from_iter(kept).or_in(&config.first_region_of(target), bucket.n);
            let fitted = |quorum: Quorum| {
                if quorum.fits(replicas.total()) {
                    quorum
                } else {
                    Quorum::Count(replicas.total())
                }
            };
            (self.buckets[at].r, self.buckets[at].w) = (fitted(bucket.r), fitted(bucket.w));
            self.set_regions(bucket, replicas);
        }
        Ok(())
    }
}
