//! Redis and etcd as targets: real servers on free ports, each in its own directory.
//! `scripts/services.sh` installs them.

use std::io::Write as _;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use tempfile::TempDir;
use torc_loadtest::drive::{Plan, Progress, load, run};
use torc_loadtest::pace::Pace;
use torc_loadtest::report::RunResult;
use torc_loadtest::target::{Asking, Target};
use torc_loadtest::workload::{Choice, KEY_PREFIX, Workload};

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A server that is killed at the end of the test.
struct Server {
    child: Child,
    address: SocketAddr,
    _directory: TempDir,
}

impl Drop for Server {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Returns true, after reporting a skip, if the program is not installed. CI may not skip.
fn skip_without(program: &str) -> bool {
    let missing = Command::new(program).arg("--version").output().is_err();
    if missing {
        assert!(std::env::var_os("CI").is_none(), "CI needs {program}");
        eprintln!("SKIPPED: {program} is not installed (make services)");
    }
    missing
}

fn free_port() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    listener.local_addr().expect("an address")
}

/// Starts a server and waits until it is `ready`. `arguments` receives two free ports and a directory.
fn start(
    program: &str,
    arguments: impl Fn([SocketAddr; 2], &str) -> Vec<String>,
    ready: impl Fn(SocketAddr) -> bool,
) -> Server {
    let begin = Instant::now();
    loop {
        let directory = tempfile::tempdir().expect("a directory");
        let ports = [free_port(), free_port()];
        let path = directory.path().to_str().expect("a plain path");
        let child = Command::new(program)
            .args(arguments(ports, path))
            .current_dir(directory.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap_or_else(|error| {
                panic!("cannot start {program} ({error}); scripts/services.sh installs it")
            });
        let mut server = Server {
            child,
            address: ports[0],
            _directory: directory,
        };
        // The server exits if another process took one of its ports meanwhile. The next attempt uses new ports.
        while server.child.try_wait().expect("a child").is_none() {
            if ready(server.address) {
                return server;
            }
            assert!(begin.elapsed() < START_TIMEOUT, "{program} is not ready");
            thread::sleep(Duration::from_millis(20));
        }
        assert!(begin.elapsed() < START_TIMEOUT, "{program} keeps exiting");
    }
}

fn redis(is_cluster: bool) -> Server {
    let arguments = |[address, bus]: [SocketAddr; 2], directory: &str| {
        let (port, bus) = (address.port().to_string(), bus.port().to_string());
        let mut all = vec!["--port", &port, "--bind", "127.0.0.1", "--dir", directory];
        all.extend(["--save", "", "--appendonly", "no"]);
        if is_cluster {
            all.extend(["--cluster-enabled", "yes", "--cluster-port", &bus]);
        }
        all.into_iter().map(str::to_owned).collect()
    };
    // Redis listens before it has bound its cluster bus port, but responds only afterwards.
    start("redis-server", arguments, |address| {
        redis_cli(address, &["PING"]).stdout.starts_with(b"PONG")
    })
}

fn redis_cli(address: SocketAddr, command: &[&str]) -> Output {
    Command::new("redis-cli")
        .args(["-p", &address.port().to_string()])
        .args(command)
        .output()
        .expect("redis-cli runs")
}

fn etcd() -> Server {
    let arguments = |[client, peer]: [SocketAddr; 2], directory: &str| {
        let (client, peer) = (format!("http://{client}"), format!("http://{peer}"));
        [
            "--data-dir",
            directory,
            "--listen-client-urls",
            &client,
            "--advertise-client-urls",
            &client,
            "--listen-peer-urls",
            &peer,
            "--initial-advertise-peer-urls",
            &peer,
            "--initial-cluster",
            &format!("default={peer}"),
        ]
        .map(str::to_owned)
        .to_vec()
    };
    start("etcd", arguments, |address| {
        TcpStream::connect(address).is_ok()
    })
}

/// Loads records, runs a mix of operations, and returns the result.
fn drive(spec: &str) -> RunResult {
    drive_mix(spec, "get=5,put=4,insert=1,scan=1,prefix=1,rmw=2")
}

fn drive_mix(spec: &str, mix: &str) -> RunResult {
    let mut target = Target::new(&spec.parse().expect("a target"), Asking::default(), false)
        .expect("on this machine");
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let begin = Instant::now();
    while let Err(error) = runtime.block_on(target.probe(false)) {
        assert!(begin.elapsed() < START_TIMEOUT, "{spec}: {error}");
        thread::sleep(Duration::from_millis(50));
    }
    let workload = Arc::new(Workload {
        name: "some of everything".to_owned(),
        mix: mix.parse().expect("a mix"),
        choice: Choice::Uniform,
        records: 300,
        keys_per_prefix: 7,
        plain_keys: false,
        value_size: "100B-3KiB".parse().expect("a size"),
    });
    runtime.block_on(target.probe_server(&workload));
    let plan = Plan {
        connections: 4,
        workers: 1,
        pace: Pace::Closed,
        warm_up: Duration::ZERO,
        duration: Duration::from_secs(60),
        operations: 800,
        seed: 1,
    };
    let loaded = load(&plan, &target, &workload, &Progress::default()).expect("loaded");
    let measured = run(&plan, &target, &workload, &Progress::default()).expect("measured");
    RunResult::of((&target, &workload, &plan), Some(&loaded), &measured)
}

fn check(result: &RunResult) {
    assert_eq!(
        (result.totals.operations, result.totals.errors),
        (800, 0),
        "{result:?}"
    );
    // Nothing is deleted, so every read must find its record.
    assert_eq!(result.totals.missing, 0, "{result:?}");
    for kind in ["get", "put", "insert", "scan", "prefix", "rmw"] {
        assert!(
            result.phases["run"].kinds.contains_key(kind),
            "{kind} in {result:?}"
        );
    }
    assert_eq!(result.phases["load"].totals.operations, 300);
    let server = &result.server;
    assert!(
        server.version.is_some() && server.durability.is_some(),
        "{server:?}"
    );
}

#[test]
fn redis_is_driven() {
    if skip_without("redis-server") {
        return;
    }
    let server = redis(false);
    check(&drive(&format!("redis={}", server.address)));
}

#[test]
fn a_redis_cluster_is_driven() {
    if skip_without("redis-server") {
        return;
    }
    let server = redis(true);
    let slots = redis_cli(server.address, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    assert!(slots.status.success(), "{slots:?}");
    check(&drive(&format!("redis-cluster={}", server.address)));
}

/// Returns the numbers in a range of keys, read through the HTTP gateway.
fn numbers(address: SocketAddr, range: [&str; 2]) -> Vec<u64> {
    let [key, range_end] = range.map(|key| STANDARD.encode(format!("{KEY_PREFIX}{key}")));
    let body = serde_json::json!({"key": key, "range_end": range_end}).to_string();
    let mut stream = TcpStream::connect(address).expect("a connection");
    let length = body.len();
    write!(
        stream,
        "POST /v3/kv/range HTTP/1.0\r\ncontent-length: {length}\r\n\r\n{body}"
    )
    .expect("a request");
    let response = std::io::read_to_string(stream).expect("a response");
    let (_, body) = response.split_once("\r\n\r\n").expect("a body");
    let range: serde_json::Value = serde_json::from_str(body).expect("JSON");
    let counter = |entry: &serde_json::Value| -> Option<u64> {
        let value = STANDARD.decode(entry["value"].as_str()?).ok()?;
        String::from_utf8(value).ok()?.parse().ok()
    };
    let entries = range["kvs"].as_array().expect("counters").iter();
    entries
        .map(|entry| counter(entry).expect("a number"))
        .collect()
}

fn check_etcd(kind: &str) {
    if skip_without("etcd") {
        return;
    }
    let server = etcd();
    let spec = format!("{kind}={}", server.address);
    check(&drive(&spec));

    let atomic = drive_mix(&spec, "cas=1,incr=1");
    assert_eq!(
        (atomic.totals.operations, atomic.totals.errors),
        (800, 0),
        "{atomic:?}"
    );
    let increments = atomic.phases["run"].kinds["incr"].operations;
    let counters = numbers(server.address, ["counter", "countes"]);
    assert_eq!(counters.iter().sum::<u64>(), increments);

    let transfers = drive_mix(&spec, "transfer=1");
    let totals = &transfers.totals;
    assert_eq!((totals.errors, totals.missing), (0, 0), "{transfers:?}");
    let balances = numbers(server.address, ["account", "accounu"]);
    assert!(balances.iter().any(|&balance| balance != 1_000));
    assert_eq!(balances.iter().sum::<u64>(), 1_000 * balances.len() as u64);

    let deleting = drive_mix(&spec, "get=1,delete=1");
    assert_eq!(deleting.totals.errors, 0, "{deleting:?}");
    assert!(deleting.totals.missing > 0, "{deleting:?}");
}

#[test]
fn etcd_is_driven() {
    check_etcd("etcd");
}

#[test]
fn etcd_is_driven_through_grpc() {
    check_etcd("etcd-grpc");
}
