//! Recovery of a member that may have lost records, after a power cut without fsync or a corrupt file.
//!
//! Invariants:
//! - it serves only under a ring version above all that were on its disk at startup, in a config
//!   that lists it as recovering. This voids its earlier acknowledgements and responses;
//! - it is removed from that list only after it reports, for the newest ring version, that it has
//!   merged from the other replicas (`shard/repair/transfer.rs`).
//!
//! Each run that may have lost records requests its own ring version. A member that is listed as
//! recovering needlessly, because of a late duplicate request, still merges from the others and is
//! then unlisted. Source: protocol, section 4, "Recovering".

use std::sync::Arc;

use torc_ring::{Config, NodeId, RingVersion};

use super::Cluster;
use crate::io::cluster::{ClusterEvent, ClusterOutput};
use crate::types::time::{MS, Mono, Now};
use crate::wire::cluster::ClusterMessage;

/// Retry interval for a request that is not decided yet, in microseconds.
const ASK_AGAIN: (u64, u64) = (300 * MS, 700 * MS);

#[derive(Debug)]
pub(super) struct Recovery {
    lost: Lost,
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
    Untold(RingVersion),
    /// Records may be lost, and the config lists this node as recovering.
    Told,
}

impl Recovery {
    /// `lost` is the newest ring version on the disk of a node that may have lost records.
    pub(super) fn new(lost: Option<RingVersion>) -> Self {
        Self {
            lost: lost.map_or(Lost::Nothing, Lost::Untold),
            serves: false,
            covered: RingVersion(0),
            ask_at: None,
            asked: 0,
        }
    }

    /// Whether the shards' data and responses may be used.
    pub(super) fn may_serve(&self) -> bool {
        !matches!(self.lost, Lost::Untold(_))
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        self.ask_at
    }
}

impl Cluster {
    /// Tells the shards to serve as soon as that is allowed, and only once.
    pub(super) fn let_shards_serve(&mut self) {
        if self.is_serving() && self.recovery.may_serve() && !self.recovery.serves {
            self.recovery.serves = true;
            self.out.push_back(ClusterOutput::Serve);
        }
    }

    /// Updates the recovery state after a config is durably applied.
    pub(super) fn recovery_applied(&mut self, config: &Config) {
        let recovers = config.recovers(self.node);
        match self.recovery.lost {
            Lost::Untold(above) if recovers && config.ring_version > above => {
                self.recovery.lost = Lost::Told;
                let ring = config.ring_version;
                self.event(ClusterEvent::Recovering { ring });
            }
            Lost::Told if !recovers => {
                self.recovery.lost = Lost::Nothing;
                self.out.push_back(ClusterOutput::Recovered);
            }
            Lost::Nothing | Lost::Untold(_) | Lost::Told => {}
        }
    }

    /// Records that this node's shards have completed their transfers under `ring`.
    pub(super) fn recovery_covered(&mut self, ring: RingVersion) {
        self.recovery.covered = self.recovery.covered.max(ring);
    }

    /// Returns the request that changes this node's recovery status in the config, if one is
    /// needed.
    fn wish_of_recovery(&self) -> Option<ClusterMessage> {
        let latest = self.configs.latest().filter(|_| self.is_serving())?;
        let (ring, recovers) = (latest.ring_version, latest.recovers(self.node));
        latest.member(self.node)?;
        match self.recovery.lost {
            Lost::Untold(above) => {
                let told = recovers && ring > above;
                (!told).then_some(ClusterMessage::Lost { above })
            }
            Lost::Nothing | Lost::Told => {
                let covered = recovers && self.recovery.covered == ring;
                covered.then_some(ClusterMessage::Recovered { ring })
            }
        }
    }

    pub(super) fn tick_recovery(&mut self, now: Now) {
        let Some(wish) = self.wish_of_recovery() else {
            self.recovery.ask_at = None;
            return;
        };
        if self.recovery.ask_at.is_some_and(|at| at > now.mono) {
            return;
        }
        self.recovery.ask_at = Some(self.jitter(now, ASK_AGAIN.0, ASK_AGAIN.1));
        // Alternate between this node, if it can propose, and a random member.
        let asked = self.recovery.asked;
        self.recovery.asked += 1;
        let members: Vec<NodeId> = self
            .configs
            .latest()
            .map(|latest| latest.current.iter().map(|member| member.id).collect())
            .unwrap_or_default();
        let to = if asked.is_multiple_of(2) && members.contains(&self.node) {
            self.node
        } else {
            members[self.rng.between(0, members.len() as u64) as usize]
        };
        self.send(to, wish);
    }

    /// Proposes to list `from` as recovering: it may have lost records up to ring version `above`.
    pub(super) fn on_lost(&mut self, from: NodeId, above: RingVersion, now: Now) {
        let told = |latest: &Config| latest.recovers(from) && latest.ring_version > above;
        if let Some(latest) = self.acting().filter(|latest| !told(latest))
            && let Some(next) = latest.with_recovering(from)
        {
            self.propose(Arc::new(next), now);
        }
    }

    /// Proposes to unlist `from`, which has merged from the other replicas under `ring`.
    pub(super) fn on_recovered(&mut self, from: NodeId, ring: RingVersion, now: Now) {
        if let Some(latest) = self.acting().filter(|latest| latest.ring_version == ring)
            && let Some(next) = latest.recovered(from)
        {
            self.propose(Arc::new(next), now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::fixture::{START, config};

    #[test]
    fn recovery_needs_a_newer_ring_version() {
        let lost = config(3).with_recovering(NodeId(1)).expect("a member");
        let (before, ring) = (RingVersion(lost.ring_version.0 - 1), lost.ring_version);
        let mut cluster = Cluster::serving(&lost);
        let mut after = |state: Lost, config: &Config| {
            cluster.recovery.lost = state;
            cluster.recovery_applied(config);
            cluster.recovery.lost
        };
        assert_eq!(after(Lost::Untold(before), &lost), Lost::Told);
        assert_eq!(
            after(Lost::Untold(ring), &lost),
            Lost::Untold(ring),
            "an earlier loss"
        );
        assert_eq!(
            after(Lost::Untold(before), &config(3)),
            Lost::Untold(before)
        );
        assert_eq!(after(Lost::Told, &lost), Lost::Told);
        assert_eq!(after(Lost::Told, &config(3)), Lost::Nothing);
    }

    #[test]
    fn node_reports_loss_and_then_recovery() {
        let lost = config(3).with_recovering(NodeId(1)).expect("a member");
        let ring = lost.ring_version;
        let mut cluster = Cluster::serving(&lost);
        let mut wish = |state: Lost, covered: RingVersion| {
            (cluster.recovery.lost, cluster.recovery.covered) = (state, covered);
            cluster.wish_of_recovery()
        };
        let none = RingVersion(0);
        assert_eq!(
            wish(Lost::Untold(RingVersion(ring.0 - 1)), none),
            None,
            "already listed as recovering"
        );
        let again = Some(ClusterMessage::Lost { above: ring });
        assert_eq!(wish(Lost::Untold(ring), none), again);
        assert_eq!(wish(Lost::Told, none), None);
        assert_eq!(
            wish(Lost::Told, ring),
            Some(ClusterMessage::Recovered { ring })
        );
        // The request is retried only after a delay.
        cluster.recovery.lost = Lost::Untold(ring);
        cluster.tick_recovery(START);
        let at = cluster.recovery.deadline().expect("it will ask again");
        assert_eq!(cluster.recovery.asked, 1);
        cluster.tick_recovery(START);
        assert_eq!(cluster.recovery.asked, 1);
        cluster.tick_recovery(Now { mono: at, ..START });
        assert_eq!(cluster.recovery.asked, 2);
    }
}
