//! The replicas of a key under the config that a node uses.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;

use torc_protocol::message::RecordKey;
use torc_protocol::shard_io::View;
use torc_ring::{Bucket, BucketId, Config, ConfigVersion, NodeId, PartitionId, Quorum};

use crate::check::order::SetId;
use crate::plan::{Plan, REGIONS, Region};
use crate::world::place_of;

/// A config, its ring, and the version since which each partition of each bucket has had its current replicas.
#[derive(Debug)]
pub(crate) struct Placed {
    pub(crate) view: Arc<View>,
    since: BTreeMap<BucketId, Since>,
    /// The region of each node; empty in a world without regions.
    regions: Arc<[Region]>,
}

/// By partition: the version since which it has had its replicas, in each ring.
#[derive(Debug, Default)]
struct Since {
    current: Vec<ConfigVersion>,
    target: Vec<ConfigVersion>,
}

/// One replica set of a key.
#[derive(Clone, Debug)]
pub(crate) struct Set<'a> {
    pub(crate) id: SetId,
    pub(crate) nodes: Cow<'a, [NodeId]>,
    /// The number of replicas that its ring has in each region.
    pub(crate) shape: [usize; REGIONS.len()],
}

impl Set<'_> {
    /// Returns the region that the set's scope confines these replicas to.
    pub(crate) fn region(&self) -> Option<Region> {
        self.id.scope.filter(|&region| self.shape[region] > 0)
    }

    /// Returns the minimum number of these replicas in a quorum whose coordinator is in the region `home`.
    pub(crate) fn required(&self, quorum: Quorum, home: Region) -> usize {
        self.share(quorum, home, |_, required| required)
    }

    /// Generalises [`Self::required`]. `count` maps the size of each group that the quorum counts, and the quorum's
    /// size in that group, to the number to sum.
    pub(crate) fn share(
        &self,
        quorum: Quorum,
        home: Region,
        count: impl Fn(usize, usize) -> usize,
    ) -> usize {
        let regions = match quorum {
            Quorum::EACH => 0..REGIONS.len(),
            Quorum::LOCAL if self.shape[home] > 0 => home..home + 1,
            _ => {
                let all: usize = self.shape.iter().sum();
                let required = match quorum {
                    Quorum::LOCAL => all / 2 + 1,
                    _ => quorum.required(all),
                };
                return count(all, required).saturating_sub(all - self.nodes.len());
            }
        };
        let regions = regions.filter(|&region| self.region().is_none_or(|own| own == region));
        let sizes = regions
            .map(|region| self.shape[region])
            .filter(|&of| of > 0);
        sizes.map(|of| count(of, of / 2 + 1)).sum()
    }
}

impl Placed {
    /// Creates the placement. `before` is that of the previous version, if it is known.
    fn new(config: Config, before: Option<&Self>, regions: Arc<[Region]>) -> Self {
        let view = View::new(config);
        let buckets = view.config.buckets.iter();
        let since = buckets.map(|bucket| (bucket.id, Since::of(&view, bucket, before)));
        Self {
            since: since.collect(),
            view,
            regions,
        }
    }

    fn region_of(&self, node: NodeId) -> Region {
        self.regions.get(place_of(node)).copied().unwrap_or(0)
    }

    /// Returns the replica sets of a key, followed by each region's share of them.
    pub(crate) fn groups(&self, key: &RecordKey) -> Vec<Set<'_>> {
        let mut groups = self.sets(key);
        let rings = if self.regions.is_empty() {
            0
        } else {
            groups.len()
        };
        for (ring, region) in
            (0..rings).flat_map(|ring| (0..REGIONS.len()).map(move |it| (ring, it)))
        {
            let mut share = groups[ring].clone();
            share.id.scope = Some(region);
            if share.region().is_some() {
                share
                    .nodes
                    .to_mut()
                    .retain(|&node| self.region_of(node) == region);
            }
            groups.push(share);
        }
        groups
    }

    /// Returns the replica sets of a key: that of the current ring and, while the key's partition moves, that of the
    /// target ring.
    pub(crate) fn sets(&self, key: &RecordKey) -> Vec<Set<'_>> {
        let part = key.token.partition(self.view.config.partition_bits);
        let at = usize::from(part.0);
        let bucket = self.view.bucket(key.bucket);
        let Some((bucket, since)) = bucket.zip(self.since.get(&key.bucket)) else {
            return Vec::new();
        };
        let owners = self.view.ring.owners_of(bucket, part);
        let set = |since: &[ConfigVersion], nodes, target| {
            let (since, nodes): (_, Cow<'_, [NodeId]>) = (since[at], Cow::Borrowed(nodes));
            let id = SetId {
                since,
                target,
                scope: None,
            };
            let mut shape = [0; REGIONS.len()];
            for &node in nodes.iter() {
                shape[self.region_of(node)] += 1;
            }
            Set { id, nodes, shape }
        };
        let target = owners.target.map(|nodes| set(&since.target, nodes, true));
        let current = set(&since.current, owners.current, false);
        [Some(current), target].into_iter().flatten().collect()
    }
}

impl Since {
    fn of(view: &View, bucket: &Bucket, before: Option<&Placed>) -> Self {
        let before = before.and_then(|placed| {
            let bucket = placed.view.bucket(bucket.id)?;
            Some((&placed.view.ring, bucket, placed.since.get(&bucket.id)?))
        });
        let version = view.config.version;
        let since = |now: &[NodeId], earlier: &[NodeId], at: ConfigVersion| {
            let same = now.len() == earlier.len() && now.iter().all(|node| earlier.contains(node));
            if same { at } else { version }
        };
        let mut all = Self::default();
        for at in 0..view.ring.partitions() as usize {
            let partition = PartitionId(at as u16);
            let owners = view.ring.owners_of(bucket, partition);
            let (mut current, mut target) = (version, version);
            if let Some((ring, bucket, known)) = before {
                let earlier = ring.owners_of(bucket, partition);
                current = since(owners.current, earlier.current, known.current[at]);
                let (now, then) = (owners.target, earlier.target);
                target = since(
                    now.unwrap_or_default(),
                    then.unwrap_or_default(),
                    known.target[at],
                );
            }
            all.current.push(current);
            all.target.push(target);
        }
        all
    }
}

/// The placements of all configs that nodes have used.
#[derive(Debug)]
pub(crate) struct Places {
    configs: BTreeMap<ConfigVersion, Arc<Placed>>,
    regions: Arc<[Region]>,
}

impl Places {
    pub(crate) fn new(plan: &Plan) -> Self {
        let regions = plan.regions.iter().flat_map(|it| &it.of_node);
        Self {
            configs: BTreeMap::new(),
            regions: regions.copied().collect(),
        }
    }

    /// Returns the placement of this version, if any node has used it.
    pub(crate) fn at(&self, version: ConfigVersion) -> Option<&Arc<Placed>> {
        self.configs.get(&version)
    }

    /// Returns the placement of this config, which is computed once.
    pub(crate) fn of(&mut self, config: &Config) -> Arc<Placed> {
        if let Some(known) = self.configs.get(&config.version)
            && known.view.config == *config
        {
            return Arc::clone(known);
        }
        let before = config.version.0.checked_sub(1).map(ConfigVersion);
        let before = before.and_then(|version| self.configs.get(&version));
        let regions = Arc::clone(&self.regions);
        let placed = Arc::new(Placed::new(config.clone(), before.map(|b| &**b), regions));
        // If two configs have the same version, which another checker reports, the first one is kept.
        self.configs
            .entry(config.version)
            .or_insert_with(|| Arc::clone(&placed));
        placed
    }
}
