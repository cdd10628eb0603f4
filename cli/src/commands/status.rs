//! `torc status`: prints the verdict, its reasons, and a line for each node.

use std::fmt::Write as _;
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;
use clap::{Args, ValueEnum};
use torc_client::api::RegionOverview;
use torc_client::{Admin, Status, StatusReport, StopVerdict, Verdict, plural};

use crate::support::args::{AdminArgs, time};
use crate::support::connect;
use crate::support::errors::{REFUSED, UNREACHABLE, Unreachable, success_if};
use crate::support::output::{self, Output};
use crate::support::progress::Progress;

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const DEADLINE: Duration = Duration::from_secs(5);
/// How long `--until healthy` waits for others to join a single node. Scripts start all nodes at once, and then wait.
const JOIN_WAIT: Duration = Duration::from_secs(3);
/// `--until healthy` does not wait for the writes of this long before it began.
const IN_FLIGHT: Duration = Duration::from_secs(1);
/// Timeout for probing each of several addresses.
const PROBE_DEADLINE: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(crate) struct StatusArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Refresh every second until Ctrl-C
    #[arg(long, conflicts_with = "until")]
    watch: bool,
    /// Wait until the cluster is in this state; for scripts
    #[arg(long, value_enum, value_name = "STATE")]
    until: Option<Until>,
    /// Exit 0 only if every bucket keeps its read and write quorums without all of these nodes. Separate them with
    /// commas or spaces; `zone:NAME` stands for the nodes of a zone
    #[arg(long, value_name = "NODE", num_args = 1.., conflicts_with_all = ["watch", "until"])]
    safe_to_stop: Vec<String>,
    /// Exit 0 only if the cluster is healthy now; 1 if it is degraded, 3 if unavailable
    #[arg(long, conflicts_with_all = ["watch", "until", "safe_to_stop"])]
    check: bool,
    /// With --until, also wait for this many members. Without it, `healthy` gives others 3 s to join a single node
    #[arg(long, value_name = "COUNT", requires = "until", conflicts_with_all = ["watch", "safe_to_stop", "check"])]
    nodes: Option<usize>,
    /// Maximum time to wait with --until
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "60s", requires = "until")]
    timeout: Duration,
}

/// What `torc status --until` waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Until {
    /// Every member is alive, nothing is pending, and no replica is more than 10 s behind
    Healthy,
    /// Every replica, in every region, has all writes that were acknowledged before this command began
    Synced,
}

pub(crate) async fn run(args: StatusArgs) -> anyhow::Result<ExitCode> {
    let admin = connect(args.admin.admin.clone()).await?;
    if !args.safe_to_stop.is_empty() {
        return safe_to_stop(&admin, &args.safe_to_stop, args.admin.output).await;
    }
    if args.watch {
        return watch(&admin, args.admin.output).await;
    }
    if let Some(until) = args.until {
        return wait(&admin, until, &args).await;
    }
    let report = admin.status_report().await?;
    show(&report, args.admin.output)?;
    Ok(match report.status.verdict {
        Verdict::Degraded if args.check => ExitCode::from(REFUSED),
        Verdict::Healthy | Verdict::Degraded => ExitCode::SUCCESS,
        Verdict::Unavailable => ExitCode::from(UNREACHABLE),
    })
}

/// Prefers the first address that responds. A hung node accepts connections, and would use up the whole deadline.
async fn connect(mut addresses: Vec<String>) -> anyhow::Result<Admin> {
    // This also selects the credentials, which depend on all addresses.
    let in_order = connect::admin(addresses.clone(), DEADLINE)?;
    if addresses.len() > 1 {
        for at in 0..addresses.len() {
            let node = connect::admin(vec![addresses[at].clone()], PROBE_DEADLINE)?;
            if node.ready().await.is_ok() {
                addresses.rotate_left(at);
                return connect::admin(addresses, DEADLINE);
            }
        }
    }
    Ok(in_order)
}

/// Refreshes the status until Ctrl-C. If the node does not respond, shows the error and retries.
async fn watch(admin: &Admin, output: Output) -> anyhow::Result<ExitCode> {
    loop {
        let status = admin.status_report().await;
        if output == Output::Text && io::stdout().is_terminal() {
            // Moves the cursor home, and clears the screen.
            output::raw(b"\x1b[H\x1b[2J")?;
        }
        match status {
            Ok(status) => show(&status, output)?,
            Err(error) if output == Output::Text => output::line(format!("unknown: {error}"))?,
            Err(_) => {}
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

async fn wait(admin: &Admin, until: Until, args: &StatusArgs) -> anyhow::Result<ExitCode> {
    let began = Instant::now();
    let end = began + args.timeout;
    let mut progress = Progress::new();
    // The timeout cuts the last request short, which says nothing about the cluster.
    let mut last = None;
    loop {
        let (waited, left) = (
            began.elapsed(),
            end.saturating_duration_since(Instant::now()),
        );
        let seen = match tokio::time::timeout(left, admin.status_report()).await {
            Ok(Ok(report)) => {
                let Some(obstacle) = until
                    .obstacle(&report, waited)?
                    .or_else(|| missing_members(&report.status, args, waited))
                else {
                    progress.finish();
                    show(&report, args.admin.output)?;
                    return Ok(ExitCode::SUCCESS);
                };
                obstacle
            }
            Ok(Err(error)) => error.to_string(),
            Err(_) => last.take().unwrap_or_else(|| "no response".to_owned()),
        };
        progress.show(&format!("waiting: {seen}"));
        if Instant::now() + POLL_INTERVAL >= end {
            let waited = torc_node::config::format_duration(args.timeout);
            let state = match until {
                Until::Healthy => "healthy",
                Until::Synced => "synced",
            };
            bail!(Unreachable(format!("not {state} after {waited}: {seen}")));
        }
        last = Some(seen);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns why the wait continues for more members, if it does.
fn missing_members(status: &Status, args: &StatusArgs, waited: Duration) -> Option<String> {
    let members = status.nodes.len();
    if let Some(wanted) = args.nodes {
        return (members < wanted).then(|| format!("{members} of {wanted} nodes have joined"));
    }
    let is_early = args.until == Some(Until::Healthy) && waited < JOIN_WAIT.min(args.timeout / 2);
    (members == 1 && is_early).then(|| "other nodes may be about to join".to_owned())
}

impl Until {
    /// Returns why a status that was requested after waiting this long is not in this state; `None` if it is.
    fn obstacle(self, report: &StatusReport, waited: Duration) -> anyhow::Result<Option<String>> {
        if self == Self::Healthy && report.status.verdict != Verdict::Healthy {
            return Ok(Some(
                [&report.status.reasons[..], &report.backlogs]
                    .concat()
                    .join(" "),
            ));
        }
        let Some(sync) = report.sync.as_ref().filter(|sync| sync.supported) else {
            if self == Self::Healthy {
                return Ok(None);
            }
            bail!(
                "this cluster cannot measure its lag yet: upgrade every node, then run `torc upgrade finalize --yes`"
            );
        };
        // A short timeout must not fail on the writes that are in flight.
        let slack = match self {
            Self::Healthy => IN_FLIGHT,
            Self::Synced => Duration::ZERO,
        };
        if sync.is_synced(waited + slack) {
            return Ok(None);
        }
        if let Some(reason) = &sync.lag_unknown {
            return Ok(Some(format!("the lag is unknown: {reason}")));
        }
        let behind = sync
            .nodes
            .iter()
            .filter(|it| it.lag_seconds >= waited.as_secs_f64());
        let names: Vec<&str> = behind.map(|it| it.name.as_str()).collect();
        Ok(Some(format!(
            "{} may lack writes from {:.0} s ago",
            names.join(", "),
            sync.lag_seconds
        )))
    }
}

async fn safe_to_stop(admin: &Admin, lists: &[String], output: Output) -> anyhow::Result<ExitCode> {
    let is_separator = |it: char| it == ',' || it.is_whitespace();
    let given = lists.iter().flat_map(|list| list.split(is_separator));
    let given: Vec<&str> = given.filter(|it| !it.is_empty()).collect();
    let StopVerdict { nodes, reason, .. } = admin.safe_to_stop_together(&given).await?;
    let subject = match given[..] {
        [] => "an empty list is".to_owned(),
        [zone] if zone.contains(':') && !nodes.is_empty() => {
            format!("{zone} ({}) is", nodes.join(", "))
        }
        [one] => format!("{one} is"),
        _ => format!("{} are", given.join(", ")),
    };
    let text = match &reason {
        None => format!("{subject} safe to stop"),
        Some(reason) => format!("{subject} not safe to stop: {reason}"),
    };
    let json = serde_json::json!({
        "node": given.join(","),
        "nodes": nodes,
        "safe": reason.is_none(),
        "reason": reason,
    });
    output.print(&json, text)?;
    Ok(success_if(reason.is_none()))
}

fn show(status: &StatusReport, output: Output) -> anyhow::Result<()> {
    if output == Output::Json {
        return output::json(status);
    }
    let unknown = status
        .sync
        .as_ref()
        .and_then(|it| it.lag_unknown.as_deref());
    output::line(text(
        &status.status,
        &status.regions,
        unknown,
        &status.backlogs,
    ))?;
    if !status.regions.regions.is_empty() {
        output::line(format!(
            "\n{}\n\n{}",
            region_table(&status.regions),
            placement_table(&status.regions)
        ))?;
    }
    status
        .notices
        .iter()
        .try_for_each(|notice| output::line(format!("\nNote: {notice}")))
}

fn text(
    status: &Status,
    regions: &RegionOverview,
    lag_unknown: Option<&str>,
    backlogs: &[String],
) -> String {
    let alive = status.nodes.iter().filter(|node| node.alive).count();
    let verdict = match status.verdict {
        Verdict::Healthy => "healthy",
        Verdict::Degraded => "degraded",
        Verdict::Unavailable => "unavailable",
    };
    let survives = match (status.verdict, status.failures_survived) {
        (Verdict::Unavailable, _) => "some keys cannot be read or written".to_owned(),
        (_, 0) => "another node failure would make some keys unavailable".to_owned(),
        (_, 1) => "tolerates the failure of any 1 node".to_owned(),
        (_, count) => format!("tolerates the failure of any {count} nodes"),
    };
    let mut text = format!(
        "{verdict}: {alive} of {} alive as seen from {}; {survives}\n",
        plural(status.nodes.len(), "node"),
        status.seen_from
    );
    for reason in status.reasons.iter().chain(backlogs) {
        text.push_str("  ");
        text.push_str(reason);
        text.push('\n');
    }
    if let Some(reason) = lag_unknown {
        if !status.reasons.iter().any(|it| it.contains(reason)) {
            let _ = writeln!(text, "  The lag is unknown: {reason}.");
        }
    } else if let Some(age) = status
        .agreement_age_seconds
        .filter(|_| status.nodes.len() > 1)
    {
        let age = age.ceil();
        let _ = writeln!(text, "  All replicas verified within the last {age} s.");
    }
    text.push('\n');
    let region_of = |name: &String| {
        let region = regions.regions.iter().find(|it| it.nodes.contains(name));
        region.map(|it| it.name.clone()).unwrap_or_default()
    };
    let mut nodes: Vec<_> = status.nodes.iter().collect();
    nodes.sort_by_cached_key(|node| region_of(&node.name));
    let rows = nodes.into_iter().map(|node| {
        vec![
            node.name.clone(),
            if node.alive { "alive" } else { "dead" }.to_owned(),
            region_of(&node.name),
            node.zone.clone(),
            output::percent(node.share),
            node.disk_bytes.map_or_else(|| "-".to_owned(), output::size),
            node.requests_per_second
                .map_or_else(|| "-".to_owned(), |rate| rate.to_string()),
            hints(node.hints_waiting, node.hint_bytes),
            node.http.clone(),
        ]
    });
    text.push_str(&output::table_without_empty(
        "REGION",
        &[
            "NODE",
            "STATE",
            "REGION",
            "ZONE",
            "SHARE",
            "DISK",
            "REQUESTS/S",
            "HINTS",
            "HTTP",
        ],
        rows,
    ));
    text
}

fn hints(count: u64, bytes: u64) -> String {
    if count == 0 {
        return "-".to_owned();
    }
    format!("{count} ({})", output::size(bytes))
}

fn region_table(seen: &RegionOverview) -> String {
    let rows = seen.regions.iter().map(|region| {
        vec![
            region.name.clone(),
            format!("{} of {}", region.alive, region.nodes.len()),
            region
                .rtt_ms
                .map_or_else(|| "-".to_owned(), |ms| format!("{ms:.1} ms")),
            if region.lag_unknown {
                "unknown".to_owned()
            } else {
                format!("{} s", region.lag_seconds)
            },
            hints(region.hints_waiting, region.hint_bytes),
        ]
    });
    output::table(&["REGION", "ALIVE", "ROUND TRIP", "BEHIND", "HINTS"], rows)
}

fn placement_table(seen: &RegionOverview) -> String {
    let rows = seen.placement.iter().map(|it| {
        let survives = if it.survives.is_empty() {
            "no region".to_owned()
        } else {
            it.survives.join(" or ")
        };
        vec![
            it.bucket.clone(),
            it.replicas.to_string(),
            it.quorums(),
            survives,
        ]
    });
    let all_alive = seen.regions.iter().all(|it| it.alive == it.nodes.len());
    let survives = if all_alive {
        "SURVIVES THE LOSS OF"
    } else {
        "ONCE ALL NODES ARE BACK, SURVIVES THE LOSS OF"
    };
    output::table(&["BUCKET", "REPLICAS", "QUORUM", survives], rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use torc_client::NodeStatus;

    #[test]
    fn status_text_has_verdict_then_node_rows() {
        let status = Status {
            verdict: Verdict::Degraded,
            reasons: vec!["node-2 is down.".into()],
            failures_survived: 0,
            seen_from: "node-1".into(),
            config_version: 3,
            change: None,
            agreement_age_seconds: None,
            nodes: vec![NodeStatus {
                name: "node-1".into(),
                id: "01".into(),
                zone: "a".into(),
                http: "127.0.0.1:8081".into(),
                alive: true,
                share: 0.333,
                hints_waiting: 0,
                hint_bytes: 0,
                requests_per_second: Some(12),
                disk_bytes: None,
            }],
        };
        let text = text(&status, &RegionOverview::default(), None, &[]);
        let lines: Vec<&str> = text.lines().collect();
        assert!(
            lines[0].starts_with(
                "degraded: 1 of 1 node alive as seen from node-1; another node failure"
            ),
            "{text}"
        );
        assert_eq!(lines[1], "  node-2 is down.");
        assert!(lines[3].starts_with("NODE"), "{text}");
        assert!(
            lines[4].starts_with("node-1") && lines[4].contains("33.3 %"),
            "{text}"
        );
    }
}
