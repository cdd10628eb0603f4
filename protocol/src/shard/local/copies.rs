//! Tracks the commits that copy registers from other replicas, which bypass the acceptor's queue.

use std::collections::BTreeSet;

use crate::io::store::CommitId;

/// The same value at two times shows that no register was copied between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Quiet(Option<CommitId>);

#[derive(Debug, Default)]
pub(crate) struct Copies {
    open: BTreeSet<CommitId>,
    last: Option<CommitId>,
}

impl Copies {
    pub(super) fn on_submitted(&mut self, id: CommitId) {
        self.open.insert(id);
        self.last = Some(id);
    }

    pub(crate) fn on_committed(&mut self, id: CommitId) {
        self.open.remove(&id);
    }

    /// Returns `None` while a copy is being committed.
    pub(crate) fn quiet(&self) -> Option<Quiet> {
        self.open.is_empty().then_some(Quiet(self.last))
    }
}
