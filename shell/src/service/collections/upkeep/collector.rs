//! Deletes the pages that this node's replicas have reported. Each replica of a head reports it, and they take turns.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::{Instant, sleep};
use torc_protocol::shard_io::Garbage;
use torc_protocol::time::SECOND;
use torc_redis::upkeep;
use torc_ring::BucketId;

use super::{Goal, Job, Keys, has_lost_member};
use crate::logs::debug;
use crate::runtime::garbage::{GarbageQueue, Report};

/// The released name in log lines and `TORC_LOG` filters.
const LOG_TARGET: &str = "torc_node::service::keys::upkeep::collector";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time that each earlier replica gets, and the pause after a failure, in microseconds.
const TURN: u64 = 3 * SECOND;
const JOBS_MAX: usize = 4;
/// Maximum number of reports that are taken from the queue at once.
const REPORTS_MAX: usize = 4_096;
/// In a bucket without an ordered index, a job lists all keys. The pause after it is this many times its duration.
const PAUSE_FACTOR: u32 = 4;

pub(super) async fn run(node: &Keys) {
    let (mut jobs, mut listing, mut last) =
        (FuturesUnordered::new(), BTreeSet::<BucketId>::new(), None);
    loop {
        tokio::select! {
            Some(bucket) = jobs.next() => {
                listing.remove(&bucket);
            }
            () = sleep(POLL_INTERVAL) => {}
        }
        let Some(view) = node.runtime().view() else {
            continue;
        };
        if last
            .replace(view.clone())
            .is_some_and(|it| has_lost_member(&it.config, &view.config))
        {
            // The audit that follows repairs the anchors first. Cached pages would hide lost ones from it and from a restore.
            *node.runtime().garbage().lock() = GarbageQueue::default();
            node.pages().clear();
        }
        let mut unordered = BTreeMap::<BucketId, (Job, Vec<Garbage>)>::new();
        for _ in 0..REPORTS_MAX {
            let has_room = jobs.len() + unordered.len() < JOBS_MAX;
            let report = has_room.then(|| node.runtime().garbage().lock().pop(node.now_micros()));
            let Some(Report {
                garbage,
                has_waited,
            }) = report.flatten()
            else {
                break;
            };
            let id = garbage.key.bucket;
            let Some(job) = Job::new(node, id, Goal::Collect) else {
                continue;
            };
            let turns = if has_waited {
                0
            } else {
                job.rank(&garbage.key.key)
            };
            if turns > 0 || listing.contains(&id) || view.config.is_read_only(id) {
                postpone(node, garbage, turns.max(1));
            } else if job.bucket.is_ordered() {
                jobs.push(collect(job, vec![garbage]));
            } else {
                unordered
                    .entry(id)
                    .or_insert((job, Vec::new()))
                    .1
                    .push(garbage);
            }
        }
        listing.extend(unordered.keys());
        jobs.extend(
            unordered
                .into_values()
                .map(|(job, reports)| collect(job, reports)),
        );
    }
}

fn postpone(node: &Keys, garbage: Garbage, turns: usize) {
    let due = node.now_micros() + turns as u64 * TURN;
    node.runtime()
        .garbage()
        .lock()
        .add(Garbage { due, ..garbage }, true);
}

async fn collect(job: Job, reports: Vec<Garbage>) -> BucketId {
    let reported = reports
        .iter()
        .map(|it| (it.key.key.clone(), it.generation))
        .collect();
    let began = Instant::now();
    if let Err(error) = upkeep::collect(&job, reported).await {
        debug!(
                target: LOG_TARGET,
                bucket = job.bucket.name(),
            ?error,
            "cannot delete the pages of a collection"
        );
        for garbage in reports.into_iter().filter(|_| !job.has_lost_member()) {
            postpone(&job.keys, garbage, 1);
        }
        sleep(POLL_INTERVAL).await;
    } else if !job.bucket.is_ordered() {
        sleep(began.elapsed() * PAUSE_FACTOR).await;
    }
    job.bucket.id()
}
