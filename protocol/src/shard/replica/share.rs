//! Reduces a page from the store to the [`Share`] that its coordinator has asked for.
//!
//! Invariant: only values and the end of the page are removed, so it still reports every key before its position.

use torc_ring::NodeId;

use crate::io::shard::View;
use crate::mutant::Mutant;
use crate::shard::topology::Topology;
use crate::wire::Blob;
use crate::wire::scan::{ScanPage, ScanRequest, Share};

/// A record of up to this many bytes costs less than the messages of a separate read.
const SMALL_RECORD_BYTES: usize = 256;

impl Share {
    /// `view` is the one by which `coordinator` has chosen the senders.
    pub(crate) fn trim(
        &self,
        topo: &Topology,
        view: &View,
        coordinator: NodeId,
        scan: &ScanRequest,
        page: &mut ScanPage,
    ) {
        let mut weight = 0;
        let excess = page.entries.iter().position(|entry| {
            weight += entry.weight(&scan.range);
            weight > self.bytes as usize
        });
        if let Some(last) = excess {
            page.entries.truncate(last + 1);
            page.entries[last].record = None;
            if !topo.has(Mutant::TrimmedPageKeepsPosition) {
                page.next = scan
                    .range
                    .position_after(&page.entries[last].key.0)
                    .map(Blob);
            }
        }
        let Some(bucket) = view.bucket(scan.bucket).filter(|_| scan.values) else {
            return;
        };
        let is_sent_by_another = |key: &[u8]| {
            let partition = view.ring.partition(view.ring.token(bucket.id, key));
            let replicas = view.ring.owners_of(bucket, partition).current.iter();
            let senders = replicas.filter(|&&node| self.has_sender(&view.config, node));
            let sender = senders.min_by_key(|&&node| node != coordinator);
            sender.is_some_and(|&node| node != topo.node())
        };
        let live = page.entries.iter_mut().filter(|it| it.live.is_some());
        for (at, entry) in live.enumerate() {
            let is_unlikely = page.next.is_some() && at >= self.likely_keys as usize;
            entry.record.take_if(|record| {
                (is_unlikely && record.len() > SMALL_RECORD_BYTES)
                    || (!self.senders.is_empty() && is_sent_by_another(&entry.key.0))
            });
        }
    }
}
