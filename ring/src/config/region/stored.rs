//! The region fields of a config. They are encoded separately, so that a config without regions keeps its bytes.

use serde::{Deserialize, Serialize};

use super::{DEFAULT_REGION, Replicas};
use crate::config::{BucketId, Config};

/// The fields of a config that its own `Serialize` omits for regions. The type is frozen once released.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredRegions {
    first: String,
    /// Of the current members, then of the target members.
    members: Vec<String>,
    /// Of the current tables, then of the target tables.
    tables: Vec<String>,
    buckets: Vec<Replicas>,
    target: Vec<(BucketId, Replicas)>,
}

impl Config {
    /// Returns whether any region field differs from its default.
    #[must_use]
    pub fn uses_regions(&self) -> bool {
        let mut tables = self.tables.iter().chain(&self.target_tables);
        let mut members = self.current.iter().chain(self.target.iter().flatten());
        self.first_region != DEFAULT_REGION
            || members.any(|member| member.region != DEFAULT_REGION)
            || tables.any(|table| table.region() != DEFAULT_REGION)
            || self.buckets.iter().any(|it| !it.replicas.is_empty())
            || !self.target_regions.is_empty()
    }

    /// Returns the region fields for encoding.
    #[must_use]
    pub fn stored_regions(&self) -> StoredRegions {
        let members = self.current.iter().chain(self.target.iter().flatten());
        let tables = self.tables.iter().chain(&self.target_tables);
        StoredRegions {
            first: self.first_region.clone(),
            members: members.map(|member| member.region.clone()).collect(),
            tables: tables.map(|table| table.region().to_owned()).collect(),
            buckets: self.buckets.iter().map(|it| it.replicas.clone()).collect(),
            target: self.target_regions.clone(),
        }
    }

    /// Sets the region fields after decoding. Lists of the wrong length show when the config is encoded again.
    pub fn restore_regions(&mut self, stored: StoredRegions) {
        self.first_region = stored.first;
        self.target_regions = stored.target;
        let members = self.current.iter_mut();
        let members = members.chain(self.target.iter_mut().flatten());
        for (member, region) in members.zip(stored.members) {
            member.region = region;
        }
        let tables = self.tables.iter_mut().chain(&mut self.target_tables);
        for (table, region) in tables.zip(stored.tables) {
            table.region = region;
        }
        for (bucket, replicas) in self.buckets.iter_mut().zip(stored.buckets) {
            bucket.replicas = replicas;
        }
    }
}
