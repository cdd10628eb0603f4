//! What operators do to a cluster while it runs. Each act goes to one node, which may be down, cut off or
//! busy: then nothing comes of it.

use std::sync::Arc;

use torc_protocol::cluster_admin::{AdminRequest, BucketChange, BucketSettings};
use torc_protocol::cluster_io::ClusterInput;
use torc_ring::change_log::CHANGE_LOG_BYTES_MIN;
use torc_ring::{Bucket, Config, Quorum};

use crate::plan::LARGE_LOG;
use crate::world::{BUCKET, World};

impl World {
    /// A new config with the same members: a new ring version, or other buckets.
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
            self.other_settings(first)
        } else {
            self.other_buckets(&latest, first)
        };
        self.wish(node, AdminRequest::Bucket(change));
    }

    /// The bucket that stays gets other settings, but for those that move data.
    fn other_settings(&mut self, bucket: &Bucket) -> BucketChange {
        let (one, most, all) = (Quorum::One, Quorum::Quorum, Quorum::All);
        let (mut r, mut w) = self.rng.pick(&[
            (most, most),
            (most, most),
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
            // Consumers are promised an order only while the quorum of their reads stays.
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

    /// A bucket comes or goes. Those that come have names of earlier ones now and then.
    fn other_buckets(&mut self, latest: &Config, first: &Bucket) -> BucketChange {
        let others: Vec<&Bucket> = latest.buckets.iter().filter(|b| b.id != first.id).collect();
        if !others.is_empty() && self.rng.chance(300 + 300 * others.len() as u64) {
            self.count("fault: bucket deleted");
            let name = self.rng.pick(&others).name.clone();
            return BucketChange::Delete { name };
        }
        self.count("fault: new bucket");
        BucketChange::Put {
            name: format!("x{}", self.rng.below(5)),
            // With fewer owners it could be without a majority from the start, where members are lost.
            settings: BucketSettings {
                ttl_ms: None,
                changes: (self.plan.follows_changes() && self.rng.chance(500)).then_some(LARGE_LOG),
                ..BucketSettings::of(first)
            },
            version: None,
        }
    }

    /// Several operators want something else at the same time, each of another node.
    pub(crate) fn new_configs(&mut self, node: usize) {
        self.new_config(node);
        for other in 0..self.nodes.len() {
            if other != node && self.rng.chance(500) {
                self.new_config(other);
            }
        }
    }
}
