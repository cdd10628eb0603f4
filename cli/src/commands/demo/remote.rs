//! The subcommands that act on a running demo from a second terminal.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use torc_client::{Admin, Change};

use super::args::{DemoNode, DemoTarget};
use crate::support::errors::Unreachable;
use crate::support::local::control::{Action, NodeView, Reply, Request, ask};
use crate::support::local::cut;
use crate::support::local::node::ENDED;
use crate::support::output::{self, Output};
use crate::support::progress::Progress;
use crate::support::ring_change::{self, describe};

/// Time for a node that was started again to be ready.
const READY_MAX: Duration = Duration::from_secs(60);
/// Time for the share of a node that joins to move.
const JOIN_MAX: Duration = Duration::from_secs(600);
/// Time for one answer while a node leaves.
const LEAVE_ASK_MAX: Duration = Duration::from_secs(15);

async fn nodes(target: &DemoTarget) -> anyhow::Result<Vec<NodeView>> {
    match ask(target.demo, &Request::List).await? {
        Reply::Nodes { nodes } => Ok(nodes),
        _ => bail!(
            "unexpected response from the demo: expected its node list; is it the same torc version?"
        ),
    }
}

/// `torc demo ls`.
pub(crate) async fn list(target: &DemoTarget) -> anyhow::Result<ExitCode> {
    let nodes = nodes(target).await?;
    if target.output == Output::Json {
        output::json(&serde_json::json!({ "nodes": nodes }))?;
        return Ok(ExitCode::SUCCESS);
    }
    let has_regions = nodes.iter().any(|node| node.region.is_some());
    let mut header = vec!["#", "NODE", "STATE", "PID", "HTTP", "ADMIN", "LOG"];
    if has_regions {
        header.insert(2, "REGION");
    }
    let rows = nodes.into_iter().map(|node| {
        let pid = node
            .pid
            .map_or_else(|| "-".to_owned(), |pid| pid.to_string());
        let mut row = vec![node.node.to_string(), node.name];
        row.extend(node.region);
        row.extend([node.state, pid, node.http, node.admin, node.log]);
        row
    });
    output::line(output::table(&header, rows))?;
    Ok(ExitCode::SUCCESS)
}

/// `torc demo kill` and the like. A restart waits until the node is ready.
pub(crate) async fn act(action: Action, args: &DemoNode) -> anyhow::Result<ExitCode> {
    let request = Request::Act {
        action,
        node: args.node,
    };
    order(&args.target, &request, action == Action::Restart).await
}

/// `torc demo add`. Waits until the node has joined and has its share, so that the next change can begin.
pub(crate) async fn add(region: Option<String>, target: &DemoTarget) -> anyhow::Result<ExitCode> {
    let (message, admin) = done(ask(target.demo, &Request::Add { region }).await?)?;
    wait_ready(target, &message, &admin).await?;
    wait_joined(&message, admin).await?;
    say(
        target,
        &format!("{message}; it has received its share of the ring"),
    )
}

/// `torc demo leave`. Waits until the node has left.
pub(crate) async fn leave(args: &DemoNode) -> anyhow::Result<ExitCode> {
    let nodes = nodes(&args.target).await?;
    let count = nodes.len();
    let is_meant = |node: &&NodeView| node.node == usize::from(args.node);
    let leaver = nodes.iter().find(is_meant).with_context(|| {
        format!(
            "node {} does not exist; this demo has nodes 1 to {count}",
            args.node
        )
    })?;
    // Not the leaver: it stops when it has left, and could not say so any more.
    let others = nodes
        .iter()
        .filter(|node| !is_meant(node) && node.pid.is_some())
        .map(|node| node.admin.clone())
        .collect();
    let admin = Admin::new(others, LEAVE_ASK_MAX)
        .context("no other node is running to take over the data")?;
    let change = Change::Leave {
        node: leaver.name.clone(),
    };
    let decided = admin.commit(&[change], None).await?;
    ring_change::follow(&admin, decided.ring_version, args.target.output).await
}

/// `torc demo partition`.
pub(crate) async fn partition(groups: &str, target: &DemoTarget) -> anyhow::Result<ExitCode> {
    let names_regions = groups.contains(char::is_alphabetic);
    let nodes = if names_regions {
        nodes(target).await?
    } else {
        Vec::new()
    };
    let groups = cut::parse(groups, |region| {
        let members = nodes
            .iter()
            .filter(|node| node.region.as_deref() == Some(region));
        members.map(|node| node.node as u16).collect()
    })?;
    order(target, &Request::Partition { groups }, false).await
}

/// `torc demo heal`.
pub(crate) async fn heal(target: &DemoTarget) -> anyhow::Result<ExitCode> {
    let groups = Vec::new();
    order(target, &Request::Partition { groups }, false).await
}

/// Has it done, and waits until the node that it was done to is ready, if that is wanted.
async fn order(target: &DemoTarget, request: &Request, wait: bool) -> anyhow::Result<ExitCode> {
    let (message, admin) = done(ask(target.demo, request).await?)?;
    if !wait {
        return say(target, &message);
    }
    wait_ready(target, &message, &admin).await?;
    say(target, &format!("{message}; it is ready"))
}

/// What was done, and the admin address of the node that it was done to.
fn done(reply: Reply) -> anyhow::Result<(String, String)> {
    match reply {
        Reply::Done { message, admin } => Ok((message, admin)),
        Reply::Refused { reason } => bail!(reason),
        Reply::Nodes { .. } => {
            bail!("unexpected response from the demo; is it the same torc version?")
        }
    }
}

fn say(target: &DemoTarget, message: &str) -> anyhow::Result<ExitCode> {
    target
        .output
        .print(&serde_json::json!({ "done": message }), message)?;
    Ok(ExitCode::SUCCESS)
}

/// Until no change of the ring runs any more.
async fn wait_joined(message: &str, admin: String) -> anyhow::Result<()> {
    let admin = Admin::new(vec![admin], LEAVE_ASK_MAX)?;
    let began = Instant::now();
    let mut progress = Progress::new();
    loop {
        match admin.change().await {
            Ok(seen) if seen.is_idle() => return Ok(()),
            Ok(seen) => progress.say(&describe(&seen)),
            // Busy, or gone: the end of the time tells.
            Err(_) => {}
        }
        if began.elapsed() >= JOIN_MAX {
            bail!(Unreachable(format!(
                "{message}, but its data is still being transferred after {} s; `torc ring \
                 follow` shows the progress",
                JOIN_MAX.as_secs()
            )));
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Where the log is of the node of that admin address, if its process has ended by itself.
async fn ended(target: &DemoTarget, address: &str) -> Option<String> {
    let nodes = nodes(target).await.ok()?;
    let node = nodes.into_iter().find(|node| node.admin == address)?;
    (node.state == ENDED).then_some(node.log)
}

async fn wait_ready(target: &DemoTarget, message: &str, address: &str) -> anyhow::Result<()> {
    let admin = Admin::new(vec![address.to_owned()], Duration::from_secs(2))?;
    let end = Instant::now() + READY_MAX;
    let mut progress = Progress::new();
    loop {
        let lack = match admin.ready().await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(reason)) => reason,
            Err(error) => {
                if let Some(log) = ended(target, address).await {
                    bail!(
                        "{message}, but it exited again; see its log, {log}. A node that has left \
                         the ring cannot be restarted: start a new one with `torc demo add`"
                    );
                }
                error.to_string()
            }
        };
        if Instant::now() >= end {
            let waited = READY_MAX.as_secs();
            bail!(Unreachable(format!(
                "{message}, but it is not ready after {waited} s: {lack}"
            )));
        }
        progress.say(&format!("{message}, waiting until it is ready"));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
