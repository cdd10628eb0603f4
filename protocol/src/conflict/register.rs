//! Consensus registers: the stored state of a key in a `linearizable` bucket.
//!
//! An acceptor stores two records per key, each versioned by a ballot: the last accepted [`State`] and
//! the last promise. Both merge by version, so transfer, anti-entropy and tombstone collection treat
//! them as `lww` records. A copied state is a valid proposal, but not a vote: it counts as accepted
//! only on a replica that has promised no higher ballot.
//!
//! Source: Rystsov, "CASPaxos: Replicated State Machines without logs" (2018).

use torc_ring::NodeId;

use crate::types::hlc::Hlc;
use crate::types::record::{Kind, Parts, Record};
use crate::types::version::{Digest, Version};

mod results;
mod state;
#[cfg(test)]
mod tests;
mod transaction;
mod update;

pub use self::results::{KEPT_RESULTS_MAX, KEPT_VALUE_BYTES_MAX, KeptResults};
pub(crate) use self::state::first_kept;
pub use self::state::{
    ArchiveRequest, IDEMPOTENCY_KEYS_MAX, IDEMPOTENCY_WINDOW, KeyedReceipt, RoundContext, State,
};
pub(crate) use self::transaction::fingerprint;
pub use self::transaction::{
    Attempt, Decide, DecideExtras, Decision, FailureCause, IndexedAction, Lifetime,
    TXN_READ_BYTES_MAX, TxnAction, TxnFailure, TxnReply, TxnRequest, TxnResult,
};
pub(crate) use self::update::Current;
pub use self::update::{Action, Addition, Condition, Expiry, Outcome, Tags, Update, UpdateId};

/// Low bits of a ballot's node field that count the rounds after one prepare phase.
const ROUND_BITS: u32 = 8;
const ROUND_MASK: u64 = (1 << ROUND_BITS) - 1;

/// Returns the first ballot of `proposer` at a timestamp. The timestamp need not be unique:
/// acceptors promise a ballot only once, so at most one attempt gets a majority for it.
#[must_use]
pub fn first_ballot(hlc: Hlc, proposer: NodeId) -> Version {
    let node = NodeId(proposer.0 << ROUND_BITS);
    Version { hlc, node }
}

/// Returns the same proposer's next ballot, unless its round counter is used up. No other ballot lies
/// between the two, so a majority that accepted `ballot` has also promised the next one.
#[must_use]
pub fn next_ballot(ballot: Version) -> Option<Version> {
    (ballot.node.0 & ROUND_MASK != ROUND_MASK).then(|| Version {
        node: NodeId(ballot.node.0 + 1),
        ..ballot
    })
}

/// Returns the revision of a register's value or tombstone.
#[must_use]
pub fn revision(digest: Digest) -> u64 {
    digest.version.hlc.micros()
}

/// Returns when a register's value expires, or when it expired. An expiry leaves its time in the tombstone's
/// node field, which is 0 after a delete.
pub(crate) fn lifetime(record: &Record) -> Option<Lifetime> {
    match record.kind() {
        Kind::Value => record.expiry().map(Lifetime::Expires),
        _ => Some(record.version().node.0)
            .filter(|&at| at > 0)
            .map(Lifetime::Expired),
    }
}

/// Returns the record of a promise. It is never visible, and is collected once the floor passes it.
///
/// A nearly full disk takes only tombstones. Promising there for a value that cannot be stored would
/// make the key unreadable, so only the promise for a deletion is a tombstone.
#[must_use]
pub fn promise(ballot: Version, for_deletion: bool) -> Record {
    if for_deletion {
        return Record::tombstone(ballot);
    }
    Record::value(Parts {
        version: ballot,
        expiry: Some(1),
        content_type: &[],
        value: &[],
    })
}
