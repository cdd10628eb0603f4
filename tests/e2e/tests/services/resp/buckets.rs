//! Conflict modes, data shared with HTTP, transactions and scans.

use std::collections::BTreeSet;
use std::thread;

use torc_e2e::cluster::READY_MAX;
use torc_e2e::http::Request;
use torc_e2e::redis::Client;
use torc_e2e::wait;

use super::Nodes;

#[test]
fn each_conflict_mode_serves_only_supported_commands() {
    let nodes = Nodes::start(1, "");
    let (node, mut client) = (&nodes.cluster.nodes[0], nodes.client());
    nodes.cluster.create_bucket_in_mode("second", "siblings");
    client.expect(
        "SELECT 1 => +OK
        SET a 1 => +OK
        SETEX b 1000 22 => +OK
        MSET c 3 => +OK
        MGET a b none => [1 22 $-1]
        EXISTS a b none => :2
        STRLEN b => :2
        TTL a => :-1
        DEL b c none => :2
        KEYS * => [a]",
    );
    let atomic = [
        "SET a 2 NX",
        "SET a 2 XX",
        "SET a 2 GET",
        "SET a 2 KEEPTTL",
        "SET a 2 IFEQ 1",
        "SETNX a 2",
        "GETSET a 2",
        "GETDEL a",
        "GETEX a EX 5",
        "MSET a 2 b 2",
        "MSETNX b 2",
        "APPEND a 2",
        "INCR a",
        "INCRBYFLOAT a 1",
        "RENAME a b",
        "EXPIRE a 5",
        "EXPIRE a 0",
        "PERSIST a",
        "DELEX a IFEQ 1",
        "WATCH a",
    ];
    for command in atomic {
        let reply = client.inline(command).text();
        assert!(
            reply.starts_with("-LIMIT") && reply.contains("--conflict linearizable"),
            "{command}: {reply}"
        );
    }
    client.expect(
        "multi => +OK
        SET a 2 => -LIMIT this command must be atomic...
        EXEC => -EXECABORT...
        MGET a b => [1 $-1]
        TTL a => :-1
        SELECT 2 => +OK
        GET a => -LIMIT bucket `second` keeps siblings...
        SET a 1 => -LIMIT bucket `second` keeps siblings...
        SELECT 3 => +OK
        GET a => -LIMIT bucket `third` of this database does not exist...
        SELECT 0 => +OK
        PFADD h v => -ERR unknown command 'PFADD', torc has...
        FCALL f 0 => -ERR unknown command...
        SET k v EX 9999999999 => -LIMIT invalid expire time in 'set' command: the limit is 36500 days",
    );

    // HTTP sees the same keys, and changes of a value keep its content type.
    assert_eq!(node.get("/kv/default/a"), Some(b"1".to_vec()));
    let put = Request::put("/kv/atomic/page?ttl=1h", "<p>").header("content-type", "text/html");
    assert_eq!(node.ask(&put).expect("a response").status, 204);
    client.expect("APPEND page hi => :5\nRENAME page moved => +OK\nTTL moved => :3...");
    let moved = node
        .ask(&Request::get("/kv/atomic/moved"))
        .expect("a response");
    assert_eq!(
        (moved.header("content-type"), &moved.text()[..]),
        (Some("text/html"), "<p>hi")
    );
    let count = |name, labels| node.metric(name, labels).expect("metrics");
    let appended = [("command", "append"), ("outcome", "ok")];
    assert_eq!(count("torc_resp_commands_total", &appended), Some(1.0));
    assert_eq!(count("torc_resp_connections", &[]), Some(1.0));
    assert!(
        count(
            "torc_http_requests_total",
            &[("route", "resp"), ("status", "200")]
        ) > Some(9.0)
    );
}

#[test]
fn comparisons_and_watches_guard_writes() {
    let nodes = Nodes::start(1, "");
    let (mut client, mut other) = (nodes.client(), nodes.client());
    client.expect(
        "SET lock 1 IFEQ 1 => $-1
        SET lock 1 NX PX 100000 => +OK
        DIGEST lock => 65cd25028f98f158
        SET lock 2 IFDEQ 65cd25028f98f158 KEEPTTL => +OK
        SET lock 3 IFEQ 1 GET => 2
        DELEX lock IFNE 2 => :0
        DELEX lock IFEQ 2 => :1
        WATCH lock never => +OK",
    );
    other.expect("SET lock 1 => +OK\nDEL lock => :1");
    client.expect(
        "multi => +OK
        SET k 1 => +QUEUED
        EXEC => *-1
        WATCH \"\" => -LIMIT torc does not store the empty key
        multi => +OK
        SET k 1 => +QUEUED
        EXEC => *-1
        multi => +OK
        SET k 1 => +QUEUED
        SELECT 1 => -LIMIT a transaction can use only one database, so SELECT inside it must name the current one
        EXEC => -EXECABORT...
        SELECT 0 => +OK
        WATCH lock never => +OK
        multi => +OK
        GET k => +QUEUED
        SET k x => +QUEUED
        INCR k => +QUEUED
        APPEND k y => +QUEUED
        EXEC => [$-1 +OK -ERR value is not an integer or out of range :2]",
    );
}

#[test]
fn an_expiry_over_the_limit_or_a_recreated_bucket_fails_the_whole_transaction() {
    let nodes = Nodes::start(1, "");
    let mut client = nodes.client();
    for command in [
        "SET k 2 EX 9999999999",
        "SETEX k 9999999999 2",
        "GETEX k EX 9999999999",
        "EXPIRE k 9999999999",
        "EXPIREAT k 999999999999",
    ] {
        client.expect(&format!(
            "multi => +OK
            SET k 1 => +QUEUED
            {command} => -LIMIT invalid expire time...
            EXEC => -EXECABORT...
            EXISTS k => :0"
        ));
    }
    client.expect("SET k 1 => +OK\nWATCH k => +OK");
    nodes.cluster.nodes[0].assert_command("bucket delete atomic --yes", 0, "");
    nodes.cluster.create_linearizable_bucket("atomic");
    client.expect("multi => +OK\nSET k 2 => +QUEUED\nEXEC => *-1\nEXISTS k => :0");
}

#[test]
fn bucket_settings_and_rate_limits_apply() {
    let nodes = Nodes::start(1, "[limits]\nrate = 50");
    let (node, mut client) = (&nodes.cluster.nodes[0], nodes.client());
    node.assert_command("bucket update atomic --ttl 1000s", 0, "");
    client.expect("MSET a 1 b 2 => +OK\nEXPIRE a 5000 LT => :0\nPERSIST a => :1\nAPPEND a 1 => :2\nTTL a => :-1");
    node.assert_command("bucket update atomic --read-only=true", 0, "");
    client.expect(
        "INCR a => -READONLY...
        MSET a 3 b 4 => -READONLY...
        FLUSHDB => -READONLY...
        MGET a b => [11 2]",
    );
    // The node delays the commands that exceed the rate.
    let replies = client.try_pipeline(&vec!["GET a"; 200]).expect("replies");
    let texts: BTreeSet<_> = replies.iter().map(torc_e2e::redis::Reply::text).collect();
    assert_eq!(Vec::from_iter(texts), ["11"]);
    node.wait_metric("torc_shed_total", &[("reason", "rate")], |it| it > 0.0);
}

#[test]
fn resp_wait_ends_the_wait_at_a_rate_limit() {
    let nodes = Nodes::start(1, "resp_wait = \"0s\"\n[limits]\nrate = 1");
    let mut client = nodes.client();
    for command in ["GET n", "INCR n"] {
        wait::until("a refusal", READY_MAX, || {
            let reply = client.inline(command).text();
            reply.starts_with("-TRYAGAIN").then_some(()).ok_or(reply)
        });
    }
}

#[test]
fn contended_transactions_all_commit() {
    let nodes = Nodes::start(1, "deadline = \"30s\"");
    thread::scope(|scope| {
        for _ in 0..16 {
            scope.spawn(|| {
                let mut client = nodes.client();
                for _ in 0..5 {
                    let lines = [
                        "MULTI",
                        "INCR hits",
                        "EXPIRE hits 600",
                        "INCR total",
                        "EXEC",
                    ];
                    let results = client.try_pipeline(&lines).expect("replies").remove(4);
                    assert_eq!(results.items()[0], results.items()[2]);
                }
            });
        }
    });
    nodes.client().expect("MGET hits total => [80 80]");
}

#[test]
fn scan_cursors_survive_deletes_and_work_on_any_node() {
    let nodes = Nodes::start(2, "");
    let node = &nodes.cluster.nodes[0];
    node.assert_command("bucket create second --no-ordered", 0, "");
    let mut clients = [0, 1].map(|at| Client::connect(nodes.resp[at]));
    let name = |number: usize| format!("a-long-common-prefix:{number:02}");
    for database in 0..3 {
        for client in &mut clients {
            client.expect(&format!("SELECT {database} => +OK"));
            wait::until("the bucket", READY_MAX, || {
                let reply = client.inline("SET other 1").text();
                (reply == "+OK").then_some(()).ok_or(reply)
            });
        }
        let all: Vec<_> = (0..30).map(name).collect();
        for key in &all {
            clients[0].expect(&format!("SET {key} 1 => +OK"));
        }
        for deletes in [false, true] {
            let (mut seen, mut cursor, mut kept) =
                (Vec::new(), "0".to_owned(), BTreeSet::from_iter(&all));
            for page in 0..100 {
                let (keys, next) = clients[page % 2].scan(&cursor, &["MATCH", "a-*", "COUNT", "4"]);
                // In byte order, this is the key that the cursor names.
                let following = keys
                    .last()
                    .and_then(|last| all.iter().find(|key| *key > last));
                if let Some(key) = following.filter(|_| deletes && page < 3) {
                    clients[0].call(&["DEL", key]);
                    kept.remove(key);
                }
                assert!(next.parse::<u64>().expect("a number") < 1 << 53);
                seen.extend(keys);
                cursor = next;
                if cursor == "0" {
                    break;
                }
            }
            assert_eq!(cursor, "0", "database {database}");
            assert!(
                kept.iter().all(|key| seen.contains(key)),
                "database {database}: {seen:?}"
            );
            assert!(
                deletes || seen.len() == all.len(),
                "database {database}: {seen:?}"
            );
        }
        // A prefix scan does not spend its page size on other keys.
        let page = clients[0].scan("0", &["MATCH", "oth*", "COUNT", "1"]);
        assert_eq!(page, (vec!["other".to_owned()], "0".to_owned()));
        clients[1].expect("FLUSHDB => +OK\nDBSIZE => :0");
    }
}

#[test]
fn keys_of_one_exec_expire_together() {
    let nodes = Nodes::start(1, "");
    let mut client = nodes.client();
    client.expect(
        "SET old v => +OK
        multi => +OK
        SET a v EX 100 => +QUEUED
        SETEX b 100 v => +QUEUED
        EXPIRE old 100 => +QUEUED",
    );
    assert_eq!(client.inline("EXEC").items().len(), 3);
    let times = ["a", "b", "old"].map(|key| client.inline(&format!("PEXPIRETIME {key}")).text());
    assert!(
        times[0].len() > 12 && times.iter().all(|it| *it == times[0]),
        "{times:?}"
    );
}
