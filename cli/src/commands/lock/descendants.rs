//! Finds, signals and reaps all descendants of this process.
//!
//! On Linux the process becomes a subreaper: it adopts orphans, so a descendant that calls `setsid` or
//! daemonizes stays below it in `/proc`. Other systems have neither, and no descendants are found.

use std::collections::HashMap;
use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::process::ExitStatus;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::{Pid, getpgrp, getpid};
use rustix::io::Errno;
use rustix::process::{WaitOptions, wait};

/// How long killed processes may take to exit.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
const KILL_PAUSE: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Process {
    pid: Pid,
    parent: Pid,
    group: Pid,
}

pub(super) struct Descendants {
    /// Children from before `exec`, as in `logger & exec torc lock`. They are not the command's.
    spared: Vec<Pid>,
}

impl Descendants {
    /// Starts to adopt orphans.
    pub(super) fn adopt() -> anyhow::Result<Self> {
        #[cfg(target_os = "linux")]
        {
            use anyhow::Context as _;
            let own = fs::read_link("/proc/self").unwrap_or_default();
            anyhow::ensure!(
                own.as_os_str() == getpid().to_string().as_str(),
                "cannot track the command's processes; mount /proc for this PID namespace"
            );
            nix::sys::prctl::set_child_subreaper(true).context("cannot become a subreaper")?;
        }
        let mut this = Self { spared: Vec::new() };
        if this.reap(|_, _| {}) {
            this.spared = this.list().iter().map(|it| it.pid).collect();
        }
        Ok(this)
    }

    /// Reports the children that have exited, and returns whether any are left.
    pub(super) fn reap(&mut self, mut on_exit: impl FnMut(u32, ExitStatus)) -> bool {
        loop {
            match wait(WaitOptions::NOHANG) {
                Ok(Some((pid, status))) => {
                    let pid = pid.as_raw_nonzero().get();
                    self.spared.retain(|spared| spared.as_raw() != pid);
                    on_exit(pid as u32, ExitStatus::from_raw(status.as_raw()));
                }
                Err(Errno::INTR) => {}
                result => return result.is_ok(),
            }
        }
    }

    /// Sends SIGTERM once to each descendant. The caller must lead their process group and handle the signal.
    pub(super) fn terminate(&self) {
        let group = getpgrp();
        let mut others = self.list();
        others.retain(|process| process.group != group);
        // A stopped process cannot clean up. Processes that have exited meanwhile cause errors.
        for signal in [Signal::SIGTERM, Signal::SIGCONT] {
            // Unlike the list, the group includes a child that is being forked right now.
            let _ = killpg(group, signal);
            for process in &others {
                let _ = kill(process.pid, signal);
            }
        }
    }

    /// Sends SIGKILL until no descendant is left.
    pub(super) fn kill(&mut self) -> anyhow::Result<()> {
        let end = Instant::now() + KILL_TIMEOUT;
        // A child stays listed until it is reaped, so a process cannot hide by forking during the scan.
        while self.reap(|_, _| {}) {
            let left = self.list();
            let Some(last) = left.last() else { break };
            anyhow::ensure!(
                Instant::now() < end,
                "cannot kill process {}, which belongs to another user or is stuck in the kernel",
                last.pid
            );
            for process in &left {
                let _ = kill(process.pid, Signal::SIGKILL);
            }
            std::thread::sleep(KILL_PAUSE);
        }
        Ok(())
    }

    /// Returns the descendants, parents first.
    fn list(&self) -> Vec<Process> {
        let mut children = HashMap::<Pid, Vec<Process>>::new();
        for entry in fs::read_dir("/proc").into_iter().flatten().flatten() {
            if entry.file_name().as_encoded_bytes()[0].is_ascii_digit()
                && let Ok(stat) = fs::read(entry.path().join("stat"))
                && let Some(process) = parse_stat(&String::from_utf8_lossy(&stat))
                && !self.spared.contains(&process.pid)
            {
                children.entry(process.parent).or_default().push(process);
            }
        }
        let mut found = children.remove(&getpid()).unwrap_or_default();
        let mut next = 0;
        while let Some(&Process { pid, .. }) = found.get(next) {
            found.extend(children.remove(&pid).unwrap_or_default());
            next += 1;
        }
        found
    }
}

/// Parses `PID (NAME) STATE PARENT GROUP ...`, where the name may contain anything.
fn parse_stat(stat: &str) -> Option<Process> {
    let pid = |text: &str| text.parse().ok().map(Pid::from_raw);
    let mut fields = stat.rsplit_once(") ")?.1.split(' ').skip(1);
    Some(Process {
        pid: pid(stat.split_once(' ')?.0)?,
        parent: pid(fields.next()?)?,
        group: pid(fields.next()?)?,
    })
}
