//! `torc repair`: has a node compare its copies with their other owners' now.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use torc_client::{Admin, Agreement, plural};

use crate::args::{Output, RepairArgs};
use crate::exit::Unreachable;
use crate::output;

const PAUSE: Duration = Duration::from_millis(500);
const DEADLINE: Duration = Duration::from_secs(5);

pub(crate) async fn run(args: RepairArgs) -> anyhow::Result<ExitCode> {
    // The same node must be asked all the time.
    let mut error = None;
    for address in &args.admin.admin {
        let admin = crate::connect::admin(vec![address.clone()], DEADLINE)?;
        match admin.repair().await {
            Ok(first) => return follow(&admin, (address.as_str(), first), &args).await,
            Err(other) => error = Some(other),
        }
    }
    match error {
        Some(error) => Err(error.into()),
        None => Err(Unreachable("no admin address was given".to_owned()).into()),
    }
}

async fn follow(
    admin: &Admin,
    (address, first): (&str, Agreement),
    args: &RepairArgs,
) -> anyhow::Result<ExitCode> {
    let end = Instant::now() + args.timeout;
    let mut now = first;
    let mut progress = output::Progress::new();
    while !args.no_wait && now.doubts > 0 {
        progress.say(&format!(
            "repairing: {} of {} left",
            now.doubts,
            plural(now.pairs, "replica pair")
        ));
        if Instant::now() >= end {
            let left = now.doubts;
            let waited = torc_node::config::format_duration(args.timeout);
            return Err(Unreachable(format!("timed out after {waited} with {} left; the repair continues on the node. Is another replica down?", plural(left, "replica pair"))).into());
        }
        tokio::time::sleep(PAUSE).await;
        now = admin.agreement().await?;
    }
    progress.finish();
    match args.admin.output {
        Output::Json => output::json(&now)?,
        Output::Text if args.no_wait => {
            output::line(format!(
                "repair started for {}",
                plural(now.pairs, "replica pair")
            ))?;
        }
        Output::Text => output::line(format!(
            "repair complete on {address}: {} in sync",
            plural(now.pairs, "replica pair")
        ))?,
    }
    Ok(ExitCode::SUCCESS)
}
