//! Surveys the backups of a destination without reading the manifest of every point.
//!
//! Consecutive backups usually have the same shape, and the newest of them then stands for all.

use futures_util::future::join_all;
use serde_json::{Value, json};

use crate::manifest::Manifest;
use crate::repository::{Listing, State};
use crate::settings::REPLICAS;
use crate::{Error, Repository};

/// Maximum number of manifests that are read at once.
pub(crate) const READS_MAX: usize = 16;

/// Returns all that a restore compares between backups, apart from their rising revisions.
pub(crate) fn shape(manifest: &Manifest) -> Value {
    let buckets = manifest
        .buckets
        .iter()
        .map(|it| json!([it.id, it.name, it.keys() > 0, it.settings.0.get(REPLICAS)]));
    json!([
        manifest.cluster,
        manifest.selection,
        buckets.collect::<Value>()
    ])
}

/// Returns the last intact manifest of each shape in turn, newest first. Of their segments, only the number of keys is kept.
pub(crate) async fn of<'a>(
    repository: &Repository,
    listing: &'a Listing,
) -> Result<&'a [Manifest], Error> {
    Ok(listing
        .history
        .get_or_try_init(|| load(repository, &listing.complete))
        .await?)
}

/// Returns the part of [`of`] that is older than a backup.
pub(crate) async fn before<'a>(
    repository: &Repository,
    listing: &'a Listing,
    id: &str,
) -> Result<&'a [Manifest], Error> {
    let all = of(repository, listing).await?;
    Ok(&all[all.partition_point(|it| *it.id >= *id)..])
}

async fn load(repository: &Repository, mut ids: &[String]) -> Result<Vec<Manifest>, Error> {
    let (mut manifests, mut count) = (Vec::new(), 1);
    while !ids.is_empty() {
        let newest;
        (ids, newest) = ids.split_at(ids.len().saturating_sub(count));
        count = READS_MAX.min(2 * count);
        for loaded in join_all(
            newest
                .iter()
                .rev()
                .map(|id| repository.load(State::Complete, id)),
        )
        .await
        {
            let mut manifest = match loaded {
                Err(Error::Damaged { .. }) => continue,
                other => other?,
            };
            if let Some(first) = &manifest.same_since {
                (ids, count) = (&ids[..ids.partition_point(|id| id < first)], 1);
            }
            for bucket in &mut manifest.buckets {
                let (keys, first) = (bucket.keys(), bucket.segments.first().cloned());
                bucket.segments = Vec::from_iter(first.map(|it| crate::manifest::Segment {
                    keys,
                    included: None,
                    ..it
                }));
                bucket.chunks = Vec::new();
            }
            manifests.push(manifest);
        }
    }
    Ok(manifests)
}
