//! The Python client of each release runs that release's own tests against three nodes of this build.
//!
//! The archives in `released_python/` come from `git archive`, and are never changed.

use std::path::Path;
use std::process::Command;

use super::security::pytest;

/// The tests that are left out, by parts of their names.
const LEFT_OUT: &[&str] = &[
    // They read the release's manual.
    "_guide",
    "example_runs",
    // They test the client's threads, processes and retries, with requests that the others send too.
    "_fork",
    "cancellation",
    "gunicorn",
    "hung_node",
    "lock_is_fair",
    "test_outage",
    "test_threads",
    // They mostly wait.
    "service_discovery",
    "test_lock[AsyncClient]",
];

fn run(release: &str, tests: &str) {
    let archives = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/api/released_python");
    let directory = tempfile::tempdir().expect("a directory");
    let unpacked = Command::new("tar")
        .arg("-xzf")
        .arg(archives.join(format!("{release}.tar.gz")))
        .current_dir(directory.path())
        .status();
    assert!(unpacked.expect("tar runs").success());
    let file = directory.path().join(tests).join("api/python_client.py");
    pytest(file, &format!("not ({})", LEFT_OUT.join(" or ")), None);
}

#[test]
fn the_client_of_0_2_works() {
    run("0.2.0", "e2e/tests");
}

#[test]
fn the_client_of_0_3_works() {
    run("0.3.0", "tests/e2e/tests");
}

#[test]
fn the_client_of_0_4_works() {
    run("0.4.0", "tests/e2e/tests");
}

#[test]
fn the_client_of_0_5_works() {
    run("0.5.0", "tests/e2e/tests");
}
