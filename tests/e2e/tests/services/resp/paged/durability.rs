//! Collections stay whole through crashes, corruption, wrong clocks and ring changes.

use std::process::Command;
use std::time::Duration;

use torc_e2e::cluster::{Formation, READY_MAX};
use torc_e2e::shim::Clock;
use torc_e2e::wait;

use super::super::collections::{content, fill_all};
use super::{Nodes, assert_list, files, flip_bit, push, run};

#[test]
fn collections_survive_crashes_a_dead_node_and_a_ring_change() {
    let mut nodes = Nodes::start(4, "");
    let mut client = nodes.client();
    fill_all(&mut client);
    push(&mut client, "queue", 0..100);
    push(&mut client, "deleted", 0..30);
    let before = content(&mut client);
    nodes.cluster.kill_all();
    nodes.cluster.restart_all();
    run(&nodes, "status --until healthy");
    let mut client = nodes.client();
    assert!(content(&mut client) == before);

    nodes.cluster.nodes[1].kill();
    push(&mut client, "queue", 100..150);
    client.expect("LTRIM queue 50 -1 => +OK\nDEL deleted => :1");
    let before = content(&mut client);
    nodes.cluster.nodes[1].start(&Formation::Known);
    run(&nodes, "status --until synced");
    run(&nodes, "ring leave node-4 --yes");
    // The node that was down has cached no page, and is now part of every quorum.
    nodes.cluster.nodes[0].stop();
    let mut client = super::Client::connect(nodes.resp[1]);
    assert!(content(&mut client) == before);
    assert_list(&mut client, "queue", 50..150);
}

#[test]
fn corrupt_page_is_never_served() {
    let mut nodes = Nodes::start(1, "");
    push(&mut nodes.client(), "list", 0..500);
    run(&nodes, "compact");
    let node = &mut nodes.cluster.nodes[0];
    node.stop();
    let tables = files(&node.data)
        .into_iter()
        .filter(|it| it.extension().is_some_and(|end| end == "sst"));
    flip_bit(
        &tables
            .max_by_key(|it| it.metadata().expect("a size").len())
            .expect("an SST file"),
    );
    node.launch(&Formation::Known);
    wait::until("the corruption to be noticed", READY_MAX, || {
        let read = super::Client::try_connect(nodes.resp[0])
            .and_then(|mut it| it.try_pipeline(&["LRANGE list 0 -1"]));
        assert!(
            read.iter()
                .flatten()
                .all(|reply| reply.text().starts_with('-'))
        );
        let log = nodes.cluster.nodes[0].log();
        log.to_lowercase()
            .contains("corrupt")
            .then_some(())
            .ok_or(log)
    });
}

#[test]
fn wrong_clock_on_one_node_deletes_no_page() {
    let mut nodes = Nodes::start(3, "");
    let clock = Clock::in_file(nodes.cluster.folder().join("clock")).expect("a clock");
    let node = &mut nodes.cluster.nodes[2];
    node.stop();
    node.options.environment.extend(clock.environment());
    node.start(&Formation::Known);
    let (mut client, keys) = (nodes.client(), ["a", "b", "c", "d", "e", "f"]);
    for key in keys {
        push(&mut client, key, 0..30);
        client.expect(&format!("EXPIRE {key} 3600 => :1"));
    }
    clock.set_ms(86_400_000).expect("set the clock");
    nodes.cluster.nodes[0].wait_command("status", "clock");
    clock.set_ms(0).expect("set the clock");
    run(&nodes, "status --until healthy");
    for key in keys {
        assert_list(&mut super::Client::connect(nodes.resp[1]), key, 0..30);
    }
}

#[test]
fn rolled_back_disk_serves_no_old_page() {
    let mut nodes = Nodes::start(3, "");
    let (mut client, image) = (nodes.client(), nodes.cluster.folder().join("image"));
    push(&mut client, "queue", 0..100);
    let node = &mut nodes.cluster.nodes[2];
    node.stop();
    let copied = Command::new("cp")
        .arg("-a")
        .args([&node.data, &image])
        .status();
    assert!(copied.expect("run cp").success());
    node.start(&Formation::Known);
    client.expect("LTRIM queue 50 -1 => +OK");
    // The guarantee covers a loss of more than 6 s.
    std::thread::sleep(Duration::from_secs(10));
    push(&mut client, "queue", 100..150);
    node.stop();
    node.data = image;
    let log = node.assert_exits(&Formation::Known, "data is older than peer");
    assert!(!log.contains("node ready"), "{log}");
    assert_list(&mut super::Client::connect(nodes.resp[1]), "queue", 50..150);
}
