//! Data directories written by each release (`released/generate*.sh`) open intact and can be upgraded.

mod fixture;
mod v0_2;
mod v0_3;
mod v0_4;
mod v0_5;

use std::path::Path;
use std::process::Command;
use std::time::UNIX_EPOCH;

use torc_e2e::cluster::{Cluster, Formation, Node, Options};
use torc_e2e::http::Request;

/// At most ten minutes after the fixture was written, in seconds since 1970.
const REOPENED_AT: i128 = 1_750_000_600;

/// Locks the fixture's peer addresses, which only one test can use at a time.
fn lock_addresses() -> std::fs::File {
    let file = std::fs::File::open(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/tests/cluster/released/format-1.tar.gz"
    ))
    .expect("the fixture");
    file.lock().expect("a lock");
    file
}

fn released_cluster(now: i128) -> Cluster {
    unpack("format-1.tar.gz", 25, 2, now)
}

/// Returns the archive's nodes, at 127.`network`.0.x and with their clocks set to `now`.
fn unpack(archive: &str, network: u8, nodes: u8, now: i128) -> Cluster {
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/released");
    let config = Some("[floor]\ninterval = \"0s\"\n".to_owned());
    let mut cluster = Cluster::empty(Options {
        config,
        ..Options::default()
    });
    let run = |command: &mut Command| {
        assert!(
            command
                .current_dir(cluster.folder())
                .status()
                .expect("runs")
                .success()
        );
    };
    run(Command::new("tar").arg("-xzf").arg(fixture.join(archive)));
    run(Command::new("cc")
        .args(["-shared", "-fPIC", "-o", "machine.so"])
        .arg(fixture.join("machine.c")));
    let shift = now - i128::from(UNIX_EPOCH.elapsed().expect("after 1970").as_secs());
    let library = cluster.folder().join("machine.so").display().to_string();
    for host in 1..=nodes {
        let node = cluster.add();
        // The peer addresses are those in the stored config. The HTTP addresses change.
        node.peer = ([127, network, 0, host], 7125).into();
        node.options.environment = vec![
            ("LD_PRELOAD".into(), library.clone()),
            ("CLOCK_SHIFT".into(), shift.to_string()),
        ];
    }
    cluster
}

fn assert_intact(node: &Node) {
    let get = |path: &str| node.get(&format!("/kv/{path}?r=one"));
    for i in 0..20 {
        assert_eq!(
            get(&format!("default/key-{i}")),
            Some(format!("value-{i}").into())
        );
    }
    for i in 0..3 {
        assert_eq!(
            get(&format!("default/hinted-{i}")),
            Some(format!("hinted-{i}").into())
        );
    }
    assert_eq!(get("sessions/key-0"), Some("session".into()));
    assert_eq!(
        (get("default/deleted"), get("default/expired")),
        (None, None)
    );
    let tombstone = node
        .ask_admin(&Request::get("/ring/verify?bucket=default&key=deleted"))
        .expect("a response")
        .json();
    assert!(
        tombstone["agree"] == true && tombstone["owners"][0]["version"].is_string(),
        "{tombstone}"
    );
    let ask = |target: &str| node.ask(&Request::get(target)).expect("a response");
    assert_eq!(
        ask("/kv/default/typed").header("content-type"),
        Some("application/json")
    );
    for (list, hours) in [("default?prefix=expiring", 24), ("sessions", 48)] {
        let page = ask(&format!("/kv/{list}")).json();
        let expiry = page["keys"][0]["expires_ms"]
            .as_i64()
            .unwrap_or_else(|| panic!("{page}"));
        let written = i128::from(expiry / 1_000) - hours * 3_600;
        assert!(
            (REOPENED_AT - 600..REOPENED_AT).contains(&written),
            "{page}"
        );
    }
}

#[test]
fn format_1_opens_intact_and_is_upgraded_only_by_finalizing() {
    let _addresses = lock_addresses();
    let mut cluster = released_cluster(REOPENED_AT);
    let is_format_1 =
        |node: &Node| std::fs::read(node.data.join("FORMAT")).unwrap() == b"torc data, format 1\n";
    cluster.restart_all();
    cluster.nodes[0].wait_metric("torc_hints_delivered_total", &[], |count| count >= 3.0);
    cluster.nodes.iter().for_each(assert_intact);
    cluster.nodes[0].wait_command("status", "Note: The upgrade from cluster version 1");
    cluster.nodes[0].wait_command("status", "old addresses of node-2");
    assert_eq!(
        cluster.nodes[0]
            .ask(&Request::get("/health"))
            .unwrap()
            .json()["status"],
        "ok"
    );

    cluster.nodes[1].stop();
    // Until the majority counts as lost, the refusal names the unreachable node instead.
    cluster.nodes[0].wait_command("upgrade finalize --yes", "no majority of the members");
    cluster.nodes[1].start(&Formation::Known);
    cluster.nodes[0].assert_command("upgrade finalize", 2, "--yes");
    assert!(cluster.nodes.iter().all(is_format_1));
    let status = cluster.nodes[0].assert_command("upgrade finalize --yes", 0, ": finalized");
    assert!(!cluster.nodes.iter().any(is_format_1));
    let version = cluster.nodes[0].assert_command("--version", 0, "(");
    assert_eq!(
        status
            .matches(version.trim().trim_start_matches("torc "))
            .count(),
        2,
        "{status}"
    );
    cluster.nodes[0].wait_command("ring show", &cluster.nodes[1].http.to_string());

    cluster.kill_all();
    cluster.restart_all();
    cluster.nodes.iter().for_each(assert_intact);
}

#[test]
fn a_cluster_whose_clocks_were_ahead_under_the_first_release_recovers_by_finalizing() {
    let _addresses = lock_addresses();
    let mut cluster = released_cluster(REOPENED_AT - 24 * 3_600);
    cluster.restart_all();
    cluster.nodes[0].wait_command(
        "status",
        "node-2 cannot write because it has issued timestamps far ahead",
    );
    let health = cluster.nodes[1]
        .ask(&Request::get("/health"))
        .unwrap()
        .json();
    assert_eq!(health["status"], "degraded");

    cluster.nodes[0].assert_command("upgrade finalize --yes", 0, ": finalized");
    for node in &cluster.nodes {
        node.wait_metric("torc_clock_trusted", &[], |trusted| trusted > 0.0);
    }
    for node in &cluster.nodes {
        node.put("/kv/default/key-0", node.name.clone());
        assert_eq!(
            node.get("/kv/default/key-0"),
            Some(node.name.clone().into())
        );
        assert_eq!(node.get("/kv/sessions/key-0"), Some("session".into()));
    }
}
