//! Harness for end-to-end tests: real `torc` processes on loopback, a raw HTTP client, and a linearizability checker
//! for client histories.
//!
//! Nothing here links a node, so tests see only what a user sees: ports, signals, files and logs. A helper that fails
//! panics with the condition that it waited for and the end of the node's log, because a test could not recover from
//! such an error.

pub mod binary;
pub mod browser;
pub mod cluster;
pub mod disk;
pub mod history;
pub mod http;
pub mod linearize;
pub mod manual;
pub mod metrics;
pub mod netns;
pub mod node;
mod operator;
pub mod ports;
pub mod powercut;
pub mod process;
pub mod proxy;
pub mod redis;
pub mod regions;
pub mod services;
pub mod shim;
pub mod tmpfs;
pub mod usage;
pub mod wait;
pub mod workload;

/// Reports that a test, or a part of it, cannot run on this machine. `make test` lists these reports
/// at its end. With `CI` set, a skip is a failure.
#[track_caller]
pub fn skip(reason: &str) {
    assert!(
        std::env::var_os("CI").is_none(),
        "CI may not skip: {reason}"
    );
    eprintln!("SKIPPED: {reason}");
}

/// Returns true, after reporting a [`skip`], if one of these programs is not installed.
#[track_caller]
pub fn lacks(programs: &[&str]) -> bool {
    let missing = programs.iter().find(|name| services::find(name).is_none());
    if let Some(name) = missing {
        skip(&format!("{name} is not installed (make services)"));
    }
    missing.is_some()
}
