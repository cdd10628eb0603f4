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

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use torc_protocol::changes::Lane;
    use torc_protocol::hlc::Hlc;
    use torc_protocol::message::RecordKey;
    use torc_protocol::record::Record;
    use torc_protocol::store::{Batch, CommitId, Sync, Write};
    use torc_protocol::version::Version;
    use torc_ring::Token;
    use torc_storage::{Options, Store};

    use crate::config::Layers;
    use crate::service::fake::{Backend, NODE};
    use crate::side::changes::Outbox;

    #[tokio::test]
    async fn a_submitted_record_gets_a_change_feed_entry() {
        let backend = Backend::start(Arc::new(Layers::new().settings().unwrap()));
        let handle = &backend.handle;
        let view = handle.view().unwrap();
        let directory = tempfile::tempdir().unwrap();
        let (store, _) = Store::open(Options::new(directory.path())).unwrap();
        let committer = store.committer(Arc::new(|_, _| ())).unwrap();
        let outbox = Outbox::open(&store, 10).unwrap();
        let write = Write::Merge {
            key: RecordKey {
                bucket: view.config.buckets[0].id,
                token: Token(1),
                key: "k".into(),
            },
            record: Record::tombstone(Version {
                hlc: Hlc(1),
                node: NODE,
            }),
            newest: false,
        };
        let batch = Batch {
            writes: vec![write],
            sync: Sync::Policy,
        };
        outbox
            .submit((Some(&*view), handle), &committer, (0, CommitId(1)), batch)
            .unwrap();
        assert_eq!(outbox.waiting(), (1, 0));
        committer.commit_there();
        let stored = async {
            while store.count_changes(Lane::First).unwrap().count != 1 {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), stored)
            .await
            .unwrap();
    }
}
