//! The gossip generation. Peers ignore a node whose generation is below that of an earlier run.

use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use torc_protocol::hlc::Hlc;

use crate::logs::warn;

/// Returns this run's generation, in tenths of a second. It is recorded in the data directory, because the
/// clock may be ahead now and is then kept out of the durable `bound`.
pub(super) fn next(data: &Path, bound: Hlc) -> u64 {
    let path = data.join("GENERATION");
    let recorded = fs::read_to_string(&path)
        .ok()
        .and_then(|text| text.trim().parse::<u64>().ok());
    let last = recorded.unwrap_or(0).max(bound.micros() / 100_000);
    let now = UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64 / 100;
    let generation = now.max(last.saturating_add(1));
    let stored = File::create(&path).and_then(|mut file| {
        file.write_all(format!("{generation}\n").as_bytes())?;
        file.sync_all()
    });
    // A node must start on a full disk too.
    if let Err(error) = stored {
        warn!(%error, path = %path.display(), "failed to persist the gossip generation");
    }
    generation
}
