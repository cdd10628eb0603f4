//! The chart, manifests and scripts against a real Kubernetes control plane. The steps are in `scenarios.py`.

use std::process::Command;

use super::super::shell::root;

fn run(scenario: &str) {
    let probe = Command::new("unshare").args(["--net", "true"]).status();
    if !probe.expect("run unshare").success() {
        torc_e2e::skip("network namespaces need root");
        return;
    }
    let status = Command::new(root().join("tests/e2e/tests/ops/kubernetes/long/run.sh"))
        .arg(torc_e2e::binary::torc())
        .arg(scenario)
        .status()
        .expect("start run.sh");
    assert!(status.success(), "{scenario}: {status}");
}

#[test]
fn a_release_grows_rolls_back_and_is_reinstalled() {
    run("lifecycle");
}

#[test]
fn helm_3_keeps_all_pods_across_released_charts() {
    run("released-helm3");
}

#[test]
fn helm_4_keeps_all_pods_across_released_charts() {
    run("released-helm4");
}

#[test]
fn a_namespace_admin_recovers_from_failed_rollbacks() {
    run("namespace-admin");
}

#[test]
fn plain_manifests_grow_scale_and_roll_out() {
    run("plain");
}
