//! The history of metrics, events, hot keys and slow operations, through one node of a cluster.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use torc_e2e::http::{self, Request};
use torc_e2e::{ports, wait};

use super::expiry::expect;

/// Returns a cluster of three nodes that are not started yet.
fn three_nodes() -> Cluster {
    let mut cluster = Cluster::empty(Options {
        config: Some("partition_bits = 2\n".to_owned()),
        ..Options::default()
    });
    for _ in 0..3 {
        cluster.add();
    }
    cluster
}

fn form(cluster: &mut Cluster) {
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
    cluster.form(&peers);
}

#[track_caller]
fn admin(node: &Node, request: &Request, status: u16) -> Value {
    let response = http::send(node.admin, request, READY_MAX).expect("a response");
    assert_eq!(response.status, status, "{}", response.text());
    response.json()
}

/// Runs `load` and gets `target`, until `pick` finds something in the response.
#[track_caller]
fn until<T>(
    node: &Node,
    target: &str,
    mut load: impl FnMut(),
    pick: impl Fn(&Value) -> Option<T>,
) -> T {
    wait::slowly_until(target, READY_MAX, || {
        load();
        let body = admin(node, &Request::get(target), 200);
        pick(&body).ok_or(body)
    })
}

#[track_caller]
fn wait_for<T>(node: &Node, target: &str, pick: impl Fn(&Value) -> Option<T>) -> T {
    until(node, target, || (), pick)
}

fn find<'a>(rows: &'a Value, field: &str, value: &str) -> Option<&'a Value> {
    rows.as_array()?.iter().find(|row| row[field] == value)
}

fn is_positive(number: &Value) -> bool {
    number.as_f64().is_some_and(|number| number > 0.0)
}

#[test]
fn top_finds_hot_keys_of_every_front_end_and_shows_them_only_to_admins() {
    let (mut cluster, resp) = (three_nodes(), ports::free());
    let flags = ["--resp".to_owned(), resp.to_string()];
    cluster.nodes[1].options.arguments.extend(flags);
    form(&mut cluster);
    cluster.create_linearizable_bucket("atomic");
    let [first, second, third] = [0, 1, 2].map(|at| &cluster.nodes[at]);

    // A fifth of the reads go to one key. Each of the others goes to a distinct key.
    let mut round = 0;
    let skewed = || {
        round += 1;
        for node in [second, third] {
            let line = |number: usize| match number % 5 {
                0 => json!({"op": "get", "key": "hot\x1b[2J"}),
                _ => json!({"op": "get", "key": format!("{}/{round}/{number}", node.name)}),
            };
            let lines: Vec<_> = (0..250).map(|number| line(number).to_string()).collect();
            let batch = Request::new("POST", "/kv/default/_batch")
                .header("content-type", "application/x-ndjson")
                .body(lines.join("\n"));
            expect(node, &batch, 200);
        }
    };
    until(first, "/top", skewed, |top| {
        let is_busy = |at: usize| is_positive(&top["nodes"][at]["operations_per_second"]);
        (is_busy(1) && is_busy(2) && top["keys"][0]["key"] == "hot\x1b[2J").then_some(())
    });

    let others = || {
        for _ in 0..5 {
            first.put("/kv/default/%FF%00", "v");
            let transaction = Request::new("POST", "/kv/atomic/_txn")
                .header("content-type", "application/json")
                .body(r#"{"ops":[{"op":"get","key":"a"},{"op":"put","key":"b","value":"v"}]}"#);
            expect(third, &transaction, 200);
            let mut redis = TcpStream::connect(resp).expect("a connection");
            redis.set_read_timeout(Some(READY_MAX)).expect("a timeout");
            redis.write_all(b"GET redis\r\n").expect("a command");
            redis.read_exact(&mut [0; 5]).expect("a reply");
            expect(second, &Request::get("/kv/default/hot%1B%5B2J"), 404);
        }
    };
    until(first, "/top?limit=100", others, |top| {
        let has =
            |key, rate| find(&top["keys"], "key", key).is_some_and(|it| is_positive(&it[rate]));
        let (reads, writes) = ("reads_per_second", "writes_per_second");
        let has_all =
            has("/wA=", writes) && has("a", reads) && has("b", writes) && has("redis", reads);
        has_all.then_some(())
    });
    let text = wait::slowly_until("torc top", READY_MAX, || {
        others();
        let text = first.assert_command("top --limit 100", 0, "operations/s");
        let has_keys = text.contains(r"hot\x1b[2J") && text.contains(r"\xff\x00");
        if has_keys { Ok(text) } else { Err(text) }
    });
    assert!(!text.contains(['\x1b', '\0']), "{text}");
    first.assert_command("top --member nobody", 1, "a member's name");
    for query in ["limit=0", "limit=101", "limits=1"] {
        admin(first, &Request::get(&format!("/top?{query}")), 400);
    }

    let [root, metrics] = ["admin", "metrics"].map(|role| {
        let create = Request::new("POST", "/tokens")
            .header("content-type", "application/json")
            .body(json!({"name": role, "role": role}).to_string());
        let created = admin(first, &create, 201);
        format!("Bearer {}", created["token"].as_str().expect("a secret"))
    });
    let enable = Request::new("POST", "/auth/enable").header("authorization", &root);
    let enabled = http::send(first.admin, &enable, READY_MAX).expect("a response");
    assert_eq!(enabled.status, 204);
    wait::until("a listing without keys", READY_MAX, || {
        let put = Request::put("/kv/default/secret?durability=fsync", "v");
        expect(first, &put.header("authorization", &root), 204);
        let top = |token| {
            admin(
                first,
                &Request::get("/top?limit=100").header("authorization", token),
                200,
            )
        };
        let (shown, hidden) = (top(&root), top(&metrics));
        if hidden["keys_hidden"] != true
            || hidden["slow"] == json!([])
            || hidden["partitions"] == json!([])
        {
            return Err(hidden);
        }
        let text = hidden.to_string();
        assert!(
            !text.contains("\"key\"") && !text.contains("request_id"),
            "{text}"
        );
        find(&shown["keys"], "key", "secret").map(drop).ok_or(shown)
    });
}

#[test]
fn history_and_slow_operations_name_a_node_that_stops_responding() {
    let mut cluster = three_nodes();
    let flags = ["--set".to_owned(), "top=false".to_owned()];
    cluster.nodes[1].options.arguments.extend(flags);
    form(&mut cluster);
    let [first, second, third] = [0, 1, 2].map(|at| &cluster.nodes[at]);

    let load = || drop(third.put("/kv/default/k", "v"));
    let point = until(first, "/metrics/history", load, |history| {
        let point = history["points"].as_array()?.last()?;
        (point["nodes"] == 3 && is_positive(&point["requests_per_second"])).then(|| point.clone())
    });
    assert!(is_positive(&point["latency_p99_seconds"]) && is_positive(&point["disk_bytes"]));
    assert!(point["cpu_cores"].is_number() && is_positive(&point["memory_bytes"]));
    let since = point["time_ms"].as_u64().expect("a time") - 1;
    let target = format!("/metrics/history?node=node-1&since_ms={since}");
    let own = wait_for(second, &target, |it| it["points"].get(0).cloned());
    // It has served only admin requests.
    assert_eq!(
        (&own["time_ms"], &own["nodes"], &own["requests_per_second"]),
        (&point["time_ms"], &json!(1), &json!(0.0))
    );

    // This is repeated, because node-3 may not have stopped yet, or may already be considered dead.
    let put_while_paused = || {
        third.pause();
        let put = Request::put("/kv/default/slow?w=all&deadline=500ms", "v");
        let response = first.ask(&put.header("x-request-id", "mine"));
        third.resume();
        response.expect("a response");
    };
    let slow = until(first, "/top?limit=100", put_while_paused, |top| {
        let mut all = top["slow"].as_array()?.iter();
        all.find(|it| it["outcome"] == "quorum" && it["waited_for"] == json!(["node-3"]))
            .cloned()
    });
    let fields = ["node", "operation", "key", "request_id"].map(|name| &slow[name]);
    assert_eq!(fields, ["node-1", "put", "slow", "mine"]);
    wait_for(first, "/top", |top| {
        (top["nodes"][1]["state"] == "disabled").then_some(())
    });

    third.pause();
    for target in ["/metrics/history", "/top"] {
        let node = wait_for(first, target, |it| {
            Some(it["nodes"][2].clone()).filter(|node| node["state"] != "ok")
        });
        assert!(node["latest"].is_null() && node["operations_per_second"].is_null());
    }
    first.wait_command("top", "node-3 (dead)");
    first.assert_command("top --member node-3", 3, "no figures from node-3");
    let dead = admin(first, &Request::get("/metrics/history?node=node-3"), 200);
    assert_eq!(dead["points"], json!([]));
    let node = wait_for(first, "/cluster", |view| {
        find(&view["nodes"], "name", "node-3")
            .filter(|it| it["alive"] == false)
            .cloned()
    });
    assert!(node["requests_per_second"].is_null());
}

#[test]
fn events_are_merged_and_outlive_the_restart_of_a_member() {
    let mut cluster = three_nodes();
    form(&mut cluster);
    cluster.create_linearizable_bucket("atomic");
    let wait_for_event = |cluster: &Cluster, message: &str, seen_by: &[&str]| {
        wait_for(&cluster.nodes[0], "/events", |it| {
            let event = find(&it["events"], "message", message)?;
            (event["seen_by"] == json!(seen_by)).then(|| it.clone())
        })
    };
    let (created, all) = ("Bucket atomic was created.", ["node-1", "node-2", "node-3"]);
    wait_for_event(&cluster, created, &all);

    cluster.nodes[2].kill();
    let without = wait_for_event(&cluster, "node-3 is down.", &all[..2]);
    assert_eq!(without["nodes"][2]["state"], "dead");
    cluster.nodes[2].start(&Formation::Known);
    wait_for_event(&cluster, "node-3 is up.", &all[..2]);
    wait_for_event(&cluster, created, &all[..2]);

    let first = &cluster.nodes[0];
    wait_for(first, "/events?node=node-3", |it| {
        let started = find(&it["events"], "kind", "node-started")?;
        (started["seen_by"] == json!(["node-3"])).then_some(())
    });
    let newest = admin(first, &Request::get("/events?limit=1"), 200);
    assert_eq!(newest["events"].as_array().map(Vec::len), Some(1));
    for query in ["limit=0", "limit=257", "node=nobody"] {
        admin(first, &Request::get(&format!("/events?{query}")), 400);
    }
}
