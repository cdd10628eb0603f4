//! Gossip: liveness and a few dozen bytes of status per node. It makes no decisions (protocol, section 4).
//!
//! chitchat (Scuttlebutt reconciliation) spreads heartbeats and status. Its messages use streams of the authenticated
//! peer connections, never plain UDP, and pass only between members (docs/adr/0003). A member whose heartbeat has not
//! advanced within `patience` is reported dead. If chitchat's server exits, it is restarted with a higher generation.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, spawn_chitchat,
};
use parking_lot::Mutex;
use rand::seq::IteratorRandom;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use torc_ring::{ClusterId, ConfigVersion, NodeId};
use tracing::warn;

use self::carrier::Carrier;
use crate::status::{Load, Report};
use crate::transport::Transport;

mod carrier;

/// Capacity of the queue of incoming gossip. Further messages are dropped; the next round repeats their content.
const ARRIVALS_MAX: usize = 256;
/// The chitchat key of a node's `News`.
const NEWS_KEY: &str = "news";
/// The chitchat key of a node's load.
const LOAD_KEY: &str = "load";
/// The key of a node's address and findings.
const REPORT_KEY: &str = "report";
/// Bits of a generation that count restarts of chitchat within one process.
const RESTART_BITS: u32 = 16;
/// Wait before chitchat is started again.
const RESTART_WAIT: Duration = Duration::from_millis(200);
/// How long chitchat remembers a dead node.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// Graceful shutdown timeout.
const STOP_TIME: Duration = Duration::from_secs(1);
/// Round trips that a member in another region may be silent beyond `patience`: a lost heartbeat takes about three.
const SILENT_ROUND_TRIPS: u32 = 4;
/// Sampling window of chitchat's own failure detector, in intervals. That detector only paces its rounds.
const SAMPLES: usize = 100;

/// Gossip settings.
#[derive(Clone, Debug)]
pub struct GossipSettings {
    /// This node.
    pub node: NodeId,
    /// Its cluster; messages of another one are refused.
    pub cluster: ClusterId,
    /// Time between rounds.
    pub interval: Duration,
    /// Silence after which a node counts as dead; ten intervals are usual.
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
        report: watch::channel(String::new()).0,
        members: watch::channel(Vec::new()).0,
        view: view_receiver,
        stop: watch::channel(false).0,
        task: Mutex::new(None),
    });
    let runner = Runner {
        carrier: Carrier::new(transport.clone(), arrivals, settings.interval),
        transport,
        news: shared.news.subscribe(),
        load: shared.load.subscribe(),
        report: shared.report.subscribe(),
        members: shared.members.subscribe(),
        stop: shared.stop.subscribe(),
        view,
        heartbeats: BTreeMap::new(),
        looked_at: Instant::now(),
        settings,
    };
    *shared.task.lock() = Some(tokio::spawn(runner.run()));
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

    /// Publishes this node's report with the next round.
    pub fn set_report(&self, report: &Report) {
        self.0
            .report
            .send_replace(serde_json::to_string(report).unwrap_or_default());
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

    /// Subscribes to the current view and its changes.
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

/// A member's heartbeat, and when it last advanced.
#[derive(Debug)]
struct Heartbeat {
    /// Generation of the node's chitchat and its heartbeat, once heard.
    value: Option<(u64, chitchat::Heartbeat)>,
    moved_at: Instant,
    /// Whether it advanced while observed. The first value heard may be stale gossip about a dead node.
    moved: bool,
}

struct Runner {
    settings: GossipSettings,
    transport: Transport,
    carrier: Carrier,
    news: watch::Receiver<News>,
    load: watch::Receiver<Load>,
    report: watch::Receiver<String>,
    members: watch::Receiver<Vec<NodeId>>,
    stop: watch::Receiver<bool>,
    view: watch::Sender<GossipView>,
    heartbeats: BTreeMap<NodeId, Heartbeat>,
    looked_at: Instant,
}

impl Runner {
    async fn run(mut self) {
        let mut restarts = 0;
        while !*self.stop.borrow() {
            match spawn_chitchat(self.config(restarts), Vec::new(), &self.carrier).await {
                Ok(handle) => {
                    let outcome = self.watch_over(&handle).await;
                    handle.abort();
                    match outcome {
                        Ok(()) => return,
                        Err(error) => warn!(%error, restarts, "gossip stopped; restarting it"),
                    }
                }
                Err(error) => warn!(%error, "failed to start gossip; retrying"),
            }
            restarts = (restarts + 1).min((1 << RESTART_BITS) - 1);
            sleep(RESTART_WAIT).await;
        }
    }

    fn config(&self, restarts: u64) -> ChitchatConfig {
        let advertise = self.transport.advertised();
        let generation = (self.settings.generation << RESTART_BITS) | restarts;
        ChitchatConfig {
            chitchat_id: ChitchatId::new(self.settings.node.to_string(), generation, advertise),
            cluster_id: self.settings.cluster.to_string(),
            gossip_interval: self.settings.interval,
            listen_addr: advertise,
            // No seeds: `greet` contacts members that chitchat does not know, at the addresses of their connections.
            seed_nodes: Vec::new(),
            failure_detector_config: FailureDetectorConfig {
                sampling_window_size: SAMPLES,
                initial_interval: self.settings.interval,
                max_interval: self.settings.patience,
                dead_node_grace_period: FORGET_AFTER,
                ..FailureDetectorConfig::default()
            },
            marked_for_deletion_grace_period: FORGET_AFTER,
            catchup_callback: None,
            extra_liveness_predicate: None,
        }
    }

    /// Maintains the view until gossip is stopped or chitchat's server exits.
    async fn watch_over(&mut self, handle: &ChitchatHandle) -> Result<(), anyhow::Error> {
        let ended = handle.termination_watcher();
        tokio::pin!(ended);
        let mut tick = interval(self.settings.interval);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                result = &mut ended => return result.and_then(|()| Err(anyhow::anyhow!("no reason given"))),
                _ = self.stop.changed() => {
                    let _ = handle.initiate_shutdown();
                    return Ok(());
                }
                _ = tick.tick() => {}
                _ = self.news.changed() => self.carrier.on_change(),
                _ = self.members.changed() => self.carrier.on_change(),
            }
            let news = self.news.borrow_and_update().encode();
            let load = self.load.borrow_and_update().encode();
            let members = self.members.borrow_and_update().clone();
            let own = self.settings.node;
            let remote = self.transport.remote_members();
            let view = handle
                .with_chitchat(|chitchat| {
                    let own_state = chitchat.self_node_state();
                    own_state.set(NEWS_KEY, &news);
                    own_state.set(LOAD_KEY, &load);
                    own_state.set(REPORT_KEY, &*self.report.borrow());
                    self.look(
                        chitchat,
                        members.iter().copied().filter(|node| *node != own),
                        &remote,
                    )
                })
                .await;
            self.greet(handle, &view, &members);
            if !remote.is_empty() {
                // chitchat picks peers at random, so just after a cut a whole round may go to the other side.
                let local = view.live.iter().filter(|node| !remote.contains_key(node));
                self.gossip_with_one(handle, local);
            }
            self.view.send_if_modified(|current| {
                let changed = *current != view;
                *current = view;
                changed
            });
        }
    }

    /// Derives the members' liveness and status from chitchat's state. `remote` has the round trips to other regions.
    fn look(
        &mut self,
        chitchat: &Chitchat,
        members: impl Iterator<Item = NodeId>,
        remote: &BTreeMap<NodeId, Duration>,
    ) -> GossipView {
        let now = Instant::now();
        // If this process was paused, the others' silence during the pause says nothing about them.
        let pause = now
            .duration_since(self.looked_at)
            .saturating_sub(self.settings.interval);
        self.looked_at = now;
        let mut states = BTreeMap::new();
        for (id, state) in chitchat.node_states() {
            if let Ok(node) = id.node_id.parse::<NodeId>() {
                let newest = states.entry(node).or_insert((id.generation_id, state));
                if newest.0 <= id.generation_id {
                    *newest = (id.generation_id, state);
                }
            }
        }
        let mut view = GossipView::default();
        let mut heartbeats = BTreeMap::new();
        for node in members {
            let state = states.get(&node);
            let value = state.map(|(generation, state)| (*generation, state.heartbeat()));
            let mut heartbeat = self.heartbeats.remove(&node).unwrap_or(Heartbeat {
                value,
                moved_at: now,
                moved: false,
            });
            if pause > self.settings.interval {
                heartbeat.moved_at = (heartbeat.moved_at + pause).min(now);
            }
            if value > heartbeat.value {
                let moved = heartbeat.value.is_some();
                heartbeat = Heartbeat {
                    value,
                    moved_at: now,
                    moved,
                };
            }
            let rtt = remote.get(&node).copied().unwrap_or_default();
            let patience = self.settings.patience + rtt * SILENT_ROUND_TRIPS;
            if now.duration_since(heartbeat.moved_at) > patience {
                heartbeat.moved = false;
                view.dead.push(node);
            } else if heartbeat.moved {
                view.live.push(node);
            }
            if let Some(news) = state
                .and_then(|(_, state)| state.get(NEWS_KEY))
                .and_then(News::decode)
            {
                view.news.insert(node, news);
            }
            if let Some(load) = state
                .and_then(|(_, state)| state.get(LOAD_KEY))
                .and_then(Load::decode)
            {
                view.loads.insert(node, load);
            }
            let report =
                state.and_then(|(_, state)| serde_json::from_str(state.get(REPORT_KEY)?).ok());
            view.reports.extend(report.map(|report| (node, report)));
            heartbeats.insert(node, heartbeat);
        }
        self.heartbeats = heartbeats;
        view
    }

    /// Starts a round with one member that is not live, so that new and returning members are detected within a few
    /// intervals.
    fn greet(&self, handle: &ChitchatHandle, view: &GossipView, members: &[NodeId]) {
        let silent = members
            .iter()
            .filter(|node| **node != self.settings.node && view.live.binary_search(node).is_err());
        self.gossip_with_one(handle, silent);
    }

    /// Starts a round with a random one of `nodes` that is connected.
    fn gossip_with_one<'a>(
        &self,
        handle: &ChitchatHandle,
        nodes: impl Iterator<Item = &'a NodeId>,
    ) {
        let connected = nodes.filter_map(|node| self.transport.address_of(*node));
        if let Some(address) = connected.choose(&mut rand::rng()) {
            let _ = handle.gossip(address);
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

        async fn sees(&mut self, what: &str, condition: impl FnMut(&GossipView) -> bool) {
            let seen = timeout(PATIENCE, self.view.wait_for(condition)).await;
            assert!(
                seen.is_ok_and(|view| view.is_ok()),
                "{what}, seen by {}",
                self.member.name
            );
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
        nodes[2].gossip.set_news(news);
        let load = Load {
            requests: 7,
            ..Load::default()
        };
        nodes[2].gossip.set_load(load);
        for node in &mut nodes[..2] {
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
        let back = node(&dir, 3, 2, listen).await;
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
