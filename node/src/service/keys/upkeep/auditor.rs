//! Finds the dead pages whose reports were lost and, after the loss of a member, the collections that are damaged.
//!
//! One node audits each bucket: the first live replica of a fixed key.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use torc_protocol::shard_io::View;
use torc_redis::page_prefix;
use torc_ring::BucketId;

use super::{Goal, Job, Keys, buckets, has_lost_member};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time from a node's start, or from a failed audit, to the next one.
const FIRST_DELAY: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(3_600);
/// The pause after an audit is at least this many times its duration.
const PAUSE_FACTOR: u32 = 20;

struct Schedule {
    due: Instant,
    goal: Goal,
    /// Whether this node audits even if it is another's task, because only it knows of the need.
    is_own: bool,
}

pub(super) async fn run(node: &Keys) {
    let (mut schedules, mut last) = (HashMap::<BucketId, Schedule>::new(), None::<Arc<View>>);
    loop {
        sleep(POLL_INTERVAL).await;
        let Ok(view) = node.view() else { continue };
        let earlier = last.replace(Arc::clone(&view));
        // A node forgets damage when it stops.
        let may_have_damage = match &earlier {
            Some(earlier) => has_lost_member(&earlier.config, &view.config),
            None => view.config.excluded().next().is_some(),
        };
        schedules.retain(|id, _| view.bucket(*id).is_some());
        for id in buckets(&view.config)
            .map(|bucket| bucket.id)
            .collect::<Vec<_>>()
        {
            let due = Instant::now()
                + if earlier.is_none() {
                    FIRST_DELAY
                } else {
                    INTERVAL
                };
            let schedule = schedules.entry(id).or_insert(Schedule {
                due,
                goal: Goal::Collect,
                is_own: false,
            });
            let has_unknown_damage = node.0.damage.take_overflow(id);
            if may_have_damage || has_unknown_damage {
                (schedule.due, schedule.goal) = (Instant::now(), Goal::FindDamage);
            }
            if has_unknown_damage || node.runtime().garbage().lock().take_overflow(id) {
                (schedule.due, schedule.is_own) = (Instant::now(), true);
            }
            if schedule.due <= Instant::now()
                && let Some(job) = Job::new(node, id, schedule.goal)
                && (schedule.is_own || job.rank(&page_prefix()) == 0)
            {
                audit(&job, schedule).await;
            }
        }
    }
}

async fn audit(job: &Job, schedule: &mut Schedule) {
    let began = Instant::now();
    if job.goal == Goal::FindDamage {
        job.keys.0.pages.clear();
    }
    let pause = match job.audit().await {
        Ok(()) => {
            (schedule.goal, schedule.is_own) = (Goal::Collect, false);
            INTERVAL.max(began.elapsed() * PAUSE_FACTOR)
        }
        Err(error) => {
            tracing::debug!(
                bucket = job.bucket.name(),
                ?error,
                "cannot audit the pages of collections"
            );
            let is_read_only = job.bucket.view.config.is_read_only(job.bucket.id());
            if is_read_only {
                INTERVAL
            } else {
                FIRST_DELAY.max(began.elapsed())
            }
        }
    };
    schedule.due = Instant::now() + pause;
}
