//! A backup taken under load and faults restores into clusters of other sizes.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use tempfile::TempDir;
use torc_e2e::cluster::{Formation, Node, REQUEST_MAX};
use torc_e2e::http::{self, Request};
use torc_e2e::{process, wait};

use super::{TIMEOUT, batch, ok, report, start, torc};

/// Each bucket is named after its conflict mode.
const MODES: &[&str] = &["lww", "siblings", "linearizable"];
const QUIET_KEYS: usize = 120;
const BUSY_KEYS: usize = 3;

fn quiet(op: &str, number: usize) -> Value {
    json!({ "op": op, "key": format!("quiet-{number}") })
}

/// Writes every `step`th quiet key without a context, which adds a sibling in that mode.
fn put_quiet(node: &Node, mode: &str, step: usize) {
    let lines = (0..QUIET_KEYS).step_by(step).map(|number| {
        let mut line = quiet("put", number);
        line["value"] = json!(format!("{step}:{number:0200}"));
        line["content_type"] = json!(format!("text/x-{step}"));
        if number % 3 == 0 {
            line["ttl"] = json!(format!("{step}h"));
        }
        line
    });
    batch(node, mode, &lines.collect::<Vec<_>>());
}

/// Returns the sorted values of a reply, with their metadata.
pub(super) fn values(reply: &Value) -> Vec<Value> {
    let siblings = reply["siblings"]
        .as_array()
        .map_or(std::slice::from_ref(reply), Vec::as_slice);
    let fields = |value: &Value| {
        json!(["value", "content_type", "expires_ms", "encoding"].map(|name| &value[name]))
    };
    let mut values: Vec<Value> = siblings.iter().map(fields).collect();
    values.sort_by_key(Value::to_string);
    values
}

fn round_of(value: &Value) -> Option<u64> {
    let mut text = value[0].as_str()?.as_bytes().to_vec();
    if value[3] == "base64" {
        text = STANDARD.decode(text).ok()?;
    }
    serde_json::from_slice(&text).ok()
}

fn read_quiet(node: &Node, mode: &str) -> Vec<Vec<Value>> {
    let gets: Vec<Value> = (0..QUIET_KEYS).map(|number| quiet("get", number)).collect();
    batch(node, mode, &gets).iter().map(values).collect()
}

/// Sends a write that replaces what the key holds. Returns whether it was acknowledged.
fn replace(node: SocketAddr, mut write: Request) -> bool {
    let read = match http::send(node, &Request::get(write.target()), REQUEST_MAX) {
        Ok(read) if read.status < 500 => read,
        _ => return false,
    };
    if let Some(context) = read
        .header("x-torc-context")
        .filter(|_| write.target().contains("siblings"))
    {
        write = write.header("x-torc-context", context);
    }
    http::send(node, &write, REQUEST_MAX).is_ok_and(|response| response.status == 204)
}

/// Writes round numbers to the busy keys until the returned counter of completed rounds is dropped.
fn start_load(node: SocketAddr) -> Arc<AtomicU64> {
    let completed = Arc::new(AtomicU64::new(0));
    let counter = Arc::downgrade(&completed);
    thread::spawn(move || {
        while let Some(counter) = counter.upgrade() {
            let round = counter.load(Ordering::SeqCst) + 1;
            let put = |mode, key| {
                replace(
                    node,
                    Request::put(&format!("/kv/{mode}/busy-{key}"), round.to_string()),
                )
            };
            if MODES
                .iter()
                .all(|mode| (0..BUSY_KEYS).all(|key| put(mode, key)))
            {
                counter.store(round, Ordering::SeqCst);
            }
            thread::sleep(Duration::from_millis(100));
        }
    });
    completed
}

#[test]
fn a_backup_under_load_and_faults_restores_into_one_node_and_five() {
    let directory = TempDir::new().unwrap();
    let dest = directory.path().display();
    let mut cluster = start(3);
    let node = &cluster.nodes[0];
    for mode in MODES {
        ok(&cluster, &format!("bucket create {mode} --conflict {mode}"));
        put_quiet(node, mode, 1);
    }
    ok(&cluster, &format!("backup create {dest}"));
    for mode in MODES {
        put_quiet(node, mode, 2);
        for number in (0..QUIET_KEYS).step_by(11) {
            let delete = Request::delete(&format!("/kv/{mode}/quiet-{number}"));
            wait::until("a delete", TIMEOUT, || {
                replace(node.http, delete.clone())
                    .then_some(())
                    .ok_or("failed")
            });
        }
    }
    let expected: Vec<_> = MODES.iter().map(|mode| read_quiet(node, mode)).collect();
    let seed = node.peer;
    let rounds = start_load(node.http);
    let first = wait::until("two rounds", TIMEOUT, || {
        Some(rounds.load(Ordering::SeqCst))
            .filter(|&round| round >= 2)
            .ok_or("fewer")
    });

    let rate = 5 * MODES.len();
    let mut backup = process::spawn(torc(
        &cluster,
        &format!("backup create {dest} --rate {rate}KiB"),
    ));
    wait::until("the backup to start", TIMEOUT, || {
        fs::read_dir(directory.path().join("partial"))
    });
    // Pause the backup so that it cannot finish before the faults begin, however slow the machine is.
    let pid = Pid::from_raw(backup.id().cast_signed());
    kill(pid, Signal::SIGSTOP).unwrap();
    cluster.add().launch(&Formation::Join(vec![seed]));
    wait::until("the join to begin", TIMEOUT, || {
        let node = &cluster.nodes[0];
        (node.is_changing()? || node.members()?.len() == 4)
            .then_some(())
            .ok_or("three members".to_owned())
    });
    cluster.nodes[1].kill();
    assert!(
        backup.try_wait().unwrap().is_none(),
        "the backup finished before the faults"
    );
    kill(pid, Signal::SIGCONT).unwrap();
    let output = backup.wait_with_output().unwrap();
    assert!(output.status.success(), "{output:?}");
    let last = rounds.load(Ordering::SeqCst) + 1;
    drop(rounds);
    drop(cluster);

    for size in [1, 5] {
        let cluster = start(size);
        let node = &cluster.nodes[size - 1];
        ok(&cluster, &format!("restore {dest} --yes"));
        for (mode, expected) in MODES.iter().zip(&expected) {
            for (number, found) in read_quiet(node, mode).iter().enumerate() {
                assert_eq!(
                    *found, expected[number],
                    "{mode}/quiet-{number} on {size} node(s)"
                );
            }
            for key in 0..BUSY_KEYS {
                let reply = &batch(
                    node,
                    mode,
                    &[json!({ "op": "get", "key": format!("busy-{key}") })],
                )[0];
                let round = values(reply).iter().filter_map(round_of).max();
                assert!(
                    (Some(first)..=Some(last)).contains(&round),
                    "{mode}: {reply} outside {first}..={last}"
                );
            }
        }
    }
}

#[test]
fn a_bucket_with_weak_quorums_is_read_from_all_replicas_or_with_a_warning() {
    let mut cluster = start(3);
    ok(&cluster, "bucket create fast -r one -w one");
    ok(&cluster, "put -b fast k v -w all --deadline 30s");
    assert_eq!(
        report(&cluster, "backup create dest")["warnings"],
        json!([])
    );
    cluster.nodes[2].kill();
    cluster.nodes[0].wait_metric("torc_nodes_live", &[], |live| live < 3.0);
    let status = |target| cluster.nodes[0].ask(&Request::get(target)).unwrap().status;
    assert_eq!(
        ["/kv/fast", "/kv/fast?r=all", "/kv/fast?r=4"].map(status),
        [200, 503, 400]
    );
    let backup = report(&cluster, "backup create dest --full");
    assert_eq!(backup["keys"], 1);
    assert!(
        backup["warnings"]
            .to_string()
            .contains("`fast` was read from a majority only")
    );
}

#[test]
fn revisions_restart_above_the_backup_for_absent_keys_too() {
    // Revisions follow the clock. This is far more than the clock advances during the test.
    const BUMP: u64 = 1_000_000_000_000;
    let cluster = start(3);
    let revision = |bucket: &str, line: Value| {
        batch(&cluster.nodes[2], bucket, &[line])[0]["revision"]
            .as_u64()
            .unwrap()
    };
    let put = |key| json!({ "op": "put", "key": key, "value": "v" });
    ok(&cluster, "bucket create a --conflict linearizable");
    revision("a", put("held"));
    // The second restore starts from revisions that are ahead of the clock.
    for (from, to) in [("a", "b"), ("b", "c")] {
        let highest = revision(from, put("released"));
        batch(
            &cluster.nodes[0],
            from,
            &[json!({ "op": "delete", "key": "released" })],
        );
        ok(&cluster, &format!("backup create dest -b {from}"));
        ok(
            &cluster,
            &format!("restore dest --yes --into {to} --bump-revision {BUMP}"),
        );
        assert!(revision(to, json!({ "op": "get", "key": "held" })) > highest + BUMP);
        assert!(revision(to, put("released")) > highest + BUMP);
    }
}
