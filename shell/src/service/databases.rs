//! The buckets behind Redis's database numbers.
//!
//! `resp_buckets` names the first ones. The others are named after database 0, and are created when they are first used.
//!
//! Release 0.4.0 had only the named ones, so a client that ignored its failed `SELECT` has its keys in another database.
//! Invariant: such a cluster offers the others only once its config shows that it has switched, so all nodes agree.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::sync::Mutex;
use torc_client::api::BucketUpdate;
use torc_protocol::cluster_admin::AdminError;
use torc_redis::Error;
use torc_ring::{Config, ConflictMode, Feature};

use super::admin::{self, Failure};
use super::{Handle, Requester};
use crate::config::format_size;
use crate::logs::{info, warn};
use crate::runtime::RuntimeHandle;

/// The number of databases of a Redis with its default settings.
const DATABASES_MIN: usize = 16;
/// Leaves room for `-db15` in a bucket's name.
const STEM_LEN_MAX: usize = 59;

#[derive(Debug)]
pub struct Databases {
    handle: Handle,
    names: Vec<String>,
    /// Held during a creation, so that a crowd of clients proposes it once.
    creating: Arc<Mutex<()>>,
}

/// A derived name is never a configured one, or two databases would share their keys.
fn names(configured: &[String]) -> Vec<String> {
    let stem = &configured[0];
    let derive = |number| {
        let mut name = format!("{stem:.STEM_LEN_MAX$}-db{number}");
        let (mut attempt, stem_len) = (1, STEM_LEN_MAX - "-16".len());
        while configured.contains(&name) {
            attempt += 1;
            name = format!("{stem:.stem_len$}-db{number}-{attempt}");
        }
        name
    };
    let derived = (configured.len()..DATABASES_MIN).map(derive);
    configured.iter().cloned().chain(derived).collect()
}

/// Returns whether the upgrade from 0.4.0 is still to be finalized.
pub(super) fn predates_implicit(config: &Config) -> bool {
    !config.supports(Feature::AbsentMembers)
}

/// Returns whether the cluster offers the databases with these `implicit` buckets. Release 0.5.0 offered them at once,
/// and has created the bucket of any that was used.
fn has_switched(config: &Config, implicit: &[String]) -> bool {
    !predates_implicit(config) || implicit.iter().any(|name| config.bucket(name).is_some())
}

/// Returns advice if a client of this node would lose sight of its keys at the switch.
pub(super) fn ignored_select(handle: &RuntimeHandle) -> Option<String> {
    let (settings, view) = (handle.settings(), handle.view()?);
    let ignored = handle.tenants().ignored_selects.load(Relaxed);
    let number = (0..DATABASES_MIN).find(|number| ignored & (1 << number) != 0)?;
    let (names, listed) = (names(&settings.resp_buckets), settings.resp_buckets.len());
    (!has_switched(&view.config, &names[listed..])).then(|| {
        format!(
            "A Redis client of {} ignores that `SELECT {number}` fails, and would find database {number} empty after the upgrade. \
             To keep its keys, make it select the database that has them, or name their bucket for database {number} in `resp_buckets`. \
             To switch to 16 databases, run `torc bucket create {} --conflict linearizable` once every node runs the new binary.",
            settings.name, names[number]
        )
    })
}

impl Databases {
    pub fn new(handle: Handle) -> Self {
        Self {
            names: names(&handle.settings().resp_buckets),
            creating: Arc::default(),
            handle,
        }
    }

    /// Returns the bucket of each database.
    pub fn names(&self) -> &[String] {
        &self.names
    }

    /// Returns how many databases a client can select.
    pub fn count(&self) -> usize {
        let listed = self.handle.settings().resp_buckets.len();
        match self.handle.view() {
            Some(view) if !has_switched(&view.config, &self.names[listed..]) => listed,
            _ => self.names.len(),
        }
    }

    /// Records that a client has used keys although it could not select this implicit database.
    pub fn on_ignored_select(&self, number: usize) {
        let runtime = self.handle.runtime();
        let ignored = &runtime.tenants().ignored_selects;
        ignored.fetch_or(1 << number, Relaxed);
    }

    /// Returns whether torc creates this database's bucket, because `resp_buckets` does not name it.
    pub fn is_implicit(&self, number: usize) -> bool {
        number >= self.handle.settings().resp_buckets.len()
    }

    /// Creates the bucket of an implicit database, unless it exists. The caller must authorize that.
    pub async fn create(&self, number: usize, timeout: Duration) -> Result<(), Error> {
        let created = async {
            let turn = Arc::clone(&self.creating).lock_owned().await;
            let (handle, name) = (self.handle.clone(), self.names[number].clone());
            // A task of its own, so that a timeout does not leave the bucket without its quota.
            let task = tokio::spawn(async move {
                let _turn = turn;
                create(&handle, name).await
            });
            task.await
        };
        match tokio::time::timeout(timeout, created).await {
            Ok(Ok(result)) => result,
            _ => Err(not_created_yet(&self.names[number])),
        }
    }

    /// Returns how many replicas have a write to this database when it is acknowledged.
    pub fn write_quorum(&self, number: usize) -> Option<usize> {
        let view = self.handle.view()?;
        let (config, names) = (&view.config, &self.names);
        let bucket = config.bucket(&names[number]).or(config.bucket(&names[0]))?;
        let replicas = usize::from(bucket.n).min(config.current.len());
        Some(match bucket.conflict {
            ConflictMode::Linearizable => replicas / 2 + 1,
            _ if bucket.w.is_regional() => {
                let smallest_region = bucket.replicas.iter().map(|(_, count)| count).min();
                bucket
                    .w
                    .required(smallest_region.map_or(replicas, usize::from))
            }
            _ => bucket.w.required(replicas),
        })
    }
}

/// Creates a `linearizable` bucket with the replicas and the quota of database 0.
async fn create(handle: &Handle, name: String) -> Result<(), Error> {
    let view = handle.view().ok_or_else(|| not_created_yet(&name))?;
    let (config, mut update) = (&view.config, BucketUpdate::default());
    if config.bucket(&name).is_some() {
        return Ok(());
    }
    (update.create, update.settings.conflict) = (true, Some(ConflictMode::Linearizable));
    if let Some(first) = config.bucket(&handle.settings().resp_buckets[0]) {
        if config.is_read_only(first.id) {
            let message = format!("bucket `{name}` is not created while database 0 is read-only");
            return Err(Error::new(423, "READONLY", message));
        }
        let quota = config.extensions.quotas.of(first.id);
        update.settings.n = Some(first.n);
        update.replicas = Some(first.replicas.clone()).filter(|it| !it.is_empty());
        update.quota = quota.map(|bytes| Some(format_size(bytes)));
    }
    let cannot = |detail| format!("cannot create bucket `{name}` for this database: {detail}");
    match admin::put_bucket(handle, Requester::default(), name.clone(), update).await {
        Ok(_) => info!(bucket = name, "created the bucket of a Redis database"),
        Err(Failure::BucketExists(_)) => {}
        Err(Failure::Incomplete { done, error }) => warn!(bucket = name, %error, "{done}"),
        Err(
            Failure::Invalid(detail)
            | Failure::Refused {
                error: AdminError::Config(_) | AdminError::Stage(_) | AdminError::NotFinalized(_),
                detail,
            },
        ) => return Err(Error::limit(cannot(detail))),
        Err(Failure::Refused { detail, .. }) => return Err(Error::try_again(503, cannot(detail))),
        Err(_) => return Err(not_created_yet(&name)),
    }
    Ok(())
}

pub fn not_created_yet(name: &str) -> Error {
    let reason = format!("bucket `{name}` of this database is being created");
    Error::try_again(503, reason)
}

#[cfg(test)]
mod tests {
    use torc_ring::config::is_bucket_name;

    use super::names;

    #[test]
    fn derived_name_avoids_the_configured_ones() {
        let all = names(&["redis", "redis-db3", "redis-db3-2"].map(str::to_owned));
        assert_eq!(all[3..5], ["redis-db3-3", "redis-db4"]);
        // Shortening this name and adding the suffix gives the name itself.
        let all = names(&["x".repeat(59) + "-db15"]);
        assert!(all[15] != all[0] && is_bucket_name(&all[15]));
    }

    #[test]
    fn every_list_gives_at_least_16_valid_names() {
        let all = names(&["jobs".to_owned(), "cache".to_owned()]);
        assert_eq!(all[..3], ["jobs", "cache", "jobs-db2"]);
        assert_eq!(all[15..], ["jobs-db15"]);
        assert!(names(&["x".repeat(64)]).iter().all(|it| is_bucket_name(it)));
        assert_eq!(names(&vec!["x".to_owned(); 20]).len(), 20);
    }
}
