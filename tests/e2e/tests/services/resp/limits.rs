//! Oversized, malformed, slow and endless input.

use torc_e2e::redis::{Client, encode};

use super::Nodes;
use super::access::require_tokens;

const MIB: usize = 1 << 20;

/// Sends `bytes` repeatedly without reading, until the node closes the connection. The node may buffer one command, and
/// discard 64 MiB while it closes.
#[track_caller]
fn flood(mut client: Client, bytes: &[u8]) {
    let chunk = bytes.repeat((64 << 10) / bytes.len() + 1);
    let failure = (0..128 * MIB / chunk.len()).find_map(|_| client.send(&chunk).err());
    let kind = failure.expect("the node accepted all input").kind();
    assert_ne!(
        kind,
        std::io::ErrorKind::WouldBlock,
        "the node kept the connection"
    );
}

#[test]
fn bad_clients_are_refused_within_the_memory_budget() {
    let config = "memory = \"256MiB\"\n[limits]\nbodies = \"32MiB\"\nheader_timeout = \"500ms\"\nbody_timeout = \"3s\"";
    let nodes = Nodes::start(1, config);
    let node = &nodes.cluster.nodes[0];
    let root = require_tokens(node);
    let connect = |is_authenticated: bool| {
        let mut client = nodes.client();
        if is_authenticated {
            client.expect(&format!("AUTH {root} => +OK"));
        }
        client
    };
    let (mut good, silent, mut slow) = (connect(true), connect(false), connect(true));
    slow.send(b"*2\r\n$3\r\nGET\r\n$5\r\nab").expect("send");
    assert_eq!(good.call(&["SET", "large", &"v".repeat(MIB)]).text(), "+OK");
    assert_eq!(
        good.call(&["SET", "small", &"v".repeat(10_000)]).text(),
        "+OK"
    );
    let before = node.usage().resident;

    let (nested, endless_line) = ("*1\r\n".repeat(10_000), "a".repeat(70_000));
    for is_authenticated in [false, true] {
        let inputs = [
            ("*1\r\n$9223372036854775807\r\n", "the command exceeds"),
            ("*2\r\n$3\r\nGET\r\n$536870912\r\n", "the command exceeds"),
            ("*2147483647\r\n", "the command exceeds"),
            (
                "*1\r\n$99999999999999999999999999999999999",
                "invalid bulk length",
            ),
            (&nested, "expected '$'"),
            (&endless_line, "too big inline request"),
        ];
        for (input, error) in inputs {
            let mut client = connect(is_authenticated);
            client.send(input.as_bytes()).expect("send");
            let reply = client.rest();
            let is_limit = is_authenticated && error == "the command exceeds";
            let code = if is_limit {
                "LIMIT"
            } else {
                "ERR Protocol error:"
            };
            assert!(reply.starts_with(&format!("-{code} {error}")), "{reply}");
        }
    }
    let mut anonymous = connect(false);
    anonymous
        .send(b"*2\r\n$4\r\nAUTH\r\n$20000\r\n")
        .expect("send");
    assert!(anonymous.rest().contains("before AUTH"));
    flood(connect(false), b"*1\r\n");

    // An endless transaction, by count and by size.
    for (command, count) in [
        (encode(&["PING"]), 20_001),
        (encode(&["SET", "k", &"v".repeat(MIB)]), 16),
    ] {
        let mut client = connect(true);
        client.expect("multi => +OK");
        client.send(&command.repeat(count)).expect("send");
        let last = (0..count)
            .map(|_| client.receive().expect("a reply"))
            .last();
        let last = last.expect("a reply").text();
        assert!(
            last.starts_with("-LIMIT a transaction may have at most"),
            "{last}"
        );
        client.expect("EXEC => -EXECABORT...");
    }
    // A short transaction whose replies would be large.
    let mut lines = vec!["multi"];
    lines.extend(["APPEND large \"\"", "GET large"].repeat(500));
    lines.push("exec");
    let last = good
        .try_pipeline(&lines)
        .expect("replies")
        .pop()
        .expect("a reply");
    assert!(
        last.text()
            .starts_with("-LIMIT nothing was written: a command, transaction or script may write")
    );

    std::thread::scope(|scope| {
        scope.spawn(|| flood(connect(false), b"MULTI\r\nGET large\r\n"));
        scope.spawn(|| flood(connect(true), b"GET large\r\n"));
        scope.spawn(|| flood(connect(true), b"GET small\r\n"));
        scope.spawn(|| {
            flood(
                connect(true),
                format!("MGET{}\r\n", " small".repeat(10_000)).as_bytes(),
            );
        });
    });
    assert_eq!((silent.rest(), slow.rest()), (String::new(), String::new()));
    let grown = node.usage().peak.saturating_sub(before);
    assert!(grown < 100 * MIB as u64, "the node grew by {grown} bytes");
    good.expect("STRLEN large => :1048576\nEXISTS k => :0");
}

#[test]
fn oversized_keys_and_values_get_an_error_and_keep_the_connection() {
    let nodes = Nodes::start(1, "memory = \"256MiB\"\n[limits]\nconnections = 4");
    let mut client = nodes.client();
    let (key, value) = ("k".repeat(1_025), "v".repeat(MIB));
    let pairs = (0..=16_384).flat_map(|number| [format!("k{number}"), "v".into()]);
    let many: Vec<_> = std::iter::once("MSET".into()).chain(pairs).collect();
    assert_eq!(
        client.call(&many).text(),
        "-LIMIT nothing was written: a command, transaction or script may use 16384 distinct keys"
    );
    client.expect(&format!(
        "GET \"\" => -LIMIT torc does not store the empty key
        MSET a 1 \"\" 2 => -LIMIT torc does not store the empty key
        SET {key} v => -LIMIT the key has 1025 bytes; the limit is 1024
        SET {} v => +OK
        KEYS {key}{key} => []
        EXISTS a k0 => :0",
        &key[1..],
    ));
    let too_large = "-LIMIT the value exceeds 1048576 bytes (limits.value_bytes)";
    assert_eq!(
        client.call(&["SET", "k", &format!("{value}v")]).text(),
        too_large
    );
    assert_eq!(client.call(&["SET", "k", &value]).text(), "+OK");
    client.expect(&format!("APPEND k v => {too_large}\nSTRLEN k => :1048576"));

    // More than the sockets' buffers hold in both directions, sent before anything is read.
    let text = |number: usize| format!("{number:04}").repeat(25_000);
    let echoes = (0..150).flat_map(|number| encode(&["ECHO", &text(number)]));
    client.send(&echoes.collect::<Vec<_>>()).expect("send");
    for number in 0..150 {
        let is_echoed = client.receive().expect("a reply").text() == text(number);
        assert!(is_echoed, "reply {number}");
    }

    let mut others = [(); 3].map(|()| nodes.client());
    for other in &mut others {
        other.expect("PING => +PONG");
    }
    assert_eq!(
        nodes.client().rest(),
        "-ERR max number of clients reached\r\n"
    );
}

/// After a closed connection, phpredis 5 would go on in database 0.
#[test]
fn oversized_command_is_skipped_and_keeps_the_connection() {
    let nodes = Nodes::start(1, "memory = \"256MiB\"\n[limits]\nbodies = \"32MiB\"");
    let mut client = nodes.client();
    // Its content looks like commands.
    let large = "SET k v\r\n".repeat(5 * MIB);
    let many = [vec!["DEL"], vec!["n"; 400_000]].concat();
    let commands = [
        (&["INCR", "n"][..], ":1"),
        (
            &["SET", "k", &large, "EX", "60"],
            "-LIMIT the command exceeds",
        ),
        (&many, "-LIMIT the command exceeds"),
        (&["multi"], "+OK"),
        (&["INCR", "n"], "+QUEUED"),
        (&["SET", "k", &large], "-LIMIT the command exceeds"),
        (&["exec"], "-EXECABORT"),
        (&["WATCH", "n", &large], "-LIMIT the command exceeds"),
        (&["multi"], "+OK"),
        (&["INCR", "n"], "+QUEUED"),
        (&["exec"], "*-1"),
    ];
    let pipeline = commands.map(|(command, _)| encode(command)).concat();
    client.send(&pipeline).expect("send");
    for (command, expected) in commands {
        let reply = client.receive().expect("a reply").text();
        assert!(reply.starts_with(expected), "{}: {reply}", command[0]);
    }
    client.expect("MGET n k => [1 $-1]");
}

#[test]
fn transaction_refuses_a_command_over_a_limit_when_it_is_queued() {
    let nodes = Nodes::start(1, "memory = \"128MiB\"\n");
    let mut client = nodes.client();
    let (large, half) = ("v".repeat(MIB + 1), "v".repeat(MIB / 2 + 1));
    let list = |count: usize, item: &dyn Fn(usize) -> String| {
        (0..count).map(item).collect::<Vec<_>>().join(" ")
    };
    for command in [
        format!("SET k {large} XX"),
        format!("MSET a 1 k {large}"),
        format!("APPEND first {half}"),
        format!("RPUSH k {large}"),
        format!("XADD k * a {half} b {half}"),
        format!("PUBLISH k {large}"),
        format!("SETRANGE k {MIB} v"),
        format!("SETBIT k {} 1", 8 * MIB),
        format!("EVAL {half} 0"),
        format!("DEL {}", list(10_000, &|key| key.to_string())),
        format!("DEL {}", list(1_300, &|key| format!("{key:01000}"))),
        format!("MSET {}", list(22, &|key| format!("{key} {half}"))),
    ] {
        client.expect("multi => +OK");
        assert_eq!(client.call(&["SET", "first", &half]).text(), "+QUEUED");
        let reply = client.call(&command.split(' ').collect::<Vec<_>>()).text();
        assert!(reply.starts_with("-LIMIT"), "{command:.30}: {reply}");
        client.expect("EXEC => -EXECABORT...");
    }
    client.expect("DBSIZE => :0\nmulti => +OK");
    assert_eq!(client.call(&["RPUSH", "k", &half, &half]).text(), "+QUEUED");
    client.expect("EXEC => [:2]");
}
