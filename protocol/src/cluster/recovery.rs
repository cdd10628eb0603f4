//! Recovery of a member that may have lost records, after a power cut without fsync or a damaged file.
//!
//! Invariants:
//! - it serves only under a ring version above all that were on its disk at startup, in a config
//!   that lists it as recovering. This voids its earlier acknowledgements and responses;
//! - it is removed from that list only after it reports, for the newest ring version, that it has
//!   merged from the other replicas (`shard/anti_entropy/transfer.rs`).
//!
//! Each run that may have lost records requests its own ring version. A member that is listed as
//! recovering needlessly, because of a late duplicate request, still merges from the others and is
//! then unlisted. Source: protocol, section 4, "Recovering" and "Healing".

use std::sync::Arc;

use torc_ring::spans::Spans;
use torc_ring::{Config, NodeId, RingVersion};

use super::context::Context;
use super::effects::After;
use super::vote::Votes;
use crate::io::cluster::{ClusterEvent, ClusterOutput};
use crate::io::store::{StateKey, Write};
use crate::types::time::{MS, Mono};
use crate::wire::cluster::ClusterMessage;

/// Retry interval for a request that is not decided yet, in microseconds.
const ASK_AGAIN: (u64, u64) = (300 * MS, 700 * MS);

#[derive(Debug)]
pub(super) struct Recovery {
    lost: Lost,
    /// Any record may be lost, and not only those in `holes`.
    may_lack_any: bool,
    holes: Option<Spans>,
    /// The shards were told to serve.
    serves: bool,
    /// The newest ring version under which this node's shards completed their transfers.
    covered: RingVersion,
    ask_at: Option<Mono>,
    asked: u64,
}

/// Whether this run may have lost records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lost {
    Nothing,
    /// Records may be lost, and no config above this ring version says so yet.
    Unreported(RingVersion),
    /// Records may be lost, and the config lists this node as recovering.
    Reported,
}

impl Recovery {
    /// `ring` is the newest ring version on the node's disk.
    pub(super) fn new(ring: Option<RingVersion>, may_lack_any: bool, holes: Option<Spans>) -> Self {
        let lost = ring.filter(|_| may_lack_any || holes.is_some());
        Self {
            lost: lost.map_or(Lost::Nothing, Lost::Unreported),
            may_lack_any,
            holes,
            serves: false,
            covered: RingVersion(0),
            ask_at: None,
            asked: 0,
        }
    }

    /// Whether the shards' data and responses may be used.
    pub(super) fn may_serve(&self) -> bool {
        !matches!(self.lost, Lost::Unreported(_))
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        self.ask_at
    }

    /// Tells the shards to serve as soon as that is allowed, and only once.
    pub(super) fn start_shards(&mut self, cx: &mut Context) {
        if cx.is_serving() && self.may_serve() && !self.serves {
            self.serves = true;
            cx.fx.output(ClusterOutput::Serve);
        }
    }

    /// Updates the recovery state after a config is durably applied.
    pub(super) fn on_applied(&mut self, cx: &mut Context, config: &Config) {
        let recovers = config.recovers(cx.node);
        match self.lost {
            Lost::Unreported(above) if self.report(cx.node, config, above).is_none() => {
                self.lost = Lost::Reported;
                let ring = config.ring_version;
                cx.fx.event(ClusterEvent::Recovering { ring });
            }
            Lost::Reported if !recovers => {
                self.lost = Lost::Nothing;
                cx.fx.output(ClusterOutput::Recovered);
                if self.holes.take().is_some() {
                    let key = StateKey::Holes;
                    cx.fx
                        .commit(vec![Write::StateDelete { key }], After::Healed);
                }
            }
            Lost::Nothing | Lost::Unreported(_) | Lost::Reported => {}
        }
    }

    /// Returns the request that reports what `config` does not yet say of this run's loss.
    fn report(&self, node: NodeId, config: &Config, above: RingVersion) -> Option<ClusterMessage> {
        let holes = self.holes.as_ref();
        if let Some(holes) = holes
            .filter(|it| !lists_holes(config, node, above, it))
            .cloned()
        {
            return Some(ClusterMessage::Damaged { above, holes });
        }
        let is_missing = self.may_lack_any && !lists_loss(config, node, above);
        is_missing.then_some(ClusterMessage::Lost { above })
    }

    /// Records that this node's shards have completed their transfers under `ring`.
    pub(super) fn on_covered(&mut self, ring: RingVersion) {
        self.covered = self.covered.max(ring);
    }

    /// Returns the request that changes this node's recovery status in the config, if one is
    /// needed.
    fn pending_request(&self, cx: &Context) -> Option<ClusterMessage> {
        let latest = cx.configs.latest().filter(|_| cx.is_serving())?;
        let (ring, recovers) = (latest.ring_version, latest.recovers(cx.node));
        latest.member(cx.node)?;
        match self.lost {
            Lost::Unreported(above) => self.report(cx.node, latest, above),
            Lost::Nothing | Lost::Reported => {
                let covered = recovers && self.covered == ring;
                covered.then_some(ClusterMessage::Recovered { ring })
            }
        }
    }

    pub(super) fn tick(&mut self, cx: &mut Context) {
        let Some(proposed) = self.pending_request(cx) else {
            self.ask_at = None;
            return;
        };
        if self.ask_at.is_some_and(|at| at > cx.now.mono) {
            return;
        }
        self.ask_at = Some(cx.jitter(ASK_AGAIN.0, ASK_AGAIN.1));
        // Alternate between this node, if it can propose, and a random member.
        let asked = self.asked;
        self.asked += 1;
        let members: Vec<NodeId> = cx
            .configs
            .latest()
            .map(|latest| latest.current.iter().map(|member| member.id).collect())
            .unwrap_or_default();
        let to = if asked.is_multiple_of(2) && members.contains(&cx.node) {
            cx.node
        } else {
            members[cx.fx.rng.between(0, members.len() as u64) as usize]
        };
        cx.fx.send(to, proposed);
    }

    /// Proposes to list `from` as recovering: it may have lost records up to ring version `above`.
    pub(super) fn on_lost(cx: &mut Context, votes: &mut Votes, from: NodeId, above: RingVersion) {
        if let Some(latest) = cx.acting().filter(|it| !lists_loss(it, from, above))
            && let Some(next) = latest.with_recovering(from)
        {
            votes.propose(cx, Arc::new(next));
        }
    }

    /// Like [`Self::on_lost`], for a member that lacks only the records in `holes`.
    pub(super) fn on_damaged(
        cx: &mut Context,
        votes: &mut Votes,
        from: NodeId,
        above: RingVersion,
        holes: &Spans,
    ) {
        if holes.is_valid()
            && let Some(latest) = cx
                .acting()
                .filter(|it| !lists_holes(it, from, above, holes))
            && let Some(next) = latest.with_holes(from, holes)
        {
            votes.propose(cx, Arc::new(next));
        }
    }

    /// Proposes to unlist `from`, which has merged from the other replicas under `ring`.
    pub(super) fn on_recovered(
        cx: &mut Context,
        votes: &mut Votes,
        from: NodeId,
        ring: RingVersion,
    ) {
        if let Some(latest) = cx.acting().filter(|latest| latest.ring_version == ring)
            && let Some(next) = latest.recovered(from)
        {
            votes.propose(cx, Arc::new(next));
        }
    }
}

fn lists_loss(config: &Config, node: NodeId, above: RingVersion) -> bool {
    config.ring_version > above && config.recovers_all(node)
}

fn lists_holes(config: &Config, node: NodeId, above: RingVersion, holes: &Spans) -> bool {
    let listed = config.extensions.holes.of(node);
    config.ring_version > above && listed.is_some_and(|it| it.covers(holes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Cluster;

    use crate::fixture::config;

    #[test]
    fn recovery_needs_a_newer_ring_version() {
        let lost = config(3).with_recovering(NodeId(1)).expect("a member");
        let (before, ring) = (RingVersion(lost.ring_version.0 - 1), lost.ring_version);
        let mut cluster = Cluster::serving(&lost);
        cluster.recovery.may_lack_any = true;
        let mut after = |state: Lost, config: &Config| {
            cluster.recovery.lost = state;
            cluster.recovery.on_applied(&mut cluster.cx, config);
            cluster.recovery.lost
        };
        assert_eq!(after(Lost::Unreported(before), &lost), Lost::Reported);
        assert_eq!(
            after(Lost::Unreported(ring), &lost),
            Lost::Unreported(ring),
            "an earlier loss"
        );
        assert_eq!(
            after(Lost::Unreported(before), &config(3)),
            Lost::Unreported(before)
        );
        assert_eq!(after(Lost::Reported, &lost), Lost::Reported);
        assert_eq!(after(Lost::Reported, &config(3)), Lost::Nothing);
    }

    #[test]
    fn node_reports_loss_and_then_recovery() {
        let lost = config(3).with_recovering(NodeId(1)).expect("a member");
        let ring = lost.ring_version;
        let mut cluster = Cluster::serving(&lost);
        cluster.recovery.may_lack_any = true;
        let mut proposed = |state: Lost, covered: RingVersion| {
            (cluster.recovery.lost, cluster.recovery.covered) = (state, covered);
            cluster.recovery.pending_request(&cluster.cx)
        };
        let none = RingVersion(0);
        assert_eq!(
            proposed(Lost::Unreported(RingVersion(ring.0 - 1)), none),
            None,
            "already listed as recovering"
        );
        let again = Some(ClusterMessage::Lost { above: ring });
        assert_eq!(proposed(Lost::Unreported(ring), none), again);
        assert_eq!(proposed(Lost::Reported, none), None);
        assert_eq!(
            proposed(Lost::Reported, ring),
            Some(ClusterMessage::Recovered { ring })
        );
        // The request is retried only after a delay.
        cluster.recovery.lost = Lost::Unreported(ring);
        cluster.recovery.tick(&mut cluster.cx);
        let at = cluster.recovery.deadline().expect("it will ask again");
        assert_eq!(cluster.recovery.asked, 1);
        cluster.recovery.tick(&mut cluster.cx);
        assert_eq!(cluster.recovery.asked, 1);
        cluster.cx.now.mono = at;
        cluster.recovery.tick(&mut cluster.cx);
        assert_eq!(cluster.recovery.asked, 2);
    }
}
