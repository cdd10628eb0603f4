//! `torc autoscale`: watches the load in Prometheus, and adds or removes nodes and workers, which are
//! containers beside those of Compose.
//!
//! What is to be done is decided by pure machines ([`decide`], `chores`); this crate's shell asks Prometheus
//! and the nodes, and has the Docker engine and the ring do it. A node joins by a change of the ring, and
//! leaves the ring by another; when it has ended by itself, its container goes. No round waits for that.
//! Nothing is remembered here that matters: what exists is what the engine and the ring say, so that an
//! autoscaler that is killed goes on where it was.
//!
//! What it does not do: touch containers that it has not made, or scale while the cluster lacks somebody.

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

use crate::chores::{Chore, Place, STRANGER_MAX, chore};
use crate::decide::{Block, Decision, Rule, Scaler, Seen, Step};
use crate::engine::{Added, Engine};
use crate::face::{Book, Kind};
use crate::prometheus::Prometheus;
use crate::ring::{Ring, Sight};

/// Between the word that a node takes no more requests (`/draining`) and its leave: Nginx asks every 2 s, and
/// ends what it has begun.
const DRAIN: Duration = Duration::from_secs(6);

/// What is scaled by what.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Prometheus, `host:port`.
    pub prometheus: String,
    /// Admin addresses of the nodes that are always there.
    pub admin: Vec<String>,
    /// The engine's socket; `None`: only explain.
    pub docker: Option<String>,
    /// Compose project; `None`: that of the container it runs in.
    pub project: Option<String>,
    /// Services whose containers are the patterns of new nodes and workers.
    pub templates: (String, String),
    /// Nodes.
    pub nodes: Target,
    /// Workers.
    pub workers: Target,
    /// Between two rounds.
    pub interval: Duration,
    /// Where health and metrics are served.
    pub http: SocketAddr,
    /// Only explain.
    pub dry_run: bool,
    /// One round only.
    pub once: bool,
}

/// Something that is scaled.
#[derive(Clone, Debug)]
pub struct Target {
    /// Query of its load. Of nodes: the load of each; of workers: of all together.
    pub query: String,
    /// When.
    pub rule: Rule,
}

/// Query of how many workers there are, where there is no engine to ask.
const WORKERS_QUERY: &str = "count(up{job=\"torc-workers\"} == 1)";

/// Why an autoscaler cannot work.
#[derive(Debug, thiserror::Error)]
pub enum AutoscaleError {
    /// It cannot listen.
    #[error("cannot listen on {address} for health and metrics: {source}")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// What the system said.
        source: std::io::Error,
    },
    /// An admin address is none.
    #[error(transparent)]
    Ring(#[from] RingError),
}

/// Scales until `stop` is ready. A change of the ring that is under way then goes on without it.
///
/// # Errors
/// When it cannot begin; that Prometheus, nodes or engine are away is no reason.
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
    let book = Arc::new(Book::default());
    let (_stopped, stopping) = watch::channel(false);
    if !settings.once {
        let address = torc_face::serve(settings.http, Arc::clone(&book), stopping)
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
        begun: None,
        strangers: BTreeMap::new(),
        began: Instant::now(),
        said: [None, None],
        book,
        settings,
    };
    tokio::pin!(stop);
    loop {
        tokio::select! {
            () = &mut stop => break,
            // Boxed, or whoever runs this would hold all of a round's state.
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
    /// The change of the ring that was begun here, until it is seen to be over.
    begun: Option<Begun>,
    /// Added nodes that are no members, and since when that is known.
    strangers: BTreeMap<String, Duration>,
    began: Instant,
    /// What was said last, so that the same is not said every few seconds.
    said: [Option<(Step, std::mem::Discriminant<decide::Why>)>; 2],
    book: Arc<Book>,
}

/// A change of the ring.
#[derive(Debug)]
enum Begun {
    Join {
        node: String,
    },
    Leave {
        node: String,
        /// Of the ring from which on it leaves.
        ring_version: u64,
    },
}

impl Autoscaler {
    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    async fn round(&mut self) {
        let mut trouble = Vec::new();
        if let Err(error) = self.connect().await {
            trouble.push(error.to_string());
        }
        self.scale_nodes(&mut trouble).await;
        self.scale_workers(&mut trouble).await;
        for reason in &trouble {
            warn!(reason, "autoscaler not ready");
        }
        self.book.on_round(trouble);
    }

    /// The engine is there, unless this one only explains and has none.
    async fn connect(&mut self) -> Result<(), EngineError> {
        let (Some(socket), None) = (&self.settings.docker, &self.engine) else {
            return Ok(());
        };
        let (node, worker) = &self.settings.templates;
        let project = self.settings.project.as_deref();
        self.engine = Some(Engine::connect(socket, project, node, worker).await?);
        Ok(())
    }

    async fn number(&self, query: &str, trouble: &mut Vec<String>) -> Option<f64> {
        match self.prometheus.number(query).await {
            Ok(number) => number,
            Err(error) => {
                trouble.push(error.to_string());
                None
            }
        }
    }

    // ---- nodes ---------------------------------------------------------------------------------------

    async fn scale_nodes(&mut self, trouble: &mut Vec<String>) {
        // The engine first: a node that has left and ended must not be taken for a member that does not run.
        let added = match &self.engine {
            Some(engine) => engine.nodes().await,
            None => Ok(Vec::new()),
        };
        let sight = self.ring.look().await;
        let sight = sight.map_err(|error| trouble.push(error.to_string())).ok();
        let added = match added {
            Ok(added) => added,
            Err(error) => {
                trouble.push(error.to_string());
                return;
            }
        };
        let load = self.number(&self.settings.nodes.query, trouble).await;
        let (mut members, mut coming) = (Vec::new(), false);
        if let Some(sight) = &sight {
            coming = self.follow(sight, &added).await;
            let is_member = |node: &&Added| sight.place(&node.name) == Place::Member;
            members.extend(added.iter().filter(is_member));
        }
        let seen = Seen {
            count: sight.as_ref().map_or(0, |sight| sight.members.len() as u32),
            added: members.len() as u32,
            load,
            blocked: match &sight {
                None => Some(Block::Unknown),
                Some(sight) if sight.changing || coming => Some(Block::ChangeRunning),
                Some(sight) if sight.members.iter().any(|member| !member.alive) => {
                    Some(Block::MemberMissing)
                }
                Some(_) => None,
            },
        };
        let decision = self.nodes.decide(&seen, self.now());
        self.tell(Kind::Node, &seen, &decision);
        let Some(engine) = self.engine.as_ref().filter(|_| !self.settings.dry_run) else {
            return;
        };
        let begun = match (decision.step, members.last(), &sight) {
            (Step::Add, _, Some(sight)) => add_node(engine, sight).await,
            (Step::Remove, Some(node), _) => self.remove_node(&node.name).await,
            _ => return,
        };
        match begun {
            Ok(begun) => self.begun = Some(begun),
            Err(error) => self.end(Kind::Node, decision.step, Err(error)),
        }
        self.nodes.on_change(self.now());
    }

    /// Compares added nodes with the ring, and does what has to be done; answers whether somebody is on the way
    /// into the ring or out of it.
    async fn follow(&mut self, sight: &Sight, added: &[Added]) -> bool {
        let now = self.now();
        let strangers = added
            .iter()
            .filter(|node| sight.place(&node.name) == Place::Stranger)
            .map(|node| {
                let since = self.strangers.get(&node.name).copied();
                (node.name.clone(), since.unwrap_or(now))
            });
        self.strangers = strangers.collect();
        // Whoever had it leave, and until it is gone.
        let leaving = sight.members.iter().filter(|node| node.state == "leaving");
        let names = leaving.map(|node| &node.name).chain(self.strangers.keys());
        self.book.drain(names.cloned().collect());
        self.settle(sight, added);
        let mut coming = self.begun.is_some();
        for node in added {
            coming |= self.tend(node, sight).await;
        }
        coming
    }

    /// Says how the change that was begun here has ended, if it has.
    fn settle(&mut self, sight: &Sight, added: &[Added]) {
        let Some(begun) = self.begun.as_ref().filter(|_| !sight.changing) else {
            return;
        };
        let (step, done) = match begun {
            Begun::Join { node } => match sight.place(node) {
                Place::Member => {
                    info!(node, "node joined the ring");
                    (Step::Add, Ok(()))
                }
                // It asks to be taken in.
                Place::Stranger if added.iter().any(|added| added.name == *node) => return,
                Place::Stranger => (Step::Add, Err(Failed::Late)),
            },
            Begun::Leave { ring_version, .. } if sight.ring_version < *ring_version => return,
            Begun::Leave { node, .. } => match sight.place(node) {
                Place::Stranger => {
                    info!(node, "node left the ring");
                    (Step::Remove, Ok(()))
                }
                Place::Member => {
                    let end = sight.end.clone();
                    (Step::Remove, Err(RingError::TakenBack { end }.into()))
                }
            },
        };
        self.begun = None;
        // What a change costs is no load to decide by.
        self.nodes.on_change(self.now());
        self.end(Kind::Node, step, done);
    }

    /// Does what has to be done with an added node, whatever happened; answers whether it is on its way into
    /// the ring.
    async fn tend(&self, node: &Added, sight: &Sight) -> bool {
        let Some(engine) = self.engine.as_ref().filter(|_| !self.settings.dry_run) else {
            return false;
        };
        let place = sight.place(&node.name);
        let since = self.strangers.get(&node.name);
        let alone = since.map_or(Duration::ZERO, |since| self.now().saturating_sub(*since));
        let todo = chore(place, node.container, alone);
        let outcome = match todo {
            // An older one has left, and has still something to tell: nobody waits for it.
            Chore::Nothing => return place == Place::Stranger && node.age < STRANGER_MAX,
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
        todo == Chore::Start
    }

    async fn remove_node(&self, name: &str) -> Result<Begun, Failed> {
        // Who sends it requests has to stop before it does: a write that meets a node that stops is answered
        // with an error.
        info!(
            node = name,
            "draining requests from the node before it leaves"
        );
        self.book.drain(vec![name.to_owned()]);
        tokio::time::sleep(DRAIN).await;
        info!(node = name, "decommissioning node");
        Ok(Begun::Leave {
            ring_version: self.ring.leave(name).await?,
            node: name.to_owned(),
        })
    }

    // ---- workers -------------------------------------------------------------------------------------

    /// Names of those that were added, and how many there are.
    async fn count_workers(
        &self,
        trouble: &mut Vec<String>,
    ) -> Result<(Vec<String>, u32), EngineError> {
        if let Some(engine) = &self.engine {
            return engine.workers().await;
        }
        let count = self.number(WORKERS_QUERY, trouble).await;
        Ok((Vec::new(), count.map_or(0, |count| count as u32)))
    }

    async fn scale_workers(&mut self, trouble: &mut Vec<String>) {
        let (added, count) = match self.count_workers(trouble).await {
            Ok(found) => found,
            Err(error) => {
                trouble.push(error.to_string());
                return;
            }
        };
        let waiting = self.number(&self.settings.workers.query, trouble).await;
        let seen = Seen {
            count,
            added: added.len() as u32,
            load: waiting.map(|waiting| waiting / f64::from(count.max(1))),
            blocked: None,
        };
        let now = self.now();
        let decision = self.workers.decide(&seen, now);
        self.tell(Kind::Worker, &seen, &decision);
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
        self.end(Kind::Worker, decision.step, done.map_err(Failed::Engine));
    }

    fn tell(&mut self, kind: Kind, seen: &Seen, decision: &Decision) {
        self.book.on_decision(kind, seen, decision);
        let said = Some((decision.step, std::mem::discriminant(&decision.why)));
        let same = self.said[kind as usize] == said;
        self.said[kind as usize] = said;
        if self.settings.dry_run || !same {
            let (what, why) = (kind.name(), decision.why.to_string());
            info!(what, count = seen.count, decision = %decision.step, why, "decided");
        }
    }

    fn end(&self, kind: Kind, step: Step, done: Result<(), Failed>) {
        let ok = done.is_ok();
        if let Err(error) = done {
            warn!(what = kind.name(), %step, %error, "scaling change failed");
        }
        self.book.on_changed(kind, step == Step::Add, ok);
    }
}

/// Why a change was not made.
#[derive(Debug, thiserror::Error)]
enum Failed {
    #[error(transparent)]
    Engine(#[from] EngineError),
    #[error(transparent)]
    Ring(#[from] RingError),
    #[error("the node did not become a member within {STRANGER_MAX:?}")]
    Late,
}

/// It asks the members to take it in, and they do; that may take as long as its share takes to copy.
async fn add_node(engine: &Engine, sight: &Sight) -> Result<Begun, Failed> {
    let node = new_name("node");
    info!(node, "adding node");
    engine.add_node(&node, sight.emptiest_zone()).await?;
    Ok(Begun::Join { node })
}

/// A name that nobody has had: the ring remembers those that have left.
fn new_name(kind: &str) -> String {
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs();
    format!("{kind}-{now:x}")
}
