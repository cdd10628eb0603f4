//! Checks the responses to writes, and what must be on disk at that time. Also simulates queued writes.

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, Value};
use torc_protocol::record::Record;
use torc_protocol::time::{MS, SECOND};
use torc_protocol::version::Digest;
use torc_ring::NodeId;

use super::{Op, OpKind, Written};
use crate::check::{Invariant, Violation, causal, order};
use crate::place::Set;
use crate::world::{Ev, Place, World, bucket_of};

impl Written {
    pub(super) fn op(&self, key: Bytes, value: Option<Value>) -> ClientOp {
        ClientOp::Put {
            key,
            value,
            w: self.w,
            sloppy: self.sloppy,
            fsync: self.fsync,
            context: self.context,
        }
    }
}

/// A write that waits in a queue.
#[derive(Debug)]
pub(crate) struct Queued {
    written: Written,
    record: Record,
}

impl World {
    pub(super) fn on_write_failed(&mut self, written: &Written, error: ClientError) {
        let may_have_applied = matches!(
            error,
            ClientError::Quorum {
                maybe_applied: true,
                ..
            } | ClientError::DiskFull {
                maybe_applied: true,
                ..
            }
        );
        // A refused duplicate says nothing about the first delivery. QUIC creates no duplicates, but queues do.
        if !may_have_applied && !written.queued && self.plan.faults.duplicates == 0 {
            self.clients.not_written.insert(written.write);
        }
    }

    /// Queues a write that has its version. The queue delivers it after a random delay, to any node, and sometimes
    /// repeatedly.
    pub(super) fn on_prepared(&mut self, mut written: Written, record: &Record) {
        let digest = record.digest();
        let minted = self.mint.seen(written.key, digest, Some(written.write));
        self.check(minted);
        let later = causal::write(written.context, digest.version);
        self.check(later);
        // The queue does not preserve these options.
        (written.sloppy, written.fsync) = (None, false);
        for _ in 0..self.rng.pick(&[1, 1, 2, 3]) {
            let typical = self.rng.pick(&[MS, 100 * MS, 10 * SECOND]);
            let after = self.rng.below(6 * typical);
            let record = record.clone();
            self.schedule(after, Ev::Store(Box::new(Queued { written, record })));
        }
    }

    /// Delivers a queued write to a random node.
    pub(crate) fn store_queued(&mut self, Queued { written, record }: Queued) {
        let node = self.rng.below(self.nodes.len() as u64) as usize;
        if self.clients.issued >= self.plan.ops || !self.nodes[node].is_open() {
            return;
        }
        self.clients.issued += 1;
        self.count("rare: write from a queue");
        let op = ClientOp::Store {
            key: self.record_key(written.key).key,
            record,
            w: written.w,
        };
        self.ask(None, node, op, OpKind::Write(written));
    }

    pub(super) fn on_stored(
        &mut self,
        at: Place,
        op: &Op,
        written: &Written,
        digest: Digest,
        superseded: bool,
    ) {
        let (write, key) = (written.write, written.key);
        let seen = self.mint.seen(key, digest, Some(write));
        self.check(seen);
        let later = causal::write(written.context, digest.version);
        self.check(later);
        if superseded {
            self.count("rare: superseded write");
        }
        let Some(placed) = self.placed_at(at).filter(|_| !self.is_deleted(key)) else {
            return;
        };
        let record_key = self.record_key(key);
        let sets = placed.groups(&record_key);
        let id = self.nodes[at.node].member.id;
        if self.doomed == Some(at.node) && sets.iter().any(|set| set.nodes.contains(&id)) {
            self.doomed = None;
            self.schedule(0, Ev::PowerCut { node: at.node });
        }
        let bucket = bucket_of(key);
        let any_sloppy = || self.settings(op, &placed, bucket).any(|b| b.sloppy);
        let sloppy = written.sloppy.unwrap_or_else(any_sloppy);
        let parts = self.asked(op, &placed, &sets, bucket, |bucket| {
            written.w.unwrap_or(bucket.w)
        });
        // The hints of a fallback replica that has lost its data meanwhile cannot be observed.
        let are_hints_lost = sloppy && self.lost_at >= op.begun;
        if !self.plan.forgets() && !are_hints_lost {
            for (set, part) in sets.iter().zip(&parts) {
                let config = placed.view.config.version;
                let copies = self.copies(&record_key, digest, set, config, sloppy, written.fsync);
                if copies < part.count {
                    let what = format!(
                        "write {write} is acknowledged with {copies} of {} copies on disk",
                        part.count
                    );
                    self.fail(Violation::new(Invariant::Durable, what));
                }
            }
        }
        if sloppy {
            let is_known = !are_hints_lost && !self.plan.forgets();
            for scope in order::scopes().filter(|&it| is_known && order::is_majority(&parts, it)) {
                let newest = self
                    .clients
                    .fallback_writes
                    .entry((key, scope))
                    .or_insert(digest.version);
                *newest = digest.version.max(*newest);
            }
            return;
        }
        let required: Vec<(&[NodeId], usize)> = sets
            .iter()
            .zip(&parts)
            .map(|(set, part): (&Set<'_>, _)| (&*set.nodes, part.count))
            .collect();
        // Acks of the same write for another node would be mixed up with these.
        if !written.queued {
            let round = self.rounds.done(
                digest.version,
                id,
                placed.view.config.ring_version,
                &required,
            );
            self.check(round);
        }
        if self.plan.forgets() {
            return;
        }
        // A replica that has lost records may acknowledge a write without knowing that it is superseded.
        let gap = self.cut_at.is_some_and(|at| at >= op.begun)
            || !placed.view.config.recovering.is_empty();
        let floor = op.floor(key);
        let is_redelivery = written.queued && floor.seen_by(&parts) == Some(digest.version);
        if !superseded && !gap && !is_redelivery {
            let result = order::write(&floor, &parts, digest.version);
            self.check(result);
        }
        let parts = self.after_power_cuts(op.begun, parts);
        self.raise(key, &parts, digest.version);
        let newest = self
            .clients
            .acknowledged
            .entry(key)
            .or_insert(digest.version);
        *newest = digest.version.max(*newest);
    }
}
