//! Computes the config that creates, changes or deletes a bucket.

use std::sync::Arc;

use torc_ring::config::is_bucket_name;
use torc_ring::{Bucket, BucketId, Config, ConfigError, RingChange};

use super::{Handler, check_version};
use crate::io::admin::{AdminError, BucketChange, BucketSettings};

impl Handler<'_> {
    pub(super) fn with_bucket(
        &mut self,
        latest: &Arc<Config>,
        change: BucketChange,
    ) -> Result<Config, AdminError> {
        match change {
            BucketChange::Delete { name } if latest.bucket(&name).is_none() => {
                Err(AdminError::NoBucket { name })
            }
            BucketChange::Delete { name } => Ok(latest.without_bucket(&name)),
            BucketChange::Put {
                name,
                settings,
                version,
            } => {
                check_version(version, latest)?;
                let mut next = self.with_settings(latest, name.clone(), &settings)?;
                next.record_chosen_quorums(&name, settings.sets_quorums);
                Ok(next)
            }
        }
    }

    fn with_settings(
        &mut self,
        latest: &Arc<Config>,
        name: String,
        settings: &BucketSettings,
    ) -> Result<Config, AdminError> {
        let mut buckets = latest.buckets.clone();
        if !is_bucket_name(&name) {
            return Err(ConfigError::BadBucketName { name }.into());
        }
        let Some(bucket) = buckets.iter_mut().find(|bucket| bucket.name == name) else {
            let id = latest.next_bucket;
            let mut bucket = Bucket::new(id, &name);
            settings.apply_to(&mut bucket);
            if !bucket.replicas.is_empty() {
                bucket.replicas.check_fit(&latest.current)?;
                bucket.n = bucket.replicas.total();
            }
            buckets.push(bucket);
            let mut next = latest.with_buckets(buckets, BucketId(id.0 + 1));
            next.set_initial_layout(id, settings.ordered, settings.colocate.unwrap_or(0));
            next.set_initial_change_log(id, settings.changes.unwrap_or(0));
            next.inherit_revision_floor(&name);
            next.set_read_only(id, settings.read_only.unwrap_or(false));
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
        let read_only = settings
            .read_only
            .filter(|it| *it != latest.is_read_only(id));
        let changes = settings
            .changes
            .filter(|it| *it != latest.change_log_bytes(id));
        let needs_drain = ordered.is_some() || changes.is_some();
        let (before, n) = (bucket.clone(), settings.n);
        settings.apply_to(bucket);
        if before.replicas != settings.replicas {
            let (r, w) = (settings.r, settings.w);
            let replicas = settings.replicas.clone();
            if *bucket
                != (Bucket {
                    n,
                    r,
                    w,
                    replicas,
                    ..before
                })
                || needs_drain
                || read_only.is_some()
            {
                return Err(AdminError::RegionsAlone { name });
            }
            let replicas = latest.placement(bucket);
            let (r, w) = (Some(r), Some(w));
            return self.staged(
                latest,
                &[RingChange::Regions {
                    bucket: name,
                    replicas,
                    r,
                    w,
                }],
            );
        }
        if before.n != n {
            if *bucket != (Bucket { n, ..before }) || needs_drain || read_only.is_some() {
                return Err(AdminError::ReplicasAlone { name });
            }
            return self.staged(latest, &[RingChange::Replicas { bucket: name, n }]);
        }
        // An unchanged bucket is proposed too: only a majority can confirm that it is current.
        let mut next = latest.with_buckets(buckets, latest.next_bucket);
        // A new ring version would restart the running change.
        if needs_drain && latest.target.is_some() {
            return Err(AdminError::Busy(Box::new(self.status(latest))));
        }
        if let Some(ordered) = ordered {
            next.set_ordered(id, ordered);
        }
        // Allowed during a ring change, which then starts its comparisons again: writes must not wait for its end.
        if let Some(read_only) = read_only {
            next.set_read_only(id, read_only);
        }
        if let Some(bytes_max) = changes {
            next.set_change_log(id, bytes_max);
        }
        Ok(next)
    }
}
