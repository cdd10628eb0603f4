//! The documented limit of 1,000 buckets.

use std::time::Duration;

use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX};
use torc_e2e::http::{self, Request, Response};
use torc_e2e::workload::{Load, Mix, is_long, seed};

const LIMIT: u32 = 1_000;

fn create(node: &Node, number: u32) -> Response {
    let request = Request::put(&format!("/buckets/b{number}"), "{}");
    let request = request.header("content-type", "application/json");
    http::send(node.admin, &request, READY_MAX).expect("a response")
}

/// Creates buckets until there are `count`, including `default`, and writes to the last one.
fn fill(node: &Node, count: u32) {
    for number in 2..=count {
        let response = create(node, number);
        assert_eq!(response.status, 201, "b{number}: {}", response.text());
    }
    node.put(&format!("/kv/b{count}/key"), "value");
}

fn assert_full(node: &Node) {
    let refused = create(node, LIMIT + 1);
    assert!(
        refused.status < 500 && refused.text().contains("1000"),
        "{}",
        refused.text()
    );
}

fn delete_ten(node: &Node) {
    for number in 2..12 {
        let request = Request::delete(&format!("/buckets/b{number}"));
        let response = http::send(node.admin, &request, READY_MAX).expect("a response");
        assert!(response.status < 300, "b{number}: {}", response.text());
    }
}

#[test]
fn a_bucket_beyond_the_limit_is_refused() {
    let options = Options {
        config: Some("partition_bits = 2\ndeadline = \"5s\"\n".to_owned()),
        ..Options::default()
    };
    let cluster = Cluster::start(1, options);
    let node = &cluster.nodes[0];
    fill(node, LIMIT);
    assert_full(node);
    delete_ten(node);
}

/// Uses the default number of partitions. The long form goes up to the limit.
#[test]
fn no_write_fails_while_many_buckets_are_created() {
    let cluster = Cluster::start(3, Options::default());
    let mix = Mix {
        clients: 2,
        timeout: READY_MAX,
        pace: Duration::from_millis(20),
        ..Mix::default()
    };
    let load = Load::start(&cluster.addresses(), &mix, seed());
    let node = &cluster.nodes[0];
    if is_long() {
        fill(node, LIMIT);
        assert_full(node);
    } else {
        fill(node, 50);
    }
    delete_ten(node);
    let seen = load.finish();
    assert_eq!(seen.failures_count, 0, "{:#?}", seen.failures);
    assert!(seen.succeeded() > 0);
}
