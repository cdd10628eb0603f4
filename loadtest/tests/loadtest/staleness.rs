//! Measured staleness, against a server whose replication lag is known.

use crate::common;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use torc_loadtest::drive::Progress;
use torc_loadtest::staleness::{Goal, Inconclusive, Staleness, StalenessPlan, measure_for};
use torc_loadtest::target::{Asking, Target};

/// A time limit that no passing test reaches.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Values of one key, with the time at which they were stored.
type Versions = Vec<(Instant, Bytes)>;

/// A server on which a value becomes visible only `lag` after its write.
struct Lagging {
    lag: Duration,
    keys: Mutex<BTreeMap<String, Versions>>,
    /// The number of reads that did not get the latest value.
    stale_reads: AtomicU64,
}

impl Lagging {
    fn new(lag: Duration) -> Arc<Self> {
        Arc::new(Self {
            lag,
            keys: Mutex::default(),
            stale_reads: AtomicU64::new(0),
        })
    }

    async fn respond(&self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let (method, key) = (request.method().clone(), request.uri().path().to_owned());
        let body = request
            .into_body()
            .collect()
            .await
            .map(http_body_util::Collected::to_bytes)
            .unwrap_or_default();
        let now = Instant::now();
        let mut keys = self.keys.lock();
        let versions = keys.entry(key).or_default();
        let mut response = Response::new(Full::default());
        if method == Method::PUT {
            versions.push((now, body));
            *response.status_mut() = StatusCode::NO_CONTENT;
            return response;
        }
        let is_visible = |(stored, _): &&(Instant, Bytes)| *stored + self.lag <= now;
        if versions.last().is_some_and(|latest| !is_visible(&latest)) {
            self.stale_reads.fetch_add(1, Ordering::Relaxed);
        }
        let visible = versions.iter().rev().find(is_visible);
        if let Some((_, value)) = visible {
            *response.body_mut() = Full::new(value.clone());
        } else {
            *response.status_mut() = StatusCode::NOT_FOUND;
            *response.body_mut() = Full::new(Bytes::from_static(br#"{"type":"no-such-key"}"#));
        }
        response
    }
}

fn measure_at(addresses: &[SocketAddr], goal: Goal, probes: u64, clients: usize) -> Staleness {
    let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    let spec = format!("torc={}", addresses.join(","))
        .parse()
        .expect("a target");
    let asking = Asking {
        deadline: TIMEOUT,
        ..Asking::default()
    };
    let target = Target::new(&spec, asking, false).expect("on this machine");
    let plan = StalenessPlan {
        probes,
        duration: TIMEOUT,
        lanes: clients,
        workers: 1,
        value_len: 64,
        seed: 1,
    };
    measure_for(goal, &plan, &target, &Progress::default()).expect("measured")
}

/// Serves a node that delays each request by `slowness`. It stores writes in `written`, and reads from `read`.
fn node(written: &Arc<Lagging>, read: &Arc<Lagging>, slowness: Duration) -> SocketAddr {
    let (written, read) = (Arc::clone(written), Arc::clone(read));
    common::serve(common::listen(), move |request| {
        let is_write = request.method() == Method::PUT;
        let server = Arc::clone(if is_write { &written } else { &read });
        async move {
            tokio::time::sleep(slowness).await;
            server.respond(request).await
        }
    })
}

/// Measures a server with this lag, and checks that exactly its stale reads count as misses.
fn probe(lag: Duration) -> Staleness {
    let server = Lagging::new(lag);
    let shared = Arc::clone(&server);
    let address = common::serve(common::listen(), move |request| {
        let server = Arc::clone(&shared);
        async move { server.respond(request).await }
    });
    let seen = measure_at(&[address], Goal::AnyStaleRead, 2_000, 16);
    let stale_reads = server.stale_reads.load(Ordering::Relaxed);
    assert_eq!(
        (seen.failed, seen.probes, seen.misses),
        (0, 2_000, stale_reads),
        "{seen:?}"
    );
    seen
}

#[test]
fn reads_within_the_lag_are_stale() {
    let seen = probe(10 * TIMEOUT);
    assert_eq!(seen.misses, 2_000, "{seen:?}");
    assert!(
        seen.curve.iter().all(|bin| bin.probability >= 1.0),
        "{seen:?}"
    );
    // Some key gets at least 125 writes, and the prober remembers the last 64.
    assert_eq!(seen.versions_behind_max, 64, "{seen:?}");
    assert!(seen.oldest_value_ms > 0.0, "{seen:?}");
}

#[test]
fn reads_after_the_lag_are_never_stale() {
    let lag = Duration::from_millis(20);
    let seen = probe(lag);
    for bin in &seen.curve {
        // A read that is sent after the lag cannot be stale. One that is sent earlier may still be fresh, if a busy
        // machine delays it.
        let from = seen
            .curve
            .iter()
            .map(|other| other.up_to_us)
            .filter(|end| *end < bin.up_to_us)
            .max();
        if from.is_some_and(|from| Duration::from_micros(from) >= lag) {
            assert_eq!(bin.misses, 0, "{bin:?}");
        }
    }
    assert!(seen.oldest_value_ms <= 20.0, "{seen:?}");
}

#[test]
fn a_server_without_lag_is_never_stale() {
    let seen = probe(Duration::ZERO);
    assert_eq!(seen.misses, 0, "{seen:?}");
    assert_eq!((seen.oldest_value_ms, seen.versions_behind_max), (0.0, 0));
    assert!((seen.probability_at_most - 0.0015).abs() < 1e-9);
}

#[test]
fn a_share_is_inconclusive_if_the_probes_are_slower_than_the_lag() {
    let lag = Duration::from_millis(5);
    let server = Lagging::new(lag);
    let goal = Goal::Share {
        overhead_max: lag / 2,
        write_jitter_max: None,
    };
    let seen = measure_at(&[node(&server, &server, 2 * lag)], goal, 20, 1);
    // The server lags after every write, and no read arrives in time to see that.
    assert_eq!((seen.probes, seen.misses), (20, 0), "{seen:?}");
    assert!(seen.overhead_us >= Some(10_000), "{seen:?}");
    assert_eq!(seen.inconclusive, Some(Inconclusive::SlowProbes));
    let json = serde_json::to_value(&seen).expect("JSON");
    assert_eq!(json["inconclusive"], "slow_probes");
}

#[test]
fn a_share_does_not_depend_on_the_speed_of_each_node() {
    let goal = Goal::Share {
        overhead_max: TIMEOUT,
        write_jitter_max: Some(TIMEOUT),
    };
    for slow in 0..3 {
        let (current, empty) = (Lagging::new(Duration::ZERO), Lagging::new(Duration::ZERO));
        // Reads through the last node are always stale.
        let addresses = [(0, &current), (1, &current), (2, &empty)].map(|(at, read)| {
            let slowness = Duration::from_millis(if at == slow { 10 } else { 0 });
            node(&current, read, slowness)
        });
        let seen = measure_at(&addresses, goal, 30, 1);
        assert_eq!(
            (seen.probes, seen.misses, seen.inconclusive),
            (30, 10, None),
            "{seen:?}"
        );
    }
}

#[test]
fn a_share_is_inconclusive_if_acknowledgements_are_delayed() {
    let (server, writes) = (Lagging::new(Duration::ZERO), Arc::new(AtomicU64::new(0)));
    let began = Instant::now();
    let address = common::serve(common::listen(), move |request| {
        let is_delayed =
            request.method() == Method::PUT && writes.fetch_add(1, Ordering::Relaxed) == 1;
        let server = Arc::clone(&server);
        async move {
            if is_delayed {
                // Longer than the first write took, however slow the host is.
                tokio::time::sleep(began.elapsed() + Duration::from_millis(10)).await;
            }
            server.respond(request).await
        }
    });
    let goal = Goal::Share {
        overhead_max: TIMEOUT,
        write_jitter_max: Some(Duration::from_millis(3)),
    };
    let seen = measure_at(&[address], goal, 2, 1);
    assert_eq!(
        seen.inconclusive,
        Some(Inconclusive::UnevenWrites),
        "{seen:?}"
    );
}
