//! Tokens, TLS, and connections from web pages.

use std::process::Command;

use serde_json::{Value, json};
use torc_e2e::cluster::{Formation, Node};
use torc_e2e::http::Request;
use torc_e2e::{lacks, process};

use super::Nodes;

pub(super) fn admin(node: &Node, method: &str, target: &str, token: &str, body: &Value) -> Value {
    let mut request = Request::new(method, target)
        .header("authorization", &format!("Bearer {token}"))
        .header("content-type", "application/json");
    if !body.is_null() {
        request = request.body(body.to_string());
    }
    let response = node.ask_admin(&request).expect("a response");
    assert!(response.status < 300, "{target}: {}", response.text());
    response.json()
}

pub(super) fn create_token(node: &Node, secret: &str, settings: &Value) -> String {
    let created = admin(node, "POST", "/tokens", secret, settings);
    created["token"].as_str().expect("a secret").to_owned()
}

/// Enables authentication, and returns the secret of an admin token.
pub(super) fn require_tokens(node: &Node) -> String {
    let root = create_token(node, "none", &json!({"name": "root", "role": "admin"}));
    admin(node, "POST", "/auth/enable", &root, &Value::Null);
    root
}

#[test]
fn scoped_token_sees_only_its_prefix_until_revoked() {
    let nodes = Nodes::start(1, "");
    let (node, mut early) = (&nodes.cluster.nodes[0], nodes.client());
    early.expect("MSET app/a 1 app/b 2 secret 3 => +OK");
    let root = require_tokens(node);
    let scope = json!({"name": "app", "role": "write", "bucket": "atomic", "prefix": "app/"});
    let app = create_token(node, &root, &scope);
    let reader = create_token(node, &root, &json!({"name": "reader", "role": "read"}));
    early.expect(&format!(
        "GET secret => -NOAUTH...
        PING => -NOAUTH...
        HELLO 3 => -NOAUTH...
        MULTI => -NOAUTH...
        AUTH wrong-secret => -WRONGPASS...
        AUTH {reader} => +OK
        GET secret => 3
        SETNX secret 4 => -NOPERM...
        GETDEL absent => -NOPERM...
        RESET => +RESET
        GET secret => -NOAUTH..."
    ));

    let (mut busy, mut idle) = (nodes.client(), nodes.client());
    idle.expect(&format!("HELLO 3 AUTH default {app} => [server redis..."));
    busy.expect(&format!(
        "AUTH app {app} => +OK
        MGET app/a app/b => [1 2]
        KEYS * => [app/a app/b]
        SCAN 0 => [0 [app/a app/b]]
        SCAN 0 MATCH *t => [0 []]
        DBSIZE => :2
        MULTI => +OK
        SET app/a 5 => +QUEUED
        GET secret => -NOPERM...
        EXEC => -EXECABORT..."
    ));
    let denied = [
        "GET secret",
        "TTL secret",
        "MGET app/a secret",
        "EXISTS app/a secret",
        "MSET app/a 5 secret 5",
        "DEL app/a secret",
        "RENAME secret app/c",
        "RENAME app/a secret",
        "WATCH secret",
        "KEYS s*",
        "SCAN 0 MATCH s*",
        "FLUSHDB",
    ];
    for command in denied {
        busy.expect(&format!("{command} => -NOPERM..."));
    }
    busy.expect("GET app/a => 1\nSELECT 1 => +OK\nGET app/a => -NOPERM...\nDBSIZE => -NOPERM...");

    admin(node, "DELETE", "/tokens/app", &root, &Value::Null);
    // The periodic token check may close the connection before the command arrives.
    let _ = busy.send(b"PING\r\nPING\r\n");
    let last = busy.rest();
    assert!(
        ["", "-NOAUTH the token is unknown or was revoked\r\n"].contains(&&last[..]),
        "{last}"
    );
    assert_eq!(idle.rest(), "");
    early.expect(&format!(
        "AUTH {root} => +OK\nGET secret => 3\nFLUSHDB => +OK\nDBSIZE => :0"
    ));
    torc_e2e::wait::until("the audit log", torc_e2e::cluster::READY_MAX, || {
        let log = node.log();
        assert!(
            ![&app[..], &root, "wrong-secret"]
                .iter()
                .any(|it| log.contains(it))
        );
        let has = |words: [&str; 2]| {
            log.lines()
                .any(|line| words.iter().all(|it| line.contains(it)))
        };
        let is_complete = has(["RESP AUTH", "denied"]) && has(["RESP FLUSHDB", "root"]);
        is_complete.then_some(()).ok_or("a line is missing")
    });
}

#[test]
fn http_request_runs_no_command() {
    let nodes = Nodes::start(1, "");
    for start in [
        "POST / HTTP/1.1",
        "GET /a HTTP/1.1",
        "OPTIONS * HTTP/1.1",
        "Host: a",
        "\x16\x03\x01",
    ] {
        let mut page = nodes.client();
        let request = format!("{start}\r\nSET header 1\r\n\r\nSET body 1\r\n");
        page.send(request.as_bytes()).expect("send");
        assert_eq!(page.rest(), "", "{start}");
    }
    nodes.client().expect("DBSIZE => :0");
}

#[test]
fn tls_uses_the_certificate_of_http() {
    if lacks(&["redis-cli"]) {
        return;
    }
    let mut nodes = Nodes::start(1, "");
    let (folder, pki) = (
        nodes.cluster.folder().to_owned(),
        nodes.cluster.pki().to_owned(),
    );
    let mut issue = process::torc(&folder);
    issue
        .args(["pki", "issue", "front", "--ip", "127.0.0.1", "--pki"])
        .arg(&pki);
    assert!(issue.status().expect("run torc").success());
    let mut idle = nodes.client();
    idle.expect("SET k v => +OK");
    let node = &mut nodes.cluster.nodes[0];
    node.stop();
    assert_eq!(idle.rest(), "");
    let file = |name: &str| pki.join(name).display().to_string();
    let flags = [
        "--tls-cert".to_owned(),
        file("front.pem"),
        "--tls-key".to_owned(),
        file("front.key"),
    ];
    node.options.arguments.extend(flags);
    node.launch(&Formation::Known);
    let port = nodes.resp[0].port().to_string();
    torc_e2e::wait::slowly_until("a read over TLS", torc_e2e::cluster::READY_MAX, || {
        let mut get = Command::new("redis-cli");
        get.args([
            "--tls",
            "--cacert",
            &file("ca.pem"),
            "-p",
            &port,
            "GET",
            "k",
        ]);
        let output = get.output().expect("run redis-cli");
        (output.stdout == b"v\n")
            .then_some(())
            .ok_or(format!("{output:?}"))
    });
    nodes
        .client()
        .expect("PING => -ERR this port serves only TLS...");
}
