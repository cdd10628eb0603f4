//! `torc status`: prints the verdict, its reasons, and a line for each node.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::bail;
use clap::{Args, ValueEnum};
use torc_client::api::{Finding, RegionOverview};
use torc_client::{Admin, Status, StatusReport, Verdict, plural};

use crate::support::args::{AdminArgs, time};
use crate::support::connect;
use crate::support::errors::{REFUSED, UNREACHABLE, Unreachable, success_if};
use crate::support::output::{self, Output};
use crate::support::progress::Progress;

const WATCH_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const DEADLINE: Duration = Duration::from_secs(5);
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
    /// Exit 0 only if every partition keeps its quorum without this node
    #[arg(long, value_name = "NODE", conflicts_with_all = ["watch", "until"])]
    safe_to_stop: Option<String>,
    /// Exit 0 only if the cluster is healthy now; 1 if it is degraded, 3 if unavailable
    #[arg(long, conflicts_with_all = ["watch", "until", "safe_to_stop"])]
    check: bool,
    /// Maximum time to wait with --until
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "60s", requires = "until")]
    timeout: Duration,
}

/// What `torc status --until` waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Until {
    /// Every member is alive and nothing is pending
    Healthy,
}

pub(crate) async fn run(args: StatusArgs) -> anyhow::Result<ExitCode> {
    let admin = connect(args.admin.admin.clone()).await?;
    if let Some(node) = &args.safe_to_stop {
        return safe_to_stop(&admin, node, args.admin.output).await;
    }
    if args.watch {
        return watch(&admin, args.admin.output).await;
    }
    if args.until.is_some() {
        return until_healthy(&admin, &args).await;
    }
    let report = admin.status_report().await?;
    show(&admin, &report, args.admin.output).await?;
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
            Ok(status) => show(admin, &status, output).await?,
            Err(error) if output == Output::Text => output::line(format!("unknown: {error}"))?,
            Err(_) => {}
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

async fn until_healthy(admin: &Admin, args: &StatusArgs) -> anyhow::Result<ExitCode> {
    let end = Instant::now() + args.timeout;
    let mut progress = Progress::new();
    loop {
        let left = end.saturating_duration_since(Instant::now());
        let seen = match tokio::time::timeout(left, admin.status_report()).await {
            Ok(Ok(report)) if report.status.verdict == Verdict::Healthy => {
                progress.finish();
                show(admin, &report, args.admin.output).await?;
                return Ok(ExitCode::SUCCESS);
            }
            Ok(Ok(report)) => report.status.reasons.join(" "),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "no response".to_owned(),
        };
        progress.show(&format!("waiting: {seen}"));
        if Instant::now() + POLL_INTERVAL >= end {
            let waited = torc_node::config::format_duration(args.timeout);
            bail!(Unreachable(format!("not healthy after {waited}: {seen}")));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn safe_to_stop(admin: &Admin, node: &str, output: Output) -> anyhow::Result<ExitCode> {
    let reason = admin.safe_to_stop(node).await?.err();
    let text = match &reason {
        None => format!("{node} is safe to stop"),
        Some(reason) => format!("{node} is not safe to stop: {reason}"),
    };
    let json = serde_json::json!({"node": node, "safe": reason.is_none(), "reason": reason});
    output.print(&json, text)?;
    Ok(success_if(reason.is_none()))
}

/// A status, with findings that do not affect its verdict.
#[derive(serde::Serialize)]
struct Report<'a> {
    #[serde(flatten)]
    status: &'a StatusReport,
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    notices: BTreeSet<String>,
}

async fn show(admin: &Admin, status: &StatusReport, output: Output) -> anyhow::Result<()> {
    // The notices are optional, so errors are ignored.
    let findings = admin
        .cluster()
        .await
        .unwrap_or_default()
        .findings
        .into_iter();
    let notices = findings
        .filter(|f| !f.unhealthy && f.kind != Finding::NOT_READY)
        .map(|f| f.message)
        .collect();
    if output == Output::Json {
        return output::json(&Report { status, notices });
    }
    output::line(text(&status.status, &status.regions))?;
    if !status.regions.regions.is_empty() {
        output::line(format!(
            "\n{}\n\n{}",
            region_table(&status.regions),
            placement_table(&status.regions)
        ))?;
    }
    notices
        .iter()
        .try_for_each(|notice| output::line(format!("\nNote: {notice}")))
}

fn text(status: &Status, regions: &RegionOverview) -> String {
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
    for reason in &status.reasons {
        text.push_str("  ");
        text.push_str(reason);
        text.push('\n');
    }
    if let Some(age) = status.agreement_age_seconds {
        let _ = writeln!(text, "  All replicas verified within the last {age:.0} s.");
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
            format!("{} s", region.lag_seconds),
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
            it.quorum.clone(),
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
        let text = text(&status, &RegionOverview::default());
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
