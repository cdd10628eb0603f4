//! Computes whether every bucket has its quorums despite the cluster's faults, and how many more nodes may fail.
//!
//! Invariant: a cluster counts as available only if each working member is ready, and meets every requirement of
//! [`QuorumRules`] for every partition of both rings.

mod faults;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashSet};

use torc_ring::availability::{Operation, QuorumRules, Requirement};
use torc_ring::{NodeId, PartitionId, Quorum};

pub(crate) use self::faults::{Condition, Faults, condition};
use crate::api::{BucketQuorums, ClusterDetails, ClusterView, RingRegion};
use crate::ring::{RingMember, RingView, Routes};
use crate::text::plural;

/// The state of a member that may have lost records and has not recovered them yet.
pub(crate) const RECOVERING: &str = "recovering";
const JOINING: &str = "joining";
/// The margin of a requirement that no failure of other nodes can break.
const UNLIMITED: i64 = i64::MAX;

/// The distinct replica sets of a cluster. Members are indexes into [`RingView::members`].
pub(crate) struct ReplicaSets<'a> {
    ring: &'a RingView,
    /// Empty in a cluster without regions, whose members are all in region 0.
    regions: &'a [RingRegion],
    /// The region of each member.
    homes: Vec<usize>,
    /// Whether each member is recovering.
    recovering: Vec<bool>,
    layouts: Vec<Layout<'a>>,
    /// Whether a ring change is running whose target ring is unknown.
    lacks_target: bool,
    /// A bucket whose quorums are unknown, and are assumed to be majorities.
    pub(crate) unknown_bucket: Option<&'a str>,
}

/// The buckets that have the same quorums and replicas in one ring.
struct Layout<'a> {
    /// The first of them.
    bucket: &'a str,
    rules: QuorumRules,
    /// The distinct replicas of their partitions.
    sets: BTreeSet<Replicas>,
}

/// The replicas of a partition.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Replicas {
    by_region: Vec<Vec<usize>>,
    /// Those that may lack records of it.
    lacking: BTreeSet<usize>,
}

/// Members that can use the same replicas as coordinators.
#[derive(Default)]
struct Coordinators {
    region: usize,
    /// The other ends of their cut links.
    cut: BTreeSet<usize>,
    members: Vec<usize>,
}

/// The requirement that has the fewest replicas to spare.
struct Tightest<'a> {
    /// Negative if it is not met.
    spare: i64,
    bucket: &'a str,
    requirement: Requirement,
}

/// The inputs of the status verdict.
#[derive(Default)]
pub(crate) struct Tolerance {
    /// Negative if requests to the responding node's region lack a quorum; `None` without buckets. It ignores full
    /// disks, which still serve reads and deletes, and cut links, which affect only their two ends.
    pub(crate) spare: Option<i64>,
    /// A sentence about the quorum that they lack.
    pub(crate) shortage: Option<String>,
    /// How many more nodes, whichever they are, may fail while all others serve.
    pub(crate) failures: u32,
}

impl<'a> ReplicaSets<'a> {
    /// Returns `None` if a ring is invalid.
    pub(crate) fn of(
        ring: &'a RingView,
        regions: &'a [RingRegion],
        seen: &ClusterDetails,
    ) -> Option<Self> {
        let home = |id: &String| regions.iter().position(|it| it.members.contains(id));
        let homes = ring.members.iter().map(|it| home(&it.id).unwrap_or(0));
        let is_recovering = |it: &RingMember| {
            it.state == RECOVERING
                || seen
                    .target_ring
                    .as_ref()
                    .is_some_and(|target| target.recovering.contains(&it.id))
        };
        let mut sets = Self {
            ring,
            regions,
            homes: homes.collect(),
            recovering: ring.members.iter().map(is_recovering).collect(),
            layouts: Vec::new(),
            lacks_target: ring.changing && seen.target_ring.is_none(),
            unknown_bucket: None,
        };
        let mut parts: Vec<RingView> = regions.iter().map(|it| ring.within(it)).collect();
        if parts.is_empty() {
            parts.push(ring.clone());
        }
        sets.add_ring(&parts, seen)?;
        if let Some(target) = seen.target_ring.as_ref().filter(|_| ring.changing) {
            let mut next = ring.clone();
            next.members.clone_from(&target.members);
            let parts: Vec<RingView> = target.regions.iter().map(|it| next.within(it)).collect();
            sets.add_ring(&parts, seen)?;
        }
        Some(sets)
    }

    /// Adds the layouts of a ring, given the part of it in each region.
    fn add_ring(&mut self, parts: &[RingView], seen: &ClusterDetails) -> Option<()> {
        let ring = self.ring;
        let members = ring.members.iter().enumerate();
        let indexes: BTreeMap<NodeId, usize> = members
            .filter_map(|(at, it)| Some((it.id.parse().ok()?, at)))
            .collect();
        // The first nodes of a new region hold nothing yet.
        let parts = parts
            .iter()
            .filter(|part| part.members.iter().any(|it| it.state != JOINING));
        let routes: Vec<Routes> = parts
            .map(|part| Routes::compute(part).ok())
            .collect::<Option<_>>()?;
        let mut known = HashSet::new();
        for bucket in ring.buckets.iter().map(|it| it.name.as_str()) {
            let reported = seen.quorums.iter().find(|it| it.bucket == bucket);
            let (rules, holes) = (
                self.rules(bucket, reported, seen),
                reported.map(|it| &it.holes),
            );
            let count = |routes: &Routes| routes.config().bucket(bucket).map_or(0, |it| it.n);
            let counts: Vec<u8> = routes.iter().map(count).collect();
            // A bucket that was deleted between two requests is missing from the target ring.
            if counts.iter().all(|n| *n == 0) || !known.insert((rules, counts.clone(), holes)) {
                continue;
            }
            let mut sets = BTreeSet::new();
            for partition in 0..routes.first()?.ring().partitions() {
                let mut set = vec![Vec::new(); self.regions.len().max(1)];
                for (routes, &n) in routes.iter().zip(&counts) {
                    for id in routes.ring().owners(n, PartitionId(partition as u16)) {
                        let member = *indexes.get(id)?;
                        set[self.homes[member]].push(member);
                    }
                }
                for group in &mut set {
                    group.sort_unstable();
                }
                let lacks = |&at: &usize| {
                    let has_hole =
                        |&[first, last]: &[u16; 2]| (first..=last).contains(&(partition as u16));
                    let holes = holes.and_then(|it| it.get(&ring.members[at].id));
                    self.recovering[at] && holes.is_none_or(|it| it.iter().any(has_hole))
                };
                sets.insert(Replicas {
                    lacking: set.iter().flatten().copied().filter(lacks).collect(),
                    by_region: set,
                });
            }
            self.layouts.push(Layout {
                bucket,
                rules,
                sets,
            });
        }
        Some(())
    }

    fn rules(
        &mut self,
        bucket: &'a str,
        reported: Option<&BucketQuorums>,
        seen: &ClusterDetails,
    ) -> QuorumRules {
        if let Some(rules) = reported.and_then(BucketQuorums::rules) {
            return rules;
        }
        self.unknown_bucket = Some(bucket);
        let placed = seen.regions.placement.iter().find(|it| it.bucket == bucket);
        let majority = placed.and_then(|it| it.quorum.parse().ok());
        let majority = majority.unwrap_or(Quorum::Quorum);
        QuorumRules::new(majority, majority)
    }

    /// Returns the members of the current ring, in one region or in all.
    fn voters(&self, region: Option<usize>) -> Vec<usize> {
        let is_voter = |at: &usize| {
            self.ring.members[*at].state != JOINING && region.is_none_or(|it| it == self.homes[*at])
        };
        (0..self.homes.len()).filter(is_voter).collect()
    }

    fn coordinators(&self, faults: &Faults) -> Vec<Coordinators> {
        let is_up = |at: &usize| faults.conditions[*at] != Condition::Down;
        let mut groups = BTreeMap::<_, Vec<usize>>::new();
        for member in self.voters(None).into_iter().filter(is_up) {
            let cut = faults.cuts.get(&member).into_iter().flatten().copied();
            let cut: BTreeSet<usize> = cut.filter(is_up).collect();
            groups
                .entry((cut, self.homes[member]))
                .or_default()
                .push(member);
        }
        let groups = groups.into_iter();
        groups
            .map(|((cut, region), members)| Coordinators {
                region,
                cut,
                members,
            })
            .collect()
    }

    /// Returns `None` without buckets.
    fn tightest(&self, faults: &Faults, from: &Coordinators) -> Option<Tightest<'a>> {
        let mut tightest: Option<Tightest<'a>> = None;
        for layout in &self.layouts {
            let first = layout.sets.first()?;
            let counts: Vec<usize> = first.by_region.iter().map(Vec::len).collect();
            for requirement in layout.rules.requirements(&counts, Some(from.region)) {
                let Requirement {
                    operation,
                    region,
                    replicas,
                } = requirement;
                let serves = |at: &usize| {
                    let worst = if operation.writes() {
                        Condition::Working
                    } else {
                        Condition::NoWrites
                    };
                    faults.conditions[*at] <= worst && !from.cut.contains(at)
                };
                // A healing also drops the member's change logs.
                let counts_healing = faults.counts_healing && operation != Operation::ChangeStream;
                let spares = layout.sets.iter().map(|Replicas { by_region, lacking }| {
                    let groups = region.map_or(&by_region[..], |at| &by_region[at..=at]);
                    let lacks = |at: &usize| {
                        self.recovering[*at] && (!counts_healing || lacking.contains(at))
                    };
                    let counts = |at: &usize| serves(at) && !(operation.reads() && lacks(at));
                    from.spare(groups.iter().flatten().copied().filter(counts), replicas)
                });
                let spare = spares.min()?;
                if tightest.as_ref().is_none_or(|it| spare < it.spare) {
                    tightest = Some(Tightest {
                        spare,
                        bucket: layout.bucket,
                        requirement,
                    });
                }
            }
        }
        tightest
    }

    /// Returns how many more members may fail before these lose the majority that makes them ready: of all members,
    /// or of those in their region.
    fn ready_spare(&self, faults: &Faults, from: &Coordinators) -> i64 {
        let spare = |region| {
            let voters = self.voters(region);
            let is_alive = |at: &usize| faults.conditions[*at] <= Condition::NoWrites;
            from.spare(
                voters.iter().copied().filter(is_alive),
                voters.len() / 2 + 1,
            )
        };
        spare(None).max(spare(Some(from.region)))
    }

    fn spare(&self, faults: &Faults, from: &Coordinators) -> Option<i64> {
        let replicas = self.tightest(faults, from)?.spare;
        Some(replicas.min(self.ready_spare(faults, from)))
    }

    pub(crate) fn tolerance(&self, cluster: &ClusterView) -> Tolerance {
        let mut faults = Faults::reported(self.ring, cluster);
        let groups = self.coordinators(&faults);
        let working: usize = groups.iter().map(|it| it.members.len()).sum();
        // A member with damaged files lacks some keys, and will stop to heal.
        let mut ahead = faults.clone();
        for finding in cluster
            .findings
            .iter()
            .filter(|it| it.kind == "store-damaged")
        {
            ahead.worsen_named(self.ring, &finding.node, Condition::Unconfirmed);
        }
        let spares = groups.iter().filter_map(|from| self.spare(&ahead, from));
        let failures = spares.min().filter(|_| !self.lacks_target);
        let failures = failures.map_or(0, |spare| spare.min(difference(working, 1)));

        faults.counts_healing = true;
        for condition in &mut faults.conditions {
            if *condition == Condition::NoWrites {
                *condition = Condition::Working;
            }
        }
        let mut names = self.ring.members.iter().map(|it| &it.name);
        let own = names.position(|name| *name == cluster.seen_from.name);
        let from = Coordinators {
            region: own.map_or(0, |at| self.homes[at]),
            ..Coordinators::default()
        };
        let unmet = self.tightest(&faults, &from).filter(|it| it.spare < 0);
        Tolerance {
            spare: self.spare(&faults, &from),
            shortage: unmet.map(|it| format!("{}.", self.describe(&it))),
            failures: u32::try_from(failures).unwrap_or(0),
        }
    }

    /// Returns the reason why a working member could not serve requests or change the config, if there is one.
    pub(crate) fn shortage(&self, faults: &Faults) -> Option<String> {
        let mut groups = self.coordinators(faults);
        if groups.is_empty() {
            groups.push(Coordinators::default());
        }
        let voters = self.voters(None);
        groups.iter().find_map(|from| {
            let is_lost =
                |at: &usize| faults.conditions[*at] != Condition::Working || from.cut.contains(at);
            let is_named = |at: &usize| is_lost(at) || self.recovering[*at];
            let name = |at: usize| self.ring.members[at].name.as_str();
            let names: BTreeSet<&str> = voters.iter().copied().filter(is_named).map(name).collect();
            let names = Vec::from_iter(names).join(", ");
            let reason = match self.tightest(faults, from).filter(|it| it.spare < 0) {
                Some(unmet) => format!(
                    "some partitions have no quorum without {names}. {}",
                    self.describe(&unmet)
                ),
                None if 2 * voters.iter().copied().filter(is_lost).count() >= voters.len() => {
                    format!("the members have no majority without {names}")
                }
                None => return None,
            };
            Some(match from.members.first().filter(|_| groups.len() > 1) {
                Some(&member) => format!("through {}, {reason}", name(member)),
                None => reason,
            })
        })
    }

    /// Returns whether `member` may be needed on the other side of a partition: it is one of several `silent` members
    /// that have a majority in their region, and so could be serving without the others.
    pub(crate) fn may_serve_unseen(&self, member: usize, silent: impl Fn(usize) -> bool) -> bool {
        let voters = self.voters(Some(self.homes[member]));
        let unseen = voters.iter().filter(|at| silent(**at)).count();
        self.regions.len() > 1 && silent(member) && unseen > 1 && 2 * unseen > voters.len()
    }

    fn describe(&self, unmet: &Tightest<'_>) -> String {
        let Requirement {
            operation,
            region,
            replicas,
        } = unmet.requirement;
        let purpose = match operation {
            Operation::Read => "reads",
            Operation::Write => "writes",
            Operation::ReadRepair => "blocking read repair",
            Operation::Consensus => "reads and writes",
            Operation::ChangeStream => "its change stream",
        };
        let region = region.and_then(|at| self.regions.get(at));
        let place = region.map_or_else(String::new, |it| format!(" in region {}", it.name));
        let (bucket, replicas) = (unmet.bucket, plural(replicas, "replica"));
        format!("Bucket `{bucket}` needs {replicas}{place} for {purpose}")
    }
}

impl Coordinators {
    /// Returns how many of the `serving` nodes may fail while one of these members remains and has `required` of them.
    fn spare(&self, serving: impl Iterator<Item = usize> + Clone, required: usize) -> i64 {
        let is_serving = |member: &usize| serving.clone().any(|at| at == *member);
        if required == 1 && !self.members.is_empty() && self.members.iter().all(is_serving) {
            return UNLIMITED;
        }
        difference(serving.count(), required)
    }
}

/// Subtracts two numbers of nodes.
fn difference(have: usize, need: usize) -> i64 {
    i64::from(have as u32) - i64::from(need as u32)
}
