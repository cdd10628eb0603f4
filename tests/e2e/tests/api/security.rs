//! Tokens and TLS on real processes. The scenarios are in `security.py`, because they use Python `requests`.

use std::path::Path;

use torc_e2e::manual::Page;
use torc_e2e::services::rabbit::Rabbit;
use torc_e2e::{binary, lacks, ports, process, skip};

/// The exit code of `scripts/python.sh` when it cannot install its packages.
const UNAVAILABLE: i32 = 69;

fn run(scenario: &str, broker: Option<&Rabbit>) {
    pytest("security.py", scenario, broker);
}

/// `file` is absolute, or relative to this directory.
pub(super) fn pytest(file: impl AsRef<Path>, scenario: &str, broker: Option<&Rabbit>) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let ports: Vec<_> = (0..16).map(|_| ports::free().port().to_string()).collect();
    let guide = Page::read("docs/guides/security.md").section("A secured cluster");
    let status = process::bound(&root.join("../../scripts/python.sh"))
        .args([
            "-B",
            "-m",
            "pytest",
            "-q",
            "-p",
            "no:cacheprovider",
            "-k",
            scenario,
        ])
        .arg(root.join("tests/api").join(file))
        .env("PYTHONPATH", root.join("tests/api"))
        .env("TORC_BIN", binary::torc())
        .env("TORC_TEST_GUIDE", guide.blocks("sh")[0])
        .env("TORC_TEST_PORTS", ports.join(","))
        .envs(broker.map(|rabbit| ("TORC_TEST_BROKER", rabbit.addresses()[0].port().to_string())))
        .status()
        .expect("run pytest");
    if status.code() == Some(UNAVAILABLE) {
        return skip("the Python packages cannot be installed");
    }
    assert!(status.success(), "{scenario}: {status}");
}

#[test]
fn bad_files_stop_a_node_and_a_running_cluster_can_be_secured() {
    run("TestSingleNode", None);
}

#[test]
fn commands_escape_the_text_of_other_clients() {
    pytest("terminal.py", "TestTerminal", None);
}

#[test]
fn traces_show_repairs_and_hints_and_reach_a_collector() {
    pytest("traces.py", "TestTraces", None);
}

#[test]
fn a_generated_client_calls_every_route() {
    pytest("generated_client.py", "test_every_route", None);
}

#[test]
fn the_python_wheel_works_against_a_secured_cluster() {
    if !lacks(&["curl"]) {
        pytest("python_client.py", "TestClient", None);
    }
}

#[test]
fn the_python_wheel_runs_the_tour_and_the_recipes() {
    if !lacks(&["git"]) {
        pytest("python_first_use.py", "TestFirstUse", None);
    }
}

mod heavy {
    use super::{Rabbit, lacks, pytest, run};

    #[test]
    fn security_docs_match_behaviour() {
        if !lacks(&["curl"]) {
            pytest("security_promises.py", "TestPromises", None);
        }
    }

    #[test]
    fn the_guide_gives_a_secured_cluster() {
        if !lacks(&["curl"]) {
            run("TestGuide", None);
        }
    }

    #[test]
    fn side_services_and_workers_use_tls_and_tokens() {
        if !lacks(&["redis-server", "rabbitmq-server"]) {
            run("TestSideServices", Some(&Rabbit::start(1)));
        }
    }
}

#[test]
fn the_python_client_keeps_its_released_interface() {
    pytest("python_interface.py", "test_released", None);
}
