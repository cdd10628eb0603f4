//! Loss of a broker's volume.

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
