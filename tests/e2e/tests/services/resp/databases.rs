//! The 16 databases, of which `--resp-buckets` names only the first.

use std::thread;

use serde_json::{Value, json};

use torc_e2e::redis::Client;

use super::access::{admin, create_token, require_tokens};
use super::{DEFAULT_DEADLINE, Nodes};

fn implicit_buckets(nodes: &Nodes, token: &str) -> Vec<usize> {
    let all = admin(
        &nodes.cluster.nodes[0],
        "GET",
        "/buckets",
        token,
        &Value::Null,
    )
    .to_string();
    let exists = |number: &usize| all.contains(&format!("\"redis-db{number}\""));
    (0..16).filter(exists).collect()
}

#[test]
fn database_is_created_at_its_first_use_with_a_node_down() {
    let mut nodes = Nodes::with_buckets(4, DEFAULT_DEADLINE, "redis");
    nodes.cluster.nodes[0].assert_command("bucket update redis --quota 1GiB", 0, "");
    nodes.cluster.nodes[3].kill();
    let mut client = nodes.client();
    client.expect("CONFIG GET databases => [databases 16]\nRPUSH jobs 1 => :1");
    for number in 1..16 {
        client.expect(&format!(
            "SELECT {number} => +OK\nDBSIZE => :0\nKEYS * => []\nSCAN 0 => [0 []]"
        ));
    }
    assert!(implicit_buckets(&nodes, "none").is_empty());
    thread::scope(|scope| {
        for &address in nodes.resp[..3].iter().cycle().take(9) {
            scope.spawn(move || Client::connect(address).expect("SELECT 1 => +OK\nINCR n => :..."));
        }
    });
    assert_eq!(implicit_buckets(&nodes, "none"), [1]);
    let node = &nodes.cluster.nodes[0];
    let bucket = admin(node, "GET", "/buckets/redis-db1", "none", &Value::Null);
    assert_eq!(bucket["quota"], "1GiB");
    client.expect(
        "SELECT 16 => -ERR DB index is out of range
        SELECT 1 => +OK
        GET n => 9
        FLUSHDB => +OK
        INCR n => :1
        SELECT 0 => +OK
        LLEN jobs => :1
        FLUSHALL => +OK
        DBSIZE => :0
        SELECT 1 => +OK
        DBSIZE => :0",
    );
    assert_eq!(implicit_buckets(&nodes, "none"), [1]);
}

#[test]
fn failed_select_stops_writes_and_tokens_keep_their_scope() {
    let nodes = Nodes::with_buckets(1, "", "redis");
    let node = &nodes.cluster.nodes[0];
    nodes.client().expect("RPUSH jobs 1 => :1");
    let root = require_tokens(node);
    let mut client = nodes.client();
    client.expect(&format!(
        "SELECT 1 => -NOAUTH...\nAUTH {root} => +OK\nFLUSHDB => -WRONGDB SELECT 1 has failed..."
    ));
    let replies = client.try_pipeline(&["LPOP jobs"; 8]).expect("replies");
    assert!(replies.iter().all(|it| it.text().starts_with("-WRONGDB")));
    client.expect("LLEN jobs => :1\nSELECT 0 => +OK\nRPUSH jobs 2 => :2");

    let scope = json!({"name": "app", "role": "write", "bucket": "redis"});
    let app = create_token(node, &root, &scope);
    nodes.client().expect(&format!(
        "AUTH {app} => +OK\nFLUSHALL => -NOPERM...\nSELECT 2 => +OK\nSET k v => -NOPERM...\nDBSIZE => -NOPERM..."
    ));
    assert!(implicit_buckets(&nodes, &root).is_empty());

    client.expect("SELECT 3 => +OK\nSET k v => +OK\nSELECT 0 => +OK");
    admin(
        node,
        "PUT",
        "/buckets/redis-db3",
        &root,
        &json!({"read_only": true}),
    );
    client.expect("FLUSHALL => -READONLY...\nLLEN jobs => :2");
}

#[test]
fn other_databases_have_all_commands_beside_an_lww_database_0() {
    let nodes = Nodes::with_buckets(1, "", "default");
    let mut client = nodes.client();
    client.expect("SELECT 1 => +OK");
    let sha = client.call(&["SCRIPT", "LOAD", "return redis.call('incr', 'n')"]);
    client.expect(&format!("EVALSHA {} 0 => :1", sha.text()));
}

#[test]
fn token_for_another_database_runs_a_script_without_creating_a_bucket() {
    let nodes = Nodes::with_buckets(1, "", "redis");
    let node = &nodes.cluster.nodes[0];
    let root = require_tokens(node);
    let scope = json!({"name": "app", "role": "write", "bucket": "redis"});
    let app = create_token(node, &root, &scope);
    nodes.client().expect(&format!(
        r#"AUTH {app} => +OK
        SET k own => +OK
        SELECT 2 => +OK
        EVAL "return 1" 0 => :1
        SCRIPT LOAD "return ARGV[1]" => 098e0f0d1448c0a81dafe820f66d460eb09263da
        EVALSHA 098e0f0d1448c0a81dafe820f66d460eb09263da 0 a => a
        EVAL "return redis.pcall('del', KEYS[1])" 1 k => -NOPERM...
        EVAL "return redis.pcall('get', 'k')" 0 => -NOPERM...
        EVAL "return redis.pcall('keys', '*')" 0 => -NOPERM...
        EVAL "return redis.pcall('publish', 'news', 1)" 0 => -NOPERM..."#
    ));
    assert!(implicit_buckets(&nodes, &root).is_empty());
}
