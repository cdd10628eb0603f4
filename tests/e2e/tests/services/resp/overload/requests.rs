//! The largest legal requests of each route and kind of command.

use std::time::Duration;

use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Node, READY_MAX};
use torc_e2e::http::{self, Request, Response};
use torc_e2e::redis::encode;
use torc_e2e::wait;

const MIB: usize = 1 << 20;
/// The keys of a listing's largest page.
const LONG_KEYS: usize = 10_000;
/// The arguments of 8 bytes that fit into one command.
const ARGS_MAX: usize = 16 * MIB / (48 + 8) - 2;
/// The default of `deadline`, and the test's `deadline_max`.
const DEADLINE: Duration = Duration::from_secs(2);
pub(super) const DEADLINE_MAX: Duration = Duration::from_secs(5);
/// Over a limit, not done within `deadline_max`, or in conflict with another client's command.
pub(super) const MAY_FAIL: &[&str] = &["ok", "-LIMIT", "-ERR", "-EXECABORT"];
/// The outcomes that any request may have under overload.
pub(super) const OVERLOAD: [&str; 6] =
    ["429", "503", "closed", "-TRYAGAIN", "-REFUSED", "-UNKNOWN"];

#[derive(Clone, Copy)]
pub(super) enum Protocol {
    Http,
    Redis { replies: usize },
}

/// Requests of one kind. Clients use them in turn.
pub(super) struct Load {
    pub(super) name: String,
    pub(super) protocol: Protocol,
    pub(super) requests: Vec<Vec<u8>>,
    /// The outcomes on an idle node.
    pub(super) outcomes: &'static [&'static str],
    /// Of a request, or of each command.
    pub(super) deadline: Duration,
}

fn http_load(
    name: &str,
    outcomes: &'static [&'static str],
    requests: impl IntoIterator<Item = Request>,
) -> Load {
    let requests: Vec<_> = requests.into_iter().map(|it| it.encode()).collect();
    let has_max =
        name == "range watch" || String::from_utf8_lossy(&requests[0]).contains("deadline=5s");
    Load {
        name: name.to_owned(),
        protocol: Protocol::Http,
        requests,
        outcomes,
        deadline: if has_max { DEADLINE_MAX } else { DEADLINE },
    }
}

/// Returns a pipeline for the bucket of this name.
fn redis_load(
    name: &str,
    bucket: &str,
    outcomes: &'static [&'static str],
    commands: &[Vec<String>],
) -> Load {
    let select = encode(&["SELECT", if bucket == "atomic" { "0" } else { "1" }]);
    let encoded: Vec<_> = commands.iter().map(|command| encode(command)).collect();
    let is_bulk = match commands[0][0].as_str() {
        "MGET" | "DEL" | "EXISTS" => bucket != "atomic",
        name => matches!(name, "SCAN" | "KEYS" | "DBSIZE"),
    };
    Load {
        // The last attempt begins within `deadline_max`.
        deadline: DEADLINE_MAX + if is_bulk { DEADLINE_MAX } else { DEADLINE },
        name: format!("{name} in {bucket}"),
        protocol: Protocol::Redis {
            replies: 1 + commands.len(),
        },
        requests: vec![[select, encoded.concat()].concat()],
        outcomes,
    }
}

fn command(name: &str, args: impl IntoIterator<Item = String>) -> Vec<String> {
    name.split(' ').map(str::to_owned).chain(args).collect()
}

fn batch(bucket: &str, route: &str, lines: impl Iterator<Item = Value>) -> Request {
    let lines: Vec<_> = lines.map(|line| line.to_string()).collect();
    Request::new("POST", &format!("/kv/{bucket}/{route}?deadline=5s"))
        .header("content-type", "application/x-ndjson")
        .body(lines.join("\n"))
}

fn transaction(ops: impl Iterator<Item = Value>) -> Request {
    Request::new("POST", "/kv/atomic/_txn")
        .header("content-type", "application/json")
        .body(json!({ "ops": ops.collect::<Vec<_>>() }).to_string())
}

fn put(key: impl serde::Serialize, value: &str) -> Value {
    json!({ "op": "put", "key": key, "value": value })
}

/// Returns `count` transactions that write 256 keys of their own.
pub(super) fn wide_transactions(count: usize) -> Load {
    let wide = |id| transaction((0..256).map(move |key| put(format!("wide/{id}/{key}"), "v")));
    http_load("wide transactions", &["200"], (0..count).map(wide))
}

/// Repeats a write until all of it is stored.
pub(super) fn store(node: &Node, request: &Request) -> Response {
    wait::until("a write", 2 * READY_MAX, || {
        let response = http::send(node.http, request, READY_MAX).map_err(|it| it.to_string())?;
        let is_stored = response.status < 300 && !response.text().contains("\"error\"");
        is_stored.then_some(response.clone()).ok_or(response.text())
    })
}

/// Stores several pages of keys, and returns the command that lists them.
pub(super) fn prepare_listing(node: &Node) -> Load {
    for first in (0..10_000).step_by(1_000) {
        let puts = (first..first + 1_000).map(|number: usize| put(number.to_string(), "v"));
        store(node, &batch("default", "_batch", puts));
    }
    redis_load("KEYS", "default", &["ok"], &[command("KEYS *", [])])
}

/// Creates the buckets and `large_keys` values of the maximum size in each, and returns all kinds of load.
pub(super) fn prepare(cluster: &Cluster, large_keys: usize) -> Vec<Load> {
    let node = &cluster.nodes[0];
    cluster.create_bucket_in_mode("second", "siblings");
    cluster.create_bucket_in_mode("third", "lww");
    node.assert_command("bucket update default --changes 64MiB", 0, "");
    let changes = |body: Value| Request::new("POST", "/kv/default/_changes").body(body.to_string());
    let cursor = node.ask(&changes(json!({}))).expect("a page").json()["cursor"].clone();
    let store = |request: Request| store(node, &request);
    let (value, large) = ("v".repeat(MIB), |number: usize| {
        format!("large/{:03}", number % large_keys)
    });
    let mut versions = Vec::new();
    for key in (0..large_keys).map(large) {
        store(Request::put(&format!("/kv/atomic/{key}"), &*value));
        let stored = store(Request::put(&format!("/kv/default/{key}"), &*value));
        versions.push(json!({ "key": key, "etag": stored.header("etag") }));
    }
    for first in (0..LONG_KEYS).step_by(1_000) {
        let puts = (first..first + 1_000)
            .map(|number| put(format!("{number:a>1024}"), &"\u{1}".repeat(400)));
        store(batch("default", "_batch", puts));
    }

    let mut loads = vec![wide_transactions(64)];
    let mut add = |name: &str, outcomes, requests: Vec<Request>| {
        loads.push(http_load(name, outcomes, requests));
    };
    let each = |make: &dyn Fn(usize) -> Request| (0..large_keys).map(make).collect();
    let get = |key: String| json!({ "op": "get", "key": key });
    for bucket in ["atomic", "default"] {
        let target = |number| format!("/kv/{bucket}/{}", large(number));
        add(
            &format!("GET in {bucket}"),
            &["200"],
            each(&|it| Request::get(&target(it))),
        );
        add(
            &format!("PUT in {bucket}"),
            &["204"],
            each(&|it| Request::put(&target(it), &*value)),
        );
        let gets = (0..1_000).map(|it| get(if it < 32 { large(it) } else { it.to_string() }));
        add(
            &format!("batch of gets in {bucket}"),
            &["200"],
            vec![batch(bucket, "_batch", gets)],
        );
        let puts = (0..1_000).map(|it| put(format!("batch/{it}"), &"\n".repeat(8_000)));
        add(
            &format!("batch of puts in {bucket}"),
            &["200"],
            vec![batch(bucket, "_batch", puts)],
        );
        let scan = Request::get(&format!("/kv/{bucket}?limit=10000&values=true"));
        add(&format!("scan in {bucket}"), &["200"], vec![scan]);
    }
    add(
        "PUT of siblings",
        &["204", "409"],
        each(&|it| Request::put(&format!("/kv/second/{it}"), &*value)),
    );
    add(
        "GET of siblings",
        &["200", "300", "404"],
        each(&|it| Request::get(&format!("/kv/second/{it}"))),
    );
    add(
        "expire",
        &["204"],
        each(&|it| Request::new("POST", &format!("/kv/atomic/{}?expire=1d", large(it))).body("")),
    );
    add(
        "incr",
        &["200"],
        vec![Request::new("POST", "/kv/atomic/counter?incr=1").body("")],
    );
    add(
        "snapshot",
        &["200"],
        vec![transaction((0..16).map(|it| get(large(it))))],
    );
    add(
        "snapshot over the limit",
        &["413"],
        vec![transaction((0..256).map(|it| get(large(it))))],
    );
    let write = |id| {
        (0..4)
            .map(move |it| format!("written/{id}/{it}"))
            .map(|key| put(key, &value))
    };
    add(
        "large transactions",
        &["200"],
        (0..8)
            .map(|id| transaction(write(id).chain((0..15).map(|it| get(large(id + it))))))
            .collect(),
    );
    let expire = |it| json!({ "op": "expire", "key": large(it), "ttl": "1d" });
    add(
        "transaction on large keys",
        &["200"],
        vec![transaction((0..256).map(expire))],
    );
    add(
        "listing by token",
        &["200"],
        vec![Request::get("/kv/default?limit=10000&order=token")],
    );
    add(
        "streamed listing",
        &["200"],
        vec![
            Request::get("/kv/default?values=true&limit=2000&deadline=5s")
                .header("accept", "application/x-ndjson"),
        ],
    );
    add(
        "prefix delete",
        &["200"],
        vec![Request::delete("/kv/default?prefix=batch/&limit=10000")],
    );
    add(
        "range watch",
        &["200", "304"],
        each(&|it| {
            Request::get(&format!(
                "/kv/default?values=true&wait=1s&limit={}",
                10_000 - it
            ))
            .header("if-none-match", "\"other\"")
        }),
    );
    add(
        "watch",
        &["200"],
        each(&|it| {
            Request::get(&format!("/kv/default/{}?wait=1s", large(it)))
                .header("if-none-match", "\"other\"")
        }),
    );
    add(
        "changes",
        &["200", "410"],
        vec![changes(json!({ "cursor": cursor, "limit": 10_000 }))],
    );
    add(
        "fetch",
        &["200"],
        vec![batch(
            "default",
            "_fetch",
            versions.into_iter().cycle().take(1_000),
        )],
    );
    let legacy = json!({ "data": { "key": "legacy", "value": "\u{1}".repeat(MIB) } });
    add(
        "legacy PUT",
        &["200"],
        vec![Request::put("/kv", legacy.to_string()).header("content-type", "application/json")],
    );
    loads.extend(redis_loads(
        &value,
        &(0..256).map(large).collect::<Vec<_>>(),
    ));
    loads
}

fn redis_loads(value: &str, large: &[String]) -> Vec<Load> {
    const OK: &[&str] = &["ok"];
    let absent = || (0..ARGS_MAX).map(|number| format!("{number:08}"));
    let multi = |commands: Vec<Vec<String>>| {
        [
            vec![command("MULTI", [])],
            commands,
            vec![command("EXEC", [])],
        ]
        .concat()
    };
    let mut loads = Vec::new();
    for bucket in ["atomic", "default"] {
        let mut add = |name, outcomes, commands: &[Vec<String>]| {
            loads.push(redis_load(name, bucket, outcomes, commands));
        };
        add(
            "MGET of large values",
            MAY_FAIL,
            &[command("MGET", large.to_vec())],
        );
        add(
            "MGET of absent keys",
            MAY_FAIL,
            &[command("MGET", absent())],
        );
        add("DEL of absent keys", MAY_FAIL, &[command("DEL", absent())]);
        add(
            "EXISTS of large values",
            OK,
            &[command("EXISTS", large.to_vec())],
        );
        add(
            "pipelined GET",
            OK,
            &large[..32]
                .iter()
                .map(|key| command("GET", [key.clone()]))
                .collect::<Vec<_>>(),
        );
        add(
            "SET",
            OK,
            &[command("SET", [large[0].clone(), value.to_owned()])],
        );
    }
    let pattern = format!("*{}b*", "a".repeat(512));
    let pairs = (0..256).flat_map(|it| [format!("set/{it}"), value[..MIB / 64].to_owned()]);
    let repeated = vec!["set/0".to_owned(); 2_000];
    for (name, bucket, outcomes, commands) in [
        (
            "SCAN",
            "default",
            OK,
            vec![command("SCAN 0 COUNT 9999 MATCH", [pattern])],
        ),
        (
            "SCAN with the longest pattern",
            "default",
            OK,
            vec![command("SCAN 0 COUNT 9999 MATCH", ["?".repeat(4_096)])],
        ),
        (
            "a list with pages",
            "atomic",
            MAY_FAIL,
            vec![
                command("RPUSH paged", vec![value[..MIB / 64].to_owned(); 64]),
                command("LRANGE paged 0 -1", []),
                command("LTRIM paged -256 -1", []),
            ],
        ),
        ("KEYS", "default", MAY_FAIL, vec![command("KEYS *", [])]),
        ("DBSIZE", "default", MAY_FAIL, vec![command("DBSIZE", [])]),
        ("MSET", "atomic", OK, vec![command("MSET", pairs)]),
        (
            "MGET of one key",
            "atomic",
            OK,
            vec![command("MGET", repeated)],
        ),
        (
            "GETEX",
            "atomic",
            OK,
            vec![command(
                "GETEX",
                [large[1].clone(), "EX".into(), "99999".into()],
            )],
        ),
        (
            "WATCH",
            "atomic",
            OK,
            vec![command("WATCH", large.to_vec())],
        ),
        (
            "MULTI of DIGESTs",
            "atomic",
            MAY_FAIL,
            multi(vec![command("DIGEST", [large[2].clone()]); 10_000]),
        ),
        (
            "ECHO",
            "atomic",
            OK,
            vec![command("ECHO", [value.repeat(15)])],
        ),
        (
            "CONFIG GET",
            "atomic",
            OK,
            vec![command("CONFIG GET", vec!["?".repeat(4_096); 255])],
        ),
    ] {
        loads.push(redis_load(name, bucket, outcomes, &commands));
    }
    loads
}
