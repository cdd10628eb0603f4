//! The `torc` binary, run as a user runs it.

mod changes;
mod commands;
mod demo;

use std::env;
use std::ffi::OsStr;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};

const TORC: &str = env!("CARGO_BIN_EXE_torc");

/// Returns a command that ignores the caller's settings, and takes the ids of its nodes from `TORC_SEED`.
fn command(program: impl AsRef<OsStr>, arguments: &[&str]) -> Command {
    static STARTS: AtomicUsize = AtomicUsize::new(0);
    let mut command = Command::new(program);
    for (name, _) in env::vars_os() {
        if name.to_string_lossy().starts_with("TORC_") {
            command.env_remove(name);
        }
    }
    // A later node with the same name needs another id.
    let start = STARTS.fetch_add(usize::from(arguments.contains(&"serve")), Ordering::Relaxed);
    let seed = env::var("TORC_SEED").unwrap_or_default();
    command.env("TORC_TEST_SEED", format!("{seed}/{start}"));
    command.args(arguments).stdin(Stdio::null());
    command
}
