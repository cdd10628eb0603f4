//! Handles a node that is not in the config: a removed member, or a joiner whose change was aborted.
//!
//! Invariant: a leaving node keeps running until a majority of the new ring has stored the config
//! that removes it. Otherwise the remaining members might never learn that they can proceed without
//! it.

use torc_ring::{ChangeEnd, ConfigVersion, NodeId};

use super::context::{Context, Phase};
use super::join::Joiner;
use crate::io::cluster::ClusterOutput;
use crate::mutant::Mutant;
use crate::types::time::{Mono, SECOND};
use crate::wire::cluster::JoinRefusal;

/// Interval for resending the removal config to members that have not stored it, in microseconds.
const NOTIFY_EVERY: u64 = SECOND;

/// The state of a member that was removed from the config.
#[derive(Debug, Default)]
pub(super) struct Leaver {
    version: ConfigVersion,
    notify_at: Mono,
}

impl Leaver {
    pub(super) fn notify_at(&self) -> Mono {
        self.notify_at
    }

    /// Starts leaving, or rejoining, if the newest config is applied and does not list this node.
    pub(super) fn check_removal(&mut self, cx: &mut Context, joiner: &mut Joiner) {
        let Some(applied) = cx.configs.applied_config() else {
            return;
        };
        let version = applied.version;
        let newest = cx.configs.latest_version() == version;
        let outside = applied.member(cx.node).is_none();
        if !newest || !outside || !matches!(cx.phase, Phase::Checking | Phase::Serving) {
            return;
        }
        if cx.configs.kept().any(|config| config.is_current(cx.node)) {
            (self.version, self.notify_at) = (version, cx.now.mono);
            cx.phase = Phase::Leaving;
            return;
        }
        // This node was a joiner and never became a current member.
        // While a change runs, an amendment has dropped it, and `last_change` is an earlier one.
        let last = applied.last_change.filter(|_| applied.target.is_none());
        let operator = last.is_some_and(|last| last.end == ChangeEnd::Aborted);
        if operator {
            cx.phase = Phase::Removed;
            cx.fx
                .output(ClusterOutput::JoinRefused(JoinRefusal::Aborted));
        } else {
            joiner.rejoin_later(cx);
        }
    }

    pub(super) fn tick(&mut self, cx: &mut Context) {
        if cx.phase != Phase::Leaving {
            return;
        }
        let version = self.version;
        let tell = self.notify_at <= cx.now.mono;
        if tell {
            self.notify_at = cx.now.mono.plus(NOTIFY_EVERY);
        }
        let Some(latest) = cx.configs.latest().cloned() else {
            return;
        };
        let knows = |id: &NodeId| cx.peers.decided(*id) >= version;
        let members: Vec<NodeId> = latest.current.iter().map(|member| member.id).collect();
        let (know, silent): (Vec<NodeId>, Vec<NodeId>) = members.iter().partition(|id| knows(id));
        if know.len() > members.len() / 2 || cx.fx.has(Mutant::LeaverStopsEarly) {
            let graceful = !Self::was_abandoned(cx, version);
            cx.phase = Phase::Removed;
            let removed = ClusterOutput::Removed { version, graceful };
            cx.fx.output(removed);
        } else if tell && let Some(config) = cx.configs.at(version).cloned() {
            for member in silent {
                cx.publish_to(member, &config);
            }
        }
    }

    /// Whether the change that ended at `version` removed this node as dead.
    fn was_abandoned(cx: &Context, version: ConfigVersion) -> bool {
        cx.configs
            .kept()
            .filter(|config| config.version < version && config.target.is_some())
            .last()
            .is_some_and(|config| config.abandoned.contains(&cx.node))
    }
}
