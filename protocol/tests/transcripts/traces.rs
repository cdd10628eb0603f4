//! The events of traced requests.

use torc_protocol::client::RequestId;
use torc_protocol::io::trace::{CallResult, TraceEvent};
use torc_protocol::store::StoreError;
use torc_protocol::time::{MS, SECOND};

use crate::nodes::{A, B, C, Cluster, get, put};

const KEY: &[u8] = b"k";

/// Returns each call with its result, and the events of the whole request, in the order in which they began.
fn timeline(cluster: &mut Cluster, request: RequestId) -> Vec<String> {
    let (mut lines, mut calls) = (Vec::<String>::new(), Vec::new());
    for event in cluster.trace(A, request) {
        match event {
            TraceEvent::Located { dead, .. } => {
                lines.extend(dead.iter().map(|it| format!("{} is down", it.0)));
            }
            TraceEvent::Called(call) => {
                let target = call
                    .target
                    .map(|it| format!(" for {}", it.0))
                    .unwrap_or_default();
                let hedge = if call.is_hedge { " hedge" } else { "" };
                calls.push(lines.len());
                lines.push(format!(
                    "{} {}{target}{hedge}: ",
                    call.action.name(),
                    call.node.0
                ));
            }
            TraceEvent::Responded(call, result) => lines[calls[call]].push_str(match result {
                CallResult::State(Some(_)) => "found",
                CallResult::State(None) => "absent",
                CallResult::Done(text, _) | CallResult::Failed(text) => text,
            }),
            other => lines.push(format!("{other:?}")),
        }
    }
    lines
}

#[test]
fn a_read_shows_its_quorum_before_its_repair() {
    let mut cluster = Cluster::new(3);
    let record = cluster.record(9, b"v");
    cluster.plant(A, KEY, record);
    // The same request id, on another key.
    cluster.client(A, put(b"other", b"v"));
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    assert_eq!(
        timeline(&mut cluster, read),
        [
            "read 1: found",
            "digest 2: absent",
            "Quorum(2)",
            "repair 2: stored",
            "Ended"
        ]
    );
}

#[test]
fn a_hedge_is_marked_and_a_silent_replica_is_awaited_briefly() {
    let mut cluster = Cluster::new(3);
    cluster.write(A, KEY, b"v");
    cluster.isolate(B);
    let read = cluster.client(A, get(KEY));
    cluster.settle();
    cluster.advance(500 * MS);
    assert_eq!(
        timeline(&mut cluster, read),
        [
            "read 1: found",
            "digest 2: ",
            "read 3 hedge: found",
            "Quorum(2)"
        ]
    );
    cluster.advance(2 * SECOND);
    assert_eq!(timeline(&mut cluster, read), ["Ended"]);
}

#[test]
fn a_hint_counts_as_stored_only_after_its_commit() {
    for (result, expected) in [
        (Ok(()), "hint 1 for 3: stored"),
        (Err(StoreError::Full), "hint 1 for 3: dropped: disk full"),
    ] {
        let mut cluster = Cluster::new(3);
        cluster.believe_dead(A, &[C]);
        cluster.hold_commits(&[A]);
        let write = cluster.client(A, put(KEY, b"v"));
        for result in [Ok(()), result] {
            cluster.settle();
            cluster.commit(A, result);
        }
        let lines = timeline(&mut cluster, write);
        assert_eq!(lines[0], "3 is down");
        assert_eq!(lines[3..], ["Quorum(2)", expected, "Ended"]);
    }
}

#[test]
fn a_request_without_enough_replicas_names_them() {
    let mut cluster = Cluster::new(3);
    cluster.believe_dead(A, &[B, C]);
    let read = cluster.client(A, get(KEY));
    let mut lines = timeline(&mut cluster, read);
    lines[..2].sort();
    assert_eq!(lines, ["2 is down", "3 is down", "NoQuorum", "Ended"]);
}
