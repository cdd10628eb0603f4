//! Prepares a bucket for a restore and writes to it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use torc_client::bulk::Entry;
use torc_client::{Admin, Client, Quorum};

use crate::Error;
use crate::pace::{Backoff, key_error};
use crate::settings::Settings;
use crate::source::Source;

/// How long a change to an empty bucket may take to apply.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(300);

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
    let mut wanted = saved.0.clone();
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
        if existing.number("n") != saved.number("n") {
            // `n` changes alone, and `r` and `w` must fit both the old and the new value.
            update(admin, name, json!({ "r": "quorum", "w": "quorum" })).await?;
            update(admin, name, json!({ "n": saved.number("n") })).await?;
        }
    }
    update(admin, name, Value::Object(wanted)).await
}

/// Changes settings, and waits until the node shows the change.
pub(crate) async fn update(admin: &Admin, name: &str, settings: Value) -> Result<(), Error> {
    let mut backoff = Backoff::new();
    let version = loop {
        match admin.put_bucket_json(name, &settings).await {
            Ok(bucket) => break bucket.config_version.unwrap_or(0),
            Err(error) => backoff.retry(error).await?,
        }
    };
    let started = Instant::now();
    while started.elapsed() < CHANGE_TIMEOUT {
        let ring = admin.ring().await?;
        let bucket = ring.buckets.iter().find(|bucket| bucket.name == name);
        let has_replicas =
            bucket.is_some_and(|bucket| settings.get("n").is_none_or(|n| *n == bucket.n));
        if ring.config_version >= version && has_replicas {
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Err(Error::Refused(format!(
        "timed out changing the settings of bucket `{name}`; see `torc status`"
    )))
}

/// Writes entries to at least a majority of replicas, and retries those that fail.
///
/// Returns the keys that got only some of their siblings. Replicas can merge to a set above the limit
/// for writes, and such a key must not block the rest of a restore.
pub(crate) async fn write(
    client: Client,
    bucket: Arc<Settings>,
    mut entries: Vec<Entry>,
) -> Result<Vec<String>, Error> {
    let mut truncated = Vec::new();
    let keeps_siblings = bucket.text("conflict") == "siblings";
    let w = (bucket.replicas("w") < bucket.majority()).then_some(Quorum::Quorum);
    let mut backoff = Backoff::new();
    loop {
        let mut failure = None;
        match client
            .write_entries(bucket.text("name"), &entries, keeps_siblings, w)
            .await
        {
            Ok(results) => {
                for (entry, result) in std::mem::take(&mut entries).into_iter().zip(results) {
                    let Err(problem) = result else { continue };
                    if problem.kind.ends_with("too-many-siblings") {
                        truncated.push(format!(
                            "{}/{}",
                            bucket.text("name"),
                            entry.key.escape_ascii()
                        ));
                    } else {
                        failure = Some(key_error(&entry.key, problem));
                        entries.push(entry);
                    }
                }
            }
            Err(error) => failure = Some(error),
        }
        match failure {
            None => return Ok(truncated),
            Some(error) => backoff.retry(error).await?,
        }
    }
}
