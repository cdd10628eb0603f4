//! Each way into the dead-letter queue, and the state in which it leaves the write.

use std::process::Output;

use torc_e2e::cluster::{Cluster, Node, Options};
use torc_e2e::process::torc;
use torc_e2e::services::beside::Worker;
use torc_e2e::services::rabbit::Rabbit;
use torc_e2e::wait;

use super::support::{
    WAIT_MAX, depth, enqueue, exhaust_deliveries, publish, state, wait_connected, wait_state,
};

/// The dead letters that the queue holds at the start.
const EARLIER: usize = super::isolation::BACKLOG;
const DEAD: &str = "torc.writes.dead";
const FAILED: &str = "torc.writes.failed";

/// Waits until no write is queued or in flight, and `dead` ones are dead letters. Then stops the worker
/// gracefully, because killing it during a sweep could duplicate a letter.
#[track_caller]
pub(super) fn settle_and_stop(node: &Node, worker: &mut Worker, dead: usize) {
    wait::slowly_until(&format!("{dead} dead letters"), WAIT_MAX, || {
        let names = ["torc_queue_depth", "torc_worker_in_work", "torc_queue_dead"];
        let found = names.map(|name| worker.metric(name));
        let is_settled = found == [0, 0, dead as u64]
            && node.metric("torc_queue_dead", &[])? == Some(dead as f64);
        is_settled.then_some(()).ok_or(format!("{found:?}"))
    });
    worker.service.stop();
}

fn start_worker(cluster: &Cluster, config: &str) -> Worker {
    let nodes = cluster.addresses();
    Worker::start(cluster.folder(), config, &nodes, &["--tries", "1"])
}

pub(super) fn every_dead_letter_has_a_true_state(rabbit: &Rabbit, cluster: &Cluster, config: &str) {
    write_over_the_delivery_limit_is_applied(rabbit, cluster, config);
    write_of_another_cluster_is_passed_on(cluster, config);
    write_survives_a_rotation_and_fails_after_a_revocation(cluster, config);
    letters_survive_being_read(rabbit, cluster, config, EARLIER + 2);
    redrive_moves_every_letter(cluster, config, EARLIER + 2);
}

/// Makes the broker name this major version to new connections.
pub(super) fn report_version(rabbit: &Rabbit, major: u8) {
    let properties = format!(r#"[{{version,"{major}.0.0"}}]"#);
    let call = format!("eval application:set_env(rabbit,server_properties,{properties}).");
    rabbit.control(0, &call);
}

fn wait_depth(rabbit: &Rabbit, queue: &str, expected: usize) {
    wait::slowly_until("the letters to be in place", WAIT_MAX, || {
        let found = depth(rabbit.addresses()[0], queue);
        (found == expected).then_some(()).ok_or(found)
    });
}

fn letters_survive_being_read(rabbit: &Rabbit, cluster: &Cluster, config: &str, count: usize) {
    // Under RabbitMQ 3, which has no default limit, the letters stay where programs look for them.
    wait_depth(rabbit, DEAD, count);
    report_version(rabbit, 4);
    rabbit.control(0, r#"set_policy limit dead$ {"delivery-limit":20}"#);
    let mut worker = start_worker(cluster, config);
    wait_depth(rabbit, DEAD, 0);
    wait_depth(rabbit, FAILED, count);
    worker.service.stop();
    let log = worker.service.log();
    assert!(!log.contains("PRECONDITION"), "it is expected: {log}");
    for queue in [DEAD, FAILED] {
        exhaust_deliveries(rabbit.addresses()[0], queue);
    }
    wait_depth(rabbit, FAILED, count);
}

/// The permissions of a user that was set up for 0.5.0 may name each queue.
pub(super) fn letters_stay_if_the_user_lacks_permissions(
    rabbit: &Rabbit,
    cluster: &Cluster,
    config: &str,
) {
    let mut worker = start_worker(cluster, config);
    wait_depth(rabbit, FAILED, EARLIER + 2);
    worker.service.stop();
    rabbit.control(0, "set_permissions guest ^(?!torc.writes.failed) .* .*");
    publish(rabbit.addresses()[0], b"poison");
    let mut worker = start_worker(cluster, config);
    wait::slowly_until("the dead letter", WAIT_MAX, || {
        let dead = worker.metric("torc_queue_dead");
        (dead == 1).then_some(()).ok_or(dead)
    });
    let write = enqueue(&cluster.nodes[0], "/kv/strict/later");
    wait_state(&cluster.nodes[0], &write, "applied");
    worker.service.stop();
    assert!(worker.service.log().contains("lacks permissions"));

    let output = redrive(cluster, config);
    let errors = String::from_utf8_lossy(&output.stderr);
    let left = format!("left there: {}", EARLIER + 2);
    assert!(
        !output.status.success() && errors.contains(&left),
        "{output:?}"
    );
    // The redrive has moved the poison back.
    let mut worker = start_worker(cluster, config);
    wait_depth(rabbit, DEAD, 1);
    worker.service.stop();
}

pub(super) fn new_queue_has_no_limit_and_keeps_its_letters(
    rabbit: &Rabbit,
    cluster: &Cluster,
    config: &str,
) {
    rabbit.control(0, "clear_policy limit");
    rabbit.control(0, "set_permissions guest .* .* .*");
    rabbit.control(0, "delete_queue torc.writes.dead");
    let mut worker = start_worker(cluster, config);
    wait::slowly_until("the worker", WAIT_MAX, || {
        let dead = worker.metric("torc_queue_dead") as usize;
        (dead == EARLIER + 2).then_some(()).ok_or(dead)
    });
    publish(rabbit.addresses()[0], b"poison");
    wait_depth(rabbit, DEAD, 1);
    let queues = rabbit.control(0, "list_queues name arguments");
    let dead = queues.lines().find(|line| line.starts_with(DEAD));
    assert!(
        dead.is_some_and(|it| it.contains(&i64::MAX.to_string())),
        "{queues}"
    );
    worker.service.stop();
    assert_eq!(depth(rabbit.addresses()[0], FAILED), EARLIER + 2);
}

fn write_over_the_delivery_limit_is_applied(rabbit: &Rabbit, cluster: &Cluster, config: &str) {
    let node = &cluster.nodes[0];
    let write = enqueue(node, "/kv/default/unlucky");
    exhaust_deliveries(rabbit.addresses()[0], "torc.writes");
    node.wait_metric("torc_queue_dead", &[], |dead| dead > EARLIER as f64);
    node.wait_command("status", "The write queue has dead letters");
    let mut worker = start_worker(cluster, config);
    wait_state(node, &write, "applied");
    settle_and_stop(node, &mut worker, EARLIER);
    let log = worker.service.log();
    assert!(
        !log.contains("failed permanently"),
        "only the pending write is retried: {log}"
    );
}

fn write_of_another_cluster_is_passed_on(cluster: &Cluster, config: &str) {
    let other = Cluster::start(1, Options::with_config(config));
    let node = &other.nodes[0];
    wait_connected(node);
    let write = enqueue(node, "/kv/default/theirs");
    let mut worker = start_worker(cluster, config);
    wait::slowly_until("the worker's warning", WAIT_MAX, || {
        let log = worker.service.log();
        log.contains("its own queue.vhost").then_some(()).ok_or(log)
    });
    assert_eq!(state(node, &write)["state"], "pending");
    let mut own = start_worker(&other, config);
    wait_state(node, &write, "applied");
    own.service.stop();
    assert_eq!(cluster.nodes[0].get("/kv/default/theirs"), None);
    settle_and_stop(node, &mut worker, EARLIER);
}

fn write_survives_a_rotation_and_fails_after_a_revocation(cluster: &Cluster, config: &str) {
    let node = &cluster.nodes[0];
    let early = enqueue(node, "/kv/default/early");
    node.assert_command("auth rotate-secret", 0, "rotated");
    node.assert_command("auth revoke-old-secrets --yes", 1, "may need an old secret");
    let mut worker = start_worker(cluster, config);
    wait_state(node, &early, "applied");
    worker.service.stop();

    // Without the bucket `default`, a failure is recorded in the write's own bucket.
    let late = enqueue(node, "/kv/frozen/late");
    let orphan = enqueue(node, "/kv/default/orphan");
    node.assert_command("auth rotate-secret", 0, "rotated");
    node.assert_command("auth revoke-old-secrets --yes --force", 0, "");
    assert_eq!(state(node, &early)["state"], "applied");
    node.assert_command("bucket delete default --yes", 0, "");
    let mut worker = Worker::start(cluster.folder(), config, &[node.http], &["--tries", "1"]);
    let failed = wait_state(node, &late, "failed");
    let reason = failed["reason"].as_str().unwrap_or_default();
    assert!(reason.contains("has been revoked"), "{failed}");
    assert_eq!(node.get("/kv/frozen/late"), None);
    assert_eq!(state(node, &orphan)["state"], "failed");
    settle_and_stop(node, &mut worker, EARLIER + 2);
}

/// A new worker sweeps the dead letters, so the redrive runs beside a sweep.
fn redrive(cluster: &Cluster, config: &str) -> Output {
    let path = cluster.folder().join("redrive.toml");
    std::fs::write(&path, config).expect("a writable directory");
    let mut redrive = torc(cluster.folder());
    redrive.args(["worker", "--redrive", "--config"]).arg(path);
    redrive.output().expect("torc runs")
}

fn redrive_moves_every_letter(cluster: &Cluster, config: &str, count: usize) {
    let mut worker = start_worker(cluster, config);
    let output = redrive(cluster, config);
    let expected = format!("moved {count} writes back to the queue\n");
    assert_eq!(output.stdout, expected.as_bytes(), "{output:?}");
    wait::slowly_until("the writes to fail again", WAIT_MAX, || {
        let failed = worker.metric("torc_worker_messages_total{result=\"failed\"}");
        (failed == count as u64).then_some(()).ok_or(failed)
    });
    settle_and_stop(&cluster.nodes[0], &mut worker, count);
}
