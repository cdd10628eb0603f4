//! What a node keeps for Redis clients: subscriptions, compiled scripts and blocked commands.
//!
//! Every node has this state, with or without a Redis listener, because its peers send it messages and commands.

mod blocking;
mod channels;
mod scripts;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use torc_redis::Script;
use torc_shell::service::auth::Caller;
use torc_shell::service::keys::{KeyError, OpenBucket, RedisState};
use torc_shell::service::{Handle, Keys};
use torc_shell::transport::Query;

use self::blocking::Waiters;
use self::channels::Channels;
pub(super) use self::channels::{Inbox, RESEND_MAX, Revocation, Subscriber, is_keyspace_channel};
pub(super) use self::scripts::ScriptOwner;
use self::scripts::Scripts;

/// One node's state.
#[derive(Debug)]
pub struct State {
    pub(super) channels: Arc<Channels>,
    pub(super) scripts: Arc<Scripts>,
    pub(super) waiters: Waiters,
}

impl State {
    /// Creates a node's state, and lets the node's programs use it.
    #[must_use]
    pub fn attach(handle: &Handle) -> Arc<Self> {
        let scripts = Arc::new(Scripts::new(handle.settings().memory));
        let state = Arc::new(Self {
            channels: Arc::new(Channels::new(handle.runtime(), Arc::clone(&scripts))),
            scripts,
            waiters: Waiters::default(),
        });
        handle.keys().set_redis(state.clone());
        state
    }

    /// Responds to the peers' queries about pub/sub, and passes the others on. Runs until it is dropped.
    #[must_use]
    pub fn serve_peers(
        &self,
        queries: mpsc::Receiver<Query>,
        others: mpsc::Sender<Query>,
    ) -> BoxFuture<'static, ()> {
        Arc::clone(&self.channels)
            .serve_queries(queries, others)
            .boxed()
    }
}

impl RedisState for State {
    fn publish<'a>(&'a self, bucket: &'a str, messages: Vec<(Bytes, Bytes)>) -> BoxFuture<'a, ()> {
        self.channels.publish(bucket, messages).boxed()
    }

    fn count_subscribers<'a>(
        &'a self,
        caller: &'a Caller,
        bucket: &'a str,
        channels: &'a [Bytes],
    ) -> BoxFuture<'a, Result<Vec<u64>, KeyError>> {
        self.channels
            .count_subscribers(caller, bucket, channels, true)
            .boxed()
    }

    fn estimate_subscribers(&self, bucket: &str, channel: &Bytes) -> u64 {
        self.channels.estimate_subscribers(bucket, channel)
    }

    fn delegated_script(
        &self,
        keys: &Keys,
        bucket: &OpenBucket,
        database: usize,
        sha: &str,
    ) -> Option<Arc<Script>> {
        self.scripts.cached_or_fetch(keys, bucket, database, sha)
    }
}
