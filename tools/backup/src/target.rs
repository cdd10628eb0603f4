//! Prepares a bucket for a restore and writes to it.

mod collection;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use serde_json::{Value, json};
use torc_client::bulk::{Entry, EntryValue, Expiry, Stored};
use torc_client::{Admin, Client, Problem, Quorum};

pub(crate) use self::collection::Saved;
use crate::pace::{Backoff, RETRY_TIMEOUT, has_status, key_error, retry};
use crate::settings::{REPLICAS, Settings};
use crate::source::Source;
use crate::{Clock, Error};

/// How long a change to an empty bucket may take to apply.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);
/// Maximum attempts at one batch in which a key may be created between its read and its conditional write.
const RACES_MAX: u32 = 3;
/// Pauses before retrying a write that lost to a newer version. Gossip advances the clocks meanwhile.
const SUPERSEDED_PAUSES: [Duration; 3] = [
    Duration::from_millis(100),
    Duration::from_secs(1),
    Duration::from_secs(2),
];

/// Returns the lowest `limits.value_bytes` of the client's nodes, unless they are too old to report it.
pub(crate) async fn value_limit(client: &Client) -> Result<Option<u64>, Error> {
    let mut limits = Vec::new();
    // The client uses its nodes round-robin.
    for _ in &client.config().nodes {
        match retry(|| client.limits()).await {
            Err(error) if has_status(&error, &[404]) => {}
            other => limits.push(other?.value_bytes),
        }
    }
    Ok(limits.into_iter().min())
}

/// Returns whether every node runs 0.4.0 or later, which the use of snapshots shows.
pub(crate) async fn has_guards(admin: &Admin) -> Result<bool, Error> {
    match admin.snapshots().await {
        Err(error) if has_status(&error, &[404, 409]) => Ok(false),
        // A node checks the cluster's version before it asks the others.
        Err(error)
            if error
                .problem()
                .is_some_and(|it| it.kind.ends_with(":quorum")) =>
        {
            Ok(true)
        }
        Err(_) => match retry(|| admin.snapshots()).await {
            Err(error) if has_status(&error, &[404, 409]) => Ok(false),
            other => Ok(other.map(|_| true)?),
        },
        Ok(_) => Ok(true),
    }
}

/// Returns a warning for each of these new buckets whose name is the scope of a valid token.
pub(crate) async fn token_warnings(
    admin: &Admin,
    buckets: &[&str],
    clock: Clock,
) -> Result<Vec<String>, Error> {
    if buckets.is_empty() {
        return Ok(Vec::new());
    }
    let mut tokens = match retry(|| admin.tokens()).await {
        // Version 0.1.0 has no tokens.
        Err(error) if has_status(&error, &[404]) => Vec::new(),
        other => other?.tokens,
    };
    tokens.retain(|token| token.expires_ms.is_none_or(|end| end > clock.now_ms()));
    tokens.sort_by(|a, b| a.name.cmp(&b.name));
    let warning = |&bucket: &&str| {
        let limited = tokens
            .iter()
            .filter(|token| token.bucket.as_deref() == Some(bucket));
        let names: Vec<&str> = limited.map(|token| token.name.as_str()).collect();
        (!names.is_empty()).then(|| format!(
            "these existing tokens will have access to the new bucket `{bucket}`: {}; to prevent that, run `torc token revoke NAME`",
            names.join(", ")
        ))
    };
    Ok(buckets.iter().filter_map(warning).collect())
}

pub(crate) async fn is_empty(client: &Client, bucket: &Settings) -> Result<bool, Error> {
    let mut source = Source::new(client, bucket.text("name"), bucket.text("conflict"));
    source.request.limit = Some(1);
    let mut pages = Arc::new(source).pages();
    while let Some(page) = pages.next().await? {
        if !page.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Creates a bucket with the saved settings, or applies them to an existing empty one.
pub(crate) async fn apply_settings(
    admin: &Admin,
    name: &str,
    saved: &Settings,
    existing: Option<&Settings>,
) -> Result<(), Error> {
    // Version 0.2.0 saves every setting that a newer cluster reports.
    let mut wanted = saved.clone().for_backup().0;
    wanted.retain(|setting, _| !matches!(setting.as_str(), "name" | "id" | "config_version"));
    if let Some(existing) = existing {
        // It is fixed at creation, and decides only where keys are stored.
        wanted.remove("colocate");
        if wanted
            .iter()
            .all(|(setting, value)| existing.0.get(setting) == Some(value))
        {
            return Ok(());
        }
        let placement = if saved.is_set(REPLICAS) {
            REPLICAS
        } else {
            "n"
        };
        if existing.0.get(placement) != saved.0.get(placement) {
            // The placement must be changed separately, and `r` and `w` must fit both its old and its new value.
            update(admin, name, json!({ "r": "quorum", "w": "quorum" })).await?;
            update(admin, name, json!({ placement: saved.0.get(placement) })).await?;
        }
    }
    update(admin, name, Value::Object(wanted)).await
}

/// Changes settings, and waits until the node shows the change.
pub(crate) async fn update(admin: &Admin, name: &str, settings: Value) -> Result<(), Error> {
    let changed = retry(|| admin.put_bucket_json(name, &settings)).await?;
    let version = changed.config_version.unwrap_or(0);
    let started = Instant::now();
    while started.elapsed() < CHANGE_TIMEOUT {
        let ring = retry(|| admin.ring()).await?;
        let bucket = ring.buckets.iter().find(|bucket| bucket.name == name);
        let has_replicas =
            bucket.is_some_and(|bucket| settings.get("n").is_none_or(|n| *n == bucket.n));
        let is_moving = ring.changing
            && settings
                .as_object()
                .is_some_and(|it| it.keys().eq([REPLICAS]));
        if ring.config_version >= version && has_replicas && !is_moving {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Err(Error::Refused(format!(
        "timed out changing the settings of bucket `{name}`; see `torc status`"
    )))
}

/// The handling of a key that exists in the target.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfPresent {
    Keep,
    ReplaceDifferent,
    /// Also gives an equal key a new revision.
    Replace,
}

/// The results for the keys of a batch.
#[derive(Default)]
pub(crate) struct Outcome {
    pub(crate) written: u64,
    /// Damaged collections among them.
    pub(crate) repaired: u64,
    /// Keys that had the backup's state already.
    pub(crate) equal: u64,
    /// Keys that keep another state.
    pub(crate) different: Vec<Bytes>,
    /// Keys that got only some of their siblings.
    pub(crate) truncated: Vec<Bytes>,
    pub(crate) too_large: Vec<Bytes>,
    /// Keys whose every write lost to a newer version.
    pub(crate) superseded: Vec<Bytes>,
}

/// A bucket that a restore writes to.
pub(crate) struct TargetBucket {
    pub(crate) settings: Settings,
    /// Whether an interrupted run may have written to it.
    pub(crate) is_resumed: bool,
    pub(crate) was_empty: bool,
    /// Whether a damaged collection counts as missing.
    pub(crate) repairs: bool,
    /// Whether the nodes check the bucket's id, and can write an `lww` key only if it is missing.
    is_guarded: bool,
    reader: Arc<Source>,
    /// For the requests that take no bucket id.
    unguarded: Client,
}

impl TargetBucket {
    pub(crate) fn new(
        client: &Client,
        settings: Settings,
        is_resumed: bool,
        is_guarded: bool,
    ) -> Self {
        let guarded = is_guarded.then(|| client.for_bucket_id(settings.number("id") as u32));
        Self {
            reader: Arc::new(Source::consistent(
                guarded.as_ref().unwrap_or(client),
                &settings,
                None,
            )),
            unguarded: client.clone(),
            repairs: false,
            was_empty: false,
            is_guarded,
            settings,
            is_resumed,
        }
    }

    fn has_siblings(&self) -> bool {
        self.settings.text("conflict") == "siblings"
    }

    pub(crate) fn warning(&self) -> Option<String> {
        let bucket = self.settings.text("name");
        self.reader.fell_back().then(|| format!(
            "bucket `{bucket}` was read from {} only: a key that only unreachable replicas hold counted as missing",
            self.reader.fallback_name()
        ))
    }

    /// Writes entries to at least a majority of replicas in each region, and retries those that fail. A key that can
    /// never be written does not block the others.
    pub(crate) async fn write(
        self: Arc<Self>,
        mut entries: Vec<Entry>,
        if_present: IfPresent,
    ) -> Result<Outcome, Error> {
        let mut outcome = Outcome::default();
        let mut backoff = Backoff::new(RETRY_TIMEOUT);
        let mut pauses = SUPERSEDED_PAUSES.iter().peekable();
        let mut attempts = 0;
        while !entries.is_empty() {
            let is_retry = attempts > 0;
            attempts += 1;
            let (pending, writes) = self
                .compare(
                    std::mem::take(&mut entries),
                    if_present,
                    is_retry,
                    &mut outcome,
                )
                .await?;
            let results = match self.send(writes, if_present).await {
                Ok(results) => results,
                // A value that exceeds the limit for whole batches is sent alone.
                Err(error) if has_status(&error, &[413]) && pending.len() == 1 => {
                    outcome
                        .too_large
                        .extend(pending.into_iter().map(|entry| entry.key));
                    break;
                }
                Err(error) => {
                    entries = pending;
                    backoff.retry(error).await?;
                    continue;
                }
            };
            let (mut failure, mut has_lost) = (None, false);
            for (entry, result) in pending.into_iter().zip(results) {
                match result {
                    Ok(stored) if !stored.superseded => outcome.written += 1,
                    Ok(_) if pauses.peek().is_none() => outcome.superseded.push(entry.key),
                    // The next comparison decides whether the newer version stays.
                    Ok(_) => {
                        has_lost = true;
                        entries.push(entry);
                    }
                    Err(problem) if self.has_siblings() && exceeds_sibling_limit(&problem) => {
                        outcome.written += 1;
                        outcome.truncated.push(entry.key);
                    }
                    Err(problem) if problem.status == 413 => outcome.too_large.push(entry.key),
                    Err(problem) => {
                        if problem.status != 412 || attempts > backoff.failures + RACES_MAX {
                            failure = Some(key_error(&entry.key, problem));
                        }
                        entries.push(entry);
                    }
                }
            }
            if let Some(&pause) = pauses.next_if(|_| has_lost) {
                tokio::time::sleep(pause).await;
            }
            if let Some(error) = failure {
                backoff.retry(error).await?;
            }
        }
        Ok(outcome)
    }

    /// Returns the entries that need a write, and for each the values to send. Counts the others.
    async fn compare(
        &self,
        entries: Vec<Entry>,
        if_present: IfPresent,
        is_retry: bool,
        outcome: &mut Outcome,
    ) -> Result<(Vec<Entry>, Vec<Entry>), Error> {
        let mut present = Vec::new();
        // In a bucket that was empty, the nodes' own check saves the read.
        let is_checked = self.was_empty && self.is_guarded && self.reader.is_lww && !is_retry;
        if if_present != IfPresent::Replace
            && !(is_checked && self.settings.overlapping_read() == Quorum::Quorum)
        {
            let keys = entries.iter().map(|entry| entry.key.clone()).collect();
            present = Arc::clone(&self.reader).read(keys).await?;
        }
        let mut present = present.into_iter().peekable();
        let (mut pending, mut writes) = (Vec::new(), Vec::new());
        for entry in entries {
            let found = match present.next_if(|read| read.entry.key == entry.key) {
                Some(read) if read.entry.is_partial() => {
                    collection::comparable(self, read, &entry, outcome).await?
                }
                other => other.map(|read| read.entry),
            };
            let values = match found.map(|found| absent_values(&entry.values, &found.values)) {
                None => entry.values.clone(),
                Some(Some(absent)) if absent.is_empty() => {
                    outcome.written += u64::from(is_retry);
                    outcome.equal += u64::from(!is_retry);
                    continue;
                }
                Some(_) if if_present != IfPresent::Keep => entry.values.clone(),
                // Siblings are written one by one, and an earlier attempt stopped in between.
                Some(Some(absent)) if is_retry || self.is_resumed => absent,
                Some(_) => {
                    outcome.different.push(entry.key);
                    continue;
                }
            };
            let key = entry.key.clone();
            writes.push(Entry { key, values });
            pending.push(entry);
        }
        Ok((pending, writes))
    }

    async fn send(
        &self,
        mut entries: Vec<Entry>,
        if_present: IfPresent,
    ) -> Result<Vec<Result<Stored, Box<Problem>>>, torc_client::Error> {
        let (client, bucket) = (&self.reader.client, &self.settings);
        for value in entries.iter_mut().flat_map(|entry| &mut entry.values) {
            // Equivalent, and also understood by older nodes.
            if value.expiry == Expiry::Never && !bucket.is_set("ttl") {
                value.expiry = Expiry::BucketDefault;
            }
        }
        let name = bucket.text("name");
        let w = if bucket.spans_regions() && !bucket.is_linearizable() {
            (bucket.quorum("w") != Quorum::All).then_some(Quorum::EACH)
        } else {
            (bucket.replicas("w") < bucket.majority()).then_some(Quorum::Quorum)
        };
        let has_siblings = self.has_siblings();
        if if_present == IfPresent::Keep && self.is_guarded && self.reader.is_lww {
            client.put_missing_entries(name, &entries, w).await
        } else if if_present == IfPresent::Keep && has_siblings {
            client.copy_siblings(name, &entries, w).await
        } else if if_present == IfPresent::Keep {
            let if_absent = bucket.is_linearizable();
            client.put_entries(name, &entries, if_absent, w).await
        } else {
            client
                .replace_entries(name, &entries, has_siblings, w)
                .await
        }
    }
}

/// Returns whether a cluster cannot take more siblings of a key, at least until its upgrade is finalized.
fn exceeds_sibling_limit(problem: &Problem) -> bool {
    let kinds = [":too-many-siblings", ":upgrade-not-finalized"];
    kinds.iter().any(|kind| problem.kind.ends_with(kind))
}

/// Returns the `saved` values that are not among those `found`, or `None` if another value was found.
fn absent_values(saved: &[EntryValue], found: &[EntryValue]) -> Option<Vec<EntryValue>> {
    let mut absent = saved.to_vec();
    for value in found {
        match absent.iter().position(|other| other == value) {
            Some(at) => drop(absent.remove(at)),
            // A write that was repeated after an unknown outcome can add a sibling twice.
            None if saved.contains(value) => {}
            None => return None,
        }
    }
    Some(absent)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn siblings_are_compared_in_any_order() {
        let values = |letters: &str| -> Vec<EntryValue> {
            let entries = letters.bytes().map(|letter| Entry::new("k", vec![letter]));
            entries.flat_map(|entry| entry.values).collect()
        };
        for (found, absent) in [
            ("bab", Some("")),
            ("b", Some("ab")),
            ("aa", Some("bb")),
            ("ac", None),
        ] {
            let result = absent_values(&values("abb"), &values(found));
            assert_eq!(result, absent.map(values), "{found}");
        }
    }
}
