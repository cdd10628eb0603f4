//! Reports a shard's events in metrics, status and logs.

use std::fmt;

use torc_protocol::cluster_admin::Progress;
use torc_protocol::shard_io::Event;
use torc_ring::RingVersion;

use super::{ShardNotice, Task};
use crate::logs::{debug, error, warn};

/// Displays a request id in logs.
struct Printed<'a>(&'a [u8]);

impl fmt::Display for Printed<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(std::str::from_utf8(self.0).unwrap_or("?"))
    }
}

impl Task {
    fn on_progress(&self, ring: RingVersion, done: u64, total: u64, bytes: u64) {
        let (handle, index) = (&self.tools.handle, self.tools.index);
        handle.set_progress(index, (ring.0, done, total, bytes));
        let progress = Progress {
            covered: false,
            done,
            total,
            bytes,
        };
        self.tell(ShardNotice::Progress(index, ring, progress));
    }

    pub(super) fn on_event(&self, event: &Event) {
        let handle = &self.tools.handle;
        handle.metrics().on_event(event);
        match event {
            Event::Hints {
                target,
                waiting,
                bytes,
            } => {
                handle.set_hints(self.tools.index, *target, *waiting, *bytes);
            }
            // Expected whenever a region falls behind.
            Event::HintsDropped {
                reason: "region", ..
            } => {}
            Event::HintsDropped {
                target,
                count,
                reason,
                partition,
            } => {
                let second = handle.now().mono.0 / torc_protocol::time::SECOND;
                if let Some(left_out) = self.hint_warnings.admits(second) {
                    warn!(peer = %target, count, reason, partition = partition.0, left_out, "hints dropped; the partition needs repair");
                }
            }
            Event::Agreement {
                age_us,
                pairs,
                doubts,
                unverified,
            } => {
                handle.set_agreement(self.tools.index, (*age_us, *pairs, *doubts));
                handle.set_verified(self.tools.index, *unverified == 0);
            }
            Event::Upkeep {
                audit_age_us,
                journal_bytes,
            } => handle.set_upkeep(self.tools.index, *audit_age_us, *journal_bytes),
            Event::AuditFound {
                bucket,
                partition,
                keys,
            } => {
                let second = handle.now().mono.0 / torc_protocol::time::SECOND;
                if let Some(left_out) = self.audit_warnings.admits(second) {
                    warn!(
                        bucket = bucket.0,
                        partition = partition.0,
                        keys,
                        left_out,
                        "the audit repaired records that this node had lost; check its disk"
                    );
                }
            }
            Event::KeptUndecided {
                bucket,
                partition,
                keys,
            } => {
                let second = handle.now().mono.0 / torc_protocol::time::SECOND;
                if let Some(left_out) = self.audit_warnings.admits(second) {
                    warn!(
                        bucket = bucket.0,
                        partition = partition.0,
                        keys,
                        left_out,
                        "replicas disagree about whether keys were deleted, and no majority decides; keeping the values"
                    );
                }
            }
            Event::Background(report) => handle.set_background(self.tools.index, *report),
            Event::Synced {
                bytes,
                transfer: false,
                ..
            } => handle.on_fetched(*bytes),
            Event::Lag(at, report) => handle.set_lag(self.tools.index, *at, report.clone()),
            Event::Floors(status) => handle.set_floors(self.tools.index, status.clone()),
            Event::RegionLag(lag) => handle.set_region_lag(self.tools.index, lag.clone()),
            Event::Intents(status) => handle.set_intents(self.tools.index, status.clone()),
            Event::Progress {
                ring,
                done,
                total,
                bytes,
                bytes_left,
            } => {
                handle.set_bytes_to_copy(self.tools.index, *ring, *bytes_left);
                self.on_progress(*ring, *done, *total, *bytes);
            }
            Event::SiblingsWritten { bucket, count }
                if *count >= torc_protocol::siblings::SIBLINGS_WARN =>
            {
                let second = handle.now().mono.0 / torc_protocol::time::SECOND;
                if let Some(left_out) = self.sibling_warnings.admits(second)
                    && let Some(view) = handle.view()
                {
                    let bucket = view.bucket(*bucket).map(|bucket| bucket.name.as_str());
                    warn!(
                        bucket,
                        count,
                        left_out,
                        "a key has many siblings; writers should send the context of a read"
                    );
                }
            }
            Event::VersionCollision { partition } => {
                error!(
                    partition = partition.0,
                    "bug: merged two different values with the same version; kept the one with \
                     the higher hash"
                );
            }
            _ => log_details(event),
        }
    }
}

/// Logs the events that matter only for debugging.
fn log_details(event: &Event) {
    match event {
        Event::FloorGivenUp {
            partition,
            step,
            reason,
        } => {
            debug!(
                partition = partition.0,
                step, reason, "failed to raise the floor; retrying later"
            );
        }
        Event::SyncFailed {
            peer,
            partition,
            reason,
        } => {
            debug!(%peer, partition = partition.0, reason, "anti-entropy exchange aborted; retrying later");
        }
        Event::Coordinated {
            op,
            outcome,
            micros,
            trace,
            ..
        } => {
            debug!(op, outcome, micros, request_id = %Printed(trace), "coordinated");
        }
        Event::Replica {
            op,
            outcome,
            from,
            trace,
        } => {
            debug!(op, outcome, %from, request_id = %Printed(trace), "replica");
        }
        _ => {}
    }
}
