//! Backup and restore state. It is part of the config, so it outlives any node.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::config::extensions::Section;
use crate::config::revisions::REVISION_FLOOR_MAX;
use crate::config::version::Feature;
use crate::config::{BUCKETS_MAX, Bucket, BucketId, Config, ConflictMode, is_bucket_name};

/// Maximum length of the identifiers in an [`UnfinishedRestore`], in bytes.
const ID_BYTES_MAX: usize = 64;
/// Allowance for the revisions that counted up from a floor while it was ahead of the clock.
const REVISIONS_ABOVE_FLOOR: u64 = 1_000_000_000;

/// The `backups` section of the config.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backups {
    /// When each bucket's last backup completed, in seconds since 1970.
    pub completed: BTreeMap<BucketId, u64>,
    /// Unfinished restores, by the name of the target bucket, which need not exist yet.
    pub restores: BTreeMap<String, UnfinishedRestore>,
    /// Revision floors of deleted buckets, by name. Beyond [`BUCKETS_MAX`], the lowest are dropped.
    deleted_floors: BTreeMap<String, u64>,
}

/// A restore that is running or was interrupted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnfinishedRestore {
    /// The id of its backup.
    pub backup: String,
    /// Identifies its choice of buckets and keys.
    pub job: String,
}

impl Section for Backups {
    const FEATURE: Feature = Feature::Backups;

    fn validate(&self, _config: &Config) -> Result<(), String> {
        let sizes = [
            self.completed.len(),
            self.restores.len(),
            self.deleted_floors.len(),
        ];
        if sizes.iter().any(|&size| size > BUCKETS_MAX) {
            return Err(format!("it describes more than {BUCKETS_MAX} buckets"));
        }
        let mut names = self.restores.keys().chain(self.deleted_floors.keys());
        if !names.all(|name| is_bucket_name(name)) {
            return Err("a bucket name is 1 to 64 characters of a-z, 0-9, _ and -".to_owned());
        }
        let is_id = |id: &str| {
            (1..=ID_BYTES_MAX).contains(&id.len())
                && id.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
        };
        let mut restores = self.restores.values();
        if !restores.all(|restore| is_id(&restore.backup) && is_id(&restore.job)) {
            return Err(format!(
                "`backup` and `job` are 1 to {ID_BYTES_MAX} letters, digits and hyphens"
            ));
        }
        Ok(())
    }

    fn retain_buckets(&mut self, buckets: &[Bucket]) {
        self.completed
            .retain(|id, _| buckets.iter().any(|bucket| bucket.id == *id));
    }
}

impl Config {
    /// Returns the next config, without this bucket. That ends its restore, if one is unfinished. Its
    /// revision floor is kept for [`Config::inherit_revision_floor`].
    #[must_use]
    pub fn without_bucket(&self, name: &str) -> Self {
        let mut buckets = self.buckets.clone();
        buckets.retain(|bucket| bucket.name != name);
        let mut next = self.with_buckets(buckets, self.next_bucket);
        let backups = &mut next.extensions.backups;
        backups.restores.remove(name);
        let floor = self
            .linearizable_bucket(name)
            .map_or(0, |id| self.extensions.revision_floors.of(id));
        if floor > 0 && self.supports(Feature::Backups) {
            let floors = &mut backups.deleted_floors;
            floors.insert(name.to_owned(), floor);
            if floors.len() > BUCKETS_MAX
                && let Some((lowest, _)) = floors.iter().min_by_key(|(_, floor)| **floor)
            {
                floors.remove(&lowest.clone());
            }
        }
        next
    }

    /// Starts the revisions of a new `linearizable` bucket above those of a deleted one of its name.
    pub fn inherit_revision_floor(&mut self, name: &str) {
        if let Some(id) = self.linearizable_bucket(name)
            && let Some(floor) = self.extensions.backups.deleted_floors.remove(name)
        {
            let floor = floor.saturating_add(REVISIONS_ABOVE_FLOOR);
            let floors = &mut self.extensions.revision_floors;
            floors.raise(id, floor.min(REVISION_FLOOR_MAX));
        }
    }

    fn linearizable_bucket(&self, name: &str) -> Option<BucketId> {
        self.bucket(name)
            .filter(|bucket| bucket.conflict == ConflictMode::Linearizable)
            .map(|bucket| bucket.id)
    }
}
