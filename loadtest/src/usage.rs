//! The resource usage of the load generator itself.

use std::time::Duration;

#[cfg(target_os = "linux")]
use nix::sys::resource::{UsageWho, getrusage};
#[cfg(target_os = "linux")]
use nix::sys::time::TimeValLike as _;

/// The resources used by one or more threads.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// CPU time.
    pub cpu: Duration,
    /// Voluntary and involuntary context switches.
    pub switches: u64,
}

impl Usage {
    /// Returns the calling thread's usage so far, or zero if the kernel does not report it.
    #[cfg(target_os = "linux")]
    pub(crate) fn of_thread() -> Self {
        getrusage(UsageWho::RUSAGE_THREAD).map_or_else(
            |_| Self::default(),
            |usage| {
                let micros =
                    usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
                let switches =
                    usage.voluntary_context_switches() + usage.involuntary_context_switches();
                Self {
                    cpu: Duration::from_micros(micros.unsigned_abs()),
                    switches: switches.unsigned_abs(),
                }
            },
        )
    }

    #[cfg(not(target_os = "linux"))]
    pub(crate) fn of_thread() -> Self {
        Self::default()
    }

    pub(crate) fn since(self, earlier: Self) -> Self {
        Self {
            cpu: self.cpu.saturating_sub(earlier.cpu),
            switches: self.switches.saturating_sub(earlier.switches),
        }
    }

    pub(crate) fn and(self, other: Self) -> Self {
        Self {
            cpu: self.cpu + other.cpu,
            switches: self.switches + other.switches,
        }
    }
}
