//! Compares the quorum arithmetic with a model that follows docs/internals/protocol.md, and tries every set of
//! failures.

use proptest::prelude::*;
use proptest::sample::select;

use super::*;
use crate::api::{ClusterNode, Finding, TargetRing};
use crate::ring::tests::view;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Up,
    Recovering,
    DiskFull,
    Stalled,
    Dead,
}

#[derive(Clone, Debug)]
struct Model {
    /// The region and the state of each node.
    nodes: Vec<(usize, State)>,
    cut: Option<(usize, usize)>,
    settings: BucketQuorums,
    /// The bucket's replica count in each region: in the current ring, and in the target ring of a change.
    rings: Vec<Vec<u8>>,
}

impl Model {
    fn regions(&self, ring: &RingView, counts: &[u8]) -> Vec<RingRegion> {
        let region = |(at, &count): (usize, &u8)| {
            let members = ring.members.iter().zip(&self.nodes);
            let members = members.filter(|(_, node)| node.0 == at);
            RingRegion {
                name: format!("region-{at}"),
                members: members.map(|(it, _)| it.id.clone()).collect(),
                buckets: [("default".to_owned(), count)].into(),
                tables: Vec::new(),
            }
        };
        counts.iter().enumerate().map(region).collect()
    }

    /// Returns what the node `asked` reports.
    fn reports(&self, asked: usize) -> (RingView, Vec<RingRegion>, ClusterDetails) {
        let (mut ring, mut seen) = (view(self.nodes.len() as u64), ClusterDetails::default());
        (ring.partition_bits, ring.changing) = (2, self.rings.len() > 1);
        seen.target_ring = self.rings.get(1).map(|counts| TargetRing {
            members: ring.members.clone(),
            regions: self.regions(&ring, counts),
            recovering: Vec::new(),
        });
        for (member, &(_, state)) in ring.members.iter_mut().zip(&self.nodes) {
            member.alive = state != State::Dead;
            if state == State::Recovering {
                member.state = RECOVERING.to_owned();
            } else if state == State::Stalled {
                seen.cluster.findings.push(Finding {
                    kind: Finding::DISK_STALLED.to_owned(),
                    node: member.name.clone(),
                    message: String::new(),
                    unhealthy: true,
                });
            }
            seen.cluster.nodes.push(ClusterNode {
                member: member.clone(),
                disk_full: Some(state == State::DiskFull),
                ..ClusterNode::default()
            });
        }
        let name = |at: usize| &ring.members[at].name;
        let cut = self
            .cut
            .map(|(a, b)| Finding::peer_unreachable(name(a), name(b)));
        seen.cluster.findings.extend(cut);
        seen.cluster.seen_from.name.clone_from(name(asked));
        seen.quorums.push(self.settings.clone());
        let regions = self.regions(&ring, &self.rings[0]);
        (ring, regions, seen)
    }

    /// Returns the replicas of every partition in every ring.
    fn partitions(&self) -> Vec<Vec<usize>> {
        let (ring, ..) = self.reports(0);
        let mut all = Vec::new();
        for counts in &self.rings {
            let mut partitions = vec![Vec::new(); 4];
            for (region, &n) in self.regions(&ring, counts).iter().zip(counts) {
                let routes = Routes::compute(&ring.within(region)).expect("a valid ring");
                for (index, replicas) in partitions.iter_mut().enumerate() {
                    let owners = routes.ring().owners(n, PartitionId(index as u16));
                    replicas.extend(owners.iter().map(|id| id.0 as usize - 1));
                }
            }
            all.extend(partitions);
        }
        all
    }

    fn without(&self, failed: impl Fn(usize) -> bool) -> Self {
        let mut model = self.clone();
        for at in (0..self.nodes.len()).filter(|at| failed(*at)) {
            model.nodes[at].1 = State::Dead;
        }
        model
    }

    fn is_up(&self, node: usize) -> bool {
        !matches!(self.nodes[node].1, State::Dead | State::Stalled)
    }

    fn working(&self) -> Vec<usize> {
        (0..self.nodes.len()).filter(|at| self.is_up(*at)).collect()
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        self.is_up(to) && ![Some((from, to)), Some((to, from))].contains(&self.cut)
    }

    fn stores(&self, from: usize, to: usize) -> bool {
        self.reaches(from, to) && self.nodes[to].1 != State::DiskFull
    }

    fn meets(
        &self,
        quorum: &str,
        from: usize,
        replicas: &[usize],
        acks: &dyn Fn(usize) -> bool,
    ) -> bool {
        let count = |nodes: &[usize]| nodes.iter().filter(|at| acks(**at)).count();
        let majority = |nodes: &[usize]| 2 * count(nodes) > nodes.len();
        let beside = |node: usize| -> Vec<usize> {
            let is_beside = |at: &usize| self.nodes[*at].0 == self.nodes[node].0;
            replicas.iter().copied().filter(is_beside).collect()
        };
        match quorum {
            "one" => count(replicas) > 0,
            "all" => count(replicas) == replicas.len(),
            "each" => replicas.iter().all(|at| majority(&beside(*at))),
            "local" if !beside(from).is_empty() => majority(&beside(from)),
            "local" | "quorum" => majority(replicas),
            number => count(replicas) >= replicas.len().min(number.parse().expect("a count")),
        }
    }

    fn has_quorums(&self, from: usize, replicas: &[usize]) -> bool {
        let BucketQuorums { r, w, .. } = &self.settings;
        let reads = |at: usize| self.reaches(from, at) && self.nodes[at].1 != State::Recovering;
        let stores = |at: usize| self.stores(from, at);
        let votes = |at: usize| reads(at) && stores(at);
        let meets =
            |quorum: &str, acks: &dyn Fn(usize) -> bool| self.meets(quorum, from, replicas, acks);
        if self.settings.conflict == "linearizable" {
            return meets("quorum", &votes);
        }
        let reads_one = replicas.iter().any(|&only| meets(r, &|at| at == only));
        let repairs = if self.settings.read_repair != "blocking" || reads_one {
            true
        } else if ["local", "each"].contains(&r.as_str()) && self.rings[0].len() > 1 {
            meets(r, &stores)
        } else {
            // The replicas that miss the write-back must not be a read quorum.
            let counted = if ["local", "each"].contains(&w.as_str()) {
                "quorum"
            } else {
                w
            };
            meets(counted, &stores) && !meets(r, &|at| !stores(at))
        };
        let streams =
            !self.settings.changes || meets(if r == "local" { r } else { "quorum" }, &votes);
        meets(r, &reads) && (self.settings.read_only || meets(w, &stores)) && repairs && streams
    }

    fn serves_through(&self, from: usize, partitions: &[Vec<usize>]) -> bool {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        let has_majority = |quorum| self.meets(quorum, from, &all, &|at| self.is_up(at));
        (has_majority("quorum") || has_majority("local"))
            && partitions
                .iter()
                .all(|replicas| self.has_quorums(from, replicas))
    }

    fn serves(&self, partitions: &[Vec<usize>]) -> bool {
        let working = self.working();
        !working.is_empty()
            && working
                .iter()
                .all(|from| self.serves_through(*from, partitions))
    }

    fn can_change_config(&self) -> bool {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        let has_majority =
            |from: usize| self.meets("quorum", from, &all, &|at| self.stores(from, at));
        self.working().into_iter().all(has_majority)
    }
}

fn settings() -> impl Strategy<Value = BucketQuorums> {
    let quorum = || select(&["one", "quorum", "all", "local", "local", "each", "2", "3"][..]);
    let rarely = || prop::bool::weighted(0.15);
    let repair = select(&["blocking", "blocking", "async", "off"][..]);
    let all = (quorum(), quorum(), repair, rarely(), rarely(), rarely());
    all.prop_map(
        |(r, w, repair, is_linearizable, read_only, changes)| BucketQuorums {
            bucket: "default".to_owned(),
            r: r.to_owned(),
            w: w.to_owned(),
            conflict: if is_linearizable {
                "linearizable"
            } else {
                "lww"
            }
            .to_owned(),
            read_repair: repair.to_owned(),
            read_only,
            changes,
            holes: BTreeMap::new(),
        },
    )
}

fn models() -> impl Strategy<Value = Model> {
    let sizes = select(vec![
        vec![1],
        vec![3],
        vec![6],
        vec![3, 3],
        vec![5, 2],
        vec![3, 3, 1],
    ]);
    sizes.prop_flat_map(|sizes: Vec<usize>| {
        let total: usize = sizes.iter().sum();
        let state = prop_oneof![
            10 => Just(State::Up),
            1 => select(&[State::Recovering, State::DiskFull, State::Stalled, State::Dead][..]),
        ];
        let counts = prop::collection::vec(0..=5_u8, sizes.len());
        let counts = counts.prop_map(|mut counts| {
            counts[0] = counts[0].max(u8::from(counts.iter().all(|n| *n == 0)));
            counts
        });
        let cut = prop::option::weighted(0.2, (0..total, 0..total));
        let rings = prop::collection::vec(counts, 1..=2);
        let all = (prop::collection::vec(state, total), cut, settings(), rings);
        all.prop_map(move |(states, cut, settings, rings)| {
            let regions = sizes
                .iter()
                .enumerate()
                .flat_map(|(at, size)| vec![at; *size]);
            Model {
                nodes: regions.zip(states).collect(),
                cut: cut.filter(|(a, b)| a != b),
                settings,
                rings,
            }
        })
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1_000))]

    #[test]
    fn stop_is_approved_exactly_if_the_model_serves(model in models()) {
        let ((ring, regions, seen), partitions) = (model.reports(0), model.partitions());
        let sets = ReplicaSets::of(&ring, &regions, &seen).expect("a valid ring");
        for stopped in 0..model.nodes.len() {
            let mut faults = Faults::reported(&ring, &seen.cluster);
            faults.worsen(stopped, Condition::Down);
            let (shortage, after) = (sets.shortage(&faults), model.without(|at| at == stopped));
            let is_safe = after.serves(&partitions) && after.can_change_config();
            prop_assert_eq!(shortage.is_none(), is_safe, "without {}: {:?}", stopped, shortage);
        }
    }

    #[test]
    fn tolerated_failures_match_the_model(model in models(), asked: prop::sample::Index) {
        let (asked, partitions) = (asked.index(model.nodes.len()), model.partitions());
        let (ring, regions, seen) = model.reports(asked);
        let sets = ReplicaSets::of(&ring, &regions, &seen).expect("a valid ring");
        let tolerance = sets.tolerance(&seen.cluster);
        let is_fatal = |set: &u32| !model.without(|at| set >> at & 1 == 1).serves(&partitions);
        let fewest = (0..1_u32 << model.nodes.len()).filter(is_fatal).map(u32::count_ones).min();
        prop_assert_eq!(Some(tolerance.failures), fewest.map(|it| it.saturating_sub(1)));

        let mut lenient = Model { cut: None, ..model };
        for node in lenient.nodes.iter_mut().filter(|it| it.1 == State::DiskFull) {
            node.1 = State::Up;
        }
        prop_assert_eq!(tolerance.spare >= Some(0), lenient.serves_through(asked, &partitions));
    }
}

#[test]
fn unknown_target_ring_tolerates_no_failure() {
    let (mut ring, seen) = (view(3), ClusterDetails::default());
    ring.changing = true;
    let sets = ReplicaSets::of(&ring, &[], &seen).expect("a valid ring");
    assert_eq!(sets.tolerance(&seen.cluster).failures, 0);
}

/// Returns the reports of three members, of which the first ones recover. `None` stands for a member that may lack any record.
fn recovering(holes: &[Option<&[[u16; 2]]>]) -> (RingView, ClusterDetails) {
    let (mut ring, mut seen) = (view(3), ClusterDetails::default());
    let mut quorums = BucketQuorums {
        bucket: "default".to_owned(),
        r: "quorum".to_owned(),
        w: "quorum".to_owned(),
        conflict: "lww".to_owned(),
        read_repair: "blocking".to_owned(),
        read_only: false,
        changes: false,
        holes: BTreeMap::new(),
    };
    for (member, holes) in ring.members.iter_mut().zip(holes) {
        member.state = RECOVERING.to_owned();
        quorums
            .holes
            .extend(holes.map(|it| (member.id.clone(), it.to_vec())));
    }
    seen.quorums.push(quorums);
    let node = |member: &RingMember| ClusterNode {
        member: member.clone(),
        ..ClusterNode::default()
    };
    seen.cluster.nodes = ring.members.iter().map(node).collect();
    (ring, seen)
}

#[test]
fn healing_members_count_outside_their_holes() {
    let spare = |holes: [Option<&[[u16; 2]]>; 2]| {
        let (ring, seen) = recovering(&holes);
        let sets = ReplicaSets::of(&ring, &[], &seen).expect("a valid ring");
        sets.tolerance(&seen.cluster).spare
    };
    assert_eq!(spare([Some(&[]), Some(&[])]), Some(1));
    assert_eq!(spare([Some(&[[0, 1]]), Some(&[[2, 3]])]), Some(0));
    assert_eq!(spare([Some(&[[0, 2]]), Some(&[[2, 3]])]), Some(-1));
    assert_eq!(spare([None, Some(&[[3, 3]])]), Some(-1));
}

#[test]
fn no_stop_relies_on_a_healing_member() {
    let (ring, seen) = recovering(&[Some(&[])]);
    let sets = ReplicaSets::of(&ring, &[], &seen).expect("a valid ring");
    let mut faults = Faults::reported(&ring, &seen.cluster);
    faults.worsen(1, Condition::Down);
    assert!(sets.shortage(&faults).is_some());
    assert_eq!(sets.tolerance(&seen.cluster).failures, 0);
}

#[test]
fn no_change_stream_relies_on_a_healing_member() {
    let (ring, mut seen) = recovering(&[Some(&[]), Some(&[])]);
    seen.quorums[0].changes = true;
    let sets = ReplicaSets::of(&ring, &[], &seen).expect("a valid ring");
    assert_eq!(sets.tolerance(&seen.cluster).spare, Some(-1));
}

#[test]
fn damaged_member_tolerates_no_failure_beside_it() {
    let (ring, mut seen) = recovering(&[]);
    seen.cluster.findings.push(Finding {
        kind: "store-damaged".to_owned(),
        node: ring.members[0].name.clone(),
        message: String::new(),
        unhealthy: true,
    });
    let sets = ReplicaSets::of(&ring, &[], &seen).expect("a valid ring");
    let tolerance = sets.tolerance(&seen.cluster);
    assert_eq!((tolerance.failures, tolerance.spare), (0, Some(1)));
}
