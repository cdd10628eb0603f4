//! Monitoring the cluster, and changing its ring and buckets.

use serde_json::json;
use torc_e2e::browser::{Browser, PATIENCE};
use torc_e2e::cluster::{Cluster, Node};
use torc_e2e::http::Request;
use torc_e2e::wait;

use super::{
    DIALOG, admin_request, assert_clean, assert_fits, fill_dialog, go_to, open, start,
    submit_dialog, texts,
};

const THIRD_NODE: &str = "#nodes tbody tr:nth-child(3)";

/// Reads a key through `node` until an expression is true.
#[track_caller]
fn load_until(browser: &mut Browser, node: &Node, what: &str, expression: &str) {
    wait::until(what, PATIENCE, || {
        for _ in 0..20 {
            node.ask(&Request::get("/kv/default/%3Cb%3Ehot"))?;
        }
        let seen = browser.eval(expression);
        (seen == true).then_some(()).ok_or(seen.to_string())
    });
}

#[test]
fn an_operator_monitors_the_cluster_and_changes_its_ring() {
    if Browser::is_missing() {
        return;
    }
    let (mut cluster, mut browser) = start(3);
    let (browser, admin) = (&mut browser, cluster.nodes[0].admin);
    cluster.nodes[0].put("/kv/default/%3Cb%3Ehot?w=all", "v");
    open(browser, admin, "page=top");
    let hottest = "document.querySelector('#hot-keys td')?.innerText === '<b>hot'";
    load_until(browser, &cluster.nodes[2], "the hottest key", hottest);
    assert_fits(browser, "top");

    go_to(browser, "overview");
    let requests = format!("{THIRD_NODE} [data-label=Requests]");
    let is_busy = format!("parseFloat(document.querySelector('{requests}')?.innerText) > 0");
    load_until(browser, &cluster.nodes[2], "a request rate", &is_busy);
    for (column, text) in [
        ("Version", env!("CARGO_PKG_VERSION")),
        ("CPU", "%"),
        ("Memory", "iB"),
    ] {
        browser.shows(&format!("{THIRD_NODE} [data-label={column}]"), text);
    }
    charts_survive_a_reload_and_show_values(browser);
    plans_are_explained(browser, &cluster);

    cluster.nodes[2].kill();
    go_to(browser, "overview");
    browser.shows(THIRD_NODE, "down");
    assert_eq!(browser.text(&requests), "–");
    browser.shows("#health", "degraded");
    browser.shows("#verdict", "is down");
    browser.shows("#latest-events", "node-3 is down.");
    assert_fits(browser, "overview");
    go_to(browser, "events");
    browser.shows("#events-note", "No events from node-3 (down)");
    browser.shows("#events", "node-2 started");
    assert_fits(browser, "events");
    go_to(browser, "ring");
    browser.shows("#ownership .owners", "down");

    open(browser, admin, "bucket=default&key=%3Cb%3Ehot");
    browser.shows("#value", "v");
    browser.activate("#compare");
    for state in ["Has a record", "Is down"] {
        browser.shows("#result", state);
    }

    cluster.nodes[0].pause();
    browser.shows("#health", "not responding");
    cluster.nodes[0].kill();
    browser.shows("#health", "unreachable");
    browser.shows("#offline", "Retrying");
    assert_clean(browser, admin);
}

fn charts_survive_a_reload_and_show_values(browser: &mut Browser) {
    let chart = "#charts [data-chart=requests]";
    browser.activate(&format!("{THIRD_NODE} a"));
    browser.shows("#node-facts", "up");
    browser.reloading(|browser| drop(browser.call("Page.reload", &json!({}))));
    let is_drawn = format!("document.querySelector('{chart} .line')?.getAttribute('d').length > 0");
    browser.until("a line after the reload", &is_drawn);
    let axes = format!(
        "[/\\/s$/, /^\\d\\d:\\d\\d$/].map((form) => [...document.querySelectorAll('{chart} text')].some((e) => form.test(e.textContent)))"
    );
    assert_eq!(browser.eval(&axes), json!([true, true]));
    browser.hover(&format!("{chart} .plot"));
    browser.shows(&format!("{chart} .tooltip"), "/s");

    browser.choose("#metrics-node", "*");
    browser.shows("#charts [data-chart=disk] .legend", "node-3");
    browser.focus("#charts [data-chart=disk] .plot");
    browser.press("ArrowLeft", 37, 0);
    browser.shows("#charts [data-chart=disk] .tooltip", "node-2");
    assert_fits(browser, "metrics");
}

fn plans_are_explained(browser: &mut Browser, cluster: &Cluster) {
    let node = &cluster.nodes[0];
    go_to(browser, "ring");
    browser.shows("#ownership", "partitions with 3 replicas each");
    let shares = texts(browser, "#ring-nodes [data-label=Share]");
    assert_eq!(shares, json!(["33.3 %", "33.3 %", "33.3 %"]));
    browser.choose("#change", "leave");
    browser.choose("#change-subject", "node-3");
    browser.activate("#change-form button");
    browser.shows("#plan .warning", "too few nodes");
    let after = texts(browser, "#plan [data-label=Share]");
    assert_eq!(after, json!(["50.0 %", "50.0 %", "0.0 %"]));
    let warning = browser.text("#plan .warning");
    let printed = warning.replace("Warning", "WARNING");
    node.assert_command("ring plan leave:node-3", 0, &printed);
    assert_fits(browser, "ring");
    browser.activate("#plan button");
    submit_dialog(browser, &warning, "cancel");
    browser.until("no dialog", "!document.querySelector('dialog')");
    browser.activate("#staged button");

    browser.choose("#change", "reweigh");
    browser.choose("#change-subject", "node-2");
    browser.fill("#change-to", "4321");
    browser.activate("#change-form button");
    browser.activate("#plan button");
    submit_dialog(browser, "Set the weight of node-2 to 4321", "confirm");
    browser.shows("#plan", "Committed");
    go_to(browser, "overview");
    browser.shows("#nodes", "4,321");
    browser.shows("#health", "healthy");
}

#[test]
fn buckets_are_created_changed_and_deleted() {
    if Browser::is_missing() {
        return;
    }
    let (cluster, mut browser) = start(1);
    let (node, browser) = (&cluster.nodes[0], &mut browser);
    let stored = || node.ask_admin(&Request::get("/buckets/users")).unwrap();
    open(browser, node.admin, "page=buckets");
    browser.activate("#new-bucket");
    fill_dialog(browser, &[("bucket", "default"), ("ttl", "soon")]);
    submit_dialog(browser, "New bucket", "confirm");
    browser.shows(DIALOG, "already exists");
    fill_dialog(browser, &[("bucket", "users"), ("changes", "1MiB")]);
    submit_dialog(browser, "New bucket", "confirm");
    browser.shows(DIALOG, "must be a positive duration");
    fill_dialog(browser, &[("ttl", "1h"), ("replicas", "2")]);
    browser.choose("dialog [name=conflict]", "siblings");
    submit_dialog(browser, "New bucket", "confirm");
    browser.shows("#buckets", "log 1MiB");
    let created = stored().json();
    let settings = ["conflict", "n", "ttl"].map(|name| &created[name]);
    assert_eq!(json!(settings), json!(["siblings", 2, "1h"]));

    let backup = "#buckets tbody tr:nth-child(2) [data-label='Last backup']";
    assert_eq!(browser.text(backup), "never");
    let report = json!({"buckets": ["users"]});
    assert!(admin_request(node, "", "POST", "/backup", &report).status < 300);
    browser.shows(backup, "ago");

    browser.activate("[aria-label='Edit users']");
    fill_dialog(browser, &[("replicas", "1"), ("ttl", "")]);
    browser.click("dialog [name=read_only]");
    submit_dialog(browser, "Bucket users", "confirm");
    browser.shows(DIALOG, "Save it separately");
    fill_dialog(browser, &[("replicas", "2")]);
    submit_dialog(browser, "Bucket users", "confirm");
    browser.shows("#buckets-note", "ttl = none, read_only = true");
    browser.shows("#buckets", "read-only");
    assert_eq!(stored().json()["changes"], "1MiB");
    assert_fits(browser, "buckets");

    browser.activate("[aria-label='Edit users']");
    fill_dialog(browser, &[("replicas", "1")]);
    submit_dialog(browser, "Bucket users", "confirm");
    submit_dialog(browser, "Set the replicas of users to 1", "confirm");
    browser.shows("#buckets tbody tr:nth-child(2) [data-label=Replicas]", "1");
    browser.activate("#buckets-note a");
    browser.shows("#progress", "No change is running");

    go_to(browser, "buckets");
    browser.activate("[aria-label='Delete users']");
    for (name, selector, text) in [
        ("user", DIALOG, "does not match"),
        ("users", "#buckets-note", "Deleted"),
    ] {
        fill_dialog(browser, &[("bucket", name)]);
        submit_dialog(browser, "Delete the bucket users?", "confirm");
        browser.shows(selector, text);
    }
    let is_gone = "!document.querySelector('#buckets').innerText.includes('users')";
    browser.until("the bucket to disappear", is_gone);
    assert_eq!(stored().status, 404);
    assert_clean(browser, node.admin);
}

#[test]
fn nodes_are_grouped_by_region() {
    if Browser::is_missing() {
        return;
    }
    let mut cluster = Cluster::empty(super::options());
    for region in ["eu", "us", "ap"] {
        let arguments = &mut cluster.add().options.arguments;
        arguments.extend(["--region", region].map(str::to_owned));
    }
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
    cluster.form(&peers);
    let (browser, admin) = (&mut super::browser(), cluster.nodes[0].admin);
    open(browser, admin, "page=buckets");
    browser.activate("#new-bucket");
    fill_dialog(browser, &[("bucket", "wide"), ("replicas", "eu=1,mars=1")]);
    submit_dialog(browser, "New bucket", "confirm");
    browser.shows("dialog .notice", "mars");
    fill_dialog(browser, &[("replicas", "ap=1,eu=1,us=1")]);
    submit_dialog(browser, "New bucket", "confirm");
    browser.shows("#buckets", "ap=1,eu=1,us=1");

    go_to(browser, "ring");
    browser.shows("#ownership", "Region eu 100.0 %");
    super::ring::locate(browser, &cluster.nodes[0], "wide", "k");
    let thirds = ["ap", "eu", "us"].map(|region| format!("Region {region} 33.3 %"));
    assert_eq!(texts(browser, "#ring-nodes tbody th"), json!(thirds));
    browser.choose("#change", "replicas");
    browser.choose("#change-subject", "default");
    browser.fill("#change-to", "eu=1,us=1");
    browser.activate("#change-form button");
    browser.shows("#plan .owners", "Region us");
    let halves = ["eu", "us"].map(|region| format!("Region {region} 50.0 % afterwards"));
    assert_eq!(texts(browser, "#plan tbody th"), json!(halves));
    assert_fits(browser, "ring-regions");

    go_to(browser, "overview");
    browser.shows("#placement", "any one region");
    browser.shows("#regions tbody [data-label='Round trip']", "s");
    let rows = "[...document.querySelectorAll('#nodes tbody tr > :first-child')].map((cell) => cell.innerText).join()";
    let grouped = "Region ap,node-3,Region eu,node-1 (this),Region us,node-2";
    assert_eq!(browser.eval(rows), grouped);

    cluster.nodes[1].kill();
    browser.shows("#regions", "0 of 1 up");
    cluster.nodes[0].put("/kv/wide/k", "v");
    let is_behind = "[...document.querySelectorAll('#regions [data-label=Behind]')].some((cell) => cell.innerText === 'unknown')";
    browser.until("an unknown lag while a node is dead", is_behind);
    assert_fits(browser, "regions");
    go_to(browser, "metrics");
    browser.shows("#charts [data-chart=wan] .current", "s");
    open(browser, admin, "bucket=wide");
    browser.shows("#list-warning", "Incomplete: region us is unreachable");
    assert_clean(browser, admin);
}
