//! A rolling upgrade from a released binary under quorum load. Run by `make upgrade-test`.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use torc_e2e::cluster::{Cluster, Formation, Options, READY_MAX, REQUEST_MAX};
use torc_e2e::http::{self, Request};
use torc_e2e::workload::{Load, Mix, seed};
use torc_e2e::{linearize, wait};

const FINALIZE: &str = "upgrade finalize --yes";

/// A client of the features that 0.2.0 added: counters with retries, siblings, scans and blob files.
struct ModesLoad {
    stop: Arc<AtomicBool>,
    client: JoinHandle<u32>,
}

impl ModesLoad {
    fn start(cluster: &Cluster) -> Self {
        cluster.create_linearizable_bucket("atomic");
        cluster.create_bucket_in_mode("carts", "siblings");
        let (nodes, stop) = (cluster.addresses(), Arc::new(AtomicBool::new(false)));
        let stopped = Arc::clone(&stop);
        let client = std::thread::spawn(move || {
            let mut nodes = nodes.into_iter().cycle();
            let mut send = |request: Request| {
                wait::until(request.target(), READY_MAX, || {
                    let node = nodes.next().expect("a node");
                    let response =
                        http::send(node, &request, REQUEST_MAX).map_err(|e| e.to_string())?;
                    match response.status {
                        503 => Err(response.text()),
                        200..=300 => Ok(response),
                        _ => panic!("{}: {}", request.target(), response.text()),
                    }
                })
            };
            let mut round = 0;
            while !stopped.load(Ordering::Relaxed) {
                round += 1;
                let (number, large) = (round.to_string(), format!("{round:020000}"));
                let incr = Request::new("POST", "/kv/atomic/counter?incr=1");
                assert_eq!(send(incr.header("idempotency-key", &number)).text(), number);
                for (bucket, value) in
                    [("atomic", &number), ("carts", &number), ("default", &large)]
                {
                    let key = format!("/kv/{bucket}/round/{round:06}");
                    send(Request::put(&key, value.clone()));
                    assert!(send(Request::get(&key)).text().contains(value));
                    let page = send(Request::get(&format!("/kv/{bucket}?prefix=round/"))).json();
                    let keys = page["keys"].as_array().expect("keys");
                    assert_eq!(keys.len(), 1, "{bucket}: {page}");
                    send(Request::delete(&key));
                }
                std::thread::sleep(Duration::from_millis(50));
            }
            round
        });
        Self { stop, client }
    }

    fn finish(self) {
        self.stop.store(true, Ordering::Relaxed);
        let rounds = self.client.join().expect("the client's checks pass");
        assert!(rounds > 0);
        eprintln!("{rounds} rounds in every conflict mode");
    }
}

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
    let version: u32 = std::env::var("TORC_OLD_CLUSTER_VERSION")
        .expect("run `make upgrade-test`")
        .parse()
        .expect("a number");
    let mut cluster = Cluster::empty(Options::default());
    for _ in 0..3 {
        cluster.add().binary = Some(old.clone());
    }
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
    cluster.form(&peers);
    let modes = (version > 1).then(|| ModesLoad::start(&cluster));
    let mix = Mix {
        clients: 4,
        keys: 500,
        pace: Duration::from_millis(15),
        ..Mix::default()
    };
    let load = Load::start(&cluster.addresses(), &mix, seed());

    if version == 1 {
        cluster.nodes[0].assert_command(FINALIZE, 1, "an upgraded node");
    }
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
    cluster.nodes[0].assert_command(FINALIZE, 1, "`node-2` supports cluster version");
    stop(&mut cluster, &load, 1);
    start(&mut cluster, &load, 1, None);
    cluster.nodes[0].assert_command("status --until healthy", 0, "not finalized");
    cluster.nodes[0].assert_command(FINALIZE, 0, ": finalized");

    stop(&mut cluster, &load, 2);
    cluster.nodes[2].binary = Some(old.clone());
    let verb = if version == 1 { "knows" } else { "supports" };
    cluster.nodes[2].assert_exits(&Formation::Known, &format!("{verb} format {version}"));
    start(&mut cluster, &load, 2, None);

    let seen = load.finish_reading(&cluster.addresses());
    assert_eq!(seen.failures_count, 0, "{:#?}", seen.failures);
    linearize::check(&seen.operations).unwrap_or_else(|violation| panic!("{violation}"));
    if let Some(modes) = modes {
        modes.finish();
    }
    eprintln!("{} operations, none failed", seen.succeeded());

    let joiner = cluster.add();
    joiner.binary = Some(old);
    joiner.assert_exits(&Formation::Join(peers), "the cluster is at version");
}
