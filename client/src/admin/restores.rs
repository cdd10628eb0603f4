//! The cluster's record of unfinished restores.

use super::Admin;
use crate::api::{RestoreReport, Restores, UnfinishedRestore};
use crate::error::Error;

impl Admin {
    /// Returns the restores that are running or were interrupted.
    ///
    /// # Errors
    /// Like [`Admin::ring`]. The status is 409 until the upgrade to 0.3.0 is finalized, and 404 from
    /// an older node.
    pub async fn restores(&self) -> Result<Restores, Error> {
        self.get("/restores".to_owned()).await?.json("the restores")
    }

    /// Records that a restore into these buckets starts or, with `None`, that it has ended.
    ///
    /// # Errors
    /// Like [`Admin::commit`].
    pub async fn record_restore(
        &self,
        buckets: Vec<String>,
        restore: Option<UnfinishedRestore>,
    ) -> Result<(), Error> {
        let report = RestoreReport { buckets, restore };
        self.post("/restores", &report).await.map(drop)
    }
}
