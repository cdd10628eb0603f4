//! Measures the combinations of r and w in one bucket.
//!
//! Combinations alternate or run together wherever they are compared, so that they meet the same noise. Each phase stores
//! its results as it ends, so an interruption or an error loses only the running phase.

use std::sync::Arc;
use std::time::Duration;

use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use torc_loadtest::drive::{self, OPERATIONS_MAX, Plan, Progress};
use torc_loadtest::pace::Pace;
use torc_loadtest::report::{Combination, Outage, RunResult, Turns};
use torc_loadtest::sample::{self, SamplePlan, Sampled};
use torc_loadtest::staleness::{self, Goal, Inconclusive, StalenessPlan};
use torc_loadtest::target::{CacheUse, Target};
use torc_loadtest::workload::Workload;

use super::args::SweepArgs;
use super::nodes::{Nodes, agree_on_dead, wait_dead, wait_ready};
use super::run::with_outage;
use super::watch::{End, watch_to_end};
use crate::support::local::control::Action;
use crate::support::signals::StopSignals;
use crate::support::{VERSION, is_light_build, output};

/// The maximum warm-up on a cluster that is already warm. It lets connections open and queues fill.
pub(super) const SHORT_WARM_UP: Duration = Duration::from_millis(150);
/// The limits of a staleness measurement without `--probes`.
const PROBES_DEFAULT: u64 = 20_000;
const PROBING_DEFAULT: Duration = Duration::from_secs(10);
const PROBING_OVERLAPPING: Duration = Duration::from_secs(2);
/// The default of `--probed-keys` where no read may be stale, so that more probes are a stricter check.
pub(super) const PROBED_KEYS_OVERLAPPING: usize = 32;
/// The time that a client gets for each probe of `--probes`.
const PROBE_MILLIS_MAX: u64 = 250;
/// The shortest lag of a replica that the probes must be able to see, where the network does not tell.
const LAG_MIN_DEFAULT: Duration = Duration::from_millis(5);
/// The maximum number of clients that measure latency at light load.
const LIGHT_CLIENTS_MAX: usize = 3;
/// Each combination's connections and maximum default rate while a node is killed and restarted.
const OUTAGE_CONNECTIONS: usize = 16;
const OUTAGE_RATE_MAX: f64 = 100.0;
/// The clients and their rounds with nodes down. The product is the number of keys that each combination tries.
const DOWN_CLIENTS: usize = 25;
const DOWN_ROUNDS: u32 = 4;

/// One combination.
pub(super) struct Setting {
    /// n, r and w.
    pub(super) counts: [u16; 3],
    pub(super) target: Target,
}

impl Setting {
    fn name(&self) -> String {
        let [n, r, w] = self.counts;
        format!("n={n} r={r} w={w}")
    }
}

/// The measurement of one bucket.
pub(super) struct Quorums<'a> {
    pub(super) args: &'a SweepArgs,
    pub(super) plan: &'a Plan,
    pub(super) workload: Arc<Workload>,
    pub(super) nodes: &'a mut Nodes,
    pub(super) signals: &'a mut StopSignals,
    /// At least one.
    pub(super) settings: Vec<Setting>,
}

impl Quorums<'_> {
    /// Appends a row for each setting. After an error, the rows hold what was measured until then.
    pub(super) async fn measure(&mut self, rows: &mut Vec<Combination>) -> anyhow::Result<()> {
        let mut turns: Vec<Turns> = self.settings.iter().map(|_| Turns::default()).collect();
        let outcome = self.run_workload(&mut turns).await;
        let first = rows.len();
        for (Setting { counts, target }, turns) in self.settings.iter().zip(turns) {
            rows.extend(
                turns
                    .finish(*counts, self.plan.pace)
                    .map(|row| Combination {
                        cached: row.r == 1 && target.server.cache == Some(CacheUse::Used),
                        scans: self.workload.mix.has_scans().then_some(target.scans),
                        ..row
                    }),
            );
        }
        outcome?;
        let rows = &mut rows[first..];
        assert_eq!(rows.len(), self.settings.len(), "every setting had a turn");
        self.latency(rows).await?;
        self.staleness(rows).await?;
        self.slow_node(rows).await?;
        let victims = self.victims().await;
        if let Some(&last) = victims.first() {
            self.kill_and_restart(rows, last).await?;
            self.nodes_down(rows, &victims).await?;
        }
        Ok(())
    }

    /// Runs the workload in turns, each with the settings in a new order.
    async fn run_workload(&mut self, results: &mut [Turns]) -> anyhow::Result<()> {
        let turns = self.args.turns;
        let mut next = Plan {
            duration: self.plan.duration / turns,
            operations: self.plan.operations.div_ceil(turns.into()),
            ..self.plan.clone()
        };
        let mut order: Vec<usize> = (0..self.settings.len()).collect();
        let mut rng = StdRng::seed_from_u64(next.seed);
        for turn in 1..=turns {
            order.shuffle(&mut rng);
            for &at in &order {
                let setting = &self.settings[at];
                let name = format!("{} turn {turn}/{turns}", setting.name());
                let (plan, target, workload) = (
                    next.clone(),
                    setting.target.clone(),
                    Arc::clone(&self.workload),
                );
                let end = End::Time(plan.warm_up + plan.duration);
                let work =
                    move |progress: &Progress| drive::run(&plan, &target, &workload, progress);
                results[at].add(watch_to_end(&name, end, self.signals, work).await?);
                next.warm_up = next.warm_up.min(SHORT_WARM_UP);
                // With the same seed, a setting would read the keys that its predecessor has just read.
                next.seed = next.seed.wrapping_add(1);
            }
        }
        Ok(())
    }

    async fn latency(&mut self, rows: &mut [Combination]) -> anyhow::Result<()> {
        let sampled = self
            .sample("latency", self.light_load(2 * self.plan.duration), 0)
            .await?;
        for (row, sampled) in rows.iter_mut().zip(sampled) {
            row.light_load = Some(sampled);
        }
        Ok(())
    }

    async fn slow_node(&mut self, rows: &mut [Combination]) -> anyhow::Result<()> {
        let Some(delay) = self.args.slow_node_case() else {
            return Ok(());
        };
        let network = self.args.nodes.network;
        self.nodes.set_network(network, delay);
        let sampled = self
            .sample("one slow node", self.light_load(self.plan.duration), 1)
            .await;
        self.nodes.set_network(network, Duration::ZERO);
        for (row, sampled) in rows.iter_mut().zip(sampled?) {
            row.slow_node = Some(sampled);
        }
        Ok(())
    }

    fn light_load(&self, duration: Duration) -> SamplePlan {
        SamplePlan {
            clients: self.nodes.addresses().len().min(LIGHT_CLIENTS_MAX),
            turns: self.args.turns,
            turn: duration / self.args.turns,
            seed: self.plan.seed,
        }
    }

    /// Returns the settings' targets, without the addresses of the last `avoided` nodes.
    fn targets(&self, avoided: usize) -> Vec<Target> {
        let targets = self.settings.iter().map(|Setting { target, .. }| Target {
            addresses: target.addresses[..target.addresses.len() - avoided].into(),
            ..target.clone()
        });
        targets.collect()
    }

    async fn sample(
        &mut self,
        name: &str,
        plan: SamplePlan,
        avoided: usize,
    ) -> anyhow::Result<Vec<Sampled>> {
        let (targets, workload) = (self.targets(avoided), Arc::clone(&self.workload));
        let work = move |progress: &Progress| sample::measure(&plan, &targets, &workload, progress);
        watch_to_end(
            name,
            End::Time(plan.turn * (plan.turns + 1)),
            self.signals,
            work,
        )
        .await
    }

    async fn staleness(&mut self, rows: &mut [Combination]) -> anyhow::Result<()> {
        if self.args.probes == Some(0) {
            return Ok(());
        }
        // A node always sees its own writes, so the probes need several nodes.
        let mut entry = self.settings[0].target.clone();
        entry.asking.r = None;
        let addresses = match entry.through_all(self.args.drive.allow_remote).await {
            Ok(all) => all.addresses,
            Err(error) => {
                output::note(format!(
                    "staleness: skipped: it needs at least two nodes, and the addresses in the ring are not usable: \
                     {error}. List the nodes with --node"
                ));
                return Ok(());
            }
        };
        for (row, setting) in rows.iter_mut().zip(&self.settings) {
            let may_be_stale = !row.overlaps || row.cached;
            let lag_min = self.args.nodes.network.and_then(|it| it.lag_min(row.w));
            let depends_on_build =
                lag_min.is_none() && self.args.nodes.start.is_some() && is_light_build(VERSION);
            let (goal, plan, end) = self.staleness_plan(may_be_stale, lag_min);
            let target = Target {
                addresses: Arc::clone(&addresses),
                ..setting.target.clone()
            };
            let name = format!("{} staleness", setting.name());
            let work =
                move |progress: &Progress| staleness::measure_for(goal, &plan, &target, progress);
            let mut measured = watch_to_end(&name, end, self.signals, work).await?;
            if may_be_stale && depends_on_build {
                measured.inconclusive = Some(Inconclusive::LightBuild);
            }
            row.staleness = Some(measured);
        }
        Ok(())
    }

    fn staleness_plan(
        &self,
        may_be_stale: bool,
        lag_min: Option<Duration>,
    ) -> (Goal, StalenessPlan, End) {
        let (goal, clients, duration) = if may_be_stale {
            let goal = Goal::Share {
                // An acknowledgement and a read together lose a few times the overhead that a probe measures.
                overhead_max: lag_min.unwrap_or(LAG_MIN_DEFAULT) / 5,
                write_jitter_max: lag_min.map(|it| it * 3 / 5),
            };
            (goal, 1, PROBING_DEFAULT)
        } else {
            (
                Goal::AnyStaleRead,
                PROBED_KEYS_OVERLAPPING,
                PROBING_OVERLAPPING,
            )
        };
        let clients = self.args.probed_keys.unwrap_or(clients);
        let (probes, duration, end) = match self.args.probes {
            Some(probes) => {
                let millis = probes.saturating_mul(PROBE_MILLIS_MAX) / clients.max(1) as u64;
                let duration = Duration::from_secs(30) + Duration::from_millis(millis.max(probes));
                (probes, duration, End::Operations(probes))
            }
            None => (PROBES_DEFAULT, duration, End::Time(duration)),
        };
        let plan = StalenessPlan {
            probes,
            duration,
            lanes: clients,
            workers: self.plan.workers,
            value_len: 128,
            seed: self.plan.seed,
        };
        (goal, plan, end)
    }

    /// Returns up to two nodes to kill, or says why there are none.
    async fn victims(&self) -> Vec<u16> {
        let killable = self.nodes.killable();
        if self.args.no_outage {
            return Vec::new();
        }
        if killable.is_empty() {
            output::note(
                "outage: skipped: killing a node needs --start or --demo with at least two nodes",
            );
        } else if !agree_on_dead(&self.nodes.addresses(), 0).await {
            output::note("outage: skipped: a node is already down or cut off");
            return Vec::new();
        }
        killable.into_iter().take(2).collect()
    }

    /// Runs all settings through one outage.
    async fn kill_and_restart(
        &mut self,
        rows: &mut [Combination],
        victim: u16,
    ) -> anyhow::Result<()> {
        let count = rows.len() as f64;
        let peak = rows
            .iter()
            .map(|it| it.run.totals.throughput)
            .fold(0.0, f64::max);
        let pace = match self.plan.pace {
            Pace::Open {
                per_second,
                arrivals,
            } => Pace::Open {
                per_second: per_second / count,
                arrivals,
            },
            // Together a quarter of the peak, which leaves room for the restarted node to catch up.
            Pace::Closed => Pace::Closed.steady((peak / 2.0 / count).min(2.0 * OUTAGE_RATE_MAX)),
        };
        let (kill, downtime) = (self.args.kill_after, self.args.return_after);
        let connections = self.plan.connections;
        let plan = Plan {
            connections: (connections / rows.len()).max(OUTAGE_CONNECTIONS.min(connections)),
            workers: self.plan.workers.div_ceil(rows.len()),
            pace,
            warm_up: self.plan.warm_up.min(SHORT_WARM_UP),
            duration: kill + downtime + self.args.after_return,
            operations: OPERATIONS_MAX,
            seed: self.plan.seed,
        };
        let work = {
            let (plan, targets, workload) =
                (plan.clone(), self.targets(0), Arc::clone(&self.workload));
            move |progress: &Progress| drive::run_together(&plan, &targets, &workload, progress)
        };
        let load = watch_to_end(
            "outage",
            End::Time(plan.warm_up + plan.duration),
            self.signals,
            work,
        );
        let measured = with_outage(
            self.nodes,
            victim,
            plan.warm_up + kill,
            Some(downtime),
            load,
        )
        .await?;
        let times = (kill.as_secs_f64(), (kill + downtime).as_secs_f64());
        for ((row, setting), measured) in rows.iter_mut().zip(&self.settings).zip(&measured) {
            let result = RunResult::of((&setting.target, &self.workload, &plan), None, measured);
            row.outage = Some(Outage::of(result, measured, times));
        }
        wait_dead(&self.nodes.addresses(), 0).await
    }

    /// Kills the victims one by one, and samples after each. Restarts them even after an interruption.
    async fn nodes_down(
        &mut self,
        rows: &mut [Combination],
        victims: &[u16],
    ) -> anyhow::Result<()> {
        let addresses = self.nodes.addresses();
        let plan = SamplePlan {
            clients: DOWN_CLIENTS,
            turns: DOWN_ROUNDS,
            turn: Duration::ZERO,
            seed: self.plan.seed,
        };
        let mut down = 0;
        let outcome = async {
            for (&victim, name) in victims.iter().zip(["one node down", "two nodes down"]) {
                self.nodes.act(Action::Kill, victim).await?;
                down += 1;
                wait_dead(&addresses[..addresses.len() - down], down).await?;
                for (row, sampled) in rows.iter_mut().zip(self.sample(name, plan, down).await?) {
                    if down == 1 {
                        row.one_node_down = Some(sampled);
                    } else {
                        row.two_nodes_down = Some(sampled);
                    }
                }
            }
            anyhow::Ok(())
        }
        .await;
        let mut admins = Vec::new();
        for &victim in &victims[..down] {
            admins.push(self.nodes.act(Action::Restart, victim).await);
        }
        for admin in admins {
            wait_ready(&admin?).await?;
        }
        wait_dead(&addresses, 0).await.and(outcome)
    }
}
