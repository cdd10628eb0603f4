//! Under a steady load, a cluster's memory, open files, threads and disk usage do not grow.
//!
//! `make soak` sets `SOAK_SECONDS` to a day. Without it, the test runs a short form, which finds leaked values, files
//! and threads.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use torc_e2e::cluster::{Cluster, Options, READY_MAX};
use torc_e2e::process::{spawn, torc};
use torc_e2e::usage::Usage;
use torc_e2e::wait;

/// Small caches fill up quickly, so that later growth has another cause.
const CONFIG: &str =
    "[storage]\nwrite_buffer = \"2MiB\"\nblock_cache = \"4MiB\"\nrecord_cache = \"2MiB\"\n";
/// Keys, the size of their values in bytes, and operations a second.
const RECORDS: u32 = 1_000;
const VALUE_BYTES: u32 = 8 * 1024;
const RATE: u32 = 400;
/// The warm-up must include a compaction, which fills the block cache, and the rest must write much more than the
/// caches hold.
const DURATION_MIN: Duration = Duration::from_secs(36);
/// The load ends after a number of operations. A busy machine gets at least this long to complete them.
const TIME_LIMIT_MIN: Duration = Duration::from_secs(360);
/// The fraction of the run in which caches fill up and threads start.
const WARM_UP_FRACTION: f64 = 0.4;
/// Maximum memory growth per operation, in bytes. It is less than one value.
const LEAK_BYTES_MAX: f64 = VALUE_BYTES as f64 / 4.0;
/// Maximum relative memory growth per day. Checked only in runs that are long enough to distinguish it from noise.
const DAILY_GROWTH_MAX: f64 = 0.01;
const LONG: Duration = Duration::from_secs(20 * 3_600);
/// Allowed fluctuation in the number of open files and threads.
const FLUCTUATION_MAX: u64 = 24;
/// The number of samples over the whole run, and the minimum interval between them.
const SAMPLES: u32 = 2_000;
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// A node's resource usage, `at` seconds after the load began.
struct Sample {
    at: f64,
    usage: Usage,
    disk: u64,
    sst_files: u64,
}

/// Returns how long the load takes if the cluster keeps up with [`RATE`].
fn duration() -> Duration {
    let configured = std::env::var("SOAK_SECONDS").ok();
    let configured = configured.and_then(|seconds| seconds.parse().ok());
    Duration::from_secs(configured.unwrap_or(0)).max(DURATION_MIN)
}

/// Reads, writes and deletes at a steady rate, each key over and over.
fn load(cluster: &Cluster, duration: Duration) -> Child {
    let directory = cluster.folder();
    let addresses: Vec<String> = cluster
        .addresses()
        .iter()
        .map(ToString::to_string)
        .collect();
    let file = |name: &str| fs::File::create(directory.join(name)).expect("a file for the output");
    let arguments = format!(
        "bench run --target torc={} --mix get=5,put=4,delete=1 --records {RECORDS} --value-size {VALUE_BYTES} \
         --rate {RATE} --warm-up 0s --operations {} --duration {}s --deadline 30s --output json",
        addresses.join(","),
        u64::from(RATE) * duration.as_secs(),
        duration.max(TIME_LIMIT_MIN).as_secs()
    );
    let mut command = torc(directory);
    command
        .args(arguments.split(' '))
        .stdin(Stdio::null())
        .stdout(file("load.json"))
        .stderr(file("load.log"));
    spawn(command)
}

/// Returns the total size of the files below a directory, ignoring those that are deleted meanwhile.
fn bytes_in(directory: &Path) -> u64 {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(data) if data.is_dir() => bytes_in(&entry.path()),
        Ok(data) => data.len(),
        Err(_) => 0,
    });
    sizes.sum()
}

/// Counts the SST files. RocksDB keeps them open, and their number depends on how far compaction lags.
fn sst_files_in(data: &Path) -> u64 {
    let entries = fs::read_dir(data.join("db")).expect("the database");
    let paths = entries.flatten().map(|entry| entry.path());
    let is_sst = |path: &PathBuf| path.extension().is_some_and(|it| it == "sst");
    paths.filter(is_sst).count() as u64
}

/// Samples each node's resource usage until the load ends.
fn collect_samples(cluster: &Cluster, load: &mut Child, duration: Duration) -> Vec<Vec<Sample>> {
    let began = Instant::now();
    let pause = (duration / SAMPLES).max(SAMPLE_INTERVAL_MIN);
    let mut samples: Vec<Vec<Sample>> = cluster.nodes.iter().map(|_| Vec::new()).collect();
    let mut next = began;
    let log = cluster.folder().join("load.log");
    let timeout = duration.max(TIME_LIMIT_MIN) + 4 * READY_MAX;
    let status = wait::until("the load to end", timeout, || {
        if Instant::now() >= next {
            next += pause;
            for (node, samples) in cluster.nodes.iter().zip(&mut samples) {
                // The larger count, as a flush or a compaction may end in between.
                let (before, usage) = (sst_files_in(&node.data), node.usage());
                let sst_files = before.max(sst_files_in(&node.data));
                samples.push(Sample {
                    at: began.elapsed().as_secs_f64(),
                    usage,
                    disk: bytes_in(&node.data),
                    sst_files,
                });
            }
        }
        match load.try_wait() {
            Ok(Some(status)) => Ok(status),
            _ => Err(fs::read_to_string(&log).unwrap_or_default()),
        }
    });
    let output = fs::read_to_string(&log).unwrap_or_default();
    assert!(status.success(), "the load ended with {status}: {output}");
    samples
}

/// Returns the growth per second: the slope of the least-squares line.
fn slope(points: &[(f64, f64)]) -> f64 {
    let count = points.len().max(1) as f64;
    let mean = |of: fn(&(f64, f64)) -> f64| points.iter().map(of).sum::<f64>() / count;
    let (x, y) = (mean(|point| point.0), mean(|point| point.1));
    let products: f64 = points
        .iter()
        .map(|point| (point.0 - x) * (point.1 - y))
        .sum();
    let squares: f64 = points.iter().map(|point| (point.0 - x).powi(2)).sum();
    if squares > 0.0 {
        products / squares
    } else {
        0.0
    }
}

#[test]
fn a_cluster_under_a_steady_load_does_not_grow() {
    let duration = duration();
    let cluster = Cluster::start(
        3,
        Options {
            config: Some(CONFIG.to_owned()),
            ..Options::default()
        },
    );
    let mut load = load(&cluster, duration);
    let samples = collect_samples(&cluster, &mut load, duration);

    let report = fs::read(cluster.folder().join("load.json")).expect("the load's report");
    let report: Value = serde_json::from_slice(&report).expect("JSON");
    let number = |name: &str| {
        report[name]
            .as_f64()
            .unwrap_or_else(|| panic!("no {name} in {report}"))
    };
    let (operations, errors) = (number("operations"), number("errors"));
    eprintln!("{operations} operations, {errors} errors");
    let planned = f64::from(RATE) * duration.as_secs_f64();
    assert!(
        operations > planned * 0.8,
        "{operations} of {planned} operations"
    );
    assert!(
        errors <= operations / 100.0,
        "{errors} of {operations} failed"
    );

    for (node, samples) in cluster.nodes.iter().zip(&samples) {
        assert_no_growth(&node.name, samples, operations, duration);
    }
}

/// Compares a node's resource usage during the warm-up with its usage afterwards.
fn assert_no_growth(name: &str, samples: &[Sample], operations: f64, duration: Duration) {
    let elapsed = samples.last().expect("a sample").at;
    let settled = samples.partition_point(|sample| sample.at < elapsed * WARM_UP_FRACTION);
    let (before, after) = samples.split_at(settled);
    let memory: Vec<_> = after
        .iter()
        .map(|sample| (sample.at, sample.usage.anonymous as f64))
        .collect();
    let size = memory.iter().map(|point| point.1).sum::<f64>() / memory.len() as f64;
    let growth = slope(&memory);
    let (leaked, daily_growth) = (growth * elapsed / operations, growth * 86_400.0 / size);
    let peaks = |of: fn(&Sample) -> u64| {
        let peak = |samples: &[Sample]| samples.iter().map(of).max().unwrap_or_default();
        (peak(before), peak(after))
    };
    let (files, threads) = (
        peaks(|sample| sample.usage.files.saturating_sub(sample.sst_files)),
        peaks(|sample| sample.usage.threads),
    );
    let disk = peaks(|sample| sample.disk >> 20);
    eprintln!(
        "{name}: {:.1} MiB of memory, {leaked:+.1} bytes for each operation; peaks during and after the warm-up: \
         files other than SSTs {files:?}, threads {threads:?}, MiB on disk {disk:?}",
        size / f64::from(1 << 20)
    );
    assert!(
        leaked < LEAK_BYTES_MAX,
        "each operation leaks {leaked:.0} bytes in the memory of {name}"
    );
    assert!(files.1 <= files.0 + FLUCTUATION_MAX, "{name} leaks files");
    assert!(
        threads.1 <= threads.0 + FLUCTUATION_MAX,
        "{name} leaks threads"
    );
    if duration >= LONG {
        eprintln!("{name}: {:+.2} % of memory a day", daily_growth * 100.0);
        assert!(
            daily_growth < DAILY_GROWTH_MAX,
            "{name} grows by {daily_growth} a day"
        );
        assert!(disk.1 <= disk.0 * 2, "{name} leaks disk space");
    }
}
