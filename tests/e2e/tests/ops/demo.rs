//! `torc demo` starts a cluster without setup, prints commands that work, and leaves nothing behind.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use tempfile::TempDir;
use torc_e2e::process::{spawn, torc, torc_at};
use torc_e2e::{binary, wait};

/// The timeout for a cold start of three unoptimised nodes on two cores.
const STARTED_MAX: Duration = Duration::from_secs(60);
const STOPPED_MAX: Duration = Duration::from_secs(20);

/// Kills the demo when a test ends early.
struct Demo {
    child: Child,
    output: PathBuf,
}

impl Demo {
    fn output(&self) -> String {
        fs::read_to_string(&self.output).unwrap_or_default()
    }

    fn pid(&self) -> i32 {
        i32::try_from(self.child.id())
            .unwrap_or_else(|_| panic!("{} is not a valid pid", self.child.id()))
    }
}

impl Drop for Demo {
    fn drop(&mut self) {
        if matches!(self.child.try_wait(), Ok(None)) {
            eprintln!("the demo is still running; its output:\n{}", self.output());
            for pid in children_of(self.pid()) {
                let _ = kill(Pid::from_raw(pid), Signal::SIGKILL);
            }
            let _ = self.child.kill();
            let _ = self.child.wait();
        }
    }
}

/// Returns the processes whose parent is `parent`.
fn children_of(parent: i32) -> Vec<i32> {
    let is_child = |pid: &i32| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        // The state and the parent ID follow the command name, which may contain any character.
        let rest = stat.rsplit_once(") ").map_or("", |(_, rest)| rest);
        rest.split(' ').nth(1).and_then(|field| field.parse().ok()) == Some(parent)
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes
        .filter_map(|entry| entry.file_name().to_str()?.parse().ok())
        .filter(is_child)
        .collect()
}

/// Returns every file under a directory.
fn files_below(directory: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        let path = entry.path();
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => found.extend(files_below(&path)),
            _ => found.push(path),
        }
    }
    found
}

/// Returns the printed curl commands, each from `curl` to the end of its line.
fn curl_lines(output: &str) -> Vec<String> {
    output
        .lines()
        .filter_map(|line| {
            line.find("curl ")
                .map(|start| line[start..].trim().to_owned())
        })
        .collect()
}

fn shell(command: &str, directory: &Path) -> Result<String, String> {
    let output = Command::new("sh")
        .current_dir(directory)
        .args(["-c", command])
        .output()
        .map_err(|error| format!("run sh: {error}"))?;
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    if output.status.success() {
        Ok(printed)
    } else {
        Err(format!("{}: {printed}{errors}", output.status))
    }
}

#[test]
fn the_demo_prints_commands_that_work_and_leaves_nothing_behind() {
    let home = TempDir::with_prefix("torc-e2e-demo-").expect("a directory");
    let temporary = home.path().join("tmp");
    fs::create_dir(&temporary).expect("a directory for temporary files");
    let output = home.path().join("output");
    let file = fs::File::create(&output).expect("a file for the output");
    let program = home.path().join("torc");
    fs::hard_link(binary::demo(), &program)
        .or_else(|_| fs::copy(binary::demo(), &program).map(drop))
        .expect("a copy of the binary");
    let mut command = torc_at(&program, home.path());
    command
        .args(["demo", "--nodes", "3"])
        .current_dir(home.path());
    command
        .env("TMPDIR", &temporary)
        .env("NO_COLOR", "1")
        .stdin(Stdio::null());
    command
        .stderr(file.try_clone().expect("another handle"))
        .stdout(file);
    let mut demo = Demo {
        child: spawn(command),
        output,
    };

    let lines = wait::until("the demo to print curl commands", STARTED_MAX, || {
        let lines = curl_lines(&demo.output());
        if lines.len() >= 2 {
            Ok(lines)
        } else {
            Err(demo.output())
        }
    });
    let nodes = children_of(demo.pid());
    assert!(
        nodes.len() >= 3,
        "three node processes expected, found {nodes:?}"
    );
    assert!(
        demo.output().contains("http://127.0.0.1:"),
        "no address printed: {}",
        demo.output()
    );
    // The demo reports that it is ready only after all nodes have joined.
    let printed = demo.output();
    let admin = printed
        .split("admin ")
        .nth(1)
        .and_then(|rest| rest.split_whitespace().next());
    let admin = admin.expect("an admin address");
    let metrics = shell(
        &format!("curl --fail --silent {admin}/metrics"),
        home.path(),
    );
    let metrics = metrics.expect("metrics");
    assert!(metrics.contains("\ntorc_nodes_live 3"), "{metrics}");
    let redis_cli = printed.lines().find(|line| line.contains("redis-cli "));
    let redis_cli = redis_cli.expect("a redis-cli command");
    if !torc_e2e::lacks(&["redis-cli"]) {
        assert_eq!(shell(redis_cli, home.path()).as_deref(), Ok("1\n"));
        // This build has the largest stack frames.
        let (program, _) = redis_cli.split_once(" INCR").expect("a command");
        let deep = "pcall(cjson.decode, ('['):rep(1e5)) pcall(cjson.decode, ('{\\\"a\\\":'):rep(1e5)) \
            local t = {} t[1] = t pcall(cjson.encode, t) pcall(cmsgpack.unpack, ('\\145'):rep(1e5)) return 2";
        let reply = shell(&format!("{program} EVAL \"{deep}\" 0"), home.path());
        assert_eq!(reply.as_deref(), Ok("2\n"));
    }
    // The commands were printed once the cluster was ready, so each must work immediately, in the printed order.
    for line in &lines {
        let printed = shell(
            &line.replacen(
                "curl ",
                "curl --fail --silent --show-error --max-time 10 ",
                1,
            ),
            home.path(),
        );
        assert!(printed.is_ok(), "{line}\n{printed:?}\n{}", demo.output());
        eprintln!(
            "{line}\n  -> {}",
            printed
                .unwrap_or_default()
                .chars()
                .take(200)
                .collect::<String>()
        );
    }

    // Simulate an upgrade, which replaces the binary while the demo runs.
    fs::remove_file(&program).expect("remove the binary");
    for change in ["kill", "restart"] {
        let mut command = torc(home.path());
        command
            .env("TMPDIR", &temporary)
            .args(["demo", change, "3"]);
        let done = command.output().expect("run torc");
        assert!(
            done.status.success(),
            "{change}: {done:?}\n{}",
            demo.output()
        );
    }

    let nodes = children_of(demo.pid());
    kill(Pid::from_raw(demo.pid()), Signal::SIGINT).expect("send SIGINT");
    let status = wait::until("the demo to stop", STOPPED_MAX, || {
        match demo.child.try_wait() {
            Ok(Some(status)) => Ok(status),
            Ok(None) => Err("still running".to_owned()),
            Err(error) => Err(error.to_string()),
        }
    });
    assert!(
        status.success(),
        "Ctrl-C ended the demo with {status}: {}",
        demo.output()
    );
    let leftovers: Vec<_> = nodes
        .iter()
        .filter(|pid| Path::new(&format!("/proc/{pid}")).exists())
        .collect();
    assert!(leftovers.is_empty(), "processes left behind: {leftovers:?}");
    let files = files_below(&temporary);
    assert!(files.is_empty(), "files left behind: {files:?}");
    // The demo may keep per-user files (a development CA), but no data.
    let data: Vec<_> = files_below(home.path())
        .into_iter()
        .filter(|path| {
            path.extension()
                .is_some_and(|kind| kind == "sst" || kind == "log")
        })
        .collect();
    assert!(data.is_empty(), "data left behind: {data:?}");
}
