//! Settings of `linearizable` buckets.

use torc_protocol::cluster_admin::AdminError;
use torc_ring::revisions::REVISION_FLOOR_MAX;
use torc_ring::{Bucket, Config, ConfigError, ConflictMode, Feature, Quorum};

use super::admin::Failure;
use super::config_update::update_extensions_by;
use super::{Handle, Requester};

/// Refuses settings that do not fit the bucket's conflict mode.
pub(super) fn check_settings(
    config: &Config,
    bucket: &Bucket,
    revision_floor: Option<u64>,
) -> Result<(), Failure> {
    let is_linearizable = bucket.conflict == ConflictMode::Linearizable;
    if revision_floor.is_some_and(|floor| !is_linearizable || floor > REVISION_FLOOR_MAX) {
        return Err(Failure::Invalid(format!(
            "`revision_floor` is only for `linearizable` buckets, and must not exceed {REVISION_FLOOR_MAX}"
        )));
    }
    if bucket.conflict == ConflictMode::Siblings {
        config
            .require(Feature::Siblings)
            .map_err(AdminError::from)?;
    }
    if !is_linearizable {
        return Ok(());
    }
    config
        .require(Feature::Linearizable)
        .map_err(AdminError::from)?;
    if [bucket.r, bucket.w].contains(&Quorum::LOCAL) {
        return Err(ConfigError::LocalLinearizable.into());
    }
    if bucket.sloppy || !bucket.r.is_majority(bucket.n) || !bucket.w.is_majority(bucket.n) {
        let detail = "a `linearizable` bucket needs a majority of each key's replicas: `r` and \
            `w` cannot be lower, and `sloppy` must be false";
        return Err(Failure::Invalid(detail.to_owned()));
    }
    Ok(())
}

/// Raises a bucket's revision floor to at least `floor`, and returns the new one.
pub(super) async fn raise_revision_floor(
    handle: &Handle,
    client: Requester,
    name: &str,
    floor: u64,
) -> Result<u64, AdminError> {
    update_extensions_by(handle, client, |config, extensions| {
        let bucket = config.bucket(name).ok_or_else(|| AdminError::NoBucket {
            name: name.to_owned(),
        })?;
        extensions.revision_floors.raise(bucket.id, floor);
        Ok(extensions.revision_floors.of(bucket.id))
    })
    .await
}
