//! Concurrent writes of different sizes, also above the broker's `max_message_size`.

use std::thread;

use torc_e2e::cluster::{Cluster, Options};
use torc_e2e::services::rabbit::Rabbit;

use super::support::{config, put_async, wait_connected};

/// The broker setting that the check needs.
pub(super) const LIMIT: &str = "max_message_size = 500000";

pub(super) fn oversized_write_gets_413_and_fails_no_other_write(rabbit: &Rabbit) {
    let writers = [(10, 100, 202), (400_000, 5, 202), (900_000, 5, 413)];
    write_concurrently(rabbit, &writers);
}

/// The first queue is full, so the broker refuses each write there and then accepts it for the second queue.
/// A small message can overtake a large one while that is being copied.
pub(super) fn concurrent_writes_get_their_own_confirmations(rabbit: &Rabbit) {
    let writers = [10, 10, 10, 200_000].map(|size| (size, 50, 202));
    write_concurrently(rabbit, &writers.repeat(4));
}

/// Each writer has a value size, a number of writes, and the status that they must get.
fn write_concurrently(rabbit: &Rabbit, writers: &[(usize, usize, u16)]) {
    let cluster = Cluster::start(1, Options::with_config(&config(rabbit, "")));
    let node = &cluster.nodes[0];
    wait_connected(node);
    thread::scope(|threads| {
        for &(size, count, status) in writers {
            threads.spawn(move || {
                for _ in 0..count {
                    let request = put_async("/kv/default/k", vec![b'x'; size]);
                    let response = node.ask(&request).expect("a response");
                    assert_eq!(response.status, status, "{}", response.text());
                    if status == 413 {
                        assert_eq!(response.json()["outcome"], "not-written");
                    }
                }
            });
        }
    });
}
