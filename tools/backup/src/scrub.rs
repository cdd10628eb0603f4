//! Rereads stored files, so that no backup builds on a damaged one for long.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use rand::seq::SliceRandom as _;

use crate::manifest::{File, Manifest, Segment};
use crate::repository::{Listing, State, marker};
use crate::{Error, Progress, Repository};

/// A continuous backup rereads everything within this time. The alert `TorcBackupUnverified` relies on it.
const ROTATION: Duration = Duration::from_secs(20 * 3_600);
/// A round rereads at least this many bytes of the newest point, and as many of older ones.
const ROUND_BYTES_MIN: u64 = 8 << 20;
/// The first round rereads up to this many bytes before it builds on them. More would delay its point.
const START_BYTES_MAX: u64 = 256 << 20;
/// A file counts as at least this many bytes, which bounds the number of requests.
const FILE_BYTES_MIN: u64 = 256 << 10;
/// A round makes up for at most this much delay.
const DELAY_MAX: Duration = Duration::from_secs(600);
const READS_MAX: usize = 4;

fn cost(bytes: u64) -> u64 {
    bytes.max(FILE_BYTES_MIN)
}

/// Returns the problem of a file that cannot be read. A failed request to S3 says nothing about its file.
fn problem(repository: &Repository, error: Error) -> Result<String, Error> {
    match error {
        Error::Damaged { .. } => Ok(error.to_string()),
        Error::Io { ref source, .. } if repository.is_directory() => {
            Ok(format!("{error}: {source}"))
        }
        other => Err(other),
    }
}

/// Reads the files of a manifest until they exceed `bytes_max`, and returns the problems of the damaged ones by path.
pub(crate) async fn find_damage(
    repository: &Repository,
    manifest: &Manifest,
    bytes_max: u64,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<BTreeMap<String, String>, Error> {
    let mut bytes = 0;
    let files = manifest
        .segments()
        .flat_map(Segment::files)
        .take_while(|file| {
            bytes = cost(file.bytes).saturating_add(bytes);
            bytes <= bytes_max
        });
    let files: Vec<&File> = files.collect();
    let reads = stream::iter(&files).map(|file| async { repository.read(file).await.err() });
    let (mut results, mut damaged) = (reads.buffered(READS_MAX).enumerate(), BTreeMap::new());
    let keys = manifest.summary().keys;
    while let Some((at, error)) = results.next().await {
        if let Some(error) = error {
            damaged.insert(files[at].path.clone(), problem(repository, error)?);
        }
        let (done, all) = (at as u64 + 1, files.len() as u64);
        progress(Progress {
            step: "verifying earlier files",
            keys: keys * done / all,
            fraction: Some(done as f64 / all as f64),
        });
    }
    Ok(damaged)
}

/// The reading of one point.
#[derive(Default)]
struct Pass {
    id: String,
    unread: Vec<File>,
    /// The point's time, while all files so far are intact.
    intact_ms: Option<u64>,
}

/// Rereads some files in each round: those of a recent point, and in a second rotation those of all others.
#[derive(Default)]
pub(crate) struct Scrubber {
    /// The problem of each damaged file, by path.
    damaged: BTreeMap<String, String>,
    /// The time of the newest point that was found intact.
    pub(crate) verified_ms: Option<u64>,
    /// The problems that are yet to be reported.
    pub(crate) warnings: Vec<String>,
    recent: Pass,
    /// The costs of all files of that point, by path.
    recent_files: BTreeMap<String, u64>,
    older: Pass,
    /// The files that the rotation through older points has read.
    seen: BTreeSet<String>,
    last_step: Option<Instant>,
    has_started: bool,
}

impl Scrubber {
    /// Returns the files that a round must not build on. The first call rereads those that `manifest` has inherited.
    pub(crate) async fn known_damage(
        &mut self,
        repository: &Repository,
        manifest: &Manifest,
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<BTreeMap<String, String>, Error> {
        if !self.has_started {
            self.damaged = find_damage(repository, manifest, START_BYTES_MAX, progress).await?;
            self.has_started = true;
        }
        Ok(self.damaged.clone())
    }

    /// Does the work of one round. `newest` is the id of the last point, and `every` the interval.
    pub(crate) async fn step(
        &mut self,
        repository: &Repository,
        newest: &str,
        every: Duration,
    ) -> Result<(), Error> {
        let elapsed = self
            .last_step
            .replace(Instant::now())
            .map_or(every, |at| at.elapsed());
        let share = elapsed.min(every + DELAY_MAX).div_duration_f64(ROTATION);
        let budget = |total: u64| ROUND_BYTES_MIN.max((total as f64 * share) as u64);
        let listing = repository.list().await?;
        self.damaged.retain(|path, _| {
            listing.files.contains_key(path) || listing.complete.iter().any(|id| path.contains(id))
        });

        if self.recent.unread.is_empty() {
            self.recent = self.begin(repository, newest).await?;
            // A command that is often restarted still reads every file in the end.
            self.recent.unread.shuffle(&mut rand::rng());
            self.recent_files = self
                .recent
                .unread
                .iter()
                .map(|it| (it.path.clone(), cost(it.bytes)))
                .collect();
        }
        let recent_cost = self.recent_files.values().sum();
        self.read(repository, |it| &mut it.recent, budget(recent_cost))
            .await?;
        if self.recent.unread.is_empty() {
            self.verified_ms = self.verified_ms.max(self.recent.intact_ms);
        }

        let manifests = FILE_BYTES_MIN * listing.complete.len() as u64;
        let total = manifests + listing.files.values().copied().map(cost).sum::<u64>();
        self.read_older(
            repository,
            &listing,
            budget(total.saturating_sub(recent_cost)),
        )
        .await
    }

    /// Goes from newer points to older ones, so that new points do not prolong a rotation.
    async fn read_older(
        &mut self,
        repository: &Repository,
        listing: &Listing,
        mut budget: u64,
    ) -> Result<(), Error> {
        while budget > 0 {
            if self.older.unread.is_empty() {
                let last = std::mem::take(&mut self.older.id);
                let Some(id) = listing
                    .complete
                    .iter()
                    .rfind(|id| last.is_empty() || **id < last)
                else {
                    self.seen.clear();
                    break;
                };
                self.older.id.clone_from(id);
                self.older = self.begin(repository, id).await?;
                self.older.unread.retain(|it| {
                    !self.recent_files.contains_key(&it.path) && self.seen.insert(it.path.clone())
                });
                budget = budget.saturating_sub(FILE_BYTES_MIN);
            }
            budget = self.read(repository, |it| &mut it.older, budget).await?;
        }
        Ok(())
    }

    async fn begin(&mut self, repository: &Repository, id: &str) -> Result<Pass, Error> {
        let mut pass = Pass {
            id: id.to_owned(),
            ..Pass::default()
        };
        match repository.load(State::Complete, id).await {
            Ok(manifest) => {
                pass.unread = manifest
                    .segments()
                    .flat_map(Segment::files)
                    .cloned()
                    .collect();
                pass.intact_ms = Some(manifest.point_ms());
            }
            Err(error) => {
                self.on_error(repository, id, State::Complete.path(id), error)
                    .await?;
            }
        }
        Ok(pass)
    }

    /// Reads files of a pass, and returns what is left of the budget.
    async fn read(
        &mut self,
        repository: &Repository,
        pass: fn(&mut Self) -> &mut Pass,
        mut budget: u64,
    ) -> Result<u64, Error> {
        while budget > 0
            && let Some(file) = pass(self).unread.pop()
        {
            budget = budget.saturating_sub(cost(file.bytes));
            if let Err(error) = repository.read(&file).await {
                let (id, intact_ms) = (pass(self).id.clone(), pass(self).intact_ms.take());
                if !self.on_error(repository, &id, file.path, error).await? {
                    pass(self).intact_ms = intact_ms;
                }
            }
        }
        Ok(budget)
    }

    /// Records a file of the point `id` as damaged and returns true, unless a prune has removed both.
    async fn on_error(
        &mut self,
        repository: &Repository,
        id: &str,
        path: String,
        error: Error,
    ) -> Result<bool, Error> {
        let problem = problem(repository, error)?;
        if !repository.exists(&marker(id)).await? && !repository.exists(&path).await? {
            return Ok(false);
        }
        let warning = format!(
            "{problem}; `torc backup verify` lists the earlier points that cannot be restored"
        );
        if self.damaged.insert(path, problem).is_none() {
            self.warnings.push(warning);
        }
        Ok(true)
    }
}
