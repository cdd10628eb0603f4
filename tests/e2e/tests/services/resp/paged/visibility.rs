//! Snapshots, scans, revisions, retries, turns and tokens treat a collection as one key.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;
use std::time::Instant;

use serde_json::{Value, json};
use torc_e2e::cluster::READY_MAX;
use torc_e2e::http::Request;

use super::super::access::{create_token, require_tokens};
use super::{Client, Nodes, assert_list, element, export, push, report, run};

#[test]
fn snapshots_and_backups_hold_whole_moves_between_collections() {
    let nodes = Nodes::start(3, "");
    let mut client = nodes.client();
    push(&mut client, "a", 0..150);
    push(&mut client, "b", 150..300);
    let (before, snapshot) = (
        export(&nodes, "atomic"),
        report(&nodes, "snapshot create -b atomic"),
    );
    thread::scope(|scope| {
        let backups = scope.spawn(|| [(); 3].map(|()| run(&nodes, "backup create dest -b atomic")));
        while !backups.is_finished() {
            client.inline("LMOVE a b LEFT RIGHT");
            client.inline("LMOVE b a LEFT RIGHT");
        }
    });
    client.expect("DEL a b => :2");
    run(&nodes, "restore dest --into second --yes");
    client.expect("SELECT 2 => +OK");
    let lists = ["a", "b"].map(|key| client.inline(&format!("LRANGE {key} 0 -1")));
    let mut found = lists
        .iter()
        .flat_map(|it| it.items().iter().map(torc_e2e::redis::Reply::text))
        .collect::<Vec<_>>();
    let mut expected = (0..300)
        .map(|number| element(number, 1 << 10))
        .collect::<Vec<_>>();
    found.sort();
    expected.sort();
    assert!(found == expected);
    let id = snapshot["id"].as_str().expect("an id");
    assert!(export(&nodes, &format!("atomic --snapshot {id}")) == before);
}

#[test]
fn collection_is_one_key_for_scans_revisions_retries_and_tokens() {
    let nodes = Nodes::start(1, "");
    let (node, mut client) = (&nodes.cluster.nodes[0], nodes.client());
    let ask = |request: Request| node.ask(&request).expect("a response");
    let revision = || {
        ask(Request::get("/kv/atomic/b"))
            .header("x-torc-revision")
            .expect("a revision")
            .parse::<u64>()
            .expect("a number")
    };
    let scan = || {
        ask(Request::get("/kv/atomic")).json()["keys"]
            .as_array()
            .expect("keys")
            .iter()
            .map(|it| it["key"].clone())
            .collect::<Value>()
    };
    for key in ["c", "b", "a"] {
        push(&mut client, key, 0..30);
    }
    let (first, delete) = (revision(), || {
        ask(Request::delete("/kv/atomic/b").header("idempotency-key", "once")).status
    });
    assert_eq!((delete(), scan()), (204, json!(["a", "c"])));
    push(&mut client, "b", 30..60);
    assert_eq!((delete(), scan()), (204, json!(["a", "b", "c"])));
    assert!(revision() > first);

    let etag = ask(Request::get("/kv/atomic/b"))
        .header("etag")
        .expect("an ETag")
        .to_owned();
    let edit = |etag: &str, at: u64, length: u64| {
        let collection = json!({ "type": "list", "length": length, "items": [] });
        let edits = json!([{ "at": at, "remove": 10, "insert": 0 }]);
        let body = json!({ "key": "b", "upload": "", "offset": 0, "commit": true, "if_match": etag, "edits": edits, "collection": collection });
        Request::new("POST", "/kv/atomic/_upload")
            .body(body.to_string())
            .header("content-type", "application/json")
    };
    let attempts = [
        ("1-1-1", 0, 20),
        (&etag, 25, 20),
        (&etag, u64::MAX, 20),
        (&etag, 0, 21),
        (&etag, 0, 20),
        (&etag, 0, 10),
    ];
    assert_eq!(
        attempts.map(|(etag, at, length)| ask(edit(etag, at, length)).status),
        [412, 400, 400, 400, 204, 412]
    );
    assert_list(&mut client, "b", 40..60);

    let settings = json!({ "name": "a", "role": "write", "bucket": "atomic", "prefix": "a" });
    let bearer = format!(
        "Bearer {}",
        create_token(node, &require_tokens(node), &settings)
    );
    let requests = [
        Request::get("/kv/atomic/a?chunks=true"),
        Request::get("/kv/atomic/b?chunks=true"),
        edit(&etag, 0, 10),
        Request::get("/kv/atomic/%2561?escaped=true"),
        Request::get("/kv/atomic/%2562?escaped=true"),
        Request::delete("/kv/atomic/%2561?escaped=true"),
    ];
    assert_eq!(
        requests.map(|it| ask(it.header("authorization", &bearer)).status),
        [200, 403, 403, 200, 403, 400]
    );
}

#[test]
fn no_client_starves_on_busy_collections() {
    let nodes = Nodes::start(3, "");
    push(&mut nodes.client(), "a", 0..100);
    push(&mut nodes.client(), "b", 0..100);
    let scripts: [&[&str]; 3] = [
        &[
            "MULTI",
            "LMOVE a b LEFT RIGHT",
            "LMOVE b a LEFT RIGHT",
            "LLEN a",
            "EXEC",
        ],
        &[
            "MULTI",
            "LMOVE b a LEFT RIGHT",
            "LMOVE a b LEFT RIGHT",
            "LLEN b",
            "EXEC",
        ],
        &["MULTI", "LRANGE a 0 -1", "LLEN b", "EXEC"],
    ];
    // All clients keep the keys busy until the slowest has had its turns.
    let turns = [const { AtomicUsize::new(0) }; 9];
    let deadline = Instant::now() + 2 * READY_MAX;
    thread::scope(|scope| {
        for number in 0..turns.len() {
            let (mut client, turns) = (Client::connect(nodes.resp[number % 3]), &turns);
            scope.spawn(move || {
                while turns.iter().any(|it| it.load(Relaxed) < 10) {
                    assert!(Instant::now() < deadline, "{turns:?}");
                    let reply = client
                        .try_pipeline(scripts[number / 3])
                        .expect("replies")
                        .pop()
                        .expect("a reply")
                        .text();
                    assert!(reply.ends_with(":100]"), "{reply:.200}");
                    turns[number].fetch_add(1, Relaxed);
                }
            });
        }
    });
}
