//! Checks the settings of a request for a bucket, and applies them to a config's bucket without committing anything.

use torc_client::api;
use torc_protocol::cluster_admin::{AdminError, BucketSettings};
use torc_ring::change_log::{CHANGE_LOG_BYTES_MAX, CHANGE_LOG_BYTES_MIN};
use torc_ring::config::REPLICAS_MAX;
use torc_ring::layout::COLOCATE_MAX;
use torc_ring::{Bucket, BucketId, Config, ConfigError, Feature, Quorum};

use super::admin::Failure;
use super::{quotas, regions, registers};
use crate::config::parse_size;

/// A request whose fields are each valid.
#[allow(clippy::option_option, reason = "`null` differs from an omitted field")]
pub(super) struct ParsedUpdate<'a> {
    name: &'a str,
    update: &'a api::BucketUpdate,
    r: Option<Quorum>,
    w: Option<Quorum>,
    ttl: Option<Option<u64>>,
    pub(super) changes: Option<u64>,
    pub(super) quota: Option<Option<u64>>,
}

impl<'a> ParsedUpdate<'a> {
    pub(super) fn new(name: &'a str, update: &'a api::BucketUpdate) -> Result<Self, Failure> {
        let written = &update.settings;
        if let Some(other) = written.name.as_ref().filter(|other| *other != name) {
            let detail = format!(
                "`name` is {other:?}, but the path names bucket `{name}`: buckets cannot be renamed"
            );
            return Err(Failure::Invalid(detail));
        }
        if let Some(n) = written.n.filter(|&n| n == 0 || n > REPLICAS_MAX) {
            return Err(ConfigError::BadReplicas { n }.into());
        }
        if written.colocate.is_some_and(|it| it > COLOCATE_MAX) {
            return Err(Failure::Invalid(format!(
                "`colocate` must be from 0 to {COLOCATE_MAX}"
            )));
        }

        let ttl = written
            .ttl
            .as_ref()
            .map(|ttl| ttl.as_deref().map(ttl_ms).transpose());
        let changes = update
            .changes
            .as_ref()
            .map(|size| change_log_bytes(size.as_deref()));
        let quota = update
            .quota
            .as_ref()
            .map(|size| quotas::parse(size.as_deref()));
        Ok(Self {
            name,
            update,
            r: written.r.clone().map(Quorum::try_from).transpose()?,
            w: written.w.clone().map(Quorum::try_from).transpose()?,
            ttl: ttl.transpose()?,
            changes: changes.transpose()?,
            quota: quota.transpose()?,
        })
    }

    /// Returns the changed or new bucket, and the settings to propose for it. A new one has the id 0.
    pub(super) fn apply(&self, config: &Config) -> Result<(Bucket, BucketSettings), Failure> {
        let (name, update, written) = (self.name, self.update, &self.update.settings);
        let mut bucket = match config.bucket(name) {
            Some(_) if update.create => return Err(Failure::BucketExists(name.to_owned())),
            Some(bucket) => bucket.clone(),
            None => Bucket::new(BucketId(0), name),
        };
        bucket.conflict = written.conflict.unwrap_or(bucket.conflict);
        regions::place(config, &mut bucket, written.n, update.replicas.as_ref())?;
        bucket.r = self.r.unwrap_or(bucket.r);
        bucket.w = self.w.unwrap_or(bucket.w);
        bucket.ttl_ms = self.ttl.unwrap_or(bucket.ttl_ms);
        bucket.read_repair = written.read_repair.unwrap_or(bucket.read_repair);
        bucket.sloppy = written.sloppy.unwrap_or(bucket.sloppy);
        registers::check_settings(config, &bucket, written.revision_floor)?;
        if self.quota.flatten().is_some() {
            config.require(Feature::Quotas).map_err(AdminError::from)?;
        }
        let settings = BucketSettings {
            sets_quorums: (self.r.is_some(), self.w.is_some()),
            ordered: written.ordered,
            colocate: written.colocate,
            read_only: update.read_only,
            changes: self.changes,
            ..BucketSettings::of(&bucket)
        };
        Ok((bucket, settings))
    }

    /// Returns the bucket that the request would create after a deletion of the existing one, or its refusal.
    pub(super) fn replacement(&self, config: &Config) -> Result<Bucket, Failure> {
        let config = config.without_bucket(self.name);
        let id = config.next_bucket;
        let bucket = Bucket {
            id,
            ..self.apply(&config)?.0
        };
        if !bucket.replicas.is_empty() {
            bucket
                .replicas
                .check_fit(&config.current)
                .map_err(AdminError::from)?;
        }
        let buckets = config.buckets.iter().chain([&bucket]).cloned().collect();
        let mut next = config.with_buckets(buckets, BucketId(id.0 + 1));
        let written = &self.update.settings;
        next.set_initial_layout(id, written.ordered, written.colocate.unwrap_or(0));
        next.set_initial_change_log(id, self.changes.unwrap_or(0));
        next.validate().map_err(AdminError::from)?;
        Ok(bucket)
    }
}

/// Parses the setting `changes`; 0 turns it off.
fn change_log_bytes(size: Option<&str>) -> Result<u64, Failure> {
    let Some(size) = size.filter(|size| !size.eq_ignore_ascii_case("off")) else {
        return Ok(0);
    };
    parse_size(size)
        .filter(|bytes| (CHANGE_LOG_BYTES_MIN..=CHANGE_LOG_BYTES_MAX).contains(bytes))
        .ok_or_else(|| {
            Failure::Invalid(
                "`changes` must be a size from 4KiB to 1TiB, such as 256MiB, or `off`".into(),
            )
        })
}

fn ttl_ms(text: &str) -> Result<u64, Failure> {
    crate::config::parse_ttl(text)
        .map(|ttl| ttl.as_millis() as u64)
        .ok_or_else(|| {
            Failure::Invalid(
                "`ttl` must be a positive duration, such as 60 (seconds), 1h30m or 7d".into(),
            )
        })
}
