//! `linearizable` buckets through HTTP, the CLI and the Rust client.

use std::fs;
use std::process::{Child, Command};
use std::time::Duration;

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::{Value, json};
use torc_client::{Client, ClientConfig, WriteOptions};
use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
use torc_e2e::http::{Request, Response};
use torc_e2e::process::{spawn, torc};
use torc_e2e::wait;

/// Deleted keys are collected after about 9 s.
pub(super) const CONFIG: &str = "partition_bits = 2\ndeadline = \"5s\"\ndeadline_max = \"5s\"\n[clock]\ndrift_warn = \"1s\"\ndrift_max = \"2s\"\n[floor]\ninterval = \"1s\"\n";

pub(super) fn start(nodes: usize) -> Cluster {
    let cluster = Cluster::start(
        nodes,
        Options {
            config: Some(CONFIG.to_owned()),
            ..Options::default()
        },
    );
    cluster.create_linearizable_bucket("b");
    cluster
}

#[track_caller]
pub(super) fn expect(node: &Node, request: &Request, status: u16) -> Response {
    let response = node.ask(request).expect("a response");
    assert_eq!(response.status, status, "{request:?}: {}", response.text());
    response
}

fn post(target: &str) -> Request {
    Request::new("POST", target).body("")
}

pub(super) fn etag(response: &Response) -> &str {
    response.header("etag").expect("an ETag")
}

fn revision(response: &Response) -> u64 {
    response
        .header("x-torc-revision")
        .expect("a revision")
        .parse()
        .expect("a number")
}

#[test]
fn conditions_counters_and_idempotency_keys_work_through_any_node() {
    let cluster = start(3);
    let [a, b, c] = &cluster.nodes[..] else {
        panic!("three nodes")
    };
    let create = Request::put("/kv/b/k", "one").header("if-none-match", "*");
    let first = expect(a, &create, 204);
    assert_eq!(etag(&expect(b, &create, 412)), etag(&first));

    let swap = Request::put("/kv/b/k", "two").header("if-match", etag(&first));
    let keyed = swap.clone().header("idempotency-key", "swap");
    let watch = Request::get("/kv/b/k?wait=4s").header("if-none-match", etag(&first));
    let second = std::thread::scope(|scope| {
        scope.spawn(|| assert_eq!(expect(a, &watch, 200).text(), "two"));
        expect(c, &keyed, 204)
    });
    expect(a, &swap, 412);
    expect(a, &post("/kv/b/k?incr=1"), 409);
    expect(
        a,
        &Request::delete("/kv/b/k").header("idempotency-key", "swap"),
        422,
    );
    assert_eq!(
        revision(&expect(b, &Request::get("/kv/b/k?r=all"), 200)),
        revision(&second)
    );
    let deleted = expect(
        b,
        &Request::delete("/kv/b/k").header("if-match", etag(&second)),
        204,
    );
    assert!(revision(&first) < revision(&second) && revision(&second) < revision(&deleted));
    assert_eq!(etag(&expect(a, &keyed, 204)), etag(&second));
    assert_eq!(c.get("/kv/b/k"), None);

    assert_eq!(expect(a, &post("/kv/b/n?incr=-5"), 200).text(), "-5");
    expect(b, &post(&format!("/kv/b/n?incr={}", i64::MIN)), 409);
    let lines = [
        json!({"op": "incr", "key": "n", "by": 7, "idempotency_key": "x"}),
        json!({"op": "incr", "key": "n", "by": 7, "idempotency_key": "x"}),
        json!({"op": "put", "key": "n", "value": "0", "if_none_match": "*"}),
        json!({"op": "get", "key": "n"}),
        json!({"op": "get", "key": "n", "if_match": "*"}),
        json!({"op": "delete", "key": "n", "w": "one"}),
    ];
    let batch = |bucket: &str| -> Vec<Value> {
        let body = lines.each_ref().map(Value::to_string).join("\n");
        let request = post(&format!("/kv/{bucket}/_batch"))
            .header("content-type", "application/x-ndjson")
            .body(body);
        expect(c, &request, 200)
            .text()
            .lines()
            .map(|line| line.parse().expect("JSON"))
            .collect()
    };
    let statuses = |lines: &[Value]| {
        lines
            .iter()
            .map(|line| line["status"].clone())
            .collect::<Vec<_>>()
    };
    assert_eq!(statuses(&batch("default")), [400, 400, 400, 404, 400, 204]);
    let results = batch("b");
    assert_eq!(statuses(&results), [200, 200, 412, 200, 400, 400]);
    assert!(
        results[1]["value"] == "2" && results[3]["value"] == "2" && results[3]["revision"].is_u64()
    );
    assert_eq!(results[2]["etag"], results[0]["etag"]);

    a.put("/kv/b/expired?ttl=1ms", "x");
    wait::until("the listing to contain only the counter", READY_MAX, || {
        let page = expect(b, &Request::get("/kv/b"), 200).json();
        let (first, second) = (&page["keys"][0], &page["keys"][1]);
        (first["etag"] == results[0]["etag"] && first["size"] == 1 && second.is_null())
            .then_some(())
            .ok_or(page)
    });

    for weakening in [
        Request::put("/kv/b/k?w=1", ""),
        Request::put("/kv/b/k?sloppy=true", ""),
        Request::put("/kv/b/k", "").header("prefer", "respond-async"),
        Request::get("/kv/b/k?r=one"),
        post("/kv/default/n?incr=1"),
    ] {
        assert!(expect(a, &weakening, 400).text().contains("`linearizable`"));
    }
    expect(a, &post("/kv/b/n?incr=1.5"), 400);

    let configure = |settings: Value| {
        let request = Request::put("/buckets/b", settings.to_string())
            .header("content-type", "application/json");
        a.ask_admin(&request).expect("a response").status
    };
    let floor = revision(&deleted) + 1_000_000_000;
    assert_eq!(configure(json!({"sloppy": true})), 400);
    assert_eq!(configure(json!({"revision_floor": u64::MAX})), 400);
    assert_eq!(configure(json!({"revision_floor": floor})), 200);
    assert_eq!(revision(&c.put("/kv/b/restored", "x")), floor + 1);
}

#[test]
fn deleted_registers_are_collected() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    node.put("/kv/b/k", "x");
    let deleted = expect(node, &Request::delete("/kv/b/k"), 204);
    expect(
        node,
        &Request::put("/kv/b/absent", "x").header("if-match", "*"),
        412,
    );
    // A register for each key. Their promises were quick ones, which are not stored.
    node.wait_metric("torc_tombstones_collected_total", &[], |count| count >= 2.0);
    assert_eq!(
        expect(node, &Request::get("/kv/b/k"), 404).header("etag"),
        None
    );
    assert!(revision(&node.put("/kv/b/k", "y")) > revision(&deleted));
}

#[tokio::test]
async fn concurrent_client_updates_lose_nothing() {
    let cluster = start(1);
    let mut config = ClientConfig::new([cluster.nodes[0].http.to_string()]);
    config.deadline = Duration::from_secs(5);
    let (client, options) = (Client::new(config).unwrap(), WriteOptions::default());
    let appends = (0..12_u8).map(|item| {
        client.update("b", b"list", &options, move |list| {
            Some([list.map_or(&[][..], |list| &list.bytes), &[item]].concat())
        })
    });
    futures_util::future::try_join_all(appends).await.unwrap();
    let mut list = cluster.nodes[0].get("/kv/b/list").unwrap();
    list.sort_unstable();
    assert_eq!(list, (0..12).collect::<Vec<u8>>());
}

pub(super) fn cli(cluster: &Cluster, arguments: &str) -> Command {
    let mut command = torc(cluster.folder());
    command
        .args(arguments.split(' '))
        .args(["-b", "b", "--node", &cluster.nodes[0].http.to_string()])
        .current_dir(cluster.folder());
    command
}

pub(super) fn lock(cluster: &Cluster, arguments: &str, script: &str) -> Child {
    let mut command = cli(cluster, &format!("lock {arguments}"));
    command.args(["--", "sh", "-c", script]);
    spawn(command)
}

pub(super) fn exit_code(mut child: Child) -> Option<i32> {
    wait::until("torc to exit", READY_MAX, || {
        child.try_wait().expect("a child").ok_or("running")
    })
    .code()
}

#[test]
fn the_cli_writes_conditionally_and_lock_holders_take_turns() {
    let cluster = start(1);
    let codes = [
        "put n 5 --if-absent",
        "put n 6 --if-absent",
        "delete n --if-match stale",
        "incr n -7",
    ]
    .map(|arguments| exit_code(spawn(cli(&cluster, arguments))));
    assert_eq!(codes, [0, 1, 1, 0].map(Some));
    let read: Value = serde_json::from_slice(
        &cli(&cluster, "get n --output json")
            .output()
            .unwrap()
            .stdout,
    )
    .unwrap();
    assert!(read["value"] == "-2" && read["revision"].is_u64(), "{read}");

    let script =
        "mkdir busy && echo $TORC_FENCING_TOKEN >>tokens && sleep 0.2 && rmdir busy && exit 7";
    let holders = [(); 3].map(|()| lock(&cluster, "job", script));
    assert_eq!(holders.map(exit_code), [Some(7); 3]);
    let tokens = fs::read_to_string(cluster.folder().join("tokens")).unwrap();
    let tokens: Vec<u64> = tokens.lines().map(|token| token.parse().unwrap()).collect();
    assert!(tokens[0] < tokens[1] && tokens[1] < tokens[2], "{tokens:?}");
    assert_eq!(cluster.nodes[0].get("/kv/b/job"), None);
}

#[test]
fn a_command_and_its_children_stop_when_the_lease_is_lost() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    let names = ["revoked", "killed", "cut-off"];
    let [revoked, mut killed, cut_off] = names.map(|name| {
        lock(
            &cluster,
            &format!("{name} --ttl 6s"),
            &format!("trap '' TERM; sleep 120 & echo $! >{name}; wait"),
        )
    });
    let pids = names.map(|name| {
        wait::until("the command to start", READY_MAX, || {
            fs::read_to_string(cluster.folder().join(name))
                .unwrap_or_default()
                .trim()
                .parse::<u32>()
        })
    });
    let current = || revision(&expect(node, &Request::get("/kv/b/cut-off"), 200));
    // Ctrl-Z must not suspend the renewals.
    kill(
        Pid::from_raw(cut_off.id().try_into().unwrap()),
        Signal::SIGTSTP,
    )
    .unwrap();
    let acquired = current();
    assert_eq!(
        exit_code(lock(&cluster, "cut-off --no-wait", "true")),
        Some(1)
    );

    killed.kill().unwrap();
    expect(node, &Request::delete("/kv/b/revoked"), 204);
    assert_eq!([killed, revoked].map(exit_code), [None, Some(1)]);
    wait::until("a renewal", READY_MAX, || {
        (current() > acquired).then_some(()).ok_or("none")
    });
    node.pause();
    assert_eq!(exit_code(cut_off), Some(1));
    for pid in pids {
        wait::until(
            "the command's child to exit",
            READY_MAX,
            || match fs::read_to_string(format!("/proc/{pid}/stat")) {
                Ok(stat) if !stat.contains(") Z") => Err(stat),
                _ => Ok(()),
            },
        );
    }
}

#[test]
fn a_quorum_that_counts_fewer_replicas_than_it_names_gets_a_warning() {
    let cluster = start(1);
    cluster.nodes[0].assert_command("bucket create single -n 1", 0, "");
    cluster.nodes[0].assert_command(
        "bucket create c --conflict linearizable -w all",
        0,
        "has no effect",
    );
    for (bucket, w, warns) in [
        ("b", "all", true),
        ("b", "quorum", true),
        ("default", "3", true),
        ("default", "one", false),
        ("single", "all", false),
    ] {
        let put = Request::put(&format!("/kv/{bucket}/k?w={w}"), "v");
        let batch = post(&format!("/kv/{bucket}/_batch"))
            .header("content-type", "application/x-ndjson")
            .body(json!({"op": "delete", "key": "k", "w": w}).to_string());
        let prefix = Request::delete(&format!("/kv/{bucket}?prefix=k&w={w}"));
        for (request, status) in [(put, 204), (batch, 200), (prefix, 200)] {
            let response = expect(&cluster.nodes[0], &request, status);
            assert_eq!(
                response.header("x-torc-warning").is_some(),
                warns,
                "{request:?}"
            );
        }
    }
    for (request, status, warns) in [
        (Request::get("/kv/default/k?r=2"), 404, true),
        (Request::put("/kv/default/k", "v"), 204, false),
        (Request::get("/kv/default?r=all"), 200, true),
        (Request::get("/kv/default?r=quorum"), 200, false),
        (post("/kv/default/_get?r=3").body("k"), 200, true),
    ] {
        let response = expect(&cluster.nodes[0], &request, status);
        assert_eq!(
            response.header("x-torc-warning").is_some(),
            warns,
            "{request:?}"
        );
    }
}

#[test]
fn operations_and_settings_take_any_letter_case_and_fractional_seconds() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    let settings = r#"{"conflict":"LWW","read_repair":"Async","w":"ONE","ttl":3600.0}"#;
    let create = Request::put("/buckets/c", settings).header("content-type", "application/json");
    assert_eq!(node.ask_admin(&create).expect("a response").status, 201);
    let batch = |query: &str| {
        post(&format!("/kv/b/_batch{query}"))
            .header("content-type", "application/x-ndjson")
            .body(r#"{"op":"PUT","key":"k","value":"v","ttl":3600.0}"#)
    };
    assert_eq!(expect(node, &batch(""), 200).json()["status"], 204);
    assert!(
        expect(node, &Request::get("/kv/b/k"), 200)
            .header("x-torc-expires")
            .is_some()
    );
    expect(
        node,
        &Request::put("/kv/b/k?ttl=1.5&durability=FSYNC", "v"),
        204,
    );
    expect(node, &Request::put("/kv/b/k?ttl=0.0", "v"), 400);
    let unknown = expect(node, &batch("?bucket_id=99"), 404).text();
    assert!(
        unknown.contains("bucket `b` with id 99 does not exist"),
        "{unknown}"
    );
}
