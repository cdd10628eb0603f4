//! Asynchronous writes: each accepted write takes effect exactly once, despite broker and worker failures.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::thread;
use std::time::{Duration, Instant};

use torc_e2e::cluster::{Cluster, Formation, Node, Options, REQUEST_MAX};
use torc_e2e::http::{self, Request};
use torc_e2e::services::beside::Worker;
use torc_e2e::services::rabbit::Rabbit;
use torc_e2e::workload::is_long;
use torc_e2e::{ports, wait};

use super::oversized;
use super::support::{
    WAIT_MAX, config, declare_as_0_3_0, enqueue, location, publish, put_async, state,
    wait_connected, wait_drained, wait_state,
};

#[test]
fn queued_writes_take_effect_once_despite_failures() {
    if torc_e2e::lacks(&["rabbitmq-server"]) {
        return;
    }
    let mut rabbit = Rabbit::start(1);
    let config = config(&rabbit, "");
    let mut cluster = Cluster::start(3, Options::with_config(&config));
    cluster.nodes.iter().for_each(wait_connected);
    // An older node can still connect during a rolling upgrade.
    declare_as_0_3_0(rabbit.addresses()[0], 1_000_000);
    let mut worker = worker_applies_a_queued_write_and_all_nodes_report_it(&cluster, &config);
    legacy_clients_use_the_queue(&cluster.nodes[0], &cluster.nodes[1]);
    accepted_writes_survive_failures(&mut rabbit, &mut cluster, &mut worker, &config);
    poison_goes_to_the_dead_letters(&rabbit, &cluster.nodes[0], &worker);
    write_states_survive_a_restart_of_all_nodes(&mut cluster);
    worker_shuts_down_gracefully(worker);
}

fn start_worker(cluster: &Cluster, config: &str) -> Worker {
    let nodes = cluster.addresses();
    Worker::start(cluster.folder(), config, &nodes, &["--prefetch", "32"])
}

/// Returns the worker, which it starts.
fn worker_applies_a_queued_write_and_all_nodes_report_it(
    cluster: &Cluster,
    config: &str,
) -> Worker {
    let [one, two, three] = &cluster.nodes[..] else {
        unreachable!("three nodes")
    };

    // Without a worker, an accepted write is pending on every node.
    let request = put_async("/kv/default/k?ttl=1h", "v").header("content-type", "text/x-test");
    let accepted = one.ask(&request).unwrap_or_else(|error| panic!("{error}"));
    let at = location(&accepted).unwrap_or_else(|| panic!("{accepted:?}"));
    assert_eq!(accepted.header("preference-applied"), Some("respond-async"));
    for node in &cluster.nodes {
        assert_eq!(state(node, &at)["state"], "pending");
        assert_eq!(node.get("/kv/default/k"), None, "nothing is stored yet");
    }
    let worker = start_worker(cluster, config);
    let status = wait_state(two, &at, "applied");
    assert_eq!(
        (&status["superseded"], &status["key"]),
        (&false.into(), &"k".into())
    );
    let read = three.ask(&Request::get("/kv/default/k"));
    let read = read.unwrap_or_else(|error| panic!("{error}"));
    assert_eq!((read.status, read.text().as_str()), (200, "v"));
    assert_eq!(read.header("content-type"), Some("text/x-test"));
    assert_eq!(
        read.header("etag"),
        accepted.header("etag"),
        "the version assigned on acceptance"
    );

    // A later deletion supersedes the queued write, and an unknown ID gets 404.
    let deletion = Request::delete("/kv/default/k").header("prefer", "respond-async");
    let deleted = two.ask(&deletion).unwrap_or_else(|error| panic!("{error}"));
    let deleted = location(&deleted).unwrap_or_else(|| panic!("{deleted:?}"));
    wait_state(three, &deleted, "applied");
    assert_eq!(one.get("/kv/default/k"), None);
    assert_eq!(state(one, &at)["superseded"], true);
    for bad in ["/writes/AQAA", "/writes/%00", "/writes/"] {
        let response = one
            .ask(&Request::get(bad))
            .unwrap_or_else(|e| panic!("{e}"));
        assert_eq!(response.status, 404, "{bad}");
        response
            .check_problem()
            .unwrap_or_else(|error| panic!("{bad}: {error}"));
    }
    worker
}

fn write_states_survive_a_restart_of_all_nodes(cluster: &mut Cluster) {
    let one = &cluster.nodes[0];
    let survivor = one
        .ask(&put_async("/kv/default/again", "1"))
        .unwrap_or_else(|error| panic!("{error}"));
    let survivor = location(&survivor).unwrap_or_else(|| panic!("{survivor:?}"));
    wait_state(one, &survivor, "applied");
    cluster.kill_all();
    cluster.restart_all();
    assert_eq!(state(&cluster.nodes[2], &survivor)["state"], "applied");
}

fn legacy_clients_use_the_queue(one: &Node, two: &Node) {
    let body = r#"{"data":{"key":"old","value":"client"}}"#;
    let put = one
        .ask(&Request::put("/kv", body))
        .unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(
        (put.status, put.text().as_str()),
        (202, r#"{"detail":"queued"}"#)
    );
    wait::until("the legacy write", WAIT_MAX, || {
        let got = two.ask(&Request::get("/kv?key=old"))?;
        let expected = serde_json::json!({"data": {"value": "client", "source": "database"}});
        if got.json() == expected {
            Ok(())
        } else {
            Err(got.text())
        }
    });
    let delete = two
        .ask(&Request::delete("/kv?key=old"))
        .unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(
        (delete.status, delete.text().as_str()),
        (202, r#"{"detail":"queued"}"#)
    );
    wait::until("the legacy deletion", WAIT_MAX, || {
        let got = one.ask(&Request::get("/kv?key=old"))?;
        if got.status == 404 {
            Ok(())
        } else {
            Err(got.text())
        }
    });
    let gone = two
        .ask(&Request::delete("/kv?key=old"))
        .unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(
        (gone.status, gone.text().as_str()),
        (404, r#"{"detail":"Key not found"}"#)
    );
    let bad = one
        .ask(&Request::put("/kv", r#"{"data":{"key":"k"}}"#))
        .unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(
        (bad.status, bad.text().as_str()),
        (400, r#"{"detail":"key & value required"}"#)
    );
}

fn poison_goes_to_the_dead_letters(rabbit: &Rabbit, node: &Node, worker: &Worker) {
    let broker = rabbit.addresses()[0];
    for poison in [&b""[..], b"no queued write", &[1; 100]] {
        publish(broker, poison);
    }
    wait::slowly_until("dead letters", WAIT_MAX, || {
        match node.metric("torc_queue_dead", &[])? {
            Some(dead) if dead >= 3.0 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    let poison = worker.metric("torc_worker_messages_total{result=\"poison\"}");
    assert_eq!(poison, 3, "each was tried once");
}

fn broker_outage_fails_only_asynchronous_writes(rabbit: &mut Rabbit, cluster: &Cluster) {
    let node = &cluster.nodes[0];
    rabbit.stop(0);
    let refused = wait::until("the outage to be detected", WAIT_MAX, || {
        let response = node.ask(&put_async("/kv/default/away", "1"))?;
        let kind = response.json()["type"].clone();
        if kind == "urn:torc:problem:queue-away" {
            Ok(response)
        } else {
            Err(response.text())
        }
    });
    assert_eq!(refused.status, 503);
    assert!(refused.header("retry-after").is_some(), "{refused:?}");
    let document = refused.check_problem().unwrap_or_else(|e| panic!("{e}"));
    assert_eq!(document["outcome"], "not-written");
    // The deadline is longer than the client's timeout, so a node that waited for the broker would not respond.
    let legacy =
        Request::put("/kv", r#"{"data":{"key":"a","value":"b"}}"#).header("x-torc-deadline", "50s");
    let legacy = node.ask(&legacy).unwrap_or_else(|error| panic!("{error}"));
    assert_eq!(legacy.status, 503);
    assert!(legacy.json()["detail"].is_string(), "{}", legacy.text());
    // Other requests are unaffected.
    node.put("/kv/default/direct", "1");
    assert_eq!(node.get("/kv/default/direct").as_deref(), Some(&b"1"[..]));
    let health = node
        .ask(&Request::get("/health"))
        .unwrap_or_else(|e| panic!("{e}"));
    assert_eq!(health.status, 200);
    assert_eq!(health.json()["components"]["queue"]["status"], "down");
    rabbit.restart(0);
    cluster.nodes.iter().for_each(wait_connected);
    wait::until("asynchronous writes again", WAIT_MAX, || {
        let response = node.ask(&put_async("/kv/default/back", "1"))?;
        if response.status == 202 {
            Ok(())
        } else {
            Err(response.text())
        }
    });
}

fn worker_shuts_down_gracefully(mut worker: Worker) {
    let live = http::send(worker.http, &Request::get("/health/live"), REQUEST_MAX);
    assert_eq!(live.map(|response| response.status).ok(), Some(200));
    worker.service.stop();
    let log = worker.service.log_end();
    assert!(log.contains("stopped"), "{log}");
    assert!(
        !log.contains("messages in flight will be redelivered"),
        "the shutdown timed out: {log}"
    );
}

/// The `queue.length` with which the queue was first declared.
const DECLARED_LENGTH: i64 = 10;

#[test]
fn queue_enforces_its_limits() {
    if torc_e2e::lacks(&["rabbitmq-server"]) {
        return;
    }
    let rabbit = Rabbit::with_settings(1, oversized::LIMIT);
    declare_as_0_3_0(rabbit.addresses()[0], DECLARED_LENGTH);
    // The first check counts messages, so it needs an empty queue. The last two leave their messages in the queue.
    expired_write_fails_and_is_dead_lettered(&rabbit);
    for length in [4 * DECLARED_LENGTH, DECLARED_LENGTH / 2] {
        new_length_applies_to_the_existing_queue(&rabbit, length as usize);
    }
    for hangs in [false, true] {
        worker_does_not_count_while_it_reaches_no_node(&rabbit, hangs);
    }
    oversized::oversized_write_gets_413_and_fails_no_other_write(&rabbit);
    oversized::concurrent_writes_get_their_own_confirmations(&rabbit);
}

fn worker_does_not_count_while_it_reaches_no_node(rabbit: &Rabbit, hangs: bool) {
    let config = config(rabbit, "");
    let mut cluster = Cluster::start(1, Options::with_config(&config));
    let later = ports::free();
    let silent = hangs.then(|| std::net::TcpListener::bind(later).expect("listen"));
    let mut worker = Worker::start(cluster.folder(), &config, &[later], &[]);
    let node = &mut cluster.nodes[0];
    wait_connected(node);
    let write = enqueue(node, "/kv/default/k");
    wait::slowly_until("the worker to leave the queue", WAIT_MAX, || {
        let health = http::send(worker.http, &Request::get("/health"), REQUEST_MAX);
        let health = health.expect("a response").text();
        health
            .contains("no node responds")
            .then_some(())
            .ok_or(health)
    });
    node.wait_command("status", "no worker, so accepted writes are not applied");
    node.stop();
    drop(silent);
    node.http = later;
    node.start(&Formation::Known);
    wait_state(node, &write, "applied");
    worker.service.stop();
}

fn expired_write_fails_and_is_dead_lettered(rabbit: &Rabbit) {
    let seconds = if is_long() { 15 } else { 6 };
    let config = config(rabbit, &format!("lifetime = \"{seconds}s\""));
    let cluster = Cluster::start(1, Options::with_config(&config));
    let node = &cluster.nodes[0];
    wait_connected(node);
    let accepted = node
        .ask(&put_async("/kv/default/late", "1"))
        .unwrap_or_else(|error| panic!("{error}"));
    let at = location(&accepted).unwrap_or_else(|| panic!("{accepted:?}"));
    // A write that no worker has consumed is unknown once its lifetime has passed.
    wait::slowly_until("the write to expire", WAIT_MAX, || {
        let response = node.ask(&Request::get(&at))?;
        if response.status == 404 {
            Ok(())
        } else {
            Err(response.text())
        }
    });
    // The failure is also reported only for that long, so poll from the start.
    let worker = Worker::launch(
        ports::free(),
        cluster.folder(),
        &config,
        &cluster.addresses(),
        &[],
    );
    let status = wait_state(node, &at, "failed");
    let reason = status["reason"].as_str().unwrap_or_default();
    assert!(reason.contains("accepted more than"), "{status}");
    assert_eq!(node.get("/kv/default/late"), None);
    wait::slowly_until("the dead letter", WAIT_MAX, || {
        match node.metric("torc_queue_dead", &[])? {
            Some(dead) if dead >= 1.0 => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    assert_eq!(
        worker.metric("torc_worker_messages_total{result=\"failed\"}"),
        1
    );
}

fn new_length_applies_to_the_existing_queue(rabbit: &Rabbit, length: usize) {
    let config = config(rabbit, &format!("length = {length}"));
    let cluster = Cluster::start(1, Options::with_config(&config));
    let node = &cluster.nodes[0];
    wait_connected(node);
    let accepted: Vec<_> = (0..length)
        .map(|number| enqueue(node, &format!("/kv/default/k{number}")))
        .collect();
    node.wait_metric("torc_queue_depth", &[], |depth| depth >= length as f64);
    let refused = node.ask(&put_async("/kv/default/more", "v"));
    let refused = refused.expect("a response").json();
    assert_eq!(refused["type"], "urn:torc:problem:queue-full", "{refused}");
    assert_eq!(refused["outcome"], "not-written");
    let mut worker = Worker::start(cluster.folder(), &config, &cluster.addresses(), &[]);
    for write in &accepted {
        wait_state(node, write, "applied");
    }
    // A graceful shutdown acknowledges them all.
    worker.service.stop();
}

/// The outcomes of writes, as their writers saw them.
#[derive(Default)]
struct Outcomes {
    /// The ETag of every accepted write, by its key and the number that it writes.
    accepted: BTreeMap<(usize, u32), String>,
    /// Writes with an unknown outcome. They may have been accepted.
    unknown: BTreeSet<(usize, u32)>,
}

/// Writes distinct numbers to this writer's own keys until `count` writes are accepted.
fn write_all(nodes: &[SocketAddr], writer: usize, count: u32) -> Outcomes {
    let mut outcomes = Outcomes::default();
    let mut clients: Vec<_> = nodes
        .iter()
        .map(|&node| http::Client::new(node, REQUEST_MAX * 6))
        .collect();
    let (mut number, mut failures) = (0_u32, 0_u32);
    while outcomes.accepted.len() < count as usize {
        number += 1;
        let key = writer * 1_000_000 + (number % 100) as usize;
        let request = put_async(&format!("/kv/default/w{key}"), number.to_string());
        let at = number as usize % clients.len();
        match clients[at].send(&request) {
            Ok(response) if response.status == 202 => {
                let etag = response.header("etag").unwrap_or("?").to_owned();
                outcomes.accepted.insert((key, number), etag);
                continue;
            }
            Ok(response) => {
                assert_eq!(response.status, 503, "{}", response.text());
                assert_eq!(
                    response.header("retry-after").is_some(),
                    response.json()["outcome"] != "unknown",
                    "{response:?}"
                );
                if response.json()["outcome"] != "not-written" {
                    outcomes.unknown.insert((key, number));
                }
            }
            Err(error) => {
                eprintln!("writer {writer}: {error}");
                outcomes.unknown.insert((key, number));
            }
        }
        failures += 1;
        assert!(
            failures < 5_000,
            "the writes of writer {writer} are no longer accepted"
        );
        thread::sleep(Duration::from_millis(50));
    }
    outcomes
}

/// Returns the number of writes: few by default, and many with `TORC_LONG=1`.
fn count() -> u32 {
    if is_long() { 100_000 } else { 1_200 }
}

/// The number of concurrent writers. Each waits for its response, so the writers are the bottleneck, not the worker.
const WRITERS: usize = 16;

/// Kills the worker and restarts the broker under load, and then kills a node.
fn accepted_writes_survive_failures(
    rabbit: &mut Rabbit,
    cluster: &mut Cluster,
    worker: &mut Worker,
    config: &str,
) {
    let per_writer = count() / WRITERS as u32;
    let nodes = cluster.addresses();
    let started = Instant::now();
    let outcomes = thread::scope(|scope| {
        let writers: Vec<_> = (0..WRITERS)
            .map(|writer| {
                let nodes = &nodes;
                scope.spawn(move || write_all(nodes, writer, per_writer))
            })
            .collect();
        let wait_applied = |count: f64| {
            wait::until("writes to be applied", WAIT_MAX, || {
                let labels = [("op", "store"), ("outcome", "ok")];
                let mut sum = 0.0;
                for node in cluster.nodes.iter().filter(|node| node.is_launched()) {
                    sum += node
                        .metric("torc_coordinator_ops_total", &labels)?
                        .unwrap_or(0.0);
                }
                if sum >= count {
                    Ok(())
                } else {
                    Err(sum.to_string())
                }
            });
        };
        // Under load, kill a worker with messages in flight, and then restart the broker.
        wait_applied(f64::from(count()) * 0.1);
        worker.service.kill();
        *worker = start_worker(cluster, config);
        wait_applied(f64::from(count()) * 0.3);
        broker_outage_fails_only_asynchronous_writes(rabbit, cluster);
        let mut all = Outcomes::default();
        for writer in writers {
            let outcomes = writer.join().unwrap_or_else(|_| panic!("a writer failed"));
            all.accepted.extend(outcomes.accepted);
            all.unknown.extend(outcomes.unknown);
        }
        all
    });
    let Outcomes { accepted, unknown } = outcomes;
    let accept_time = started.elapsed();
    // Also kill a node, after the writes were accepted.
    cluster.nodes[2].kill();
    wait_drained(&cluster.nodes[0]);
    cluster.nodes[2].start(&Formation::Known);
    cluster.wait_members(3);
    wait_drained(&cluster.nodes[0]);
    assert_eq!(accepted.len(), WRITERS * per_writer as usize);
    eprintln!(
        "{} writes accepted in {accept_time:?}, all applied after {:?}",
        accepted.len(),
        started.elapsed()
    );
    // Each key has its newest version, which was assigned when the write was accepted and not when it was applied.
    let mut newest: BTreeMap<usize, (&String, u32)> = BTreeMap::new();
    for ((key, number), etag) in &accepted {
        let entry = newest.entry(*key).or_insert((etag, *number));
        if etag > entry.0 {
            *entry = (etag, *number);
        }
    }
    for (at, (key, (etag, number))) in newest.iter().enumerate() {
        let node = &cluster.nodes[at % 3];
        wait::until("the newest version", WAIT_MAX, || {
            let read = node.ask(&Request::get(&format!("/kv/default/w{key}")))?;
            let found = read.text().parse::<u32>().unwrap_or_default();
            let expected = read.header("etag") == Some(etag) && found == *number;
            // A write with an unknown outcome may be newer than all accepted ones.
            if expected || unknown.contains(&(*key, found)) {
                Ok(())
            } else {
                Err(format!("{read:?}, wanted {etag}"))
            }
        });
    }
    let dead_letters = cluster.nodes[0].metric("torc_queue_dead", &[]);
    assert_eq!(dead_letters, Ok(Some(0.0)), "no write was dead-lettered");
    assert_eq!(
        worker.metric("torc_worker_messages_total{result=\"failed\"}"),
        0
    );
}

/// Kills the first of three brokers, runs `meanwhile`, and restarts the broker. No accepted write may be lost.
pub(crate) fn queue_survives_a_killed_broker(
    rabbit: &mut Rabbit,
    node: &Node,
    worker: &Worker,
    meanwhile: impl FnOnce(),
) {
    let nodes = [node.http];
    let before = write_all(&nodes, 0, 50).accepted;
    rabbit.kill(0);
    meanwhile();
    let after = write_all(&nodes, 1, 50).accepted;
    worker.wait_ready();
    for ((key, number), etag) in before.iter().chain(&after) {
        // Each key was written once: 50 numbers are 50 keys.
        wait::until(&format!("w{key}"), WAIT_MAX, || {
            let read = node.ask(&Request::get(&format!("/kv/default/w{key}")))?;
            let same = read.header("etag") == Some(etag) && read.text() == number.to_string();
            let newer = read
                .text()
                .parse::<u32>()
                .is_ok_and(|found| found > *number);
            if same || newer {
                Ok(())
            } else {
                Err(format!("{read:?}"))
            }
        });
    }
    rabbit.restart(0);
    let last = write_all(&nodes, 2, 20).accepted;
    wait::until("the last writes", WAIT_MAX, || {
        let missing = last
            .keys()
            .find(|(key, _)| node.get(&format!("/kv/default/w{key}")).is_none());
        missing.map_or(Ok(()), |(key, _)| Err(format!("w{key}")))
    });
}
