//! Writes change log entries in the batch of their records, so that a crash keeps both or neither.

use torc_ring::RingVersion;

use crate::io::change_log::LogAppend;
use crate::io::store::Write;
use crate::mutant::Mutant;
use crate::shard::topology::Topology;
use crate::types::hidden::is_hidden;
use crate::types::hlc::Hlc;

/// Appends an entry for each record in `writes` whose bucket has a log.
///
/// Records up to `floor` get none: every replica had logged them before that floor rose. A ring change
/// therefore replays only recent changes.
pub(super) fn append_entries(topo: &Topology, floor: Hlc, writes: &mut Vec<Write>) {
    let Some(view) = &topo.view else { return };
    for index in 0..writes.len() {
        if let Write::Merge { key, record, .. } = &writes[index]
            && let Some(log) = view.config.change_log(key.bucket)
            && (record.version().hlc > floor || topo.has(Mutant::OldCopiesLogged))
            && !view.is_internal(key)
            && !is_hidden(&key.key)
        {
            let ring = if topo.has(Mutant::NumberReused) {
                RingVersion(0)
            } else {
                view.config.ring_version
            };
            writes.push(Write::LogAppend(LogAppend {
                bucket: key.bucket,
                key: key.key.clone(),
                version_micros: record.version().hlc.micros(),
                record_len: record.len() as u32,
                now_micros: topo.physical.0,
                ring,
                bytes_max: log.bytes_max,
            }));
        }
    }
}
