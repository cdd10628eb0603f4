//! What programs need from the state of the Redis front end, which this module must not import.

use std::fmt::Debug;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use torc_protocol::record::KEY_LEN_MAX;
use torc_redis::{Error, Script};

use super::{Access, KeyError, Keys, OpenBucket};
use crate::service::auth::Caller;

/// A node's pub/sub and its compiled scripts. Only programs of Redis commands use them.
pub trait RedisState: Debug + Send + Sync {
    /// Sends the messages of a commit, which cannot be refused.
    fn publish<'a>(&'a self, bucket: &'a str, messages: Vec<(Bytes, Bytes)>) -> BoxFuture<'a, ()>;

    /// Returns the number of subscribers of each channel on all nodes, including those of patterns.
    fn count_subscribers<'a>(
        &'a self,
        caller: &'a Caller,
        bucket: &'a str,
        channels: &'a [Bytes],
    ) -> BoxFuture<'a, Result<Vec<u64>, KeyError>>;

    /// Estimates the number of a channel's subscribers on this node.
    fn estimate_subscribers(&self, bucket: &str, channel: &Bytes) -> u64;

    /// Returns the script of a delegated command. One that this node lacks is fetched for later commands.
    fn delegated_script(
        &self,
        keys: &Keys,
        bucket: &OpenBucket,
        database: usize,
        sha: &str,
    ) -> Option<Arc<Script>>;
}

impl Keys {
    /// Only the first call has an effect.
    pub fn set_redis(&self, state: Arc<dyn RedisState>) {
        let _ = self.inner.redis.set(state);
    }

    /// Returns `None` on a handle without a Redis front end, which has no subscribers or scripts.
    pub(super) fn redis(&self) -> Option<&dyn RedisState> {
        self.inner.redis.get().map(Arc::as_ref)
    }
}

/// Checks a channel's length, and the caller's permission for it.
pub fn authorize_channel(
    caller: &Caller,
    access: Access,
    bucket: &str,
    channel: &[u8],
) -> Result<(), KeyError> {
    if channel.len() > KEY_LEN_MAX {
        let message = format!("a channel or pattern may have at most {KEY_LEN_MAX} bytes");
        return Err(Error::limit(message).into());
    }
    Ok(caller.require_on(access.role(), bucket, Some(channel))?)
}
