//! What `torc status` says about replicas that lack writes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc;
use std::thread;

use serde_json::Value;
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use torc_e2e::http::{self, Request};
use torc_e2e::regions::Regions;

use crate::settings::delay_detection;

const SYNCED: &str = "status --until synced --timeout 2m";

fn status(node: &Node) -> Value {
    let response = node.ask_admin(&Request::get("/status"));
    response.expect("a response").json()
}

/// Asserts that all replicas have these keys. Unlike a read, this check repairs nothing.
#[track_caller]
fn assert_on_all_replicas(node: &Node, keys: &[String]) {
    for key in keys {
        let verify = Request::get(&format!("/ring/verify?bucket=default&key={key}"));
        let report = node.ask_admin(&verify).expect("a response").json();
        assert_eq!(report["agree"], true, "{report}");
    }
}

/// Ends the writers when the test does, also by a panic.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

mod heavy {
    use super::*;

    #[test]
    fn synced_waits_for_the_writes_of_a_crashed_coordinator() {
        let mut regions = Regions::plan(&[("eu", 5), ("us", 3)], 20, 0);
        for node in &mut regions.cluster.nodes {
            delay_detection(&mut node.options);
        }
        regions.start(&["eu", "us"]);
        regions.put_bucket("default", r#"{"replicas":{"eu":3,"us":3}}"#);
        regions.cluster.nodes[5].assert_command(SYNCED, 0, "");

        let (is_done, address) = (&AtomicBool::new(false), regions.cluster.nodes[0].http);
        let (acknowledged, keys) = mpsc::sync_channel(40);
        thread::scope(|scope| {
            let _stop = Stop(is_done);
            let keys = keys;
            regions.cut_off("us");
            scope.spawn(move || {
                for number in (0..).take_while(|_| !is_done.load(Ordering::Relaxed)) {
                    let put = Request::put(&format!("/kv/default/k{number}"), "v");
                    match http::send(address, &put, READY_MAX) {
                        Ok(response) if response.status == 204 => {
                            let _ = acknowledged.try_send(format!("k{number}"));
                        }
                        _ => thread::sleep(READY_MAX / 1_000),
                    }
                }
            });
            let mut written: Vec<String> = keys.iter().take(100).collect();
            regions.cluster.nodes[0].kill();
            written.extend(keys.try_iter());
            for node in [1, 5].map(|at| &regions.cluster.nodes[at]) {
                let us = &status(node)["regions"][1];
                assert!(us["lag_unknown"] == true && us["lag_seconds"] != 0, "{us}");
                node.assert_command("status --until synced --timeout 1s", 3, "not synced");
            }

            regions.cluster.nodes[0].start(&Formation::Known);
            written.extend(keys.iter().take(20));
            regions.heal();
            regions.cluster.nodes[5].assert_command(SYNCED, 0, "");
            assert_on_all_replicas(&regions.cluster.nodes[5], &written);
        });
    }
}

#[test]
fn hints_on_another_node_keep_the_cluster_degraded() {
    let mut cluster = Cluster::start(3, Options::default());
    let slow = ["--set", "hints.rate=1KiB"].map(str::to_owned);
    cluster.nodes[0].stop();
    cluster.nodes[0].options.arguments.extend(slow);
    cluster.nodes[0].start(&Formation::Known);
    cluster.nodes[2].kill();
    for number in 0..40 {
        cluster.nodes[0].put(&format!("/kv/default/k{number}"), vec![b'v'; 20_000]);
    }
    cluster.nodes[0].wait_metric("torc_hints_waiting", &[], |hints| hints >= 40.0);
    cluster.nodes[2].start(&Formation::Known);
    cluster.wait_members(3);
    let seen = status(&cluster.nodes[1]);
    assert!(
        seen["nodes"][2]["hints_waiting"].as_u64() > Some(0),
        "{seen}"
    );
    cluster.nodes[1].assert_command("status --check", 1, "hints pending");
}

#[test]
fn healthy_waits_for_writes_that_have_no_hints() {
    let mut options = Options::default();
    let no_hints = ["--set", "hints.bytes_per_target=0B"];
    options.arguments.extend(no_hints.map(str::to_owned));
    let mut cluster = Cluster::start(3, options);
    cluster.nodes[2].kill();
    let keys: Vec<String> = (0..100).map(|number| format!("k{number}")).collect();
    for key in &keys {
        cluster.nodes[0].put(&format!("/kv/default/{key}"), "v");
    }
    cluster.nodes[2].start(&Formation::Known);
    cluster.nodes[1].assert_command("status --until healthy --timeout 2m", 0, "healthy");
    assert_on_all_replicas(&cluster.nodes[1], &keys);
}

#[test]
fn replicas_are_not_reported_as_verified_after_a_restart() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.nodes[0].assert_command(SYNCED, 0, "");
    cluster.nodes[2].kill();
    cluster.nodes[0].stop();
    cluster.nodes[0].start(&Formation::Known);
    let seen = status(&cluster.nodes[0]);
    assert_eq!(seen["agreement_age_seconds"], Value::Null, "{seen}");
    cluster.nodes[0].assert_command("status", 0, "The lag is unknown");
    cluster.nodes[2].start(&Formation::Known);
    cluster.nodes[0].wait_command("status", "All replicas verified");
}

#[test]
fn single_node_is_healthy_without_redundancy() {
    for region in [&[][..], &["--region", "eu"]] {
        let mut options = Options::default();
        options
            .arguments
            .extend(region.iter().map(|&it| it.to_owned()));
        let cluster = Cluster::start(1, options);
        cluster.nodes[0].assert_command("status --check", 0, "no redundancy");
        cluster.nodes[0].assert_command(SYNCED, 0, "healthy");
        let wait_for_three = "status --until healthy --nodes 3 --timeout 2s";
        cluster.nodes[0].assert_command(wait_for_three, 3, "1 of 3 nodes");
    }
}
