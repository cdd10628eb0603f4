//! Peer messaging over QUIC: mutual TLS, one long-lived connection per pair, small messages multiplexed and batched on
//! one stream, large ones and gossip on streams of their own.
//!
//! Invariants: [`Transport::send`] never blocks; every queue, connection and wait is bounded; only members exchange
//! messages about keys, and a certificate's name is bound to its member's node id. Delivery is best effort: messages
//! may be lost or reordered, which the protocol tolerates. See docs/internals/architecture.md for the design. This
//! module does not interpret messages, except to compress their values, and to restrict which ones a non-member may send.

mod admission;
mod build;
mod congestion;
mod connection;
mod dial_turns;
mod error;
mod frame;
pub mod gossip;
mod hello;
mod in_transit;
mod listener;
mod outgoing;
mod peer;
mod query;
mod queue;
mod renewal;
mod segments;
mod sender;
mod tls;
mod wan;
mod watchdog;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout};
use torc_protocol::message::PeerMessage;
use torc_protocol::wire::WIRE_VERSION;
use torc_ring::{ClusterId, ClusterVersion, Feature, Member, NodeId};

pub use self::admission::Refusal;
pub use self::build::Build;
pub use self::error::{Reason, TransportError};
use self::hello::Hello;
use self::outgoing::Outgoing;
pub(crate) use self::outgoing::{RecentValues, payload_len};
use self::peer::{Link, Peer, Role};
pub use self::query::{Activity, Query, QueryError};
use self::queue::{Bounds, Rejected};
pub(crate) use self::wan::Traffic;
use crate::config::PeerCompression;
use crate::logs::{error, info, warn};
use crate::pki::Identity;

/// Label of `torc_shed_total` for messages dropped because a peer's queue was full or they waited too long.
pub const SHED_PEER_QUEUE: &str = "peer_queue";

/// Memory budget in bytes for large messages being received, across all peers.
const BULK_ROOM: usize = 512 << 20;
/// Idle timeout of a connection that is not the one chosen for sending.
const SPARE_IDLE: Duration = Duration::from_secs(3);
/// Idle timeout of a connection with a guest (a non-member).
const GUEST_IDLE: Duration = Duration::from_secs(300);
/// Minimum interval between logs of the same failure for the same peer.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum failures remembered for log deduplication.
const LOGGED_MAX: usize = 1024;
/// Timeout for closing the connections at shutdown.
const CLOSE_TIME: Duration = Duration::from_secs(2);

/// Transport settings.
#[derive(Clone, Debug)]
pub struct TransportSettings {
    /// UDP address to listen on.
    pub listen: SocketAddr,
    /// The address to advertise to peers; `None` for the listen address.
    pub advertise: Option<SocketAddr>,
    /// This node.
    pub node: NodeId,
    /// This node's certificate, with its name.
    pub identity: Identity,
    /// Maximum queued messages per peer.
    pub queue_messages: usize,
    /// Maximum queued bytes per peer. An empty queue accepts one message of any size.
    pub queue_bytes: usize,
    /// Longest time that a message waits to be written.
    pub queue_age: Duration,
    /// Timeout for flushing the queues at shutdown.
    pub flush_time: Duration,
    /// Maximum open connections.
    pub connections: usize,
    /// Maximum concurrent handshakes.
    pub handshakes: usize,
    /// Maximum connected non-members.
    pub guests: usize,
    /// The members to which messages are compressed.
    pub compression: PeerCompression,
    /// Whether several tasks send messages, which should then share datagrams.
    pub has_many_senders: bool,
}

impl TransportSettings {
    /// Uses the default limits.
    #[must_use]
    pub fn new(listen: SocketAddr, node: NodeId, identity: Identity) -> Self {
        Self {
            listen,
            advertise: None,
            node,
            identity,
            queue_messages: 16_384,
            queue_bytes: 64 << 20,
            queue_age: Duration::from_secs(1),
            flush_time: Duration::from_secs(2),
            connections: 4_096,
            handshakes: 64,
            guests: 64,
            compression: PeerCompression::Zones,
            has_many_senders: false,
        }
    }
}

/// The receiver of incoming messages. Called from the connections' tasks: must not block, and must not call
/// [`Transport::set_members`].
pub trait Inbound: Send + Sync + 'static {
    /// Messages from one read, in order.
    fn on_messages(&self, from: NodeId, messages: Vec<PeerMessage>);
    /// A gossip message of a member, and the address that the member advertises.
    fn on_gossip(&self, from: SocketAddr, bytes: Bytes);
    /// The first connection with a node opened, or the last one closed. A restarted node is reported down, then up.
    fn on_link(&self, peer: NodeId, up: bool);
}

/// The transport's metrics.
pub trait TransportMetrics: Send + Sync + 'static {
    /// Bytes handed to QUIC (`torc_peer_bytes_total{direction="out"}`). `None` stands for all non-members.
    fn sent(&self, peer: Option<NodeId>, bytes: u64);
    /// Bytes read from QUIC (`torc_peer_bytes_total{direction="in"}`). `None` stands for all non-members.
    fn received(&self, peer: Option<NodeId>, bytes: u64);
    /// A peer or a message of one was refused (`torc_peer_refused_total{reason}`).
    fn refused(&self, reason: &'static str);
    /// Messages dropped because a queue was full or they waited too long (`torc_shed_total{reason}`).
    fn shed(&self, reason: &'static str, messages: u64);
    /// Messages that were lost with a connection.
    fn lost(&self, peer: NodeId, messages: u64);
}

/// A snapshot of a peer's state.
#[derive(Clone, Debug)]
pub struct PeerStatus {
    /// The node.
    pub node: NodeId,
    /// Whether it is a member.
    pub member: bool,
    /// Measured round-trip time (`torc_peer_rtt_seconds{peer}`); `None` without a connection.
    pub rtt: Option<Duration>,
    /// Messages that wait to be sent.
    pub queued_messages: usize,
    /// Bytes that wait to be sent.
    pub queued_bytes: usize,
}

/// The peer transport. Cheap to clone; clones share the same state.
#[derive(Clone)]
pub struct Transport(Arc<Inner>);

impl fmt::Debug for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transport")
            .field("node", &self.0.settings.node)
            .finish_non_exhaustive()
    }
}

struct Inner {
    settings: TransportSettings,
    advertise: SocketAddr,
    local: SocketAddr,
    /// A random id of this process.
    process: u64,
    started: Instant,
    endpoint: quinn::Endpoint,
    credentials: Mutex<renewal::Credentials>,
    conflicts: Mutex<admission::Conflicts>,
    metrics: Arc<dyn TransportMetrics>,
    inbound: Arc<dyn Inbound>,
    state: RwLock<State>,
    queries: OnceLock<tokio::sync::mpsc::Sender<Query>>,
    next_link: AtomicU64,
    handshakes: Arc<Semaphore>,
    dial_turns: dial_turns::DialTurns,
    /// Memory budget for large messages being received, in KiB.
    bulk_room: Semaphore,
    /// By remote region.
    wan_traffic: Mutex<BTreeMap<String, Traffic>>,
    logged: Mutex<HashMap<(String, &'static str), Instant>>,
}

#[derive(Default)]
struct State {
    cluster: Option<ClusterId>,
    version: ClusterVersion,
    /// Nodes that a forced recovery has excluded.
    excluded: BTreeSet<NodeId>,
    /// The members that the running ring change decommissions.
    departing: Vec<NodeId>,
    peers: HashMap<NodeId, Arc<Peer>>,
    /// Names of nodes that this one is cut off from.
    cut: BTreeSet<String>,
    stopped: bool,
}

impl State {
    /// Updates each peer's `cut` flag.
    fn apply_cut(&self) {
        for peer in self.peers.values() {
            peer.set_cut(!self.cut.is_empty() && peer.is_called(&self.cut));
        }
    }
}

impl Transport {
    /// Starts listening; must be called inside a tokio runtime. Dials no node before [`Transport::set_members`] or
    /// [`Transport::dial`].
    ///
    /// # Errors
    /// When the address cannot be listened on, or the identity is unusable.
    pub fn start(
        settings: TransportSettings,
        metrics: Arc<dyn TransportMetrics>,
        inbound: Arc<dyn Inbound>,
    ) -> Result<Self, TransportError> {
        let listen = settings.listen;
        let endpoint = tls::endpoint(listen, &settings.identity, tls::ALPN)?;
        let local = endpoint
            .local_addr()
            .map_err(|source| TransportError::Listen {
                addr: listen,
                source,
            })?;
        let inner = Arc::new(Inner {
            advertise: settings.advertise.unwrap_or(local),
            local,
            process: rand::random(),
            started: Instant::now(),
            endpoint,
            credentials: Mutex::new(renewal::Credentials::new(&settings.identity)?),
            conflicts: Mutex::default(),
            metrics,
            inbound,
            state: RwLock::default(),
            queries: OnceLock::new(),
            next_link: AtomicU64::new(0),
            handshakes: Arc::new(Semaphore::new(settings.handshakes)),
            dial_turns: dial_turns::DialTurns::new(),
            bulk_room: Semaphore::new(BULK_ROOM >> 10),
            wan_traffic: Mutex::default(),
            logged: Mutex::default(),
            settings,
        });
        tokio::spawn(listener::run(inner.clone()));
        tokio::spawn(sweep(Arc::downgrade(&inner)));
        Ok(Self(inner))
    }

    /// The address that it listens on.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.0.local
    }

    /// Returns the address that it advertises to peers.
    #[must_use]
    pub fn advertised(&self) -> SocketAddr {
        self.0.advertise
    }

    /// From now on nodes of another cluster are refused.
    pub fn set_cluster(&self, cluster: ClusterId) {
        self.0.state.write().cluster = Some(cluster);
    }

    /// Sets the members, which may include this node, and keeps a connection with each of the others. Any other node
    /// becomes a guest, even on open connections.
    pub fn set_members(&self, members: &[Member]) {
        let inner = &self.0;
        let own = inner.settings.node;
        let itself = members.iter().find(|member| member.id == own);
        let members: BTreeMap<NodeId, &Member> = members
            .iter()
            .filter(|member| member.id != own)
            .map(|member| (member.id, member))
            .collect();
        let mut state = inner.state.write();
        if state.stopped {
            return;
        }
        let mut unlinked = Vec::new();
        for (node, peer) in &state.peers {
            if !members.contains_key(node) {
                peer.set_role(Role::Guest);
                if peer.chosen.borrow().is_none() {
                    unlinked.push(peer.clone());
                }
            }
        }
        let mut impostors = Vec::new();
        for (node, member) in members {
            let role = Role::Member {
                name: member.name.clone(),
                addr: member.peer.clone(),
            };
            if let Some(peer) = state.peers.get(&node) {
                impostors.extend(
                    peer.links()
                        .into_iter()
                        .filter(|link| link.name != member.name),
                );
                peer.set_role(role);
            } else {
                let peer = inner.new_peer(node, role);
                state.peers.insert(node, peer);
            }
            let peer = &state.peers[&node];
            if itself.is_some_and(|itself| itself.region != member.region) {
                peer.set_remote(&member.region);
            }
            let compresses = match inner.settings.compression {
                PeerCompression::Zones => {
                    peer.is_remote() || itself.is_some_and(|itself| itself.zone != member.zone)
                }
                PeerCompression::Always => true,
                PeerCompression::Off => false,
            };
            peer.compresses.store(compresses, Ordering::Relaxed);
        }
        state.apply_cut();
        drop(state);
        for link in impostors {
            let what = format!("certificate of `{}`", link.name);
            inner.refuse_link(&link, Reason::CertificateName, what);
        }
        for peer in unlinked {
            inner.forget(&peer);
        }
    }

    /// Simulates a network partition: drops all traffic to and from the named nodes. An empty set heals it. For demos
    /// and tests. Connections stay open, so that healing takes effect at once.
    pub fn set_cut(&self, names: BTreeSet<String>) {
        let mut state = self.0.state.write();
        state.cut = names;
        state.apply_cut();
    }

    /// Queues a message for a node. Never blocks: a message is dropped and counted if the queue is full, or if it waits
    /// for longer than [`TransportSettings::queue_age`].
    pub fn send(&self, to: NodeId, message: PeerMessage) {
        self.send_sharing(to, message, &mut RecentValues::default());
    }

    /// Like [`Self::send`], but does not compress a value again that the previous message had.
    pub(crate) fn send_sharing(&self, to: NodeId, message: PeerMessage, recent: &mut RecentValues) {
        let inner = &self.0;
        let state = inner.state.read();
        let may_compress = state.version >= Feature::Compression.version();
        let rejected = match state.peers.get(&to) {
            Some(peer) if peer.is_cut() => Ok(()),
            Some(peer) if may_compress && peer.compresses.load(Ordering::Relaxed) => {
                peer.queue.push(Outgoing::compact(message, recent))
            }
            Some(peer) => peer.queue.push(Outgoing::plain(message)),
            None => Err(Rejected::Full),
        };
        drop(state);
        match rejected {
            Ok(()) => {}
            Err(Rejected::Full) => inner.shed(1),
            Err(Rejected::Encode(error)) => {
                error!(%to, %error, "dropped a message to a peer");
                inner.shed(1);
            }
        }
    }

    /// Connects to a node by address (`host:port`) and returns its id. [`Transport::send`] can reach it for as long as
    /// the connection lasts.
    ///
    /// # Errors
    /// When there is no response within a few seconds, or either node refuses the other.
    pub async fn dial(&self, addr: &str) -> Result<NodeId, TransportError> {
        if self.0.state.read().stopped {
            return Err(TransportError::Stopped);
        }
        connection::dial(&self.0, addr, None).await
    }

    /// Sends gossip to the member that advertises `addr`; dropped when there is no connection with it.
    pub fn send_gossip(&self, addr: SocketAddr, bytes: Bytes) {
        let advertises = |peer: &&Arc<Peer>| {
            peer.is_member()
                && !peer.is_cut()
                && peer
                    .chosen
                    .borrow()
                    .as_ref()
                    .is_some_and(|link| link.advertise == addr)
        };
        // A scan is cheap at a few calls per second, and avoids an address table that non-members could write to.
        let peer = self.0.state.read().peers.values().find(advertises).cloned();
        if let Some(peer) = peer {
            sender::send_gossip(&self.0, &peer, bytes);
        }
    }

    /// The address that a connected node advertises.
    #[must_use]
    pub fn address_of(&self, node: NodeId) -> Option<SocketAddr> {
        let peer = self.0.state.read().peers.get(&node).cloned()?;
        let link = peer.chosen.borrow();
        link.as_ref().map(|link| link.advertise)
    }

    /// All peers, ordered by node.
    #[must_use]
    pub fn peers(&self) -> Vec<PeerStatus> {
        let peers: Vec<_> = self.0.state.read().peers.values().cloned().collect();
        let mut all: Vec<_> = peers.iter().map(|peer| peer.status()).collect();
        all.sort_by_key(|status| status.node);
        all
    }

    /// Flushes the queues for at most [`TransportSettings::flush_time`], and closes all connections.
    pub async fn stop(&self) {
        let inner = &self.0;
        let peers: Vec<_> = {
            let mut state = inner.state.write();
            state.stopped = true;
            state.peers.values().cloned().collect()
        };
        inner.endpoint.set_server_config(None);
        for peer in &peers {
            peer.set_role(Role::Guest);
        }
        let flush = futures_util::future::join_all(peers.iter().map(|peer| peer.flush()));
        let _ = timeout(inner.settings.flush_time, flush).await;
        inner.endpoint.close(Reason::Stopping.code(), b"");
        for peer in &peers {
            peer.chosen.send_replace(None);
            peer.set_role(Role::Retired);
        }
        inner.bulk_room.close();
        let _ = timeout(CLOSE_TIME, inner.endpoint.wait_idle()).await;
    }
}

impl Inner {
    fn hello(&self, target: Option<NodeId>) -> Hello {
        let target = target.and_then(|node| Some((node, self.peer(node)?.member_name()?)));
        Hello {
            wire: WIRE_VERSION,
            node: self.settings.node,
            process: self.process,
            cluster: self.state.read().cluster,
            name: self.settings.identity.name().to_owned(),
            advertise: self.advertise,
            tail: hello::Tail {
                build: Some(Build::own()),
                target,
                queries: true,
                streams: tls::MEMBER_UNI_STREAMS_MAX,
            },
        }
    }

    fn clock_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    fn shed(&self, messages: u64) {
        if messages > 0 {
            self.metrics.shed(SHED_PEER_QUEUE, messages);
        }
    }

    fn new_peer(self: &Arc<Self>, node: NodeId, role: Role) -> Arc<Peer> {
        let bounds = Bounds {
            messages: self.settings.queue_messages,
            bytes: self.settings.queue_bytes,
            age: self.settings.queue_age,
        };
        let peer = Arc::new(Peer::new(node, role, bounds));
        sender::start(self, &peer);
        peer
    }

    /// Adds a connection to its peer, which becomes a guest if it is unknown. One lock covers the checks and the
    /// addition, so that [`Transport::set_members`] cannot miss the connection of an impostor.
    fn add_link(
        self: &Arc<Self>,
        node: NodeId,
        link: &Arc<Link>,
    ) -> Result<Arc<Peer>, (Reason, String)> {
        let mut state = self.state.write();
        if state.stopped {
            return Err((Reason::Stopping, String::new()));
        }
        let peer = if let Some(peer) = state.peers.get(&node) {
            if let Role::Member { name, .. } = &*peer.role.borrow()
                && *name != link.name
            {
                let what = format!("certificate of `{}`, node {node} is `{name}`", link.name);
                return Err((Reason::CertificateName, what));
            }
            peer.clone()
        } else {
            let guests = state
                .peers
                .values()
                .filter(|peer| !peer.is_member())
                .count();
            if guests >= self.settings.guests {
                return Err((
                    Reason::TooMany,
                    format!("{guests} nodes that are not members"),
                ));
            }
            let peer = self.new_peer(node, Role::Guest);
            state.peers.insert(node, peer.clone());
            peer
        };
        peer.add(self.settings.node, link)
            .map_err(|peer::Replaced| (Reason::DuplicateId, format!("node id {node}")))?;
        state.apply_cut();
        Ok(peer)
    }

    /// Forgets a guest that has no connection any more.
    fn forget(&self, peer: &Peer) {
        let mut state = self.state.write();
        let same = state
            .peers
            .get(&peer.node)
            .is_some_and(|known| std::ptr::eq(Arc::as_ptr(known), peer));
        if same && !peer.is_member() && peer.retire() {
            state.peers.remove(&peer.node);
        }
    }

    /// Closes a connection because the peer misbehaved, and counts and logs the refusal.
    fn refuse_link(&self, link: &Link, reason: Reason, what: String) {
        let error = connection::refuse(self, &link.connection, (reason, what));
        self.log_failure(&link.name, &error);
    }

    /// Logs a failed connection, rate-limited per peer and kind.
    fn log_failure(&self, peer: &str, error: &TransportError) {
        let kind = match error.reason() {
            Some(reason) if reason.is_ordinary() => return,
            Some(reason) => reason.label(),
            None => "unreachable",
        };
        {
            let mut logged = self.logged.lock();
            let now = Instant::now();
            let key = (peer.to_owned(), kind);
            if logged
                .get(&key)
                .is_some_and(|at| now.duration_since(*at) < LOG_INTERVAL)
            {
                return;
            }
            if logged.len() >= LOGGED_MAX {
                logged.retain(|_, at| now.duration_since(*at) < LOG_INTERVAL);
            }
            if logged.len() >= LOGGED_MAX {
                return;
            }
            logged.insert(key, now);
        }
        if error.reason().is_some() {
            warn!(peer, %error, "cannot connect to peer");
        } else {
            info!(peer, %error, "cannot connect to peer; retrying");
        }
    }
}

impl Peer {
    fn status(&self) -> PeerStatus {
        let (queued_messages, queued_bytes) = self.queue.depth();
        PeerStatus {
            node: self.node,
            member: self.is_member(),
            rtt: self
                .chosen
                .borrow()
                .as_ref()
                .map(|link| link.connection.rtt()),
            queued_messages,
            queued_bytes,
        }
    }

    /// Waits until the peer has received all queued messages.
    async fn flush(&self) {
        if self.chosen.borrow().is_none() {
            return;
        }
        while self.queue.depth().0 > 0 {
            sleep(Duration::from_millis(2)).await;
        }
        // A message's share is released once the peer has received all of it.
        let _window = self.bulk.acquire_many(tls::BULK_WINDOW).await;
        // Makes the writer release its stream.
        self.chosen.send_replace(None);
        for link in self.links() {
            // Data that QUIC has acknowledged may still be unread, and closing would discard it. So wait for the peer
            // to close after it has read everything.
            let mut out = link.out.lock().await;
            if out.finish().is_ok() {
                link.connection.closed().await;
            }
        }
    }
}

/// Closes the connections that are dead, or idle and no longer needed.
async fn sweep(inner: std::sync::Weak<Inner>) {
    loop {
        sleep(watchdog::CHECK_INTERVAL).await;
        let Some(inner) = inner.upgrade() else { return };
        let peers: Vec<_> = {
            let state = inner.state.read();
            if state.stopped {
                return;
            }
            state.peers.values().cloned().collect()
        };
        let now = inner.clock_ms();
        for peer in peers {
            let chosen = peer.chosen.borrow().as_ref().map(|link| link.id);
            for link in peer.links() {
                link.close_if_silent();
                if !peer.is_member() {
                    // A dead guest must not keep its place.
                    link.probe();
                }
                let idle = Duration::from_millis(
                    now.saturating_sub(link.active_ms.load(Ordering::Relaxed)),
                );
                // The side that dialled a spare connection closes it, and only once.
                let spare = link.dialled && chosen != Some(link.id) && idle > SPARE_IDLE;
                if spare || (!peer.is_member() && !link.dialled && idle > GUEST_IDLE) {
                    link.close(Reason::Idle, "");
                }
            }
        }
    }
}
