//! The handling of one message: store it, move it to the waiting queue, or dead-letter it.
//!
//! Invariants: a message is acknowledged only when it is stored or the broker has confirmed its copy in the waiting
//! queue. It is dead-lettered only when `/writes/{id}` no longer reports it as pending.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicNackOptions};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use super::link::Answer;
use super::{TIMEOUT, Worker};
use crate::logs::warn;
use crate::side::envelope::{Envelope, time_after};

/// Initial and maximum delay between attempts while the worker holds a message.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// Time after which a failing message moves to the waiting queue, and its bucket counts as slow.
const HOLD_MAX: Duration = Duration::from_secs(1);
/// Minimum time in the waiting queue after a failed attempt.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Pause before a waiting message returns to its queue. It limits the load of a long backlog that keeps failing.
const PACE: Duration = Duration::from_millis(100);
/// Maximum time for which one failure marks a bucket as slow.
const SLOW_MAX: Duration = Duration::from_secs(60);
/// Length of a message's format and bucket id (`torc_protocol::queued`).
const BUCKET_PREFIX_LEN: usize = 5;

/// The queue that delivered a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    New,
    Waiting,
}

/// The disposition of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum End {
    Acknowledge,
    DeadLetter,
    /// Leave it in its queue, because the worker is stopping.
    Leave,
}

/// When to repeat a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Retry {
    /// After a short backoff, as the failure may be brief.
    Soon,
    /// From the waiting queue.
    Later,
}

/// Buckets whose writes recently took long to fail. Their new writes go straight to the waiting queue, because each
/// would otherwise occupy a slot for as long.
#[derive(Debug, Default)]
pub(super) struct SlowBuckets(Mutex<BTreeMap<[u8; BUCKET_PREFIX_LEN], Instant>>);

impl SlowBuckets {
    /// Marks the message's bucket for longer than its next failure will take.
    fn add(&self, message: &[u8], took: Duration) {
        let (mut buckets, now) = (self.0.lock(), Instant::now());
        // Each slot adds at most one entry per `HOLD_MAX`, so this bounds the map.
        buckets.retain(|_, until| now < *until);
        if let Some(prefix) = message.first_chunk() {
            buckets.insert(*prefix, now + (RETRY_DELAY + 2 * took).min(SLOW_MAX));
        }
    }

    fn contains(&self, message: &[u8]) -> bool {
        let prefix = message.first_chunk::<BUCKET_PREFIX_LEN>();
        let until = prefix.and_then(|prefix| self.0.lock().get(prefix).copied());
        until.is_some_and(|until| Instant::now() < until)
    }
}

impl Worker {
    pub(super) async fn handle(&self, delivery: Delivery, source: Source) {
        if delivery.redelivered {
            self.stats.redelivered.add(1);
        }
        let envelope = Envelope::of(&delivery.properties);
        let Delivery { data, acker, .. } = delivery;
        let outcome = match self.process(&data.into(), envelope, source).await {
            End::Acknowledge => acker.ack(BasicAckOptions::default()).await,
            End::DeadLetter => {
                let options = BasicNackOptions {
                    requeue: false,
                    ..BasicNackOptions::default()
                };
                acker.nack(options).await
            }
            End::Leave => Ok(true),
        };
        if let Err(error) = outcome {
            // The message will be redelivered, which is harmless.
            warn!(%error, "failed to acknowledge a message");
        }
    }

    async fn process(&self, message: &Bytes, mut envelope: Envelope, source: Source) -> End {
        let early_ms = envelope.due_ms.saturating_sub(time_after(Duration::ZERO));
        // Capped, because another worker's clock set the time.
        let early = Duration::from_millis(early_ms).min(RETRY_DELAY);
        if !early.is_zero() && self.stops_within(early).await {
            return End::Leave;
        }
        if source == Source::New
            && self.slow_buckets.contains(message)
            && self.set_aside(message, &envelope).await
        {
            return End::Acknowledge;
        }
        let (started, mut backoff) = (Instant::now(), BACKOFF.0);
        loop {
            let retry = match self.attempt(message, &mut envelope).await {
                Ok(end) => return end,
                Err(retry) => retry,
            };
            let took = started.elapsed();
            if took >= HOLD_MAX {
                self.slow_buckets.add(message, took);
            }
            if retry == Retry::Later || took >= HOLD_MAX {
                if source == Source::Waiting && self.stops_within(PACE).await {
                    return End::Leave;
                }
                envelope.due_ms = time_after(RETRY_DELAY);
                if self.set_aside(message, &envelope).await {
                    return End::Acknowledge;
                }
            }
            backoff = (backoff * 2).min(BACKOFF.1);
            let pause = backoff.mul_f64(0.5 + 0.5 * rand::random::<f64>());
            if self.stops_within(pause).await {
                return End::Leave;
            }
        }
    }

    /// Sends the message to the nodes once, and gives it up if they have refused it often enough.
    async fn attempt(&self, message: &Bytes, envelope: &mut Envelope) -> Result<End, Retry> {
        match self.nodes.store(message).await {
            Answer::Stored { superseded: false } => self.stats.applied.add(1),
            Answer::Stored { superseded: true } => self.stats.superseded.add(1),
            Answer::Unavailable => return Err(self.wait(Retry::Soon)),
            Answer::Blocked => return Err(self.wait(Retry::Later)),
            Answer::Poison(reason) if envelope.id.is_none() => return Ok(self.poison(&reason)),
            // With an id, it is another cluster's write, or one whose secret was revoked.
            Answer::Poison(reason) | Answer::Refused(reason) => {
                envelope.refusals = envelope.refusals.saturating_add(1);
                if envelope.refusals >= self.tries.into() {
                    return self.give_up(message, envelope, &reason, false).await;
                }
                self.stats.retried.add(1);
                return Err(Retry::Later);
            }
            Answer::Never(reason) => return self.give_up(message, envelope, &reason, true).await,
        }
        Ok(End::Acknowledge)
    }

    /// Has a node record the write as failed. An expired write needs no record to stop being pending.
    async fn give_up(
        &self,
        message: &Bytes,
        envelope: &Envelope,
        reason: &str,
        is_expired: bool,
    ) -> Result<End, Retry> {
        let id = envelope.id.as_deref();
        match self.nodes.give_up(message, id, reason).await {
            Answer::Stored { .. } => {}
            Answer::Unavailable => return Err(self.wait(Retry::Soon)),
            _ if is_expired => {}
            Answer::Poison(_) if time_after(Duration::ZERO) > envelope.expires_ms => {
                return Ok(self.poison(reason));
            }
            Answer::Poison(_) => {
                let advice = "it belongs to another cluster; give each its own queue.vhost";
                self.nodes.warn("all", advice);
                return Err(self.wait(Retry::Later));
            }
            Answer::Refused(why) | Answer::Never(why) => {
                self.nodes.warn("all", &why);
                return Err(self.wait(Retry::Later));
            }
            Answer::Blocked => return Err(self.wait(Retry::Later)),
        }
        self.stats.failed.add(1);
        warn!(
            reason,
            "queued write failed permanently; moving it to the dead-letter queue"
        );
        Ok(End::DeadLetter)
    }

    fn wait(&self, retry: Retry) -> Retry {
        self.stats.waited.add(1);
        retry
    }

    fn poison(&self, reason: &str) -> End {
        self.stats.poison.add(1);
        warn!(
            reason,
            "message is not a queued write of this cluster; moving it to the dead-letter queue"
        );
        End::DeadLetter
    }

    /// Copies the message to the waiting queue, and returns whether the broker confirmed that.
    async fn set_aside(&self, message: &Bytes, envelope: &Envelope) -> bool {
        let copy = self.queue.put_waiting(message.clone(), envelope, TIMEOUT);
        copy.await.is_ok()
    }

    /// Sleeps, and returns whether the worker is stopping.
    pub(super) async fn stops_within(&self, time: Duration) -> bool {
        let mut stopping = self.stopping.clone();
        let stopped = timeout(time, stopping.wait_for(|stop| *stop)).await;
        stopped.is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_failure_marks_only_its_bucket_until_a_deadline() {
        let slow = SlowBuckets::default();
        slow.add(b"\x01\0\0\0\x07one key", SLOW_MAX);
        assert!(slow.contains(b"\x01\0\0\0\x07another key"));
        assert!(!slow.contains(b"\x01\0\0\0\x08one key"));
        assert!(!slow.contains(b""));
        slow.0
            .lock()
            .values_mut()
            .for_each(|until| *until -= SLOW_MAX);
        assert!(!slow.contains(b"\x01\0\0\0\x07one key"));
    }
}
