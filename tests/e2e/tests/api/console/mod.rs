//! The web console and the API reference, in a real browser on a real cluster.
//!
//! Screenshots are kept under `target/tmp/console/`.

mod access;
mod conflicts;
mod documents;
mod keys;
mod operations;
mod ring;
mod search;
mod trace;

use std::net::SocketAddr;
use std::path::Path;

use serde_json::Value;
use torc_e2e::browser::Browser;
use torc_e2e::cluster::{Cluster, Node, Options};
use torc_e2e::http::{Request, Response};
use torc_e2e::workload::is_long;

/// The topmost dialog.
const DIALOG: &str = "dialog[open]:last-of-type";

fn browser() -> Browser {
    let mut browser = Browser::start();
    browser.keep_pictures_in(Path::new(env!("CARGO_TARGET_TMPDIR")).join("console"));
    browser.look(1280, 900, "light");
    browser
}

/// Only the long form has the default number of partitions.
fn options() -> Options {
    Options {
        config: (!is_long()).then(|| "partition_bits = 6\n".to_owned()),
        ..Options::default()
    }
}

fn start(nodes: usize) -> (Cluster, Browser) {
    (Cluster::start(nodes, options()), browser())
}

fn open(browser: &mut Browser, listener: SocketAddr, fragment: &str) {
    browser.open(&format!("http://{listener}/#{fragment}"));
}

fn go_to(browser: &mut Browser, page: &str) {
    browser.activate(&format!("#pages a[href='#page={page}']"));
}

/// Waits for a dialog with this text, and presses its `confirm` or `cancel` button.
#[track_caller]
fn submit_dialog(browser: &mut Browser, text: &str, button: &str) {
    browser.shows(DIALOG, text);
    browser.activate(&format!("{DIALOG} .{button}"));
}

fn fill_dialog(browser: &mut Browser, fields: &[(&str, &str)]) {
    for (name, text) in fields {
        browser.fill(&format!("{DIALOG} [name={name}]"), text);
    }
}

/// Returns the text of each element that matches a selector.
fn texts(browser: &mut Browser, selector: &str) -> Value {
    browser.eval(&format!(
        "Array.from(document.querySelectorAll({selector:?}), (e) => e.textContent)"
    ))
}

/// Sends JSON to the admin listener.
#[track_caller]
fn admin_request(node: &Node, secret: &str, method: &str, path: &str, body: &Value) -> Response {
    let request = Request::new(method, path)
        .header("content-type", "application/json")
        .header("authorization", &format!("Bearer {secret}"));
    let response = node.ask_admin(&request.body(body.to_string()));
    response.expect("a response")
}

/// Checks at both widths that nothing overflows the page or a card, and saves screenshots.
#[track_caller]
fn assert_fits(browser: &mut Browser, name: &str) {
    let fits = "[...document.querySelectorAll('html, .card')].every((e) => e.scrollWidth <= e.clientWidth)";
    for (width, scheme) in [(420, "dark"), (1280, "light")] {
        browser.look(width, 900, scheme);
        browser.until(&format!("{name} to fit {width} px"), fits);
        browser.picture(&format!("{name}-{width}.png"));
    }
}

/// Checks that no script failed, and that the page used no other address than `listener`.
#[track_caller]
fn assert_clean(browser: &Browser, listener: SocketAddr) {
    assert_eq!(browser.complaints(), <&[String]>::default());
    let allowed = [&format!("http://{listener}/"), "blob:", "data:", "about:"];
    for request in browser.requests() {
        let is_allowed = allowed.iter().any(|start| request.starts_with(start));
        assert!(is_allowed, "the page requested {request}");
    }
}
