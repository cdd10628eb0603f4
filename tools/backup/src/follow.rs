//! A continuous backup. Each round is an ordinary backup of a snapshot, and reads only what has changed.
//!
//! Invariant: every round is consistent. It relies on nothing but the destination, so any round may fail or be killed.

use std::time::Duration;

use crate::create::{Reading, back_up};
use crate::update::Indexes;
use crate::{Cluster, CreateOptions, Error, Progress, Repository, Summary};

/// The result of one round.
#[derive(Debug)]
#[non_exhaustive]
pub struct Round {
    /// The backup that it wrote.
    pub backup: Summary,
    /// The buckets all of whose keys it compared, because their changes were many or not known.
    pub compared: Vec<String>,
}

/// Runs the rounds of a continuous backup. The caller chooses when.
pub struct Follower {
    options: CreateOptions,
    every: Duration,
    indexes: Indexes,
}

impl Follower {
    /// Creates a follower whose rounds are about `every` apart. [`CreateOptions::r`] has no effect.
    #[must_use]
    pub fn new(options: CreateOptions, every: Duration) -> Self {
        Self {
            options,
            every,
            indexes: Indexes::default(),
        }
    }

    /// Runs one round.
    ///
    /// # Errors
    /// Like [`crate::create`], and when no snapshot can be taken or it is lost. The next round then covers this one's changes.
    pub async fn round(
        &mut self,
        cluster: &Cluster,
        repository: &Repository,
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<Round, Error> {
        let reading = Reading::Changes(self.every, &mut self.indexes);
        let round = back_up(cluster, repository, &self.options, reading, progress).await?;
        self.indexes.sweep();
        Ok(round)
    }
}
