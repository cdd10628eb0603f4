//! The signals that ask a command to stop.

use std::{fs, io};

use nix::sys::signal::Signal;
use tokio::signal::unix::{self, SignalKind, signal};

/// SIGINT, SIGTERM and SIGHUP.
pub(crate) struct StopSignals {
    interrupt: unix::Signal,
    terminate: unix::Signal,
    hangup: Option<unix::Signal>,
}

impl StopSignals {
    pub(crate) fn new() -> io::Result<Self> {
        Self::listen(true)
    }

    /// Like [`Self::new`], but SIGHUP stays ignored under `nohup`.
    pub(crate) fn respecting_nohup() -> io::Result<Self> {
        Self::listen(!is_hangup_ignored())
    }

    fn listen(on_hangup: bool) -> io::Result<Self> {
        let hangup = on_hangup.then(|| signal(SignalKind::hangup()));
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
            hangup: hangup.transpose()?,
        })
    }

    /// Waits for the next signal. Safe to cancel.
    pub(crate) async fn wait(&mut self) {
        let hangup = async { self.hangup.as_mut()?.recv().await };
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
            Some(()) = hangup => {}
        }
    }
}

/// Returns whether this process ignores SIGHUP, as under `nohup`. False without `/proc`.
pub(crate) fn is_hangup_ignored() -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & (1 << (Signal::SIGHUP as u32 - 1)) != 0)
}
