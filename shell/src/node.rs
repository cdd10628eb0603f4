//! Node startup and graceful shutdown.

mod files;
mod front_ends;
mod generation;
mod options;
mod restore;
mod second_cluster;
mod stop;

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use rand::TryRngCore;
use rand::rngs::OsRng;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;
use torc_protocol::cluster::Cluster;
use torc_protocol::cluster_io::{
    BootstrapRefusal, CLUSTER_BOUND, ClusterInput, ClusterSettings, Persisted,
};
use torc_protocol::hlc::Hlc;
use torc_protocol::shard::{Ledger, Shard, ShardSettings};
use torc_protocol::store::{Batch, CommitId, StateKey, StoreError, Sync, Write};
use torc_ring::auth::Auth;
use torc_ring::config::Secret;
use torc_ring::{ClusterId, Config, DEFAULT_REGION, Member, NodeId};
use torc_storage::{Committer, Deliver, Observe, States, Store};

pub use self::front_ends::{Attach, FrontEnds, Listeners, Serving};
use self::restore::{restore, take_trees};
use self::stop::{Stopping, flush_change_feed};
use crate::config::{MemoryShares, Settings, Start};
pub use crate::error::NodeError;
use crate::logs::{info, warn};
use crate::metrics::Metrics;
use crate::runtime::cluster_task::{self, ClusterDependencies, ClusterMail, ClusterReceivers};
use crate::runtime::shard_task::{
    self, Mail, SUBMISSIONS_MAX, ShardDependencies, ShardReceivers, ShardSenders,
};
use crate::runtime::switchboard::{Routing, Switchboard};
use crate::runtime::{Mailboxes, Parts, RuntimeHandle, memory_limit, peer_queue};
use crate::runtime::{healing, join};
use crate::service::{Handle, checks, monitor, quotas, tokens};
use crate::side::{self, changes};
use crate::transport::{Transport, TransportSettings};
use crate::{pki, random};

/// The current names of the nodes that this one is cut off from: fault injection for demos and tests. See
/// [`Transport::set_cut`].
pub type Cuts = watch::Receiver<BTreeSet<String>>;

/// What a test needs in order to run a node with a paused clock.
pub struct PausedClock {
    /// The wall clock's time at the start. It then follows the paused clock.
    pub wall_start: SystemTime,
    /// Gets the committer, because the clock must wait for its thread.
    pub committer: std::sync::mpsc::Sender<Committer>,
}

/// Runs a node until `stop` gets a value or its sender is dropped, then shuts it down gracefully.
///
/// The future is boxed, so that its code is compiled in this crate, and not again after each edit of a front end.
pub fn run(
    settings: Settings,
    attach: Attach,
    stop: oneshot::Receiver<()>,
    cuts: Option<Cuts>,
    paused: Option<PausedClock>,
) -> BoxFuture<'static, Result<(), NodeError>> {
    Box::pin(start_and_stop(
        settings,
        attach,
        stop.map(drop),
        cuts,
        paused,
    ))
}

// size: the startup and shutdown order is easiest to follow in one function.
async fn start_and_stop(
    mut settings: Settings,
    attach: Attach,
    stop: impl Future<Output = ()>,
    cuts: Option<Cuts>,
    paused: Option<PausedClock>,
) -> Result<(), NodeError> {
    let admin_token = settings
        .security
        .admin_token_file
        .as_deref()
        .map(tokens::read_admin_token)
        .transpose()?;
    let files = files::claim(
        settings.limits.connections,
        2 + usize::from(settings.resp.is_some()),
    )?;
    settings.limits.connections = files.connections;
    for risk in settings.risks() {
        warn!("{risk}");
    }
    let settings = Arc::new(settings);
    let options = options::storage(&settings, files.tables);
    let cancel = Arc::clone(&options.cancel);
    let mut stop = Box::pin(stop.fuse());
    let mut opening = tokio::task::spawn_blocking(move || Store::open(options));
    let (store, opened) = tokio::select! {
        biased;
        opened = &mut opening => opened.map_err(|_| NodeError::Stopped)??,
        // Healing can take hours.
        () = &mut stop => {
            cancel.store(true, Ordering::Relaxed);
            if let Ok(Ok((store, _))) = opening.await {
                let _ = tokio::task::spawn_blocking(move || store.close()).await;
            }
            return Ok(());
        }
    };
    let metrics = Arc::new(Metrics::default());

    let count = settings.shards;
    let routing = Arc::new(Routing::new(count));
    let (inlets, submissions, outlets) = channels(count, settings.memory);
    let (cluster_peers, cluster_peers_rx) = mpsc::channel(cluster_task::PEERS_MAX);
    let (cluster_mail, mut cluster_mail_rx) = mpsc::unbounded_channel();
    let (news, news_rx) = mpsc::unbounded_channel();
    let committer = start_committer(&store, &inlets, &cluster_mail, &metrics)?;
    if let Some(paused) = &paused {
        let _ = paused.committer.send(committer.clone());
    }
    let node = identity(&store, &settings, &committer, &mut cluster_mail_rx).await?;
    let mut persisted = read_state(&store, own_member(&settings, node))?;
    check_start(&settings, &mut persisted, opened.healing.is_some())?;

    let (gossip_inbox, gossip_arrivals) = crate::transport::gossip::inbox();
    let switchboard = Switchboard {
        routing: Arc::clone(&routing),
        shards: inlets.clone(),
        cluster: cluster_peers,
        gossip: gossip_inbox,
        metrics: Arc::clone(&metrics),
    };
    let (transport, certificate_end) = start_transport(&settings, node, switchboard)?;
    if let Some(known) = persisted.decided.last() {
        // Set before the first dial, so that the handshake identifies this node's cluster.
        transport.set_config(known);
        if let Some(old) = known
            .member(node)
            .filter(|old| old.peer != settings.advertise_peer)
        {
            info!(
                from = old.peer,
                to = settings.advertise_peer,
                "peer address changed"
            );
            crate::runtime::identity::check_vacated(&transport, &old.peer).await?;
        }
    }
    let mailboxes = Mailboxes {
        requests: submissions,
        shard_control: inlets.iter().map(|inlet| inlet.mail.clone()).collect(),
        cluster: Some(cluster_mail.clone()),
    };
    let parts = Parts {
        store: store.clone(),
        committer: committer.clone(),
        transport: transport.clone(),
        certificate_end,
    };
    let runtime =
        RuntimeHandle::with_tasks(Arc::clone(&settings), metrics, node, mailboxes, Some(parts));
    if let Some(paused) = paused {
        runtime.set_wall_start(paused.wall_start);
    }
    let (side, _stop_side) = side::start_with(&settings, &runtime, &store, &committer).await?;
    let handle = Handle::with_runtime(runtime, Some(side));
    let front_ends = attach(&handle);
    handle.start_trace_exporter().map_err(NodeError::Otlp)?;

    let bounds = own_bounds(&store)?;
    let now = handle.now();
    let tools = |index: usize| ShardDependencies {
        index,
        handle: handle.runtime(),
        store: store.clone(),
        committer: committer.clone(),
        transport: transport.clone(),
        mail: inlets[index].mail.clone(),
        shards: inlets.clone(),
        news: news.clone(),
        run_step: handle.keys().step_runner(),
        evaluate: handle.keys().evaluator(),
        outbox: handle.side().outbox.clone(),
    };
    // Do not start without floors and closes: the node could accept data that all others have already collected.
    let mut marks = store.states(States::Floor)?;
    marks.extend(store.states(States::Unsettled)?);
    // Without estimates, the partitions are counted again.
    marks.extend(store.states(States::Estimate).unwrap_or_default());
    marks.extend(store.states(States::Progress)?);
    let trees = take_trees(&store, &settings, &committer, &mut cluster_mail_rx).await?;
    // Damage here is found and healed like any other.
    let store_empty = store.is_empty().unwrap_or(false);
    let (mut shards, ledger) = (JoinSet::new(), Ledger::default());
    for (index, outlets) in outlets.into_iter().enumerate() {
        let of_shard = ShardSettings {
            store_empty,
            ledger: ledger.clone(),
            is_first_run: opened.created,
            change_feed: handle.side().outbox.is_some(),
            change_logs: store.change_logs().iter().map(|log| log.bucket).collect(),
            lost: opened.dirty_boot,
            holes: persisted.holes.clone().unwrap_or_default(),
            ..shard_settings(&settings, node, index, &bounds)
        };
        let mut shard = Shard::new(of_shard, &opened.hints, now);
        shard.set_decoder(Arc::new(handle.keys().clone()));
        restore(&mut shard, &trees, &opened.journals, &marks);
        shards.spawn(shard_task::run(shard, tools(index), outlets));
    }

    let known = persisted.decided.last().cloned();
    let of_cluster = ClusterSettings {
        lost: opened.dirty_boot,
        bootstrap_auth: admin_token.map(Auth::bootstrap).unwrap_or_default(),
        bootstrap_buckets: settings.resp_buckets.clone(),
        ..cluster_settings(&settings)
    };
    if opened.dirty_boot {
        warn!(
            "a power failure or another program may have lost acknowledged writes; recovering \
             them from other replicas before this node counts for reads again"
        );
    }
    let cluster = Cluster::new(persisted, of_cluster, now);
    let tools = ClusterDependencies {
        handle: handle.runtime(),
        store: store.clone(),
        committer,
        transport: transport.clone(),
        shards: inlets.clone(),
        mail: cluster_mail.clone(),
        commit_index: count,
        generation: generation::next(&settings.data, bounds.all),
        gossip: Some(gossip_arrivals),
        routing,
    };
    let outlets = ClusterReceivers {
        peers: cluster_peers_rx,
        mail: cluster_mail_rx,
        news: news_rx,
    };
    // Bind first, so that a node that cannot listen neither bootstraps nor joins a cluster.
    let listeners = front_ends.bind().await?;
    begin(
        &settings,
        known.as_deref(),
        &cluster_mail,
        &transport,
        &handle,
    )?;
    let mut cluster_run = tokio::spawn(cluster_task::run(cluster, tools, outlets));
    let watcher = tokio::spawn(watch_disk(handle.runtime(), store.clone()));
    let certificate_watcher =
        tokio::spawn(watch_certificate(settings.name.clone(), transport.clone()));
    let (keys, (to_recorder, monitor_queries)) = (handle.keys(), mpsc::channel(1));
    let queries = tokio::spawn(front_ends.serve_peers(transport.queries(), to_recorder));
    let recorder = tokio::spawn(monitor::record(handle.runtime(), monitor_queries));
    let collector = tokio::spawn(crate::service::collections::upkeep::run(keys.clone()));
    let quotas = tokio::spawn(quotas::track(handle.clone()));
    let checks = tokio::spawn(checks::run(handle.clone()));
    let memory_limit = tokio::spawn(memory_limit::enforce(handle.runtime()));
    follow_cuts(&transport, cuts);
    if let Some(hash) = admin_token {
        tokio::spawn(tokens::register_admin(handle.clone(), hash));
    }

    let (stop_clients, stopping) = watch::channel(false);
    let (stop_admin, admin_stopping) = watch::channel(false);
    let serving = listeners.serve(stopping, admin_stopping);
    info!(node = %node, name = %settings.name, http = %serving.http, admin = %serving.admin, peer = %transport.local_addr(), "node started");

    let result = tokio::select! {
        () = &mut stop => Ok(()),
        () = healing::await_turn(handle.runtime(), store.clone(), opened.healing) => Err(NodeError::MustRestart),
        ended = &mut cluster_run => match ended {
            Ok(Ok(left)) => {
                info!(version = left.version.0, "left the ring");
                // The members soon stop serving this node's requests, and the flush can take minutes.
                let _ = stop_clients.send(true);
                stop::ending_watches(&inlets, flush_change_feed(&handle, &mut stop)).await
            }
            Ok(Err(error)) => Err(error),
            Err(_) => Err(NodeError::Stopped),
        },
        // A panicked shard leaves its partitions unserved. Exit rather than serve only some.
        _ = shards.join_next() => Err(NodeError::Stopped),
    };
    if matches!(result, Err(NodeError::SecondCluster { .. })) {
        second_cluster::record(&settings.data);
    }
    cancel.store(true, Ordering::Relaxed);
    let tasks = [
        watcher,
        certificate_watcher,
        queries,
        recorder,
        collector,
        quotas,
        checks,
        memory_limit,
    ];
    tasks.iter().for_each(tokio::task::JoinHandle::abort);
    let _ = (stop_clients.send(true), stop_admin.send(true));
    let parts = Stopping {
        handle,
        listeners: serving.tasks,
        inlets,
        transport,
        store,
    };
    parts
        .stop(settings.limits.shutdown, || cluster_run.abort())
        .await;
    match result {
        // An operator has stopped the node meanwhile.
        Err(NodeError::MustRestart) if stop.now_or_never().is_some() => Ok(()),
        result => result,
    }
}

type Channels = (
    Vec<ShardSenders>,
    Vec<mpsc::Sender<crate::runtime::Submission>>,
    Vec<ShardReceivers>,
);

fn channels(count: usize, memory: u64) -> Channels {
    let (mut inlets, mut submissions, mut outlets) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..count {
        let (submit, submit_rx) = mpsc::channel(SUBMISSIONS_MAX);
        let (peers, peers_rx) = peer_queue::channel(queued_bytes_max(memory, count));
        let (mail, mail_rx) = mpsc::unbounded_channel();
        inlets.push(ShardSenders { peers, mail });
        submissions.push(submit);
        outlets.push(ShardReceivers {
            submissions: submit_rx,
            peers: peers_rx,
            mail: mail_rx,
        });
    }
    (inlets, submissions, outlets)
}

fn start_committer(
    store: &Store,
    inlets: &[ShardSenders],
    cluster: &mpsc::UnboundedSender<ClusterMail>,
    metrics: &Arc<Metrics>,
) -> Result<Committer, NodeError> {
    let (shards, cluster, metrics) = (inlets.to_vec(), cluster.clone(), Arc::clone(metrics));
    let deliver: Deliver = Arc::new(move |index: usize, results| {
        // A receiver is gone only when the node has stopped.
        let _ = match shards.get(index) {
            Some(shard) => shard.mail.send(Mail::Committed(results)).is_ok(),
            // The change feed and the audit of collections do not wait for commit results.
            None if index == changes::COMMIT_INDEX => true,
            None => cluster.send(ClusterMail::Committed(results)).is_ok(),
        };
    });
    let observe: Observe = Arc::new(move |batches, took| metrics.on_commit(batches, took));
    Ok(store.committer_observed(deliver, Some(observe))?)
}

/// Returns the size of each queue in which one of `shards` holds its peers' requests.
fn queued_bytes_max(memory: u64, shards: usize) -> usize {
    (MemoryShares::of(memory).peer_queue as usize / shards).max(16 << 20)
}

fn start_transport(
    settings: &Settings,
    node: NodeId,
    switchboard: Switchboard,
) -> Result<(Transport, SystemTime), NodeError> {
    let identity = match &settings.pki {
        Some(dir) => pki::Identity::load(dir, &settings.name)?,
        None => pki::Identity::development(&settings.name)?,
    };
    let certificate_end = identity.expires();
    tokio::spawn(look_up(settings.advertise_peer.clone()));
    let advertise = Some(gossip_address(node));
    let defaults = TransportSettings::new(settings.peer, node, identity);
    let metrics = Arc::clone(&switchboard.metrics);
    let of_node = TransportSettings {
        advertise,
        compression: settings.peer_compression,
        has_many_senders: settings.shards > 1,
        queue_bytes: defaults
            .queue_bytes
            .min(MemoryShares::of(settings.memory).peer_queue as usize),
        ..defaults
    };
    let transport = Transport::start(of_node, metrics, Arc::new(switchboard))?;
    if let Some(dir) = &settings.pki {
        tokio::spawn(transport.clone().watch_certificates(dir.clone()));
    }
    Ok((transport, certificate_end))
}

/// Returns a node's gossip address, a placeholder derived from its id: gossip uses the existing connections. The node's
/// resolved host name would not work, because on many machines it is loopback, and so the same for all nodes.
fn gossip_address(node: NodeId) -> std::net::SocketAddr {
    let [_, _, a, b, c, d, port @ ..] = node.0.to_be_bytes();
    ([a, b, c, d], u16::from_be_bytes(port)).into()
}

/// Warns if the advertised address does not resolve. This is not fatal, because DNS may be down temporarily.
async fn look_up(address: String) {
    if let Err(error) = tokio::net::lookup_host(&address).await {
        warn!(%address, %error, "cannot resolve this node's advertised peer address; check --advertise-peer");
    }
}

/// Reads the node id from the data directory, or generates and stores a new one.
async fn identity(
    store: &Store,
    settings: &Settings,
    committer: &Committer,
    results: &mut mpsc::UnboundedReceiver<ClusterMail>,
) -> Result<NodeId, NodeError> {
    if let Some(stored) = store.state(StateKey::Identity)? {
        let (id, name) = stored
            .split_at_checked(8)
            .ok_or(NodeError::DamagedIdentity)?;
        let id = u64::from_be_bytes(id.try_into().map_err(|_| NodeError::DamagedIdentity)?);
        if name != settings.name.as_bytes() {
            let found = String::from_utf8_lossy(name).into_owned();
            return Err(NodeError::OtherName {
                found,
                given: settings.name.clone(),
            });
        }
        return Ok(NodeId(id));
    }
    let node = NodeId(random::value());
    let mut value = node.0.to_be_bytes().to_vec();
    value.extend_from_slice(settings.name.as_bytes());
    let write = Write::StatePut {
        key: StateKey::Identity,
        value: value.into(),
    };
    let batch = Batch {
        writes: vec![write],
        sync: Sync::Fsync,
    };
    // Nothing else commits yet, so the next result belongs to this batch.
    if committer
        .submit(settings.shards, CommitId(0), batch)
        .is_err()
    {
        return Err(NodeError::Identity(StoreError::Failed));
    }
    match tokio::time::timeout(Duration::from_secs(10), results.recv()).await {
        Ok(Some(ClusterMail::Committed(results))) => match results.first() {
            Some((_, Ok(()))) => Ok(node),
            Some((_, Err(error))) => Err(NodeError::Identity(*error)),
            None => Err(NodeError::Stopped),
        },
        _ => Err(NodeError::Stopped),
    }
}

fn own_member(settings: &Settings, node: NodeId) -> Member {
    Member {
        id: node,
        name: settings.name.clone(),
        region: settings
            .region
            .as_deref()
            .unwrap_or(DEFAULT_REGION)
            .to_owned(),
        zone: settings.zone.clone(),
        weight: settings.weight,
        peer: settings.advertise_peer.clone(),
        http: settings.advertise_http.clone(),
    }
}

fn read_state(store: &Store, member: Member) -> Result<Persisted, NodeError> {
    let mut state = Vec::new();
    for which in [
        States::Acceptor,
        States::Decided,
        States::HlcBound,
        States::PeerBound,
    ] {
        state.extend(store.states(which)?);
    }
    for key in [StateKey::Applied, StateKey::Holes] {
        state.extend(store.state(key)?.map(|value| (key, value)));
    }
    Ok(Persisted::read(member, state)?)
}

/// Checks that the start options are consistent with the persisted cluster state, and adopts the recorded region.
/// A node that `has_healed` has restarted itself, with the options of its first start.
fn check_start(
    settings: &Settings,
    persisted: &mut Persisted,
    has_healed: bool,
) -> Result<(), NodeError> {
    second_cluster::check(settings)?;
    let Some(latest) = persisted.decided.last() else {
        return if settings.start == Start::Resume {
            Err(NodeError::NoCluster)
        } else {
            Ok(())
        };
    };
    if let Some(known) = latest.member(persisted.node) {
        if let Some(given) = settings.region.clone().filter(|it| *it != known.region) {
            let found = known.region.clone();
            return Err(NodeError::OtherRegion { found, given });
        }
        persisted.member.region.clone_from(&known.region);
        warn_of_differences(known, &persisted.member);
    }
    if settings.start == Start::SingleNode && latest.all_members().any(|it| it.id != persisted.node)
    {
        return Err(NodeError::NotSingleNode);
    }
    if settings.start == Start::Bootstrap && !has_healed {
        return Err(NodeError::BootstrapRefused(BootstrapRefusal::Used {
            cluster: latest.cluster,
            version: latest.version,
        }));
    }
    Ok(())
}

/// Warns if the zone or weight setting differs from the ring's. The ring's values win over those of a later start.
fn warn_of_differences(known: &Member, given: &Member) {
    if known.zone != given.zone {
        warn!(
            ring = known.zone,
            given = given.zone,
            "zone setting ignored: the ring has a different zone for this node; change it with \
             `torc ring rezone`"
        );
    }
    if known.weight != given.weight {
        warn!(
            ring = known.weight,
            given = given.weight,
            "weight setting ignored: the ring has a different weight for this node; change it \
             with `torc ring reweigh`"
        );
    }
}

/// Upper bounds on clocks and stored versions, persisted by earlier runs.
struct Bounds {
    /// The highest shard bound. Versions are minted above it, once the clock has passed it. It excludes the cluster
    /// state machine's bound, which is seconds further ahead.
    shards: Hlc,
    /// The highest of all.
    all: Hlc,
    /// An upper bound on all stored versions, if an earlier run persisted one.
    newest: Option<Hlc>,
}

fn own_bounds(store: &Store) -> Result<Bounds, NodeError> {
    let clocks = read_bounds(store, States::HlcBound)?;
    let shards = clocks
        .iter()
        .filter(|(key, _)| *key != StateKey::HlcBound(CLUSTER_BOUND));
    let newest = read_bounds(store, States::NewestBound)?;
    let highest = |bound: Option<&(StateKey, Hlc)>| bound.map(|(_, bound)| *bound);
    Ok(Bounds {
        shards: highest(shards.max_by_key(|(_, bound)| *bound)).unwrap_or_default(),
        all: highest(clocks.iter().max_by_key(|(_, bound)| *bound)).unwrap_or_default(),
        newest: highest(newest.iter().max_by_key(|(_, bound)| *bound)),
    })
}

fn read_bounds(store: &Store, which: States) -> Result<Vec<(StateKey, Hlc)>, NodeError> {
    let read = |(key, value): (StateKey, bytes::Bytes)| {
        let bytes = value.as_ref().try_into();
        let bytes = bytes.map_err(|_| NodeError::DamagedIdentity)?;
        Ok((key, Hlc(u64::from_be_bytes(bytes))))
    };
    store.states(which)?.into_iter().map(read).collect()
}

fn cluster_settings(settings: &Settings) -> ClusterSettings {
    ClusterSettings {
        drift_max: settings.clock_drift_max.as_micros() as u64,
        drift_warn: settings.clock_drift_warn.as_micros() as u64,
        replaces: settings.replace.clone(),
        ..ClusterSettings::new(random::value())
    }
}

fn shard_settings(
    settings: &Settings,
    node: NodeId,
    index: usize,
    bounds: &Bounds,
) -> ShardSettings {
    let count = settings.shards;
    debug_assert!(count <= usize::from(CLUSTER_BOUND));
    let shares = MemoryShares::of(settings.memory);
    let mut defaults = ShardSettings::new(node, index as u8, count as u8);
    defaults.set_rates(&settings.rates);
    ShardSettings {
        zone: settings.zone.clone(),
        always_fsyncs: settings.durability == crate::config::Durability::Fsync,
        durable_bound: bounds.shards,
        newest_bound: bounds.newest,
        seed: random::value(),
        drift_max: settings.clock_drift_max.as_micros() as u64,
        hint_bytes_max: settings.hints.bytes_per_target / count as u64,
        hint_age_max: settings.hints.age.as_micros() as u64,
        // Admission limits the requests. This leaves room for its reserve, and for the steps of wide requests.
        ops_max: 4 * settings.limits.requests.max(1_024),
        antientropy_age_target: settings.antientropy.age_target.as_micros() as u64,
        floor_interval: settings.floor_interval.as_micros() as u64,
        floor_margin: settings.floor_margin().as_micros() as u64,
        tree_bytes_max: shares.merkle_trees as usize / count,
        queued_bytes_max: queued_bytes_max(settings.memory, count),
        ballot_cache_bytes: shares.ballot_cache as usize / count,
        indexed_keys_bytes: shares.indexed_keys as usize / count,
        // A slot takes about 16 bytes.
        tracked_slots_max: shares.tracked_slots as usize / 16 / count,
        ..defaults
    }
}

/// Starts the bootstrap or join that the settings request.
fn begin(
    settings: &Settings,
    known: Option<&Config>,
    mail: &mpsc::UnboundedSender<ClusterMail>,
    transport: &Transport,
    handle: &Handle,
) -> Result<(), NodeError> {
    match &settings.start {
        Start::Bootstrap | Start::SingleNode if known.is_none() => {
            let mut secret = [0_u8; 32];
            OsRng
                .try_fill_bytes(&mut secret)
                .map_err(|_| NodeError::Random)?;
            let input = ClusterInput::Bootstrap {
                cluster: ClusterId(random::value()),
                seed: random::value(),
                secret: Secret(secret),
                partition_bits: settings.partition_bits,
            };
            let _ = mail.send(ClusterMail::Input(input));
        }
        Start::Join(addresses) => {
            tokio::spawn(join::contact(
                transport.clone(),
                addresses.clone(),
                known
                    .into_iter()
                    .flat_map(Config::all_members)
                    .map(|m| m.peer.clone())
                    .collect(),
                mail.clone(),
                handle.runtime(),
            ));
        }
        Start::Resume | Start::Bootstrap | Start::SingleNode => {}
    }
    Ok(())
}

fn follow_cuts(transport: &Transport, cuts: Option<Cuts>) {
    let (Some(mut cuts), transport) = (cuts, transport.clone()) else {
        return;
    };
    tokio::spawn(async move {
        while cuts.changed().await.is_ok() {
            let names = cuts.borrow_and_update().clone();
            warn!(nodes = ?names, "fault injection: links cut or restored");
            transport.set_cut(names);
        }
    });
}

/// Monitors whether the disk is full and whether RocksDB reports corruption.
async fn watch_disk(handle: RuntimeHandle, store: Store) {
    /// Replaces `floor.interval` while a disk is full.
    const FLOOR_CHECK_INTERVAL: Duration = Duration::from_secs(10);
    let mut floors_checked = Instant::now();
    let mut beat = tokio::time::interval(Duration::from_millis(500));
    beat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        beat.tick().await;
        // A partition's first replica leads its tombstone collection, and may not be the node that is full.
        if floors_checked.elapsed() >= FLOOR_CHECK_INTERVAL && handle.is_any_disk_full() {
            floors_checked = Instant::now();
            handle.check_floors();
        }
        handle.report_disk_space(&store);
        let full = store.is_disk_full();
        let corrupt = store.is_corrupt();
        let before = handle.state();
        if corrupt != before.disk_corrupt {
            handle.update_state(|state| state.disk_corrupt = corrupt);
        }
        if full != before.disk_full {
            handle.update_state(|state| state.disk_full = full);
            if full {
                warn!("disk is full: refusing writes, still serving reads; free or add disk space");
            } else {
                info!("disk space available again; accepting writes");
            }
        }
    }
}

/// Warns once a day if the certificate expires soon.
async fn watch_certificate(name: String, transport: Transport) {
    const DAY: Duration = Duration::from_secs(24 * 3600);
    loop {
        tokio::time::sleep(DAY).await;
        pki::warn_before(&name, transport.certificate_end());
    }
}
