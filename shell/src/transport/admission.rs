//! Handshake checks that depend on the config and on other connections: cluster version, excluded nodes,
//! duplicate processes and mistaken identities.
//!
//! Invariant: a process keeps its node id's connections for as long as it responds.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use torc_ring::{Config, Feature, NodeId};

use super::hello::Hello;
use super::peer::{Link, Peer, Role};
use super::{Build, Inner, Reason, Transport};

/// A live peer acknowledges a packet in this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const PROBE_INTERVAL: Duration = Duration::from_millis(50);

/// A member that this node has no connection with, because dialling it ended in a refusal.
#[derive(Clone, Debug)]
#[doc(hidden)]
pub struct Refusal {
    pub(crate) member: String,
    pub(crate) reason: Reason,
    pub(crate) first: Instant,
    pub(crate) last: Instant,
}

/// Identity conflicts that handshakes have revealed.
#[derive(Clone, Debug, Default)]
pub(crate) struct Conflicts {
    /// When a node of another cluster last dialled this node as its own member of the same name.
    pub(crate) claimed: Option<Instant>,
    /// When a second process of a node was last refused, and that node's name.
    pub(crate) duplicate: Option<(Instant, String)>,
}

impl Transport {
    /// Refuses other clusters, excluded nodes and incompatible binaries from now on.
    pub(crate) fn set_config(&self, config: &Config) {
        let mut state = self.0.state.write();
        state.cluster = Some(config.cluster);
        state.version = state.version.max(config.cluster_version);
        state.excluded.extend(config.excluded());
        for node in std::mem::replace(&mut state.departing, config.departing().collect()) {
            if let (None, Some(peer)) = (config.member(node), state.peers.get(&node)) {
                peer.left_at.get_or_init(Instant::now);
            }
        }
        for peer in state.peers.values() {
            for link in peer.links() {
                if let Err((reason, what)) = state.check(peer.node, &link.build) {
                    link.close(reason, &what);
                }
            }
        }
    }

    #[doc(hidden)]
    pub fn supports(&self, feature: Feature) -> bool {
        self.0.state.read().version >= feature.version()
    }

    pub(crate) fn refusals(&self) -> Vec<Refusal> {
        let members = self.0.members();
        let unlinked = members.iter().filter(|peer| peer.chosen.borrow().is_none());
        let mut refusals: Vec<_> = unlinked
            .filter_map(|peer| peer.refusal.lock().clone())
            .collect();
        refusals.sort_by(|a, b| a.member.cmp(&b.member));
        refusals
    }

    pub(crate) fn conflicts(&self) -> Conflicts {
        self.0.conflicts.lock().clone()
    }
}

impl super::State {
    pub(super) fn check(&self, node: NodeId, build: &Build) -> Result<(), (Reason, String)> {
        if self.excluded.contains(&node) {
            return Err((Reason::Excluded, format!("node id {node}")));
        }
        if self.cluster.is_some() && !(build.oldest..=build.newest).contains(&self.version) {
            let what = format!(
                "the cluster is at version {}, and torc {} supports {} to {}",
                self.version, build.binary, build.oldest, build.newest
            );
            return Err((Reason::WireVersion, what));
        }
        Ok(())
    }
}

impl Inner {
    pub(super) fn members(&self) -> Vec<Arc<Peer>> {
        let state = self.state.read();
        state
            .peers
            .values()
            .filter(|peer| peer.is_member())
            .cloned()
            .collect()
    }

    pub(super) fn peer(&self, node: NodeId) -> Option<Arc<Peer>> {
        self.state.read().peers.get(&node).cloned()
    }

    /// Returns whether `node` is a member without a connection. A connection that was meant for another node is then
    /// kept, which reconnects members that have swapped addresses.
    pub(super) fn is_missing(&self, node: NodeId) -> bool {
        self.peer(node)
            .is_some_and(|peer| peer.is_member() && peer.chosen.borrow().is_none())
    }

    pub(super) fn note_duplicate(&self, name: &str) {
        self.conflicts.lock().duplicate = Some((Instant::now(), name.to_owned()));
    }

    /// Checks an incoming connection from `addr` against the existing ones.
    pub(super) async fn check_incoming(
        &self,
        hello: &Hello,
        addr: SocketAddr,
    ) -> Result<(), (Reason, String)> {
        let own = self.settings.node;
        if let Some((target, _)) = hello.tail.target
            && target != own
            && !self.is_missing(hello.node)
        {
            return Err((Reason::OtherNode, format!("{own} instead of {target}")));
        }
        let existing = self
            .peer(hello.node)
            .and_then(|peer| peer.chosen.borrow().clone());
        // A new process at the same address has replaced the old one.
        if let Some(link) = existing
            && link.process != hello.process
            && link.name == hello.name
            && link.connection.remote_address() != addr
            && link.responds().await
        {
            self.note_duplicate(&hello.name);
            let what = format!(
                "`{}` is running at {}",
                hello.name,
                link.connection.remote_address()
            );
            return Err((Reason::DuplicateId, what));
        }
        Ok(())
    }
}

impl Peer {
    pub(super) fn member_name(&self) -> Option<String> {
        match &*self.role.borrow() {
            Role::Member { name, .. } => Some(name.clone()),
            Role::Guest | Role::Retired => None,
        }
    }

    pub(super) fn note_refusal(&self, reason: Reason) {
        let (member, last) = (self.member_name(), Instant::now());
        let mut refusal = self.refusal.lock();
        let first = refusal
            .as_ref()
            .filter(|old| old.reason == reason)
            .map_or(last, |old| old.first);
        *refusal = member.map(|member| Refusal {
            member,
            reason,
            first,
            last,
        });
    }
}

impl Link {
    /// Returns whether the other process is alive, by waiting for its next acknowledgement or keep-alive.
    pub(super) async fn responds(&self) -> bool {
        let received = || {
            let frames = self.connection.stats().frame_rx;
            frames.acks + frames.ping
        };
        let deadline = Instant::now() + PROBE_TIMEOUT;
        // Packets that are already in flight prove nothing.
        tokio::time::sleep(PROBE_INTERVAL).await;
        let before = received();
        self.probe();
        while self.connection.close_reason().is_none() && Instant::now() < deadline {
            if received() > before {
                return true;
            }
            tokio::time::sleep(PROBE_INTERVAL).await;
        }
        false
    }
}
