//! A rolling upgrade from a released binary under quorum load, one zone at a time, with more nodes than replicas.
//! Run by `make upgrade-test`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};
use std::thread::JoinHandle;
use std::time::Duration;

use nix::sys::signal::Signal;
use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Formation, Options, READY_MAX, REQUEST_MAX, STOP_MAX};
use torc_e2e::http::{self, Request, Response};
use torc_e2e::workload::{Load, Mix, seed};
use torc_e2e::{linearize, ports, redis, wait};
use torc_ring::{ClusterVersion, Feature};

const FINALIZE: &str = "upgrade finalize --yes";
/// The zone of each node. The last three are in the region `us`, and exist only if the old binary has regions.
const ZONES: [&str; 9] = ["a", "b", "c", "a", "b", "c", "d", "e", "f"];
const EU_NODES: usize = 6;

/// What the clients know about the nodes, by their indexes. Each request holds a read lock.
#[derive(Clone, Default)]
struct Fleet(Arc<RwLock<FleetState>>);

#[derive(Default)]
struct FleetState {
    /// The nodes that get no requests, because they are stopping, down or starting.
    absent: BTreeSet<usize>,
    /// The nodes that run the old binary.
    old: BTreeSet<usize>,
    /// Whether the old binary is 0.4.0 or earlier.
    old_fails_siblings: bool,
}

impl Fleet {
    /// Waits for the requests in flight, and changes the state for all later ones.
    fn update(&self, change: impl FnOnce(&mut FleetState)) {
        change(&mut self.0.write().expect("the fleet"));
    }

    /// Returns a client of the nodes with these indexes. `listeners` has the addresses of all nodes.
    fn client(&self, listeners: &[SocketAddr], nodes: Range<usize>) -> Client {
        let nodes: Vec<_> = nodes.map(|index| (index, listeners[index])).collect();
        Client {
            fleet: self.clone(),
            nodes: nodes.into_iter().cycle(),
        }
    }

    fn client_of_all(&self, listeners: &[SocketAddr]) -> Client {
        self.client(listeners, 0..listeners.len())
    }
}

impl FleetState {
    /// Releases up to 0.4.0 forward a `siblings` write to a replica that is gone, and stop without serving those that are
    /// on their way to them.
    fn may_fail(&self, request: &Request, coordinator: usize) -> bool {
        let is_siblings_write =
            request.method() != "GET" && request.target().starts_with("/kv/carts/");
        let forwards_blindly = self.old.contains(&coordinator) && !self.absent.is_empty();
        self.old_fails_siblings
            && is_siblings_write
            && (forwards_blindly || !self.old.is_disjoint(&self.absent))
    }
}

/// Sends each request to the next running node. It retries only the failures that [`FleetState::may_fail`] excuses.
struct Client {
    fleet: Fleet,
    nodes: std::iter::Cycle<std::vec::IntoIter<(usize, SocketAddr)>>,
}

impl Client {
    fn on_next_node<T>(&mut self, run: impl FnOnce(&FleetState, usize, SocketAddr) -> T) -> T {
        let state = self.fleet.0.read().expect("the fleet");
        let next = self.nodes.find(|(index, _)| !state.absent.contains(index));
        let (index, address) = next.expect("a node");
        run(&state, index, address)
    }

    fn send(&mut self, request: &Request) -> Response {
        wait::until(request.target(), READY_MAX, || {
            self.on_next_node(|state, index, address| {
                let what = format!("{} on node-{}", request.target(), index + 1);
                let response = http::send(address, request, REQUEST_MAX).expect(&what);
                match response.status {
                    200..=300 => Ok(response),
                    503 if state.may_fail(request, index) => {
                        eprintln!("the old binary has failed {what}");
                        Err(response.text())
                    }
                    _ => panic!("{what}: {}", response.text()),
                }
            })
        })
    }

    /// Sends a command to a Redis listener, and returns the text of its reply.
    fn call(&mut self, command: &[&str]) -> String {
        self.on_next_node(|_, _, address| redis::Client::connect(address).call(command).text())
    }
}

fn post(target: &str, body: &Value) -> Request {
    let request = Request::new("POST", target).header("content-type", "application/json");
    request.body(body.to_string())
}

/// A thread that runs numbered rounds of requests and checks.
struct Rounds {
    name: &'static str,
    stop: Arc<AtomicBool>,
    thread: JoinHandle<u32>,
}

impl Rounds {
    fn start(name: &'static str, mut run: impl FnMut(u32) + Send + 'static) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let stopped = Arc::clone(&stop);
        let thread = std::thread::spawn(move || {
            let mut round = 0;
            while !stopped.load(Ordering::Relaxed) {
                round += 1;
                run(round);
                std::thread::sleep(Duration::from_millis(50));
            }
            round
        });
        Self { name, stop, thread }
    }

    fn finish(self) {
        self.stop.store(true, Ordering::Relaxed);
        let rounds = self.thread.join().expect(self.name);
        assert!(rounds > 0);
        eprintln!("{rounds} rounds of {}", self.name);
    }
}

/// Writes to the `siblings` bucket often enough that some writes are in flight whenever a node stops.
fn write_siblings(cluster: &Cluster, fleet: &Fleet) -> Rounds {
    let mut client = fleet.client_of_all(&cluster.addresses());
    Rounds::start("siblings", move |round| {
        for item in 0..10 {
            client.send(&Request::put(&format!("/kv/carts/{round}-{item}"), "v"));
        }
    })
}

/// Uses the features of 0.2.0: counters with retries, siblings, scans and blob files.
fn use_conflict_modes(cluster: &Cluster, fleet: &Fleet) -> Rounds {
    cluster.create_linearizable_bucket("atomic");
    cluster.create_bucket_in_mode("carts", "siblings");
    let mut client = fleet.client_of_all(&cluster.addresses());
    Rounds::start("every conflict mode", move |round| {
        let (number, large) = (round.to_string(), format!("{round:020000}"));
        let incr = Request::new("POST", "/kv/atomic/counter?incr=1");
        let sum = client.send(&incr.header("idempotency-key", &number));
        assert_eq!(sum.text(), number);
        for (bucket, value) in [("atomic", &number), ("carts", &number), ("default", &large)] {
            let key = format!("/kv/{bucket}/round/{round:06}");
            client.send(&Request::put(&key, value.clone()));
            assert!(client.send(&Request::get(&key)).text().contains(value));
            let scan = Request::get(&format!("/kv/{bucket}?prefix=round/"));
            let page = client.send(&scan).json();
            let keys = page["keys"].as_array().expect("keys");
            assert_eq!(keys.len(), 1, "{bucket}: {page}");
            client.send(&Request::delete(&key));
        }
    })
}

/// A consumer of a bucket's change stream. It keeps one cursor through the whole upgrade, so a gap fails the test.
struct Consumer {
    target: String,
    cursor: Value,
    values: BTreeMap<String, Value>,
}

impl Consumer {
    /// Creates a bucket with a change log and these flags, and starts following it.
    fn of_new_bucket(cluster: &Cluster, fleet: &Fleet, bucket: &str, flags: &str) -> Self {
        let create = format!("bucket create {bucket} --changes 16MiB {flags}");
        cluster.nodes[0].assert_command(&create, 0, bucket);
        for node in &cluster.nodes {
            node.wait_command("bucket list", bucket);
        }
        let target = format!("/kv/{bucket}/_changes");
        let first = fleet
            .client_of_all(&cluster.addresses())
            .send(&post(&target, &json!({})));
        Self {
            target,
            cursor: first.json()["cursor"].take(),
            values: BTreeMap::new(),
        }
    }

    /// Follows the stream until its keys and values are exactly `expected`.
    fn wait_for(&mut self, client: &mut Client, expected: &Value) {
        wait::until(&self.target, READY_MAX, || {
            let request = post(&self.target, &json!({"cursor": self.cursor}));
            let mut page = client.send(&request).json();
            for change in page["changes"].as_array().expect("changes") {
                let key = change["key"].as_str().expect("a key").to_owned();
                if change["op"] == "delete" {
                    self.values.remove(&key);
                } else {
                    self.values.insert(key, change["value"].clone());
                }
            }
            self.cursor = page["cursor"].take();
            let values = json!(self.values);
            (values == *expected).then_some(()).ok_or(values)
        });
    }
}

/// Uses the transactions of 0.3.0 across regions, and follows their changes. Each is sent twice and must apply once.
fn use_transactions(cluster: &Cluster, fleet: &Fleet) -> Rounds {
    let flags = "--conflict linearizable --replicas eu=2,us=1";
    let mut consumer = Consumer::of_new_bucket(cluster, fleet, "ledger", flags);
    let mut client = fleet.client_of_all(&cluster.addresses());
    Rounds::start("transactions", move |round| {
        let (number, debt, entry) = (round.to_string(), format!("-{round}"), format!("n{round}"));
        let transfer = json!({"ops": [
            {"op": "incr", "key": "payer", "by": -1},
            {"op": "incr", "key": "payee", "by": 1},
            {"op": "put", "key": entry, "value": "paid"},
            {"op": "delete", "key": format!("n{}", round - 1)},
        ]});
        let transfer = post("/kv/ledger/_txn", &transfer).header("idempotency-key", &number);
        client.send(&transfer);
        assert_eq!(client.send(&transfer).json()["replayed"], true);
        let gets = ["payer", "payee"].map(|key| json!({"op": "get", "key": key}));
        let snapshot = post("/kv/ledger/_txn", &json!({"ops": gets}));
        let results = client.send(&snapshot).json()["results"].take();
        assert_eq!(
            [&results[0]["value"], &results[1]["value"]],
            [&debt, &number]
        );
        let expected = json!({"payer": debt, "payee": number, entry: "paid"});
        consumer.wait_for(&mut client, &expected);
    })
}

/// Uses the regional quorums of 0.3.0: writes in one region, and reads and follows the changes in the other.
fn use_regions(cluster: &Cluster, fleet: &Fleet) -> Rounds {
    let mut consumer = Consumer::of_new_bucket(cluster, fleet, "sessions", "--replicas eu=3,us=3");
    let addresses = cluster.addresses();
    let mut clients =
        [0..EU_NODES, EU_NODES..ZONES.len()].map(|nodes| fleet.client(&addresses, nodes));
    Rounds::start("regional quorums", move |round| {
        clients.reverse();
        let ([writer, reader], number) = (&mut clients, round.to_string());
        for (w, r) in [("local", "each"), ("each", "local")] {
            let key = format!("/kv/sessions/{w}");
            writer.send(&Request::put(&format!("{key}?w={w}"), number.clone()));
            let read = reader.send(&Request::get(&format!("{key}?r={r}")));
            assert_eq!(read.text(), number, "w={w}, r={r}");
        }
        consumer.wait_for(reader, &json!({"local": number, "each": number}));
    })
}

/// Adds the round's number to a collection of each type, unless it has been added, and returns their lengths.
const APPEND_SCRIPT: &str = "
    local round, call = ARGV[1], redis.call
    if call('HSETNX', 'hash', round, round) == 1 then
        call('SADD', 'set', round)
        call('ZADD', 'zset', round, round)
        call('RPUSH', 'list', round)
        call('XADD', 'stream', round, 'round', round)
    end
    return {call('HLEN', 'hash'), call('SCARD', 'set'), call('ZCARD', 'zset'), call('LLEN', 'list'), call('XLEN', 'stream')}";

/// Uses the collections and stored scripts of 0.4.0. The first script is loaded only once, so restarted nodes must
/// find it in the cluster.
fn use_collections(listeners: &[SocketAddr], fleet: &Fleet) -> Rounds {
    let mut client = fleet.client_of_all(listeners);
    let append = client.call(&["SCRIPT", "LOAD", APPEND_SCRIPT]);
    Rounds::start("collections and scripts", move |round| {
        let lengths = client.call(&["EVALSHA", &append, "0", &round.to_string()]);
        assert_eq!(
            lengths,
            format!("[:{round} :{round} :{round} :{round} :{round}]")
        );
        let all: Vec<_> = (1..=round).map(|number| number.to_string()).collect();
        for (command, key) in [("LRANGE", "list"), ("ZRANGE", "zset")] {
            let items = client.call(&[command, key, "0", "-1"]);
            assert_eq!(items, format!("[{}]", all.join(" ")), "{key}");
        }
        let old = all[all.len() / 2].as_str();
        assert_eq!(client.call(&["HGET", "hash", old]), old);
        assert_eq!(client.call(&["SISMEMBER", "set", old]), ":1");
        let entry = client.call(&["XRANGE", "stream", old, old]);
        assert_eq!(entry, format!("[[{old}-0 [round {old}]]]"));
        // The cluster stores 512 scripts, so more would displace the first.
        let number = round % 500;
        let sha = client.call(&["SCRIPT", "LOAD", &format!("return {number}")]);
        assert_eq!(client.call(&["EVALSHA", &sha, "0"]), format!(":{number}"));
    })
}

/// Uses the consumer groups of 0.5.0. Each command goes through another node, and one entry is always pending.
fn use_consumer_groups(listeners: &[SocketAddr], fleet: &Fleet) -> Rounds {
    let mut client = fleet.client_of_all(listeners);
    let mut call = move |line: &str| client.call(&Vec::from_iter(line.split(' ')));
    assert_eq!(call("XGROUP CREATE jobs g 0 MKSTREAM"), "+OK");
    Rounds::start("consumer groups", move |round| {
        let id = format!("{round}-1");
        assert_eq!(call(&format!("XADD jobs {id} f v")), id);
        let delivered = call("XREADGROUP GROUP g first STREAMS jobs >");
        assert_eq!(delivered, format!("[[jobs [[{id} [f v]]]]]"));
        let claimed = call(&format!("XCLAIM jobs g second 0 {id} JUSTID"));
        assert_eq!(claimed, format!("[{id}]"));
        let acknowledged = call(&format!("XACK jobs g {}-1", round - 1));
        assert_eq!(acknowledged, if round == 1 { ":0" } else { ":1" });
        let pending = call("XPENDING jobs g");
        assert_eq!(pending, format!("[:1 {id} {id} [[second 1]]]"));
    })
}

/// Increments one key through several nodes at once, so that 0.5.0 sends the commands to the key's home.
fn use_a_busy_key(listeners: &[SocketAddr], fleet: &Fleet) -> Rounds {
    const EACH: usize = 5;
    let mut clients = [0..2, 2..4, 4..6].map(|nodes| fleet.client(listeners, nodes));
    let mut sum = 0;
    Rounds::start("a busy key", move |_| {
        let replies: BTreeSet<String> = std::thread::scope(|scope| {
            let threads = clients
                .each_mut()
                .map(|client| scope.spawn(|| [(); EACH].map(|()| client.call(&["INCR", "busy"]))));
            let replies = threads.into_iter().map(|it| it.join().expect("a client"));
            replies.flatten().collect()
        });
        let before = sum;
        sum += clients.len() * EACH;
        let expected = (before + 1..=sum).map(|number| format!(":{number}"));
        assert_eq!(replies, expected.collect());
    })
}

/// Checks the peer queries of 0.4.0 in both directions between the first two nodes: pub/sub, lag and events.
fn assert_queries_work(cluster: &Cluster, listeners: &[SocketAddr]) {
    for (from, to) in [(0, 1), (1, 0)] {
        let mut subscriber = redis::Client::connect(listeners[to]);
        subscriber.expect(&format!("SUBSCRIBE {to} => [subscribe {to} :1]"));
        let mut publisher = redis::Client::connect(listeners[from]);
        // Release 0.4.0 counts a node that has restarted only after its first response.
        wait::until("the subscriber to be counted", READY_MAX, || {
            let count = publisher.inline(&format!("PUBLISH {to} hello")).text();
            (count == ":1").then_some(()).ok_or(count)
        });
        let message = subscriber.receive().expect("a message");
        assert_eq!(message.text(), format!("[message {to} hello]"));

        let node = &cluster.nodes[from];
        node.assert_command("status --until synced", 0, "");
        wait::until("the events of all nodes", READY_MAX, || {
            let events = node.ask_admin(&Request::get("/events"))?.json();
            let nodes = events["nodes"].as_array().expect("nodes");
            let is_complete = nodes.iter().all(|node| node["state"] == "ok");
            is_complete.then_some(()).ok_or(events["nodes"].to_string())
        });
    }
}

fn run_load(load: &Load) {
    let goal = load.operations_so_far() + 300;
    wait::until("more operations", READY_MAX, || {
        let count = load.operations_so_far();
        if count >= goal { Ok(()) } else { Err(count) }
    });
}

/// Stops a node, or all nodes of `zone:NAME` at once.
fn stop(cluster: &mut Cluster, load: &Load, fleet: &Fleet, selection: &str) {
    let is_selected = |index: &usize| {
        selection == cluster.nodes[*index].name || selection == format!("zone:{}", ZONES[*index])
    };
    let (nodes, others): (Vec<_>, Vec<_>) = (0..cluster.nodes.len()).partition(is_selected);
    let others: Vec<_> = others.iter().map(|&it| cluster.nodes[it].http).collect();
    load.set_nodes(&others);
    let question = format!("status --safe-to-stop {selection}");
    cluster.nodes[nodes[0]].wait_command(&question, "is safe to stop");
    run_load(load);
    fleet.update(|state| state.absent.extend(&nodes));
    for &index in &nodes {
        cluster.nodes[index].signal(Signal::SIGTERM);
    }
    for &index in &nodes {
        assert!(cluster.nodes[index].wait_exit(STOP_MAX).success());
    }
    fleet.update(|state| state.old.retain(|index| !nodes.contains(index)));
}

/// Starts the stopped nodes, with the old binary if one is given.
fn start(cluster: &mut Cluster, load: &Load, fleet: &Fleet, old: Option<&PathBuf>) {
    run_load(load);
    for node in cluster.nodes.iter_mut().filter(|it| !it.is_launched()) {
        node.binary = old.cloned();
    }
    cluster.restart_all();
    fleet.update(|state| {
        let started = std::mem::take(&mut state.absent);
        if old.is_some() {
            state.old.extend(started);
        }
    });
    load.set_nodes(&cluster.addresses());
    run_load(load);
}

fn restart_each_zone(cluster: &mut Cluster, load: &Load, fleet: &Fleet) {
    for zone in BTreeSet::from_iter(&ZONES[..cluster.nodes.len()]) {
        stop(cluster, load, fleet, &format!("zone:{zone}"));
        start(cluster, load, fleet, None);
    }
}

/// Starts six nodes of the old binary and, if it has regions, three more in a second region. Also returns their Redis
/// listeners, if it has collections.
fn start_old_cluster(old: &Path, supports: impl Fn(Feature) -> bool) -> (Cluster, Vec<SocketAddr>) {
    let has_regions = supports(Feature::Regions);
    let mut listeners = Vec::new();
    let mut cluster = Cluster::empty(Options {
        config: has_regions.then(|| "partition_bits = 5\n".to_owned()),
        ..Options::default().default_deadline()
    });
    let size = if has_regions { ZONES.len() } else { EU_NODES };
    for (index, zone) in ZONES.into_iter().enumerate().take(size) {
        let node = cluster.add();
        node.options.arguments.push(format!("--zone={zone}"));
        node.binary = Some(old.to_owned());
        if has_regions {
            let flags = ["--region", ["eu", "us"][index / EU_NODES]];
            node.options.arguments.extend(flags.map(str::to_owned));
        }
        if supports(Feature::Collections) {
            let listener = ports::free();
            listeners.push(listener);
            // Not an argument, because the node that joins at the end copies those.
            let variable = ("TORC_RESP".to_owned(), listener.to_string());
            node.options.environment.push(variable);
            // With this size, the collections have pages after a few rounds.
            let flags = ["--resp-buckets=redis", "--set=collection_page_bytes=256B"];
            node.options.arguments.extend(flags.map(str::to_owned));
        }
    }
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
    cluster.form(&peers);
    (cluster, listeners)
}

#[test]
fn a_rolling_upgrade_with_a_rollback_loses_no_write_and_fails_no_request() {
    let old = PathBuf::from(std::env::var_os("TORC_OLD_BIN").expect("run `make upgrade-test`"));
    let version: u32 = std::env::var("TORC_OLD_CLUSTER_VERSION")
        .expect("run `make upgrade-test`")
        .parse()
        .expect("a number");
    let supports = |feature: Feature| ClusterVersion(version) >= feature.version();
    let (mut cluster, listeners) = start_old_cluster(&old, supports);
    let fleet = Fleet::default();
    fleet.update(|state| {
        state.old.extend(0..cluster.nodes.len());
        state.old_fails_siblings = !supports(Feature::AbsentMembers);
    });
    let mut rounds = Vec::new();
    if supports(Feature::BlobFiles) {
        rounds.push(use_conflict_modes(&cluster, &fleet));
        rounds.push(write_siblings(&cluster, &fleet));
    }
    if supports(Feature::Regions) {
        rounds.extend([
            use_transactions(&cluster, &fleet),
            use_regions(&cluster, &fleet),
        ]);
    }
    if supports(Feature::Collections) {
        rounds.push(use_collections(&listeners, &fleet));
    }
    if supports(Feature::ConsumerGroups) {
        rounds.push(use_consumer_groups(&listeners, &fleet));
        rounds.push(use_a_busy_key(&listeners, &fleet));
    }
    let mix = Mix {
        clients: 4,
        keys: 500,
        pace: Duration::from_millis(15),
        ..Mix::default()
    };
    let load = Load::start(&cluster.addresses(), &mix, seed());

    if version == 1 {
        cluster.nodes[0].assert_command(FINALIZE, 1, "an upgraded node");
    }
    restart_each_zone(&mut cluster, &load, &fleet);
    // No failure is excused now, although the cluster still has its old version.
    restart_each_zone(&mut cluster, &load, &fleet);
    let status = cluster.nodes[0].ask_admin(&Request::get("/upgrade"));
    let status = status.expect("a response").json();
    assert_eq!(status["cluster_version"], version);
    // Without a newer cluster version there is nothing to finalize, and the old binary is never refused.
    let has_new_formats = status["newest_version"] != version;

    // The old binary must also read a config that the new one has written.
    cluster.nodes[1].assert_command("bucket create mixed", 0, "mixed");
    stop(&mut cluster, &load, &fleet, "node-2");
    cluster.nodes[0].assert_command("status --safe-to-stop zone:c", 1, "no quorum");
    if has_new_formats {
        cluster.nodes[0].assert_command(FINALIZE, 1, "`node-2` is unreachable");
    }
    start(&mut cluster, &load, &fleet, Some(&old));
    if supports(Feature::Collections) {
        assert_queries_work(&cluster, &listeners);
    }
    if has_new_formats {
        cluster.nodes[0].assert_command("upgrade status", 0, "is waiting for node-2");
        cluster.nodes[0].assert_command(FINALIZE, 1, "`node-2` supports cluster version");
    }
    stop(&mut cluster, &load, &fleet, "node-2");
    start(&mut cluster, &load, &fleet, None);
    let health = cluster.nodes[0].assert_command("status --until healthy", 0, "healthy");
    assert_eq!(
        health.contains("not finalized"),
        has_new_formats,
        "{health}"
    );
    cluster.nodes[0].assert_command(FINALIZE, 0, ": finalized");

    if has_new_formats {
        stop(&mut cluster, &load, &fleet, "node-3");
        cluster.nodes[2].binary = Some(old.clone());
        let verb = if version == 1 { "knows" } else { "supports" };
        cluster.nodes[2].assert_exits(&Formation::Known, &format!("{verb} format {version}"));
        start(&mut cluster, &load, &fleet, None);
    }

    let seen = load.finish_reading(&cluster.addresses());
    assert_eq!(seen.failures_count, 0, "{:#?}", seen.failures);
    linearize::check(&seen.operations).unwrap_or_else(|violation| panic!("{violation}"));
    rounds.into_iter().for_each(Rounds::finish);
    eprintln!("{} operations, none failed", seen.succeeded());

    let join = Formation::Join(cluster.nodes.iter().map(|node| node.peer).collect());
    let arguments = cluster.nodes[0].options.arguments.clone();
    let joiner = cluster.add();
    (joiner.binary, joiner.options.arguments) = (Some(old), arguments);
    if has_new_formats {
        joiner.assert_exits(&join, "the cluster is at version");
    } else {
        joiner.start(&join);
    }
}
