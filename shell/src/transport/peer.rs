//! One peer: its queue, its connections, and the choice of the one used for sending.
//!
//! Either side may dial, even repeatedly. Both send on the newest connection that the lower node id dialled, or else on
//! the newest one. The others stay open for receiving until they are idle, so the choice neither delays nor loses
//! messages.

use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use quinn::{Connection, SendStream, VarInt};
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use torc_ring::NodeId;

use super::error::Reason;
use super::queue::{Bounds, Queue};
use super::tls::{BULK_WINDOW, MEMBER_UNI_STREAMS_MAX};

/// Maximum concurrent gossip streams per peer.
const GOSSIP_STREAMS_MAX: usize = 4;
/// Maximum open connections dialled by each side.
const LINKS_MAX: usize = 4;
/// Maximum former processes remembered per node.
const FORMER_MAX: usize = 8;
/// How long the requests of a decommissioned node are still served.
const FINISH_TIME: Duration = Duration::from_secs(15);

/// A peer's relation to this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// A member, which this node stays connected to.
    Member {
        /// Its name, to which its certificate is bound.
        name: String,
        /// Where it is reached, `host:port`.
        addr: String,
    },
    /// A non-member known only by its connection. It may send only membership messages.
    Guest,
    /// Forgotten; its tasks end.
    Retired,
}

/// A connection after the exchange of hellos.
#[derive(Debug)]
pub(super) struct Link {
    pub(super) id: u64,
    pub(super) connection: Connection,
    /// Whether this node dialled.
    pub(super) dialled: bool,
    /// The other side's process.
    pub(super) process: u64,
    /// Name in its certificate.
    pub(super) name: String,
    /// Where others reach it.
    pub(super) advertise: SocketAddr,
    pub(super) build: super::Build,
    pub(super) serves_queries: bool,
    /// The number of streams that the other side allows a member in its region.
    pub(super) streams: u32,
    /// The stream of small messages.
    pub(super) out: tokio::sync::Mutex<SendStream>,
    /// When data last arrived, in milliseconds since the transport started.
    pub(super) active_ms: AtomicU64,
    /// The part of its traffic that its region's total already includes.
    pub(super) counted: Mutex<super::Traffic>,
    pub(super) watchdog: Mutex<super::watchdog::Watchdog>,
}

impl Link {
    /// Closes the connection and tells the other side why.
    pub(super) fn close(&self, reason: Reason, what: &str) {
        self.connection.close(reason.code(), what.as_bytes());
    }
}

/// Another node.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) node: NodeId,
    pub(super) queue: Queue,
    pub(super) role: watch::Sender<Role>,
    /// The connection to send on.
    pub(super) chosen: watch::Sender<Option<Arc<Link>>>,
    /// The unused part of [`BULK_WINDOW`], in bytes.
    pub(super) bulk: Arc<Semaphore>,
    pub(super) gossip: Arc<Semaphore>,
    pub(super) refusal: Mutex<Option<super::Refusal>>,
    /// Its region, if that is not this node's.
    pub(super) remote_region: OnceLock<String>,
    /// Whether messages to it are compressed, once the cluster version allows that.
    pub(super) compresses: AtomicBool,
    member: AtomicBool,
    /// When it was decommissioned.
    pub(super) left_at: OnceLock<Instant>,
    cut: AtomicBool,
    links: Mutex<Links>,
}

#[derive(Debug, Default)]
struct Links {
    /// In order of arrival; all of the same process.
    all: Vec<Arc<Link>>,
    /// Processes that a later one has replaced.
    former: VecDeque<u64>,
}

/// A link was not added, because another process with its node id has replaced its own and is connected.
#[derive(Debug)]
pub(super) struct Replaced;

impl Peer {
    pub(super) fn new(node: NodeId, role: Role, bounds: Bounds) -> Self {
        let member = matches!(role, Role::Member { .. });
        Self {
            node,
            queue: Queue::new(bounds),
            role: watch::channel(role).0,
            chosen: watch::channel(None).0,
            bulk: Arc::new(Semaphore::new(BULK_WINDOW as usize)),
            gossip: Arc::new(Semaphore::new(GOSSIP_STREAMS_MAX)),
            refusal: Mutex::default(),
            remote_region: OnceLock::new(),
            compresses: AtomicBool::new(false),
            member: AtomicBool::new(member),
            left_at: OnceLock::new(),
            cut: AtomicBool::new(false),
            links: Mutex::default(),
        }
    }

    /// Whether it is a member just now.
    pub(super) fn is_member(&self) -> bool {
        self.member.load(Ordering::Acquire)
    }

    /// Whether it was decommissioned so recently that it may still be finishing its clients' requests.
    pub(super) fn is_finishing(&self) -> bool {
        self.left_at
            .get()
            .is_some_and(|at| at.elapsed() < FINISH_TIME)
    }

    /// Returns the id under which its bytes are counted; `None` for guests, whose number over time is unbounded.
    pub(super) fn counted(&self) -> Option<NodeId> {
        self.is_member().then_some(self.node)
    }

    /// Returns whether all traffic with this peer is dropped; see [`super::Transport::set_cut`].
    pub(super) fn is_cut(&self) -> bool {
        self.cut.load(Ordering::Acquire)
    }

    pub(super) fn set_cut(&self, cut: bool) {
        self.cut.store(cut, Ordering::Release);
    }

    /// Returns whether `names` contains its member name or, for a non-member, its certificate's name.
    pub(super) fn is_called(&self, names: &BTreeSet<String>) -> bool {
        match &*self.role.borrow() {
            Role::Member { name, .. } => names.contains(name),
            Role::Guest | Role::Retired => {
                self.links().iter().any(|link| names.contains(&link.name))
            }
        }
    }

    pub(super) fn set_role(&self, role: Role) {
        let is_member = matches!(role, Role::Member { .. });
        let was_member = self.member.swap(is_member, Ordering::AcqRel);
        if is_member && !was_member {
            self.links().iter().for_each(|link| self.tune(link));
        }
        self.role.send_if_modified(|current| {
            let changed = *current != role;
            *current = role;
            changed
        });
    }

    /// Lets a member open more streams than a guest.
    fn tune(&self, link: &Link) {
        if self.is_remote() {
            link.tune_for_wan();
        } else if self.is_member() {
            let streams = VarInt::from_u32(MEMBER_UNI_STREAMS_MAX);
            link.connection.set_max_concurrent_uni_streams(streams);
        }
    }

    /// Adds a new connection.
    pub(super) fn add(&self, own: NodeId, link: &Arc<Link>) -> Result<(), Replaced> {
        let mut links = self.links.lock();
        let current = links.all.first().map(|link| link.process);
        if current.is_some_and(|current| current != link.process) {
            if links.former.contains(&link.process) {
                return Err(Replaced);
            }
            links.take_over();
        }
        let mut same = links.all.iter().filter(|old| old.dialled == link.dialled);
        if let (Some(oldest), LINKS_MAX..) = (same.next().cloned(), same.count() + 1) {
            oldest.close(Reason::Replaced, "");
            links.all.retain(|old| old.id != oldest.id);
        }
        self.tune(link);
        // The peer may have dialled because it has closed these.
        links.all.iter().for_each(|old| old.probe());
        links.all.push(link.clone());
        *self.refusal.lock() = None;
        self.choose(own, &links);
        Ok(())
    }

    /// Removes a closed connection. Returns true if it was the last one.
    pub(super) fn remove(&self, own: NodeId, id: u64) -> bool {
        let mut links = self.links.lock();
        links.all.retain(|link| link.id != id);
        self.choose(own, &links);
        links.all.is_empty()
    }

    /// Marks a peer without connections as forgotten; false when it has one again.
    pub(super) fn retire(&self) -> bool {
        if !self.links.lock().all.is_empty() {
            return false;
        }
        self.set_role(Role::Retired);
        true
    }

    /// All connections.
    pub(super) fn links(&self) -> Vec<Arc<Link>> {
        self.links.lock().all.clone()
    }

    fn choose(&self, own: NodeId, links: &Links) {
        let dialled_by_lower = |link: &&Arc<Link>| link.dialled == (own < self.node);
        let best = links
            .all
            .iter()
            .rev()
            .find(dialled_by_lower)
            .or(links.all.last());
        self.chosen.send_if_modified(|chosen| {
            let changed = chosen.as_ref().map(|link| link.id) != best.map(|link| link.id);
            *chosen = best.cloned();
            changed
        });
    }
}

impl Links {
    /// Closes the previous process's connections when a new process takes over the node id.
    fn take_over(&mut self) {
        for old in self.all.drain(..) {
            if !self.former.contains(&old.process) {
                self.former.push_back(old.process);
            }
            old.close(
                Reason::DuplicateId,
                "a newer process with this node id has connected",
            );
        }
        while self.former.len() > FORMER_MAX {
            self.former.pop_front();
        }
    }
}
