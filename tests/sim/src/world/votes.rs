//! Shows the checkers the votes that scans and acceptors give for registers.

use torc_protocol::hlc::Hlc;
use torc_protocol::message::{RecordKey, Reply, ReplyKind};
use torc_protocol::record::Record;
use torc_protocol::register::RegisterReply;
use torc_protocol::time::MS;
use torc_protocol::version::Version;
use torc_protocol::wire::scan::{PackedPage, ScanPage};
use torc_ring::NodeId;

use super::World;
use super::node::{Place, Slot};
use crate::check::{Invariant, Violation};

impl World {
    /// Checks the votes that a scan has read from a disk. They may go to the node's own coordinator.
    pub(super) fn observe_scan(&mut self, at: Place, page: &ScanPage) {
        let Some(ring) = self.slot(at).map(|slot| slot.ring()) else {
            return;
        };
        for (key, ballot) in self.votes_in(page) {
            self.count("rare: scan votes for a register");
            let (node, close) = (self.nodes[at.node].member.id, self.close_of(at.node, &key));
            let agrees = self.votes.voted((node, ring, key), ballot, close);
            self.check(agrees);
        }
    }

    /// Checks the votes or the promise in a replica's reply.
    pub(super) fn observe_votes(&mut self, at: Place, to: NodeId, reply: &Reply) {
        let this = &self.nodes[at.node];
        let node = this.member.id;
        let asked = self.ballots.request((node, to, reply.op, reply.ring));
        let votes = match (&reply.kind, asked) {
            (ReplyKind::Scanned(page) | ReplyKind::ScannedShare(PackedPage(page)), _) => {
                self.votes_in(page)
            }
            (ReplyKind::Register(RegisterReply::Vote { ballot, .. }), Some((key, _))) => {
                ballot.map(|ballot| (key, ballot)).into_iter().collect()
            }
            (ReplyKind::Register(RegisterReply::ExcerptVote(ballot, _)), Some((key, _))) => {
                vec![(key, *ballot)]
            }
            // A quick promise allows votes for copies; `check_proposal` covers it.
            (ReplyKind::Register(RegisterReply::Promised(record)), Some((key, Some(ballot))))
                if !self.ballots.is_quick((node, to, reply.op, reply.ring)) =>
            {
                let (close, reported) = (self.close_of(at.node, &key), record.as_ref());
                let (replica, reported) = ((node, reply.ring, key), reported.map(Record::version));
                let agrees = self.votes.promised(replica, ballot, reported, close);
                return self.check(agrees);
            }
            _ => return,
        };
        // Under a newer ring, the partition may have been dropped since.
        if this.slots.get(usize::from(at.shard)).map(Slot::ring) != Some(reply.ring) {
            return;
        }
        // A scan may also have read a partition that this ring drops. The coordinator counts only replicas.
        let Some(view) = self.placed_at(at).map(|placed| placed.view.clone()) else {
            return;
        };
        let this = &self.nodes[at.node];
        let is_replica =
            |key: &RecordKey| view.keeps(node, key.bucket, view.ring.partition(key.token));
        let unsynced =
            votes
                .into_iter()
                .filter(|(key, _)| is_replica(key))
                .find(|(key, ballot)| {
                    let durable = this.disk.durable().records.get(key).map(Record::version);
                    durable < Some(*ballot) && ballot.hlc > self.close_of(at.node, key)
                });
        if let Some((key, ballot)) = unsynced {
            let what = format!("{node} votes for {ballot} of {key:?} before it is durable");
            self.fail(Violation::new(Invariant::Durable, what));
        }
    }

    /// Checks that a proposal after a quick prepare has taken every replica's register into account.
    pub(super) fn check_proposal(&mut self, at: Place, key: &RecordKey, ballot: Version) {
        let Some(view) = self.placed_at(at).map(|placed| placed.view.clone()) else {
            return;
        };
        let stored = |node: usize| {
            self.nodes[node]
                .disk
                .visible
                .records
                .get(key)
                .map(Record::version)
        };
        // Registers up to any close may be collected.
        let close = (0..self.nodes.len())
            .map(|node| self.close_of(node, key))
            .max();
        let others: Vec<Version> = (0..self.nodes.len())
            .filter(|&node| {
                view.keeps(
                    self.nodes[node].member.id,
                    key.bucket,
                    view.ring.partition(key.token),
                )
            })
            .filter_map(stored)
            .filter(|stored| Some(stored.hlc) > close)
            .collect();
        let own = stored(at.node);
        let is_complete = self.ballots.proposed((key, ballot), own, others);
        self.check(is_complete);
    }

    /// Slows a disk down when it stores a copied register, so that prepares and scans overlap with the copy.
    pub(super) fn slow_while_it_copies(&mut self, node: usize) {
        let permille = self.faults.slow_copies;
        if permille > 0 && self.nodes[node].disk.copies_register() && self.rng.chance(permille) {
            self.count("fault: slow disk of a node that copies a register");
            self.nodes[node].slow_until = self.now + 500 * MS;
        }
    }

    fn votes_in(&self, page: &ScanPage) -> Vec<(RecordKey, Version)> {
        let entries = page.entries.iter();
        entries
            .filter(|entry| entry.is_vote && self.has_registers())
            .map(|entry| {
                let key = self.key_of_bytes(entry.key.0.clone());
                (key, entry.digest.version)
            })
            .collect()
    }

    fn close_of(&self, node: usize, key: &RecordKey) -> Hlc {
        let disk = &self.nodes[node].disk.visible;
        disk.close(key.bucket, key.token.partition(self.plan.bits))
    }
}
