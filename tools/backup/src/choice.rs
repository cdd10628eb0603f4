//! Chooses the backup that a restore uses.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use torc_client::plural;

use crate::manifest::{Bucket, Manifest, rfc3339_millis};
use crate::repository::{Listing, State, began_after};
use crate::{Clock, Error, Repository, history};

/// A point gets a warning if it is this many intervals older than the requested time, within these bounds in milliseconds.
const GAP_INTERVALS: u64 = 3;
const GAP_MS: (u64, u64) = (5_000, 300_000);

/// Loads the `wanted` backup, or else the newest that holds a complete copy of each of `buckets`.
pub(crate) async fn choose(
    repository: &Repository,
    listing: &Listing,
    wanted: Option<&str>,
    buckets: &[String],
) -> Result<Manifest, Error> {
    let ids = match wanted {
        Some(wanted) => std::slice::from_ref(listing.find(wanted)?),
        None => listing
            .check_newest_manifest()
            .map(|()| &listing.complete[..])?,
    };
    let mut error = repository.no_backups();
    let mut skipped = None;
    for id in ids.iter().rev() {
        let mut manifest = repository.load(State::Complete, id).await?;
        let missing_files = listing.missing_manifests().chain(listing.missing_markers());
        manifest.warnings.extend(missing_files);
        let is_missing = |name: &&String| {
            !manifest.buckets.iter().any(|bucket| bucket.name == **name)
                || wanted.is_none() && manifest.missing.contains_key(*name)
        };
        let Some(name) = buckets.iter().find(is_missing) else {
            let warning = skipped.map(|why| format!("{why}; using the older backup {id}"));
            manifest.warnings.extend(warning);
            if wanted.is_some() {
                return Ok(manifest);
            }
            return check_choice(
                manifest,
                history::before(repository, listing, id).await?,
                buckets,
            );
        };
        if let Some(reason) = manifest.missing.get(name) {
            skipped.get_or_insert(format!("backup {id} is partial: bucket `{name}` {reason}"));
        }
        error = Error::Refused(format!(
            "the backup has no bucket `{name}`; see `torc backup list`"
        ));
    }
    Err(skipped.map_or(error, Error::Refused))
}

/// Returns the id of the newest backup that has a complete copy of `buckets` and no write after `time_ms`. One that is
/// not consistent is chosen only if there is no other.
pub(crate) async fn choose_at(
    repository: &Repository,
    listing: &Listing,
    time_ms: u64,
    buckets: &[String],
    warnings: &mut Vec<String>,
) -> Result<String, Error> {
    let (mut range, mut inconsistent, mut lacking) = (None::<(u64, u64)>, None, None);
    // The backups that began later are read only to explain a failure.
    let (later, earlier): (Vec<_>, Vec<_>) = listing
        .complete
        .iter()
        .rev()
        .partition(|id| began_after(id, time_ms));
    let loads = stream::iter(earlier.into_iter().chain(later))
        .map(|id| async move { (id, repository.load(State::Complete, id).await) });
    let mut loads = loads.buffered(history::READS_MAX);
    while let Some((id, loaded)) = loads.next().await {
        let manifest = match loaded {
            Err(Error::Damaged { .. }) if began_after(id, time_ms) => continue,
            other => other?,
        };
        let has_copy = |name: &String| {
            manifest.buckets.iter().any(|it| it.name == *name)
                && !manifest.missing.contains_key(name)
        };
        let point = manifest.point_ms();
        if let Some(name) = buckets.iter().find(|name| !has_copy(name)) {
            let is_selected = manifest.selection.is_empty() || manifest.selection.contains(name);
            if point <= time_ms && is_selected {
                lacking.get_or_insert((name, point));
            }
            continue;
        }
        range = Some(range.map_or((point, point), |it| (it.0.min(point), it.1.max(point))));
        if point <= time_ms && manifest.snapshot.is_none() {
            inconsistent.get_or_insert((id, gap_warning(&manifest, time_ms)));
        } else if point <= time_ms {
            warnings.extend(inconsistent.map(|(newer, _)| {
                format!("backup {newer} is newer, but not consistent; --backup chooses it")
            }));
            warnings.extend(lacking.map(|(name, newer)| {
                let newer = rfc3339_millis(newer);
                format!("the newer point {newer} has no complete copy of bucket `{name}`, so an older one is used")
            }));
            warnings.extend(gap_warning(&manifest, time_ms));
            let older = history::before(repository, listing, id).await?;
            refuse_rebuilt(&manifest, older, buckets)?;
            warnings.extend(left_out(&manifest, older, buckets).map(|(id, name)| {
                format!("this point holds only some buckets; backup {id} has others, such as `{name}`, which --bucket restores")
            }));
            return Ok(id.clone());
        }
    }
    if let Some((id, gap)) = inconsistent {
        warnings.extend(gap);
        warnings.push(format!(
            "backup {id} was not read from a snapshot, so it can hold half a transaction"
        ));
        return Ok(id.clone());
    }
    Err(match range {
        Some((first, last)) => Error::Refused(format!(
            "no backup is as old as {}: the points range from {} to {}",
            rfc3339_millis(time_ms),
            rfc3339_millis(first),
            rfc3339_millis(last)
        )),
        None if buckets.is_empty() || listing.complete.is_empty() => repository.no_backups(),
        None => Error::Refused(format!(
            "no backup has a complete copy of {}; see `torc backup list`",
            buckets.join(", ")
        )),
    })
}

fn gap_warning(manifest: &Manifest, time_ms: u64) -> Option<String> {
    let expected = manifest
        .every_ms
        .unwrap_or(u64::MAX)
        .saturating_mul(GAP_INTERVALS);
    let (point, gap) = (
        rfc3339_millis(manifest.point_ms()),
        time_ms - manifest.point_ms(),
    );
    (gap > expected.clamp(GAP_MS.0, GAP_MS.1)).then(|| {
        let gap = humantime::format_duration(std::time::Duration::from_secs(gap / 1_000));
        format!("the nearest point, {point}, is {gap} older than the requested time, and lacks the writes in between")
    })
}

/// If all buckets are wanted and `chosen` has only some, returns the newest older backup with another, and that bucket.
fn left_out<'a>(
    chosen: &Manifest,
    older: &'a [Manifest],
    buckets: &[String],
) -> Option<(&'a String, &'a String)> {
    if !buckets.is_empty() || chosen.selection.is_empty() {
        return None;
    }
    let mut names = older
        .iter()
        .flat_map(|it| it.buckets.iter().map(|bucket| (&it.id, &bucket.name)));
    names.find(|(_, name)| !chosen.selection.contains(name))
}

/// Refuses the empty backup of a rebuilt cluster, and warns if a backup of some buckets hides one of others.
fn check_choice(
    mut newest: Manifest,
    older: &[Manifest],
    buckets: &[String],
) -> Result<Manifest, Error> {
    refuse_rebuilt(&newest, older, buckets)?;
    if let Some((id, _)) = left_out(&newest, older, buckets) {
        newest.warnings.push(format!(
            "the newest backup holds only some buckets; backup {id} has others, which --bucket or --backup restores"
        ));
    }
    Ok(newest)
}

/// Fails if `newest` has no keys, but an older backup of another cluster does.
fn refuse_rebuilt(newest: &Manifest, older: &[Manifest], buckets: &[String]) -> Result<(), Error> {
    let has_keys = |manifest: &Manifest| {
        manifest.buckets.iter().any(|bucket| {
            bucket.keys() > 0 && (buckets.is_empty() || buckets.contains(&bucket.name))
        })
    };
    for older @ Manifest { id, .. } in older.iter().filter(|_| !has_keys(newest)) {
        if older.cluster != newest.cluster && has_keys(older) {
            return Err(Error::Refused(format!(
                "the newest backup has no keys, but backup {id} of an earlier cluster does; choose one with --backup"
            )));
        }
    }
    Ok(())
}

/// Compares `chosen` with the older backups, in case one of them was meant. Returns a warning if one is of another
/// cluster, and for each of `buckets` that had more keys before it left its regions.
///
/// Fails if such a bucket is empty. Also fails if `chosen` is not of the `target` cluster although an older backup is,
/// or although several clusters have taken turns.
pub(crate) async fn check_origin(
    repository: &Repository,
    listing: &Listing,
    chosen: &Manifest,
    target: &str,
    buckets: &[String],
) -> Result<Vec<String>, Error> {
    let refusal = |text: &String| Error::Refused(format!("{text}; choose one with --backup"));
    let is_wanted = |it: &&Bucket| buckets.is_empty() || buckets.contains(&it.name);
    let mut unmoved: BTreeMap<_, _> = chosen
        .buckets
        .iter()
        .filter(is_wanted)
        .map(|it| (it.id, it))
        .collect();
    let (mut other_cluster, mut warnings) = (None, Vec::new());
    for older @ Manifest { id, .. } in history::before(repository, listing, &chosen.id).await? {
        let is_same = older.cluster == chosen.cluster;
        if !is_same && (other_cluster.is_none() || older.cluster == target) {
            other_cluster = Some(format!(
                "backup {} is of cluster {}, but backup {id} is of cluster {}",
                chosen.id, chosen.cluster, older.cluster
            ));
        }
        if let Some(text) = &other_cluster
            && chosen.cluster != target
            && (is_same || older.cluster == target)
        {
            return Err(refusal(text));
        }
        for copy in older.buckets.iter().filter(|_| is_same) {
            let has_moved = |it: &&Bucket| !it.settings.shares_region(&copy.settings);
            let Some(bucket) = unmoved.get(&copy.id).copied().filter(has_moved) else {
                continue;
            };
            unmoved.remove(&copy.id);
            if bucket.keys() < copy.keys() {
                let text = format!(
                    "bucket `{}` has {} in backup {}, but {} from its former region in backup {id}",
                    copy.name,
                    plural(bucket.keys(), "key"),
                    chosen.id,
                    copy.keys()
                );
                if bucket.keys() == 0 {
                    return Err(refusal(&text));
                }
                warnings.push(text);
            }
        }
    }
    let texts = warnings.into_iter().chain(other_cluster);
    Ok(texts
        .map(|text| format!("{text}; --backup chooses the older one"))
        .collect())
}

/// Raises each bucket's `highest_revision` above those of all backups of that bucket or of `into`.
/// Clients may hold fencing tokens from any of them, also from newer ones.
pub(crate) async fn raise_revisions(
    repository: &Repository,
    listing: &Listing,
    buckets: &mut [Bucket],
    into: Option<&String>,
    clock: Clock,
) -> Result<(), Error> {
    if !buckets.iter().any(|it| it.settings.is_linearizable()) {
        return Ok(());
    }
    let mut highest: BTreeMap<String, u64> = BTreeMap::new();
    for manifest in history::of(repository, listing).await? {
        // Counting the time since the backup gives each later restore a higher floor.
        let micros = clock.now_ms().saturating_sub(manifest.written_ms) * 1_000;
        for bucket in &manifest.buckets {
            if bucket.settings.is_linearizable() {
                let known = highest.entry(bucket.name.clone()).or_default();
                *known = bucket.highest_revision.saturating_add(micros).max(*known);
            }
        }
    }
    for bucket in buckets {
        let names = [&bucket.name].into_iter().chain(into);
        let others = names.filter_map(|name| highest.get(name).copied());
        bucket.highest_revision = others.fold(bucket.highest_revision, u64::max);
    }
    Ok(())
}
