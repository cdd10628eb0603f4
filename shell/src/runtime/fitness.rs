//! This node's one judgement of whether it can serve. Readiness, status and admission use it, and gossip tells the peers.

use std::time::Duration;

use torc_protocol::cluster::Freshness;

use super::RuntimeHandle;
use crate::status::NotReady;

/// An unfinished write, fsync or probe of this age means that the disk hangs. It is the default deadline of a request.
pub(super) const DISK_STALLED_AFTER: Duration = Duration::from_secs(2);
/// A write with a long deadline waits out a stall up to this age.
const WRITES_WAIT_MAX: Duration = Duration::from_secs(5);

impl RuntimeHandle {
    /// Returns the fault of this machine that keeps the node from serving as a replica, if it has one.
    pub(crate) fn ailment(&self) -> Option<NotReady> {
        let store = self.parts().map(|parts| &parts.store);
        // A node without peers is still the best place to read.
        let has_peers = || {
            self.view()
                .is_some_and(|view| view.config.current.len() > 1)
        };
        if self.is_disk_stalled() {
            Some(NotReady::DiskStalled)
        } else if store.is_some_and(torc_storage::Store::is_unreadable) {
            Some(NotReady::DiskUnreadable)
        } else if store.is_some_and(torc_storage::Store::is_corrupt) && has_peers() {
            Some(NotReady::Damaged)
        } else {
            self.stalled_shard()
        }
    }

    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.parts()
            .is_some_and(|parts| parts.store.pending_write_age() >= DISK_STALLED_AFTER)
    }

    /// Returns whether a request with this much time left should go to another node. A write needs its coordinator's disk, and
    /// a read can block its shard if the disk's reads hang.
    pub(super) fn declines(&self, is_write: bool, left: Duration) -> bool {
        let Some(store) = self.parts().map(|parts| &parts.store) else {
            return false;
        };
        if is_write {
            store.pending_write_age() >= left.clamp(DISK_STALLED_AFTER, WRITES_WAIT_MAX)
                || store.is_corrupt()
        } else {
            store.pending_read_age() >= DISK_STALLED_AFTER
        }
    }

    /// Like [`Self::ready`], but also fails on a single node that only serves reads.
    pub(crate) fn ready_for_writes(&self) -> Result<(), NotReady> {
        self.ready()?;
        if self.parts().is_some_and(|parts| parts.store.is_corrupt()) {
            return Err(NotReady::Damaged);
        }
        Ok(())
    }

    /// Returns why the cluster may have tokens or buckets that this node does not know, if it may.
    pub(crate) fn config_doubt(&self) -> Option<NotReady> {
        let freshness = self.tokens().freshness;
        match freshness {
            Freshness::Behind => Some(NotReady::Behind),
            Freshness::CatchingUp | Freshness::Unconfirmed | Freshness::Current => {
                self.lost_majority()
            }
        }
    }
}
