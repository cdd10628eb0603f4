//! Creates a backup.
//!
//! Full, incremental and resumed backups are one algorithm: list every key, and store those whose
//! state no reusable segment holds. A resumed backup therefore also holds every write acknowledged
//! before the second start.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::TryStreamExt as _;
use torc_client::Quorum;
use torc_client::bulk::Fetched;

use crate::base::{Base, fingerprint};
use crate::manifest::{Bucket, Manifest, Segment};
use crate::pace::{Pacer, now_ms};
use crate::repository::{Listing, State, marker};
use crate::settings::Settings;
use crate::source::{Listed, Source};
use crate::writer::SegmentWriter;
use crate::{Cluster, Error, Progress, Recipients, Repository, Summary};

/// Maximum time between two partial manifests, which also tell `prune` that the backup is alive.
const CHECKPOINT_INTERVAL_MAX: Duration = Duration::from_secs(300);

/// Allowance for clock skew in microseconds, or for writes to one key while the floor is ahead of the clock.
const REVISION_MARGIN: u64 = 10_000_000;

/// What to back up, and how.
#[derive(Default)]
pub struct CreateOptions {
    /// The buckets; empty for all.
    pub buckets: Vec<String>,
    /// Reuse nothing from completed backups.
    pub full: bool,
    /// Keys to encrypt to.
    pub recipients: Recipients,
    /// Limit on the keys and values fetched, in bytes per second.
    pub rate: Option<u64>,
    /// Replicas to read. By default enough to overlap each bucket's `w`, and at least a majority.
    pub r: Option<Quorum>,
}

/// Backs up a running cluster.
///
/// # Errors
/// When the cluster stays unavailable or the destination fails. Earlier backups are unaffected.
pub async fn create(
    cluster: &Cluster,
    repository: &Repository,
    options: &CreateOptions,
    progress: &mut dyn FnMut(Progress<'_>),
) -> Result<Summary, Error> {
    let started_ms = now_ms();
    let ring = cluster.ring().await?;
    let listing = repository.list().await?;
    let mut manifest = Manifest {
        id: listing.next_id(started_ms),
        cluster: ring.cluster,
        started_ms,
        full: true,
        selection: options.buckets.clone(),
        recipients: options.recipients.names.clone(),
        buckets: select_buckets(cluster, &options.buckets).await?,
        ..Manifest::default()
    };
    manifest.selection.sort();
    manifest.selection.dedup();
    let superseded = inherit_segments(repository, &listing, &mut manifest, options.full).await?;
    let mut backup = Backup {
        cluster,
        repository,
        options,
        manifest,
        token_seed: ring.token_seed,
        partition_bits: ring.partition_bits,
        started: Instant::now(),
        saved: Instant::now(),
        has_unsaved_segments: false,
    };
    backup.save(State::Partial).await?;
    let mut pacer = Pacer::new(options.rate);
    for at in 0..backup.manifest.buckets.len() {
        backup.copy_bucket(at, &mut pacer, progress).await?;
    }
    // A prune that started before the partial manifest existed may have removed a reused file.
    let listing = repository.list().await?;
    backup
        .manifest
        .segments()
        .flat_map(Segment::files)
        .try_for_each(|file| listing.check(file))?;
    backup.save(State::Complete).await?;

    let mut summary = backup.manifest.summary();
    if let Err(error) = repository.write(marker(&summary.id), Vec::new()).await {
        summary.warnings.push(error.to_string());
    }
    for id in superseded.iter().chain([&backup.manifest.id]) {
        if let Err(error) = repository.delete(&State::Partial.path(id)).await {
            summary.warnings.push(error.to_string());
        }
    }
    let buckets = summary.buckets.keys().cloned().collect();
    if let Err(error) = cluster.admin.record_backup(buckets).await {
        summary.warnings.push(format!(
            "the backup is complete, but its metric was not updated: {error}"
        ));
    }
    Ok(summary)
}

async fn select_buckets(cluster: &Cluster, names: &[String]) -> Result<Vec<Bucket>, Error> {
    let all = Settings::of_all_buckets(&cluster.admin).await?;
    if let Some(name) = names
        .iter()
        .find(|name| !all.iter().any(|bucket| bucket.text("name") == *name))
    {
        return Err(Error::Refused(format!("bucket `{name}` does not exist")));
    }
    let buckets = all.into_iter().map(|settings| Bucket {
        name: settings.text("name").to_owned(),
        id: settings.number("id") as u32,
        highest_revision: settings.number("revision_floor"),
        settings,
        segments: Vec::new(),
    });
    Ok(buckets
        .filter(|bucket| names.is_empty() || names.contains(&bucket.name))
        .collect())
}

/// Gives each bucket the segments of its newest complete backup and of interrupted backups since.
/// Returns the ids of the interrupted backups that this one supersedes.
async fn inherit_segments(
    repository: &Repository,
    listing: &Listing,
    manifest: &mut Manifest,
    full: bool,
) -> Result<Vec<String>, Error> {
    let partial = listing.partial.iter().map(|id| (id, State::Partial));
    let mut candidates: Vec<_> = partial
        .chain(listing.complete.iter().map(|id| (id, State::Complete)))
        .collect();
    candidates.sort();
    let mut open: Vec<&mut Bucket> = manifest.buckets.iter_mut().collect();
    let mut superseded = Vec::new();
    let mut checks_encryption = !full && manifest.recipients.is_empty();
    for (id, state) in candidates.into_iter().rev() {
        if open.is_empty() && state == State::Complete {
            continue;
        }
        let earlier = match repository.load(state, id).await {
            Err(error @ Error::Damaged { .. }) => {
                manifest.warnings.push(error.to_string());
                continue;
            }
            other => other?,
        };
        if std::mem::take(&mut checks_encryption) && !earlier.recipients.is_empty() {
            return Err(Error::Usage(
                "the previous backup is encrypted; pass --recipient, or --full to stop encrypting"
                    .to_owned(),
            ));
        }
        if earlier.cluster != manifest.cluster {
            continue;
        }
        if state == State::Partial && earlier.selection == manifest.selection {
            superseded.push(id.clone());
        }
        let stays_full = state == State::Partial && earlier.full;
        let is_reusable = earlier.recipients == manifest.recipients && (stays_full || !full);
        for old in earlier.buckets {
            let Some(at) = open.iter().position(|bucket| bucket.id == old.id) else {
                continue;
            };
            let bucket = &mut *open[at];
            bucket.highest_revision = bucket.highest_revision.max(old.highest_revision);
            for segment in old.segments.into_iter().filter(|_| is_reusable) {
                manifest.full &= stays_full;
                match listing
                    .check(&segment.data)
                    .and(listing.check(&segment.index))
                {
                    Ok(()) => bucket.segments.push(segment),
                    Err(error) => manifest
                        .warnings
                        .push(format!("{error}; its keys were stored again")),
                }
            }
            // A partial manifest also names the segments that it had inherited.
            if is_reusable || state == State::Complete {
                open.swap_remove(at);
            }
        }
    }
    Ok(superseded)
}

struct Backup<'a> {
    cluster: &'a Cluster,
    repository: &'a Repository,
    options: &'a CreateOptions,
    manifest: Manifest,
    token_seed: u64,
    partition_bits: u8,
    started: Instant,
    saved: Instant,
    has_unsaved_segments: bool,
}

impl Backup<'_> {
    fn source(&self, bucket: &Bucket) -> Arc<Source> {
        let settings = &bucket.settings;
        let mut source = Source::new(
            &self.cluster.client,
            &bucket.name,
            settings.text("conflict"),
        );
        if settings.text("conflict") != "linearizable" {
            let r = self
                .options
                .r
                .unwrap_or_else(|| settings.overlapping_read());
            source.may_fall_back = self.options.r.is_none() && r != Quorum::Quorum;
            // Parameters are sent only where needed, since older nodes refuse them.
            let differs = r.required(settings.number("n") as usize) != settings.replicas("r");
            source.request.r = differs.then_some(r);
        }
        Arc::new(source)
    }

    async fn copy_bucket(
        &mut self,
        at: usize,
        pacer: &mut Pacer,
        progress: &mut dyn FnMut(Progress<'_>),
    ) -> Result<(), Error> {
        let repository = self.repository;
        let bucket = &self.manifest.buckets[at];
        let source = self.source(bucket);
        let step = format!(
            "backing up {} ({} of {})",
            bucket.name,
            at + 1,
            self.manifest.buckets.len()
        );
        let token = bucket.settings.tokens(self.token_seed, self.partition_bits);
        let of_listed =
            |listed: &Listed| fingerprint(token(&listed.key), &listed.key, &listed.etag);
        let of_fetched =
            |read: &Fetched| fingerprint(token(&read.entry.key), &read.entry.key, &read.etag);
        // Tokens are uniform, so the position in token order is the share that is done.
        let fraction_at = |key: &[u8]| token(key) as f64 / u64::MAX as f64;
        let mut base = Base::new(&bucket.segments);
        let mut writer = SegmentWriter::new(
            repository,
            &self.options.recipients,
            &self.manifest.id,
            bucket.id,
        );
        let inherited = bucket.segments.len();
        let mut highest_revision = bucket.highest_revision;
        let mut keys = 0;
        let mut pages = source.pages();
        while let Some(mut page) = pages.next().await? {
            let page_end = page.last().map(|listed| fraction_at(&listed.key));
            if source.is_lww {
                let listed = page.len();
                base.remove_stored(repository, &mut page, of_listed).await?;
                keys += (listed - page.len()) as u64;
            }
            let mut batches = source.values(page, pacer);
            while let Some(mut batch) = batches.try_next().await? {
                keys += batch.len() as u64;
                let fraction = batch.last().map(|read| fraction_at(&read.entry.key));
                highest_revision = batch
                    .iter()
                    .filter_map(|read| read.revision)
                    .fold(highest_revision, u64::max);
                if !source.is_lww {
                    base.remove_stored(repository, &mut batch, of_fetched)
                        .await?;
                }
                for read in batch {
                    writer.push(&read, of_fetched(&read)).await?;
                }
                self.checkpoint(at, &mut writer).await?;
                progress(Progress {
                    step: &step,
                    keys,
                    fraction,
                });
            }
            self.checkpoint(at, &mut writer).await?;
            progress(Progress {
                step: &step,
                keys,
                fraction: page_end,
            });
        }
        writer.flush(0).await?;
        self.checkpoint(at, &mut writer).await?;

        self.manifest.warnings.append(&mut base.warnings);
        let bucket = &mut self.manifest.buckets[at];
        if bucket.settings.text("conflict") == "linearizable" {
            // A deleted key's revision cannot be read. It followed the clock in microseconds, or counted
            // up from the floor if that was ahead.
            let unseen = bucket.settings.current_revision() + REVISION_MARGIN;
            bucket.highest_revision = highest_revision.max(unseen);
        }
        bucket.segments.splice(..inherited, base.into_segments()?);
        debug_assert_eq!(bucket.keys(), keys);
        self.manifest.warnings.extend(source.warnings());
        Ok(())
    }

    /// Adds uploaded segments to the manifest and saves it, less often as the backup grows.
    async fn checkpoint(&mut self, at: usize, writer: &mut SegmentWriter) -> Result<(), Error> {
        let uploaded = writer.take_uploaded().await?;
        self.has_unsaved_segments |= !uploaded.is_empty();
        self.manifest.buckets[at].segments.extend(uploaded);
        let age = self.saved.elapsed();
        if age > CHECKPOINT_INTERVAL_MAX
            || self.has_unsaved_segments && age > self.started.elapsed() / 20
        {
            self.save(State::Partial).await?;
        }
        Ok(())
    }

    async fn save(&mut self, state: State) -> Result<(), Error> {
        self.manifest.written_ms = now_ms();
        self.repository.save(state, &self.manifest).await?;
        self.saved = Instant::now();
        self.has_unsaved_segments = false;
        Ok(())
    }
}
