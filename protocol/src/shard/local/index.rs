//! Writes index entries in the batch of their records, so that a crash keeps both or neither.

use crate::io::index::needs_entry;
use crate::io::store::Write;
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::topology::Topology;
use crate::types::record::Record;
use crate::wire::message::RecordKey;

/// Appends an index write for each record of an ordered bucket that `writes` stores or removes.
///
/// Returns the keys whose deletion is merged with an unknown record. They keep their entries for now.
pub(super) fn append_entries(
    topo: &Topology,
    owner: Owner,
    writes: &mut Vec<Write>,
) -> Vec<RecordKey> {
    let mut maybe_deleted = Vec::new();
    if owner == Owner::Repair && topo.has(Mutant::RepairSkipsIndex) {
        return maybe_deleted;
    }
    let is_deleted = |record: &Record| {
        !needs_entry(record)
            || (topo.has(Mutant::UndecidedDeletionUnindexed) && record.is_deletion())
            || (topo.has(Mutant::ScanSkipsIntent)
                && record.has_staged()
                && record.client_digest().is_none())
    };
    for at in 0..writes.len() {
        let write = match &writes[at] {
            Write::Merge {
                key,
                record,
                newest,
            } if topo.is_indexed(key) => match (is_deleted(record), newest) {
                (true, true) => Write::IndexDelete { key: key.clone() },
                (true, false) => {
                    maybe_deleted.push(key.clone());
                    Write::IndexPut { key: key.clone() }
                }
                (false, _) => Write::IndexPut { key: key.clone() },
            },
            Write::Remove { key } if topo.is_indexed(key) => {
                Write::IndexDelete { key: key.clone() }
            }
            _ => continue,
        };
        writes.push(write);
    }
    maybe_deleted
}
