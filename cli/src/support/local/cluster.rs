//! Starts, monitors, controls and stops the demo's nodes.

use std::fmt::Write as _;
use std::fs;
use std::io;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use torc_client::{Admin, Client, WriteOptions, plural};

use super::control::{Action, ControlReply, ControlRequest, NodeView};
use super::home::{Home, SavedCluster};
use super::node::{Node, Resp, StartMode};
use super::ports::{self, Ports, address};
use super::regions::{self, Site};
use super::wan::{LinkSettings, Wan};
use super::{buckets, cut};
use crate::support::errors::{Unreachable, Usage};
use crate::support::progress::Progress;
use crate::support::signals::StopSignals;
use crate::support::{connect, output};

pub(crate) const DURABILITIES: [&str; 3] = ["fsync", "interval", "os"];
/// Timeout for all nodes to become ready members of one ring.
const START_TIMEOUT: Duration = Duration::from_secs(90);
/// Time allowed for graceful shutdown before nodes are killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of one request to a node during startup.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of nodes in a demo.
pub(crate) const NODES_MAX: usize = 16;
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Sample keys, written to a new cluster.
const SAMPLES: &[(&str, &str)] = &[
    ("hello", "good morning"),
    ("fruit/apple", "red"),
    ("fruit/banana", "yellow"),
    ("ключ", "keys are bytes, so any text will do"),
];

/// All nodes of the demo.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Node>,
    is_new: bool,
    base_port: u16,
    /// Declared after `nodes`, so that they are killed before their directory is removed.
    pub(crate) home: Home,
    pub(crate) durability: String,
    /// The network between its regions or nodes, if it is simulated.
    pub(crate) wan: Option<Wan>,
}

impl Cluster {
    /// Chooses the nodes' directory and addresses, or loads those saved under `keep`. Starts nothing.
    pub(crate) fn plan(
        nodes: u16,
        base_port: u16,
        durability: &str,
        keep: Option<&str>,
    ) -> anyhow::Result<Self> {
        let durability = &*durability.to_ascii_lowercase();
        if !DURABILITIES.contains(&durability) {
            bail!(Usage(format!(
                "invalid --durability `{durability}`; expected fsync, interval or os"
            )));
        }
        let home = Home::open(keep)?;
        let kept = home.load()?;
        let is_new = kept.is_none();
        let base_port = kept
            .as_ref()
            .and_then(|plan| plan.base_port)
            .unwrap_or(base_port);
        let count = kept
            .as_ref()
            .map_or(usize::from(nodes), |plan| plan.nodes.len());
        let node =
            |at: usize, ports: Ports| Node::new(at + 1, ports, &home.path, durability, count);
        let nodes = if let Some(plan) = kept {
            let ports = plan.nodes.into_iter().enumerate();
            let mut nodes: Vec<Node> = ports.map(|(at, ports)| node(at, ports)).collect();
            for node in &mut nodes {
                node.site = plan.sites.get(node.number - 1).cloned();
                if plan.left.contains(&node.number) {
                    node.set_left();
                }
            }
            check_free(&nodes)?;
            nodes
        } else {
            // Files left by an interrupted start belong to no cluster.
            remove_node_files(&home.path, nodes)?;
            torc_node::pki::init(&home.path.join("pki"))?;
            let ports = ports::choose(base_port, nodes)?.into_iter().enumerate();
            ports
                .map(|(at, (ports, held))| node(at, ports).with_reserved_ports(held))
                .collect()
        };
        Ok(Self {
            nodes,
            is_new,
            base_port,
            home,
            durability: durability.to_owned(),
            wan: None,
        })
    }

    /// Assigns each node of a new cluster to its region, and connects the regions. A kept cluster uses its saved
    /// regions. Call this before [`Self::start`].
    pub(crate) fn plan_regions(
        &mut self,
        regions: &[String],
        link: LinkSettings,
    ) -> anyhow::Result<()> {
        let wan = Wan::new(link);
        if self.is_new {
            for (node, region) in self.nodes.iter_mut().zip(regions) {
                place_in_region(node, region, &wan)?;
            }
        } else {
            for node in self.members() {
                let Some(site) = &node.site else { continue };
                let relay = UdpSocket::bind(address(site.relay)).with_context(|| {
                    format!("the relay port {} of {} is in use", site.relay, node.name())
                })?;
                wan.attach(&site.region, address(node.ports.peer), relay)?;
            }
        }
        if self.nodes[0].site.is_some() {
            self.wan = Some(wan);
        } else if !regions.is_empty() {
            bail!(Usage(
                "the kept cluster has no regions; omit --regions, or use another --keep name"
                    .to_owned()
            ));
        }
        Ok(())
    }

    /// Connects the nodes of a new cluster without regions through relays, for [`Self::set_delays`]. Call this before
    /// [`Self::start`].
    pub(crate) fn plan_relays(&mut self) -> anyhow::Result<()> {
        let wan = Wan::new(LinkSettings {
            rtt: Duration::ZERO,
            loss: 0.0,
            bits_per_second: None,
        });
        for node in &mut self.nodes {
            let (port, socket) = ports::next(node.ports.peer, UdpSocket::bind)?;
            wan.attach(&node.name(), address(node.ports.peer), socket)?;
            node.relay = Some(port);
        }
        self.wan = Some(wan);
        Ok(())
    }

    /// Sets each node's delay, if there are relays. A round trip between two nodes takes the sum of their delays.
    pub(crate) fn set_delays(&self, delays: &[Duration]) {
        let Some(wan) = &self.wan else { return };
        for (node, delay) in self.nodes.iter().zip(delays) {
            wan.set_delay(address(node.ports.peer), *delay / 2);
        }
    }

    /// Gives each node a listener for Redis clients, with these `--resp-buckets`. Call it before [`Self::start`].
    pub(crate) fn plan_resp(&mut self, buckets: &'static str) -> anyhow::Result<()> {
        for node in &mut self.nodes {
            node.resp = Some(Resp::reserve(ports::resp_base(self.base_port), buckets)?);
        }
        Ok(())
    }

    /// Records the nodes of a kept cluster for its next run.
    pub(crate) fn save(&self) -> anyhow::Result<()> {
        let left = self.nodes.iter().filter(|node| node.has_left());
        self.home.save(&SavedCluster {
            nodes: self.nodes.iter().map(|node| node.ports).collect(),
            base_port: Some(self.base_port),
            left: left.map(|node| node.number).collect(),
            sites: self
                .nodes
                .iter()
                .filter_map(|node| node.site.clone())
                .collect(),
        })
    }

    /// Returns the nodes that had not left the ring when the demo started.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| !node.has_left())
    }

    pub(crate) fn is_new(&self) -> bool {
        self.is_new
    }

    pub(crate) fn data_addresses(&self) -> Vec<String> {
        self.members()
            .map(|node| address(node.ports.http).to_string())
            .collect()
    }

    pub(crate) fn admin_addresses(&self) -> Vec<String> {
        self.members()
            .map(|node| address(node.ports.admin).to_string())
            .collect()
    }

    /// Starts the cluster, and stops it again if that fails or is interrupted. A new cluster gets sample keys, and
    /// `buckets`, given by name and conflict mode, with change logs.
    pub(crate) async fn start(
        &mut self,
        buckets: &[(&str, &str)],
        signals: &mut StopSignals,
    ) -> anyhow::Result<()> {
        let mut progress = Progress::new();
        let started = tokio::select! {
            started = self.start_nodes(buckets, &mut progress) => started,
            () = signals.wait() => Err(anyhow::anyhow!("interrupted before the cluster was ready")),
        };
        progress.finish();
        if started.is_err() {
            self.stop(signals).await;
        }
        started
    }

    /// Starts all nodes, and waits until each is ready and sees all others.
    async fn start_nodes(
        &mut self,
        buckets: &[(&str, &str)],
        progress: &mut Progress,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + START_TIMEOUT;
        if self.is_new {
            // The first node must be ready before the others join, which they do concurrently.
            progress.show("starting node-1");
            let (first, others) = self.nodes.split_at_mut(1);
            first[0].start(&StartMode::Bootstrap)?;
            wait(first, true, end, progress).await?;
            let peer = first[0].advertised();
            for node in others {
                progress.show(&format!("starting {}", node.name()));
                node.start(&StartMode::Join(peer.clone()))?;
            }
        } else {
            for node in self.nodes.iter_mut().filter(|node| !node.has_left()) {
                progress.show(&format!("starting {}", node.name()));
                node.start(&StartMode::Restart)?;
            }
        }
        wait(&mut self.nodes, self.is_new, end, progress).await?;
        if self.is_new {
            progress.show("writing sample keys");
            self.write_samples()
                .await
                .context("the cluster is ready but refuses writes")?;
            let regions: Vec<&str> = self.nodes.iter().filter_map(Node::region).collect();
            for &(name, conflict) in buckets {
                progress.show(&format!("setting up bucket {name}"));
                let replicas = regions::replicas(&regions, conflict);
                let (admins, addresses) = (self.admin_addresses(), self.data_addresses());
                buckets::put_with_change_log(admins, addresses, name, conflict, replicas).await?;
            }
        }
        Ok(())
    }

    async fn write_samples(&self) -> anyhow::Result<()> {
        let config = connect::in_turn(&self.data_addresses(), Some(Duration::from_secs(10)));
        let client = Client::new(config)?;
        let options = WriteOptions {
            content_type: Some("text/plain; charset=utf-8".into()),
            ..WriteOptions::default()
        };
        for (key, value) in SAMPLES {
            client
                .put("default", key.as_bytes(), *value, &options)
                .await?;
        }
        Ok(())
    }

    /// Shuts all nodes down gracefully. Kills those that time out, or all of them on another signal.
    pub(crate) async fn stop(&mut self, signals: &mut StopSignals) {
        for node in &self.nodes {
            node.begin_stop();
        }
        let end = Instant::now() + STOP_TIMEOUT;
        for node in &mut self.nodes {
            tokio::select! {
                () = node.finish_stop(end.saturating_duration_since(Instant::now())) => {}
                () = signals.wait() => break,
            }
        }
        for node in &mut self.nodes {
            node.finish_stop(Duration::ZERO).await;
        }
    }

    /// Returns a message for each node that has exited by itself since the last call.
    pub(crate) fn poll_exits(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        for node in &mut self.nodes {
            let Some(status) = node.poll_exit() else {
                continue;
            };
            let (name, log) = (node.name(), node.log.display());
            lines.push(if node.exited_cleanly() {
                format!("{name} exited cleanly, as a node does after leaving the ring; log: {log}")
            } else {
                format!(
                    "{name} exited ({status}); log: {log}; restart it with `torc demo restart {}`",
                    node.number
                )
            });
        }
        lines
    }

    /// Executes a control request.
    pub(crate) async fn execute(&mut self, request: &ControlRequest) -> ControlReply {
        let done = match request {
            ControlRequest::List => {
                return ControlReply::Nodes {
                    nodes: self.nodes.iter().map(view).collect(),
                };
            }
            ControlRequest::Act { action, node } => self.act(*action, *node).await,
            ControlRequest::Add { region } => self.add(region.as_deref()),
            ControlRequest::Partition { groups } => self.partition(groups).await,
        };
        match done {
            Ok((message, at)) => ControlReply::Done {
                message,
                admin: address(self.nodes[at].ports.admin).to_string(),
            },
            Err(error) => ControlReply::Refused {
                reason: format!("{error:#}"),
            },
        }
    }

    /// Returns the index in `nodes` of the node with this 1-based number.
    fn index_of(&self, number: u16) -> anyhow::Result<usize> {
        let count = self.nodes.len();
        usize::from(number)
            .checked_sub(1)
            .filter(|&at| at < count)
            .with_context(|| {
                format!("node {number} does not exist; this demo has nodes 1 to {count}")
            })
    }

    async fn act(&mut self, action: Action, number: u16) -> anyhow::Result<(String, usize)> {
        let at = self.index_of(number)?;
        let node = &mut self.nodes[at];
        let name = node.name();
        let message = match action {
            Action::Kill => node.kill().await.map(|()| format!("killed {name}")),
            Action::Pause => node.set_paused(true).map(|()| format!("paused {name}")),
            Action::Resume => node.set_paused(false).map(|()| format!("resumed {name}")),
            Action::Restart => {
                node.begin_stop();
                node.finish_stop(STOP_TIMEOUT).await;
                node.start(&StartMode::Restart)?;
                node.send_cut().await.map(|()| format!("started {name}"))
            }
        };
        Ok((message?, at))
    }

    /// Adds a node, which joins through any running node. Its region is the first by default.
    fn add(&mut self, region: Option<&str>) -> anyhow::Result<(String, usize)> {
        anyhow::ensure!(
            region.is_none() || self.wan.is_some(),
            "this demo has no regions; start one with `torc demo --regions eu`"
        );
        let count = self.nodes.len();
        anyhow::ensure!(
            count < NODES_MAX,
            "the demo already has the maximum of {NODES_MAX} nodes"
        );
        let running = self.nodes.iter().find(|node| node.pid().is_some());
        let contact = running.context("no running node to join through")?;
        let peer = contact.advertised();
        // Skip the ports of stopped nodes, which need them when they restart.
        let base = self.nodes.iter().map(|node| node.ports.end()).max();
        let (ports, held) = ports::choose(base.unwrap_or_default(), 1)?
            .pop()
            .context("no free port")?;
        let mut node = Node::new(
            count + 1,
            ports,
            &self.home.path,
            &self.durability,
            count + 1,
        )
        .with_reserved_ports(held);
        if let Some(last) = self.nodes.last().and_then(|node| node.resp.as_ref()) {
            node.resp = Some(Resp::reserve(last.port.saturating_add(1), last.buckets)?);
        }
        if let (Some(wan), Some(region)) = (&self.wan, region.or(self.nodes[0].region())) {
            place_in_region(&mut node, region, wan)?;
        }
        node.start(&StartMode::Join(peer))?;
        let message = format!("started {} as a joining node", node.name());
        self.nodes.push(node);
        Ok((message, count))
    }

    /// Cuts the links between nodes of different groups, and restores all others.
    async fn partition(&mut self, groups: &[Vec<u16>]) -> anyhow::Result<(String, usize)> {
        for &number in groups.iter().flatten() {
            self.index_of(number)?;
        }
        for node in &mut self.nodes {
            node.set_cut(cut::cut_off_from(node.number, groups));
            node.send_cut().await?;
        }
        let message = match groups.len() {
            0 => "healed all network partitions".to_owned(),
            count => format!("partitioned the network into {count} groups"),
        };
        Ok((message, 0))
    }
}

/// Gives a new node its region, and a relay on the first free port above its peer port.
fn place_in_region(node: &mut Node, region: &str, wan: &Wan) -> anyhow::Result<()> {
    let (relay, socket) = ports::next(node.ports.peer, UdpSocket::bind)?;
    wan.attach(region, address(node.ports.peer), socket)?;
    let region = region.to_owned();
    node.site = Some(Site { region, relay });
    Ok(())
}

fn view(node: &Node) -> NodeView {
    NodeView {
        node: node.number,
        name: node.name(),
        state: node.state().to_owned(),
        pid: node.pid(),
        http: address(node.ports.http).to_string(),
        admin: address(node.ports.admin).to_string(),
        peer: address(node.ports.peer).to_string(),
        resp: node.resp.as_ref().map(|it| address(it.port).to_string()),
        region: node.region().map(str::to_owned),
        log: node.log.display().to_string(),
    }
}

fn check_free(nodes: &[Node]) -> anyhow::Result<()> {
    for node in nodes.iter().filter(|node| !node.has_left()) {
        if let Some((what, port)) = node.ports.in_use() {
            bail!(
                "the {what} port {port} of {} is in use, and a cluster started with --keep reuses \
                 its addresses: stop the process that listens there",
                node.name()
            );
        }
    }
    Ok(())
}

/// Removes the files that an interrupted start left for these nodes.
fn remove_node_files(home: &Path, count: u16) -> anyhow::Result<()> {
    let mut paths: Vec<PathBuf> = vec![home.join("pki")];
    paths.extend((1..=count).map(|number| home.join(format!("node-{number}"))));
    for path in paths {
        match fs::remove_dir_all(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                return Err(error).with_context(|| format!("cannot remove {}", path.display()));
            }
            _ => {}
        }
    }
    Ok(())
}

/// Waits until every node is ready, sees all nodes as live members, and reports no ring change. In a kept cluster, a
/// node that has left the ring exits when it learns this, and is then ignored.
async fn wait(
    nodes: &mut [Node],
    is_new: bool,
    end: Instant,
    progress: &mut Progress,
) -> anyhow::Result<()> {
    let admins: Vec<Admin> = nodes
        .iter()
        .map(|node| Admin::new(vec![address(node.ports.admin).to_string()], REQUEST_TIMEOUT))
        .collect::<Result<_, _>>()?;
    let mut reasons = vec![String::from("not checked yet"); nodes.len()];
    loop {
        let count = nodes.iter().filter(|node| !node.has_left()).count();
        for (at, admin) in admins.iter().enumerate() {
            if nodes[at].has_left() {
                reasons[at].clear();
                continue;
            }
            if let Some(status) = nodes[at].poll_exit() {
                reasons[at] = format!("exited ({status})");
            }
            if nodes[at].pid().is_some() {
                reasons[at] = not_ready_reason(admin, count).await.unwrap_or_default();
                continue;
            }
            let name = nodes[at].name();
            let is_member = if is_new {
                Some(true)
            } else {
                is_member(nodes, &name).await
            };
            match is_member {
                Some(true) => {
                    progress.finish();
                    show_log(&nodes[at]);
                    bail!("{name} {} while the cluster was starting", reasons[at]);
                }
                Some(false) => nodes[at].set_left(),
                None => {}
            }
        }
        let pending = reasons.iter().filter(|reason| !reason.is_empty()).count();
        progress.show(&format!(
            "{} of {} ready",
            count - pending,
            plural(count, "node")
        ));
        if pending == 0 {
            return Ok(());
        }
        if Instant::now() >= end {
            progress.finish();
            bail!(Unreachable(report_start_failure(nodes, &reasons)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns whether the running nodes list an exited node as a member; `None` if none of them responds.
async fn is_member(nodes: &[Node], name: &str) -> Option<bool> {
    let others = nodes.iter().filter(|node| node.pid().is_some());
    let others: Vec<String> = others
        .map(|node| address(node.ports.admin).to_string())
        .collect();
    if others.is_empty() {
        return Some(true);
    }
    let ring = Admin::new(others, REQUEST_TIMEOUT)
        .ok()?
        .ring()
        .await
        .ok()?;
    Some(ring.members.iter().any(|member| member.name == name))
}

/// Returns why a node is not ready, or `None` if it is.
async fn not_ready_reason(admin: &Admin, count: usize) -> Option<String> {
    match admin.ready().await {
        Ok(Ok(())) => {}
        Ok(Err(reason)) => return Some(reason),
        Err(error) => return Some(error.to_string()),
    }
    match admin.ring().await {
        // Joining nodes already serve requests, but the earlier nodes remain indispensable until they are members.
        Ok(ring) if ring.changing => Some("the ring is still changing".to_owned()),
        Ok(ring) => {
            let alive = ring.members.iter().filter(|member| member.alive).count();
            (ring.members.len() != count || alive != count).then(|| {
                format!(
                    "sees {}, {alive} alive",
                    plural(ring.members.len(), "member")
                )
            })
        }
        Err(error) => Some(error.to_string()),
    }
}

/// Prints the logs of the nodes that are not ready, and returns a message with the reasons.
fn report_start_failure(nodes: &[Node], reasons: &[String]) -> String {
    let mut text = format!(
        "the cluster was not ready after {} s",
        START_TIMEOUT.as_secs()
    );
    for (node, reason) in nodes
        .iter()
        .zip(reasons)
        .filter(|(_, reason)| !reason.is_empty())
    {
        show_log(node);
        // Writing into a String cannot fail.
        let _ = write!(text, "; {}: {reason}", node.name());
    }
    text
}

fn show_log(node: &Node) {
    let (name, log) = (node.name(), node.log_tail());
    output::note(format!("---- end of the log of {name}\n{log}"));
}
