//! Watch coordinator: responds as soon as the key's state differs from the one that the clients know.
//!
//! All clients that wait for the same change share one registration at the replicas, one read and one
//! buffer. A registration makes a replica compare digests. It is renewed periodically, so that a lost
//! message or a restarted replica delays a notification but never loses it. Replicas do not report expiry,
//! so the watch also reads when a value is due to expire.
//!
//! Invariant: a client is answered only from a read that began after it arrived, so a watch has the same
//! consistency as a read. It fails once too few replicas are up to report a change.

use torc_ring::{NodeId, Quorum};

use crate::io::client::{ClientError, ClientReply, RequestId};
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::quorum::get::Outcome;
use crate::types::excerpt::{ByteRange, ValuePart};
use crate::types::record::Record;
use crate::types::time::{MS, Mono, SECOND};
use crate::types::version::Digest;
use crate::wire::message::{RecordKey, Refusal, ReplyKind, RequestKind};

/// Registration renewal interval and read timeout, in microseconds.
pub(super) const RENEW: u64 = 3 * SECOND;
/// A client gets the last read result this many microseconds before its deadline.
const MARGIN: u64 = 5 * MS;
/// Values above this size are not kept in memory if the clients already have them.
const KEPT_BYTES_MAX: usize = 16 << 10;
/// Minimum time between two reads for clients that join the watch of a large value, in microseconds.
const JOIN_PAUSE: u64 = 50 * MS;
/// Time between reads of a register that has expired by this node's clock but not yet by its proposer's,
/// in microseconds.
const EXPIRY_RETRY: u64 = 500 * MS;

#[derive(Debug)]
struct Waiter {
    header: OpHeader,
    /// The number of reads started before it arrived.
    arrived_after: u64,
}

impl Waiter {
    fn end(&self) -> Mono {
        Mono(self.header.request.deadline.0.saturating_sub(MARGIN))
    }
}

/// The clients that wait for the same key to change from the same state.
#[derive(Debug)]
pub(crate) struct Watch {
    /// Has no client of its own; each waiter has one.
    pub(crate) header: OpHeader,
    pub(crate) key: RecordKey,
    pub(crate) r: Option<Quorum>,
    waiters: Vec<Waiter>,
    /// The state that the clients know, as computed by [`Record::digest_at`].
    known: Option<Digest>,
    /// The digest that replicas compare with: the stored form of `known`, or of an absent key's dead record.
    expected: Option<Digest>,
    /// The last successful read, and its number.
    found: Option<Record>,
    found_by: u64,
    /// The physical time at which the expiry of `found` was evaluated, in microseconds since 1970.
    found_at: u64,
    is_large: bool,
    error: Option<ClientError>,
    /// The number of reads started.
    reads: u64,
    reading: bool,
    /// When the next read is due.
    read_at: Option<Mono>,
    renew_at: Mono,
}

impl Watch {
    pub(crate) fn new(
        header: OpHeader,
        key: RecordKey,
        r: Option<Quorum>,
        known: Option<Digest>,
    ) -> Self {
        Self {
            header: OpHeader::internal(header.request.clone(), key.bucket, header.caller.started),
            waiters: vec![Waiter {
                header,
                arrived_after: 0,
            }],
            key,
            r,
            known,
            expected: known,
            found: None,
            found_by: 0,
            found_at: 0,
            is_large: false,
            error: None,
            reads: 0,
            reading: false,
            read_at: Some(Mono(0)),
            renew_at: Mono(0),
        }
    }

    pub(super) fn clients(&self) -> usize {
        self.waiters.len()
    }

    /// Returns what its reads need: nothing of a large value that the clients have.
    pub(super) fn needed_part(&self) -> Option<Box<ValuePart>> {
        Some(Box::new(ValuePart {
            range: ByteRange::ALL,
            known: Some(self.known?),
            slack: KEPT_BYTES_MAX as u32,
        }))
    }

    /// Takes over the clients of a new watch of the same key, if they wait for the same change.
    pub(super) fn absorb(&mut self, now: Mono, new: &mut Self) -> bool {
        if (self.known, self.r) != (new.known, new.r) {
            return false;
        }
        let can_wait = self.is_large && new.header.request.deadline.since(now) > RENEW;
        self.read_by(if can_wait { now.plus(JOIN_PAUSE) } else { now });
        let arrived_after = self.reads;
        self.waiters
            .extend(new.waiters.drain(..).map(|waiter| Waiter {
                arrived_after,
                ..waiter
            }));
        true
    }

    pub(super) fn serves(&self, request: RequestId) -> bool {
        self.waiters
            .iter()
            .any(|waiter| waiter.header.caller.request == Some(request))
    }

    pub(super) fn cancel(&mut self, request: RequestId) {
        self.waiters
            .retain(|waiter| waiter.header.caller.request != Some(request));
    }

    fn read_by(&mut self, at: Mono) {
        self.read_at = Some(self.read_at.map_or(at, |due| due.min(at)));
    }

    /// Registers and reads again, under a new ring.
    pub(super) fn restart(&mut self, now: Mono) {
        self.renew_at = now;
        self.read_by(now);
    }

    pub(super) fn on_reply(&mut self, now: Mono, reply: &ReplyKind) {
        match reply {
            ReplyKind::Changed => self.read_by(now),
            ReplyKind::Refused(Refusal::Expired) => {}
            // A replica that refuses will not report a change.
            _ => self.read_by(self.renew_at),
        }
    }

    /// Handles the result of a read.
    pub(super) fn on_outcome(&mut self, cx: &mut OpCx<'_>, outcome: Outcome) {
        self.reading = false;
        self.error = outcome.as_ref().err().copied();
        if let Some(error @ (ClientError::Unavailable { .. } | ClientError::DataLost)) = self.error
        {
            return self.fail(cx, error);
        }
        let Ok(record) = outcome else {
            self.read_at = Some(self.renew_at);
            return;
        };
        let digest = record.as_ref().map(Record::digest);
        let time = cx.expiry_time(&self.key, record.as_ref(), cx.topo.physical.0);
        // A client that waits for a key to appear is not woken by a tombstone or an expired value.
        let is_awaited =
            self.known.is_none() && !record.as_ref().is_some_and(|r| r.is_visible(time));
        let is_known = record.as_ref().map(|r| r.digest_at(time)) == self.known;
        self.is_large = record.as_ref().is_some_and(|r| r.len() > KEPT_BYTES_MAX);
        (self.found, self.found_by, self.found_at) = (record, self.reads, time);
        if !is_awaited && !is_known {
            let read = self.reads;
            self.respond(cx, |waiter| waiter.arrived_after < read);
            self.read_by(cx.now.mono);
        } else if digest != self.expected {
            self.expected = digest;
            self.renew_at = cx.now.mono;
        }
        self.read_at_expiry(cx);
        if !self.is_large {
            self.found = self.found.as_ref().map(Record::detached);
        } else if is_known {
            self.found = self.found.as_ref().map(Record::without_content);
        }
    }

    /// Schedules a read for the time at which the next of the values last read expires.
    fn read_at_expiry(&mut self, cx: &OpCx<'_>) {
        let found = self.found.as_ref();
        if let Some(expiry) = found.and_then(|record| record.next_expiry(self.found_at)) {
            let delay = match expiry.saturating_sub(cx.topo.physical.0) {
                0 => EXPIRY_RETRY,
                left => left,
            };
            self.read_by(cx.now.mono.plus(delay));
        }
    }

    fn respond(&mut self, cx: &mut OpCx<'_>, is_due: impl Fn(&Waiter) -> bool) {
        // A clock that steps back must not revive an expired value, whose content may have been dropped.
        let time = cx.topo.physical.0.max(self.found_at);
        for mut waiter in self.waiters.extract_if(.., |waiter| is_due(waiter)) {
            let reply = if waiter.arrived_after < self.found_by {
                ClientReply::Found {
                    record: self.found.clone(),
                    now_micros: cx.expiry_time(&self.key, self.found.as_ref(), time),
                }
            } else {
                ClientReply::Failed(self.error.unwrap_or(ClientError::Quorum {
                    required: 1,
                    received: 0,
                    maybe_applied: false,
                }))
            };
            waiter.header.respond(cx, 0, reply);
        }
    }

    /// Responds to every client with the last read result.
    pub(super) fn finish(&mut self, cx: &mut OpCx<'_>) {
        self.respond(cx, |_| true);
    }

    pub(super) fn fail(&mut self, cx: &mut OpCx<'_>, error: ClientError) {
        (self.found_by, self.error) = (0, Some(error));
        self.finish(cx);
    }

    /// Runs any work that is due and sets the timer. Returns whether a read has to start now.
    pub(super) fn advance(&mut self, cx: &mut OpCx<'_>) -> bool {
        let now = cx.now.mono;
        self.respond(cx, |waiter| waiter.end() <= now);
        let Some(first_end) = self.waiters.iter().map(Waiter::end).min() else {
            return false;
        };
        if self.renew_at <= now {
            self.register(cx);
        }
        let starts_read = !self.reading && self.read_at.take_if(|at| *at <= now).is_some();
        self.reading |= starts_read;
        self.reads += u64::from(starts_read);
        let read_at = self.read_at.filter(|_| !self.reading);
        let at = first_end
            .min(self.renew_at)
            .min(read_at.unwrap_or(first_end));
        self.header.arm(cx, at);
        starts_read
    }

    /// Asks the replicas to report when the key's digest differs.
    fn register(&mut self, cx: &mut OpCx<'_>) {
        let now = cx.now.mono;
        self.renew_at = now.plus(RENEW);
        self.header.request.ring = cx.topo.ring_version();
        self.header.request.deadline = self.renew_at.plus(SECOND);
        let bucket = cx
            .topo
            .view
            .as_ref()
            .and_then(|view| view.bucket(self.key.bucket));
        if let Some(bucket) = bucket {
            let (partition, r) = (cx.topo.partition(&self.key), self.r.unwrap_or(bucket.r));
            let need = cx.topo.need_to_read(bucket, partition, r);
            let is_up = |node: NodeId| !cx.topo.dead.contains(&node);
            if need.shortage(is_up, 0).is_some() {
                self.read_by(now);
            }
            for &node in need.nodes().iter().filter(|&&it| is_up(it)) {
                let kind = RequestKind::Watch {
                    key: self.key.clone(),
                    known: self.expected,
                };
                cx.fx.request(cx.now, node, &self.header.request, kind);
            }
        }
        // The physical clock may have stepped since the last read.
        self.read_at_expiry(cx);
    }
}
