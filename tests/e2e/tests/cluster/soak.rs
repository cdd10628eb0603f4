//! A cluster under a steady load does not grow: neither in memory, nor in open files, threads or disk.
//!
//! `make soak` gives it `SOAK_SECONDS` (a day); without that, the test takes a short form, which finds values that stay
//! in memory, and files and threads that are not closed.

use std::fs;
use std::path::Path;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;
use torc_e2e::cluster::{Cluster, Options, READY_MAX};
use torc_e2e::process::{spawn, torc};
use torc_e2e::usage::Usage;
use torc_e2e::wait;

/// Caches that are full soon, so that what grows afterwards grows for another reason.
const CONFIG: &str =
    "[storage]\nwrite_buffer = \"2MiB\"\nblock_cache = \"4MiB\"\nrecord_cache = \"2MiB\"\n";
/// Keys, the size of their values in bytes, and operations a second.
const RECORDS: u32 = 1_000;
const VALUE_BYTES: u32 = 8 * 1024;
const RATE: u32 = 400;
const SHORT: Duration = Duration::from_secs(24);
/// In the first part of the run caches fill up and threads begin.
const SETTLING: f64 = 0.4;
/// What an operation may leave behind in a node's memory, in bytes: less than a value.
const LEFT_MAX: f64 = VALUE_BYTES as f64 / 4.0;
/// The part of its memory that a node may gain in a day; judged in runs that are long enough to tell it from noise.
const GAIN_OF_A_DAY_MAX: f64 = 0.01;
const LONG: Duration = Duration::from_secs(20 * 3_600);
/// Connections and threads come and go by so many.
const MORE_MAX: u64 = 24;
/// Moments at which the nodes are looked at, over the whole run, and the least time between them.
const LOOKS: u32 = 2_000;
const PAUSE_MIN: Duration = Duration::from_millis(200);

/// What a node held at a time, in seconds since the load began.
struct Look {
    at: f64,
    usage: Usage,
    disk: u64,
}

fn length() -> Duration {
    let asked = std::env::var("SOAK_SECONDS").ok();
    let asked = asked.and_then(|seconds| seconds.parse().ok());
    asked.map_or(SHORT, Duration::from_secs).max(SHORT)
}

/// Reads, writes and deletes at a steady rate, each key over and over.
fn load(cluster: &Cluster, length: Duration) -> Child {
    let folder = cluster.folder();
    let addresses: Vec<String> = cluster
        .addresses()
        .iter()
        .map(ToString::to_string)
        .collect();
    let file = |name: &str| fs::File::create(folder.join(name)).expect("a file for the output");
    let arguments = format!(
        "bench run --target torc={} --mix get=5,put=4,delete=1 --records {RECORDS} --value-size {VALUE_BYTES} \
         --rate {RATE} --warm-up 0s --duration {}s --output json",
        addresses.join(","),
        length.as_secs()
    );
    let mut command = torc(folder);
    command
        .args(arguments.split(' '))
        .stdin(Stdio::null())
        .stdout(file("load.json"))
        .stderr(file("load.log"));
    spawn(command)
}

/// Bytes of all files below a folder; files that go meanwhile count nothing.
fn bytes_in(folder: &Path) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(data) if data.is_dir() => bytes_in(&entry.path()),
        Ok(data) => data.len(),
        Err(_) => 0,
    });
    sizes.sum()
}

/// What each node held from moment to moment until the load ended.
fn watch(cluster: &Cluster, load: &mut Child, length: Duration) -> Vec<Vec<Look>> {
    let began = Instant::now();
    let pause = (length / LOOKS).max(PAUSE_MIN);
    let mut looks: Vec<Vec<Look>> = cluster.nodes.iter().map(|_| Vec::new()).collect();
    let mut next = began;
    let log = cluster.folder().join("load.log");
    let status = wait::until("the load to end", length + 4 * READY_MAX, || {
        if Instant::now() >= next {
            next += pause;
            for (node, looks) in cluster.nodes.iter().zip(&mut looks) {
                looks.push(Look {
                    at: began.elapsed().as_secs_f64(),
                    usage: node.usage(),
                    disk: bytes_in(&node.data),
                });
            }
        }
        match load.try_wait() {
            Ok(Some(status)) => Ok(status),
            _ => Err(fs::read_to_string(&log).unwrap_or_default()),
        }
    });
    let said = fs::read_to_string(&log).unwrap_or_default();
    assert!(status.success(), "the load ended with {status}: {said}");
    looks
}

/// Gain for each second: the slope of the line with the least squares.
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
    let length = length();
    let cluster = Cluster::start(
        3,
        Options {
            config: Some(CONFIG.to_owned()),
            ..Options::default()
        },
    );
    let mut load = load(&cluster, length);
    let looks = watch(&cluster, &mut load, length);

    let report = fs::read(cluster.folder().join("load.json")).expect("the load's report");
    let report: Value = serde_json::from_slice(&report).expect("JSON");
    let number = |name: &str| {
        report[name]
            .as_f64()
            .unwrap_or_else(|| panic!("no {name} in {report}"))
    };
    let (operations, errors) = (number("operations"), number("errors"));
    eprintln!(
        "{operations} operations in {} s, {errors} errors",
        length.as_secs()
    );
    assert!(
        operations > f64::from(RATE) * length.as_secs_f64() * 0.8,
        "{operations} operations"
    );
    assert!(
        errors <= operations / 100.0,
        "{errors} of {operations} failed"
    );

    for (node, looks) in cluster.nodes.iter().zip(&looks) {
        judge(&node.name, looks, length);
    }
}

/// Holds what a node held while it settled against what it held afterwards.
fn judge(name: &str, looks: &[Look], length: Duration) {
    let settled = looks.partition_point(|look| look.at < length.as_secs_f64() * SETTLING);
    let (before, after) = looks.split_at(settled);
    let memory: Vec<_> = after
        .iter()
        .map(|look| (look.at, look.usage.anonymous as f64))
        .collect();
    let size = memory.iter().map(|point| point.1).sum::<f64>() / memory.len() as f64;
    let gain = slope(&memory);
    let (left, of_a_day) = (gain / f64::from(RATE), gain * 86_400.0 / size);
    let most = |of: fn(&Look) -> u64| {
        let most_of = |looks: &[Look]| looks.iter().map(of).max().unwrap_or_default();
        (most_of(before), most_of(after))
    };
    let (files, threads) = (
        most(|look| look.usage.files),
        most(|look| look.usage.threads),
    );
    let disk = most(|look| look.disk >> 20);
    eprintln!(
        "{name}: {:.1} MiB of memory, {left:+.1} bytes for each operation; at most, while it settled and afterwards: \
         files {files:?}, threads {threads:?}, MiB on disk {disk:?}",
        size / f64::from(1 << 20)
    );
    assert!(
        left < LEFT_MAX,
        "each operation leaves {left:.0} bytes in the memory of {name}"
    );
    assert!(
        files.1 <= files.0 + MORE_MAX,
        "{name} opens more and more files"
    );
    assert!(
        threads.1 <= threads.0 + MORE_MAX,
        "{name} starts more and more threads"
    );
    if length >= LONG {
        eprintln!("{name}: {:+.2} % of memory a day", of_a_day * 100.0);
        assert!(
            of_a_day < GAIN_OF_A_DAY_MAX,
            "{name} grows by {of_a_day} a day"
        );
        assert!(
            disk.1 <= disk.0 * 2,
            "{name} takes more and more room on disk"
        );
    }
}
