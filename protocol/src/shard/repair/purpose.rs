//! The purposes of repair sessions.

use crate::shard::local::floors::GcSessionPurpose;
use crate::types::hlc::Hlc;

/// The purpose of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    /// Anti-entropy: both sides get the records that they lack.
    Compare,
    /// This side gets the records that it lacks, because it has missed writes.
    CatchUp,
    /// A transfer: this side gets the records that it lacks.
    Cover,
    /// Tombstone GC: a raise, in which both sides get the records that they lack, or a rebuild of this side.
    Floor(GcSessionPurpose),
}

impl Purpose {
    /// Returns the timestamp up to which the replicas must agree at the end.
    pub(super) fn upto(self) -> Hlc {
        match self {
            Self::Floor(GcSessionPurpose::Raise(_, to)) => to,
            Self::Compare
            | Self::CatchUp
            | Self::Cover
            | Self::Floor(GcSessionPurpose::Rebuild(_)) => Hlc(u64::MAX),
        }
    }

    pub(super) fn rebuilds(self) -> Option<Hlc> {
        match self {
            Self::Floor(GcSessionPurpose::Rebuild(floor)) => Some(floor),
            Self::Compare
            | Self::CatchUp
            | Self::Cover
            | Self::Floor(GcSessionPurpose::Raise(..)) => None,
        }
    }
}
