//! Checkers of the invariants. Each is a small state machine that receives events and reports violations.

pub mod agreed;
pub mod ballots;
pub mod books;
pub mod causal;
pub mod clocks;
pub(crate) mod collections;
pub mod converge;
pub mod covered;
pub mod deleted;
pub mod exchanges;
pub mod feed;
pub mod fencing;
pub mod floors;
pub mod gaps;
pub mod mint;
pub mod order;
pub mod register;
pub mod rounds;
pub mod scans;
pub mod serial;
pub mod siblings;
pub mod stream;
pub mod trees;
pub mod votes;

use std::fmt;

/// An invariant. The numbers refer to the list in `docs/internals/simulator.md`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Invariant {
    /// I1: an acknowledged write is readable.
    Readable,
    /// I2: replicas converge once faults end.
    Converge,
    /// I3: a deleted value never comes back.
    Deleted,
    /// I4, I5: writes and reads follow one order, and reads never go back in time.
    Order,
    /// I6: one config per version, none skipped, none forgotten.
    Agreed,
    /// I7: no timestamp is minted twice, and a retry keeps its own.
    Mint,
    /// I8: durable before acknowledged, and before visible.
    Durable,
    /// I9: the cluster makes progress once faults end.
    Progress,
    /// I10: every hint and request is accounted for.
    Books,
    /// I11: a write orders after what its author saw.
    Causal,
    /// I12: one ring version per exchange.
    OneRing,
    /// I13: everything keeps its bound and its deadline.
    Bounded,
    /// The core's own assertions hold.
    Asserted,
    /// A read returns only a value that a client wrote to that key.
    Genuine,
    /// I1 for each replica: at a ring switch, every replica in the new ring has all earlier acknowledged writes.
    Covered,
    /// I3: a node that has applied a config keeps only the data that the config assigns to it.
    Cleaned,
    /// An early check of I1 and I3: the floors, closes and promises on disk are correct.
    Floors,
    /// Every record of an ordered bucket has its index entry.
    Indexed,
    /// No write succeeds once a change to read-only is complete.
    ReadOnly,
    /// I14: transactions and single-key requests have one serial order that respects real time.
    Serializable,
    /// Once faults end, no intent, commit record or marker of one remains.
    Settled,
    /// A change log has an entry for each new record and for nothing else, and keeps its size.
    Logged,
    /// The change stream never goes back in time, and misses a change only with a gap, which has a reason.
    Streamed,
    /// A `local` request awaits no other region, and a bucket with a majority elsewhere survives a region's loss.
    Regional,
    /// A bucket is stored only in its regions, and a value crosses into each of them once.
    Confined,
    /// A replica has every acknowledged write that is older than its reported lag.
    Lag,
    /// A snapshot is the state at one instant, and all its reads agree.
    Snapshot,
    /// No node sends a message that the cluster version lacks.
    Compatible,
    /// Collections behave like their model, and the collector deletes exactly their dead pages.
    Collections,
    /// An early check of I2 and I3: a replica has all that its peer stored up to its cursor.
    Cursors,
}

/// A broken invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The invariant that does not hold.
    pub invariant: Invariant,
    /// A description of the circumstances.
    pub what: String,
}

impl Violation {
    pub(crate) fn new(invariant: Invariant, what: impl Into<String>) -> Self {
        Self {
            invariant,
            what: what.into(),
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {}", self.invariant, self.what)
    }
}
