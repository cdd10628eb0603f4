//! Sets the quotas of buckets, and tracks their sizes.
//!
//! Each node counts its own part of a bucket, and gossips it. A sample would be cheaper, but it misses a few large
//! values among many small ones, and the large groups of a colocated bucket. The `parts` add up to the bucket's
//! size while nodes are down or the ring changes too. Where a count takes long, its latest steps (`density`) show whether
//! the bucket has grown since.

mod density;
mod parts;

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use torc_client::api;
use torc_protocol::cluster_admin::AdminError;
use torc_protocol::shard_io::View;
use torc_ring::{BucketId, NodeId, PartitionId, RingVersion};
use torc_storage::Count;

use self::density::{Density, Passed};
use self::parts::{Assignment, Counted};
use super::admin::Failure;
use super::config_update::update_extensions_by;
use super::keys::Total;
use super::{Handle, Requester, storage};
use crate::config::parse_size;
use crate::status::BucketPart;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The least time from one count to the next, for a bucket that is being written, and otherwise.
const BUSY_INTERVAL: Duration = Duration::from_millis(750);
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// A bucket that is not written is counted for at most this part of the time.
const IDLE_FACTOR: u32 = 50;
/// A write is reported for this long, so that gossip carries it.
const WRITTEN_SHOWN: Duration = Duration::from_secs(3);
/// Counting takes this part of the time on average, and may be this far ahead.
const TIME_FACTOR: u32 = 10;
const TIME_CREDIT: Duration = Duration::from_secs(2);
/// While the nodes count again after a change, the last size stays for this long, plus the time of two counts.
const SIZE_KEPT: Duration = Duration::from_secs(5);
/// The same for a colocated bucket, whose size cannot be extrapolated well from some of its parts.
const COLOCATED_SIZE_KEPT: Duration = Duration::from_secs(60);
const STEP_BYTES: usize = 16 << 20;

/// Parses the setting `quota`; `None` removes it.
pub(super) fn parse(size: Option<&str>) -> Result<Option<u64>, Failure> {
    let Some(size) = size.filter(|size| !size.eq_ignore_ascii_case("off")) else {
        return Ok(None);
    };
    let invalid = || {
        Failure::Invalid("`quota` must be a size of at least 1KiB in whole KiB, MiB, GiB or TiB, such as 10GiB, or `off`".into())
    };
    parse_size(size)
        .filter(|bytes| *bytes >= 1 << 10)
        .map(Some)
        .ok_or_else(invalid)
}

pub(super) async fn set(
    handle: &Handle,
    client: Requester,
    name: &str,
    bytes: Option<u64>,
) -> Result<(), AdminError> {
    update_extensions_by(handle, client, |config, extensions| {
        let bucket = config.bucket(name).ok_or_else(|| AdminError::NoBucket {
            name: name.to_owned(),
        })?;
        extensions.quotas.set(bucket.id, bytes);
        Ok(())
    })
    .await
}

/// The ring and the dead nodes, which decide what each node counts.
type Basis = (RingVersion, Vec<NodeId>);

/// The counting of one bucket on this node.
#[derive(Default)]
struct Tracker {
    /// The result of the last complete count.
    result: Counted,
    /// The basis of that count.
    basis: Basis,
    /// When that count began, and how long it took.
    counted: Option<(Instant, Duration)>,
    running: Option<(Instant, Basis, Assignment, Count)>,
    density: Density,
    stepped_at: Option<Instant>,
    written_at: Option<Instant>,
    /// Whether any node has reported a write, or the basis has changed, since the last count began.
    is_outdated: bool,
    /// How many times its size fits into its quota, up to 4. Counts are spaced by that.
    headroom: u32,
    /// The bucket's keys and bytes.
    size: Option<(u64, u64)>,
    /// When the parts were last complete, or else when the tracking began.
    complete_at: Option<Instant>,
}

impl Tracker {
    fn is_due(&self) -> bool {
        self.running.is_some()
            || self.counted.is_none_or(|(began, took)| {
                began.elapsed()
                    >= if self.is_outdated {
                        // A slow count does not pause, because its steps keep the size current.
                        BUSY_INTERVAL.max(took * self.headroom * u32::from(!self.density.is_slow()))
                    } else {
                        IDLE_INTERVAL.max(took * IDLE_FACTOR)
                    }
            })
    }

    /// Counts the next records. After an error, which the store logs, it starts again.
    async fn step(&mut self, handle: &Handle, view: &View, bucket: BucketId) -> Option<()> {
        self.stepped_at = Some(Instant::now());
        self.is_outdated &= self.running.is_some();
        let running = self.running.take();
        let (began, basis, assignment, count) = running.unwrap_or_else(|| {
            let basis = (view.config.ring_version, handle.state().dead);
            let (assignment, weights) = assign(view, bucket, handle.node(), &basis.1);
            self.density.begin_count();
            (
                Instant::now(),
                basis,
                assignment,
                Count::with_weights(weights),
            )
        });
        let (store, now) = (storage::store(handle)?, handle.now().wall.0);
        let read = move || store.count(bucket, now, STEP_BYTES, count);
        let count = tokio::task::spawn_blocking(read).await.ok()?.ok()?;
        // The partitions of a colocated bucket differ in size, so none of them tells that of the bucket.
        if view.config.layout(bucket).colocate == 0 {
            self.density
                .on_step(Passed::of(&count), count.is_complete());
        }
        if count.is_complete() {
            (self.result, self.basis) = (assignment.complete(&count), basis);
            self.counted = Some((began, began.elapsed()));
        } else {
            self.running = Some((began, basis, assignment, count));
        }
        Some(())
    }

    /// Updates the size from the summed parts of all live and of all dead nodes.
    fn update_size(&mut self, basis: &Basis, kept: Duration, live: BucketPart, dead: BucketPart) {
        let complete_at = self.complete_at.get_or_insert_with(Instant::now);
        let Some(sum) = self.result.sum(live, dead) else {
            return;
        };
        let is_complete = sum.is_complete && self.basis == *basis;
        if is_complete {
            *complete_at = Instant::now();
        }
        let took = self.counted.map_or(Duration::ZERO, |(_, took)| took);
        if is_complete || complete_at.elapsed() > kept + took * 2 {
            self.size = Some((sum.keys, sum.bytes));
        }
    }
}

fn assign(view: &View, bucket: BucketId, node: NodeId, dead: &[NodeId]) -> (Assignment, Vec<u8>) {
    let owners = view.bucket(bucket).into_iter().flat_map(|bucket| {
        let all = (0..view.ring.partitions()).map(|number| PartitionId(number as u16));
        all.map(move |partition| view.ring.owners_of(bucket, partition).current)
    });
    Assignment::new(node, dead, owners)
}

/// Keeps the sizes current. Runs until it is aborted.
pub(crate) async fn track(handle: Handle) {
    let (mut trackers, mut paid_at) = (BTreeMap::<BucketId, Tracker>::new(), Instant::now());
    loop {
        sleep(CHECK_INTERVAL).await;
        let Some(view) = handle.view() else { continue };
        let quotas = &view.config.extensions.quotas;
        if trackers.is_empty() && quotas.iter().next().is_none() {
            continue;
        }
        trackers.retain(|bucket, _| quotas.of(*bucket).is_some());
        for (bucket, _) in quotas.iter() {
            // Writes before its first report went unnoticed, and may end after the first count.
            trackers.entry(bucket).or_insert_with(|| Tracker {
                written_at: Some(Instant::now()),
                ..Tracker::default()
            });
        }
        let began = Instant::now();
        paid_at = paid_at.max(began);
        while paid_at < began + TIME_CREDIT {
            let due = trackers.iter_mut().filter(|(_, it)| it.is_due());
            let Some((bucket, tracker)) = due.min_by_key(|(_, it)| it.stepped_at) else {
                break;
            };
            let step_began = Instant::now();
            let stepped = tracker.step(&handle, &view, *bucket).await;
            paid_at += step_began.elapsed() * TIME_FACTOR;
            if stepped.is_none() {
                break;
            }
        }
        publish(&handle, &view, &mut trackers);
    }
}

/// Reports this node's parts, and adds up all known parts to the sizes of the buckets.
fn publish(handle: &Handle, view: &View, trackers: &mut BTreeMap<BucketId, Tracker>) {
    let (sizes, state) = (handle.keys().sizes(), handle.state());
    let basis = (view.config.ring_version, state.dead);
    let (mut totals, mut parts, mut full_buckets) = (BTreeMap::new(), BTreeMap::new(), Vec::new());
    for (&bucket, tracker) in trackers.iter_mut() {
        if sizes.take_written(bucket) {
            tracker.written_at = Some(Instant::now());
        }
        let written_at = tracker.written_at;
        let mut part = tracker.result.part;
        part.is_written = written_at.is_some_and(|at| at.elapsed() < WRITTEN_SHOWN);
        parts.insert(bucket.0, part);
        let [mut live, dead] = [&state.peer_bucket_parts, &state.dead_bucket_parts]
            .map(|parts| parts.get(&bucket.0).copied().unwrap_or_default());
        live.add(part);
        tracker.is_outdated |= live.is_written || tracker.basis != basis;
        let kept = if view.config.layout(bucket).colocate > 0 {
            COLOCATED_SIZE_KEPT
        } else {
            SIZE_KEPT
        };
        tracker.update_size(&basis, kept, live, dead);
        let known = [tracker.size, tracker.density.estimate()];
        let total = known.into_iter().flatten().max_by_key(|&(_, bytes)| bytes);
        totals.insert(bucket, total.map(|(keys, bytes)| Total { keys, bytes }));
        if let Some(((_, bytes), quota)) = total.zip(view.config.extensions.quotas.of(bucket)) {
            tracker.headroom = (quota / bytes.max(1)).min(4) as u32;
            let full = view.bucket(bucket).filter(|_| bytes >= quota);
            full_buckets.extend(full.map(|it| it.name.clone()));
        }
    }
    sizes.replace(totals);
    handle.update_state(|state| (state.bucket_parts, state.full_buckets) = (parts, full_buckets));
}

/// Replaces the estimates of the buckets that are counted for a quota.
pub fn correct_usage(handle: &Handle, view: &View, usage: &mut api::Usage) {
    for (bucket, total) in handle.keys().sizes().all() {
        let Some(bucket) = view.bucket(bucket) else {
            continue;
        };
        let buckets = &mut usage.buckets;
        let at = buckets.iter().position(|it| it.name == bucket.name);
        let old = at.map(|at| buckets.remove(at));
        let counted = api::BucketUsage {
            name: bucket.name.clone(),
            keys: total.keys,
            bytes: total.bytes,
            node_disk_bytes: old.map_or(0, |it| it.node_disk_bytes),
        };
        buckets.insert(at.unwrap_or(buckets.len()), counted);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_size_stays_until_the_parts_are_complete_or_its_time_has_passed() {
        let partitions = [[NodeId(1)], [NodeId(2)]];
        let replicas = partitions.iter().map(|it| &it[..]);
        let (assignment, _) = Assignment::new(NodeId(1), &[], replicas);
        let mut tracker = Tracker {
            result: assignment.complete(&Count::default()),
            ..Tracker::default()
        };
        let update = |tracker: &mut Tracker, basis: &Basis, kept, (bytes, partitions)| {
            let live = BucketPart {
                bytes,
                partitions,
                ..BucketPart::default()
            };
            tracker.update_size(basis, kept, live, BucketPart::default());
            tracker.size.map(|(_, bytes)| bytes)
        };
        let (same, changed) = (Basis::default(), (RingVersion(1), Vec::new()));
        let long = COLOCATED_SIZE_KEPT;
        assert_eq!(update(&mut tracker, &same, long, (100, 1)), None);
        assert_eq!(update(&mut tracker, &same, long, (100, 2)), Some(100));
        assert_eq!(update(&mut tracker, &changed, long, (0, 2)), Some(100));

        tracker.complete_at = Some(Instant::now() - SIZE_KEPT * 2);
        assert_eq!(update(&mut tracker, &same, long, (100, 1)), Some(100));
        assert_eq!(update(&mut tracker, &same, SIZE_KEPT, (100, 1)), Some(200));
        assert_eq!(update(&mut tracker, &same, long, (120, 2)), Some(120));
    }
}
