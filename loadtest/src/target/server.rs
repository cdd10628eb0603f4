//! The version and durability of a target's servers, for reports.

use std::fmt;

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
    /// Fills in [`Target::server`] for etcd and Redis, as far as they report it. torc's data listener reports neither
    /// fact, so the caller supplies them.
    pub async fn probe_server(&mut self) {
        let (version, durability) = match self.kind {
            TargetKind::Torc | TargetKind::TorcClient => return,
            // etcd syncs every write, unless it was started with --unsafe-no-fsync, which a client cannot see.
            TargetKind::Etcd | TargetKind::EtcdGrpc => {
                (etcd_version(self).await, Some("fsync".to_owned()))
            }
            TargetKind::Redis | TargetKind::RedisCluster => {
                let described = tokio::time::timeout(PROBE_TIMEOUT, redis::describe(self)).await;
                described.ok().flatten().unwrap_or_default()
            }
        };
        let printable = |text: String| {
            let characters = text.chars().filter(|c| !c.is_control());
            characters.take(TEXT_CHARS_MAX).collect()
        };
        self.server = ServerInfo {
            version: version.map(printable),
            durability: durability.map(printable),
        };
    }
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
