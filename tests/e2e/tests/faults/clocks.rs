//! A clock that was wrong leaves no lasting damage. The simulator checks the 15 s bound exactly.

use std::time::{Duration, Instant, UNIX_EPOCH};

use serde_json::json;
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX, shown};
use torc_e2e::http::{Request, Response};
use torc_e2e::proxy::{Link, Network};
use torc_e2e::shim::Clock;
use torc_e2e::wait;
use torc_e2e::workload::seed;

const HOUR_MS: i64 = 3_600_000;
/// Tombstones are collected after 6 s.
const QUICK_FLOORS: &str =
    "deadline_max = \"2s\"\n[clock]\ndrift_max = \"2s\"\n[floor]\ninterval = \"1s\"\n";
const NO_FLOORS: &str = "[floor]\ninterval = \"0s\"\n";

/// Starts `size` nodes, of which the first `affected` follow the returned clock.
fn start(size: usize, affected: usize, config: &str) -> (Cluster, Clock) {
    let config = Some(format!("partition_bits = 4\n{config}"));
    let mut cluster = Cluster::empty(Options {
        config,
        ..Options::default()
    });
    let clock = Clock::in_file(cluster.folder().join("clock")).expect("a clock");
    let peers: Vec<_> = (0..size).map(|_| cluster.add().peer).collect();
    for node in &mut cluster.nodes[..affected] {
        node.options.environment.extend(clock.environment());
    }
    cluster.form(&peers);
    (cluster, clock)
}

/// Repeats a write until it is acknowledged. It must not lose to an earlier one.
#[track_caller]
fn write(node: &Node, target: &str, value: &str) -> Response {
    let response = wait::until(
        &format!("{} to accept {target}", node.name),
        READY_MAX,
        || match node.ask(&Request::put(target, value)) {
            Ok(response) if response.status == 204 => Ok(response),
            other => Err(shown(other)),
        },
    );
    assert_eq!(response.header("x-torc-superseded"), None);
    response
}

/// Repeats a read while it gets 503: on a busy machine, a node can mistake a live replica for a dead one.
#[track_caller]
fn read(node: &Node, target: &str) -> Option<String> {
    let what = format!("{} to serve {target}", node.name);
    wait::until(&what, READY_MAX, || match node.ask(&Request::get(target)) {
        Ok(response) if response.status == 200 => Ok(Some(response.text())),
        Ok(response) if response.status == 404 => Ok(None),
        Ok(response) if response.status != 503 => panic!("GET {target}: {}", response.text()),
        other => Err(shown(other)),
    })
}

fn number(response: &Response, header: &str) -> u64 {
    response
        .header(header)
        .expect(header)
        .parse()
        .expect("a number")
}

#[test]
fn node_started_an_hour_ahead_is_reported_and_recovers() {
    let (mut cluster, clock) = start(3, 1, NO_FLOORS);
    write(
        &cluster.nodes[1],
        "/kv/default/session?ttl=10m&w=all",
        "live",
    );
    cluster.nodes[0].stop();
    clock.set_ms(HOUR_MS).unwrap();
    cluster.nodes[0].start(&Formation::Known);

    let (wrong, right) = (&cluster.nodes[0], &cluster.nodes[1]);
    let status = right.wait_command("status", "node-1 refuses writes because its clock");
    assert!(!status.contains("healthy"), "{status}");
    assert_eq!(
        wrong.ask(&Request::get("/health")).unwrap().json()["status"],
        "degraded"
    );
    assert_eq!(read(wrong, "/kv/default/session"), Some("live".into()));
    let refused = wait::until("the refusal to name the clock", READY_MAX, || {
        let response = right.ask(&Request::put("/kv/default/k?w=all", "v"))?;
        assert_eq!(response.status, 503, "{}", response.text());
        if response.json()["refusals"] == json!(["clock"]) {
            Ok(response)
        } else {
            Err(response.text())
        }
    });
    assert!(refused.text().contains("distrusts its clock"));
    right.wait_metric("torc_finding", &[("kind", "writes-refused")], |set| {
        set > 0.0
    });

    clock.set_ms(0).unwrap();
    cluster.nodes[0].stop();
    cluster.nodes[0].start(&Formation::Known);
    for node in &cluster.nodes {
        write(node, "/kv/default/k?w=all", &node.name);
        assert_eq!(read(node, "/kv/default/session"), Some("live".into()));
    }
    cluster.nodes[1].wait_command("status", "healthy");
    assert!(!cluster.nodes[0].log().contains("clock offset"));
}

#[test]
fn a_cluster_recovers_when_all_its_clocks_were_an_hour_ahead() {
    let (mut cluster, clock) = start(3, 3, NO_FLOORS);
    let first = &cluster.nodes[0];
    first.assert_command("bucket create atomic --conflict linearizable", 0, "atomic");
    write(first, "/kv/default/session?ttl=10m", "live");
    clock.set_ms(HOUR_MS).unwrap();
    write(first, "/kv/default/k", "during the jump");
    let mut revision = number(
        &write(first, "/kv/atomic/k", "during the jump"),
        "x-torc-revision",
    );

    clock.set_ms(0).unwrap();
    let corrected = Instant::now();
    let mut check = |cluster: &Cluster| {
        for node in cluster.nodes.iter().rev() {
            write(node, "/kv/default/k", &node.name);
            let next = number(
                &write(node, "/kv/atomic/k?ttl=10m", &node.name),
                "x-torc-revision",
            );
            assert!(next > std::mem::replace(&mut revision, next));
            for key in ["/kv/default/k", "/kv/atomic/k"] {
                assert_eq!(read(&cluster.nodes[0], key), Some(node.name.clone()));
            }
            assert_eq!(read(node, "/kv/default/session"), Some("live".into()));
        }
    };
    check(&cluster);
    println!(
        "all nodes wrote {:?} after the correction",
        corrected.elapsed()
    );
    cluster.kill_all();
    cluster.restart_all();
    check(&cluster);
    cluster.nodes[0].wait_command("status", "healthy");
}

#[test]
fn a_restore_keeps_revisions_above_those_of_a_cluster_whose_clock_was_ahead() {
    let (mut source, clock) = start(1, 1, NO_FLOORS);
    let dest = source.folder().join("backups");
    let run = |cluster: &Cluster, words: [&str; 2]| {
        let node = &cluster.nodes[0];
        let mut command = torc_e2e::process::torc(cluster.folder());
        command.args(words).arg(&dest).env_remove("XDG_STATE_HOME");
        command.args([
            "--node",
            &node.http.to_string(),
            "--admin",
            &node.admin.to_string(),
        ]);
        let output = command.output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let node = &mut source.nodes[0];
    node.assert_command("bucket create locks --conflict linearizable", 0, "locks");
    clock.set_ms(24 * HOUR_MS).unwrap();
    write(node, "/kv/default/k", "during the jump");
    node.kill();
    clock.set_ms(0).unwrap();
    node.start(&Formation::Known);
    write(node, "/kv/default/k", "after the correction");
    run(&source, ["backup", "create"]);

    let token = |cluster: &Cluster| {
        number(
            &write(&cluster.nodes[0], "/kv/locks/job", "held"),
            "x-torc-revision",
        )
    };
    let issued = token(&source);
    let (target, _) = start(1, 0, NO_FLOORS);
    run(&target, ["restore", "--yes"]);
    assert!(token(&target) > issued);
}

#[test]
fn a_single_node_that_was_years_ahead_expires_and_collects_by_the_right_time() {
    let (mut cluster, clock) = start(1, 1, QUICK_FLOORS);
    let node = &mut cluster.nodes[0];
    // The node's certificate would have expired at a start.
    clock.set_ms(5 * 365 * 24 * HOUR_MS).unwrap();
    write(node, "/kv/default/k", "during the jump");
    node.kill();
    clock.set_ms(0).unwrap();
    node.start(&Formation::Known);

    write(node, "/kv/default/k?ttl=10m", "later");
    write(node, "/kv/default/brief?ttl=1s", "v");
    assert_eq!(
        node.ask(&Request::delete("/kv/default/deleted"))
            .unwrap()
            .status,
        204
    );
    node.wait_metric("torc_tombstones_collected_total", &[], |count| count >= 2.0);
    assert_eq!(read(node, "/kv/default/brief"), None);

    let stored = node.ask(&Request::get("/kv/default/k")).unwrap();
    assert_eq!(stored.text(), "later");
    let expires = Duration::from_millis(number(&stored, "x-torc-expires"));
    let left = expires.saturating_sub(UNIX_EPOCH.elapsed().unwrap());
    assert!((500..600).contains(&left.as_secs()), "{left:?}");
    let since_now =
        Request::get("/kv/default/k").header("if-unmodified-since", stored.header("date").unwrap());
    assert_eq!(node.ask(&since_now).unwrap().status, 200);
    assert_ne!(stored.header("last-modified"), stored.header("date"));
    assert_eq!(
        node.ask(&Request::get("/kv/default")).unwrap().json()["keys"][0]["key"],
        "k"
    );
}

#[test]
fn wrong_minority_expires_nothing_and_its_writes_can_be_overwritten() {
    let mut cluster = Cluster::empty(Options {
        config: Some(format!("partition_bits = 2\n{NO_FLOORS}")),
        ..Options::default()
    });
    let clock = Clock::in_file(cluster.folder().join("clock")).expect("a clock");
    let network = Network::start(&[(); 5].map(|()| cluster.add().peer), seed());
    let fronts = [0, 1, 2, 3, 4].map(|node| network.front(node));
    for (node, front) in cluster.nodes.iter_mut().zip(fronts) {
        node.options
            .arguments
            .push(format!("--advertise-peer={front}"));
    }
    for node in &mut cluster.nodes[3..] {
        node.options.environment.extend(clock.environment());
    }
    cluster.form(&fronts);
    cluster.nodes[0].assert_command("bucket create all -n 5", 0, "all");
    write(&cluster.nodes[0], "/kv/all/session?ttl=10m&w=all", "live");

    let cut = Link {
        cut: true,
        ..Link::default()
    };
    for (one, other) in (0..3).flat_map(|one| [(one, 3), (one, 4)]) {
        network.set(one, other, cut);
        network.set(other, one, cut);
    }
    for node in &mut cluster.nodes[3..] {
        node.stop();
    }
    clock.set_ms(HOUR_MS).unwrap();
    for node in &mut cluster.nodes[3..] {
        node.launch(&Formation::Known);
    }
    let wrong = &cluster.nodes[3];
    write(wrong, "/kv/all/k?w=one", "future");
    assert_eq!(read(wrong, "/kv/all/session?r=one"), Some("live".into()));

    network.set_all(Link::default());
    wait::until("the write to spread", READY_MAX, || {
        let response = cluster.nodes[0].ask(&Request::get("/kv/all/k?r=all"))?;
        (response.status == 200)
            .then_some(())
            .ok_or_else(|| response.text())
    });
    for node in &mut cluster.nodes[3..] {
        node.kill();
    }
    write(&cluster.nodes[0], "/kv/all/k", "now");
    assert_eq!(read(&cluster.nodes[1], "/kv/all/k"), Some("now".into()));
}
