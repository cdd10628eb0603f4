//! A node whose standard error is a pipe that is not read.

use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::sync::mpsc;
use std::thread;

use nix::sys::stat::Mode;
use nix::unistd::mkfifo;
use serde_json::Value;
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX, REQUEST_MAX};
use torc_e2e::http::{Client, Request};

const DROPPED: &str = "torc_log_lines_dropped_total";

/// Starts a node that logs every request, and returns the reading end of its pipe.
fn logging_to_a_pipe() -> (Cluster, File) {
    let mut cluster = Cluster::empty(Options {
        environment: vec![("TORC_LOG".to_owned(), "torc_node=debug,info".to_owned())],
        ..Options::default().default_deadline()
    });
    let path = cluster.folder().join("node-1.log");
    mkfifo(&path, Mode::S_IRWXU).expect("create a pipe");
    // Opening only one end would wait for the other.
    let pipe = File::options().read(true).write(true).open(&path);
    cluster.add().launch(&Formation::Bootstrap);
    // A failed test reads the log by its name.
    fs::remove_file(&path).expect("remove the pipe's name");
    cluster.nodes[0].wait_ready();
    (cluster, pipe.expect("open the pipe"))
}

/// Sends requests whose log lines have over 3 KB each.
fn send_noisy_requests(node: &Node, count: usize) {
    let mut client = Client::new(node.http, REQUEST_MAX);
    let request = Request::get(&format!("/kv/default/{}", "%20".repeat(1_000)));
    for _ in 0..count {
        assert_eq!(client.send(&request).expect("a response").status, 404);
    }
}

#[test]
fn stalled_log_reader_loses_lines_but_not_the_node_or_its_audit_log() {
    let (cluster, pipe) = logging_to_a_pipe();
    let node = &cluster.nodes[0];
    let dropped = |log| node.metric(DROPPED, &[("log", log)]).expect("metrics");
    for _ in 0..100 {
        if dropped("general") > Some(0.0) {
            break;
        }
        send_noisy_requests(node, 200);
    }
    assert!(dropped("general") > Some(0.0));
    node.put("/kv/default/k", "v");
    node.assert_command("bucket create audited", 0, "audited");
    node.wait_command("status", "Note: node-1 cannot write its log");
    assert_eq!(dropped("audit"), Some(0.0));

    let (sender, lines) = mpsc::channel();
    thread::spawn(move || {
        let mut lines = BufReader::new(pipe).lines().map_while(Result::ok);
        lines.try_for_each(|line| sender.send(line))
    });
    let mut is_audited = false;
    loop {
        let line = lines
            .recv_timeout(READY_MAX)
            .expect("a count of dropped lines");
        let line: Value = serde_json::from_str(&line).expect("a whole line");
        is_audited |= line["target"] == "audit" && line["action"] == "PUT /buckets/audited";
        if line["dropped"].as_u64() > Some(0) {
            break;
        }
    }
    assert!(is_audited);
}

#[test]
fn stalled_log_reader_does_not_block_shutdown() {
    let (mut cluster, _pipe) = logging_to_a_pipe();
    send_noisy_requests(&cluster.nodes[0], 400);
    cluster.nodes[0].stop();
}
