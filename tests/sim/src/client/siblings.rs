//! Clients of a `siblings` bucket: they write with fresh, stale and no contexts.

use std::collections::BTreeMap;

use bytes::{Buf as _, Bytes};
use torc_protocol::client::{ClientError, ClientReply, RequestId, Value};
use torc_protocol::record::Record;
use torc_protocol::siblings::Causal;
use torc_protocol::version::Version;
use torc_ring::{ConflictMode, Quorum};

use super::{Op, OpKind, Written};
use crate::check::order::Floor;
use crate::check::siblings::{History, Write};
use crate::world::{BUCKET, EPOCH, Place, World};

/// The writes and reads of each key.
#[derive(Debug, Default)]
pub(super) struct Siblings {
    histories: BTreeMap<u64, History>,
    /// The context and the write ids that each read returned.
    reads: BTreeMap<u64, Vec<(Causal, Vec<u64>)>>,
    /// When disks were rolled back unnoticed.
    rollbacks: Vec<u64>,
}

impl Siblings {
    /// Returns the quorums that have acknowledged each write.
    pub(super) fn quorums(&mut self) -> impl Iterator<Item = &mut Floor> {
        let histories = self.histories.values_mut();
        let writes = histories.flat_map(|history| history.0.values_mut());
        writes.filter_map(|write| Some(&mut write.acknowledged.as_mut()?.1))
    }
}

impl World {
    pub(crate) fn has_siblings(&self) -> bool {
        self.plan.conflict == ConflictMode::Siblings
    }

    /// Records that one replica has silently lost what it stored since the time `since`.
    pub(crate) fn on_rollback(&mut self, since: u64) {
        let siblings = &mut self.clients.siblings;
        siblings.rollbacks.push(self.now);
        let histories = siblings.histories.values_mut();
        for write in histories.flat_map(|history| history.0.values_mut()) {
            if let Some((at, quorums)) = &mut write.acknowledged
                && *at >= since
            {
                quorums.lose_copy();
            }
        }
    }

    pub(super) fn sibling_history(&mut self, key: u64) -> &mut History {
        self.clients.siblings.histories.entry(key).or_default()
    }

    /// Sends a client's next request.
    pub(super) fn sibling_turn(&mut self, client: usize, node: usize) {
        let key = self.rng.below(self.plan.keys);
        let [_, puts, deletes, watches, ..] = self.plan.mix;
        if self.rng.chance(500) {
            let watch = self.rng.chance(50 * watches);
            return self.ask_read(client, node, key, watch);
        }
        let (w, delete) = (
            self.own_quorum(),
            self.rng.below(puts + 2 * deletes + 1) >= puts,
        );
        self.write_sibling(Some(client), node, key, w, delete, None);
    }

    pub(super) fn write_sibling(
        &mut self,
        client: Option<usize>,
        node: usize,
        key: u64,
        w: Option<Quorum>,
        delete: bool,
        ttl_ms: Option<u64>,
    ) -> RequestId {
        let reads = self.clients.siblings.reads.entry(key).or_default();
        let read = match self.rng.below(8) {
            0 if client.is_some() => None,
            1 if client.is_some() => reads.get(self.rng.below(reads.len() as u64 + 1) as usize),
            _ => reads.last(),
        };
        let (seen, replaces) = read.cloned().unwrap_or_default();
        let ttl_ms = ttl_ms.or_else(|| {
            (self.plan.ttl && self.rng.chance(300)).then(|| self.rng.between(1, 3_000))
        });
        let expires_ms = ttl_ms.map(|ttl_ms| (EPOCH + self.now) / 1_000 + ttl_ms);
        let write = self.clients.next;
        let value = (!delete).then(|| Value {
            bytes: self.clients.value_of(write),
            content_type: ttl_ms.map_or_else(Bytes::new, |_| super::probes::large_content_type()),
            ttl_ms: None,
            // Overrides the bucket's TTL, which operators change.
            expires_ms: expires_ms.or(Some(0)),
        });
        let lives_until = if delete {
            0
        } else {
            expires_ms.map_or(u64::MAX, |at| at * 1_000 - EPOCH)
        };
        self.sibling_history(key).0.insert(
            write,
            Write {
                replaces,
                lives_until,
                acknowledged: None,
            },
        );
        let sloppy = Some(client.is_some() && self.plan.sloppy && self.rng.chance(500));
        let written = Written {
            write,
            key,
            w,
            sloppy,
            fsync: self.rng.chance(50),
            context: None,
            queued: false,
        };
        let op = written.op(self.record_key(key).key, value).replacing(seen);
        self.ask(client, node, op, OpKind::Write(written))
    }

    pub(super) fn on_sibling_written(
        &mut self,
        at: Place,
        op: &Op,
        written: &Written,
        reply: &ClientReply,
    ) {
        match reply {
            ClientReply::Stored { digest, .. } => {
                self.acknowledge_sibling(at, op, written, digest.version);
            }
            ClientReply::Failed(
                ClientError::Quorum {
                    maybe_applied: true,
                    ..
                }
                | ClientError::DiskFull {
                    maybe_applied: true,
                    ..
                },
            ) => {}
            _ => _ = self.sibling_history(written.key).0.remove(&written.write),
        }
    }

    fn acknowledge_sibling(&mut self, at: Place, op: &Op, written: &Written, version: Version) {
        let Some(placed) = self.placed_at(at) else {
            return;
        };
        let sets = placed.groups(&self.record_key(written.key));
        let home = self.plan.region_of(at.node);
        let parts = self.least(op, &placed, &sets, BUCKET, |bucket, set| {
            // Fallback replicas may have counted for every replica except the one that minted the dot.
            if written.sloppy == Some(true) {
                usize::from(op.since == placed.view.config.version && set.id.scope.is_none())
            } else {
                set.required(written.w.unwrap_or(bucket.w), home)
            }
        });
        let (now, mut quorums) = (self.now, Floor::default());
        quorums.raise(&self.after_power_cuts(op.begun, parts), version);
        let rollbacks = self.clients.siblings.rollbacks.iter();
        for _ in rollbacks.filter(|&&at| at >= op.begun) {
            quorums.lose_copy();
        }
        if let Some(write) = self.sibling_history(written.key).0.get_mut(&written.write) {
            write.acknowledged = Some((now, quorums));
        }
    }

    pub(super) fn on_siblings_found(
        &mut self,
        at: Place,
        op: &Op,
        key: u64,
        r: Option<Quorum>,
        record: Option<&Record>,
    ) {
        let Some(placed) = self.placed_at(at) else {
            return;
        };
        let values = record.map(|set| set.sibling_values(0)).unwrap_or_default();
        let shown: Vec<u64> = values
            .iter()
            .map(|value| value.value_bytes().get_u64())
            .collect();
        if shown.len() > 1 {
            self.count("rare: siblings read");
        }
        let sets = placed.groups(&self.record_key(key));
        let asked = self.asked(op, &placed, &sets, BUCKET, |bucket| r.unwrap_or(bucket.r));
        let asked = if self.plan.forgets() {
            Vec::new()
        } else {
            self.without_damaged_replicas(asked, &sets)
        };
        let latest_clock = self.expiry_time_max() - EPOCH;
        let checked =
            self.sibling_history(key)
                .check_read(key, op.begun, latest_clock, &asked, &shown);
        self.check(checked);
        let context = record.map(Record::sibling_context).unwrap_or_default();
        self.clients
            .siblings
            .reads
            .entry(key)
            .or_default()
            .push((context, shown));
    }
}
