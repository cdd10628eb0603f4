//! The fixtures of 0.3.0 and later releases, and checks of the cursors that all of them have.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::process::Command;

use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
use torc_e2e::http::{Request, Response};
use torc_e2e::{ports, process, redis, wait};
use torc_ring::ClusterVersion;

use super::{REOPENED_AT, unpack};

/// The keys of the buckets `default` and `hashed`.
const KEYS: [&str; 6] = ["a/1", "a/2", "b/1", "b/2", "c/1", "c/2"];

pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    /// The Redis listener of `node-2`. The cursors are from `node-1`.
    resp: SocketAddr,
}

impl Fixture {
    /// Unpacks an archive whose nodes are in these regions, without starting them.
    pub(super) fn unpack(archive: &str, network: u8, regions: &[&str]) -> Self {
        let mut cluster = unpack(archive, network, regions.len() as u8, REOPENED_AT);
        let resp = ports::free();
        for (node, region) in cluster.nodes.iter_mut().zip(regions) {
            let mut arguments = format!("--region {region} --set clock.drift_max=1h");
            if node.name == "node-2" {
                arguments =
                    format!("{arguments} --resp {resp} --resp-buckets default,hashed,atomic");
            }
            let arguments = arguments.split(' ').map(str::to_owned);
            node.options.arguments.extend(arguments);
        }
        Self { cluster, resp }
    }

    pub(super) fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.cluster.folder().join(file)).expect(file)
    }

    pub(super) fn read_json(&self, file: &str) -> Value {
        serde_json::from_str(&self.read(file)).expect(file)
    }

    /// Returns the key with this prefix. The script chose its suffix to place it on a certain node.
    pub(super) fn key(&self, prefix: &str) -> String {
        let keys = self.read("keys");
        let key = keys.lines().find(|key| key.starts_with(prefix));
        key.expect(prefix).to_owned()
    }

    /// Returns a `torc` command that runs in the fixture's directory, with its clock.
    pub(super) fn command(&self, node: &Node, words: &str) -> Command {
        let mut command = process::torc(self.cluster.folder());
        command
            .args(words.split(' '))
            .current_dir(self.cluster.folder())
            .envs(node.options.environment.clone())
            .env("TORC_NODE_URL", node.http.to_string())
            .env("TORC_ADMIN_URL", node.admin.to_string());
        command
    }

    /// Runs a [`Self::command`]. Returns standard output, followed by standard error.
    #[track_caller]
    pub(super) fn torc(&self, node: &Node, words: &str, code: i32) -> String {
        let output = self.command(node, words).output().expect("torc runs");
        assert_eq!(output.status.code(), Some(code), "torc {words}: {output:?}");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    }

    pub(super) fn finalize_and_restart(&mut self) {
        self.torc(&self.cluster.nodes[0], "upgrade finalize --yes", 0);
        let latest = format!("torc data, format {}\n", ClusterVersion::LATEST);
        wait::until(&latest, READY_MAX, || match self.formats() {
            formats if formats.iter().all(|format| *format == latest) => Ok(()),
            formats => Err(formats.concat()),
        });
        self.cluster.kill_all();
        self.cluster.restart_all();
    }

    /// Starts a new cluster of one node, with the fixture's clock.
    pub(super) fn start_empty_cluster(&self) -> Cluster {
        let options = Options {
            environment: self.cluster.nodes[0].options.environment.clone(),
            config: Some("partition_bits = 4\n".to_owned()),
            ..Options::default()
        };
        Cluster::start(1, options)
    }

    /// Connects to database 0 (`default`), 1 (`hashed`) or 2 (`atomic`).
    pub(super) fn redis(&self, database: u8) -> redis::Client {
        let mut client = redis::Client::connect(self.resp);
        client.expect(&format!("SELECT {database} => +OK"));
        client
    }

    pub(super) fn formats(&self) -> Vec<String> {
        let format = |node: &Node| self.read(&format!("{}/FORMAT", node.name));
        self.cluster.nodes.iter().map(format).collect()
    }
}

/// Sends a request, and repeats it while nodes that have just started are unavailable.
#[track_caller]
pub(super) fn send(node: &Node, request: &Request) -> Response {
    wait::until(request.target(), READY_MAX, || match node.ask(request)? {
        response if response.status == 503 => Err(response.text()),
        response => Ok(response),
    })
}

#[track_caller]
pub(super) fn get(node: &Node, path: &str) -> Response {
    let request = Request::get(&format!("/kv/{path}"));
    send(node, &request.header("accept", "application/json"))
}

#[track_caller]
pub(super) fn post(node: &Node, path: &str, idempotency_key: &str, body: &Value) -> Response {
    let request = Request::new("POST", &format!("/kv/{path}"))
        .header("content-type", "application/json")
        .header("idempotency-key", idempotency_key);
    send(node, &request.body(body.to_string()))
}

#[track_caller]
pub(super) fn assert_expires_in_a_day(response: &Response) {
    let expires_ms = response.header("x-torc-expires").expect("an expiry");
    let written = expires_ms.parse::<i128>().expect("a number") / 1_000 - 24 * 3_600;
    assert!((REOPENED_AT - 600..REOPENED_AT).contains(&written));
}

pub(super) fn bucket(node: &Node, name: &str) -> Value {
    let response = node.ask_admin(&Request::get(&format!("/buckets/{name}")));
    response.expect("a response").json()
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

/// Follows a bucket's changes from the cursor in `cursors/NAME.json`.
pub(super) fn assert_cursor_resumes(fixture: &Fixture, node: &Node, bucket: &str, name: &str) {
    let mut page = fixture.read_json(&format!("cursors/{name}.json"));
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
}

pub(super) fn assert_change_streams_resume(fixture: &Fixture, node: &Node) {
    for bucket in ["atomic", "sessions"] {
        assert_cursor_resumes(fixture, node, bucket, bucket);

        let file = fixture.read(&format!("cursors/{bucket}.cursor"));
        std::fs::write(fixture.cluster.folder().join("copy.cursor"), file).expect("a copy");
        let words = format!("changes -b {bucket} --cursor-file copy.cursor");
        let output = fixture.torc(node, &words, 0);
        let lines = output.lines().filter(|line| line.starts_with('{'));
        let parse = |line| serde_json::from_str(line).expect(line);
        assert_changes(&lines.map(parse).collect::<Vec<_>>());
    }
}

pub(super) fn assert_scans_resume(fixture: &Fixture, node: &Node) {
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

pub(super) fn assert_redis_scans_resume(fixture: &Fixture) {
    for database in 0..2 {
        let first = fixture.read(&format!("cursors/redis-{database}"));
        let (cursor, first_keys) = first.split_once('\n').expect("a cursor");
        let (mut keys, next) = fixture.redis(database).scan(cursor, &[]);
        assert_eq!(next, "0");
        keys.extend(first_keys.lines().map(str::to_owned));
        keys.sort_unstable();
        assert_eq!(keys, KEYS, "database {database}");
    }
}
