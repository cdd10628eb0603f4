//! The data directories, cursors and backups of 0.3.0: transactions, archived receipts, change logs, regions and hints.
//!
//! `node-1` and `node-2` are in the region `eu`, and `node-3` in `us`. `released/generate-0.3.sh` describes the data.

use std::collections::BTreeMap;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};

use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use torc_e2e::http::{Request, Response};
use torc_e2e::{ports, process, wait};
use torc_ring::ClusterVersion;

use super::{REOPENED_AT, unpack};

/// The keys of the buckets `default` and `hashed`.
const KEYS: [&str; 6] = ["a/1", "a/2", "b/1", "b/2", "c/1", "c/2"];

struct Fixture {
    cluster: Cluster,
    /// The Redis listener of `node-2`. The cursors are from `node-1`.
    resp: SocketAddr,
}

impl Fixture {
    fn unpack() -> Self {
        let mut cluster = unpack("format-16.tar.gz", 27, 3, REOPENED_AT);
        let resp = ports::free();
        for (node, region) in cluster.nodes.iter_mut().zip(["eu", "eu", "us"]) {
            let mut arguments = format!("--region {region} --set clock.drift_max=1h");
            if node.name == "node-2" {
                arguments = format!("{arguments} --resp {resp} --resp-buckets default,hashed");
            }
            let arguments = arguments.split(' ').map(str::to_owned);
            node.options.arguments.extend(arguments);
        }
        Self { cluster, resp }
    }

    fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.cluster.folder().join(file)).expect(file)
    }

    fn read_json(&self, file: &str) -> Value {
        serde_json::from_str(&self.read(file)).expect(file)
    }

    /// Returns the key with this prefix. The script chose its suffix to place it on a certain node.
    fn key(&self, prefix: &str) -> String {
        let keys = self.read("keys");
        let key = keys.lines().find(|key| key.starts_with(prefix));
        key.expect(prefix).to_owned()
    }

    /// Runs `torc` in the fixture's directory, with its clock. Returns standard output, followed by standard error.
    #[track_caller]
    fn torc(&self, node: &Node, words: &str, code: i32) -> String {
        let output = process::torc(self.cluster.folder())
            .args(words.split(' '))
            .current_dir(self.cluster.folder())
            .envs(node.options.environment.clone())
            .env("TORC_NODE_URL", node.http.to_string())
            .env("TORC_ADMIN_URL", node.admin.to_string())
            .output()
            .expect("torc runs");
        assert_eq!(output.status.code(), Some(code), "torc {words}: {output:?}");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    fn formats(&self) -> Vec<String> {
        let format = |node: &Node| self.read(&format!("{}/FORMAT", node.name));
        self.cluster.nodes.iter().map(format).collect()
    }
}

/// Sends a request, and repeats it while nodes that have just started are unavailable.
#[track_caller]
fn send(node: &Node, request: &Request) -> Response {
    wait::until(request.target(), READY_MAX, || match node.ask(request)? {
        response if response.status == 503 => Err(response.text()),
        response => Ok(response),
    })
}

#[track_caller]
fn get(node: &Node, path: &str) -> Response {
    let request = Request::get(&format!("/kv/{path}"));
    send(node, &request.header("accept", "application/json"))
}

#[track_caller]
fn post(node: &Node, path: &str, idempotency_key: &str, body: &Value) -> Response {
    let request = Request::new("POST", &format!("/kv/{path}"))
        .header("content-type", "application/json")
        .header("idempotency-key", idempotency_key);
    send(node, &request.body(body.to_string()))
}

#[track_caller]
fn wait_for_value(node: &Node, path: &str, expected: &str) {
    wait::until(path, READY_MAX, || match get(node, path).text() {
        text if text.contains(expected) => Ok(()),
        text => Err(text),
    });
}

#[track_caller]
fn assert_expires_in_a_day(response: &Response) {
    let expires_ms = response.header("x-torc-expires").expect("an expiry");
    let written = expires_ms.parse::<i128>().expect("a number") / 1_000 - 24 * 3_600;
    assert!((REOPENED_AT - 600..REOPENED_AT).contains(&written));
}

/// While `node-2` is down, these writes can reach `node-3` only as hints from `node-1`.
fn assert_hints_arrive(fixture: &Fixture) {
    let node = &fixture.cluster.nodes[2];
    let path = |prefix| format!("hinted/{}", fixture.key(prefix));
    wait_for_value(node, &path("once"), "{}");
    wait_for_value(node, &path("twice"), "second");
    wait_for_value(node, &path("deleted"), "no-such-key");
    wait_for_value(node, &path("large"), &"x".repeat(40_000));
    let once = get(node, &path("once"));
    assert_eq!(once.header("content-type"), Some("application/json"));
    assert_expires_in_a_day(&once);
    for milk_and_bread in ["bWlsaw==", "YnJlYWQ="] {
        let cart = format!("carts/{}", fixture.key("cart"));
        wait_for_value(node, &cart, milk_and_bread);
    }
}

/// The replicas find and settle the intents and the commit record, without a request for their keys.
fn assert_transactions_settle(fixture: &Fixture) {
    let replicas = &fixture.cluster.nodes[..2];
    replicas[0].wait_metric("torc_transaction_recoveries_total", &[], |it| it >= 2.0);
    for node in replicas {
        node.wait_metric("torc_transaction_keys_unsettled", &[], |keys| keys == 0.0);
    }
}

fn assert_receipts_replay(fixture: &Fixture, node: &Node) {
    let (payer, payee) = (fixture.key("payer"), fixture.key("payee"));
    let transfer = json!({"ops": [
        {"op": "incr", "key": payer, "by": -30},
        {"op": "incr", "key": payee, "by": 30},
    ]});
    let replay = post(node, "ledger/_txn", &payer, &transfer).json();
    assert_eq!(replay["replayed"], true, "{replay}");
    for number in ["1", "128", "140"] {
        let incr = Request::new("POST", "/kv/atomic/counter?incr=1");
        let replay = send(node, &incr.header("idempotency-key", number));
        assert_eq!(replay.text(), number);
    }
}

fn assert_data(fixture: &Fixture, node: &Node) {
    for (prefix, balance) in [
        ("payer", "70"),
        ("payee", "130"),
        ("aborted-payer", "100"),
        ("aborted-payee", "100"),
    ] {
        let path = format!("ledger/{}", fixture.key(prefix));
        assert_eq!(get(node, &path).text(), balance, "{path}");
    }
    let sloppy = format!("sloppy/{}", fixture.key("key"));
    wait_for_value(node, &sloppy, "a counted hint");
    assert_eq!(get(node, "atomic/counter").text(), "140");
    let expiring = get(node, "atomic/expiring");
    assert_eq!(expiring.text(), "second");
    assert_expires_in_a_day(&expiring);
    assert_eq!(get(node, "closed/key").text(), "closed");
    let refused = send(node, &Request::put("/kv/closed/key", "new")).json();
    assert_eq!(refused["type"], "urn:torc:problem:read-only");
}

fn bucket(node: &Node, name: &str) -> Value {
    let response = node.ask_admin(&Request::get(&format!("/buckets/{name}")));
    response.expect("a response").json()
}

fn assert_settings(node: &Node) {
    let sessions = bucket(node, "sessions");
    let settings = ["replicas", "r", "w", "changes"].map(|name| &sessions[name]);
    let expected = json!([{"eu": 2, "us": 1}, "local", "each", "1MiB"]);
    assert_eq!(json!(settings), expected);
    assert!(sessions["last_backup_ms"].is_u64(), "{sessions}");
}

/// Checks that these changes hold all writes since the cursors were issued. Older ones may repeat.
#[track_caller]
fn assert_changes(changes: &[Value]) {
    let last: BTreeMap<_, _> = changes.iter().map(|it| (it["key"].as_str(), it)).collect();
    let state = |key| last.get(&Some(key)).map(|it| [&it["op"], &it["value"]]);
    assert_eq!(
        json!(["updated", "created", "deleted"].map(state)),
        json!([["put", "second"], ["put", "second"], ["delete", null]])
    );
}

fn assert_change_streams_resume(fixture: &Fixture, node: &Node) {
    for bucket in ["atomic", "sessions"] {
        let mut page = fixture.read_json(&format!("cursors/{bucket}.json"));
        let mut changes = Vec::new();
        loop {
            let request = Request::new("POST", &format!("/kv/{bucket}/_changes"));
            let cursor = json!({"cursor": page["cursor"]});
            page = send(node, &request.body(cursor.to_string())).json();
            let items = page["changes"].as_array();
            changes.extend_from_slice(items.unwrap_or_else(|| panic!("{page}")));
            if page["more"] == false {
                break;
            }
        }
        assert_changes(&changes);

        let file = fixture.read(&format!("cursors/{bucket}.cursor"));
        std::fs::write(fixture.cluster.folder().join("copy.cursor"), file).expect("a copy");
        let words = format!("changes -b {bucket} --cursor-file copy.cursor");
        let output = fixture.torc(node, &words, 0);
        let lines = output.lines().filter(|line| line.starts_with('{'));
        let parse = |line| serde_json::from_str(line).expect(line);
        assert_changes(&lines.map(parse).collect::<Vec<_>>());
    }
}

fn assert_scans_resume(fixture: &Fixture, node: &Node) {
    // Returns the keys and folders of the released page, and of the page that follows it.
    let resume = |name: &str, query: &str| -> Vec<String> {
        let first = fixture.read_json(&format!("cursors/{name}.json"));
        let cursor = first["cursor"].as_str().expect("a cursor");
        let rest = get(node, &format!("{query}cursor={cursor}")).json();
        assert_eq!(rest.get("cursor"), Some(&Value::Null), "{rest}");
        let lists = [&first, &rest].map(|page| [&page["keys"], &page["prefixes"]]);
        let items = lists.into_iter().flatten().filter_map(Value::as_array);
        let name = |item: &Value| item.get("key").unwrap_or(item).as_str().map(str::to_owned);
        items.flatten().filter_map(name).collect()
    };
    assert_eq!(resume("forward", "default?"), KEYS);
    let mut reverse = resume("reverse", "default?reverse=true&");
    reverse.reverse();
    assert_eq!(reverse, KEYS);
    assert_eq!(
        resume("folders", "default?delimiter=/&"),
        ["a/", "b/", "c/"]
    );
    let mut hashed = resume("hashed", "hashed?");
    hashed.sort();
    assert_eq!(hashed, KEYS);
}

fn assert_redis_scans_resume(fixture: &Fixture) {
    for database in 0..2 {
        let first = fixture.read(&format!("cursors/redis-{database}"));
        let (cursor, first_keys) = first.split_once('\n').expect("a cursor");
        let mut stream = TcpStream::connect(fixture.resp).expect("a connection");
        stream.set_read_timeout(Some(READY_MAX)).expect("a timeout");
        write!(stream, "SELECT {database}\r\nSCAN {cursor}\r\nQUIT\r\n").expect("sent");
        let mut replies = String::new();
        stream.read_to_string(&mut replies).expect("the replies");
        assert!(replies.starts_with("+OK\r\n*2\r\n$1\r\n0\r\n"), "{replies}");
        let lines = first_keys.lines().chain(replies.lines());
        let mut keys: Vec<_> = lines.filter(|line| line.contains('/')).collect();
        keys.sort_unstable();
        assert_eq!(keys, KEYS, "database {database}");
    }
}

fn assert_intact(fixture: &Fixture) {
    for node in &fixture.cluster.nodes {
        assert_receipts_replay(fixture, node);
        assert_data(fixture, node);
        assert_settings(node);
        assert_change_streams_resume(fixture, node);
        assert_scans_resume(fixture, node);
    }
    assert_redis_scans_resume(fixture);
}

#[test]
fn format_16_opens_intact_before_and_after_finalizing() {
    let mut fixture = Fixture::unpack();
    for index in [0, 2] {
        fixture.cluster.nodes[index].launch(&Formation::Known);
    }
    assert_hints_arrive(&fixture);
    fixture.cluster.restart_all();
    assert_transactions_settle(&fixture);
    assert_intact(&fixture);
    assert_eq!(fixture.formats(), ["torc data, format 16\n"; 3]);

    fixture.torc(&fixture.cluster.nodes[0], "upgrade finalize --yes", 0);
    let latest = format!("torc data, format {}\n", ClusterVersion::LATEST);
    wait::until(&latest, READY_MAX, || match fixture.formats() {
        formats if formats == [latest.as_str(); 3] => Ok(()),
        formats => Err(formats.concat()),
    });
    fixture.cluster.kill_all();
    fixture.cluster.restart_all();
    assert_intact(&fixture);
}

#[test]
fn backup_format_2_verifies_restores_and_is_continued() {
    let fixture = Fixture::unpack();
    let options = Options {
        environment: fixture.cluster.nodes[0].options.environment.clone(),
        config: Some("partition_bits = 4\n".to_owned()),
        ..Options::default()
    };
    let cluster = Cluster::start(1, options);
    let node = &cluster.nodes[0];
    let verified = fixture.torc(node, "backup verify backups", 0);
    assert!(verified.contains("PARTIAL"), "{verified}");

    // The newest backup is partial: it has `sessions`, and lacks `missing`.
    let restored = fixture.torc(node, "restore backups --yes", 1);
    assert!(restored.contains("missing"), "{restored}");
    assert_eq!(get(node, "sessions/updated").text(), "first");
    assert_eq!(bucket(node, "sessions")["changes"], "1MiB");
    // Only the first backup has these.
    fixture.torc(node, "restore backups -b atomic -b closed --yes", 0);
    assert_eq!(get(node, "atomic/counter").text(), "140");
    assert_expires_in_a_day(&get(node, "atomic/expiring"));
    assert_eq!(get(node, "closed/key").text(), "closed");

    fixture.torc(node, "backup create backups", 0);
    fixture.torc(node, "backup verify backups", 0);
}
