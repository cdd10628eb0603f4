//! A worker's health and metrics.

use std::fmt::Write as _;
use std::sync::atomic::Ordering;

use serde_json::{Value, json};
use torc_face::Face;

use super::WorkerStats;
use crate::metrics::process_text;

impl Face for WorkerStats {
    fn ready(&self) -> Result<(), String> {
        if self.stopping.load(Ordering::Relaxed) {
            Err("the worker is shutting down".to_owned())
        } else if self.reaches_no_node.load(Ordering::Relaxed) {
            Err("no node responds or accepts the token".to_owned())
        } else if self.connected.load(Ordering::Relaxed) {
            Ok(())
        } else {
            Err("no broker is connected".to_owned())
        }
    }

    fn health(&self) -> Value {
        let queue = if self.connected.load(Ordering::Relaxed) {
            json!({"status": "ok", "depth": self.depth.load(Ordering::Relaxed), "dead": self.dead.load(Ordering::Relaxed)})
        } else {
            json!({"status": "down", "reason": self.ready().err()})
        };
        let status = if self.ready().is_ok() { "ok" } else { "down" };
        json!({"status": status, "components": {"queue": queue}})
    }

    fn metrics(&self) -> String {
        metrics(self, self.connected.load(Ordering::Relaxed))
    }
}

fn metrics(stats: &WorkerStats, connected: bool) -> String {
    let results = [
        ("applied", &stats.applied),
        ("superseded", &stats.superseded),
        ("failed", &stats.failed),
        ("poison", &stats.poison),
    ];
    let mut text = String::from(
        "# HELP torc_worker_messages_total Queued writes processed by this worker.\n\
         # TYPE torc_worker_messages_total counter\n",
    );
    for (result, count) in results {
        let count = count.value();
        let _ = writeln!(
            text,
            "torc_worker_messages_total{{result=\"{result}\"}} {count}"
        );
    }
    let attempts = [("refused", &stats.retried), ("unavailable", &stats.waited)];
    text += "# HELP torc_worker_retries_total Retries, by reason.\n# TYPE torc_worker_retries_total counter\n";
    for (reason, count) in attempts {
        let count = count.value();
        let _ = writeln!(
            text,
            "torc_worker_retries_total{{reason=\"{reason}\"}} {count}"
        );
    }
    let redelivered = stats.redelivered.value();
    let _ = write!(
        text,
        "# HELP torc_worker_redelivered_total Messages redelivered by the broker.\n\
         # TYPE torc_worker_redelivered_total counter\n\
         torc_worker_redelivered_total {redelivered}\n"
    );
    let gauges = [
        (
            "torc_worker_connected",
            "1 while connected to a broker",
            u64::from(connected),
        ),
        (
            "torc_worker_in_work",
            "Messages in flight",
            stats.in_work.load(Ordering::Relaxed) as u64,
        ),
        (
            "torc_queue_depth",
            "Writes in the queue",
            stats.depth.load(Ordering::Relaxed),
        ),
        (
            "torc_queue_dead",
            "Writes in the dead-letter queue",
            stats.dead.load(Ordering::Relaxed),
        ),
    ];
    for (name, help, value) in gauges {
        let _ = write!(
            text,
            "# HELP {name} {help}.\n# TYPE {name} gauge\n{name} {value}\n"
        );
    }
    text + &process_text()
}
