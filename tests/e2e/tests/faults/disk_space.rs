//! Removed data frees its disk space without a restart or further writes.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::process::Output;
use std::time::{Duration, Instant};

use serde_json::Value;
use torc_e2e::cluster::{Cluster, Formation, Node, Options, shown};
use torc_e2e::http::Request;
use torc_e2e::process::torc;
use torc_e2e::tmpfs::Tmpfs;
use torc_e2e::wait;
use torc_e2e::workload::{Random, is_long};

const VALUE_BYTES: u64 = 256 << 10;
/// Too small for blob files.
const SMALL_VALUE_BYTES: u64 = 15 << 10;
const TIMEOUT: Duration = Duration::from_secs(90);
/// An eighth of the default memtable and a quarter of the default reserve, so that little data fills several levels.
const CONFIG: &str = "partition_bits = 4\ndeadline = \"5s\"\n[storage]\nwrite_buffer = \"4MiB\"\nreserve = \"16MiB\"\n";

fn options() -> Options {
    Options {
        config: Some(CONFIG.to_owned()),
        ..Options::default()
    }
}

/// Does not compress.
fn value() -> Vec<u8> {
    let mut random = Random(1);
    (0..VALUE_BYTES / 8)
        .flat_map(|_| random.next_u64().to_le_bytes())
        .collect()
}

fn run(cluster: &Cluster, arguments: &str) -> Output {
    let mut command = torc(cluster.folder());
    command.args(arguments.split(' '));
    command.arg(format!("--admin={}", cluster.nodes[0].admin));
    command.output().expect("run torc")
}

#[track_caller]
fn cli(cluster: &Cluster, arguments: &str) -> String {
    let output = run(cluster, arguments);
    assert!(output.status.success(), "{arguments}: {output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn data_bytes(node: &Node) -> u64 {
    let files = fs::read_dir(node.data.join("db")).expect("list").flatten();
    let data = files.filter(|file| {
        file.path()
            .extension()
            .is_some_and(|end| end == "sst" || end == "blob")
    });
    data.filter_map(|file| Some(file.metadata().ok()?.blocks() * 512))
        .sum()
}

#[track_caller]
fn wait_for_at_most(node: &Node, most: u64) {
    let started = Instant::now();
    wait::until(
        &format!("at most {most} bytes"),
        TIMEOUT,
        || match data_bytes(node) {
            bytes if bytes <= most => Ok(()),
            bytes => Err(bytes),
        },
    );
    eprintln!("space freed after {:?}", started.elapsed());
}

/// Repeats a request until it gets one of these statuses.
#[track_caller]
fn until_status(node: &Node, request: &Request, statuses: &[u16]) -> u16 {
    wait::until(request.target(), TIMEOUT, || match node.ask(request) {
        Ok(response) if statuses.contains(&response.status) => Ok(response.status),
        other => Err(shown(other)),
    })
}

/// Writes `count` values, or until the disk is full. Returns how many were written.
fn load(node: &Node, count: u64) -> u64 {
    let value = value();
    let refused = |number: &u64| {
        let put = Request::put(&format!("/kv/big/{number}"), value.clone());
        until_status(node, &put, &[204, 507]) == 507
    };
    (0..count).find(refused).unwrap_or(count)
}

fn delete(node: &Node, numbers: std::ops::Range<u64>) {
    for number in numbers {
        until_status(node, &Request::delete(&format!("/kv/big/{number}")), &[204]);
    }
}

#[test]
fn compaction_deletes_and_a_bucket_drop_free_space() {
    let cluster = Cluster::start(1, options());
    let node = &cluster.nodes[0];
    cli(&cluster, "bucket create big");
    node.put("/kv/default/kept", "value");
    assert_eq!(load(node, 100), 100);
    let list: Value =
        serde_json::from_str(&cli(&cluster, "bucket list --output json")).expect("JSON");
    let buckets = list["buckets"].as_array().expect("buckets");
    let big = buckets.iter().find(|it| it["name"] == "big").expect("big");
    assert_eq!(big["keys"], 100);
    assert_eq!(big["bytes"].as_u64().map(|it| it / VALUE_BYTES), Some(100));
    assert!(cli(&cluster, "bucket list").contains("~100"));

    for number in 0..20 {
        node.put(&format!("/kv/big/{number}"), "smaller");
    }
    assert!(cli(&cluster, "compact").starts_with("node-1: compacted"));
    wait_for_at_most(node, 82 * VALUE_BYTES);
    let unknown = run(&cluster, "compact --bucket absent");
    assert!(!unknown.status.success());
    assert!(
        String::from_utf8_lossy(&unknown.stderr).contains("bucket `absent` does not exist"),
        "{unknown:?}"
    );

    delete(node, 20..70);
    wait_for_at_most(node, 50 * VALUE_BYTES);
    assert_eq!(node.get("/kv/big/99"), Some(value()));

    cli(&cluster, "bucket delete big --yes");
    wait_for_at_most(node, 2 * VALUE_BYTES);
    assert_eq!(node.get("/kv/default/kept"), Some(b"value".to_vec()));
}

#[test]
fn partitions_that_moved_to_a_new_node_free_space() {
    let mut cluster = Cluster::start(1, options());
    cli(&cluster, "bucket create big -n 1");
    assert_eq!(load(&cluster.nodes[0], 100), 100);
    cli(&cluster, "compact --bucket big");
    let seed = Formation::Join(vec![cluster.nodes[0].peer]);
    cluster.add().launch(&seed);
    cluster.wait_members(2);
    wait_for_at_most(&cluster.nodes[0], 85 * VALUE_BYTES);
    let expected = Some(value());
    assert!((0..100).all(|n| cluster.nodes[0].get(&format!("/kv/big/{n}")) == expected));
}

fn recovers_from_a_full_disk(remove: impl Fn(&Cluster, u64)) {
    for value_bytes in [VALUE_BYTES, SMALL_VALUE_BYTES] {
        fill_and_recover(value_bytes, &remove);
    }
}

fn fill_and_recover(value_bytes: u64, remove: impl Fn(&Cluster, u64)) {
    // The long run uses the default settings, and about 400 MiB of data.
    let long = is_long();
    let Some(disk) = Tmpfs::mount_or_skip(if long { 540 } else { 72 }) else {
        return;
    };
    let mut cluster = Cluster::empty(if long { Options::default() } else { options() });
    cluster
        .add_in("node-1", &disk.path().join("data"))
        .start(&Formation::Bootstrap);
    let node = &cluster.nodes[0];
    cli(&cluster, "bucket create big");
    node.put("/kv/default/kept", "value");
    // A running compaction fills the disk only for a while.
    let (mut written, mut accepted, value) = (0, Instant::now(), &value()[..value_bytes as usize]);
    loop {
        let put = Request::put(&format!("/kv/big/{written}"), value.to_vec());
        if until_status(node, &put, &[204, 507]) == 204 {
            (written, accepted) = (written + 1, Instant::now());
        } else if accepted.elapsed() < Duration::from_secs(2) {
            std::thread::sleep(Duration::from_millis(100));
        } else {
            break;
        }
    }
    eprintln!("full after {} MiB", (written * value_bytes) >> 20);
    disk.squeeze(if long { 60 << 20 } else { 15 << 20 }, || {
        let reports = [
            node.ask(&Request::get("/health"))?.text(),
            cli(&cluster, "status"),
        ];
        let silent = reports.into_iter().find(|it| !it.contains("`torc compact"));
        silent.map_or(Ok(()), Err)
    });

    remove(&cluster, written);
    wait_for_at_most(node, written * value_bytes / 4);
    until_status(node, &Request::put("/kv/default/new", "value"), &[204]);

    cluster.kill_all();
    cluster.restart_all();
    assert_eq!(
        cluster.nodes[0].get("/kv/default/kept"),
        Some(b"value".to_vec())
    );
    until_status(&cluster.nodes[0], &Request::get("/kv/big/0"), &[404]);
}

#[test]
fn dropping_a_bucket_frees_a_full_disk() {
    recovers_from_a_full_disk(|cluster, _| {
        wait::until("the drop", TIMEOUT, || {
            let output = run(cluster, "bucket delete big --yes");
            let gone = !cli(cluster, "bucket list").contains("big");
            gone.then_some(()).ok_or(format!("{output:?}"))
        });
    });
}

#[test]
fn deleting_keys_frees_a_full_disk() {
    recovers_from_a_full_disk(|cluster, written| delete(&cluster.nodes[0], 0..written));
}

#[test]
fn full_disk_collects_expired_values_early() {
    let Some(disk) = Tmpfs::mount_or_skip(96) else {
        return;
    };
    // A short margin, but the default `floor.interval` of 30 minutes.
    let config = Some(format!(
        "deadline_max = \"5s\"\n{CONFIG}[clock]\ndrift_max = \"2s\"\n"
    ));
    let mut cluster = Cluster::start(
        1,
        Options {
            config,
            ..Options::default()
        },
    );
    let seed = Formation::Join(vec![cluster.nodes[0].peer]);
    cluster
        .add_in("node-2", &disk.path().join("data"))
        .launch(&seed);
    cluster.wait_members(2);
    cli(&cluster, "bucket create big -n 2 -w all --ttl 1s");
    // The other node leads half of the partitions.
    let full = &cluster.nodes[1];
    assert_eq!(load(&cluster.nodes[0], 100), 100);
    assert!(data_bytes(full) > 50 * VALUE_BYTES);
    // A refused write keeps its partition's floor below the expiries, so those values must go in another way.
    disk.squeeze(15 << 20, || {
        let health = full.ask(&Request::get("/health"))?.text();
        health.contains("`torc compact").then_some(()).ok_or(health)
    });
    for number in 0..4 {
        let put = Request::put(&format!("/kv/big/refused-{number}"), value());
        let response = cluster.nodes[0].ask(&put).expect("a response");
        assert_eq!(response.status, 507, "{}", response.text());
    }
    wait::until("the expired values to be freed", TIMEOUT, || {
        disk.squeeze(15 << 20, || Ok(()));
        let bytes = data_bytes(full);
        (bytes < 10 * VALUE_BYTES).then_some(()).ok_or(bytes)
    });
}
