//! Sorted keys through HTTP, the CLI and the Rust client.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use torc_client::{Client, ClientConfig, ScanOptions, WriteOptions};
use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::process::{spawn, torc};
use torc_e2e::wait;

use super::cas::{etag, expect};

const KEYS: [&str; 6] = ["a", "dir/1", "dir/2", "dir/sub/1", "other/1", "z"];

fn start(nodes: usize) -> Cluster {
    let config = Some("partition_bits = 4\nshards = 2\n".to_owned());
    Cluster::start(
        nodes,
        Options {
            config,
            ..Options::default()
        },
    )
}

fn fill(node: &Node, bucket: &str) {
    for key in KEYS {
        node.put(&format!("/kv/{bucket}/{key}"), key);
    }
}

fn page(node: &Node, target: &str) -> Value {
    expect(node, &Request::get(target), 200).json()
}

/// Follows the cursors, and returns each page's keys followed by its common prefixes.
fn listed(node: &Node, target: &str) -> String {
    let (mut names, mut cursor) = (Vec::new(), Some(String::new()));
    while let Some(from) = cursor {
        let page = page(node, &format!("{target}&cursor={from}"));
        let keys = page["keys"]
            .as_array()
            .expect("keys")
            .iter()
            .map(|it| &it["key"]);
        let all = keys.chain(page["prefixes"].as_array().into_iter().flatten());
        names.extend(all.map(|name| name.as_str().expect("text").to_owned()));
        cursor = page["cursor"].as_str().map(str::to_owned);
    }
    names.join(" ")
}

fn cli(cluster: &Cluster, words: &str) -> (Option<i32>, String) {
    let output = torc(cluster.folder())
        .args(words.split(' '))
        .args(["--node", &cluster.nodes[0].http.to_string()])
        .stdin(Stdio::null())
        .output()
        .expect("torc runs");
    (
        output.status.code(),
        String::from_utf8_lossy(&output.stdout).into_owned(),
    )
}

/// Scans, watches and deletes by prefix in the bucket named `mode`.
fn check_mode([a, b, c]: [&Node; 3], mode: &str) {
    fill(a, mode);
    a.put(&format!("/kv/{mode}/gone/1"), "v");
    expect(a, &Request::delete(&format!("/kv/{mode}/gone/1")), 204);
    for (query, expected) in [
        ("?limit=2", "a dir/1 dir/2 dir/sub/1 other/1 z"),
        (
            "/?reverse=true&limit=4&r=all",
            "z other/1 dir/sub/1 dir/2 dir/1 a",
        ),
        ("?start=dir/2&end=other/1", "dir/2 dir/sub/1"),
        ("?delimiter=/&limit=1", "a dir/ other/ z"),
        (
            "?prefix=dir/&delimiter=/&reverse=true&limit=1",
            "dir/sub/ dir/2 dir/1",
        ),
        ("?start=z&end=a", ""),
    ] {
        assert_eq!(
            listed(b, &format!("/kv/{mode}{query}")),
            expected,
            "{mode}{query}"
        );
    }
    let target = format!("/kv/{mode}?prefix=dir/&values=true");
    let before = expect(b, &Request::get(&target), 200);
    assert_eq!(before.json()["keys"][1]["value"], "dir/2");
    let watch =
        |wait, known| Request::get(&format!("{target}&wait={wait}")).header("if-none-match", known);
    expect(
        c,
        &Request::get(&target).header("if-none-match", etag(&before)),
        304,
    );
    a.put(&format!("/kv/{mode}/elsewhere"), "v");
    expect(c, &watch("200ms", etag(&before)), 304);
    let with_new = std::thread::scope(|scope| {
        let watcher = scope.spawn(|| expect(c, &watch("20s", etag(&before)), 200));
        a.put(&format!("/kv/{mode}/dir/0?ttl=5s"), "new");
        watcher.join().expect("a response")
    });
    assert_eq!(with_new.json()["keys"][0]["value"], "new");
    let expired = expect(a, &watch("20s", etag(&with_new)), 200);
    assert_eq!(etag(&expired), etag(&before));

    let first = expect(
        c,
        &Request::delete(&format!("/kv/{mode}?prefix=dir/&limit=2")),
        200,
    )
    .json();
    let cursor = first["cursor"].as_str().expect("a cursor");
    let rest = expect(
        a,
        &Request::delete(&format!("/kv/{mode}/?prefix=dir/&cursor={cursor}")),
        200,
    )
    .json();
    assert_eq!(
        (&first["deleted"], rest),
        (&json!(2), json!({ "deleted": 1, "cursor": null }))
    );
    assert_eq!(
        expect(b, &watch("20s", etag(&before)), 200).json()["keys"],
        json!([])
    );
    assert_eq!(
        listed(b, &format!("/kv/{mode}?r=all")),
        "a elsewhere other/1 z"
    );
}

#[test]
fn every_conflict_mode_is_scanned_watched_and_deleted_by_prefix() {
    let cluster = start(3);
    let [a, b, c] = &cluster.nodes[..] else {
        panic!("three nodes")
    };
    let modes = ["lww", "siblings", "linearizable"];
    for mode in modes {
        cluster.create_bucket_in_mode(mode, mode);
    }
    // Each check waits for a key to expire, so they run concurrently.
    std::thread::scope(|scope| {
        for mode in modes {
            scope.spawn(move || check_mode([a, b, c], mode));
        }
    });
    a.put("/kv/siblings/a", "second");
    let entry = &page(b, "/kv/siblings?limit=1&values=true")["keys"][0];
    assert_eq!(entry["siblings"].as_array().map(Vec::len), Some(2));
    let context = entry["context"].as_str().expect("a context");
    expect(
        a,
        &Request::put("/kv/siblings/a", "merged").header("x-torc-context", context),
        204,
    );
    assert_eq!(b.get("/kv/siblings/a"), Some(b"merged".to_vec()));
}

#[test]
fn bad_requests_are_refused_and_delete_nothing() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    fill(node, "default");
    let cursor = |query| {
        page(node, &format!("/kv/default?limit=1&{query}"))["cursor"]
            .as_str()
            .expect("a cursor")
            .to_owned()
    };
    for request in [
        Request::delete("/kv/default"),
        Request::delete("/kv/default/"),
        Request::delete("/kv/default?prefix="),
        Request::delete("/kv/default?prefix=a&start=b"),
        Request::delete("/kv/default?prefix=a&w=9"),
        Request::delete("/kv/default?prefix=a").header("if-match", "*"),
        Request::get("/kv/default?reverse=maybe"),
        Request::get("/kv/default?order=token&start=a"),
        Request::get("/kv/default?wait=1s"),
        Request::get("/kv/default?cursor=Ag"),
        Request::get(&format!("/kv/default?start={}", "k".repeat(1_025))),
        Request::get(&format!("/kv/default?cursor={}", cursor("reverse=true"))),
        Request::get(&format!(
            "/kv/default?end=z&cursor={}",
            cursor("order=token")
        )),
    ] {
        expect(node, &request, 400)
            .check_problem()
            .expect("a problem document");
    }
    assert_eq!(listed(node, "/kv/default?limit=9"), KEYS.join(" "));
    let stream =
        Request::get("/kv/default?delimiter=/&limit=2").header("accept", "application/x-ndjson");
    let text = expect(node, &stream, 200).text();
    let lines: Vec<Value> = text
        .lines()
        .map(|line| serde_json::from_str(line).expect("JSON"))
        .collect();
    assert_eq!(
        (&lines[0]["key"], &lines[1]),
        (&json!("a"), &json!({ "prefix": "dir/" }))
    );
    assert!(lines.len() == 3 && lines[2]["cursor"].is_string(), "{text}");
}

#[test]
fn adding_an_index_keeps_old_cursors_valid() {
    let cluster = start(3);
    let node = &cluster.nodes[0];
    node.assert_command("bucket create old --no-ordered --colocate 1", 0, "old");
    fill(node, "old");
    let by_token = listed(node, "/kv/old?limit=2");
    let first = page(node, "/kv/old?limit=1");
    for request in [
        Request::get("/kv/old?start=a"),
        Request::delete("/kv/old?prefix=a"),
    ] {
        let text = expect(node, &request, 400).text();
        assert!(text.contains("torc bucket update old --ordered"), "{text}");
    }
    node.assert_command("bucket update old --ordered --ttl 1d", 0, "100 % indexed");
    assert_eq!(listed(node, "/kv/old?r=all"), KEYS.join(" "));
    assert_eq!(
        listed(node, "/kv/old?prefix=dir/&reverse=true"),
        "dir/sub/1 dir/2 dir/1"
    );
    assert_eq!(listed(node, "/kv/old?order=token&limit=2"), by_token);
    let rest = page(
        node,
        &format!(
            "/kv/old?cursor={}",
            first["cursor"].as_str().expect("a cursor")
        ),
    );
    assert_eq!(rest["keys"][0]["key"].as_str(), by_token.split(' ').nth(1));
    node.assert_command("bucket update old --colocate 2", 1, "fixed at creation");

    let (directory, admin) = (cluster.folder().join("backup"), node.admin);
    for words in [
        "backup create {}",
        "backup create {}",
        "restore {} --bucket old --into new --yes",
    ] {
        let words = words.replace("{}", &directory.to_string_lossy());
        assert_eq!(
            cli(&cluster, &format!("{words} --admin {admin}")).0,
            Some(0),
            "{words}"
        );
    }
    let restored = node
        .ask_admin(&Request::get("/buckets/new"))
        .expect("a bucket")
        .json();
    assert_eq!(
        (&restored["ordered"], &restored["colocate"]),
        (&json!(true), &json!(1))
    );
    assert_eq!(listed(node, "/kv/new?limit=9"), KEYS.join(" "));
}

#[test]
fn watchers_of_one_range_share_their_scans() {
    const WATCHERS: usize = 100;
    let cluster = start(1);
    let node = &cluster.nodes[0];
    let known = expect(node, &Request::get("/kv/default?prefix=app/"), 200);
    let watch =
        Request::get("/kv/default?prefix=app/&wait=20s").header("if-none-match", etag(&known));
    let scans = || node.metric_value("torc_replica_ops_total", &[("op", "scan")]);
    std::thread::scope(|scope| {
        let watchers: Vec<_> = (0..WATCHERS)
            .map(|_| scope.spawn(|| expect(node, &watch, 200)))
            .collect();
        let mut before = 0.0;
        wait::until("the watchers to be idle", READY_MAX, || {
            before = scans();
            std::thread::sleep(Duration::from_millis(500));
            (scans() <= before).then_some(()).ok_or("scans continue")
        });
        node.put("/kv/default/app/k", "v");
        for watcher in watchers {
            assert_eq!(
                watcher.join().expect("a response").json()["keys"][0]["key"],
                "app/k"
            );
        }
        assert!(
            scans() - before < WATCHERS as f64 / 4.0,
            "{} scans",
            scans() - before
        );
    });
}

#[test]
fn the_cli_lists_watches_and_deletes_by_prefix() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    fill(node, "default");
    let prints =
        |words, expected: &str| assert_eq!(cli(&cluster, words), (Some(0), expected.to_owned()));
    prints("ls -d / --reverse -n 3", "z\nother/\ndir/\n");
    prints(
        "ls dir/ --start dir/2 --end dir/s --values",
        "dir/2\tdir/2\n",
    );
    assert_eq!(cli(&cluster, "delete --prefix dir/").0, Some(2));
    for (words, expected) in [
        (
            "watch other/ --prefix",
            [
                "put\tother/1\tother/1",
                "put\tother/1\tnew",
                "delete\tother/1",
            ],
        ),
        ("watch z", ["put\tz\tz", "put\tz\tnew", "delete\tz"]),
    ] {
        let mut command = torc(cluster.folder());
        command
            .args(words.split(' '))
            .args(["--node", &node.http.to_string()])
            .stdout(Stdio::piped());
        let mut watcher = spawn(command);
        let mut lines = BufReader::new(watcher.stdout.take().expect("a pipe")).lines();
        let mut next = || lines.next().expect("a line").expect("text");
        let target = format!(
            "/kv/default/{}",
            expected[0].split('\t').nth(1).expect("a key")
        );
        let first = next();
        node.put(&target, "new");
        let second = next();
        expect(node, &Request::delete(&target), 204);
        assert_eq!([first, second, next()], expected);
        watcher
            .kill()
            .and_then(|()| watcher.wait())
            .expect("the watcher exits");
    }
    prints("delete --prefix dir/ --yes", "deleted 3 keys\n");
    prints("ls", "a\n");
}

#[tokio::test]
async fn client_scans_binary_keys_in_size_limited_pages() {
    let cluster = start(3);
    let nodes = cluster
        .addresses()
        .into_iter()
        .map(|address| address.to_string());
    let client = Client::new(ClientConfig::new(nodes)).expect("a client");
    let write_options = WriteOptions::default();
    for number in 0..6 {
        let key = [0xff, number, b'/', 0];
        client
            .put("default", &key, vec![number; 1 << 20], &write_options)
            .await
            .expect("stored");
    }
    let mut options = ScanOptions::prefix(vec![0xff]);
    (options.values, options.deadline) = (true, Some(Duration::from_secs(10)));
    let first = client.scan("default", &options).await.expect("a page");
    assert!(
        first
            .keys
            .iter()
            .all(|it| it.values == [vec![it.key[1]; 1 << 20]])
    );
    options.cursor = first.cursor;
    let second = client.scan("default", &options).await.expect("a page");
    assert_eq!(
        (first.keys.len(), second.keys.len(), second.cursor),
        (4, 2, None)
    );

    (options.cursor, options.delimiter) = (None, "/".into());
    let folders = client.scan("default", &options).await.expect("a page");
    assert_eq!(folders.prefixes[5], [0xff, 5, b'/'][..]);
    let (etag, wait) = (folders.etag.expect("an ETag"), Duration::from_millis(100));
    assert!(
        client
            .watch_scan("default", &options, &etag, wait)
            .await
            .expect("a response")
            .is_none()
    );
    let deleted = client
        .delete_prefix("default", &[0xff, 0], None, &write_options)
        .await
        .expect("deleted");
    assert_eq!((deleted.deleted, deleted.cursor), (1, None));
    let changed = client
        .watch_scan("default", &options, &etag, wait)
        .await
        .expect("a response");
    assert_eq!(changed.map(|page| page.prefixes.len()), Some(5));
}
