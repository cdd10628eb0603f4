//! Locates the `torc` binary under test.
//!
//! Cargo builds it along with the workspace's tests, but not for `-p torc-e2e` alone.

use std::env;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

/// Returns `TORC_BIN`, or else the binary of this test's build profile.
pub fn torc() -> &'static Path {
    static TORC: OnceLock<PathBuf> = OnceLock::new();
    TORC.get_or_init(|| {
        let path = env::var_os("TORC_BIN").map_or_else(in_target_directory, PathBuf::from);
        assert!(
            path.is_file(),
            "{} is not a file: run `cargo build -p torc`, or set TORC_BIN",
            path.display()
        );
        eprintln!("testing {}", path.display());
        path
    })
}

/// Returns the binary of `make demo` if `scripts/test.sh` has built it, or else [`torc`].
pub fn demo() -> PathBuf {
    env::var_os("TORC_TEST_DEMO_BIN").map_or_else(|| torc().to_owned(), PathBuf::from)
}

/// Test executables are in `PROFILE/deps`, binaries in `PROFILE`.
fn in_target_directory() -> PathBuf {
    let mut path = env::current_exe().expect("the path of the test executable");
    path.pop();
    path.with_file_name("torc")
}
