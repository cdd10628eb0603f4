//! Lost majorities, changed addresses and confused identities.

use std::process::Command;

use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::{ports, wait};

fn keys() -> impl Iterator<Item = String> {
    (0..40).map(|i| format!("key-{i}"))
}

/// Starts a cluster with few partitions, whose ring changes are quick.
pub(super) fn small_cluster(size: usize) -> Cluster {
    let config = Some("partition_bits = 5\n".to_owned());
    Cluster::start(
        size,
        Options {
            config,
            ..Options::default().default_deadline()
        },
    )
}

fn filled(size: usize) -> Cluster {
    let cluster = small_cluster(size);
    for key in keys() {
        cluster.nodes[0].put(&format!("/kv/default/{key}?w=all"), key);
    }
    cluster
}

fn assert_serves(node: &Node, keys: impl IntoIterator<Item = String>) {
    for key in keys {
        assert_eq!(
            node.get(&format!("/kv/default/{key}?r=all")),
            Some(key.into())
        );
    }
    node.put("/kv/default/fresh?w=all", "fresh");
}

fn admin_json(node: &Node, target: &str) -> serde_json::Value {
    node.ask_admin(&Request::get(target))
        .expect("a response")
        .json()
}

#[test]
fn a_restarted_survivor_recovers_and_the_excluded_are_refused() {
    const RECOVER: &str = "ring recover --keep node-1 --unsafe --yes";
    const BUMP: u64 = 1_000_000_000_000;
    let mut cluster = filled(3);
    cluster.nodes[0].assert_command(RECOVER, 1, "majority of the members is reachable");
    cluster.nodes[0].assert_command("bucket create locks --conflict linearizable", 0, "locks");
    let revision = |node: &Node| {
        wait::until("a linearizable write", READY_MAX, || {
            let response = node.ask(&Request::put("/kv/locks/leader", "me"))?;
            let revision = response
                .header("x-torc-revision")
                .and_then(|text| text.parse::<u64>().ok());
            revision.ok_or_else(|| response.text())
        })
    };
    let fencing_token = revision(&cluster.nodes[0]);
    cluster.kill_all();
    let survivor = &mut cluster.nodes[0];
    survivor.launch(&Formation::Known);
    assert!(
        survivor
            .wait_command("status", "torc ring recover")
            .starts_with("unavailable")
    );
    assert!(
        admin_json(survivor, "/health")
            .to_string()
            .contains("torc ring recover")
    );
    survivor.wait_metric("torc_finding", &[("kind", "majority-lost")], |value| {
        value > 0.0
    });
    survivor.assert_command("ring recover --keep nobody --unsafe --yes", 1, "nobody");
    survivor.assert_command("ring remove node-2 --force --yes", 3, "torc ring recover");
    survivor.assert_command("ring recover --keep node-1 --yes", 2, "may roll back");
    survivor.assert_command("ring recover --keep node-1 --unsafe", 2, "--yes");
    survivor.assert_command("ring recover --keep node-1", 2, "raise --bump-revision");
    let bumped = |bump: u64| format!("{RECOVER} --bump-revision {bump}");
    survivor.assert_command(&bumped(u64::MAX), 1, "bump is too large");
    survivor.assert_command(&bumped(BUMP), 0, "Keep the excluded nodes stopped");
    cluster.wait_members(1);
    assert!(
        revision(&cluster.nodes[0]) > fencing_token + BUMP,
        "revisions are bumped"
    );
    assert_serves(&cluster.nodes[0], keys());

    cluster.nodes[0].kill();
    cluster.nodes[0].start(&Formation::Known);
    let history = &admin_json(&cluster.nodes[0], "/cluster")["recoveries"];
    assert_eq!(
        history[0]["excluded"],
        serde_json::json!(["node-2", "node-3"])
    );
    cluster.nodes[1].assert_exits(&Formation::Known, "a forced recovery has excluded");
    std::fs::remove_dir_all(&cluster.nodes[1].data).unwrap();
    let join = Formation::Join(vec![cluster.nodes[0].peer]);
    cluster.nodes[1].start(&join);
    cluster.wait_members(2);
    assert_serves(&cluster.nodes[1], keys());
}

#[test]
fn two_survivors_of_five_keep_every_key_that_either_holds() {
    let mut cluster = filled(5);
    let survives = |key: &String| {
        let replicas = cluster.replicas_of("default", key);
        replicas.iter().any(|&node| node < 2)
    };
    let surviving: Vec<String> = keys().filter(survives).collect();
    assert!(surviving.len() > 10);
    cluster.nodes[2..].iter_mut().for_each(Node::kill);
    cluster.nodes[1].assert_command(
        "ring recover --keep node-1,node-2 --unsafe --yes",
        0,
        "excludes node-3, node-4, node-5",
    );
    cluster.wait_members(2);
    // Before any read repair.
    for key in &surviving {
        assert_eq!(
            admin_json(
                &cluster.nodes[0],
                &format!("/ring/verify?bucket=default&key={key}")
            )["agree"],
            true
        );
    }
    assert_serves(&cluster.nodes[0], surviving);
}

#[test]
fn a_node_is_not_safe_to_stop_right_after_another_has_died() {
    let mut cluster = filled(3);
    cluster.nodes[0].wait_command("status --safe-to-stop node-2", "node-2 is safe to stop");
    cluster.nodes[0].assert_command("status --safe-to-stop nobody", 1, "no member");
    cluster.nodes[0].assert_command("bucket create strict -w all", 0, "strict");
    cluster.nodes[0].assert_command(
        "status --safe-to-stop node-2",
        1,
        "`strict` needs 3 replicas for writes",
    );
    cluster.nodes[0].assert_command("bucket delete strict --yes", 0, "deleted");
    cluster.nodes[2].kill();
    cluster.nodes[0].assert_command(
        "status --safe-to-stop node-2",
        1,
        "no quorum without node-2, node-3",
    );
    cluster.nodes[0].assert_command("status --safe-to-stop node-3", 0, "is safe to stop");
}

#[test]
fn nodes_rejoin_at_new_addresses_without_moving_data() {
    let mut cluster = filled(4);
    let before = admin_json(&cluster.nodes[0], "/ring");
    let assert_rejoined = |cluster: &Cluster| {
        cluster.wait_members(4);
        let ring = wait::until("the ring to list the new addresses", READY_MAX, || {
            let ring = admin_json(&cluster.nodes[0], "/ring");
            let is_listed = |node: &Node| {
                ring["members"].as_array().unwrap().iter().any(|m| {
                    m["name"] == node.name
                        && m["peer"] == *node.peer.to_string()
                        && m["http"] == *node.http.to_string()
                })
            };
            if cluster.nodes.iter().all(is_listed) {
                Ok(ring)
            } else {
                Err(ring)
            }
        });
        assert_eq!(
            (&ring["ring_version"], &ring["tables"]),
            (&before["ring_version"], &before["tables"])
        );
        wait::until("node-4 to connect to all members", READY_MAX, || {
            let status = admin_json(&cluster.nodes[3], "/upgrade").to_string();
            if status.contains("null") {
                Err(status)
            } else {
                Ok(())
            }
        });
        assert_serves(&cluster.nodes[3], keys());
    };
    let moved = &mut cluster.nodes[3];
    moved.kill();
    (moved.peer, moved.http) = (ports::free(), ports::free());
    moved.launch(&Formation::Known);
    assert_rejoined(&cluster);

    // All nodes move at once. Two swap addresses, and the only one that `--join` names starts last.
    cluster.kill_all();
    let peers = [
        ports::free(),
        cluster.nodes[2].peer,
        cluster.nodes[1].peer,
        ports::free(),
    ];
    for (node, peer) in cluster.nodes.iter_mut().zip(peers).rev() {
        (node.peer, node.http) = (peer, ports::free());
        node.launch(&Formation::Join(vec![peers[0]]));
    }
    assert_rejoined(&cluster);
}

#[test]
fn a_wiped_node_that_bootstraps_again_exits_and_can_be_replaced() {
    let mut cluster = filled(3);
    let join = Formation::Join(vec![cluster.nodes[1].peer]);
    let [wiped, other, _] = &mut cluster.nodes[..] else {
        unreachable!()
    };
    wiped.kill();
    for formation in [&Formation::Bootstrap, &join] {
        std::fs::remove_dir_all(&wiped.data).unwrap();
        wiped.assert_exits(formation, "--replace node-1");
        if matches!(formation, Formation::Bootstrap) {
            assert!(
                other
                    .wait_command("status", "--replace node-1")
                    .starts_with("degraded")
            );
        }
    }
    wiped
        .options
        .arguments
        .extend(["--replace".into(), "node-1".into()]);
    wiped.start(&join);
    cluster.wait_members(3);
    cluster.nodes[1].assert_command("status --until healthy", 0, "healthy");
    assert_serves(&cluster.nodes[0], keys());
}

#[test]
fn a_copy_of_a_serving_node_exits_and_the_original_keeps_its_place() {
    for size in [1, 3] {
        let mut cluster = filled(size);
        let copy = cluster.folder().join("copy");
        let original = &mut cluster.nodes[0];
        original.stop();
        assert!(
            Command::new("cp")
                .arg("-a")
                .args([&original.data, &copy])
                .status()
                .unwrap()
                .success()
        );
        // A single original is found at its recorded address. Once it has moved, only its peers can detect the copy.
        if size > 1 {
            original.peer = ports::free();
        }
        cluster.restart_all();
        assert_serves(&cluster.nodes[0], keys());
        let log = cluster
            .add_in("node-1", &copy)
            .assert_exits(&Formation::Known, "same node id is already running");
        assert!(!log.contains("node ready"), "{log}");
        cluster.nodes[0].wait_command("status", "second process with the identity of node-1");
        assert_serves(&cluster.nodes[0], keys());
    }
}
