//! The command line of `torc bench`. Names of commands and flags are an interface.

use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use torc_client::Quorum;
use torc_loadtest::drive::Plan;
use torc_loadtest::pace::{Arrivals, Pace};
use torc_loadtest::target::TargetSpec;
use torc_loadtest::workload::{Choice, Mix, ValueSize, Workload};

use super::network::Network;
use crate::support::args::{DATA_DEFAULT, DataArgs, time};
use crate::support::local::cluster::DURABILITIES;
use crate::support::output::Output;

pub(super) const CONFLICT_MODES: [&str; 3] = ["lww", "siblings", "linearizable"];
/// Maximum default number of load generator threads.
const WORKERS_DEFAULT_MAX: usize = 8;

#[derive(Debug, Args)]
#[command(
    after_help = "Every run is limited in duration and operation count. Targets must be on this machine unless \
    you pass --allow-remote.\n\nTry: torc bench run --start 3 --workload b --html report.html\n     \
    torc bench sweep --start 3 --network wan --html quorums.html"
)]
pub(crate) struct BenchArgs {
    #[command(subcommand)]
    pub(crate) command: BenchCommand,
}

#[derive(Debug, Subcommand)]
pub(crate) enum BenchCommand {
    /// Run one workload against one target
    Run(Box<RunArgs>),
    /// Measure every combination of n, r and w: throughput, latency, stale reads, and availability with one and two
    /// nodes down
    Sweep(Box<SweepArgs>),
    /// Run one workload against several targets, side by side
    Compare(Box<CompareArgs>),
    /// Delete the keys that benchmarks left in a bucket, and no others
    Clean(CleanArgs),
}

#[derive(Debug, Args)]
#[command(mut_arg("deadline", |arg| arg.help("Timeout of each request [default: 10s]")))]
pub(crate) struct CleanArgs {
    #[command(flatten)]
    pub(crate) data: DataArgs,
    /// Also delete the records of a run with --plain-keys, or of torc 0.4 or older. Only the exact names that such
    /// a run generates are deleted
    #[arg(long)]
    pub(crate) plain_keys: bool,
    /// Number of records that this run loaded and inserted, or more
    #[arg(long, value_name = "COUNT", default_value_t = 1_000_000, requires = "plain_keys", value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    pub(crate) records: u64,
}

/// Which operations, on which records.
#[derive(Clone, Debug, Args)]
pub(crate) struct WorkloadArgs {
    /// One of YCSB's core workloads: a (half reads, half updates), b (95 % reads), c (reads), d (reads of
    /// recent inserts), e (scans), f (read-modify-write). Or, on etcd or a linearizable bucket: cas (read, then
    /// compare-and-set), incr (counters), transfer (transactions on two accounts)
    #[arg(
        long,
        value_name = "LETTER",
        default_value = "a",
        conflicts_with = "mix"
    )]
    pub(crate) workload: String,
    /// Custom operation mix, as weights: get=90,put=9,delete=1 (operations: get, put, insert, scan, prefix, rmw,
    /// delete, cas, incr, transfer)
    #[arg(long, value_name = "WEIGHTS")]
    pub(crate) mix: Option<Mix>,
    /// Key distribution: zipfian, latest or uniform [default: the workload's; uniform with --mix]
    #[arg(long, value_name = "NAME")]
    pub(crate) distribution: Option<Choice>,
    /// Number of records that the load phase writes
    #[arg(long, value_name = "COUNT", default_value_t = 100_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000_000))]
    pub(crate) records: u64,
    /// Group the keys under prefixes of this many keys each; the prefix operation reads one group
    #[arg(long, value_name = "COUNT", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=10_000))]
    pub(crate) keys_per_prefix: u64,
    /// Value size: 1KiB, 100B-10KiB, zipf:100B-10KiB, or weighted 1KiB*9,64KiB*1
    #[arg(long, value_name = "SIZE", default_value = "1KiB")]
    pub(crate) value_size: ValueSize,
    /// Name the records as YCSB does, without the prefix ~torc-bench: that keeps them apart and out of the read cache
    #[arg(long)]
    pub(crate) plain_keys: bool,
    /// Skip the load phase and use the records of an earlier run
    #[arg(long)]
    pub(crate) no_load: bool,
}

/// How the load is driven.
#[derive(Clone, Debug, Args)]
pub(crate) struct DriveArgs {
    /// Number of connections, each with one request in flight
    #[arg(long, short, value_name = "COUNT", default_value_t = 64)]
    pub(crate) connections: usize,
    /// Run an open loop at this many operations per second; latency is measured from each operation's
    /// scheduled start [default: closed loop]
    #[arg(long, value_name = "PER SECOND")]
    pub(crate) rate: Option<f64>,
    /// Arrival process of the open loop
    #[arg(long, value_enum, default_value_t, requires = "rate")]
    pub(crate) arrivals: ArrivalsArg,
    /// Duration of the measurement
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "10s")]
    pub(crate) duration: Duration,
    /// Warm-up time under the same load, excluded from the results
    #[arg(long, value_name = "TIME", value_parser = time_or_zero, default_value = "2s")]
    pub(crate) warm_up: Duration,
    /// Stop after this many operations, even if --duration has not elapsed
    #[arg(long, value_name = "COUNT", default_value_t = 100_000_000)]
    pub(crate) operations: u64,
    /// Load generator threads [default: one per core, at most 8]
    #[arg(long, value_name = "COUNT")]
    pub(crate) workers: Option<usize>,
    /// Random seed
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    pub(crate) seed: u64,
    /// Timeout for each operation
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "5s")]
    pub(crate) deadline: Duration,
    /// Allow targets on other machines; use only on systems that you may load-test
    #[arg(long)]
    pub(crate) allow_remote: bool,
}

/// See [`torc_loadtest::pace::Arrivals`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum ArrivalsArg {
    /// Evenly spaced
    #[default]
    Constant,
    /// Random and independent (a Poisson process)
    Poisson,
}

/// Which nodes are driven, and what is done to them meanwhile.
#[derive(Clone, Debug, Args)]
pub(crate) struct NodesArgs {
    // Does not conflict with `node`, because clap treats a value from the environment as given.
    /// Start a temporary cluster with this many nodes, and remove it afterwards
    #[arg(long, value_name = "NODES", conflicts_with = "demo", value_parser = clap::value_parser!(u16).range(1..=16))]
    pub(crate) start: Option<u16>,
    /// Simulate this network between the nodes of --start; clients stay next to their node [default: loopback]
    #[arg(long, value_enum, requires = "start", conflicts_with = "demo")]
    pub(crate) network: Option<Network>,
    /// First data port of the nodes of --start, as in `torc demo`
    #[arg(long, value_name = "PORT", default_value_t = 28_081, value_parser = clap::value_parser!(u16).range(2000..=60000))]
    pub(crate) base_port: u16,
    /// Durability of the nodes of --start: fsync, interval or os [default: fsync]. For nodes that are already
    /// running, it only labels the report
    #[arg(long, value_name = "WHEN")]
    pub(crate) durability: Option<String>,
    /// Use the nodes of the running `torc demo`; if several demos are running, give its process ID
    #[arg(long, value_name = "PID", num_args = 0..=1, default_missing_value = "0")]
    pub(crate) demo: Option<u32>,
    /// Data addresses of nodes, separated by commas; connections are spread across them. Ignored with --start
    /// and --demo
    #[arg(long, value_name = "URL", value_delimiter = ',', env = "TORC_NODE_URL", default_value = DATA_DEFAULT)]
    pub(crate) node: Vec<String>,
}

/// How torc is asked.
#[derive(Clone, Debug, Args)]
pub(crate) struct RequestArgs {
    /// Bucket; the keys stay in it until `torc bench clean` [default: default; with --demo, a temporary bucket]
    #[arg(long, short, value_name = "NAME")]
    pub(crate) bucket: Option<String>,
    /// Replicas to wait for in reads: one, quorum, all, local, each, or a number; with etcd, one selects serializable reads
    /// [default: the bucket's; linearizable with etcd]
    #[arg(short, value_name = "REPLICAS")]
    pub(crate) r: Option<Quorum>,
    /// Replicas to wait for in writes [default: the bucket's]
    #[arg(short, value_name = "REPLICAS")]
    pub(crate) w: Option<Quorum>,
}

/// Where results go besides the terminal.
#[derive(Clone, Debug, Args)]
pub(crate) struct ReportArgs {
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub(crate) output: Output,
    /// Write the results to a JSON file
    #[arg(long, value_name = "FILE")]
    pub(crate) json: Option<PathBuf>,
    /// Write a self-contained HTML report with plots
    #[arg(long, value_name = "FILE")]
    pub(crate) html: Option<PathBuf>,
}

#[derive(Debug, Args)]
pub(crate) struct RunArgs {
    /// System to benchmark: torc (over HTTP), torc-client (sends each request to a replica), redis,
    /// redis-cluster, etcd-grpc (etcd's native API) or etcd (its slower HTTP gateway). Systems other than torc
    /// need addresses: redis=127.0.0.1:6379
    #[arg(long, value_name = "NAME[=ADDRESS,...]", default_value = "torc")]
    pub(crate) target: TargetSpec,
    #[command(flatten)]
    pub(crate) workload: WorkloadArgs,
    #[command(flatten)]
    pub(crate) drive: DriveArgs,
    #[command(flatten)]
    pub(crate) ask: RequestArgs,
    #[command(flatten)]
    pub(crate) nodes: NodesArgs,
    /// Run on a temporary bucket of this conflict mode; needs --start or --demo [default: linearizable for
    /// cas, incr and transfer]
    #[arg(long, value_name = "MODE", value_parser = CONFLICT_MODES, conflicts_with = "bucket")]
    pub(crate) conflict: Option<String>,
    /// Kill the last node this long into the measurement; needs --start or --demo
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(crate) kill_after: Option<Duration>,
    /// Restart the node this long after it was killed
    #[arg(long, value_name = "TIME", value_parser = time, requires = "kill_after")]
    pub(crate) return_after: Option<Duration>,
    #[command(flatten)]
    pub(crate) report: ReportArgs,
}

#[derive(Debug, Args)]
#[command(mut_arg("duration", |arg| arg.default_value("4s").help("Duration of the workload for each combination, divided among the turns")))]
pub(crate) struct SweepArgs {
    /// Replication factors. Each uses --bucket if its n matches, otherwise the bucket bench-nN, which is created
    /// temporarily with --start and --demo
    #[arg(long, value_name = "COUNTS", value_delimiter = ',', default_value = "3", value_parser = clap::value_parser!(u16).range(1..=255))]
    pub(crate) n: Vec<u16>,
    /// Read quorums; values above n are skipped
    #[arg(long, value_name = "COUNTS", value_delimiter = ',', default_value = "1,2,3", value_parser = clap::value_parser!(u16).range(1..=255))]
    pub(crate) r: Vec<u16>,
    /// Write quorums; values above n are skipped
    #[arg(long, value_name = "COUNTS", value_delimiter = ',', default_value = "1,2,3", value_parser = clap::value_parser!(u16).range(1..=255))]
    pub(crate) w: Vec<u16>,
    /// Bucket to use for its own replication factor; the keys stay in it until `torc bench clean` [default: default; with --demo, none]
    #[arg(long, short, value_name = "NAME")]
    pub(crate) bucket: Option<String>,
    #[command(flatten)]
    pub(crate) workload: WorkloadArgs,
    #[command(flatten)]
    pub(crate) drive: DriveArgs,
    #[command(flatten)]
    pub(crate) nodes: NodesArgs,
    /// Number of turns in which the combinations alternate; a ranking needs at least 3
    #[arg(long, value_name = "COUNT", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub(crate) turns: u32,
    /// With --network: the time that one slow node adds to its round trips, at most 200ms; 0 skips that case
    #[arg(long, value_name = "TIME", value_parser = slow_node_delay, default_value = "50ms", requires = "network", conflicts_with = "demo")]
    pub(crate) slow_node: Duration,
    /// Number of staleness probes, each a write that is read once through another node; 0 skips them
    /// [default: as many as fit into 10s, or 2s where r + w > n; at most 20000]
    #[arg(long, value_name = "COUNT")]
    pub(crate) probes: Option<u64>,
    /// Number of keys probed concurrently. Concurrent probes delay each other, which hides stale reads
    /// [default: 1, or 32 where r + w > n]
    #[arg(long, value_name = "COUNT")]
    pub(crate) probed_keys: Option<usize>,
    /// Do not compare the conflict modes
    #[arg(long)]
    pub(crate) no_modes: bool,
    /// Do not kill any node
    #[arg(long)]
    pub(crate) no_outage: bool,
    /// Kill a node this long into the outage measurement, in which all combinations share --rate or a light load
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "4s")]
    pub(crate) kill_after: Duration,
    /// How long the node stays down
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "4s")]
    pub(crate) return_after: Duration,
    /// How long to keep measuring after the restart
    #[arg(long, value_name = "TIME", value_parser = time, default_value = "6s")]
    pub(crate) after_return: Duration,
    #[command(flatten)]
    pub(crate) report: ReportArgs,
}

impl SweepArgs {
    /// Returns the slow node's delay, if that case is measured.
    pub(super) fn slow_node_case(&self) -> Option<Duration> {
        (self.nodes.network.is_some() && !self.slow_node.is_zero()).then_some(self.slow_node)
    }
}

#[derive(Debug, Args)]
pub(crate) struct CompareArgs {
    /// System to benchmark, with its addresses (torc, torc-client, redis, redis-cluster, etcd-grpc, or etcd for
    /// its slower HTTP gateway); repeat for each:
    /// --target torc=127.0.0.1:8081 --target redis=127.0.0.1:6379 --target etcd-grpc=127.0.0.1:2379
    #[arg(long, value_name = "NAME[=ADDRESS,...]", required = true)]
    pub(crate) target: Vec<TargetSpec>,
    /// Durability that the torc nodes run with: fsync, interval or os. It only labels the report
    #[arg(long, value_name = "WHEN", ignore_case = true, value_parser = DURABILITIES, hide_possible_values = true)]
    pub(crate) durability: Option<String>,
    #[command(flatten)]
    pub(crate) workload: WorkloadArgs,
    #[command(flatten)]
    pub(crate) drive: DriveArgs,
    #[command(flatten)]
    pub(crate) ask: RequestArgs,
    #[command(flatten)]
    pub(crate) report: ReportArgs,
}

fn time_or_zero(text: &str) -> Result<Duration, &'static str> {
    if text.trim_end_matches(char::is_alphabetic) == "0" {
        return Ok(Duration::ZERO);
    }
    time(text)
}

fn slow_node_delay(text: &str) -> Result<Duration, &'static str> {
    Some(time_or_zero(text)?)
        .filter(|time| *time <= Duration::from_millis(200))
        .ok_or("expected at most 200ms; a slower node might be taken for dead")
}

pub(crate) fn plan(args: &DriveArgs) -> Plan {
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let pace = match args.rate {
        None => Pace::Closed,
        Some(per_second) => Pace::Open {
            per_second,
            arrivals: match args.arrivals {
                ArrivalsArg::Constant => Arrivals::Constant,
                ArrivalsArg::Poisson => Arrivals::Poisson,
            },
        },
    };
    Plan {
        connections: args.connections,
        workers: args.workers.unwrap_or(cores.min(WORKERS_DEFAULT_MAX)),
        pace,
        warm_up: args.warm_up,
        duration: args.duration,
        operations: args.operations,
        seed: args.seed,
    }
}

pub(crate) fn workload(args: &WorkloadArgs) -> anyhow::Result<Workload> {
    let size = args.value_size.clone();
    let mut workload = match &args.mix {
        None => Workload::named(&args.workload, args.records, size)?,
        Some(mix) => Workload {
            name: "mix".to_owned(),
            mix: mix.clone(),
            choice: Choice::Uniform,
            records: args.records,
            keys_per_prefix: 1,
            plain_keys: false,
            value_size: size,
        },
    };
    workload.keys_per_prefix = args.keys_per_prefix;
    workload.plain_keys = args.plain_keys;
    if let Some(choice) = args.distribution {
        workload.choice = choice;
    }
    Ok(workload)
}
