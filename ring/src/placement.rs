//! Places keys on nodes. [`token`] hashes a key to its partition, and a [`Ring`] has the replicas of each partition.
//!
//! `walk` and `assign` derive the first replicas from virtual nodes, and `rebalance` edits them when the members change.
//!
//! Invariant: the tables are a pure function of the config. Any two machines compute identical ones, regardless
//! of member order. Owners are either stored in the config or derived from the members' (node id, zone,
//! weight), n and the partition count; fallback replicas are always derived. The tables are computed once per
//! config, and a request only indexes into them. Each region is placed on its own.
//!
//! Source: Dynamo (2007), sections 4.2 and 6.2 (fixed partitions, virtual nodes, preference lists);
//! Mirrokni, Thorup, Zadimoghaddam (2016) for the load bound. `docs/internals/ring-balance.md` explains how they are
//! combined here, with measurements.

mod assign;
mod balance;
mod fair;
pub(crate) mod next_tables;
pub mod owner_table;
pub mod plan;
pub(crate) mod rebalance;
pub mod spans;
pub mod token;
mod walk;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;

use crate::config::layout::KeyLayouts;
use crate::config::region::{Replicas, members_in};
use crate::config::{Bucket, BucketId, Config, Member, NodeId, REPLICAS_MAX};
use crate::placement::assign::{assign, stand_ins_for};
use crate::placement::fair::{FairShare, ONE, fair_shares};
use crate::placement::owner_table::OwnerTable;
use crate::placement::token::{PartitionId, Token};

/// The tables of one configuration. Immutable: share it in an `Arc`.
///
/// The methods that take `n` describe the buckets that name no regions.
#[derive(Clone, Debug)]
pub struct Ring {
    seed: u64,
    partition_bits: u8,
    current: Tables,
    target: Option<Tables>,
    /// The new n of each bucket whose n is changing.
    target_n: BTreeMap<BucketId, u8>,
    /// The new value of each [`Bucket::replicas`] that is changing.
    target_regions: BTreeMap<BucketId, Replicas>,
    /// A number for each member's region; empty if there is only one.
    regions: BTreeMap<NodeId, usize>,
    layouts: KeyLayouts,
}

/// The owners of one partition of one bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owners<'a> {
    /// In the current ring, in order of preference.
    pub current: &'a [NodeId],
    /// In the target ring, in order of preference. Set only while the partition is moving: during a joint phase
    /// in which its set of owners changes.
    pub target: Option<&'a [NodeId]>,
}

impl Owners<'_> {
    /// Whether `node` owns the partition in either ring.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.current.contains(&node) || self.target.is_some_and(|target| target.contains(&node))
    }
}

/// One node's load in one table.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NodeLoad {
    /// The node.
    pub node: NodeId,
    /// Partitions of which it is an owner, 0..=partitions.
    pub replicas: u32,
    /// Partitions of which it is the first owner, 0..=replicas.
    pub firsts: u32,
    /// Its fair share in fractional replicas: proportional to its weight, as far as zones and the limit of one
    /// replica per partition allow.
    pub fair: f64,
}

impl NodeLoad {
    /// Replicas held as a multiple of the fair share; 1 is perfect, above 1 is too full. A fair share
    /// below one replica counts as one, since nothing smaller can be held.
    pub fn ratio(&self) -> f64 {
        f64::from(self.replicas) / self.fair.max(1.0)
    }
}

impl Ring {
    /// Computes the tables of the current ring, and of the target ring if there is one, for each n that a
    /// bucket of `config` has.
    #[must_use]
    pub fn compute(config: &Config) -> Self {
        let current = || config.buckets.iter().map(|it| (it.n, &it.replicas));
        let changed = config
            .buckets
            .iter()
            .map(|it| (config.target_replicas(it), config.target_setting(it)));
        let target = config.target.as_deref().map(|members| {
            Tables::compute(
                config,
                members,
                &config.target_tables,
                current().chain(changed),
            )
        });
        let names = config.regions();
        let number = |member: &Member| {
            Some((
                member.id,
                names.iter().position(|name| *name == member.region)?,
            ))
        };
        let members = config.all_members().filter(|_| names.len() > 1);
        Self {
            seed: config.seed,
            partition_bits: config.partition_bits,
            current: Tables::compute(config, &config.current, &config.tables, current()),
            target,
            target_regions: config.target_regions.iter().cloned().collect(),
            regions: members.filter_map(number).collect(),
            target_n: config.target_n.iter().copied().collect(),
            layouts: config.extensions.layouts.clone(),
        }
    }

    /// Computes the fallback replicas now. Otherwise their first use does, which can take seconds in the largest rings.
    pub fn prepare_stand_ins(&self) {
        let tables = &self.current;
        for table in tables
            .by_n
            .iter()
            .flatten()
            .chain(tables.by_replicas.values())
        {
            table.stand_ins(PartitionId(0));
        }
    }

    /// Returns the owners of a bucket's partition in both rings. Empty where [`Ring::owners`] is.
    #[must_use]
    pub fn owners_of(&self, bucket: &Bucket, partition: PartitionId) -> Owners<'_> {
        let table = self.current.of(bucket.n, &bucket.replicas);
        let current = table.map_or(&[][..], |table| table.owners(partition));
        let target = self.target_owners_of(bucket, partition).filter(|target| {
            target.len() != current.len() || target.iter().any(|node| !current.contains(node))
        });
        Owners { current, target }
    }

    /// Returns the owners of a bucket's partition in the target ring; `None` outside a joint phase.
    #[must_use]
    pub fn target_owners_of(&self, bucket: &Bucket, partition: PartitionId) -> Option<&[NodeId]> {
        let tables = self.target.as_ref()?;
        let n = self.target_n.get(&bucket.id).copied().unwrap_or(bucket.n);
        let replicas = self
            .target_regions
            .get(&bucket.id)
            .unwrap_or(&bucket.replicas);
        Some(
            tables
                .of(n, replicas)
                .map_or(&[], |table| table.owners(partition)),
        )
    }

    /// Returns the fallback replicas of a bucket's partition, region by region.
    #[must_use]
    pub fn stand_ins_of(&self, bucket: &Bucket, partition: PartitionId) -> &[NodeId] {
        let table = self.current.of(bucket.n, &bucket.replicas);
        table.map_or(&[], |table| table.stand_ins(partition))
    }

    /// Returns the loads of the members in a bucket's regions, in the current ring, ordered by node id.
    #[must_use]
    pub fn loads_of(&self, bucket: &Bucket) -> &[NodeLoad] {
        let table = self.current.of(bucket.n, &bucket.replicas);
        table.map_or(&[], |table| &table.loads)
    }

    /// Returns the share of a bucket's replicas that `node` holds in the current ring, 0..=1.
    #[must_use]
    pub fn share_of(&self, bucket: &Bucket, node: NodeId) -> f64 {
        let table = self.current.of(bucket.n, &bucket.replicas);
        table.map_or(0.0, |table| table.share(node))
    }

    /// Returns whether the members are in more than one region.
    #[must_use]
    pub fn has_regions(&self) -> bool {
        !self.regions.is_empty()
    }

    /// Returns whether two members are in the same region.
    #[must_use]
    pub fn same_region(&self, one: NodeId, other: NodeId) -> bool {
        self.regions.get(&one) == self.regions.get(&other)
    }

    /// Splits the owners of a partition in one ring by region.
    pub fn by_region<'a>(&self, owners: &'a [NodeId]) -> impl Iterator<Item = &'a [NodeId]> {
        owners.chunk_by(|&one, &other| self.same_region(one, other))
    }

    /// Returns the owners that a `local` request to `node` counts: those in its region, or all if it has none.
    #[must_use]
    pub fn local_owners<'a>(&self, node: NodeId, owners: &'a [NodeId]) -> &'a [NodeId] {
        self.by_region(owners)
            .find(|part| self.same_region(node, part[0]))
            .unwrap_or(owners)
    }

    /// Token of `key` in `bucket`, with the cluster's seed.
    #[must_use]
    pub fn token(&self, bucket: BucketId, key: &[u8]) -> Token {
        let layout = self.layouts.of(bucket);
        Token::placed(self.seed, bucket, layout, self.partition_bits, key)
    }

    /// Returns the partition that holds every key with this prefix, if the bucket colocates them.
    #[must_use]
    pub fn partition_of_prefix(&self, bucket: BucketId, prefix: &[u8]) -> Option<PartitionId> {
        let partition_key = self.layouts.of(bucket).partition_key(prefix)?;
        Some(self.partition(self.token(bucket, partition_key)))
    }

    /// Partition that `token` falls into.
    #[must_use]
    pub fn partition(&self, token: Token) -> PartitionId {
        token.partition(self.partition_bits)
    }

    /// Number of partitions, `2^partition_bits`.
    pub fn partitions(&self) -> u32 {
        1 << self.partition_bits
    }

    /// Number of partitions as a power of two, 0..=16.
    pub fn partition_bits(&self) -> u8 {
        self.partition_bits
    }

    /// Owners of a partition in the current ring, in order of preference: `min(n, members)` distinct nodes,
    /// starting with one from each of as many zones as possible.
    ///
    /// Empty if no bucket has this `n`, or the partition is outside `0..partitions()`. Callers take both from
    /// the same config, so either case is a bug in the caller; with no owners, no quorum can be met.
    #[must_use]
    pub fn owners(&self, n: u8, partition: PartitionId) -> &[NodeId] {
        self.current.owners(n, partition)
    }

    /// Owners of a partition in the target ring; `None` unless a change is in its joint phase.
    #[must_use]
    pub fn target_owners(&self, n: u8, partition: PartitionId) -> Option<&[NodeId]> {
        self.target
            .as_ref()
            .map(|tables| tables.owners(n, partition))
    }

    /// Returns the fallback replicas: up to `n` distinct non-owners from the partition's walk of the current
    /// ring, in order of preference. Empty where [`Ring::owners`] is, and if every member is an owner.
    #[must_use]
    pub fn stand_ins(&self, n: u8, partition: PartitionId) -> &[NodeId] {
        self.current.stand_ins(n, partition)
    }

    /// Whether `node` owns that partition in the current ring.
    #[must_use]
    pub fn owns(&self, n: u8, partition: PartitionId, node: NodeId) -> bool {
        self.owners(n, partition).contains(&node)
    }

    /// Whether a ring change is in its joint phase and changes that partition's set of owners. Reordering them
    /// alone moves nothing.
    #[must_use]
    pub fn is_moving(&self, n: u8, partition: PartitionId) -> bool {
        let owners = self.owners(n, partition);
        let changes = |target: &[NodeId]| {
            target.len() != owners.len() || target.iter().any(|node| !owners.contains(node))
        };
        self.target_owners(n, partition).is_some_and(changes)
    }

    /// The values of n that have a table, ascending: those of the buckets.
    pub fn replica_counts(&self) -> impl Iterator<Item = u8> {
        (0..=REPLICAS_MAX).filter(|&n| self.current.table(n).is_some())
    }

    /// Share of all replicas that `node` holds in the current ring, 0..=1; 0 where there is no table.
    #[must_use]
    pub fn share(&self, n: u8, node: NodeId) -> f64 {
        self.current.table(n).map_or(0.0, |table| table.share(node))
    }

    /// The partitions that `node` owns in the current ring, in order.
    pub fn partitions_of(&self, n: u8, node: NodeId) -> impl Iterator<Item = PartitionId> {
        let owned = move |&partition: &PartitionId| self.owns(n, partition, node);
        (0..self.partitions())
            .map(|index| PartitionId(index as u16))
            .filter(owned)
    }

    /// Returns each member's load in the current ring, ordered by node id; empty if there is no table.
    #[must_use]
    pub fn loads(&self, n: u8) -> &[NodeLoad] {
        self.current.table(n).map_or(&[], |table| &table.loads)
    }

    /// Returns each member's load in the target ring; `None` outside a joint phase.
    #[must_use]
    pub fn target_loads(&self, n: u8) -> Option<&[NodeLoad]> {
        self.target
            .as_ref()
            .map(|tables| tables.table(n).map_or(&[][..], |table| &table.loads))
    }

    /// Returns the node of the current ring with the highest load relative to its fair share.
    ///
    /// It holds at most 1.10 of that, rounded up to a whole replica, unless zones leave no other choice.
    #[must_use]
    pub fn fullest(&self, n: u8) -> Option<NodeLoad> {
        fullest(self.loads(n))
    }
}

/// The load with the highest [`NodeLoad::ratio`].
pub(crate) fn fullest(loads: &[NodeLoad]) -> Option<NodeLoad> {
    loads
        .iter()
        .copied()
        .max_by(|a, b| a.ratio().total_cmp(&b.ratio()))
}

/// The attributes of a member that placement uses.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Site {
    pub(crate) id: NodeId,
    pub(crate) weight: u32,
    /// Index of its zone, 0..zones.
    pub(crate) zone: usize,
}

pub(crate) fn sites(members: &[Member]) -> Vec<Site> {
    let mut zones: BTreeMap<&str, usize> = members.iter().map(|m| (m.zone.as_str(), 0)).collect();
    zones
        .values_mut()
        .enumerate()
        .for_each(|(at, number)| *number = at);
    let site = |m: &Member| Site {
        id: m.id,
        weight: m.weight.max(1),
        zone: zones[m.zone.as_str()],
    };
    let mut sites: Vec<Site> = members.iter().map(site).collect();
    sites.sort_by_key(|site| site.id);
    sites.dedup_by_key(|site| site.id);
    sites
}

/// The tables of one set of members.
#[derive(Clone, Debug)]
pub(crate) struct Tables {
    /// For the buckets that name no regions.
    by_n: [Option<Table>; REPLICAS_MAX as usize + 1],
    by_replicas: BTreeMap<Replicas, Table>,
}

impl Tables {
    /// Computes the tables for these values of [`Bucket::n`] and [`Bucket::replicas`]. Takes a region's owners from
    /// `stored`, or computes them from its members.
    pub(crate) fn compute<'a>(
        config: &Config,
        members: &[Member],
        stored: &[OwnerTable],
        settings: impl Iterator<Item = (u8, &'a Replicas)>,
    ) -> Self {
        let mut tables = Self {
            by_n: [const { None }; REPLICAS_MAX as usize + 1],
            by_replicas: BTreeMap::new(),
        };
        let compute = |region: &str, n: u8| {
            Table::compute(
                &members_in(members, region),
                stored,
                (region, n),
                config.partition_bits,
            )
        };
        let mut parts: BTreeMap<(&str, u8), Option<Table>> = BTreeMap::new();
        for (n, replicas) in settings.collect::<BTreeSet<_>>() {
            if replicas.is_empty() {
                if let Some(slot) = tables.by_n.get_mut(usize::from(n)) {
                    *slot = compute(&config.first_region, n);
                }
                continue;
            }
            for (region, n) in replicas.iter() {
                parts
                    .entry((region, n))
                    .or_insert_with(|| compute(region, n));
            }
            let parts: Vec<&Table> = replicas
                .iter()
                .filter_map(|key| parts[&key].as_ref())
                .collect();
            tables.by_replicas.insert(
                replicas.clone(),
                Table::joined(&parts, config.partition_bits),
            );
        }
        tables
    }

    /// Returns the table for these values of [`Bucket::n`] and [`Bucket::replicas`].
    pub(crate) fn of(&self, n: u8, replicas: &Replicas) -> Option<&Table> {
        if replicas.is_empty() {
            self.table(n)
        } else {
            self.by_replicas.get(replicas)
        }
    }

    fn table(&self, n: u8) -> Option<&Table> {
        self.by_n.get(usize::from(n)).and_then(Option::as_ref)
    }

    fn owners(&self, n: u8, partition: PartitionId) -> &[NodeId] {
        self.table(n).map_or(&[], |table| table.owners(partition))
    }

    fn stand_ins(&self, n: u8, partition: PartitionId) -> &[NodeId] {
        self.table(n)
            .map_or(&[], |table| table.stand_ins(partition))
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Table {
    owners_each: usize,
    owners: Vec<NodeId>,
    stand_ins_each: usize,
    /// Computed at the first use: that takes far longer than reading stored owners, and most users need only those.
    stand_ins: OnceLock<Vec<NodeId>>,
    source: Source,
    pub(crate) loads: Vec<NodeLoad>,
}

/// What a table's fallback replicas are computed from.
#[derive(Clone, Debug)]
enum Source {
    /// The members of one region, and the owners as positions among them.
    Walks {
        sites: Vec<Site>,
        rows: Vec<u32>,
    },
    Regions(Vec<Table>),
}

fn ids(sites: &[Site], rows: &[u32]) -> Vec<NodeId> {
    rows.iter().map(|&site| sites[site as usize].id).collect()
}

impl Table {
    /// Returns the table of one region, or `None` if it has no members.
    fn compute(
        members: &[Member],
        stored: &[OwnerTable],
        key: (&str, u8),
        bits: u8,
    ) -> Option<Self> {
        if members.is_empty() {
            return None;
        }
        let (sites, each) = (sites(members), usize::from(key.1));
        let stored = stored.iter().find(|table| table.key() == key);
        if let Some(rows) = stored.and_then(|table| table.unpack(sites.len(), bits)) {
            return Some(Self::new(sites, each, rows));
        }
        let assignment = assign(&sites, each, bits);
        Some(Self {
            stand_ins: ids(&sites, &assignment.stand_ins).into(),
            ..Self::new(sites, each, assignment.owners)
        })
    }

    /// Concatenates the tables of several regions, partition by partition.
    fn joined(parts: &[&Self], bits: u8) -> Self {
        let (mut owners, mut loads) = (Vec::new(), Vec::new());
        for index in 0..1_u32 << bits {
            for part in parts {
                owners.extend(part.owners(PartitionId(index as u16)));
            }
        }
        for (at, part) in parts.iter().enumerate() {
            loads.extend(part.loads.iter().map(|&load| NodeLoad {
                firsts: if at == 0 { load.firsts } else { 0 },
                ..load
            }));
        }
        loads.sort_by_key(|load| load.node);
        Self {
            owners_each: owners.len() >> bits,
            owners,
            stand_ins_each: parts.iter().map(|part| part.stand_ins_each).sum(),
            stand_ins: OnceLock::new(),
            source: Source::Regions(parts.iter().copied().cloned().collect()),
            loads,
        }
    }

    pub(crate) fn owners(&self, partition: PartitionId) -> &[NodeId] {
        row(&self.owners, self.owners_each, partition)
    }

    fn stand_ins(&self, partition: PartitionId) -> &[NodeId] {
        let all = self.stand_ins.get_or_init(|| self.compute_stand_ins());
        row(all, self.stand_ins_each, partition)
    }

    fn compute_stand_ins(&self) -> Vec<NodeId> {
        match &self.source {
            Source::Walks { sites, rows } => ids(
                sites,
                &stand_ins_for(sites, rows, self.owners_each, self.stand_ins_each),
            ),
            Source::Regions(parts) => {
                let partitions = self.owners.len() / self.owners_each.max(1);
                let row = |index| {
                    let partition = PartitionId(index as u16);
                    parts.iter().flat_map(move |part| part.stand_ins(partition))
                };
                (0..partitions).flat_map(row).copied().collect()
            }
        }
    }

    fn share(&self, node: NodeId) -> f64 {
        let held = self.load(node).map_or(0, |load| load.replicas);
        f64::from(held) / self.owners.len().max(1) as f64
    }

    fn new(sites: Vec<Site>, n: usize, rows: Vec<u32>) -> Self {
        let owners_each = n.min(sites.len());
        let partitions = rows.len() / owners_each.max(1);
        let fair = fair_shares(&sites, owners_each);
        let empty = |(site, fair): (&Site, &FairShare)| {
            let fair = fair.share as f64 / ONE as f64 * partitions as f64;
            NodeLoad {
                node: site.id,
                replicas: 0,
                firsts: 0,
                fair,
            }
        };
        let mut loads: Vec<NodeLoad> = sites.iter().zip(&fair).map(empty).collect();
        for owners in rows.chunks(owners_each.max(1)) {
            loads[owners[0] as usize].firsts += 1;
            for &owner in owners {
                loads[owner as usize].replicas += 1;
            }
        }
        Self {
            owners_each,
            owners: ids(&sites, &rows),
            stand_ins_each: n.min(sites.len() - owners_each),
            stand_ins: OnceLock::new(),
            source: Source::Walks { sites, rows },
            loads,
        }
    }

    pub(crate) fn load(&self, node: NodeId) -> Option<&NodeLoad> {
        let at = self
            .loads
            .binary_search_by_key(&node, |load| load.node)
            .ok()?;
        self.loads.get(at)
    }
}

fn row(nodes: &[NodeId], each: usize, partition: PartitionId) -> &[NodeId] {
    let start = usize::from(partition.0) * each;
    nodes.get(start..start + each).unwrap_or(&[])
}
