//! The side services of the cluster whose metrics are queried.

use tempfile::TempDir;
use torc_e2e::cluster::Node;
use torc_e2e::http::Request;
use torc_e2e::services::rabbit::Rabbit;
use torc_e2e::services::redis::Redis;

/// A Redis and a broker.
pub(crate) struct SideServices {
    redis: Redis,
    rabbit: Rabbit,
    _directory: TempDir,
}

impl SideServices {
    pub(crate) fn start() -> Self {
        let directory = TempDir::with_prefix("torc-e2e-side-").expect("a directory");
        Self {
            redis: Redis::start(directory.path(), None),
            rabbit: Rabbit::start(1),
            _directory: directory,
        }
    }

    /// Returns the settings that connect nodes and workers to the services.
    pub(crate) fn settings(&self) -> String {
        format!(
            "[cache]\nredis = \"{}\"\n[queue]\nbrokers = [\"{}\"]\nchanges = true\n",
            self.redis.address,
            self.rabbit.addresses()[0]
        )
    }
}

/// Sends a queued write and a cacheable read.
pub(crate) fn use_queue_and_cache(node: &Node) {
    let put = Request::put("/kv/default/metrics-side", "x").header("prefer", "respond-async");
    let _ = node.ask(&put);
    let _ = node.ask(&Request::get("/kv/default/metrics-side?r=one"));
}
