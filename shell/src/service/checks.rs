//! Periodic checks that feed the node's status and metrics, so that a scrape only reads their results.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use torc_client::{RingReport, StatusReport, Verdict};
use torc_protocol::shard_io::View;
use torc_ring::{BucketId, RingVersion};

use super::{Handle, quotas, storage, views};

const INTERVAL: Duration = Duration::from_millis(500);
/// After judging the quorums, a node pauses this many times as long. Overload changes the findings all the time, and
/// judging each change on every node would add to it.
const QUORUMS_PAUSE_FACTOR: u32 = 20;
const QUORUMS_PAUSE_MAX: Duration = Duration::from_secs(10);
const LISTING_INTERVAL: Duration = Duration::from_secs(2);
/// The pause after a listing is this many times its duration.
const LISTING_PAUSE_FACTOR: u32 = 4;
/// The pause after a sample of the buckets is this many times its duration, within the range below.
const SAMPLE_PAUSE_FACTOR: u32 = 200;
const SAMPLE_PAUSE_MIN: Duration = Duration::from_secs(5);
const SAMPLE_PAUSE_MAX: Duration = Duration::from_secs(600);

/// Runs until it is aborted.
pub(crate) async fn run(handle: Handle) {
    tokio::join!(
        watch_quorums(&handle),
        watch_queue(&handle),
        find_lost_buckets(&handle),
        sample_keys(&handle)
    );
}

/// Tracks whether `torc status` would say `unavailable`. That is costly, so it is computed only when the faults change.
async fn watch_quorums(handle: &Handle) {
    let mut judged = None;
    loop {
        sleep(INTERVAL).await;
        let Some(view) = handle.view() else { continue };
        let inputs = || {
            let state = handle.state();
            let mut problems = [state.findings, state.peer_findings].concat();
            problems.retain(|it| it.unhealthy);
            (
                view.config.version,
                state.dead,
                problems,
                handle.ready().is_ok(),
            )
        };
        let before = inputs();
        if judged.as_ref() == Some(&before) {
            continue;
        }
        let (_, dead, problems, _) = &before;
        let has_faults =
            !(dead.is_empty() && problems.is_empty() && view.config.recovering.is_empty());
        let began = Instant::now();
        let is_lost = has_faults && verdict(handle, &view).await == Some(Verdict::Unavailable);
        handle.update_state(|state| state.quorum_lost = is_lost);
        // The verdict may rest on a later state.
        judged = (inputs() == before).then_some(before);
        sleep(QUORUMS_PAUSE_MAX.min(began.elapsed() * QUORUMS_PAUSE_FACTOR)).await;
    }
}

async fn verdict(handle: &Handle, view: &View) -> Option<Verdict> {
    let (ring, seen) = (
        views::ring(handle, view),
        views::cluster_details(handle, view),
    );
    let judge = move || {
        let ring: RingReport = serde_json::from_value(serde_json::json!(ring)).ok()?;
        Some(StatusReport::judge(&ring, seen, None, None).status.verdict)
    };
    spawn_blocking(judge).await.ok()?
}

async fn watch_queue(handle: &Handle) {
    let Some(queue) = &handle.side().queue else {
        return;
    };
    loop {
        sleep(INTERVAL).await;
        let faults = queue.faults();
        handle.update_state(|state| state.queue_faults = faults);
    }
}

/// Finds the buckets that are read-only and empty, as the removal of their last region leaves them.
async fn find_lost_buckets(handle: &Handle) {
    // A result holds for one ring version: both a removal and a change of `read_only` raise it.
    let mut known = BTreeMap::<BucketId, (RingVersion, bool)>::new();
    loop {
        sleep(LISTING_INTERVAL).await;
        let Some(view) = handle.view() else { continue };
        let (config, mut names) = (&view.config, Vec::new());
        known.retain(|id, _| config.is_read_only(*id));
        for bucket in &config.buckets {
            let checked = known.get(&bucket.id).map(|(ring, _)| *ring);
            if config.is_read_only(bucket.id) && checked != Some(config.ring_version) {
                let began = Instant::now();
                // A failure is retried in the next round.
                if let Ok(is_empty) = handle.keys().is_bucket_empty(&bucket.name).await {
                    known.insert(bucket.id, (config.ring_version, is_empty));
                }
                sleep(began.elapsed() * LISTING_PAUSE_FACTOR).await;
            }
            if let Some((_, true)) = known.get(&bucket.id) {
                names.push(bucket.name.clone());
            }
        }
        handle.update_state(|state| state.lost_buckets = names);
    }
}

/// Keeps `torc_bucket_keys` current, with the estimates of `torc bucket list`.
async fn sample_keys(handle: &Handle) {
    let (metrics, mut pause) = (&handle.keys().runtime().tenants().metrics, SAMPLE_PAUSE_MIN);
    loop {
        sleep(pause).await;
        let Some((view, store)) = handle.view().zip(storage::store(handle)) else {
            continue;
        };
        metrics.prune(&view.config);
        // Partitions that are still arriving would lower the estimates.
        if view.config.target.is_some() {
            continue;
        }
        let (sampled, node, now) = (Arc::clone(&view), handle.node(), handle.now().wall.0);
        let sample = move || {
            let began = Instant::now();
            (storage::usage(&store, &sampled, node, now), began.elapsed())
        };
        let mut keys = BTreeMap::new();
        if let Ok((usage, duration)) = spawn_blocking(sample).await {
            // One stall must not leave the counts stale for long.
            let longest = SAMPLE_PAUSE_MAX.min(2 * pause);
            pause = (duration * SAMPLE_PAUSE_FACTOR).clamp(SAMPLE_PAUSE_MIN, longest);
            if let Ok(mut usage) = usage {
                quotas::correct_usage(handle, &view, &mut usage);
                let buckets = usage.buckets.iter();
                keys.extend(
                    buckets.filter_map(|it| Some((view.config.bucket(&it.name)?.id, it.keys))),
                );
            }
        }
        metrics.set_keys(keys);
    }
}
