//! Asks Linux to give a thread its processor time in short slices.
//!
//! A thread that serves requests has little to do each time it wakes up. Where there are more threads than
//! processors, it matters how soon it gets one, not for how long: with short slices the scheduler lets it in before
//! threads that work for long, such as those that write tables. Its share of the time stays the same. Source: EEVDF
//! (Stoica and Abdel-Wahab 1995) in Linux since 6.12, where `sched_setattr(2)` takes the slice of an ordinary thread;
//! earlier kernels take the call and change nothing. Other systems return `Unsupported`.

#[cfg(target_os = "linux")]
#[path = "linux.rs"]
mod platform;

use std::io;
use std::time::Duration;

/// Shortest slice that Linux gives (`fair.c`, `__setparam_fair`).
pub const SHORTEST: Duration = Duration::from_micros(100);

/// From now on the calling thread gets its time in slices of that length, within the kernel's bounds of 0.1 and 100
/// ms. Threads that it starts get the usual ones. Threads with a real-time policy are left as they are.
///
/// # Errors
/// What the kernel says, for instance where a container forbids the call. Nothing has changed then.
pub fn request(slice: Duration) -> io::Result<()> {
    platform::request(slice)
}

/// The slice that the calling thread gets; `None` where the kernel does not tell.
///
/// # Errors
/// What the kernel says.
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
