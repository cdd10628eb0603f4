//! Helpers for tests of shell scripts.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Command;

pub(crate) use torc_e2e::manual::root;

/// Returns a command that runs `script` in `directory`, with the checkout in `$ROOT`.
pub(crate) fn sh(directory: &Path, script: &str) -> Command {
    let mut command = Command::new("/bin/sh");
    command
        .args(["-euc", script])
        .current_dir(directory)
        .env("ROOT", root());
    command
}

/// Runs a command that must fail, and returns its standard error.
#[track_caller]
pub(crate) fn fail(command: &mut Command) -> String {
    let output = command.output().expect("run the command");
    assert!(
        !output.status.success(),
        "{command:?} succeeded: {output:?}"
    );
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub(crate) fn write_executable(path: &Path, text: &str) {
    fs::write(path, text).expect("write the script");
    fs::set_permissions(path, fs::Permissions::from_mode(0o700)).expect("chmod");
}
