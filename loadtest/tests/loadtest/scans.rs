//! Range and prefix scans against a fake node with an ordered bucket.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use serde_json::{Value, json};
use torc_client::Quorum;
use torc_loadtest::Error;
use torc_loadtest::drive::{Plan, Progress, load, run};
use torc_loadtest::pace::Pace;
use torc_loadtest::report::{RunResult, notes};
use torc_loadtest::target::{Asking, Failure, ScanMethod, Target};
use torc_loadtest::workload::{Choice, Workload};

use crate::common::{listen, serve};

const OPERATIONS: u64 = 50;
/// Starts every cursor; a client has to escape it.
const CURSOR_MARK: &str = "a+b&c=";

type Query = BTreeMap<String, String>;

#[derive(Default)]
struct Node {
    /// Status of every listing, in place of a page.
    listing_status: Option<u16>,
    page_keys_max: Option<usize>,
    omits_values: bool,
    keys: Mutex<BTreeSet<String>>,
    /// The query of each listing, and the number of keys returned.
    listings: Mutex<Vec<(Query, usize)>>,
}

impl Node {
    async fn respond(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let (head, body) = request.into_parts();
        let body = body.collect().await.expect("a body").to_bytes();
        let (status, body) = match (head.uri.path().strip_prefix("/kv/default/"), head.method) {
            (Some("_batch"), _) => {
                let lines = String::from_utf8_lossy(&body).lines().count();
                (200, "{\"status\":200}\n".repeat(lines))
            }
            (Some(key), Method::PUT) => {
                self.keys.lock().insert(key.to_owned());
                (204, String::new())
            }
            _ => match self.listing_status {
                Some(status) => (status, String::new()),
                None => (200, self.page(head.uri.query().unwrap_or("")).to_string()),
            },
        };
        let response = Response::builder().status(status);
        response.body(Full::new(body.into())).expect("a response")
    }

    fn page(&self, query: &str) -> Value {
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let query: Query = pairs.map(|(k, v)| (k.to_owned(), decode(v))).collect();
        let text = |name| query.get(name).map_or("", String::as_str);
        let start = match query.get("cursor") {
            Some(cursor) => cursor.strip_prefix(CURSOR_MARK).expect("an intact cursor"),
            None => text("start"),
        };
        let limit = text("limit").parse().unwrap_or(1_000);
        let keys = self.keys.lock();
        let mut matching = keys
            .range(start.to_owned()..)
            .filter(|key| key.starts_with(text("prefix")));
        let entries: Vec<Value> = matching
            .by_ref()
            .take(self.page_keys_max.map_or(limit, |max| max.min(limit)))
            .map(|key| {
                if text("values") == "true" && !self.omits_values {
                    json!({"key": key, "size": 1, "value": "x"})
                } else {
                    json!({"key": key, "size": 1})
                }
            })
            .collect();
        let cursor = matching.next().map(|key| format!("{CURSOR_MARK}{key}"));
        self.listings.lock().push((query.clone(), entries.len()));
        json!({"keys": entries, "cursor": cursor})
    }
}

fn start(node: Node) -> (Arc<Node>, Target) {
    let node = Arc::new(node);
    let served = Arc::clone(&node);
    let address = serve(listen(), move |request| {
        let node = Arc::clone(&served);
        async move { node.respond(request).await }
    });
    let asking = Asking {
        r: Some(Quorum::One),
        ..Asking::default()
    };
    let spec = format!("torc={address}").parse().expect("a target");
    (node, Target::new(&spec, asking, false).expect("loopback"))
}

fn probe(target: &mut Target) -> Result<(), Error> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().expect("a runtime");
    runtime.block_on(target.probe_scans())
}

/// Loads `records` records, ten per prefix, and runs the mix as if there were 200.
fn measure(node: &Node, target: &mut Target, mix: &str, records: u64) -> RunResult {
    probe(target).expect("a probe");
    node.listings.lock().clear();
    let workload = |records| {
        Arc::new(Workload {
            name: "scans".to_owned(),
            mix: mix.parse().expect("a mix"),
            choice: Choice::Uniform,
            records,
            keys_per_prefix: 10,
            plain_keys: false,
            value_size: "1B".parse().expect("a size"),
        })
    };
    let plan = Plan {
        connections: 1,
        workers: 1,
        pace: Pace::Closed,
        warm_up: Duration::ZERO,
        duration: Duration::from_secs(60),
        operations: OPERATIONS,
        seed: 1,
    };
    load(&plan, target, &workload(records), &Progress::default()).expect("loaded");
    let workload = workload(200);
    let measured = run(&plan, target, &workload, &Progress::default()).expect("measured");
    RunResult::of((target, &workload, &plan), None, &measured)
}

fn assert_all_found(result: &RunResult) {
    let totals = &result.totals;
    assert_eq!(
        (totals.operations, totals.errors, totals.missing),
        (OPERATIONS, 0, 0),
        "{totals:?}"
    );
}

#[test]
fn a_scan_reads_a_range_with_values_in_one_request() {
    let (node, mut target) = start(Node::default());
    let result = measure(&node, &mut target, "scan=1", 200);
    assert_all_found(&result);
    assert_eq!(result.scans, Some(ScanMethod::Range));
    assert_eq!(notes(&result), [""; 0]);
    let listings = node.listings.lock();
    assert_eq!(listings.len() as u64, OPERATIONS);
    for (query, _) in listings.iter() {
        assert!(query.keys().eq(["limit", "r", "start", "values"]));
        assert!(node.keys.lock().contains(&query["start"]), "{query:?}");
        assert!((1..=100).contains(&query["limit"].parse().unwrap_or(0)));
        assert_eq!((&*query["values"], &*query["r"]), ("true", "one"));
    }
}

#[test]
fn scans_follow_the_cursor_until_they_are_complete() {
    for mix in ["scan=1", "prefix=1"] {
        let keys_read = |page_keys_max| {
            let (node, mut target) = start(Node {
                page_keys_max,
                ..Node::default()
            });
            assert_all_found(&measure(&node, &mut target, mix, 200));
            let listings = node.listings.lock();
            listings.iter().map(|(_, keys)| keys).sum::<usize>()
        };
        assert_eq!(keys_read(Some(3)), keys_read(None), "{mix}");
    }
}

#[test]
fn a_prefix_scan_reads_exactly_its_keys() {
    let (node, mut target) = start(Node::default());
    assert_all_found(&measure(&node, &mut target, "prefix=1", 200));
    for (query, keys) in node.listings.lock().iter() {
        assert_eq!(*keys, 10, "{query:?}");
    }
}

#[test]
fn an_incomplete_prefix_counts_as_missing() {
    let (node, mut target) = start(Node::default());
    let totals = measure(&node, &mut target, "prefix=1", 9).totals;
    assert_eq!((totals.errors, totals.missing), (0, OPERATIONS));
}

#[test]
fn a_listing_without_values_is_an_error() {
    let (node, mut target) = start(Node {
        omits_values: true,
        ..Node::default()
    });
    let totals = measure(&node, &mut target, "scan=1", 200).totals;
    assert_eq!(totals.failures, [(Failure::Malformed, OPERATIONS)].into());
}

#[test]
fn after_a_400_scans_are_batches_and_the_report_says_so() {
    let (node, mut target) = start(Node {
        listing_status: Some(400),
        ..Node::default()
    });
    let result = measure(&node, &mut target, "scan=1,prefix=1", 200);
    assert_all_found(&result);
    assert_eq!(json!(result)["scans"], "batch_get");
    assert_eq!(
        notes(&result),
        ["torc: range scans are not available, so each scan was a batch of gets."]
    );
}

#[test]
fn no_other_status_causes_the_fallback() {
    for status in [403, 404, 503] {
        let (_, mut target) = start(Node {
            listing_status: Some(status),
            ..Node::default()
        });
        assert!(probe(&mut target).is_err(), "{status}");
    }
}
