//! Remembers that another cluster has this node as a member, so that a restart does not accept writes that would be lost.
//!
//! The record is a file of its own, so that an operator can delete it if the other cluster is the mistake.

use std::fs::File;
use std::path::Path;

use super::NodeError;
use crate::config::Settings;
use crate::logs::warn;

/// [`NodeError::SecondCluster`] names it too.
const FILE: &str = "SECOND_CLUSTER";

/// Makes later starts fail. The file is empty, so that it needs no disk space.
pub(super) fn record(data: &Path) {
    let path = data.join(FILE);
    let stored = File::create(&path)
        .and_then(|file| file.sync_all())
        .and_then(|()| File::open(data)?.sync_all());
    if let Err(error) = stored {
        warn!(%error, path = %path.display(), "failed to record the second cluster; do not restart this node on this data");
    }
}

/// Fails if an earlier run has called [`record`].
pub(super) fn check(settings: &Settings) -> Result<(), NodeError> {
    if settings.data.join(FILE).exists() {
        let name = settings.name.clone();
        return Err(NodeError::SecondCluster { name });
    }
    Ok(())
}
