//! A continuous backup. Each round is an ordinary backup of a snapshot, and reads only what has changed.
//!
//! Invariant: every round is consistent. It relies on nothing but the destination, so any round may fail or be killed.

use std::time::Duration;

use crate::create::{Reading, back_up};
use crate::scrub::Scrubber;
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
    following: Following,
    /// The id of its last point.
    newest: Option<String>,
}

/// What the rounds share.
#[derive(Default)]
pub(crate) struct Following {
    pub(crate) every: Duration,
    pub(crate) indexes: Indexes,
    pub(crate) scrubber: Scrubber,
}

impl Follower {
    /// Creates a follower whose rounds are about `every` apart. [`CreateOptions::r`] has no effect.
    #[must_use]
    pub fn new(options: CreateOptions, every: Duration) -> Self {
        Self {
            options,
            following: Following {
                every,
                ..Following::default()
            },
            newest: None,
        }
    }

    /// Runs one round. It first rereads some earlier files, and stores the keys of damaged ones again.
    ///
    /// # Errors
    /// Like [`crate::create`], and when no snapshot can be taken or it is lost. The next round then covers this one's changes.
    pub async fn round(
        &mut self,
        cluster: &Cluster,
        repository: &Repository,
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<Round, Error> {
        let Following {
            every, scrubber, ..
        } = &mut self.following;
        let scrubbed = match &self.newest {
            Some(newest) => scrubber.step(repository, newest, *every).await,
            None => Ok(()),
        };
        let reading = Reading::Changes(&mut self.following);
        let mut round = back_up(cluster, repository, &self.options, reading, progress).await?;
        self.following.indexes.sweep();
        self.newest = Some(round.backup.id.clone());
        let warnings = &mut round.backup.warnings;
        warnings.append(&mut self.following.scrubber.warnings);
        warnings.extend(
            scrubbed
                .err()
                .map(|error| format!("cannot verify earlier files: {error}")),
        );
        Ok(round)
    }
}
