//! The subcommands that act on a running demo from a second terminal.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use torc_client::{Admin, Change};

use super::args::{DemoNode, DemoTarget};
use crate::support::errors::Unreachable;
use crate::support::local::control::{
    Action, ControlReply, ControlRequest, NodeView, send_request,
};
use crate::support::local::cut;
use crate::support::local::node::ENDED;
use crate::support::output::{self, Output};
use crate::support::progress::Progress;
use crate::support::ring_change::{self, describe};

/// Timeout for a restarted node to become ready.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a joining node to receive its data.
const JOIN_TIMEOUT: Duration = Duration::from_secs(600);
/// Timeout of one admin request while a node joins or leaves.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(15);

async fn nodes(target: &DemoTarget) -> anyhow::Result<Vec<NodeView>> {
    match send_request(target.demo, &ControlRequest::List).await? {
        ControlReply::Nodes { nodes } => Ok(nodes),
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

/// `torc demo kill`, `pause`, `resume` and `restart`. A restart waits until the node is ready.
pub(crate) async fn act(action: Action, args: &DemoNode) -> anyhow::Result<ExitCode> {
    let request = ControlRequest::Act {
        action,
        node: args.node,
    };
    execute(&args.target, &request, action == Action::Restart).await
}

/// `torc demo add`. Waits until the node has joined and received its data, so that the next change can begin.
pub(crate) async fn add(region: Option<String>, target: &DemoTarget) -> anyhow::Result<ExitCode> {
    let (message, admin) =
        expect_done(send_request(target.demo, &ControlRequest::Add { region }).await?)?;
    wait_ready(target, &message, &admin).await?;
    wait_joined(&message, admin).await?;
    print_done(
        target,
        &format!("{message}; it has received its share of the ring"),
    )
}

/// `torc demo leave`. Waits until the node has left.
pub(crate) async fn leave(args: &DemoNode) -> anyhow::Result<ExitCode> {
    let nodes = nodes(&args.target).await?;
    let count = nodes.len();
    let is_leaver = |node: &&NodeView| node.node == usize::from(args.node);
    let leaver = nodes.iter().find(is_leaver).with_context(|| {
        format!(
            "node {} does not exist; this demo has nodes 1 to {count}",
            args.node
        )
    })?;
    // Exclude the leaving node: it exits once it has left, so it cannot report completion.
    let others = nodes
        .iter()
        .filter(|node| !is_leaver(node) && node.pid.is_some())
        .map(|node| node.admin.clone())
        .collect();
    let admin = Admin::new(others, ADMIN_TIMEOUT)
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
    execute(target, &ControlRequest::Partition { groups }, false).await
}

/// `torc demo heal`.
pub(crate) async fn heal(target: &DemoTarget) -> anyhow::Result<ExitCode> {
    let groups = Vec::new();
    execute(target, &ControlRequest::Partition { groups }, false).await
}

/// Sends a request to the demo. With `wait`, also waits until the affected node is ready.
async fn execute(
    target: &DemoTarget,
    request: &ControlRequest,
    wait: bool,
) -> anyhow::Result<ExitCode> {
    let (message, admin) = expect_done(send_request(target.demo, request).await?)?;
    if !wait {
        return print_done(target, &message);
    }
    wait_ready(target, &message, &admin).await?;
    print_done(target, &format!("{message}; it is ready"))
}

/// Returns the message and the affected node's admin address from a successful reply.
fn expect_done(reply: ControlReply) -> anyhow::Result<(String, String)> {
    match reply {
        ControlReply::Done { message, admin } => Ok((message, admin)),
        ControlReply::Refused { reason } => bail!(reason),
        ControlReply::Nodes { .. } => {
            bail!("unexpected response from the demo; is it the same torc version?")
        }
    }
}

fn print_done(target: &DemoTarget, message: &str) -> anyhow::Result<ExitCode> {
    target
        .output
        .print(&serde_json::json!({ "done": message }), message)?;
    Ok(ExitCode::SUCCESS)
}

/// Waits until no ring change is running.
async fn wait_joined(message: &str, admin: String) -> anyhow::Result<()> {
    let admin = Admin::new(vec![admin], ADMIN_TIMEOUT)?;
    let began = Instant::now();
    let mut progress = Progress::new();
    loop {
        match admin.change().await {
            Ok(change) if change.is_idle() => return Ok(()),
            Ok(change) => progress.show(&describe(&change)),
            // The node is busy or down; retry until the timeout.
            Err(_) => {}
        }
        if began.elapsed() >= JOIN_TIMEOUT {
            bail!(Unreachable(format!(
                "{message}, but its data is still being transferred after {} s; `torc ring \
                 follow` shows the progress",
                JOIN_TIMEOUT.as_secs()
            )));
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
}

/// Returns the log path of the node with this admin address, if its process has exited by itself.
async fn log_if_exited(target: &DemoTarget, address: &str) -> Option<String> {
    let nodes = nodes(target).await.ok()?;
    let node = nodes.into_iter().find(|node| node.admin == address)?;
    (node.state == ENDED).then_some(node.log)
}

async fn wait_ready(target: &DemoTarget, message: &str, address: &str) -> anyhow::Result<()> {
    let admin = Admin::new(vec![address.to_owned()], Duration::from_secs(2))?;
    let end = Instant::now() + READY_TIMEOUT;
    let mut progress = Progress::new();
    loop {
        let reason = match admin.ready().await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(reason)) => reason,
            Err(error) => {
                if let Some(log) = log_if_exited(target, address).await {
                    bail!(
                        "{message}, but it exited again; see its log, {log}. A node that has left \
                         the ring cannot be restarted: start a new one with `torc demo add`"
                    );
                }
                error.to_string()
            }
        };
        if Instant::now() >= end {
            let waited = READY_TIMEOUT.as_secs();
            bail!(Unreachable(format!(
                "{message}, but it is not ready after {waited} s: {reason}"
            )));
        }
        progress.show(&format!("{message}, waiting until it is ready"));
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
