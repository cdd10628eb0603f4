//! A small private file system, on which a node can run out of disk space without harming the machine.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::Command;

use nix::sys::statvfs::statvfs;
use tempfile::TempDir;

use crate::cluster::READY_MAX;
use crate::wait;

/// A mounted tmpfs; unmounted when it is dropped.
#[derive(Debug)]
pub struct Tmpfs {
    directory: TempDir,
}

impl Tmpfs {
    /// Mounts a tmpfs of `mebibytes` on a new temporary directory, or reports a [`crate::skip`].
    pub fn mount_or_skip(mebibytes: u32) -> Option<Self> {
        Self::try_mount(mebibytes)
            .inspect_err(|reason| crate::skip(reason))
            .ok()
    }

    fn try_mount(mebibytes: u32) -> Result<Self, String> {
        let directory = TempDir::with_prefix("torc-e2e-disk-")
            .unwrap_or_else(|error| panic!("create a directory to mount on: {error}"));
        let output = Command::new("mount")
            .args(["-t", "tmpfs", "-o", &format!("size={mebibytes}m"), "tmpfs"])
            .arg(directory.path())
            .output()
            .unwrap_or_else(|error| panic!("run mount: {error}"));
        if output.status.success() {
            return Ok(Self { directory });
        }
        Err(format!(
            "a full disk needs root to mount a tmpfs: {}",
            String::from_utf8_lossy(&output.stderr).trim()
        ))
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    /// Creates a file of this size and returns its path. Deleting it frees the space again.
    pub fn ballast(&self, bytes: u64) -> PathBuf {
        self.grow("ballast", bytes)
    }

    /// Fills all but `leave` bytes, repeatedly until `is_enough` succeeds, because a full store may free space by
    /// compaction. Returns the path of the filler file.
    #[track_caller]
    pub fn squeeze(
        &self,
        leave: u64,
        mut is_enough: impl FnMut() -> Result<(), String>,
    ) -> PathBuf {
        wait::until("the disk to stay full", READY_MAX, || {
            let free = self.free();
            if free > leave {
                self.grow("squeeze", free - leave);
            }
            is_enough()
        });
        self.directory.path().join("squeeze")
    }

    /// Free bytes.
    pub fn free(&self) -> u64 {
        let path = self.directory.path();
        let stats =
            statvfs(path).unwrap_or_else(|error| panic!("statvfs {}: {error}", path.display()));
        stats.blocks_available() * stats.fragment_size()
    }

    fn grow(&self, name: &str, bytes: u64) -> PathBuf {
        let path = self.directory.path().join(name);
        let block = vec![1_u8; 64 * 1024];
        let grown = File::options()
            .create(true)
            .append(true)
            .open(&path)
            .and_then(|mut file| {
                let mut left = bytes as usize;
                while left > 0 {
                    left -= file.write(&block[..left.min(block.len())])?;
                }
                Ok(())
            });
        // The store may have used up the space first.
        match grown {
            Err(error) if error.kind() != io::ErrorKind::StorageFull => {
                panic!("write {}: {error}", path.display())
            }
            _ => path,
        }
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // Lazy, because a node that is being killed may still have files open.
        let unmounted = Command::new("umount")
            .arg("--lazy")
            .arg(self.directory.path())
            .status();
        if !unmounted.is_ok_and(|status| status.success()) {
            eprintln!("could not unmount {}", self.directory.path().display());
        }
    }
}
