//! Tests which nodes get which requests, against fake nodes that record requests and list each other in their ring.

use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Request, Response};
use parking_lot::Mutex;
use torc_client::{Quorum, RingMember, RingView};
use torc_loadtest::Error;
use torc_loadtest::drive::{Plan, Progress, run};
use torc_loadtest::pace::Pace;
use torc_loadtest::target::{Asking, ScanMethod, Target};
use torc_loadtest::workload::Workload;

use crate::common::{listen, serve};

/// The state that the nodes share.
struct State {
    ring: String,
    /// Bodies of batches.
    batches: Mutex<Vec<String>>,
}

impl State {
    async fn respond(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let path = request.uri().path().to_owned();
        // Ignore a truncated request body.
        let body = request.into_body().collect().await;
        let body = body.map_or_else(|_| Bytes::new(), http_body_util::Collected::to_bytes);
        let response = match path.as_str() {
            "/ring" => self.ring.clone(),
            "/kv/default/_batch" => {
                let text = String::from_utf8_lossy(&body).into_owned();
                let lines = text.lines().count();
                self.batches.lock().push(text);
                "{\"status\":200,\"value\":\"x\"}\n".repeat(lines)
            }
            _ => "x".to_owned(),
        };
        Response::new(Full::new(response.into()))
    }
}

/// Nodes on free ports.
struct Nodes {
    addresses: Vec<SocketAddr>,
    state: Arc<State>,
}

impl Nodes {
    /// Starts `count` nodes, whose ring also lists `others`.
    fn start(count: usize, others: &[SocketAddr]) -> Self {
        let listeners: Vec<TcpListener> = (0..count).map(|_| listen()).collect();
        let addresses: Vec<SocketAddr> = listeners.iter().map(address).collect();
        let ring = ring(&[&addresses[..], others].concat());
        let state = Arc::new(State {
            ring: serde_json::to_string(&ring).expect("JSON"),
            batches: Mutex::default(),
        });
        for listener in listeners {
            let state = Arc::clone(&state);
            serve(listener, move |request| {
                let state = Arc::clone(&state);
                async move { state.respond(request).await }
            });
        }
        Self { addresses, state }
    }
}

fn address(listener: &TcpListener) -> SocketAddr {
    listener.local_addr().expect("an address")
}

/// Returns an address on which nothing listens: a port that was free a moment ago.
fn unused_address() -> SocketAddr {
    address(&listen())
}

fn ring(members: &[SocketAddr]) -> RingView {
    let member = |(number, http): (usize, &SocketAddr)| RingMember {
        id: format!("{:016x}", number + 1),
        name: format!("node-{}", number + 1),
        zone: "a".into(),
        weight: 100,
        share: 0.5,
        peer: format!("127.0.0.1:{}", number + 1),
        http: http.to_string(),
        alive: true,
        state: "member".into(),
    };
    RingView {
        cluster: String::new(),
        node: String::new(),
        config_version: 1,
        ring_version: 1,
        partition_bits: 6,
        token_seed: 1,
        changing: false,
        members: members.iter().enumerate().map(member).collect(),
        buckets: Vec::new(),
        tables: Vec::new(),
    }
}

fn target(kind: &str, addresses: &[SocketAddr], asking: Asking) -> Target {
    let addresses: Vec<String> = addresses.iter().map(SocketAddr::to_string).collect();
    let spec = format!("{kind}={}", addresses.join(","));
    Target::new(&spec.parse().expect("a target"), asking, false).expect("on this machine")
}

fn texts(target: &Target) -> Vec<String> {
    let addresses = target.addresses.iter();
    addresses.map(|address| address.text.clone()).collect()
}

#[tokio::test]
async fn probe_needs_one_responding_address() {
    let nodes = Nodes::start(1, &[]);
    for kind in ["torc", "torc-client"] {
        let some = target(
            kind,
            &[unused_address(), nodes.addresses[0]],
            Asking::default(),
        );
        some.probe(false).await.expect("the second one responds");
        let (one, other) = (unused_address(), unused_address());
        let none = target(kind, &[one, other], Asking::default());
        match none.probe(false).await {
            Err(Error::Unreachable { address, .. }) => {
                assert_eq!(address, format!("{one}, {other}"));
            }
            seen => panic!("{kind}: {seen:?}"),
        }
    }
}

#[tokio::test]
async fn single_address_expands_to_all_responding_nodes() {
    let dead = unused_address();
    let nodes = Nodes::start(2, &[dead]);
    let names: Vec<String> = nodes.addresses.iter().map(SocketAddr::to_string).collect();
    let given = target("torc", &nodes.addresses[1..], Asking::default());
    let all = given.through_all(false).await.expect("two respond");
    assert_eq!(texts(&all), names);

    // An explicit list of several addresses is not expanded.
    let given = target("torc", &[nodes.addresses[0], dead], Asking::default());
    let same = given.through_all(false).await.expect("as given");
    assert_eq!(texts(&same), texts(&given));

    let alone = Nodes::start(1, &[]);
    let given = target("torc", &alone.addresses, Asking::default());
    let same = given.through_all(false).await.expect("there is no other");
    assert_eq!(texts(&same), texts(&given));
}

#[tokio::test]
async fn expansion_fails_for_unreachable_or_remote_members() {
    let given = Nodes::start(1, &[unused_address()]);
    let given = target("torc", &given.addresses, Asking::default());
    let refused = given.through_all(false).await;
    assert!(
        matches!(refused, Err(Error::Unreachable { .. })),
        "{refused:?}"
    );
    // An address reserved for documentation, which no host has.
    let remote = Nodes::start(1, &["192.0.2.7:8081".parse().expect("an address")]);
    let given = target("torc", &remote.addresses, Asking::default());
    let refused = given.through_all(false).await;
    assert!(matches!(refused, Err(Error::Remote { .. })), "{refused:?}");
}

#[test]
fn batch_scans_use_the_requested_read_quorum() {
    for kind in ["torc", "torc-client"] {
        let nodes = Nodes::start(1, &[]);
        let asking = Asking {
            r: Some(Quorum::One),
            ..Asking::default()
        };
        let target = Target {
            scans: ScanMethod::BatchGet,
            ..target(kind, &nodes.addresses, asking)
        };
        let workload = Workload::ycsb("e", 100, "1KiB".parse().expect("a size"));
        let plan = Plan {
            connections: 1,
            workers: 1,
            pace: Pace::Closed,
            warm_up: Duration::ZERO,
            duration: Duration::from_secs(60),
            operations: 20,
            seed: 1,
        };
        let workload = Arc::new(workload.expect("a workload"));
        run(&plan, &target, &workload, &Progress::default()).expect("measured");
        let lines = nodes.state.batches.lock().concat();
        assert!(!lines.is_empty(), "{kind}: 95 % are scans");
        for line in lines.lines() {
            let line: serde_json::Value = serde_json::from_str(line).expect("JSON");
            assert_eq!(
                (&line["op"], &line["r"]),
                (&"get".into(), &"one".into()),
                "{kind}"
            );
        }
    }
}
