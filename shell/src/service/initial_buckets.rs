//! Lets a client create a bucket that `--bootstrap` has already created for the Redis protocol.
//!
//! Before 0.4.0 the bootstrap created no such bucket, so setup scripts create it with settings of their own.
//! Invariant: the bucket is deleted only for valid settings, and while it is read-only and has no key or snapshot.

use std::sync::Arc;

use bytes::Bytes;
use torc_client::api;
use torc_protocol::cluster_admin::{
    AdminError, AdminReply, AdminRequest, BucketChange, BucketSettings,
};
use torc_ring::{Bucket, BucketId, Config, ConflictMode, Replicas, RingVersion};

use super::admin::{self, Failure};
use super::auth::Caller;
use super::bucket_update::ParsedUpdate;
use super::keys::Request;
use super::{Handle, Requester, config_update, read_only};

/// Returns whether the bucket still has the settings that the bootstrap gave it, apart from `read_only`, which a
/// concurrent or interrupted replacement may have set.
pub fn is_initial(handle: &Handle, config: &Config, bucket: &Bucket) -> bool {
    let (id, names) = (bucket.id, &handle.settings().resp_buckets);
    let initial = Bucket {
        conflict: ConflictMode::Linearizable,
        ..Bucket::new(id, &bucket.name)
    };
    *bucket == initial
        && names.contains(&bucket.name)
        && id.0 as usize <= 1 + names.len()
        && config.change_log(id).is_none()
        && config.extensions.quotas.of(id).is_none()
}

/// Like `admin::put_bucket`, but first deletes an unused initial bucket if `update` is meant to create it.
pub async fn put(
    handle: &Handle,
    client: Requester,
    name: String,
    mut update: api::BucketUpdate,
) -> Result<api::BucketDetails, Failure> {
    let replaced = handle.view().and_then(|view| {
        let (config, bucket) = (&view.config, view.config.bucket(&name)?);
        let is_replaced = is_initial(handle, config, bucket) && creates(&update, config, bucket);
        is_replaced.then(|| (Arc::clone(&view), bucket.clone()))
    });
    let Some((view, bucket)) = replaced else {
        return admin::put_bucket(handle, client, name, update).await;
    };
    let wanted = ParsedUpdate::new(&name, &update)?.replacement(&view.config)?;
    let changes_nothing = bucket
        == Bucket {
            id: bucket.id,
            ..wanted.clone()
        }
        && (&update.changes, &update.quota, update.read_only) == (&None, &None, None)
        && update.settings.ordered != Some(false);
    // A task of its own, so that a client that leaves does not leave the bucket read-only or deleted.
    let handle = handle.clone();
    let client = Requester {
        deadline: None,
        ..client
    };
    let replacement = tokio::spawn(async move {
        let is_gone = delete_if_unused(&handle, client, &view.config, &bucket).await?;
        // An application may start writing before its setup script has run.
        update.create &= is_gone || !changes_nothing;
        let mut details = admin::put_bucket(&handle, client, name.clone(), update).await?;
        if !is_gone {
            details.warnings.push(format!(
                "Bucket `{name}` existed already, and keeps its keys."
            ));
        } else if wanted.conflict != bucket.conflict {
            details.warnings.push(format!(
                "This replaced the empty `linearizable` bucket `{name}` of --resp-buckets. Most Redis commands need that conflict mode."
            ));
        }
        Ok(details)
    });
    replacement.await?
}

/// Returns whether the update asks for a creation, or has settings that this bucket cannot take at once.
fn creates(update: &api::BucketUpdate, config: &Config, bucket: &Bucket) -> bool {
    let wanted = &update.settings;
    let moves = |replicas: &Replicas| *replicas != config.placement(bucket);
    // An id shows that the client has read the bucket, and means to change it.
    update.create
        || wanted.id.is_none()
            && wanted.conflict.is_some_and(|conflict| {
                conflict != bucket.conflict
                    || wanted
                        .colocate
                        .is_some_and(|it| it != config.layout(bucket.id).colocate)
                    || wanted.n.is_some_and(|n| n != bucket.n)
                    || update.replicas.as_ref().is_some_and(moves)
            })
}

/// Returns whether the bucket is gone, perhaps through a concurrent request.
async fn delete_if_unused(
    handle: &Handle,
    client: Requester,
    config: &Config,
    bucket: &Bucket,
) -> Result<bool, Failure> {
    let name = &bucket.name;
    if is_unused(handle, name).await != Some(true) {
        return Ok(admin::status(handle)
            .await?
            .config
            .bucket_by_id(bucket.id)
            .is_none());
    }
    let set_read_only = |wanted| {
        change(handle, client, bucket.id, move |config, bucket| {
            BucketChange::Put {
                name: bucket.name.clone(),
                settings: BucketSettings {
                    sets_quorums: (false, false),
                    read_only: Some(wanted),
                    ..BucketSettings::of(bucket)
                },
                version: Some(config.version),
            }
        })
    };
    let Some(ring) = set_read_only(true).await? else {
        return Ok(true);
    };
    let drained = read_only::wait(handle, config, bucket.id, ring, true).await;
    if drained.is_ok() && is_unused(handle, name).await == Some(true) {
        let delete = |_: &Config, bucket: &Bucket| BucketChange::Delete {
            name: bucket.name.clone(),
        };
        change(handle, client, bucket.id, delete).await?;
        return Ok(true);
    }
    Ok(set_read_only(false).await?.is_none())
}

/// Commits a change of the bucket with this id. Returns `None` if a concurrent request has deleted it.
async fn change(
    handle: &Handle,
    client: Requester,
    id: BucketId,
    build: impl Fn(&Config, &Bucket) -> BucketChange,
) -> Result<Option<RingVersion>, AdminError> {
    let request = || async {
        let AdminReply::Status(status) = handle.admin(AdminRequest::Status).await? else {
            return Err(AdminError::NotServing);
        };
        let Some(bucket) = status.config.bucket_by_id(id) else {
            let name = String::new();
            return Err(AdminError::NoBucket { name });
        };
        Ok((AdminRequest::Bucket(build(&status.config, bucket)), ()))
    };
    match config_update::commit(handle, client, request).await {
        Ok((AdminReply::Committed { ring, .. }, ())) => Ok(Some(ring)),
        Ok(_) | Err(AdminError::NoBucket { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns whether the bucket has neither a key nor a snapshot, or `None` if that cannot be read.
async fn is_unused(handle: &Handle, name: &str) -> Option<bool> {
    let (keys, timeout) = (handle.keys(), handle.settings().deadline_max);
    let (caller, trace) = (
        &Caller::internal(),
        &crate::metrics::background_id("buckets"),
    );
    let request = Request {
        caller,
        trace,
        timeout,
    };
    let bucket = keys.bucket(name).ok()?;
    let mut scan = keys
        .list(request, bucket, Bytes::new(), None, None, 1)
        .ok()?;
    let (listed, next) = scan.page(timeout).await.ok()?;
    let snapshots = keys.snapshots(request).await.ok()?.snapshots;
    let has_snapshot = snapshots
        .iter()
        .flat_map(|it| &it.buckets)
        .any(|it| it == name);
    Some(listed.is_empty() && next.is_none() && !has_snapshot)
}
