//! A continuous backup survives damaged files, a full destination and a wrong clock.

use std::fs;
use std::path::PathBuf;
use std::process::{Child, Command};

use serde_json::Value;
use torc_e2e::cluster::READY_MAX;
use torc_e2e::shim::Clock;
use torc_e2e::tmpfs::Tmpfs;
use torc_e2e::{process, wait};

use super::{Nodes, command, export, files, flip_bit, push, report, run};

struct Follower {
    child: Child,
    log: PathBuf,
}

impl Drop for Follower {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait());
    }
}

impl Follower {
    fn start(nodes: &Nodes, mut command: Command) -> Self {
        let log = nodes.cluster.folder().join("follow.log");
        let file = || {
            fs::File::options()
                .create(true)
                .append(true)
                .open(&log)
                .expect("a log")
        };
        command
            .args(["-b", "atomic", "--output", "json"])
            .stdout(file())
            .stderr(file());
        Self {
            child: process::spawn(command),
            log,
        }
    }

    #[track_caller]
    fn wait_for(&self, text: &str) {
        wait::until(text, READY_MAX, || {
            let log = fs::read_to_string(&self.log).expect("the log");
            log.contains(text).then_some(()).ok_or(log)
        });
    }

    /// Returns the id of a point that began after the call.
    #[track_caller]
    fn next_point(&self) -> String {
        let points = || -> Vec<Value> {
            fs::read_to_string(&self.log)
                .expect("the log")
                .lines()
                .flat_map(serde_json::from_str)
                .collect()
        };
        let count = points().len();
        wait::until("two more points", READY_MAX, || {
            points()
                .get(count + 1)
                .and_then(|it| it["id"].as_str())
                .map(str::to_owned)
                .ok_or("not yet")
        })
    }
}

#[test]
fn flipped_bit_in_any_file_is_reported_and_later_points_restore() {
    let nodes = Nodes::start(1, "deadline = \"8s\"\ndeadline_max = \"8s\"");
    let (mut client, dest) = (nodes.client(), nodes.cluster.folder().join("dest"));
    push(&mut client, "list", 0..100);
    client.expect("SET plain v => +OK");
    let follower = Follower::start(&nodes, command(&nodes, "backup follow dest --every 200ms"));
    for (round, file) in [
        "segments/0/data",
        "segments/0/index",
        "chunks/0/data",
        "chunks/0/index",
        "manifest",
    ]
    .into_iter()
    .enumerate()
    {
        push(&mut client, "list", round..round + 1);
        let manifest_path = format!("manifests/{}.json", follower.next_point());
        let manifest: Value =
            serde_json::from_slice(&fs::read(dest.join(&manifest_path)).expect("read"))
                .expect("JSON");
        let path = match file {
            "manifest" => &manifest_path,
            _ => manifest
                .pointer(&format!("/backup/buckets/0/{file}/path"))
                .and_then(Value::as_str)
                .expect("a file"),
        };
        flip_bit(&dest.join(path));
        follower.wait_for(&format!("{path} is corrupt"));
        run(
            &nodes,
            &format!(
                "restore dest --backup {} --into copy-{round} --yes",
                follower.next_point()
            ),
        );
        assert!(
            export(&nodes, &format!("copy-{round}")) == export(&nodes, "atomic"),
            "{path}"
        );
    }
    nodes.cluster.nodes[0].wait_metric(
        "torc_backup_verified_age_seconds",
        &[("bucket", "atomic")],
        |age| age < 5.0,
    );
    drop(follower);
    let follower = Follower::start(
        &nodes,
        command(&nodes, "backup follow dest --every 200ms --keep 1"),
    );
    follower.wait_for("freed");
    run(&nodes, "backup verify dest");
}

#[test]
fn full_destination_is_pruned_by_the_follower() {
    let Some(disk) = Tmpfs::mount_or_skip(2) else {
        return;
    };
    let (nodes, dest) = (Nodes::start(1, ""), disk.path().display());
    let mut client = nodes.client();
    let follower = Follower::start(
        &nodes,
        command(
            &nodes,
            &format!("backup follow {dest} --every 500ms --keep-within 8s"),
        ),
    );
    // Three versions fit, and the fourth only once the first is too old.
    for round in 0..4 {
        client.inline("DEL list");
        push(&mut client, "list", round * 1_000..(round + 1) * 1_000);
        follower.next_point();
    }
    follower.wait_for("the destination is full");
    drop(follower);
    run(&nodes, &format!("restore {dest} --into second --yes"));
    assert!(export(&nodes, "second") == export(&nodes, "atomic"));
}

#[test]
fn tools_go_by_the_clock_of_the_cluster() {
    let nodes = Nodes::start(1, "");
    let mut client = nodes.client();
    push(&mut client, "list", 0..100);
    client.expect("EXPIRE list 3600 => :1\nSET plain v EX 3600 => +OK");
    let first = report(&nodes, "backup create dest -b atomic");
    let clock = Clock::in_file(nodes.cluster.folder().join("clock")).expect("a clock");
    clock.set_ms(2 * 86_400_000).expect("set the clock");
    let ahead = |words: &str| {
        let mut command = command(&nodes, words);
        command.envs(clock.environment());
        command
    };
    let errors = |words: &str| {
        String::from_utf8(ahead(words).output().expect("run torc").stderr).expect("text")
    };
    errors("backup create dest -b atomic");
    let follower = Follower::start(
        &nodes,
        ahead("backup follow dest --every 200ms --keep-within 1h"),
    );
    follower.wait_for("freed");
    drop(follower);
    assert_eq!(
        report(&nodes, "backup list dest")["backups"][0]["id"],
        first["id"]
    );
    assert!(errors("restore dest --at 1hago --into second --yes").contains("no backup is as old"));
    assert!(
        errors("restore dest --at 2999-01-01T00:00:00Z --into second --yes")
            .contains("older than the requested time")
    );
    assert!(export(&nodes, "second") == export(&nodes, "atomic"));
    run(&nodes, "export -b atomic --file keys.jsonl");
    clock.set_ms(600_000).expect("set the clock");
    assert!(errors("import keys.jsonl -b second").contains("clock differs"));
}

#[test]
fn first_point_does_not_build_on_a_damaged_file() {
    let nodes = Nodes::start(1, "");
    push(&mut nodes.client(), "list", 0..100);
    run(&nodes, "backup create dest -b atomic");
    let stored = files(&nodes.cluster.folder().join("dest"));
    let largest = stored
        .iter()
        .max_by_key(|it| it.metadata().expect("a size").len());
    flip_bit(largest.expect("a file"));
    let follower = Follower::start(&nodes, command(&nodes, "backup follow dest --every 1h"));
    follower.wait_for("its keys were stored again");
    run(&nodes, "restore dest --into copy --yes");
    assert!(export(&nodes, "copy") == export(&nodes, "atomic"));
}
