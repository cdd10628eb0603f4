//! Every client raises an error for a transaction that torc refuses.

use std::path::Path;

use torc_e2e::cluster::{Node, READY_MAX};
use torc_e2e::redis::{Client, encode};
use torc_e2e::{lacks, wait};

use super::Nodes;
use super::clients::{NODE_PATH, client, output};

const LARGE: usize = (1 << 20) + 1;
/// The database, command and length of a value that are refused, and the error code.
const CASES: [(&str, &str, usize, &str); 5] = [
    ("0", "set", LARGE, "LIMIT"),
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

/// phpredis raises nothing for the reply of a pipelined `EXEC`.
#[test]
fn pipelined_exec_without_a_quorum_fails_in_place_of_queued() {
    let config = "deadline = \"500ms\"\ndeadline_max = \"500ms\"\ngossip.interval = \"5s\"";
    let nodes = Nodes::with_buckets(3, config, "atomic");
    let mut client = nodes.client();
    nodes.cluster.nodes[1..].iter().for_each(Node::pause);
    let commands = [&["MULTI"][..], &["INCR", "a"], &["INCR", "b"], &["EXEC"]];
    client.send(&commands.map(encode).concat()).expect("send");
    let [_, first, last, exec] = commands.map(|_| client.receive().expect("a reply").text());
    assert_eq!((first.as_str(), &last), ("+QUEUED", &exec));
    assert!(
        exec.starts_with("-TRYAGAIN") || exec.starts_with("-UNKNOWN"),
        "{exec}"
    );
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
