//! `torc top`: the busiest keys and partitions, and the slowest operations.

use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::time::Duration;

use torc_client::api::{SlowOperation, Top};
use torc_client::{Text, plural};

use crate::support::args::AdminArgs;
use crate::support::output::{self, Output};
use crate::support::{connect, errors, escape};

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Longer than a node waits for the other nodes.
const DEADLINE: Duration = Duration::from_secs(5);
/// Longer keys are shortened in text output.
const KEY_CHARS_MAX: usize = 60;

#[derive(Debug, clap::Args)]
#[command(
    after_help = "On a terminal, the text refreshes every 2 s until Ctrl-C. Rates are estimates for the last 10 s. \
    Keys are shown only to the admin role."
)]
pub(crate) struct TopArgs {
    #[command(flatten)]
    admin: AdminArgs,
    /// Show only the requests that this member received
    #[arg(long, value_name = "NAME")]
    member: Option<String>,
    /// Rows in each list [default: 5 while refreshing, otherwise 10]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=100))]
    limit: Option<u8>,
    /// Print once, also on a terminal
    #[arg(long)]
    once: bool,
}

pub(crate) async fn run(args: TopArgs) -> anyhow::Result<ExitCode> {
    let admin = connect::admin(args.admin.admin, DEADLINE)?;
    let format = args.admin.output;
    let refreshes = format == Output::Text && !args.once && io::stdout().is_terminal();
    let limit = args.limit.unwrap_or(if refreshes { 5 } else { 10 });
    let fetch = || admin.top(args.member.as_deref(), limit.into());
    let top = fetch().await?;
    let mut screen = render(&top);
    if !refreshes {
        format.print(&top, screen)?;
        let has_figures = top.nodes.iter().any(|node| node.state == "ok");
        return Ok(ExitCode::from(if has_figures {
            0
        } else {
            errors::UNREACHABLE
        }));
    }
    loop {
        // Moves the cursor home, and clears the screen.
        output::raw(b"\x1b[H\x1b[2J")?;
        output::line(&screen)?;
        tokio::time::sleep(REFRESH_INTERVAL).await;
        screen = match fetch().await {
            Ok(top) => render(&top),
            Err(error) => format!("unknown: {error}"),
        };
    }
}

fn render(top: &Top) -> String {
    let load = |reads: f64, writes: f64| {
        let share = (reads + writes) / top.operations_per_second.max(f64::MIN_POSITIVE);
        vec![rate(reads), rate(writes), output::percent(share.min(1.0))]
    };
    let keys = top.keys.iter().map(|it| {
        let mut row = load(it.reads_per_second, it.writes_per_second);
        let name = key(&it.key, it.encoding.as_deref());
        row.extend([it.bucket.clone(), it.partition.to_string(), name]);
        row
    });
    let partitions = top.partitions.iter().map(|it| {
        let mut row = load(it.reads_per_second, it.writes_per_second);
        let replicas = it.replicas.join(",");
        row.extend([it.bucket.clone(), it.partition.to_string(), replicas]);
        row
    });
    let header = |last| ["READS/S", "WRITES/S", "SHARE", "BUCKET", "PARTITION", last];
    let mut sections = vec![summary(top)];
    if top.keys_hidden {
        sections.push("Keys are hidden: they need the admin role.".to_owned());
    } else if !top.keys.is_empty() {
        sections.push(output::table(&header("KEY"), keys));
    }
    if !top.partitions.is_empty() {
        sections.push(output::table(&header("REPLICAS"), partitions));
    }
    if !top.slow.is_empty() {
        let header = [
            "SLOWEST",
            "AGO",
            "NODE",
            "OPERATION",
            "OUTCOME",
            "WAITED FOR",
            "BUCKET",
            "KEY",
        ];
        let rows = top.slow.iter().map(|it| slow_row(it, top.now_ms));
        sections.push(output::table(&header, rows));
    }
    sections.join("\n\n")
}

fn summary(top: &Top) -> String {
    let missing = top.nodes.iter().filter(|node| node.state != "ok");
    let missing: Vec<_> = missing
        .map(|node| format!("{} ({})", node.name, node.state))
        .collect();
    let nodes = plural(top.nodes.len() - missing.len(), "node");
    let total = rate(top.operations_per_second);
    let missing = if missing.is_empty() {
        String::new()
    } else {
        format!("; no figures from {}", missing.join(", "))
    };
    escape::string(&format!("{total} operations/s on {nodes}{missing}"))
}

fn slow_row(slow: &SlowOperation, now_ms: u64) -> Vec<String> {
    let or_dash = |text: String| if text.is_empty() { "-".into() } else { text };
    let name = slow.key.as_deref().unwrap_or_default();
    vec![
        format!("{:.1} ms", slow.seconds * 1e3),
        format!("{} s", now_ms.saturating_sub(slow.time_ms) / 1_000),
        slow.node.clone(),
        slow.operation.clone(),
        slow.outcome.clone(),
        or_dash(slow.waited_for.join(",")),
        slow.bucket.clone(),
        or_dash(key(name, slow.encoding.as_deref())),
    ]
}

fn rate(per_second: f64) -> String {
    let decimals = usize::from(per_second > 0.0 && per_second < 10.0);
    format!("{per_second:.decimals$}")
}

/// Returns a key with its control characters and invalid UTF-8 escaped.
fn key(text: &str, encoding: Option<&str>) -> String {
    let key = Text {
        text: text.to_owned(),
        is_base64: encoding == Some("base64"),
    };
    let bytes = key.bytes().unwrap_or_else(|| key.text.into());
    let escaped = escape::field(&bytes);
    let escaped = String::from_utf8_lossy(&escaped);
    match escaped.char_indices().nth(KEY_CHARS_MAX) {
        Some((end, _)) => format!("{}...", &escaped[..end]),
        None => escaped.into_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_escaped_and_shortened() {
        assert_eq!(key("a\x1b[2J\nb", None), r"a\x1b[2J\nb");
        assert_eq!(key("/wA=", Some("base64")), r"\xff\x00");
        assert_eq!(key(&"é".repeat(61), None), "é".repeat(60) + "...");
    }
}
