//! Adds, removes and destroys regions, and checks that a bucket's data stays within its regions.

use std::sync::Arc;

use torc_protocol::cluster_io::ClusterInput;
use torc_protocol::store::Write;
use torc_protocol::time::SECOND;
use torc_ring::change::stage;
use torc_ring::config::DEFAULT_BUCKET;
use torc_ring::{Config, Member, Replicas, RingChange};

use crate::check::{Invariant, Violation};
use crate::moves::{Act, DEAD_AFTER};
use crate::plan::{PerRegion, REGIONS, Region};
use crate::world::{BUCKET, Ev, Fate, Place, World, place_of};

/// Returns these counts, beginning with the region `first`.
pub(crate) fn replicas(counts: PerRegion, first: Region) -> Replicas {
    let regions = (0..REGIONS.len()).map(|at| (first + at) % REGIONS.len());
    regions
        .filter(|&it| counts[it] > 0)
        .map(|it| (REGIONS[it], counts[it]))
        .collect()
}

fn in_region(members: &[Member], region: Region) -> impl Iterator<Item = &Member> {
    members
        .iter()
        .filter(move |it| it.region == REGIONS[region])
}

/// Returns the number of replicas in each region, for each bucket in each ring.
fn shapes(config: &Config) -> Vec<[usize; REGIONS.len()]> {
    let rings = config
        .buckets
        .iter()
        .flat_map(|bucket| <[Replicas; 2]>::from(config.placed(bucket)));
    rings
        .map(|replicas| REGIONS.map(|name| replicas.get(name).into()))
        .collect()
}

impl World {
    /// Changes the nodes or replicas of a region, through this node.
    pub(crate) fn change_regions(&mut self, node: usize) {
        let Some(latest) = self.nodes[node]
            .latest()
            .filter(|it| it.target.is_none())
            .cloned()
        else {
            return;
        };
        let placement = latest.placement(latest.bucket_by_id(BUCKET).expect("it stays"));
        let mut counts = REGIONS.map(|name| placement.get(name));
        let region = self.rng.below(REGIONS.len() as u64) as usize;
        let members = in_region(&latest.current, region).count() as u64;
        let mut changes = Vec::new();
        match self.rng.below(8) {
            _ if members == 0 => return self.wake_region(region),
            0 | 1 => return self.swap_members(node, &latest, region),
            2 | 3 if counts[region] > 0 => counts[region] = 0,
            4 => {
                counts[region] = 0;
                let leavers = in_region(&latest.current, region);
                changes.extend(leavers.map(|it| RingChange::Leave { node: it.id }));
            }
            5 => counts = std::array::from_fn(|it| u8::from(it == region) * members.min(3) as u8),
            6 => counts[region] = self.rng.between(1, members.min(4)) as u8,
            _ => counts[region] = members.min(3) as u8,
        }
        // Consumers are guaranteed an order only while their read quorum is unchanged.
        let r = self.plan.follows_changes().then_some(self.plan.r);
        let first = self.rng.below(REGIONS.len() as u64) as usize;
        let (bucket, replicas) = (DEFAULT_BUCKET.to_owned(), replicas(counts, first));
        changes.insert(
            0,
            RingChange::Regions {
                bucket,
                replicas,
                r,
                w: None,
            },
        );
        self.commit_changes(node, changes);
    }

    fn wake_region(&mut self, region: Region) {
        for node in self.nodes_of(region) {
            if self.nodes[node].dormant {
                self.count("fault: node joins");
                self.wake(node);
            }
        }
    }

    /// Replaces members of a region with its spares.
    fn swap_members(&mut self, node: usize, latest: &Config, region: Region) {
        let mut spares = self.nodes_of(region);
        spares.retain(|&at| self.nodes[at].dormant);
        let members: Vec<&Member> = in_region(&latest.current, region).collect();
        let leavers = self.some_of(&members, spares.len());
        let joiners = spares.iter().map(|&at| &self.nodes[at].member);
        let leave = leavers.iter().map(|it| RingChange::Leave { node: it.id });
        let join = joiners.clone().map(|it| RingChange::Join { node: it.id });
        let changes: Vec<RingChange> = leave.chain(join).collect();
        if let Ok(joint) = stage(
            latest,
            &changes,
            &joiners.map(|it| (it.id, it.clone())).collect(),
        ) {
            self.count("fault: other members");
            self.wake_region(region);
            // A joiner that has not started is a node that is down, which orderly worlds do not have.
            if self.plan.orderly {
                for spare in spares {
                    self.start(spare);
                }
            }
            self.cluster_input(node, ClusterInput::Propose(Arc::new(joint)));
        }
    }

    /// Counts the changes that a completed ring change made to the bucket's regions.
    pub(crate) fn count_region_changes(&mut self, joint: &Config) {
        let bucket = joint.bucket_by_id(BUCKET).expect("it stays");
        let (before, after) = (joint.placement(bucket), joint.target_placement(bucket));
        for name in REGIONS {
            match (before.get(name), after.get(name)) {
                (0, 1..) => self.count("rare: bucket extended to a region"),
                (1.., 0) if joint.abandoned.is_empty() => self.count("rare: bucket left a region"),
                (1.., 0) => self.count("rare: lost region removed"),
                _ => {}
            }
        }
    }

    /// Destroys the region of that node, if the others have a majority of the members and half of the replicas.
    pub(crate) fn destroy_region(&mut self, node: usize) {
        let Some(latest) = self.agreed.latest().cloned() else {
            return;
        };
        let region = self.plan.region_of(node);
        let is_minority =
            |members: &Vec<Member>| 2 * in_region(members, region).count() < members.len();
        // Registers need a majority to stay available.
        let spare = usize::from(self.has_registers());
        let is_replicated = shapes(&latest)
            .iter()
            .all(|it| 2 * it[region] + spare <= it.iter().sum());
        let is_whole = self.lost_members() == 0
            && self
                .nodes
                .iter()
                .all(|it| !it.relics && it.fate == Fate::Stays);
        let rings_survive = is_minority(&latest.current) && latest.target.iter().all(is_minority);
        if !(rings_survive
            && is_replicated
            && is_whole
            && self.all_know(&latest)
            && latest.is_current(self.nodes[node].member.id))
        {
            return;
        }
        self.count("fault: region destroyed");
        self.note(format_args!("{} is destroyed", REGIONS[region]));
        for node in self.nodes_of(region) {
            self.destroy(node);
        }
        self.forget_region(region);
        for tries in 0..3 {
            self.schedule(
                DEAD_AFTER + 3 * tries * SECOND,
                Ev::Operate(Act::RemoveRegion(region)),
            );
        }
    }

    pub(crate) fn remove_region(&mut self, region: Region) {
        let members = self
            .agreed
            .latest()
            .into_iter()
            .flat_map(|it| in_region(&it.current, region));
        let dead = members.filter(|it| self.index_of(it.id).is_none());
        let changes: Vec<_> = dead.map(|it| RingChange::Remove { node: it.id }).collect();
        if !changes.is_empty() {
            let node = self.any_serving();
            self.commit_changes(node, changes);
        }
    }

    /// Returns how many replicas that node's region can lose without the loss of a `local` write.
    pub(crate) fn regional_losses_max(&self, node: usize) -> usize {
        let latest = self
            .agreed
            .latest()
            .filter(|_| self.plan.regions.is_some() && !self.has_registers());
        let counts = latest
            .into_iter()
            .flat_map(|it| shapes(it))
            .map(|it| it[self.plan.region_of(node)]);
        counts
            .filter(|&count| count > 0)
            .min()
            .map_or(usize::MAX, |count| count / 2)
    }

    /// Returns whether one more member of that node's region may lose its data.
    pub(crate) fn region_may_lose(&self, node: usize) -> bool {
        let is_lost = |member: &&Member| {
            let at = self.index_of(member.id).filter(|&at| self.has_its_data(at));
            at.is_none_or(|at| self.nodes[at].doomed || self.nodes[at].relics)
        };
        let members = self
            .agreed
            .latest()
            .into_iter()
            .flat_map(|it| it.all_members());
        let members = members.filter(|it| it.region == self.nodes[node].member.region);
        members.filter(is_lost).count() < self.regional_losses_max(node)
    }

    /// Checks that no record or hint is stored outside the bucket's regions, and that a fallback replica is in the same
    /// region as the replica that it replaces.
    pub(crate) fn check_residency(&mut self, at: Place, writes: &[Write]) {
        let Some(placed) = self.placed_at(at).filter(|_| self.plan.regions.is_some()) else {
            return;
        };
        let region = REGIONS[self.plan.region_of(at.node)];
        let slot = &self.nodes[at.node].slots[usize::from(at.shard)];
        let views: Vec<_> = slot.replaced.iter().cloned().chain([placed]).collect();
        for write in writes {
            let key = match write {
                Write::Merge { key, .. } => key,
                Write::HintPut { at: to, hint }
                    if hint.counted && self.plan.round_trip(at.node, place_of(to.target)) > 0 =>
                {
                    let what = format!(
                        "n{} is a fallback replica for {} of another region",
                        at.node, to.target
                    );
                    return self.fail(Violation::new(Invariant::Confined, what));
                }
                Write::HintPut { hint, .. } => &hint.key,
                _ => continue,
            };
            let is_outside = views.iter().map(|it| &it.view.config).all(|config| {
                config.bucket_by_id(key.bucket).is_some_and(|bucket| {
                    config.placement(bucket).get(region)
                        + config.target_placement(bucket).get(region)
                        == 0
                })
            });
            if is_outside {
                let what = format!(
                    "n{} stores {write:?} in {region}, outside its bucket's regions",
                    at.node
                );
                self.fail(Violation::new(Invariant::Confined, what));
            }
        }
    }
}
