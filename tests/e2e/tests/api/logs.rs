//! A request can be traced through the logs of all nodes that handle it.

use serde_json::Value;
use torc_e2e::cluster::{Cluster, Node, Options, READY_MAX, shown};
use torc_e2e::http::{Request, Response};
use torc_e2e::wait;

const TARGET: &str = "/kv/default/followed";

#[test]
fn request_id_is_logged_on_every_node() {
    let cluster = start_verbose();
    let offsets: Vec<_> = cluster.nodes.iter().map(|node| node.log().len()).collect();

    // With three replicas on three nodes, every node handles each write, whichever one coordinates it.
    let put = Request::put(TARGET, "value").header("X-Request-Id", "abc-123");
    assert_eq!(request_id(&expect(&cluster.nodes[1], &put, 204)), "abc-123");
    wait_for_id_on_all_nodes(&cluster, &offsets, "abc-123");
    wait_for_line(&cluster.nodes[1], offsets[1], "abc-123", |line| {
        line["method"] == "PUT" && line["path"] == TARGET && line["status"] == 204
    });

    // A read with its own ID can be distinguished from the write. `r=3` involves every replica.
    let get = Request::get(&format!("{TARGET}?r=3")).header("X-Request-Id", "read-4");
    assert_eq!(request_id(&expect(&cluster.nodes[2], &get, 200)), "read-4");
    wait_for_id_on_all_nodes(&cluster, &offsets, "read-4");
    wait_for_line(&cluster.nodes[2], offsets[2], "read-4", |line| {
        line["method"] == "GET" && line["status"] == 200
    });

    assert_request_lines_have_id(&cluster, &offsets);
}

#[test]
fn request_id_falls_back_to_trace_id_and_covers_rejections() {
    let cluster = start_verbose();
    let offsets: Vec<_> = cluster.nodes.iter().map(|node| node.log().len()).collect();

    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    let parent = format!("00-{trace}-00f067aa0ba902b7-01");
    let traced = Request::put(TARGET, "value").header("traceparent", &parent);
    assert_eq!(request_id(&expect(&cluster.nodes[0], &traced, 204)), trace);
    wait_for_id_on_all_nodes(&cluster, &offsets, trace);

    // The client's request ID takes precedence over the trace ID.
    let both = Request::get(TARGET)
        .header("traceparent", &parent)
        .header("X-Request-Id", "mine");
    assert_eq!(request_id(&expect(&cluster.nodes[0], &both, 200)), "mine");

    // The node replaces an invalid ID with a generated one, and returns it.
    let invalid = Request::get(TARGET).header("X-Request-Id", "two words");
    let generated = request_id(&expect(&cluster.nodes[0], &invalid, 200));
    assert!(
        !generated.is_empty() && generated != "two words",
        "{generated:?}"
    );
    wait_for_line(&cluster.nodes[0], offsets[0], &generated, |_| true);

    let refused = Request::get("/kv/Not-A-Bucket/k").header("X-Request-Id", "refused-1");
    assert_eq!(
        request_id(&expect(&cluster.nodes[0], &refused, 400)),
        "refused-1"
    );
    wait_for_line(&cluster.nodes[0], offsets[0], "refused-1", |line| {
        line["message"] == "request refused" && line["detail"].is_string()
    });
}

/// Starts three nodes with debug logging for `torc_node`.
fn start_verbose() -> Cluster {
    let environment = vec![("TORC_LOG".to_owned(), "torc_node=debug,info".to_owned())];
    Cluster::start(
        3,
        Options {
            environment,
            config: Some("partition_bits = 4\n".to_owned()),
            ..Options::default()
        },
    )
}

#[track_caller]
fn expect(node: &Node, request: &Request, status: u16) -> Response {
    match node.ask(request) {
        Ok(response) if response.status == status => response,
        other => panic!("{} on {}: {}", request.target(), node.name, shown(other)),
    }
}

fn request_id(response: &Response) -> String {
    response
        .header("x-request-id")
        .unwrap_or_default()
        .to_owned()
}

/// Waits until each node has logged a line with this request id, and at least two did so as replicas.
#[track_caller]
fn wait_for_id_on_all_nodes(cluster: &Cluster, offsets: &[usize], id: &str) {
    for (node, offset) in cluster.nodes.iter().zip(offsets) {
        wait_for_line(node, *offset, id, |_| true);
    }
    wait::until(
        &format!("two replicas and a coordinator with the request id {id}"),
        READY_MAX,
        || {
            let has_logged = |node: &Node, offset: usize, message: &str| {
                lines(node, offset)
                    .any(|line| line["request_id"] == id && line["message"] == message)
            };
            let count = |message| {
                let logs = cluster.nodes.iter().zip(offsets);
                logs.filter(|(node, offset)| has_logged(node, **offset, message))
                    .count()
            };
            match (count("coordinated"), count("replica")) {
                (1, 2..) => Ok(()),
                counts => Err(format!(
                    "{counts:?} nodes logged `coordinated` and `replica`"
                )),
            }
        },
    );
}

/// Waits for a line with this request id on this node.
#[track_caller]
fn wait_for_line(node: &Node, offset: usize, id: &str, predicate: impl Fn(&Value) -> bool) {
    wait::until(
        &format!("a line with the request id {id} on {}", node.name),
        READY_MAX,
        || match lines(node, offset).find(|line| line["request_id"] == id && predicate(line)) {
            Some(_) => Ok(()),
            None => Err(node.log_since(offset)),
        },
    );
}

/// Asserts that every line whose message is about a request has a request ID.
#[track_caller]
fn assert_request_lines_have_id(cluster: &Cluster, offsets: &[usize]) {
    for (node, offset) in cluster.nodes.iter().zip(offsets) {
        for line in lines(node, *offset) {
            let message = line["message"].as_str().unwrap_or_default();
            let is_request_line =
                message.starts_with("request") || matches!(message, "coordinated" | "replica");
            let id = line["request_id"].as_str().unwrap_or_default();
            assert!(!is_request_line || !id.is_empty(), "{}: {line}", node.name);
        }
    }
}

/// Parses the log as JSON lines, and skips the last line if it is incomplete.
fn lines(node: &Node, offset: usize) -> impl Iterator<Item = Value> {
    let log = node.log_since(offset);
    let complete_len = log.rfind('\n').map_or(0, |end| end + 1);
    let parsed: Vec<_> = log[..complete_len]
        .lines()
        .map(|line| match serde_json::from_str(line) {
            Ok(line) => line,
            Err(error) => panic!("{}: not JSON ({error}): {line}", node.name),
        })
        .collect();
    parsed.into_iter()
}
