//! The procedures that use pages outside a command: reading a collection from its head, and deleting dead pages.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_protocol::io::program::Draft;

use crate::program::Run;
use crate::{Context, Db, generation_of};

/// Maximum number of generations whose state a pass remembers.
const VERDICTS_MAX: usize = 100_000;

/// Reads pages for [`read`], from a bucket or from a snapshot.
pub trait Source: Send {
    /// It ends the read.
    type Error;

    /// Passes each of these pages to [`Draft::put_page`].
    fn fetch(
        &mut self,
        pages: Vec<Bytes>,
        draft: &mut Draft,
    ) -> impl Future<Output = Result<(), Self::Error>> + Send;
}

/// Repeats `function` on the collection with this key and head until it has all its pages. It stops as
/// [stale](crate::Stop::Stale) if one has changed.
///
/// # Errors
/// The first error of the source.
pub async fn read<S: Source, T>(
    source: &mut S,
    context: Context<'_>,
    (key, head): (&Bytes, Bytes),
    function: impl Fn(&mut Db<'_>) -> T,
) -> Run<T, S::Error> {
    let mut draft = Draft::empty(0, 0);
    draft.put_head(key, head);
    loop {
        let result = Db::run(&mut draft, context, &function);
        let missing = Vec::from_iter(draft.take_missing().pages);
        if result.is_err() || missing.is_empty() {
            return Ok(result.map(|(output, _)| output));
        }
        source.fetch(missing, &mut draft).await?;
    }
}

/// The bucket in one pass of [`collect`].
pub trait Sweep: Send {
    /// It ends the pass.
    type Error;

    /// Returns the next keys with the [prefix of pages](crate::page_prefix), or `None` at the end.
    fn list(&mut self) -> impl Future<Output = Result<Option<Vec<Bytes>>, Self::Error>> + Send;

    /// Runs [`is_garbage`](crate::is_garbage) on each key as a program. A result is also `None` if that fails.
    fn check(&mut self, keys: Vec<Bytes>) -> impl Future<Output = Vec<Option<bool>>> + Send;

    /// Deletes some of the keys that were listed last. Those that fail are left to the next pass.
    fn delete(&mut self, keys: Vec<Bytes>) -> impl Future<Output = ()> + Send;
}

/// Deletes the pages of collections that were deleted, replaced or have expired. No write reports that, so it lists all
/// pages, and checks each generation against its head. Several nodes may do so at once.
///
/// # Errors
/// If the pages cannot be listed.
pub async fn collect<S: Sweep>(bucket: &mut S) -> Result<(), S::Error> {
    let mut verdicts = BTreeMap::new();
    loop {
        let Some(mut keys) = bucket.list().await? else {
            return Ok(());
        };
        if verdicts.len() > VERDICTS_MAX {
            verdicts.clear();
        }
        let named = keys
            .iter()
            .filter_map(|key| Some((generation_of(key)?, key.clone())));
        let new: BTreeMap<_, _> = named.filter(|(it, _)| !verdicts.contains_key(it)).collect();
        let checked = bucket.check(new.values().cloned().collect()).await;
        for (generation, verdict) in new.into_keys().zip(checked) {
            verdicts.extend(verdict.map(|is_garbage| (generation, is_garbage)));
        }
        keys.retain(|key| generation_of(key).is_some_and(|it| verdicts.get(&it) == Some(&true)));
        bucket.delete(keys).await;
    }
}
