//! `torc demo join-leave`: a cluster under load while a node joins, one is killed and comes back, and one
//! leaves; a live picture of it, and at the end a verdict.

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
use super::args::ShowArgs;
use crate::support::errors::success_if;
use crate::support::local::cluster::Cluster;
use crate::support::local::control::{Action, Reply, Request};
use crate::support::local::ports::address;
use crate::support::output::{self, Output};
use crate::support::ring_change::describe;
use crate::support::signals::Stops;

/// How often the picture is drawn anew.
const BEAT: Duration = Duration::from_millis(500);
/// Time for one step of the show.
const STEP_MAX: Duration = Duration::from_secs(300);
/// Time for one question to a node.
const ASK_MAX: Duration = Duration::from_secs(2);

/// The verdict. Its JSON is an interface.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Verdict {
    /// Whether every promise was kept.
    kept: bool,
    requests: u64,
    /// Requests that failed, beyond those in the hands of the node that was killed.
    failed: u64,
    /// Requests in the hands of the node that was killed.
    failed_in_killed_node: u64,
    acknowledged_writes: u64,
    /// Reads that were compared with what had been acknowledged.
    checks: u64,
    lost_writes: u64,
    seconds: f64,
    p99_before_us: u32,
    /// The worst of all steps.
    p99_during_us: u32,
    steps: Vec<Step>,
    /// The first failures in words.
    failures: Vec<String>,
}

/// One step of the show.
#[derive(Clone, Debug, PartialEq, Serialize)]
struct Step {
    what: String,
    seconds: f64,
    requests: u64,
    p99_us: u32,
}

pub(crate) async fn run(args: &ShowArgs) -> anyhow::Result<ExitCode> {
    let cluster = Cluster::plan(args.nodes, args.base_port, &args.durability, None)?;
    let scenario = async |cluster: &mut Cluster| play(cluster, args).await;
    stage(cluster, &[], args.output, scenario).await
}

/// Starts the cluster, runs a scenario on it, stops it, and prints the verdict.
async fn stage(
    mut cluster: Cluster,
    buckets: &[(&str, &str)],
    output: Output,
    scenario: impl AsyncFnOnce(&mut Cluster) -> anyhow::Result<Verdict>,
) -> anyhow::Result<ExitCode> {
    let mut stops = Stops::new()?;
    cluster.start(buckets, &mut stops).await?;
    let result = tokio::select! {
        result = scenario(&mut cluster) => result,
        () = stops.wait() => Err(anyhow::anyhow!("interrupted before the scenario finished")),
    };
    cluster.stop(&mut stops).await;
    cluster.home.close()?;
    let verdict = result?;
    output.print(&verdict, text(&verdict))?;
    Ok(success_if(verdict.kept))
}

async fn play(cluster: &mut Cluster, args: &ShowArgs) -> anyhow::Result<Verdict> {
    let began = Instant::now();
    let load = Load::start(&[cluster.data_addresses()], args.keys, args.value_bytes)?;
    let mut show = Show {
        load,
        picture: Picture::new(args.output),
        steps: Vec::new(),
    };
    let pause = Duration::from_secs(args.pause);
    show.step("all nodes running", cluster, Until::Time(pause))
        .await?;

    order(cluster, &Request::Add { region: None }).await?;
    let joined = cluster.nodes.len();
    show.step(
        &format!("node-{joined} joins"),
        cluster,
        Until::Joined(joined),
    )
    .await?;

    let victim = 2_u16.min(args.nodes);
    let http = address(cluster.nodes[usize::from(victim) - 1].ports.http);
    show.load.on_kill(&http.to_string());
    order(cluster, &act(Action::Kill, victim)).await?;
    show.step(
        &format!("node-{victim} is killed"),
        cluster,
        Until::Time(pause),
    )
    .await?;
    order(cluster, &act(Action::Restart, victim)).await?;
    show.step(
        &format!("node-{victim} restarts"),
        cluster,
        Until::Ready(usize::from(victim)),
    )
    .await?;

    // Not the first: the picture is drawn from there.
    let leaver = cluster.nodes.len() - usize::from(cluster.nodes.len() > 3);
    let name = cluster.nodes[leaver - 1].name();
    let admin = admin(cluster, 1)?;
    admin
        .commit(&[Change::Leave { node: name.clone() }], None)
        .await?;
    show.step(&format!("{name} leaves"), cluster, Until::Gone(leaver))
        .await?;
    show.step("remaining nodes running", cluster, Until::Time(pause))
        .await?;
    show.picture.finish();
    let steps = show.steps;
    let counts = show.load.finish(Duration::ZERO).await?;
    Ok(judge(&counts, steps, began.elapsed()))
}

fn act(action: Action, node: u16) -> Request {
    Request::Act { action, node }
}

async fn order(cluster: &mut Cluster, request: &Request) -> anyhow::Result<()> {
    match cluster.carry_out(request).await {
        Reply::Refused { reason } => bail!(reason),
        Reply::Done { .. } | Reply::Nodes { .. } => Ok(()),
    }
}

fn admin(cluster: &Cluster, number: usize) -> anyhow::Result<Admin> {
    let at = address(cluster.nodes[number - 1].ports.admin).to_string();
    Ok(Admin::new(vec![at], Duration::from_secs(15))?)
}

/// When a step is over.
enum Until {
    Time(Duration),
    /// That node, the last one, is a member and ready, and no change is running.
    Joined(usize),
    /// That node is ready.
    Ready(usize),
    /// That node has left the ring and its process has ended.
    Gone(usize),
    /// Every node considers some member dead.
    Split,
    /// Every node considers all members alive.
    Connected,
}

struct Show {
    load: Load,
    picture: Picture,
    steps: Vec<Step>,
}

impl Show {
    /// Draws the picture until the step is over.
    async fn step(
        &mut self,
        what: &str,
        cluster: &mut Cluster,
        until: Until,
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        let admin = admin(cluster, 1)?;
        // What was asked while the order for this step was carried out belongs to it.
        let requests: u64 = self.steps.iter().map(|step| step.requests).sum();
        let mut latencies = self.load.counts.take_latencies();
        let mut looked = Instant::now();
        let mut beat = beats();
        self.picture.begin(what);
        loop {
            beat.tick().await;
            let ended: Vec<String> = cluster.look();
            let fresh = self.load.counts.take_latencies();
            let seconds = looked.elapsed().as_secs_f64();
            looked = Instant::now();
            let change = tokio::time::timeout(ASK_MAX, admin.change()).await;
            let change = change.ok().and_then(Result::ok);
            self.picture.draw(&View {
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
            let is_leaving = matches!(until, Until::Gone(_));
            if let (Some(ended), false) = (ended.first(), is_leaving) {
                bail!("{what}: {ended}");
            }
            anyhow::ensure!(
                began.elapsed() < STEP_MAX,
                "{what}: timed out after {} s; {}",
                STEP_MAX.as_secs(),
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

/// The first is a whole one away: before it there is nothing to be seen.
fn beats() -> Interval {
    let mut beats = tokio::time::interval_at(tokio::time::Instant::now() + BEAT, BEAT);
    beats.set_missed_tick_behavior(MissedTickBehavior::Delay);
    beats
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
        Until::Gone(node) => {
            let has_ended = cluster.nodes[*node - 1].pid().is_none();
            has_ended && change.is_some_and(ChangeView::is_idle)
        }
        Until::Split => all_agree_on_connectivity(cluster, false).await,
        Until::Connected => all_agree_on_connectivity(cluster, true).await,
    }
}

/// Returns whether, on every node, `expected` says if it sees all members alive.
async fn all_agree_on_connectivity(cluster: &Cluster, expected: bool) -> bool {
    for node in cluster.members() {
        let ask = async { admin(cluster, node.number).ok()?.ring().await.ok() };
        let ring = tokio::time::timeout(ASK_MAX, ask).await.ok().flatten();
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
    let asked = tokio::time::timeout(ASK_MAX, admin.ready()).await;
    matches!(asked, Ok(Ok(Ok(()))))
}

/// What is to be seen.
struct View<'a> {
    what: &'a str,
    took: Duration,
    change: Option<&'a ChangeView>,
    /// Requests a second since the last picture.
    rate: f64,
    /// Theirs, in order.
    latencies: &'a [u32],
    counts: &'a Counts,
}

/// The picture: in place on a terminal, a line now and then in a pipe.
struct Picture {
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

/// In a pipe, a line for each so many beats.
const BEATS_PER_LINE: u32 = 4;

impl Picture {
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
            // A closed standard output is met again at the verdict.
            None => drop(output::line(what)),
        }
    }

    fn draw(&mut self, view: &View<'_>) {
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
            if !self.quiet && self.lines % BEATS_PER_LINE == 1 {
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

fn judge(counts: &Counts, steps: Vec<Step>, took: Duration) -> Verdict {
    let read = |counter: &std::sync::atomic::AtomicU64| counter.load(Ordering::Relaxed);
    let (failed, lost) = (read(&counts.failed), read(&counts.lost));
    Verdict {
        kept: failed == 0 && lost == 0,
        requests: read(&counts.done),
        failed,
        failed_in_killed_node: read(&counts.killed),
        acknowledged_writes: read(&counts.acknowledged),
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
        failures: counts.words(),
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
        count => format!(" ({count} more in flight on the killed node)"),
    };
    // Writing into a String cannot fail.
    let _ = write!(
        text,
        "\n\n{}: {} requests, {} failed{killed}; {} acknowledged writes, \
         {} verified, {} lost",
        if verdict.kept {
            "all guarantees held"
        } else {
            "GUARANTEE VIOLATED"
        },
        verdict.requests,
        verdict.failed,
        verdict.acknowledged_writes,
        verdict.checks,
        verdict.lost_writes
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
    async fn the_first_picture_of_a_step_has_a_whole_beat_to_show() {
        let (began, mut beats) = (Instant::now(), beats());
        beats.tick().await;
        assert!(began.elapsed() >= BEAT, "{:?}", began.elapsed());
    }

    #[test]
    fn a_lost_write_or_a_failed_request_breaks_the_promise() {
        let counts = Counts::default();
        counts.done.store(10, Ordering::Relaxed);
        counts.killed.store(2, Ordering::Relaxed);
        let verdict = judge(&counts, Vec::new(), Duration::from_secs(1));
        assert!(verdict.kept);
        assert!(text(&verdict).contains("all guarantees held: 10 requests, 0 failed (2 more"));
        counts.lost.store(1, Ordering::Relaxed);
        let verdict = judge(&counts, Vec::new(), Duration::from_secs(1));
        assert!(!verdict.kept);
        assert!(text(&verdict).contains("GUARANTEE VIOLATED"));
    }
}
