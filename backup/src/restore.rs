//! Restores a backup. The cluster is changed only after every file needed has been verified.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;
use serde_json::json;
use torc_client::bulk::{Entry, Expiry};
use torc_client::plural;

use crate::maintain::Verifier;
use crate::manifest::{Bucket, Manifest, Segment, checksum};
use crate::pace::{Pacer, Task, concurrency, now_ms};
use crate::repository::State;
use crate::settings::Settings;
use crate::{Cluster, Error, Identities, Progress, Repository, Summary, target};

/// What to restore, and how.
#[derive(Default)]
pub struct RestoreOptions {
    /// The id or number of the backup; by default the newest that holds `buckets`.
    pub backup: Option<String>,
    /// The buckets; empty for all.
    pub buckets: Vec<String>,
    /// Another name for the one bucket that is restored.
    pub into: Option<String>,
    /// Only keys with this prefix.
    pub prefix: Vec<u8>,
    /// Write into buckets that hold keys.
    pub overwrite: bool,
    /// Distance between the backup's highest revision and all new revisions.
    pub bump_revision: u64,
    /// Keys that decrypt the backup.
    pub identities: Identities,
    /// Limit on the keys and values written, in bytes per second.
    pub rate: Option<u64>,
    /// An existing directory for the checkpoint.
    pub checkpoint_dir: PathBuf,
}

/// The result of a restore.
#[derive(Debug, Default, Serialize)]
#[non_exhaustive]
pub struct Restored {
    /// The id of the backup.
    pub backup: String,
    /// Keys written by this run.
    pub keys: u64,
    /// Keys left out because they have expired.
    pub expired: u64,
    /// Keys of the backup that an interrupted run had already processed.
    pub resumed: u64,
    /// Keys, as `bucket/key`, with more siblings than a cluster accepts. They hold those that fit.
    pub truncated: Vec<String>,
}

/// A restore that is planned, but has changed nothing yet.
pub struct Restore<'a> {
    cluster: &'a Cluster,
    repository: &'a Repository,
    options: &'a RestoreOptions,
    /// Only the chosen buckets, under the names that they get.
    manifest: Manifest,
    checkpoint_path: PathBuf,
    /// Segments done, by the id of the target bucket. A recreated bucket has a new id.
    checkpoint: BTreeMap<u64, usize>,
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
        let mut manifest = choose(repository, options).await?;
        manifest
            .buckets
            .retain(|bucket| options.buckets.is_empty() || options.buckets.contains(&bucket.name));
        match (&options.into, &mut manifest.buckets[..]) {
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
        let job = json!([
            cluster.ring().await?.cluster,
            manifest.id,
            options.buckets,
            options.into,
            options.prefix
        ]);
        let name = format!("restore-{:.16}.json", checksum(job.to_string().as_bytes()));
        let checkpoint_path = options.checkpoint_dir.join(name);
        // Without a readable checkpoint the restore starts over, which is safe.
        let saved = std::fs::read(&checkpoint_path).unwrap_or_default();
        let checkpoint = serde_json::from_slice(&saved).unwrap_or_default();
        let restore = Self {
            cluster,
            repository,
            options,
            manifest,
            checkpoint_path,
            checkpoint,
        };
        for bucket in &restore.manifest.buckets {
            if let Some(existing) = restore.existing(bucket).await? {
                restore.is_in_use(bucket, &existing).await?;
            }
        }
        Ok(restore)
    }

    /// Describes the chosen buckets of the backup, under the names that they get.
    pub fn summary(&self) -> Summary {
        self.manifest.summary()
    }

    /// Verifies the files, creates the buckets and writes the keys.
    ///
    /// # Errors
    /// When a file is damaged or the cluster refuses a write. The same restore then resumes.
    pub async fn run(mut self, progress: &mut dyn FnMut(Progress<'_>)) -> Result<Restored, Error> {
        let mut verifier = Verifier::new(self.repository, &self.options.identities);
        let problems = verifier.check(&self.manifest, progress).await?;
        if !problems.is_empty() {
            return Err(Error::Refused(format!(
                "nothing was restored: found {}: {}",
                plural(problems.len(), "unusable file"),
                problems[..problems.len().min(10)].join("; ")
            )));
        }
        self.save_checkpoint()?;
        let total = self.summary().keys.max(1) as f64;
        let mut restored = Restored {
            backup: self.manifest.id.clone(),
            ..Restored::default()
        };
        let mut pacer = Pacer::new(self.options.rate);
        let mut processed = 0;
        for bucket in std::mem::take(&mut self.manifest.buckets) {
            let target = Arc::new(self.prepare(&bucket).await?);
            let done = *self.checkpoint.entry(target.number("id")).or_default();
            self.save_checkpoint()?;
            restored.resumed += bucket
                .segments
                .iter()
                .take(done)
                .map(|segment| segment.keys)
                .sum::<u64>();
            for (at, segment) in bucket.segments.iter().enumerate().skip(done) {
                let entries = self.read(segment, &target, &mut restored).await?;
                processed += segment.keys - entries.len() as u64;
                let batches = pacer.batches(entries, |entry| entry.size() as u64);
                let in_flight = concurrency(&batches);
                let writes = stream::iter(batches).map(|batch| {
                    let keys = batch.items.len() as u64;
                    let write = target::write(
                        self.cluster.client.clone(),
                        Arc::clone(&target),
                        batch.items,
                    );
                    Task::after(pacer.delay(batch.bytes, Instant::now()), async move {
                        write.await.map(|truncated| (keys, truncated))
                    })
                });
                let mut writes = writes.buffer_unordered(in_flight);
                while let Some((keys, truncated)) = writes.try_next().await? {
                    restored.truncated.extend(truncated);
                    restored.keys += keys;
                    processed += keys;
                    let fraction = Some(processed as f64 / (total - restored.resumed as f64));
                    progress(Progress {
                        step: "restoring",
                        keys: restored.keys,
                        fraction,
                    });
                }
                drop(writes);
                self.checkpoint.insert(target.number("id"), at + 1);
                self.save_checkpoint()?;
            }
        }
        let path = &self.checkpoint_path;
        std::fs::remove_file(path)
            .map_err(|error| Error::io(format!("remove {}", path.display()), error))?;
        if !self.options.prefix.is_empty()
            && restored.keys + restored.expired + restored.resumed == 0
        {
            let prefix = self.options.prefix.escape_ascii();
            return Err(Error::Refused(format!(
                "the backup has no key with the prefix `{prefix}`"
            )));
        }
        Ok(restored)
    }

    async fn existing(&self, bucket: &Bucket) -> Result<Option<Settings>, Error> {
        let all = Settings::of_all_buckets(&self.cluster.admin).await?;
        Ok(all
            .into_iter()
            .find(|existing| existing.text("name") == bucket.name))
    }

    /// Whether a target bucket holds keys. Fails if it must not be written to.
    async fn is_in_use(&self, bucket: &Bucket, existing: &Settings) -> Result<bool, Error> {
        let name = &bucket.name;
        let (mode, saved_mode) = (existing.text("conflict"), bucket.settings.text("conflict"));
        if self.checkpoint.contains_key(&existing.number("id")) {
            Ok(true)
        } else if mode != saved_mode {
            Err(Error::Refused(format!(
                "bucket `{name}` has conflict mode {mode}, but {saved_mode} in the backup; delete it, or use --into"
            )))
        } else if target::is_empty(&self.cluster.client, existing).await? {
            Ok(false)
        } else if self.options.overwrite {
            Ok(true)
        } else {
            Err(Error::Refused(format!(
                "bucket `{name}` is not empty; --overwrite writes into it, --bucket and --into choose other buckets"
            )))
        }
    }

    /// Creates or configures the target bucket and returns its settings. A bucket in use keeps its own.
    async fn prepare(&self, bucket: &Bucket) -> Result<Settings, Error> {
        let (admin, name) = (&self.cluster.admin, &bucket.name);
        match self.existing(bucket).await? {
            Some(existing) if self.is_in_use(bucket, &existing).await? => {}
            existing => {
                target::apply_settings(admin, name, &bucket.settings, existing.as_ref()).await?;
            }
        }
        if bucket.settings.text("conflict") == "linearizable" {
            // The source may have issued revisions until now.
            let floor = bucket
                .highest_revision
                .max(bucket.settings.current_revision())
                .saturating_add(self.options.bump_revision);
            target::update(admin, name, json!({ "revision_floor": floor })).await?;
        }
        let settings = self.existing(bucket).await?;
        settings.ok_or_else(|| {
            Error::Refused(format!("bucket `{name}` was deleted during the restore"))
        })
    }

    /// Returns the entries of a segment that match the prefix and have not expired.
    async fn read(
        &self,
        segment: &Segment,
        target: &Settings,
        restored: &mut Restored,
    ) -> Result<Vec<Entry>, Error> {
        let data = self.repository.read(&segment.data).await?;
        let mut entries = self.options.identities.open(segment, data)?;
        entries.retain(|entry| entry.key.starts_with(&self.options.prefix));
        let (now, has_ttl) = (now_ms(), target.is_set("ttl"));
        entries.retain_mut(|entry| {
            entry.values.retain_mut(|value| {
                // Equivalent, and also understood by older nodes.
                if value.expiry == Expiry::Never && !has_ttl {
                    value.expiry = Expiry::BucketDefault;
                }
                !matches!(value.expiry, Expiry::At(at) if at <= now)
            });
            restored.expired += u64::from(entry.values.is_empty());
            !entry.values.is_empty()
        });
        Ok(entries)
    }

    fn save_checkpoint(&self) -> Result<(), Error> {
        let path = &self.checkpoint_path;
        let temporary = path.with_extension("new");
        std::fs::write(&temporary, json!(self.checkpoint).to_string())
            .and_then(|()| std::fs::rename(&temporary, path))
            .map_err(|error| {
                Error::io(
                    format!("write {} (see --checkpoint-dir)", path.display()),
                    error,
                )
            })
    }
}

pub(crate) async fn choose(
    repository: &Repository,
    options: &RestoreOptions,
) -> Result<Manifest, Error> {
    let listing = repository.list().await?;
    let ids = match &options.backup {
        Some(wanted) => std::slice::from_ref(listing.find(wanted)?),
        None => listing
            .check_newest_manifest()
            .map(|()| &listing.complete[..])?,
    };
    let mut error = repository.no_backups();
    for (at, id) in ids.iter().enumerate().rev() {
        let mut manifest = repository.load(State::Complete, id).await?;
        let missing_files = listing.missing_manifests().chain(listing.missing_markers());
        manifest.warnings.extend(missing_files);
        let is_missing =
            |name: &&String| !manifest.buckets.iter().any(|bucket| bucket.name == **name);
        match options.buckets.iter().find(is_missing) {
            None => return check_choice(repository, manifest, &ids[..at], &options.buckets).await,
            Some(name) => {
                error = Error::Refused(format!(
                    "the backup has no bucket `{name}`; see `torc backup list`"
                ));
            }
        }
    }
    Err(error)
}

/// Refuses the empty backup of a rebuilt cluster, and warns if a backup of some buckets hides one of others.
async fn check_choice(
    repository: &Repository,
    mut newest: Manifest,
    older_ids: &[String],
    buckets: &[String],
) -> Result<Manifest, Error> {
    let has_keys = |manifest: &Manifest| {
        manifest.buckets.iter().any(|bucket| {
            bucket.keys() > 0 && (buckets.is_empty() || buckets.contains(&bucket.name))
        })
    };
    let is_empty = !has_keys(&newest);
    let mut may_lack_buckets = buckets.is_empty() && !newest.selection.is_empty();
    for id in older_ids.iter().rev() {
        if !is_empty && !may_lack_buckets {
            break;
        }
        let older = match repository.load(State::Complete, id).await {
            Err(Error::Damaged { .. }) => continue,
            other => other?,
        };
        if is_empty && older.cluster != newest.cluster && has_keys(&older) {
            return Err(Error::Refused(format!(
                "the newest backup has no keys, but backup {id} of an earlier cluster does; choose one with --backup"
            )));
        }
        let is_left_out = |bucket: &Bucket| !newest.selection.contains(&bucket.name);
        if may_lack_buckets && older.buckets.iter().any(is_left_out) {
            may_lack_buckets = false;
            newest.warnings.push(format!(
                "the newest backup holds only some buckets; backup {id} has others, which --bucket or --backup restores"
            ));
        }
    }
    Ok(newest)
}
