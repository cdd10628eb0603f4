//! The timeline of a traced request.

use torc_e2e::browser::Browser;

use super::{assert_clean, assert_fits, go_to, open, start};

#[test]
fn timeline_shows_quorums_hints_and_failures() {
    if Browser::is_missing() {
        return;
    }
    let (mut cluster, mut browser) = start(3);
    let (browser, admin) = (&mut browser, cluster.nodes[0].admin);
    cluster.nodes[0].put("/kv/default/k?w=all", "old");
    open(browser, admin, "bucket=default&key=k");
    browser.shows("#value", "old");
    browser.click("#traced");
    browser.choose("#read-quorum", "all");
    browser.activate("#get");
    browser.shows("#trace", "GET k with r=all: 200");
    for text in ["node-1", "node-2", "node-3", "3 of 3"] {
        browser.shows(".timeline", text);
    }

    cluster.nodes[2].kill();
    go_to(browser, "overview");
    browser.shows("#nodes", "down");
    go_to(browser, "keys");
    browser.activate("#get");
    browser.shows("#trace", "GET k with r=all: 503");
    browser.shows(".timeline .bad", "node-3");
    browser.choose("#write-quorum", "2");
    browser.fill("#value", "new");
    browser.activate("#put");
    browser.shows("#result", "Stored");
    browser.shows("#trace", "PUT k with w=2: 204");
    browser.shows(".timeline", "for node-3");
    assert_fits(browser, "trace");

    browser.fill("#key", "other");
    assert_eq!(browser.text("#trace"), "");
    assert_clean(browser, admin);
}

#[test]
fn editor_shows_the_warning_of_a_response() {
    if Browser::is_missing() {
        return;
    }
    let (cluster, mut browser) = start(1);
    let response = cluster.nodes[0].put("/kv/default/k?w=3", "old");
    let warning = response.header("x-torc-warning").expect("a warning");
    open(&mut browser, cluster.nodes[0].http, "bucket=default&key=k");
    browser.shows("#value", "old");
    browser.choose("#write-quorum", "3");
    browser.activate("#put");
    browser.shows("#key-warning", &warning.replace('`', ""));
}
