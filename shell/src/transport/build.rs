//! The binaries that this node and its peers run, and the cluster versions that they support.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use torc_ring::{ClusterVersion, NodeId};

use super::Transport;
use super::error::printable;

static BINARY: OnceLock<&'static str> = OnceLock::new();

/// A binary, as it describes itself in the handshake.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Build {
    /// Its release and commit.
    pub binary: String,
    /// The oldest cluster version that it supports.
    pub oldest: ClusterVersion,
    /// The newest cluster version that it supports.
    pub newest: ClusterVersion,
}

impl Build {
    /// Names this process's binary. The executable calls it, so that a new commit rebuilds no library.
    pub fn set_binary(name: &'static str) {
        let _ = BINARY.set(name);
    }

    /// Returns this process's build.
    #[must_use]
    pub fn own() -> Self {
        Self {
            binary: printable(BINARY.get().unwrap_or(&env!("CARGO_PKG_VERSION"))),
            oldest: ClusterVersion::BASE,
            newest: ClusterVersion::LATEST,
        }
    }

    /// Returns the build of a peer. Only the first release advertises none.
    pub(super) fn of_peer(advertised: Option<&Self>) -> Self {
        match advertised {
            Some(build) => Self {
                binary: printable(&build.binary),
                ..*build
            },
            None => Self {
                binary: "0.1.0 (first release)".to_owned(),
                oldest: ClusterVersion::BASE,
                newest: ClusterVersion::BASE,
            },
        }
    }
}

impl Transport {
    /// Returns the build of each member that responds now. Takes a few seconds at most.
    pub async fn probe_builds(&self) -> BTreeMap<NodeId, Build> {
        let probes = self.0.members().into_iter().map(|peer| async move {
            let link = peer.chosen.borrow().clone()?;
            link.responds()
                .await
                .then(|| (peer.node, link.build.clone()))
        });
        join_all(probes).await.into_iter().flatten().collect()
    }
}
