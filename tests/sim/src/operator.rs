//! Operator actions on a running cluster. Each goes to one node, and has no effect if that node is down, cut off or
//! busy.

use std::sync::Arc;

use torc_protocol::cluster_admin::{AdminRequest, BucketChange, BucketSettings};
use torc_protocol::cluster_io::ClusterInput;
use torc_ring::change_log::CHANGE_LOG_BYTES_MIN;
use torc_ring::{Bucket, Config, Quorum};

use crate::plan::LARGE_LOG;
use crate::world::{BUCKET, World};

impl World {
    /// Requests a new config with the same members: a new ring version, or a bucket change.
    pub(crate) fn new_config(&mut self, node: usize) {
        let this = &self.nodes[node];
        let Some(latest) = this.latest().filter(|_| this.serving).cloned() else {
            return;
        };
        if self.rng.chance(600) {
            self.count("fault: new ring version");
            let config = Arc::new(latest.reissued());
            self.cluster_input(node, ClusterInput::Propose(config));
            return;
        }
        let Some(first) = latest.bucket_by_id(BUCKET) else {
            return;
        };
        let change = if self.plan.toggles_index() && self.rng.chance(700) {
            self.count("fault: index added or removed");
            BucketChange::Put {
                name: first.name.clone(),
                settings: BucketSettings {
                    ordered: Some(!latest.is_ordered(BUCKET)),
                    ..BucketSettings::of(first)
                },
                version: None,
            }
        } else if self.plan.follows_changes()
            && (latest.change_log(BUCKET).is_none() || self.rng.chance(100))
        {
            self.count("fault: change log resized");
            BucketChange::Put {
                name: first.name.clone(),
                settings: BucketSettings {
                    changes: Some(
                        self.rng
                            .pick(&[0, CHANGE_LOG_BYTES_MIN, LARGE_LOG, LARGE_LOG]),
                    ),
                    ..BucketSettings::of(first)
                },
                version: None,
            }
        } else if self.rng.chance(300) {
            self.count("fault: other settings");
            self.change_settings(first)
        } else {
            self.create_or_delete_bucket(&latest, first)
        };
        self.admin_request(node, AdminRequest::Bucket(change));
    }

    /// Changes the settings of the permanent bucket, except those that move data.
    fn change_settings(&mut self, bucket: &Bucket) -> BucketChange {
        let (one, majority, all) = (Quorum::One, Quorum::Quorum, Quorum::All);
        let (mut r, mut w) = self.rng.pick(&[
            (majority, majority),
            (majority, majority),
            (one, all),
            (all, one),
            (one, one),
        ]);
        if self.plan.regions.is_some() && !self.has_registers() {
            let (local, each) = (Quorum::LOCAL, Quorum::EACH);
            (r, w) = self.rng.pick(&[
                (r, w),
                (local, local),
                (local, each),
                (each, local),
                (local, all),
                (one, local),
            ]);
            // Consumers are guaranteed an order only while their read quorum is unchanged.
            if self.plan.follows_changes() {
                r = bucket.r;
            }
        }
        BucketChange::Put {
            name: bucket.name.clone(),
            settings: BucketSettings {
                r,
                w,
                ttl_ms: (self.plan.ttl && self.rng.chance(300)).then(|| self.rng.between(1, 3_000)),
                sloppy: self.plan.sloppy && self.rng.chance(500),
                ..BucketSettings::of(bucket)
            },
            version: None,
        }
    }

    /// Creates or deletes a bucket. New buckets sometimes reuse the names of earlier ones.
    fn create_or_delete_bucket(&mut self, latest: &Config, first: &Bucket) -> BucketChange {
        let others: Vec<&Bucket> = latest.buckets.iter().filter(|b| b.id != first.id).collect();
        if !others.is_empty() && self.rng.chance(300 + 300 * others.len() as u64) {
            self.count("fault: bucket deleted");
            let name = self.rng.pick(&others).name.clone();
            return BucketChange::Delete { name };
        }
        self.count("fault: new bucket");
        BucketChange::Put {
            name: format!("x{}", self.rng.below(5)),
            // With fewer replicas, the bucket could lack a majority from the start if members are lost.
            settings: BucketSettings {
                ttl_ms: None,
                changes: (self.plan.follows_changes() && self.rng.chance(500)).then_some(LARGE_LOG),
                ..BucketSettings::of(first)
            },
            version: None,
        }
    }

    /// Sends competing config changes to several nodes at the same time.
    pub(crate) fn new_configs(&mut self, node: usize) {
        self.new_config(node);
        for other in 0..self.nodes.len() {
            if other != node && self.rng.chance(500) {
                self.new_config(other);
            }
        }
    }
}
