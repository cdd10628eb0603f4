//! Collections outside the Redis protocol: HTTP, backups, exports, mirrors, quotas and storage.

use std::collections::BTreeSet;
use std::thread;

use serde_json::{Value, json};
use torc_e2e::cluster::{Node, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::redis::{Client, Reply};
use torc_e2e::wait;

use super::Nodes;
use super::paged::run;

const MEMBERS: usize = 3_000;

/// Sends `start` followed by the words for each of [`MEMBERS`] numbers.
fn fill(client: &mut Client, start: &str, words: impl Fn(usize) -> String) {
    for first in (0..MEMBERS).step_by(500) {
        let words: Vec<_> = (first..first + 500).map(&words).collect();
        let reply = client
            .inline(&format!("{start} {}", words.join(" ")))
            .text();
        assert!(reply.starts_with(':'), "{reply}");
    }
}

pub(super) fn fill_all(client: &mut Client) {
    fill(client, "HSET hash", |it| format!("field{it} {it}"));
    fill(client, "SADD set", |it| format!("member{it}"));
    fill(client, "ZADD zset", |it| format!("{it}.5 member{it}"));
    fill(client, "RPUSH list", |it| format!("element{it}"));
    client.expect(
        r#"XADD stream 1-1 a "\xff\x00" => 1-1
        XADD stream 2-1 b 2 => 2-1
        XDEL stream 2-1 => :1
        HSET small a 1 => :1
        EXPIREAT list 4000000000 => :1
        SET string v => +OK"#,
    );
}

/// Returns the content of a database that [`fill_all`] has filled.
pub(super) fn content(client: &mut Client) -> Vec<String> {
    let commands = [
        "KEYS *",
        "HGETALL hash",
        "SMEMBERS set",
        "ZRANGE zset 0 -1 WITHSCORES",
        "LRANGE list 0 -1",
        "EXPIRETIME list",
        "XRANGE stream - +",
        "XADD stream 2-1 b 2",
        "HGETALL small",
    ];
    let text = |command: &str| {
        let mut reply = client.inline(command);
        if let (Reply::List(_, items), "KEYS *" | "SMEMBERS set") = (&mut reply, command) {
            items.sort();
        } else if let (Reply::List(_, items), "HGETALL hash") = (&mut reply, command) {
            items.as_chunks_mut::<2>().0.sort();
        }
        reply.text()
    };
    commands.map(text).into()
}

pub(super) fn wait_used_bytes(node: &Node, is_met: impl Fn(f64) -> bool) {
    wait::slowly_until("the size of the bucket", 3 * READY_MAX, || {
        let used = node.metric("torc_bucket_used_bytes", &[("bucket", "atomic")])?;
        used.filter(|it| is_met(*it)).ok_or(format!("{used:?}"))
    });
}

#[test]
fn http_reads_a_collection_in_pages_and_deletes_it() {
    let nodes = Nodes::start(1, "");
    let (node, mut client) = (&nodes.cluster.nodes[0], nodes.client());
    fill(&mut client, "SADD set", |it| format!("member{it}"));
    let ask = |request: &Request| node.ask(request).expect("a response");
    let (mut members, mut target) = (BTreeSet::new(), "/kv/atomic/set?limit=700".to_owned());
    loop {
        let page = ask(&Request::get(&target)).json();
        assert_eq!(
            (&page["type"], &page["length"]),
            (&json!("set"), &json!(MEMBERS))
        );
        let items = page["items"].as_array().expect("items");
        assert!(items.len() <= 700 && items.iter().all(|it| members.insert(it[0].to_string())));
        match page["cursor"].as_str() {
            Some(cursor) => target = format!("/kv/atomic/set?limit=700&cursor={cursor}"),
            None => break,
        }
    }
    assert_eq!(members.len(), MEMBERS);
    let listed = ask(&Request::get("/kv/atomic")).json();
    assert_eq!(listed["keys"].as_array().map(Vec::len), Some(1), "{listed}");
    assert!(
        client
            .inline("INFO keyspace")
            .text()
            .contains("db0:keys=1,expires=0")
    );
    let hidden = Request::put("/kv/atomic/%FF%FF%00torc.hidden%00p", "v");
    assert_eq!(ask(&hidden).status, 400);

    assert_eq!(ask(&Request::delete("/kv/atomic/set")).status, 204);
    client.expect("SCARD set => :0\nRPUSH set a => :1");
    assert_eq!(ask(&Request::get(&target)).status, 409);
}

#[test]
fn backup_export_and_mirror_copy_whole_collections() {
    let nodes = Nodes::start(1, "limits.value_bytes = \"16KiB\"");
    let mut client = nodes.client();
    run(&nodes, "bucket update atomic --changes 64MiB");
    fill_all(&mut client);
    run(&nodes, "backup create dest");
    client.expect("HSET hash later 1 => :1");
    run(&nodes, "backup create dest");
    run(&nodes, "restore dest -b atomic --into second --yes");
    let expected = content(&mut client);
    client.expect("SELECT 2 => +OK");
    assert!(
        content(&mut client) == expected,
        "the restored bucket differs"
    );

    for command in ["get list -b atomic", "changes -b atomic --prefix list"] {
        assert!(run(&nodes, command).contains("element2999"), "{command}");
    }
    let exported = run(&nodes, "export -b atomic");
    std::fs::write(nodes.cluster.folder().join("keys.jsonl"), exported).expect("write");
    client.expect("FLUSHDB => +OK");
    run(&nodes, "import keys.jsonl -b second");
    assert!(
        content(&mut client) == expected,
        "the imported bucket differs"
    );

    nodes.cluster.create_linearizable_bucket("third");
    let mirror = "mirror -b atomic --to-bucket third --cursor-file cursor";
    run(&nodes, mirror);
    client.expect("SELECT 0 => +OK\nLPOP list => element0\nDEL set => :1");
    run(&nodes, mirror);
    let expected = content(&mut client);
    client.expect("SELECT 3 => +OK");
    assert!(
        content(&mut client) == expected,
        "the mirrored bucket differs"
    );
}

#[test]
fn busy_collection_is_read_as_of_one_moment() {
    const ELEMENTS: usize = 25_000;
    let nodes = Nodes::start(1, "");
    let mut client = nodes.client();
    let push = format!(
        r#"EVAL "for i = 1, {} do redis.call('rpush', 'list', ARGV[1] .. i) end" 0"#,
        ELEMENTS / 25
    );
    for part in 0..25 {
        client.expect(&format!("{push} {part}: => $-1"));
    }
    let printed = thread::scope(|scope| {
        let reader = scope.spawn(|| run(&nodes, "get list -b atomic"));
        while !reader.is_finished() {
            client.inline("LMOVE list list LEFT RIGHT");
        }
        reader.join().expect("the list")
    });
    let document: Value = serde_json::from_str(&printed).expect("JSON");
    let items = document["items"].as_array().expect("items");
    let distinct: BTreeSet<_> = items.iter().map(Value::to_string).collect();
    assert_eq!((items.len(), distinct.len()), (ELEMENTS, ELEMENTS));
}

#[test]
fn collections_count_against_the_quota_until_they_are_deleted_or_expire() {
    let nodes = Nodes::start(1, "");
    let (node, mut client) = (&nodes.cluster.nodes[0], nodes.client());
    fill_all(&mut client);
    node.assert_command("bucket update atomic --quota 100KiB", 0, "");
    wait_used_bytes(node, |it| it > 200_000.0);
    wait::until("the quota", READY_MAX, || {
        let reply = client.inline("RPUSH list more").text();
        reply.starts_with("-OOM").then_some(()).ok_or(reply)
    });
    client.expect(
        "LPOP list => element0
        HDEL hash field1 => :1
        DEL hash list => :2
        PEXPIRE set 1 => :1
        RENAME small zset => +OK",
    );
    wait_used_bytes(node, |it| it < 2_000.0);
}

#[test]
fn bootstrap_creates_the_databases_and_a_plain_node_warns() {
    let nodes = Nodes::with_buckets(1, "", "default,atomic");
    nodes.client().expect(
        "HSET h a 1 => -LIMIT this command must be atomic...
        SELECT 1 => +OK
        HSET h a 1 => :1",
    );
    wait::until("the warning", READY_MAX, || {
        let log = nodes.cluster.nodes[0].log();
        log.contains("--resp-buckets").then_some(()).ok_or(log)
    });
}

#[test]
fn setup_scripts_can_create_the_buckets_of_the_bootstrap() {
    let nodes = Nodes::with_buckets(1, "", "used,same,plain,bare");
    let node = &nodes.cluster.nodes[0];
    node.assert_command(
        "bucket create same --conflict linearizable --ttl 1h",
        0,
        "1h",
    );
    let text = node.assert_command("bucket create plain", 0, "lww");
    assert!(text.contains("Most Redis commands need"), "{text}");
    // A replacement that was cut short leaves the bucket read-only.
    node.assert_command("bucket update bare --read-only true", 0, "");
    node.assert_command("bucket create bare --conflict linearizable", 0, "");
    node.put("/kv/bare/k", "v");
    for name in ["same", "plain", "bare"] {
        node.assert_command(&format!("bucket create {name}"), 1, "already exists");
    }
    nodes.client().expect("HSET h a 1 => :1");
    node.assert_command("bucket create used --conflict lww", 1, "already exists");
    node.assert_command(
        "bucket create used --conflict linearizable --ttl 1s",
        1,
        "already exists",
    );
    node.assert_command(
        "bucket create used --conflict linearizable",
        0,
        "keeps its keys",
    );
    nodes.client().expect("HSET h b 2 => :1\nHLEN h => :2");
}

#[test]
fn refused_creation_keeps_the_bucket_of_the_bootstrap() {
    let nodes = Nodes::with_buckets(1, "", "redis");
    let node = &nodes.cluster.nodes[0];
    let listed = || {
        let response = node
            .ask_admin(&Request::get("/buckets"))
            .expect("a response");
        let all = response.json()["buckets"]
            .as_array()
            .expect("buckets")
            .clone();
        all.into_iter()
            .find(|it| it["name"] == "redis")
            .expect("the bucket")
    };
    let before = listed();
    for settings in [
        "-w 9",
        "-n 17",
        "--replicas mars=3",
        "--conflict linearizable -w one",
        "--changes 1",
    ] {
        node.assert_command(&format!("bucket create redis {settings}"), 1, "400");
        assert_eq!(listed(), before, "{settings}");
    }
    let echo = Request::put("/buckets/redis", before.to_string())
        .header("content-type", "application/json");
    assert_eq!(node.ask_admin(&echo).expect("a response").status, 200);

    node.assert_command("snapshot create -b redis", 0, "");
    node.assert_command("bucket create redis", 1, "409 Bucket exists");
    assert_eq!(listed(), before);
}
