//! The commands with which tools ask about the server.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;

use serde_json::json;
use torc_e2e::cluster::READY_MAX;
use torc_e2e::redis::Client;
use torc_e2e::{lacks, process, wait};

use super::Nodes;
use super::access::{create_token, require_tokens};

/// Returns the name and the flags of each listed connection.
fn listed(client: &mut Client, options: &str) -> String {
    let text = client.inline(&format!("CLIENT LIST {options}")).text();
    let values = text
        .split(' ')
        .filter_map(|it| it.strip_prefix("name=").or(it.strip_prefix("flags=")));
    values.collect::<Vec<_>>().join(" ")
}

#[test]
fn client_list_shows_the_connections_of_the_same_token() {
    let nodes = Nodes::start(1, "");
    let root = require_tokens(&nodes.cluster.nodes[0]);
    let settings = json!({"name": "app", "role": "write"});
    let app = create_token(&nodes.cluster.nodes[0], &root, &settings);
    let connect = |token: &str, name: &str| {
        let mut client = nodes.client();
        client.expect(&format!(
            "AUTH {token} => +OK\nCLIENT SETNAME {name} => +OK"
        ));
        client
    };
    let mut operator = connect(&root, "operator");
    let [mut web, mut worker, mut listener] =
        ["web", "worker", "listener"].map(|it| connect(&app, it));
    worker.send(b"BLPOP jobs 0\n").expect("send");
    listener.expect("SUBSCRIBE news => [subscribe news :1]");
    let mut await_list = |expected: &str| {
        wait::until(expected, READY_MAX, || {
            let all = listed(&mut operator, "");
            (all == expected).then_some(()).ok_or(all)
        });
    };
    await_list("operator N web N worker b listener P");
    assert_eq!(listed(&mut web, ""), "web N worker b listener P");
    assert_eq!(listed(&mut web, "TYPE pubsub"), "listener P");
    let id = web.inline("CLIENT ID").text();
    assert_eq!(listed(&mut web, &format!("ID {}", &id[1..])), "web N");
    web.expect("CLIENT LIST TYPE x => -ERR Unknown client type 'x'");
    drop((worker, listener));
    await_list("operator N web N");
}

#[test]
fn wait_counts_the_write_quorum() {
    Nodes::with_buckets(3, "", "redis").client().expect(
        "ROLE => [master :0 []]
        SET k v => +OK
        WAIT 1 0 => :1
        WAIT 2 100 => :1
        WAIT 2 0 => -LIMIT...
        WAIT 1 -1 => -ERR timeout is negative",
    );
}

#[test]
fn redis_cli_prints_statistics() {
    if lacks(&["redis-cli", "stdbuf"]) {
        return;
    }
    let nodes = Nodes::start(1, "");
    nodes.client().expect("MSET a 1 b 2 => +OK");
    let port = nodes.resp[0].port().to_string();
    let mut command = process::bound(Path::new("stdbuf"));
    command.args(["-oL", "redis-cli", "-p", &port, "--stat"]);
    let mut child = command.stdout(Stdio::piped()).spawn().expect("redis-cli");
    let row = BufReader::new(child.stdout.take().expect("a pipe"))
        .lines()
        .nth(2);
    child.kill().and_then(|()| child.wait()).expect("a child");
    let row = row.expect("a row").expect("text");
    let fields: Vec<_> = row.split_whitespace().collect();
    assert!(
        matches!(fields[..], ["2", memory, "1" | "2", "0", "1" | "2", "(+0)", "2"] if memory.ends_with('M')),
        "{row}"
    );
}
