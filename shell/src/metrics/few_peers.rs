//! Limits the series with a `peer` label, whose total would grow with the square of the cluster.
//!
//! A node names the few members that follow it in the order of their ids, so each member is named by as many nodes.

use std::collections::BTreeSet;

use torc_ring::NodeId;

use super::Scrape;

/// A cluster of up to this many members keeps all its series.
const UNLIMITED_MAX: usize = 8;
/// The peers that a limited scrape names.
const NAMED_MAX: usize = 3;
/// The label of the worst value among the other peers. No node's name has parentheses.
const OTHERS: &str = "(others)";
/// The label of a total.
pub(super) const ALL: &str = "(all)";

fn successors(own: NodeId, members: impl Iterator<Item = NodeId>) -> BTreeSet<NodeId> {
    let mut others: Vec<NodeId> = members.filter(|it| *it != own).collect();
    others.sort_unstable_by_key(|it| it.0.wrapping_sub(own.0));
    others.into_iter().take(NAMED_MAX).collect()
}

impl Scrape {
    /// Bounds the number of series, whatever the cluster's size.
    #[doc(hidden)]
    pub fn limit_peers(&mut self) {
        let members = self.view.iter().flat_map(|it| it.config.all_members());
        let members: Vec<NodeId> = members.map(|it| it.id).collect();
        if members.len() <= UNLIMITED_MAX {
            return;
        }
        let named = successors(self.node, members.into_iter());
        self.state
            .hints
            .retain(|(target, count, _)| *count > 0 || named.contains(target));
        self.named_peers = Some(named);
    }

    pub(super) fn is_named(&self, peer: NodeId) -> bool {
        self.named_peers
            .as_ref()
            .is_none_or(|it| it.contains(&peer))
    }

    /// Labels the values of a gauge. Of the peers that are not named, it keeps the value that is furthest from zero.
    pub(super) fn by_peer(
        &self,
        values: impl Iterator<Item = (NodeId, f64)>,
    ) -> Vec<(String, f64)> {
        let (named, others): (Vec<_>, Vec<_>) = values.partition(|it| self.is_named(it.0));
        let worst = others
            .iter()
            .map(|it| it.1)
            .max_by(|a, b| a.abs().total_cmp(&b.abs()));
        let named = named
            .into_iter()
            .map(|(peer, value)| (self.name(peer), value));
        named
            .chain(worst.map(|it| (OTHERS.to_owned(), it)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_member_is_named_by_three_others() {
        let members = [9, 1, u64::MAX, 4, 7, 20].map(NodeId);
        let named = members.map(|own| successors(own, members.into_iter()));
        for member in members {
            assert_eq!(named.iter().filter(|it| it.contains(&member)).count(), 3);
        }
    }
}
