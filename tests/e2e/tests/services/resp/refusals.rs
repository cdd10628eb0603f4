//! Every client raises an error for a transaction that torc refuses.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;

use serde_json::json;
use torc_e2e::cluster::{Node, READY_MAX};
use torc_e2e::redis::{Client, encode};
use torc_e2e::{lacks, wait};

use super::Nodes;
use super::access::{create_token, require_tokens};
use super::clients::{NODE_PATH, client, output};

const LARGE: usize = (1 << 20) + 1;
/// The database, command and length of a value that are refused, and the error code.
const CASES: [(&str, &str, usize, &str); 6] = [
    ("0", "set", LARGE, "LIMIT"),
    ("2", "set", 17 << 20, "LIMIT"),
    ("1", "set", 1, "READONLY"),
    ("1", "rpush", 1, "READONLY"),
    ("2", "set", 1, "OOM"),
    ("2", "rpush", 1, "OOM"),
];

const NODE: &str = r"
const [url, database, command, length] = process.argv.slice(1);
(async () => {
  const client = require('redis').createClient({ url: `${url}/${database}` });
  await client.connect();
  const transaction = client.multi().get('other').addCommand([command, 'new', 'x'.repeat(length)]);
  const code = await transaction.exec().then(() => 'none', error => error.message.split(' ')[0]);
  console.log(code, await client.get('database'));
  await client.quit();
})();
";

/// Database 1 is read-only, and database 2 is full. The key `database` holds each one's number.
fn start() -> Nodes {
    let nodes = Nodes::with_buckets(1, "", "atomic,frozen,full");
    let (node, mut client) = (&nodes.cluster.nodes[0], nodes.client());
    for database in 0..3 {
        client.expect(&format!(
            "SELECT {database} => +OK\nSET database {database} => +OK"
        ));
    }
    for key in ["a", "b"] {
        node.put(&format!("/kv/full/{key}"), vec![b'v'; 600_000]);
    }
    node.assert_command("bucket update frozen --read-only true", 0, "");
    node.assert_command("bucket update full --quota 1MiB", 0, "");
    let mut keys = 0..;
    wait::until("the quota", READY_MAX, || {
        let reply = client.inline(&format!("SET k{:?} v", keys.next())).text();
        reply.starts_with("-OOM").then_some(()).ok_or(reply)
    });
    nodes
}

fn connect(nodes: &Nodes, database: &str) -> Client {
    let mut client = nodes.client();
    client.expect(&format!("SELECT {database} => +OK"));
    client
}

/// redigo's `Do("EXEC")` returns no error for one inside an array, whether it pipelines the transaction or not.
#[test]
fn exec_gets_an_error_from_a_client_without_a_name() {
    let nodes = start();
    for (database, command, length, code) in CASES {
        let value = "x".repeat(length);
        let commands = [&["MULTI"][..], &[command, "new", &value], &["EXEC"]];
        let mut client = connect(&nodes, database);
        let one_by_one = commands.map(|it| client.call(it).text());
        client.send(&commands.map(encode).concat()).expect("send");
        let pipelined = commands.map(|_| client.receive().expect("a reply").text());
        for [_, _, exec] in [one_by_one, pipelined] {
            assert!(exec.starts_with(&format!("-{code} ")), "{command}: {exec}");
        }
        client.expect("EXISTS new => :0");
    }
    // A full bucket accepts what adds nothing.
    let mut client = connect(&nodes, "2");
    let commands = [
        &["MULTI"][..],
        &["SET", "a", "short"],
        &["INCR", "database"],
        &["DEL", "b"],
        &["EXEC"],
    ];
    assert_eq!(commands.map(|it| client.call(it).text())[4], "[+OK :3 :1]");
}

/// Reads the replies of a pipelined transaction with `count` commands as phpredis 6.1 and 6.2 do, and returns the items
/// of its result. They read lines into fixed buffers, and leave everything unread after one that they do not expect.
fn read_as_phpredis_6(input: &mut BufReader<TcpStream>, count: usize) -> Vec<String> {
    let mut line = |bytes_max| {
        let mut line = String::new();
        input.take(bytes_max).read_line(&mut line).expect("a line");
        line
    };
    assert_eq!(line(253), "+OK\r\n");
    for _ in 0..count {
        let queued = line(4094);
        assert!(queued.starts_with("+QUEUED"), "{queued}");
    }
    let header = line(253);
    let items = header[1..].trim().parse().expect(&header);
    (0..items).map(|_| line(4095)).collect()
}

/// Returns a transaction in one piece, with phpredis's spelling.
fn pipelined(commands: &[&[&str]]) -> Vec<u8> {
    let commands = [&[&["MULTI"][..]], commands, &[&["EXEC"]]].concat();
    commands.into_iter().flat_map(encode).collect()
}

/// Debian 12 has phpredis 5, which reads on after an error in place of `QUEUED`.
#[test]
fn phpredis_6_raises_in_a_pipeline_and_reads_all_replies() {
    let nodes = start();
    for (database, command, length, code) in CASES {
        let client = connect(&nodes, database);
        let mut stream = client.drained_stream().expect("no further reply");
        let mut input = BufReader::new(stream.try_clone().expect("a socket"));
        let (read, write) = (["EXISTS", "new"], [command, "new", &"x".repeat(length)]);
        let transactions = [&[&write[..]][..], &[&write, &read], &[&read, &write]];
        let pipeline = [transactions.map(pipelined).concat(), encode(&read)];
        stream.write_all(&pipeline.concat()).expect("send");
        for transaction in transactions {
            let items = read_as_phpredis_6(&mut input, transaction.len());
            let is_raised = matches!(&items[..], [it] if it.starts_with(&format!("-{code} ")));
            assert!(is_raised, "{command}: {items:?}");
        }
        assert_eq!(input.lines().next().expect("a line").expect("read"), ":0");
    }
}

#[test]
fn phpredis_6_raises_in_a_pipeline_for_a_missing_command_or_a_denial() {
    let nodes = Nodes::start(1, "");
    let node = &nodes.cluster.nodes[0];
    let scope = json!({"name": "app", "role": "write", "bucket": "atomic", "prefix": "app/"});
    let token = create_token(node, &require_tokens(node), &scope);
    let mut client = nodes.client();
    client.expect(&format!("AUTH {token} => +OK"));
    let mut stream = client.drained_stream().expect("no further reply");
    let mut input = BufReader::new(stream.try_clone().expect("a socket"));
    let unknown = "-EXECABORT Transaction discarded because of: unknown command";
    let (write, read) = (&["INCR", "app/n"][..], ["EXISTS", "app/n"]);
    for (refused, error) in [
        (&["PFADD", "app/h", "v"][..], unknown),
        (&["HEXPIRE", "app/h", "9", "FIELDS", "1", "f"], unknown),
        (&["JSON.SET", "app/j", "$", "1"], unknown),
        (&["SET", "secret", "v"], "-NOPERM "),
    ] {
        for transaction in [[write, refused], [refused, write]] {
            stream.write_all(&pipelined(&transaction)).expect("send");
            let items = read_as_phpredis_6(&mut input, 2);
            let is_raised = matches!(&items[..], [it] if it.starts_with(error));
            assert!(is_raised, "{items:?}");
        }
    }
    stream.write_all(&encode(&read)).expect("send");
    assert_eq!(input.lines().next().expect("a line").expect("read"), ":0");
    // What Redis refuses too is refused at the same point.
    client.send(&pipelined(&[&["NOSUCH"]])).expect("send");
    let replies = [(); 3].map(|()| client.receive().expect("a reply").text());
    assert!(replies[1].starts_with("-ERR unknown"), "{replies:?}");
}

#[test]
fn phpredis_6_raises_for_a_pipelined_exec_without_a_quorum() {
    let config = "deadline = \"500ms\"\ndeadline_max = \"500ms\"\ngossip.interval = \"5s\"";
    let nodes = Nodes::with_buckets(3, config, "atomic");
    let client = nodes.client();
    let mut stream = client.drained_stream().expect("no reply");
    let mut input = BufReader::new(stream.try_clone().expect("a socket"));
    nodes.cluster.nodes[1..].iter().for_each(Node::pause);
    let pipeline = pipelined(&[&["INCR", "a"], &["INCR", "b"]]);
    stream.write_all(&pipeline).expect("send");
    let items = read_as_phpredis_6(&mut input, 2);
    let is_raised = |it: &str| it.starts_with("-TRYAGAIN") || it.starts_with("-UNKNOWN");
    assert!(matches!(&items[..], [it] if is_raised(it)), "{items:?}");
}

/// Jedis 4 sends `EXEC` only once it has read every `QUEUED`.
#[test]
fn client_that_pauses_before_exec_gets_its_error() {
    let nodes = start();
    for (database, command, length, code) in CASES {
        let mut client = connect(&nodes, database);
        let value = "x".repeat(length);
        let commands = [&["MULTI"][..], &[command, "new", &value]];
        client.send(&commands.map(encode).concat()).expect("send");
        let replies = commands.map(|_| client.receive().expect("a reply").text());
        assert_eq!(replies, ["+OK", "+QUEUED"]);
        let exec = client.call(&["EXEC"]).text();
        assert!(exec.starts_with(&format!("-{code} ")), "{command}: {exec}");
        client.expect("EXISTS new => :0");
    }
}

#[test]
fn multi_after_a_large_exchange_is_not_taken_for_a_pipeline() {
    let nodes = Nodes::start(1, "");
    let mut client = nodes.client();
    let text = "x".repeat(20_000);
    assert_eq!(client.call(&["ECHO", &text]).text(), text);
    assert_eq!(client.call(&["MULTI"]).text(), "+OK");
    let reply = client.call(&["SET", "", "v"]).text();
    assert!(reply.starts_with("-LIMIT"), "{reply}");
}

/// Predis 1 raises an error in place of `QUEUED`, but fails with a `TypeError` for one from `EXEC`.
#[test]
fn client_that_pipelines_after_the_reply_of_multi_gets_its_errors_at_once() {
    let nodes = Nodes::start(1, "");
    let mut client = nodes.client();
    assert_eq!(client.call(&["MULTI"]).text(), "+OK");
    let commands = [&["PFADD", "h", "v"][..], &["SET", "", "v"], &["INCR", "n"]];
    client.send(&commands.map(encode).concat()).expect("send");
    for expected in ["-ERR unknown command", "-LIMIT", "+QUEUED"] {
        let reply = client.receive().expect("a reply").text();
        assert!(reply.starts_with(expected), "{reply}");
    }
    client.expect("EXEC => -EXECABORT...");
}

#[test]
fn phpredis_and_node_redis_raise() {
    if lacks(&["php", "node"]) {
        return;
    }
    let nodes = start();
    let url = format!("redis://{}", nodes.resp[0]);
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/services/resp/apps/refused.php");
    for (database, command, length, code) in CASES {
        let arguments = [database, command, &length.to_string()];
        let mut node = client("node");
        node.env("NODE_PATH", NODE_PATH).args(["-e", NODE, &url]);
        assert_eq!(output(node.args(arguments)), format!("{code} {database}\n"));
        let mut php = client("php");
        php.env("TORC_TEST_URL", &url).arg(&script);
        // After an exception for a queued command, phpredis is still in `MULTI`.
        let recovery = if database == "0" { " usable" } else { "" };
        let expected = format!("{code} fails{recovery}\n{code} usable\n");
        assert_eq!(output(php.args(arguments)), expected, "{command}");
    }
}

/// phpredis raises no error that takes the place of an array, so the application must be able to tell it from one.
#[test]
fn phpredis_returns_false_for_a_read_beyond_a_limit() {
    if lacks(&["php"]) {
        return;
    }
    let nodes = Nodes::start(1, "");
    let (host, port) = (nodes.resp[0].ip(), nodes.resp[0].port());
    let program = format!(
        "$redis = new Redis(); $redis->connect('{host}', {port});
        echo json_encode($redis->mget(range(1, 60000))), ' ', strtok($redis->getLastError(), ' ');"
    );
    assert_eq!(output(client("php").args(["-r", &program])), "false LIMIT");
}
