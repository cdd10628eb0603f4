//! Observes ring changes through the admin API, and records their cost.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use serde_json::Value;
use torc_e2e::cluster::REQUEST_MAX;
use torc_e2e::http::{self, Request};

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// One ring change, from its joint config to its completion.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ObservedChange {
    /// The minimum amount of data to copy, as a fraction of one replica of all data.
    pub(crate) unavoidable: f64,
    began: Instant,
    ended: Instant,
}

impl ObservedChange {
    pub(crate) fn took(&self) -> Duration {
        self.ended - self.began
    }
}

/// A thread that polls one node until it is dropped.
pub(crate) struct ChangeMonitor {
    seen: Arc<Mutex<BTreeMap<u64, ObservedChange>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl ChangeMonitor {
    pub(crate) fn start(admin: SocketAddr) -> Self {
        let seen = Arc::new(Mutex::new(BTreeMap::new()));
        let stop = Arc::new(AtomicBool::new(false));
        let thread = {
            let (seen, stop) = (Arc::clone(&seen), Arc::clone(&stop));
            thread::spawn(move || {
                while !stop.load(Ordering::Relaxed) {
                    if let Ok(change) = change_status(admin) {
                        record(&seen, &change);
                    }
                    thread::sleep(POLL_INTERVAL);
                }
            })
        };
        Self {
            seen,
            stop,
            thread: Some(thread),
        }
    }

    /// Returns the changes seen since the last call.
    pub(crate) fn take(&self) -> Vec<ObservedChange> {
        let mut seen = self.seen.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *seen).into_values().collect()
    }
}

impl Drop for ChangeMonitor {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // The test detects any failure of this thread by itself.
            let _ = thread.join();
        }
    }
}

/// `GET /ring/change`.
pub(crate) fn change_status(admin: SocketAddr) -> Result<Value, String> {
    let response = http::send(admin, &Request::get("/ring/change"), REQUEST_MAX);
    let response = response.map_err(|error| error.to_string())?;
    if response.status == 200 {
        Ok(response.json())
    } else {
        Err(format!("{} {}", response.status, response.text()))
    }
}

fn record(seen: &Mutex<BTreeMap<u64, ObservedChange>>, change: &Value) {
    let (Some(ring), Some(layouts)) = (
        change["ring_version"].as_u64(),
        change["plan"]["layouts"].as_array(),
    ) else {
        return;
    };
    let partitions = change["plan"]["partitions"].as_f64().unwrap_or(1.0);
    let replicas: f64 = layouts
        .iter()
        .filter_map(|layout| layout["unavoidable"].as_f64())
        .sum();
    let now = Instant::now();
    let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
    seen.entry(ring)
        .or_insert(ObservedChange {
            unavoidable: replicas / partitions,
            began: now,
            ended: now,
        })
        .ended = now;
}
