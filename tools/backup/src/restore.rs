//! Restores a backup.
//!
//! Invariants: the cluster is changed only after every file needed has been verified. A run succeeds
//! only if it has itself written or read back every key, and it replaces a value only with `overwrite`, or a
//! damaged collection with `only_missing`.

mod check;

use std::collections::{BTreeMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use serde::Serialize;
use serde_json::json;
use torc_client::bulk::{Entry, Expiry};
use torc_client::{Replicas, plural};

use self::check::Checked;
use crate::choice::raise_revisions;
use crate::chunks::{Catalog, ChunkReader, Head};
use crate::manifest::{
    Bucket, Manifest, Segment, describe_left_out, describe_missing, rfc3339_millis,
};
use crate::pace::{Pacer, Task, concurrency, has_status, retry};
use crate::resume::RestoreJob;
use crate::settings::{READ_ONLY, Settings};
use crate::target::{self, IfPresent, Outcome, TargetBucket};
use crate::{Clock, Cluster, Error, Identities, Progress, Repository, Summary, placement};

/// Maximum number of keys or files named in a message.
const EXAMPLES_MAX: usize = 10;
/// Maximum size of a segment that is held in memory together with another, in bytes.
const OVERLAP_BYTES_MAX: u64 = 16 << 20;
const OLDER_KEYS: &str = "`--only-missing --backup ID` adds them from another backup";
const OLDER_COPY: &str = "`--bucket NAME` restores a bucket from its newest complete copy";

/// A time to restore to.
#[derive(Clone, Debug)]
pub struct PointInTime {
    /// As the user wrote it, such as `10m ago`. The same text resumes an interrupted restore.
    pub text: String,
    /// In milliseconds since 1970.
    pub unix_ms: u64,
}

/// The options of a restore.
#[derive(Default)]
pub struct RestoreOptions {
    /// The id or number of the backup; by default that of an interrupted run, or the newest that holds `buckets`.
    pub backup: Option<String>,
    /// Choose the newest backup that holds no write after this time. Mutually exclusive with `backup`.
    pub at: Option<PointInTime>,
    /// The buckets; empty for all.
    pub buckets: Vec<String>,
    /// Another name for the one bucket that is restored.
    pub into: Option<String>,
    /// The regions of the restored buckets; by default those of the saved ones that the cluster has.
    pub replicas: Option<Replicas>,
    /// Only keys with this prefix.
    pub prefix: Vec<u8>,
    /// Write into buckets that hold keys, and replace those that the backup has.
    pub overwrite: bool,
    /// Write into buckets that hold keys, and keep all that are not damaged. Mutually exclusive with `overwrite`.
    pub only_missing: bool,
    /// Restore what the intact files hold, even if others are damaged. A `prefix` implies it.
    pub skip_damaged: bool,
    /// Distance between the highest known revision and all new revisions.
    pub bump_revision: u64,
    /// Keys that decrypt the backup.
    pub identities: Identities,
    /// Limit on the keys and values processed, in bytes per second.
    pub rate: Option<u64>,
    /// The directory for the checkpoint; created if needed.
    pub checkpoint_dir: PathBuf,
}

/// The result of a restore. It is complete only if [`Restored::problems`] is empty.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Restored {
    /// The id of the backup.
    pub backup: String,
    /// Its [point in time](Summary::point).
    pub point: String,
    /// Keys written by this run.
    pub keys: u64,
    /// Keys left out because they have expired.
    pub expired: u64,
    /// Keys that an interrupted run had written, and that still have the backup's state.
    pub resumed: u64,
    /// Other keys that existed already and stay, as requested.
    pub kept: u64,
    /// Keys that clients have written since the restore began. They keep those values.
    pub conflicts: u64,
    /// The first of them, as `bucket/key`.
    pub conflict_examples: Vec<String>,
    /// Keys, as `bucket/key`, with more siblings than a cluster accepts. They hold those that fit.
    pub truncated: Vec<String>,
    /// Keys that a node refused because of `limits.value_bytes`.
    pub too_large: u64,
    /// The first of them, as `bucket/key`.
    pub too_large_examples: Vec<String>,
    /// Keys whose writes kept losing to a newer version.
    pub superseded: u64,
    /// The first of them, as `bucket/key`.
    pub superseded_examples: Vec<String>,
    /// Buckets of which a partial backup has no complete copy, with the reason.
    pub missing: BTreeMap<String, String>,
    /// Damaged collections that it has replaced. They are among `keys`.
    pub repaired: u64,
    /// Keys, as `bucket/key`, that were damaged when the backup was made, or that have items in a damaged file.
    pub damaged_keys: Vec<String>,
    /// Likewise, the collections that kept changing while the disks were too full for a snapshot.
    pub busy_keys: Vec<String>,
    /// The damaged files whose keys were not restored.
    pub damaged_files: Vec<String>,
    /// Problems that leave the restore complete.
    pub warnings: Vec<String>,
}

impl Restored {
    /// Describes everything that was not restored, and what to do about it.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if self.conflicts > 0 {
            problems.push(format!(
                "kept {} written since the restore began ({}); repeat it with --only-missing to accept that, or with --overwrite",
                plural(self.conflicts, "key"),
                self.conflict_examples.join(", ")
            ));
        }
        if self.too_large > 0 {
            problems.push(format!(
                "{} exceeded the limit for values ({}); raise `limits.value_bytes` on every node, and repeat the restore",
                plural(self.too_large, "key"),
                self.too_large_examples.join(", ")
            ));
        }
        if self.superseded > 0 {
            problems.push(format!(
                "{} lost to a newer version ({}); stop the clients that write them, check the clocks with `torc status`, and repeat the restore",
                plural(self.superseded, "key"),
                self.superseded_examples.join(", ")
            ));
        }
        if !self.truncated.is_empty() {
            problems.push(format!(
                "these keys exceed the sibling limit and lack some values: {}; if the cluster is older than 0.6.0, upgrade and finalize it, and restore them again with --prefix and --overwrite",
                self.truncated.join(", ")
            ));
        }
        if !self.missing.is_empty() {
            let missing = describe_missing(&self.missing);
            problems.push(format!("the backup is partial: {missing}; {OLDER_COPY}"));
        }
        if let Some(keys) = describe_left_out(&self.damaged_keys, &self.busy_keys) {
            problems.push(format!("the backup lacks {keys}; {OLDER_KEYS}"));
        }
        if let files @ [_, ..] = &self.damaged_files[..] {
            let (count, names) = (
                plural(files.len(), "damaged file"),
                files[..files.len().min(EXAMPLES_MAX)].join(", "),
            );
            problems.push(format!(
                "any keys in {count} were not restored ({names}); {OLDER_KEYS}"
            ));
        }
        problems
    }

    fn add(&mut self, bucket: &str, outcome: &Outcome, is_resumed: bool, only_missing: bool) {
        let name = |key: &Bytes| format!("{bucket}/{}", key.escape_ascii());
        let sample = |examples: &mut Vec<String>, keys: &[Bytes]| {
            examples.extend(keys.iter().take(EXAMPLES_MAX - examples.len()).map(name));
            keys.len() as u64
        };
        self.keys += outcome.written;
        self.repaired += outcome.repaired;
        if is_resumed {
            self.resumed += outcome.equal;
        } else {
            self.kept += outcome.equal;
        }
        if only_missing {
            self.kept += outcome.different.len() as u64;
        } else {
            self.conflicts += sample(&mut self.conflict_examples, &outcome.different);
        }
        self.too_large += sample(&mut self.too_large_examples, &outcome.too_large);
        self.superseded += sample(&mut self.superseded_examples, &outcome.superseded);
        self.truncated.extend(outcome.truncated.iter().map(name));
    }
}

/// A batch that is being written.
struct PendingWrite {
    task: Task<Result<Outcome, Error>>,
    keys: u64,
    /// The number of segments that are written once this batch and all earlier ones are.
    completes: Option<usize>,
}

/// A restore that is planned, but has changed nothing yet.
pub struct Restore<'a> {
    cluster: &'a Cluster,
    repository: &'a Repository,
    options: &'a RestoreOptions,
    /// Holds only the chosen buckets, under their target names.
    manifest: Manifest,
    job: RestoreJob<'a>,
    restored: Restored,
    pacer: Pacer,
    clock: Clock,
    /// Number of the backup's keys that this run has processed.
    processed: u64,
}

impl<'a> Restore<'a> {
    /// Chooses the backup and checks the target buckets.
    ///
    /// # Errors
    /// When there is no such backup or bucket, or a target bucket is unsuitable.
    pub async fn plan(
        cluster: &'a Cluster,
        repository: &'a Repository,
        options: &'a RestoreOptions,
    ) -> Result<Self, Error> {
        if options.overwrite && options.only_missing {
            return Err(Error::Usage(
                "--overwrite and --only-missing exclude each other".to_owned(),
            ));
        }
        let listing = repository.list().await?;
        let mut job = RestoreJob::load(cluster, options).await?;
        let existing = Settings::of_all_buckets(&cluster.admin).await?;
        let mut manifest = job.choose(repository, &listing, &existing).await?;
        select_buckets(&mut manifest, options)?;
        let into = options.into.as_ref();
        let clock = cluster.clock().await?;
        raise_revisions(repository, &listing, &mut manifest.buckets, into, clock).await?;
        match (into, &mut manifest.buckets[..]) {
            (Some(name), [only]) => only.name.clone_from(name),
            (Some(_), _) => {
                return Err(Error::Usage("--into needs exactly one --bucket".to_owned()));
            }
            (None, _) => {}
        }
        if !manifest
            .segments()
            .all(|segment| options.identities.can_open(segment))
        {
            return Err(Error::Usage(format!(
                "backup {} is encrypted; pass its key with --identity",
                manifest.id
            )));
        }
        if manifest.secured && !cluster.is_secured().await? {
            manifest.warnings.push(
                "the backup is of a cluster that required tokens, but this one has no authentication: anyone who reaches it can read the keys; see `torc auth enable`".to_owned(),
            );
        }
        let regions = retry(|| cluster.admin.ring_report()).await?.regions;
        for Bucket { name, settings, .. } in &mut manifest.buckets {
            let (given, present) = (options.replicas.as_ref(), Settings::find(&existing, name));
            manifest
                .warnings
                .extend(placement::fit(name, settings, given, present, &regions)?);
        }
        let names = manifest.buckets.iter().map(|bucket| bucket.name.as_str());
        let new: Vec<&str> = names
            .filter(|name| Settings::find(&existing, name).is_none())
            .collect();
        let warnings = target::token_warnings(&cluster.admin, &new, clock).await?;
        manifest.warnings.extend(warnings);
        let restore = Self {
            cluster,
            repository,
            options,
            restored: Restored {
                backup: manifest.id.clone(),
                point: rfc3339_millis(manifest.point_ms()),
                missing: manifest.missing.clone(),
                damaged_keys: manifest.left_out(&options.prefix, false),
                busy_keys: manifest.left_out(&options.prefix, true),
                ..Restored::default()
            },
            manifest,
            job,
            pacer: Pacer::new(options.rate),
            clock,
            processed: 0,
        };
        for bucket in &restore.manifest.buckets {
            if let Some(existing) = Settings::find(&existing, &bucket.name) {
                restore.is_in_use(bucket, existing).await?;
            }
        }
        Ok(restore)
    }

    /// Describes the chosen buckets of the backup, under their target names.
    pub fn summary(&self) -> Summary {
        self.manifest.summary()
    }

    /// Verifies the files, creates the buckets and writes the keys.
    ///
    /// # Errors
    /// When a file is damaged or the cluster refuses a write. The same restore then resumes.
    pub async fn run(mut self, progress: &mut dyn FnMut(Progress<'_>)) -> Result<Restored, Error> {
        // Verification is slow, and a run that is interrupted during it must also resume with the same backup.
        self.job.save_checkpoint()?;
        // The destination may be read-only for this user.
        let pinned = self.repository.write(self.job.pin(), Vec::new()).await;
        for bucket in &mut self.manifest.buckets {
            bucket.retain_segments(|segment| segment.may_have(&self.options.prefix));
        }
        let checked = check::run(&self, progress).await;
        if checked.is_err() && !self.job.has_begun() {
            self.unpin().await;
            self.job.remove_checkpoint()?;
        }
        let Checked {
            catalogs,
            lost,
            warnings,
        } = checked?;
        (self.restored.damaged_files, self.restored.warnings) = (lost, warnings);
        let total = self.summary().keys.max(1);
        let buckets = std::mem::take(&mut self.manifest.buckets);
        let targets = self.prepare(&buckets).await?;
        for ((bucket, target), catalog) in buckets.iter().zip(&targets).zip(&catalogs) {
            let copy = async {
                let heads = self.copy(bucket, target, total, progress).await?;
                self.copy_collections((bucket, catalog), heads, target, progress)
                    .await
            };
            match copy.await {
                Err(Error::Cluster(error)) if has_status(&error, &[404]) => {
                    return Err(deleted(&bucket.name));
                }
                Err(error @ Error::Damaged { .. }) if pinned.is_err() => {
                    return Err(Error::Refused(format!(
                        "{error}; a prune may have removed it, because this restore cannot write to the destination to protect its backup"
                    )));
                }
                other => other?,
            }
            self.restored.warnings.extend(target.warning());
        }
        let existing = Settings::of_all_buckets(&self.cluster.admin).await?;
        for target in &targets {
            let name = target.settings.text("name");
            let id = Settings::find(&existing, name).map(|bucket| bucket.number("id"));
            if id != Some(target.settings.number("id")) {
                return Err(deleted(name));
            }
        }
        // Another run can resolve these, and must find the same backup.
        if self.restored.conflicts + self.restored.too_large + self.restored.superseded == 0 {
            for (bucket, target) in buckets.iter().zip(&targets) {
                self.apply_quota(bucket, target).await?;
            }
            self.job.finish().await?;
            self.unpin().await;
        }
        Ok(self.restored)
    }

    async fn unpin(&self) {
        // A pin that stays expires.
        let _ = self.repository.delete(&self.job.pin()).await;
    }

    /// Gives a bucket its saved quota, unless it keeps its own settings.
    async fn apply_quota(&mut self, bucket: &Bucket, target: &TargetBucket) -> Result<(), Error> {
        let name = &bucket.name;
        let quota = bucket.quota.as_deref();
        let Some(quota) = quota.filter(|&it| it != target.settings.text("quota")) else {
            return Ok(());
        };
        let may_be_in_use = self.options.overwrite || self.options.only_missing;
        if target.was_empty || !may_be_in_use {
            match target::update(&self.cluster.admin, name, json!({ "quota": quota })).await {
                // The cluster's version has no quotas.
                Err(Error::Cluster(error)) if has_status(&error, &[400, 409]) => {}
                other => return other,
            }
        }
        self.restored.warnings.push(format!(
            "the saved quota was not applied; `torc bucket update {name} --quota {quota}` sets it"
        ));
        Ok(())
    }

    /// Returns whether a target bucket holds keys. Fails if it must not be written to.
    async fn is_in_use(&self, bucket: &Bucket, existing: &Settings) -> Result<bool, Error> {
        let name = &bucket.name;
        let (mode, saved_mode) = (existing.text("conflict"), bucket.settings.text("conflict"));
        // A bucket that has lost its regions is empty and read-only. Naming new regions allows its data there.
        if existing.is_set(READ_ONLY)
            && !(self.options.replicas.is_some()
                && target::is_empty(&self.cluster.client, existing).await?)
        {
            Err(Error::Refused(format!(
                "bucket `{name}` is read-only; if it has lost its region, name new ones with --replicas; otherwise run `torc bucket update {name} --read-only false`, or use --into"
            )))
        } else if mode != saved_mode {
            Err(Error::Refused(format!(
                "bucket `{name}` has conflict mode {mode}, but {saved_mode} in the backup; delete it, or use --into"
            )))
        } else if target::is_empty(&self.cluster.client, existing).await? {
            Ok(false)
        } else if self.options.overwrite || self.options.only_missing || self.job.resumes(existing)
        {
            Ok(true)
        } else if let Some(other) = self.job.recorded(name) {
            Err(Error::Refused(format!(
                "bucket `{name}` is not empty, and holds an unfinished restore of backup {}; repeat that command to finish it, or delete the bucket. --only-missing or --overwrite would mix the two",
                other.backup
            )))
        } else {
            Err(Error::Refused(format!(
                "bucket `{name}` is not empty; --only-missing adds the keys that it lacks, --overwrite also replaces the others, --bucket and --into choose other buckets"
            )))
        }
    }

    /// Records the restore, and creates or configures all target buckets. One in use keeps its settings.
    async fn prepare(&mut self, buckets: &[Bucket]) -> Result<Vec<Arc<TargetBucket>>, Error> {
        let admin = &self.cluster.admin;
        let before = Settings::of_all_buckets(admin).await?;
        let mut in_use = Vec::with_capacity(buckets.len());
        for bucket in buckets {
            in_use.push(match Settings::find(&before, &bucket.name) {
                Some(existing) if self.is_in_use(bucket, existing).await? => Some(existing),
                _ => None,
            });
        }
        let names = buckets.iter().map(|bucket| bucket.name.clone());
        self.job.begin(names.collect()).await?;
        for (bucket, in_use) in buckets.iter().zip(&in_use) {
            let (name, saved) = (&bucket.name, &bucket.settings);
            match in_use.map(|existing| existing.differences(saved)) {
                None => {
                    target::apply_settings(admin, name, saved, Settings::find(&before, name)).await?;
                }
                Some(settings) if settings.is_empty() => {}
                Some(settings) => self.restored.warnings.push(format!(
                    "bucket `{name}` was not empty and keeps its settings; these differ from the backup: {}",
                    settings.join(", ")
                )),
            }
        }
        let after = Settings::of_all_buckets(admin).await?;
        let is_guarded = target::has_guards(admin).await?;
        let mut targets = Vec::with_capacity(buckets.len());
        for (bucket, in_use) in buckets.iter().zip(in_use) {
            let name = &bucket.name;
            let settings = Settings::find(&after, name).ok_or_else(|| deleted(name))?;
            if settings.is_linearizable() {
                // Both clusters may have issued revisions until now.
                let floor = bucket
                    .highest_revision
                    .max(bucket.settings.current_revision(self.clock))
                    .max(settings.current_revision(self.clock))
                    .saturating_add(self.options.bump_revision);
                target::update(admin, name, json!({ "revision_floor": floor })).await?;
            }
            // Backups now skip the bucket until the restore ends, and its revisions are raised.
            if Settings::find(&before, name).is_some_and(|it| it.is_set(READ_ONLY)) {
                target::update(admin, name, json!({ READ_ONLY: false })).await?;
                let warning =
                    format!("bucket `{name}` was empty and read-only, and is writable now");
                self.restored.warnings.push(warning);
            }
            let is_resumed = in_use.is_some_and(|existing| self.job.resumes(existing));
            if !is_resumed || self.job.segments_written(settings).is_none() {
                self.job.set_segments_written(settings, 0);
            }
            let mut target = TargetBucket::new(
                &self.cluster.client,
                settings.clone(),
                is_resumed,
                is_guarded,
            );
            (target.was_empty, target.repairs) = (in_use.is_none(), self.options.only_missing);
            targets.push(Arc::new(target));
        }
        self.job.save_checkpoint()?;
        Ok(targets)
    }

    /// Writes a bucket's segments, and returns the heads of its large collections. The last batches of one segment are
    /// still in flight while the next is read.
    async fn copy(
        &mut self,
        bucket: &Bucket,
        target: &Arc<TargetBucket>,
        total: u64,
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<Vec<(Head, Entry)>, Error> {
        let mut heads = Vec::new();
        let written = self.job.segments_written(&target.settings).unwrap_or(0);
        let mut writes: VecDeque<PendingWrite> = VecDeque::new();
        for (at, segment) in bucket.segments.iter().enumerate() {
            let if_present = match (self.options.overwrite, at < written) {
                (true, true) => IfPresent::ReplaceDifferent,
                (true, false) => IfPresent::Replace,
                (false, _) => IfPresent::Keep,
            };
            let mut entries = self.read(segment).await?;
            entries.retain(|entry| {
                let Some(head) = Head::of(entry) else {
                    return true;
                };
                // A copy, so that the segment can be freed.
                let mut copy = Entry::new(entry.key.to_vec(), "");
                copy.values[0].expiry = entry.values[0].expiry;
                heads.push((head, copy));
                false
            });
            self.processed += segment.keys - entries.len() as u64;
            let batches = self.pacer.batches(entries, |entry| entry.size() as u64);
            let (count, in_flight) = (batches.len(), concurrency(&batches));
            for batch in batches {
                self.drain_writes(&mut writes, in_flight - 1, target, total, progress)
                    .await?;
                let delay = self.pacer.delay(batch.bytes, Instant::now());
                writes.push_back(PendingWrite {
                    keys: batch.items.len() as u64,
                    task: Task::after(delay, Arc::clone(target).write(batch.items, if_present)),
                    completes: None,
                });
            }
            if let Some(last) = writes.back_mut().filter(|_| at >= written) {
                last.completes = Some(at + 1);
            }
            // A batch keeps its whole segment in memory, so at most two small segments overlap.
            let is_small = |segment: &Segment| segment.raw_bytes <= OVERLAP_BYTES_MAX;
            let overlaps = is_small(segment) && bucket.segments.get(at + 1).is_some_and(is_small);
            let remaining = if overlaps { count } else { 0 };
            self.drain_writes(&mut writes, remaining, target, total, progress)
                .await?;
        }
        Ok(heads)
    }

    async fn copy_collections(
        &mut self,
        (bucket, catalog): (&Bucket, &Catalog),
        mut heads: Vec<(Head, Entry)>,
        target: &TargetBucket,
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<(), Error> {
        let options = self.options;
        let mut chunks = ChunkReader::new(
            self.repository,
            &options.identities,
            &bucket.chunks,
            catalog,
        );
        heads.sort_by_key(|(head, _)| head.slot);
        let (total, mut done) = (heads.iter().map(|it| it.0.header.length).sum::<u64>(), 0);
        for (keys, (head, entry)) in (0..).zip(heads) {
            if !catalog.is_complete(&entry.key, &head) {
                self.restored.damaged_keys.push(format!(
                    "{}/{}",
                    bucket.name,
                    entry.key.escape_ascii()
                ));
                continue;
            }
            let saved = target::Saved {
                entry: &entry,
                header: &head.header,
                chunks: &mut chunks,
                pacer: &self.pacer,
                progress: &mut |items| {
                    let fraction = Some((done + items) as f64 / total as f64);
                    progress(Progress {
                        step: "restoring collections",
                        keys,
                        fraction,
                    });
                },
            };
            let outcome = saved.write(target, options.overwrite).await?;
            self.restored.add(
                &bucket.name,
                &outcome,
                target.is_resumed,
                options.only_missing,
            );
            done += head.header.length;
        }
        Ok(())
    }

    /// Waits for the oldest writes and records their outcomes, until at most `pending_max` remain.
    async fn drain_writes(
        &mut self,
        writes: &mut VecDeque<PendingWrite>,
        pending_max: usize,
        target: &TargetBucket,
        total: u64,
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<(), Error> {
        while writes.len() > pending_max
            && let Some(write) = writes.pop_front()
        {
            let (bucket, outcome) = (target.settings.text("name"), write.task.await?);
            let only_missing = self.options.only_missing;
            self.restored
                .add(bucket, &outcome, target.is_resumed, only_missing);
            self.processed += write.keys;
            progress(Progress {
                step: "restoring",
                keys: self.processed,
                fraction: Some(self.processed as f64 / total as f64),
            });
            if let Some(segments) = write.completes {
                self.job.set_segments_written(&target.settings, segments);
                self.job.save_checkpoint()?;
            }
        }
        Ok(())
    }

    /// Returns the entries of a segment that match the prefix and have not expired.
    async fn read(&mut self, segment: &Segment) -> Result<Vec<Entry>, Error> {
        if self.restored.damaged_files.contains(&segment.data.path) {
            return Ok(Vec::new());
        }
        let data = self.repository.read(&segment.data).await?;
        let mut entries = self.options.identities.open(segment, data)?;
        entries.retain(|entry| entry.key.starts_with(&self.options.prefix));
        self.restored.expired += remove_expired(&mut entries, self.clock);
        Ok(entries)
    }
}

/// Keeps only the chosen buckets in the manifest. An incomplete copy is restored only from a named backup.
fn select_buckets(manifest: &mut Manifest, options: &RestoreOptions) -> Result<(), Error> {
    let is_chosen = |name: &String| options.buckets.is_empty() || options.buckets.contains(name);
    let missing = &mut manifest.missing;
    missing.retain(|name, _| is_chosen(name));
    manifest.buckets.retain(|bucket| {
        is_chosen(&bucket.name) && (options.backup.is_some() || !missing.contains_key(&bucket.name))
    });
    if missing.is_empty() {
        return Ok(());
    }
    let partial = format!(
        "backup {} is partial: {}",
        manifest.id,
        describe_missing(missing)
    );
    if manifest.buckets.is_empty() {
        return Err(Error::Refused(format!(
            "{partial}; choose another with --backup, or {OLDER_COPY}"
        )));
    }
    manifest.warnings.push(partial);
    Ok(())
}

/// Removes expired values. Returns the number of entries that had no others.
fn remove_expired(entries: &mut Vec<Entry>, clock: Clock) -> u64 {
    let (now, before) = (clock.now_ms(), entries.len());
    entries.retain_mut(|entry| {
        entry
            .values
            .retain(|value| !matches!(value.expiry, Expiry::At(at) if at <= now));
        !entry.values.is_empty()
    });
    (before - entries.len()) as u64
}

fn deleted(bucket: &str) -> Error {
    Error::Refused(format!(
        "bucket `{bucket}` was deleted during the restore; run the same command again. If the bucket \
         was created anew and holds keys, delete it first, or add --overwrite"
    ))
}
