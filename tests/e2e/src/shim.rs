//! Builds the library that intercepts a node's system calls (`shim/shim.c`). It shifts the node's wall clock and
//! journals its changes on disk. It is compiled once per process, with the system's C compiler.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use tempfile::TempDir;

/// Returns the compiled library for nodes.
pub fn library() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| build(include_str!("../shim/shim.c")))
}

/// Returns the compiled library that hides network changes from a browser.
pub(crate) fn browser_library() -> PathBuf {
    build(include_str!("../shim/browser.c"))
}

/// The library stays in the temporary directory, named after its source, so that test processes share it.
fn build(code: &str) -> PathBuf {
    let mut hasher = DefaultHasher::new();
    code.hash(&mut hasher);
    let name = format!("torc-e2e-shim-{:016x}.so", hasher.finish());
    let library = std::env::temp_dir().join(name);
    if !library.is_file() {
        compile(code, &library);
    }
    library
}

fn compile(code: &str, library: &Path) {
    let directory = TempDir::with_prefix("torc-e2e-shim-")
        .unwrap_or_else(|error| panic!("create a directory for the shim: {error}"));
    let (source, fresh) = (
        directory.path().join("shim.c"),
        directory.path().join("shim.so"),
    );
    fs::write(&source, code).unwrap_or_else(|error| panic!("write {}: {error}", source.display()));
    let mut command = Command::new("gcc");
    command.args(["-shared", "-fPIC", "-O2", "-Wall", "-Wextra", "-o"]);
    command.arg(&fresh).arg(&source).arg("-lpthread");
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("run {command:?}: {error}"));
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command:?}: {stderr}");
    // An atomic rename, because another process may look for the library meanwhile.
    fs::rename(&fresh, library)
        .unwrap_or_else(|error| panic!("put {} into place: {error}", library.display()));
}

/// Returns the environment in which each thread of a node writes files at no more than this rate.
pub fn slow_disk(bytes_per_second: usize) -> [(String, String); 2] {
    [
        ("LD_PRELOAD".to_owned(), library().display().to_string()),
        ("SHIM_DISK_RATE".to_owned(), bytes_per_second.to_string()),
    ]
}

/// Returns the environment in which each read of a node's data files takes 300 ms longer while the file `switch` exists.
pub fn slow_reads(switch: &Path) -> [(String, String); 2] {
    [
        ("LD_PRELOAD".to_owned(), library().display().to_string()),
        ("SHIM_SLOW_READS".to_owned(), switch.display().to_string()),
    ]
}

/// Like [`slow_reads`], with another delay.
pub fn delayed_reads(switch: &Path, delay: Duration) -> [(String, String); 3] {
    let [library, switch] = slow_reads(switch);
    let delay = ("SHIM_READ_MICROS".to_owned(), delay.as_micros().to_string());
    [library, switch, delay]
}

/// Returns the environment in which each fsync of a node takes 300 ms longer while the file `switch` exists.
pub fn slow_syncs(switch: &Path) -> [(String, String); 2] {
    [
        ("LD_PRELOAD".to_owned(), library().display().to_string()),
        ("SHIM_SLOW_SYNCS".to_owned(), switch.display().to_string()),
    ]
}

/// Returns the environment in which each read of a node's data files fails with `EIO` while the file `switch` exists.
pub fn failing_reads(switch: &Path) -> [(String, String); 2] {
    [
        ("LD_PRELOAD".to_owned(), library().display().to_string()),
        ("SHIM_FAIL_READS".to_owned(), switch.display().to_string()),
    ]
}

/// The calls that block on a hanging disk.
#[derive(Clone, Copy, Debug)]
pub enum Hang {
    /// Writes and fsyncs, as on a frozen file system.
    Writes,
    /// Only fsyncs, as on a dead device behind the page cache.
    Syncs,
    /// Only reads of data files.
    Reads,
}

/// Returns the environment in which a node's disk hangs while the file `switch` exists.
pub fn hanging_disk(hang: Hang, switch: &Path) -> [(String, String); 2] {
    let variable = match hang {
        Hang::Writes => "SHIM_HANG_WRITES",
        Hang::Syncs => "SHIM_HANG_SYNCS",
        Hang::Reads => "SHIM_HANG_READS",
    };
    [
        ("LD_PRELOAD".to_owned(), library().display().to_string()),
        (variable.to_owned(), switch.display().to_string()),
    ]
}

/// A wall clock whose offset can be changed while a node runs.
#[derive(Debug)]
pub struct Clock {
    path: PathBuf,
    file: File,
}

impl Clock {
    /// Creates a clock with no offset, stored in this file.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn in_file(path: PathBuf) -> io::Result<Self> {
        fs::write(&path, 0_i64.to_ne_bytes())?;
        let file = File::options().write(true).open(&path)?;
        Ok(Self { path, file })
    }

    /// Returns the environment in which a node follows this clock.
    pub fn environment(&self) -> [(String, String); 2] {
        [
            ("LD_PRELOAD".to_owned(), library().display().to_string()),
            ("SHIM_CLOCK".to_owned(), self.path.display().to_string()),
        ]
    }

    /// Sets the clock's offset, in milliseconds.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn set_ms(&self, offset_ms: i64) -> io::Result<()> {
        self.file
            .write_all_at(&(offset_ms * 1_000_000).to_ne_bytes(), 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{SystemTime, UNIX_EPOCH};

    #[test]
    fn shim_shifts_the_wall_clock() {
        let directory = TempDir::new().expect("a directory");
        let clock = Clock::in_file(directory.path().join("clock")).expect("a clock");
        clock.set_ms(-3_600_000).expect("set");
        let mut command = Command::new("date");
        let output = command.arg("+%s").envs(clock.environment()).output();
        let output = output.expect("run date");
        let seen: u64 = String::from_utf8_lossy(&output.stdout)
            .trim()
            .parse()
            .expect("seconds");
        let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("now");
        let behind = now.as_secs() - seen;
        assert!((3_590..3_700).contains(&behind), "{behind} s behind");
    }
}
