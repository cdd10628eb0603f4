//! Signing in, roles, tokens, and the console behind Nginx.

use std::time::Duration;

use serde_json::json;
use torc_e2e::browser::Browser;
use torc_e2e::cluster::Node;
use torc_e2e::http::{self, Request};
use torc_e2e::ports;
use torc_e2e::services::nginx::Proxy;

use super::{
    DIALOG, admin_request, assert_clean, assert_fits, fill_dialog, go_to, open, start,
    submit_dialog,
};

const ADMIN: &str = "a-secret-for-the-console";

fn sign_in(browser: &mut Browser, secret: &str) {
    browser.shows("#health", "signed out");
    browser.fill("#token", secret);
    browser.activate("#sign-in button");
}

/// Returns the secret that the page shows, and closes its dialog.
fn take_secret(browser: &mut Browser) -> String {
    browser.shows("dialog [name=secret]", "torc_");
    let secret = browser.eval("document.querySelector('dialog [name=secret]').value");
    submit_dialog(browser, "Copy it now", "confirm");
    secret.as_str().expect("text").to_owned()
}

fn status_of(node: &Node, secret: &str, method: &str) -> u16 {
    let request = Request::new(method, "/kv/default/app/k");
    let response = node.ask(&request.header("authorization", &format!("Bearer {secret}")));
    response.expect("a response").status
}

#[test]
fn sign_in_shows_the_pages_of_the_role() {
    if Browser::is_missing() {
        return;
    }
    let (cluster, mut browser) = start(1);
    let (node, browser) = (&cluster.nodes[0], &mut browser);
    node.put("/kv/default/app/k", "private");
    for token in [
        json!({"name": "ops", "role": "admin", "secret": ADMIN}),
        json!({"name": "graphs", "role": "metrics", "secret": "a-secret-for-the-graphs"}),
        json!({"name": "reader", "role": "read", "prefix": "app/", "secret": "a-secret-for-the-reader"}),
    ] {
        assert_eq!(
            admin_request(node, "", "POST", "/tokens", &token).status,
            201
        );
    }
    let enabled = admin_request(node, ADMIN, "POST", "/auth/enable", &json!({}));
    assert_eq!(enabled.status, 204);

    open(browser, node.admin, "page=metrics");
    sign_in(browser, "wrong");
    browser.shows("#sign-in-note", "unknown");
    sign_in(browser, "a-secret-for-the-reader");
    browser.shows("#denied", "needs a token with the metrics role");
    go_to(browser, "overview");
    browser.shows("#nodes", &node.name);
    go_to(browser, "keys");
    browser.activate("#keys .file");
    browser.shows("#value", "private");
    let hidden = "['#put', '#offline'].every((e) => document.querySelector(e).hidden)";
    assert_eq!(browser.eval(hidden), true);
    browser.reloading(|browser| browser.activate("#sign-out"));

    sign_in(browser, "a-secret-for-the-graphs");
    browser.shows("#denied", "needs a token with the read role");
    go_to(browser, "top");
    browser.shows("#hot-keys", "Key names need the admin role");
    browser.reloading(|browser| browser.activate("#sign-out"));

    sign_in(browser, ADMIN);
    go_to(browser, "tokens");
    tokens_are_created_changed_and_revoked(browser, node);
    let secret = the_last_admin_token_is_replaced_but_not_demoted(browser, node);
    assert_eq!(status_of(node, &secret, "GET"), 200);

    browser.open(&format!("http://{}/docs", node.admin));
    for control in [".opblock-summary-control", ".try-out__btn", ".execute"] {
        browser.click(&format!(".opblock:has([data-path='/auth']) {control}"));
    }
    browser.shows(".live-responses-table", "\"ops\"");
    assert_clean(browser, node.admin);
}

fn tokens_are_created_changed_and_revoked(browser: &mut Browser, node: &Node) {
    browser.activate("#new-token");
    fill_dialog(browser, &[("token", "app"), ("prefix", "app/")]);
    submit_dialog(browser, "New token", "confirm");
    let first = take_secret(browser);
    assert_eq!(status_of(node, &first, "PUT"), 403);

    browser.activate("[aria-label='Edit app']");
    browser.choose("dialog [name=role]", "admin");
    submit_dialog(browser, "Token app", "confirm");
    browser.shows(DIALOG, "only read and write tokens can be limited");
    browser.choose("dialog [name=role]", "read");
    fill_dialog(browser, &[("expires", "30d")]);
    submit_dialog(browser, "Token app", "confirm");
    browser.shows("#tokens", "in 30 d");
    assert_eq!(status_of(node, &first, "GET"), 200, "the secret is kept");
    assert_fits(browser, "tokens");

    browser.activate("[aria-label='Edit app']");
    browser.choose("dialog [name=role]", "write");
    submit_dialog(browser, "Token app", "confirm");
    let second = take_secret(browser);
    assert_eq!(status_of(node, &first, "GET"), 401);
    assert_eq!(status_of(node, &second, "PUT"), 204);
    let listed = admin_request(node, &second, "GET", "/auth", &json!({})).json();
    assert_eq!(listed["token"]["prefix"], "app/");
    assert!(listed["token"]["expires_ms"].is_u64(), "{listed}");

    browser.activate("[aria-label='Revoke app']");
    submit_dialog(browser, "Revoke the token app?", "confirm");
    browser.shows("#tokens-note", "Revoked");
    assert_eq!(status_of(node, &second, "GET"), 401);
}

fn the_last_admin_token_is_replaced_but_not_demoted(browser: &mut Browser, node: &Node) -> String {
    for (path, body, status) in [
        ("/tokens/ops", json!({"role": "read"}), 409),
        ("/tokens/absent", json!({}), 404),
        ("/tokens/reader", json!({"prefix": ADMIN}), 400),
    ] {
        assert_eq!(
            admin_request(node, ADMIN, "PUT", path, &body).status,
            status
        );
    }
    browser.activate("[aria-label='Edit ops']");
    browser.click("dialog [name=rotate]");
    submit_dialog(browser, "Token ops", "confirm");
    let secret = take_secret(browser);
    assert_eq!(status_of(node, ADMIN, "GET"), 401);
    go_to(browser, "buckets");
    browser.shows("#buckets", "default");
    secret
}

#[test]
fn nginx_serves_the_whole_console_on_its_own_port() {
    if Browser::is_missing() || torc_e2e::lacks(&["nginx"]) {
        return;
    }
    let (cluster, mut browser) = start(1);
    let (node, browser) = (&cluster.nodes[0], &mut browser);
    let (proxy, console) = Proxy::with_console(&[node.http], &[ports::free(), node.admin]);
    browser.open(&format!("http://{console}/"));
    browser.activate("#nodes a");
    browser.shows("#node-facts", &node.peer.to_string());
    let links = "[...document.links].every((link) => link.origin === location.origin)";
    assert_eq!(browser.eval(links), true, "no link leaves the proxy");

    go_to(browser, "keys");
    browser.fill("#key", "a//b");
    browser.fill("#value", "through");
    browser.activate("#put");
    browser.shows("#result", "Stored");
    assert_eq!(node.get("/kv/default/a//b").unwrap(), b"through");
    assert_clean(browser, console);

    assert_eq!(proxy.ask(&Request::get("/tokens")).status, 404);
    let rebound = Request::get("/tokens").header("host", "other.test");
    let refused = http::send(console, &rebound, Duration::from_secs(20));
    assert_eq!(refused.expect("a response").status, 403);
}

#[test]
fn console_and_api_reference_work_under_a_sub_path() {
    if Browser::is_missing() || torc_e2e::lacks(&["nginx"]) {
        return;
    }
    let (cluster, mut browser) = start(1);
    let (node, browser) = (&cluster.nodes[0], &mut browser);
    let manual = include_str!("../../../../../docs/guides/console.md");
    let documented = manual.split("```").find_map(|it| it.strip_prefix("nginx"));
    let plain = "location /db/one/ { proxy_pass http://127.0.0.1:9081/; }";
    let locations = [plain, documented.expect("an example")].concat();
    let locations = locations.replace("127.0.0.1:9081", &node.admin.to_string());
    let (_proxy, address) = Proxy::with_locations(&[node.http], &locations);

    let put = Request::put("/torc/kv/default/raw//%25%20k?w=1", "v");
    let stored = http::send(address, &put, Duration::from_secs(20));
    assert_eq!(stored.expect("a response").status, 204);
    assert_eq!(node.get("/kv/default/raw//%25%20k").unwrap(), b"v");

    let base = format!("http://{address}/db/one");
    browser.open(&base);
    browser.shows("#nodes", "node-1");
    go_to(browser, "keys");
    // Nginx turns the paths of all but the first into that of `a/b`.
    for key in ["a b?%2F#é\"<+", "a//b", "/a/b", "a/./b", "a/c/../b"] {
        browser.fill("#key", key);
        browser.fill("#value", "v");
        browser.activate("#put");
        browser.shows("#result", &format!("Stored 1 byte as {key}"));
        let escaped: Vec<_> = key.bytes().map(|byte| format!("%{byte:02X}")).collect();
        let stored = node.get(&format!("/kv/default/{}", escaped.concat()));
        assert_eq!(stored.expect(key), b"v");
    }
    assert_eq!(node.get("/kv/default/a/b"), None);

    browser.reloading(|browser| browser.activate(".links a"));
    super::documents::try_out_a_route(browser);
    assert_clean(browser, address);
    let mut requests = browser.requests().iter();
    let outside = requests.find(|it| it.starts_with("http") && !it.starts_with(&base));
    assert_eq!(outside, None);
}
