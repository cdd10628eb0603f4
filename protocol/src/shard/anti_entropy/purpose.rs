//! The purposes of repair sessions.

use crate::shard::local::floors::GcSessionPurpose;
use crate::types::hlc::Hlc;

/// The purpose of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Purpose {
    /// Anti-entropy: this side gets the records that it lacks, and without journals the peer too.
    Compare,
    /// This side gets the records that it lacks, because it has missed writes.
    CatchUp,
    /// A transfer: this side gets the records that it lacks.
    Cover,
    /// A part of the audit, which compares all records.
    Audit,
    /// Tombstone GC: the compare step of a raise, or a rebuild of this side.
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
            | Self::Audit
            | Self::Floor(GcSessionPurpose::Rebuild(_)) => Hlc(u64::MAX),
        }
    }

    pub(super) fn rebuilds(self) -> Option<Hlc> {
        match self {
            Self::Floor(GcSessionPurpose::Rebuild(floor)) => Some(floor),
            Self::Compare
            | Self::CatchUp
            | Self::Cover
            | Self::Audit
            | Self::Floor(GcSessionPurpose::Raise(..)) => None,
        }
    }
}
