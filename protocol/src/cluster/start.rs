//! The start check detects a rolled-back disk by comparing this node's clock bound with the members' records. It also
//! waits until the clock has been compared with theirs, so that a wrong one never reaches a durable bound, and until
//! the node has applied every config that they know, so that it never serves a revoked token or a deleted bucket.

use std::collections::BTreeSet;

use torc_ring::{ClusterId, NodeId};

use super::context::{ALIVE, Context, Phase};
use crate::io::cluster::{ClusterEvent, ClusterOutput};
use crate::mutant::Mutant;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::cluster::ClusterMessage;

/// Minimum wait unless all members have responded, in microseconds.
const WAIT: u64 = 3 * SECOND;
/// Maximum wait for a member that was heard from but has not confirmed, in microseconds.
const WAIT_HEARD: u64 = 10 * SECOND;
/// Maximum wait of a joiner for members in other regions, in microseconds. The `local` quorums of its region may
/// already need it, so this is well below a request's default deadline.
const WAIT_REMOTE: u64 = 900 * MS;
/// Maximum wait of a joiner for the rest once a majority has responded, in microseconds. Quorums already need it
/// wherever it shares a partition with a dead member.
const WAIT_MINORITY: u64 = 300 * MS;
const ASK_EVERY: u64 = 300 * MS;
const NOTIFY_EVERY: u64 = 5 * SECOND;

/// How far a node can rely on its config.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Freshness {
    /// The node has just started, or a member that it has reached has a newer config.
    CatchingUp,
    /// The start check has not passed, but no reachable member has a newer config. Operators must be able
    /// to inspect and recover such a node.
    Unconfirmed,
    /// The node cannot serve, and a member has a newer config, which this node may be unable to store.
    Behind,
    /// The start check is over.
    #[default]
    Current,
}

#[derive(Debug, Default)]
pub(super) struct StartCheck {
    /// The clock bound that was on disk.
    bound: Hlc,
    /// The node was not a current member when the check began.
    is_joiner: bool,
    since: Mono,
    ask_at: Mono,
    notify_at: Mono,
    confirmed: BTreeSet<NodeId>,
    passed: bool,
}

impl StartCheck {
    pub(super) fn next_try(&self) -> Mono {
        self.ask_at
    }

    pub(super) fn freshness(&self, cx: &Context, at: Mono) -> Freshness {
        match cx.phase {
            Phase::Checking if at.since(self.since) < WAIT || Self::is_behind(cx, at) => {
                Freshness::CatchingUp
            }
            Phase::Checking => Freshness::Unconfirmed,
            // Its disk was rolled back.
            Phase::Halted => Freshness::CatchingUp,
            _ if cx.is_sick() && cx.peers.ahead_of(cx.configs.latest_version(), 0).is_some() => {
                Freshness::Behind
            }
            _ => Freshness::Current,
        }
    }

    /// Whether the check has passed and the node has caught up, so that it may begin to serve.
    pub(super) fn is_ready(&self, cx: &Context) -> bool {
        cx.phase == Phase::Checking && self.passed && !Self::is_behind(cx, cx.now.mono)
    }

    /// Whether this node or a live member knows a config that this node has not applied. A dead member does
    /// not count: the others may need this node's vote to learn what it knew.
    fn is_behind(cx: &Context, at: Mono) -> bool {
        let applied = cx.configs.applied();
        let is_ahead =
            |&id: &NodeId| cx.peers.decided(id) > applied && cx.peers.heard_within(id, ALIVE, at);
        applied < cx.configs.latest_version() || Self::others(cx).iter().any(is_ahead)
    }

    pub(super) fn begin(&mut self, cx: &mut Context) {
        *self = Self {
            bound: cx.fx.hlc.bound(),
            is_joiner: cx.latest().is_some_and(|it| !it.is_current(cx.node)),
            since: cx.now.mono,
            ask_at: cx.now.mono,
            notify_at: cx.now.mono.plus(NOTIFY_EVERY),
            confirmed: BTreeSet::new(),
            passed: false,
        };
        cx.phase = Phase::Checking;
    }

    pub(super) fn on_start_check(cx: &mut Context, from: NodeId, bound: Hlc, cluster: ClusterId) {
        if !cx.rejects_foreign(from, Some(cluster)) {
            let remembered = cx.peers.remembered(from);
            cx.fx
                .send(from, ClusterMessage::StartChecked { bound, remembered });
        }
    }

    /// Returns whether the response counts as a confirmation.
    pub(super) fn on_start_checked(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        bound: Hlc,
        remembered: Hlc,
    ) -> bool {
        // Valid only before this run has raised its bound. Afterwards, a member could respond to a
        // late duplicate request with the raised bound.
        if cx.phase != Phase::Checking || bound != self.bound {
            return false;
        }
        if remembered > bound {
            cx.fx.output(ClusterOutput::Amnesia {
                peer: from,
                remembered,
                own: bound,
            });
            cx.phase = Phase::Halted;
            return false;
        }
        self.confirmed.insert(from);
        if !cx.peers.knows_clock(from, cx.now)
            && !cx
                .peers
                .awaits_pong(from, Self::pong_wait(cx, from), cx.now.mono)
        {
            cx.ping(from);
        }
        self.evaluate(cx);
        true
    }

    /// Returns how long a ping may be unanswered before another replaces it, in microseconds. The round trip to another
    /// region is not known yet.
    fn pong_wait(cx: &Context, peer: NodeId) -> u64 {
        if Self::is_remote(cx, peer) {
            SECOND
        } else {
            ASK_EVERY
        }
    }

    fn is_remote(cx: &Context, peer: NodeId) -> bool {
        cx.latest()
            .is_some_and(|config| config.region_of(peer) != config.region_of(cx.node))
    }

    fn others(cx: &Context) -> Vec<NodeId> {
        let members = cx
            .configs
            .latest()
            .into_iter()
            .flat_map(|config| config.all_members());
        members
            .map(|member| member.id)
            .filter(|id| *id != cx.node && !cx.fx.is_excluded(*id))
            .collect()
    }

    pub(super) fn evaluate(&mut self, cx: &Context) {
        let others = Self::others(cx);
        // Do not wait for joiners, which may never have been reachable.
        let latest = cx.configs.latest();
        let alone = latest.is_some_and(|c| c.current.iter().all(|m| m.id == cx.node));
        let (mut silent, responded): (Vec<NodeId>, Vec<NodeId>) = others
            .into_iter()
            .partition(|id| !self.confirmed.contains(id) || !cx.peers.knows_clock(*id, cx.now));
        let waited = cx.now.mono.since(self.since);
        let is_current = |id: &NodeId| latest.is_some_and(|config| config.is_current(*id));
        if self.is_joiner && waited >= WAIT_REMOTE && responded.iter().any(is_current) {
            silent.retain(|&id| !Self::is_remote(cx, id));
        }
        let current = responded.iter().filter(|id| is_current(id)).count();
        let has_majority = latest.is_some_and(|config| 2 * current > config.current.len());
        let may_skip = self.is_joiner && has_majority && !cx.fx.has(Mutant::JoinerAwaitsAbsent);
        let nobody_is_late = || silent.iter().all(|id| !cx.peers.was_heard(*id));
        let anybody = alone || !responded.is_empty();
        self.passed |= silent.is_empty()
            || (may_skip && waited >= WAIT_MINORITY)
            || (anybody && waited >= WAIT && nobody_is_late())
            || (anybody && waited >= WAIT_HEARD);
    }

    /// Asks the members that have not confirmed, if that is due. Returns whether it was.
    pub(super) fn tick(&mut self, cx: &mut Context) -> bool {
        if cx.phase != Phase::Checking || self.ask_at > cx.now.mono {
            return false;
        }
        let others = Self::others(cx);
        let Some(cluster) = cx.configs.latest().map(|config| config.cluster) else {
            return false;
        };
        self.ask_at = cx.now.mono.plus(ASK_EVERY);
        let bound = self.bound;
        let silent: Vec<NodeId> = others
            .iter()
            .filter(|id| !self.confirmed.contains(id))
            .copied()
            .collect();
        let waits = (self.notify_at <= cx.now.mono).then(|| {
            self.notify_at = cx.now.mono.plus(NOTIFY_EVERY);
            let confirmed = others.len() - silent.len();
            ClusterEvent::StartWaits {
                confirmed,
                members: others.len(),
            }
        });
        if let Some(event) = waits {
            cx.fx.event(event);
        }
        for member in silent {
            cx.fx
                .send(member, ClusterMessage::StartCheck { bound, cluster });
        }
        self.evaluate(cx);
        true
    }
}
