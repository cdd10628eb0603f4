//! Finds the segments of earlier backups that a new one can reuse.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::shape;
use crate::manifest::{Bucket, Manifest, Segment};
use crate::repository::{Listing, State};
use crate::{Error, Repository};

#[derive(Default)]
pub(crate) struct Inherited {
    /// The ids of the interrupted backups that the new one supersedes.
    pub(crate) superseded: Vec<String>,
    /// The ids of the finished backups whose segments it reuses.
    pub(crate) sources: BTreeSet<String>,
    /// The ids of the buckets whose segments are exactly their state in the snapshot [`Manifest::since`], each with the
    /// slots of the damaged keys that it lacks.
    pub(crate) exact: BTreeMap<u32, Vec<u32>>,
    /// The shape of the backup just before the new one, after the id from which on all have it.
    pub(crate) previous: Option<(String, serde_json::Value)>,
    /// The ids of the buckets whose newest complete copy has keys, and that have left all of its regions since.
    pub(crate) relocated: BTreeSet<u32>,
}

impl Inherited {
    /// Drops the inherited segments with these files, which map to their problems.
    pub(crate) fn drop_damaged(
        &mut self,
        manifest: &mut Manifest,
        damaged: &BTreeMap<String, String>,
    ) {
        for bucket in &mut manifest.buckets {
            let id = bucket.id;
            bucket.retain_segments(|segment| {
                let Some(problem) = segment.files().iter().find_map(|it| damaged.get(&it.path))
                else {
                    return true;
                };
                manifest
                    .warnings
                    .push(format!("{problem}; its keys were stored again"));
                self.exact.remove(&id);
                false
            });
        }
    }
}

/// Gives each bucket the segments of its newest complete backup and of interrupted backups since.
/// For a round of a continuous backup, it also sets the snapshot to compare with.
pub(crate) async fn inherit_segments(
    repository: &Repository,
    listing: &Listing,
    manifest: &mut Manifest,
    full: bool,
    is_round: bool,
) -> Result<Inherited, Error> {
    let running = listing.running.iter().map(|id| (id, State::Running));
    let mut candidates: Vec<_> = running
        .chain(listing.complete.iter().map(|id| (id, State::Complete)))
        .collect();
    candidates.sort();
    let settings = manifest
        .buckets
        .iter()
        .map(|it| (it.id, it.settings.clone()));
    let mut without_copy: BTreeMap<_, _> = settings.collect();
    let mut open: Vec<&mut Bucket> = manifest.buckets.iter_mut().collect();
    let mut inherited = Inherited::default();
    let mut checks_encryption = !full && manifest.recipients.is_empty();
    for (id, state) in candidates.into_iter().rev() {
        if without_copy.is_empty() && state == State::Complete {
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
        if state == State::Complete && listing.is_sole_newest(id) {
            inherited.previous = Some((
                earlier.same_since.as_ref().unwrap_or(id).clone(),
                shape(&earlier),
            ));
        }
        if state == State::Running && earlier.selection == manifest.selection {
            inherited.superseded.push(id.clone());
        }
        // An interrupted round has stored little, and only a complete backup can be updated.
        if is_round && state == State::Running && earlier.since.is_some() {
            continue;
        }
        let snapshot = earlier.snapshot.map(|it| it.id).filter(|_| is_round);
        let stays_full = state == State::Running && earlier.full;
        let is_reusable = earlier.recipients == manifest.recipients && (stays_full || !full);
        for old in earlier.buckets {
            if state == State::Complete
                && !earlier.missing.contains_key(&old.name)
                && let Some(settings) = without_copy.remove(&old.id)
                && old.keys() > 0
                && !settings.shares_region(&old.settings)
            {
                inherited.relocated.insert(old.id);
            }
            let Some(at) = open.iter().position(|bucket| bucket.id == old.id) else {
                continue;
            };
            let bucket = &mut *open[at];
            bucket.highest_revision = bucket.highest_revision.max(old.highest_revision);
            if is_reusable {
                manifest.full &= stays_full || old.all_segments().next().is_none();
                (bucket.segments, bucket.chunks) = (old.segments, old.chunks);
            }
            if is_reusable && snapshot.is_some() {
                manifest.since = manifest.since.take().or_else(|| snapshot.clone());
                if manifest.since == snapshot {
                    inherited
                        .exact
                        .insert(bucket.id, old.damaged.iter().map(|it| it.slot).collect());
                }
            }
            if state == State::Complete && bucket.all_segments().next().is_some() {
                inherited.sources.insert(id.clone());
            }
            // A running manifest also names the segments that it had inherited.
            if is_reusable || state == State::Complete {
                open.swap_remove(at);
            }
        }
    }
    let files = manifest.segments().flat_map(Segment::files);
    let lost =
        files.filter_map(|file| Some((file.path.clone(), listing.check(file).err()?.to_string())));
    let lost = lost.collect();
    inherited.drop_damaged(manifest, &lost);
    Ok(inherited)
}
