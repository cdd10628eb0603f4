//! Measured staleness, against a server whose replication lag is known.

use crate::common;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::{Method, Request, Response, StatusCode};
use parking_lot::Mutex;
use torc_loadtest::drive::Progress;
use torc_loadtest::staleness::{Staleness, StalenessPlan, measure};
use torc_loadtest::target::{Asking, Target};

/// Values of one key, with the time at which they were stored.
type Versions = Vec<(Instant, Bytes)>;

/// A server on which a value becomes visible only `lag` after its write.
struct Lagging {
    lag: Duration,
    keys: Mutex<BTreeMap<String, Versions>>,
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
        let visible = versions
            .iter()
            .rev()
            .find(|(stored, _)| *stored + self.lag <= now);
        if let Some((_, value)) = visible {
            *response.body_mut() = Full::new(value.clone());
        } else {
            *response.status_mut() = StatusCode::NOT_FOUND;
            *response.body_mut() = Full::new(Bytes::from_static(br#"{"type":"no-such-key"}"#));
        }
        response
    }
}

fn serve(lag: Duration) -> SocketAddr {
    let server = Arc::new(Lagging {
        lag,
        keys: Mutex::default(),
    });
    common::serve(common::listen(), move |request| {
        let server = Arc::clone(&server);
        async move { server.respond(request).await }
    })
}

fn probe(lag: Duration) -> Staleness {
    let spec = format!("torc={}", serve(lag)).parse().expect("a target");
    let target = Target::new(&spec, Asking::default(), false).expect("on this machine");
    let plan = StalenessPlan {
        probes: 2_000,
        duration: Duration::from_secs(60),
        lanes: 16,
        workers: 1,
        value_len: 64,
        seed: 1,
    };
    measure(&plan, &target, &Progress::default()).expect("measured")
}

#[test]
fn reads_within_the_lag_are_stale_and_later_ones_never() {
    let lag = Duration::from_millis(20);
    let seen = probe(lag);
    assert_eq!((seen.failed, seen.probes), (0, 2_000), "{seen:?}");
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
        } else if bin.up_to_us <= 2_000 && bin.probes >= 50 {
            assert!(bin.probability > 0.5, "{bin:?}");
        }
    }
    assert!(seen.misses > 500, "{seen:?}");
    assert!(
        seen.oldest_value_ms < 20.0 + 1_000.0 && seen.versions_behind_max >= 1,
        "{seen:?}"
    );
}

#[test]
fn a_server_without_lag_is_never_stale() {
    let seen = probe(Duration::ZERO);
    assert_eq!(
        (seen.failed, seen.misses, seen.probes),
        (0, 0, 2_000),
        "{seen:?}"
    );
    assert_eq!((seen.oldest_value_ms, seen.versions_behind_max), (0.0, 0));
    assert!((seen.probability_at_most - 0.0015).abs() < 1e-9);
}
