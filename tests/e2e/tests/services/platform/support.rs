//! A three-node cluster with its side services: Redis with sentinels, RabbitMQ, a worker and Nginx.

use std::net::SocketAddr;
use std::time::Duration;

use serde_json::Value;
use tempfile::TempDir;
use torc_e2e::cluster::{Cluster, Node, Options};
use torc_e2e::http::{Request, Response};
use torc_e2e::services::beside::Worker;
use torc_e2e::services::nginx::Proxy;
use torc_e2e::services::rabbit::Rabbit;
use torc_e2e::services::redis::Sentinels;
use torc_e2e::wait;

/// A generous timeout for conditions whose timing is not under test.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(240);

/// The running platform. Its fields are dropped, and so stopped, in declaration order.
pub(crate) struct Platform {
    pub(crate) nginx: Proxy,
    pub(crate) worker: Option<Worker>,
    pub(crate) cluster: Cluster,
    pub(crate) rabbit: Rabbit,
    pub(crate) redis: Sentinels,
    /// The nodes' `torc.toml`, which the worker shares.
    config: String,
    _directory: TempDir,
}

/// The settings that differ between tests.
pub(crate) struct PlatformOptions {
    /// Settings of the cache.
    pub(crate) cache: &'static str,
    /// How many brokers the queue has.
    pub(crate) brokers: usize,
}

impl Platform {
    /// Starts everything except a worker.
    pub(crate) fn start(options: &PlatformOptions) -> Self {
        let directory = TempDir::with_prefix("torc-platform-")
            .unwrap_or_else(|error| panic!("create a directory: {error}"));
        let redis = Sentinels::start(directory.path());
        let rabbit = Rabbit::start(options.brokers);
        let list = |all: &[SocketAddr]| {
            let all: Vec<_> = all.iter().map(|address| format!("\"{address}\"")).collect();
            all.join(", ")
        };
        let config = format!(
            "[cache]\n{}{}\n[queue]\nbrokers = [{}]\n",
            redis.config(),
            options.cache,
            list(&rabbit.addresses())
        );
        let cluster = Cluster::start(3, Options::with_config(&config));
        let nginx = Proxy::start("nginx.conf", &cluster.addresses());
        let platform = Self {
            nginx,
            worker: None,
            cluster,
            rabbit,
            redis,
            config,
            _directory: directory,
        };
        platform.wait_connected();
        platform
    }

    /// Waits until every node is connected to its cache and its queue.
    pub(crate) fn wait_connected(&self) {
        for node in &self.cluster.nodes {
            for metric in ["torc_cache_connected", "torc_queue_connected"] {
                wait::slowly_until(
                    &format!("{metric} of {}", node.name),
                    WAIT_MAX,
                    || match node.metric(metric, &[])? {
                        Some(connected) if connected > 0.0 => Ok(()),
                        other => Err(format!("{other:?}")),
                    },
                );
            }
        }
    }

    /// Starts a worker and waits until it consumes messages.
    pub(crate) fn start_worker(&mut self) {
        let (directory, nodes) = (self.cluster.folder(), self.cluster.addresses());
        self.worker = Some(Worker::start(directory, &self.config, &nodes, &[]));
    }

    /// Sends one request through Nginx.
    #[track_caller]
    pub(crate) fn ask(&self, request: &Request) -> Response {
        self.nginx.ask(request)
    }

    /// Polls `/writes/{id}` through Nginx until the write is in the state `wanted`. Returns the response body.
    pub(crate) fn wait_state(&self, write: &str, wanted: &str) -> Value {
        wait::until(&format!("{write} to be {wanted}"), WAIT_MAX, || {
            let status = self.nginx.try_ask(&Request::get(write))?.json();
            if status["state"] == wanted {
                Ok(status)
            } else {
                Err(status.to_string())
            }
        })
    }

    /// Returns the total cache hits of all nodes.
    pub(crate) fn hits(&self) -> u64 {
        let node_hits = |node: &Node| {
            node.metric("torc_cache_requests_total", &[("result", "hit")])
                .unwrap_or_else(|error| panic!("{error}"))
                .unwrap_or(0.0) as u64
        };
        self.cluster.nodes.iter().map(node_hits).sum()
    }
}
