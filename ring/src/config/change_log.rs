//! The bucket setting `changes`: whether each node logs the keys that it stores, for the change stream.
//!
//! A node's log is lost with the node. The config counts such losses for the cursors of cluster versions that have no
//! [history](crate::config::log_history) of them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::extensions::Section;
use crate::config::version::Feature;
use crate::config::{Bucket, BucketId, Config, NodeId, REPLICAS_MAX, RingVersion};

/// The minimum of [`ChangeLog::bytes_max`]. It holds a few entries of the longest keys.
pub const CHANGE_LOG_BYTES_MIN: u64 = 4 << 10;
/// The maximum of [`ChangeLog::bytes_max`].
pub const CHANGE_LOG_BYTES_MAX: u64 = 1 << 40;

/// The change log of one bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeLog {
    /// The log's maximum size on each node, in bytes.
    pub bytes_max: u64,
    /// The ring version under which it was switched on.
    pub since: RingVersion,
    /// The logs that were lost since then.
    pub losses: LogLosses,
}

/// Counts of lost logs. They never decrease.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogLosses {
    /// Members that began to hand over their data. Their logs stay readable until the ring change ends.
    pub departures: u64,
    /// Members that were removed by force or began to recover. A lower replica count adds [`REPLICAS_MAX`].
    pub failures: u64,
}

/// The change logs of all buckets.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ChangeLogs(BTreeMap<BucketId, ChangeLog>);

impl ChangeLogs {
    /// Returns the buckets that have a log, in order.
    pub fn iter(&self) -> impl Iterator<Item = (BucketId, &ChangeLog)> {
        self.0.iter().map(|(bucket, log)| (*bucket, log))
    }

    pub(crate) fn count_failure(&mut self) {
        for log in self.0.values_mut() {
            log.losses.failures += 1;
        }
    }
}

impl Section for ChangeLogs {
    const FEATURE: Feature = Feature::ChangeStream;

    fn validate(&self, config: &Config) -> Result<(), String> {
        for (id, log) in &self.0 {
            if config.bucket_by_id(*id).is_none() {
                return Err(format!("bucket {} does not exist", id.0));
            }
            if !(CHANGE_LOG_BYTES_MIN..=CHANGE_LOG_BYTES_MAX).contains(&log.bytes_max) {
                return Err("`changes` must be from 4KiB to 1TiB, or off".to_owned());
            }
        }
        Ok(())
    }

    fn may_become(&self, next: &Self) -> bool {
        self.0.iter().all(|(id, old)| {
            next.0.get(id).is_none_or(|new| {
                new.since == old.since
                    && new.losses.departures >= old.losses.departures
                    && new.losses.failures >= old.losses.failures
            })
        })
    }

    fn retain_buckets(&mut self, buckets: &[Bucket]) {
        self.0
            .retain(|id, _| buckets.iter().any(|bucket| bucket.id == *id));
    }
}

impl Config {
    /// Returns a bucket's change log, if it has one.
    #[must_use]
    pub fn change_log(&self, bucket: BucketId) -> Option<&ChangeLog> {
        self.extensions.change_logs.0.get(&bucket)
    }

    /// Returns the size of a bucket's change log in bytes; 0 if it has none.
    #[must_use]
    pub fn change_log_bytes(&self, bucket: BucketId) -> u64 {
        self.change_log(bucket).map_or(0, |log| log.bytes_max)
    }

    /// Sets the log's size for a bucket that this config creates; 0 for no log.
    pub fn set_initial_change_log(&mut self, bucket: BucketId, bytes_max: u64) {
        let logs = &mut self.extensions.change_logs.0;
        if bytes_max == 0 {
            logs.remove(&bucket);
            return;
        }
        let new = ChangeLog {
            bytes_max,
            since: self.ring_version,
            losses: LogLosses::default(),
        };
        logs.entry(bucket).or_insert(new).bytes_max = bytes_max;
    }

    /// Sets the log's size for an existing bucket in this config; 0 for no log. The ring version rises, so that
    /// writes under the old setting have drained before a node serves or trims its log.
    pub fn set_change_log(&mut self, bucket: BucketId, bytes_max: u64) {
        self.ring_version.0 = self.version.0;
        self.set_initial_change_log(bucket, bytes_max);
    }

    /// Returns the members that are handing over their data in order to leave.
    pub fn departing(&self) -> impl Iterator<Item = NodeId> {
        let target = self.target.as_ref().unwrap_or(&self.current);
        self.current.iter().map(|member| member.id).filter(|id| {
            target.binary_search_by_key(id, |m| m.id).is_err() && !self.abandoned.contains(id)
        })
    }

    /// Returns the number of replicas of a bucket's keys in the current ring and in the target ring.
    #[must_use]
    pub fn replica_counts(&self, bucket: &Bucket) -> (usize, usize) {
        let (current, target) = self.placed(bucket);
        (current.total().into(), target.total().into())
    }

    /// Counts the logs that this new joint config gives up, beyond those that `before` has counted.
    pub(crate) fn count_lost_logs(&mut self, before: &Self) {
        let mut abandoned = self.abandoned.clone();
        abandoned.retain(|node| !before.abandoned.contains(node));
        self.record_lost_logs(&abandoned);
        let is_new = |node: &NodeId| before.departing().all(|other| other != *node);
        let departures = self.departing().filter(is_new).count() as u64;
        for bucket in &self.buckets {
            let (current, target) = self.placed(bucket);
            if let Some(log) = self.extensions.change_logs.0.get_mut(&bucket.id) {
                log.losses.departures += departures;
                log.losses.failures += abandoned.len() as u64;
                // A state that too few replicas had for a read to see it may be on a majority of the
                // remaining ones, which would not log it again.
                if current.shrinks_to(&target) {
                    log.losses.failures += u64::from(REPLICAS_MAX);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::change::{follows, stage};
    use crate::{ClusterId, ClusterVersion, Member, RingChange, Secret};

    const BUCKET: BucketId = BucketId(1);

    fn unlogged(members: u64) -> Config {
        let member = |id| Member {
            id: NodeId(id),
            name: format!("node-{id}"),
            zone: String::new(),
            weight: 100,
            peer: format!("h:{id}"),
            http: format!("h:1{id}"),
            region: crate::DEFAULT_REGION.to_owned(),
        };
        Config::bootstrap(ClusterId(1), (7, Secret([0; 32])), 4, member(1))
            .with_members((1..=members).map(member).collect())
            .finalized(ClusterVersion::LATEST)
    }

    fn resized(config: &Config, bytes_max: u64) -> Config {
        let mut next = config.with_buckets(config.buckets.clone(), config.next_bucket);
        next.set_change_log(BUCKET, bytes_max);
        next
    }

    fn losses(config: &Config) -> (u64, u64) {
        let losses = config.change_log(BUCKET).expect("a log").losses;
        (losses.departures, losses.failures)
    }

    #[test]
    fn setting_needs_a_new_ring_version_and_a_valid_size() {
        let off = unlogged(3);
        let on = resized(&off, 1 << 20);
        assert!(on.validate().is_ok() && follows(&off, &on));
        let mut unraised = on.clone();
        unraised.ring_version = off.ring_version;
        assert!(!follows(&off, &unraised));
        assert!(resized(&off, CHANGE_LOG_BYTES_MIN - 1).validate().is_err());

        let since = |config: &Config| config.change_log(BUCKET).map(|log| log.since);
        assert_eq!(since(&resized(&on, 2 << 20)), since(&on));
        assert!(since(&resized(&resized(&on, 0), 1 << 20)) > since(&on));

        let mut old = on;
        old.cluster_version = Feature::OrderedKeys.version();
        assert!(old.validate().is_err());
    }

    #[test]
    fn ring_changes_and_recoveries_count_lost_logs() {
        let base = resized(&unlogged(5), 1 << 20);
        let leave = |id| RingChange::Leave { node: NodeId(id) };
        let staged = |changes: &[RingChange]| {
            let joint = stage(&base, changes, &BTreeMap::new()).expect("staged");
            assert!(follows(&base, &joint));
            assert!(follows(&joint, &joint.switched().expect("joint")));
            losses(&joint)
        };
        assert_eq!(staged(&[leave(1), leave(2)]), (2, 0));
        let remove = RingChange::Remove { node: NodeId(2) };
        assert_eq!(staged(&[leave(1), remove]), (1, 1));
        assert_eq!(staged(&[leave(1), leave(2), leave(3)]), (3, 16));

        let recovering = base.with_recovering(NodeId(1)).expect("a member");
        assert!(follows(&base, &recovering));
        assert_eq!(losses(&recovering), (0, 1));
    }
}
