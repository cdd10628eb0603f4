//! The data directories, cursors and backups of 0.4.0: collections, stored scripts, receipts with results, quotas, a
//! rotated secret, a lost region and backup points. `released/generate-0.4.sh` describes the data.

use std::net::TcpListener;

use serde_json::{Value, json};
use torc_e2e::cluster::{Node, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::redis::Reply;
use torc_e2e::{process, wait};

use super::fixture::{
    Fixture, assert_change_streams_resume, assert_cursor_resumes, assert_expires_in_a_day,
    assert_redis_scans_resume, assert_scans_resume, bucket, get, post, send,
};

const TYPES: [&str; 5] = ["hash", "set", "zset", "list", "stream"];
/// The first length of the collections that have pages.
const LARGE: u32 = 200;
const SIZES: [(&str, u32); 2] = [("small", 4), ("large", LARGE)];

/// The items of a collection, in the form of its HTTP document.
type Items = Vec<Vec<String>>;

fn fixture() -> Fixture {
    Fixture::unpack("format-30.tar.gz", 28, &["eu", "eu"])
}

/// The stored config fixes the nodes' UDP addresses, so only one test at a time can start them.
fn lock_peer_addresses() -> TcpListener {
    let bind = || TcpListener::bind("127.28.0.1:7125");
    wait::slowly_until("the other test of this data", 10 * READY_MAX, bind)
}

/// Returns a collection's items at the first backup point.
fn first_items(kind: &str, length: u32) -> Items {
    let item = |i: u32| match kind {
        "hash" => vec![format!("m{i}"), format!("v{i}")],
        "set" => vec![format!("m{i}")],
        "zset" => vec![format!("m{i}"), format!("-{i}.5")],
        "list" => vec![format!("v{i}")],
        _ => vec![format!("{i}-1"), "f".into(), format!("v{i}")],
    };
    (1..=length).map(item).collect()
}

/// Returns a collection's items after the script has added one, replaced one and removed one.
fn last_items(kind: &str, length: u32) -> Items {
    let mut items = first_items(kind, length + 1);
    match kind {
        "hash" => items[2][1] = "new".into(),
        "zset" => items[0][1] = "inf".into(),
        "list" => items[2][0] = "new".into(),
        _ => {}
    }
    items.remove(1);
    items
}

#[track_caller]
fn items_of(page: &Value) -> Items {
    serde_json::from_value(page["items"].clone()).unwrap_or_else(|_| panic!("{page}"))
}

#[track_caller]
fn assert_items(kind: &str, mut actual: Items, mut expected: Items) {
    if !matches!(kind, "list" | "stream") {
        actual.sort();
        expected.sort();
    }
    assert_eq!(actual, expected, "{kind}");
}

fn assert_collections(node: &Node, bucket: &str, expected: fn(&str, u32) -> Items) {
    for kind in TYPES {
        for (size, length) in SIZES {
            let page = get(node, &format!("{bucket}/{size}-{kind}?limit=1000")).json();
            assert_items(kind, items_of(&page), expected(kind, length));
            assert_eq!(page["type"], kind);
            assert_eq!(page["length"], length);
        }
    }
    assert_expires_in_a_day(&get(node, &format!("{bucket}/large-hash")));
}

fn assert_collection_cursors_resume(fixture: &Fixture, node: &Node) {
    for kind in TYPES {
        let first = fixture.read_json(&format!("cursors/{kind}.json"));
        let cursor = first["cursor"].as_str().expect("a cursor");
        let path = format!("atomic/large-{kind}?limit=1000&cursor={cursor}");
        let items = [items_of(&first), items_of(&get(node, &path).json())];
        assert_items(kind, items.concat(), last_items(kind, LARGE));
    }
    let mut client = fixture.redis(2);
    for (command, kind) in [("HSCAN", "hash"), ("SSCAN", "set"), ("ZSCAN", "zset")] {
        let first = fixture.read(&format!("cursors/redis-{kind}"));
        let (cursor, first) = first.split_once('\n').expect("a cursor");
        let rest = client.inline(&format!("{command} large-{kind} {cursor} COUNT 1000"));
        assert_eq!(rest.items()[0].text(), "0");
        let mut strings: Vec<_> = first.lines().map(str::to_owned).collect();
        strings.extend(rest.items()[1].items().iter().map(Reply::text));
        let expected = last_items(kind, LARGE);
        let items = strings.chunks(expected[0].len()).map(<[_]>::to_vec);
        assert_items(kind, items.collect(), expected);
    }
}

/// Unlike a document, these commands depend on the hashes of names, the order of scores and the counters in heads.
fn assert_lookups_and_scripts(fixture: &Fixture) {
    let [loaded, evaluated] = ["loaded.sha", "evaluated.sha"].map(|file| fixture.read(file));
    let (loaded, evaluated) = (loaded.trim(), evaluated.trim());
    let mut client = fixture.redis(2);
    client.expect(&format!(
        "HKEYS small-hash => [m1 m3 m4 m5]
         HMGET large-hash m2 m3 m100 m201 => [$-1 new v100 v201]
         SMISMEMBER large-set m2 m100 m201 => [:0 :1 :1]
         ZRANK large-zset m100 => :101
         ZRANGEBYSCORE large-zset -5 +inf => [m4 m3 m1]
         LINDEX large-list 100 => v102
         XRANGE large-stream 100 100 => [[100-1 [f v100]]]
         EVALSHA {loaded} 1 large-hash m50 => v50
         EVALSHA {evaluated} 1 large-list => :200"
    ));
    let stream = client.inline("XINFO STREAM large-stream").text();
    let counters = "last-generated-id 201-1 max-deleted-entry-id 2-1 entries-added :201";
    assert!(stream.contains(counters), "{stream}");
}

/// The previous release could not read a stream with consumer groups.
fn assert_groups_are_refused(fixture: &Fixture) {
    let reason = "cluster version 34 is required";
    for command in [
        "XGROUP CREATE jobs g 0 MKSTREAM",
        "EVAL \"redis.pcall('xgroup', 'create', 'large-stream', 'g', 0)\" 0",
    ] {
        let reply = fixture.redis(2).inline(command).text();
        assert!(reply.contains(reason), "{reply}");
    }
    let document = r#"{"type":"stream","items":[["counters","0","0"],["group","g","0","0"]]}"#;
    let part = format!(r#"{{"key":"jobs","upload":"u","offset":0,"collection":{document}}}"#);
    for request in [
        Request::put("/kv/atomic/jobs", document)
            .header("content-type", "application/vnd.torc.collection+json"),
        Request::new("POST", "/kv/atomic/_upload").body(part),
    ] {
        let response = send(&fixture.cluster.nodes[0], &request);
        assert!(
            response.status == 409 && response.text().contains(reason),
            "{}",
            response.text()
        );
    }
}

fn assert_transactions_apply_once(fixture: &Fixture, node: &Node) {
    let repeat = |path: &str, name: &str| {
        let request = fixture.read_json(&format!("{name}.json"));
        post(node, path, name, &request).json()
    };
    for name in ["archived", "recent"] {
        let first = fixture.read_json(&format!("{name}.response.json"));
        let replay = repeat("atomic/_txn", name);
        assert_eq!(replay["replayed"], true, "{replay}");
        assert_eq!(replay["results"], first["results"]);
    }
    let incr = Request::new("POST", "/kv/atomic/counter?incr=1&max=1000");
    assert_eq!(send(node, &incr.header("idempotency-key", "1")).text(), "2");
    assert_eq!(get(node, "atomic/counter").text(), "132");
    assert_expires_in_a_day(&get(node, "atomic/expiring"));

    // `wide` has committed, but its intents were not resolved. `fenced` has failed, so its first retry applies.
    let fenced = repeat("ledger/_txn", "fenced");
    assert!(fenced["results"].is_array(), "{fenced}");
    let page = get(node, "ledger?values=true&limit=1000").json();
    let keys = page["keys"].as_array().unwrap_or_else(|| panic!("{page}"));
    assert_eq!(keys.len(), 261 + 2);
    assert!(keys.iter().all(|key| key["value"] == "1"), "{page}");
    assert_eq!(repeat("ledger/_txn", "wide")["replayed"], true);
}

fn assert_sessions(node: &Node, name: &str) {
    for key in ["updated", "created"] {
        assert_eq!(get(node, &format!("{name}/{key}")).text(), "second");
    }
    assert_eq!(get(node, &format!("{name}/deleted")).status, 404);
    let typed = get(node, &format!("{name}?prefix=typed&values=true")).json();
    let content_type = typed["keys"][0]["content_type"].as_str().expect("a type");
    assert_eq!(
        torc_client::content_type::from_text(content_type),
        b"text/\xff"
    );
}

fn assert_intact(fixture: &Fixture) {
    for node in &fixture.cluster.nodes {
        assert_collections(node, "atomic", last_items);
        assert_collection_cursors_resume(fixture, node);
        assert_transactions_apply_once(fixture, node);
        assert_sessions(node, "sessions");
        assert_scans_resume(fixture, node);
        assert_change_streams_resume(fixture, node);
        for encrypted in ["old-secret", "new-secret"] {
            assert_cursor_resumes(fixture, node, "sessions", encrypted);
        }
        assert_eq!(bucket(node, "sessions")["quota"], "1GiB");
        assert_eq!(bucket(node, "lost")["read_only"], true);
    }
    assert_redis_scans_resume(fixture);
    assert_lookups_and_scripts(fixture);
}

fn assert_upload_continues(node: &Node) {
    let part = json!({
        "key": "uploaded", "upload": "first", "offset": 100, "commit": true,
        "collection": {"type": "list", "items": [["v101"]]},
    });
    let request = Request::new("POST", "/kv/atomic/_upload").body(part.to_string());
    let response = send(node, &request.header("content-type", "application/json"));
    assert!(response.status < 300, "{}", response.text());
    let page = get(node, "atomic/uploaded?limit=1000").json();
    assert_eq!(items_of(&page), first_items("list", 101));
}

fn assert_contexts_replace_their_values(fixture: &Fixture, node: &Node) {
    for name in ["old-secret", "new-secret"] {
        let context = fixture.read(&format!("cursors/{name}.context"));
        let target = format!("/kv/carts/{name}");
        let put = Request::put(&target, "second").header("x-torc-context", &context);
        assert_eq!(send(node, &put).status, 204, "{name}");
        assert_eq!(node.get(&target), Some("second".into()));
    }
}

fn assert_collections_are_writable(fixture: &Fixture) {
    fixture.redis(2).expect(
        "HSET large-hash m100 changed m202 added => :1
         HMGET large-hash m99 m100 m202 => [v99 changed added]
         SMOVE large-set small-set m100 => :1
         ZREMRANGEBYRANK large-zset 1 -2 => :198
         ZRANGE large-zset 0 -1 => [m201 m1]
         LPUSH large-list first => :201
         RPUSH large-list last => :202
         LRANGE large-list 0 1 => [first v1]
         LRANGE large-list -2 -1 => [v201 last]
         XADD large-stream 201-* f v => 201-2
         XTRIM large-stream MAXLEN 1 => :200",
    );
}

/// The last point names a snapshot that the nodes no longer have. The next one must still hold the later writes.
fn assert_points_continue(fixture: &Fixture, node: &Node) {
    let completed = fixture.cluster.folder().join("points/completed");
    let count = || std::fs::read_dir(&completed).expect("points").count();
    let released = count();
    let follow = fixture.command(
        node,
        "backup follow points --every 2s -b atomic -b sessions",
    );
    let mut follower = process::spawn(follow);
    wait::until("a new point", READY_MAX, || {
        (count() > released).then_some(()).ok_or("none")
    });
    follower.kill().expect("the follower runs");
    follower.wait().expect("the follower ends");
    fixture.torc(node, "restore points -b atomic --into latest --yes", 0);
    assert_eq!(get(node, "latest/large-list").json()["length"], 202);
    assert_eq!(get(node, "latest/old").text(), "first");
}

#[test]
fn format_30_opens_intact_before_and_after_finalizing() {
    let _lock = lock_peer_addresses();
    let mut fixture = fixture();
    fixture.cluster.restart_all();
    assert_upload_continues(&fixture.cluster.nodes[1]);
    assert_intact(&fixture);
    assert_eq!(fixture.formats(), ["torc data, format 30\n"; 2]);

    assert_groups_are_refused(&fixture);
    // A client that takes the error seriously does not hold up the upgrade.
    fixture.redis(0).expect("SELECT 15 => -ERR...");
    fixture.finalize_and_restart();
    fixture.redis(15).expect("DBSIZE => :0");
    fixture.redis(2).expect(
        "XGROUP CREATE large-stream g 99-1 => +OK
         XREADGROUP GROUP g c COUNT 1 STREAMS large-stream > => [[large-stream [[100-1 [f v100]]]]]
         XGROUP DESTROY large-stream g => :1",
    );
    assert_intact(&fixture);

    let node = &fixture.cluster.nodes[1];
    let mirror = "mirror -b sessions --to-bucket copy --cursor-file cursors/mirror.cursor";
    fixture.torc(node, mirror, 0);
    assert_sessions(node, "copy");
    assert_contexts_replace_their_values(&fixture, node);
    assert_collections_are_writable(&fixture);
    assert_points_continue(&fixture, node);
}

#[test]
fn backups_and_points_verify_and_restore() {
    let fixture = fixture();
    let cluster = fixture.start_empty_cluster();
    let node = &cluster.nodes[0];
    let torc = |words: &str| fixture.torc(node, words, 0);
    for destination in ["backups", "points"] {
        torc(&format!("backup verify {destination}"));
        let list = torc(&format!("backup list {destination}"));
        assert!(!list.contains("not consistent"), "{list}");
    }

    torc("restore points --yes");
    assert_collections(node, "atomic", last_items);
    assert_sessions(node, "sessions");
    assert_eq!(bucket(node, "sessions")["quota"], "1GiB");

    let time = fixture.read("first-point.time");
    let time = time.trim();
    torc(&format!(
        "restore points --at {time} -b atomic --into earlier --yes"
    ));
    assert_collections(node, "earlier", first_items);
    assert_eq!(get(node, "earlier/deleted").text(), "first");

    torc("restore backups -b lost --yes");
    assert_eq!(get(node, "lost/key").text(), "lost");
}

#[test]
fn a_client_that_ignores_a_failed_select_keeps_its_keys_until_the_operator_switches() {
    let _lock = lock_peer_addresses();
    let mut fixture = fixture();
    fixture.cluster.restart_all();
    let mut worker = fixture.redis(0);
    worker.expect(
        "CONFIG GET databases => [databases 3]
         SELECT 5 => -ERR DB index is out of range
         SET session ada => +OK",
    );
    fixture.redis(0).expect("GET session => ada");

    // This node does not serve the Redis protocol.
    let node = &fixture.cluster.nodes[0];
    let switch = "bucket create default-db5 --conflict linearizable";
    wait::until("a note in the status", READY_MAX, || {
        let status = fixture.command(node, "status").output().expect("torc runs");
        let status = String::from_utf8_lossy(&status.stdout).into_owned();
        status.contains("SELECT 5").then_some(()).ok_or(status)
    });
    let refusal = fixture.torc(node, "upgrade finalize --yes", 1);
    assert!(refusal.contains(switch), "{refusal}");
    worker.expect("GET session => ada");

    // Release 0.5.0 leaves such a bucket too, if a client has used its databases.
    fixture.torc(node, switch, 0);
    let end = worker.receive().expect_err("a closed connection");
    assert_eq!(end.kind(), std::io::ErrorKind::UnexpectedEof);
    fixture.redis(5).expect("GET session => $-1\nINCR n => :1");
    fixture.redis(6).expect("INCR n => :1");
    fixture.redis(0).expect("GET session => ada");
    fixture.torc(node, "upgrade finalize --yes", 0);
}
