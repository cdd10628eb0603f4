//! Listing, verifying and pruning backups. None of it needs a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;

use serde::Serialize;

use crate::manifest::{Manifest, NEWER_FORMAT, Segment, origin};
use crate::repository::{Listing, State, give_up, marker};
use crate::retention::{Retention, Thinning};
use crate::verify::Verifier;
use crate::{Clock, Cluster, Error, Identities, Progress, Repository, Summary};

/// Time without progress after which `prune` treats an interrupted backup as abandoned.
const ABANDONED_AFTER_MS: u64 = 24 * 3_600 * 1_000;

/// The backups in a destination.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Report {
    /// Finished backups, whole or partial, in which no damage was found, oldest first.
    pub backups: Vec<Summary>,
    /// Ids of backups that are running or were interrupted.
    pub incomplete: Vec<String>,
    /// For each damaged backup, what is wrong with which files.
    pub damaged: BTreeMap<String, Vec<String>>,
    /// Ids of backups whose checksums match, but which are encrypted to another key than the given one.
    pub wrong_key: Vec<String>,
    /// Problems that make no backup unusable.
    pub warnings: Vec<String>,
}

/// The result of [`prune`], or of a [`crate::Deletion`].
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Pruned {
    /// Ids of the removed backups.
    pub removed: Vec<String>,
    /// Ids of the retained backups.
    pub kept: Vec<String>,
    /// Size of the removed segments.
    pub freed_bytes: u64,
}

impl Report {
    /// Drops the damage of backups that a prune has removed meanwhile.
    async fn forget_pruned(
        &mut self,
        repository: &Repository,
        before: &[String],
    ) -> Result<(), Error> {
        if !self.damaged.is_empty() {
            let after = repository.list().await?.complete;
            self.damaged
                .retain(|id, _| after.contains(id) || !before.contains(id));
        }
        Ok(())
    }

    async fn load(&mut self, repository: &Repository, id: &str) -> Result<Option<Manifest>, Error> {
        match repository.load(State::Complete, id).await {
            Err(error @ Error::Damaged { .. }) => {
                self.damaged.insert(id.to_owned(), vec![error.to_string()]);
                Ok(None)
            }
            other => other.map(Some),
        }
    }
}

/// Lists backups from their manifests.
///
/// # Errors
/// When the destination cannot be read.
pub async fn list(repository: &Repository) -> Result<Report, Error> {
    let listing = repository.list().await?;
    let is_empty = listing.newest_id().is_none();
    let mut report = Report {
        incomplete: listing.running,
        warnings: Vec::from_iter(is_empty.then(|| repository.no_backups().to_string())),
        ..Report::default()
    };
    report
        .incomplete
        .retain(|id| !listing.complete.contains(id));
    for id in &listing.complete {
        let manifest = report.load(repository, id).await?;
        report
            .backups
            .extend(manifest.as_ref().map(Manifest::summary));
    }
    report.forget_pruned(repository, &listing.complete).await?;
    Ok(report)
}

/// Reads every file of one backup, or of all. Encrypted files are only checksummed, unless
/// `identities` has a key.
///
/// # Errors
/// When the destination cannot be read or holds no backup. Damage is part of the report.
pub async fn verify(
    repository: &Repository,
    backup: Option<&str>,
    identities: &Identities,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<Report, Error> {
    let listing = repository.list().await?;
    let mut report = Report {
        warnings: listing.missing_markers().collect(),
        ..Report::default()
    };
    let mut ids = &listing.complete[..];
    if let Some(wanted) = backup {
        ids = std::slice::from_ref(listing.find(wanted)?);
    } else if let Err(error) = listing.check_newest_manifest() {
        report.damaged.insert(
            listing.newest_id().unwrap_or_default().to_owned(),
            vec![error.to_string()],
        );
    } else if ids.is_empty() {
        return Err(repository.no_backups());
    }
    let mut verifier = Verifier::new(repository, identities);
    for id in ids {
        let Some(manifest) = report.load(repository, id).await? else {
            continue;
        };
        let found = verifier.check(&manifest, progress).await?;
        if !found.damage.is_empty() {
            report.damaged.insert(id.clone(), found.damage);
        } else if found.has_wrong_key {
            report.wrong_key.push(id.clone());
        } else {
            report.backups.push(manifest.summary());
        }
    }
    if backup.is_none() {
        report.forget_pruned(repository, &listing.complete).await?;
    }
    Ok(report)
}

/// The backups of one cluster and selection of buckets, during a prune. They are added newest first.
#[derive(Default)]
struct Series {
    /// Ids of the retained backups, oldest first.
    kept: Vec<String>,
    thinning: Thinning,
    /// Number of retained backups that are whole.
    whole: usize,
    /// For each bucket, the number of retained backups with a complete copy of it.
    copies: BTreeMap<String, usize>,
    /// For each bucket, the newest removed backup that has a complete copy of it.
    removed: BTreeMap<String, String>,
    /// The data files that all removed backups have in common; `None` if no backup is removed.
    shared: Option<BTreeSet<String>>,
}

impl Series {
    /// Returns whether the next older backup is needed. A partial backup never displaces a whole one, or a copy of a
    /// bucket that it lacks.
    fn needs(&self, manifest: &Manifest, keep: usize) -> bool {
        let has_too_few_copies =
            |name: &String| self.copies.get(name).is_none_or(|&count| count < keep);
        self.whole < keep
            && (manifest.is_whole()
                || self.kept.len() < keep
                || manifest.complete_buckets().any(has_too_few_copies))
    }

    fn keep(&mut self, manifest: &Manifest) {
        self.kept.insert(0, manifest.id.clone());
        self.whole += usize::from(manifest.is_whole());
        for name in manifest.complete_buckets() {
            *self.copies.entry(name.clone()).or_default() += 1;
        }
    }

    fn remove(&mut self, manifest: &Manifest) {
        for name in manifest.complete_buckets() {
            let newest = self.removed.entry(name.clone());
            newest.or_insert_with(|| manifest.id.clone());
        }
        let paths = manifest.segments().map(|segment| segment.data.path.clone());
        let is_shared = |path: &String| self.shared.as_ref().is_none_or(|all| all.contains(path));
        self.shared = Some(paths.filter(is_shared).collect());
    }

    /// Fails unless each bucket is restorable from a retained backup whenever it is from a removed one.
    ///
    /// Damage in a shared segment has already ruined every removed backup, so only the others are
    /// read. The oldest retained backup is tried first: it usually differs by one increment.
    async fn check(
        mut self,
        repository: &Repository,
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<(), Error> {
        let Some(shared) = &self.shared else {
            return Ok(());
        };
        let identities = Identities::default();
        let mut verifier = Verifier::new(repository, &identities);
        let mut problem = String::new();
        // An older backup stands in for none of the removed ones.
        let oldest = self.removed.values().min().cloned();
        let has_newer = self.kept.last() > oldest.as_ref();
        for id in self
            .kept
            .iter()
            .filter(|id| !has_newer || Some(*id) > oldest.as_ref())
        {
            let mut manifest = repository.load(State::Complete, id).await?;
            for bucket in &mut manifest.buckets {
                bucket.retain_segments(|segment| !shared.contains(&segment.data.path));
            }
            if let Some(found) = verifier.check(&manifest, progress).await?.damage.pop() {
                problem = found;
                continue;
            }
            // A bucket that a newer whole backup lacks has been deleted.
            self.removed.retain(|name, removed| {
                *removed > *id
                    || !manifest.is_whole() && !manifest.complete_buckets().any(|it| it == name)
            });
            if self.removed.is_empty() {
                return Ok(());
            }
        }
        Err(Error::Refused(format!(
            "nothing was removed, because only damaged backups would remain: {problem}; run `torc backup create --full` first"
        )))
    }
}

/// Keeps the newest `keep` whole backups of each cluster and selection of buckets, the partial ones
/// that are still useful, and every file that they or a running backup need. A backup that a restore has
/// pinned also stays.
/// Removes the rest, manifests first, so it can be interrupted at any point.
/// If a removed backup was restorable, so is a retained one of the same cluster and selection.
///
/// # Errors
/// When there is no backup, a manifest is unreadable, a retained backup lacks a file, or the retained backups have damage
/// that a removed one does not share; nothing is removed then.
pub async fn prune(
    repository: &Repository,
    keep: NonZeroUsize,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<Pruned, Error> {
    prune_with(repository, &Retention::newest(keep), None, progress).await
}

/// Like [`prune`], and also keeps the backups that `retention` selects by their time, and those that an unfinished
/// restore into `cluster` reads. With a cluster it runs unattended, so damage to an older backup does not stop it.
/// One with an unreadable manifest is removed together with the next newer one.
///
/// # Errors
/// Like [`prune`].
pub async fn prune_with(
    repository: &Repository,
    retention: &Retention,
    cluster: Option<&Cluster>,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<Pruned, Error> {
    let listing = repository.list().await?;
    if listing.newest_id().is_none() {
        return Err(repository.no_backups());
    }
    listing.check_newest_manifest()?;
    let (clock, restores) = match cluster {
        Some(cluster) => (
            cluster.clock().await?,
            cluster.restores().await?.unwrap_or_default(),
        ),
        None => (Clock::local(), BTreeMap::new()),
    };
    let mut needed = BTreeSet::new();
    let (mut running, mut abandoned) = (Vec::new(), Vec::new());
    for id in &listing.running {
        let manifest = match repository.load(State::Running, id).await {
            // It has finished or was superseded since the listing.
            Err(Error::Damaged { .. }) if !repository.list().await?.running.contains(id) => {
                running.push(id.as_str());
                match repository.load(State::Complete, id).await {
                    Err(Error::Damaged { .. }) => continue,
                    other => other?,
                }
            }
            other => other.map_err(|error| blocked_by(id, error))?,
        };
        if listing.complete.contains(id) || is_abandoned(&manifest, clock) {
            abandoned.push(id);
        } else {
            running.push(id.as_str());
            needed.extend(manifest.paths());
        }
    }
    let mut restoring = repository.restoring().await?;
    restoring.extend(restores.into_values().map(|restore| restore.backup));
    let mut pruned = Pruned::default();
    // A rebuilt cluster on the same schedule must not displace the backups of the lost one.
    let mut all_series: BTreeMap<_, Series> = BTreeMap::new();
    for id in listing.complete.iter().rev() {
        let is_tolerant = cluster.is_some() && !pruned.kept.is_empty();
        let manifest = match repository.load(State::Complete, id).await {
            Err(Error::Damaged { reason, .. })
                if is_tolerant && !reason.ends_with(NEWER_FORMAT) =>
            {
                if pruned
                    .removed
                    .first()
                    .is_some_and(|it| *it < pruned.kept[0])
                {
                    pruned.removed.insert(0, id.clone());
                } else {
                    running.push(id);
                }
                continue;
            }
            other => other.map_err(|error| blocked_by(id, error))?,
        };
        let name = (manifest.cluster.clone(), manifest.selection.clone());
        let series = all_series.entry(name).or_default();
        if retention.is_within_now {
            series.thinning.newest_ms = Some(clock.now_ms());
        }
        if !series.thinning.keeps(retention, &manifest)
            && !series.needs(&manifest, retention.newest.get())
            && !restoring.contains(id)
        {
            series.remove(&manifest);
            pruned.removed.insert(0, id.clone());
            continue;
        }
        needed.extend(manifest.paths());
        match manifest
            .segments()
            .flat_map(Segment::files)
            .try_for_each(|file| listing.check(file))
        {
            Ok(()) => series.keep(&manifest),
            Err(_) if is_tolerant && series.whole > 0 => {}
            Err(error) => return Err(blocked_by(id, error)),
        }
        pruned.kept.insert(0, id.clone());
    }
    for series in all_series.into_values() {
        series.check(repository, progress).await?;
    }
    // The check may have taken long.
    let restoring = repository.restoring().await?;
    if let Some(id) = pruned.removed.iter().find(|id| restoring.contains(*id)) {
        return Err(Error::Refused(format!(
            "nothing was removed, because a restore of backup {id} has just begun; prune again"
        )));
    }
    for id in &pruned.removed {
        repository.delete(&marker(id)).await?;
        repository.delete(&State::Complete.path(id)).await?;
    }
    let is_running = |origin: &str| running.contains(&origin);
    pruned.freed_bytes = remove_unneeded(repository, &listing, &needed, is_running).await?;
    for id in abandoned {
        repository.delete(&State::Running.path(id)).await?;
    }
    for (path, is_live) in repository.pins().await? {
        if !is_live {
            repository.delete(&path).await?;
        }
    }
    Ok(pruned)
}

/// Returns whether a running manifest is so old that its backup must have been interrupted.
pub(crate) fn is_abandoned(manifest: &Manifest, clock: Clock) -> bool {
    clock.now_ms().saturating_sub(manifest.written_ms) > ABANDONED_AFTER_MS
}

/// Adds the remedies if damage to backup `id` stops a prune.
fn blocked_by(id: &str, error: Error) -> Error {
    match error {
        Error::Damaged { .. } => {
            Error::Refused(format!("{error}; put it back or, {}", give_up(id)))
        }
        other => other,
    }
}

/// Removes the segment files that are not `needed`, unless the backup that wrote them `is_spared`. Returns their size.
pub(crate) async fn remove_unneeded(
    repository: &Repository,
    listing: &Listing,
    needed: &BTreeSet<String>,
    is_spared: impl Fn(&str) -> bool,
) -> Result<u64, Error> {
    let mut origins: BTreeSet<&str> = listing.files.keys().map(|path| origin(path)).collect();
    origins.retain(|id| !is_spared(id));
    for id in &origins {
        repository.remove_temporary_files(id);
    }
    let mut freed_bytes = 0;
    for (path, bytes) in &listing.files {
        if origins.contains(origin(path)) && !needed.contains(path) {
            repository.delete(path).await?;
            freed_bytes += bytes;
        }
    }
    Ok(freed_bytes)
}
