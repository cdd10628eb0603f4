//! Consumers of the change stream during faults and ring changes.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::Child;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use torc_client::{Client, ClientConfig, Mirror, Routing};
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use torc_e2e::http::{self, Request};
use torc_e2e::process::{spawn, torc};
use torc_e2e::proxy::{Link, Network};
use torc_e2e::wait;
use torc_e2e::workload::{is_long, seed};
use torc_protocol::context::parse_etag;

const MODES: [&str; 3] = ["lww", "siblings", "linearizable"];
/// Floors follow writes after about 4 s.
const CONFIG: &str = "partition_bits = 3\ndeadline = \"2s\"\ndeadline_max = \"2s\"\n[clock]\ndrift_warn = \"500ms\"\ndrift_max = \"1s\"\n[floor]\ninterval = \"1s\"\n";

/// The sorted values of each key. A value is the number of its write.
type Contents = BTreeMap<String, Vec<u64>>;

fn options() -> Options {
    Options {
        config: Some(CONFIG.to_owned()),
        ..Options::default()
    }
}

/// Writes and deletes through changing nodes. Most keys are soon left alone, so that a missed change stays visible.
struct Writer {
    nodes: Mutex<Vec<SocketAddr>>,
    acknowledged: AtomicU64,
    is_stopped: AtomicBool,
}

impl Writer {
    fn run(&self) {
        let numbers = (0_u64..).take_while(|_| !self.is_stopped.load(Ordering::Relaxed));
        for number in numbers {
            let step = number / 3;
            let target = |key| format!("/kv/{}/k{key}?deadline=500ms", MODES[number as usize % 3]);
            let request = match step % 4 {
                0 => Request::put(&target(step % 40), number.to_string()),
                1 if step % 8 == 1 => Request::delete(&target(step.saturating_sub(6))),
                _ => Request::put(&target(step), number.to_string()),
            };
            let nodes = self.nodes.lock().expect("a lock").clone();
            let node = nodes[(number ^ seed()) as usize / 2 % nodes.len()];
            if http::send(node, &request, Duration::from_secs(2)).is_ok_and(|it| it.status == 204) {
                self.acknowledged.fetch_add(1, Ordering::Relaxed);
            }
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// Waits for further acknowledged writes through these nodes.
    fn write_through(&self, cluster: &Cluster, nodes: &[usize]) {
        let addresses = nodes.iter().map(|&node| cluster.nodes[node].http);
        *self.nodes.lock().expect("a lock") = addresses.collect();
        let count = || self.acknowledged.load(Ordering::Relaxed);
        let target = count() + if is_long() { 1_000 } else { 24 };
        wait::until("acknowledged writes", 10 * READY_MAX, || {
            (count() >= target).then_some(()).ok_or(count())
        });
    }
}

/// Stops the writer, also if the test panics.
struct StopOnDrop<'a>(&'a Writer);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_stopped.store(true, Ordering::Relaxed);
    }
}

/// One `torc changes --follow` for each bucket, appending to a file.
#[derive(Default)]
struct Consumers(Vec<Child>);

impl Consumers {
    /// Kills them, and resumes through this node.
    fn move_to(&mut self, cluster: &Cluster, node: usize) {
        self.kill();
        for mode in MODES {
            let path = cluster.folder().join(format!("{mode}.jsonl"));
            let lines = File::options().append(true).create(true).open(path);
            let mut command = torc(cluster.folder());
            command
                .args([
                    "changes",
                    "--follow",
                    "--deadline=2s",
                    "-b",
                    mode,
                    "--cursor-file",
                    mode,
                ])
                .args(["--node", &cluster.nodes[node].http.to_string()])
                .current_dir(cluster.folder())
                .stdout(lines.expect("a file"));
            self.0.push(spawn(command));
        }
    }

    fn kill(&mut self) {
        for mut child in self.0.drain(..) {
            child.kill().expect("a child");
            assert_eq!(
                child.wait().expect("a child").code(),
                None,
                "a consumer gave up"
            );
        }
    }
}

fn number(bytes: &[u8]) -> u64 {
    String::from_utf8_lossy(bytes).parse().expect("a number")
}

fn sorted(mut values: Vec<u64>) -> Vec<u64> {
    values.sort_unstable();
    values
}

/// Applies the printed lines as a bucket would, and checks that no register returns to an earlier write.
fn printed(cluster: &Cluster, mode: &str) -> Contents {
    let text = fs::read_to_string(cluster.folder().join(format!("{mode}.jsonl"))).expect("lines");
    let (mut contents, mut history) = (Contents::new(), Contents::new());
    for line in text
        .split_inclusive('\n')
        .filter(|line| line.ends_with('\n'))
    {
        let line: Value = serde_json::from_str(line).expect("JSON");
        let key = line["key"].as_str().expect("a key").to_owned();
        let Some(value) = line["value"].as_str().map(|it| number(it.as_bytes())) else {
            contents.remove(&key);
            continue;
        };
        let values = contents.entry(key.clone()).or_default();
        if mode != "siblings" {
            let earlier = history.entry(key).or_default();
            let is_old = earlier.contains(&value) && *values != [value];
            assert!(!is_old, "{mode}: {line} after {earlier:?}, then {values:?}");
            earlier.push(value);
            values.clear();
        }
        values.push(value);
        values.sort_unstable();
    }
    contents
}

fn mirrored(mirror: &Mirror) -> Contents {
    let entries = mirror.snapshot().expect("a running mirror").into_iter();
    let entry = |(key, values): (bytes::Bytes, Vec<torc_client::Value>)| {
        let values = values.iter().map(|value| number(&value.bytes)).collect();
        (String::from_utf8_lossy(&key).into_owned(), sorted(values))
    };
    entries.map(entry).collect()
}

async fn stored(client: &Client, mode: &str) -> Result<Contents, torc_client::Error> {
    let (mut contents, mut options) = (Contents::new(), torc_client::ScanOptions::default());
    (options.values, options.r) = (true, Some(torc_client::Quorum::All));
    loop {
        let page = client.scan(mode, &options).await?;
        for key in page.keys {
            let values = key.values.iter().map(|value| number(value)).collect();
            contents.insert(key.entry.listed.key, sorted(values));
        }
        options.cursor = page.cursor;
        if options.cursor.is_none() {
            return Ok(contents);
        }
    }
}

fn inject_faults(
    cluster: &mut Cluster,
    network: &Network,
    writer: &Writer,
    consumers: &mut Consumers,
) {
    let _stop = StopOnDrop(writer);
    writer.write_through(cluster, &[0, 1, 2]);

    cluster.nodes[0].kill();
    writer.write_through(cluster, &[1, 2]);
    consumers.move_to(cluster, 1);
    cluster.nodes[0].start(&Formation::Known);
    cluster.wait_members(3);

    let cut = Link {
        cut: true,
        ..Link::default()
    };
    for (from, to) in [(1, 0), (1, 2), (0, 1), (2, 1)] {
        network.set(from, to, cut);
    }
    writer.write_through(cluster, &[0, 2]);
    consumers.move_to(cluster, 2);
    network.set_all(Link::default());
    cluster.wait_members(3);

    let join = Formation::Join(vec![network.front(2)]);
    cluster.nodes[3].start(&join);
    cluster.wait_members(4);
    consumers.move_to(cluster, 3);
    writer.write_through(cluster, &[1, 2, 3]);

    cluster.nodes[2].assert_command("ring leave node-1 --yes", 0, "");
    assert!(cluster.nodes[0].wait_exit(READY_MAX).success());
    cluster.wait_members(3);
    writer.write_through(cluster, &[1, 2, 3]);

    cluster.nodes[1].kill();
    consumers.kill();
    writer.write_through(cluster, &[2, 3]);
    cluster.nodes[2].wait_metric("torc_nodes_live", &[], |live| live < 3.0);
    let replace = "--replace=node-2".to_owned();
    cluster.nodes[4].options.arguments.push(replace);
    cluster.nodes[4].start(&join);
    cluster.wait_members(3);
    consumers.move_to(cluster, 4);
    writer.write_through(cluster, &[2, 3, 4]);
}

#[test]
fn mirrors_equal_their_buckets_after_faults_and_ring_changes() {
    let mut cluster = Cluster::empty(options());
    let network = Network::start(&[(); 5].map(|()| cluster.add().peer), seed());
    for (index, node) in cluster.nodes.iter_mut().enumerate() {
        let advertise = format!("--advertise-peer={}", network.front(index));
        node.options.arguments.push(advertise);
    }
    let spare = cluster.nodes.split_off(3);
    cluster.form(&[0, 1, 2].map(|node| network.front(node)));
    cluster.nodes.extend(spare);
    for mode in MODES {
        let create = format!("bucket create {mode} --conflict {mode} --changes 16MiB");
        cluster.nodes[0].assert_command(&create, 0, "");
    }
    for node in &cluster.nodes[..3] {
        node.wait_command("bucket list", "linearizable");
    }

    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let mut config = ClientConfig::new(cluster.addresses().iter().map(ToString::to_string));
    config.routing = Routing::InOrder;
    let client = Client::new(config).expect("a client");
    let mirrors = MODES.map(|mode| runtime.block_on(client.mirror(mode, "")).expect("a mirror"));
    let mut consumers = Consumers::default();
    consumers.move_to(&cluster, 0);
    wait::until("the first cursors", READY_MAX, || {
        let is_saved = |mode| cluster.folder().join(mode).exists();
        MODES.into_iter().all(is_saved).then_some(()).ok_or("none")
    });
    let writer = Writer {
        nodes: Mutex::new(vec![cluster.nodes[0].http]),
        acknowledged: AtomicU64::new(0),
        is_stopped: AtomicBool::new(false),
    };
    thread::scope(|scope| {
        scope.spawn(|| writer.run());
        inject_faults(&mut cluster, &network, &writer, &mut consumers);
    });

    for (mode, mirror) in MODES.into_iter().zip(&mirrors) {
        wait::slowly_until("equal copies", READY_MAX, || {
            let stored = runtime.block_on(stored(&client, mode));
            let stored = stored.map_err(|error| error.to_string())?;
            assert!(stored.len() >= 10, "{mode}: {stored:?}");
            let copies = [
                ("mirror", mirrored(mirror)),
                ("file", printed(&cluster, mode)),
            ];
            match copies.iter().find(|(_, copy)| *copy != stored) {
                Some((name, copy)) => {
                    Err(format!("{mode}: the {name} has {copy:?}, not {stored:?}"))
                }
                None => Ok(()),
            }
        });
    }
    consumers.kill();
}

/// Returns the keys of all pages after `cursor`, and the next cursor.
pub(super) fn catch_up(node: &Node, cursor: &Value) -> (Vec<Value>, Value) {
    let (mut keys, mut cursor) = (Vec::new(), cursor.clone());
    wait::until("the last page", READY_MAX, || {
        let request = Request::new("POST", "/kv/b/_changes");
        let response = node.ask(&request.body(json!({ "cursor": cursor }).to_string()))?;
        assert!(matches!(response.status, 200 | 503), "{}", response.text());
        let page = response.json();
        let changes = page["changes"].as_array().ok_or(response.text())?;
        keys.extend(changes.iter().map(|change| change["key"].clone()));
        cursor = page["cursor"].clone();
        (page["more"] == false).then_some(()).ok_or(response.text())
    });
    keys.dedup();
    (keys, cursor)
}

#[test]
fn a_join_does_not_replay_the_bucket() {
    let mut cluster = Cluster::start(2, options());
    let node = &cluster.nodes[0];
    node.assert_command("bucket create b --changes 16MiB", 0, "");
    let write = |number| {
        let key = format!("old-{number}");
        let response = node.put(&format!("/kv/b/{key}?w=all"), "v");
        let digest = response.header("etag").and_then(parse_etag);
        (key, digest.expect("an ETag").version.hlc.micros())
    };
    // A floor stops rising once it has passed the last write of its own partition.
    for (key, written_at) in (0..100).map(write).collect::<Vec<_>>() {
        wait::slowly_until("the floors to pass the keys", READY_MAX, || {
            let verified =
                node.ask_admin(&Request::get(&format!("/ring/verify?bucket=b&key={key}")))?;
            let owners = verified.json()["owners"].clone();
            let is_past = |index: usize| owners[index]["floor_micros"].as_u64() >= Some(written_at);
            (is_past(0) && is_past(1))
                .then_some(())
                .ok_or(owners.to_string())
        });
    }
    let (_, cursor) = catch_up(node, &Value::Null);
    node.put("/kv/b/recent", "v");

    let join = Formation::Join(vec![node.peer]);
    cluster.add().start(&join);
    cluster.wait_members(3);
    assert_eq!(catch_up(&cluster.nodes[2], &cursor).0, ["recent"]);
}
