//! Backups and restores are killed at random points, and run again after random changes.
//!
//! Exit code 0 must mean complete, and no run may replace what a client wrote. `TORC_SEED` repeats the
//! choices, and `TORC_LONG=1` runs more rounds.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Output;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::{Value, json};
use tempfile::TempDir;
use torc_e2e::cluster::Cluster;
use torc_e2e::http::Request;
use torc_e2e::workload::{is_long, seed};
use torc_e2e::{process, wait};

use super::disaster::values;
use super::{TIMEOUT, batch, files, ok, start, torc};

/// Each bucket is named after its conflict mode.
const BUCKETS: [&str; 3] = ["linearizable", "lww", "siblings"];
const KEYS: usize = 24;
/// The number of kinds of change between two attempts.
const SOURCE_CHANGES: usize = 4;
const TARGET_CHANGES: usize = 7;

/// The values of each key, by bucket and number.
type State = BTreeMap<(&'static str, usize), Vec<Value>>;

fn exists(cluster: &Cluster, bucket: &str) -> bool {
    let request = Request::get(&format!("/buckets/{bucket}"));
    cluster.nodes[0]
        .ask_admin(&request)
        .expect("a response")
        .status
        == 200
}

fn read(cluster: &Cluster) -> State {
    let gets = (0..KEYS).map(|key| json!({ "op": "get", "key": key.to_string() }));
    let gets: Vec<Value> = gets.collect();
    let mut state = State::new();
    for bucket in BUCKETS.into_iter().filter(|bucket| exists(cluster, bucket)) {
        for (key, reply) in batch(&cluster.nodes[0], bucket, &gets).iter().enumerate() {
            if reply["status"] != 404 {
                state.insert((bucket, key), values(reply));
            }
        }
    }
    state
}

fn delete_bucket(cluster: &Cluster, bucket: &str) {
    if exists(cluster, bucket) {
        ok(cluster, &format!("bucket delete {bucket} --yes"));
    }
}

struct World<'a> {
    rng: StdRng,
    source: &'a Cluster,
    target: &'a Cluster,
    dest: &'a Path,
    /// The expected contents of each backup that exited with 0.
    backups: BTreeMap<String, State>,
    /// The kinds of change that have not been applied yet.
    untried_on_source: Vec<usize>,
    untried_on_target: Vec<usize>,
}

/// Picks one of `kinds` kinds of change at random, preferring those that are untried.
fn pick(rng: &mut StdRng, untried: &mut Vec<usize>, kinds: usize) -> usize {
    if untried.is_empty() {
        return rng.random_range(0..kinds);
    }
    let at = rng.random_range(0..untried.len());
    untried.swap_remove(at)
}

impl World<'_> {
    /// Puts or deletes random keys, and returns their numbers.
    fn write(&mut self, cluster: &Cluster, bucket: &str, op: &str, count: usize) -> Vec<usize> {
        if !exists(cluster, bucket) {
            ok(
                cluster,
                &format!("bucket create {bucket} --conflict {bucket}"),
            );
        }
        let keys: Vec<usize> = (0..count).map(|_| self.rng.random_range(0..KEYS)).collect();
        let lines = keys.iter().map(|key| {
            let mut line = json!({ "op": op, "key": key.to_string() });
            if op == "put" {
                line["value"] = json!(format!("{:0100}", self.rng.random::<u64>()));
            }
            line
        });
        batch(&cluster.nodes[0], bucket, &lines.collect::<Vec<_>>());
        keys
    }

    /// Runs a rate-limited command, and kills it shortly after `progress` has grown by a random fraction of `steps`.
    fn interrupt(
        &mut self,
        cluster: &Cluster,
        command: &str,
        steps: usize,
        progress: impl Fn() -> usize,
    ) -> Output {
        let goal = progress() + self.rng.random_range(0..steps).saturating_sub(steps / 5);
        let delay = Duration::from_millis(self.rng.random_range(0..100));
        let command = format!(
            "{command} {} --rate 16KiB --output json",
            self.dest.display()
        );
        let mut child = process::spawn(torc(cluster, &command));
        let mut reached = None;
        wait::until("a point to interrupt at", TIMEOUT, || {
            reached = reached.or_else(|| (progress() >= goal).then(Instant::now));
            let is_due = reached.is_some_and(|at| at.elapsed() >= delay);
            let has_exited = child.try_wait().expect("a status").is_some();
            (is_due || has_exited).then_some(()).ok_or("running")
        });
        child.kill().expect("kill");
        child.wait_with_output().expect("wait")
    }

    fn run(&self, cluster: &Cluster, command: &str) -> Output {
        let command = format!("{command} {} --output json", self.dest.display());
        torc(cluster, &command).output().expect("run")
    }

    fn back_up(&mut self, cluster: &Cluster) -> Option<String> {
        let id = field(&self.run(cluster, "backup create"), "id")?;
        self.backups.insert(id.clone(), read(cluster));
        Some(id)
    }

    /// Returns the id of a backup that resumed interrupted ones.
    fn interrupted_backup(&mut self) -> String {
        let (source, dest) = (self.source, self.dest);
        for _ in 0..2 {
            for bucket in BUCKETS {
                self.write(source, bucket, "delete", 4);
                self.write(source, bucket, "put", 16);
            }
            let before = files(&dest.join("data"));
            self.interrupt(source, "backup create", 10, || files(dest).len());
            let bucket = BUCKETS[self.rng.random_range(0..3)];
            let change = pick(&mut self.rng, &mut self.untried_on_source, SOURCE_CHANGES);
            eprintln!("source: change {change}, {bucket}");
            match change {
                0 => delete_bucket(source, bucket),
                1 => drop(self.run(source, "backup prune --keep 1")),
                2 => {
                    let after = files(&dest.join("data"));
                    if let Some(new) = after.iter().find(|file| !before.contains(file)) {
                        fs::remove_file(new).expect("remove");
                    }
                }
                _ => drop(self.write(source, bucket, "put", 4)),
            }
        }
        self.back_up(source).expect("a backup of a healthy cluster")
    }

    /// Changes the target or the destination. `written` tracks the keys that belong to clients.
    fn change_target(&mut self, written: &mut State) {
        let target = self.target;
        let bucket = BUCKETS[self.rng.random_range(0..3)];
        let change = pick(&mut self.rng, &mut self.untried_on_target, TARGET_CHANGES);
        eprintln!("target: change {change}, {bucket}");
        match change {
            0 => {
                let keys = self.write(target, bucket, "delete", KEYS);
                written.retain(|&(other, key), _| other != bucket || !keys.contains(&key));
            }
            1 => {
                let keys = self.write(target, bucket, "put", 4);
                let mut state = read(target);
                state.retain(|&(other, key), _| other == bucket && keys.contains(&key));
                written.append(&mut state);
            }
            2 => {
                delete_bucket(target, bucket);
                written.retain(|&(other, _), _| other != bucket);
            }
            3 => drop(fs::remove_dir_all(target.folder().join(".local/state"))),
            4 => drop(self.run(target, "backup prune --keep 1")),
            5 => drop(self.back_up(self.source)),
            _ => drop(self.back_up(target)),
        }
    }

    fn interrupted_restore(&mut self, id: &str) {
        let target = self.target;
        for bucket in BUCKETS {
            delete_bucket(target, bucket);
        }
        let expected = self.backups[id].clone();
        let mut written = State::new();
        let mut has_begun = false;
        for attempt in 0..3 {
            let output = if attempt < 2 {
                self.interrupt(target, "restore --yes", expected.len() / 2 + 1, || {
                    read(target).len()
                })
            } else {
                self.run(target, "restore --yes")
            };
            let state = read(target);
            assert_holds(&state, &written, "a client's write");
            if let Some(restored) = field(&output, "backup") {
                assert!(
                    !has_begun || self.backups[&restored] == expected,
                    "resumed as {restored}"
                );
                return assert_holds(&state, &self.backups[&restored], "a key of the backup");
            }
            has_begun |= attempt == 0 && !state.is_empty() && state != expected;
            self.change_target(&mut written);
            self.change_target(&mut written);
        }
        // After a refused restore, `--only-missing` must still work. Pruning may have left only a newer backup of the
        // same keys.
        let id = self
            .back_up(self.source)
            .expect("a backup of a healthy cluster");
        let output = self.run(
            target,
            &format!("restore --yes --only-missing --backup {id}"),
        );
        assert!(output.status.success(), "{output:?}");
        let mut expected = expected;
        expected.append(&mut written);
        assert_holds(&read(target), &expected, "a key of the backup or a client");
    }
}

/// Returns a field of the report of a command that exited with 0.
fn field(output: &Output, name: &str) -> Option<String> {
    eprintln!(
        "{}: {}",
        output.status,
        String::from_utf8_lossy(&output.stderr)
    );
    output.status.success().then(|| {
        let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        report[name].as_str().expect("an id").to_owned()
    })
}

#[track_caller]
fn assert_holds(state: &State, expected: &State, what: &str) {
    for (key, values) in expected {
        assert_eq!(state.get(key), Some(values), "{what}: {key:?}");
    }
}

#[test]
fn interrupted_runs_complete_without_overwriting_client_writes() {
    let (source, target, dest) = (start(1), start(1), TempDir::new().unwrap());
    let mut world = World {
        rng: StdRng::seed_from_u64(seed()),
        source: &source,
        target: &target,
        dest: dest.path(),
        backups: BTreeMap::new(),
        untried_on_source: (0..SOURCE_CHANGES).collect(),
        untried_on_target: (0..TARGET_CHANGES).collect(),
    };
    for _ in 0..if is_long() { 40 } else { 4 } {
        let id = world.interrupted_backup();
        world.interrupted_restore(&id);
        if !is_long() && world.untried_on_source.is_empty() && world.untried_on_target.is_empty() {
            break;
        }
    }
}
