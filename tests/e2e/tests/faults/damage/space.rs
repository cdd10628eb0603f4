//! Healing on a disk that has no space for a copy of the database.

use std::fs;

use torc_e2e::cluster::{Cluster, Formation, Node, Options};
use torc_e2e::http::Request;
use torc_e2e::tmpfs::Tmpfs;
use torc_e2e::workload::Random;

use super::{files, flip, wait_healthy, wait_status};

/// Without an audit and caches, damage goes unnoticed until its key is read.
const CONFIG: &str = "partition_bits = 3\ndeadline = \"4s\"\nantientropy.scan_rate = \"0B\"\n\
    storage.write_buffer = \"4MiB\"\nstorage.reserve = \"2MiB\"\nstorage.record_cache = \"0B\"\n\
    storage.block_cache = \"1MiB\"\n";
const KEYS: u64 = 2_000;

/// Returns 12 KiB that cannot be compressed, and so appear unchanged in a file.
fn value(number: u64) -> Vec<u8> {
    let mut random = Random(number + 1);
    (0..1_536)
        .flat_map(|_| random.next_u64().to_le_bytes())
        .collect()
}

/// Returns a cluster with 24 MiB of values in compacted files. Its first node is on `disk`.
fn loaded(size: usize, disk: &Tmpfs) -> Cluster {
    let mut cluster = Cluster::empty(Options::with_config(CONFIG));
    cluster.add_in("node-1", &disk.path().join("data"));
    for _ in 1..size {
        cluster.add();
    }
    let peers: Vec<_> = cluster.nodes.iter().map(|it| it.peer).collect();
    cluster.form(&peers);
    for number in 0..KEYS {
        cluster.nodes[0].put(&format!("/kv/default/{number}?w=all"), value(number));
    }
    for node in &cluster.nodes {
        node.assert_command("repair", 0, "");
    }
    for node in &cluster.nodes {
        node.assert_command("compact", 0, "");
    }
    cluster
}

fn flip_value(node: &Node, number: u64) {
    let (part, mut flips) = (&value(number)[6_000..6_016], 0);
    for (path, _) in files(&node.data.join("db")) {
        if path.extension().is_some_and(|it| it == "sst")
            && let Some(at) = fs::read(&path)
                .unwrap()
                .windows(part.len())
                .position(|it| it == part)
        {
            flip(&path, at as u64, 0);
            flips += 1;
        }
    }
    assert_eq!(flips, 1);
}

fn assert_all_readable(node: &Node) {
    for number in 0..KEYS {
        let read = node.get(&format!("/kv/default/{number}?r=all"));
        assert!(read == Some(value(number)), "{number}");
    }
}

#[test]
fn copy_that_fills_the_disk_is_given_up() {
    let Some(disk) = Tmpfs::mount_or_skip(128) else {
        return;
    };
    let mut cluster = loaded(1, &disk);
    let node = &mut cluster.nodes[0];
    node.stop();
    // As if another program had taken the space after the node's decision.
    fs::write(node.data.join("HEAL"), "copy\na test\n").unwrap();
    disk.ballast(disk.free() - (6 << 20));
    node.start(&Formation::Known);
    assert!(!node.data.join("db.copy").exists() && !node.data.join("db.old").exists());
    assert_all_readable(node);
}

#[test]
fn node_without_space_discards_no_key_that_its_peers_cannot_read() {
    let Some(disk) = Tmpfs::mount_or_skip(128) else {
        return;
    };
    let cluster = loaded(3, &disk);
    let node = &cluster.nodes[0];
    let partition = |number| {
        let request = Request::get(&format!("/ring/owners?bucket=default&key={number}"));
        node.ask_admin(&request).unwrap().json()["partition"].clone()
    };
    // The peers refill this key's partition from the first node, which must be able to read it.
    let other = (2..KEYS).find(|&it| partition(it) != partition(1)).unwrap();
    for (node, number) in cluster.nodes.iter().zip([1, other, other]) {
        flip_value(node, number);
    }
    // Too little for a copy, but enough for the WALs and compactions of the refill.
    disk.ballast(disk.free() - (22 << 20));
    node.ask(&Request::get("/kv/default/1?r=all")).unwrap();
    for name in ["node-2", "node-3", "node-1"] {
        wait_status(
            &cluster.nodes[1],
            &format!("{name} has healed damaged files"),
        );
    }
    wait_healthy(node);
    assert_all_readable(node);
}

mod long {
    use torc_e2e::shim;

    use super::{Formation, Request, Tmpfs, flip_value, fs, loaded, wait_status};

    #[test]
    fn peers_check_their_copies_again_after_a_wait() {
        const CHECKED: &str = "checked the records that a damaged peer will discard";
        let Some(disk) = Tmpfs::mount_or_skip(128) else {
            return;
        };
        let mut cluster = loaded(3, &disk);
        let switch = cluster.folder().join("slow");
        let [damaged, quick, slow] = &mut cluster.nodes[..] else {
            unreachable!("three nodes");
        };
        slow.stop();
        slow.options.environment.extend(shim::slow_reads(&switch));
        slow.start(&Formation::Known);
        fs::write(&switch, "").unwrap();
        flip_value(damaged, 1);
        disk.ballast(disk.free() - (22 << 20));
        damaged.ask(&Request::get("/kv/default/1?r=all")).unwrap();
        quick.wait_log(0, CHECKED);
        slow.kill();
        wait_status(damaged, "more disk space");

        let logged = quick.log().len();
        fs::remove_file(&switch).unwrap();
        slow.start(&Formation::Known);
        quick.wait_log(logged, CHECKED);
        wait_status(quick, "node-1 has healed damaged files");
    }
}
