//! Common operator mistakes and shortcuts: a stray signal, a missing zone, a self-signed certificate, a stale
//! context.

use std::process::Command;

use nix::sys::signal::Signal;
use torc_e2e::cluster::{Cluster, Formation, Options, READY_MAX};
use torc_e2e::process::torc;
use torc_e2e::{lacks, ports, wait};

/// Returns the exit code and all output of `torc WORDS`, run in the cluster's directory.
fn run(cluster: &Cluster, words: &str) -> (Option<i32>, String) {
    let mut command = torc(cluster.folder());
    command.current_dir(cluster.folder()).args(words.split(' '));
    let output = command.output().expect("run torc");
    let text = [output.stdout, output.stderr].concat();
    (
        output.status.code(),
        String::from_utf8_lossy(&text).into_owned(),
    )
}

#[test]
fn sighup_is_ignored_without_tls() {
    let mut cluster = Cluster::start(1, Options::default());
    let node = &mut cluster.nodes[0];
    node.signal(Signal::SIGHUP);
    node.put("/kv/default/k", "v");
    node.stop();
}

#[test]
fn node_without_a_zone_is_named_in_plan_log_and_status() {
    const WARNING: &str = "node-3 has no zone";
    let mut cluster = Cluster::empty(Options::default());
    for zone in ["a", "b"] {
        let arguments = &mut cluster.add().options.arguments;
        arguments.extend(["--zone".to_owned(), zone.to_owned()]);
    }
    cluster.add();
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
    cluster.form(&peers);
    for node in &cluster.nodes {
        node.wait_command("status", &format!("Note: {WARNING}"));
        wait::until("a warning in the log", READY_MAX, || {
            node.log().contains(WARNING).then_some(()).ok_or("none")
        });
    }
    let node = &cluster.nodes[0];
    node.assert_command(
        "ring plan reweigh:node-1=200",
        0,
        &format!("WARNING: {WARNING}"),
    );
    node.assert_command("ring plan reweigh:node-1=200 --output json", 0, WARNING);
    let fixed = node.assert_command("ring rezone node-3 c --yes", 0, "done");
    assert!(!fixed.contains("WARNING"), "{fixed}");
    node.wait_metric("torc_finding", &[("kind", "zone-missing")], |on| on < 1.0);
}

#[test]
fn status_names_a_setting_that_differs() {
    let mut cluster = Cluster::empty(Options::default());
    for value in ["30s", "30s", "45s"] {
        let arguments = &mut cluster.add().options.arguments;
        arguments.extend(["--set".to_owned(), format!("deadline_max={value}")]);
    }
    let peers: Vec<_> = cluster.nodes.iter().map(|node| node.peer).collect();
    cluster.form(&peers);
    let note = "Note: `deadline_max` must be equal on all nodes, but is 30s on node-1 and 1 more; 45s on node-3";
    cluster.nodes[0].wait_command("status", note);
    // A rolling restart that changes a setting waits for this after each node.
    cluster.nodes[0].assert_command("status --until healthy", 0, "healthy");
}

#[test]
fn removal_through_ring_commit_warns_of_lost_writes() {
    let mut cluster = Cluster::start(3, Options::default());
    cluster.nodes[2].kill();
    let warning = "WARNING: Writes that are stored only on node-3";
    let output = cluster.nodes[0].wait_command("ring commit remove:node-3", warning);
    assert!(output.contains("confirm with --yes"), "{output}");
}

#[test]
fn ring_change_shows_in_metrics_without_the_default_bucket() {
    let mut cluster = Cluster::start(3, Options::default());
    let node = &cluster.nodes[0];
    node.assert_command("bucket create other", 0, "other");
    node.assert_command("bucket delete default --yes", 0, "default");
    assert_eq!(node.metric("torc_ring_changing", &[]), Ok(Some(0.0)));
    let seed = node.peer;
    // The joiner needs many seconds to copy these.
    for number in 0..64 {
        node.put(&format!("/kv/other/{number}"), vec![7; 32 << 10]);
    }
    let joiner = cluster.add();
    joiner
        .options
        .arguments
        .extend(["--set", "transfer_rate=64KiB", "--weight", "10000"].map(String::from));
    joiner.launch(&Formation::Join(vec![seed]));
    cluster.nodes[0].wait_metric("torc_ring_changing", &[], |changing| changing > 0.0);
}

#[test]
fn self_signed_certificate_works_as_the_ca() {
    if lacks(&["openssl"]) {
        return;
    }
    let mut cluster = Cluster::empty(Options::default());
    let directory = cluster.folder().to_owned();
    for name in ["own", "other"] {
        let arguments = format!(
            "req -x509 -newkey rsa:2048 -nodes -keyout {name}.key -out {name}.pem -subj /CN=db \
             -addext subjectAltName=DNS:localhost"
        );
        let mut openssl = Command::new("openssl");
        let output = openssl
            .current_dir(&directory)
            .args(arguments.split(' '))
            .output();
        assert!(
            output.as_ref().is_ok_and(|it| it.status.success()),
            "{output:?}"
        );
    }
    let node = cluster.add();
    for (flag, file) in [("--tls-cert", "own.pem"), ("--tls-key", "own.key")] {
        let path = directory.join(file).display().to_string();
        node.options.arguments.extend([flag.to_owned(), path]);
    }
    node.launch(&Formation::Bootstrap);
    let port = node.http.port();
    let health = |host, ca| {
        run(
            &cluster,
            &format!("health --node https://{host}:{port} --ca {ca}"),
        )
    };
    wait::until("a verified connection", READY_MAX, || {
        match health("localhost", "own.pem") {
            (Some(0), _) => Ok(()),
            (_, text) => Err(text),
        }
    });
    for (host, ca) in [("127.0.0.1", "own.pem"), ("localhost", "other.pem")] {
        let (code, text) = health(host, ca);
        assert!(
            code == Some(3) && text.contains("invalid peer certificate"),
            "{text}"
        );
    }
}

#[test]
fn connection_error_names_the_context() {
    let cluster = Cluster::empty(Options::default());
    let (saved, other) = (ports::free(), ports::free());
    let added = run(
        &cluster,
        &format!("context add staging --node {saved} --admin {saved}"),
    );
    assert_eq!(added.0, Some(0), "{added:?}");
    for words in ["status", "get k"] {
        let (code, text) = run(&cluster, words);
        assert!(
            code == Some(3) && text.contains("context `staging`"),
            "{text}"
        );
    }
    let (code, text) = run(&cluster, &format!("status --admin {other}"));
    assert!(code == Some(3) && !text.contains("staging"), "{text}");
    // Saving a context checks its addresses without connecting.
    let added = run(&cluster, "context add balanced --node https://localhost");
    assert_eq!(added.0, Some(0), "{added:?}");
}
