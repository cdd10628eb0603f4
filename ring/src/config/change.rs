//! Config transitions: staged ring changes become a joint config, which ends in a switch or an abort.
//!
//! Invariant: each of these functions returns the **next** version, and [`follows`] accepts exactly what they
//! can return, so every acceptor rejects a faulty proposal. The protocol decides which node may propose each
//! transition, and when.
//!
//! Source: joint consensus (Ongaro, "Consensus: Bridging Theory and Practice", section 4.3).

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::config::address::is_address_change;
use crate::config::extensions::Extensions;
use crate::config::recovery::is_forced_recovery;
use crate::config::region::Replicas;
use crate::config::{
    Bucket, BucketId, Config, ConfigError, ConfigVersion, Member, NodeId, Quorum, RingVersion,
};
use crate::placement::next_tables::{TableKeys, fresh_tables};
use crate::placement::owner_table::OwnerTable;

mod participants;
mod running;
mod staging;

pub use self::participants::Participants;
pub use self::running::RunningChange;
pub use self::staging::{stage, stage_around};

/// One change of the ring; several may be staged into one plan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "change", rename_all = "lowercase")]
pub enum RingChange {
    /// Adds a node that is waiting to join.
    Join {
        /// The joining node.
        node: NodeId,
    },
    /// Decommissions a member, which hands its data to the others.
    Leave {
        /// The leaving member.
        node: NodeId,
    },
    /// Removes a dead member without waiting for it.
    Remove {
        /// The dead member.
        node: NodeId,
    },
    /// Removes a dead member and adds a node that is waiting to join.
    Replace {
        /// The dead member.
        dead: NodeId,
        /// Its replacement.
        by: NodeId,
    },
    /// Changes a member's share of the ring.
    Reweigh {
        /// The member.
        node: NodeId,
        /// The new weight, 1..=10,000.
        weight: u32,
    },
    /// Moves a member to another failure domain.
    Rezone {
        /// The member.
        node: NodeId,
        /// The new zone.
        zone: String,
    },
    /// Changes a bucket's replication factor.
    Replicas {
        /// The bucket's name.
        bucket: String,
        /// The new replication factor, 1..=16.
        n: u8,
    },
    /// Changes the regions of a bucket, or its replica counts in them.
    Regions {
        /// The bucket's name.
        bucket: String,
        /// The new replicas.
        replicas: Replicas,
        /// The read quorum from the start of the change on; see [`Config::quorums_after`] for the default.
        r: Option<Quorum>,
        /// The same for writes.
        w: Option<Quorum>,
    },
    /// Evens out the members' loads, which changes with members down leave uneven.
    Rebalance,
}

/// How the last change of the ring ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LastChange {
    /// The ring version under which its joint phase began.
    pub ring: RingVersion,
    /// The outcome.
    pub end: ChangeEnd,
}

/// How a change of the ring ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangeEnd {
    /// The target ring became the current ring.
    Switched,
    /// An operator aborted it.
    Aborted,
    /// The target ring lacked a reachable quorum for too long.
    NoTargetQuorum,
}

/// Why changes cannot be staged.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[allow(missing_docs)] // the error messages document the variants
pub enum StageError {
    #[error("a ring change is running: wait for it, or abort it first")]
    Running,
    #[error("nothing would change")]
    Nothing,
    #[error("node {node} is not a member of the ring")]
    NoMember { node: NodeId },
    #[error("node {node} is already a member")]
    IsMember { node: NodeId },
    #[error("node {node} is not waiting to join: start it with --join, then retry")]
    NotWaiting { node: NodeId },
    #[error("node {node} appears in more than one change")]
    Twice { node: NodeId },
    #[error("no members would remain in the ring")]
    NobodyLeft,
    #[error("bucket `{bucket}` does not exist")]
    NoBucket { bucket: String },
    #[error("r or w of bucket `{bucket}` exceeds n = {n}: lower it first")]
    QuorumAboveReplicas { bucket: String, n: u8 },
    #[error(
        "region `{region}` would have no members, but bucket `{bucket}` has replicas there: change its replicas first"
    )]
    RegionInUse { region: String, bucket: String },
    #[error("bucket `{bucket}` spans regions: set its replicas by region instead of n")]
    SpansRegions { bucket: String },
    #[error(
        "with the new replicas, some keys would have no quorum while members are down: start those members, or remove them first"
    )]
    TooFewUp,
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    NotFinalized(#[from] crate::config::version::NotFinalized),
}

impl Config {
    /// Returns a bucket's replication factor in the target ring, which is the current one unless it is changing.
    #[must_use]
    pub fn target_replicas(&self, bucket: &Bucket) -> u8 {
        let at = self
            .target_n
            .binary_search_by_key(&bucket.id, |(id, _)| *id);
        at.ok().map_or(bucket.n, |at| self.target_n[at].1)
    }

    /// Returns the next config, in which the target ring is current. `None` outside a joint phase.
    #[must_use]
    pub fn switched(&self) -> Option<Self> {
        let target = self.target.clone()?;
        let mut next = self.ended(ChangeEnd::Switched);
        next.first_region = self.first_region_of(&target);
        next.current = target;
        next.recovering.clone_from(&self.recovering);
        next.extensions.holes.clone_from(&self.extensions.holes);
        next.extensions.holes.lost = self.losses();
        next.prune_recovering();
        let holders = &mut next.extensions.hint_holders;
        holders.retain(|node| next.current.iter().any(|member| member.id == node));
        next.tables.clone_from(&self.target_tables);
        for bucket in &mut next.buckets {
            bucket.n = self.target_replicas(bucket);
            bucket.replicas = self.target_setting(bucket).clone();
        }
        next.record_switch(self);
        Some(next)
    }

    /// Returns the next config, which aborts the ring change. `None` outside a joint phase or in a forced recovery.
    #[must_use]
    pub fn aborted(&self, why: ChangeEnd) -> Option<Self> {
        self.target.as_ref().filter(|_| !self.is_forced())?;
        Some(self.ended(why))
    }

    pub(crate) fn ended(&self, end: ChangeEnd) -> Self {
        let last = LastChange {
            ring: self.change_begun().unwrap_or(self.ring_version),
            end,
        };
        let mut next = Self {
            target: None,
            target_n: Vec::new(),
            target_regions: Vec::new(),
            abandoned: Vec::new(),
            target_tables: Vec::new(),
            last_change: Some(last),
            ..self.reissued()
        };
        next.extensions.running_change = RunningChange::default();
        next.prune_recovering();
        next
    }

    /// Removes former members from the recovering list.
    fn prune_recovering(&mut self) {
        let mut recovering = std::mem::take(&mut self.recovering);
        recovering.retain(|&id| self.member(id).is_some());
        self.extensions.holes.retain(&recovering);
        self.recovering = recovering;
    }

    /// Returns the same ring and phase under a new ring version that lists `node` as recovering. The version
    /// rises even if it is already listed, since it may have lost more records. `None` if it is not a member.
    #[must_use]
    pub fn with_recovering(&self, node: NodeId) -> Option<Self> {
        self.member(node)?;
        let mut next = self.reissued();
        if let Err(at) = next.recovering.binary_search(&node) {
            next.recovering.insert(at, node);
        }
        next.extensions.holes.widen(node);
        next.extensions.change_logs.count_failure();
        next.record_lost_logs(&[node]);
        Some(next)
    }

    /// Returns the same ring under a new ring version that no longer lists `node` as recovering. `None` if it
    /// is not listed.
    #[must_use]
    pub fn recovered(&self, node: NodeId) -> Option<Self> {
        let at = self.recovering.binary_search(&node).ok()?;
        let mut next = self.reissued();
        next.recovering.remove(at);
        next.extensions.holes.lost = self.losses();
        next.prune_recovering();
        Some(next)
    }

    /// Returns the same ring under a new ring version, which invalidates acks and responses from the old one.
    #[must_use]
    pub fn reissued(&self) -> Self {
        let version = ConfigVersion(self.version.0 + 1);
        Self {
            version,
            ring_version: RingVersion(version.0),
            ..self.clone()
        }
    }

    /// Returns the next config with these buckets (sorted here) and the same ring. Unused owner tables are
    /// dropped. If a bucket is the first with its n, its owners are computed until the next ring change.
    ///
    /// Deleting a bucket still raises the ring version, so that no node drops its data while a write to it may
    /// be in flight. During a ring change, the end of the change raises it instead.
    #[must_use]
    pub fn with_buckets(&self, mut buckets: Vec<Bucket>, next_bucket: BucketId) -> Self {
        buckets.sort_by(|a, b| a.name.cmp(&b.name));
        let ids: BTreeSet<BucketId> = buckets.iter().map(|bucket| bucket.id).collect();
        let stays = |bucket: &Bucket| ids.contains(&bucket.id);
        let version = ConfigVersion(self.version.0 + 1);
        let ring_version = if self.target.is_some() || self.buckets.iter().all(stays) {
            self.ring_version
        } else {
            RingVersion(version.0)
        };
        let mut next = Self {
            version,
            ring_version,
            buckets,
            next_bucket,
            ..self.clone()
        };
        next.extensions.retain_buckets(&next.buckets);
        next.tables = used(&self.tables, &next.table_keys(Self::placement));
        next.target_tables = used(
            &self.target_tables,
            &next.table_keys(Self::target_placement),
        );
        next
    }

    /// Returns the next config with these members (sorted here), for a cluster without keys. No data has to
    /// move, so owners are spread as evenly as possible.
    #[must_use]
    pub fn regrouped(&self, members: Vec<Member>) -> Self {
        let mut next = self.with_members(members);
        next.tables = fresh_tables(&next);
        next
    }
}

fn used(tables: &[OwnerTable], keys: &TableKeys) -> Vec<OwnerTable> {
    let is_used = |table: &&OwnerTable| keys.contains(&(table.region().to_owned(), table.n()));
    tables.iter().filter(is_used).cloned().collect()
}

/// Whether `next` can be the version after `decided`.
#[must_use]
pub fn follows(decided: &Config, next: &Config) -> bool {
    let fixed = next.version == ConfigVersion(decided.version.0 + 1)
        && next.cluster == decided.cluster
        && next.seed == decided.seed
        && next.secret == decided.secret
        && next.partition_bits == decided.partition_bits;
    if !fixed || decided.extensions.check_change(&next.extensions).is_err() {
        return false;
    }
    let shifts_time = decided.extensions.clock != next.extensions.clock;
    let needs_drain = |bucket: &Bucket| {
        next.bucket_by_id(bucket.id).is_some()
            && (decided.layout(bucket.id) != next.layout(bucket.id)
                || decided.change_log_bytes(bucket.id) != next.change_log_bytes(bucket.id))
    };
    let toggles = |bucket: &Bucket| decided.is_read_only(bucket.id) != next.is_read_only(bucket.id);
    let toggles_read_only = next.buckets.iter().any(toggles);
    let needs_drain = decided.buckets.iter().any(needs_drain);
    // Other extensions may change along with any step.
    let decided = Config {
        extensions: Extensions {
            running_change: decided.extensions.running_change.clone(),
            ..next.extensions.clone()
        },
        ..decided.clone()
    };
    if shifts_time {
        return decided.reissued() == *next;
    }
    if !needs_drain
        && next.supports(crate::Feature::LostBuckets)
        && (is_joint(&decided, next) || is_forced_recovery(&decided, next))
    {
        return true;
    }
    if needs_drain || toggles_read_only {
        let unraised = Config {
            ring_version: decided.ring_version,
            ..next.clone()
        };
        return (decided.target.is_none() || !needs_drain)
            && next.ring_version.0 == next.version.0
            && is_plain(&decided, &unraised);
    }
    let allowed = [
        is_plain,
        is_joint,
        is_end,
        is_recovery,
        is_upgrade,
        is_address_change,
        is_forced_recovery,
    ];
    allowed.iter().any(|is_such| is_such(&decided, next))
}

fn is_upgrade(decided: &Config, next: &Config) -> bool {
    decided.target.is_none()
        && next.cluster_version > decided.cluster_version
        && decided.finalized(next.cluster_version) == *next
}

/// Whether `next` only creates or deletes buckets, or changes bucket settings that move no data.
fn is_plain(decided: &Config, next: &Config) -> bool {
    let keeps = |bucket: &Bucket| match decided.bucket_by_id(bucket.id) {
        Some(before) => before.n == bucket.n && before.replicas == bucket.replicas,
        None => bucket.id >= decided.next_bucket && bucket.id < next.next_bucket,
    };
    decided.with_buckets(next.buckets.clone(), next.next_bucket) == *next
        && next.next_bucket >= decided.next_bucket
        && next.buckets.iter().all(keeps)
}

/// Whether `next` begins a ring change, or amends the running one.
pub(crate) fn is_joint(decided: &Config, next: &Config) -> bool {
    let mut begun = Config {
        target: next.target.clone(),
        target_n: next.target_n.clone(),
        target_regions: next.target_regions.clone(),
        abandoned: next.abandoned.clone(),
        target_tables: next.target_tables.clone(),
        ..decided.reissued()
    };
    let running = &mut begun.extensions.running_change;
    running.clone_from(&next.extensions.running_change);
    begun.prune_recovering();
    for (bucket, later) in begun.buckets.iter_mut().zip(&next.buckets) {
        if *next.target_setting(later) != later.replicas {
            (bucket.r, bucket.w) = (later.r, later.w);
        }
    }
    let amends = decided.is_amendable() && next.change_begun() == decided.change_begun();
    (decided.target.is_none() || amends) && begun == *next
}

fn is_end(decided: &Config, next: &Config) -> bool {
    match next.last_change.map(|last| last.end) {
        _ if decided.target.is_none() => decided.reissued() == *next,
        Some(ChangeEnd::Switched) => decided.switched().as_ref() == Some(next),
        Some(why) => decided.aborted(why).as_ref() == Some(next),
        None => false,
    }
}

/// Whether `next` only reissues the ring with an updated recovering list. Allowed in a joint phase too.
fn is_recovery(decided: &Config, next: &Config) -> bool {
    let changed = Config {
        recovering: next.recovering.clone(),
        ..decided.reissued()
    };
    let concerns = !decided.recovering.is_empty() || !next.recovering.is_empty();
    concerns && changed == *next
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::config::{ClusterId, Secret};

    fn member(id: u64) -> Member {
        Member {
            id: NodeId(id),
            name: format!("node-{id}"),
            zone: String::new(),
            weight: 100,
            peer: format!("127.0.0.1:{}", 7000 + id),
            http: format!("127.0.0.1:{}", 8000 + id),
            region: crate::DEFAULT_REGION.to_owned(),
        }
    }

    fn three() -> Config {
        let alone = Config::bootstrap(ClusterId(1), (7, Secret([0; 32])), 4, member(1));
        alone.with_members((1..=3).map(member).collect())
    }

    fn waiting(ids: &[u64]) -> BTreeMap<NodeId, Member> {
        ids.iter().map(|id| (NodeId(*id), member(*id))).collect()
    }

    fn ids(members: &[Member]) -> Vec<u64> {
        members.iter().map(|m| m.id.0).collect()
    }

    #[test]
    fn several_changes_form_one_joint_config() {
        let before = three();
        let changes = [
            RingChange::Join { node: NodeId(4) },
            RingChange::Replace {
                dead: NodeId(2),
                by: NodeId(5),
            },
            RingChange::Reweigh {
                node: NodeId(1),
                weight: 200,
            },
            RingChange::Replicas {
                bucket: "default".into(),
                n: 2,
            },
        ];
        let joint = stage(&before, &changes, &waiting(&[4, 5])).expect("staged");
        assert!(follows(&before, &joint));
        assert_eq!(joint.current, before.current, "the old ring stays current");
        assert_eq!(joint.abandoned, [NodeId(2)]);
        let after = joint.switched().expect("joint");
        assert!(follows(&joint, &after));
        assert_eq!(ids(&after.current), [1, 3, 4, 5]);
        assert_eq!(after.current[0].weight, 200);
        assert_eq!(after.bucket("default").map(|b| b.n), Some(2));
        assert_eq!(after.target, None);
        let taken_back = joint.aborted(ChangeEnd::NoTargetQuorum).expect("joint");
        assert!(follows(&joint, &taken_back));
        assert_eq!(taken_back.current, before.current);
        assert_eq!(taken_back.bucket("default").map(|b| b.n), Some(3));
        assert!(taken_back.ring_version > joint.ring_version);
    }

    #[test]
    fn invalid_changes_report_the_reason() {
        let before = three();
        let stage = |changes: &[RingChange]| stage(&before, changes, &waiting(&[4]));
        let node = NodeId(9);
        let leave = |id| RingChange::Leave { node: NodeId(id) };
        assert_eq!(stage(&[leave(9)]), Err(StageError::NoMember { node }));
        assert_eq!(
            stage(&[RingChange::Join { node }]),
            Err(StageError::NotWaiting { node })
        );
        assert_eq!(
            stage(&[leave(1), leave(2), leave(3)]),
            Err(StageError::NobodyLeft)
        );
        assert_eq!(
            stage(&[leave(1), leave(1)]),
            Err(StageError::Twice { node: NodeId(1) })
        );
        assert_eq!(stage(&[]), Err(StageError::Nothing));
        let reweigh = RingChange::Reweigh {
            node: NodeId(1),
            weight: 0,
        };
        assert!(matches!(stage(&[reweigh]), Err(StageError::Config(_))));
    }

    #[test]
    fn recovering_member_raises_ring_version() {
        let base = three();
        let lost = base.with_recovering(NodeId(2)).expect("a member");
        assert!(lost.recovers(NodeId(2)) && !lost.recovers(NodeId(1)));
        assert_eq!(lost.ring_version, RingVersion(lost.version.0));
        assert!(lost.validate().is_ok() && follows(&base, &lost));
        assert!(base.with_recovering(NodeId(9)).is_none(), "no member");

        // It may lose records again, which takes another ring version.
        let again = lost.with_recovering(NodeId(2)).expect("a member");
        assert_eq!(again.recovering, [NodeId(2)]);
        assert!(follows(&lost, &again) && again.ring_version > lost.ring_version);

        let leave = RingChange::Leave { node: NodeId(3) };
        let joint = stage(&lost, &[leave], &BTreeMap::new()).expect("staged");
        assert!(follows(&lost, &joint) && joint.recovers(NodeId(2)));
        let both = joint.with_recovering(NodeId(3)).expect("a member");
        assert_eq!(both.target, joint.target);
        assert!(follows(&joint, &both));

        // A former member leaves the recovering list.
        let switched = both.switched().expect("joint");
        assert_eq!(switched.recovering, [NodeId(2)]);
        assert!(switched.validate().is_ok() && follows(&both, &switched));
        let aborted = both.aborted(ChangeEnd::Aborted).expect("joint");
        assert_eq!(aborted.recovering, [NodeId(2), NodeId(3)]);
        assert!(follows(&both, &aborted));

        let back = switched.recovered(NodeId(2)).expect("it is recovering");
        assert!(back.recovering.is_empty() && follows(&switched, &back));
        assert!(back.recovered(NodeId(2)).is_none());
    }

    #[test]
    fn recovering_list_must_be_sorted_members() {
        let mut config = three();
        config.recovering = vec![NodeId(2), NodeId(1)];
        assert_eq!(config.validate(), Err(ConfigError::BadRecovering));
        config.recovering = vec![NodeId(7)];
        assert_eq!(config.validate(), Err(ConfigError::BadRecovering));
        let base = three();
        let mut same_ring = base.with_recovering(NodeId(2)).expect("a member");
        same_ring.ring_version = base.ring_version;
        assert!(!follows(&base, &same_ring), "old acks would count");
    }

    #[test]
    fn follows_rejects_invalid_transitions() {
        let before = three();
        let other_members = before.with_members(vec![member(1), member(2)]);
        assert!(
            !follows(&before, &other_members),
            "membership changes need a joint phase"
        );
        let joint = stage(
            &before,
            &[RingChange::Leave { node: NodeId(3) }],
            &waiting(&[]),
        )
        .expect("staged");
        let mut other_target = joint.reissued();
        other_target.target = Some(vec![member(1)]);
        assert!(!follows(&joint, &other_target), "one change at a time");
        let mut half = joint.switched().expect("joint");
        half.current = vec![member(1)];
        assert!(!follows(&joint, &half), "a switch goes to the target");
        let mut buckets = joint.buckets.clone();
        buckets[0].n = 2;
        let moved = joint.with_buckets(buckets, joint.next_bucket);
        assert!(!follows(&joint, &moved), "changing n moves data");
        let mut buckets = joint.buckets.clone();
        buckets.push(Bucket::new(joint.next_bucket, "photos"));
        let next_bucket = BucketId(joint.next_bucket.0 + 1);
        let more = joint.with_buckets(buckets, next_bucket);
        assert!(follows(&joint, &more), "buckets can be created at any time");
        assert_eq!(more.ring_version, joint.ring_version);
        let fewer = more.with_buckets(joint.buckets.clone(), next_bucket);
        assert!(follows(&more, &fewer), "and deleted at any time");
        assert_eq!(fewer.ring_version, joint.ring_version);
        let none = before.with_buckets(Vec::new(), next_bucket);
        assert!(follows(&before, &none));
        assert_eq!(
            none.ring_version.0, none.version.0,
            "in-flight writes to deleted buckets must drain"
        );
        assert!(follows(&before, &before.reissued()));
    }
}
