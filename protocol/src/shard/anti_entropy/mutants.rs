//! Deliberate bugs of repair sessions.

use super::Purpose;
use super::session::{Session, Stage};
use crate::mutant::Mutant;
use crate::shard::local::floors::GcSessionPurpose;
use crate::shard::topology::Topology;

impl Session {
    /// Whether received records count before they are committed.
    pub(super) fn counts_early(&self, topo: &Topology) -> bool {
        topo.has(Mutant::SessionCountedEarly)
            && matches!(self.purpose, Purpose::Floor(GcSessionPurpose::Raise(..)))
            && matches!(self.stage, Stage::Diff(_))
    }
}
