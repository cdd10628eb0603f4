//! Compiles scripts, and finds them by their names: in this node's cache, or else in a bucket's [registry].
//!
//! Invariant: a caller adds scripts only to the cache and the registry of a bucket that it may use, once the cluster has no
//! node of 0.4.0. It finds the scripts of all databases, as in Redis.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::RwLock;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use tokio::time::Instant;
use torc_protocol::client::ClientError;
use torc_redis::{Db, Error, SCRIPT_BYTES_MAX, Script, registry};
use torc_ring::Feature;
use torc_ring::auth::Role;
use torc_shell::service::auth::Caller;
use torc_shell::service::keys::{
    Access, KeyError, KeySet, Keys, ModeError, Need, OpenBucket, Request,
};

use super::channels::Channels;

/// The bounds of the memory for one bucket's compiled scripts, in bytes.
const CACHE_BYTES: (u64, u64) = (2 << 20, 16 << 20);
/// Compiling may take as long as parsing this many times as much JSON.
const COMPILE_WORK: usize = 32;
/// The pause after a script could not be fetched.
const FETCH_PAUSE: Duration = Duration::from_millis(100);

/// The scripts that this node has compiled.
#[derive(Debug)]
pub(crate) struct Scripts {
    /// By [`ScriptOwner::database`].
    caches: RwLock<BTreeMap<Option<usize>, ScriptCache>>,
    cache_bytes: u64,
    /// Held while a script is fetched for delegated commands.
    fetching: Arc<tokio::sync::Mutex<()>>,
}

type ScriptCache = Cache<String, Arc<Script>, ScriptWeight>;

/// The database whose cache and registry take a caller's scripts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScriptOwner<'a> {
    /// `None` if the caller may use no database.
    pub(crate) database: Option<usize>,
    /// The buckets of all databases.
    pub(crate) buckets: &'a [String],
}

#[derive(Clone, Copy, Debug)]
struct ScriptWeight;

impl Weighter<String, Arc<Script>> for ScriptWeight {
    fn weight(&self, _: &String, script: &Arc<Script>) -> u64 {
        256 + script.bytes() as u64
    }
}

impl ScriptOwner<'_> {
    /// Returns the buckets that can have a registry, at least one. Release 0.4.0 uses only the first.
    fn registries(self, node: &Keys) -> Result<Vec<OpenBucket>, KeyError> {
        node.view()?;
        let all = self.buckets.iter().flat_map(|name| node.bucket(name));
        let all: Vec<_> = all.filter(OpenBucket::supports_conditions).collect();
        if all.is_empty() {
            return Err(ModeError::NeedsLinearizable("a script").into());
        }
        Ok(all)
    }

    fn owns(self, bucket: &OpenBucket) -> bool {
        self.database
            .is_some_and(|number| self.buckets[number] == bucket.name())
    }

    /// Returns the bucket that stores the caller's new scripts.
    fn registry(self, node: &Keys, caller: &Caller) -> Result<Option<OpenBucket>, KeyError> {
        let mut all = self.registries(node)?;
        if all[0].cluster_supports(Feature::CollectionUpkeep) {
            all.retain(|bucket| caller.require_on(Role::Read, bucket.name(), None).is_ok());
            all.sort_by_key(|bucket| !self.owns(bucket));
        }
        Ok(all.into_iter().next())
    }
}

impl Scripts {
    pub(super) fn new(memory: u64) -> Self {
        Self {
            caches: RwLock::default(),
            fetching: Arc::default(),
            cache_bytes: (memory / 256).clamp(CACHE_BYTES.0, CACHE_BYTES.1),
        }
    }

    pub(super) fn clear(&self) {
        self.caches.write().clear();
    }

    /// Returns a script that this node has compiled for this owner.
    pub(crate) fn cached(&self, owner: ScriptOwner<'_>, sha: &[u8]) -> Option<Arc<Script>> {
        self.caches
            .read()
            .get(&owner.database)?
            .get(&parse_sha(sha)?)
    }

    /// Returns the script of a delegated command. One that this node lacks is fetched for later commands.
    pub(super) fn cached_or_fetch(
        self: &Arc<Self>,
        node: &Keys,
        bucket: &OpenBucket,
        database: usize,
        sha: &str,
    ) -> Option<Arc<Script>> {
        let owner = ScriptOwner {
            database: Some(database),
            buckets: &[],
        };
        if let cached @ Some(_) = self.cached(owner, sha.as_bytes()) {
            return cached;
        }
        let turn = Arc::clone(&self.fetching).try_lock_owned().ok()?;
        let (node, bucket, sha) = (node.clone(), bucket.clone(), sha.to_owned());
        let scripts = Arc::clone(self);
        tokio::spawn(async move {
            let request = Request {
                caller: &Caller::internal(),
                trace: &Bytes::new(),
                timeout: node.settings().deadline,
            };
            let find = move |db: &mut Db<'_>| registry::find(db, &sha);
            if let Ok(Some(source)) =
                with_registry(&node, request, &bucket, Access::Read, find).await
                && let Ok(script) = compile(&node, request, &source).await
            {
                scripts.insert(owner, &script);
            } else {
                tokio::time::sleep(FETCH_PAUSE).await;
            }
            drop(turn);
        });
        None
    }

    fn insert(&self, owner: ScriptOwner<'_>, script: &Arc<Script>) {
        // So few items make one shard, which can hold the largest script.
        let new = || Cache::with_weighter(32, self.cache_bytes, ScriptWeight);
        let mut caches = self.caches.write();
        let cache = caches.entry(owner.database).or_insert_with(new);
        cache.insert(script.sha.clone(), Arc::clone(script));
    }

    /// Returns a script that any node has loaded, in any database.
    pub(crate) async fn find(
        &self,
        keys: &Keys,
        request: Request<'_>,
        owner: ScriptOwner<'_>,
        sha: &[u8],
    ) -> Result<Option<Arc<Script>>, KeyError> {
        if let cached @ Some(_) = self.cached(owner, sha) {
            return Ok(cached);
        }
        let mut buckets = owner.registries(keys)?;
        let Some(sha) = parse_sha(sha) else {
            return Ok(None);
        };
        let (first, deadline) = (buckets[0].id(), Instant::now() + request.timeout);
        buckets.sort_by_key(|bucket| !owner.owns(bucket));
        for bucket in &buckets {
            let sha = sha.clone();
            let find = move |db: &mut Db<'_>| registry::find(db, &sha);
            match with_registry(keys, request.until(deadline), bucket, Access::Read, find).await {
                Ok(Some(source)) => {
                    let script = compile(keys, request, &source).await?;
                    self.insert(owner, &script);
                    return Ok(Some(script));
                }
                Err(error) if owner.owns(bucket) || bucket.id() == first => return Err(error),
                // An unrelated bucket that is unavailable must not keep a client from loading its script.
                Ok(None) | Err(_) => {}
            }
        }
        // A full or read-only bucket has its scripts only here.
        Ok(self
            .caches
            .read()
            .values()
            .find_map(|cache| cache.peek(&sha)))
    }

    /// Compiles a script for `SCRIPT LOAD`, which `is_loaded`, or for `EVAL`, and makes it known to all nodes.
    pub(crate) async fn load(
        &self,
        keys: &Keys,
        request: Request<'_>,
        owner: ScriptOwner<'_>,
        source: &Bytes,
        is_loaded: bool,
    ) -> Result<Arc<Script>, KeyError> {
        let sha = (source.len() <= SCRIPT_BYTES_MAX).then(|| Script::sha_of(source));
        let script = match sha.and_then(|sha| self.cached(owner, sha.as_bytes())) {
            Some(script) if !is_loaded => return Ok(script),
            Some(script) => script,
            None => compile(keys, request, source).await?,
        };
        if let Some(bucket) = owner.registry(keys, request.caller)? {
            let (sha, source) = (script.sha.clone(), source.clone());
            let add = move |db: &mut Db<'_>| registry::add(db, &sha, &source, is_loaded);
            match with_registry(keys, request, &bucket, Access::Write, add).await {
                // Scripts that read or delete must still run. Other nodes reply `NOSCRIPT` for them.
                Ok(())
                | Err(
                    KeyError::QuotaExceeded(_)
                    | KeyError::Failed {
                        error: ClientError::ReadOnly | ClientError::DiskFull { .. },
                        ..
                    },
                ) => {}
                Err(KeyError::Failed { .. } | KeyError::Busy) if !is_loaded => return Ok(script),
                Err(error) => return Err(repeatable(error)),
            }
        }
        self.insert(owner, &script);
        Ok(script)
    }

    /// Makes all nodes forget all scripts. Only for admins.
    pub(crate) async fn flush(
        &self,
        keys: &Keys,
        channels: &Channels,
        request: Request<'_>,
        owner: ScriptOwner<'_>,
    ) -> Result<(), KeyError> {
        request.caller.require(Role::Admin)?;
        let clear = |db: &mut Db<'_>| {
            registry::clear(db);
            Ok(())
        };
        for bucket in &owner.registries(keys)? {
            // A read-only bucket without scripts is no obstacle.
            if with_registry(keys, request, bucket, Access::Read, |db| {
                Ok(registry::exists(db))
            })
            .await?
            {
                with_registry(keys, request, bucket, Access::Write, clear).await?;
            }
        }
        channels.broadcast_flush().await;
        Ok(())
    }
}

fn parse_sha(sha: &[u8]) -> Option<String> {
    (sha.len() == 40).then(|| String::from_utf8_lossy(sha).to_ascii_lowercase())
}

/// Adding a script twice is harmless, so an unknown outcome invites a retry.
fn repeatable(error: KeyError) -> KeyError {
    if error.may_have_applied() {
        return Error::new(503, "TRYAGAIN", "the script may not have been stored").into();
    }
    error
}

async fn compile(
    node: &Keys,
    request: Request<'_>,
    source: &[u8],
) -> Result<Arc<Script>, KeyError> {
    let compiled = node.compute(source.len() * COMPILE_WORK, request.timeout, || {
        Script::compile(source)
    });
    Ok(Arc::new(compiled.await??))
}

/// Runs a function on a bucket's registry.
async fn with_registry<T: Send + 'static>(
    node: &Keys,
    request: Request<'_>,
    bucket: &OpenBucket,
    access: Access,
    function: impl Fn(&mut Db<'_>) -> Result<T, Error> + Send + Sync + 'static,
) -> Result<T, KeyError> {
    let (mut keys, names) = (KeySet::default(), registry::keys());
    if access == Access::Read {
        keys.add_read(&names[0], Need::Value);
    } else {
        for key in &names {
            keys.add_write(key, Need::Value);
        }
    }
    keys.is_extended = true;
    let (caller, function) = (&Caller::internal(), move |db: &mut Db<'_>| {
        Ok(function(db)?)
    });
    Ok(
        Box::pin(node.execute(Request { caller, ..request }, bucket, keys, function))
            .await?
            .0,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_evicts_only_its_own_scripts() {
        let [quiet, busy] = [0, 1].map(|number| ScriptOwner {
            database: Some(number),
            buckets: &[],
        });
        let scripts = Scripts::new(0);
        let add = |owner, number: usize| {
            let script = Script::compile(format!("return '{number:60000}'").as_bytes());
            let script = Arc::new(script.unwrap());
            scripts.insert(owner, &script);
            script.sha.clone()
        };
        let kept = add(quiet, 0);
        let others: Vec<_> = (1..60).map(|number| add(busy, number)).collect();
        assert!(
            others
                .iter()
                .any(|sha| scripts.cached(busy, sha.as_bytes()).is_none())
        );
        assert!(scripts.cached(quiet, kept.as_bytes()).is_some());
    }

    #[test]
    fn storing_a_script_has_no_unknown_outcome() {
        let error = KeyError::Failed {
            error: ClientError::Contended {
                maybe_applied: true,
            },
            access: Access::Write,
            readiness: Ok(()),
            lacking_regions: Box::default(),
        };
        assert!(Error::from(repeatable(error)).is_transient());
    }
}
