//! Brokers that join their cluster.

use std::process::Command;
use std::thread;

use torc_e2e::services::SERVICE_MAX;

use super::poll;
use super::stack::{Stack, docker};

pub(super) fn the_first_broker_rejoins_after_losing_its_volume(stack: &Stack) {
    let broker = stack.container("rabbitmq-1");
    let inspect = |format| {
        docker(&["inspect", "--format", format, &broker])
            .trim()
            .to_owned()
    };
    docker(&["kill", &broker]);
    let image = inspect("{{.Image}}");
    let run = [
        "run",
        "--rm",
        "--network=none",
        "--volumes-from",
        &broker,
        &image,
    ];
    docker(
        &[
            &run[..],
            &["find", "/var/lib/rabbitmq", "-mindepth", "1", "-delete"],
        ]
        .concat(),
    );
    docker(&["start", &broker]);
    poll(
        "the broker to be healthy",
        2 * SERVICE_MAX,
        || match inspect("{{.State.Health.Status}}") {
            status if status == "healthy" => Ok(()),
            status => Err(status),
        },
    );
    super::the_queue_is_on_three_brokers(stack);
}

/// Starts the stack, and kills the second broker as soon as it has written a schema, which is early in its join.
pub(super) fn the_cluster_forms_although_a_join_is_interrupted(stack: &Stack) {
    // Killing every process but the first makes the container restart by itself, unlike `docker kill`.
    const KILL: &str = "cd /var/lib/rabbitmq
        until [ -e mnesia/rabbit@rabbitmq-2/schema.DAT ]; do sleep 0.01; done
        [ -e .joining ] && echo interrupted && kill -KILL -1";
    thread::scope(|scope| {
        scope.spawn(|| stack.up("full"));
        let broker = poll("the second broker to run", 4 * SERVICE_MAX, || {
            stack.running("rabbitmq-2").ok_or("not running".to_owned())
        });
        let output = Command::new("docker")
            .args(["exec", &broker, "timeout", "600", "bash", "-c", KILL])
            .output()
            .expect("run docker exec");
        assert_eq!(output.stdout, b"interrupted\n", "{output:?}");
    });
    let broker = stack.container("rabbitmq-2");
    let log = docker(&["logs", &broker]);
    assert!(log.contains("did not finish joining"), "{log}");
}

/// The first broker ignores partitions only until a second one has joined.
pub(super) fn the_first_broker_pauses_in_a_minority(stack: &Stack) {
    let broker = stack.container("rabbitmq-1");
    let question = "application:get_env(rabbit, cluster_partition_handling).";
    poll("pause_minority", SERVICE_MAX, || {
        match docker(&["exec", &broker, "rabbitmqctl", "eval", question]) {
            answer if answer.trim() == "{ok,pause_minority}" => Ok(()),
            answer => Err(answer),
        }
    });
}
