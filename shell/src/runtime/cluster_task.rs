//! The I/O shell of the cluster state machine: config, consensus, joins and liveness.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use torc_protocol::cluster::Cluster;
use torc_protocol::cluster_admin::{AdminError, AdminId, AdminReply, AdminRequest};
use torc_protocol::cluster_io::{ClusterEvent, ClusterInput, ClusterOutput, LEFTOVERS_MAX};
use torc_protocol::fitness;
use torc_protocol::message::{PeerBody, PeerMessage};
use torc_protocol::shard_io::{Input, View};
use torc_protocol::store::{CommitId, StoreError};
use torc_protocol::time::Mono;
use torc_ring::{Config, ConfigVersion, Member, NodeId};
use torc_storage::{Committer, Store};

use crate::error::NodeError;
use crate::logs::{debug, info, warn};
use crate::runtime::RuntimeHandle;
use crate::runtime::findings::FindingChecks;
use crate::runtime::identity;
use crate::runtime::load::Meter;
use crate::runtime::ring_findings::RingFindings;
use crate::runtime::shard_tally::ShardTally;
use crate::runtime::shard_task::{Mail, ShardNotice, ShardSenders};
use crate::status::{BucketPart, DamageStage, NotReady, Report, STORE_CORRUPT, STORE_DAMAGED};
use crate::transport::Transport;
use crate::transport::gossip::{Arrivals, Gossip, GossipSettings, GossipView, News};

/// Capacity of the cluster state machine's queue of peer messages.
pub(crate) const PEERS_MAX: usize = 4_096;
/// Rounds of silence after which a member counts as dead.
pub(super) const DEAD_AFTER_ROUNDS: u32 = 10;
/// Timeout for a dial that the state machine requests.
const DIAL_TIMEOUT: Duration = Duration::from_secs(3);

/// Inputs of the cluster task other than peer messages and shard notifications.
#[derive(Debug)]
pub(crate) enum ClusterMail {
    Committed(Vec<(CommitId, Result<(), StoreError>)>),
    Input(ClusterInput),
    /// An admin request.
    Admin(
        AdminRequest,
        oneshot::Sender<Result<AdminReply, AdminError>>,
    ),
    /// The node must exit.
    Fatal(Box<NodeError>),
}

/// The receiving ends of the cluster task's channels.
pub(crate) struct ClusterReceivers {
    pub(crate) peers: mpsc::Receiver<(NodeId, PeerMessage)>,
    pub(crate) mail: mpsc::UnboundedReceiver<ClusterMail>,
    pub(crate) news: mpsc::UnboundedReceiver<ShardNotice>,
}

/// The cluster task's dependencies.
pub(crate) struct ClusterDependencies {
    pub(crate) handle: RuntimeHandle,
    pub(crate) store: Store,
    pub(crate) committer: Committer,
    pub(crate) transport: Transport,
    pub(crate) shards: Vec<ShardSenders>,
    pub(crate) mail: mpsc::UnboundedSender<ClusterMail>,
    /// Index under which the committer reports to this task.
    pub(crate) commit_index: usize,
    /// Rises with each start of this node.
    pub(crate) generation: u64,
    /// Incoming gossip messages; taken when gossip starts.
    pub(crate) gossip: Option<Arrivals>,
    /// Receives partition bits as soon as they are known.
    pub(crate) routing: Arc<crate::runtime::switchboard::Routing>,
}

/// Runs until the node leaves the ring or hits a fatal error.
///
/// # Errors
/// When the node must exit: a rolled-back disk, a refused join or bootstrap, or removal.
pub(crate) async fn run(
    cluster: Cluster,
    tools: ClusterDependencies,
    mut outlets: ClusterReceivers,
) -> Result<Left, NodeError> {
    let mut task = ClusterTask {
        cluster,
        tools,
        view: None,
        tally: ShardTally::default(),
        gossip: None,
        dead: Vec::new(),
        unreachable: Vec::new(),
        suspects: Vec::new(),
        fitness: Default::default(),
        meter: Meter::default(),
        applied: ConfigVersion(0),
        operators: BTreeMap::new(),
        next_operator: 0,
        left: None,
        dialled: Vec::new(),
        checks: FindingChecks::new(),
        ring_findings: RingFindings::default(),
    };
    let mut beat = tokio::time::interval(Duration::from_millis(500));
    beat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        task.flush().await?;
        if let Some(left) = task.left.take() {
            return Ok(left);
        }
        let due = task.due();
        let mut view = task.gossip.as_ref().map(|(_, view)| view.clone());
        tokio::select! {
            Some((from, message)) = outlets.peers.recv() => {
                if let PeerBody::Cluster(body) = message.body {
                    task.input(ClusterInput::Peer { from, hlc: message.hlc, message: body });
                }
            }
            Some(mail) = outlets.mail.recv() => match mail {
                ClusterMail::Committed(results) => {
                    for (id, result) in results {
                        task.input(ClusterInput::Committed(id, result));
                    }
                }
                ClusterMail::Input(input) => task.input(input),
                ClusterMail::Admin(request, reply) => task.on_admin(request, reply),
                ClusterMail::Fatal(error) => return Err(*error),
            },
            Some(news) = outlets.news.recv() => task.on_shard(news),
            () = changed(&mut view) => task.on_gossip(),
            _ = beat.tick() => {
                task.on_gossip();
                if let Some(config) = task.cluster.latest() {
                    identity::check(&task.tools.transport, config, task.cluster.is_serving())?;
                }
            }
            () = tokio::time::sleep_until(due) => task.input(ClusterInput::Tick),
        }
    }
}

/// Raises the data directory's format mark if needed. Returns whether data of `format` may be written.
async fn raise_format(store: &Store, format: torc_ring::ClusterVersion) -> bool {
    if store.format() < format {
        let store = store.clone();
        let raise = move || match store.raise_format(format) {
            Ok(()) => info!(%format, "upgraded the data format"),
            Err(error) => warn!(%format, %error, "failed to upgrade the data format"),
        };
        let _ = tokio::task::spawn_blocking(raise).await;
    }
    store.format() >= format
}

async fn changed(view: &mut Option<watch::Receiver<GossipView>>) {
    if let Some(view) = view
        && view.changed().await.is_ok()
    {
        return;
    }
    std::future::pending::<()>().await;
}

/// The node has left the ring gracefully, and its data has been transferred.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Left {
    pub(crate) version: ConfigVersion,
}

struct ClusterTask {
    cluster: Cluster,
    tools: ClusterDependencies,
    view: Option<Arc<View>>,
    tally: ShardTally,
    gossip: Option<(Gossip, watch::Receiver<GossipView>)>,
    /// The members that gossip marks down, or that are sick.
    dead: Vec<NodeId>,
    /// The members that only other nodes can reach.
    unreachable: Vec<NodeId>,
    /// The sick and the relayed members, as the state machine knows them.
    fitness: (Vec<NodeId>, Vec<NodeId>),
    /// The members that are dead or have no working connection.
    suspects: Vec<NodeId>,
    meter: Meter,
    applied: ConfigVersion,
    operators: BTreeMap<AdminId, oneshot::Sender<Result<AdminReply, AdminError>>>,
    next_operator: u64,
    left: Option<Left>,
    /// The members as the transport knows them.
    dialled: Vec<Member>,
    checks: FindingChecks,
    ring_findings: RingFindings,
}

impl ClusterTask {
    fn input(&mut self, input: ClusterInput) {
        self.cluster.handle(self.tools.handle.now(), input);
    }

    fn due(&self) -> Instant {
        let now: Mono = self.tools.handle.now().mono;
        let micros = self
            .cluster
            .next_deadline()
            .map_or(1_000_000, |due| due.since(now));
        Instant::now() + Duration::from_micros(micros)
    }

    fn on_shard(&mut self, notice: ShardNotice) {
        let (handle, view) = (&self.tools.handle, self.view.as_ref());
        let has_holes =
            view.is_some_and(|it| it.config.extensions.holes.of(handle.node()).is_some());
        match self.tally.add(notice, self.tools.shards.len()) {
            Some(ClusterInput::Covered(ring)) if has_holes => {
                let (handle, store, mail) = (
                    handle.clone(),
                    self.tools.store.clone(),
                    self.tools.mail.clone(),
                );
                tokio::spawn(async move {
                    if super::healing::record_losses(&handle, &store, ring).await {
                        let _ = mail.send(ClusterMail::Input(ClusterInput::Covered(ring)));
                    }
                });
            }
            Some(input) => self.input(input),
            None => {}
        }
    }

    async fn flush(&mut self) -> Result<(), NodeError> {
        if let Some(latest) = self.cluster.latest() {
            self.tools.handle.set_decided(latest.version);
            let freshness = self.cluster.freshness(self.tools.handle.now());
            self.tools.handle.set_tokens(latest, freshness);
        }
        while let Some(output) = self.cluster.next_output() {
            self.perform(output).await?;
        }
        Ok(())
    }

    async fn perform(&mut self, output: ClusterOutput) -> Result<(), NodeError> {
        match output {
            ClusterOutput::Send(to, message) => self.tools.transport.send(to, message),
            ClusterOutput::Commit(id, batch) => {
                if !raise_format(&self.tools.store, self.cluster.data_format()).await {
                    self.input(ClusterInput::Committed(id, Err(StoreError::Failed)));
                } else if let Err((id, _)) =
                    self.tools
                        .committer
                        .submit(self.tools.commit_index, id, batch)
                {
                    self.input(ClusterInput::Committed(id, Err(StoreError::Failed)));
                }
            }
            ClusterOutput::Apply(config) => self.apply(&config).await?,
            ClusterOutput::FindLeftovers(config) => self.find_leftovers(config),
            ClusterOutput::AdminReply(id, reply) => {
                if let Some(operator) = self.operators.remove(&id) {
                    // The caller may have gone away, and then needs no reply.
                    let _ = operator.send(reply);
                }
            }
            ClusterOutput::Dial(member) => self.dial(member),
            ClusterOutput::Serve => {
                self.to_shards(|| Input::Serve);
                self.tools
                    .handle
                    .update_state(|state| state.not_ready = None);
                self.on_gossip();
                info!("node ready");
            }
            ClusterOutput::Recovered => self.settle_dirty_boot(),
            ClusterOutput::RoundTrips(times) => {
                let longest = times.iter().map(|(_, micros)| *micros).max();
                self.tools.handle.set_wan_round_trip(longest.unwrap_or(0));
                self.to_shards(|| Input::RoundTrips(times.clone()));
            }
            ClusterOutput::MajorityTime(time) => self.to_shards(|| Input::MajorityTime(time)),
            ClusterOutput::TimeReached(time) => self.to_shards(|| Input::TimeReached(time)),
            ClusterOutput::ClockConfirmed(confirmed) => {
                self.to_shards(|| Input::ClockConfirmed(confirmed));
                if !confirmed {
                    info!(
                        "expiry and linearizable writes wait until a majority confirms the clock"
                    );
                }
            }
            ClusterOutput::ClockTrusted(trusted) => {
                self.to_shards(|| Input::ClockTrusted(trusted));
                if trusted {
                    info!("clock back within the allowed drift; accepting writes");
                } else {
                    warn!(
                        "clock exceeds the allowed drift from the majority; refusing new writes until it is corrected"
                    );
                }
            }
            ClusterOutput::JoinRefused(refusal) if !refusal.is_final() => {
                warn!(%refusal, "cannot join yet; retrying");
            }
            ClusterOutput::JoinRefused(refusal) => return Err(NodeError::JoinRefused(refusal)),
            ClusterOutput::BootstrapRefused(refusal) => {
                return Err(NodeError::BootstrapRefused(refusal));
            }
            ClusterOutput::Amnesia {
                peer,
                remembered,
                own,
            } => {
                return Err(NodeError::Amnesia {
                    peer,
                    remembered,
                    own,
                });
            }
            ClusterOutput::Removed {
                version,
                graceful: true,
            } => {
                let not_ready = Some(NotReady::Removed);
                self.tools
                    .handle
                    .update_state(|state| state.not_ready = not_ready);
                info!(
                    version = version.0,
                    "node left the ring and transferred its data; shutting down"
                );
                self.left = Some(Left { version });
            }
            ClusterOutput::Removed { version, .. } => {
                self.tools
                    .handle
                    .update_state(|state| state.not_ready = Some(NotReady::Removed));
                return Err(NodeError::Removed { version: version.0 });
            }
            ClusterOutput::Event(event) => self.on_event(event),
        }
        Ok(())
    }

    fn to_shards(&self, input: impl Fn() -> Input) {
        for shard in &self.tools.shards {
            // A shard exits only when the node stops.
            let _ = shard.mail.send(Mail::Control(input()));
        }
    }

    async fn apply(&mut self, config: &Arc<Config>) -> Result<(), NodeError> {
        let owned = Config::clone(config);
        // Placement is slow with a thousand members, so keep it off the async worker threads.
        let view = tokio::task::spawn_blocking(move || View::new(owned))
            .await
            .map_err(|_| NodeError::Stopped)?;
        self.tools.transport.set_config(config);
        // Before connecting, so that members' messages are routed to the shard of their partition.
        self.tools.routing.set_partition_bits(config.partition_bits);
        self.connect_members(config);
        self.tools.handle.set_view(Arc::clone(&view));
        self.tools.handle.update_state(|state| {
            if state.not_ready == Some(NotReady::NoConfig) {
                state.not_ready = Some(NotReady::StartCheck);
            }
        });
        self.to_shards(|| Input::Config(Arc::clone(&view)));
        if config.version <= self.cluster.applied() {
            self.to_shards(|| Input::Applied(config.ring_version));
        }
        self.view = Some(view);
        self.applied = config.version;
        self.gossip_about(config).await?;
        self.on_gossip();
        Ok(())
    }

    /// Starts gossip at the first config, and updates its members and this node's config version at every config.
    async fn gossip_about(&mut self, config: &Config) -> Result<(), NodeError> {
        if let Some(arrivals) = self.tools.gossip.take() {
            let interval = self.tools.handle.settings().gossip_interval;
            let settings = GossipSettings {
                node: self.tools.handle.node(),
                cluster: config.cluster,
                interval,
                patience: interval * DEAD_AFTER_ROUNDS,
                generation: self.tools.generation,
            };
            let gossip =
                crate::transport::gossip::start(settings, self.tools.transport.clone(), arrivals)
                    .await?;
            let view = gossip.subscribe();
            self.gossip = Some((gossip, view));
        }
        if let Some((gossip, _)) = &self.gossip {
            let members: Vec<NodeId> = config.all_members().map(|member| member.id).collect();
            gossip.set_members(&members);
            gossip.set_news(News {
                applied: config.version,
                known: config.version,
                ..News::default()
            });
        }
        Ok(())
    }

    /// Updates liveness and the peers' status from gossip.
    fn on_gossip(&mut self) {
        let (Some((gossip, receiver)), Some(view)) = (&mut self.gossip, self.view.clone()) else {
            return;
        };
        let mut seen = receiver.borrow_and_update().clone();
        let own = self.tools.handle.node();
        gossip.set_bound(self.cluster.clock_bound());
        if let Some(load) = self.meter.sample(&self.tools.handle) {
            if self.meter.should_gossip(load, view.config.current.len()) {
                gossip.set_load(load);
            }
            self.checks.on_load(load, &seen);
        }
        seen.loads.extend(self.meter.load().map(|load| (own, load)));
        self.tools.handle.set_loads(seen.loads);
        let heard: BTreeMap<NodeId, bool> = seen
            .dead
            .iter()
            .map(|&n| (n, false))
            .chain(seen.live.iter().map(|&n| (n, true)))
            .collect();
        let silent: Vec<NodeId> = view
            .config
            .all_members()
            .map(|member| member.id)
            // A new member is neither alive nor dead at first: it gets the benefit of the doubt.
            .filter(|id| *id != own && !heard.get(id).copied().unwrap_or(true))
            .collect();
        let newer: Vec<(NodeId, ConfigVersion)> = seen
            .news
            .iter()
            .filter(|(_, news)| news.known > self.applied)
            .map(|(&node, news)| (node, news.known))
            .collect();
        let is_sick = |id: &NodeId| match seen.reports.get(id) {
            _ if *id == own => self.tools.handle.ailment().is_some(),
            report => !silent.contains(id) && report.is_some_and(|it| it.is_sick),
        };
        let members = view.config.all_members().map(|member| member.id);
        let sick: Vec<NodeId> = members.filter(is_sick).collect();
        self.input(ClusterInput::PeerBounds(seen.bounds));
        self.check_links(&silent);
        self.judge_peers(&view.config, &silent, &sick);
        let relayed = self
            .suspects
            .iter()
            .filter(|it| heard.get(it) == Some(&true));
        let fitness = (sick, relayed.copied().collect());
        if fitness != self.fitness {
            self.fitness.clone_from(&fitness);
            let (sick, relayed) = fitness;
            self.input(ClusterInput::Fitness { sick, relayed });
        }
        self.exchange_reports(seen.reports, &silent);
        for (node, version) in newer {
            self.input(ClusterInput::NewerConfig(node, version));
        }
    }

    /// Decides which members this node must do without, for the shards and for everything that reads the state.
    fn judge_peers(&mut self, config: &Config, silent: &[NodeId], sick: &[NodeId]) {
        let (handle, transport) = (&self.tools.handle, &self.tools.transport);
        let unreachable = self.checks.unreachable(handle, transport, config, silent);
        let dead = fitness::down(config, handle.node(), silent, sick);
        if dead == self.dead && unreachable == self.unreachable {
            return;
        }
        for node in &self.dead {
            if !dead.contains(node) && config.member(*node).is_some() {
                info!(peer = %node, "peer is up again");
            }
        }
        for node in dead.iter().filter(|it| !self.dead.contains(it)) {
            warn!(peer = %node, sick = sick.contains(node), "peer marked down");
        }
        self.to_shards(|| Input::Liveness([&dead[..], &unreachable].concat()));
        handle.update_state(|state| {
            state.set_dead(dead.clone());
            state.unreachable.clone_from(&unreachable);
        });
        (self.dead, self.unreachable) = (dead, unreachable);
    }

    /// Tells the state machine which members to ping in every round, and the checks when each was last reached.
    fn check_links(&mut self, silent: &[NodeId]) {
        let (now, instant) = (self.tools.handle.now().mono, Instant::now());
        let (own, mut suspects) = (self.tools.handle.node(), Vec::new());
        for id in self.dialled.iter().map(|it| it.id).filter(|id| *id != own) {
            if silent.contains(&id) || !self.tools.transport.is_responsive(id) {
                suspects.push(id);
            }
            let silence = self.cluster.reached_at(id).map(|at| now.since(at));
            if let Some(at) = silence.and_then(|it| instant.checked_sub(Duration::from_micros(it)))
            {
                self.checks.heard(id, at);
            }
        }
        if suspects != self.suspects {
            self.suspects.clone_from(&suspects);
            self.input(ClusterInput::Suspects(suspects));
        }
    }

    /// Updates the transport's members. A gossiped address overrides the config's, which needs a majority to change.
    fn connect_members(&mut self, config: &Config) {
        let mut members: Vec<Member> = config
            .all_members()
            .filter(|m| !config.is_excluded(m.id))
            .cloned()
            .collect();
        if let Some((_, seen)) = &self.gossip {
            let reports = &seen.borrow().reports;
            for member in &mut members {
                if let Some(peer) = reports
                    .get(&member.id)
                    .and_then(|report| report.peer.as_ref())
                {
                    member.peer.clone_from(peer);
                }
            }
        }
        if members != self.dialled {
            self.tools.transport.set_members(&members);
            self.dialled = members;
        }
    }

    /// Publishes this node's address and findings, and collects those of its peers.
    fn exchange_reports(&mut self, mut reports: BTreeMap<NodeId, Report>, silent: &[NodeId]) {
        let (Some((gossip, _)), Some(view)) = (&self.gossip, self.view.clone()) else {
            return;
        };
        let handle = &self.tools.handle;
        let [peer_parts, dead_parts] = [false, true].map(|is_dead| {
            let mut sums = BTreeMap::<_, BucketPart>::new();
            let chosen = reports.iter().filter(|(node, _)| {
                view.config.member(**node).is_some() && self.dead.contains(node) == is_dead
            });
            for (&bucket, &part) in chosen.flat_map(|(_, report)| &report.bucket_parts) {
                sums.entry(bucket).or_default().add(part);
            }
            sums
        });
        let stages = reports
            .iter()
            .filter(|it| view.config.member(*it.0).is_some());
        let peer_damage: BTreeMap<_, _> = stages
            .filter_map(|(&node, it)| Some((node, it.damage?)))
            .collect();
        // A node that has stopped to heal is silent for as long as it copies.
        let healing = reports.iter().filter(|(node, _)| {
            silent.contains(node) && peer_damage.get(node) == Some(&DamageStage::Healing)
        });
        let healing = healing.flat_map(|(_, report)| &report.findings);
        let healing: Vec<_> = healing
            .filter(|it| [STORE_CORRUPT, STORE_DAMAGED].contains(&&*it.kind))
            .cloned()
            .collect();
        reports.retain(|node, _| !silent.contains(node));
        let state = handle.state();
        let is_returning = state.healed.is_some() && state.not_ready.is_some();
        let lag = handle.region_lag().into_iter();
        let lag = lag.map(|(region, age)| (region, age.as_secs()));
        let mut own = Report {
            peer: Some(handle.settings().advertise_peer.clone()),
            findings: self
                .checks
                .check(handle, &self.tools.transport, &view.config, &reports),
            region_lag: lag.filter(|(_, seconds)| *seconds > 0).collect(),
            bucket_parts: state.bucket_parts.clone(),
            // After the findings, so that no peer learns of a stall without counting this node as down.
            is_sick: handle.ailment().is_some(),
            damage: state
                .damage
                .as_ref()
                .map(|it| it.stage)
                .or(is_returning.then_some(DamageStage::Healing)),
            checks: state.checks.clone(),
        };
        let (name, ring) = (&handle.settings().name, &mut self.ring_findings);
        own.findings
            .extend(ring.check(name, &self.cluster, &view, &state));
        gossip.set_report(&own);
        handle.update_state(|state| {
            state.findings = own.findings;
            state.region_lag = own.region_lag;
            for (region, &seconds) in reports.values().flat_map(|report| &report.region_lag) {
                let highest = state.region_lag.entry(region.clone()).or_default();
                *highest = seconds.max(*highest);
            }
            state.peer_bucket_parts = peer_parts;
            state.dead_bucket_parts = dead_parts;
            state.peer_damage = peer_damage;
            let checks = reports.iter().filter(|it| !it.1.checks.is_empty());
            state.peer_checks = checks.map(|(&id, it)| (id, it.checks.clone())).collect();
            state.peer_findings = reports
                .into_values()
                .flat_map(|report| report.findings)
                .chain(healing)
                .collect();
        });
        self.connect_members(&view.config);
    }

    fn on_admin(
        &mut self,
        request: AdminRequest,
        reply: oneshot::Sender<Result<AdminReply, AdminError>>,
    ) {
        self.next_operator += 1;
        let id = AdminId(self.next_operator);
        self.operators.insert(id, reply);
        self.input(ClusterInput::Admin(id, request));
    }

    /// Scans for records that this node does not own under `config`.
    fn find_leftovers(&self, config: Arc<Config>) {
        let (store, mail) = (self.tools.store.clone(), self.tools.mail.clone());
        let node = self.tools.handle.node();
        let same = |view: &&Arc<View>| view.config.version == config.version;
        let view = self.view.as_ref().filter(same).cloned();
        tokio::task::spawn_blocking(move || {
            let view = view.unwrap_or_else(|| View::new(Config::clone(&config)));
            let keeps = |bucket, partition| view.keeps(node, bucket, partition);
            let found = store.leftovers(config.partition_bits, LEFTOVERS_MAX, keeps);
            if let Ok(found) = &found
                && !found.is_empty()
            {
                info!(
                    version = config.version.0,
                    ranges = found.len(),
                    "dropping data that this node no longer owns"
                );
            }
            let input = ClusterInput::Leftovers(config.version, found);
            let _ = mail.send(ClusterMail::Input(input));
        });
    }

    /// Persists that recovery from a power failure is complete. If that fails, the next start recovers again.
    fn settle_dirty_boot(&self) {
        let store = self.tools.store.clone();
        tokio::task::spawn_blocking(move || match store.settle_dirty_boot() {
            Ok(()) => info!("recovered all possibly lost writes from other nodes"),
            Err(error) => warn!(%error, "failed to persist recovery completion"),
        });
    }

    fn dial(&self, member: Member) {
        let (transport, mail) = (self.tools.transport.clone(), self.tools.mail.clone());
        tokio::spawn(async move {
            let ok = match tokio::time::timeout(DIAL_TIMEOUT, transport.dial(&member.peer)).await {
                Ok(Ok(id)) if id == member.id => true,
                Ok(Ok(id)) => {
                    warn!(joiner = %member.name, address = %member.peer, found = %id, "a different node responded at the joining node's address");
                    false
                }
                Ok(Err(error)) => {
                    warn!(joiner = %member.name, address = %member.peer, %error, "cannot reach the joining node");
                    false
                }
                Err(_) => {
                    warn!(joiner = %member.name, address = %member.peer, "connection to the joining node timed out");
                    false
                }
            };
            let _ = mail.send(ClusterMail::Input(ClusterInput::Dialled(member.id, ok)));
        });
    }

    fn on_event(&self, event: ClusterEvent) {
        match event {
            ClusterEvent::Applied {
                version,
                ring,
                members,
            } => {
                self.to_shards(|| Input::Applied(ring));
                if let Some(view) = &self.view {
                    let members = view.config.all_members().map(|member| member.id).collect();
                    self.tools.handle.forget_all_but(&members);
                }
                info!(
                    version = version.0,
                    ring = ring.0,
                    members,
                    "config applied"
                );
            }
            ClusterEvent::PeerClock {
                peer, offset_us, ..
            } => {
                self.tools.handle.update_state(|state| {
                    state.drift.retain(|(node, _)| *node != peer);
                    state.drift.push((peer, offset_us));
                });
            }
            ClusterEvent::ClockDrift {
                drift_us,
                warn: true,
            } => {
                warn!(
                    drift_us,
                    "clock differs from the majority; check time synchronization"
                );
            }
            ClusterEvent::ClockDrift {
                drift_us,
                warn: false,
            } => info!(drift_us, "clock back in sync with the majority"),
            ClusterEvent::StartWaits { confirmed, members } => {
                info!(
                    confirmed,
                    members,
                    "start check: waiting for members to confirm that this data directory is up to date"
                );
            }
            ClusterEvent::JoinerRefused { joiner, refusal } => {
                warn!(%joiner, %refusal, "join request refused");
            }
            ClusterEvent::Change { joiners, outcome } => {
                let joiners: Vec<String> = joiners.iter().map(ToString::to_string).collect();
                info!(?joiners, ?outcome, "membership change");
            }
            ClusterEvent::Switching { ring } => {
                info!(
                    ring = ring.0,
                    "all transfers complete; switching to the new ring"
                );
            }
            ClusterEvent::Amending { ring, absent } => {
                let absent: Vec<String> = absent.iter().map(ToString::to_string).collect();
                warn!(
                    ring = ring.0,
                    ?absent,
                    "amending the ring change to finish without absent members"
                );
            }
            ClusterEvent::TargetLost { ring } => {
                warn!(
                    ring = ring.0,
                    "ring change aborted: too few replicas of the target ring were reachable for too long"
                );
            }
            ClusterEvent::Recovering { ring } => {
                info!(
                    ring = ring.0,
                    "recovering possibly lost writes from other replicas; this node is excluded from reads until then"
                );
            }
            ClusterEvent::Foreign { peer, cluster } => {
                warn!(%peer, %cluster, "refused a node of another cluster");
            }
            ClusterEvent::BadConfig { peer } => {
                warn!(%peer, "peer sent an invalid config");
            }
            ClusterEvent::FarBehind { peer, have, oldest } => {
                warn!(%peer, have = have.0, oldest = oldest.0, "node was down too long: no peer retains the \
                    configs that it missed; empty its data directory and join as a new node");
            }
            ClusterEvent::StoreFailed { error } => {
                debug!(%error, "failed to persist cluster state; retrying");
            }
        }
    }
}
