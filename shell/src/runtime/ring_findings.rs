//! Findings about the ring: what a change waits for, and an uneven load.

use std::collections::BTreeSet;

use torc_client::api::Finding;
use torc_protocol::cluster::Cluster;
use torc_protocol::shard_io::View;
use torc_ring::{ConfigVersion, NodeId};

use crate::absence;
use crate::status::State;

/// Waits that one node names, which bounds its gossip.
const WAITS_MAX: usize = 8;

/// Remembers whether the ring is uneven, because finding out can take a whole plan.
#[derive(Debug, Default)]
pub(super) struct RingFindings {
    judged: (ConfigVersion, Vec<NodeId>),
    uneven: Option<String>,
}

impl RingFindings {
    /// Returns the findings of the node with this name. They do not name it, so that `torc status` shows each once.
    pub(super) fn check(
        &mut self,
        name: &str,
        cluster: &Cluster,
        view: &View,
        state: &State,
    ) -> Vec<Finding> {
        let dead = &state.dead[..];
        let finding = |kind: &str, unhealthy, message| Finding {
            kind: kind.to_owned(),
            node: name.to_owned(),
            message,
            unhealthy,
        };
        if self.judged.0 != view.config.version || self.judged.1 != dead {
            self.judged = (view.config.version, dead.to_vec());
            self.uneven = uneven(view, &dead.iter().copied().collect());
        }
        let waits = cluster.change_waits().into_iter().take(WAITS_MAX);
        let waits = waits.filter_map(|wait| {
            let is_dispensable = cluster.is_dispensable(wait.node());
            Some(absence::describe(cluster.latest()?, state, wait, is_dispensable).message)
        });
        let uneven = self
            .uneven
            .clone()
            .map(|message| finding("ring-uneven", false, message));
        waits
            .map(|message| finding("ring-change-waiting", true, message))
            .chain(uneven)
            .collect()
    }
}

fn uneven(view: &View, dead: &BTreeSet<NodeId>) -> Option<String> {
    let load = view.config.most_uneven(&view.ring, dead)?;
    Some(format!(
        "The ring is uneven: {} holds {:.2} times its fair share. Run `torc ring rebalance`.",
        view.config.member(load.node)?.name,
        f64::from(load.replicas) / load.fair
    ))
}
