//! Moves messages out of the dead-letter queue, and failed writes back into the queue on request.
//!
//! The broker dead-letters a message after too many deliveries, or under an operator's policy. No failure is recorded
//! for such a write, so it is still pending, and workers sweep it back into the waiting queue. AMQP cannot look into a
//! queue, so a sweep moves every other letter to the tail, or to [`FAILED`] if [`DEAD`] has a delivery limit. A lock keeps
//! a redrive from missing a letter in transit.

use std::sync::atomic::Ordering;
use std::time::Duration;

use lapin::options::{BasicAckOptions, BasicGetOptions, BasicPublishOptions, QueueDeclareOptions};
use lapin::protocol::AMQPSoftError;
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Confirmation};
use tokio::time::{Instant, sleep, timeout};

use super::{POLL_INTERVAL, TIMEOUT, Worker, WorkerError};
use crate::config;
use crate::logs::{debug, warn};
use crate::side::broker::{self, Brokers, DEAD, FAILED, Line, WAITING, WRITES};
use crate::side::envelope::{Envelope, header};

/// An exclusive queue. It belongs to the connection that declared it, and ends with that connection.
const LOCK: &str = "torc.writes.lock";
/// Timeout for a redrive to get the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(60);
/// Time for which a sweep keeps the lock before it pauses.
const SLICE: Duration = Duration::from_secs(3);
/// Interval between sweeps of a queue that has not grown.
const SWEEP_EVERY: Duration = Duration::from_secs(600);

/// Moves the current dead letters back into the queue with their original versions, and returns their number.
///
/// # Errors
/// When no broker responds, the queue refuses a write, or the user may not move some letters. Writes that were already
/// moved stay in the queue.
pub async fn redrive(queue: config::Queue) -> Result<u64, WorkerError> {
    let count = queue.brokers.len();
    let mut brokers = Brokers::new(queue, "redrive")?;
    let mut attempt = 0;
    let (connection, channel) = loop {
        attempt += 1;
        match brokers.connect().await {
            Ok(open) => break open,
            Err(error) if attempt >= count => return Err(WorkerError::Broker(error.to_string())),
            Err(_) => {}
        }
    };
    let until = Instant::now() + LOCK_TIMEOUT;
    while !try_lock(&connection, &channel).await? {
        if Instant::now() > until {
            let text = "another process is moving the dead letters; try again later";
            return Err(WorkerError::Broker(text.to_owned()));
        }
        sleep(Duration::from_millis(50)).await;
    }
    // Messages that workers dead-letter again meanwhile are not moved a second time.
    let counts = answered(broker::counts(&connection, &channel)).await?;
    let mut moved = 0;
    for (queue, count) in [(FAILED, counts.failed), (DEAD, counts.dead)] {
        for _ in 0..count {
            match move_next(&channel, queue, |_| WRITES).await {
                Ok(true) => moved += 1,
                Ok(false) => break,
                Err(WorkerError::Broker(why)) => {
                    let text = format!("{why}; moved back so far: {moved}");
                    return Err(WorkerError::Broker(text));
                }
                Err(error) => return Err(error),
            }
        }
    }
    let left = if connection.has_failed_queue {
        0
    } else {
        forbidden_letters(&channel).await
    };
    let _ = timeout(TIMEOUT, connection.close(200, "done".into())).await;
    if left > 0 {
        return Err(WorkerError::Broker(format!(
            "the RabbitMQ user lacks permissions for `{FAILED}`; failed writes left there: {left}; moved back: {moved}"
        )));
    }
    Ok(moved)
}

/// Counts the letters that another user has moved to [`FAILED`], as far as the broker tells. May close the channel.
async fn forbidden_letters(channel: &Channel) -> u64 {
    match timeout(TIMEOUT, broker::depth(channel, FAILED)).await {
        Ok(Ok(count)) => count,
        Ok(Err(error)) if broker::is_refusal(&error, AMQPSoftError::NOTFOUND) => 0,
        _ => {
            warn!(
                queue = FAILED,
                "cannot look into the queue of failed writes, so any writes in it were not moved back; check the RabbitMQ user's permissions"
            );
            0
        }
    }
}

/// Sweeps the dead-letter queue whenever it has grown, until the worker stops.
pub(super) async fn sweep(mut brokers: Brokers, worker: &Worker) {
    let (mut swept, mut began, mut left, mut failures) = (0, Instant::now(), 0, 0);
    let mut pause = POLL_INTERVAL;
    while !worker.stops_within(pause).await {
        pause = POLL_INTERVAL;
        let depth = worker.stats.unswept.load(Ordering::Relaxed);
        // Another sweep hides one letter at a time.
        if depth == 0 || depth + 1 < swept {
            swept = depth;
        }
        if left == 0 && (depth > swept || began.elapsed() > SWEEP_EVERY) {
            (swept, began, left) = (depth, Instant::now(), depth);
        }
        if left == 0 {
            continue;
        }
        let Ok((connection, channel)) = brokers.reconnect().await else {
            continue;
        };
        let result = match try_lock(&connection, &channel).await {
            Ok(true) => Some(sweep_slice(&connection, &channel, worker, &mut left).await),
            Ok(false) => None,
            Err(error) => {
                debug!(%error, "cannot lock the dead-letter queue");
                None
            }
        };
        let _ = timeout(TIMEOUT, connection.close(200, "done".into())).await;
        match result {
            Some(Ok(FAILED)) if left == 0 => {
                // The next poll counts only letters that this sweep has not seen.
                worker.stats.unswept.store(0, Ordering::Relaxed);
                (swept, failures) = (0, 0);
            }
            Some(Ok(_)) => failures = 0,
            // The letter has used up a delivery, and RabbitMQ 4 discards it after 20. Hence the steep backoff.
            Some(Err(error)) => {
                failures = (failures + 1).min(6);
                let seconds = 10_u64.pow(failures);
                warn!(%error, seconds, "failed to sweep the dead-letter queue; pausing the sweep");
                pause = Duration::from_secs(seconds);
            }
            None => {}
        }
    }
}

/// Returns the queue that got the failed writes.
async fn sweep_slice(
    connection: &Line,
    channel: &Channel,
    worker: &Worker,
    left: &mut u64,
) -> Result<&'static str, WorkerError> {
    // An application that consumes the dead letters must get all of them.
    let consumers = answered(broker::inspect(channel, DEAD))
        .await?
        .consumer_count();
    let must_move = connection.has_limited_dead_queue && connection.has_failed_queue;
    let failed = if must_move && consumers == 0 {
        FAILED
    } else {
        DEAD
    };
    let until = Instant::now() + SLICE;
    while *left > 0 && Instant::now() < until && !*worker.stopping.borrow() {
        let was_there = move_next(channel, DEAD, |letter| swept_to(letter, failed)).await?;
        *left = if was_there { *left - 1 } else { 0 };
    }
    Ok(failed)
}

/// Returns the queue to which a sweep moves a letter. One that was swept before has lost the broker's headers.
fn swept_to(properties: &BasicProperties, failed: &'static str) -> &'static str {
    match header(properties, "x-first-death-reason").as_deref() {
        None | Some("rejected") => failed,
        Some(reason) => {
            warn!(reason, "the broker dead-lettered a write; retrying it");
            WAITING
        }
    }
}

/// Takes the lock for the life of the connection, unless another one has it.
///
/// Fails while the broker blocks publishers, so that no letter is taken that cannot be put back.
async fn try_lock(connection: &Line, channel: &Channel) -> Result<bool, WorkerError> {
    let options = QueueDeclareOptions {
        exclusive: true,
        ..QueueDeclareOptions::default()
    };
    let mut arguments = FieldTable::default();
    let classic = AMQPValue::LongString("classic".into());
    arguments.insert("x-queue-type".into(), classic);
    let declare = async {
        // A refusal closes its channel.
        let own = connection.create_channel().await?;
        match own.queue_declare(LOCK.into(), options, arguments).await {
            Err(error) if broker::is_refusal(&error, AMQPSoftError::RESOURCELOCKED) => Ok(false),
            declared => declared.map(|_| true),
        }
    };
    let is_locked = answered(declare).await?;
    if is_locked {
        publish(channel, LOCK, b"probe", BasicProperties::default()).await?;
    }
    Ok(is_locked)
}

/// Moves the first letter of `source` to the queue that `target` names. Returns whether there was one.
async fn move_next(
    channel: &Channel,
    source: &'static str,
    target: impl Fn(&BasicProperties) -> &'static str,
) -> Result<bool, WorkerError> {
    let next = channel.basic_get(source.into(), BasicGetOptions::default());
    let Some(letter) = answered(next).await? else {
        return Ok(false);
    };
    let envelope = Envelope {
        due_ms: 0,
        refusals: 0,
        ..Envelope::of(&letter.properties)
    };
    let queue = target(&letter.properties);
    publish(channel, queue, &letter.data, envelope.properties()).await?;
    // Acknowledge only now: a write in both queues is harmless, but one in neither is lost.
    answered(letter.ack(BasicAckOptions::default())).await?;
    Ok(true)
}

async fn publish(
    channel: &Channel,
    queue: &str,
    message: &[u8],
    properties: BasicProperties,
) -> Result<(), WorkerError> {
    let options = BasicPublishOptions {
        mandatory: true,
        ..BasicPublishOptions::default()
    };
    let sent = channel.basic_publish("".into(), queue.into(), options, message, properties);
    if answered(async { sent.await?.await }).await? == Confirmation::Ack(None) {
        return Ok(());
    }
    let text = "the queue refuses further writes";
    Err(WorkerError::Broker(text.to_owned()))
}

/// Awaits a broker's response with a timeout: a broker that is low on memory or disk space does not respond.
async fn answered<T>(
    answer: impl Future<Output = Result<T, lapin::Error>>,
) -> Result<T, WorkerError> {
    match timeout(TIMEOUT, answer).await {
        Ok(answer) => answer.map_err(|error| WorkerError::Broker(error.to_string())),
        Err(_) => Err(WorkerError::Broker(format!(
            "no response within {TIMEOUT:?}"
        ))),
    }
}
