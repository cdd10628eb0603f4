//! Finds the dead pages whose reports were lost and, after the loss of a member, the collections that are damaged.
//!
//! One node audits each bucket: the first live replica of a fixed key. An audit that is interrupted resumes from its
//! [`Checkpoint`].

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use torc_protocol::shard_io::View;
use torc_redis::page_prefix;
use torc_redis::upkeep::{self, Audit, Stage};
use torc_ring::BucketId;

use super::checkpoint::{self, Checkpoint};
use super::{Goal, Job, Keys, buckets, has_lost_member};
use crate::logs::debug;

/// The released name in log lines and `TORC_LOG` filters.
const LOG_TARGET: &str = "torc_node::service::keys::upkeep::auditor";
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time from a node's start to its first audit, and the least pause after a failed one.
const FIRST_DELAY: Duration = Duration::from_secs(10);
/// The pause after a failed audit is its duration, up to this.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(3_600);
/// The pause after an audit is at least this many times its duration.
const PAUSE_FACTOR: u32 = 20;

struct Schedule {
    due: Instant,
    goal: Goal,
    /// Whether this node audits even if it is another's task, because only it knows of the need.
    is_own: bool,
    /// The audit to resume.
    unfinished: Option<Checkpoint>,
    /// Whether the store may hold a checkpoint.
    is_saved: bool,
}

impl Schedule {
    fn discard_progress(&mut self, node: &Keys, bucket: BucketId) {
        self.unfinished = None;
        if std::mem::take(&mut self.is_saved) {
            checkpoint::delete(node, bucket);
        }
    }
}

pub(super) async fn run(node: &Keys) {
    let (mut schedules, mut last) = (HashMap::<BucketId, Schedule>::new(), None::<Arc<View>>);
    let mut stored = checkpoint::load(node).await;
    loop {
        sleep(POLL_INTERVAL).await;
        let Ok(view) = node.view() else { continue };
        let earlier = last.replace(Arc::clone(&view));
        // A node forgets damage when it stops.
        let may_have_damage = match &earlier {
            Some(earlier) => has_lost_member(&earlier.config, &view.config),
            None => view.config.excluded().next().is_some(),
        };
        for (id, unfinished) in stored.drain() {
            let schedule = Schedule {
                due: Instant::now() + FIRST_DELAY,
                goal: unfinished.as_ref().map_or(Goal::Collect, |it| it.goal),
                is_own: true,
                unfinished,
                is_saved: true,
            };
            schedules.insert(id, schedule);
        }
        for (id, mut schedule) in schedules.extract_if(|id, _| view.bucket(*id).is_none()) {
            schedule.discard_progress(node, id);
        }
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
                unfinished: None,
                is_saved: false,
            });
            let has_unknown_damage = node.damage().take_overflow(id);
            if may_have_damage || has_unknown_damage {
                (schedule.due, schedule.goal) = (Instant::now(), Goal::FindDamage);
            }
            // At a start, the checkpoint itself tells whether it predates the loss.
            if has_unknown_damage || (may_have_damage && earlier.is_some()) {
                schedule.discard_progress(node, id);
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
        job.keys.pages().clear();
    }
    let config = &job.bucket.view.config;
    let is_resumable = |it: &Checkpoint| it.goal == job.goal && it.is_valid(config);
    let mut state = if let Some(earlier) = schedule.unfinished.take().filter(is_resumable) {
        debug!(target: LOG_TARGET, bucket = job.bucket.name(), stage = ?earlier.audit.stage, "resuming the audit of collections");
        earlier.audit
    } else {
        schedule.discard_progress(&job.keys, job.bucket.id());
        let stage = match job.goal {
            Goal::FindDamage => Stage::RepairKeys,
            Goal::Collect | Goal::Erase => Stage::Survey,
        };
        Audit {
            stage,
            ..Audit::default()
        }
    };
    *job.save_at.lock() = Some(began + checkpoint::INTERVAL);
    let result = upkeep::audit(job, &mut state).await;
    schedule.is_saved |= began.elapsed() >= checkpoint::INTERVAL;
    let pause = match result {
        Ok(()) => {
            schedule.discard_progress(&job.keys, job.bucket.id());
            (schedule.goal, schedule.is_own) = (Goal::Collect, false);
            INTERVAL.max(began.elapsed() * PAUSE_FACTOR)
        }
        Err(error) => {
            debug!(
                target: LOG_TARGET,
                bucket = job.bucket.name(),
                ?error,
                "cannot audit the pages of collections"
            );
            if state.position.is_some() {
                checkpoint::save(job, &state);
                schedule.is_saved = true;
            }
            schedule.unfinished = Some(Checkpoint::of(job, state));
            if config.is_read_only(job.bucket.id()) {
                INTERVAL
            } else {
                began.elapsed().clamp(FIRST_DELAY, RETRY_DELAY_MAX)
            }
        }
    };
    schedule.due = Instant::now() + pause;
}
