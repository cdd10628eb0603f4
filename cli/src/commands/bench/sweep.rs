//! `torc bench sweep`: every combination of n, r and w, and then the conflict modes.

use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::bail;
use torc_client::{Client, Quorum, ReadOptions, RingBucket};
use torc_loadtest::drive::{self, Plan, Progress};
use torc_loadtest::report::{
    Combination, Environment, MODES_RECORDS_MAX, MODES_WORKLOAD, ModeResult, PhaseResult,
    SWEEP_COLUMNS, SweepResult, WorkloadView, modes_table,
};
use torc_loadtest::target::{Target, TargetKind, TargetSpec};
use torc_loadtest::workload::{Choice, Workload};

use super::args::{CONFLICT_MODES, RequestArgs, SweepArgs, plan, workload};
use super::buckets::{Buckets, DEFAULT_BUCKET};
use super::keys;
use super::nodes::Nodes;
use super::quorums::{PROBED_KEYS_OVERLAPPING, Quorums, SHORT_WARM_UP, Setting};
use super::report::report;
use super::run::{load, probe, require_a_success, target};
use super::watch::{End, ignore_interruption, watch_to_end};
use crate::support::errors::{Usage, success_if};
use crate::support::signals::StopSignals;
use crate::support::{connect, output};

/// The state of a running sweep.
struct Sweep<'a> {
    args: &'a SweepArgs,
    plan: Plan,
    workload: Arc<Workload>,
    nodes: Nodes,
    signals: StopSignals,
    /// What has been measured so far. It is reported even after an interruption or an error.
    result: SweepResult,
}

pub(crate) async fn run(args: &SweepArgs, environment: &Environment) -> anyhow::Result<ExitCode> {
    let (plan, workload) = (plan(&args.drive), Arc::new(workload(&args.workload)?));
    plan.check()?;
    let mut factors = distinct(&args.n, u16::MAX);
    factors.retain(|n| {
        [&args.r, &args.w]
            .iter()
            .all(|given| given.iter().any(|it| it <= n))
    });
    if factors.is_empty() {
        bail!(Usage(
            "--r and --w each need a value that does not exceed --n".to_owned()
        ));
    }
    let mut signals = StopSignals::new()?;
    let nodes = Nodes::open(&args.nodes, &mut signals).await?;
    let result = SweepResult {
        addresses: nodes.addresses(),
        server: nodes.server_info(&args.nodes),
        workload: WorkloadView::of(&workload),
        connections: plan.connections,
        pace: plan.pace,
        probed_keys: args.probed_keys.unwrap_or(PROBED_KEYS_OVERLAPPING),
        combinations: Vec::new(),
        rankings: Vec::new(),
        slow_node_ms: args
            .slow_node_case()
            .map(|it| it.as_micros() as f64 / 1_000.0),
        modes: Vec::new(),
        stopped: false,
    };
    let mut sweep = Sweep {
        args,
        plan,
        workload,
        nodes,
        signals,
        result,
    };
    let outcome = sweep.run(&factors).await;
    let closed = sweep.nodes.close(&mut sweep.signals).await;
    let mut result = sweep.result;
    if result.combinations.is_empty() {
        return outcome.and(closed).map(|()| ExitCode::FAILURE);
    }
    result.stopped = outcome.is_err();
    result.rank();
    let page = || result.page(environment);
    report(&args.report, environment, &result, page, || print(&result))?;
    ignore_interruption(outcome).and(closed)?;
    let rows = &result.combinations;
    let totals = rows.iter().map(|it| &it.run.totals);
    totals
        .max_by_key(|it| it.operations - it.errors)
        .map_or(Ok(()), require_a_success)?;
    Ok(success_if(rows.iter().all(Combination::keeps_its_promise)))
}

/// Returns the values up to `max`, each once, in their order.
fn distinct(given: &[u16], max: u16) -> Vec<u16> {
    let is_wanted = |at: &usize| given[*at] <= max && !given[..*at].contains(&given[*at]);
    (0..given.len())
        .filter(is_wanted)
        .map(|at| given[at])
        .collect()
}

/// Returns why the nodes refuse a quorum of `count`, or wait for fewer replicas. The same rules apply to reads and writes.
async fn objection(
    target: &Target,
    workload: &Workload,
    count: u16,
) -> anyhow::Result<Option<String>> {
    let nodes: Vec<String> = target.addresses.iter().map(|it| it.text.clone()).collect();
    let client =
        Client::with_credentials(connect::in_turn(&nodes, None), target.credentials.clone())?;
    let warning = Arc::new(OnceLock::new());
    let first = Arc::clone(&warning);
    client.on_warning(move |text| drop(first.set(text.to_owned())));
    let options = ReadOptions {
        r: Some(Quorum::Count(count as u8)),
        deadline: None,
    };
    Ok(
        match client
            .get(&target.asking.bucket, workload.key(0).as_bytes(), &options)
            .await
        {
            Err(torc_client::Error::Refused { problem, .. }) if problem.status == 400 => {
                Some(problem.to_string())
            }
            // The sweep measures other failures.
            _ => warning.get().cloned(),
        },
    )
}

fn print(result: &SweepResult) -> anyhow::Result<()> {
    if let Some((columns, rows)) = result.trade_off_table() {
        let table = output::table(&columns, rows);
        output::line(format!(
            "One write and one read at light load (medians):\n{table}\n"
        ))?;
    }
    let table = output::table(&SWEEP_COLUMNS, result.rows());
    output::line(format!(
        "Under the workload ({}):\n{table}\n",
        result.workload.name
    ))?;
    for line in result.ranking_lines().into_iter().chain(result.verdict()) {
        output::line(line)?;
    }
    if !result.modes.is_empty() {
        let (columns, rows) = modes_table(&result.modes);
        output::line(format!(
            "\n{MODES_WORKLOAD}\n{}",
            output::table(&columns, rows)
        ))?;
    }
    for warning in result.all_warnings() {
        output::line(warning)?;
    }
    output::line(format!("torc: {}", result.server))?;
    Ok(())
}

impl Sweep<'_> {
    async fn run(&mut self, factors: &[u16]) -> anyhow::Result<()> {
        // Checks the addresses before anything is sent to them.
        let given = self.args.bucket.as_deref();
        self.target(given.unwrap_or(DEFAULT_BUCKET))?;
        let buckets = Buckets::open(&self.nodes, given, factors).await?;
        let outcome = async {
            for bucket in &buckets.all {
                self.quorums(bucket, buckets.is_temporary(bucket)).await?;
            }
            anyhow::Ok(())
        }
        .await;
        buckets.close(&self.nodes).await.and(outcome)?;
        if !self.args.no_modes && self.nodes.admins().is_some() {
            self.modes().await?;
        }
        Ok(())
    }

    async fn quorums(&mut self, bucket: &RingBucket, is_temporary: bool) -> anyhow::Result<()> {
        let (args, n) = (self.args, u16::from(bucket.n));
        let mut target = self.target(&bucket.name)?;
        let workload = probe(
            &mut target,
            &self.workload,
            args.workload.no_load,
            &args.drive,
        )
        .await?;
        let (mut reads, mut writes) = (distinct(&args.r, n), distinct(&args.w, n));
        for count in distinct(&[&reads[..], &writes].concat(), n) {
            if let Some(reason) = objection(&target, &workload, count).await? {
                output::note(format!("r={count} and w={count}: skipped: {reason}"));
                reads.retain(|it| *it != count);
                writes.retain(|it| *it != count);
            }
        }
        if reads.is_empty() || writes.is_empty() {
            bail!(
                "bucket `{}` honours no combination of --r and --w",
                bucket.name
            );
        }
        let server = &mut self.result.server;
        server.version.clone_from(&target.server.version);
        server.cache = server.cache.max(target.server.cache);
        if !is_temporary && args.nodes.start.is_none() {
            keys::note_remaining(&target, &workload);
        }
        if !args.workload.no_load {
            self.load(&target, &workload).await?;
        }
        self.nodes.set_network(args.nodes.network, Duration::ZERO);
        let mut settings = Vec::new();
        for r in reads {
            for &w in &writes {
                let mut target = target.clone();
                target.asking.r = Some(Quorum::Count(r as u8));
                target.asking.w = Some(Quorum::Count(w as u8));
                settings.push(Setting {
                    counts: [n, r, w],
                    target,
                });
            }
        }
        let mut quorums = Quorums {
            args,
            plan: &self.plan,
            workload,
            nodes: &mut self.nodes,
            signals: &mut self.signals,
            settings,
        };
        quorums.measure(&mut self.result.combinations).await
    }

    /// Loads the records. A sweep does not report that phase, so it turns the network's delays off.
    async fn load(&mut self, target: &Target, workload: &Arc<Workload>) -> anyhow::Result<()> {
        self.nodes.set_network(None, Duration::ZERO);
        load(&self.plan, target, workload, &mut self.signals)
            .await
            .map(drop)
    }

    async fn modes(&mut self) -> anyhow::Result<()> {
        for conflict in CONFLICT_MODES {
            match Buckets::of_mode(&self.nodes, conflict).await {
                Ok(buckets) => {
                    let outcome = self.mode(conflict, &buckets.all[0].name).await;
                    buckets.close(&self.nodes).await.and(outcome)?;
                }
                // A cluster whose upgrade is not finalized has only `lww`.
                Err(error) => output::note(format!("{conflict}: skipped: {error:#}")),
            }
        }
        Ok(())
    }

    async fn mode(&mut self, conflict: &'static str, bucket: &str) -> anyhow::Result<()> {
        let mix = if conflict == "linearizable" {
            "get=1,cas=1"
        } else {
            "get=1,rmw=1"
        };
        let workload = Arc::new(Workload {
            mix: mix.parse()?,
            choice: Choice::Uniform,
            records: self.workload.records.min(MODES_RECORDS_MAX),
            ..(*self.workload).clone()
        });
        let target = self.target(bucket)?;
        self.load(&target, &workload).await?;
        self.nodes
            .set_network(self.args.nodes.network, Duration::ZERO);
        let plan = Plan {
            warm_up: self.plan.warm_up.min(SHORT_WARM_UP),
            ..self.plan.clone()
        };
        let end = End::Time(plan.warm_up + plan.duration);
        let work = move |progress: &Progress| drive::run(&plan, &target, &workload, progress);
        let run = PhaseResult::of(&watch_to_end(conflict, end, &mut self.signals, work).await?);
        self.result.modes.push(ModeResult { conflict, run });
        Ok(())
    }

    fn target(&self, bucket: &str) -> anyhow::Result<Target> {
        let ask = RequestArgs {
            bucket: Some(bucket.to_owned()),
            r: None,
            w: None,
        };
        let spec = TargetSpec {
            kind: TargetKind::Torc,
            addresses: Vec::new(),
        };
        target(&spec, &ask, &self.args.drive, || self.nodes.addresses())
    }
}
