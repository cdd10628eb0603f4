//! The send queue of one peer. Small messages are encoded into batches, each of which becomes one write; large ones are
//! queued separately.
//!
//! Invariant: bounded in messages and bytes; a message that does not fit is rejected without blocking. Old messages
//! are dropped: a request carries its remaining time, so a late one would be mistaken for a fresh one.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use torc_protocol::wire::WireError;

use super::frame::PREFIX_LEN;
use super::in_transit::{InTransit, Transit};
use super::outgoing::Outgoing;

/// Messages that are longer than this many bytes before compression travel on a stream of their own.
pub(super) const SMALL_LEN_MAX: usize = 16 << 10;
/// Maximum messages in one write.
const BATCH_FRAMES_MAX: u32 = 64;
/// Approximate maximum bytes in one write.
const BATCH_LEN_MAX: usize = 256 << 10;
/// Initial capacity of a batch in bytes.
const BATCH_CAPACITY: usize = 32 << 10;

/// Limits of a queue.
#[derive(Clone, Copy, Debug)]
pub(super) struct Bounds {
    pub(super) messages: usize,
    pub(super) bytes: usize,
    pub(super) age: Duration,
}

/// The reason that a message was not queued.
#[derive(Debug)]
pub(super) enum Rejected {
    /// The queue is full.
    Full,
    /// The message is over the wire's limit.
    Encode(WireError),
}

/// Messages of one write.
#[derive(Debug)]
pub(super) struct Batch {
    pub(super) bytes: Bytes,
    pub(super) frames: u32,
}

/// A message for a stream of its own.
#[derive(Debug)]
pub(super) enum Large {
    /// Still to be encoded, outside of any lock.
    Message(Box<Outgoing>, Transit),
    /// Encoded, with its prefix.
    Encoded(Bytes),
}

/// A peer's queue.
#[derive(Debug)]
pub(super) struct Queue {
    state: Mutex<State>,
    bounds: Bounds,
    in_transit: InTransit,
    /// Notified when a small message enters an empty queue.
    pub(super) small: Notify,
    /// Notified when a large message is queued.
    pub(super) large: Notify,
}

#[derive(Debug)]
struct State {
    /// The batch that is being filled.
    open: BytesMut,
    open_frames: u32,
    open_since: Instant,
    full: VecDeque<(Batch, Instant)>,
    large: VecDeque<(Large, usize, Instant)>,
    messages: usize,
    bytes: usize,
}

impl Queue {
    pub(super) fn new(bounds: Bounds) -> Self {
        let state = State {
            open: BytesMut::new(),
            open_frames: 0,
            open_since: Instant::now(),
            full: VecDeque::new(),
            large: VecDeque::new(),
            messages: 0,
            bytes: 0,
        };
        Self {
            state: Mutex::new(state),
            bounds,
            in_transit: InTransit::default(),
            small: Notify::new(),
            large: Notify::new(),
        }
    }

    /// Queues a message. Small ones are encoded at once, which is cheaper than moving them twice.
    pub(super) fn push(&self, message: Outgoing) -> Result<(), Rejected> {
        let payload = message.payload;
        let mut transit = None;
        if payload <= SMALL_LEN_MAX {
            // Outside of the lock.
            message.compress();
        } else {
            transit = self.in_transit.begin(&message.message);
            if transit.is_none() {
                return Ok(());
            }
        }
        let mut state = self.state.lock();
        // Small messages may exceed the byte limit by a quarter, so that large values cannot lock them out.
        let reserve = if payload > SMALL_LEN_MAX {
            0
        } else {
            self.bounds.bytes / 4
        };
        // An empty queue accepts even a message that exceeds the byte limit.
        let fits = state.bytes + payload <= self.bounds.bytes + reserve || state.messages == 0;
        if state.messages >= self.bounds.messages || !fits {
            return Err(Rejected::Full);
        }
        if let Some(transit) = transit {
            state.push_large(Large::Message(Box::new(message), transit), payload);
            drop(state);
            self.large.notify_one();
            return Ok(());
        }
        let was_empty = state.open_frames == 0 && state.full.is_empty();
        let start = state.open.len();
        if state.open.capacity() - start < PREFIX_LEN {
            state.open.reserve(BATCH_CAPACITY);
        }
        let expanded = message.encode(&mut state.open).map_err(Rejected::Encode)?;
        let len = state.open.len() - start;
        if PREFIX_LEN + expanded > SMALL_LEN_MAX {
            let encoded = state.open.split_off(start).freeze();
            state.push_large(Large::Encoded(encoded), len);
            drop(state);
            self.large.notify_one();
            return Ok(());
        }
        state.commit(len);
        drop(state);
        if was_empty {
            self.small.notify_one();
        }
        Ok(())
    }

    /// Returns the next batch to write, and the number of messages dropped as too old.
    pub(super) fn take(&self, now: Instant) -> (Option<Batch>, u64) {
        let mut state = self.state.lock();
        let mut dropped = 0;
        loop {
            if state.full.is_empty() {
                state.close_open();
            }
            let Some((batch, since)) = state.full.pop_front() else {
                return (None, dropped);
            };
            state.messages -= batch.frames as usize;
            state.bytes -= batch.bytes.len();
            if now.duration_since(since) <= self.bounds.age {
                return (Some(batch), dropped);
            }
            dropped += u64::from(batch.frames);
        }
    }

    /// Returns the next large message with its approximate length in bytes, and the number dropped as too old.
    pub(super) fn take_large(&self, now: Instant) -> (Option<(Large, usize)>, u64) {
        let mut state = self.state.lock();
        let mut dropped = 0;
        while let Some((message, weight, since)) = state.large.pop_front() {
            state.messages -= 1;
            state.bytes -= weight;
            if now.duration_since(since) <= self.bounds.age {
                return (Some((message, weight)), dropped);
            }
            dropped += 1;
        }
        (None, dropped)
    }

    /// Drops the messages that are too old, and returns their number.
    pub(super) fn discard_old(&self, now: Instant) -> u64 {
        let mut state = self.state.lock();
        let before = state.messages;
        if state.open_frames > 0 && now.duration_since(state.open_since) > self.bounds.age {
            state.close_open();
        }
        while state
            .full
            .front()
            .is_some_and(|(_, since)| now.duration_since(*since) > self.bounds.age)
        {
            if let Some((batch, _)) = state.full.pop_front() {
                state.messages -= batch.frames as usize;
                state.bytes -= batch.bytes.len();
            }
        }
        while state
            .large
            .front()
            .is_some_and(|(_, _, since)| now.duration_since(*since) > self.bounds.age)
        {
            if let Some((_, weight, _)) = state.large.pop_front() {
                state.messages -= 1;
                state.bytes -= weight;
            }
        }
        (before - state.messages) as u64
    }

    /// Returns the number of queued messages and bytes.
    pub(super) fn depth(&self) -> (usize, usize) {
        let state = self.state.lock();
        (state.messages, state.bytes)
    }
}

impl State {
    fn commit(&mut self, len: usize) {
        if self.open_frames == 0 {
            self.open_since = Instant::now();
        }
        self.open_frames += 1;
        self.messages += 1;
        self.bytes += len;
        if self.open_frames >= BATCH_FRAMES_MAX || self.open.len() >= BATCH_LEN_MAX {
            self.close_open();
        }
    }

    fn close_open(&mut self) {
        if self.open_frames > 0 {
            let batch = Batch {
                bytes: self.open.split().freeze(),
                frames: self.open_frames,
            };
            self.full.push_back((batch, self.open_since));
            self.open_frames = 0;
        }
    }

    fn push_large(&mut self, message: Large, weight: usize) {
        self.messages += 1;
        self.bytes += weight;
        self.large.push_back((message, weight, Instant::now()));
    }
}
