//! Computes the config that creates, changes or deletes a bucket.

use std::sync::Arc;

use torc_ring::config::is_bucket_name;
use torc_ring::{Bucket, BucketId, Config, ConfigError, RingChange};

use super::Cluster;
use super::admin::is_still;
use crate::io::admin::{AdminError, BucketChange};
use crate::types::time::Now;

impl Cluster {
    pub(super) fn with_bucket(
        &mut self,
        latest: &Arc<Config>,
        change: BucketChange,
        now: Now,
    ) -> Result<Config, AdminError> {
        let mut buckets = latest.buckets.clone();
        let (name, settings) = match change {
            BucketChange::Delete { name } if latest.bucket(&name).is_none() => {
                return Err(AdminError::NoBucket { name });
            }
            BucketChange::Delete { name } => return Ok(latest.without_bucket(&name)),
            BucketChange::Put {
                name,
                settings,
                version,
            } => {
                is_still(version, latest)?;
                (name, settings)
            }
        };
        if !is_bucket_name(&name) {
            return Err(ConfigError::BadBucketName { name }.into());
        }
        let Some(bucket) = buckets.iter_mut().find(|bucket| bucket.name == name) else {
            let id = latest.next_bucket;
            let mut bucket = Bucket::new(id, &name);
            settings.apply_to(&mut bucket);
            buckets.push(bucket);
            let mut next = latest.with_buckets(buckets, BucketId(id.0 + 1));
            next.set_initial_layout(id, settings.ordered, settings.colocate.unwrap_or(0));
            next.inherit_revision_floor(&name);
            return Ok(next);
        };
        let id = bucket.id;
        if bucket.conflict != settings.conflict {
            return Err(AdminError::ConflictMode { name });
        }
        if settings
            .colocate
            .is_some_and(|it| it != latest.layout(id).colocate)
        {
            return Err(AdminError::Colocate { name });
        }
        let ordered = settings.ordered.filter(|it| *it != latest.is_ordered(id));
        let (before, n) = (bucket.clone(), settings.n);
        settings.apply_to(bucket);
        if before.n != n {
            if *bucket != (Bucket { n, ..before }) || ordered.is_some() {
                return Err(AdminError::ReplicasAlone { name });
            }
            return self.staged(latest, &[RingChange::Replicas { bucket: name, n }], now);
        }
        // An unchanged bucket is proposed too: only a majority can confirm that it is current.
        let mut next = latest.with_buckets(buckets, latest.next_bucket);
        if let Some(ordered) = ordered {
            // A new ring version would restart the running change.
            if latest.target.is_some() {
                return Err(AdminError::Busy(Box::new(self.status(latest, now))));
            }
            next.set_ordered(id, ordered);
        }
        Ok(next)
    }
}
