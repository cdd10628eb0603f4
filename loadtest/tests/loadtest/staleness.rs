//! Measured staleness, against a server whose replication lag is known.

use crate::common;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use torc_loadtest::drive::Progress;
use torc_loadtest::staleness::{Staleness, StalenessPlan, measure};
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

/// Measures a server with this lag, and checks that exactly its stale reads count as misses.
fn probe(lag: Duration) -> Staleness {
    let server = Arc::new(Lagging {
        lag,
        keys: Mutex::default(),
        stale_reads: AtomicU64::new(0),
    });
    let shared = Arc::clone(&server);
    let address = common::serve(common::listen(), move |request| {
        let server = Arc::clone(&shared);
        async move { server.respond(request).await }
    });
    let spec = format!("torc={address}").parse().expect("a target");
    let asking = Asking {
        deadline: TIMEOUT,
        ..Asking::default()
    };
    let target = Target::new(&spec, asking, false).expect("on this machine");
    let plan = StalenessPlan {
        probes: 2_000,
        duration: TIMEOUT,
        lanes: 16,
        workers: 1,
        value_len: 64,
        seed: 1,
    };
    let seen = measure(&plan, &target, &Progress::default()).expect("measured");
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
