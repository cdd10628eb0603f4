//! Commands on a whole database do not fail because it is large.

use std::time::Duration;

use serde_json::json;

use super::cluster::{Client, Cluster, check};

/// Stores keys in database 1.
fn fill(cluster: &Cluster, count: usize) -> Client {
    let mut client = cluster.client(0);
    client.expect("SELECT 1 => +OK");
    for first in (0..count).step_by(500) {
        let commands = (first..first + 500).map(|number| format!("SET key-{number} v\n"));
        client
            .send(commands.collect::<String>().as_bytes())
            .expect("send");
        for _ in 0..500 {
            assert_eq!(client.receive().expect("a reply").text(), "+OK");
        }
    }
    client
}

const HASTY: &str = "deadline = '250ms'\ndeadline_max = '1s'\ngossip.interval = '5s'";

/// Returns a third of the time that an undisturbed `DBSIZE` takes.
fn third_of_dbsize(cluster: &Cluster, client: &mut Client) -> Duration {
    let began = cluster.now();
    client.expect("DBSIZE => :20000");
    cluster.now().saturating_sub(began) / 3
}

#[test]
fn dbsize_and_flushdb_continue_while_they_make_progress() {
    for ordered in [false, true] {
        let cluster = Cluster::start(2, HASTY);
        cluster.set_bucket("default", &json!({ "ordered": ordered }));
        let mut client = fill(&cluster, 20_000);
        let third = third_of_dbsize(&cluster, &mut client);
        // Each freeze fails a step, and together they are longer than `deadline_max`.
        let mut interrupted = |command: &str, work: Duration| {
            client.send(command.as_bytes()).expect("send");
            for _ in 0..2 {
                cluster.pass(work);
                cluster.set_frozen(1, true);
                cluster.pass(Duration::from_millis(600));
                cluster.set_frozen(1, false);
            }
            client.receive().expect("a reply").text()
        };
        assert_eq!(interrupted("DBSIZE\n", third), ":20000");
        assert_eq!(interrupted("FLUSHDB\n", Duration::from_millis(300)), "+OK");
        client.expect("DBSIZE => :0");
    }
}

#[test]
fn dbsize_fails_without_progress() {
    let cluster = Cluster::start(2, HASTY);
    let mut client = fill(&cluster, 20_000);
    let third = third_of_dbsize(&cluster, &mut client);
    client.send(b"DBSIZE\n").expect("send");
    cluster.pass(third);
    cluster.set_frozen(1, true);
    let began = cluster.now();
    let reply = client.receive().expect("a reply").text();
    assert!(reply.starts_with("-TRYAGAIN"), "{reply}");
    assert!(cluster.now() < began + Duration::from_secs(2));
}

mod aside {
    use super::*;

    #[test]
    fn info_estimates_the_keys_of_a_large_database() {
        let cluster = Cluster::start(1, "");
        let mut client = fill(&cluster, 130_000);
        let keys = cluster.until("a count", || {
            let info = client.inline("INFO keyspace").text();
            let number = info.split(['=', ',']).nth(1).map(str::parse::<u64>);
            check(number, Option::is_some)
        });
        let keys = keys.unwrap().unwrap();
        assert!(keys.abs_diff(130_000) < 13_000, "{keys}");
        client.expect("DBSIZE => :130000");
    }
}
