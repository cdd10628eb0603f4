//! Dry runs of ring changes: the data that a change would move. Plans are pure values, sent as JSON and printed
//! by `torc ring plan`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::config::region::Replicas;
use crate::config::{Config, Member, NodeId};
use crate::placement::rebalance::max_kept_owners;
use crate::placement::token::PartitionId;
use crate::placement::{NodeLoad, Table, Tables, fullest};

/// The data movement of a ring change, grouped by replication factor.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Plan {
    /// Number of partitions, 1..=65,536.
    pub partitions: u32,
    /// One entry for each pair of replica settings (before, after) that buckets have, ascending. Created and deleted buckets
    /// have no data to move.
    pub layouts: Vec<LayoutPlan>,
}

/// The data movement of the buckets that have the same replicas, before and after.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LayoutPlan {
    /// Replicas of a key before.
    pub n_before: u8,
    /// Replicas of a key after.
    pub n_after: u8,
    /// Replicas by region before; empty if the buckets name no regions.
    #[serde(default, skip_serializing_if = "Replicas::is_empty")]
    pub regions_before: Replicas,
    /// Replicas by region after; empty if the buckets name no regions.
    #[serde(default, skip_serializing_if = "Replicas::is_empty")]
    pub regions_after: Replicas,
    /// Names of the buckets, ascending.
    pub buckets: Vec<String>,
    /// The partitions whose owners change, ascending.
    pub moves: Vec<PartitionMove>,
    /// Partitions with a majority of their owners removed as dead. A write that a quorum acknowledged is lost
    /// if only those owners had it.
    pub majority_abandoned: u32,
    /// Every node that is a member before or after, ordered by id.
    pub nodes: Vec<NodePlan>,
    /// Replicas before, all partitions together.
    pub replicas_before: u32,
    /// Replicas after, all partitions together.
    pub replicas_after: u32,
    /// Replicas that have to be copied to a node that does not hold them.
    pub moved: u32,
    /// Lower bound on the replicas that any placement must copy. It is the larger of the total increase in fair
    /// shares and the number of replicas whose owners have left or must make way for another zone.
    pub unavoidable: f64,
    /// The fullest node's replicas as a multiple of its fair share, before.
    pub fullest_before: f64,
    /// The fullest node's replicas as a multiple of its fair share, after.
    pub fullest_after: f64,
}

/// A partition whose owners change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionMove {
    /// The partition.
    pub partition: PartitionId,
    /// The nodes that become owners, in order of preference.
    pub gains: Vec<NodeId>,
    /// The nodes that are owners no longer, in their former order of preference.
    pub loses: Vec<NodeId>,
}

/// The effect of a change on one node.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodePlan {
    /// The node.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Replicas that it holds before; 0 if it joins.
    pub before: u32,
    /// Replicas that it will hold; 0 if it leaves.
    pub after: u32,
    /// Replicas that it will receive.
    pub gains: u32,
    /// Replicas that it will give up.
    pub loses: u32,
    /// Its fair share before, in replicas.
    pub fair_before: f64,
    /// Its fair share after, in replicas.
    pub fair_after: f64,
}

impl Plan {
    /// Plans the move from the current ring of `before` to that of `after`. Both must be configs of the same
    /// cluster, so that they have the same number of partitions.
    #[must_use]
    pub fn between(before: &Config, after: &Config) -> Self {
        Self::new(before, after, &[])
    }

    /// Plans the move from the current ring of `config` to its target ring. `None` outside a joint phase.
    #[must_use]
    pub fn running(config: &Config) -> Option<Self> {
        Some(Self::new(config, &config.switched()?, &config.abandoned))
    }

    /// Whether nothing would move.
    pub fn is_empty(&self) -> bool {
        self.layouts.iter().all(|layout| layout.moves.is_empty())
    }

    fn new(before: &Config, after: &Config, abandoned: &[NodeId]) -> Self {
        let mut layouts: BTreeMap<(Setting<'_>, Setting<'_>), Vec<String>> = BTreeMap::new();
        for bucket in &before.buckets {
            if let Some(later) = after.bucket_by_id(bucket.id) {
                let settings = ((bucket.n, &bucket.replicas), (later.n, &later.replicas));
                layouts
                    .entry(settings)
                    .or_default()
                    .push(bucket.name.clone());
            }
        }
        let tables_before = Tables::compute(
            before,
            &before.current,
            &before.tables,
            layouts.keys().map(|it| it.0),
        );
        let tables_after = Tables::compute(
            after,
            &after.current,
            &after.tables,
            layouts.keys().map(|it| it.1),
        );
        let members = before.current.iter().chain(&after.current);
        let names = members
            .map(|member| (member.id, member.name.as_str()))
            .collect();
        let layout = |((old, new), buckets): ((Setting<'_>, Setting<'_>), Vec<String>)| {
            let change = Change {
                bits: before.partition_bits,
                before: tables_before.of(old.0, old.1)?,
                after: tables_after.of(new.0, new.1)?,
                placement: new.1.or_in(&after.first_region, new.0),
                names: &names,
                members: &after.current,
                abandoned,
            };
            Some(change.layout(old, new, buckets))
        };
        Self {
            partitions: 1 << before.partition_bits,
            layouts: layouts.into_iter().filter_map(layout).collect(),
        }
    }
}

impl LayoutPlan {
    /// Replicas copied, as a fraction of all replicas after the change.
    pub fn fraction_moved(&self) -> f64 {
        f64::from(self.moved) / f64::from(self.replicas_after.max(1))
    }

    /// Replicas copied, as a multiple of `unavoidable`; `None` if no copy is needed.
    pub fn overhead(&self) -> Option<f64> {
        // Less than half a replica is only rounding error.
        (self.unavoidable >= 0.5).then(|| f64::from(self.moved) / self.unavoidable)
    }
}

/// A bucket's `n` and `replicas`.
type Setting<'a> = (u8, &'a Replicas);

struct Change<'a> {
    bits: u8,
    before: &'a Table,
    after: &'a Table,
    /// The replicas afterwards, by region.
    placement: Replicas,
    names: &'a BTreeMap<NodeId, &'a str>,
    /// The members afterwards.
    members: &'a [Member],
    /// Members removed as dead.
    abandoned: &'a [NodeId],
}

impl Change<'_> {
    fn layout(&self, old: Setting<'_>, new: Setting<'_>, buckets: Vec<String>) -> LayoutPlan {
        let moves: Vec<PartitionMove> = (0..1_u32 << self.bits)
            .filter_map(|index| self.moved(index))
            .collect();
        let (before, after) = (&self.before.loads, &self.after.loads);
        let nodes = self.nodes(before, after, &moves);
        let total = |loads: &[NodeLoad]| loads.iter().map(|load| load.replicas).sum();
        let ratio = |loads: &[NodeLoad]| fullest(loads).map_or(0.0, |load| load.ratio());
        LayoutPlan {
            n_before: old.0,
            n_after: new.0,
            regions_before: old.1.clone(),
            regions_after: new.1.clone(),
            buckets,
            replicas_before: total(before),
            replicas_after: total(after),
            moved: nodes.iter().map(|node| node.gains).sum(),
            unavoidable: f64::max(
                nodes
                    .iter()
                    .map(|node| (node.fair_after - node.fair_before).max(0.0))
                    .sum(),
                self.placement
                    .iter()
                    .map(|(region, n)| f64::from(self.forced_copies(region, n)))
                    .sum(),
            ),
            fullest_before: ratio(before),
            fullest_after: ratio(after),
            majority_abandoned: self.majority_abandoned(),
            moves,
            nodes,
        }
    }

    fn moved(&self, index: u32) -> Option<PartitionMove> {
        let partition = PartitionId(index as u16);
        let before = self.before.owners(partition);
        let after = self.after.owners(partition);
        let without = |of: &[NodeId], other: &[NodeId]| -> Vec<NodeId> {
            of.iter()
                .copied()
                .filter(|node| !other.contains(node))
                .collect()
        };
        let (gains, loses) = (without(after, before), without(before, after));
        let changes = !gains.is_empty() || !loses.is_empty();
        changes.then_some(PartitionMove {
            partition,
            gains,
            loses,
        })
    }

    /// Counts the partitions with a majority of their owners removed as dead.
    fn majority_abandoned(&self) -> u32 {
        let is_lost = |index: &u32| {
            let owners = self.before.owners(PartitionId(*index as u16));
            let gone = owners.iter().filter(|node| self.abandoned.contains(node));
            gone.count() > owners.len() / 2
        };
        (0..1_u32 << self.bits).filter(is_lost).count() as u32
    }

    /// Replicas in a region that have to be copied because too few of a partition's owners can stay.
    fn forced_copies(&self, region: &str, n: u8) -> u32 {
        let members = self.members.iter().filter(|member| member.region == region);
        let zone_of: BTreeMap<NodeId, &str> = members.map(|m| (m.id, m.zone.as_str())).collect();
        let each = usize::from(n).min(zone_of.len());
        let zones: BTreeSet<&str> = zone_of.values().copied().collect();
        let missing = |index: u32| {
            let owners = self.before.owners(PartitionId(index as u16));
            let stay: Vec<&str> = owners
                .iter()
                .filter_map(|node| zone_of.get(node).copied())
                .collect();
            let met = stay.iter().collect::<BTreeSet<_>>().len();
            (each - max_kept_owners(stay.len(), met, each, zones.len().min(each))) as u32
        };
        (0..1_u32 << self.bits).map(missing).sum()
    }

    fn nodes(
        &self,
        before: &[NodeLoad],
        after: &[NodeLoad],
        moves: &[PartitionMove],
    ) -> Vec<NodePlan> {
        let blank = |(&node, &name): (&NodeId, &&str)| {
            let name = name.to_owned();
            let plan = NodePlan {
                node,
                name,
                before: 0,
                after: 0,
                gains: 0,
                loses: 0,
                fair_before: 0.0,
                fair_after: 0.0,
            };
            (node, plan)
        };
        let mut nodes: BTreeMap<NodeId, NodePlan> = self.names.iter().map(blank).collect();
        for load in before {
            if let Some(node) = nodes.get_mut(&load.node) {
                (node.before, node.fair_before) = (load.replicas, load.fair);
            }
        }
        for load in after {
            if let Some(node) = nodes.get_mut(&load.node) {
                (node.after, node.fair_after) = (load.replicas, load.fair);
            }
        }
        for part in moves {
            for id in &part.gains {
                nodes.entry(*id).and_modify(|node| node.gains += 1);
            }
            for id in &part.loses {
                nodes.entry(*id).and_modify(|node| node.loses += 1);
            }
        }
        nodes.into_values().collect()
    }
}
