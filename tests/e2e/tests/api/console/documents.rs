//! The API reference, and how a browser handles stored values.

use std::time::{Duration, Instant};

use serde_json::json;
use torc_e2e::browser::Browser;
use torc_e2e::cluster::Cluster;
use torc_e2e::http::Request;
use torc_e2e::netns::{self, Netns};

use super::start;

#[test]
fn api_reference_lists_routes_and_sends_requests() {
    if Browser::is_missing() {
        return;
    }
    let (cluster, mut browser) = start(1);
    for (address, routes) in [
        (cluster.nodes[0].http, "/kv/{bucket}/{key}"),
        (cluster.nodes[0].admin, "/cluster"),
    ] {
        browser.open(&format!("http://{address}/docs"));
        let listed = format!(
            "Array.from(document.querySelectorAll('.opblock-summary-path')).some((p) => p.dataset.path === {})",
            json!(routes)
        );
        browser.until("the routes", &listed);
        assert_eq!(
            browser.eval("document.querySelectorAll('.errors-wrapper').length"),
            0
        );
    }
    try_out_a_route(&mut browser);
    browser.picture("docs.png");

    assert_eq!(browser.complaints(), <&[String]>::default());
    let page = cluster.nodes[0].ask(&Request::get("/"));
    assert!(page.is_ok_and(|page| page.header("content-security-policy").is_some()));
}

/// Sends `GET /ring` from the open API reference, and waits for a 200.
pub(super) fn try_out_a_route(browser: &mut Browser) {
    let route = ".opblock:has([data-path='/ring'])";
    browser.shows(route, "Show the ring");
    for control in [".opblock-summary-control", ".try-out__btn", ".execute"] {
        browser.click(&format!("{route} {control}"));
    }
    let status = format!("{route} .live-responses-table .response .response-col_status");
    browser.shows(&status, "200");
}

/// Opens the console of a new one-node cluster.
fn open_console() -> (Cluster, Browser) {
    let (cluster, mut browser) = start(1);
    browser.open(&format!("http://{}/", cluster.nodes[0].http));
    (cluster, browser)
}

#[test]
fn a_browser_never_serves_a_stale_value() {
    if Browser::is_missing() {
        return;
    }
    let cluster = Cluster::start(1, super::options());
    let node = &cluster.nodes[0];
    node.put("/kv/default/changed", "old");
    node.put("/kv/default/deleted", "old");
    let written = Instant::now();
    let mut browser = super::browser();
    browser.open(&format!("http://{}/", node.http));
    // Without `Cache-Control`, a browser reuses a response for a tenth of its age, counted in whole seconds.
    std::thread::sleep(Duration::from_secs(11).saturating_sub(written.elapsed()));
    let mut read = |key: &str| {
        browser.eval(&format!(
            "fetch('/kv/default/{key}?r=all').then((r) => r.ok ? r.text() : r.status)"
        ))
    };
    assert_eq!(read("changed"), "old");
    node.put("/kv/default/changed?w=all", "new");
    assert_eq!(read("changed"), "new");
    assert_eq!(read("deleted"), "old");
    let deleted = node.ask(&Request::delete("/kv/default/deleted?w=all"));
    assert_eq!(deleted.expect("a response").status, 204);
    assert_eq!(read("deleted"), 404);
}

#[test]
fn a_stored_script_does_not_run_after_it_was_fetched() {
    if Browser::is_missing() {
        return;
    }
    let (cluster, mut browser) = open_console();
    let node = &cluster.nodes[0];
    let page = "<svg xmlns='http://www.w3.org/2000/svg' id='stored'><script>window.ran = true</script></svg>";
    for media in ["text/html", "image/svg+xml"] {
        let target = format!("/kv/default/{media}");
        let stored = node.ask(&Request::put(&target, page).header("content-type", media));
        assert_eq!(stored.expect("a response").status, 204);
        browser.open(&format!("http://{}/", node.http));
        let fetched = browser.eval(&format!("fetch('{target}').then((r) => r.text())"));
        assert_eq!(fetched, page);
        browser.open(&format!("http://{}{target}", node.http));
        browser.until("the value", "document.getElementById('stored') !== null");
        let seen = browser.eval("[window.ran === true, window.origin]");
        assert_eq!(seen, json!([false, "null"]), "{media}");
    }
}

#[test]
fn a_module_that_does_not_load_is_reported() {
    if Browser::is_missing() {
        return;
    }
    let (cluster, mut browser) = open_console();
    let is_reported = "document.getElementById('load-failure').checkVisibility()";
    assert_eq!(browser.eval(is_reported), json!(false));
    browser.call("Network.setBlockedURLs", &json!({"urls": ["*/ring.js"]}));
    browser.open(&format!("http://{}/?again", cluster.nodes[0].http));
    browser.until("the failure to be shown", is_reported);
}

/// Other tests add and remove addresses while a browser runs: see `shim/browser.c`.
#[test]
fn the_test_browser_ignores_network_changes() {
    if let Err(why) = netns::available() {
        return torc_e2e::skip(why);
    }
    if Browser::is_missing() {
        return;
    }
    let (cluster, mut browser) = open_console();
    cluster.nodes[0].put("/kv/default/k", "value");
    // The browser opens six connections and queues the other watches.
    browser.eval(
        "fetch('/kv/default/k').then((read) => {
            const options = { cache: 'no-store', headers: { 'If-None-Match': read.headers.get('ETag') } };
            const watch = () => fetch('/kv/default/k?wait=3s', options).then((it) => it.status, String);
            window.watches = Promise.all(Array.from({ length: 8 }, watch));
        })",
    );
    let _network = Netns::lay(1).expect("a network");
    assert_eq!(browser.eval("window.watches"), json!(vec![304; 8]));
}
