//! The version, durability and read cache of a target's servers, for reports.

use std::collections::BTreeSet;
use std::fmt;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::http::{Http, HttpRequest};
use super::{PROBE_TIMEOUT, Target, TargetKind, redis};
use crate::workload::{KEY_PREFIX, Workload};

/// Maximum length of a text that a server contributes to a report.
const TEXT_CHARS_MAX: usize = 80;

/// Facts about the servers of a target; `None` where they are not known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ServerInfo {
    /// Version of the server.
    pub version: Option<String>,
    /// When a write is acknowledged, in the server's own terms.
    pub durability: Option<String>,
    /// The role of torc's read cache, if the nodes have one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cache: Option<CacheUse>,
    /// The simulated network between the nodes, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
}

/// Whether the benchmark's requests reach the nodes' Redis cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CacheUse {
    /// No read or write does.
    Bypassed,
    /// They do, because the keys are plain or a node is too old to bypass it.
    Used,
}

impl fmt::Display for ServerInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [version, durability] =
            [&self.version, &self.durability].map(|text| text.as_deref().unwrap_or("unknown"));
        write!(f, "version {version}, durability {durability}")?;
        if let Some(network) = &self.network {
            write!(f, ", simulated network {network}")?;
        }
        f.write_str(match self.cache {
            None => "",
            Some(CacheUse::Bypassed) => ", Redis cache bypassed",
            Some(CacheUse::Used) => {
                ", Redis cache in use (it may serve reads, and writes update it)"
            }
        })
    }
}

impl Target {
    /// Fills in [`Target::server`], as far as the servers report it. torc's data listener does not report its
    /// durability, so the caller supplies that.
    pub async fn probe_server(&mut self, workload: &Workload) {
        let (version, durability) = match self.kind {
            TargetKind::Torc | TargetKind::TorcClient => {
                (self.server.version, self.server.cache) = describe_torc(self, workload).await;
                return;
            }
            // etcd syncs every write, unless it was started with --unsafe-no-fsync, which a client cannot see.
            TargetKind::Etcd | TargetKind::EtcdGrpc => {
                (etcd_version(self).await, Some("fsync".to_owned()))
            }
            TargetKind::Redis | TargetKind::RedisCluster => {
                let described = tokio::time::timeout(PROBE_TIMEOUT, redis::describe(self)).await;
                described.ok().flatten().unwrap_or_default()
            }
        };
        self.server = ServerInfo {
            version: version.as_deref().map(printable),
            durability: durability.as_deref().map(printable),
            ..ServerInfo::default()
        };
    }
}

fn printable(text: &str) -> String {
    let characters = text.chars().filter(|c| !c.is_control());
    characters.take(TEXT_CHARS_MAX).collect()
}

/// Returns the distinct binaries of the nodes that respond, and whether any of them caches the workload's keys.
async fn describe_torc(target: &Target, workload: &Workload) -> (Option<String>, Option<CacheUse>) {
    let probes = (0..target.addresses.len()).map(|index| async move {
        let mut http = Http::new(target.addresses.clone(), index, PROBE_TIMEOUT)
            .with_credentials(target.credentials.clone());
        let response = http.exchange(HttpRequest::get(&["/health"])).await.ok()?;
        let header = |name: &str| http.last_header(name).map(|(_, value)| printable(&value));
        let health: serde_json::Value =
            serde_json::from_slice(http.body(&response.body)).unwrap_or_default();
        let status = health["components"]["cache"]["status"].as_str();
        let can_bypass = header("x-torc-uncached-prefix").as_deref() == Some(KEY_PREFIX);
        let cache = match status {
            None | Some("absent") => None,
            Some(_) if can_bypass && !workload.plain_keys => Some(CacheUse::Bypassed),
            Some(_) => Some(CacheUse::Used),
        };
        Some((header("x-torc-binary"), cache))
    });
    let (binaries, caches): (BTreeSet<_>, Vec<_>) =
        join_all(probes).await.into_iter().flatten().unzip();
    let binaries = binaries.into_iter().flatten();
    (
        binaries.reduce(|all, next| format!("{all}; {next}")),
        caches.into_iter().flatten().max(),
    )
}

async fn etcd_version(target: &Target) -> Option<String> {
    #[derive(Deserialize)]
    struct Version {
        etcdserver: String,
    }
    let mut http = Http::new(target.addresses.clone(), 0, PROBE_TIMEOUT);
    let response = http.exchange(HttpRequest::get(&["/version"])).await.ok()?;
    let version: Version = serde_json::from_slice(http.body(&response.body)).ok()?;
    Some(version.etcdserver)
}
