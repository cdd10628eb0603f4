//! The gossip task: it starts and answers exchanges, and publishes the view.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use chitchat::NodeState;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use torc_protocol::hlc::Hlc;
use torc_ring::{Feature, NodeId};

use super::detector::Detector;
use super::message::{DecodeError, EMPTY_DELTA, Encoding, Entry, Message};
use super::reconciler::Reconciler;
use super::{Arrivals, GossipSettings, GossipView, News, RESTART_BITS};
use crate::logs::{debug, warn};
use crate::status::Load;
use crate::transport::Transport;

/// The chitchat key of a node's `News`.
const NEWS_KEY: &str = "news";
/// The chitchat key of a node's load.
const LOAD_KEY: &str = "load";
/// The key of a node's address and findings.
const REPORT_KEY: &str = "report";
/// Wait before chitchat is started again.
const RESTART_WAIT: Duration = Duration::from_millis(200);
/// The members that get a change of this node's news or report in the next round.
const NEWS_FANOUT: usize = 3;
/// The low bits of a clock bound that a digest leaves out, which rounds it down by up to 131 ms.
const BOUND_SHIFT: u32 = 29;

pub(super) struct Runner {
    pub(super) settings: GossipSettings,
    pub(super) transport: Transport,
    pub(super) arrivals: Arrivals,
    pub(super) news: watch::Receiver<News>,
    pub(super) load: watch::Receiver<Load>,
    pub(super) bound: watch::Receiver<Hlc>,
    pub(super) report: watch::Receiver<String>,
    pub(super) members: watch::Receiver<Vec<NodeId>>,
    pub(super) view: watch::Sender<GossipView>,
    pub(super) detector: Detector,
    /// The generation and version of each member's status in the view.
    pub(super) shown: BTreeMap<NodeId, (u64, u64)>,
}

impl Runner {
    /// Runs until it is dropped.
    pub(super) async fn run(mut self) {
        let mut generation = self.settings.generation << RESTART_BITS;
        loop {
            match self.run_generation(generation).await {
                Ok(higher) => generation = higher,
                Err(error) => warn!(%error, "gossip stopped; restarting it"),
            }
            generation = generation.saturating_add(1);
            sleep(RESTART_WAIT).await;
        }
    }

    /// Returns once peers know a higher generation of this node, as after a run with a wrong clock. They ignore this one.
    async fn run_generation(&mut self, generation: u64) -> anyhow::Result<u64> {
        let own = Entry {
            node: self.settings.node,
            generation,
            address: self.transport.advertised(),
            heartbeat: 0,
            version: 0,
            bound: 0,
        };
        let state = &mut Reconciler::start(own, self.settings.patience).await?;
        self.members.mark_changed();
        self.news.mark_changed();
        self.load.mark_changed();
        self.report.mark_changed();
        let mut tick = interval(self.settings.interval);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                biased;
                Ok(()) = self.members.changed() => {
                    self.set_members(state).await;
                    tick.reset_immediately();
                }
                Ok(()) = self.news.changed() => {
                    let news = self.news.borrow().encode();
                    state.set(NEWS_KEY, &news).await;
                    self.detector.hurry(NEWS_FANOUT);
                }
                Ok(()) = self.report.changed() => {
                    let report = self.report.borrow().clone();
                    state.set(REPORT_KEY, &report).await;
                    self.detector.hurry(NEWS_FANOUT);
                }
                Ok(()) = self.load.changed() => {
                    let load = self.load.borrow().encode();
                    state.set(LOAD_KEY, &load).await;
                }
                _ = tick.tick() => {
                    if let Some(higher) = state.superseded_by() {
                        return Ok(higher);
                    }
                    state.raise_bound(own.node, self.bound.borrow().0 >> BOUND_SHIFT);
                    self.show_status(state).await;
                    self.round(state);
                }
                Some((from, bytes)) = self.arrivals.0.recv() => self.receive(state, from, &bytes).await?,
            }
        }
    }

    async fn set_members(&mut self, state: &mut Reconciler) {
        let members = self.members.borrow().clone();
        let others = members.iter().filter(|it| **it != self.settings.node);
        self.detector.set_members(others.copied(), Instant::now());
        self.shown.retain(|node, _| {
            let is_member = members.binary_search(node).is_ok();
            if !is_member {
                self.view
                    .send_if_modified(|view| view.set_status(*node, None));
            }
            is_member
        });
        state.set_members(members).await;
    }

    async fn receive(
        &self,
        state: &mut Reconciler,
        from: SocketAddr,
        bytes: &[u8],
    ) -> anyhow::Result<()> {
        match Message::decode(bytes, &self.settings.cluster.to_string(), state.digest()) {
            Ok((Message::Syn { digest }, encoding)) => {
                let delta = &state.merge(digest, EMPTY_DELTA).await?;
                let digest = state.digest().to_vec();
                self.send(from, &Message::SynAck { digest, delta }, encoding);
            }
            Ok((Message::SynAck { digest, delta }, encoding)) => {
                let delta = &state.merge(digest, delta).await?;
                if delta != EMPTY_DELTA {
                    self.send(from, &Message::Ack { delta }, encoding);
                }
            }
            Ok((Message::Ack { delta }, _)) => {
                state.merge(state.digest().to_vec(), delta).await?;
            }
            Err(DecodeError::OtherMembers) => self.start_exchange(state, from, Encoding::Full),
            Err(error) => debug!(%from, ?error, "ignored a gossip message"),
        }
        Ok(())
    }

    fn start_exchange(&self, state: &Reconciler, to: SocketAddr, encoding: Encoding) {
        let digest = state.digest().to_vec();
        self.send(to, &Message::Syn { digest }, encoding);
    }

    fn send(&self, to: SocketAddr, message: &Message<'_>, encoding: Encoding) {
        let bytes = message.encode(encoding, &self.settings.cluster.to_string());
        self.transport.send_gossip(to, bytes.into());
    }

    /// Copies each status that has changed into the view.
    async fn show_status(&mut self, state: &Reconciler) {
        for entry in state.digest() {
            let version = (entry.generation, entry.version);
            if entry.node == self.settings.node
                || self.shown.insert(entry.node, version) == Some(version)
            {
                continue;
            }
            let is_news = state.read(entry, |status| {
                self.view
                    .send_if_modified(|view| view.set_status(entry.node, status))
            });
            if is_news.await {
                self.detector.hurry(1);
            }
        }
    }

    /// Updates the members' liveness, and starts the exchanges that are due.
    fn round(&mut self, state: &Reconciler) {
        let (now, transport) = (Instant::now(), &self.transport);
        let beat = |it: &Entry| (it.node, (it.generation, it.heartbeat));
        self.detector.observe(state.digest().iter().map(beat), now);
        let is_connected = |node: &NodeId| transport.address_of(*node).is_some();
        let remote = transport.remote_members();
        let mut rng = SmallRng::seed_from_u64(crate::random::value());
        let round = self.detector.round(now, &remote, is_connected, &mut rng);
        let encoding = if transport.supports(Feature::LargeClusters) {
            Encoding::Compact
        } else {
            Encoding::Full
        };
        for address in round
            .partners
            .iter()
            .filter_map(|it| transport.address_of(*it))
        {
            self.start_exchange(state, address, encoding);
        }
        self.view.send_if_modified(|view| {
            let has_changed = view.live != round.live || view.dead != round.dead;
            (view.live, view.dead) = (round.live, round.dead);
            let bound = |it: &Entry| (it.node, Hlc(it.bound << BOUND_SHIFT));
            view.bounds = state.digest().iter().map(bound).collect();
            has_changed
        });
    }
}

impl GossipView {
    /// Replaces a member's status, and returns whether more than its load has changed.
    fn set_status(&mut self, node: NodeId, status: Option<&NodeState>) -> bool {
        fn set<T: PartialEq>(
            map: &mut BTreeMap<NodeId, T>,
            node: NodeId,
            value: Option<T>,
        ) -> bool {
            let has_changed = map.remove(&node) != value;
            map.extend(value.map(|value| (node, value)));
            has_changed
        }
        let get = |key| status?.get(key);
        set(&mut self.loads, node, get(LOAD_KEY).and_then(Load::decode));
        let has_news = set(&mut self.news, node, get(NEWS_KEY).and_then(News::decode));
        let report = get(REPORT_KEY).and_then(|it| serde_json::from_str(it).ok());
        set(&mut self.reports, node, report) || has_news
    }
}
