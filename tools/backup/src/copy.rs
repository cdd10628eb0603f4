//! Copies the keys of one bucket into a backup, except those that a reusable segment holds.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use torc_client::bulk::{Entry, Fetched};
use torc_client::collection::{Header, Reader};
use torc_client::plural;

use crate::base::{Base, Fingerprint, fingerprint};
use crate::chunks::{ChunkStore, Stored};
use crate::manifest::{DamagedKey, Manifest};
use crate::pace::Pacer;
use crate::repository::State;
use crate::source::{Listed, Pages, Source, write_document};
use crate::update::{Indexes, Update};
use crate::writer::SegmentWriter;
use crate::{Clock, Error, Progress, Recipients, Repository};

/// Maximum time between two saves of the running manifest, which also tell `prune` that the backup is alive.
const CHECKPOINT_INTERVAL_MAX: Duration = Duration::from_secs(300);
/// Allowance for clock skew in microseconds, or for writes to one key while the floor is ahead of the clock.
const REVISION_MARGIN: u64 = 10_000_000;
/// A collection of up to this many bytes is one record.
const WHOLE_BYTES_MAX: u64 = 64 << 10;

/// The manifest of a running backup.
pub(crate) struct Draft<'a> {
    pub(crate) repository: &'a Repository,
    pub(crate) manifest: Manifest,
    /// As `bucket/key`.
    pub(crate) damaged_keys: Vec<String>,
    pub(crate) busy_keys: Vec<String>,
    clock: Clock,
    started: Instant,
    saved: Instant,
    has_unsaved_segments: bool,
}

impl<'a> Draft<'a> {
    pub(crate) fn new(repository: &'a Repository, manifest: Manifest, clock: Clock) -> Self {
        Self {
            repository,
            manifest,
            damaged_keys: Vec::new(),
            busy_keys: Vec::new(),
            clock,
            started: Instant::now(),
            saved: Instant::now(),
            has_unsaved_segments: false,
        }
    }

    pub(crate) async fn save(&mut self, state: State) -> Result<(), Error> {
        self.manifest.written_ms = self.clock.now_ms();
        self.repository.save(state, &self.manifest).await?;
        (self.saved, self.has_unsaved_segments) = (Instant::now(), false);
        Ok(())
    }

    /// Saves it less often as the backup grows.
    async fn save_if_due(&mut self) -> Result<(), Error> {
        let age = self.saved.elapsed();
        if age > CHECKPOINT_INTERVAL_MAX
            || self.has_unsaved_segments && age > self.started.elapsed() / 20
        {
            self.save(State::Running).await?;
        }
        Ok(())
    }

    fn leave_out(&mut self, bucket: usize, token: u64, key: &[u8], is_busy: bool) {
        let (bucket, name) = (
            &mut self.manifest.buckets[bucket],
            key.escape_ascii().to_string(),
        );
        let keys = if is_busy {
            &mut self.busy_keys
        } else {
            &mut self.damaged_keys
        };
        keys.push(format!("{}/{name}", bucket.name));
        let name = self.manifest.recipients.is_empty().then_some(name);
        bucket.damaged.push(DamagedKey {
            slot: (token >> 32) as u32,
            name,
            is_busy,
        });
    }
}

/// The keys whose replicas have merged to more siblings than a copy may have.
#[derive(Default)]
struct Oversized {
    keys: u64,
    first: Option<String>,
}

impl Oversized {
    const SIBLINGS_MAX: usize = 10_000;
    const BYTES_MAX: usize = 64 << 20;

    fn observe(&mut self, entry: &Entry) {
        if entry.values.len() > Self::SIBLINGS_MAX
            || entry.has_siblings() && entry.size() - entry.key.len() > Self::BYTES_MAX
        {
            self.keys += 1;
            self.first
                .get_or_insert_with(|| entry.key.escape_ascii().to_string());
        }
    }

    fn warning(self, bucket: &str) -> Option<String> {
        Some(format!(
            "bucket `{bucket}` has {} with more siblings than a restore can write, such as `{}`; merge their values, and back up again",
            plural(self.keys, "key"),
            self.first?
        ))
    }
}

/// How the keys of a bucket are found.
enum Plan {
    /// All are listed.
    Compare(Pages, Base),
    /// Only some slots are listed.
    Update(Update),
}

impl Plan {
    async fn next(&mut self, source: &Arc<Source>) -> Result<Option<Vec<Listed>>, Error> {
        match self {
            Self::Compare(pages, _) => pages.next().await,
            Self::Update(update) => update.next(source).await,
        }
    }
}

/// The keys that a copy has listed.
#[derive(PartialEq, Eq)]
pub(crate) enum Listing {
    All,
    Changed,
}

/// The arguments of a copy.
pub(crate) struct BucketJob<'a, 'd> {
    pub(crate) draft: &'a mut Draft<'d>,
    /// The bucket's position in the manifest.
    pub(crate) at: usize,
    pub(crate) source: &'a Arc<Source>,
    pub(crate) token: &'a dyn Fn(&[u8]) -> u64,
    pub(crate) pacer: &'a Pacer,
    pub(crate) indexes: &'a mut Indexes,
    pub(crate) progress: &'a mut dyn FnMut(Progress<'_>),
}

struct Copier<'a, 'd> {
    job: BucketJob<'a, 'd>,
    plan: Plan,
    writer: SegmentWriter,
    chunks: ChunkStore,
    step: String,
    keys: u64,
}

impl BucketJob<'_, '_> {
    /// `changed` has the slots in which the bucket's inherited segments may be outdated, if those are known.
    pub(crate) async fn run(
        self,
        recipients: &Recipients,
        changed: Option<Vec<u32>>,
    ) -> Result<Listing, Error> {
        let (repository, manifest) = (self.draft.repository, &self.draft.manifest);
        let bucket = &manifest.buckets[self.at];
        let writer = |suffix| {
            SegmentWriter::new(
                repository,
                recipients,
                &manifest.id,
                format!("{}{suffix}", bucket.id),
            )
        };
        let mut chunks =
            ChunkStore::load(repository, self.indexes, bucket.chunks.clone(), writer("c")).await?;
        let mut segments = bucket.segments.clone();
        let plan = if let Some((changed, dropped)) = changed.zip(chunks.dropped_slots.take())
            && let Some(update) = Update::plan(
                repository,
                self.indexes,
                &mut segments,
                [changed, dropped].concat(),
            )
            .await?
        {
            chunks.keep_slots(|slot| !update.lists(slot));
            Plan::Update(update)
        } else {
            Plan::Compare(self.source.pages(), Base::new(&segments))
        };
        let inherited = (bucket.segments.len(), bucket.chunks.len());
        let mut copier = Copier {
            step: format!(
                "backing up {} ({} of {})",
                bucket.name,
                self.at + 1,
                manifest.buckets.len()
            ),
            writer: writer(""),
            job: self,
            plan,
            chunks,
            keys: 0,
        };
        copier.copy_keys().await?;
        copier.finish(inherited).await
    }
}

impl Copier<'_, '_> {
    async fn copy_keys(&mut self) -> Result<(), Error> {
        let (source, token) = (self.job.source, self.job.token);
        let compares_listed = source.is_lww || source.is_snapshot;
        let (mut highest_revision, mut oversized) = (0, Oversized::default());
        while let Some(mut page) = self.plan.next(source).await? {
            let page_end = page.last().map(|it| token(&it.key));
            if compares_listed {
                self.remove_stored(&mut page, |it| (&it.key, &it.etag))
                    .await?;
            }
            let mut batches = source.values(page, self.job.pacer);
            while let Some(mut batch) = batches.try_next().await? {
                let batch_end = batch.last().map(|it| token(&it.entry.key));
                highest_revision = batch
                    .iter()
                    .filter_map(|it| it.revision)
                    .fold(highest_revision, u64::max);
                if !compares_listed {
                    self.remove_stored(&mut batch, |it| (&it.entry.key, &it.etag))
                        .await?;
                }
                for read in batch {
                    oversized.observe(&read.entry);
                    self.keys += 1;
                    if read.entry.is_partial() {
                        self.copy_collection(read).await?;
                    } else {
                        self.writer
                            .push(&read, self.whole_fingerprint(&read))
                            .await?;
                    }
                }
                self.checkpoint(batch_end).await?;
            }
            self.checkpoint(page_end).await?;
        }
        let Draft {
            manifest, clock, ..
        } = &mut *self.job.draft;
        let bucket = &mut manifest.buckets[self.job.at];
        if bucket.settings.is_linearizable() {
            // A deleted key's revision cannot be read. It followed the clock in microseconds, or counted
            // up from the floor if that was ahead.
            let unseen = bucket.settings.current_revision(*clock) + REVISION_MARGIN;
            bucket.highest_revision = bucket.highest_revision.max(highest_revision).max(unseen);
        }
        manifest.warnings.extend(oversized.warning(&bucket.name));
        Ok(())
    }

    fn whole_fingerprint(&self, read: &Fetched) -> Fingerprint {
        fingerprint(
            (self.job.token)(&read.entry.key),
            &read.entry.key,
            &read.etag,
        )
    }

    /// Removes the keys that are stored already, and keeps their records. `state` returns a key and its ETag.
    async fn remove_stored<T>(
        &mut self,
        items: &mut Vec<T>,
        state: impl Fn(&T) -> (&Bytes, &str),
    ) -> Result<(), Error> {
        let (repository, token, count) = (self.job.draft.repository, self.job.token, items.len());
        let with_chunks = |items: &[T]| -> HashSet<Bytes> {
            let keys = items.iter().map(|item| state(item).0);
            keys.filter(|key| self.chunks.has_chunks(token(key), key))
                .cloned()
                .collect()
        };
        let of_item = |item: &T| {
            let (key, etag) = state(item);
            self.chunks.fingerprint(token(key), key, etag)
        };
        let before = with_chunks(items);
        match &mut self.plan {
            Plan::Update(update) => {
                update
                    .remove_stored(repository, self.job.indexes, items, of_item)
                    .await?;
            }
            Plan::Compare(_, base) => base.remove_stored(repository, items, of_item).await?,
        }
        for key in before.difference(&with_chunks(items)) {
            self.chunks.keep(token(key), key);
        }
        self.keys += (count - items.len()) as u64;
        Ok(())
    }

    async fn copy_collection(&mut self, mut read: Fetched) -> Result<(), Error> {
        let (source, key) = (self.job.source, read.entry.key.clone());
        let (mut reader, token) = (source.reader(read.entry.clone()), (self.job.token)(&key));
        loop {
            let mut stored = self
                .chunks
                .begin(self.job.draft.repository, self.job.indexes, token, &key)
                .await?;
            if let Err(error) = self
                .try_collection(&mut reader, &mut stored, &mut read)
                .await
            {
                let restarted = source.restart(&mut reader, error).await;
                let is_busy = restarted.as_ref().is_err_and(Error::is_busy_collection);
                if !is_busy && restarted? {
                    self.chunks.discard(&stored);
                    continue;
                }
                // Its chunks stay without a head, so that later backups do not store them again.
                self.job.draft.leave_out(self.job.at, token, &key, is_busy);
            }
            self.chunks.commit(stored);
            reader.close().await;
            return Ok(());
        }
    }

    async fn try_collection(
        &mut self,
        reader: &mut Reader,
        stored: &mut Stored,
        read: &mut Fetched,
    ) -> Result<(), Error> {
        let mut fingerprint = self.whole_fingerprint(read);
        if !reader.entry().is_partial() {
            read.entry = reader.entry().clone();
        } else if let Some(header) = self.copy_chunks(reader, stored).await? {
            read.entry = reader.entry().clone();
            fingerprint = stored.head(read, header);
        } else {
            let document = write_document(reader, self.job.pacer, Vec::new()).await?;
            read.entry = reader.entry().clone();
            read.entry.values[0].bytes = document.into();
        }
        if read.entry.values.is_empty() {
            return Ok(());
        }
        self.writer.push(read, fingerprint).await
    }

    /// Stores the chunks that have changed. Returns `None` if the collection is to be one record.
    async fn copy_chunks(
        &mut self,
        reader: &mut Reader,
        stored: &mut Stored,
    ) -> Result<Option<Header>, Error> {
        let (pacer, mut cursor) = (self.job.pacer, None::<String>);
        while let Some(page) = reader.chunks(cursor.as_deref()).await? {
            let bytes: u64 = page.content.iter().map(|chunk| chunk.bytes).sum();
            if cursor.is_none() && page.cursor.is_none() && bytes <= WHOLE_BYTES_MAX {
                break;
            }
            let changed: Vec<_> = page.content.split(|chunk| !stored.add(chunk)).collect();
            for batch in changed
                .into_iter()
                .flat_map(|run| pacer.batches(run.to_vec(), |it| it.bytes))
            {
                let all = reader.items_of(&batch.items).await?;
                pacer.wait_for(&all).await;
                let mut rest = &all[..];
                for chunk in &batch.items {
                    let items = rest
                        .split_off(..chunk.length as usize)
                        .expect("all were read");
                    self.chunks
                        .write(stored, &page.header, chunk, items)
                        .await?;
                }
                self.checkpoint(None).await?;
            }
            cursor = page.cursor;
            if cursor.is_none() {
                return Ok(Some(page.header));
            }
        }
        Ok(None)
    }

    /// Adds uploaded segments to the manifest, and reports that the copy has reached this token.
    async fn checkpoint(&mut self, token: Option<u64>) -> Result<(), Error> {
        self.add_uploaded().await?;
        // Tokens are uniform, so the position in token order is the fraction completed.
        let fraction = token.map(|token| token as f64 / u64::MAX as f64);
        (self.job.progress)(Progress {
            step: &self.step,
            keys: self.keys,
            fraction,
        });
        Ok(())
    }

    async fn add_uploaded(&mut self) -> Result<(), Error> {
        let draft = &mut *self.job.draft;
        let bucket = &mut draft.manifest.buckets[self.job.at];
        for (writer, segments) in [
            (&mut self.writer, &mut bucket.segments),
            (&mut self.chunks.writer, &mut bucket.chunks),
        ] {
            let uploaded = writer.take_uploaded().await?;
            draft.has_unsaved_segments |= !uploaded.is_empty();
            segments.extend(uploaded);
        }
        draft.save_if_due().await
    }

    /// Replaces the bucket's `inherited` segments of keys and of chunks by those that it still needs.
    async fn finish(mut self, inherited: (usize, usize)) -> Result<Listing, Error> {
        self.writer.flush(0).await?;
        self.chunks.writer.flush(0).await?;
        self.add_uploaded().await?;
        let Manifest {
            buckets, warnings, ..
        } = &mut self.job.draft.manifest;
        let (listing, reused) = match self.plan {
            Plan::Update(update) => (Listing::Changed, update.into_segments()?),
            Plan::Compare(_, mut base) => {
                warnings.append(&mut base.warnings);
                (Listing::All, base.into_segments()?)
            }
        };
        warnings.append(&mut self.chunks.warnings);
        warnings.extend(self.job.source.warnings());
        let bucket = &mut buckets[self.job.at];
        bucket.segments.splice(..inherited.0, reused);
        bucket.chunks = self
            .chunks
            .into_segments(bucket.chunks.split_off(inherited.1))?;
        Ok(listing)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_with_too_many_siblings_are_named() {
        let warning = |count: usize, bytes: usize| {
            let mut entry = Entry::new("cart", vec![0; bytes]);
            entry.values = vec![entry.values[0].clone(); count];
            let mut oversized = Oversized::default();
            oversized.observe(&entry);
            oversized.warning("b")
        };
        for (count, bytes) in [(10_000, 1), (64, 1 << 20)] {
            assert_eq!(warning(count, bytes), None);
        }
        for (count, bytes) in [(10_001, 1), (65, 1 << 20)] {
            assert!(warning(count, bytes).unwrap().contains("`cart`"));
        }
    }
}
