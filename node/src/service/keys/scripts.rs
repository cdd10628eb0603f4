//! Compiles scripts, and finds them by their names: in this node's cache, or else in the cluster's [registry].

use std::sync::Arc;

use bytes::Bytes;
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use torc_protocol::client::ClientError;
use torc_redis::{Db, Error, SCRIPT_BYTES_MAX, Script, registry};
use torc_ring::auth::Role;

use super::{Access, KeyError, KeySet, Keys, ModeError, Need, Request};
use crate::service::auth::Caller;

/// Maximum memory of the compiled scripts on a node, in bytes.
const CACHE_BYTES: u64 = 16 << 20;
/// Compiling may take as long as parsing this many times as much JSON.
const COMPILE_WORK: usize = 32;

/// The scripts that this node has compiled.
#[derive(Debug)]
pub(crate) struct Scripts(Cache<String, Arc<Script>, ScriptWeight>);

#[derive(Clone, Copy, Debug)]
struct ScriptWeight;

impl Weighter<String, Arc<Script>> for ScriptWeight {
    fn weight(&self, _: &String, script: &Arc<Script>) -> u64 {
        256 + script.bytes() as u64
    }
}

impl Scripts {
    pub(super) fn new() -> Self {
        // So few items make one shard, which can hold the largest script.
        Self(Cache::with_weighter(32, CACHE_BYTES, ScriptWeight))
    }

    pub(super) fn clear(&self) {
        self.0.clear();
    }

    /// Returns a script that this node has compiled.
    pub(crate) fn cached(&self, sha: &[u8]) -> Option<Arc<Script>> {
        let sha = std::str::from_utf8(sha).ok().filter(|it| it.len() == 40)?;
        self.0.get(&sha.to_ascii_lowercase())
    }

    /// Returns a script that any node has loaded.
    pub(crate) async fn find(
        &self,
        keys: &Keys,
        request: Request<'_>,
        sha: &[u8],
    ) -> Result<Option<Arc<Script>>, KeyError> {
        if let cached @ Some(_) = self.cached(sha) {
            return Ok(cached);
        }
        let sha = String::from_utf8_lossy(&sha[..sha.len().min(41)]).to_ascii_lowercase();
        let find = move |db: &mut Db<'_>| registry::find(db, &sha);
        let Some(source) = with_registry(keys, request, Access::Read, find).await? else {
            return Ok(None);
        };
        let script = compile(keys, request, &source).await?;
        self.0.insert(script.sha.clone(), Arc::clone(&script));
        Ok(Some(script))
    }

    /// Compiles a script for `SCRIPT LOAD`, which `is_loaded`, or for `EVAL`, and makes it known to all nodes.
    pub(crate) async fn load(
        &self,
        keys: &Keys,
        request: Request<'_>,
        source: &Bytes,
        is_loaded: bool,
    ) -> Result<Arc<Script>, KeyError> {
        let sha = (source.len() <= SCRIPT_BYTES_MAX).then(|| Script::sha_of(source));
        let script = match sha.and_then(|sha| self.0.get(&sha)) {
            Some(script) if !is_loaded => return Ok(script),
            Some(script) => script,
            None => compile(keys, request, source).await?,
        };
        let (sha, source) = (script.sha.clone(), source.clone());
        let add = move |db: &mut Db<'_>| registry::add(db, &sha, &source, is_loaded);
        match with_registry(keys, request, Access::Write, add).await {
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
            Err(error) => return Err(error),
        }
        self.0.insert(script.sha.clone(), Arc::clone(&script));
        Ok(script)
    }

    /// Makes all nodes forget all scripts. Only for admins.
    pub(crate) async fn flush(&self, keys: &Keys, request: Request<'_>) -> Result<(), KeyError> {
        request.caller.require(Role::Admin)?;
        let clear = |db: &mut Db<'_>| {
            registry::clear(db);
            Ok(())
        };
        with_registry(keys, request, Access::Write, clear).await?;
        keys.channels().broadcast_flush().await;
        Ok(())
    }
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

/// Runs a function on the registry, which is in the first `linearizable` bucket of `resp_buckets`.
async fn with_registry<T: Send + 'static>(
    node: &Keys,
    request: Request<'_>,
    access: Access,
    function: impl Fn(&mut Db<'_>) -> Result<T, Error> + Send + Sync + 'static,
) -> Result<T, KeyError> {
    node.view()?;
    let mut buckets = node
        .settings()
        .resp_buckets
        .iter()
        .flat_map(|name| node.bucket(name));
    let bucket = buckets.find(super::OpenBucket::supports_conditions);
    let bucket = bucket.ok_or(ModeError::NeedsLinearizable("a script"))?;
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
        Box::pin(node.execute(Request { caller, ..request }, &bucket, keys, function))
            .await?
            .0,
    )
}
