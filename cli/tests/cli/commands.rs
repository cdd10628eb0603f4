//! The binary's contract with scripts: exit codes, one-line errors and JSON fields.

use std::fmt::Write as _;
use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn torc(arguments: &[&str]) -> Command {
    crate::command(crate::TORC, arguments)
}

fn run(arguments: &[&str]) -> Output {
    torc(arguments).output().expect("run torc")
}

/// Returns the exit code, standard output and standard error.
fn outcome(output: &Output) -> (Option<i32>, String, String) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    (
        output.status.code(),
        text(&output.stdout),
        text(&output.stderr),
    )
}

fn free_tcp() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    listener.local_addr().expect("address").to_string()
}

fn free_udp() -> String {
    let socket = UdpSocket::bind("127.0.0.1:0").expect("bind");
    socket.local_addr().expect("address").to_string()
}

fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Result<T, String>) -> T {
    let end = Instant::now() + WAIT_TIMEOUT;
    loop {
        match poll() {
            Ok(value) => return value,
            Err(seen) => assert!(Instant::now() < end, "no {what}: {seen}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// A process that does not outlive the test.
struct Running(Child);

impl Running {
    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.0.id()).expect("a pid");
        kill(Pid::from_raw(pid), signal).expect("send a signal");
    }

    fn exit_code(&mut self) -> Option<i32> {
        wait_for("exit", || match self.0.try_wait() {
            Ok(Some(status)) => Ok(status.code()),
            other => Err(format!("{other:?}")),
        })
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn the_default_configuration_is_accepted_unchanged() {
    let (code, defaults, _) = outcome(&run(&["config", "default"]));
    assert_eq!(code, Some(0));
    let directory = TempDir::new().expect("a directory");
    let file = directory.path().join("torc.toml");
    fs::write(&file, &defaults).expect("write");
    let path = file.to_str().expect("a path");
    assert_eq!(outcome(&run(&["config", "check", path])).0, Some(0));

    fs::write(&file, "weigth = 3\n").expect("write");
    let (code, _, error) = outcome(&run(&["config", "check", path]));
    assert_eq!(code, Some(1));
    assert!(
        error.contains("line 1: unknown key `weigth`; did you mean `weight`?"),
        "{error}"
    );
    assert_eq!(
        outcome(&run(&["config", "check", "/nonexistent"])).0,
        Some(1)
    );
}

#[test]
fn usage_errors_exit_with_two_before_anything_happens() {
    for arguments in [
        &["frobnicate"][..],
        &["get"],
        &["get", "k", "-r", "0"],
        &["get", "k", "--node", "nowhere"],
        &["put", "k", "v", "--node", "ftp://127.0.0.1:1"],
        &["status", "--admin", "x"],
        &["serve", "--http", "10.0.0.1:8081"],
        &["serve", "--weight", "0"],
        &["serve", "--set", "limit.value_bytes=1MiB"],
        &["serve", "--set", "nonsense"],
        &["serve", "--config", "/nonexistent"],
        &["serve", "--bootstrap", "--join", "127.0.0.1:1"],
        &["demo", "--keep", "../x"],
        &["demo", "--durability", "never"],
        &["bench", "run", "--start", "2", "--kill-after", "10s"],
    ] {
        let (code, out, error) = outcome(&run(arguments));
        assert_eq!(code, Some(2), "{arguments:?}: {error}");
        assert_eq!(out, "", "{arguments:?}");
        assert!(!error.is_empty(), "{arguments:?}");
    }
    let mut command = torc(&["serve"]);
    command.env("TORC_WEIGTH", "3");
    let (code, _, error) = outcome(&command.output().expect("run torc"));
    assert_eq!(code, Some(2), "{error}");
    assert!(
        error.contains("TORC_WEIGTH") && error.contains("`weight`"),
        "{error}"
    );
}

#[test]
fn unreachable_node_exits_with_three() {
    let closed_port = free_tcp();
    for arguments in [
        &["get", "k", "--node", &closed_port][..],
        &["put", "k", "v", "--node", &closed_port],
        &["delete", "k", "--node", &closed_port],
        &["ls", "--node", &closed_port],
        &["status", "--admin", &closed_port],
        &["ring", "show", "--admin", &closed_port],
        &["health", "--node", &closed_port],
        &[
            "status",
            "--admin",
            &closed_port,
            "--until",
            "healthy",
            "--timeout",
            "300ms",
        ],
    ] {
        let (code, out, error) = outcome(&run(arguments));
        assert_eq!(
            (code, out.as_str()),
            (Some(3), ""),
            "{arguments:?}: {error}"
        );
        let last = error.lines().last().unwrap_or_default();
        assert!(last.starts_with("torc: "), "{arguments:?}: {error}");
    }
}

fn json(output: &Output) -> serde_json::Value {
    serde_json::from_slice(&output.stdout).unwrap_or_else(|error| panic!("{error}: {output:?}"))
}

/// Returns an object's field names, sorted and separated by spaces.
fn field_names(value: &serde_json::Value) -> String {
    let object = value
        .as_object()
        .unwrap_or_else(|| panic!("{value} is not an object"));
    let mut field_names: Vec<&str> = object.keys().map(String::as_str).collect();
    field_names.sort_unstable();
    field_names.join(" ")
}

fn wait_until_ready(http: &str, log: &Path) {
    wait_for("ready node", || {
        let output = run(&["health", "--node", http]);
        if output.status.success() {
            return Ok(());
        }
        let log = fs::read_to_string(log).unwrap_or_default();
        Err(format!("{output:?}\n{log}"))
    });
}

/// Starts one node, and waits until it is ready.
fn one_node(directory: &Path) -> (Running, String, String) {
    let (http, admin) = (free_tcp(), free_tcp());
    let pki = directory.join("pki");
    let created = run(&["pki", "init", "--out", pki.to_str().expect("a path")]);
    assert!(created.status.success(), "{created:?}");
    let log = fs::File::create(directory.join("log")).expect("a log");
    let child = torc(&[
        "serve",
        "--bootstrap",
        "--http",
        &http,
        "--admin",
        &admin,
        "--peer",
        &free_udp(),
    ])
    .arg("--data")
    .arg(directory.join("data"))
    .arg("--pki")
    .arg(&pki)
    .args(["--set", "shards=1", "--set", "limits.value_bytes=1KiB"])
    .stdout(Stdio::null())
    .stderr(log)
    .spawn()
    .expect("start a node");
    let node = Running(child);
    wait_until_ready(&http, &directory.join("log"));
    (node, http, admin)
}

/// A node that keeps its data directory and its addresses across restarts.
struct Node<'a> {
    directory: &'a Path,
    name: &'a str,
    http: String,
    admin: String,
    peer: String,
}

impl<'a> Node<'a> {
    fn new(directory: &'a TempDir, name: &'a str) -> Self {
        Self {
            directory: directory.path(),
            name,
            http: free_tcp(),
            admin: free_tcp(),
            peer: free_udp(),
        }
    }

    fn log(&self) -> PathBuf {
        self.directory.join(format!("{}.log", self.name))
    }

    fn spawn(&self, flags: &[&str]) -> Running {
        let child = torc(&["serve", "--name", self.name, "--data", self.name])
            .args(["--http", &self.http, "--admin", &self.admin])
            .args(["--peer", &self.peer, "--set", "partition_bits=4"])
            .args(flags)
            .current_dir(self.directory)
            .env("XDG_DATA_HOME", self.directory)
            .stderr(fs::File::create(self.log()).expect("a log"))
            .spawn();
        Running(child.expect("start a node"))
    }

    fn start(&self, flags: &[&str]) -> Running {
        let process = self.spawn(flags);
        wait_until_ready(&self.http, &self.log());
        process
    }

    /// Waits for the process to fail with `message`, and returns its log.
    #[track_caller]
    fn assert_fails(&self, mut process: Running, message: &str) -> String {
        let code = process.exit_code();
        let log = fs::read_to_string(self.log()).expect("a log");
        assert!(code == Some(1) && log.contains(message), "{code:?}: {log}");
        log
    }
}

#[test]
fn single_node_restarts_until_another_node_joins() {
    let directory = TempDir::new().expect("a directory");
    let [a, b] = ["a", "b"].map(|name| Node::new(&directory, name));
    let first = a.start(&["--single-node"]);
    assert!(
        run(&["put", "k", "kept", "--node", &a.http])
            .status
            .success()
    );
    drop(first);

    let first = a.start(&["--single-node"]);
    assert_eq!(run(&["get", "k", "--node", &a.http]).stdout, b"kept");
    let refused = torc(&["serve", "--single-node", "--http", &a.http])
        .env("TORC_JOIN", &a.peer)
        .current_dir(directory.path())
        .output();
    let (code, _, error) = outcome(&refused.expect("run torc"));
    assert!(code == Some(2) && error.contains("TORC_JOIN"), "{error}");
    let _second = b.start(&["--join", &a.peer]);
    drop(first);

    a.assert_fails(a.spawn(&["--single-node"]), "start without --single-node");
}

#[test]
fn second_cluster_stays_down_until_the_operator_decides() {
    let directory = TempDir::new().expect("a directory");
    let [a, b] = ["a", "b"].map(|name| Node::new(&directory, name));
    let data = directory.path().join("a");
    drop((a.start(&["--single-node"]), b.start(&["--join", &a.peer])));
    fs::remove_dir_all(&data).expect("remove");

    let second_cluster = a.start(&["--single-node"]);
    assert!(
        run(&["put", "k", "kept", "--node", &a.http])
            .status
            .success()
    );
    let old_peer = b.spawn(&[]);
    a.assert_fails(second_cluster, "--join ADDRESS --replace a");
    drop(old_peer);

    for flags in [&["--single-node"][..], &[], &["--join", &b.peer]] {
        let log = a.assert_fails(a.spawn(flags), "--join ADDRESS --replace a");
        assert!(log.contains("delete the file SECOND_CLUSTER"), "{log}");
        assert!(!log.contains("node started"), "{log}");
    }

    fs::remove_file(data.join("SECOND_CLUSTER")).expect("remove");
    let _resumed = a.start(&["--single-node"]);
    assert_eq!(run(&["get", "k", "--node", &a.http]).stdout, b"kept");
}

#[test]
fn values_round_trip_and_sigterm_exits_cleanly() {
    let directory = TempDir::new().expect("a directory");
    let (mut node, http, admin) = one_node(directory.path());
    let file = directory.path().join("value");
    let value: Vec<u8> = (0..=255).collect();
    fs::write(&file, &value).expect("write");
    let path = file.to_str().expect("a path");

    assert!(
        run(&["put", "k/1", "--node", &http, "--file", path])
            .status
            .success()
    );
    assert_eq!(run(&["get", "k/1", "--node", &http]).stdout, value);
    let mut child = torc(&["put", "k/2", "--node", &http])
        .stdin(Stdio::piped())
        .spawn()
        .expect("run torc");
    child
        .stdin
        .take()
        .expect("stdin")
        .write_all(b"from stdin")
        .expect("write");
    assert!(child.wait().expect("wait for exit").success());
    assert_eq!(run(&["get", "k/2", "--node", &http]).stdout, b"from stdin");
    assert!(
        run(&["put", "k/3", "argument", "--node", &http, "--ttl", "1h"])
            .status
            .success()
    );

    let (code, out, error) = outcome(&run(&["get", "absent", "--node", &http]));
    assert_eq!((code, out.as_str()), (Some(1), ""));
    assert_eq!(error, "torc: key `absent` not found in bucket `default`\n");
    assert_eq!(
        outcome(&run(&["get", "k/1", "--node", &http, "-b", "nosuch"])).0,
        Some(1)
    );
    fs::write(&file, vec![0; 2048]).expect("write");
    let (code, _, error) = outcome(&run(&["put", "big", "--node", &http, "--file", path]));
    assert_eq!(code, Some(1), "{error}");
    assert!(error.contains("1024"), "names the limit: {error}");
    // A quorum above n is refused, not unreachable.
    assert_eq!(
        outcome(&run(&["get", "k/1", "-r", "9", "--node", &http])).0,
        Some(1)
    );

    let got = json(&run(&["get", "k/1", "--node", &http, "--output", "json"]));
    assert_eq!(
        field_names(&got),
        "content_type context encoding etag expires_ms key last_modified value"
    );
    assert_eq!(got["encoding"], "base64");
    let put = json(&run(&[
        "put", "k/4", "v", "--node", &http, "--output", "json",
    ]));
    assert_eq!(field_names(&put), "context etag key superseded");
    let listed = json(&run(&["ls", "k/", "--node", &http, "--output", "json"]));
    assert_eq!(field_names(&listed), "keys");
    assert_eq!(listed["keys"].as_array().map(Vec::len), Some(4));
    let text = outcome(&run(&["ls", "k/", "-n", "2", "--node", &http])).1;
    assert_eq!(text.lines().count(), 2, "{text}");

    let status = json(&run(&["status", "--admin", &admin, "--output", "json"]));
    assert_eq!(
        field_names(&status),
        "agreement_age_seconds change config_version failures_survived nodes notices reasons seen_from sync verdict"
    );
    assert_eq!(
        field_names(&status["nodes"][0]),
        "alive disk_bytes hint_bytes hints_waiting http id name requests_per_second share zone"
    );
    let ring = json(&run(&[
        "ring", "show", "--admin", &admin, "--output", "json",
    ]));
    assert_eq!(
        field_names(&ring),
        "buckets changing cluster config_version members node partition_bits ring_version token_seed"
    );
    assert_eq!(
        field_names(&ring["members"][0]),
        "alive http id name peer share state weight zone"
    );
    let owners = json(&run(&[
        "ring", "owners", "k/1", "--admin", &admin, "--output", "json",
    ]));
    assert_eq!(
        field_names(&owners),
        "bucket key n owners partition stand_ins token"
    );
    assert_eq!(field_names(&owners["owners"][0]), "alive http id name zone");

    assert!(
        run(&["delete", "k/1", "k/2", "--node", &http])
            .status
            .success()
    );
    assert_eq!(outcome(&run(&["get", "k/1", "--node", &http])).0, Some(1));
    node.signal(Signal::SIGTERM);
    assert_eq!(node.exit_code(), Some(0));
}

#[test]
fn only_replica_count_changes_need_confirmation() {
    let directory = TempDir::new().expect("a directory");
    let (_node, _, admin) = one_node(directory.path());
    let update = |more: &[&str]| {
        let begin = ["bucket", "update", "default", "--admin", &admin];
        outcome(&run(&[&begin[..], more].concat()))
    };
    let (code, out, error) = update(&["-n", "2"]);
    assert_eq!(code, Some(2), "{error}");
    assert!(
        out.contains("n = 3 to 2") && error.contains("--yes"),
        "{out}{error}"
    );
    let (code, out, error) = update(&["-n", "2", "--yes"]);
    assert_eq!(code, Some(0), "{out}{error}");
    // The second update changes nothing, and must succeed too.
    for _ in 0..2 {
        let (code, out, error) = update(&["--ttl", "7d"]);
        assert_eq!(code, Some(0), "{error}");
        assert!(out.contains("7d"), "{out}");
    }
}

#[test]
fn batch_reports_failed_operations() {
    let directory = TempDir::new().expect("a directory");
    let (_node, http, _) = one_node(directory.path());
    let file = directory.path().join("operations");
    let path = file.to_str().expect("a path");
    let mut lines = String::new();
    for number in 0..1_500 {
        writeln!(lines, r#"{{"op":"put","key":"b{number}","value":"v"}}"#).expect("memory");
    }
    fs::write(&file, lines).expect("write");
    let (code, out, error) = outcome(&run(&["batch", path, "--node", &http, "--deadline", "20s"]));
    assert_eq!(code, Some(0), "{error}");
    assert_eq!(out.lines().count(), 1_500);
    fs::write(
        &file,
        "{\"op\":\"get\",\"key\":\"b1\"}\n{\"op\":\"frobnicate\"}\n",
    )
    .expect("write");
    let (code, out, error) = outcome(&run(&["batch", path, "--node", &http]));
    assert_eq!((code, out.lines().count()), (Some(1), 2), "{error}");
    assert!(error.contains("1 of 2 operations failed"), "{error}");
}

/// Starts a stub node that responds to every batch operation with this status, and counts the operations.
fn stub_batch_node(status: u16) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("bind");
    let address = listener.local_addr().expect("address").to_string();
    let operations = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&operations);
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = BufReader::new(stream.expect("a connection"));
            let mut length = 0;
            loop {
                let mut line = String::new();
                stream.read_line(&mut line).expect("a header");
                let line = line.trim().to_ascii_lowercase();
                if let Some(value) = line.strip_prefix("content-length: ") {
                    length = value.parse().expect("a length");
                }
                if line.is_empty() {
                    break;
                }
            }
            let mut body = vec![0; length];
            stream.read_exact(&mut body).expect("a body");
            let count = String::from_utf8_lossy(&body).lines().count();
            seen.fetch_add(count, Ordering::Relaxed);
            let responses = format!("{{\"status\":{status}}}\n").repeat(count);
            let head = format!(
                "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
                responses.len()
            );
            let stream = stream.get_mut();
            stream
                .write_all((head + &responses).as_bytes())
                .expect("written");
        }
    });
    (address, operations)
}

#[test]
fn batch_completes_after_stdout_closes() {
    let directory = TempDir::new().expect("a directory");
    let file = directory.path().join("operations");
    fs::write(&file, "{\"op\":\"delete\",\"key\":\"k\"}\n".repeat(3_500)).expect("write");
    let (node, operations) = stub_batch_node(204);
    let mut child = torc(&["batch", "--node", &node])
        .arg(&file)
        .stdout(Stdio::piped())
        .spawn()
        .expect("run torc");
    drop(child.stdout.take());
    assert_eq!(child.wait().expect("wait for exit").code(), Some(0));
    assert_eq!(operations.load(Ordering::Relaxed), 3_500);
}

#[test]
fn batch_exit_code_separates_no_quorum_from_refusal() {
    let directory = TempDir::new().expect("a directory");
    let file = directory.path().join("operations");
    fs::write(&file, "{\"op\":\"delete\",\"key\":\"k\"}\n".repeat(2)).expect("write");
    let path = file.to_str().expect("a path");
    for (status, expected) in [(503, 3), (400, 1), (507, 1), (404, 0)] {
        let (node, _) = stub_batch_node(status);
        let (code, out, error) = outcome(&run(&["batch", path, "--node", &node]));
        assert_eq!(code, Some(expected), "{status}: {error}");
        assert_eq!(out.lines().count(), 2, "{status}");
    }
}

#[test]
fn bench_start_and_demo_override_node_url() {
    let directory = TempDir::new().expect("a directory");
    for (nodes, code, expected_error) in [
        (&["--start", "2", "--durability", "never"][..], 2, "`never`"),
        (&["--demo"], 3, "no demo is running"),
    ] {
        let output = torc(&["bench", "run"])
            .args(nodes)
            .env("TORC_NODE_URL", "http://127.0.0.1:1")
            .env("XDG_RUNTIME_DIR", directory.path())
            .output();
        let (got, _, error) = outcome(&output.expect("run torc"));
        assert_eq!(got, Some(code), "{error}");
        assert!(error.contains(expected_error), "{error}");
    }
}

#[test]
fn completions_and_man_pages_are_generated() {
    let (code, text, _) = outcome(&run(&["completions", "bash"]));
    assert_eq!(code, Some(0));
    assert!(text.contains("torc"));
    let directory = TempDir::new().expect("a directory");
    let out = directory.path().join("man");
    assert!(
        run(&["man", "--out", out.to_str().expect("a path")])
            .status
            .success()
    );
    assert!(out.join("torc.1").is_file() && out.join("torc-serve.1").is_file());
}

#[test]
fn closed_stdout_is_not_an_error() {
    let mut child = torc(&["config", "default"])
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("run torc");
    drop(child.stdout.take());
    let mut error = String::new();
    child
        .stderr
        .take()
        .expect("stderr")
        .read_to_string(&mut error)
        .expect("read");
    assert_eq!(
        (child.wait().expect("wait for exit").code(), error.as_str()),
        (Some(0), "")
    );
}
