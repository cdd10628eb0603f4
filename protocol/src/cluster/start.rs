//! The start check detects a rolled-back disk by comparing this node's clock bound with the members' records. It also
//! waits until the clock has been compared with theirs, so that a wrong one never reaches a durable bound, and until
//! the node has applied every config that they know, so that it never serves a revoked token or a deleted bucket.

use std::collections::BTreeSet;

use torc_ring::{ClusterId, NodeId};

use super::admin::ALIVE;
use super::{Cluster, Phase};
use crate::io::cluster::{ClusterEvent, ClusterOutput};
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono, Now, SECOND};
use crate::wire::cluster::ClusterMessage;

/// Minimum wait unless all members have responded, in microseconds.
const WAIT: u64 = 3 * SECOND;
/// Maximum wait for a member that was heard from but has not confirmed, in microseconds.
const WAIT_HEARD: u64 = 10 * SECOND;
const ASK_EVERY: u64 = 300 * MS;
const TELL_EVERY: u64 = 5 * SECOND;

/// How far a node can rely on its config.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Freshness {
    /// The node has just started, or a member that it has reached has a newer config.
    CatchingUp,
    /// The start check has not passed, but no reachable member has a newer config. Operators must be able
    /// to inspect and recover such a node.
    Unconfirmed,
    /// The start check is over.
    #[default]
    Current,
}

#[derive(Debug)]
pub(super) struct StartCheck {
    /// The clock bound that was on disk.
    bound: Hlc,
    since: Mono,
    ask_at: Mono,
    tell_at: Mono,
    confirmed: BTreeSet<NodeId>,
    passed: bool,
}

impl StartCheck {
    pub(super) fn next_try(&self) -> Mono {
        self.ask_at
    }
}

impl Cluster {
    /// Returns how far this node can rely on its config.
    #[must_use]
    pub fn freshness(&self, now: Now) -> Freshness {
        match &self.phase {
            Phase::Checking(check) if now.mono.since(check.since) < WAIT || self.is_behind(now) => {
                Freshness::CatchingUp
            }
            Phase::Checking(_) => Freshness::Unconfirmed,
            // Its disk was rolled back.
            Phase::Halted => Freshness::CatchingUp,
            _ => Freshness::Current,
        }
    }

    /// Whether this node or a live member knows a config that this node has not applied. A dead member does
    /// not count: the others may need this node's vote to learn what it knew.
    fn is_behind(&self, now: Now) -> bool {
        let applied = self.configs.applied();
        let is_ahead = |&id: &NodeId| {
            self.peers.decided(id) > applied && self.peers.heard_within(id, ALIVE, now.mono)
        };
        applied < self.configs.latest_version() || self.others().iter().any(is_ahead)
    }

    pub(super) fn begin_start_check(&mut self, now: Now) {
        let check = StartCheck {
            bound: self.clock.bound(),
            since: now.mono,
            ask_at: now.mono,
            tell_at: now.mono.plus(TELL_EVERY),
            confirmed: BTreeSet::new(),
            passed: false,
        };
        self.phase = Phase::Checking(check);
    }

    pub(super) fn on_start_check(&mut self, from: NodeId, bound: Hlc, cluster: ClusterId) {
        if !self.is_foreign(from, Some(cluster)) {
            let remembered = self.peers.remembered(from);
            self.send(from, ClusterMessage::StartChecked { bound, remembered });
        }
    }

    pub(super) fn on_start_checked(&mut self, from: NodeId, bound: Hlc, remembered: Hlc, now: Now) {
        // Valid only before this run has raised its bound. Afterwards, a member could respond to a
        // late duplicate request with the raised bound.
        let Phase::Checking(check) = &mut self.phase else {
            return;
        };
        if bound != check.bound {
            return;
        }
        if remembered > bound {
            self.out.push_back(ClusterOutput::Amnesia {
                peer: from,
                remembered,
                own: bound,
            });
            self.phase = Phase::Halted;
            return;
        }
        check.confirmed.insert(from);
        if !self.peers.knows_clock(from, now) && !self.peers.awaits_pong(from, ASK_EVERY, now.mono)
        {
            self.ping(from, now);
        }
        self.judge_start(now);
    }

    fn others(&self) -> Vec<NodeId> {
        let members = self
            .configs
            .latest()
            .into_iter()
            .flat_map(|config| config.all_members());
        members
            .map(|member| member.id)
            .filter(|id| *id != self.node && !self.is_excluded(*id))
            .collect()
    }

    pub(super) fn judge_start(&mut self, now: Now) {
        let others = self.others();
        // Do not wait for joiners, which may never have been reachable.
        let latest = self.configs.latest();
        let alone = latest.is_some_and(|c| c.current.iter().all(|m| m.id == self.node));
        let Phase::Checking(check) = &mut self.phase else {
            return;
        };
        let silent: Vec<NodeId> = others
            .iter()
            .filter(|id| !check.confirmed.contains(id) || !self.peers.knows_clock(**id, now))
            .copied()
            .collect();
        let waited = now.mono.since(check.since);
        let nobody_is_late = || silent.iter().all(|id| !self.peers.was_heard(*id));
        let anybody = alone || silent.len() < others.len();
        check.passed |= silent.is_empty()
            || (anybody && waited >= WAIT && nobody_is_late())
            || (anybody && waited >= WAIT_HEARD);
        self.serve_if_ready(now);
    }

    pub(super) fn serve_if_ready(&mut self, now: Now) {
        let passed = matches!(&self.phase, Phase::Checking(check) if check.passed);
        if passed && !self.is_behind(now) {
            self.judge_clock(now);
            self.phase = Phase::Serving;
            self.let_shards_serve();
            self.drive_later(now);
        }
    }

    pub(super) fn tick_start(&mut self, now: Now) {
        if !matches!(&self.phase, Phase::Checking(check) if check.ask_at <= now.mono) {
            return;
        }
        let others = self.others();
        let Some(cluster) = self.configs.latest().map(|config| config.cluster) else {
            return;
        };
        let Phase::Checking(check) = &mut self.phase else {
            return;
        };
        check.ask_at = now.mono.plus(ASK_EVERY);
        let bound = check.bound;
        let silent: Vec<NodeId> = others
            .iter()
            .filter(|id| !check.confirmed.contains(id))
            .copied()
            .collect();
        let waits = (check.tell_at <= now.mono).then(|| {
            check.tell_at = now.mono.plus(TELL_EVERY);
            let confirmed = others.len() - silent.len();
            ClusterEvent::StartWaits {
                confirmed,
                members: others.len(),
            }
        });
        if let Some(event) = waits {
            self.event(event);
        }
        for member in silent {
            self.send(member, ClusterMessage::StartCheck { bound, cluster });
        }
        self.judge_start(now);
    }
}
