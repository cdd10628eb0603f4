//! A rolling upgrade from the released binary under quorum load. Run by `make upgrade-test`.

use std::path::PathBuf;
use std::time::Duration;

use torc_e2e::cluster::{Cluster, Formation, Options, READY_MAX};
use torc_e2e::workload::{Load, Mix, seed};
use torc_e2e::{linearize, wait};

const FINALIZE: &str = "upgrade finalize --yes";

fn run_load(load: &Load) {
    let goal = load.operations_so_far() + 300;
    wait::until("more operations", READY_MAX, || {
        let count = load.operations_so_far();
        if count >= goal { Ok(()) } else { Err(count) }
    });
}

fn stop(cluster: &mut Cluster, load: &Load, index: usize) {
    let mut others = cluster.addresses();
    others.remove(index);
    load.set_nodes(&others);
    let node = &mut cluster.nodes[index];
    node.wait_command(
        &format!("status --safe-to-stop {}", node.name),
        "is safe to stop",
    );
    run_load(load);
    node.stop();
}

fn start(cluster: &mut Cluster, load: &Load, index: usize, binary: Option<&PathBuf>) {
    run_load(load);
    cluster.nodes[index].binary = binary.cloned();
    cluster.restart_all();
    load.set_nodes(&cluster.addresses());
    run_load(load);
}

#[test]
fn a_rolling_upgrade_with_a_rollback_loses_no_write_and_fails_no_request() {
    let old = PathBuf::from(std::env::var_os("TORC_OLD_BIN").expect("run `make upgrade-test`"));
    let mut cluster = Cluster::empty(Options::default());
    for _ in 0..3 {
        cluster.add().binary = Some(old.clone());
    }
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
    cluster.form(&peers);
    let mix = Mix {
        clients: 4,
        keys: 500,
        pace: Duration::from_millis(15),
        ..Mix::default()
    };
    let load = Load::start(&cluster.addresses(), &mix, seed());

    cluster.nodes[0].assert_command(FINALIZE, 1, "an upgraded node");
    for index in 0..3 {
        stop(&mut cluster, &load, index);
        start(&mut cluster, &load, index, None);
    }
    // The old binary must also read a config that the new one has written.
    cluster.nodes[1].assert_command("bucket create mixed", 0, "mixed");
    stop(&mut cluster, &load, 1);
    cluster.nodes[0].assert_command("status --safe-to-stop node-3", 1, "no quorum");
    cluster.nodes[0].assert_command(FINALIZE, 1, "`node-2` is unreachable");
    start(&mut cluster, &load, 1, Some(&old));
    cluster.nodes[0].assert_command("upgrade status", 0, "is waiting for node-2");
    cluster.nodes[0].assert_command(FINALIZE, 1, "`node-2` supports cluster version 1");
    stop(&mut cluster, &load, 1);
    start(&mut cluster, &load, 1, None);
    cluster.nodes[0].assert_command("status --until healthy", 0, "not finalized");
    cluster.nodes[0].assert_command(FINALIZE, 0, ": finalized");

    stop(&mut cluster, &load, 2);
    cluster.nodes[2].binary = Some(old.clone());
    cluster.nodes[2].assert_exits(&Formation::Known, "knows format 1");
    start(&mut cluster, &load, 2, None);

    let seen = load.finish_reading(&cluster.addresses());
    assert_eq!(seen.failures_count, 0, "{:#?}", seen.failures);
    linearize::check(&seen.operations).unwrap_or_else(|violation| panic!("{violation}"));
    eprintln!("{} operations, none failed", seen.succeeded());

    let joiner = cluster.add();
    joiner.binary = Some(old);
    joiner.assert_exits(&Formation::Join(peers), "the cluster is at version");
}
