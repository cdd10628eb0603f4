//! A write through Nginx is queued, applied by a worker, read from another node, cached, and invalidated by a deletion.
//! Tested with HTTP requests and in a browser.

use std::path::{Path, PathBuf};

use serde_json::json;
use torc_e2e::browser::Browser;
use torc_e2e::http::{Request, Response};
use torc_e2e::wait;

use super::support::{Platform, PlatformOptions, WAIT_MAX};

/// Cache entries outlive the test, so only invalidation removes them. The time budget allows for a busy machine,
/// because this test checks the path and not its speed.
const OPTIONS: PlatformOptions = PlatformOptions {
    cache: "ttl = \"1h\"\nbudget = \"1s\"",
    brokers: 1,
};

fn location(response: &Response) -> String {
    assert_eq!(response.status, 202, "{}", response.text());
    let location = response.header("location");
    location
        .unwrap_or_else(|| panic!("no location: {response:?}"))
        .to_owned()
}

/// Returns the value and source of `GET /kv?key=` through Nginx, or `None` for 404.
fn legacy_get(platform: &Platform, key: &str) -> Option<(String, String)> {
    let response = platform.ask(&Request::get(&format!("/kv?key={key}")));
    if response.status == 404 {
        return None;
    }
    assert_eq!(response.status, 200, "{}", response.text());
    let data = &response.json()["data"];
    let text = |name: &str| data[name].as_str().unwrap_or("?").to_owned();
    Some((text("value"), text("source")))
}

#[test]
fn queued_write_and_delete_reach_nodes_and_cache() {
    if torc_e2e::lacks(&["nginx", "redis-sentinel", "rabbitmq-server"]) {
        return;
    }
    let mut platform = Platform::start(&OPTIONS);
    http_client_queues_a_write_and_a_delete(&mut platform);
    if !Browser::is_missing() {
        console_queues_a_write_and_a_delete(&mut platform);
    }
}

fn http_client_queues_a_write_and_a_delete(platform: &mut Platform) {
    let put = Request::put("/kv/default/chain", "first").header("prefer", "respond-async");
    let accepted = platform.ask(&put);
    let write = location(&accepted);
    // The legacy route also uses the queue.
    let legacy = platform.ask(&Request::put(
        "/kv",
        r#"{"data":{"key":"older","value":"second"}}"#,
    ));
    assert_eq!(
        (legacy.status, &legacy.json()["detail"]),
        (202, &json!("queued"))
    );
    // No node has applied the write yet.
    assert_eq!(platform.wait_state(&write, "pending")["key"], "chain");
    for node in &platform.cluster.nodes {
        assert_eq!(node.get("/kv/default/chain"), None, "{}", node.name);
    }
    assert_eq!(legacy_get(platform, "older"), None);

    platform.start_worker();
    platform.wait_state(&write, "applied");
    for node in &platform.cluster.nodes {
        let read = node
            .ask(&Request::get("/kv/default/chain"))
            .unwrap_or_else(|error| panic!("{error}"));
        assert_eq!((read.status, read.text().as_str()), (200, "first"));
        assert_eq!(
            read.header("etag"),
            accepted.header("etag"),
            "{} has the version assigned on acceptance",
            node.name
        );
    }

    // The value is cached: Redis serves it, whichever node Nginx picks.
    let hits = platform.hits();
    for _ in 0..6 {
        let found = legacy_get(platform, "chain");
        assert_eq!(found, Some(("first".into(), "cache".into())));
    }
    assert_eq!(platform.hits(), hits + 6);
    wait::until("the legacy write", WAIT_MAX, || {
        match legacy_get(platform, "older") {
            Some((value, source)) if value == "second" && source == "cache" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });

    // A queued deletion reaches both the nodes and the cache.
    let delete = Request::delete("/kv/default/chain").header("prefer", "respond-async");
    let deletion = location(&platform.ask(&delete));
    platform.wait_state(&deletion, "applied");
    assert_eq!(platform.wait_state(&write, "applied")["superseded"], true);
    assert_eq!(legacy_get(platform, "chain"), None);
    for node in &platform.cluster.nodes {
        for target in ["/kv/default/chain", "/kv/default/chain?r=one"] {
            assert_eq!(node.get(target), None, "{} {target}", node.name);
        }
    }
    let deleted = platform.ask(&Request::delete("/kv?key=older"));
    assert_eq!(
        (deleted.status, &deleted.json()["detail"]),
        (202, &json!("queued"))
    );
    wait::until("the legacy deletion", WAIT_MAX, || {
        match legacy_get(platform, "older") {
            None => Ok(()),
            Some(found) => Err(format!("{found:?}")),
        }
    });
}

/// Returns the directory for screenshots.
fn screenshot_directory() -> PathBuf {
    Path::new(env!("CARGO_TARGET_TMPDIR")).join("platform")
}

fn console_queues_a_write_and_a_delete(platform: &mut Platform) {
    let mut browser = Browser::start();
    browser.keep_pictures_in(screenshot_directory());
    browser.look(1280, 1000, "light");
    let origin = format!("http://{}", platform.nginx.address);
    browser.open(&format!("{origin}/"));
    browser.shows("#health", "healthy");

    platform.worker = None;
    browser.click("#queued");
    browser.fill("#key", "page");
    browser.fill("#value", "from the page");
    browser.click("#put");
    browser.shows("#result", "waiting for a worker");
    for node in &platform.cluster.nodes {
        assert_eq!(node.get("/kv/default/page"), None, "{}", node.name);
    }
    browser.shows("#health", "degraded");
    browser.picture("1-queued.png");
    platform.start_worker();
    browser.shows("#result", "by a worker");
    for node in &platform.cluster.nodes {
        assert_eq!(
            node.get("/kv/default/page").as_deref(),
            Some(&b"from the page"[..]),
            "{}",
            node.name
        );
    }
    browser.picture("2-stored-by-a-worker.png");

    let hits = platform.hits();
    browser.choose("#read-quorum", "one");
    browser.click("#get");
    browser.shows("#key-facts", "Expires");
    browser.shows("#value", "from the page");
    assert_eq!(platform.hits(), hits + 1, "the cache served the read");
    browser.picture("3-read-from-the-cache.png");

    browser.click("#delete");
    browser.click("dialog .confirm");
    browser.shows("#result", "Deleted page, by a worker");
    browser.click("#get");
    browser.shows("#result", "It was deleted");
    for node in &platform.cluster.nodes {
        assert_eq!(node.get("/kv/default/page?r=one"), None, "{}", node.name);
    }
    browser.picture("4-deleted.png");
    assert_eq!(browser.complaints(), <&[String]>::default());
    for request in browser.requests() {
        let local = ["blob:", "data:", "about:"]
            .iter()
            .any(|scheme| request.starts_with(scheme));
        assert!(
            local || request.starts_with(&origin),
            "the page requested {request}"
        );
    }
}
