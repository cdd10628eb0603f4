//! `torc autoscale`: watches the load in Prometheus, and adds or removes nodes and workers as containers next to those
//! of Compose.
//!
//! Pure state machines make the decisions ([`decide`], `chores`). The rest of the crate queries Prometheus and the
//! nodes, and applies the decisions through the Docker engine and the ring. A node joins and leaves through ring
//! changes. Its container is removed after it has exited by itself, and no round waits for that. All essential state is
//! in the engine and the ring, so a killed autoscaler continues where it stopped.
//!
//! It never modifies containers that it did not create, and does not scale while a member is down.

mod chores;
pub mod decide;
mod engine;
mod face;
mod prometheus;
mod ring;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tokio::sync::watch;
use tokio::time::Instant;
use torc_client::Credentials;
use tracing::{info, warn};

pub use crate::engine::EngineError;
pub use crate::ring::RingError;

use crate::chores::{Chore, Membership, NON_MEMBER_MAX, chore};
use crate::decide::{Block, Decision, Rule, Scaler, Seen, Step};
use crate::engine::{Added, Engine};
use crate::face::{Kind, Monitor};
use crate::prometheus::Prometheus;
use crate::ring::{Ring, RingSnapshot};

/// The time between listing a node in `/draining` and decommissioning it. Nginx polls the list every 2 s, and then
/// finishes its requests in flight.
const DRAIN_TIME: Duration = Duration::from_secs(6);

/// The autoscaler's settings.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Prometheus, `host:port`.
    pub prometheus: String,
    /// Admin addresses of the permanent nodes.
    pub admin: Vec<String>,
    /// The engine's socket. With `None`, decisions are only logged.
    pub docker: Option<String>,
    /// The Compose project; `None` for that of the container in which the autoscaler runs.
    pub project: Option<String>,
    /// The services whose containers are the templates for new nodes and workers.
    pub templates: (String, String),
    /// The scaling policy for nodes.
    pub nodes: Target,
    /// The scaling policy for workers.
    pub workers: Target,
    /// The interval between two rounds.
    pub interval: Duration,
    /// The address on which health and metrics are served.
    pub http: SocketAddr,
    /// Whether to log decisions without applying them.
    pub dry_run: bool,
    /// Whether to exit after one round.
    pub once: bool,
}

/// The scaling policy for one kind of instance.
#[derive(Clone, Debug)]
pub struct Target {
    /// The Prometheus query for the load: per node for nodes, and in total for workers.
    pub query: String,
    /// The bounds and thresholds.
    pub rule: Rule,
}

/// The query for the number of workers, used when there is no engine.
const WORKERS_QUERY: &str = "count(up{job=\"torc-workers\"} == 1)";

/// The reason that the autoscaler cannot start.
#[derive(Debug, thiserror::Error)]
pub enum AutoscaleError {
    /// It cannot bind its listener.
    #[error("cannot listen on {address} for health and metrics: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// An admin address is invalid.
    #[error(transparent)]
    Ring(#[from] RingError),
}

/// Scales until `stop` completes. A ring change that is running then continues without the autoscaler.
///
/// # Errors
/// When it cannot start. It is not an error if Prometheus, the nodes or the engine are unreachable.
pub async fn run(settings: Settings, stop: impl Future<Output = ()>) -> Result<(), AutoscaleError> {
    run_with_credentials(settings, Credentials::default(), stop).await
}

/// Like [`run`], with a token and TLS towards the nodes.
///
/// # Errors
/// As [`run`].
pub async fn run_with_credentials(
    settings: Settings,
    credentials: Credentials,
    stop: impl Future<Output = ()>,
) -> Result<(), AutoscaleError> {
    let monitor = Arc::new(Monitor::default());
    let (_stopped, stopping) = watch::channel(false);
    if !settings.once {
        let address = torc_face::serve(settings.http, Arc::clone(&monitor), stopping)
            .await
            .map_err(|source| AutoscaleError::Listen {
                address: settings.http,
                source,
            })?;
        info!(http = %address, dry_run = settings.dry_run, "autoscaler started");
    }
    let mut autoscaler = Autoscaler {
        prometheus: Prometheus::new(&settings.prometheus),
        ring: Ring::new(&settings.admin, credentials)?,
        engine: None,
        nodes: Scaler::new(settings.nodes.rule),
        workers: Scaler::new(settings.workers.rule),
        pending: None,
        non_members: BTreeMap::new(),
        began: Instant::now(),
        last_logged: [None, None],
        monitor,
        settings,
    };
    tokio::pin!(stop);
    loop {
        tokio::select! {
            () = &mut stop => break,
            // Boxed, so that the caller's future does not contain a whole round's state.
            () = Box::pin(autoscaler.round()) => {}
        }
        if autoscaler.settings.once {
            break;
        }
        tokio::select! {
            () = &mut stop => break,
            () = tokio::time::sleep(autoscaler.settings.interval) => {}
        }
    }
    info!("stopped");
    Ok(())
}

struct Autoscaler {
    settings: Settings,
    prometheus: Prometheus,
    ring: Ring,
    engine: Option<Engine>,
    nodes: Scaler,
    workers: Scaler,
    /// The ring change that this autoscaler started, until its end is observed.
    pending: Option<PendingChange>,
    /// Added nodes that are not members, with the time at which that was first observed.
    non_members: BTreeMap<String, Duration>,
    began: Instant,
    /// The last logged decision of each kind, to avoid repeating it every few seconds.
    last_logged: [Option<(Step, std::mem::Discriminant<decide::Why>)>; 2],
    monitor: Arc<Monitor>,
}

/// A ring change that the autoscaler started.
#[derive(Debug)]
enum PendingChange {
    Join {
        node: String,
    },
    Leave {
        node: String,
        /// The ring version in which the node starts leaving.
        ring_version: u64,
    },
}

impl Autoscaler {
    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    async fn round(&mut self) {
        let mut problems = Vec::new();
        if let Err(error) = self.connect().await {
            problems.push(error.to_string());
        }
        self.scale_nodes(&mut problems).await;
        self.scale_workers(&mut problems).await;
        for reason in &problems {
            warn!(reason, "autoscaler not ready");
        }
        self.monitor.on_round(problems);
    }

    /// Connects to the engine, unless it is connected already or no socket is configured.
    async fn connect(&mut self) -> Result<(), EngineError> {
        let (Some(socket), None) = (&self.settings.docker, &self.engine) else {
            return Ok(());
        };
        let (node, worker) = &self.settings.templates;
        let project = self.settings.project.as_deref();
        self.engine = Some(Engine::connect(socket, project, node, worker).await?);
        Ok(())
    }

    async fn number(&self, query: &str, problems: &mut Vec<String>) -> Option<f64> {
        match self.prometheus.number(query).await {
            Ok(number) => number,
            Err(error) => {
                problems.push(error.to_string());
                None
            }
        }
    }

    // ---- nodes ---------------------------------------------------------------------------------------

    async fn scale_nodes(&mut self, problems: &mut Vec<String>) {
        // Query the engine first, so that a node that has left and exited is not mistaken for a stopped member.
        let added = match &self.engine {
            Some(engine) => engine.nodes().await,
            None => Ok(Vec::new()),
        };
        let snapshot = self.ring.fetch_snapshot().await;
        let snapshot = snapshot
            .map_err(|error| problems.push(error.to_string()))
            .ok();
        let added = match added {
            Ok(added) => added,
            Err(error) => {
                problems.push(error.to_string());
                return;
            }
        };
        let load = self.number(&self.settings.nodes.query, problems).await;
        let (mut members, mut is_changing) = (Vec::new(), false);
        if let Some(snapshot) = &snapshot {
            is_changing = self.reconcile_nodes(snapshot, &added).await;
            let is_member = |node: &&Added| snapshot.membership(&node.name) == Membership::Member;
            members.extend(added.iter().filter(is_member));
        }
        let seen = Seen {
            count: snapshot
                .as_ref()
                .map_or(0, |snapshot| snapshot.members.len() as u32),
            added: members.len() as u32,
            load,
            blocked: match &snapshot {
                None => Some(Block::Unknown),
                Some(snapshot) if snapshot.changing || is_changing => Some(Block::ChangeRunning),
                Some(snapshot) if snapshot.members.iter().any(|member| !member.alive) => {
                    Some(Block::MemberMissing)
                }
                Some(_) => None,
            },
        };
        let decision = self.nodes.decide(&seen, self.now());
        self.log_decision(Kind::Node, &seen, &decision);
        let Some(engine) = self.engine.as_ref().filter(|_| !self.settings.dry_run) else {
            return;
        };
        let pending = match (decision.step, members.last(), &snapshot) {
            (Step::Add, _, Some(snapshot)) => add_node(engine, snapshot).await,
            (Step::Remove, Some(node), _) => self.remove_node(&node.name).await,
            _ => return,
        };
        match pending {
            Ok(pending) => self.pending = Some(pending),
            Err(error) => self.record_result(Kind::Node, decision.step, Err(error)),
        }
        self.nodes.on_change(self.now());
    }

    /// Reconciles the added nodes with the ring. Returns whether a node is joining or leaving.
    async fn reconcile_nodes(&mut self, snapshot: &RingSnapshot, added: &[Added]) -> bool {
        let now = self.now();
        let non_members = added
            .iter()
            .filter(|node| snapshot.membership(&node.name) == Membership::NonMember)
            .map(|node| {
                let since = self.non_members.get(&node.name).copied();
                (node.name.clone(), since.unwrap_or(now))
            });
        self.non_members = non_members.collect();
        // Drain a leaving node until it is removed, even if the autoscaler did not decommission it.
        let leaving = snapshot
            .members
            .iter()
            .filter(|node| node.state == "leaving");
        let names = leaving
            .map(|node| &node.name)
            .chain(self.non_members.keys());
        self.monitor.drain(names.cloned().collect());
        self.finish_pending_change(snapshot, added);
        let mut is_changing = self.pending.is_some();
        for node in added {
            is_changing |= self.reconcile_node(node, snapshot).await;
        }
        is_changing
    }

    /// Records the result of the pending ring change, if it has ended.
    fn finish_pending_change(&mut self, snapshot: &RingSnapshot, added: &[Added]) {
        let Some(pending) = self.pending.as_ref().filter(|_| !snapshot.changing) else {
            return;
        };
        let (step, done) = match pending {
            PendingChange::Join { node } => match snapshot.membership(node) {
                Membership::Member => {
                    info!(node, "node joined the ring");
                    (Step::Add, Ok(()))
                }
                // It is still asking to join.
                Membership::NonMember if added.iter().any(|added| added.name == *node) => return,
                Membership::NonMember => (Step::Add, Err(ChangeError::JoinTimeout)),
            },
            PendingChange::Leave { ring_version, .. } if snapshot.ring_version < *ring_version => {
                return;
            }
            PendingChange::Leave { node, .. } => match snapshot.membership(node) {
                Membership::NonMember => {
                    info!(node, "node left the ring");
                    (Step::Remove, Ok(()))
                }
                Membership::Member => {
                    let end = snapshot.end.clone();
                    (Step::Remove, Err(RingError::TakenBack { end }.into()))
                }
            },
        };
        self.pending = None;
        // Discard the load that the change itself caused.
        self.nodes.on_change(self.now());
        self.record_result(Kind::Node, step, done);
    }

    /// Reconciles one added node from any state. Returns whether it is about to join the ring.
    async fn reconcile_node(&self, node: &Added, snapshot: &RingSnapshot) -> bool {
        let Some(engine) = self.engine.as_ref().filter(|_| !self.settings.dry_run) else {
            return false;
        };
        let membership = snapshot.membership(&node.name);
        let since = self.non_members.get(&node.name);
        let outside_for = since.map_or(Duration::ZERO, |since| self.now().saturating_sub(*since));
        let action = chore(membership, node.container, outside_for);
        let outcome = match action {
            // An older non-member has left and is still publishing its changes. Scaling does not wait for it.
            Chore::Nothing => {
                return membership == Membership::NonMember && node.age < NON_MEMBER_MAX;
            }
            Chore::Start => {
                warn!(node = node.name, "added node is not running; starting it");
                engine.start_node(&node.name, None).await
            }
            Chore::Remove => {
                info!(
                    node = node.name,
                    "added node is not a member; removing its container"
                );
                engine.remove(&node.name).await
            }
        };
        if let Err(error) = outcome {
            warn!(node = node.name, %error, "failed to reconcile an added node");
        }
        action == Chore::Start
    }

    async fn remove_node(&self, name: &str) -> Result<PendingChange, ChangeError> {
        // Clients must stop sending requests before the node stops, because a write to a stopping node fails.
        info!(
            node = name,
            "draining requests from the node before it leaves"
        );
        self.monitor.drain(vec![name.to_owned()]);
        tokio::time::sleep(DRAIN_TIME).await;
        info!(node = name, "decommissioning node");
        Ok(PendingChange::Leave {
            ring_version: self.ring.leave(name).await?,
            node: name.to_owned(),
        })
    }

    // ---- workers -------------------------------------------------------------------------------------

    /// Returns the names of the added workers, and the total number of workers.
    async fn count_workers(
        &self,
        problems: &mut Vec<String>,
    ) -> Result<(Vec<String>, u32), EngineError> {
        if let Some(engine) = &self.engine {
            return engine.workers().await;
        }
        let count = self.number(WORKERS_QUERY, problems).await;
        Ok((Vec::new(), count.map_or(0, |count| count as u32)))
    }

    async fn scale_workers(&mut self, problems: &mut Vec<String>) {
        let (added, count) = match self.count_workers(problems).await {
            Ok(found) => found,
            Err(error) => {
                problems.push(error.to_string());
                return;
            }
        };
        let waiting = self.number(&self.settings.workers.query, problems).await;
        let seen = Seen {
            count,
            added: added.len() as u32,
            load: waiting.map(|waiting| waiting / f64::from(count.max(1))),
            blocked: None,
        };
        let now = self.now();
        let decision = self.workers.decide(&seen, now);
        self.log_decision(Kind::Worker, &seen, &decision);
        let Some(engine) = self.engine.as_ref().filter(|_| !self.settings.dry_run) else {
            return;
        };
        let done = match (decision.step, added.last()) {
            (Step::Add, _) => {
                let name = new_name("worker");
                info!(worker = name, "adding worker");
                engine.add_worker(&name).await
            }
            (Step::Remove, Some(name)) => {
                info!(worker = name, "stopping worker");
                engine.remove(name).await
            }
            _ => return,
        };
        self.workers.on_change(now);
        self.record_result(
            Kind::Worker,
            decision.step,
            done.map_err(ChangeError::Engine),
        );
    }

    fn log_decision(&mut self, kind: Kind, seen: &Seen, decision: &Decision) {
        self.monitor.on_decision(kind, seen, decision);
        let last_logged = Some((decision.step, std::mem::discriminant(&decision.why)));
        let same = self.last_logged[kind as usize] == last_logged;
        self.last_logged[kind as usize] = last_logged;
        if self.settings.dry_run || !same {
            let (what, why) = (kind.name(), decision.why.to_string());
            info!(what, count = seen.count, decision = %decision.step, why, "decided");
        }
    }

    fn record_result(&self, kind: Kind, step: Step, done: Result<(), ChangeError>) {
        let ok = done.is_ok();
        if let Err(error) = done {
            warn!(what = kind.name(), %step, %error, "scaling change failed");
        }
        self.monitor.on_changed(kind, step == Step::Add, ok);
    }
}

/// The reason that a scaling change failed.
#[derive(Debug, thiserror::Error)]
enum ChangeError {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Ring(#[from] RingError),
    #[error("the node did not become a member within {NON_MEMBER_MAX:?}")]
    JoinTimeout,
}

/// Starts a new node, which asks the members to admit it. Joining lasts until its share of the data is copied.
async fn add_node(engine: &Engine, snapshot: &RingSnapshot) -> Result<PendingChange, ChangeError> {
    let node = new_name("node");
    info!(node, "adding node");
    engine.add_node(&node, snapshot.emptiest_zone()).await?;
    Ok(PendingChange::Join { node })
}

/// Returns a name that was never used, because the ring remembers former members.
fn new_name(kind: &str) -> String {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();
    format!("{kind}-{now:x}")
}
