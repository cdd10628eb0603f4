//! What is removed from a collection leaves the disks, also when they are full or a node is down.

use std::fs;

use torc_e2e::cluster::{Formation, READY_MAX};
use torc_e2e::disk::files_containing;
use torc_e2e::http::Request;
use torc_e2e::tmpfs::Tmpfs;
use torc_e2e::wait;
use torc_e2e::workload::Random;

use super::super::collections::fill_all;
use super::{Nodes, assert_list, element, export, fails, groups, push, run};

#[test]
fn compaction_erases_the_removed_items_of_collections() {
    let mut nodes = Nodes::start(3, "");
    let (mut client, mut random) = (nodes.client(), Random(1));
    // Letters that nothing else uses, so that LZ4 leaves them as they are.
    let secrets = [(); 8].map(|()| {
        (0..12)
            .map(|_| char::from(b'G' + random.below(20) as u8))
            .collect::<String>()
    });
    let [
        kept,
        field,
        replaced,
        member,
        scored,
        popped,
        deleted,
        overwritten,
    ] = &secrets;
    client.expect(&format!(
        "HSET hash kept {kept} field {field} replaced {replaced} => :3
        SADD set {member} => :1
        ZADD zset 7 {scored} => :1
        RPUSH list {popped} => :1
        RPUSH deleted {deleted} => :1
        RPUSH overwritten {overwritten} => :1"
    ));
    fill_all(&mut client);
    push(&mut client, "deleted", 0..50);
    push(&mut client, "overwritten", 0..50);
    nodes.cluster.nodes[2].stop();
    let stored_after_compaction = || {
        let node = &nodes.cluster.nodes[0];
        run(&nodes, "compact");
        secrets
            .iter()
            .filter(|it| !files_containing(&node.data, &it.as_bytes()[2..10]).is_empty())
            .collect::<Vec<_>>()
    };
    assert_eq!(stored_after_compaction().len(), secrets.len());
    client.expect(&format!(
        "HDEL hash field => :1
        HSET hash replaced new => :0
        SREM set {member} => :1
        ZREM zset {scored} => :1
        LPOP list => {popped}
        DEL deleted => :1
        SET overwritten v => +OK"
    ));
    assert_eq!(stored_after_compaction(), [kept]);
}

fn start_on(disk: &Tmpfs, storage_settings: &str) -> Nodes {
    let mut nodes = Nodes::start(1, &format!("[storage]\n{storage_settings}"));
    let node = &mut nodes.cluster.nodes[0];
    node.stop();
    node.data = disk.path().join("data");
    node.start(&Formation::Bootstrap);
    nodes
}

/// Each pop rewrites pages all over the set, so only compactions keep the disk from running out.
#[test]
fn sorted_set_that_filled_the_disk_is_drained() {
    let Some(disk) = Tmpfs::mount_or_skip(120) else {
        return;
    };
    let nodes = start_on(&disk, "");
    let (mut client, member) = (nodes.client(), |number| element(number, 1 << 10));
    let mut add = |first: usize| {
        let pairs = (first..first + 50).map(|number| format!(" {number} {}", member(number)));
        let reply = client
            .inline(&format!("ZADD queue{}", pairs.collect::<Vec<_>>().concat()))
            .text();
        assert!(reply == ":50" || reply.starts_with("-OOM"), "{reply}");
        reply == ":50"
    };
    let count = (0..100_000)
        .step_by(50)
        .find(|&first| !add(first))
        .expect("a full disk");
    assert!(count >= 2_000, "{count}");
    disk.ballast(disk.free().saturating_sub(50 << 20));
    for first in (0..count).step_by(50) {
        // It waits while a compaction makes room.
        let popped = client.inline("BZMPOP 0 1 queue MIN COUNT 50");
        let pairs = popped.items()[1].items().iter();
        let members = pairs.map(|pair| pair.items()[0].text());
        assert!(members.eq((first..first + 50).map(member)), "at {first}");
    }
    client.expect("EXISTS queue => :0");
}

#[test]
fn full_disk_refuses_additions_to_collections_and_takes_removals() {
    let Some(disk) = Tmpfs::mount_or_skip(160) else {
        return;
    };
    let nodes = start_on(&disk, "write_buffer = \"4MiB\"\nreserve = \"64MiB\"");
    let mut client = nodes.client();
    fill_all(&mut client);
    push(&mut client, "queue", 0..600);
    groups::produce(&mut client, 200, 100);
    let ballast = disk.ballast(disk.free() - (62 << 20));
    let refusal = wait::until("a refusal", READY_MAX, || {
        let reply = client.inline("SET probe v").text();
        reply.starts_with('-').then_some(reply).ok_or("stored")
    });
    assert!(refusal.starts_with("-OOM"), "{refusal}");
    client.expect("RPUSH queue more => -OOM...\nHSET hash a b => -OOM...\nMSET a 1 b 2 => -OOM...");
    for _ in 0..50 {
        assert_eq!(client.inline("LPOP queue 4").items().len(), 4);
    }
    assert_eq!(client.inline("ZPOPMIN zset 500").items().len(), 1_000);
    client.expect(
        "LTRIM queue 300 -1 => +OK
        HDEL hash field1 => :1
        SREM set member1 => :1
        LMOVE list working LEFT RIGHT => element0
        DEL hash set string => :3
        RPUSH queue more => -OOM...",
    );
    assert_list(&mut client, "queue", 500..600);
    groups::drain(&mut client, 200);
    fs::remove_file(ballast).expect("free space");
    wait::until("a push", READY_MAX, || {
        let reply = client.inline("RPUSH queue more").text();
        (reply == ":101").then_some(()).ok_or(reply)
    });
}

#[test]
fn unfinished_upload_is_dropped_by_the_next_and_by_a_compaction() {
    let nodes = Nodes::start(1, "");
    run(&nodes, "bucket update atomic --quota 100MiB");
    let send = |(upload, offset): (&str, u64)| {
        let collection = serde_json::json!({ "type": "list", "items": [["x".repeat(9_000)]] });
        let part = serde_json::json!({ "key": "k", "upload": upload, "offset": offset, "collection": collection });
        let request = Request::new("POST", "/kv/atomic/_upload").body(part.to_string());
        nodes.cluster.nodes[0]
            .ask(&request)
            .expect("a response")
            .status
    };
    assert_eq!(
        [("a", 0), ("b", 0), ("a", 1), ("b", 1)].map(send),
        [204, 204, 409, 204]
    );
    run(&nodes, "compact");
    assert_eq!(send(("b", 2)), 409);
}

#[test]
fn changing_collection_on_a_full_disk_is_all_that_a_backup_lacks() {
    let Some(disk) = Tmpfs::mount_or_skip(160) else {
        return;
    };
    let nodes = start_on(&disk, "write_buffer = \"2MiB\"");
    let mut client = nodes.client();
    push(&mut client, "queue", 0..3_000);
    client.expect("SET plain v => +OK");
    let ballast = disk.ballast(disk.free() - (62 << 20));
    nodes.cluster.nodes[0].wait_command("snapshot create -b default", "too little disk space");
    std::thread::scope(|scope| {
        let copies = scope.spawn(|| {
            fails(
                &nodes,
                "backup create dest -b atomic --rate 500KiB",
                "(atomic/queue) that kept changing",
            );
            fails(
                &nodes,
                "export -b atomic --file rest --rate 500KiB",
                "`queue` is left out",
            );
        });
        while !copies.is_finished() {
            client.inline("LPOP queue");
            std::thread::sleep(std::time::Duration::from_millis(50));
        }
    });
    fs::remove_file(ballast).expect("free space");
    run(&nodes, "status --until healthy");
    fails(&nodes, "restore dest --into second --yes", "kept changing");
    fails(
        &nodes,
        "restore dest --into third --prefix queue --yes",
        "kept changing",
    );
    let rest = fs::read_to_string(nodes.cluster.folder().join("rest")).expect("read");
    assert!(rest.contains("plain") && export(&nodes, "second") == [rest.trim_end()]);
}
