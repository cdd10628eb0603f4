//! Invalid client input is rejected as documented, and the node keeps serving.
//!
//! 503 is tested in `failures.rs` (it needs a dead node) and 507 in `disk_full.rs` (a full disk).

mod fuzz;
mod slow;
mod tables;
mod values;

use std::net::SocketAddr;
use std::time::Duration;

use tables::{Case, Shape};
use torc_e2e::cluster::{Cluster, Node, Options};
use torc_e2e::http::{Connection, HttpError, Request, Response};

/// The timeout for a rejection. Rejections are immediate; the margin is for a busy machine.
const RESPONSE_MAX: Duration = Duration::from_secs(30);

/// Starts a single node, because no test here depends on other nodes. Its timeouts outlast the test, so a response
/// proves that the node did not wait for more input.
fn one_node() -> Cluster {
    let config = "[limits]\nheader_timeout = \"10m\"\nbody_timeout = \"10m\"\n";
    let options = Options {
        config: Some(config.to_owned()),
        ..Options::default()
    };
    let cluster = Cluster::start(1, options);
    cluster.nodes[0].put("/kv/default/here", "0123456789");
    cluster
}

/// Asserts that the node is still the same process and serves requests.
#[track_caller]
fn assert_still_serves(node: &Node, pid: u32) {
    assert_eq!(node.pid(), pid);
    let ready = node.ask(&Request::get("/health/ready"));
    assert!(
        matches!(&ready, Ok(response) if response.status == 200),
        "{ready:?}"
    );
    node.put("/kv/default/after", "still here");
    assert_eq!(
        node.get("/kv/default/after").as_deref(),
        Some(&b"still here"[..])
    );
    let log = node.log();
    assert!(
        !log.contains("panicked"),
        "a task panicked:\n{}",
        node.log_end()
    );
}

/// Sends a case on a new connection. Returns `None` if the node closed it without a response.
fn send(address: SocketAddr, case: &Case) -> Result<Option<Response>, HttpError> {
    let mut connection = Connection::open(address, RESPONSE_MAX)?;
    // The node may respond and close before it has read the whole request.
    let _ = connection.send(&case.bytes);
    // Malformed input may look like an incomplete request, so signal that nothing follows.
    if case.shape == Shape::ProblemOrNothing {
        connection.finish_sending();
    }
    match connection.receive(case.is_head, RESPONSE_MAX) {
        Ok(response) => Ok(Some(response)),
        Err(HttpError::Closed { so_far }) if so_far.is_empty() => Ok(None),
        Err(HttpError::Io(_)) => Ok(None),
        // The node responds to an HTTP/2 preface with HTTP/2 frames.
        Err(HttpError::Malformed { .. } | HttpError::Closed { .. })
            if case.bytes.starts_with(b"PRI * HTTP/2.0") =>
        {
            Ok(None)
        }
        Err(error) => Err(error),
    }
}

fn check_response(
    case: &Case,
    response: Result<Option<Response>, HttpError>,
) -> Result<(), String> {
    let response = match response {
        Ok(Some(response)) => response,
        Ok(None) if case.shape == Shape::ProblemOrNothing => return Ok(()),
        Ok(None) => return Err("closed without a response".to_owned()),
        Err(error) => return Err(error.to_string()),
    };
    if !case.statuses.contains(&response.status) {
        let text: String = response.text().chars().take(200).collect();
        return Err(format!(
            "{} instead of {:?}: {text}",
            response.status, case.statuses
        ));
    }
    if case.shape == Shape::ProblemWithAllow && response.header("allow").is_none_or(str::is_empty) {
        return Err(format!("{} without Allow", response.status));
    }
    let needs_document = match case.shape {
        Shape::Problem | Shape::ProblemWithAllow => !case.is_head,
        Shape::ProblemOrNothing => !response.body.is_empty(),
        Shape::Any => false,
    };
    if needs_document {
        response.check_problem().map(drop)
    } else {
        Ok(())
    }
}

#[test]
fn invalid_requests_are_rejected_as_documented() {
    let cluster = one_node();
    let node = &cluster.nodes[0];
    let pid = node.pid();
    let cases = [
        tables::parameters(),
        tables::names_and_keys(),
        tables::headers(),
        tables::lists(),
        tables::routes(),
        tables::oversized(),
        tables::malformed(),
        tables::unusual(),
    ]
    .concat();
    eprintln!("{} requests in the tables", cases.len());
    assert!(
        cases.len() >= 500,
        "the tables have shrunk to {}",
        cases.len()
    );
    let failures: Vec<String> = cases
        .iter()
        .filter_map(|case| {
            let verdict = check_response(case, send(node.http, case));
            verdict
                .err()
                .map(|error| format!("{}\n    {error}", case.description))
        })
        .collect();
    assert!(
        failures.is_empty(),
        "{} of {} failed:\n{}",
        failures.len(),
        cases.len(),
        failures.join("\n")
    );
    assert_still_serves(node, pid);
    for target in ["/kv/default/big", "/kv/default/m"] {
        assert_eq!(
            node.get(target),
            None,
            "{target}: a refused write took effect"
        );
    }
}
