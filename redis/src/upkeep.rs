//! The procedures that delete dead pages, repair anchors, erase removed items and find damage. Any nodes may run them
//! at once.
//!
//! Replicas report each head that a write removes, and [`collect`] deletes its pages. A report can be lost, so [`audit`]
//! finds the rest.
//!
//! Invariant: an anchor is deleted after its pages. A forced recovery can lose an anchor or make it name an earlier key,
//! so pages that no write has reported are deleted only after every head has had its anchor repaired.

mod steps;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use torc_protocol::io::program::{Draft, Entry, KeyUse, Need};
use torc_protocol::types::hidden::{generation_of, is_hidden};

use crate::collection::{anchor_key, upload_prefix};
use crate::db::Open;
use crate::program::Run;
use crate::{Db, KeySet, Kind, Stop, page_prefix};

/// Maximum number of generations that a survey remembers, and that it returns.
pub const GENERATIONS_MAX: usize = 100_000;

/// The keys with a prefix. Only a hidden prefix lists hidden keys.
pub trait Listing<E>: Send {
    /// Returns the next keys, or `None` at the end.
    fn next_keys(&mut self) -> impl Future<Output = Result<Option<Vec<Bytes>>, E>> + Send;

    /// Returns the position after the keys so far, if a later listing can resume there.
    fn position(&self) -> Option<Bytes> {
        None
    }

    /// Moves a new listing to a [position](Self::position). It may repeat earlier keys, but skips no later one.
    fn resume(&mut self, _position: &[u8]) {}
}

/// The bucket that the procedures work on.
pub trait Bucket: Sync {
    /// It ends a procedure.
    type Error: Send;

    /// Begins to list the keys with a prefix.
    ///
    /// # Errors
    /// If the bucket cannot be listed.
    fn list(&self, prefix: Bytes) -> Result<impl Listing<Self::Error>, Self::Error>;

    /// Reads keys, and returns those that are collections with pages.
    fn heads(
        &self,
        keys: Vec<Bytes>,
    ) -> impl Future<Output = Result<Vec<Head>, Self::Error>> + Send;

    /// Runs a function by [`execute`](crate::program::execute). The only stop that it returns is [`Stop::Stale`].
    fn execute<T: Send + 'static>(
        &self,
        keys: KeySet,
        function: impl Fn(&mut Db<'_>) -> T + Send + Sync + 'static,
    ) -> impl Future<Output = Run<T, Self::Error>> + Send;

    /// Deletes keys.
    fn delete(&self, keys: Vec<Bytes>) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Takes a collection that a procedure has found to be live.
    fn on_live(&self, head: Head) -> impl Future<Output = Result<(), Self::Error>> + Send;

    /// Runs when an audit has found orphans, before it checks them again.
    fn on_orphans(&self) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Takes a state from which an audit can resume.
    fn on_progress(&self, _audit: &Audit) {}
}

/// A collection with pages, as it was at some time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Head {
    /// Its key.
    pub key: Bytes,
    /// It names the pages.
    pub generation: u128,
    /// In milliseconds since 1970.
    pub expires_ms: Option<u64>,
}

impl Head {
    /// Returns `None` unless the value is the head of a collection with pages.
    pub fn of(key: &[u8], entry: &Entry) -> Option<Self> {
        Some(Self {
            generation: entry.generation()?,
            key: Bytes::copy_from_slice(key),
            expires_ms: entry.expires_ms,
        })
    }
}

/// Generations that seem to have no head, each with the key of its anchor or of one of its pages.
pub type Orphans = BTreeMap<u128, Bytes>;

/// The listing that an [`Audit`] is working through.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// Lists all pages, passes their collections to [`Bucket::on_live`], and notes the generations without one.
    #[default]
    Survey,
    /// Reads every key, and gives each collection an anchor that names it. An audit that begins here surveys afterwards.
    RepairKeys,
    /// The same for the unfinished uploads.
    RepairUploads,
    /// Deletes the pages of the orphans that remain.
    Delete,
}

/// The state of an [`audit`]. It must be discarded if a recovery may have lost or rolled back an anchor since it began.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Audit {
    /// The current listing.
    pub stage: Stage,
    /// The [position](Listing::position) up to which that is done.
    pub position: Option<Bytes>,
    /// At most [`GENERATIONS_MAX`], plus those of one step.
    pub orphans: Orphans,
    /// Whether the survey stopped at that limit, so that another must follow.
    pub has_more: bool,
}

impl Audit {
    fn list<'a, B: Bucket>(
        &self,
        bucket: &'a B,
        prefix: Bytes,
    ) -> Result<impl Listing<B::Error> + use<'a, B>, B::Error> {
        let mut listing = bucket.list(prefix)?;
        if let Some(position) = &self.position {
            listing.resume(position);
        }
        Ok(listing)
    }

    /// Records that all keys of the listing so far are done.
    fn advance<B: Bucket>(&mut self, bucket: &B, listing: &impl Listing<B::Error>) {
        self.position = listing.position().or(self.position.take());
        bucket.on_progress(self);
    }
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    Live(Head),
    /// The key that the anchor names has no such head.
    Ended,
    Unanchored,
}

fn read(draft: &mut Draft, key: &Bytes, need: Need) -> Option<Entry> {
    draft
        .require(
            key,
            KeyUse {
                need,
                writes: false,
            },
        )
        .then(|| draft.get(key).cloned())?
}

fn head_at(draft: &mut Draft, key: &Bytes, generation: u128) -> Option<Head> {
    Head::of(key, &read(draft, key, Need::Value)?).filter(|it| it.generation == generation)
}

/// Looks for the head of a generation at the key that it was last seen at, and then through its anchor.
fn state(draft: &mut Draft, generation: u128, seen_at: Option<&Bytes>) -> State {
    if let Some(head) = seen_at.and_then(|key| head_at(draft, key, generation)) {
        return State::Live(head);
    }
    match read(draft, &anchor_key(generation), Need::Value) {
        Some(anchor) => head_at(draft, &anchor.value, generation).map_or(State::Ended, State::Live),
        None => State::Unanchored,
    }
}

/// Returns whether the generation of an anchor or a page has ended, going by the anchor. Without one, the result is `None`.
pub fn is_garbage(draft: &mut Draft, key: &Bytes) -> Option<bool> {
    let state = state(draft, generation_of(key)?, None);
    (state != State::Unanchored).then_some(state == State::Ended)
}

fn key_set(key: &Bytes, writes: bool) -> KeySet {
    let mut keys = KeySet::default();
    keys.add(key, Need::Value, writes);
    keys
}

/// Deletes the pages of those reported collections that have ended, and passes the others to [`Bucket::on_live`].
/// Several share one listing of all pages, which suits a bucket without an ordered index.
///
/// # Errors
/// The first error of the bucket.
pub async fn collect<B: Bucket>(bucket: &B, reported: Vec<(Bytes, u128)>) -> Result<(), B::Error> {
    let mut ended = BTreeSet::new();
    for (key, generation) in reported {
        let anchor = anchor_key(generation);
        let keys = key_set(&anchor, false);
        let check = move |db: &mut Db<'_>| {
            // Usually another replica has finished, and the key need not be read.
            db.get(&anchor)?;
            Some(state(db.draft(), generation, Some(&key)))
        };
        match bucket.execute(keys, check).await? {
            Ok(Some(State::Ended)) => _ = ended.insert(generation),
            Ok(Some(State::Live(head))) => bucket.on_live(head).await?,
            _ => {}
        }
    }
    delete(bucket, ended, None).await
}

async fn delete<B: Bucket>(
    bucket: &B,
    generations: BTreeSet<u128>,
    mut audit: Option<&mut Audit>,
) -> Result<(), B::Error> {
    let anchors: Vec<_> = generations.iter().copied().map(anchor_key).collect();
    let mut listing = match &anchors[..] {
        [] => return Ok(()),
        [only] => bucket.list(only.clone())?,
        _ => bucket.list(page_prefix())?,
    };
    if let Some(position) = audit.as_ref().and_then(|it| it.position.as_ref()) {
        listing.resume(position);
    }
    while let Some(mut keys) = listing.next_keys().await? {
        keys.retain(|key| {
            key.len() > anchors[0].len()
                && generation_of(key).is_some_and(|it| generations.contains(&it))
        });
        bucket.delete(keys).await?;
        if let Some(audit) = &mut audit {
            audit.advance(bucket, &listing);
        }
    }
    bucket.delete(anchors).await
}

/// Ends the unfinished uploads to a key, or to all keys.
///
/// # Errors
/// The first error of the bucket.
pub async fn drop_uploads<B: Bucket>(bucket: &B, key: Option<&[u8]>) -> Result<(), B::Error> {
    let hash = key.map(|key| xxhash_rust::xxh3::xxh3_128(key).to_be_bytes());
    let mut listing = bucket.list(
        [&upload_prefix(), hash.as_slice().as_flattened()]
            .concat()
            .into(),
    )?;
    while let Some(keys) = listing.next_keys().await? {
        bucket.delete(keys).await?;
    }
    Ok(())
}

/// Returns whether some key of a generation exists, but its anchor leads to no head. Passes a head to [`Bucket::on_live`].
async fn is_orphan<B: Bucket>(bucket: &B, generation: u128, key: Bytes) -> Result<bool, B::Error> {
    let check = move |db: &mut Db<'_>| match state(db.draft(), generation, None) {
        State::Unanchored => read(db.draft(), &key, Need::Metadata).map(|_| State::Unanchored),
        other => Some(other),
    };
    match bucket
        .execute(key_set(&anchor_key(generation), false), check)
        .await?
    {
        Ok(Some(State::Live(head))) => bucket.on_live(head).await.map(|()| false),
        other => Ok(matches!(other, Ok(Some(_)))),
    }
}

async fn retain_orphans<B: Bucket>(bucket: &B, orphans: &mut Orphans) -> Result<(), B::Error> {
    for (generation, key) in orphans.clone() {
        if !is_orphan(bucket, generation, key).await? {
            orphans.remove(&generation);
        }
    }
    Ok(())
}

/// Visits all collections, and deletes all dead pages. It reads every key only if it finds orphans that last.
///
/// # Errors
/// The first error of the bucket. Another call with the same state continues the audit.
pub async fn audit<B: Bucket>(bucket: &B, audit: &mut Audit) -> Result<(), B::Error> {
    loop {
        let next = match audit.stage {
            Stage::Survey => {
                survey(bucket, audit).await?;
                if !audit.orphans.is_empty() {
                    bucket.on_orphans().await;
                }
                retain_orphans(bucket, &mut audit.orphans).await?;
                (!audit.orphans.is_empty()).then_some(Stage::RepairKeys)
            }
            Stage::RepairKeys => {
                repair_anchors(bucket, Bytes::new(), audit).await?;
                Some(Stage::RepairUploads)
            }
            Stage::RepairUploads => {
                repair_anchors(bucket, upload_prefix(), audit).await?;
                // An audit without orphans has yet to survey.
                audit.has_more |= audit.orphans.is_empty();
                retain_orphans(bucket, &mut audit.orphans).await?;
                Some(Stage::Delete)
            }
            Stage::Delete => {
                delete(bucket, audit.orphans.keys().copied().collect(), Some(audit)).await?;
                None
            }
        };
        match next {
            Some(stage) => (audit.stage, audit.position) = (stage, None),
            None if std::mem::take(audit).has_more => {}
            None => return Ok(()),
        }
    }
}

async fn survey<B: Bucket>(bucket: &B, audit: &mut Audit) -> Result<(), B::Error> {
    let mut seen = BTreeSet::new();
    let mut listing = audit.list(bucket, page_prefix())?;
    while audit.orphans.len() < GENERATIONS_MAX
        && let Some(keys) = listing.next_keys().await?
    {
        if seen.len() > GENERATIONS_MAX {
            seen.clear();
        }
        for key in keys {
            if let Some(generation) = generation_of(&key).filter(|it| seen.insert(*it))
                && is_orphan(bucket, generation, key.clone()).await?
            {
                audit
                    .orphans
                    .insert(generation, Bytes::copy_from_slice(&key));
            }
        }
        audit.advance(bucket, &listing);
    }
    audit.has_more = audit.orphans.len() >= GENERATIONS_MAX;
    Ok(())
}

/// A collection that is renamed meanwhile may be missed, but that writes its anchor too.
async fn repair_anchors<B: Bucket>(
    bucket: &B,
    prefix: Bytes,
    audit: &mut Audit,
) -> Result<(), B::Error> {
    let mut listing = audit.list(bucket, prefix)?;
    while let Some(keys) = listing.next_keys().await? {
        for head in bucket.heads(keys).await? {
            // Only a repair holds the key.
            for writes in [false, true] {
                let (keys, head) = (key_set(&head.key, writes), head.clone());
                let repair = move |db: &mut Db<'_>| repair_anchor(db.draft(), &head, writes);
                if matches!(bucket.execute(keys, repair).await?, Ok(false)) {
                    break;
                }
            }
        }
        audit.advance(bucket, &listing);
    }
    Ok(())
}

/// Returns whether the anchor is wrong.
fn repair_anchor(draft: &mut Draft, head: &Head, writes: bool) -> bool {
    let is_wrong = head_at(draft, &head.key, head.generation).is_some()
        && match state(draft, head.generation, None) {
            // A recovery has kept half of an upload's last commit.
            State::Live(named) => is_hidden(&named.key) && !is_hidden(&head.key),
            State::Ended | State::Unanchored => true,
        };
    if is_wrong && writes {
        draft.put_page(&anchor_key(head.generation), Some(head.key.clone()));
    }
    is_wrong
}

/// Runs a function on a collection, under whichever key it has now. The result is the default if it has ended.
async fn step<B: Bucket, T: Default + Send + 'static>(
    bucket: &B,
    head: &Head,
    writes: bool,
    function: impl Fn(&mut Open<'_, '_>) -> T + Send + Sync + 'static,
) -> Run<T, B::Error> {
    let (keys, head) = (key_set(&head.key, writes), head.clone());
    let run = move |db: &mut Db<'_>| {
        let State::Live(Head { key, .. }) = state(db.draft(), head.generation, Some(&head.key))
        else {
            return None;
        };
        let kind = Kind::of(db.get(&key)?)?;
        Some(function(&mut db.open(&key, kind).ok()?))
    };
    Ok(bucket
        .execute(keys, run)
        .await?
        .map(Option::unwrap_or_default))
}

/// Reads all pages of a collection, and returns whether one is lost.
///
/// # Errors
/// The first error of the bucket.
pub async fn is_damaged<B: Bucket>(bucket: &B, head: &Head) -> Result<bool, B::Error> {
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        match step(bucket, head, false, move |open| steps::read(open, &from)).await? {
            Ok(position) => next = position,
            Err(stop) => return Ok(matches!(stop, Stop::Stale(_))),
        }
    }
    Ok(false)
}

/// Rewrites the pages of a collection that still hold items that were removed or replaced before the call.
///
/// # Errors
/// The first error of the bucket.
pub async fn erase<B: Bucket>(bucket: &B, head: &Head) -> Run<(), B::Error> {
    let (mut next, mut writes) = (Some(Bytes::new()), false);
    while let Some(from) = next.clone() {
        match step(bucket, head, writes, move |open| {
            steps::erase(open, &from, writes)
        })
        .await?
        {
            Ok((true, _)) if !writes => writes = true,
            Ok((has_found, position)) => (writes, next) = (has_found, position),
            Err(stop) => return Ok(Err(stop)),
        }
    }
    Ok(Ok(()))
}
