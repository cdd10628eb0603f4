//! The version and durability of a target's servers, for reports.

use std::collections::BTreeSet;
use std::fmt;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::http::{Http, HttpRequest};
use super::{PROBE_TIMEOUT, Target, TargetKind, redis};

/// Maximum length of a text that a server contributes to a report.
const TEXT_CHARS_MAX: usize = 80;

/// Facts about the servers of a target; `None` where they are not known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ServerInfo {
    /// Version of the server.
    pub version: Option<String>,
    /// When a write is acknowledged, in the server's own terms.
    pub durability: Option<String>,
}

impl fmt::Display for ServerInfo {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [version, durability] =
            [&self.version, &self.durability].map(|text| text.as_deref().unwrap_or("unknown"));
        write!(f, "version {version}, durability {durability}")
    }
}

impl Target {
    /// Fills in [`Target::server`], as far as the servers report it. torc's data listener does not report its
    /// durability, so the caller supplies that.
    pub async fn probe_server(&mut self) {
        let (version, durability) = match self.kind {
            TargetKind::Torc | TargetKind::TorcClient => {
                self.server.version = torc_versions(self).await;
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
        };
    }
}

fn printable(text: &str) -> String {
    let characters = text.chars().filter(|c| !c.is_control());
    characters.take(TEXT_CHARS_MAX).collect()
}

/// Lists the distinct binaries of the nodes that respond.
async fn torc_versions(target: &Target) -> Option<String> {
    let probes = (0..target.addresses.len()).map(|index| async move {
        let mut http = Http::new(target.addresses.clone(), index, PROBE_TIMEOUT)
            .with_credentials(target.credentials.clone());
        http.exchange(HttpRequest::get(&["/health"])).await.ok()?;
        let (_, binary) = http.last_header("x-torc-binary")?;
        Some(printable(&binary))
    });
    let binaries: BTreeSet<String> = join_all(probes).await.into_iter().flatten().collect();
    binaries
        .into_iter()
        .reduce(|all, next| format!("{all}; {next}"))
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
