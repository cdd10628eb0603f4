//! Describes how much is left to catch up, and for how long.

use std::cmp::Reverse;

use super::{Status, Verdict};
use crate::api::{Backlog, NodeSync, SyncStatus, TransferEstimate};
use crate::text::plural;

/// Maximum number of nodes that are described. After a restart, every peer of the node has pairs to compare.
const NODES_MAX: usize = 3;

/// Returns a sentence for each of the live nodes that have most left.
pub(super) fn sentences(status: &Status, sync: Option<&SyncStatus>) -> Vec<String> {
    let Some(sync) = sync.filter(|_| status.verdict != Verdict::Healthy) else {
        return Vec::new();
    };
    let is_alive = |id: &str| status.nodes.iter().any(|it| it.alive && it.id == id);
    let live = sync.nodes.iter().filter(|it| is_alive(&it.id));
    let mut nodes: Vec<_> = live.filter_map(|it| Some((it, it.backlog?))).collect();
    nodes.sort_by_key(|(node, backlog)| Reverse((node.hint_bytes, backlog.pairs)));
    let nodes = nodes.into_iter().take(NODES_MAX);
    nodes
        .filter_map(|(node, backlog)| sentence(node, backlog))
        .collect()
}

fn sentence(node: &NodeSync, backlog: Backlog) -> Option<String> {
    let hints = (node.hints_waiting > 0).then(|| plural(node.hints_waiting, "hint"));
    let pairs = backlog.pairs.filter(|&it| it > 0);
    let pairs = pairs.map(|it| format!("{} to compare", plural(it, "replica pair")));
    let work: Vec<String> = hints.into_iter().chain(pairs).collect();
    if work.is_empty() {
        return None;
    }
    let about = |figure: Option<String>, what| {
        figure.map_or_else(|| format!("{what} unknown"), |it| format!("about {it}"))
    };
    Some(format!(
        "Left for {}: {}; {}, {}.",
        node.name,
        work.join(" and "),
        about(backlog.bytes.map(size), "size"),
        about(backlog.seconds.map(time), "time")
    ))
}

/// Returns the words that follow the received bytes of a ring change.
pub(super) fn share(transfer: TransferEstimate) -> String {
    match (transfer.bytes_left, transfer.percent()) {
        (None, _) => " (total unknown)".to_owned(),
        (Some(_), None) => String::new(),
        (Some(left), Some(percent)) => {
            let total = size(transfer.bytes.saturating_add(left));
            format!(" ({percent} % of about {total})")
        }
    }
}

fn size(bytes: u64) -> String {
    let mut units = [(30, "GiB"), (20, "MiB"), (10, "KiB")].into_iter();
    match units.find(|(shift, _)| bytes >> shift > 0) {
        Some((shift, unit)) => format!("{:.1} {unit}", bytes as f64 / (1_u64 << shift) as f64),
        None => format!("{bytes} B"),
    }
}

fn time(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds.div_ceil(60)),
        7_200.. => format!("{:.1} h", seconds as f64 / 3_600.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_figures_are_named_as_such() {
        let text = |hints_waiting, pairs, bytes, seconds| {
            let name = "node-3".to_owned();
            let node = NodeSync {
                name,
                hints_waiting,
                ..NodeSync::default()
            };
            sentence(
                &node,
                Backlog {
                    pairs,
                    bytes,
                    seconds,
                },
            )
        };
        assert_eq!(text(0, Some(0), Some(0), Some(0)), None);
        assert_eq!(
            text(500, Some(2), Some(3 << 29), Some(600)).as_deref(),
            Some(
                "Left for node-3: 500 hints and 2 replica pairs to compare; about 1.5 GiB, about 10 min."
            )
        );
        assert_eq!(
            text(1, None, None, None).as_deref(),
            Some("Left for node-3: 1 hint; size unknown, time unknown.")
        );
    }

    #[test]
    fn share_of_a_transfer_follows_its_bytes() {
        let text = |bytes, bytes_left| {
            share(TransferEstimate {
                bytes,
                bytes_left,
                seconds_left: None,
            })
        };
        assert_eq!(text(12 << 20, Some(88 << 20)), " (12 % of about 100.0 MiB)");
        assert_eq!(text(12 << 20, None), " (total unknown)");
        assert_eq!(text(0, Some(0)), "");
    }
}
