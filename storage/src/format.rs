//! The data directory's format, which follows the cluster version.
//!
//! Invariant: the format mark is durable before anything of that format is written, so an older binary
//! refuses the directory instead of misreading it.

use torc_ring::{ClusterVersion, Feature};

use crate::error::StorageError;
use crate::rocks::Store;

impl Store {
    /// Returns the directory's format. A new directory has [`ClusterVersion::BASE`].
    #[must_use]
    pub fn format(&self) -> ClusterVersion {
        self.inner().place.format()
    }

    /// Durably raises the directory's format to at least `format`. Blocks.
    ///
    /// # Errors
    /// When the mark cannot be written. Nothing of the new format may be stored then.
    pub fn raise_format(&self, format: ClusterVersion) -> Result<(), StorageError> {
        let before = self.format();
        self.inner().place.raise_format(format)?;
        if before < Feature::BlobFiles.version() && format >= Feature::BlobFiles.version() {
            self.inner().db.enable_blobs();
        }
        Ok(())
    }
}
