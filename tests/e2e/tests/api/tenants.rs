//! What a token can learn of others, its rate limit, and the expiry of the last admin token.

use serde_json::json;
use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
use torc_e2e::http::{self, Request};
use torc_e2e::process::torc;
use torc_protocol::io::stream::ChangeCursor;

use super::cas::expect;

fn start(config: &str) -> Cluster {
    let options = Options {
        config: Some(format!("partition_bits = 2\n{config}")),
        ..Options::default().default_deadline()
    };
    Cluster::start(1, options)
}

fn bearer(node: &Node, words: &str) -> String {
    let printed = node.assert_command(&format!("token create {words}"), 0, "");
    format!("Bearer {}", printed.lines().next().expect("a secret"))
}

#[test]
fn cursor_of_a_limited_token_hides_the_log_positions() {
    let cluster = start("");
    let node = &cluster.nodes[0];
    node.assert_command("bucket update default --changes 1MiB", 0, "");
    let (admin, app) = (
        bearer(node, "admin --role admin"),
        bearer(node, "app --role read --prefix app/"),
    );
    node.assert_command("auth enable", 0, "");
    let page = |token: &str, cursor: Option<&str>| {
        let body = json!({ "cursor": cursor, "prefix": "app/" }).to_string();
        let request = Request::new("POST", "/kv/default/_changes").body(body);
        let page = expect(node, &request.header("authorization", token), 200).json();
        (
            page["cursor"].as_str().expect("a cursor").to_owned(),
            page["changes"].clone(),
        )
    };
    let (plain, sealed) = (page(&admin, None).0, page(&app, None).0);
    assert!(ChangeCursor::decode(&plain).is_ok() && ChangeCursor::decode(&sealed).is_err());
    assert_ne!(sealed, page(&app, None).0);
    expect(
        node,
        &Request::put("/kv/default/app/k", "v").header("authorization", &admin),
        204,
    );
    for (token, cursor) in [(&app, &plain), (&app, &sealed), (&admin, &sealed)] {
        assert_eq!(page(token, Some(cursor)).1[0]["key"], "app/k");
    }
}

#[test]
fn each_line_of_a_batch_counts_against_the_rate() {
    let cluster = start("limits.rate = 20");
    let batch = |lines: usize, query: &str| {
        let lines: Vec<_> = (0..lines)
            .map(|it| format!(r#"{{"op":"get","key":"{it}"}}"#))
            .collect();
        let request = Request::new("POST", &format!("/kv/default/_batch{query}"))
            .header("content-type", "application/x-ndjson")
            .body(lines.join("\n"));
        let response = http::send(cluster.nodes[0].http, &request, READY_MAX).expect("a response");
        response.text().matches("no-such-key").count()
    };
    // A burst, and one second's rate.
    let served = batch(1_000, "?deadline=1s");
    assert!((1..=45).contains(&served), "{served}");
    torc_e2e::wait::slowly_until("a paced batch", READY_MAX, || {
        match batch(40, "?deadline=20s") {
            40 => Ok(()),
            served => Err(served),
        }
    });
    // More than one deadline allows.
    let directory = tempfile::tempdir().expect("a directory");
    let (file, node) = (directory.path().join("puts"), &cluster.nodes[0]);
    let put = |it: usize| format!(r#"{{"op":"put","key":"k{}","value":"{it}"}}"#, it % 10) + "\n";
    std::fs::write(&file, (0..100).map(put).collect::<String>()).expect("write");
    let output = torc(directory.path())
        .args(["batch", "--node", &format!("http://{}", node.http)])
        .arg(&file)
        .output()
        .expect("run torc");
    assert!(output.status.success(), "{output:?}");
    torc_e2e::wait::slowly_until("the last value", READY_MAX, || {
        let value = node.ask(&Request::get("/kv/default/k9"))?.text();
        (value == "99").then_some(()).ok_or(value)
    });
}

#[test]
fn expiry_of_the_last_admin_token_is_announced() {
    let cluster = start("");
    let node = &cluster.nodes[0];
    let admin = bearer(node, "only --role admin --expires 7d");
    node.assert_command("auth enable", 0, "the last admin token expires at");
    torc_e2e::wait::until("the finding", READY_MAX, || {
        let status = node
            .ask_admin(&Request::get("/status").header("authorization", &admin))?
            .text();
        let is_shown = status.contains("The last admin token expires at")
            && node.log().contains("locks all operators out");
        is_shown.then_some(()).ok_or(status)
    });
}
