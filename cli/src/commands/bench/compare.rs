//! `torc bench compare`: the same workload against several targets, one after the other.

use std::process::ExitCode;
use std::sync::Arc;

use anyhow::bail;
use serde::Serialize;
use torc_loadtest::report::{Environment, Page, RUN_COLUMNS, RunResult, notes, run_rows};

use super::args::{CompareArgs, plan, workload};
use super::keys;
use super::report::report;
use super::run::{load, measure, probe, target};
use super::watch::ignore_interruption;
use crate::support::args::DATA_DEFAULT;
use crate::support::errors::Usage;
use crate::support::output;
use crate::support::signals::StopSignals;

/// Maximum number of targets in a comparison.
const TARGETS_MAX: usize = 16;

/// The result of a comparison. Its JSON is a stable interface.
#[derive(Debug, Serialize)]
struct Compared {
    targets: Vec<RunResult>,
    /// Whether it ended before every target was measured in full.
    stopped: bool,
}

pub(crate) async fn run(args: &CompareArgs, environment: &Environment) -> anyhow::Result<ExitCode> {
    let (plan, workload) = (plan(&args.drive), Arc::new(workload(&args.workload)?));
    plan.check()?;
    if args.target.len() > TARGETS_MAX {
        bail!(Usage(format!(
            "at most {TARGETS_MAX} targets can be compared"
        )));
    }
    let mut targets = args
        .target
        .iter()
        .map(|spec| {
            target(spec, &args.ask, &args.drive, || {
                vec![DATA_DEFAULT.to_owned()]
            })
        })
        .collect::<anyhow::Result<Vec<_>>>()?;
    // Check that all targets respond before loading any.
    let mut workloads = Vec::new();
    for target in &mut targets {
        target.server.durability.clone_from(&args.durability);
        workloads.push(probe(target, &workload, args.workload.no_load, &args.drive).await?);
    }
    let mut signals = StopSignals::new()?;
    let mut compared = Compared {
        targets: Vec::new(),
        stopped: false,
    };
    let mut outcome = Ok(());
    for (target, workload) in targets.iter().zip(workloads) {
        keys::note_remaining(target, &workload);
        let loaded = if args.workload.no_load {
            None
        } else {
            match load(&plan, target, &workload, &mut signals).await {
                Ok(loaded) => Some(loaded),
                Err(error) if compared.targets.is_empty() => return Err(error),
                Err(error) => {
                    (compared.stopped, outcome) = (true, Err(error));
                    break;
                }
            }
        };
        let measured = measure(target.kind.name(), &plan, target, &workload, &mut signals).await?;
        let result = RunResult::of((target, &workload, &plan), loaded.as_ref(), &measured);
        compared.stopped = result.stopped;
        compared.targets.push(result);
        if compared.stopped {
            break;
        }
    }
    let title = format!("torc bench: {} side by side", workload.name);
    let page = || Page::of_runs(&title, environment, &compared.targets);
    let print = || print(&compared.targets);
    report(&args.report, environment, &compared, page, print)?;
    if compared.stopped {
        output::note("the comparison was interrupted");
    }
    ignore_interruption(outcome)?;
    Ok(ExitCode::SUCCESS)
}

fn print(results: &[RunResult]) -> anyhow::Result<()> {
    let rows = results.iter().flat_map(run_rows);
    output::line(output::table(&RUN_COLUMNS, rows))?;
    for line in results.iter().flat_map(notes) {
        output::line(line)?;
    }
    for result in results {
        output::line(format!("{}: {}", result.target.name(), result.server))?;
    }
    Ok(())
}
