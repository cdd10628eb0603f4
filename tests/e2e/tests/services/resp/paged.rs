//! The guarantees of `docs/reference/promises.md`, for collections that have pages.

mod copies;
mod damage;
mod durability;
mod follow;
mod groups;
mod removal;
mod visibility;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use torc_e2e::process;
use torc_e2e::redis::Client;
use torc_e2e::workload::Random;

use super::Nodes;

/// Returns about `bytes` of text that compresses only to half.
fn element(number: usize, bytes: usize) -> String {
    let mut random = Random(number as u64 + 1);
    (0..bytes.div_ceil(16))
        .map(|_| format!("{:016x}", random.next_u64()))
        .collect::<Vec<_>>()
        .concat()
}

/// Appends elements of 1 KiB to a list.
#[track_caller]
fn push(client: &mut Client, key: &str, numbers: std::ops::Range<usize>) {
    for batch in numbers.collect::<Vec<_>>().chunks(200) {
        let elements = batch.iter().map(|&number| element(number, 1 << 10));
        let words: Vec<_> = ["RPUSH", key]
            .map(str::to_owned)
            .into_iter()
            .chain(elements)
            .collect();
        let reply = client.call(&words).text();
        assert!(reply.starts_with(':'), "{reply}");
    }
}

#[track_caller]
fn assert_list(client: &mut Client, key: &str, numbers: std::ops::Range<usize>) {
    let reply = client.inline(&format!("LRANGE {key} 0 -1"));
    let found = reply.items().iter().map(torc_e2e::redis::Reply::text);
    assert!(
        found.eq(numbers.map(|number| element(number, 1 << 10))),
        "{key} differs"
    );
}

fn command(nodes: &Nodes, words: &str) -> Command {
    let (node, mut command) = (
        &nodes.cluster.nodes[0],
        process::torc(nodes.cluster.folder()),
    );
    command
        .args(words.split(' '))
        .current_dir(nodes.cluster.folder())
        .env("TORC_NODE_URL", node.http.to_string())
        .env("TORC_ADMIN_URL", node.admin.to_string());
    command
}

/// Returns the standard output of a command that succeeds.
#[track_caller]
pub(super) fn run(nodes: &Nodes, words: &str) -> String {
    let output = command(nodes, words).output().expect("run torc");
    assert!(output.status.success(), "{words}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

#[track_caller]
fn report(nodes: &Nodes, words: &str) -> Value {
    serde_json::from_str(&run(nodes, &format!("{words} --output json"))).expect("JSON")
}

#[track_caller]
fn fails(nodes: &Nodes, words: &str, expected: &str) {
    let output = command(nodes, words).output().expect("run torc");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(1) && text.contains(expected),
        "{words}: {text}"
    );
}

/// Returns the sorted lines of an export.
#[track_caller]
fn export(nodes: &Nodes, bucket: &str) -> Vec<String> {
    let mut lines = run(nodes, &format!("export -b {bucket}"))
        .lines()
        .map(str::to_owned)
        .collect::<Vec<_>>();
    lines.sort();
    lines
}

/// Returns all files under a directory, sorted.
fn files(path: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(path) else {
        return vec![path.to_owned()];
    };
    let mut all: Vec<_> = entries.flatten().flat_map(|it| files(&it.path())).collect();
    all.sort();
    all
}

fn flip_bit(path: &Path) {
    let mut bytes = fs::read(path).expect("read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(path, bytes).expect("write");
}
