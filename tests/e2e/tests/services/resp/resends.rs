//! Pipelines in which one command fails. Clients resend a whole pipeline after `TRYAGAIN` or `READONLY`.

use std::net::Shutdown;
use std::thread;
use std::time::Duration;

use nix::sys::signal::Signal;
use torc_e2e::cluster::{Formation, Node, READY_MAX};

use torc_e2e::redis::{Client, Reply, encode};
use torc_e2e::wait;

use super::{DEFAULT_DEADLINE, Nodes};

const GO_REDIS: (&str, &str) = ("go-redis(,go1.24)", "9.7.3");
const REDIS_PY: (&str, &str) = ("redis-py", "8.2.1");

/// Returns the first word of each reply.
fn codes(client: &mut Client, lines: &[impl AsRef<str>]) -> String {
    let replies = client.try_pipeline(lines).expect("all replies");
    let code = |reply: &Reply| reply.text().split(' ').next().map(str::to_owned);
    let codes: Vec<_> = replies.iter().filter_map(code).collect();
    codes.join(" ")
}

/// Starts five nodes and kills two. Returns a key of `bucket` without a quorum, and one with.
fn without_two_nodes(config: &str, bucket: &str) -> (Nodes, String, String) {
    let mut nodes = Nodes::with_buckets(5, config, "atomic,default");
    let find = |has_quorum: bool| {
        let mut keys = (0..200).map(|number| format!("k{number}"));
        let replicas = |key: &String| nodes.cluster.replicas_of(bucket, key);
        let is_served = |key: &String| replicas(key).iter().filter(|&&it| it >= 3).count() < 2;
        keys.find(|key| is_served(key) == has_quorum)
            .expect("such a key")
    };
    let (lost, served) = (find(false), find(true));
    nodes.cluster.nodes[3..].iter_mut().for_each(Node::kill);
    nodes.cluster.nodes[0].wait_metric("torc_nodes_live", &[], |it| it < 3.5);
    (nodes, lost, served)
}

#[test]
fn failure_invites_a_resend_only_if_its_pipeline_has_written_nothing() {
    let config = format!("{DEFAULT_DEADLINE}\ndeadline_max = \"2s\"");
    let (nodes, a, b) = without_two_nodes(&config, "atomic");
    let mut client = nodes.client();
    for (pipeline, expected) in [
        (format!("INCR {a};INCR {b}"), "-REFUSED :1"),
        (format!("GET {a};INCR {b}"), "-REFUSED :2"),
        (format!("INCR {b};INCR {a}"), ":3 -REFUSED"),
        (format!("INCR {a};GET {b}"), "-TRYAGAIN 3"),
        (format!("INCR {a}"), "-TRYAGAIN"),
    ] {
        let lines: Vec<_> = pipeline.split(';').collect();
        assert_eq!(codes(&mut client, &lines), expected, "{pipeline}");
    }
}

/// Returns a client that names itself as a library that resends a pipeline after a timeout.
fn resending_client(nodes: &Nodes, (library, version): (&str, &str)) -> Client {
    let mut client = nodes.client();
    client.expect(&format!(
        "CLIENT SETINFO LIB-NAME {library} => +OK\nCLIENT SETINFO LIB-VER {version} => +OK"
    ));
    client
}

#[test]
fn pipeline_that_has_written_fails_before_its_library_would_resend_it() {
    let config = format!("{DEFAULT_DEADLINE}\ndeadline_max = \"10m\"");
    let (nodes, a, b) = without_two_nodes(&config, "atomic");
    let cases = [
        (GO_REDIS, format!("INCR {a}")),
        (REDIS_PY, format!("INCR {a}")),
        (REDIS_PY, format!("BLPOP {a} 1")),
    ];
    for (count, (library, stalled)) in (1..).zip(cases) {
        let mut client = resending_client(&nodes, library);
        let served = format!("INCR {b}");
        let replies = codes(&mut client, &[&served, &stalled, &served]);
        assert_eq!(replies, format!(":{count} -REFUSED -REFUSED"), "{stalled}");
        client.expect(&format!("GET {b} => {count}"));
    }
}

/// With commands of 32 bytes, every full read of the socket ends between two of them.
#[test]
fn pipeline_keeps_its_time_limit_across_reads_of_the_socket() {
    let config =
        format!("{DEFAULT_DEADLINE}\ndeadline_max = \"10m\"\n[limits]\nbodies = \"32MiB\"");
    let (nodes, a, b) = without_two_nodes(&config, "atomic");
    let (served, stalled) = (format!("INCR {b}"), format!("INCR {a}"));
    let lines = [&[served.as_str()][..], &["PING"; 600], &[&stalled]].concat();
    let pipeline: Vec<_> = lines.iter().map(|it| format!("{it:30}\r\n")).collect();
    let check = |library, first_reply| {
        let mut client = resending_client(&nodes, library);
        client.send(pipeline.concat().as_bytes()).expect("send");
        let receive = |_| client.receive().expect("a reply").text();
        let replies: Vec<_> = lines.iter().map(receive).collect();
        assert_eq!(replies[0], first_reply);
        assert!(replies[601].starts_with("-REFUSED"), "{}", replies[601]);
    };
    check(GO_REDIS, ":1");
    check(REDIS_PY, ":2");

    // With over half of its memory in use, the node reads less input ahead.
    let (mut holders, value) = ([nodes.client(), nodes.client()], "v".repeat(1_000_000));
    for holder in &mut holders {
        holder.expect("multi => +OK");
        for _ in 0..10 {
            assert_eq!(holder.call(&["SET", &b, &value]).text(), "+QUEUED");
        }
    }
    check(GO_REDIS, ":3");
}

/// The network or a busy client has cut the pipeline between two commands.
#[test]
fn pipeline_keeps_its_time_limit_if_it_arrives_in_parts() {
    let config = format!("{DEFAULT_DEADLINE}\ndeadline_max = \"10m\"");
    let (nodes, a, b) = without_two_nodes(&config, "atomic");
    let first_part = [format!("INCR {b}"), format!("ECHO {}", "v".repeat(2_000))];
    for library in [GO_REDIS, REDIS_PY] {
        let mut client = resending_client(&nodes, library);
        client.try_pipeline(&first_part).expect("all replies");
        assert_eq!(codes(&mut client, &[format!("INCR {a}")]), "-REFUSED");
    }
}

/// The replicas hang in the middle of the pipeline. Another client would wait ten minutes for the write's outcome.
#[test]
fn unknown_outcome_is_reported_before_the_library_would_resend_the_pipeline() {
    let config = format!("{DEFAULT_DEADLINE}\ndeadline_max = \"10m\"\ngossip.interval = \"5s\"");
    let nodes = Nodes::with_buckets(3, &config, "atomic");
    let mut client = resending_client(&nodes, GO_REDIS);
    client.expect("INCR n => :1");
    client.send(b"INCR n\r\nINC").expect("send");
    assert_eq!(client.receive().expect("a reply").text(), ":2");
    nodes.cluster.nodes[1..].iter().for_each(Node::pause);
    assert_eq!(codes(&mut client, &["R n", "INCR m"]), "-UNKNOWN -REFUSED");
}

/// No single command waits for long. The timeout of redis-py begins again with each reply.
#[test]
fn waits_for_a_rate_limit_add_up_for_go_redis() {
    let nodes = Nodes::start(
        1,
        "deadline = \"4s\"\ndeadline_max = \"10m\"\nlimits.rate = 20",
    );
    let replies = codes(&mut resending_client(&nodes, GO_REDIS), &["INCR a"; 1_000]);
    let (counted, rest) = replies.split_once(" -").expect("a refusal");
    assert!(rest.split(" -").all(|it| it == "REFUSED"), "{rest}");
    let count = counted.split(' ').count();
    nodes.client().expect(&format!("GET a => {count}"));
    let replies = codes(&mut resending_client(&nodes, REDIS_PY), &["INCR b"; 100]);
    assert!(replies.ends_with(" :100"), "{replies}");
    // This client has outlasted the default timeout.
    let lines = [&["BLPOP none 5.5"][..], &["INCR c"; 100]].concat();
    let replies = codes(&mut resending_client(&nodes, GO_REDIS), &lines);
    assert!(replies.ends_with(" :100"), "{replies}");
}

#[test]
fn read_only_bucket_invites_no_resend_of_other_writes() {
    let nodes = Nodes::start(1, "");
    nodes.cluster.nodes[0].assert_command("bucket update default --read-only true", 0, "");
    let mut client = nodes.client();
    for (pipeline, expected) in [
        ("SELECT 1;SET a 1;SET b 1", "+OK -READONLY -READONLY"),
        ("SET a 1;SELECT 0;INCR n", "-REFUSED +OK :1"),
        ("INCR n;SELECT 1;SET a 1", ":2 +OK -REFUSED"),
        ("SET a 1", "-READONLY"),
    ] {
        let lines: Vec<_> = pipeline.split(';').collect();
        assert_eq!(codes(&mut client, &lines), expected, "{pipeline}");
    }
    // The first error is sent before the node knows the end of this pipeline.
    let mut lines = vec!["SET a 1"; 3_000];
    lines.extend(["SELECT 0", "INCR n"]);
    let codes = codes(&mut client, &lines);
    assert!(codes.ends_with(":3") && !codes.contains("READONLY"));
}

#[test]
fn leaving_client_drops_only_the_end_of_its_pipeline() {
    let (nodes, a, b) = without_two_nodes(DEFAULT_DEADLINE, "atomic");
    let mut client = nodes.client();
    let pipeline = format!("INCR {a}\r\nINCR {b}\r\n");
    client.send(pipeline.as_bytes()).expect("send");
    nodes.cluster.nodes[0].wait_metric("torc_resp_retries_total", &[], |it| it >= 3.0);
    let stream = client.drained_stream().expect("no reply");
    stream.shutdown(Shutdown::Write).expect("close");
    let replies = client.rest();
    assert_eq!(replies.matches("-TRYAGAIN").count(), 2, "{replies}");
    nodes.client().expect(&format!("GET {b} => $-1"));
}

#[test]
fn write_outlasts_its_client_once_a_later_one_has_run() {
    let (mut nodes, a, b) = without_two_nodes(DEFAULT_DEADLINE, "default");
    let (mut client, mut reader) = (nodes.client(), nodes.client());
    let pipeline = format!("SELECT 1\r\nSET {a} first\r\nSET {b} second\r\n");
    client.send(pipeline.as_bytes()).expect("send");
    reader.expect("SELECT 1 => +OK");
    let mut await_value = |key: &str, value: &str| {
        wait::until(value, READY_MAX, || {
            let reply = reader.call(&["GET", key]).text();
            (reply == value).then_some(()).ok_or(reply)
        });
    };
    await_value(&b, "second");
    drop(client);
    let node = &nodes.cluster.nodes[0];
    let retries = node.count("torc_resp_retries_total", &[]);
    node.wait_metric("torc_resp_retries_total", &[], |it| it >= retries + 3.0);
    nodes.cluster.nodes[3].start(&Formation::Known);
    await_value(&a, "first");
}

#[test]
fn stopping_node_replies_to_a_stalled_pipeline_that_has_written() {
    let (mut nodes, a, b) = without_two_nodes(DEFAULT_DEADLINE, "atomic");
    let mut client = nodes.client();
    let pipeline = format!("INCR {b}\r\nINCR {a}\r\nPING\r\n");
    client.send(pipeline.as_bytes()).expect("send");
    assert_eq!(client.receive().expect("a reply").text(), ":1");
    nodes.cluster.nodes[0].stop();
    let replies = client.rest();
    let is_complete = replies.starts_with("-REFUSED") && replies.ends_with("\r\n+PONG\r\n");
    assert!(is_complete, "{replies}");
}

#[test]
fn stopping_node_finishes_what_a_client_has_begun() {
    let mut nodes = Nodes::start(1, "limits.shutdown = \"2m\"");
    let [mut blocked, mut endless, mut transaction, mut partial, idle] =
        [(); 5].map(|()| nodes.client());
    blocked
        .send(b"INCR a\r\nBRPOP none 600\r\nPING\r\n")
        .expect("send");
    endless.send(b"INCR d\r\nBRPOP none 0\r\n").expect("send");
    transaction.expect("MULTI => +OK\nINCR b => +QUEUED");
    partial.send(b"INCR c\r\nINC").expect("send");
    for client in [&mut blocked, &mut endless, &mut partial] {
        assert_eq!(client.receive().expect("a reply").text(), ":1");
    }
    nodes.cluster.nodes[0].signal(Signal::SIGTERM);
    assert_eq!(blocked.rest(), "*-1\r\n+PONG\r\n");
    let reply = endless.rest();
    assert!(reply.starts_with("-REFUSED"), "{reply}");
    assert_eq!(idle.rest(), "");
    transaction.expect("INCR b => +QUEUED\nEXEC => [:1 :2]");
    partial.expect("R c => :2");
    assert_eq!([transaction.rest(), partial.rest()], ["", ""]);
    assert!(nodes.cluster.nodes[0].wait_exit(READY_MAX).success());
}

/// ioredis resends only the commands without a reply, so for it the connection just closes.
#[test]
fn pipeline_that_a_stop_cuts_off_ends_with_a_line_that_prevents_its_resend() {
    let mut nodes = Nodes::start(1, "limits.shutdown = \"8s\"");
    let libraries = [GO_REDIS, REDIS_PY, ("ioredis", "6.0.0")];
    let mut clients = libraries.map(|it| resending_client(&nodes, it));
    let mut finished = resending_client(&nodes, GO_REDIS);
    finished.expect("INCR m => :1");
    for client in &mut clients {
        client.send(b"SET k v\r\nINC").expect("send");
        assert_eq!(client.receive().expect("a reply").text(), "+OK");
    }
    nodes.cluster.nodes[0].signal(Signal::SIGTERM);
    assert_eq!(finished.rest(), "");
    let line = "torc has closed the connection, and has not run the rest of the pipeline\r\n";
    assert_eq!(clients.map(Client::rest), [line, line, ""]);
    assert!(nodes.cluster.nodes[0].wait_exit(READY_MAX).success());
}

/// The library reads nothing until it has sent its whole pipeline, and resends it if sending fails.
#[test]
fn library_can_finish_sending_a_pipeline_that_was_cut_off() {
    let nodes = Nodes::start(1, "limits.header_timeout = \"2m\"");
    let mut client = resending_client(&nodes, GO_REDIS);
    client.send(b"INCR n\r\n*1\r\n$x\r\n").expect("send");
    let part = encode(&["SET", "k", &"v".repeat(1 << 20)]);
    for _ in 0..100 {
        client.send(&part).expect("send");
    }
    let replies = client.rest();
    assert!(
        replies.starts_with(":1\r\n-ERR Protocol error"),
        "{replies}"
    );
    assert!(replies.contains("\ntorc has closed"), "{replies}");
}

/// Nothing may follow the replies, because a busy client would take it for the reply of its next command.
#[test]
fn stopping_node_waits_for_a_large_pipeline_that_a_proxy_pauses() {
    let nodes = Nodes::start(1, "limits.shutdown = \"2m\"");
    let (mut client, idle) = (resending_client(&nodes, GO_REDIS), nodes.client());
    client.send(b"INCR n\r\nINC").expect("send");
    assert_eq!(client.receive().expect("a reply").text(), ":1");
    nodes.cluster.nodes[0].signal(Signal::SIGTERM);
    assert_eq!(idle.rest(), "");
    let rest = format!("R n\r\nSET k {}\r\n", "v".repeat(10_000));
    client.send(rest.as_bytes()).expect("send");
    thread::sleep(Duration::from_millis(100));
    client.send(b"INCR n\r\n").expect("send");
    assert_eq!(client.rest(), ":2\r\n+OK\r\n:3\r\n");
}

/// redis-py sends a pipeline in parts that end with a command, and its other threads may delay each of them.
#[test]
fn stop_between_the_parts_of_a_pipeline_invites_no_resend() {
    const PARTS: usize = 8;
    let nodes = Nodes::start(1, "limits.shutdown = \"2m\"");
    let mut client = resending_client(&nodes, REDIS_PY);
    client.expect("SET k v => +OK");
    nodes.cluster.nodes[0].signal(Signal::SIGTERM);
    for _ in 0..PARTS {
        thread::sleep(Duration::from_millis(200));
        client.send(b"SET k v\r\n").expect("send");
    }
    let replies = client.rest();
    let is_complete = replies == "+OK\r\n".repeat(PARTS);
    assert!(
        is_complete || replies.contains("\ntorc has closed"),
        "{replies}"
    );
}

#[test]
fn stopping_node_waits_for_a_large_pipeline_on_a_slow_link() {
    const VALUES: usize = 300;
    let mut nodes = Nodes::start(1, "limits.shutdown = \"2m\"");
    let mut client = nodes.client();
    client.send(b"INCR n\r\n*3\r\n").expect("send");
    assert_eq!(client.receive().expect("a reply").text(), ":1");
    nodes.cluster.nodes[0].signal(Signal::SIGTERM);
    // No part ends with a command.
    let mut part = encode(&["SET", "k", &"v".repeat(10_000)]);
    part.rotate_left(4);
    for _ in 0..VALUES {
        client.send(&part).expect("send");
        thread::sleep(Duration::from_millis(10));
    }
    client.send(&part[..part.len() - 4]).expect("send");
    assert_eq!(client.rest(), "+OK\r\n".repeat(VALUES + 1));
    assert!(nodes.cluster.nodes[0].wait_exit(READY_MAX).success());
}
