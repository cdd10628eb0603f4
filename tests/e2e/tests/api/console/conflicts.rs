//! Forms and lists while another client changes what they show.

use serde_json::json;
use torc_e2e::browser::Browser;
use torc_e2e::cluster::Node;
use torc_e2e::http::Request;

use super::keys::{press, put};
use super::{
    DIALOG, admin_request, assert_clean, assert_fits, fill_dialog, go_to, open, start,
    submit_dialog,
};

/// Replaces a key's value, and in a `siblings` bucket all of them.
fn replace(node: &Node, path: &str, value: &str) {
    let read = node.ask(&Request::get(path)).expect("a response");
    let write = Request::put(path, value).header(
        "x-torc-context",
        read.header("x-torc-context").expect("a context"),
    );
    assert_eq!(node.ask(&write).expect("a response").status, 204);
}

#[test]
fn keys_without_conditions_are_not_overwritten_unseen() {
    if Browser::is_missing() {
        return;
    }
    let (cluster, mut browser) = start(1);
    cluster.create_bucket_in_mode("carts", "siblings");
    let (node, browser) = (&cluster.nodes[0], &mut browser);
    // The editor sends the key `..` as a batch.
    for (bucket, key) in [("default", "k"), ("default", ".."), ("carts", "k")] {
        let path = format!("/kv/{bucket}/{key}");
        node.put(&path, "theirs");
        open(
            browser,
            node.admin,
            &format!("bucket={bucket}&prefix={key}"),
        );
        browser.shows("#crumbs", bucket);
        browser.activate("#new-key");
        browser.fill("#key", key);
        put(browser, "mine", "already exists");
        browser.shows("#result .shown", "theirs");
        assert_eq!(node.get(&path).unwrap(), b"theirs");
        press(browser, "#result button", "Stored 4 bytes");
        put(browser, "again", "Stored 5 bytes");

        browser.activate("#delete");
        browser.shows(DIALOG, "Delete");
        replace(node, &path, "newer");
        submit_dialog(browser, "Delete", "confirm");
        browser.shows("#result", "Nothing was deleted");
        put(browser, "stale", "Nothing was stored");
        assert_eq!(node.get(&path).unwrap(), b"newer");
        press(browser, "#result button", "Stored 5 bytes");
        assert_eq!(node.get(&path).unwrap(), b"stale");
    }
    a_sibling_written_after_the_check_is_reported(browser, node);
    the_page_follows_other_clients(browser, node);
    assert_clean(browser, node.admin);
}

fn a_sibling_written_after_the_check_is_reported(browser: &mut Browser, node: &Node) {
    browser.eval(
        "{ const plain = window.fetch; window.fetch = async (path, options) => {
            if (options.method !== 'PUT') return plain(path, options);
            window.fetch = plain;
            await plain(path, { method: 'PUT', body: 'racing' });
            return plain(path, options);
        }; 0 }",
    );
    put(browser, "mine", "another client wrote it too");
    browser.shows("#result", "racing");
    put(browser, "unseen", "Nothing was stored");
    press(browser, "#result button", "Stored 6 bytes");
    assert_eq!(node.get("/kv/carts/k").expect("a value"), b"unseen");
}

fn the_page_follows_other_clients(browser: &mut Browser, node: &Node) {
    open(browser, node.admin, "bucket=default&key=k");
    browser.shows("#value", "stale");
    browser.fill("#value", "my edit");
    node.put("/kv/default/added", "v");
    node.put("/kv/default/k", "<b>fresh</b>");
    browser.shows("#keys", "added");
    browser.shows("#key-news", "<b>fresh</b>");
    browser.shows("#value", "my edit");
    assert_fits(browser, "key-changed");
    press(browser, "#put", "was changed since you read it");
    assert_fits(browser, "key-conflict");

    node.ask(&Request::delete("/kv/default/added"))
        .expect("a response");
    node.put("/kv/default/k", "latest");
    browser.shows("#key-news", "latest");
    browser.activate("#key-news button");
    submit_dialog(browser, "Discard your changes?", "confirm");
    browser.shows("#value", "latest");
    browser.shows("#list-note", "2 keys");
}

#[test]
fn admin_forms_report_changes_made_while_they_were_open() {
    if Browser::is_missing() {
        return;
    }
    let (cluster, mut browser) = start(1);
    let (node, browser) = (&cluster.nodes[0], &mut browser);
    let send = |method, path, body| {
        let response = admin_request(node, "", method, path, &body);
        assert!(response.status < 300, "{}", response.text());
        response
    };
    let ttl = || {
        node.ask_admin(&Request::get("/buckets/users"))
            .unwrap()
            .json()["ttl"]
            .clone()
    };
    send("PUT", "/buckets/users", json!({}));
    open(browser, node.admin, "page=buckets");
    browser.activate("[aria-label='Edit users']");
    send("PUT", "/buckets/users", json!({"ttl": "2h"}));
    fill_dialog(browser, &[("ttl", "1h")]);
    submit_dialog(browser, "Bucket users", "confirm");
    browser.shows(DIALOG, "ttl is now \"2h\"");
    assert_eq!(ttl(), "2h");
    submit_dialog(browser, "Bucket users", "confirm");
    browser.shows("#buckets", "TTL 1h");

    browser.activate("[aria-label='Delete users']");
    send("DELETE", "/buckets/users", json!({}));
    send("PUT", "/buckets/users", json!({"ttl": "1h"}));
    fill_dialog(browser, &[("bucket", "users")]);
    submit_dialog(browser, "Delete the bucket users?", "confirm");
    submit_dialog(browser, "deleted and created again", "cancel");
    assert_eq!(ttl(), "1h");

    send("POST", "/tokens", json!({"name": "app", "role": "read"}));
    go_to(browser, "tokens");
    browser.activate("[aria-label='Edit app']");
    send("PUT", "/tokens/app", json!({"prefix": "theirs/"}));
    fill_dialog(browser, &[("prefix", "mine/")]);
    submit_dialog(browser, "Token app", "confirm");
    submit_dialog(browser, "prefix is now \"theirs/\"", "cancel");
    browser.shows("#tokens", "theirs/");
    assert_clean(browser, node.admin);
}
