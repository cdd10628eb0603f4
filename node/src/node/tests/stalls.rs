//! Clients wait through frozen and cut-off nodes, and get the true outcome of each command.

use std::time::Duration;

use torc_e2e::redis::Reply;

use super::cluster::{Client, Cluster};

/// Attempts time out quickly, and no node is marked down.
const HASTY: &str = "deadline = '500ms'\ngossip.interval = '5s'";
const RETRIES: &str = "torc_resp_retries_total";

fn send(cluster: &Cluster, lines: &str) -> Client {
    let mut client = cluster.client(0);
    client.send(format!("{lines}\n").as_bytes()).expect("send");
    client
}

fn texts(replies: &[Reply]) -> String {
    let texts: Vec<_> = replies.iter().map(Reply::text).collect();
    texts.join(" ")
}

#[test]
fn every_kind_of_command_waits_for_a_quorum() {
    let cluster = Cluster::start(3, HASTY);
    let mut client = cluster.client(0);
    client.expect("SET text a => +OK\nRPUSH jobs 1 => :1\nRPUSH kept 1 => :1");
    client.expect("SELECT 1 => +OK\nSET old a => +OK\nSELECT 0 => +OK");
    cluster.cut_off(0);
    let cases = [
        ("GET text\nSTRLEN text", "a :1"),
        ("MGET text none", "[a $-1]"),
        ("INCR n", ":1"),
        ("SET lock me NX", "+OK"),
        ("INCR m\nINCR m\nINCR m\nGET m", ":1 :2 :3 3"),
        ("BRPOP jobs 0.1", "[jobs 1]"),
        ("BRPOP none 0.1", "*-1"),
        ("EVAL \"return redis.call('incr', 'e')\" 0", ":1"),
        ("MULTI\nRPUSH list a\nEXEC", "+OK +QUEUED [:1]"),
        ("WATCH w\nMULTI\nINCR w\nEXEC", "+OK +OK +QUEUED [:1]"),
        ("KEYS tex*", "[text]"),
        ("SELECT 1\nSET a 1\nDEL old\nGET a", "+OK +OK :1 1"),
        ("SELECT 5\nINCR n", "+OK :1"),
    ];
    let mut clients = cases.map(|(lines, _)| send(&cluster, lines));
    // Its first attempt cannot read `none`, and there must be no second one.
    drop(send(&cluster, "BRPOP none kept 0"));
    cluster.wait_metric(0, RETRIES, &[], |it| it >= 30.0);
    cluster.heal();
    for ((lines, expected), client) in cases.iter().zip(&mut clients) {
        let replies = lines.lines().map(|_| client.receive().expect("a reply"));
        assert_eq!(texts(&replies.collect::<Vec<_>>()), *expected, "{lines}");
    }
    client.expect("MGET n m e w => [1 3 1 1]\nLLEN kept => :1");
}

#[test]
fn pipeline_is_not_repeated_after_its_client_has_left() {
    let cluster = Cluster::start(3, HASTY);
    cluster.client(0).expect("RPUSH jobs 1 2 => :2");
    cluster.cut_off(0);
    let departed = send(&cluster, "LPOP jobs\nLLEN none\nLPOP jobs\nLLEN none");
    departed
        .drained_stream()
        .expect("no reply")
        .finish_sending();
    cluster.wait_metric(0, RETRIES, &[], |it| it >= 1.0);
    cluster.heal();
    let replies = departed.rest();
    assert_eq!(replies.matches("-TRYAGAIN").count(), 4, "{replies}");
    cluster.client(0).expect("LLEN jobs => :2");
}

#[test]
fn pipeline_without_time_left_is_repeated_only_for_a_connected_client() {
    let cluster = Cluster::start(3, &format!("deadline_max = \"500ms\"\n{HASTY}"));
    cluster.client(0).expect("INCR n => :1");
    cluster.cut_off(0);
    // The first read uses up the time. An increment's outcome is unknown only if it has run alone.
    let lines = "GET none\nINCR n\nLLEN none\nINCR n\nLLEN none";
    let departed = send(&cluster, lines);
    departed
        .drained_stream()
        .expect("no reply")
        .finish_sending();
    let replies = departed.rest();
    assert_eq!(replies.matches("-TRYAGAIN").count(), 5, "{replies}");

    let mut connected = send(&cluster, lines);
    let replies = [(); 2].map(|()| connected.receive().expect("a reply").text());
    assert!(replies[1].starts_with("-UNKNOWN"), "{replies:?}");
}

#[test]
fn error_codes_are_the_last_resort() {
    let cluster = Cluster::start(3, &format!("deadline_max = \"2s\"\n{HASTY}"));
    cluster.client(0).expect("RPUSH jobs 1 => :1");
    cluster.cut_off(0);
    // The pop cannot read `none`, so it writes nothing and its outcome is never in doubt.
    let (mut pop, mut client) = (send(&cluster, "BRPOP none jobs 1"), cluster.client(0));
    client.expect("GET n => -TRYAGAIN...\nINCR n => -UNKNOWN...");
    cluster.heal();
    assert_eq!(pop.receive().expect("a reply").text(), "[jobs 1]");
}

#[test]
fn cut_off_node_lets_writing_clients_move() {
    let cluster = Cluster::start(3, "");
    cluster.cut_off(0);
    // Their attempts have no effect once the node knows that it is cut off.
    cluster.pass(Duration::from_millis(1_500));
    let writes = ["INCR n", "HSET taken job 1"].map(|it| send(&cluster, it));
    assert_eq!(writes.map(Client::rest), ["", ""]);
    cluster.heal();
    cluster.client(1).expect("EXISTS n taken => :0");
}

#[test]
fn cut_off_node_keeps_only_the_writes_that_follow_a_pop() {
    let cluster = Cluster::start(3, "");
    cluster
        .client(0)
        .expect("RPUSH jobs a => :1\nBRPOP jobs 0 => [jobs a]");
    cluster.cut_off(0);
    let writes = ["INCR n", "HSET taken job 1"].map(|it| send(&cluster, it));
    let others = ["GET n", "BRPOP jobs 0"].map(|it| send(&cluster, it));
    assert_eq!(others.map(Client::rest), ["", ""]);
    cluster.heal();
    let replies = writes.map(|mut it| it.receive().expect("a reply"));
    assert_eq!(texts(&replies), ":1 :1");
    cluster.client(1).expect("GET n => 1");
}

#[test]
fn resumed_node_catches_up_with_the_cluster() {
    let cluster = Cluster::start(3, "");
    let mut other = cluster.client(1);
    let mut subscriber = cluster.client(0);
    subscriber.expect("SUBSCRIBE news => [subscribe news :1]");
    cluster.set_frozen(0, true);
    for number in 0..10 {
        other.expect(&format!("PUBLISH news {number} => :..."));
        cluster.pass(Duration::from_millis(300));
    }
    let abandoned = send(&cluster, "SET lock stale");
    abandoned
        .drained_stream()
        .expect("no reply")
        .finish_sending();
    other.expect("SET lock new NX => +OK\nSELECT 7 => +OK\nSET k v => +OK");
    let mut counter = send(&cluster, "SELECT 7\nDBSIZE");
    cluster.set_frozen(0, false);
    let reply = abandoned.rest();
    assert!(reply.starts_with("-TRYAGAIN"), "{reply}");
    other.expect("SELECT 0 => +OK\nGET lock => new");
    let replies = [(); 2].map(|()| counter.receive().expect("a reply"));
    assert_eq!(texts(&replies), "+OK :1");
    for number in 0..10 {
        let message = subscriber.receive().expect("a message").text();
        assert_eq!(message, format!("[message news {number}]"));
    }
}
