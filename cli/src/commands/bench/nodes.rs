//! The nodes under test: a temporary cluster, a running demo, or a list of addresses.

use std::time::Duration;

use anyhow::bail;
use torc_loadtest::target::ServerInfo;

use super::args::NodesArgs;
use super::network::Network;
use crate::support::connect;
use crate::support::errors::Usage;
use crate::support::local::buckets::ring;
use crate::support::local::cluster::Cluster;
use crate::support::local::control::{self, Action, ControlReply, ControlRequest, NodeView};
use crate::support::local::node::{ENDED, LEFT};
use crate::support::signals::StopSignals;

const UNEXPECTED_REPLY: &str =
    "unexpected response from the demo; check that it runs this version of torc";
/// Timeout of one request to a node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a restarted node to become ready, and for the nodes to notice a kill or a restart.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The nodes under test. The variant determines whether they can be killed and restarted.
#[derive(Debug)]
pub(crate) enum Nodes {
    /// A cluster started for this benchmark.
    Temporary(Box<Cluster>),
    /// The nodes of a running demo, with its process id if one was given.
    Demo(Option<u32>, Vec<NodeView>),
    /// Data addresses of an external cluster.
    External(Vec<String>),
}

impl Nodes {
    /// Finds or starts the nodes. A simulated network has no delays until [`Self::set_network`].
    pub(crate) async fn open(args: &NodesArgs, signals: &mut StopSignals) -> anyhow::Result<Self> {
        if args.start.is_some() || args.demo.is_some() {
            connect::use_no_credentials();
        }
        if let Some(nodes) = args.start {
            if nodes < 2 && args.network.is_some() {
                bail!(Usage("--network needs at least two nodes".to_owned()));
            }
            let mut cluster =
                Cluster::plan(nodes, args.base_port, durability_to_start(args), None)?;
            if args.network.is_some() {
                cluster.plan_relays()?;
            }
            cluster.start(&[], signals).await?;
            return Ok(Self::Temporary(Box::new(cluster)));
        }
        if let Some(pid) = args.demo {
            let pid = (pid > 0).then_some(pid);
            return Ok(Self::Demo(pid, views(pid).await?));
        }
        Ok(Self::External(args.node.clone()))
    }

    /// Sets the delays of a temporary cluster's simulated network. Round trips to the last node take `slow_by` longer.
    pub(crate) fn set_network(&self, network: Option<Network>, slow_by: Duration) {
        let Self::Temporary(cluster) = self else {
            return;
        };
        let count = cluster.nodes.len();
        let mut delays = network.map_or_else(|| vec![Duration::ZERO; count], |it| it.delays(count));
        delays[count - 1] += slow_by;
        cluster.set_delays(&delays);
    }

    /// Returns the facts that the nodes do not report themselves.
    pub(crate) fn server_info(&self, args: &NodesArgs) -> ServerInfo {
        let detected = match self {
            Self::Temporary(..) => Some(durability_to_start(args).to_owned()),
            Self::Demo(_, views) => views.iter().find_map(|view| durability_of(view.pid?)),
            Self::External(_) => None,
        };
        ServerInfo {
            durability: detected.or_else(|| args.durability.clone()),
            network: args.network.map(|it| it.describe(self.addresses().len())),
            ..ServerInfo::default()
        }
    }

    /// Returns the data addresses.
    pub(crate) fn addresses(&self) -> Vec<String> {
        match self {
            Self::Temporary(cluster) => cluster.data_addresses(),
            Self::Demo(_, views) => views.iter().map(|view| view.http.clone()).collect(),
            Self::External(addresses) => addresses.clone(),
        }
    }

    /// Returns the data addresses, without those of a demo's killed or paused nodes.
    pub(crate) fn running_addresses(&self) -> Vec<String> {
        match self {
            Self::Demo(_, views) => running(views).map(|view| view.http.clone()).collect(),
            _ => self.addresses(),
        }
    }

    /// Returns the admin addresses of a temporary cluster or a demo; `None` for an external cluster.
    pub(crate) fn admins(&self) -> Option<Vec<String>> {
        match self {
            Self::Temporary(cluster) => Some(cluster.admin_addresses()),
            Self::Demo(_, views) => Some(running(views).map(|view| view.admin.clone()).collect()),
            Self::External(_) => None,
        }
    }

    /// Returns the numbers of the nodes that this process can kill, the last one first. The first node always stays.
    pub(crate) fn killable(&self) -> Vec<u16> {
        let numbers: Vec<usize> = match self {
            Self::Temporary(cluster) => cluster.nodes.iter().map(|node| node.number).collect(),
            Self::Demo(_, views) => views.iter().map(|view| view.node).collect(),
            Self::External(_) => Vec::new(),
        };
        numbers.iter().skip(1).rev().map(|it| *it as u16).collect()
    }

    /// Kills or restarts a node, and returns its admin address.
    pub(crate) async fn act(&mut self, action: Action, node: u16) -> anyhow::Result<String> {
        let request = ControlRequest::Act { action, node };
        let reply = match self {
            Self::Temporary(cluster) => cluster.execute(&request).await,
            Self::Demo(pid, _) => control::send_request(*pid, &request).await?,
            Self::External(_) => bail!("killing a node needs --start or --demo"),
        };
        match reply {
            ControlReply::Done { admin, .. } => Ok(admin),
            ControlReply::Refused { reason } => bail!(reason),
            ControlReply::Nodes { .. } => bail!(UNEXPECTED_REPLY),
        }
    }

    /// Stops and removes a temporary cluster.
    pub(crate) async fn close(self, signals: &mut StopSignals) -> anyhow::Result<()> {
        if let Self::Temporary(mut cluster) = self {
            cluster.stop(signals).await;
            cluster.home.close()?;
        }
        Ok(())
    }
}

fn running(views: &[NodeView]) -> impl Iterator<Item = &NodeView> {
    views.iter().filter(|view| view.state == "running")
}

fn durability_to_start(args: &NodesArgs) -> &str {
    args.durability.as_deref().unwrap_or("fsync")
}

/// Reads the durability of a demo's node from its command line. Works only on Linux.
fn durability_of(pid: u32) -> Option<String> {
    let command = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let command = String::from_utf8_lossy(&command);
    let mut arguments = command.split('\0').skip_while(|one| *one != "--durability");
    arguments.nth(1).map(str::to_owned)
}

async fn views(pid: Option<u32>) -> anyhow::Result<Vec<NodeView>> {
    match control::send_request(pid, &ControlRequest::List).await? {
        ControlReply::Nodes { mut nodes } => {
            // A node that has left the ring has exited too.
            nodes.retain(|node| ![ENDED, LEFT].contains(&node.state.as_str()));
            Ok(nodes)
        }
        _ => bail!(UNEXPECTED_REPLY),
    }
}

/// Returns whether each of these nodes responds, and considers exactly `dead` members dead.
pub(crate) async fn agree_on_dead(addresses: &[String], dead: usize) -> bool {
    for address in addresses {
        let ring = ring(vec![address.clone()]).await;
        if !ring.is_ok_and(|ring| ring.members.iter().filter(|it| !it.alive).count() == dead) {
            return false;
        }
    }
    true
}

/// Waits for [`agree_on_dead`].
pub(crate) async fn wait_dead(addresses: &[String], dead: usize) -> anyhow::Result<()> {
    let wait = async {
        while !agree_on_dead(addresses, dead).await {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(READY_TIMEOUT, wait).await.is_err() {
        bail!(
            "the nodes did not agree within {} s that {dead} of them are down",
            READY_TIMEOUT.as_secs()
        );
    }
    Ok(())
}

/// Waits until a node reports that it is ready.
pub(crate) async fn wait_ready(admin: &str) -> anyhow::Result<()> {
    let admin = connect::admin(vec![admin.to_owned()], REQUEST_TIMEOUT)?;
    let wait = async {
        while !matches!(admin.ready().await, Ok(Ok(()))) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    match tokio::time::timeout(READY_TIMEOUT, wait).await {
        Ok(()) => Ok(()),
        Err(_) => bail!(
            "the restarted node did not become ready within {} s",
            READY_TIMEOUT.as_secs()
        ),
    }
}
