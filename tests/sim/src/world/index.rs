//! Checks the ordered index on the nodes' disks.

use torc_protocol::io::index_state::IndexState;
use torc_protocol::record::{Kind, Record};
use torc_protocol::store::StateKey;
use torc_ring::Token;
use torc_ring::layout::IndexOrigin;

use super::World;
use crate::check::{Invariant, Violation};

impl World {
    /// Checks that every record of an ordered bucket has its index entry unless it is deleted, as far as the build has come.
    pub(crate) fn check_indexed(&mut self, node: usize) {
        let applied = self.nodes[node].disk.visible.applied();
        let Some(config) = self.agreed.at(applied).cloned() else {
            return;
        };
        let view = self.placed(&config).view.clone();
        let store = &self.nodes[node].disk.visible;
        let state = IndexState::decode(store.states.get(&StateKey::Index).cloned());
        let is_built = |bucket, token: Token| match config.layout(bucket).index {
            Some(IndexOrigin::Added(version)) => state
                .next_token(bucket, version)
                .is_none_or(|next| token < next),
            _ => true,
        };
        let is_deleted = |record: &Record| {
            let is_retired = |digest| self.retired.contains(&(node, digest));
            record.is_deletion()
                && (record.kind() != Kind::Register
                    || is_retired(record.digest())
                    || record.client_digest().is_none_or(is_retired))
        };
        // A node serves only once it has applied all configs that it has stored, so never a bucket that they delete.
        let decided = self.agreed.at(store.decided());
        let missing = store.records.iter().find(|(key, record)| {
            view.is_indexed(key)
                && decided.is_none_or(|it| it.bucket_by_id(key.bucket).is_some())
                && !is_deleted(record)
                && is_built(key.bucket, key.token)
                && store.index.get(&(key.bucket, key.key.clone())) != Some(&key.token)
        });
        if let Some((key, _)) = missing {
            let what = format!("n{node} holds {key:?} without its index entry");
            self.fail(Violation::new(Invariant::Indexed, what));
        }
    }

    /// Returns an index entry that a member keeps of a partition or an index that it no longer has.
    pub(crate) fn unswept_entry(&mut self) -> Option<String> {
        let view = self.newest()?.view.clone();
        let members = self.nodes.iter().enumerate();
        let mut members = members
            .filter(|(_, node)| node.serving && view.config.member(node.member.id).is_some());
        members.find_map(|(at, node)| {
            let (entry, _) = node
                .disk
                .visible
                .index
                .iter()
                .find(|((bucket, _), token)| {
                    !view.config.is_ordered(*bucket)
                        || !view.keeps(node.member.id, *bucket, view.ring.partition(**token))
                })?;
            Some(format!("n{at} keeps the index entry {entry:?}"))
        })
    }
}
