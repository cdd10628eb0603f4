//! Asks Linux to give a thread its CPU time in short slices.
//!
//! A thread that serves requests does little work each time it wakes up. With more threads than CPUs, what matters is
//! how soon it runs, not for how long. With short slices the scheduler runs it ahead of long-running threads, such as
//! those that write SST files. Its share of CPU time stays the same. Source: EEVDF (Stoica and Abdel-Wahab 1995). Since
//! Linux 6.12, `sched_setattr(2)` sets the slice of an ordinary thread; earlier kernels accept the call and change
//! nothing. Other systems return `Unsupported`.

#[cfg(target_os = "linux")]
#[path = "linux.rs"]
mod platform;

use std::io;
use std::time::Duration;

/// The shortest slice that Linux grants (`fair.c`, `__setparam_fair`).
pub const SHORTEST: Duration = Duration::from_micros(100);

/// Sets the calling thread's time slice, within the kernel's bounds of 0.1 and 100 ms. Threads that it starts get the
/// default slice. Threads with a real-time policy are not changed.
///
/// # Errors
/// The kernel's error, for example if a container forbids the call. Nothing is changed in that case.
pub fn request(slice: Duration) -> io::Result<()> {
    platform::request(slice)
}

/// Returns the calling thread's time slice, or `None` if the kernel does not report it.
///
/// # Errors
/// The kernel's error.
pub fn requested() -> io::Result<Option<Duration>> {
    platform::requested()
}

#[cfg(not(target_os = "linux"))]
mod platform {
    use super::{Duration, io};

    pub(crate) fn request(_: Duration) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn requested() -> io::Result<Option<Duration>> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
