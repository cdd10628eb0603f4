//! Redis, standalone or as a cluster, through the `redis` crate.

use std::collections::HashMap;

use bytes::Bytes;
use redis::aio::{ConnectionLike, MultiplexedConnection};
use redis::cluster::ClusterClient;
use redis::cluster_async::ClusterConnection;
use redis::{AsyncConnectionConfig, Client, Cmd, InfoDict, RedisError, Value};

use super::{Failure, StoreRequest, StoreResponse, Target, TargetKind};

/// A connection to Redis.
#[derive(Debug)]
pub(crate) struct Redis {
    target: Target,
    at: usize,
    wire: Wire,
    last: Bytes,
}

enum Wire {
    None,
    Single(MultiplexedConnection),
    Cluster(ClusterConnection),
}

impl std::fmt::Debug for Wire {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::None => "not connected",
            Self::Single(_) => "single",
            Self::Cluster(_) => "cluster",
        })
    }
}

impl Redis {
    pub(crate) fn new(target: &Target, first: usize) -> Self {
        Self {
            at: first % target.addresses.len().max(1),
            target: target.clone(),
            wire: Wire::None,
            last: Bytes::new(),
        }
    }

    pub(crate) async fn perform(
        &mut self,
        request: StoreRequest<'_>,
    ) -> Result<StoreResponse<'_>, Failure> {
        let mut command = Cmd::new();
        match request {
            StoreRequest::Get { key } => drop(command.arg("GET").arg(key)),
            StoreRequest::Put { key, value } => drop(command.arg("SET").arg(key).arg(&value[..])),
            StoreRequest::Delete { key } => drop(command.arg("DEL").arg(key)),
            // Redis keys are unordered, so a scan reads its records by key, in one command.
            StoreRequest::Scan { keys, .. } => drop(command.arg("MGET").arg(keys)),
        }
        if matches!(self.wire, Wire::None) {
            self.wire = self.connect().await.map_err(|error| failure(&error))?;
        }
        let response = match &mut self.wire {
            Wire::Single(wire) => wire.req_packed_command(&command).await,
            Wire::Cluster(wire) => wire.req_packed_command(&command).await,
            Wire::None => return Err(Failure::NotConnected),
        };
        let value = response.map_err(|error| {
            if error.is_io_error() {
                // The next operation tries the next address.
                self.wire = Wire::None;
                self.at = (self.at + 1) % self.target.addresses.len();
            }
            failure(&error)
        })?;
        match (request, value) {
            (StoreRequest::Get { .. }, Value::Nil) => Ok(StoreResponse::Missing),
            (StoreRequest::Get { .. }, Value::BulkString(bytes)) => {
                self.last = bytes.into();
                Ok(StoreResponse::Value(&self.last))
            }
            (StoreRequest::Put { .. }, Value::Okay)
            | (StoreRequest::Delete { .. }, Value::Int(_)) => Ok(StoreResponse::Written),
            (StoreRequest::Scan { keys, .. }, Value::Array(values))
                if values.len() == keys.len() =>
            {
                Ok(StoreResponse::Value(&[]))
            }
            _ => Err(Failure::Malformed),
        }
    }

    async fn connect(&self) -> Result<Wire, RedisError> {
        let deadline = Some(self.target.asking.deadline);
        let url = |at: usize| format!("redis://{}", self.target.addresses[at].text);
        if self.target.kind == TargetKind::RedisCluster {
            let urls = (0..self.target.addresses.len()).map(url);
            let client = ClusterClient::builder(urls)
                .response_timeout(self.target.asking.deadline)
                .build()?;
            return client.get_async_connection().await.map(Wire::Cluster);
        }
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(deadline)
            .set_response_timeout(deadline);
        let client = Client::open(url(self.at))?;
        let connected = client.get_multiplexed_async_connection_with_config(&config);
        connected.await.map(Wire::Single)
    }
}

/// Returns the addresses to which a cluster may redirect a client, according to the first node that responds.
pub(crate) async fn members(target: &Target) -> Result<Vec<String>, RedisError> {
    let mut result = Ok(Vec::new());
    for address in target.addresses.iter() {
        result = cluster_nodes(&address.text).await;
        if result.is_ok() {
            break;
        }
    }
    result
}

async fn cluster_nodes(address: &str) -> Result<Vec<String>, RedisError> {
    let client = Client::open(format!("redis://{address}"))?;
    let mut connection = client.get_multiplexed_async_connection().await?;
    let text: String = redis::cmd("CLUSTER")
        .arg("NODES")
        .query_async(&mut connection)
        .await?;
    // ID IP:PORT@CLUSTER_PORT[,HOST] FLAGS ...
    let addresses = text
        .lines()
        .filter_map(|line| line.split(' ').nth(1)?.split('@').next());
    // A node that does not know its own IP address yet reports only `:PORT`.
    Ok(addresses
        .filter(|address| !address.starts_with(':'))
        .map(str::to_owned)
        .collect())
}

/// Returns the version and durability of the server at the first address. Hosted servers often disable `CONFIG`.
pub(super) async fn describe(target: &Target) -> Option<(Option<String>, Option<String>)> {
    let client = Client::open(format!("redis://{}", target.addresses.first()?.text)).ok()?;
    let mut connection = client.get_multiplexed_async_connection().await.ok()?;
    let info: InfoDict = redis::cmd("INFO")
        .arg("server")
        .query_async(&mut connection)
        .await
        .ok()?;
    let config: HashMap<String, String> = redis::cmd("CONFIG")
        .arg(&["GET", "append*"])
        .query_async(&mut connection)
        .await
        .unwrap_or_default();
    let durability = match config.get("appendonly").map(String::as_str) {
        Some("yes") => config
            .get("appendfsync")
            .map(|policy| format!("appendfsync {policy}")),
        other => other.map(|setting| format!("appendonly {setting}")),
    };
    Some((info.get("redis_version"), durability))
}

fn failure(error: &RedisError) -> Failure {
    if error.is_timeout() {
        Failure::Timeout
    } else if error.is_connection_refusal() {
        Failure::ConnectionRefused
    } else if error.is_io_error() {
        Failure::ConnectionLost
    } else {
        Failure::Refused
    }
}
