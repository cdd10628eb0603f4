//! Change feed entries for batches that do not come from a shard with `change_feed` set.

use torc_protocol::changes::{self, Change};
use torc_protocol::register::is_promise;
use torc_protocol::shard_io::View;
use torc_protocol::store::{Batch, CommitId, StateKey, Write};
use torc_storage::Committer;

use super::Handle;
use crate::runtime::outbox::Outbox;

impl Outbox {
    /// Adds a change feed entry for each record that this node owns in `view`, and hands the batch to the
    /// committer. Pass no view for a batch that already has its entries.
    ///
    /// # Errors
    /// As [`Committer::submit_quietly`].
    pub fn submit(
        &self,
        (view, handle): (Option<&View>, &Handle),
        committer: &Committer,
        (index, id): (usize, CommitId),
        mut batch: Batch,
    ) -> Result<(), (CommitId, Batch)> {
        let entry = |write: &Write| match write {
            Write::Merge { key, record, .. } if !is_promise(key, record) => Some(Write::StatePut {
                key: StateKey::Change(
                    changes::lane(view?, handle.node(), key)?,
                    changes::UNNUMBERED,
                ),
                value: Change::of(key, &record.client_view()?, handle.now().wall.0).encode(),
            }),
            _ => None,
        };
        let entries: Vec<_> = batch.writes.iter().filter_map(entry).collect();
        batch.writes.extend(entries);
        self.submit_entries(handle.metrics(), committer, index, id, batch)
    }
}
