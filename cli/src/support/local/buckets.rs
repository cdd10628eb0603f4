//! Creates buckets that are usable at once on every node.

use std::time::Duration;

use anyhow::Context as _;
use torc_client::api::BucketUpdate;
use torc_client::{BucketWish, ClientConfig, Replicas, RingBucket, RingView};

use crate::support::connect;

/// Timeout for a node to commit a configuration change.
pub(crate) const COMMIT_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for all nodes to apply the change.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const CHANGE_LOG_SIZE: &str = "64MiB";

pub(crate) fn find(ring: &RingView, name: &str, n: u16) -> Option<RingBucket> {
    let mut buckets = ring.buckets.iter();
    buckets
        .find(|bucket| bucket.name == name && u16::from(bucket.n) == n)
        .cloned()
}

pub(crate) async fn ring(addresses: Vec<String>) -> anyhow::Result<RingView> {
    Ok(connect::client(ClientConfig::new(addresses))?
        .ring()
        .await?)
}

/// Creates a bucket and waits until every node serves it.
pub(crate) async fn create(
    admins: Vec<String>,
    addresses: Vec<String>,
    name: &str,
    settings: &BucketWish,
) -> anyhow::Result<RingBucket> {
    let created = connect::admin(admins, COMMIT_TIMEOUT)?
        .put_bucket(name, settings)
        .await
        .with_context(|| format!("cannot create bucket `{name}`"))?;
    await_everywhere(addresses, name, created.n).await
}

/// Like [`create`], for a conflict mode. With regions, the bucket is placed like the demo's bucket of that mode.
pub(crate) async fn create_of_mode(
    admins: Vec<String>,
    addresses: Vec<String>,
    name: &str,
    conflict: &str,
) -> anyhow::Result<RingBucket> {
    let admin = connect::admin(admins, COMMIT_TIMEOUT)?;
    let failed = || format!("cannot create bucket `{name}`");
    let model = if conflict == "linearizable" {
        "atomic"
    } else {
        "default"
    };
    let mut buckets = admin.list_buckets().await.with_context(failed)?.into_iter();
    let mut update = BucketUpdate::default();
    update.settings.conflict = Some(serde_json::from_value(conflict.into())?);
    update.replicas = buckets
        .find(|it| it.bucket.settings.name == model)
        .and_then(|it| it.replicas);
    let details = admin
        .update_bucket(name, &update)
        .await
        .with_context(failed)?;
    await_everywhere(addresses, name, details.bucket.settings.n).await
}

/// Creates or changes a bucket so that it has a change log, and waits until every node has a bucket of this name.
pub(crate) async fn put_with_change_log(
    admins: Vec<String>,
    addresses: Vec<String>,
    name: &str,
    conflict: &str,
    replicas: Option<Replicas>,
) -> anyhow::Result<RingBucket> {
    let mut update = BucketUpdate::default();
    update.settings.conflict = Some(serde_json::from_value(conflict.into())?);
    let admin = connect::admin(admins, COMMIT_TIMEOUT)?;
    let failed = || format!("cannot set up bucket `{name}`");
    // In an existing bucket this is a ring change, which cannot be combined with other settings.
    if let Some(replicas) = replicas {
        let n = replicas.total();
        update.replicas = Some(replicas);
        admin
            .update_bucket(name, &update)
            .await
            .with_context(failed)?;
        await_everywhere(addresses.clone(), name, n).await?;
    }
    update.changes = Some(Some(CHANGE_LOG_SIZE.to_owned()));
    let details = admin
        .update_bucket(name, &update)
        .await
        .with_context(failed)?;
    await_everywhere(addresses, name, details.bucket.settings.n).await
}

async fn await_everywhere(addresses: Vec<String>, name: &str, n: u8) -> anyhow::Result<RingBucket> {
    let everywhere = async {
        let mut found = None;
        for address in addresses {
            found = loop {
                if let Ok(ring) = ring(vec![address.clone()]).await
                    && let Some(bucket) = find(&ring, name, n.into())
                    && !ring.changing
                {
                    break Some(bucket);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            };
        }
        found
    };
    tokio::time::timeout(APPLY_TIMEOUT, everywhere)
        .await
        .ok()
        .flatten()
        .with_context(|| {
            format!(
                "bucket `{name}` did not reach all nodes within {} s",
                APPLY_TIMEOUT.as_secs()
            )
        })
}
