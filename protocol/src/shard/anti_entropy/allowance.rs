//! Limits the disk space that gained partitions may take, so that a transfer never fills the disk for clients.

use crate::shard::topology::{Topology, TreeId};

/// The reason of a session that fails because the allowance is used up.
pub(crate) const NO_SPACE: &str = "disk_space";

/// The bytes that a shard may still store for partitions that it gains.
#[derive(Debug, Default)]
pub(super) struct Allowance {
    /// `None` until the shell has measured the disk.
    bytes: Option<u64>,
    /// The size of the records that were last refused. No transfer starts until they would fit.
    refused: Option<u64>,
}

impl Allowance {
    pub(super) fn set(&mut self, bytes: u64) {
        self.bytes = Some(bytes);
        self.refused.take_if(|refused| *refused <= bytes);
    }

    pub(super) fn is_paused(&self) -> bool {
        self.refused.is_some()
    }

    /// Lets transfers start again, because a new plan may need no space.
    pub(super) fn resume(&mut self) {
        self.refused = None;
    }

    /// Returns whether records of this size may be stored, and counts them. A current replica has no limit.
    pub(super) fn take(&mut self, topo: &Topology, (bucket, partition): TreeId, size: u64) -> bool {
        let is_gained = topo.view.as_ref().is_some_and(|view| {
            let bucket = view.bucket(bucket).filter(|_| view.config.target.is_some());
            bucket.is_some_and(|it| {
                !view
                    .ring
                    .owners_of(it, partition)
                    .current
                    .contains(&topo.node())
            })
        });
        let Some(bytes) = self.bytes.as_mut().filter(|_| is_gained) else {
            return true;
        };
        let fits = size <= *bytes;
        if fits {
            *bytes -= size;
        } else {
            self.refused = Some(size);
        }
        fits
    }
}
