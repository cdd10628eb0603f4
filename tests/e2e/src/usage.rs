//! What a process holds, as Linux counts it.

use std::fs;
use std::io;

/// What a process holds at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Usage {
    /// Resident memory in bytes, pages of mapped files included.
    pub resident: u64,
    /// The most that it was since the process began, in bytes.
    pub peak: u64,
    /// Resident memory in bytes that belongs to no file: heap and stacks.
    pub anonymous: u64,
    /// Threads.
    pub threads: u64,
    /// Open files, sockets included.
    pub files: u64,
}

impl Usage {
    /// What the process with that id holds now (proc(5): `status`, `fd`).
    ///
    /// # Errors
    /// When it has ended, or belongs to somebody else.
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
    fn a_process_that_takes_more_is_seen_to_hold_more() {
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
