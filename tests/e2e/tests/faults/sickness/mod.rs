//! Nodes that are neither healthy nor dead.

// Test helpers may panic, as tests do.
#![allow(clippy::unwrap_used)]

mod cut_off;
mod proxied;
mod table;

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
use torc_e2e::http::{Request, Response};
use torc_e2e::proxy::{Link, Network};
use torc_e2e::shim::{self, Hang};
use torc_e2e::workload::seed;
use torc_e2e::{ports, wait};

/// Members behind proxies, each with a disk that can fail. One further node has not started. Redis uses the `linearizable`
/// bucket `atomic`.
struct Ward {
    cluster: Cluster,
    network: Network,
    resp: Vec<SocketAddr>,
}

impl Ward {
    fn start(members: usize) -> Self {
        let mut cluster = Cluster::empty(Options {
            durability: "fsync",
            // Without caches, reads need the disk.
            config: Some("partition_bits = 4\nstorage.record_cache = \"0B\"\n".to_owned()),
            request_max: READY_MAX,
            ..Options::default().default_deadline()
        });
        let resp: Vec<_> = (0..=members).map(|_| ports::free()).collect();
        let peers: Vec<_> = resp.iter().map(|_| cluster.add().peer).collect();
        let network = Network::start(&peers, seed());
        let fronts: Vec<_> = (0..=members).map(|node| network.front(node)).collect();
        for (at, node) in cluster.nodes.iter_mut().enumerate() {
            let flags = format!(
                "--advertise-peer={} --resp={} --resp-buckets=atomic",
                fronts[at], resp[at]
            );
            node.options
                .arguments
                .extend(flags.split(' ').map(str::to_owned));
            let environment = [
                shim::hanging_disk(Hang::Syncs, &switch(node, "syncs")),
                shim::hanging_disk(Hang::Reads, &switch(node, "reads")),
                shim::failing_reads(&switch(node, "errors")),
            ];
            node.options
                .environment
                .extend(environment.into_iter().flatten());
        }
        let spare = cluster.nodes.pop().unwrap();
        cluster.form(&fronts);
        cluster.create_bucket_in_mode("carts", "siblings");
        cluster.nodes.push(spare);
        Self {
            cluster,
            network,
            resp,
        }
    }

    fn node(&self, node: usize) -> &Node {
        &self.cluster.nodes[node]
    }

    fn switch_on(&self, node: usize, fault: &str) {
        fs::write(switch(self.node(node), fault), "").unwrap();
    }

    fn cut(&self, one: usize, other: usize) {
        for (from, to) in [(one, other), (other, one)] {
            self.network.set(
                from,
                to,
                Link {
                    cut: true,
                    ..Link::default()
                },
            );
        }
    }

    fn cut_off(&self, node: usize) {
        (0..self.resp.len())
            .filter(|&it| it != node)
            .for_each(|other| self.cut(node, other));
    }

    /// Waits until a node's status has this text.
    #[track_caller]
    fn wait_status(&self, node: usize, text: &str) {
        wait::until(&format!("the status to say {text:?}"), READY_MAX, || {
            let status = self.node(node).ask_admin(&Request::get("/status"))?.text();
            status.contains(text).then_some(()).ok_or(status)
        });
    }

    /// Requires tokens from now on, and returns the secrets of two admin tokens, `root` and `old`.
    fn require_tokens(&self) -> [String; 2] {
        let secrets = ["root", "old"].map(|name| self.create_token(0, name, "none"));
        self.administer(0, Request::new("POST", "/auth/enable"), &secrets[0]);
        secrets
    }

    fn create_token(&self, node: usize, name: &str, by: &str) -> String {
        let request = json_request("POST", "/tokens", &json!({"name": name, "role": "admin"}));
        self.administer(node, request, by).json()["token"]
            .as_str()
            .unwrap()
            .to_owned()
    }

    #[track_caller]
    fn administer(&self, node: usize, request: Request, token: &str) -> Response {
        let response = self
            .node(node)
            .ask_admin(&with_token(request, token))
            .unwrap();
        assert!(response.status < 300, "{}", response.text());
        response
    }
}

fn switch(node: &Node, fault: &str) -> PathBuf {
    node.data.with_extension(fault)
}

fn json_request(method: &str, target: &str, body: &Value) -> Request {
    let request = Request::new(method, target).header("content-type", "application/json");
    request.body(body.to_string())
}

fn with_token(request: Request, token: &str) -> Request {
    request.header("authorization", &format!("Bearer {token}"))
}
