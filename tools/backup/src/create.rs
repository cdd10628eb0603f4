//! Creates a backup.
//!
//! Full, incremental and resumed backups are one algorithm: list every key of a snapshot, and store those
//! whose state no reusable segment holds. A resumed backup therefore holds the state of its second start.
//! A round of a continuous backup lists only the slots that have changed.
//!
//! A bucket that cannot be read, was re-created or is being restored makes the backup partial, and does
//! not stop it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use torc_client::Quorum;
use torc_client::api::{PointReport, UnfinishedRestore};

use crate::copy::{BucketJob, Draft, Listing};
use crate::follow::Following;
use crate::history::shape;
use crate::inherit::{Inherited, inherit_segments};
use crate::maintain::remove_unneeded;
use crate::manifest::{Bucket, Manifest, Segment, describe_missing};
use crate::pace::{Pacer, RETRY_TIMEOUT, has_status, retry};
use crate::repository::{State, marker};
use crate::settings::Settings;
use crate::snapshot::{Snapshot, Taker, not_consistent};
use crate::source::Source;
use crate::update::Indexes;
use crate::{Cluster, Error, Progress, Recipients, Repository, Round, Summary, scrub};

/// How long requests are retried once a bucket has failed, so that many unreadable ones do not take hours.
const RETRY_TIMEOUT_AFTER_FAILURE: Duration = Duration::from_secs(5);

/// The number of lost snapshots after which a backup goes on without one.
const SNAPSHOTS_MAX: usize = 5;

/// The options of a backup.
#[derive(Default)]
pub struct CreateOptions {
    /// The buckets; empty for all.
    pub buckets: Vec<String>,
    /// Reuse nothing from completed backups.
    pub full: bool,
    /// Reuse the files of earlier backups without reading them first.
    pub skips_verification: bool,
    /// Keys to encrypt to.
    pub recipients: Recipients,
    /// Limit on the keys and values fetched, in bytes per second.
    pub rate: Option<u64>,
    /// Replicas to read. With anything but a majority, the backup takes no snapshot.
    pub r: Option<Quorum>,
    /// How long an unreadable bucket is retried before it is left out; a minute by default.
    pub retry_timeout: Option<Duration>,
}

/// Backs up a running cluster. The backup is partial if it [lacks](Summary::lacks) anything.
///
/// # Errors
/// When no bucket can be read or the destination fails. Earlier backups are unaffected.
pub async fn create(
    cluster: &Cluster,
    repository: &Repository,
    options: &CreateOptions,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<Summary, Error> {
    let mut lost = 0;
    loop {
        let reading = if lost < SNAPSHOTS_MAX {
            Reading::Snapshot
        } else {
            Reading::Live
        };
        match back_up(cluster, repository, options, reading, progress).await {
            // The next attempt reuses what this one has stored.
            Err(Error::SnapshotLost(_)) => lost += 1,
            result => return result.map(|round| round.backup),
        }
        retry(|| cluster.client.ring()).await?;
        retry(|| cluster.admin.ring()).await?;
    }
}

/// How a backup reads the cluster.
pub(crate) enum Reading<'a> {
    /// From a snapshot if one can be taken.
    Snapshot,
    Live,
    /// From a snapshot or not at all, as a round of a continuous backup.
    Changes(&'a mut Following),
}

/// Makes one attempt at a backup.
pub(crate) async fn back_up(
    cluster: &Cluster,
    repository: &Repository,
    options: &CreateOptions,
    mut reading: Reading<'_>,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<Round, Error> {
    let ring = cluster.ring().await?;
    let clock = cluster.clock().await?;
    let started_ms = clock.now_ms();
    let listing = repository.list().await?;
    let restores = cluster.restores().await?.unwrap_or_default();
    let mut manifest = Manifest {
        id: listing.next_id(started_ms),
        cluster: ring.cluster,
        started_ms,
        full: true,
        selection: options.buckets.clone(),
        recipients: options.recipients.names.clone(),
        secured: cluster.is_secured().await?,
        ..Manifest::default()
    };
    manifest.selection.sort();
    manifest.selection.dedup();
    select_buckets(cluster, &restores, &mut manifest).await?;
    let is_round = matches!(reading, Reading::Changes(..));
    let mut inherited =
        inherit_segments(repository, &listing, &mut manifest, options.full, is_round).await?;
    let damaged = match &mut reading {
        Reading::Changes(following) => {
            following
                .scrubber
                .known_damage(repository, &manifest, progress)
                .await?
        }
        _ if options.skips_verification => BTreeMap::new(),
        _ => scrub::find_damage(repository, &manifest, u64::MAX, progress).await?,
    };
    inherited.drop_damaged(&mut manifest, &damaged);
    let names: Vec<String> = manifest.buckets.iter().map(|it| it.name.clone()).collect();
    let (snapshot, following) = match reading {
        Reading::Snapshot => (
            Snapshot::try_take(Taker::Admin(cluster.clone()), names, options.r).await,
            None,
        ),
        Reading::Live => (
            Err(format!("{SNAPSHOTS_MAX} snapshots in a row were lost")),
            None,
        ),
        Reading::Changes(following) => {
            let (since, every) = (manifest.since.clone(), following.every);
            manifest.every_ms = Some(every.as_millis() as u64);
            let snapshot = Snapshot::take_tracked(cluster, names, since, every);
            (
                Ok(snapshot.await.map_err(Error::NoSnapshot)?),
                Some(following),
            )
        }
    };
    let snapshot = snapshot
        .map(|it| it.dated_by(clock))
        .map_err(|reason| manifest.warnings.push(not_consistent("backup", &reason)))
        .ok();
    manifest
        .warnings
        .extend(snapshot.iter().flat_map(Snapshot::warnings));
    let update = manifest.since.is_some().then(|| manifest.id.clone());
    let backup = Backup {
        cluster,
        options,
        draft: Draft::new(repository, manifest, clock),
        snapshot: snapshot.as_ref(),
        following,
        exact: std::mem::take(&mut inherited.exact),
        relocated: std::mem::take(&mut inherited.relocated),
        compared: Vec::new(),
        token_seed: ring.token_seed,
        partition_bits: ring.partition_bits,
        retry_timeout: options.retry_timeout.unwrap_or(RETRY_TIMEOUT),
    };
    let result = complete(backup, restores, &inherited, progress).await;
    if let Some(snapshot) = snapshot {
        snapshot.delete().await;
    }
    if let (Err(Error::Io { .. }), Some(id)) = (&result, update) {
        // The first error is the one to report, and a prune removes what stays.
        let _ = remove_failed_round(repository, &id, &inherited.superseded).await;
    }
    result
}

/// Frees the files of a failed round and the manifests of those before it. No round reuses them, and they may be what fills
/// the destination.
async fn remove_failed_round(
    repository: &Repository,
    id: &String,
    superseded: &[String],
) -> Result<(), Error> {
    let listing = repository.list().await?;
    if listing.running.contains(id) && !listing.complete.contains(id) {
        remove_unneeded(repository, &listing, &BTreeSet::new(), |origin| {
            origin != id
        })
        .await?;
        for id in superseded {
            repository.delete(&State::Running.path(id)).await?;
        }
    }
    Ok(())
}

/// Copies the buckets, and writes the manifest.
async fn complete(
    mut backup: Backup<'_>,
    mut restores: BTreeMap<String, UnfinishedRestore>,
    inherited: &Inherited,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<Round, Error> {
    let (cluster, repository) = (backup.cluster, backup.draft.repository);
    // A restore that was running at the snapshot's instant is recorded before or after it.
    restores.extend(cluster.restores().await?.unwrap_or_default());
    backup.draft.save(State::Running).await?;
    // A deletion that listed the manifests before that one existed may be removing the inherited files.
    for id in &inherited.sources {
        let path = State::Complete.path(id);
        if !repository.exists(&path).await? {
            let own = State::Running.path(&backup.draft.manifest.id);
            repository.delete(&own).await?;
            let reason = "was removed while this backup began; run the command again";
            return Err(Error::damaged(&path, reason));
        }
    }
    let failures = backup.copy_buckets(restores, progress).await?;
    backup.record_failures(failures).await?;
    backup.record_snapshot();
    let previous = inherited
        .previous
        .as_ref()
        .filter(|it| it.1 == shape(&backup.draft.manifest));
    backup.draft.manifest.same_since = previous.map(|it| it.0.clone());
    // A prune that started before the running manifest existed may have removed a reused file.
    let listing = repository.list().await?;
    backup
        .draft
        .manifest
        .segments()
        .flat_map(Segment::files)
        .try_for_each(|file| listing.check(file))?;
    backup.draft.save(State::Complete).await?;

    let mut summary = backup.draft.manifest.summary();
    // An encrypted manifest lacks their names.
    summary.damaged_keys = backup.draft.damaged_keys;
    summary.busy_keys = backup.draft.busy_keys;
    if let Err(error) = repository.write(marker(&summary.id), Vec::new()).await {
        summary.warnings.push(error.to_string());
    }
    for id in inherited
        .superseded
        .iter()
        .chain([&backup.draft.manifest.id])
    {
        if let Err(error) = repository.delete(&State::Running.path(id)).await {
            summary.warnings.push(error.to_string());
        }
    }
    let mut report = PointReport::default();
    report.buckets = backup.draft.manifest.complete_buckets().cloned().collect();
    report.point_ms = backup.draft.manifest.snapshot.as_ref().map(|it| it.time_ms);
    report.every_ms = backup.draft.manifest.every_ms;
    report.verified_ms = backup.following.and_then(|it| it.scrubber.verified_ms);
    if let Err(error) = cluster.admin.record_point(&report).await {
        summary.warnings.push(format!(
            "the backup was saved, but the cluster did not record it: {error}"
        ));
    }
    Ok(Round {
        backup: summary,
        compared: backup.compared,
    })
}

/// Adds the selected buckets to the manifest, and records those that should exist but do not.
async fn select_buckets(
    cluster: &Cluster,
    restores: &BTreeMap<String, UnfinishedRestore>,
    manifest: &mut Manifest,
) -> Result<(), Error> {
    let all = Settings::of_all_buckets(&cluster.admin).await?;
    let names = &manifest.selection;
    let is_selected = |name: &String| names.is_empty() || names.contains(name);
    for name in names.iter().chain(restores.keys()) {
        if is_selected(name) && Settings::find(&all, name).is_none() {
            let reason = restores.get(name).map(being_restored);
            let reason = reason.unwrap_or_else(|| "does not exist".to_owned());
            manifest.missing.insert(name.clone(), reason);
        }
    }
    let buckets = all.into_iter().map(|settings| Bucket {
        name: settings.text("name").to_owned(),
        id: settings.number("id") as u32,
        highest_revision: settings.number("revision_floor"),
        quota: Some(settings.text("quota").to_owned()).filter(|it| !it.is_empty()),
        settings: settings.for_backup(),
        ..Bucket::default()
    });
    manifest.buckets = buckets.filter(|bucket| is_selected(&bucket.name)).collect();
    if manifest.buckets.is_empty() && !manifest.is_whole() {
        return Err(Error::Refused(describe_missing(&manifest.missing)));
    }
    Ok(())
}

fn being_restored(restore: &UnfinishedRestore) -> String {
    format!(
        "had an unfinished restore of backup {} (repeat that `torc restore`, or give it up with --abandon)",
        restore.backup
    )
}

struct Backup<'a> {
    cluster: &'a Cluster,
    options: &'a CreateOptions,
    draft: Draft<'a>,
    snapshot: Option<&'a Snapshot>,
    following: Option<&'a mut Following>,
    /// See [`Inherited::exact`].
    exact: BTreeMap<u32, Vec<u32>>,
    /// See [`Inherited::relocated`].
    relocated: BTreeSet<u32>,
    /// The buckets all of whose keys were compared.
    compared: Vec<String>,
    token_seed: u64,
    partition_bits: u8,
    retry_timeout: Duration,
}

impl Backup<'_> {
    /// Copies each bucket. Returns the errors of the unusable copies, by bucket id.
    async fn copy_buckets(
        &mut self,
        mut restores: BTreeMap<String, UnfinishedRestore>,
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<BTreeMap<u32, Error>, Error> {
        let pacer = Pacer::new(self.options.rate);
        let mut failures = BTreeMap::new();
        for at in 0..self.draft.manifest.buckets.len() {
            let copied = match self.copy_bucket(at, &pacer, progress).await {
                Err(error @ (Error::Io { .. } | Error::SnapshotLost(_))) => return Err(error),
                Ok(()) => self.check_not_lost(&self.draft.manifest.buckets[at]),
                other => other,
            };
            let Bucket { name, id, .. } = &self.draft.manifest.buckets[at];
            // Requests address a bucket by name, so they may have reached its successor. Ids are never reused.
            let current = match retry(|| self.cluster.admin.bucket(name)).await {
                Err(error) if has_status(&error, &[404]) => None,
                other => other?.settings.id,
            };
            if current != Some(*id) {
                let error = format!("bucket `{name}` was deleted during the backup");
                failures.insert(*id, Error::Refused(error));
            } else if let Err(error) = copied {
                failures.insert(*id, error);
                self.retry_timeout = self.retry_timeout.min(RETRY_TIMEOUT_AFTER_FAILURE);
            }
            let before = restores.remove(name);
            restores = self.cluster.restores().await?.unwrap_or_default();
            if let Some(restore) = before.as_ref().or(restores.get(name)) {
                let reason = being_restored(restore);
                self.draft.manifest.missing.insert(name.clone(), reason);
            }
        }
        Ok(failures)
    }

    /// Fails if a bucket has lost its keys with its regions. An empty copy would displace the one that its restore needs.
    fn check_not_lost(&self, bucket: &Bucket) -> Result<(), Error> {
        if self.relocated.contains(&bucket.id) && bucket.keys() == 0 && !self.options.full {
            return Err(Error::Refused(format!(
                "bucket `{}` has lost all of its keys with its region; restore it, or pass --full to back it up empty",
                bucket.name
            )));
        }
        Ok(())
    }

    /// Removes unusable copies from the manifest, and records the buckets that exist without one.
    async fn record_failures(&mut self, mut failures: BTreeMap<u32, Error>) -> Result<(), Error> {
        let existing = Settings::of_all_buckets(&self.cluster.admin).await?;
        let manifest = &mut self.draft.manifest;
        let mut first_error = None;
        for bucket in std::mem::take(&mut manifest.buckets) {
            let name = bucket.name.clone();
            let current = Settings::find(&existing, &name).map(|it| it.number("id") as u32);
            let error = match (current, failures.remove(&bucket.id)) {
                (Some(id), _) if id != bucket.id => {
                    let reason = "was deleted and created again during the backup";
                    manifest.missing.insert(name.clone(), reason.to_owned());
                    Error::Refused(format!("bucket `{name}` {reason}"))
                }
                (_, None) => {
                    manifest.buckets.push(bucket);
                    continue;
                }
                (Some(_), Some(error)) => {
                    let cause = match &error {
                        Error::Cluster(cause) => cause.to_string(),
                        other => other.to_string(),
                    };
                    let reason = format!("could not be read ({cause})");
                    manifest.missing.insert(name, reason);
                    error
                }
                (None, Some(_)) => {
                    manifest.missing.remove(&name);
                    let warning =
                        format!("bucket `{name}` was deleted during the backup, and is left out");
                    manifest.warnings.push(warning.clone());
                    Error::Refused(warning)
                }
            };
            first_error.get_or_insert(error);
        }
        match first_error.filter(|_| manifest.buckets.is_empty()) {
            Some(Error::Cluster(source)) => Err(Error::Unreadable {
                buckets: manifest.missing.keys().cloned().collect(),
                source,
            }),
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Marks the backup as consistent if the snapshot holds all its buckets.
    fn record_snapshot(&mut self) {
        let Some(snapshot) = self.snapshot else {
            return;
        };
        let manifest = &mut self.draft.manifest;
        match manifest.buckets.iter().find(|it| !snapshot.holds(&it.name)) {
            None => manifest.snapshot = Some(snapshot.point.clone()),
            Some(Bucket { name, .. }) => {
                let reason = format!("bucket `{name}` had no majority for the snapshot");
                manifest.warnings.push(not_consistent("backup", &reason));
            }
        }
    }

    fn source(&self, bucket: &Bucket) -> Result<Source, Error> {
        let (client, name, settings) = (&self.cluster.client, &bucket.name, &bucket.settings);
        let mut source = match self.snapshot.filter(|snapshot| snapshot.holds(name)) {
            Some(it) => Source::of_snapshot(client, &it.point.id, name, settings.text("conflict")),
            None if self.following.is_none() => {
                Source::consistent(client, settings, self.options.r)
            }
            None => return Err(Error::Refused("a partition has no majority".to_owned())),
        };
        source.retry_timeout = self.retry_timeout;
        Ok(source)
    }

    async fn copy_bucket(
        &mut self,
        at: usize,
        pacer: &Pacer,
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<(), Error> {
        let bucket = &self.draft.manifest.buckets[at];
        let (name, source) = (bucket.name.clone(), Arc::new(self.source(bucket)?));
        let mut changed = None;
        if let Some((snapshot, damaged)) = self.snapshot.zip(self.exact.get(&bucket.id)) {
            let slots = snapshot.changed_slots(&self.cluster.admin, &name).await?;
            changed = slots.map(|slots| [&slots[..], damaged].concat());
        }
        let mut own_indexes = Indexes::default();
        let job = BucketJob {
            token: &bucket.settings.tokens(self.token_seed, self.partition_bits),
            draft: &mut self.draft,
            at,
            source: &source,
            pacer,
            indexes: self
                .following
                .as_mut()
                .map_or(&mut own_indexes, |it| &mut it.indexes),
            progress,
        };
        if job.run(&self.options.recipients, changed).await? == Listing::All {
            self.compared.push(name);
        }
        Ok(())
    }
}
