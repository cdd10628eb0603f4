//! Writes that cannot be stored now do not delay those of other buckets.

use torc_e2e::cluster::{Cluster, Formation, Node, Options};
use torc_e2e::services::beside::Worker;
use torc_e2e::services::rabbit::Rabbit;
use torc_e2e::wait;

use super::dead_letters;
use super::support::{WAIT_MAX, config, enqueue, put_async, state, wait_connected, wait_state};

/// Several times as many writes as the worker has slots.
pub(super) const BACKLOG: usize = 10;

#[test]
fn blocked_writes_wait_apart_and_dead_letters_are_not_pending() {
    if torc_e2e::lacks(&["rabbitmq-server"]) {
        return;
    }
    let rabbit = Rabbit::start(1);
    dead_letters::report_version(&rabbit, 3);
    let config = config(&rabbit, "");
    let mut cluster = Cluster::start(3, Options::with_config(&config));
    cluster.nodes.iter().for_each(wait_connected);
    blocked_buckets_do_not_delay_others(&mut cluster, &config);
    dead_letters::every_dead_letter_has_a_true_state(&rabbit, &cluster, &config);
    dead_letters::letters_stay_if_the_user_lacks_permissions(&rabbit, &cluster, &config);
    dead_letters::new_queue_has_no_limit_and_keeps_its_letters(&rabbit, &cluster, &config);
}

fn backlog(node: &Node, bucket: &str, query: &str) -> Vec<String> {
    let write = |number| enqueue(node, &format!("/kv/{bucket}/k{number}{query}"));
    (0..BACKLOG).map(write).collect()
}

/// Waits until the node refuses the bucket's new writes with this status.
fn wait_refused(node: &Node, bucket: &str, status: u16) {
    let mut number = 0;
    wait::slowly_until(&format!("{status} from {bucket}"), WAIT_MAX, || {
        number += 1;
        let response = node.ask(&put_async(&format!("/kv/{bucket}/probe{number}"), "v"))?;
        let is_refused = response.status == status;
        is_refused.then_some(()).ok_or(response.text())
    });
}

fn blocked_buckets_do_not_delay_others(cluster: &mut Cluster, config: &str) {
    for bucket in ["frozen", "full", "strict", "gone"] {
        cluster.create_bucket_in_mode(bucket, "lww");
    }
    let node = &cluster.nodes[0];
    let frozen = backlog(node, "frozen", "");
    let strict = backlog(node, "strict", "?w=all");
    let gone = backlog(node, "gone", "");
    let full = backlog(node, "full", "");
    node.put("/kv/full/large?w=all", vec![b'v'; 200_000]);
    node.assert_command("bucket update full --quota 100KiB", 0, "");
    node.assert_command("bucket delete gone --yes", 0, "");
    node.assert_command("bucket update frozen --read-only true", 0, "");
    wait_refused(node, "full", 507);
    wait_refused(node, "frozen", 423);
    cluster.nodes[2].kill();

    let node = &cluster.nodes[0];
    let healthy = enqueue(node, "/kv/default/behind");
    let start = |tries| {
        let arguments = ["--prefetch", "2", "--tries", tries];
        Worker::start(cluster.folder(), config, &[node.http], &arguments)
    };
    let mut worker = start("1000");
    wait_state(node, &healthy, "applied");
    // The quota applies when a write is accepted.
    for write in &full {
        wait_state(node, write, "applied");
    }
    for write in &frozen {
        assert_eq!(state(node, write)["state"], "pending");
    }
    node.wait_metric("torc_queue_depth", &[], |depth| depth >= 20.0);

    // The waiting writes outlive their worker.
    worker.service.stop();
    let mut worker = start("2");
    node.assert_command("bucket update frozen --read-only false", 0, "");
    for write in &frozen {
        wait_state(node, write, "applied");
    }
    cluster.nodes[2].start(&Formation::Known);
    cluster.wait_members(3);
    let node = &cluster.nodes[0];
    for write in &strict {
        wait_state(node, write, "applied");
    }
    assert_eq!(state(node, &gone[0])["reason"], "its bucket was deleted");
    dead_letters::settle_and_stop(node, &mut worker, gone.len());
}
