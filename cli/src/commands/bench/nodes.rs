//! The nodes that a load goes to: a cluster of its own, a running demo, or just addresses.

use std::time::Duration;

use anyhow::bail;
use torc_loadtest::target::ServerInfo;

use super::args::NodesArgs;
use crate::support::local::cluster::Cluster;
use crate::support::local::control::{self, Action, NodeView, Reply, Request};
use crate::support::local::node::{ENDED, LEFT};
use crate::support::signals::Stops;
use crate::support::{VERSION, connect};

const UNEXPECTED_REPLY: &str =
    "unexpected response from the demo; check that it runs this version of torc";
/// First data port of a cluster of one's own: away from a demo's.
const BASE_PORT: u16 = 28_081;
/// Time for one question to a node.
const ASK_MAX: Duration = Duration::from_secs(2);
/// Time for a node to be ready again, and the pause between two looks.
const READY_MAX: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_millis(50);

/// Nodes, and what may be done to them.
#[derive(Debug)]
pub(crate) enum Nodes {
    /// Started for this load.
    Own(Box<Cluster>),
    /// Those of a running demo, with its process id if one was given.
    Demo(Option<u32>, Vec<NodeView>),
    /// Somebody else's.
    Given(Vec<String>),
}

impl Nodes {
    /// Finds or starts them.
    pub(crate) async fn open(args: &NodesArgs, stops: &mut Stops) -> anyhow::Result<Self> {
        if args.start.is_some() || args.demo.is_some() {
            connect::use_no_credentials();
        }
        if let Some(nodes) = args.start {
            let mut cluster = Cluster::plan(nodes, BASE_PORT, durability_to_start(args), None)?;
            cluster.start(&[], stops).await?;
            return Ok(Self::Own(Box::new(cluster)));
        }
        if let Some(pid) = args.demo {
            let pid = (pid > 0).then_some(pid);
            return Ok(Self::Demo(pid, views(pid).await?));
        }
        Ok(Self::Given(args.node.clone()))
    }

    /// Returns the version and durability of the nodes, as far as they are known.
    pub(crate) fn server(&self, args: &NodesArgs) -> ServerInfo {
        let detected = match self {
            Self::Own(..) => Some(durability_to_start(args).to_owned()),
            Self::Demo(_, views) => views.iter().find_map(|view| durability_of(view.pid?)),
            Self::Given(_) => None,
        };
        ServerInfo {
            version: matches!(self, Self::Own(..)).then(|| VERSION.to_owned()),
            durability: detected.or_else(|| args.durability.clone()),
        }
    }

    /// Data addresses.
    pub(crate) fn addresses(&self) -> Vec<String> {
        match self {
            Self::Own(cluster) => cluster.data_addresses(),
            Self::Demo(_, views) => views.iter().map(|view| view.http.clone()).collect(),
            Self::Given(addresses) => addresses.clone(),
        }
    }

    /// Data addresses, without those of a demo's killed or paused nodes.
    pub(crate) fn running_addresses(&self) -> Vec<String> {
        match self {
            Self::Demo(_, views) => running(views).map(|view| view.http.clone()).collect(),
            _ => self.addresses(),
        }
    }

    /// Admin addresses, where they are known: of nodes that are this machine's to play with.
    pub(crate) fn admins(&self) -> Option<Vec<String>> {
        match self {
            Self::Own(cluster) => Some(cluster.admin_addresses()),
            Self::Demo(_, views) => Some(running(views).map(|view| view.admin.clone()).collect()),
            Self::Given(_) => None,
        }
    }

    /// The number of the last one, if there are several and they can be killed from here.
    pub(crate) fn killable(&self) -> Option<u16> {
        let (count, last) = match self {
            Self::Own(cluster) => (cluster.nodes.len(), cluster.nodes.len()),
            Self::Demo(_, views) => (views.len(), views.last()?.node),
            Self::Given(_) => return None,
        };
        u16::try_from(last).ok().filter(|_| count > 1)
    }

    /// Kills or restarts a node; answers its admin address.
    pub(crate) async fn act(&mut self, action: Action, node: u16) -> anyhow::Result<String> {
        let request = Request::Act { action, node };
        let reply = match self {
            Self::Own(cluster) => cluster.carry_out(&request).await,
            Self::Demo(pid, _) => control::ask(*pid, &request).await?,
            Self::Given(_) => bail!("killing a node needs --start or --demo"),
        };
        match reply {
            Reply::Done { admin, .. } => Ok(admin),
            Reply::Refused { reason } => bail!(reason),
            Reply::Nodes { .. } => bail!(UNEXPECTED_REPLY),
        }
    }

    /// Stops and removes what was started here.
    pub(crate) async fn close(self, stops: &mut Stops) -> anyhow::Result<()> {
        if let Self::Own(mut cluster) = self {
            cluster.stop(stops).await;
            cluster.home.close()?;
        }
        Ok(())
    }
}

fn running(views: &[NodeView]) -> impl Iterator<Item = &NodeView> {
    views.iter().filter(|view| view.state == "running")
}

fn durability_to_start(args: &NodesArgs) -> &str {
    args.durability.as_deref().unwrap_or("os")
}

/// Reads the durability of a demo's node from its command line. Works only on Linux.
fn durability_of(pid: u32) -> Option<String> {
    let command = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let command = String::from_utf8_lossy(&command);
    let mut arguments = command.split('\0').skip_while(|one| *one != "--durability");
    arguments.nth(1).map(str::to_owned)
}

async fn views(pid: Option<u32>) -> anyhow::Result<Vec<NodeView>> {
    match control::ask(pid, &Request::List).await? {
        Reply::Nodes { mut nodes } => {
            // One that has left the ring has ended too.
            nodes.retain(|node| ![ENDED, LEFT].contains(&node.state.as_str()));
            Ok(nodes)
        }
        _ => bail!(UNEXPECTED_REPLY),
    }
}

/// Waits until a node says that it is ready.
pub(crate) async fn wait_ready(admin: &str) -> anyhow::Result<()> {
    let admin = connect::admin(vec![admin.to_owned()], ASK_MAX)?;
    let wait = async {
        while !matches!(admin.ready().await, Ok(Ok(()))) {
            tokio::time::sleep(PAUSE).await;
        }
    };
    match tokio::time::timeout(READY_MAX, wait).await {
        Ok(()) => Ok(()),
        Err(_) => bail!(
            "the restarted node did not become ready within {} s",
            READY_MAX.as_secs()
        ),
    }
}
