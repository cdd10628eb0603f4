//! `torc bench` starts its own clusters, produces a report and leaves nothing behind.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tempfile::TempDir;
use torc_e2e::cluster::{Cluster, Options};
use torc_e2e::http::{Client, Request};
use torc_e2e::process::{spawn, torc};
use torc_e2e::services::redis::Redis;
use torc_e2e::wait;
use torc_e2e::workload::is_long;

/// The timeout for a whole run, in which unoptimised nodes on a busy machine are started, loaded, killed and restarted.
const DONE_MAX: Duration = Duration::from_secs(240);

/// Runs `torc bench` to completion. All files that it creates are under `home`.
fn bench(home: &Path, arguments: &[&str]) -> Output {
    bench_with(home, arguments, |_| {})
}

/// Like [`bench`], and calls `meanwhile` once the process runs.
fn bench_with(home: &Path, arguments: &[&str], meanwhile: impl FnOnce(&Child)) -> Output {
    let temporary = home.join("tmp");
    fs::create_dir_all(&temporary).expect("a directory for temporary files");
    let file = |name: &str| fs::File::create(home.join(name)).expect("a file for the output");
    let mut command = torc(home);
    command
        .arg("bench")
        .args(arguments)
        .current_dir(home)
        .env("TMPDIR", &temporary)
        .stdin(Stdio::null())
        .stdout(file("stdout"))
        .stderr(file("stderr"));
    let mut child = spawn(command);
    meanwhile(&child);
    let read = |name: &str| fs::read(home.join(name)).unwrap_or_default();
    let waited = wait::try_until("torc bench to exit", DONE_MAX, || match child.try_wait() {
        Ok(Some(status)) => Ok(status),
        _ => Err(String::from_utf8_lossy(&read("stderr")).into_owned()),
    });
    let status = match waited {
        Ok(status) => status,
        Err(timed_out) => {
            // Its nodes exit when its pipe closes.
            let _ = child.kill();
            let _ = child.wait();
            panic!("{timed_out}")
        }
    };
    let leftovers: Vec<_> = fs::read_dir(&temporary)
        .expect("the directory")
        .flatten()
        .collect();
    assert!(leftovers.is_empty(), "left behind: {leftovers:?}");
    Output {
        status,
        stdout: read("stdout"),
        stderr: read("stderr"),
    }
}

fn json(output: &Output) -> Value {
    assert!(
        output.status.success(),
        "{}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    serde_json::from_slice(&output.stdout).expect("JSON on standard output")
}

fn number(value: &Value, path: &str) -> f64 {
    value
        .pointer(path)
        .and_then(Value::as_f64)
        .unwrap_or_else(|| panic!("no number at {path} in {value}"))
}

#[test]
fn a_run_with_a_killed_node_ends_in_a_report() {
    let home = TempDir::with_prefix("torc-e2e-bench-").expect("a directory");
    let size = if is_long() {
        "--duration 6s"
    } else {
        "--duration 4s --rate 200"
    };
    let arguments = format!(
        "run --start 3 --records 200 --connections 8 --warm-up 200ms {size} --deadline 30s --kill-after 1s \
         --return-after 1s --output json --html report.html --json result.json"
    );
    let output = bench(
        home.path(),
        &arguments.split_whitespace().collect::<Vec<_>>(),
    );
    let result = json(&output);
    assert!(number(&result, "/operations") > 0.0 && number(&result, "/throughput") > 0.0);
    assert!((number(&result, "/phases/load/operations") - 200.0).abs() < 0.5);
    for kind in ["get", "put"] {
        let p50 = number(&result, &format!("/phases/run/kinds/{kind}/latency_us/p50"));
        assert!(p50 > 0.0 && p50 <= number(&result, "/latency_us/max"));
    }
    // Two of three nodes form a quorum, so only the requests in flight on the killed node fail.
    assert!(number(&result, "/availability/answered") > 0.5, "{result}");
    let written: Value =
        serde_json::from_slice(&fs::read(home.path().join("result.json")).expect("a file"))
            .expect("JSON");
    assert_eq!(written, result);
    let page = fs::read_to_string(home.path().join("report.html")).expect("a page");
    assert!(page.contains("<svg") && page.contains("Availability") && !page.contains("<script"));
    assert!(page.contains(">killed<") && page.contains(">restarted<"));
    assert_eq!(result["server"]["durability"], "fsync");
    assert!(page.contains("durability fsync") && number(&result, "/machine/cores") >= 1.0);
    for field in ["date", "version"] {
        assert!(
            page.contains(result[field].as_str().expect(field)),
            "{field}"
        );
    }
    let says_light = |text: &[u8]| String::from_utf8_lossy(text).contains("light build");
    let version = torc(home.path()).arg("--version").output();
    let is_light = says_light(&version.expect("torc runs").stdout);
    assert_eq!(says_light(&output.stderr), is_light);
    assert_eq!(says_light(page.as_bytes()), is_light);
}

/// A running `torc demo`. Its nodes stop when it is killed.
struct Demo(Child);

impl Drop for Demo {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns a command that sees only the demo in `home`.
fn demo_command(home: &Path, arguments: &str) -> Command {
    let mut command = torc(home);
    command
        .args(arguments.split_whitespace())
        .env("TMPDIR", home)
        .env("XDG_RUNTIME_DIR", home)
        .stdin(Stdio::null());
    command
}

fn start_demo(home: &Path, arguments: &str) -> Demo {
    let log = home.join("demo.log");
    let mut command = demo_command(home, &format!("demo {arguments}"));
    command.stdout(fs::File::create(&log).expect("a log"));
    let demo = Demo(spawn(command));
    wait::until("the demo to be ready", DONE_MAX, || {
        let printed = fs::read_to_string(&log).unwrap_or_default();
        printed.contains("curl ").then_some(()).ok_or(printed)
    });
    demo
}

#[test]
fn a_run_on_a_demo_spans_its_regions() {
    let home = TempDir::with_prefix("torc-e2e-bench-").expect("a directory");
    let run = |arguments: &str| {
        let output = demo_command(home.path(), arguments).output();
        output.expect("torc runs")
    };
    let _demo = start_demo(
        home.path(),
        "--regions eu=2,us=1 --rtt 10ms --base-port 26181",
    );
    let bench = "bench run --demo --records 5 --connections 1 --warm-up 0s --duration 1s";
    let fails = |arguments: &str, code: i32, reason: &str| {
        let output = run(&format!("{bench} {arguments}"));
        let printed = String::from_utf8_lossy(&output.stderr);
        assert!(
            output.status.code() == Some(code) && printed.contains(reason),
            "{arguments}: {output:?}"
        );
        output
    };
    for target in ["torc", "torc-client"] {
        let arguments = format!("--target {target} --conflict linearizable -r local");
        fails(&arguments, 1, "majority");
    }
    fails("--no-load --mix put=1 -w 9", 1, "every operation failed");
    assert!(run("demo kill 3").status.success());
    fails("-r each", 3, "refused the first request: 503");
    let writes = "--no-load --mix put=1 -w each --output json";
    let output = fails(writes, 3, "every operation failed");
    let result: Value =
        serde_json::from_slice(&output.stdout).expect("a report despite the errors");
    assert_eq!(result["errors"], result["operations"]);
    let local = run(&format!("{bench} -r local"));
    assert!(local.status.success(), "{local:?}");

    // The report names the nodes' build, also if only their addresses are given.
    let version = String::from_utf8(run("--version").stdout).expect("UTF-8");
    let version = version.trim().trim_start_matches("torc ");
    let by_address = bench.replace("--demo", "--node 127.0.0.1:26181");
    let output = run(&format!("{by_address} -r one -w one --output json"));
    assert_eq!(json(&output)["server"]["version"], version);
    assert_eq!(
        String::from_utf8_lossy(&output.stderr).contains("the nodes run the light build"),
        version.contains("light build")
    );
}

#[test]
fn demo_run_cleans_up_with_a_node_down() {
    let home = TempDir::with_prefix("torc-e2e-bench-").expect("a directory");
    let command = |arguments: &str| demo_command(home.path(), arguments);
    let run = |arguments: &str| json(&command(arguments).output().expect("torc runs"));
    let _demo = start_demo(home.path(), "--nodes 3 --base-port 26081");
    let nodes = run("demo ls --output json");
    let node = nodes["nodes"][0]["http"]
        .as_str()
        .and_then(|http| http.parse().ok());
    let mut node = Client::new(node.expect("an address"), DONE_MAX);
    let mut get = |path| node.send(&Request::get(path)).expect("a response").json();
    let buckets = get("/ring")["buckets"].clone();
    let killed = command("demo kill 3").output().expect("torc runs");
    assert!(killed.status.success(), "{killed:?}");

    let result = run(
        "bench run --demo --records 50 --connections 2 --warm-up 0s --duration 300ms --output json",
    );
    assert!(number(&result, "/phases/load/operations") >= 50.0);
    assert_eq!(
        get("/kv/default?prefix=~torc-bench:")["keys"],
        serde_json::json!([])
    );
    wait::until("the temporary bucket to be deleted", DONE_MAX, || {
        let now = get("/ring")["buckets"].clone();
        (now == buckets).then_some(()).ok_or(now.to_string())
    });
}

#[test]
fn a_sweep_finds_no_stale_read_where_quorums_overlap() {
    let home = TempDir::with_prefix("torc-e2e-bench-").expect("a directory");
    let size = if is_long() {
        "--probes 400 --kill-after 1s --return-after 1s --after-return 2s"
    } else {
        "--rate 100 --probes 100 --kill-after 500ms --return-after 500ms --after-return 1s"
    };
    let arguments = format!(
        "sweep --start 3 --n 2,3 --r 1,2 --w 2 --records 100 --connections 8 --warm-up 100ms --duration 1s {size} \
         --turns 3 --network zones --slow-node 20ms --output json --html sweep.html"
    );
    let output = bench(
        home.path(),
        &arguments.split_whitespace().collect::<Vec<_>>(),
    );
    let result = json(&output);
    let combinations = result["combinations"].as_array().expect("combinations");
    let names: Vec<_> = combinations
        .iter()
        .map(|combination| {
            (
                combination["n"].as_u64(),
                combination["r"].as_u64(),
                combination["w"].as_u64(),
            )
        })
        .collect();
    assert_eq!(
        names,
        [(2, 1, 2), (2, 2, 2), (3, 1, 2), (3, 2, 2)].map(|(n, r, w)| (Some(n), Some(r), Some(w))),
        "the sweep creates a bucket with two replicas"
    );
    for combination in combinations {
        assert!(
            number(combination, "/throughput") > 0.0
                && number(combination, "/staleness/probes") > 0.0,
            "{combination}"
        );
        assert!(
            number(combination, "/outage/availability/answered") > 0.0,
            "{combination}"
        );
        let overlaps =
            number(combination, "/r") + number(combination, "/w") > number(combination, "/n");
        assert_eq!(combination["overlaps"], overlaps, "{combination}");
        assert!(
            !overlaps || number(combination, "/staleness/misses") <= 0.0,
            "{combination}"
        );
    }
    let version = result["server"]["version"].as_str().expect("a version");
    for combination in combinations {
        // In `zones`, the speed of the nodes decides how many reads are stale.
        let (staleness, overlaps) = (&combination["staleness"], combination["overlaps"] == true);
        assert_eq!(
            staleness["inconclusive"] == "light_build",
            !overlaps && version.contains("light build"),
            "{combination}"
        );
        assert_eq!(staleness["probed_keys"], if overlaps { 32 } else { 1 });
    }
    assert_eq!(result["rankings"][0]["by"], "latency");
    for (combination, reads_with_one_left) in combinations[2..].iter().zip([true, false]) {
        let turns = combination["throughput_spread"]["turns"].as_array();
        assert_eq!(turns.map(Vec::len), Some(3));
        // A lower bound holds on any machine: w=2 takes a round trip.
        assert!(number(combination, "/light_load/writes/p50_us/min") >= 1_000.0);
        let works = |case: &str| {
            ["reads", "writes"].map(|kind| {
                let requests = &combination[case][kind];
                number(requests, "/errors") < number(requests, "/operations")
            })
        };
        assert_eq!(works("slow_node"), [true, true], "{combination}");
        assert_eq!(works("one_node_down"), [true, true], "{combination}");
        assert_eq!(
            works("two_nodes_down"),
            [reads_with_one_left, false],
            "{combination}"
        );
    }
    let page = fs::read_to_string(home.path().join("sweep.html")).expect("a page");
    let order = [
        "Latency against stale reads",
        "TWO NODES DOWN",
        ">node killed<",
        ">node restarted<",
        "Under the workload",
    ];
    assert!(order.map(|it| page.find(it).expect(it)).is_sorted());
    assert!(page.contains("n=3 r=2 w=2") && page.contains("One node killed"));
    let modes = result["modes"].as_array().expect("modes");
    let linearizable = modes
        .iter()
        .find(|mode| mode["conflict"] == "linearizable")
        .expect("a measurement");
    assert!(number(linearizable, "/kinds/cas/operations") > 0.0 && page.contains("Conflict modes"));
}

#[test]
fn staleness_probes_use_all_nodes_given_one_address() {
    let options = Options {
        config: Some("partition_bits = 4\n".to_owned()),
        ..Options::default()
    };
    let cluster = Cluster::start(3, options);
    let home = TempDir::with_prefix("torc-e2e-bench-").expect("a directory");
    let node = cluster.nodes[0].http.to_string();
    let arguments = "sweep --n 3 --r 1 --w 1 --records 100 --connections 8 --warm-up 100ms --duration 1s --rate 100 \
                     --probes 100 --output json --node";
    let mut arguments: Vec<&str> = arguments.split_whitespace().collect();
    arguments.push(&node);
    let result = json(&bench(home.path(), &arguments));
    assert_eq!(result["addresses"], serde_json::json!([node]), "{result}");
    let staleness = &result["combinations"][0]["staleness"];
    assert_eq!(staleness["addresses"], 3, "{result}");
    assert!(number(staleness, "/probes") > 0.0, "{result}");
}

fn small_cluster(nodes: usize, settings: &str) -> Cluster {
    let options = Options {
        config: Some(format!("partition_bits = 4\n{settings}")),
        ..Options::default()
    };
    Cluster::start(nodes, options)
}

/// Runs `torc bench` on the first node of a cluster.
fn bench_on(cluster: &Cluster, arguments: &str) -> Output {
    let home = TempDir::with_prefix("torc-e2e-bench-").expect("a directory");
    let arguments = format!(
        "{arguments} --deadline 30s --node {}",
        cluster.nodes[0].http
    );
    bench(
        home.path(),
        &arguments.split_whitespace().collect::<Vec<_>>(),
    )
}

#[test]
fn quorums_that_the_bucket_does_not_honour_are_not_measured() {
    let cluster = small_cluster(3, "");
    cluster.create_linearizable_bucket("atomic");
    for arguments in ["-b atomic --r 2 --w 3", "-b atomic --r 1 --w 2"] {
        let output = bench_on(&cluster, &format!("sweep --records 20 {arguments}"));
        let errors = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success()
                && errors.contains("skipped: ")
                && errors.contains("honours no combination"),
            "{errors}"
        );
    }
}

#[test]
fn keys_are_reused_and_cleaned_without_touching_others() {
    let cluster = small_cluster(1, "");
    let node = &cluster.nodes[0];
    // The first record's plain name is user6284781860667377211.
    let real = [
        "account0",
        "user06284781860667377211",
        "user1",
        "user6284781860667377211/name",
        "~torc",
    ];
    for key in real {
        node.put(&format!("/kv/default/{key}"), "real");
    }
    let run = "run --workload c --records 20 -c 2 --warm-up 0s --operations 20 --output json";
    for naming in ["", "--plain-keys"] {
        let loaded = bench_on(&cluster, &format!("{run} {naming}"));
        assert!(String::from_utf8_lossy(&loaded.stderr).contains("torc bench clean"));
        let reused = json(&bench_on(&cluster, &format!("{run} --no-load")));
        assert_eq!(
            ["operations", "errors", "missing"].map(|it| &reused[it]),
            [20, 0, 0]
        );
        let cleaned = bench_on(&cluster, &format!("clean {naming}"));
        assert!(cleaned.stdout.starts_with(b"deleted 20 "), "{cleaned:?}");
        let listing = node
            .ask(&Request::get("/kv/default"))
            .expect("a listing")
            .json();
        let keys = listing["keys"].as_array().expect("keys").iter();
        assert_eq!(keys.map(|it| &it["key"]).collect::<Vec<_>>(), real);
    }
}

#[test]
fn the_cache_is_bypassed_or_labelled() {
    if torc_e2e::lacks(&["redis-server"]) {
        return;
    }
    let directory = TempDir::with_prefix("torc-redis-").expect("a directory");
    let redis = Redis::start(directory.path(), None);
    let cluster = small_cluster(
        3,
        &format!("[cache]\nredis = \"{}\"\nbudget = \"1s\"\n", redis.address),
    );
    for node in &cluster.nodes {
        node.wait_metric("torc_cache_connected", &[], |connected| connected > 0.0);
    }
    let sweep = "sweep --r 1 --w 1 --records 20 -c 2 --warm-up 0s --duration 200ms --turns 1 --rate 100 --probes 20 --output json";
    for (naming, role, is_cached) in [("", "bypassed", false), ("--plain-keys", "used", true)] {
        let result = json(&bench_on(&cluster, &format!("{sweep} {naming}")));
        assert_eq!(result["server"]["cache"], role);
        assert_eq!(result["combinations"][0]["cached"], is_cached);
        let stats = cluster.nodes[0]
            .ask(&Request::get("/cache/stats"))
            .expect("statistics")
            .json();
        let counts = ["/hits", "/misses", "/keys_count"].map(|it| number(&stats, it));
        assert_eq!(counts.iter().any(|it| *it > 0.0), is_cached, "{stats}");
    }
}

#[test]
fn an_interrupted_load_keeps_the_finished_rows() {
    let cluster = small_cluster(1, "");
    let target = format!("--target torc={}", cluster.nodes[0].http);
    for (command, rows) in [
        (
            "sweep --start 1 --n 1 --turns 1 --probes 0".to_owned(),
            "combinations",
        ),
        (format!("compare {target} {target} {target}"), "targets"),
    ] {
        let home = TempDir::with_prefix("torc-e2e-bench-").expect("a directory");
        let arguments = format!(
            "{command} --records 500 -c 1 --rate 50 --warm-up 0s --duration 500ms --deadline 30s --output json"
        );
        let arguments: Vec<_> = arguments.split_whitespace().collect();
        let output = bench_with(home.path(), &arguments, |child| {
            wait::until("the second load phase", DONE_MAX, || {
                let printed = fs::read_to_string(home.path().join("stderr")).unwrap_or_default();
                let loads = printed.lines().filter(|it| *it == "load").count();
                (loads > 1).then_some(()).ok_or(printed)
            });
            let pid = Pid::from_raw(child.id().try_into().expect("a process id"));
            kill(pid, Signal::SIGINT).expect("a signal");
        });
        let result = json(&output);
        assert_eq!(result["stopped"], true, "{result}");
        assert!(number(&result[rows][0], "/operations") > 0.0, "{result}");
    }
}

#[test]
fn no_load_goes_to_another_machine_by_accident() {
    let home = TempDir::with_prefix("torc-e2e-bench-").expect("a directory");
    // 192.0.2.1 is reserved for documentation, so no host has it.
    for arguments in [
        &["run", "--node", "192.0.2.1:8081"][..],
        &["sweep", "--node", "192.0.2.1:8081"],
        &["compare", "--target", "redis=192.0.2.1:6379"],
    ] {
        let output = bench(home.path(), arguments);
        let printed = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(2), "{arguments:?}: {printed}");
        assert!(
            printed.contains("not this machine") && printed.contains("--allow-remote"),
            "{printed}"
        );
    }
}

/// Runs a script of `scripts/bench`, which must succeed, and returns its standard output.
fn python(script: &str, arguments: &[&OsStr]) -> String {
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/bench");
    let output = Command::new("python3")
        .arg("-B")
        .arg(scripts.join(script))
        .args(arguments)
        .output()
        .expect("python3 runs");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8_lossy(&output.stdout).into_owned()
}

#[test]
fn the_scale_bench_passes_its_own_tests() {
    python("test_scale.py", &[]);
}

#[test]
fn the_scale_bench_measures_a_cluster() {
    let home = TempDir::with_prefix("torc-e2e-bench-").expect("a directory");
    let file = home.path().join("result.json");
    let arguments = [
        torc_e2e::binary::torc().as_os_str(),
        "--scale=0.01".as_ref(),
        "--rows=get,put".as_ref(),
        "--set=partition_bits=5".as_ref(),
        "--json".as_ref(),
        file.as_os_str(),
    ];
    assert!(python("scale.py", &arguments).contains("| put | torc |"));
    let result: Value = serde_json::from_slice(&fs::read(&file).expect("a file")).expect("JSON");
    for figure in [
        "get/torc/per_second",
        "get/torc/peak_rss_mib",
        "put/torc/cpu_us",
        "put/torc/threads/torc-commit/all",
    ] {
        assert!(
            number(&result, &format!("/rows/{figure}")) > 0.0,
            "{figure}"
        );
    }
}
