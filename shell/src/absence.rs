//! Tells operators what members that are down mean for a ring change: what it waits for, and how to go on.

use std::collections::BTreeSet;

use torc_client::api;
use torc_protocol::cluster_admin::ChangeWait;
use torc_ring::change::Participants;
use torc_ring::{Config, Feature, NodeId};

use crate::status::{DamageStage, State};

/// Names in one message.
const NAMES_MAX: usize = 8;

fn name(config: &Config, node: NodeId) -> String {
    let member = config.member(node);
    member.map_or_else(|| node.to_string(), |member| member.name.clone())
}

fn names(config: &Config, nodes: &[NodeId]) -> String {
    let mut names: Vec<String> = nodes.iter().map(|&node| name(config, node)).collect();
    names.sort_unstable();
    if names.len() > NAMES_MAX {
        return format!("{} and {} more nodes", names[0], names.len() - 1);
    }
    names.join(", ")
}

/// Returns the sentence that says how to go on without a node that the change needs.
fn if_gone(config: &Config, node: NodeId) -> String {
    let name = name(config, node);
    if config.is_forced() {
        return "If it is gone for good, run `torc ring recover` again without it.".to_owned();
    }
    let abort = if config.is_amendable() {
        ""
    } else {
        "`torc ring abort`, and then "
    };
    if config.is_joining(node) && config.is_amendable() {
        // A replacement may have the name of the member that it replaces.
        return format!("To go on without it, run `torc ring remove {node} --force`.");
    }
    if config.is_joining(node) {
        return "To go on without it, run `torc ring abort`.".to_owned();
    }
    let cancel = if config.is_amendable() {
        "`torc ring abort` cancels the change. "
    } else {
        ""
    };
    format!(
        "{cancel}If the node is gone for good, run {abort}`torc ring remove {name} --force` or start a new node with \
         `--replace {name}`. Either gives up the writes that only dead nodes hold: even quorum writes, if several of \
         them share a partition."
    )
}

/// Returns the sentence that says how the change goes on by itself without a node.
fn continuation(config: &Config, node: NodeId) -> String {
    let action = if config.is_joining(node) {
        "will drop this joining node by itself"
    } else {
        "will continue without this node by itself"
    };
    format!(
        "Otherwise the change {action}. It waits for as long as it had been running, but at least 10 s and at most 10 minutes."
    )
}

/// Describes one reason why the running change cannot finish yet. `is_dispensable` says that it will go on without the
/// node.
pub(crate) fn describe(
    config: &Config,
    state: &State,
    wait: ChangeWait,
    is_dispensable: bool,
) -> api::ChangeWait {
    let advice = |node| {
        if is_dispensable {
            continuation(config, node)
        } else {
            if_gone(config, node)
        }
    };
    let (reason, node, message) = match wait {
        ChangeWait::Down(node) if state.peer_damage.get(&node) == Some(&DamageStage::Healing) => (
            "down",
            node,
            format!(
                "The ring change waits for {}, which has stopped to heal damaged files, and returns by itself. If its \
                 process has ended, its log says why.",
                name(config, node)
            ),
        ),
        ChangeWait::Down(node) => (
            "down",
            node,
            format!(
                "The ring change waits for {}, which is down: start it. {}",
                name(config, node),
                advice(node)
            ),
        ),
        ChangeWait::Stalled(node) => (
            "stalled",
            node,
            format!(
                "The ring change waits for {}, which responds but cannot serve: check its disk, or stop it. {}",
                name(config, node),
                advice(node)
            ),
        ),
        ChangeWait::Unreachable { node, by } => (
            "unreachable",
            node,
            format!(
                "The ring change waits for {}, with which {} cannot exchange data: check their link, and \
             `torc status` for damaged files, or stop it. {}",
                name(config, node),
                name(config, by),
                advice(node)
            ),
        ),
        ChangeWait::DiskSpace(node) => {
            let remedy = if config.is_joining(node) {
                "add space there, or run `torc ring abort` and let it join again, empty and with a lower `--weight`"
            } else if config.is_amendable() {
                "start another node in its zone with `--join`, free or add space there, or run `torc ring abort`"
            } else {
                "free or add space there, or run `torc ring abort`"
            };
            (
                "disk-space",
                node,
                format!(
                    "The ring change waits for {}, which has paused its transfer to leave disk space to clients: \
                 {remedy}.",
                    name(config, node)
                ),
            )
        }
    };
    api::ChangeWait::new(reason, name(config, node), message)
}

/// Returns the warnings of a plan that is made while the `absent` members are down. It computes the ring.
pub(crate) fn plan_warnings(joint: &Config, absent: &BTreeSet<NodeId>) -> Vec<String> {
    let mut absent = absent.clone();
    absent.retain(|&node| joint.member(node).is_some() && !joint.abandoned.contains(&node));
    if absent.is_empty() || joint.target.is_none() {
        return Vec::new();
    }
    let awaited = if joint.supports(Feature::AbsentMembers) {
        Participants::of(joint).awaited(&absent)
    } else {
        absent.clone()
    };
    let waits = awaited.iter().take(NAMES_MAX).map(|&node| {
        let (name, remedy) = (name(joint, node), if_gone(joint, node));
        format!("the change cannot finish while {name} is down. {remedy}")
    });
    let mut warnings: Vec<String> = waits.collect();
    let skipped: Vec<NodeId> = absent.difference(&awaited).copied().collect();
    if skipped.is_empty() {
        return warnings;
    }
    let down = names(joint, &skipped);
    let (verb, keep) = if skipped.len() == 1 {
        ("is", "keeps its")
    } else {
        ("are", "keep their")
    };
    warnings.push(format!(
        "{down} {verb} down and {keep} partitions, so the ring may become uneven. `torc ring rebalance` evens it later."
    ));
    if joint.departing().next().is_some() || !joint.abandoned.is_empty() {
        let has_logs = joint.extensions.change_logs.iter().next().is_some();
        let cursors = if has_logs {
            ", and consumers of the change stream can get a gap (410)"
        } else {
            ""
        };
        warnings.push(format!(
            "snapshots taken without {down} become unreadable once another node has left{cursors}."
        ));
    }
    warnings
}
