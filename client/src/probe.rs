//! Finds the nodes that are ready, before requests that are too costly to hedge.

use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;

use crate::admin::Admin;
use crate::nodes::Nodes;
use crate::transport::{Call, Transport};

/// How long the first ready node is awaited, and after it the others.
const FIRST_TIMEOUT: Duration = Duration::from_secs(2);
const OTHERS_TIMEOUT: Duration = Duration::from_millis(250);

pub(crate) async fn avoid_unready(nodes: &Nodes, transport: &Transport) {
    let mut unready: Vec<_> = nodes.configured().iter().collect();
    if unready.len() < 2 {
        return;
    }
    let call = &Call::get("/health/ready".to_owned());
    let probes = nodes.configured().iter().map(|node| async move {
        let response = transport.send(node, call.clone(), FIRST_TIMEOUT).await;
        (node, response.is_ok_and(|it| it.status.is_success()))
    });
    let mut probes: FuturesUnordered<_> = probes.collect();
    let mut end = tokio::time::Instant::now() + FIRST_TIMEOUT;
    while let Ok(Some((node, is_ready))) = tokio::time::timeout_at(end, probes.next()).await {
        if is_ready {
            unready.retain(|other| other.authority() != node.authority());
            end = end.min(tokio::time::Instant::now() + OTHERS_TIMEOUT);
        }
    }
    for node in unready {
        node.avoid(Instant::now());
    }
}

impl Admin {
    /// See [`crate::Client::avoid_unready_nodes`].
    pub async fn avoid_unready_nodes(&self) {
        self.client.avoid_unready_nodes().await;
    }
}
