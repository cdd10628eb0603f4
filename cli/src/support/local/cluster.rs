//! The demo's nodes together: start, watch, act, stop.

use std::fmt::Write as _;
use std::fs;
use std::io;
use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use torc_client::{Admin, Client, WriteOptions, plural};

use super::control::{Action, NodeView, Reply, Request};
use super::home::{Home, Plan};
use super::node::{Formation, Node, Resp};
use super::ports::{self, Ports, address};
use super::regions::{self, Site};
use super::wan::{LinkSettings, Wan};
use super::{buckets, cut};
use crate::support::errors::{Unreachable, Usage};
use crate::support::progress::Progress;
use crate::support::signals::Stops;
use crate::support::{connect, output};

pub(crate) const DURABILITIES: [&str; 3] = ["fsync", "interval", "os"];
/// Time for all nodes to be ready and to be members of one ring.
const START_MAX: Duration = Duration::from_secs(90);
/// Time for nodes to stop in order before they are killed.
const STOP_MAX: Duration = Duration::from_secs(10);
/// Time for one question to one node while the cluster starts.
const ASK_MAX: Duration = Duration::from_secs(2);
/// Nodes of a demo.
pub(crate) const NODES_MAX: usize = 16;
const PAUSE: Duration = Duration::from_millis(50);

/// Keys to look at; written when the cluster is new.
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
    /// After `nodes`, so that they are killed before their directory is removed.
    pub(crate) home: Home,
    pub(crate) durability: String,
    /// The network between its regions, if it has any.
    pub(crate) wan: Option<Wan>,
}

impl Cluster {
    /// Chooses the nodes' directory and addresses, or finds those that were kept under `keep`. Starts nothing.
    pub(crate) fn plan(
        nodes: u16,
        base_port: u16,
        durability: &str,
        keep: Option<&str>,
    ) -> anyhow::Result<Self> {
        if !DURABILITIES.contains(&durability) {
            bail!(Usage(format!(
                "invalid --durability `{durability}`; expected fsync, interval or os"
            )));
        }
        let home = Home::open(keep)?;
        let kept = home.plan()?;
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
            // What a start that was broken off has left is of no cluster.
            clear(&home.path, nodes)?;
            torc_node::pki::init(&home.path.join("pki"))?;
            let ports = ports::choose(base_port, nodes)?.into_iter().enumerate();
            ports
                .map(|(at, (ports, held))| node(at, ports).holding(held))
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

    /// Puts each node of a new cluster into its region, and connects the regions. A kept cluster has its own. Call it
    /// before [`Self::start`].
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

    /// Gives each node a listener for Redis clients, with these `--resp-buckets`. Call it before [`Self::start`].
    pub(crate) fn plan_resp(&mut self, buckets: &'static str) -> anyhow::Result<()> {
        for node in &mut self.nodes {
            node.resp = Some(Resp::reserve(ports::resp_base(self.base_port), buckets)?);
        }
        Ok(())
    }

    /// Records the nodes of a kept cluster for its next run.
    pub(crate) fn remember(&self) -> anyhow::Result<()> {
        let left = self.nodes.iter().filter(|node| node.has_left());
        self.home.remember(&Plan {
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

    /// Those that have not left the ring when the demo began.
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
        stops: &mut Stops,
    ) -> anyhow::Result<()> {
        let mut progress = Progress::new();
        let started = tokio::select! {
            started = self.start_nodes(buckets, &mut progress) => started,
            () = stops.wait() => Err(anyhow::anyhow!("interrupted before the cluster was ready")),
        };
        progress.finish();
        if started.is_err() {
            self.stop(stops).await;
        }
        started
    }

    /// Starts all nodes, and waits until each is ready and sees all others.
    async fn start_nodes(
        &mut self,
        buckets: &[(&str, &str)],
        progress: &mut Progress,
    ) -> anyhow::Result<()> {
        let end = Instant::now() + START_MAX;
        if self.is_new {
            // The first must be there before the others can join; these arrive together.
            progress.say("starting node-1");
            let (first, others) = self.nodes.split_at_mut(1);
            first[0].start(&Formation::Bootstrap)?;
            wait(first, true, end, progress).await?;
            let peer = first[0].advertised();
            for node in others {
                progress.say(&format!("starting {}", node.name()));
                node.start(&Formation::Join(peer.clone()))?;
            }
        } else {
            for node in self.nodes.iter_mut().filter(|node| !node.has_left()) {
                progress.say(&format!("starting {}", node.name()));
                node.start(&Formation::Known)?;
            }
        }
        wait(&mut self.nodes, self.is_new, end, progress).await?;
        if self.is_new {
            progress.say("writing sample keys");
            self.write_samples()
                .await
                .context("the cluster is ready but refuses writes")?;
            let regions: Vec<&str> = self.nodes.iter().filter_map(Node::region).collect();
            for &(name, conflict) in buckets {
                progress.say(&format!("setting up bucket {name}"));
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

    /// Stops all nodes in order; those that take too long, or all of them at a further signal, are killed.
    pub(crate) async fn stop(&mut self, stops: &mut Stops) {
        for node in &self.nodes {
            node.begin_stop();
        }
        let end = Instant::now() + STOP_MAX;
        for node in &mut self.nodes {
            tokio::select! {
                () = node.finish_stop(end.saturating_duration_since(Instant::now())) => {}
                () = stops.wait() => break,
            }
        }
        for node in &mut self.nodes {
            node.finish_stop(Duration::ZERO).await;
        }
    }

    /// Lines about nodes that have ended by themselves since the last look.
    pub(crate) fn look(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        for node in &mut self.nodes {
            let Some(how) = node.look() else { continue };
            let (name, log) = (node.name(), node.log.display());
            lines.push(if node.ended_in_order() {
                format!("{name} exited cleanly, as a node does after leaving the ring; log: {log}")
            } else {
                format!(
                    "{name} exited ({how}); log: {log}; restart it with `torc demo restart {}`",
                    node.number
                )
            });
        }
        lines
    }

    /// Does what a second terminal asks for.
    pub(crate) async fn carry_out(&mut self, request: &Request) -> Reply {
        let done = match request {
            Request::List => {
                return Reply::Nodes {
                    nodes: self.nodes.iter().map(view).collect(),
                };
            }
            Request::Act { action, node } => self.act(*action, *node).await,
            Request::Add { region } => self.add(region.as_deref()),
            Request::Partition { groups } => self.partition(groups).await,
        };
        match done {
            Ok((message, at)) => Reply::Done {
                message,
                admin: address(self.nodes[at].ports.admin).to_string(),
            },
            Err(error) => Reply::Refused {
                reason: format!("{error:#}"),
            },
        }
    }

    /// Where the node of that number, from 1, stands.
    fn place(&self, number: u16) -> anyhow::Result<usize> {
        let count = self.nodes.len();
        usize::from(number)
            .checked_sub(1)
            .filter(|&at| at < count)
            .with_context(|| {
                format!("node {number} does not exist; this demo has nodes 1 to {count}")
            })
    }

    async fn act(&mut self, action: Action, number: u16) -> anyhow::Result<(String, usize)> {
        let at = self.place(number)?;
        let node = &mut self.nodes[at];
        let name = node.name();
        let message = match action {
            Action::Kill => node.kill().await.map(|()| format!("killed {name}")),
            Action::Pause => node.set_paused(true).map(|()| format!("paused {name}")),
            Action::Resume => node.set_paused(false).map(|()| format!("resumed {name}")),
            Action::Restart => {
                node.begin_stop();
                node.finish_stop(STOP_MAX).await;
                node.start(&Formation::Known)?;
                node.tell_cut().await.map(|()| format!("started {name}"))
            }
        };
        Ok((message?, at))
    }

    /// One node more, which joins by whichever other runs. Its region is the first by default.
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
        let runs = self.nodes.iter().find(|node| node.pid().is_some());
        let contact = runs.context("no running node to join through")?;
        let peer = contact.advertised();
        // One that does not run wants its ports back when it is started again.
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
        .holding(held);
        if let Some(last) = self.nodes.last().and_then(|node| node.resp.as_ref()) {
            node.resp = Some(Resp::reserve(last.port.saturating_add(1), last.buckets)?);
        }
        if let (Some(wan), Some(region)) = (&self.wan, region.or(self.nodes[0].region())) {
            place_in_region(&mut node, region, wan)?;
        }
        node.start(&Formation::Join(peer))?;
        let message = format!("started {} as a joining node", node.name());
        self.nodes.push(node);
        Ok((message, count))
    }

    /// Cuts the links between nodes of different groups, and mends all others.
    async fn partition(&mut self, groups: &[Vec<u16>]) -> anyhow::Result<(String, usize)> {
        for &number in groups.iter().flatten() {
            self.place(number)?;
        }
        for node in &mut self.nodes {
            node.set_cut(cut::cut_off_from(node.number, groups));
            node.tell_cut().await?;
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

/// Removes what an unfinished start has left of these nodes.
fn clear(home: &Path, count: u16) -> anyhow::Result<()> {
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

/// Waits until all of `nodes` are ready, and each sees them all as members and alive, and no change of the ring. One
/// of a kept cluster that has left the ring ends when it learns of it, and does not count from then on.
async fn wait(
    nodes: &mut [Node],
    is_new: bool,
    end: Instant,
    progress: &mut Progress,
) -> anyhow::Result<()> {
    let admins: Vec<Admin> = nodes
        .iter()
        .map(|node| Admin::new(vec![address(node.ports.admin).to_string()], ASK_MAX))
        .collect::<Result<_, _>>()?;
    let mut missing = vec![String::from("not checked yet"); nodes.len()];
    loop {
        let count = nodes.iter().filter(|node| !node.has_left()).count();
        for (at, admin) in admins.iter().enumerate() {
            if nodes[at].has_left() {
                missing[at].clear();
                continue;
            }
            if let Some(how) = nodes[at].look() {
                missing[at] = format!("exited ({how})");
            }
            if nodes[at].pid().is_some() {
                missing[at] = lacks(admin, count).await.unwrap_or_default();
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
                    bail!("{name} {} while the cluster was starting", missing[at]);
                }
                Some(false) => nodes[at].set_left(),
                None => {}
            }
        }
        let waits = missing.iter().filter(|lack| !lack.is_empty()).count();
        progress.say(&format!(
            "{} of {} ready",
            count - waits,
            plural(count, "node")
        ));
        if waits == 0 {
            return Ok(());
        }
        if Instant::now() >= end {
            progress.finish();
            bail!(Unreachable(failure(nodes, &missing)));
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Whether the ring names a node that has ended, as the others see it; nothing while none of them can say.
async fn is_member(nodes: &[Node], name: &str) -> Option<bool> {
    let others = nodes.iter().filter(|node| node.pid().is_some());
    let others: Vec<String> = others
        .map(|node| address(node.ports.admin).to_string())
        .collect();
    if others.is_empty() {
        return Some(true);
    }
    let ring = Admin::new(others, ASK_MAX).ok()?.ring().await.ok()?;
    Some(ring.members.iter().any(|member| member.name == name))
}

/// What a node still lacks; `None` when nothing.
async fn lacks(admin: &Admin, count: usize) -> Option<String> {
    match admin.ready().await {
        Ok(Ok(())) => {}
        Ok(Err(reason)) => return Some(reason),
        Err(error) => return Some(error.to_string()),
    }
    match admin.ring().await {
        // Those that join serve already, but until they are members nobody can do without the ones before.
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

/// Shows the logs of those that are not ready, and says what they lack.
fn failure(nodes: &[Node], missing: &[String]) -> String {
    let mut text = format!("the cluster was not ready after {} s", START_MAX.as_secs());
    for (node, lack) in nodes
        .iter()
        .zip(missing)
        .filter(|(_, lack)| !lack.is_empty())
    {
        show_log(node);
        // Writing into a String cannot fail.
        let _ = write!(text, "; {}: {lack}", node.name());
    }
    text
}

fn show_log(node: &Node) {
    let (name, log) = (node.name(), node.log_end());
    output::note(format!("---- end of the log of {name}\n{log}"));
}
