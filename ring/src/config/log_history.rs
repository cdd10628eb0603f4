//! The recent events that affect change logs: which logs were lost, and how the replicas were placed before.
//!
//! A cursor replays the events that it has missed, so it also learns of nodes that joined and left while its consumer
//! was away. Invariant: recording an event twice changes nothing, because acceptors rebuild a proposal on top of its
//! own sections. Source: protocol, section 10.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::config::extensions::Section;
use crate::config::region::Replicas;
use crate::config::version::Feature;
use crate::config::{Bucket, BucketId, Config, Member, NodeId, RingVersion};

/// The maximum total weight of the events. A unit is about 100 bytes.
const WEIGHT_MAX: usize = 256;
const BUCKETS_PER_WEIGHT: usize = 16;

/// The events of all buckets, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogHistory {
    /// Events up to this ring version were dropped.
    forgotten: RingVersion,
    /// A cursor that has read all logs under an event's ring version, or a later one, is not affected by it.
    events: Vec<(RingVersion, Event)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Event {
    /// A member left, was removed by force, or began to recover.
    Lost {
        node: NodeId,
        region: String,
        zone: String,
    },
    Joined(NodeId),
    /// The replica counts of these buckets changed.
    Resized {
        before: Replicas,
        buckets: Vec<BucketId>,
    },
    /// The number of a region's zones changed.
    Zones {
        region: String,
        before: u32,
    },
    /// A member moved to another zone.
    Rezoned,
}

/// A bucket's replicas in one past or present ring.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Period {
    /// The replicas of a key.
    pub replicas: Replicas,
    /// The most of a key's replicas whose logs have been lost since.
    pub lost: Replicas,
}

impl Section for LogHistory {
    const FEATURE: Feature = Feature::LogHistory;

    fn validate(&self, _: &Config) -> Result<(), String> {
        if self.weight() > WEIGHT_MAX {
            return Err("it has too many events".to_owned());
        }
        Ok(())
    }

    fn may_become(&self, next: &Self) -> bool {
        next.forgotten >= self.forgotten
    }
}

impl LogHistory {
    fn weight(&self) -> usize {
        let weights = self.events.iter().map(|(_, event)| match event {
            Event::Resized { buckets, .. } => 1 + buckets.len() / BUCKETS_PER_WEIGHT,
            _ => 1,
        });
        weights.sum()
    }

    fn record(&mut self, ring: RingVersion, event: Event) {
        let entry = (ring, event);
        if ring > self.forgotten && !self.events.contains(&entry) {
            self.events.push(entry);
        }
        while self.weight() > WEIGHT_MAX {
            let oldest = self.events[0].0;
            self.forgotten = oldest.max(self.forgotten);
            self.events.retain(|(ring, _)| *ring > oldest);
        }
    }

    fn after(&self, since: RingVersion) -> impl Iterator<Item = &(RingVersion, Event)> {
        self.events.iter().filter(move |(ring, _)| *ring > since)
    }

    /// Returns the later changes of a bucket's replica counts, each with the counts before it.
    pub fn resizes(
        &self,
        bucket: BucketId,
        since: RingVersion,
    ) -> impl Iterator<Item = (RingVersion, &Replicas)> {
        self.after(since).filter_map(move |entry| match entry {
            (ring, Event::Resized { before, buckets }) if buckets.contains(&bucket) => {
                Some((*ring, before))
            }
            _ => None,
        })
    }
}

fn zone_count(members: &[Member], region: &str) -> u32 {
    let inside = members.iter().filter(|member| member.region == region);
    let zones: BTreeSet<_> = inside.map(|member| &member.zone).collect();
    zones.len() as u32
}

fn loss(member: &Member) -> Event {
    Event::Lost {
        node: member.id,
        region: member.region.clone(),
        zone: member.zone.clone(),
    }
}

impl Config {
    fn record_log_events(&mut self, ring: RingVersion, events: Vec<Event>) {
        let has_logs = self.extensions.change_logs.iter().next().is_some();
        if has_logs && self.supports(Feature::LogHistory) {
            for event in events {
                self.extensions.log_history.record(ring, event);
            }
        }
    }

    /// Records that the logs of these members are lost from this new ring version on.
    pub(crate) fn record_lost_logs(&mut self, nodes: &[NodeId]) {
        let members = nodes.iter().filter_map(|&node| self.member(node));
        self.record_log_events(self.ring_version, members.map(loss).collect());
    }

    /// Records the ring change of `joint`, which this config ends with a switch.
    pub(crate) fn record_switch(&mut self, joint: &Self) {
        let leaving = joint.departing().filter_map(|node| joint.member(node));
        let mut events: Vec<_> = leaving.map(loss).collect();
        for member in &self.current {
            match joint.current.iter().find(|old| old.id == member.id) {
                None => events.push(Event::Joined(member.id)),
                Some(old) if old.zone != member.zone => events.push(Event::Rezoned),
                Some(_) => {}
            }
        }
        for region in joint.regions() {
            let before = zone_count(&joint.current, region);
            if before != zone_count(&self.current, region) {
                let region = region.to_owned();
                events.push(Event::Zones { region, before });
            }
        }
        let mut resized = BTreeMap::<_, Vec<_>>::new();
        for bucket in &joint.buckets {
            let (before, after) = joint.placed(bucket);
            if before != after && joint.change_log(bucket.id).is_some() {
                resized.entry(before).or_default().push(bucket.id);
            }
        }
        let resized = resized.into_iter();
        events.extend(resized.map(|(before, buckets)| Event::Resized { before, buckets }));
        self.record_log_events(joint.ring_version, events);
    }

    /// Returns a bucket's periods from a ring version to the present, oldest first. `None` if the history no longer
    /// reaches back that far.
    #[must_use]
    pub fn log_periods(&self, bucket: &Bucket, since: RingVersion) -> Option<Vec<Period>> {
        let history = &self.extensions.log_history;
        let later = history.after(since).map(|(ring, _)| *ring);
        let starts: BTreeSet<_> = later.chain([since]).collect();
        let periods = starts.into_iter().map(|it| self.log_period(bucket, it));
        (since >= history.forgotten).then(|| periods.collect())
    }

    fn log_period(&self, bucket: &Bucket, start: RingVersion) -> Period {
        let (present, _) = self.placed(bucket);
        let resizes = self.extensions.log_history.resizes(bucket.id, start);
        let placements: Vec<_> = resizes.map(|(_, it)| it).chain([&present]).collect();
        let lost = placements[0].iter().map(|(region, n)| {
            // A region that is taken out of the bucket removes its logs.
            if placements.iter().any(|later| later.get(region) == 0) {
                return (region, n);
            }
            (region, self.lost_replicas(start, region, n))
        });
        Period {
            replicas: placements[0].clone(),
            lost: lost.collect(),
        }
    }

    /// Returns how many of the `n` replicas that a key had in a region at `start` may have lost their logs.
    fn lost_replicas(&self, start: RingVersion, of: &str, n: u8) -> u8 {
        let (mut lost, mut joined) = (BTreeMap::new(), BTreeSet::new());
        let (mut zones, mut is_rezoned) = (None, false);
        for (_, event) in self.extensions.log_history.after(start) {
            match event {
                Event::Lost { node, region, zone } if region == of => _ = lost.insert(node, zone),
                Event::Joined(node) => _ = joined.insert(node),
                Event::Zones { region, before } if region == of => zones = zones.or(Some(*before)),
                Event::Rezoned => is_rezoned = true,
                _ => {}
            }
        }
        lost.retain(|node, _| !joined.contains(node));
        let zones = zones.unwrap_or_else(|| zone_count(&self.current, of));
        // With enough zones, a key has at most one replica in each.
        let count = if zones >= u32::from(n) && !is_rezoned {
            lost.values().collect::<BTreeSet<_>>().len()
        } else {
            lost.len()
        };
        count.min(n.into()) as u8
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::change::{follows, stage};
    use crate::{ChangeEnd, ClusterId, ClusterVersion, RingChange, Secret};

    fn member(id: u64, zones: u64) -> Member {
        Member {
            id: NodeId(id),
            name: format!("node-{id}"),
            zone: format!("zone-{}", id % zones),
            weight: 100,
            peer: format!("h:{id}"),
            http: format!("h:1{id}"),
            region: crate::DEFAULT_REGION.to_owned(),
        }
    }

    fn logged(members: u64, zones: u64) -> Config {
        let mut config = Config::bootstrap(ClusterId(1), (7, Secret([0; 32])), 4, member(1, zones))
            .with_members((1..=members).map(|id| member(id, zones)).collect())
            .finalized(ClusterVersion::LATEST);
        config.set_initial_change_log(BucketId(1), 1 << 20);
        config
    }

    fn joint(config: &Config, changes: &[RingChange]) -> Config {
        let waiting = (20..400).map(|id| (NodeId(id), member(id, 1))).collect();
        let joint = stage(config, changes, &waiting).expect("staged");
        assert!(follows(config, &joint));
        joint
    }

    fn changed(config: &Config, changes: &[RingChange]) -> Config {
        let joint = joint(config, changes);
        let next = joint.switched().expect("joint");
        assert!(follows(&joint, &next) && next.validate().is_ok());
        next
    }

    /// Returns the replicas and the lost logs of each period.
    fn periods(base: &Config, later: &Config) -> Option<Vec<(u8, u8)>> {
        let periods = later.log_periods(&later.buckets[0], base.ring_version)?;
        let totals = |it: &Period| (it.replicas.total(), it.lost.total());
        Some(periods.iter().map(totals).collect())
    }

    fn leave(id: u64) -> RingChange {
        RingChange::Leave { node: NodeId(id) }
    }

    fn replace(dead: u64, by: u64) -> RingChange {
        let (dead, by) = (NodeId(dead), NodeId(by));
        RingChange::Replace { dead, by }
    }

    #[test]
    fn each_replica_counts_once() {
        let base = logged(3, 1);
        let twice = changed(&changed(&base, &[replace(3, 20)]), &[replace(20, 21)]);
        assert_eq!(periods(&base, &twice).unwrap(), [(3, 1), (3, 1), (3, 0)]);
        let recover = |config: &Config| config.with_recovering(NodeId(1)).expect("a member");
        assert_eq!(
            periods(&base, &recover(&recover(&base))).unwrap()[0],
            (3, 1)
        );
        assert_eq!(periods(&base, &recover(&twice)).unwrap()[0], (3, 2));
        let fewer = changed(&base, &[leave(3)]);
        assert_eq!(periods(&base, &fewer).unwrap(), [(3, 1), (2, 0)]);
    }

    #[test]
    fn aborted_departure_loses_no_log() {
        let base = logged(5, 1);
        let aborted = joint(&base, &[leave(4), leave(5)]).aborted(ChangeEnd::Aborted);
        assert_eq!(periods(&base, &aborted.unwrap()).unwrap(), [(3, 0)]);
    }

    #[test]
    fn zone_counts_once_if_replicas_are_in_distinct_zones() {
        let lost = |base: &Config, from: &Config, nodes: [u64; 2]| {
            periods(base, &changed(from, &nodes.map(leave))).unwrap()[0].1
        };
        let (three, two) = (logged(6, 3), logged(6, 2));
        assert_eq!(lost(&three, &three, [1, 4]), 1);
        assert_eq!(lost(&three, &three, [1, 2]), 2);
        assert_eq!(lost(&two, &two, [1, 3]), 2);
        let (node, zone) = (NodeId(2), "zone-1".to_owned());
        let rezoned = changed(&three, &[RingChange::Rezone { node, zone }]);
        assert_eq!(lost(&three, &rezoned, [1, 2]), 2);
    }

    #[test]
    fn full_history_forgets_its_oldest_events() {
        let base = logged(3, 1);
        let mut config = base.clone();
        for _ in 0..=WEIGHT_MAX {
            assert!(periods(&base, &config).is_some());
            config = config.with_recovering(NodeId(1)).expect("a member");
        }
        assert_eq!(periods(&base, &config), None);
        let next = changed(&config, &[replace(3, 20)]);
        assert_eq!(periods(&config, &next).unwrap()[0], (3, 1));

        // One change that overflows the history must still be accepted.
        let joins = (20..300).map(|id| RingChange::Join { node: NodeId(id) });
        let grown = changed(&base, &joins.collect::<Vec<_>>());
        assert_eq!(periods(&base, &grown), None);
    }

    #[test]
    fn older_cluster_versions_record_nothing() {
        let mut base = logged(4, 1);
        base.cluster_version = Feature::Regions.version();
        let next = changed(&base, &[leave(4)]);
        assert_eq!(next.extensions.log_history, LogHistory::default());
    }
}
