//! Gossip: liveness and a few dozen bytes of status per node. No safety rule depends on it (protocol, section 4).
//!
//! chitchat (Scuttlebutt reconciliation) spreads heartbeats and status. Its messages use streams of the authenticated
//! peer connections, never plain UDP, and pass only between members (docs/internals/adr/0003). `runner` runs the
//! exchanges, and `detector` finds dead members. If chitchat's task exits, it is restarted with a higher generation.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};
use torc_protocol::hlc::Hlc;
use torc_ring::{ClusterId, ConfigVersion, NodeId};

use self::detector::Detector;
pub(crate) use self::detector::spreading_rounds;
use self::runner::Runner;
use crate::status::{Load, Report};
use crate::transport::Transport;

mod detector;
mod message;
mod reconciler;
mod runner;

/// Capacity of the queue of incoming gossip. Further messages are dropped; the next round repeats their content.
const ARRIVALS_MAX: usize = 256;
/// Bits of a generation that count restarts of chitchat within one process.
const RESTART_BITS: u32 = 16;
/// Graceful shutdown timeout.
const STOP_TIME: Duration = Duration::from_secs(1);

/// Gossip settings.
#[derive(Clone, Debug)]
pub struct GossipSettings {
    /// This node.
    pub node: NodeId,
    /// Its cluster; messages of another one are refused.
    pub cluster: ClusterId,
    /// Time between rounds.
    pub interval: Duration,
    /// Silence after which a node counts as dead; ten intervals are usual. Clusters of more than four members add to it.
    pub patience: Duration,
    /// Must rise at each start of the node, below 2^48: a counter on disk, or seconds since 1970.
    pub generation: u64,
}

/// The status that a node gossips to all others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct News {
    /// Config version that it has applied.
    pub applied: ConfigVersion,
    /// Highest config version that it knows to be decided.
    pub known: ConfigVersion,
    /// Its durable clock bound, as a number; 0 when it has none yet.
    pub hlc_bound: u64,
    /// When its oldest pending hint was written, in microseconds since 1970; 0 if there is none.
    pub oldest_hint: u64,
}

/// The other members as gossip sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GossipView {
    /// Members whose heartbeat advanced within `patience`, sorted.
    pub live: Vec<NodeId>,
    /// Members whose heartbeat did not, sorted. A new member may be in neither list for up to `patience`.
    pub dead: Vec<NodeId>,
    /// The last news of each member, including dead ones.
    pub news: BTreeMap<NodeId, News>,
    /// The last load of each member, including dead ones.
    pub loads: BTreeMap<NodeId, Load>,
    /// The last report of each member, including dead ones.
    pub reports: BTreeMap<NodeId, Report>,
    /// For each member, a time that its durable clock bound has reached.
    pub bounds: Vec<(NodeId, Hlc)>,
}

/// An error starting gossip.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)] // the error messages document the variants
pub enum GossipError {
    #[error(
        "gossip generation {generation} is not below 2^48; it must be a counter or seconds since 1970"
    )]
    Generation { generation: u64 },
    #[error("gossip interval is zero; set it to about 200 ms")]
    NoInterval,
}

/// Accepts gossip messages from the transport without blocking.
#[derive(Clone, Debug)]
pub struct Inbox(mpsc::Sender<(SocketAddr, Bytes)>);

/// The receiving end of an [`Inbox`], to be passed to [`start`].
#[derive(Debug)]
pub struct Arrivals(mpsc::Receiver<(SocketAddr, Bytes)>);

/// Creates the queue for incoming gossip, which must exist before gossip starts.
#[must_use]
pub fn inbox() -> (Inbox, Arrivals) {
    let (sender, receiver) = mpsc::channel(ARRIVALS_MAX);
    (Inbox(sender), Arrivals(receiver))
}

impl Inbox {
    /// Queues a message, or drops it if the queue is full.
    pub fn deliver(&self, from: SocketAddr, bytes: Bytes) {
        let _ = self.0.try_send((from, bytes));
    }
}

/// A handle to the running gossip task. Cheap to clone; clones share the same task.
#[derive(Clone, Debug)]
pub struct Gossip(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    news: watch::Sender<News>,
    load: watch::Sender<Load>,
    bound: watch::Sender<Hlc>,
    report: watch::Sender<String>,
    members: watch::Sender<Vec<NodeId>>,
    view: watch::Receiver<GossipView>,
    stop: watch::Sender<bool>,
    task: Mutex<Option<JoinHandle<()>>>,
}

/// Starts gossip over the transport's connections. It has no peers until [`Gossip::set_members`] is called.
///
/// # Errors
/// When the settings are invalid.
#[expect(
    clippy::unused_async,
    reason = "starting spawns a task: the runtime is part of the contract"
)]
pub async fn start(
    settings: GossipSettings,
    transport: Transport,
    arrivals: Arrivals,
) -> Result<Gossip, GossipError> {
    if settings.generation >= 1 << (64 - RESTART_BITS) {
        return Err(GossipError::Generation {
            generation: settings.generation,
        });
    }
    if settings.interval.is_zero() {
        return Err(GossipError::NoInterval);
    }
    let (view, view_receiver) = watch::channel(GossipView::default());
    let shared = Arc::new(Shared {
        news: watch::channel(News::default()).0,
        load: watch::channel(Load::default()).0,
        bound: watch::channel(Hlc(0)).0,
        report: watch::channel(String::new()).0,
        members: watch::channel(Vec::new()).0,
        view: view_receiver,
        stop: watch::channel(false).0,
        task: Mutex::new(None),
    });
    let runner = Runner {
        arrivals,
        transport,
        news: shared.news.subscribe(),
        load: shared.load.subscribe(),
        bound: shared.bound.subscribe(),
        report: shared.report.subscribe(),
        members: shared.members.subscribe(),
        view,
        detector: Detector::new(settings.interval, settings.patience, Instant::now()),
        shown: BTreeMap::new(),
        settings,
    };
    let mut stop = shared.stop.subscribe();
    *shared.task.lock() = Some(tokio::spawn(async move {
        tokio::select! {
            () = runner.run() => {}
            _ = stop.changed() => {}
        }
    }));
    Ok(Gossip(shared))
}

impl Gossip {
    /// Publishes this node's news with the next round.
    pub fn set_news(&self, news: News) {
        self.0
            .news
            .send_if_modified(|current| std::mem::replace(current, news) != news);
    }

    /// Publishes this node's load with the next round.
    pub fn set_load(&self, load: Load) {
        self.0.load.send_replace(load);
    }

    /// Publishes this node's durable clock bound with the next round.
    pub fn set_bound(&self, bound: Hlc) {
        self.0.bound.send_replace(bound);
    }

    /// Publishes this node's report with the next round.
    pub fn set_report(&self, report: &Report) {
        let report = serde_json::to_string(report).unwrap_or_default();
        if *self.0.report.borrow() != report {
            self.0.report.send_replace(report);
        }
    }

    /// Sets the members to gossip with and monitor. The list may include this node.
    pub fn set_members(&self, members: &[NodeId]) {
        let mut members = members.to_vec();
        members.sort_unstable();
        members.dedup();
        self.0.members.send_if_modified(|current| {
            let changed = *current != members;
            *current = members;
            changed
        });
    }

    /// Subscribes to the current view and its changes. A change of loads or bounds wakes no subscriber.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<GossipView> {
        self.0.view.clone()
    }

    /// Stops gossip. The other nodes will mark this one dead.
    pub async fn stop(&self) {
        self.0.stop.send_replace(true);
        let task = self.0.task.lock().take();
        if let Some(mut task) = task
            && timeout(STOP_TIME, &mut task).await.is_err()
        {
            task.abort();
        }
    }
}

impl News {
    /// Decimal numbers; later versions append more.
    fn encode(self) -> String {
        format!(
            "{} {} {} {}",
            self.applied.0, self.known.0, self.hlc_bound, self.oldest_hint
        )
    }

    fn decode(text: &str) -> Option<Self> {
        let mut numbers = text.split(' ').map(str::parse::<u64>);
        let mut next = || numbers.next()?.ok();
        Some(Self {
            applied: ConfigVersion(next()?),
            known: ConfigVersion(next()?),
            hlc_bound: next()?,
            oldest_hint: next()?,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;

    use tempfile::TempDir;
    use tokio::time::sleep;
    use torc_protocol::message::PeerMessage;
    use torc_ring::Member;

    use super::*;
    use crate::pki::{self, Identity};
    use crate::transport::{Inbound, TransportMetrics, TransportSettings};

    const PATIENCE: Duration = Duration::from_secs(10);

    struct Uncounted;

    impl TransportMetrics for Uncounted {
        fn sent(&self, _: Option<NodeId>, _: u64) {}
        fn received(&self, _: Option<NodeId>, _: u64) {}
        fn refused(&self, _: &'static str) {}
        fn shed(&self, _: &'static str, _: u64) {}
        fn lost(&self, _: NodeId, _: u64) {}
    }

    struct GossipOnly(OnceLock<Inbox>);

    impl Inbound for GossipOnly {
        fn on_messages(&self, _: NodeId, _: Vec<PeerMessage>) {}
        fn on_gossip(&self, from: SocketAddr, bytes: Bytes) {
            if let Some(inbox) = self.0.get() {
                inbox.deliver(from, bytes);
            }
        }
        fn on_link(&self, _: NodeId, _: bool) {}
    }

    struct Node {
        transport: Transport,
        gossip: Gossip,
        view: watch::Receiver<GossipView>,
        member: Member,
    }

    async fn node(dir: &TempDir, id: u64, generation: u64, listen: SocketAddr) -> Node {
        let name = format!("n{id}");
        let identity = Identity::load(dir.path(), &name).unwrap();
        let (inbox, arrivals) = inbox();
        let settings = TransportSettings::new(listen, NodeId(id), identity);
        let inbound = Arc::new(GossipOnly(OnceLock::from(inbox)));
        let transport = Transport::start(settings, Arc::new(Uncounted), inbound).unwrap();
        // The first node starts exchanges in the full encoding.
        if id > 1 {
            transport.0.state.write().version = torc_ring::ClusterVersion::LATEST;
        }
        let settings = GossipSettings {
            node: NodeId(id),
            cluster: ClusterId(7),
            interval: Duration::from_millis(100),
            patience: Duration::from_secs(1),
            generation,
        };
        let gossip = start(settings, transport.clone(), arrivals).await.unwrap();
        let peer = transport.local_addr().to_string();
        let member = Member {
            id: NodeId(id),
            name,
            region: torc_ring::DEFAULT_REGION.to_owned(),
            zone: String::new(),
            weight: 100,
            peer,
            http: String::new(),
        };
        Node {
            view: gossip.subscribe(),
            transport,
            gossip,
            member,
        }
    }

    impl Node {
        fn know(&self, members: &[Member]) {
            self.transport.set_members(members);
            self.gossip
                .set_members(&members.iter().map(|member| member.id).collect::<Vec<_>>());
        }

        async fn sees(&mut self, what: &str, condition: impl Fn(&GossipView) -> bool) {
            let start = Instant::now();
            while !condition(&self.view.borrow_and_update()) {
                assert!(
                    start.elapsed() < PATIENCE,
                    "{what}, seen by {}",
                    self.member.name
                );
                sleep(Duration::from_millis(5)).await;
            }
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn gossip_spreads_news_death_and_return() {
        let dir = TempDir::new().unwrap();
        pki::init(dir.path()).unwrap();
        let any: SocketAddr = ([127, 0, 0, 1], 0).into();
        let mut nodes = Vec::new();
        for id in 1..=3 {
            nodes.push(node(&dir, id, 1, any).await);
        }
        let members: Vec<_> = nodes.iter().map(|node| node.member.clone()).collect();
        for node in &nodes {
            node.know(&members);
        }
        for (index, node) in nodes.iter_mut().enumerate() {
            let others: Vec<_> = (1..=3)
                .map(NodeId)
                .filter(|id| id.0 != index as u64 + 1)
                .collect();
            node.sees("all live", |view| view.live == others).await;
        }
        let news = News {
            applied: ConfigVersion(5),
            hlc_bound: 6,
            ..News::default()
        };
        let load = Load {
            requests: 7,
            ..Load::default()
        };
        nodes[2].gossip.set_load(load);
        nodes[2].gossip.set_news(news);
        nodes[2].gossip.set_bound(Hlc((1 << 62) + 1));
        for node in &mut nodes[..2] {
            node.sees("bound", |view| {
                view.bounds.contains(&(NodeId(3), Hlc(1 << 62)))
            })
            .await;
            node.sees("news", |view| view.news.get(&NodeId(3)) == Some(&news))
                .await;
            node.sees("load", |view| view.loads.get(&NodeId(3)) == Some(&load))
                .await;
        }

        let gone = nodes.pop().unwrap();
        let listen = gone.transport.local_addr();
        let died = Instant::now();
        gone.gossip.stop().await;
        gone.transport.stop().await;
        drop(gone);
        for node in &mut nodes {
            node.sees("death", |view| {
                view.dead == [NodeId(3)] && view.live.len() == 1
            })
            .await;
            println!("death seen after {:?}", died.elapsed());
        }

        let free = async {
            while std::net::UdpSocket::bind(listen).is_err() {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(PATIENCE, free).await.unwrap();
        // Its generation is below that of its first run.
        let back = node(&dir, 3, 0, listen).await;
        back.know(&members);
        let news = News {
            applied: ConfigVersion(6),
            ..News::default()
        };
        back.gossip.set_news(news);
        for node in &mut nodes {
            node.sees("return", |view| {
                view.dead.is_empty() && view.news.get(&NodeId(3)) == Some(&news)
            })
            .await;
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn garbage_is_ignored_and_silent_member_is_dead() {
        let dir = TempDir::new().unwrap();
        pki::init(dir.path()).unwrap();
        let any: SocketAddr = ([127, 0, 0, 1], 0).into();
        let (mut a, mut b) = (node(&dir, 1, 1, any).await, node(&dir, 2, 1, any).await);
        let absent = Member {
            id: NodeId(9),
            name: "n9".into(),
            peer: "127.0.0.1:9".into(),
            ..a.member.clone()
        };
        let members = [a.member.clone(), b.member.clone(), absent];
        a.know(&members);
        b.know(&members);
        a.sees("b live", |view| view.live == [NodeId(2)]).await;
        for len in 0..200 {
            a.transport
                .send_gossip(b.transport.advertised(), vec![len as u8; len].into());
        }
        for node in [&mut a, &mut b] {
            node.sees("n9 dead", |view| {
                view.dead == [NodeId(9)] && view.live.len() == 1
            })
            .await;
        }
    }

    #[test]
    fn news_round_trips_and_ignores_new_fields() {
        let news = News {
            applied: ConfigVersion(3),
            known: ConfigVersion(4),
            hlc_bound: u64::MAX,
            oldest_hint: 5,
        };
        assert_eq!(News::decode(&news.encode()), Some(news));
        assert_eq!(News::decode(&format!("{} 9 x", news.encode())), Some(news));
        for bad in ["", "1", "1 2 3", "1 2 3 x", "-1 2 3 4"] {
            assert_eq!(News::decode(bad), None, "{bad:?}");
        }
    }
}
