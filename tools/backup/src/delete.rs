//! Deletes chosen backups, also damaged ones.
//!
//! Invariant: a file is removed only if no other backup can need it. The manifests are removed before the others are
//! listed, and a new backup saves its running manifest before it checks for those that it builds on. So at least one of
//! the two notices the other.

use std::collections::BTreeSet;

use crate::maintain::{is_abandoned, remove_unneeded};
use crate::repository::{Listing, State, marker};
use crate::{Error, Pruned, Repository};

/// The backups to delete.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Selection {
    /// Those with these ids or numbers.
    Backups(Vec<String>),
    /// All finished backups of the cluster with this id.
    Cluster(String),
}

/// A deletion that is planned, but has changed nothing yet.
pub struct Deletion<'a> {
    repository: &'a Repository,
    ids: BTreeSet<String>,
    remaining: usize,
}

impl<'a> Deletion<'a> {
    /// Finds the backups. With `force`, it accepts those that a restore is using.
    ///
    /// # Errors
    /// When a backup does not exist, may still be running, or is being restored.
    pub async fn plan(
        repository: &'a Repository,
        selection: &Selection,
        force: bool,
    ) -> Result<Self, Error> {
        let listing = repository.list().await?;
        let ids = match selection {
            Selection::Backups(wanted) => {
                let found = wanted.iter().map(|it| listing.find_any(it));
                found.collect::<Result<_, _>>()?
            }
            Selection::Cluster(cluster) => of_cluster(repository, &listing, cluster).await?,
        };
        let restoring = repository.restoring().await?;
        for id in &ids {
            if restoring.contains(id) && !force {
                return Err(Error::Refused(format!(
                    "an unfinished restore is using backup {id}; --force deletes it anyway"
                )));
            }
            if listing.running.contains(id) && !listing.complete.contains(id) {
                match repository.load(State::Running, id).await {
                    Ok(manifest) if !is_abandoned(&manifest, crate::Clock::local()) => {
                        return Err(Error::Refused(format!(
                            "backup {id} may still be running; if it was interrupted, the next `torc backup create` replaces it"
                        )));
                    }
                    Ok(_) | Err(Error::Damaged { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
        }
        let others = listing.complete.iter().filter(|id| !ids.contains(*id));
        Ok(Self {
            repository,
            remaining: others.count(),
            ids,
        })
    }

    /// Returns the ids of the backups, oldest first.
    pub fn ids(&self) -> impl ExactSizeIterator<Item = &str> {
        self.ids.iter().map(String::as_str)
    }

    /// Returns the number of other finished backups.
    pub fn remaining(&self) -> usize {
        self.remaining
    }

    /// Removes the backups, and the files that no other backup needs.
    ///
    /// # Errors
    /// When the destination fails. Other backups are unaffected, and the next prune frees the space.
    pub async fn run(self) -> Result<Pruned, Error> {
        let repository = self.repository;
        for id in &self.ids {
            repository.delete(&marker(id)).await?;
            repository.delete(&State::Complete.path(id)).await?;
            repository.delete(&State::Running.path(id)).await?;
        }
        let listing = repository.list().await?;
        // A manifest that is lost or unreadable may be put back, and may need any file up to its own.
        let lost = listing.newest_without_manifest();
        let mut unknown = lost.filter(|id| !self.ids.contains(*id));
        let mut needed = BTreeSet::new();
        let running = listing.running.iter().map(|id| (State::Running, id));
        for (state, id) in running.chain(listing.complete.iter().map(|id| (State::Complete, id))) {
            match repository.load(state, id).await {
                Ok(manifest) => needed.extend(manifest.paths()),
                Err(Error::Damaged { .. }) => unknown = unknown.max(Some(id.as_str())),
                Err(error) => return Err(error),
            }
        }
        let is_spared =
            |origin: &str| Some(origin) <= unknown || listing.running.iter().any(|id| id == origin);
        Ok(Pruned {
            freed_bytes: remove_unneeded(repository, &listing, &needed, is_spared).await?,
            removed: self.ids.into_iter().collect(),
            kept: listing.complete,
        })
    }
}

async fn of_cluster(
    repository: &Repository,
    listing: &Listing,
    cluster: &str,
) -> Result<BTreeSet<String>, Error> {
    let mut ids = BTreeSet::new();
    for id in &listing.complete {
        match repository.load(State::Complete, id).await {
            Ok(manifest) if manifest.cluster == cluster => ids.extend([id.clone()]),
            Ok(_) | Err(Error::Damaged { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    if ids.is_empty() {
        return Err(Error::Refused(format!(
            "no backup is of the cluster `{cluster}`; see `torc backup list`"
        )));
    }
    Ok(ids)
}
