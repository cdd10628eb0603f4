//! Writes index entries in the batch of their records, so that a crash keeps both or neither.

use crate::io::store::Write;
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::topology::Topology;

/// Appends an index write for each record of an ordered bucket that `writes` stores or removes.
pub(super) fn append_entries(topo: &Topology, owner: Owner, writes: &mut Vec<Write>) {
    if owner == Owner::Repair && topo.has(Mutant::RepairSkipsIndex) {
        return;
    }
    for at in 0..writes.len() {
        let write = match &writes[at] {
            Write::Merge { key, .. } if topo.is_indexed(key) => {
                Write::IndexPut { key: key.clone() }
            }
            Write::Remove { key } if topo.is_indexed(key) => {
                Write::IndexDelete { key: key.clone() }
            }
            _ => continue,
        };
        writes.push(write);
    }
}
