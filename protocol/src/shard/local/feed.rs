//! Writes change feed entries in the batch of their records, so that a crash keeps both or neither.

use crate::io::changes;
use crate::io::store::{StateKey, Write};
use crate::shard::topology::Topology;
use crate::types::hidden::is_hidden;
use crate::types::time::Wall;
use crate::wire::register::is_promise;

/// Appends an entry for each record in `writes` of which this node is a current replica.
pub(super) fn append_entries(topo: &Topology, now: Wall, writes: &mut Vec<Write>) {
    let Some(view) = topo.view.as_ref().filter(|_| topo.settings.change_feed) else {
        return;
    };
    for index in 0..writes.len() {
        if let Write::Merge { key, record, .. } = &writes[index]
            && let Some(lane) = changes::lane(view, topo.node(), key)
            && !is_promise(key, record)
            && !is_hidden(&key.key)
            && let Some(record) = record.client_view()
        {
            writes.push(Write::StatePut {
                key: StateKey::Change(lane, changes::UNNUMBERED),
                value: changes::Change::of(key, &record, now.0).encode(),
            });
        }
    }
}
