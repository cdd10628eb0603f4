//! The bucket setting `read_only`, and a backup taken under it.

use std::process::{Output, Stdio};

use serde_json::{Value, json};
use torc_client::Admin;
use torc_e2e::cluster::{Cluster, Options, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::process::{spawn, torc};

use super::expiry::expect;

const MODES: [&str; 3] = ["lww", "siblings", "linearizable"];

/// Runs `torc` against the first node, and returns its exit code and all that it printed.
pub(crate) fn cli(cluster: &Cluster, arguments: &str) -> (Option<i32>, String) {
    let node = &cluster.nodes[0];
    let mut command = torc(cluster.folder());
    command
        .args(arguments.split(' '))
        .env("TORC_NODE_URL", node.http.to_string())
        .env("TORC_ADMIN_URL", node.admin.to_string())
        .current_dir(cluster.folder())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let Output {
        status,
        stdout,
        stderr,
    } = spawn(command).wait_with_output().expect("torc exits");
    let text = String::from_utf8_lossy(&[stdout, stderr].concat()).into_owned();
    (status.code(), text)
}

#[track_caller]
pub(crate) fn succeed(cluster: &Cluster, arguments: &str) -> String {
    let (code, text) = cli(cluster, arguments);
    assert_eq!(code, Some(0), "{text}");
    text
}

#[test]
fn read_only_buckets_refuse_writes_and_restore_as_writable() {
    let config = Some("partition_bits = 2\n".to_owned());
    let options = Options {
        config,
        ..Options::default()
    };
    let cluster = Cluster::start(3, options);
    for mode in MODES {
        cluster.create_bucket_in_mode(mode, mode);
        let key = format!("/kv/{mode}/k");
        expect(&cluster.nodes[0], &Request::put(&key, "1"), 204);
        succeed(&cluster, &format!("bucket update {mode} --read-only true"));
        let prefix = format!("/kv/{mode}?prefix=k");
        let writes = [
            Request::put(&key, "2"),
            Request::delete(&key),
            Request::delete(&prefix),
        ];
        for (node, write) in cluster.nodes.iter().zip(&writes) {
            let problem = expect(node, write, 423).json();
            assert_eq!(problem["type"], "urn:torc:problem:read-only");
            assert_eq!(problem["outcome"], "not-written");
            assert_eq!(expect(node, &Request::get(&key), 200).text(), "1");
        }
    }
    let listed: Value = succeed(&cluster, "bucket list --output json")
        .parse()
        .expect("JSON");
    let buckets = listed["buckets"].as_array().expect("buckets");
    let settings: Value = buckets.iter().map(|it| it["read_only"].clone()).collect();
    assert_eq!(settings, json!([false, true, true, true]));

    succeed(&cluster, "backup create backups");
    let (code, text) = cli(&cluster, "restore backups -b lww --overwrite --yes");
    assert!(code == Some(1) && text.contains("is read-only"), "{text}");
    succeed(
        &cluster,
        "restore backups -b linearizable --into copy --yes",
    );
    assert_eq!(succeed(&cluster, "incr -b copy k").trim(), "2");

    let admin = Admin::new(vec![cluster.nodes[1].admin.to_string()], READY_MAX).expect("a client");
    tokio::runtime::Runtime::new()
        .expect("a runtime")
        .block_on(async {
            let absent = admin.set_read_only("typo", true).await;
            assert!(absent.is_err(), "no bucket is created");
            admin.set_read_only("lww", false).await.expect("writable");
        });
    for node in &cluster.nodes {
        expect(node, &Request::put("/kv/lww/k", "3"), 204);
    }
}
