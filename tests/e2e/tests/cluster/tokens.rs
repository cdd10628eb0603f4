//! Tokens and buckets that change while a node is down, and tokens that outlive their bucket.

use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use torc_e2e::http::{self, Connection, Request, Response};
use torc_e2e::wait;

use super::disasters::small_cluster;

fn request(method: &str, target: &str, token: &str, body: &Value) -> Request {
    let request = Request::new(method, target)
        .header("authorization", &format!("Bearer {token}"))
        .header("content-type", "application/json");
    if body.is_null() {
        request
    } else {
        request.body(body.to_string())
    }
}

#[track_caller]
fn admin(node: &Node, method: &str, target: &str, token: &str, body: &Value) -> Response {
    let request = request(method, target, token, body);
    let response = http::send(node.admin, &request, READY_MAX).expect("a response");
    assert!(response.status < 300, "{target}: {}", response.text());
    response
}

fn create_admin(node: &Node, name: &str, by: &str) -> String {
    let body = json!({"name": name, "role": "admin"});
    let created = admin(node, "POST", "/tokens", by, &body).json();
    created["token"].as_str().expect("a secret").to_owned()
}

/// Returns three nodes that require tokens, and the secrets of the admin tokens `root` and `old`.
fn secured() -> (Cluster, String, String) {
    let cluster = small_cluster(3);
    let [root, old] = ["root", "old"].map(|name| create_admin(&cluster.nodes[0], name, "none"));
    admin(
        &cluster.nodes[0],
        "POST",
        "/auth/enable",
        &root,
        &Value::Null,
    );
    wait::until("node-3 to require tokens", READY_MAX, || {
        let status = cluster.nodes[2].ask(&Request::get("/ring"))?.status;
        (status == 401).then_some(()).ok_or(status.to_string())
    });
    (cluster, root, old)
}

#[test]
fn a_revoked_admin_token_creates_no_token_through_a_paused_node() {
    let (cluster, root, old) = secured();
    let (live, paused) = (&cluster.nodes[0], &cluster.nodes[2]);
    let logged = live.log().len();
    paused.pause();
    wait::until("node-3 to be marked down", READY_MAX, || {
        let log = live.log_since(logged);
        log.contains("peer marked down").then_some(()).ok_or(log)
    });
    admin(live, "DELETE", "/tokens/old", &root, &Value::Null);

    // The kernel queues the request, so the node reads it before it hears from its peers.
    let body = json!({"name": "late", "role": "admin"});
    let mut connection = Connection::open(paused.admin, READY_MAX).unwrap();
    let create = request("POST", "/tokens", &old, &body);
    connection.send(&create.encode()).unwrap();
    paused.resume();
    let response = connection.receive(false, READY_MAX).unwrap();
    assert_eq!(response.status, 401, "{}", response.text());
    let tokens = admin(live, "GET", "/tokens", &root, &Value::Null).json();
    assert_eq!(tokens["tokens"].as_array().unwrap().len(), 1, "{tokens}");
}

#[test]
fn a_restarted_node_never_serves_a_revoked_token_or_a_deleted_bucket() {
    let (mut cluster, root, old) = secured();
    cluster.nodes[2].kill();
    let live = &cluster.nodes[0];
    for seconds in 1..=40 {
        let settings = json!({"ttl": format!("1h{seconds}s")});
        admin(live, "PUT", "/buckets/default", &root, &settings);
    }
    admin(live, "DELETE", "/tokens/old", &root, &Value::Null);
    admin(live, "DELETE", "/buckets/default", &root, &Value::Null);

    let node = &mut cluster.nodes[2];
    node.launch(&Formation::Known);
    let write = |token| request("PUT", "/kv/default/k?w=one", token, &json!(1));
    let list = request("GET", "/tokens", &old, &Value::Null);
    std::thread::scope(|scope| {
        for (address, request, expected) in [
            (node.http, write(&old), 401),
            (node.http, write(&root), 404),
            (node.admin, list, 401),
        ] {
            scope.spawn(move || {
                let response =
                    wait::until("a response other than 503", READY_MAX, || match http::send(
                        address, &request, READY_MAX,
                    ) {
                        Ok(response) if response.status == 503 => Err(response.text()),
                        other => other.map_err(|error| error.to_string()),
                    });
                assert_eq!(response.status, expected, "{}", response.text());
            });
        }
    });
}

#[test]
fn deleting_and_creating_a_bucket_name_its_tokens() {
    let cluster = small_cluster(1);
    let node = &cluster.nodes[0];
    let ask = |method, target, body: Value| admin(node, method, target, "none", &body);
    let created = ask("PUT", "/buckets/shop", json!({}));
    assert_eq!(created.header("x-torc-tokens"), None);
    for (name, bucket) in [("till", "shop"), ("app", "shop"), ("other", "default")] {
        let token = json!({"name": name, "role": "write", "bucket": bucket});
        ask("POST", "/tokens", token);
    }

    let deleted = ask("DELETE", "/buckets/shop", Value::Null);
    let created = ask("PUT", "/buckets/shop", json!({}));
    assert_eq!((deleted.status, created.status), (204, 201));
    assert_eq!(created.json()["tokens"], json!(["app", "till"]));
    for response in [deleted, created] {
        assert_eq!(response.header("x-torc-tokens"), Some("app, till"));
        assert_eq!(response.header("x-torc-token-count"), Some("2"));
    }

    node.assert_command("bucket delete shop --yes", 0, "`shop`: app, till;");
    node.assert_command("bucket create shop", 0, "`shop`: app, till;");
    node.assert_command("token revoke app --yes", 0, "revoked");
    node.assert_command(
        "bucket delete shop --yes --output json",
        0,
        r#""tokens":["till"]"#,
    );
}

#[test]
fn old_cluster_secret_is_accepted_until_it_is_revoked() {
    let mut cluster = small_cluster(3);
    let context = |node: &Node| {
        let written = node.put("/kv/default/k", "v");
        written
            .header("x-torc-context")
            .expect("a context")
            .to_owned()
    };
    let expect = |node: &Node, context: &str, status: u16| {
        let put = Request::put("/kv/default/k", "w").header("x-torc-context", context);
        wait::until(&format!("status {status}"), READY_MAX, || {
            let response = node.ask(&put)?;
            (response.status == status)
                .then_some(())
                .ok_or(response.text())
        });
    };
    let first = &cluster.nodes[0];
    first.assert_command("auth revoke-old-secrets --yes", 1, "never rotated");
    let old = context(first);
    first.assert_command("auth rotate-secret", 0, "stays accepted");
    let new = context(first);
    expect(&cluster.nodes[1], &old, 204);
    expect(&cluster.nodes[1], &new, 204);

    cluster.nodes[2].kill();
    cluster.nodes[0].assert_command("auth revoke-old-secrets --yes", 0, "only the current");
    cluster.nodes[2].launch(&Formation::Known);
    for node in &cluster.nodes {
        expect(node, &old, 400);
        expect(node, &new, 204);
    }
}

#[test]
fn old_secrets_can_be_revoked_once_queued_writes_have_expired() {
    let broker = torc_e2e::ports::free();
    let config = format!("[queue]\nbrokers = [\"{broker}\"]\nlifetime = \"1s\"\n");
    let cluster = Cluster::start(1, Options::with_config(&config));
    cluster.nodes[0].assert_command("auth rotate-secret", 0, "rotated");
    cluster.nodes[0].wait_command("auth revoke-old-secrets --yes", "only the current");
}
