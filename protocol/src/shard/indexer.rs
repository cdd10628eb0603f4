//! Maintains the node's ordered index in the background: indexes the existing records of a bucket that
//! became ordered, and removes the entries that dropped partitions and buckets left behind.
//!
//! After a new ring version it drops the entries of whole buckets. It reads single entries only if this node has lost
//! a partition, and continues that pass after a restart.
//!
//! Only the first shard runs it, with one disk operation in flight.
//! Invariant: it starts a step only under a ring version that all shards have drained and the node has
//! durably applied. So every write that lacks an index entry is already on disk when a build reads.

use std::collections::BTreeSet;

use bytes::{Buf as _, Bytes};
use torc_ring::layout::IndexOrigin;
use torc_ring::{BucketId, ConfigVersion, Feature, NodeId, PartitionId, RingVersion, Token};

use crate::io::index_state::IndexState;
use crate::io::memory_store::QUERY_KEYS_MAX;
use crate::io::shard::View;
use crate::io::store::{DigestEntry, Found, Query, StateKey, StoreError, Sync, Write};
use crate::shard::budget::Budget;
use crate::shard::effects::{Owner, Timer};
use crate::shard::local::LocalCx;
use crate::shard::settings::ShardSettings;
use crate::shard::topology::{Topology, placement_key};
use crate::wire::message::RecordKey;

/// The budget cost of one swept entry, in bytes.
const ENTRY_COST: u64 = 1 << 10;

/// The position of a sweep in the index.
#[derive(Clone, Debug)]
struct Sweep {
    ring: RingVersion,
    /// The first pass only drops whole buckets, so that their space is freed quickly.
    checks_entries: bool,
    bucket: BucketId,
    start: Bytes,
    /// Whether the index has any entries. Before [`Feature::LargeNodes`], nothing is stored otherwise.
    found_entries: bool,
}

/// The next entry that a pass over single entries checks. It is stored as [`StateKey::IndexSweep`].
#[derive(Clone, Debug)]
struct Position {
    /// The entries before it are swept up to this ring version.
    ring: RingVersion,
    bucket: BucketId,
    start: Bytes,
}

impl Position {
    fn encode(&self) -> Bytes {
        let (ring, bucket) = (self.ring.0.to_be_bytes(), self.bucket.0.to_be_bytes());
        [&ring[..], &bucket, &self.start].concat().into()
    }

    fn decode(mut bytes: Bytes) -> Option<Self> {
        Some(Self {
            ring: RingVersion(bytes.try_get_u64().ok()?),
            bucket: BucketId(bytes.try_get_u32().ok()?),
            start: bytes,
        })
    }
}

/// Everything that a step changes. It is kept only if the step's commit succeeds.
#[derive(Clone, Debug, Default)]
struct Progress {
    state: IndexState,
    sweep: Option<Sweep>,
    position: Option<Position>,
    /// The last record that the running build has indexed.
    built_through: Option<(ConfigVersion, Token, Bytes)>,
}

#[derive(Debug)]
enum Pending {
    Load,
    LoadPosition(IndexState),
    Build(BucketId, ConfigVersion),
    Sweep(Sweep),
    Commit(Progress),
}

#[derive(Debug)]
pub(crate) struct Indexer {
    /// `None` until the stored state is loaded.
    progress: Option<Progress>,
    pending: Option<Pending>,
    /// There is no work under this config.
    idle_at: Option<ConfigVersion>,
    /// No later ring version has taken a partition from this node.
    lost_at: RingVersion,
    budget: Budget,
}

impl Indexer {
    pub(crate) fn new(settings: &ShardSettings) -> Self {
        Self {
            progress: None,
            pending: None,
            idle_at: None,
            lost_at: RingVersion(0),
            // The first shard does the work of all shards, so it gets their combined rate.
            budget: Budget::new(settings.transfer_rate.saturating_mul(settings.count.into())),
        }
    }

    /// Applies a new config; `before` is the previous one.
    pub(crate) fn on_config(&mut self, topo: &Topology, before: Option<&View>) {
        let Some(view) = topo.view.as_ref() else {
            return;
        };
        if topo.settings.index == 0
            && before.is_none_or(|before| may_have_lost(topo.node(), before, view))
        {
            self.lost_at = view.config.ring_version;
        }
    }

    /// Starts the next step, if there is one.
    pub(crate) fn advance(&mut self, cx: &mut LocalCx<'_>) {
        let Some(view) = cx.topo.view.as_ref().filter(|view| {
            cx.topo.settings.index == 0
                && view.config.supports(Feature::OrderedKeys)
                && self.idle_at != Some(view.config.version)
        }) else {
            return;
        };
        if self.pending.is_some() || !cx.topo.may_tend() {
            return;
        }
        let settings = &cx.topo.settings;
        self.budget
            .set_rate(settings.transfer_rate.saturating_mul(settings.count.into()));
        let wait = self.budget.wait(cx.now.mono);
        if wait > 0 {
            return cx.fx.schedule(cx.now.mono.plus(wait), Timer::Index);
        }
        let step = match &self.progress {
            None => Some((Pending::Load, Query::State(StateKey::Index))),
            Some(progress) => progress.next_step(view),
        };
        match step {
            Some((pending, query)) => {
                cx.fx.read(Owner::Indexer, query);
                self.pending = Some(pending);
            }
            None => self.idle_at = Some(view.config.version),
        }
    }

    /// Handles the pending read. A failed step is repeated by housekeeping.
    pub(crate) fn on_read(&mut self, cx: &mut LocalCx<'_>, result: Result<Found, StoreError>) {
        let pending = self.pending.take();
        let Some(view) = cx.topo.view.as_ref().filter(|_| !cx.topo.closing) else {
            return;
        };
        let mut next = self.progress.clone().unwrap_or_default();
        let writes = match (pending, result) {
            (Some(Pending::Load), Ok(Found::State(bytes))) => {
                cx.fx
                    .read(Owner::Indexer, Query::State(StateKey::IndexSweep));
                self.pending = Some(Pending::LoadPosition(IndexState::decode(bytes)));
                return;
            }
            (Some(Pending::LoadPosition(state)), Ok(Found::State(bytes))) => {
                (next.state, next.position) = (state, bytes.and_then(Position::decode));
                Vec::new()
            }
            (
                Some(Pending::Build(bucket, version)),
                Ok(Found::Digests {
                    entries,
                    reached,
                    bytes,
                }),
            ) => {
                self.budget.take(bytes, cx.now.mono);
                let token = reached.as_ref().map(|(token, _)| *token);
                next.state.builds.insert(bucket, (version, token));
                next.built_through = reached.map(|(token, key)| (version, token, key));
                let mut writes = index_writes(view, bucket, entries);
                writes.push(next.save(view));
                writes
            }
            (Some(Pending::Sweep(sweep)), Ok(Found::IndexKeys(keys)))
                if sweep.ring == view.config.ring_version =>
            {
                self.budget
                    .take(keys.len() as u64 * ENTRY_COST, cx.now.mono);
                next.sweep_page(cx, view, sweep, keys, self.lost_at)
            }
            _ => return,
        };
        if writes.is_empty() {
            self.progress = Some(next);
            return self.advance(cx);
        }
        cx.commit(Owner::Indexer, writes, Sync::Policy);
        self.pending = Some(Pending::Commit(next));
    }

    pub(crate) fn on_committed(&mut self, cx: &mut LocalCx<'_>, ok: bool) {
        if let Some(Pending::Commit(next)) = self.pending.take()
            && ok
        {
            self.progress = Some(next);
            self.advance(cx);
        }
    }
}

impl Progress {
    fn next_step(&self, view: &View) -> Option<(Pending, Query)> {
        let ring = view.config.ring_version;
        let sweep = self.sweep.clone().filter(|sweep| sweep.ring == ring);
        let sweep = (self.state.swept < ring).then(|| {
            sweep.unwrap_or(Sweep {
                ring,
                checks_entries: false,
                bucket: BucketId(0),
                start: Bytes::new(),
                found_entries: false,
            })
        });
        let build = || self.next_build(view);
        match sweep {
            Some(sweep) if !sweep.checks_entries => Some(sweep.step(1)),
            // Users wait for a build, and orphans only take space.
            Some(sweep) => build().or_else(|| Some(sweep.step(QUERY_KEYS_MAX))),
            None => build(),
        }
    }

    fn next_build(&self, view: &View) -> Option<(Pending, Query)> {
        view.config.buckets.iter().find_map(|bucket| {
            let IndexOrigin::Added(version) = view.config.layout(bucket.id).index? else {
                return None;
            };
            let through = self.built_through.clone().filter(|(of, ..)| *of == version);
            let query = Query::Digests {
                bucket: bucket.id,
                first: self.state.next_token(bucket.id, version)?,
                last: Token(u64::MAX),
                after: through.map(|(_, token, key)| (token, key)),
                limit: QUERY_KEYS_MAX,
            };
            Some((Pending::Build(bucket.id, version), query))
        })
    }

    /// Moves the sweep past `keys`, the next entries of one bucket, and returns its writes.
    fn sweep_page(
        &mut self,
        cx: &LocalCx<'_>,
        view: &View,
        mut sweep: Sweep,
        keys: Vec<RecordKey>,
        lost_at: RingVersion,
    ) -> Vec<Write> {
        let Some(last) = keys.last().cloned() else {
            if sweep.checks_entries || self.state.swept >= lost_at {
                return self.end_sweep(view, &sweep);
            }
            let position = self.position.clone().filter(|it| it.ring >= lost_at);
            (sweep.bucket, sweep.start) =
                position.map_or((BucketId(0), Bytes::new()), |it| (it.bucket, it.start));
            sweep.checks_entries = true;
            self.sweep = Some(sweep);
            return Vec::new();
        };
        let bucket = last.bucket;
        let keeps = |partition| view.keeps(cx.topo.node(), bucket, partition);
        let keeps_all =
            || (0..view.ring.partitions()).all(|index| keeps(PartitionId(index as u16)));
        let mut writes = Vec::new();
        (sweep.bucket, sweep.start) = (BucketId(bucket.0.saturating_add(1)), Bytes::new());
        sweep.found_entries = true;
        if !view.config.is_ordered(bucket) {
            // Another shard may already write to a bucket that is not in this shard's config yet.
            writes.extend((!cx.topo.is_to_come(bucket)).then_some(Write::IndexDrop { bucket }));
        } else if sweep.checks_entries && !keeps_all() {
            (sweep.bucket, sweep.start) = (bucket, [&last.key[..], &[0]].concat().into());
            let orphans = keys
                .into_iter()
                .filter(|key| !keeps(cx.topo.partition(key)));
            writes.extend(orphans.map(|key| Write::IndexSweep { key }));
            let position = self.position.insert(Position {
                ring: sweep.ring,
                bucket,
                start: sweep.start.clone(),
            });
            if view.config.supports(Feature::LargeNodes) {
                let (key, value) = (StateKey::IndexSweep, position.encode());
                writes.push(Write::StatePut { key, value });
            }
        }
        self.sweep = Some(sweep);
        writes
    }

    fn end_sweep(&mut self, view: &View, sweep: &Sweep) -> Vec<Write> {
        (self.state.swept, self.sweep) = (sweep.ring, None);
        let mut writes = Vec::new();
        // An index that is empty now may be large at the next start.
        let is_large_node = view.config.supports(Feature::LargeNodes);
        if sweep.found_entries || is_large_node {
            writes.push(self.save(view));
        }
        if self.position.take().is_some() {
            let key = StateKey::IndexSweep;
            writes.push(Write::StateDelete { key });
        }
        writes
    }

    fn save(&mut self, view: &View) -> Write {
        self.state
            .builds
            .retain(|&bucket, _| view.config.is_ordered(bucket));
        Write::StatePut {
            key: StateKey::Index,
            value: self.state.encode(),
        }
    }
}

impl Sweep {
    fn step(self, limit: usize) -> (Pending, Query) {
        let query = Query::IndexKeys {
            bucket: self.bucket,
            start: self.start.clone(),
            limit,
        };
        (Pending::Sweep(self), query)
    }
}

/// Returns whether the node may have lost a partition of any bucket between two configs.
fn may_have_lost(node: NodeId, before: &View, view: &View) -> bool {
    if before.config.ring_version == view.config.ring_version {
        return false;
    }
    // A skipped config may have added the partition that the next one took.
    if before.config.version.0 + 1 != view.config.version.0 {
        return true;
    }
    let mut checked = BTreeSet::new();
    view.config.buckets.iter().any(|bucket| {
        let is_new_group = before.bucket(bucket.id).is_some_and(|old| {
            let old = placement_key(&before.config, old);
            checked.insert((old, placement_key(&view.config, bucket)))
        });
        let is_lost = |at| before.keeps(node, bucket.id, at) && !view.keeps(node, bucket.id, at);
        is_new_group && (0..view.ring.partitions()).any(|at| is_lost(PartitionId(at as u16)))
    })
}

fn index_writes(view: &View, bucket: BucketId, entries: Vec<DigestEntry>) -> Vec<Write> {
    let keys = entries.into_iter().map(|entry| RecordKey {
        bucket,
        token: entry.token,
        key: entry.key,
    });
    keys.filter(|key| view.is_indexed(key))
        .map(|key| Write::IndexPut { key })
        .collect()
}
