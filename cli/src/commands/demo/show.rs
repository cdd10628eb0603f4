//! `torc demo join-leave`: a cluster under load while one node joins, one is killed and restarted, and one leaves.
//! Shows live progress, and then a verdict.

mod load;
pub(super) mod outage;

use std::fmt::Write as _;
use std::io::{self, IsTerminal as _};
use std::process::ExitCode;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::bail;
use indicatif::{MultiProgress, ProgressBar, ProgressStyle};
use serde::Serialize;
use tokio::time::{Interval, MissedTickBehavior};
use torc_client::{Admin, Change, ChangeView};

use self::load::{Counts, Load, quantile};
use super::args::ScenarioArgs;
use crate::support::errors::success_if;
use crate::support::local::cluster::Cluster;
use crate::support::local::control::{Action, ControlReply, ControlRequest};
use crate::support::local::ports::address;
use crate::support::output::{self, Output};
use crate::support::ring_change::describe;
use crate::support::signals::StopSignals;

/// Refresh interval of the display.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout of one step of the scenario.
const STEP_TIMEOUT: Duration = Duration::from_secs(300);
/// Timeout of one request to a node.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Extra time before the join, in which a user at a terminal can open the console.
const TIME_TO_OPEN_CONSOLE: Duration = Duration::from_secs(10);

/// The result of the scenario. Its JSON is a stable interface.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Verdict {
    /// Whether every guarantee held.
    kept: bool,
    /// The sum of `reads`, `acknowledged_writes`, `failed` and `failed_in_killed_node`.
    requests: u64,
    /// Successful reads.
    reads: u64,
    /// Failed requests, excluding those in flight on the killed node.
    failed: u64,
    /// Failed requests that were in flight on the killed node.
    failed_in_killed_node: u64,
    /// The sum of `verified_writes`, `overwritten_writes` and `lost_writes`.
    acknowledged_writes: u64,
    /// Writes that were read back.
    verified_writes: u64,
    /// Writes that a later one replaced before any read.
    overwritten_writes: u64,
    /// Reads that were checked against acknowledged writes.
    checks: u64,
    lost_writes: u64,
    seconds: f64,
    p99_before_us: u32,
    /// The highest p99 latency of any step.
    p99_during_us: u32,
    steps: Vec<Step>,
    /// Descriptions of the first failures.
    failures: Vec<String>,
}

/// One step of the scenario.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Step {
    what: String,
    seconds: f64,
    requests: u64,
    p99_us: u32,
}

pub(crate) async fn run(args: &ScenarioArgs) -> anyhow::Result<ExitCode> {
    let cluster = Cluster::plan(args.nodes, args.base_port, &args.durability, None)?;
    let scenario = async |cluster: &mut Cluster| play(cluster, args).await;
    run_on_cluster(cluster, &[], args.output, scenario).await
}

/// Starts the cluster, runs a scenario on it, stops it, and prints the verdict.
async fn run_on_cluster(
    mut cluster: Cluster,
    buckets: &[(&str, &str)],
    output: Output,
    scenario: impl AsyncFnOnce(&mut Cluster) -> anyhow::Result<Verdict>,
) -> anyhow::Result<ExitCode> {
    let mut signals = StopSignals::new()?;
    cluster.start(buckets, &mut signals).await?;
    let result = tokio::select! {
        result = scenario(&mut cluster) => result,
        () = signals.wait() => Err(anyhow::anyhow!("interrupted before the scenario finished")),
    };
    cluster.stop(&mut signals).await;
    cluster.home.close()?;
    let verdict = result?;
    output.print(&verdict, text(&verdict))?;
    Ok(success_if(verdict.kept))
}

async fn play(cluster: &mut Cluster, args: &ScenarioArgs) -> anyhow::Result<Verdict> {
    let began = Instant::now();
    let pause = Duration::from_secs(args.pause);
    let before_join = announce_ring_page(cluster, args.output, pause)?;
    let load = Load::start(&[cluster.data_addresses()], args.keys, args.value_bytes)?;
    let mut scenario = Scenario {
        load,
        display: ProgressDisplay::new(args.output),
        steps: Vec::new(),
    };
    scenario
        .step("all nodes running", cluster, Until::Time(before_join))
        .await?;

    execute(cluster, &ControlRequest::Add { region: None }).await?;
    let joined = cluster.nodes.len();
    scenario
        .step(
            &format!("node-{joined} joins"),
            cluster,
            Until::Joined(joined),
        )
        .await?;

    let victim = 2_u16.min(args.nodes);
    let http = address(cluster.nodes[usize::from(victim) - 1].ports.http);
    scenario.load.on_kill(&http.to_string());
    execute(cluster, &act(Action::Kill, victim)).await?;
    scenario
        .step(
            &format!("node-{victim} is killed"),
            cluster,
            Until::Time(pause),
        )
        .await?;
    execute(cluster, &act(Action::Restart, victim)).await?;
    scenario
        .step(
            &format!("node-{victim} restarts"),
            cluster,
            Until::Ready(usize::from(victim)),
        )
        .await?;

    // Never the first node, which the display and the console poll.
    let leaver = cluster.nodes.len() - usize::from(cluster.nodes.len() > 3);
    let name = cluster.nodes[leaver - 1].name();
    let admin = admin(cluster, 1)?;
    admin
        .commit(&[Change::Leave { node: name.clone() }], None)
        .await?;
    scenario
        .step(&format!("{name} leaves"), cluster, Until::Left(leaver))
        .await?;
    scenario
        .step("remaining nodes running", cluster, Until::Time(pause))
        .await?;
    scenario.display.finish();
    let steps = scenario.steps;
    let counts = scenario.load.finish(Duration::ZERO).await?;
    Ok(build_verdict(&counts, steps, began.elapsed()))
}

/// Prints the address of the Ring page on the first node, which stays up throughout. Returns the time until the join.
fn announce_ring_page(
    cluster: &Cluster,
    format: Output,
    mut pause: Duration,
) -> anyhow::Result<Duration> {
    if format == Output::Text && io::stdout().is_terminal() {
        pause += TIME_TO_OPEN_CONSOLE;
    }
    let text = format!(
        "Watch the partitions move at http://{}/#page=ring (a node joins in {} s)",
        address(cluster.nodes[0].ports.admin),
        pause.as_secs()
    );
    match format {
        Output::Text => output::line(text)?,
        Output::Json => output::note(text),
    }
    Ok(pause)
}

fn act(action: Action, node: u16) -> ControlRequest {
    ControlRequest::Act { action, node }
}

async fn execute(cluster: &mut Cluster, request: &ControlRequest) -> anyhow::Result<()> {
    match cluster.execute(request).await {
        ControlReply::Refused { reason } => bail!(reason),
        ControlReply::Done { .. } | ControlReply::Nodes { .. } => Ok(()),
    }
}

fn admin(cluster: &Cluster, number: usize) -> anyhow::Result<Admin> {
    let at = address(cluster.nodes[number - 1].ports.admin).to_string();
    Ok(Admin::new(vec![at], Duration::from_secs(15))?)
}

/// The condition that ends a step.
enum Until {
    Time(Duration),
    /// This node, the last one, is a member and ready, and no ring change is running.
    Joined(usize),
    /// This node is ready.
    Ready(usize),
    /// This node has left the ring and its process has exited.
    Left(usize),
    /// Every node considers some member dead.
    Split,
    /// Every node considers all members alive.
    Connected,
}

struct Scenario {
    load: Load,
    display: ProgressDisplay,
    steps: Vec<Step>,
}

impl Scenario {
    /// Refreshes the display until the step ends.
    async fn step(
        &mut self,
        what: &str,
        cluster: &mut Cluster,
        until: Until,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        let admin = admin(cluster, 1)?;
        // Requests sent while this step's action was executing count towards this step.
        let requests: u64 = self.steps.iter().map(|step| step.requests).sum();
        let mut latencies = self.load.counts.take_latencies();
        let mut last_refresh = Instant::now();
        let mut refresh = refresh_timer();
        self.display.begin(what);
        loop {
            refresh.tick().await;
            let ended: Vec<String> = cluster.poll_exits();
            let fresh = self.load.counts.take_latencies();
            let seconds = last_refresh.elapsed().as_secs_f64();
            last_refresh = Instant::now();
            let change = tokio::time::timeout(REQUEST_TIMEOUT, admin.change()).await;
            let change = change.ok().and_then(Result::ok);
            self.display.draw(&Snapshot {
                what,
                took: began.elapsed(),
                change: change.as_ref(),
                rate: fresh.len() as f64 / seconds,
                latencies: &fresh,
                counts: &self.load.counts,
            });
            latencies.extend(fresh);
            if is_over(&until, cluster, change.as_ref(), began).await {
                break;
            }
            let is_leaving = matches!(until, Until::Left(_));
            if let (Some(ended), false) = (ended.first(), is_leaving) {
                bail!("{what}: {ended}");
            }
            anyhow::ensure!(
                began.elapsed() < STEP_TIMEOUT,
                "{what}: timed out after {} s; {}",
                STEP_TIMEOUT.as_secs(),
                change.map_or_else(
                    || "node-1 is not responding".to_owned(),
                    |seen| describe(&seen)
                )
            );
        }
        latencies.sort_unstable();
        self.steps.push(Step {
            what: what.to_owned(),
            seconds: began.elapsed().as_secs_f64(),
            requests: self.load.counts.done.load(Ordering::Relaxed) - requests,
            p99_us: quantile(&latencies, 0.99),
        });
        Ok(())
    }
}

/// Returns the refresh timer. Its first tick comes after a full interval, because there is nothing to show earlier.
fn refresh_timer() -> Interval {
    let mut timer = tokio::time::interval_at(
        tokio::time::Instant::now() + REFRESH_INTERVAL,
        REFRESH_INTERVAL,
    );
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    timer
}

async fn is_over(
    until: &Until,
    cluster: &mut Cluster,
    change: Option<&ChangeView>,
    began: Instant,
) -> bool {
    match until {
        Until::Time(time) => began.elapsed() >= *time,
        Until::Joined(node) => {
            let is_member = change.is_some_and(|seen| seen.is_idle() && seen.nodes.len() == *node);
            is_member && is_ready(cluster, *node).await
        }
        Until::Ready(node) => is_ready(cluster, *node).await,
        Until::Left(node) => {
            let has_ended = cluster.nodes[*node - 1].pid().is_none();
            has_ended && change.is_some_and(ChangeView::is_idle)
        }
        Until::Split => all_agree_on_connectivity(cluster, false).await,
        Until::Connected => all_agree_on_connectivity(cluster, true).await,
    }
}

/// Returns whether every node sees all members alive or, if `expected` is false, whether none does.
async fn all_agree_on_connectivity(cluster: &Cluster, expected: bool) -> bool {
    for node in cluster.members() {
        let ask = async { admin(cluster, node.number).ok()?.ring().await.ok() };
        let ring = tokio::time::timeout(REQUEST_TIMEOUT, ask)
            .await
            .ok()
            .flatten();
        if ring.map(|ring| ring.members.iter().all(|member| member.alive)) != Some(expected) {
            return false;
        }
    }
    true
}

async fn is_ready(cluster: &Cluster, node: usize) -> bool {
    let Ok(admin) = admin(cluster, node) else {
        return false;
    };
    let response = tokio::time::timeout(REQUEST_TIMEOUT, admin.ready()).await;
    matches!(response, Ok(Ok(Ok(()))))
}

/// The data for one refresh of the display.
struct Snapshot<'a> {
    what: &'a str,
    took: Duration,
    change: Option<&'a ChangeView>,
    /// Requests per second since the last refresh.
    rate: f64,
    /// The sorted latencies of those requests.
    latencies: &'a [u32],
    counts: &'a Counts,
}

/// The progress display: updated in place on a terminal, or printed as periodic lines to a pipe.
struct ProgressDisplay {
    bars: Option<Bars>,
    quiet: bool,
    lines: u32,
}

struct Bars {
    _all: MultiProgress,
    step: ProgressBar,
    moving: ProgressBar,
    load: ProgressBar,
}

/// Refreshes per printed line when the output is a pipe.
const REFRESHES_PER_LINE: u32 = 4;

impl ProgressDisplay {
    fn new(output: Output) -> Self {
        let bars = io::stderr().is_terminal().then(|| {
            let all = MultiProgress::new();
            let style = |template: &str| {
                ProgressStyle::with_template(template)
                    .unwrap_or_else(|_| ProgressStyle::default_bar())
            };
            let step = all.add(ProgressBar::new_spinner().with_style(style("{spinner} {msg}")));
            let moving = all.add(
                ProgressBar::new(0)
                    .with_style(style("  {bar:40} {pos} of {len} bucket partitions {msg}")),
            );
            let load = all.add(ProgressBar::new_spinner().with_style(style("  {msg}")));
            step.enable_steady_tick(Duration::from_millis(100));
            Bars {
                _all: all,
                step,
                moving,
                load,
            }
        });
        Self {
            bars,
            quiet: output == Output::Json,
            lines: 0,
        }
    }

    fn begin(&mut self, what: &str) {
        self.lines = 0;
        match &self.bars {
            Some(bars) => bars.step.set_message(what.to_owned()),
            None if self.quiet => {}
            // Printing the verdict detects a closed standard output.
            None => drop(output::line(what)),
        }
    }

    fn draw(&mut self, view: &Snapshot<'_>) {
        let load = format!(
            "{:.0} requests/s, p50 {:.1} ms, p99 {:.1} ms; {} failed, {} lost",
            view.rate,
            f64::from(quantile(view.latencies, 0.5)) / 1_000.0,
            f64::from(quantile(view.latencies, 0.99)) / 1_000.0,
            view.counts.failed.load(Ordering::Relaxed),
            torc_client::plural(
                view.counts.lost.load(Ordering::Relaxed),
                "acknowledged write"
            ),
        );
        let moving = view.change.filter(|seen| !seen.is_idle());
        let Some(bars) = &self.bars else {
            self.lines += 1;
            if !self.quiet && self.lines % REFRESHES_PER_LINE == 1 {
                let change =
                    moving.map_or_else(String::new, |seen| format!("; {}", describe(seen)));
                drop(output::line(format!("  {load}{change}")));
            }
            return;
        };
        bars.step
            .set_message(format!("{} ({:.0} s)", view.what, view.took.as_secs_f64()));
        let progress = moving.map(ChangeView::progress).unwrap_or_default();
        bars.moving.set_length(progress.total);
        bars.moving.set_position(progress.done);
        bars.moving.set_message(moving.map_or_else(
            || "(none moving)".to_owned(),
            |seen| format!("({}, {})", seen.phase, output::size(progress.bytes)),
        ));
        bars.load.set_message(load);
    }

    fn finish(&self) {
        if let Some(bars) = &self.bars {
            for bar in [&bars.step, &bars.moving, &bars.load] {
                bar.finish_and_clear();
            }
        }
    }
}

fn build_verdict(counts: &Counts, mut steps: Vec<Step>, took: Duration) -> Verdict {
    let read = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
    let (failed, lost) = (read(&counts.failed), read(&counts.lost));
    // Requests that were in flight when the last step ended belong to it.
    let in_steps: u64 = steps.iter().map(|step| step.requests).sum();
    if let Some(last) = steps.last_mut() {
        last.requests += read(&counts.done) - in_steps;
    }
    Verdict {
        kept: failed == 0 && lost == 0,
        requests: read(&counts.done),
        reads: read(&counts.reads),
        failed,
        failed_in_killed_node: read(&counts.killed),
        acknowledged_writes: read(&counts.acknowledged),
        verified_writes: read(&counts.verified),
        overwritten_writes: read(&counts.overwritten),
        checks: read(&counts.checked),
        lost_writes: lost,
        seconds: took.as_secs_f64(),
        p99_before_us: steps.first().map_or(0, |step| step.p99_us),
        p99_during_us: steps
            .iter()
            .skip(1)
            .map(|step| step.p99_us)
            .max()
            .unwrap_or(0),
        steps,
        failures: counts.failure_messages(),
    }
}

fn text(verdict: &Verdict) -> String {
    let rows = verdict.steps.iter().map(|step| {
        vec![
            step.what.clone(),
            format!("{:.1} s", step.seconds),
            step.requests.to_string(),
            format!("{:.1} ms", f64::from(step.p99_us) / 1_000.0),
        ]
    });
    let mut text = output::table(&["STEP", "TIME", "REQUESTS", "P99"], rows);
    let killed = match verdict.failed_in_killed_node {
        0 => String::new(),
        count => format!(" + {count} in flight on the killed node"),
    };
    // Writing into a String cannot fail.
    let _ = write!(
        text,
        "\n\n{}\n  {} requests = {} reads + {writes} acknowledged writes + {} failed{killed}\n  \
         {writes} acknowledged writes = {} verified + {} overwritten before a read + {} lost",
        if verdict.kept {
            "all guarantees held"
        } else {
            "GUARANTEE VIOLATED"
        },
        verdict.requests,
        verdict.reads,
        verdict.failed,
        verdict.verified_writes,
        verdict.overwritten_writes,
        verdict.lost_writes,
        writes = verdict.acknowledged_writes
    );
    for failure in &verdict.failures {
        text.push_str("\n  ");
        text.push_str(failure);
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn first_refresh_waits_a_full_interval() {
        let (began, mut timer) = (Instant::now(), refresh_timer());
        timer.tick().await;
        assert!(began.elapsed() >= REFRESH_INTERVAL, "{:?}", began.elapsed());
    }

    #[test]
    fn lost_write_fails_the_verdict() {
        let counts = Counts::default();
        counts.done.store(10, Ordering::Relaxed);
        counts.reads.store(8, Ordering::Relaxed);
        counts.killed.store(2, Ordering::Relaxed);
        let verdict = build_verdict(&counts, Vec::new(), Duration::from_secs(1));
        assert!(verdict.kept);
        assert!(text(&verdict).contains(
            "all guarantees held\n  10 requests = 8 reads + 0 acknowledged writes + 0 failed + 2 in"
        ));
        counts.lost.store(1, Ordering::Relaxed);
        let verdict = build_verdict(&counts, Vec::new(), Duration::from_secs(1));
        assert!(!verdict.kept);
        assert!(text(&verdict).contains("GUARANTEE VIOLATED"));
    }
}
