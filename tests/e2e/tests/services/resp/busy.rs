//! Busy keys, wide commands and pipelines.

use std::net::Shutdown;
use std::thread;

use torc_e2e::redis::{Client, Reply};

use super::Nodes;

fn pipeline(client: &mut Client, lines: &[impl AsRef<str>]) -> Vec<String> {
    let replies = client.try_pipeline(lines).expect("replies");
    replies.iter().map(Reply::text).collect()
}

fn on_keys(name: &str, count: usize, value: Option<&str>) -> Vec<String> {
    let args = (0..count).flat_map(|number| {
        [
            Some(format!("cache:views/{number}")),
            value.map(str::to_owned),
        ]
    });
    std::iter::once(name.to_owned())
        .chain(args.flatten())
        .collect()
}

#[test]
fn wide_transaction_stops_when_its_client_leaves() {
    let nodes = Nodes::start(2, super::PATIENT);
    let mut client = nodes.client();
    let increments = (0..1_000).map(|number| format!("INCR k{number}"));
    let lines: Vec<_> = std::iter::once("MULTI".to_owned())
        .chain(increments)
        .collect();
    pipeline(&mut client, &lines);
    let (coordinator, other) = (&nodes.cluster.nodes[0], &nodes.cluster.nodes[1]);
    other.pause();
    client.send(b"EXEC\r\n").unwrap();
    client
        .drained_stream()
        .unwrap()
        .shutdown(Shutdown::Write)
        .unwrap();
    let reply = client.rest();
    assert!(reply.contains("the command was stopped"), "{reply}");
    coordinator.wait_metric(
        "torc_transaction_aborts_total",
        &[("cause", "withdrawn")],
        |count| count > 0.0,
    );
    other.resume();
}

#[test]
fn pipelined_commands_take_effect_in_order_and_fail_alone() {
    let nodes = Nodes::start(1, "[limits]\nvalue_bytes = \"1KiB\"");
    let mut client = nodes.client();
    let too_large = format!("SET b {}", "v".repeat(1_025));
    for database in ["0", "1"] {
        client.expect(&format!("SELECT {database} => +OK"));
        let lines = [
            "SET a 1",
            "SET b 1",
            "SET a 2",
            &too_large,
            "SET a",
            "DEL c",
            "SET c 3",
            "MGET a b c",
            "DEL a",
            "EXISTS a",
        ];
        let codes: Vec<_> = pipeline(&mut client, &lines)
            .iter()
            .map(|it| it.split(" the ").next().unwrap_or_default().to_owned())
            .collect();
        let arity = "-ERR wrong number of arguments for 'set' command";
        assert_eq!(
            codes,
            [
                "+OK", "+OK", "+OK", "-LIMIT", arity, ":0", "+OK", "[2 1 3]", ":1", ":0"
            ]
        );
    }
    client.expect("SELECT 0 => +OK");
    let lines: Vec<_> = (0..20_000)
        .map(|number| format!("INCR n{}", number % 7))
        .collect();
    let expected = (0..20_000).map(|number| format!(":{}", number / 7 + 1));
    assert!(pipeline(&mut client, &lines).into_iter().eq(expected));
}

#[test]
fn readers_never_see_a_later_write_of_a_pipeline_first() {
    let nodes = Nodes::start(3, "");
    let (mut writer, mut reader) = (nodes.client(), Client::connect(nodes.resp[1]));
    thread::scope(|scope| {
        let writing = scope.spawn(move || {
            for turn in 1..=100 {
                let lines: Vec<_> = (0..8).map(|key| format!("SET k{key} {turn}")).collect();
                assert_eq!(pipeline(&mut writer, &lines), ["+OK"; 8]);
            }
        });
        while !writing.is_finished() {
            let [last, first] =
                ["GET k7", "GET k0"].map(|line| reader.inline(line).text().parse().unwrap_or(0));
            assert!(first >= last, "{first} after {last}");
        }
    });
}

#[test]
fn multi_has_the_numbers_and_the_database_of_its_connection() {
    let nodes = Nodes::start(1, "");
    nodes.client().expect(
        "SET n 007 => +OK
        INCR n => -ERR value is not an integer or out of range
        MULTI => +OK
        SELECT 0 => +QUEUED
        INCR n => +QUEUED
        EXEC => [+OK -ERR value is not an integer or out of range]
        multi => +OK
        SELECT 1 => -LIMIT a transaction can use only one database, so SELECT inside it must name the current one
        EXEC => -EXECABORT Transaction discarded because of previous errors.",
    );
}

mod heavy {
    use std::time::Duration;

    use super::*;

    #[test]
    fn multi_never_fails_beside_other_clients() {
        const TURNS: usize = 40;
        let nodes = Nodes::start(3, "");
        let scripts: [&[&str]; 3] = [
            &["MULTI", "INCR n", "EXPIRE n 600", "EXEC"],
            &["MULTI", "INCR other", "INCR n", "EXEC"],
            &["INCR n"],
        ];
        thread::scope(|scope| {
            for number in 0..18 {
                let (mut client, script) = (
                    Client::connect(nodes.resp[number % 3]),
                    scripts[number / 3 % 3],
                );
                scope.spawn(move || {
                    for _ in 0..TURNS {
                        let reply = pipeline(&mut client, script).pop().expect("a reply");
                        assert!(reply.starts_with("[:") || reply.starts_with(':'), "{reply}");
                    }
                });
            }
        });
        nodes.client().expect(&format!(
            "GET n => {}\nGET other => {}",
            18 * TURNS,
            6 * TURNS
        ));
    }

    #[test]
    fn commands_take_ten_thousand_keys() {
        let nodes = Nodes::start(1, "");
        let mut client = nodes.client();
        // A wide command may take `deadline_max`, which is 60 s.
        let stream = client.drained_stream().unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(90)))
            .unwrap();
        assert_eq!(
            client.call(&on_keys("MSET", 9_000, Some("v"))).text(),
            "+OK"
        );
        let values = client.call(&on_keys("MGET", 10_000, None));
        assert_eq!(
            values.items().iter().filter(|it| it.text() == "v").count(),
            9_000
        );
        assert_eq!(
            client.call(&on_keys("EXISTS", 10_000, None)).text(),
            ":9000"
        );
        assert_eq!(
            client.call(&on_keys("UNLINK", 10_000, None)).text(),
            ":9000"
        );
        client.expect("DBSIZE => :0");
    }
}
