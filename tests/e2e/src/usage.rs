//! A process's resource usage, as reported by Linux.

use std::fs;
use std::io;

/// A snapshot of a process's resource usage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Resident memory in bytes, pages of mapped files included.
    pub resident: u64,
    /// Peak resident memory since the process started, in bytes.
    pub peak: u64,
    /// Resident memory in bytes that belongs to no file: heap and stacks.
    pub anonymous: u64,
    /// Threads.
    pub threads: u64,
    /// Open files, sockets included.
    pub files: u64,
}

impl Usage {
    /// Reads the current usage of a process (proc(5): `status`, `fd`).
    ///
    /// # Errors
    /// If the process has exited, or belongs to another user.
    pub fn of(pid: u32) -> io::Result<Self> {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let number = |name: &str| -> u64 {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            let word = line.and_then(|rest| rest.split_whitespace().next());
            word.and_then(|word| word.parse().ok()).unwrap_or_default()
        };
        Ok(Self {
            resident: number("VmRSS:") * 1024,
            peak: number("VmHWM:") * 1024,
            anonymous: number("RssAnon:") * 1024,
            threads: number("Threads:"),
            files: fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_reflects_an_allocation() {
        let me = std::process::id();
        let before = Usage::of(me).expect("this process runs");
        let held = vec![1_u8; 64 << 20];
        let file = fs::File::open("/proc/self/status").expect("it can be opened");
        let after = Usage::of(me).expect("this process runs");
        assert!(
            after.anonymous > before.anonymous + (48 << 20),
            "{before:?} {after:?}"
        );
        assert!(after.peak >= after.resident && after.resident >= after.anonymous);
        assert!(after.files > 0 && after.threads > 0);
        drop((held, file));
    }
}
