//! Reports when a shard holds no counted hint of the partitions for which its node was a fallback replica earlier.
//!
//! Invariant: the report is made only after the ring version is durably applied, from when the shard accepts counted
//! hints only as a current fallback replica. Source: protocol, section 7.

use std::collections::BTreeSet;

use torc_ring::PartitionId;

use super::Hints;
use crate::io::shard::Output;
use crate::mutant::Mutant;
use crate::shard::effects::Cx;

/// A superset of the partitions of one target's counted hints. It starts anew once all of them are delivered.
#[derive(Debug, Default)]
pub(super) enum CountedPartitions {
    /// Some hints were stored before the start.
    #[default]
    Unknown,
    Known(BTreeSet<PartitionId>),
}

impl CountedPartitions {
    pub(super) fn add(&mut self, partition: PartitionId, is_first: bool) {
        if is_first {
            *self = Self::Known(BTreeSet::new());
        }
        if let Self::Known(partitions) = self {
            partitions.insert(partition);
        }
    }

    fn any(&self, matches: impl Fn(PartitionId) -> bool) -> bool {
        match self {
            Self::Unknown => true,
            Self::Known(partitions) => partitions.iter().copied().any(matches),
        }
    }
}

impl Hints {
    pub(super) fn report_cleared(&mut self, cx: &mut Cx<'_>) {
        let (node, ring) = (cx.topo.node(), cx.topo.ring_version());
        let Some(view) = cx.topo.view.as_ref() else {
            return;
        };
        let holders = &view.config.extensions.hint_holders;
        if self.cleared == ring || !cx.topo.is_settled() || !holders.contains(node) {
            return;
        }
        let holds_any = self.targets.values().any(|target| {
            target.counted > 0 && target.counted_in.any(|it| holders.holds(node, it))
        });
        if !holds_any || cx.topo.has(Mutant::HolderReleasedWithHints) {
            self.cleared = ring;
            cx.fx.emit(Output::HintsCleared(ring));
        }
    }
}
