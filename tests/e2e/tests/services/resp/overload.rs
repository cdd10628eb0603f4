//! Crowds of legal requests, over HTTP and the Redis protocol. Nodes must stay within their memory, answer every
//! request, and keep serving other buckets.

mod commands;
mod crowd;
mod pubsub;
mod requests;
mod uploads;
mod waiting;

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};
use torc_e2e::cluster::{Node, READY_MAX};
use torc_e2e::http::{Connection, Request};
use torc_e2e::redis::{Reply, encode};
use torc_e2e::{wait, workload};

use self::commands::Scale;
use self::crowd::Crowd;
use self::requests::Load;
use self::uploads::{Uploads, is_readable_within};
use super::Nodes;

const MEMORY: u64 = 512 << 20;
/// Commands that go through a whole bucket end after `deadline_max`.
const CONFIG: &str = "memory = \"512MiB\"\ndeadline_max = \"5s\"";
/// The requests of one crowd are at most this large together.
const CROWD_BYTES: usize = 512 << 20;

/// Runs a crowd on the first node, for a test that looks at the node's metrics.
fn crowd(nodes: &Nodes, load: &Load, clients: usize, is_over: &AtomicBool) {
    let (node, uploads) = (0, &Uploads::default());
    Crowd {
        nodes,
        node,
        load,
        uploads,
    }
    .run(clients, is_over);
}

/// Ends the crowds, also when the test fails.
struct EndOnDrop<'a>(&'a AtomicBool);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Reads and writes the bucket `third` for a while, and returns the statuses.
fn quiet_requests(nodes: &[Node], time: Duration) -> Vec<u16> {
    let (began, mut statuses) = (Instant::now(), Vec::new());
    for node in nodes.iter().cycle().take_while(|_| began.elapsed() < time) {
        for request in [
            Request::put("/kv/third/k", "v"),
            Request::get("/kv/third/k"),
        ] {
            statuses.push(node.ask(&request).map_or(0, |response| response.status));
        }
        thread::sleep(Duration::from_millis(5));
    }
    statuses
}

/// Groups the loads that run at the same time.
fn into_rounds<'a>(mut loads: Vec<&'a Load>, rng: &mut StdRng) -> Vec<Vec<&'a Load>> {
    let mut rounds = Vec::new();
    while !loads.is_empty() {
        let count = if workload::is_long() {
            rng.random_range(1..=3)
        } else {
            4
        };
        rounds.push(loads.split_off(loads.len().saturating_sub(count)));
    }
    rounds
}

/// Runs a crowd of each load, and checks the outcomes, the nodes' memory and the quiet bucket.
fn run_rounds(nodes: &Nodes, rounds: Vec<Vec<&Load>>, rng: &mut StdRng) {
    let is_long = workload::is_long();
    let (mut quiet, uploads) = (Vec::new(), Uploads::of(nodes));
    let late = &AtomicUsize::new(0);
    for round in rounds {
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let _end = EndOnDrop(&is_over);
            for load in round {
                let most =
                    (CROWD_BYTES / load.requests[0].len()).min(if is_long { 400 } else { 48 });
                let (node, clients) = (rng.random_range(0..3), rng.random_range(most / 2..=most));
                let (uploads, is_over) = (&uploads, &is_over);
                scope.spawn(move || {
                    let tally = Crowd {
                        nodes,
                        node,
                        load,
                        uploads,
                    }
                    .run(clients, is_over);
                    eprintln!("{clients} × {}: {tally:?}", load.name);
                    let is_expected = |it: &String| {
                        load.outcomes.contains(&it.as_str())
                            || requests::OVERLOAD.contains(&it.as_str())
                    };
                    assert!(tally.outcomes.keys().all(is_expected), "{}", load.name);
                    late.fetch_add(tally.late + tally.disconnected, Ordering::Relaxed);
                });
            }
            quiet.extend(quiet_requests(
                &nodes.cluster.nodes,
                Duration::from_secs(if is_long { 4 } else { 2 }),
            ));
        });
        let peaks: Vec<_> = nodes
            .cluster
            .nodes
            .iter()
            .map(|it| it.usage().peak >> 20)
            .collect();
        let failed: Vec<_> = quiet
            .iter()
            .filter(|status| !matches!(status, 200 | 204))
            .collect();
        eprintln!(
            "peaks in MiB: {peaks:?}; of {} quiet requests, these failed: {failed:?}",
            quiet.len()
        );
        assert!(peaks.iter().all(|peak| peak << 20 <= MEMORY / 4 * 5));
    }
    let refused = quiet.iter().filter(|&&status| status == 429).count();
    assert_eq!(refused, 0);
    // Beside other tests, requests are late, time out and find their node not ready, whatever it does.
    if is_long {
        assert_eq!(late.load(Ordering::Relaxed), 0);
        assert!(quiet.iter().filter(|it| !matches!(it, 200 | 204)).count() * 100 < quiet.len());
    }
    // Replicas that missed writes rehash their large values at 16 MiB/s. The long form has over 1 GiB of them.
    let (began, timeout) = (Instant::now(), if is_long { "4m" } else { "30s" });
    let status = format!("status --until healthy --timeout {timeout}");
    nodes.cluster.nodes[0].assert_command(&status, 0, "healthy");
    eprintln!("healthy after {:?}", began.elapsed());
}

mod heavy {
    use super::*;

    #[test]
    fn random_crowds_stay_within_memory_and_spare_other_buckets() {
        let (mut rng, is_long) = (StdRng::seed_from_u64(workload::seed()), workload::is_long());
        let nodes = Nodes::start(3, CONFIG);
        let loads = requests::prepare(&nodes.cluster, if is_long { 256 } else { 32 });
        let mut order: Vec<_> = loads
            .iter()
            .cycle()
            .take(loads.len() * if is_long { 4 } else { 1 })
            .collect();
        order.shuffle(&mut rng);
        let rounds = into_rounds(order, &mut rng);
        run_rounds(&nodes, rounds, &mut rng);
    }

    #[test]
    fn crowds_of_any_command_stay_within_memory_and_spare_other_buckets() {
        let (mut rng, is_long) = (StdRng::seed_from_u64(workload::seed()), workload::is_long());
        // `FLUSHALL` must not reach the quiet bucket.
        let nodes = Nodes::with_buckets(3, CONFIG, "atomic,default");
        nodes.cluster.create_bucket_in_mode("third", "lww");
        let scale = Scale {
            members: 1_000,
            member_bytes: if is_long { 4_096 } else { 512 },
            value_bytes: 1 << 20,
            wait: Duration::from_secs(1),
        };
        scale.prepare(&nodes);
        let mut entries = commands::entries(&mut nodes.client());
        let flush = entries.pop().expect("an entry").load(scale);
        entries.shuffle(&mut rng);
        let drawn = entries.iter().take(if is_long { usize::MAX } else { 8 });
        let loads: Vec<_> = drawn.map(|it| it.load(scale)).collect();
        let mut rounds = into_rounds(loads.iter().collect(), &mut rng);
        rounds.extend(is_long.then(|| vec![&flush]));
        run_rounds(&nodes, rounds, &mut rng);
    }

    #[test]
    fn wide_transactions_commit_in_a_crowd_and_status_names_the_overload() {
        let nodes = Nodes::start(3, CONFIG);
        let (node, is_over) = (&nodes.cluster.nodes[0], AtomicBool::new(false));
        let load = requests::wide_transactions(100);
        thread::scope(|scope| {
            let _end = EndOnDrop(&is_over);
            scope.spawn(|| crowd(&nodes, &load, 100, &is_over));
            node.wait_command(
                "status",
                "overloaded and refuses some requests to bucket atomic",
            );
            let committed = || node.metric("torc_transactions_total", &[("result", "committed")]);
            let before = committed().expect("metrics").unwrap_or(0.0);
            node.wait_metric(
                "torc_transactions_total",
                &[("result", "committed")],
                |it| it >= before + 5.0,
            );
        });
        for node in &nodes.cluster.nodes {
            node.wait_metric("torc_transaction_keys_unsettled", &[], |it| it == 0.0);
        }
        assert!(node.get("/kv/atomic?limit=1000").is_some());
        node.wait_metric("torc_finding", &[("kind", "overloaded")], |it| it == 0.0);
    }

    #[test]
    fn listings_of_many_pages_finish_in_a_crowd() {
        let nodes = Nodes::start(3, "deadline_max = \"10m\"");
        let (node, is_over) = (&nodes.cluster.nodes[0], AtomicBool::new(false));
        let load = requests::prepare_listing(node);
        thread::scope(|scope| {
            let _end = EndOnDrop(&is_over);
            scope.spawn(|| crowd(&nodes, &load, 60, &is_over));
            let listed = [("command", "keys"), ("outcome", "ok")];
            node.wait_metric("torc_resp_commands_total", &listed, |it| it >= 5.0);
        });
    }
}

#[test]
fn first_read_of_a_short_watch_has_the_usual_deadline() {
    let nodes = Nodes::start(2, "");
    let [node, other] = &nodes.cluster.nodes[..] else {
        panic!("two nodes");
    };
    let stored = node.put("/kv/default/k", "v");
    let watch = Request::get("/kv/default/k?wait=10ms&r=2")
        .header("if-none-match", stored.header("etag").expect("an ETag"));
    let mut connection = Connection::open(node.http, READY_MAX).expect("a connection");
    other.pause();
    // The other node may answer once more before all of its threads have stopped.
    wait::until("a watch that waits for its read", READY_MAX, || {
        connection.send(&watch.encode()).expect("send");
        let is_waiting = !is_readable_within(connection.stream(), Duration::from_millis(300));
        if is_waiting {
            other.resume();
        }
        let response = connection.receive(false, READY_MAX).expect("a response");
        assert_eq!(response.status, 304, "{}", response.text());
        is_waiting
            .then_some(())
            .ok_or("an immediate response".to_owned())
    });
}

#[test]
fn waiting_consumers_of_one_bucket_leave_watches_for_another() {
    const WATCHES: usize = 16;
    let nodes = Nodes::start(1, &format!("limits.requests = {WATCHES}"));
    let node = &nodes.cluster.nodes[0];
    node.assert_command("bucket update atomic --changes 1MiB", 0, "");
    let changes = |body: String| Request::new("POST", "/kv/atomic/_changes").body(body);
    let cursor = node.ask(&changes("{}".into())).expect("a page").json()["cursor"].clone();
    let wait = |time: &str| changes(format!(r#"{{"cursor":{cursor},"wait":"{time}"}}"#));
    let mut waiting = Vec::new();
    wait::until("a refusal", READY_MAX, || {
        let mut connection = Connection::open(node.http, READY_MAX).expect("a connection");
        connection.send(&wait("5m").encode()).expect("send");
        waiting.push(connection);
        let status = node.ask(&wait("1ms"))?.status;
        (status == 429 && waiting.len() > WATCHES)
            .then_some(())
            .ok_or(status.to_string())
    });
    let stored = node.put("/kv/default/k", "v");
    let watch = Request::get("/kv/default/k?wait=10ms")
        .header("if-none-match", stored.header("etag").expect("an ETag"));
    assert_eq!(node.ask(&watch).expect("a response").status, 304);
}

#[test]
fn stalled_reader_of_a_batch_delays_no_other_read() {
    let nodes = Nodes::start(1, "limits.header_timeout = \"10m\"");
    let node = &nodes.cluster.nodes[0];
    let get = |number| format!(r#"{{"op":"get","key":"{number}"}}"#) + "\n";
    for number in 0..24 {
        node.put(
            &format!("/kv/default/{number}?deadline=20s"),
            vec![b'v'; 1 << 20],
        );
    }
    let batch = Request::new("POST", "/kv/default/_batch")
        .header("content-type", "application/x-ndjson")
        .body((0..24).map(get).collect::<String>());
    let stalled: Vec<_> = (0..2)
        .map(|_| {
            let mut connection = Connection::open(node.http, READY_MAX).expect("a connection");
            connection.send(&batch.encode()).expect("send");
            connection
        })
        .collect();
    for _ in 0..20 {
        assert!(node.get("/kv/default/0?deadline=20s").is_some());
    }
    drop(stalled);
}

#[test]
fn slow_readers_get_a_whole_reply_or_a_refusal() {
    const ITEMS: usize = 2_000;
    let nodes = Nodes::start(
        1,
        "deadline_max = \"2s\"\n[limits]\nbodies = \"32MiB\"\nheader_timeout = \"10m\"",
    );
    let put = Request::put("/kv/default/k", vec![b'v'; 10_000]);
    requests::store(&nodes.cluster.nodes[0], &put);
    let command = encode(&[vec!["MGET"], vec!["k"; ITEMS]].concat());
    let mut clients: Vec<_> = (0..6).map(|_| nodes.client()).collect();
    for client in &mut clients {
        client.expect("SELECT 1 => +OK");
        client.send(&command).expect("send");
        let stream = client.drained_stream().expect("no other reply");
        assert!(is_readable_within(stream, READY_MAX));
    }
    // Longer than `deadline`, which is all that a reply outside the memory budget gets.
    thread::sleep(Duration::from_millis(2_500));
    let mut whole = 0;
    for client in &mut clients {
        match client.skim().expect("a reply") {
            Reply::List(_, items) if items.len() == ITEMS => whole += 1,
            other => assert!(other.text().starts_with("-TRYAGAIN"), "{other:?}"),
        }
        client.expect("PING => +PONG");
    }
    assert!((1..clients.len()).contains(&whole), "{whole}");
}

#[test]
fn pipeline_that_does_not_fit_gets_its_first_reply_and_a_refusal() {
    const ITEMS: usize = 2_000;
    let config = "[limits]\nbodies = \"32MiB\"\nheader_timeout = \"10m\"";
    let nodes = Nodes::start(1, config);
    nodes.cluster.nodes[0].put("/kv/default/k?deadline=20s", vec![b'v'; 10_000]);
    let read = encode(&[vec!["MGET"], vec!["k"; ITEMS]].concat());
    let mut client = nodes.client();
    client.expect("SELECT 1 => +OK");
    // The reply holds just over half of the budget, so the 16 MiB that a pipeline may have do not fit.
    let writes = encode(&["SET", "late", &"v".repeat(1 << 20)]).repeat(40);
    client.send(&[read, writes].concat()).expect("send");
    assert_eq!(client.skim().expect("a reply").items().len(), ITEMS);
    assert!(client.rest().starts_with("-TRYAGAIN"));
    assert!(nodes.cluster.nodes[0].get("/kv/default/late").is_none());
}
