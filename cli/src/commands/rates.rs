//! `torc rates`: shows and changes the limits of background work.

use std::process::ExitCode;

use clap::Subcommand;
use torc_client::api::{RateLimit, Rates, RatesUpdate};
use torc_node::config::Rate;

use crate::support::args::AdminArgs;
use crate::support::errors::explain_old_node;
use crate::support::{connect, output};

#[derive(Debug, Subcommand)]
pub(crate) enum RatesCommand {
    /// Show the limits that are in force on each node
    Show(AdminArgs),
    /// Set a limit on every node; it overrides their own settings, and survives restarts
    Set {
        /// The limit to set
        #[arg(value_parser = Rate::ALL.map(Rate::name))]
        setting: String,
        /// The size per second for each node, such as 128MiB; 0B means the same as in the setting
        #[arg(value_parser = size)]
        limit: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Return a limit to each node's own setting, or to the default
    Reset {
        /// The limit to reset
        #[arg(value_parser = Rate::ALL.map(Rate::name))]
        setting: String,
        #[command(flatten)]
        admin: AdminArgs,
    },
}

fn size(text: &str) -> Result<String, &'static str> {
    let bytes = torc_node::config::parse_size(text);
    bytes
        .map(|_| text.to_owned())
        .ok_or("expected a size with a unit, such as 128MiB")
}

pub(crate) async fn run(command: RatesCommand) -> anyhow::Result<ExitCode> {
    let mut update = RatesUpdate::default();
    let (args, done) = match command {
        RatesCommand::Show(args) => {
            let rates = connect::cluster(&args)?
                .rates()
                .await
                .map_err(explain_old_node)?;
            args.output.print(&rates, table(&rates))?;
            return Ok(ExitCode::SUCCESS);
        }
        RatesCommand::Set {
            setting,
            limit,
            admin,
        } => {
            let done = format!(
                "{setting} is {limit} on every node; a node that is down applies it when it returns"
            );
            update.set.insert(setting, limit);
            (admin, done)
        }
        RatesCommand::Reset { setting, admin } => {
            let done = format!("{setting} follows each node's own setting");
            update.reset.push(setting);
            (admin, done)
        }
    };
    let admin = connect::cluster(&args)?;
    admin
        .update_rates(&update)
        .await
        .map_err(explain_old_node)?;
    args.output.print(&update, done)?;
    Ok(ExitCode::SUCCESS)
}

fn table(rates: &Rates) -> String {
    let mut rows = Vec::new();
    for node in &rates.nodes {
        if node.limits.is_empty() {
            let cells = [&node.name, "all", "unknown", "unknown", "no report"];
            rows.push(cells.map(str::to_owned).to_vec());
        }
        rows.extend(node.limits.iter().map(|limit| {
            vec![
                node.name.clone(),
                limit.setting.clone(),
                per_second(limit, limit.current),
                per_second(limit, Some(limit.maximum)),
                limit.source.clone(),
            ]
        }));
    }
    output::table(&["NODE", "SETTING", "NOW", "MAXIMUM", "SOURCE"], rows)
}

fn per_second(limit: &RateLimit, bytes: Option<u64>) -> String {
    match bytes {
        None => "unknown".to_owned(),
        Some(0) if limit.setting == Rate::Scan.name() => "off".to_owned(),
        Some(0) => "unlimited".to_owned(),
        Some(bytes) => format!("{}/s", output::size(bytes)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_names_zero_and_unknown_limits() {
        let limit = |setting, maximum: u64, current: Option<u64>| serde_json::json!({"setting": setting, "source": "node", "maximum": maximum, "current": current});
        let limits = [
            limit("antientropy.rate", 0, Some(0)),
            limit("antientropy.scan_rate", 0, Some(0)),
            limit("hints.rate", 2_048, None),
        ];
        let nodes =
            serde_json::json!([{"name": "a", "limits": limits}, {"name": "b", "limits": []}]);
        let rates = serde_json::from_value(serde_json::json!({"cluster": {}, "nodes": nodes}));
        let text = table(&rates.unwrap());
        let rows = text.lines().skip(1);
        let rows: Vec<_> = rows
            .map(|it| it.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect();
        assert_eq!(
            rows,
            [
                "a antientropy.rate unlimited unlimited node",
                "a antientropy.scan_rate off off node",
                "a hints.rate unknown 2.00 KiB/s node",
                "b all unknown unknown no report",
            ]
        );
    }
}
