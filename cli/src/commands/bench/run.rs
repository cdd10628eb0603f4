//! `torc bench run`: one workload, one target.

use std::process::ExitCode;
use std::sync::{Arc, Once};
use std::time::Duration;

use anyhow::bail;
use torc_loadtest::drive::{self, Measured, Plan};
use torc_loadtest::report::{Environment, Page, RUN_COLUMNS, RunResult, Totals, notes, run_rows};
use torc_loadtest::target::{Asking, Failure, Target, TargetKind, TargetSpec};
use torc_loadtest::workload::{Kind, Workload};

use super::args::{DriveArgs, RequestArgs, RunArgs, plan, workload};
use super::buckets::{Buckets, DEFAULT_BUCKET};
use super::keys;
use super::nodes::{Nodes, wait_ready};
use super::report::report;
use super::watch::{End, watch, watch_to_end};
use crate::support::errors::{REFUSED, Unreachable, Usage, refusal_code};
use crate::support::local::control::Action;
use crate::support::signals::StopSignals;
use crate::support::{connect, is_light_build, output};

pub(crate) async fn run(args: &RunArgs, environment: &Environment) -> anyhow::Result<ExitCode> {
    let (plan, workload) = (plan(&args.drive), Arc::new(workload(&args.workload)?));
    plan.check()?;
    let is_torc = matches!(args.target.kind, TargetKind::Torc | TargetKind::TorcClient);
    if !is_torc && args.target.addresses.is_empty() {
        let name = args.target.kind.name();
        let is_etcd = matches!(args.target.kind, TargetKind::Etcd | TargetKind::EtcdGrpc);
        let port = if is_etcd { 2379 } else { 6379 };
        bail!(Usage(format!(
            "--target {name} needs an address, such as {name}=127.0.0.1:{port}"
        )));
    }
    let duration = args.drive.duration;
    if let Some(after) = args.kill_after.filter(|after| *after >= duration) {
        bail!(Usage(format!(
            "--kill-after ({after:?}) must be less than --duration ({duration:?})"
        )));
    }
    let mut signals = StopSignals::new()?;
    let mut nodes = Nodes::open(&args.nodes, &mut signals).await?;
    let result = with_bucket(args, &plan, &workload, &mut nodes, &mut signals).await;
    let closed = nodes.close(&mut signals).await;
    let result = result?;
    closed?;
    let title = format!("torc bench: {}", workload.name);
    let page = || Page::of_runs(&title, environment, std::slice::from_ref(&result));
    report(&args.report, environment, &result, page, || print(&result))?;
    require_a_success(&result.totals)?;
    Ok(ExitCode::SUCCESS)
}

/// Fails if all operations failed, or the token did not allow some. The most common failure decides the exit code.
pub(super) fn require_a_success(totals: &Totals) -> anyhow::Result<()> {
    let most_common = totals.failures.iter().max_by_key(|(_, count)| **count);
    let Some((&failure, count)) = most_common.filter(|_| totals.errors == totals.operations) else {
        if let Some((failure, count)) = totals.failures.iter().find(|(it, _)| it.is_denial()) {
            bail!(
                "the token does not allow this workload; {count} operations failed with: {failure}"
            );
        }
        return Ok(());
    };
    let total = totals.operations;
    let message = format!("every operation failed; {count} of {total} with: {failure}");
    let is_refusal = match failure {
        Failure::Status(status) | Failure::Rejected(status) => refusal_code(status) == REFUSED,
        Failure::GrpcStatus(_) => failure.is_refusal(),
        other => matches!(other, Failure::Refused | Failure::Malformed),
    };
    if is_refusal {
        bail!(message);
    }
    bail!(Unreachable(message))
}

/// Returns the conflict mode of the temporary bucket that the run needs, if any.
fn temporary_mode<'a>(args: &'a RunArgs, workload: &Workload, nodes: &Nodes) -> Option<&'a str> {
    let bucket = args.ask.bucket.as_deref();
    let is_atomic = [Kind::Cas, Kind::Incr, Kind::Transfer]
        .into_iter()
        .any(|kind| workload.mix.has(kind));
    if let Some(mode) = &args.conflict {
        Some(mode)
    } else if is_atomic && matches!(bucket, None | Some(DEFAULT_BUCKET)) {
        nodes.admins().map(|_| "linearizable")
    } else {
        // A demo outlives the run, and its user does not want the benchmark's keys.
        let on_demo = matches!(nodes, Nodes::Demo(..)) && args.target.addresses.is_empty();
        (on_demo && bucket.is_none()).then_some("lww")
    }
}

/// Runs on a temporary bucket if one is needed.
async fn with_bucket(
    args: &RunArgs,
    plan: &Plan,
    workload: &Arc<Workload>,
    nodes: &mut Nodes,
    signals: &mut StopSignals,
) -> anyhow::Result<RunResult> {
    let Some(mode) = temporary_mode(args, workload, nodes) else {
        return with_nodes(args, &args.ask, plan, workload, nodes, signals).await;
    };
    let buckets = Buckets::of_mode(nodes, mode).await?;
    let ask = RequestArgs {
        bucket: Some(buckets.all[0].name.clone()),
        ..args.ask.clone()
    };
    let result = with_nodes(args, &ask, plan, workload, nodes, signals).await;
    buckets.close(nodes).await.and(result)
}

async fn with_nodes(
    args: &RunArgs,
    ask: &RequestArgs,
    plan: &Plan,
    workload: &Arc<Workload>,
    nodes: &mut Nodes,
    signals: &mut StopSignals,
) -> anyhow::Result<RunResult> {
    let victim = args
        .kill_after
        .and_then(|_| nodes.killable().first().copied());
    if args.kill_after.is_some() && victim.is_none() {
        bail!(Usage(
            "--kill-after needs --start or --demo with at least two nodes".to_owned()
        ));
    }
    let mut target = target(&args.target, ask, &args.drive, || nodes.addresses())?;
    if args.target.addresses.is_empty() {
        target.server = nodes.server_info(&args.nodes);
        nodes.set_network(args.nodes.network, Duration::ZERO);
    } else {
        target.server.durability.clone_from(&args.nodes.durability);
    }
    let workload = &probe(&mut target, workload, args.workload.no_load, &args.drive).await?;
    let is_temporary =
        matches!(nodes, Nodes::Temporary(..)) || temporary_mode(args, workload, nodes).is_some();
    if !is_temporary {
        keys::note_remaining(&target, workload);
    }
    let loaded = if args.workload.no_load {
        None
    } else {
        Some(load(plan, &target, workload, signals).await?)
    };
    let after = plan.warm_up + args.kill_after.unwrap_or_default();

    let measure = measure("run", plan, &target, workload, signals);
    let measured = match victim {
        None => measure.await?,
        Some(node) => with_outage(nodes, node, after, args.return_after, measure).await?,
    };
    let mut result = RunResult::of((&target, workload, plan), loaded.as_ref(), &measured);
    let lasted = result.totals.seconds;
    let if_reached = |time: Duration| Some(time.as_secs_f64()).filter(|it| *it < lasted);
    result.killed_after_seconds = args.kill_after.and_then(if_reached);
    result.returned_after_seconds = args
        .kill_after
        .and_then(|kill| if_reached(kill + args.return_after?));
    Ok(result)
}

/// Builds the target. It uses the nodes' addresses unless `spec` has its own.
pub(crate) fn target(
    spec: &TargetSpec,
    ask: &RequestArgs,
    drive: &DriveArgs,
    addresses: impl FnOnce() -> Vec<String>,
) -> anyhow::Result<Target> {
    let mut spec = spec.clone();
    if spec.addresses.is_empty() {
        spec.addresses = addresses();
    }
    let asking = Asking {
        bucket: ask.bucket.as_deref().unwrap_or(DEFAULT_BUCKET).to_owned(),
        r: ask.r,
        w: ask.w,
        deadline: drive.deadline,
    };
    Ok(Target {
        credentials: connect::credentials(&spec.addresses)?,
        ..Target::new(&spec, asking, drive.allow_remote)?
    })
}

/// Checks that the target responds, and finds out how it can perform the workload's scans. Returns the workload to
/// run on it.
pub(crate) async fn probe(
    target: &mut Target,
    workload: &Arc<Workload>,
    no_load: bool,
    drive: &DriveArgs,
) -> anyhow::Result<Arc<Workload>> {
    target.probe(drive.allow_remote).await?;
    let workload = keys::choose_names(target, workload, no_load).await?;
    target.probe_server(&workload).await;
    if target.server.version.as_deref().is_some_and(is_light_build) {
        static WARNING: Once = Once::new();
        WARNING.call_once(|| {
            eprintln!(
                "warning: the nodes run the light build of torc, which is several times slower than the optimized \
                 one. To measure torc, start them from `make build` or `make install`."
            );
        });
    }
    if workload.mix.has_scans() {
        target.probe_scans().await?;
    }
    Ok(workload)
}

/// Runs the load phase.
pub(crate) async fn load(
    plan: &Plan,
    target: &Target,
    workload: &Arc<Workload>,
    signals: &mut StopSignals,
) -> anyhow::Result<Measured> {
    let end = End::Operations(workload.records);
    let (plan, target, workload) = (plan.clone(), target.clone(), Arc::clone(workload));
    let work = move |progress: &drive::Progress| drive::load(&plan, &target, &workload, progress);
    watch_to_end("load", end, signals, work).await
}

/// Runs the measured phase.
pub(crate) async fn measure(
    name: &str,
    plan: &Plan,
    target: &Target,
    workload: &Arc<Workload>,
    signals: &mut StopSignals,
) -> anyhow::Result<Measured> {
    let end = End::Time(plan.warm_up + plan.duration);
    let (plan, target, workload) = (plan.clone(), target.clone(), Arc::clone(workload));
    let work = move |progress: &drive::Progress| drive::run(&plan, &target, &workload, progress);
    Ok(watch(name, end, signals, work).await??)
}

/// Runs `work` while a node is killed and later restarted. If the work ends first, the node is still restarted.
pub(crate) async fn with_outage<T>(
    nodes: &mut Nodes,
    node: u16,
    kill_after: Duration,
    return_after: Option<Duration>,
    work: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    tokio::pin!(work);
    tokio::select! {
        done = &mut work => {
            output::note("no node was killed: the measurement ended before --kill-after");
            return done;
        }
        () = tokio::time::sleep(kill_after) => {}
    }
    nodes.act(Action::Kill, node).await?;
    let downtime = async {
        match return_after {
            Some(time) => tokio::time::sleep(time).await,
            None => std::future::pending().await,
        }
    };
    let early = tokio::select! {
        done = &mut work => Some(done),
        () = downtime => None,
    };
    let admin = nodes.act(Action::Restart, node).await?;
    let ready = wait_ready(&admin);
    if let Some(done) = early {
        return ready.await.and(done);
    }
    let (done, ready) = tokio::join!(work, ready);
    ready.and(done)
}

fn print(result: &RunResult) -> anyhow::Result<()> {
    output::line(output::table(&RUN_COLUMNS, run_rows(result)))?;
    for line in notes(result) {
        output::line(line)?;
    }
    output::line(format!("availability: {}", result.availability.sentence()))?;
    for (reason, count) in &result.totals.failures {
        output::line(format!("errors: {count} x {reason}"))?;
    }
    if result.totals.errors > 0 {
        output::line(format!(
            "outcomes: {} refused, {} unknown; longest gap between successes {:.0} ms",
            result.totals.refused, result.totals.unknown_outcomes, result.longest_gap_ms
        ))?;
    }
    output::line(format!(
        "load generator: {:.1} us of CPU and {:.2} context switches per operation",
        result.instrument.cpu_us_per_operation, result.instrument.context_switches_per_operation
    ))?;
    if result.stopped {
        output::line("the run was interrupted")?;
    }
    output::line(format!("{}: {}", result.target.name(), result.server))?;
    Ok(())
}
