//! `torc import` from a Redis server and from its RDB file.

use torc_e2e::redis::Client;
use torc_e2e::services::redis::Redis;
use torc_e2e::{lacks, process};

use super::Nodes;

/// Commands whose replies are the same in torc and in Redis after an import.
const READS: [&str; 12] = [
    "GET string",
    "PEXPIRETIME string",
    "PEXPIRETIME hash",
    "HMGET hash 0 4999 5000",
    "SMISMEMBER set 0 4999 5000",
    "ZRANGE zset 0 -1 WITHSCORES",
    "LRANGE list 0 -1",
    "XRANGE stream - +",
    "XINFO GROUPS jobs",
    "XPENDING jobs workers",
    "XPENDING jobs workers IDLE 5000000 - + 9 ada",
    "DBSIZE",
];

/// Runs a command. Returns its exit code, and its standard output followed by its standard error.
fn torc(nodes: &Nodes, arguments: &str) -> (Option<i32>, String) {
    let (folder, node) = (nodes.cluster.folder(), nodes.cluster.addresses()[0]);
    let mut command = process::torc(folder);
    command.current_dir(folder).args(arguments.split(' '));
    let output = command
        .args(["--node", &node.to_string()])
        .output()
        .expect("torc runs");
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.code(), text)
}

/// Starts a server with each type, large enough to be uploaded and read in parts.
fn start_redis(nodes: &Nodes) -> (Redis, Client) {
    let redis = Redis::start(nodes.cluster.folder(), None);
    let mut client = Client::connect(redis.address);
    client.expect("SET string value EX 1000 => +OK");
    for n in 0..5_000 {
        let commands = [
            format!("HSET hash {n} value-{n}"),
            format!("SADD set {n}"),
            format!("ZADD zset {n}.5 member-{n}"),
            format!("LPUSH list element-{n}"),
            format!("XADD stream 1-{n} field {n}"),
            format!("XADD jobs MAXLEN 2000 1-{n} field {n}"),
        ];
        client.try_pipeline(&commands).expect("replies");
    }
    client.expect("EXPIRE hash 1000 => :1\nXDEL stream 1-4999 => :1");
    client.expect(
        "XGROUP CREATE jobs workers 0 => +OK
        XGROUP CREATE jobs late $ => +OK
        XGROUP CREATECONSUMER jobs late idle => :1
        XREADGROUP GROUP workers ada COUNT 1500 STREAMS jobs > => [[jobs ...
        XCLAIM jobs workers bo 0 1-3007 TIME 1234 RETRYCOUNT 5 JUSTID => [1-3007]
        XACK jobs workers 1-3001 => :1
        XDEL jobs 1-3002 => :1",
    );
    (redis, client)
}

#[test]
fn server_file_and_export_keep_types_and_expiries() {
    if lacks(&["redis-server"]) {
        return;
    }
    let nodes = Nodes::start(1, "");
    nodes.cluster.create_linearizable_bucket("second");
    nodes.cluster.create_linearizable_bucket("third");
    let (redis, mut source) = start_redis(&nodes);
    source.expect("SAVE => +OK\nCONFIG SET requirepass secret => +OK");
    let (address, port) = (redis.address, redis.address.port());
    for command in [
        format!("import redis://:secret@{address} -b atomic"),
        format!("import redis-{port}.rdb -b second"),
        "export -b second --file all.jsonl".to_owned(),
        "import all.jsonl -b third".to_owned(),
    ] {
        let (code, text) = torc(&nodes, &command);
        assert_eq!(code, Some(0), "{command}: {text}");
    }
    let mut client = nodes.client();
    for database in [0, 2, 3] {
        client.expect(&format!(
            "SELECT {database} => +OK\nXADD stream 1-* f v => 1-5000\nXDEL stream 1-5000 => :1"
        ));
        let details = client.inline("XINFO STREAM jobs FULL").text();
        for expected in [
            "max-deleted-entry-id 1-3002 entries-added :5000",
            "[1-3007 bo :1234 :5]",
        ] {
            assert!(details.contains(expected), "{details}");
        }
        for command in READS {
            let (found, expected) = (client.inline(command), source.inline(command));
            assert_eq!(found.text(), expected.text(), "{database}: {command}");
        }
    }

    client.expect("HSET hash 7 changed => :0");
    let (code, text) = torc(&nodes, "import all.jsonl -b third --verify-only");
    assert!(
        code == Some(1) && text.contains("2 with a different value"),
        "{text}"
    );
    let (code, text) = torc(&nodes, &format!("import redis://:wrong-secret@{address}"));
    assert!(code == Some(1) && !text.contains("secret"), "{text}");
}

#[test]
fn skipped_keys_are_named_and_fail_the_command() {
    if lacks(&["redis-server"]) {
        return;
    }
    let nodes = Nodes::start(1, "");
    let redis = Redis::start(nodes.cluster.folder(), None);
    Client::connect(redis.address).expect(&format!(
        "XGROUP CREATE jobs {} $ MKSTREAM => +OK",
        "g".repeat(1_025)
    ));
    Client::connect(redis.address).expect(
        "SET string value => +OK
        SADD set a => :1
        SETRANGE large 2000000 x => :2000001
        SELECT 1 => +OK
        SET other 1 => +OK
        SAVE => +OK",
    );
    let import = format!("import redis-{}.rdb", redis.address.port());
    let (code, text) = torc(&nodes, &import);
    assert!(
        code == Some(1) && text.contains("--conflict linearizable"),
        "{text}"
    );
    nodes.client().expect("SELECT 1 => +OK\nDBSIZE => :0");

    let expected = [
        "skipped \"large\": the value has 2000001 bytes",
        "skipped \"jobs\": the name of a group or a consumer is longer",
        "skipped \"other\": it is in database 1",
        "INCOMPLETE: 3 keys skipped",
    ];
    Client::connect(redis.address).expect("ACL SETUSER app on >secret ~* +@all -@dangerous => +OK");
    let [live, without_info] =
        ["", "app:secret@"].map(|user| format!("import redis://{user}{}", redis.address));
    for import in [&import, &live, &without_info] {
        let (code, text) = torc(&nodes, &format!("{import} -b atomic"));
        assert_eq!(code, Some(1), "{text}");
        assert!(expected.iter().all(|line| text.contains(line)), "{text}");
    }
    nodes.client().expect("DBSIZE => :2\nSMEMBERS set => [a]");

    let (code, text) = torc(&nodes, &format!("{import} --database 1"));
    assert_eq!(code, Some(0), "{text}");
    nodes.client().expect("SELECT 1 => +OK\nKEYS * => [other]");
}
