//! Nginx in front of the nodes, with the configurations in `docker/nginx`. Checks how node failures appear to clients,
//! that keys pass unchanged, and that only reads are ever sent twice.

mod fake;
mod host;
mod limits;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use torc_e2e::cluster::{Cluster, Formation, Options, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::linearize::check;
use torc_e2e::services::docker;
use torc_e2e::services::nginx::{BOTH, Proxy};
use torc_e2e::workload::{Load, Mix, is_long, seed};
use torc_e2e::{ports, wait};

use fake::{Behaviour, FakeNode};

fn wait_operations(load: &Load, more: usize) {
    let target = load.operations_so_far() + more;
    let what = format!("{more} more operations");
    wait::until(&what, 4 * READY_MAX, || match load.operations_so_far() {
        now if now >= target => Ok(()),
        now => Err(format!("{now} of {target}")),
    });
}

#[test]
fn no_get_fails_while_a_node_restarts() {
    if torc_e2e::lacks(&["nginx"]) {
        return;
    }
    let options = Options {
        // Long for a busy machine, but shorter than Nginx's timeout for quick reads.
        config: Some("deadline = \"4s\"".to_owned()),
        ..Options::default()
    };
    let mut cluster = Cluster::start(3, options);
    let (operations, pace_ms) = if is_long() { (500, 2) } else { (100, 20) };
    for config in BOTH {
        let proxy = Proxy::start(config, &cluster.addresses());
        let mix = Mix {
            clients: 8,
            keys: 30,
            prefix: if config == "nginx.conf" { "a-" } else { "b-" },
            puts: 20,
            deletes: 2,
            timeout: Duration::from_secs(20),
            pace: Duration::from_millis(pace_ms),
            ..Mix::default()
        };
        let load = Load::start(&[proxy.address], &mix, seed());
        wait_operations(&load, operations);
        assert_eq!(load.failures_so_far(), 0, "{config}: before any fault");
        cluster.nodes[1].kill();
        wait_operations(&load, 3 * operations);
        let before_start = load.failures_so_far();
        cluster.nodes[1].start(&Formation::Known);
        let during_start = load.failures_so_far() - before_start;
        wait_operations(&load, operations);
        let seen = load.finish_reading(&[proxy.address]);

        let (writes, reads): (Vec<_>, Vec<_>) = seen
            .failures
            .iter()
            .partition(|failure| !failure.what.starts_with("GET"));
        eprintln!(
            "{config}: {} operations, {} writes failed around the kill: {:?}",
            seen.operations.len(),
            writes.len(),
            writes
                .iter()
                .map(|failure| &failure.what)
                .take(3)
                .collect::<Vec<_>>()
        );
        assert!(reads.is_empty(), "{config}: GETs failed: {reads:?}");
        // Only writes in flight to the killed node fail. Each client has one at a time, and every 5 s Nginx lets one
        // request try the node again. A starting node also refuses writes, for a time that depends on the machine.
        assert!(
            writes.len() <= 40 + during_start,
            "{config}: {} writes failed: {writes:?}",
            writes.len()
        );
        check(&seen.operations).unwrap_or_else(|violation| panic!("{config}: {violation}"));
        proxy.stop();
        cluster.wait_members(3);
    }
}

#[test]
fn keys_pass_nginx_unchanged() {
    if torc_e2e::lacks(&["nginx"]) {
        return;
    }
    let cluster = Cluster::start(1, Options::default().default_deadline());
    let node = &cluster.nodes[0];
    for config in BOTH {
        let proxy = Proxy::start(config, &cluster.addresses());
        for (number, target) in [
            "/kv/default/a%2Fb",
            "/kv/default/a/b",
            "/kv/default/a//b",
            "/kv/default/a%2F%2Fb",
            "/kv/default/a%252Fb",
            "/kv/default/100%25",
            "/kv/default/a%3Fb%23c",
            "/kv/default/a+b%20c",
            "/kv/default/%ff%fe",
            "/kv/default/x/%2E%2E/y",
            "/kv/default/%C3%BC",
            "/kv/default/trailing/",
        ]
        .into_iter()
        .enumerate()
        {
            let value = format!("{config} {number}");
            let put = proxy.ask(&Request::put(target, value.as_bytes()));
            assert_eq!(put.status, 204, "{config}: PUT {target}: {}", put.text());
            let direct = node
                .get(target)
                .map(|value| String::from_utf8_lossy(&value).into_owned());
            assert_eq!(
                direct.as_deref(),
                Some(value.as_str()),
                "{config}: {target} at the node"
            );
            let through = proxy.ask(&Request::get(target));
            assert_eq!(
                (through.status, through.text()),
                (200, value),
                "{config}: GET {target}"
            );
        }
        // Keys that differ only in their escapes are distinct: none of the puts above overwrote another.
        let slash = proxy.ask(&Request::get("/kv/default/a%2Fb"));
        let plain = proxy.ask(&Request::get("/kv/default/a%2F%2Fb"));
        assert_ne!(slash.text(), plain.text());
        let request =
            Request::get("/kv/default/a%2Fb?r=one").header("X-Request-Id", "from-the-client");
        let response = proxy.ask(&request);
        assert_eq!(response.header("x-request-id"), Some("from-the-client"));
        let (id, zeros) = ("0af7651916cd43dd8448eb211c80319c", "0".repeat(32));
        for (id, is_valid) in [(id, true), (&zeros, false)] {
            let parent = format!("00-{id}-b7ad6b7169203331-01");
            let response =
                proxy.ask(&Request::get("/kv/default/a%2Fb").header("traceparent", &parent));
            assert_eq!(response.header("x-request-id") == Some(id), is_valid);
        }
        let missing = proxy.ask(&Request::get("/kv/default/nothing-here"));
        assert_eq!(missing.status, 404);
        missing.check_problem().expect("the node's own document");
        proxy.stop();
    }
}

#[test]
fn only_reads_are_sent_twice() {
    if torc_e2e::lacks(&["nginx"]) {
        return;
    }
    for config in BOTH {
        for (method, key, sent) in [
            ("GET", "key?r=one", 3),
            ("HEAD", "key?r=one", 3),
            ("PUT", "key?r=one", 1),
            ("DELETE", "key?r=one", 1),
            ("POST", "key?r=one", 1),
            ("POST", "_changes", 3),
            ("POST", "_changes?deadline=5s", 3),
            ("POST", "_changes?deadline=5s&incr=1", 1),
            ("PUT", "_changes", 1),
        ] {
            let nodes = [(); 3].map(|()| FakeNode::start(Behaviour::Drops));
            let proxy = Proxy::start(config, &nodes.each_ref().map(|node| node.address));
            let mut request = Request::new(method, &format!("/kv/default/{key}"));
            if matches!(method, "PUT" | "POST") {
                request = request.body(&b"value"[..]);
            }
            let response = proxy.ask(&request);
            let requests: Vec<String> = nodes.iter().flat_map(FakeNode::requests).collect();
            assert_eq!(
                requests.len(),
                sent,
                "{config}: {method} {key} was sent to nodes: {requests:?}"
            );
            if method == "HEAD" {
                assert_eq!(response.status, 503);
            } else {
                let document = response
                    .check_problem()
                    .expect("a problem document from nginx");
                let outcome = document["outcome"].as_str();
                let expected = if sent == 1 {
                    (502, Some("unknown"))
                } else {
                    (503, None)
                };
                assert_eq!((response.status, outcome), expected, "{config}: {method}");
            }
            proxy.stop();
        }
    }
}

#[test]
fn transactions_pass_nginx_at_most_once() {
    if torc_e2e::lacks(&["nginx"]) {
        return;
    }
    let cluster = Cluster::start(1, Options::default().default_deadline());
    cluster.create_linearizable_bucket("b");
    let transaction = |value_bytes: usize| {
        let value = "v".repeat(value_bytes);
        let ops =
            format!(r#"[{{"op":"incr","key":"n"}},{{"op":"put","key":"k","value":"{value}"}}]"#);
        Request::new("POST", "/kv/b/_txn")
            .header("content-type", "application/json")
            .body(format!(r#"{{"ops":{ops}}}"#))
    };
    for config in BOTH {
        let proxy = Proxy::start(config, &cluster.addresses());
        // Nginx buffers the first body and streams the second.
        for value_bytes in [1, 300_000] {
            let name = format!("{config}-{value_bytes}");
            let request = transaction(value_bytes).header("idempotency-key", &name);
            assert!(proxy.ask(&request).json()["results"].is_array(), "{name}");
            assert_eq!(proxy.ask(&request).json()["replayed"], true, "{name}");
        }
        proxy.stop();
        for (behaviour, status) in [(Behaviour::Drops, 502), (Behaviour::Refuses, 503)] {
            let nodes = [(); 3].map(|()| FakeNode::start(behaviour));
            let proxy = Proxy::start(config, &nodes.each_ref().map(|node| node.address));
            let response = proxy.ask(&transaction(1));
            assert_eq!(response.status, status, "{config}");
            assert_eq!(response.header("retry-after"), None, "{config}");
            assert_eq!(
                nodes.iter().flat_map(FakeNode::requests).count(),
                1,
                "{config}"
            );
            proxy.stop();
        }
    }
    assert_eq!(cluster.nodes[0].get("/kv/b/n"), Some(b"4".to_vec()));
}

#[test]
fn unsent_write_fails_over_to_another_node() {
    if torc_e2e::lacks(&["nginx"]) {
        return;
    }
    for config in BOTH {
        let good = FakeNode::start(Behaviour::Succeeds);
        // The first two ports have no listener.
        let proxy = Proxy::start(config, &[ports::free(), ports::free(), good.address]);
        for key in 0..10 {
            let put = proxy.ask(&Request::put(&format!("/kv/default/{key}"), &b"value"[..]));
            assert_eq!(put.status, 200, "{config}: {}", put.text());
        }
        assert_eq!(good.requests().len(), 10, "{config}: each arrives once");
        proxy.stop();

        // If no node is reachable, the write is known not to have happened.
        let proxy = Proxy::start(config, &[(); 3].map(|()| ports::free()));
        let put = proxy.ask(&Request::put("/kv/default/key", &b"value"[..]));
        assert_eq!(put.status, 503, "{config}: {}", put.text());
        assert!(put.header("retry-after").is_some(), "{config}: {put:?}");
        proxy.stop();
    }
}

#[test]
fn only_reads_fail_over_after_a_503() {
    if torc_e2e::lacks(&["nginx"]) {
        return;
    }
    for config in BOTH {
        let refusing = [
            FakeNode::start(Behaviour::Refuses),
            FakeNode::start(Behaviour::Refuses),
        ];
        let good = FakeNode::start(Behaviour::Succeeds);
        let nodes = [refusing[0].address, refusing[1].address, good.address];
        let proxy = Proxy::start(config, &nodes);
        let good_port = good.address.port().to_string();
        let mut statuses = BTreeMap::new();
        for key in 0..30 {
            let target = format!("/kv/default/{key}");
            let read = proxy.ask(&Request::get(&target));
            assert_eq!(
                (read.status, read.text()),
                (200, good_port.clone()),
                "{config}"
            );
            let write = proxy.ask(&Request::put(&target, &b"value"[..]));
            *statuses.entry(write.status).or_insert(0) += 1;
        }
        // A node that responds with 503 stays enabled, because only one client's quorum may be unavailable.
        assert!(
            statuses.contains_key(&503) && statuses.contains_key(&200),
            "{config}: {statuses:?}"
        );
        assert_eq!(statuses.len(), 2, "{config}: {statuses:?}");
        proxy.stop();

        // If all nodes refuse, the client gets a node's own response, with its details.
        let proxy = Proxy::start(config, &refusing.each_ref().map(|node| node.address));
        for _ in 0..5 {
            let response = proxy.ask(&Request::get("/kv/default/key"));
            assert_eq!(response.status, 503);
            let ports = refusing
                .each_ref()
                .map(|node| node.address.port().to_string());
            assert!(
                ports.contains(&response.text()),
                "{config}: {}",
                response.text()
            );
        }
        proxy.stop();
    }
}

#[test]
fn hashing_pins_each_key_to_one_node_and_spreads_keys() {
    if torc_e2e::lacks(&["nginx"]) {
        return;
    }
    let nodes = [(); 3].map(|()| FakeNode::start(Behaviour::Succeeds));
    let proxy = Proxy::start(
        "nginx-hash.conf",
        &nodes.each_ref().map(|node| node.address),
    );
    let serving_node = |target: &str| {
        let response = proxy.ask(&Request::get(target));
        assert_eq!(response.status, 200);
        response.text()
    };
    let mut used = [BTreeSet::new(), BTreeSet::new()];
    for key in 0..60 {
        // Query parameters are not part of the key, except on the legacy routes, which pass the key in one.
        for (route, target) in [
            format!("/kv/default/key-{key}"),
            format!("/kv?key=key-{key}"),
        ]
        .into_iter()
        .enumerate()
        {
            let first = serving_node(&target);
            assert_eq!(serving_node(&target), first);
            if route == 0 {
                assert_eq!(serving_node(&format!("{target}?r=one")), first);
            }
            used[route].insert(first);
        }
    }
    assert_eq!(
        used.map(|ports| ports.len()),
        [3, 3],
        "60 keys reach every node"
    );
    let upstreams: BTreeSet<SocketAddr> = proxy
        .access_log()
        .iter()
        .filter_map(|line| line["upstream"].as_str()?.parse().ok())
        .collect();
    assert_eq!(upstreams.len(), 3, "the access log names the nodes");
    proxy.stop();
}

/// The maximum value of `wait` (docs/guides/http-api.md).
const WATCH_SECONDS_MAX: u64 = 300;

#[test]
fn read_timeout_exceeds_the_longest_watch() {
    let config = fs::read_to_string(docker().join("nginx/torc-http.conf")).expect("read");
    for location in ["location @watch {", "location @changes {"] {
        let (_, slow) = config
            .split_once(location)
            .expect("a location for slow reads");
        let (_, rest) = slow
            .split_once("proxy_read_timeout ")
            .expect("a read timeout");
        let (seconds, _) = rest.split_once("s;").expect("in seconds");
        let seconds: u64 = seconds.parse().expect("a number");
        assert!(seconds > WATCH_SECONDS_MAX, "{seconds} s");
    }
}
