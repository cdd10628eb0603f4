//! `torc bench sweep`: every combination of n, r and w.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use torc_client::{Quorum, RingBucket};
use torc_loadtest::address::Address;
use torc_loadtest::drive::{self, Plan};
use torc_loadtest::pace::Pace;
use torc_loadtest::report::{
    Combination, Environment, MODES_WORKLOAD, ModeResult, Outage, PhaseResult, RunResult,
    SWEEP_COLUMNS, SweepResult, WorkloadView, modes_table,
};
use torc_loadtest::staleness::{self, Staleness, StalenessPlan};
use torc_loadtest::target::{Target, TargetKind, TargetSpec};
use torc_loadtest::workload::{Choice, Workload};

use super::args::{CONFLICT_MODES, RequestArgs, SweepArgs, plan, workload};
use super::buckets::{Buckets, DEFAULT_BUCKET};
use super::nodes::Nodes;
use super::report::report;
use super::run::{load, measure, probe, target, with_outage};
use super::watch::{End, watch};
use crate::support::errors::success_if;
use crate::support::output;
use crate::support::signals::StopSignals;

/// Time allowed per 1,000 staleness probes, in addition to a fixed 30 s.
const PROBE_TIME: Duration = Duration::from_secs(1);

/// The state of a running sweep.
struct Sweep<'a> {
    args: &'a SweepArgs,
    plan: Plan,
    workload: Arc<Workload>,
    nodes: Nodes,
    signals: StopSignals,
    /// The addresses for staleness probes; `None` if they are skipped.
    probe_addresses: Option<Arc<[Address]>>,
}

pub(crate) async fn run(args: &SweepArgs, environment: &Environment) -> anyhow::Result<ExitCode> {
    let (plan, workload) = (plan(&args.drive), Arc::new(workload(&args.workload)?));
    plan.check()?;
    let mut signals = StopSignals::new()?;
    let nodes = Nodes::open(&args.nodes, &mut signals).await?;
    let mut sweep = Sweep {
        args,
        plan,
        workload,
        nodes,
        signals,
        probe_addresses: None,
    };
    let result = sweep.run().await;
    let closed = sweep.nodes.close(&mut sweep.signals).await;
    let result = result?;
    closed?;
    let page = || result.page(environment);
    report(&args.report, environment, &result, page, || print(&result))?;
    let kept = result
        .combinations
        .iter()
        .all(Combination::keeps_its_promise);
    Ok(success_if(kept))
}

fn print(result: &SweepResult) -> anyhow::Result<()> {
    output::line(output::table(&SWEEP_COLUMNS, result.rows()))?;
    for line in result.verdict() {
        output::line(line)?;
    }
    if !result.modes.is_empty() {
        let (columns, rows) = modes_table(&result.modes);
        output::line(format!(
            "\n{MODES_WORKLOAD}\n{}",
            output::table(&columns, rows)
        ))?;
    }
    output::line(format!("torc: {}", result.server))?;
    Ok(())
}

impl Sweep<'_> {
    async fn run(&mut self) -> anyhow::Result<SweepResult> {
        // Checks the addresses before anything is sent to them.
        let given = self.args.bucket.as_deref();
        self.target(given.unwrap_or(DEFAULT_BUCKET), None)?;
        let buckets = Buckets::open(&self.nodes, given, &self.args.n).await?;
        let result = self.all_combinations(&buckets.all).await;
        let closed = buckets.close(&self.nodes).await;
        let mut result = result?;
        closed?;
        if !self.args.no_modes && self.nodes.admins().is_some() {
            self.modes(&mut result).await?;
        }
        Ok(result)
    }

    async fn modes(&mut self, result: &mut SweepResult) -> anyhow::Result<()> {
        for conflict in CONFLICT_MODES {
            if result.stopped {
                break;
            }
            match Buckets::of_mode(&self.nodes, conflict).await {
                Ok(buckets) => {
                    let measured = self.mode(conflict, &buckets.all[0].name).await;
                    match buckets.close(&self.nodes).await.and(measured)? {
                        Some(run) => result.modes.push(ModeResult { conflict, run }),
                        None => result.stopped = true,
                    }
                }
                // A cluster whose upgrade is not finalized has only `lww`.
                Err(error) => output::note(format!("{conflict}: skipped: {error:#}")),
            }
        }
        Ok(())
    }

    /// Measures one conflict mode; `None` if it was interrupted.
    async fn mode(&mut self, conflict: &str, bucket: &str) -> anyhow::Result<Option<PhaseResult>> {
        let mix = if conflict == "linearizable" {
            "get=1,cas=1"
        } else {
            "get=1,rmw=1"
        };
        let workload = Arc::new(Workload {
            mix: mix.parse()?,
            choice: Choice::Uniform,
            ..(*self.workload).clone()
        });
        let target = self.target(bucket, None)?;
        load(&self.plan, &target, &workload, &mut self.signals).await?;
        let measured = measure(conflict, &self.plan, &target, &workload, &mut self.signals).await?;
        let stopped = RunResult::of((&target, &workload, &self.plan), None, &measured).stopped;
        Ok((!stopped).then(|| PhaseResult::of(&measured)))
    }

    async fn all_combinations(&mut self, buckets: &[RingBucket]) -> anyhow::Result<SweepResult> {
        let mut result = SweepResult {
            addresses: self.nodes.addresses(),
            server: self.nodes.server_info(&self.args.nodes),
            workload: WorkloadView::of(&self.workload),
            connections: self.plan.connections,
            pace: self.plan.pace,
            probed_keys: self.args.probed_keys,
            combinations: Vec::new(),
            modes: Vec::new(),
            stopped: false,
        };
        for bucket in buckets {
            let quorums = |given: &[u16]| -> Vec<u16> {
                given
                    .iter()
                    .copied()
                    .filter(|count| *count <= u16::from(bucket.n))
                    .collect()
            };
            let (reads, writes) = (quorums(&self.args.r), quorums(&self.args.w));
            let mut all = self.target(&bucket.name, None)?;
            self.workload = probe(
                &mut all,
                &self.workload,
                self.args.workload.no_load,
                &self.args.drive,
            )
            .await?;
            result.server.version.clone_from(&all.server.version);
            self.probe_addresses = self.find_probe_addresses(&all).await;
            if !self.args.workload.no_load {
                load(&self.plan, &all, &self.workload, &mut self.signals).await?;
            }
            self.nodes
                .set_network(self.args.nodes.network, Duration::ZERO);
            for r in &reads {
                for w in &writes {
                    let target = Target {
                        scans: all.scans,
                        ..self.target(&bucket.name, Some((*r, *w)))?
                    };
                    let combination = self.combination(&target, bucket.n.into(), *r, *w).await?;
                    let Some(combination) = combination else {
                        result.stopped = true;
                        return Ok(result);
                    };
                    result.combinations.push(combination);
                }
            }
        }
        Ok(result)
    }

    /// Returns the addresses for staleness probes. A node always sees its own writes, so this needs several nodes.
    async fn find_probe_addresses(&self, target: &Target) -> Option<Arc<[Address]>> {
        if self.args.probes == 0 {
            return None;
        }
        match target.through_all(self.args.drive.allow_remote).await {
            Ok(all) => Some(all.addresses),
            Err(error) => {
                output::note(format!(
                    "staleness: skipped: it needs at least two nodes, and the addresses in the ring are not usable: \
                     {error}. List the nodes with --node"
                ));
                None
            }
        }
    }

    fn target(&self, bucket: &str, quorums: Option<(u16, u16)>) -> anyhow::Result<Target> {
        let count = |count: u16| u8::try_from(count).map_or(Quorum::All, Quorum::Count);
        let ask = RequestArgs {
            bucket: Some(bucket.to_owned()),
            r: quorums.map(|(r, _)| count(r)),
            w: quorums.map(|(_, w)| count(w)),
        };
        let spec = TargetSpec {
            kind: TargetKind::Torc,
            addresses: Vec::new(),
        };
        target(&spec, &ask, &self.args.drive, || self.nodes.addresses())
    }

    /// Measures one combination; `None` if it was interrupted.
    async fn combination(
        &mut self,
        target: &Target,
        n: u16,
        r: u16,
        w: u16,
    ) -> anyhow::Result<Option<Combination>> {
        let name = format!("n={n} r={r} w={w}");
        let measured =
            measure(&name, &self.plan, target, &self.workload, &mut self.signals).await?;
        let run = RunResult::of((target, &self.workload, &self.plan), None, &measured);
        if run.stopped {
            return Ok(None);
        }
        let Some(staleness) = self.staleness(target, &format!("{name} staleness")).await? else {
            return Ok(None);
        };
        let pace = self.plan.pace.steady(run.totals.throughput);
        let name = format!("{name} outage");
        let Some(outage) = self.outage(target, &name, pace).await? else {
            return Ok(None);
        };
        Ok(Some(Combination {
            n,
            r,
            w,
            overlaps: r + w > n,
            scans: run.scans,
            run: PhaseResult::of(&measured),
            instrument: run.instrument,
            staleness,
            outage,
        }))
    }

    /// Measures staleness; `Some(None)` if it is skipped, and `None` if it was interrupted.
    async fn staleness(
        &mut self,
        target: &Target,
        name: &str,
    ) -> anyhow::Result<Option<Option<Staleness>>> {
        let Some(addresses) = self.probe_addresses.clone() else {
            return Ok(Some(None));
        };
        let probes = self.args.probes;
        let plan = StalenessPlan {
            probes,
            duration: Duration::from_secs(30)
                + PROBE_TIME * u32::try_from(probes / 1_000).unwrap_or(u32::MAX),
            lanes: self.args.probed_keys,
            workers: self.plan.workers,
            value_len: 128,
            seed: self.plan.seed,
        };
        let target = Target {
            addresses,
            ..target.clone()
        };
        let work = move |progress: &drive::Progress| {
            let found = staleness::measure(&plan, &target, progress);
            (found, progress.is_stopped())
        };
        let (found, stopped) =
            watch(name, End::Operations(probes), &mut self.signals, work).await?;
        Ok((!stopped).then_some(Some(found?)))
    }

    async fn outage(
        &mut self,
        target: &Target,
        name: &str,
        pace: Pace,
    ) -> anyhow::Result<Option<Option<Outage>>> {
        let victim = match self.nodes.killable() {
            Some(last) if !self.args.no_outage => last,
            _ => {
                if !self.args.no_outage {
                    output::note(format!(
                        "{name}: skipped: killing a node needs --start or --demo with at least two nodes"
                    ));
                }
                return Ok(Some(None));
            }
        };
        let (kill, downtime) = (self.args.kill_after, self.args.return_after);
        let mut plan = self.plan.clone();
        plan.pace = pace;
        plan.duration = kill + downtime + self.args.after_return;
        let after = plan.warm_up + kill;
        let measure = measure(name, &plan, target, &self.workload, &mut self.signals);
        let measured = with_outage(&mut self.nodes, victim, after, Some(downtime), measure).await?;
        let result = RunResult::of((target, &self.workload, &plan), None, &measured);
        if result.stopped {
            return Ok(None);
        }
        let (killed, returned) = (kill.as_secs_f64(), (kill + downtime).as_secs_f64());
        Ok(Some(Some(Outage::of(result, (killed, returned)))))
    }
}
