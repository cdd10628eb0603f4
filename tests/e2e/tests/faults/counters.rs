//! Eight clients increment a key, by compare-and-set and by `incr`, while nodes are killed, paused and
//! partitioned and the ring changes. A second key gets the same with idempotency keys and retries.
//! Each fault hits one node; with `TORC_LONG=1`, every node, and so the proposer of each key.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread;
use std::time::Duration;

use torc_e2e::cluster::{Cluster, Formation, Options, READY_MAX};
use torc_e2e::http::{self, Request};
use torc_e2e::proxy::{Link, Network};
use torc_e2e::wait;
use torc_e2e::workload::{Random, is_long, seed};

const TIMEOUT: Duration = Duration::from_millis(700);

#[derive(Default)]
struct Counter {
    acknowledged: AtomicU64,
    unknown: AtomicU64,
}

#[derive(Default)]
struct Load {
    nodes: Vec<SocketAddr>,
    plain: Counter,
    keyed: Counter,
    stop: AtomicBool,
}

impl Load {
    fn client(&self, client: u64) {
        let mut random = Random(seed() ^ client);
        for turn in (0..u64::MAX).take_while(|_| !self.stop.load(SeqCst)) {
            self.increment(&mut random, "plain", None);
            self.increment(&mut random, "keyed", Some(&format!("{client}-{turn}")));
            thread::sleep(Duration::from_millis(100));
        }
    }

    fn increment(&self, random: &mut Random, key: &str, idempotency_key: Option<&str>) {
        // Some deadlines are too short, so that many outcomes are unknown.
        let deadline = ["2ms", "500ms", "500ms"][random.below(3)];
        let swaps = random.below(2) == 0;
        let mut send = |request: &Request| {
            http::send(self.nodes[random.below(self.nodes.len())], request, TIMEOUT)
        };
        let target = format!("/kv/counters/{key}");
        let mut request = Request::new("POST", &format!("{target}?incr=1")).body("");
        if swaps
            && let Ok(read) = send(&Request::get(&target))
            && read.status == 200
        {
            let next = read.text().parse::<u64>().expect("a number") + 1;
            request = Request::put(&target, next.to_string())
                .header("if-match", read.header("etag").expect("an ETag"));
        }
        let mut counter = &self.plain;
        if let Some(name) = idempotency_key {
            (request, counter) = (request.header("idempotency-key", name), &self.keyed);
        }
        let mut result = send(&request.clone().header("x-torc-deadline", deadline));
        let is_unknown = match &result {
            Ok(response) => response.status >= 500 && response.json()["outcome"] == "unknown",
            Err(error) => error.may_have_had_effect(),
        };
        counter.unknown.fetch_add(is_unknown.into(), SeqCst);
        if is_unknown && idempotency_key.is_some() {
            result = wait::until("the outcome of a retry", READY_MAX, || {
                match send(&request) {
                    Ok(response) if response.status < 500 => Ok(Ok(response)),
                    other => Err(format!("{other:?}")),
                }
            });
        }
        counter.acknowledged.fetch_add(
            result.is_ok_and(|response| response.status < 300).into(),
            SeqCst,
        );
    }

    fn wait_for_unknown_outcomes(&self) {
        for counter in [&self.plain, &self.keyed] {
            wait::until("an unknown outcome", READY_MAX, || {
                (counter.unknown.load(SeqCst) > 0)
                    .then_some(())
                    .ok_or("none")
            });
        }
    }

    fn wait_for_progress(&self, during: &str) {
        let counts = || [&self.plain, &self.keyed].map(|counter| counter.acknowledged.load(SeqCst));
        let before = counts();
        wait::until(&format!("increments {during}"), READY_MAX, || {
            let now = counts();
            (now[0] >= before[0] + 8 && now[1] >= before[1] + 8)
                .then_some(())
                .ok_or("too few")
        });
    }
}

#[test]
fn no_increment_is_lost_or_applied_twice() {
    let mut cluster = Cluster::empty(Options {
        config: Some("partition_bits = 4\n".to_owned()),
        request_max: READY_MAX,
        ..Options::default().default_deadline()
    });
    let peers = [(); 4].map(|()| cluster.add().peer);
    let network = Network::start(&peers, seed());
    let fronts = [0, 1, 2, 3].map(|node| network.front(node));
    for (node, front) in cluster.nodes.iter_mut().zip(fronts) {
        node.options
            .arguments
            .extend(["--advertise-peer".to_owned(), front.to_string()]);
    }
    let load = Arc::new(Load {
        nodes: cluster.addresses(),
        ..Load::default()
    });
    let joiner = cluster.nodes.pop().expect("four nodes");
    cluster.form(&fronts);
    cluster.create_linearizable_bucket("counters");
    let clients: Vec<_> = (0..8)
        .map(|client| {
            let load = Arc::clone(&load);
            thread::spawn(move || load.client(client))
        })
        .collect();

    for round in 0..if is_long() { 3 } else { 1 } {
        let [paused, isolated, killed] = [0, 1, 2].map(|node| (node + round) % 3);
        load.wait_for_progress("without faults");
        cluster.nodes[paused].pause();
        load.wait_for_progress("while a node is paused");
        load.wait_for_unknown_outcomes();
        cluster.nodes[paused].resume();
        for other in 0..3 {
            let cut = Link {
                cut: true,
                ..Link::default()
            };
            network.set(isolated, other, cut);
            network.set(other, isolated, cut);
        }
        load.wait_for_progress("during a partition");
        network.set_all(Link::default());
        cluster.nodes[killed].kill();
        load.wait_for_progress("while a node is dead");
        cluster.nodes[killed].start(&Formation::Known);
    }
    cluster.nodes.push(joiner);
    cluster.nodes[3].start(&Formation::Join(fronts[..3].to_vec()));
    cluster.wait_members(4);
    let leave = Request::new("POST", "/ring/commit")
        .header("content-type", "application/json")
        .body(r#"{"changes":[{"change":"leave","node":"node-1"}]}"#);
    assert_eq!(
        cluster.nodes[1]
            .ask_admin(&leave)
            .map(|response| response.status),
        Ok(200)
    );
    cluster.nodes[0].wait_exit(READY_MAX);
    load.wait_for_progress("after the ring changes");
    load.stop.store(true, SeqCst);
    for client in clients {
        client.join().expect("a client");
    }

    for (key, counter, exact) in [("plain", &load.plain, false), ("keyed", &load.keyed, true)] {
        let value = cluster.nodes[3]
            .get(&format!("/kv/counters/{key}?deadline=20s"))
            .expect("a counter");
        let total: u64 = String::from_utf8_lossy(&value).parse().expect("a number");
        let (acknowledged, unknown) = (
            counter.acknowledged.load(SeqCst),
            counter.unknown.load(SeqCst),
        );
        eprintln!("{key}: total {total}, acknowledged {acknowledged}, unknown at first {unknown}");
        assert!((acknowledged..=acknowledged + if exact { 0 } else { unknown }).contains(&total));
    }
}
