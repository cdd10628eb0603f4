//! The terms in which register operations and transactions ask for an attempt's intents to be settled.

use bytes::Bytes;

use crate::conflict::register::{Attempt, UpdateId};
use crate::types::hlc::Hlc;
use crate::types::rng::Rng;
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::message::OpId;

/// The most time that is kept for learning the outcome of a Decide without a reply, or for a lookup, in microseconds.
const ABORT_TIME_MAX: u64 = 500 * MS;
/// The timeout of one call in overtime, in microseconds.
pub(crate) const INQUIRY_TIMEOUT: u64 = 5 * SECOND;
/// The pause before a coordinator in overtime asks again, in microseconds.
pub(crate) const OVERTIME_PAUSE: u64 = 100 * MS;

/// Returns a random pause in microseconds, which doubles with each round from 1 to 128 ms on average.
pub(crate) fn backoff(op: OpId, round: u32) -> u64 {
    let mean = MS << round.min(7);
    Rng::new(op.0 ^ (u64::from(round) << 32)).between(mean / 2, mean * 3 / 2)
}

/// The times by which the steps of a transaction must end. The rest of its time is for learning the outcome.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Deadlines {
    /// For everything before the Decide.
    pub(crate) prepare: Mono,
    pub(crate) decide: Mono,
    pub(crate) end: Mono,
}

impl Deadlines {
    pub(crate) fn new(now: Mono, deadline: Mono) -> Self {
        let time = deadline.since(now);
        let decide = now.plus(time - ABORT_TIME_MAX.min(time / 5));
        Self {
            prepare: decide,
            decide,
            end: deadline,
        }
    }
}

/// Whether to abort an attempt that is undecided.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Abort {
    Never,
    /// Unless its coordinator renews a lease with this priority.
    IfIdle(Hlc),
    Always,
}

/// What a primary says about an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Committed,
    /// It was aborted, or all its intents are resolved. Either way, an intent that remains may be dropped.
    Ended,
    Undecided,
    /// It is undecided, but reads must not pass its intents.
    Validating,
    /// The waiting update itself is aborted.
    Withdrawn,
    /// The update already has an outcome, or is too old to get one.
    NotWithdrawn,
    /// The abort of the update has got no answer.
    AbortFailed,
}

/// The first step of settling an attempt.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Start {
    Ask(Abort),
    Resolve { commit: bool },
    Withdraw,
}

/// A request to settle one attempt.
#[derive(Debug)]
pub(crate) struct Settle {
    pub(crate) id: UpdateId,
    pub(crate) primary: Bytes,
    /// The keys to resolve.
    pub(crate) keys: Vec<Bytes>,
    /// After a commit, it resolves all keys and removes the commit record.
    pub(crate) forgets: bool,
    pub(crate) start: Start,
    /// The keys that the next group of this shard is about to write.
    pub(crate) awaited: Vec<Bytes>,
}

impl Settle {
    /// Settles what an attempt holds in one key. The commit record stays for the attempt's coordinator, which
    /// may still need its results, unless the record itself is in the way.
    pub(crate) fn intent(holder: &Attempt, key: &Bytes, abort: Abort) -> Self {
        Self {
            forgets: holder.primary == *key,
            start: Start::Ask(abort),
            ..Self::unknown(holder.id, holder.primary.clone().into(), vec![key.clone()])
        }
    }

    /// Aborts an attempt unless it has committed, and settles it. It may have locked `keys`.
    pub(crate) fn unknown(id: UpdateId, primary: Bytes, keys: Vec<Bytes>) -> Self {
        Self {
            id,
            primary,
            keys,
            forgets: true,
            start: Start::Ask(Abort::Always),
            awaited: Vec::new(),
        }
    }

    /// Aborts an update or a Decide unless it has been applied. Its waiter gets a verdict only if that succeeds.
    pub(crate) fn withdrawal(id: UpdateId, key: Bytes) -> Self {
        Self {
            start: Start::Withdraw,
            ..Self::unknown(id, key, Vec::new())
        }
    }

    /// Settles an attempt that has committed, or that never will.
    pub(crate) fn known(id: UpdateId, primary: Bytes, keys: Vec<Bytes>, commit: bool) -> Self {
        Self {
            start: Start::Resolve { commit },
            ..Self::unknown(id, primary, keys)
        }
    }

    /// Returns whether this does all the work of `other`, which settles the same attempt.
    pub(crate) fn covers(&self, other: &Self) -> bool {
        (self.forgets || !other.forgets) && other.keys.iter().all(|key| self.keys.contains(key))
    }

    /// Adds the work of `other`, which settles the same attempt. Neither may have started.
    pub(crate) fn merge(&mut self, mut other: Self) {
        self.forgets |= other.forgets;
        other.keys.retain(|key| !self.keys.contains(key));
        self.keys.append(&mut other.keys);
    }

    /// Returns the most calls that it can have in flight, as far as it knows the keys.
    pub(crate) fn key_count(&self) -> usize {
        self.keys.len().max(1)
    }
}
