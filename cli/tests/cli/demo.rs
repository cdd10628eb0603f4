//! `torc demo`: its control commands, and its cleanup on exit.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::Value;
use tempfile::TempDir;

const WAIT_TIMEOUT: Duration = Duration::from_secs(90);
/// The pause between two checks that each start a process.
const COMMAND_INTERVAL: Duration = Duration::from_millis(200);

/// A demo with its own directories. Killed when dropped.
struct Demo {
    home: TempDir,
    child: Child,
}

fn torc(home: &Path, arguments: &[&str]) -> Command {
    let program = std::env::var_os("TORC_TEST_DEMO_BIN").unwrap_or_else(|| crate::TORC.into());
    let mut command = crate::command(program, arguments);
    command
        .env("HOME", home)
        .env("TMPDIR", home.join("tmp"))
        .env_remove("XDG_DATA_HOME")
        .env_remove("XDG_RUNTIME_DIR");
    command
}

fn launch(home: &Path, arguments: &[&str]) -> Child {
    let output = File::create(home.join("output")).expect("a file");
    torc(home, arguments)
        .stdout(output.try_clone().expect("another handle"))
        .stderr(output)
        .spawn()
        .expect("start the demo")
}

impl Demo {
    /// Starts a demo, and waits until it is ready. Each test needs its own port range: another demo could take a port
    /// after this one releases it and before its node binds it.
    fn start(base_port: &str, arguments: &[&str]) -> Self {
        let home = TempDir::new().expect("a directory");
        fs::create_dir(home.path().join("tmp")).expect("a directory");
        let mut all = vec!["demo", "--durability", "os", "--base-port", base_port];
        all.extend(arguments);
        let child = launch(home.path(), &all);
        let mut demo = Self { home, child };
        demo.wait_for("ready demo", |demo| demo.output().contains("Ctrl-C stops"));
        demo
    }

    fn output(&self) -> String {
        fs::read_to_string(self.home.path().join("output")).unwrap_or_default()
    }

    fn wait_for(&mut self, what: &str, is_met: impl Fn(&Self) -> bool) {
        let end = Instant::now() + WAIT_TIMEOUT;
        while !is_met(self) {
            let ended = self.child.try_wait().expect("poll the demo");
            assert!(
                ended.is_none() && Instant::now() < end,
                "no {what} ({ended:?}): {}",
                self.output()
            );
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    fn run(&self, arguments: &[&str]) -> (Option<i32>, String) {
        let output = torc(self.home.path(), arguments)
            .output()
            .expect("run torc");
        let text = [output.stdout, output.stderr].concat();
        (
            output.status.code(),
            String::from_utf8_lossy(&text).into_owned(),
        )
    }

    fn nodes(&self) -> Vec<Value> {
        let (code, text) = self.run(&["demo", "ls", "--output", "json"]);
        assert_eq!(code, Some(0), "{text}");
        let value: Value = serde_json::from_str(&text).expect("JSON");
        value["nodes"].as_array().expect("nodes").clone()
    }

    fn pids(&self) -> Vec<i32> {
        let pid = |node: &Value| i32::try_from(node["pid"].as_u64()?).ok();
        self.nodes().iter().filter_map(pid).collect()
    }

    fn signal(&self, signal: Signal) {
        let pid = i32::try_from(self.child.id()).expect("a pid");
        kill(Pid::from_raw(pid), signal).expect("send a signal");
    }

    fn files_left(&self) -> Vec<PathBuf> {
        let entries = fs::read_dir(self.home.path().join("tmp")).expect("a directory");
        entries.flatten().map(|entry| entry.path()).collect()
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn wait_for_exit(pids: &[i32]) {
    let end = Instant::now() + WAIT_TIMEOUT;
    while pids
        .iter()
        .any(|pid| Path::new(&format!("/proc/{pid}")).exists())
    {
        assert!(Instant::now() < end, "some of {pids:?} are still running");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn demo_controls_nodes_and_cleans_up_on_ctrl_c() {
    let mut demo = Demo::start("22081", &["--nodes", "3", "--load"]);
    let state = |demo: &Demo, at: usize| demo.nodes()[at]["state"].as_str().map(str::to_owned);
    assert_eq!(demo.nodes().len(), 3);
    let http = demo.nodes()[0]["http"]
        .as_str()
        .expect("an address")
        .to_owned();
    assert_eq!(
        demo.run(&["get", "hello", "--node", &http]).1,
        "good morning"
    );

    assert_eq!(demo.run(&["demo", "kill", "3"]).0, Some(0));
    assert_eq!(state(&demo, 2).as_deref(), Some("killed"));
    assert_eq!(demo.run(&["demo", "kill", "3"]).0, Some(1));
    let (code, text) = demo.run(&["demo", "restart", "3"]);
    assert_eq!(code, Some(0), "{text}");
    assert_eq!(state(&demo, 2).as_deref(), Some("running"));

    assert_eq!(demo.run(&["demo", "resume", "2"]).0, Some(1));
    assert_eq!(demo.run(&["demo", "pause", "2"]).0, Some(0));
    assert_eq!(state(&demo, 1).as_deref(), Some("paused"));
    assert_eq!(demo.run(&["demo", "resume", "2"]).0, Some(0));
    assert_eq!(demo.run(&["demo", "pause", "0"]).0, Some(1));
    assert_eq!(demo.run(&["demo", "pause", "4"]).0, Some(1));

    // A paused node is stopped too.
    assert_eq!(demo.run(&["demo", "pause", "1"]).0, Some(0));
    let pids = demo.pids();
    assert_eq!(pids.len(), 3);
    demo.signal(Signal::SIGINT);
    assert_eq!(
        demo.child.wait().expect("wait for exit").code(),
        Some(0),
        "{}",
        demo.output()
    );
    wait_for_exit(&pids);
    assert_eq!(demo.files_left(), Vec::<PathBuf>::new());
    assert_eq!(demo.run(&["demo", "ls"]).0, Some(3));
}

#[test]
fn partition_leaves_only_the_majority_available() {
    let demo = Demo::start("22181", &["--nodes", "3"]);
    let http = |at: usize| demo.nodes()[at]["http"].as_str().map(str::to_owned);
    let (one, three) = (http(0).expect("an address"), http(2).expect("an address"));
    assert_eq!(demo.run(&["demo", "partition", "1,2"]).0, Some(2));
    assert_eq!(demo.run(&["demo", "partition", "1,2|4"]).0, Some(1));
    let (code, text) = demo.run(&["demo", "partition", "1,2|3"]);
    assert_eq!(code, Some(0), "{text}");

    // The isolated node has no quorum (exit code 3); the others keep serving.
    let put = |node: &str| demo.run(&["put", "cut", "off", "--node", node]).0;
    let end = Instant::now() + WAIT_TIMEOUT;
    while put(&three) != Some(3) || put(&one) != Some(0) {
        assert!(Instant::now() < end, "the partition did not take effect");
        std::thread::sleep(COMMAND_INTERVAL);
    }
    assert_eq!(demo.run(&["demo", "heal"]).0, Some(0));
    while put(&three) != Some(0) {
        assert!(Instant::now() < end, "the partition did not heal");
        std::thread::sleep(COMMAND_INTERVAL);
    }
    assert_eq!(
        demo.run(&["get", "cut", "-r", "all", "--node", &three]).1,
        "off"
    );
}

#[test]
fn joined_node_can_leave_and_its_restart_fails_fast() {
    let demo = Demo::start("22281", &["--nodes", "1"]);
    let (code, text) = demo.run(&["demo", "add"]);
    assert_eq!(code, Some(0), "{text}");
    let (code, text) = demo.run(&["demo", "leave", "node-2"]);
    assert_eq!(code, Some(0), "{text}");
    let end = Instant::now() + WAIT_TIMEOUT;
    while demo.nodes()[1]["state"] != "ended" {
        assert!(Instant::now() < end, "the node left but did not exit");
        std::thread::sleep(COMMAND_INTERVAL);
    }
    assert!(
        demo.output().contains("node-2 exited cleanly"),
        "{}",
        demo.output()
    );
    let (code, text) = demo.run(&["demo", "restart", "2"]);
    assert_eq!(code, Some(1), "{text}");
    assert!(
        text.contains("start a new one with `torc demo add`"),
        "{text}"
    );
    let (code, text) = demo.run(&["demo", "ls", "--demo", "1"]);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("no demo has this process id"), "{text}");
}

#[test]
fn killed_demo_stops_nodes_and_next_demo_cleans_up() {
    let mut demo = Demo::start("22381", &["--nodes", "2"]);
    assert_eq!(demo.run(&["demo", "pause", "2"]).0, Some(0));
    let pids = demo.pids();
    demo.signal(Signal::SIGKILL);
    demo.child.wait().expect("wait for exit");
    wait_for_exit(&pids);
    assert!(!demo.files_left().is_empty());

    demo.child = launch(
        demo.home.path(),
        &["demo", "--nodes", "1", "--base-port", "22381"],
    );
    demo.wait_for("ready demo", |demo| demo.output().contains("Ctrl-C stops"));
    assert_eq!(demo.nodes().len(), 1);
    demo.signal(Signal::SIGTERM);
    assert_eq!(demo.child.wait().expect("wait for exit").code(), Some(0));
    assert_eq!(demo.files_left(), Vec::<PathBuf>::new());
}

#[test]
fn kept_data_survives_a_restart() {
    let mut demo = Demo::start("22481", &["--nodes", "2", "--keep", "mine"]);
    let http = demo.nodes()[0]["http"]
        .as_str()
        .expect("an address")
        .to_owned();
    assert_eq!(
        demo.run(&["put", "own", "value", "--node", &http]).0,
        Some(0)
    );
    let (code, text) = demo.run(&["demo", "--keep", "mine"]);
    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("another demo is running"), "{text}");
    demo.signal(Signal::SIGINT);
    assert_eq!(demo.child.wait().expect("wait for exit").code(), Some(0));

    demo.child = launch(demo.home.path(), &["demo", "--keep", "mine"]);
    demo.wait_for("ready demo", |demo| demo.output().contains("Ctrl-C stops"));
    assert_eq!(demo.nodes().len(), 2);
    let output = demo.output();
    assert!(output.contains("redis-cli -p 244"), "{output}");
    assert_eq!(demo.run(&["get", "own", "--node", &http]).1, "value");
}

#[test]
fn kept_cluster_restarts_without_departed_node() {
    let mut demo = Demo::start("22581", &["--nodes", "2", "--keep", "mine"]);
    for change in [&["demo", "leave", "2"][..], &["demo", "add"]] {
        let (code, text) = demo.run(change);
        assert_eq!(code, Some(0), "{text}");
    }
    // The first start discovers that the node has left; the second reads it from the saved state.
    for _ in 0..2 {
        demo.signal(Signal::SIGINT);
        assert_eq!(demo.child.wait().expect("wait for exit").code(), Some(0));
        demo.child = launch(demo.home.path(), &["demo", "--keep", "mine"]);
        demo.wait_for("ready demo", |demo| demo.output().contains("Ctrl-C stops"));
        let nodes = demo.nodes();
        let states: Vec<_> = nodes.iter().map(|node| node["state"].as_str()).collect();
        assert_eq!(states, ["running", "left", "running"].map(Some));
        let http = nodes[2]["http"].as_str().expect("an address");
        assert_eq!(
            demo.run(&["get", "hello", "--node", http]).1,
            "good morning"
        );
    }
}

#[test]
fn a_region_outage_under_load_loses_nothing() {
    let home = TempDir::new().expect("a directory");
    fs::create_dir(home.path().join("tmp")).expect("a directory");
    let run = |more: &str| {
        let words = format!("demo region-outage --base-port 22981 --output json {more}");
        let words: Vec<&str> = words.split(' ').collect();
        torc(home.path(), &words).output().expect("run torc")
    };
    for bad in ["--regions eu", "--regions eu,eu", "--cut ap", "--nodes 9"] {
        assert_eq!(run(bad).status.code(), Some(2), "{bad}");
    }
    let output = run("--regions eu=2,us=1 --rtt 20ms --keys 200 --pause 1 --durability os");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let verdict: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(verdict["kept"], true, "{verdict}");
    assert!(verdict["checks"].as_u64() > Some(100), "{verdict}");
    assert_eq!(verdict["steps"][1]["what"], "us is cut off", "{verdict}");
    assert_adds_up(&verdict);
}

#[test]
fn a_mistaken_delete_under_load_is_undone() {
    let home = TempDir::new().expect("a directory");
    fs::create_dir(home.path().join("tmp")).expect("a directory");
    let words = "demo undo --keys 200 --base-port 26281 --output json";
    let words: Vec<&str> = words.split(' ').collect();
    let output = torc(home.path(), &words).output().expect("run torc");
    assert_eq!(output.status.code(), Some(0), "{output:?}");
    let verdict: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let counts = ["deleted", "restored", "wrong_orders", "lost_writes"];
    assert_eq!(counts.map(|it| &verdict[it]), [200, 200, 0, 0], "{verdict}");
    assert!(verdict["acknowledged_writes"].as_u64() > Some(0));
}

#[test]
fn join_kill_and_leave_under_load_lose_nothing() {
    let home = TempDir::new().expect("a directory");
    fs::create_dir(home.path().join("tmp")).expect("a directory");
    let arguments = [
        "demo",
        "join-leave",
        "--keys",
        "500",
        "--pause",
        "1",
        "--durability",
        "os",
        "--base-port",
        "22681",
        "--output",
        "json",
    ];
    let output = torc(home.path(), &arguments).output().expect("run torc");
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let verdict: Value = serde_json::from_str(&text).unwrap_or_else(|_| panic!("{text}{stderr}"));
    assert_eq!(output.status.code(), Some(0), "{text}");
    assert_eq!(verdict["kept"], true, "{text}");
    assert_eq!(verdict["lost_writes"], 0, "{text}");
    assert!(verdict["checks"].as_u64() > Some(100), "{text}");
    let steps = verdict["steps"].as_array().expect("steps");
    assert_eq!(steps.len(), 6, "{text}");
    assert!(
        stderr.contains("http://127.0.0.1:23681/#page=ring"),
        "{stderr}"
    );
    assert_adds_up(&verdict);
}

fn assert_adds_up(verdict: &Value) {
    let count = |value: &Value| value.as_u64().expect("a count");
    let sum = |names: &[&str]| names.iter().map(|it| count(&verdict[*it])).sum::<u64>();
    let requests = sum(&[
        "reads",
        "acknowledged_writes",
        "failed",
        "failed_in_killed_node",
    ]);
    assert_eq!(verdict["requests"], requests, "{verdict}");
    let steps = verdict["steps"].as_array().expect("steps").iter();
    let in_steps: u64 = steps.map(|step| count(&step["requests"])).sum();
    assert_eq!(in_steps, requests, "{verdict}");
    let writes = sum(&["verified_writes", "overwritten_writes", "lost_writes"]);
    assert_eq!(verdict["acknowledged_writes"], writes, "{verdict}");
}
