//! The cluster that a command acts on.
//!
//! The data address and the admin address are set separately, and most commands use only one. If the user has pointed
//! the other one at another cluster, the command would not act on the cluster that the user has in mind.
//!
//! Invariant: a destructive command runs on an address that the user has not overridden, beside one that they have,
//! only if both are known to belong to one cluster. The exception is [`announce_for_keys`].

use std::sync::OnceLock;
use std::time::Duration;

use anyhow::{Context as _, bail};
use clap::parser::ValueSource;
use clap::{ArgMatches, Command};
use torc_client::{Admin, Error as ClientError};

use crate::support::contexts::{self, ADMIN_VARIABLE, NODE_VARIABLE, variable};
use crate::support::errors::{Unreachable, Usage};
use crate::support::{connect, output};

/// How long a command waits for a cluster's identity if it can run without it.
const OPTIONAL_DEADLINE: Duration = Duration::from_secs(2);
/// The same, if it cannot.
const REQUIRED_DEADLINE: Duration = Duration::from_secs(20);
/// The arguments with which a command finds its nodes by itself.
const OWN_NODES: [&str; 3] = ["container", "demo", "start"];

static TARGET: OnceLock<Target> = OnceLock::new();
static IS_ANNOUNCED: OnceLock<()> = OnceLock::new();

/// Where addresses come from, from the weakest to the strongest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Source {
    Default,
    Context(String),
    Variable,
    Flag,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Listener {
    Data,
    Admin,
}

impl Listener {
    fn variable(self) -> &'static str {
        match self {
            Self::Data => NODE_VARIABLE,
            Self::Admin => ADMIN_VARIABLE,
        }
    }

    fn flag(self) -> &'static str {
        match self {
            Self::Data => "--node",
            Self::Admin => "--admin",
        }
    }

    /// Returns the addresses that the selected context has for this listener.
    fn saved(self) -> Option<Addresses> {
        let (name, context) = contexts::current().ok()??;
        let list = match self {
            Self::Data => context.node,
            Self::Admin => context.admin,
        };
        (!list.is_empty()).then_some(Addresses {
            listener: self,
            list,
            source: Source::Context(name),
        })
    }

    /// Returns the addresses that the user has set for this listener, if the command has no argument for it.
    fn unused(self) -> Option<Addresses> {
        let saved = self.saved();
        let Some(text) = variable(self.variable()) else {
            return saved;
        };
        let list: Vec<_> = text.split(',').map(str::to_owned).collect();
        // Choosing among the saved addresses overrides nothing.
        let saved = saved.filter(|saved| list.iter().all(|it| saved.list.contains(it)));
        Some(Addresses {
            listener: self,
            list,
            source: saved.map_or(Source::Variable, |saved| saved.source),
        })
    }

    /// Returns the value of the command's argument for this listener.
    fn used(self, command: &Command, matches: &ArgMatches) -> Option<Addresses> {
        let mut arguments = command.get_arguments();
        let argument = arguments.find(|it| it.get_env() == Some(self.variable().as_ref()))?;
        let id = argument.get_id().as_str();
        let source = match matches.value_source(id)? {
            ValueSource::CommandLine => Source::Flag,
            ValueSource::EnvVariable => Source::Variable,
            _ => self.saved().map_or(Source::Default, |saved| saved.source),
        };
        let list = matches.get_raw(id)?.map(|it| it.to_string_lossy().into());
        Some(Addresses {
            listener: self,
            list: list.collect(),
            source,
        })
    }
}

#[derive(Debug)]
struct Addresses {
    listener: Listener,
    list: Vec<String>,
    source: Source,
}

impl Addresses {
    async fn cluster_id(&self, deadline: Duration) -> anyhow::Result<String> {
        let error = match cluster_id_at(self.list.clone(), deadline).await {
            Ok(id) => return Ok(id),
            Err(error) => error,
        };
        let is_refused = matches!(error.downcast_ref(), Some(ClientError::Refused { .. }));
        if !is_refused || self.list.iter().any(|it| it.contains("://")) {
            return Err(error);
        }
        // The saved CA and token apply to another node of a secured cluster only under `https://`.
        let secured = self.list.iter().map(|it| format!("https://{it}")).collect();
        cluster_id_at(secured, deadline).await.or(Err(error))
    }
}

async fn cluster_id_at(addresses: Vec<String>, deadline: Duration) -> anyhow::Result<String> {
    let credentials = connect::look_up_credentials(&addresses)?;
    let client = Admin::with_credentials(addresses, deadline, credentials)?;
    let ring = Box::pin(client.ring()).await?;
    Ok(ring.cluster.escape_debug().to_string())
}

impl std::fmt::Display for Addresses {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} ", self.list.join(",").escape_debug())?;
        match &self.source {
            Source::Default => write!(f, "(the default of {})", self.listener.flag()),
            Source::Context(name) => write!(f, "(context `{}`)", name.escape_debug()),
            Source::Variable => write!(f, "({})", self.listener.variable()),
            Source::Flag => write!(f, "({})", self.listener.flag()),
        }
    }
}

#[derive(Debug)]
struct Target {
    used: Addresses,
    /// The addresses of the other listener, if they were set separately and the user may have meant them.
    other: Option<Addresses>,
}

/// The identities of a target's clusters.
struct Identities {
    used: anyhow::Result<String>,
    /// Why that of the other addresses is unknown.
    other_error: Option<anyhow::Error>,
}

impl Target {
    fn of(command: &Command, matches: &ArgMatches) -> Option<Self> {
        if let Some((name, matches)) = matches.subcommand() {
            return Self::of(command.find_subcommand(name)?, matches);
        }
        let is_given = |id: &str| matches.value_source(id) == Some(ValueSource::CommandLine);
        let mut ids = command.get_arguments().map(|it| it.get_id().as_str());
        if ids.any(|id| OWN_NODES.contains(&id) && is_given(id)) {
            return None;
        }
        let used = [Listener::Data, Listener::Admin].map(|it| it.used(command, matches));
        let (used, other) = match used {
            [None, None] => return None,
            // Backups and restores compare the two themselves.
            [Some(_), Some(admin)] => (admin, None),
            [Some(data), None] => (data, Listener::Admin.unused()),
            [None, Some(admin)] => (admin, Listener::Data.unused()),
        };
        let other = other.filter(|other| match used.source {
            Source::Flag => false,
            Source::Context(_) => other.source != used.source,
            Source::Default | Source::Variable => true,
        });
        Some(Self { used, other })
    }

    /// Returns the other addresses if the user has overridden those, but not the ones in use.
    fn half_override(&self) -> Option<&Addresses> {
        self.other
            .as_ref()
            .filter(|it| it.source > self.used.source)
    }

    /// Asks both addresses for their cluster, and fails if they name different ones.
    async fn identify(&self, deadline: Duration) -> anyhow::Result<Identities> {
        let Some(other) = &self.other else {
            return Ok(Identities {
                used: self.used.cluster_id(deadline).await,
                other_error: None,
            });
        };
        let ids = tokio::join!(self.used.cluster_id(deadline), other.cluster_id(deadline));
        if let (Ok(used_id), Ok(other_id)) = &ids
            && used_id != other_id
        {
            bail!(Usage(format!(
                "the addresses belong to different clusters: this command would use cluster {used_id} at {}, but \
                 cluster {other_id} is at {other}; {}",
                self.used,
                self.advice()
            )));
        }
        Ok(Identities {
            used: ids.0,
            other_error: ids.1.err(),
        })
    }

    fn name(&self, id: Option<String>) {
        let cluster = id.map_or("the cluster".to_owned(), |id| format!("cluster {id}"));
        output::note(format!("torc: using {cluster} at {}", self.used));
    }

    fn advice(&self) -> String {
        let flag = self.used.listener.flag();
        format!("set both {NODE_VARIABLE} and {ADMIN_VARIABLE} to one cluster, or pass {flag}")
    }

    fn doubt(&self, other: &Addresses) -> String {
        format!(
            "cannot tell whether {} belongs to the cluster at {other}; {}",
            self.used,
            self.advice()
        )
    }
}

/// Records the addresses of the parsed command. Returns whether [`check`] must run before it.
pub(crate) fn set(command: &Command, matches: &ArgMatches) -> bool {
    let target = Target::of(command, matches).map(|target| TARGET.get_or_init(|| target));
    target.is_some_and(|target| target.half_override().is_some())
}

/// Refuses a command whose address belongs to another cluster than the one that the user has overridden. It only warns
/// if that one does not respond, since the command may be needed to find out why.
pub(crate) async fn check() -> anyhow::Result<()> {
    if let Some(target) = TARGET.get()
        && let Some(other) = target.half_override()
    {
        let ids = target.identify(OPTIONAL_DEADLINE).await?;
        if ids.used.is_ok() && ids.other_error.is_some() {
            output::warnings(&[target.doubt(other)]);
        }
    }
    Ok(())
}

/// Names the cluster on standard error, once, before a destructive action. Fails if it may be the wrong one.
pub(crate) async fn announce() -> anyhow::Result<()> {
    let Some(target) = TARGET.get().filter(|_| IS_ANNOUNCED.set(()).is_ok()) else {
        return Ok(());
    };
    let id = match target.half_override() {
        None => target.identify(OPTIONAL_DEADLINE).await?.used.ok(),
        Some(other) => {
            let ids = target.identify(REQUIRED_DEADLINE).await?;
            let id = ids.used.context("nothing was changed")?;
            // `check` has given the advice. As a cause, the error would add advice about the address in use.
            if let Some(error) = ids.other_error {
                bail!(Unreachable(format!(
                    "nothing was changed, because {other} did not name its cluster: {error}"
                )));
            }
            Some(id)
        }
    };
    target.name(id);
    Ok(())
}

/// Like [`announce`], before the deletion of single keys, which fails only if the cluster is known to be the wrong one.
/// Applications may have no access to the admin address.
pub(crate) async fn announce_for_keys() -> anyhow::Result<()> {
    match TARGET.get() {
        // `check` has compared the clusters.
        Some(target) if target.half_override().is_some() => {
            target.name(target.used.cluster_id(OPTIONAL_DEADLINE).await.ok());
            Ok(())
        }
        _ => announce().await,
    }
}
