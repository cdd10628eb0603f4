//! The rules and dashboards in `docker/`. promtool checks them, and every query runs against a real Prometheus that
//! scrapes a degraded cluster. An empty result is an error, because it indicates a renamed metric or a missing label.

mod alerts;
mod buckets;
mod grafana;
mod queries;
mod side;
mod site;

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use serde_json::Value;
use torc_e2e::cluster::{Cluster, Formation, Options, REQUEST_MAX};
use torc_e2e::http::{Connection, Request};
use torc_e2e::services::beside::{Autoscaler, Worker};
use torc_e2e::services::program;
use torc_e2e::services::prometheus::{Prometheus, Scraped, files};
use torc_e2e::workload::{Load, Mix, seed};
use torc_e2e::{ports, wait};

use queries::{Query, dashboard_queries, docker, selectors};
use side::SideServices;

/// The number of large values. Together they exceed a node's memtable.
const LARGE_VALUES: usize = 40;
/// The timeout for every query to return data: a few scrapes on a possibly busy machine.
const FOUND_MAX: Duration = Duration::from_secs(120);

fn run(mut command: Command) {
    let output = command
        .output()
        .unwrap_or_else(|error| panic!("run {command:?}: {error}"));
    assert!(
        output.status.success(),
        "{command:?} exited with {}\n{}{}",
        output.status,
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr)
    );
}

#[test]
fn the_tests_of_the_rules_pass() {
    if torc_e2e::lacks(&["promtool"]) {
        return;
    }
    let mut rules = Command::new(program("promtool"));
    rules.args(["test", "rules"]).args(files("tests"));
    run(rules);
}

#[test]
fn promtool_accepts_the_rules_and_each_alert_has_a_test() {
    if torc_e2e::lacks(&["promtool"]) {
        return;
    }
    let mut check = Command::new(program("promtool"));
    check
        .args(["check", "config"])
        .arg(docker().join("prometheus/prometheus.yml"));
    run(check);
    // An alert without a test would go unnoticed when it stops working.
    let tests: String = files("tests")
        .iter()
        .map(|path| fs::read_to_string(path).expect("read"))
        .collect();
    for path in files("rules") {
        let text = fs::read_to_string(path).expect("read");
        for alert in text
            .lines()
            .filter_map(|line| line.trim().strip_prefix("- alert: "))
        {
            assert!(
                tests.contains(&format!("alertname: {alert}\n")),
                "{alert} has no test"
            );
        }
    }
}

#[test]
fn dashboards_match_their_generator() {
    let mut check = Command::new(program("python3"));
    check
        .arg(docker().join("grafana/dashboards.py"))
        .arg("--check");
    run(check);
}

/// Returns the queries that must return data: panel queries, the output of recording rules, and the input series of
/// alerts, because an alert returns nothing while the cluster is healthy.
fn expected(rules: &[Value]) -> Vec<Query> {
    let mut all = dashboard_queries();
    for rule in rules {
        let name = rule["name"].as_str().expect("a name");
        let expression = rule["query"].as_str().expect("a query");
        let origin = format!("rule {name}");
        if rule["type"] == "recording" {
            all.push(Query {
                origin,
                expression: name.to_owned(),
            });
        } else {
            let series = selectors(expression);
            assert!(!series.is_empty(), "{name} reads no series: {expression}");
            all.extend(series.into_iter().map(|expression| Query {
                origin: origin.clone(),
                expression,
            }));
        }
    }
    // Only a node with --tls-cert exports it; `cluster/certificates.rs` checks that.
    all.retain(|query| query.expression != "torc_https_certificate_seconds_left");
    all
}

/// Starts a node of another cluster with a certificate from the same CA. It is refused at the hello.
fn foreign_node(cluster: &Cluster) -> Cluster {
    let mut foreign = Cluster::empty(Options::default());
    foreign.use_pki_of(cluster);
    let node = foreign.add();
    node.start(&Formation::Bootstrap);
    node.stop();
    node.launch(&Formation::Join(vec![cluster.nodes[0].peer]));
    foreign
}

/// Adds a member without replicas in a second region. Only a cluster with regions exports the region series.
fn add_region(cluster: &mut Cluster) {
    let contact = Formation::Join(vec![cluster.nodes[0].peer]);
    let node = cluster.add();
    let arguments = ["--region", "far"].map(str::to_owned);
    node.options.arguments.extend(arguments);
    node.launch(&contact);
    cluster.wait_members(cluster.nodes.len());
}

/// Opens more concurrent watches than `limits.requests` allows, so that some are refused.
fn too_many_watches(node: SocketAddr, count: usize) -> Vec<Connection> {
    let request = Request::get("/kv/default/watched?wait=60s").header("If-None-Match", "\"none\"");
    (0..count)
        .map(|_| {
            let mut connection = Connection::open(node, REQUEST_MAX).expect("connect");
            connection.send(&request.encode()).expect("send");
            connection
        })
        .collect()
}

#[test]
fn every_query_returns_data_from_a_live_cluster() {
    if torc_e2e::lacks(&["prometheus", "redis-server", "rabbitmq-server"]) {
        return;
    }
    let side = SideServices::start();
    let mut cluster = Cluster::start(
        3,
        Options {
            // Low limits, so that hints are dropped as soon as a node is down, some requests are refused, and reads
            // reach SST files.
            config: Some(
                "[hints]\nbytes_per_target = \"16KiB\"\n[limits]\nrequests = 32\n\
                 [storage]\nwrite_buffer = \"1MiB\"\n"
                    .to_owned()
                    + &side.settings(),
            ),
            ..Options::default()
        },
    );
    add_region(&mut cluster);
    cluster.nodes[0].assert_command("bucket update default --quota 1GiB", 0, "");
    // The report of a continuous backup's round. The node lowers its time to the present.
    let point = Request::new("POST", "/backup")
        .header("Content-Type", "application/json")
        .body(format!(
            r#"{{"buckets":["default"],"point_ms":{0},"verified_ms":{0},"every_ms":60000}}"#,
            u64::MAX
        ));
    let reported =
        torc_e2e::http::send(cluster.nodes[0].admin, &point, REQUEST_MAX).expect("a response");
    assert!(reported.status < 300, "{}", reported.text());
    let admins: Vec<_> = cluster.nodes.iter().map(|node| node.admin).collect();
    let [worker, autoscaler] = [ports::free(), ports::free()];
    let prometheus = Prometheus::start(&Scraped {
        nodes: admins.clone(),
        workers: vec![worker],
        autoscaler: vec![autoscaler],
    });
    let config = fs::read_to_string(cluster.folder().join("torc.toml")).expect("read");
    let (directory, nodes) = (cluster.folder(), cluster.addresses());
    let _worker = Worker::launch(worker, directory, &config, &nodes, &[]);
    let _autoscaler = Autoscaler::launch(autoscaler, directory, &admins, prometheus.address);
    let rules = prometheus.rules();
    let queries = expected(&rules);
    assert!(
        queries.len() > 60 && rules.len() > 20,
        "{} queries, {} rules",
        queries.len(),
        rules.len()
    );

    let mix = Mix {
        clients: 4,
        keys: 200,
        prefix: "metrics-",
        timeout: Duration::from_secs(10),
        pace: Duration::from_millis(15),
        ..Mix::default()
    };
    let load = Load::start(&cluster.addresses()[..2], &mix, seed());
    // Write more than the memtable holds. The reads below then use SST files and the block cache.
    let large = |number| format!("/kv/default/large-{number}");
    for number in 0..LARGE_VALUES {
        cluster.nodes[0].put(&large(number), vec![b'x'; 64 << 10]);
    }
    let _foreign = foreign_node(&cluster);
    let _watches = too_many_watches(cluster.nodes[0].http, 100);
    cluster.nodes[2].kill();

    let mut pending = queries.clone();
    let scrape_interval = Duration::from_secs(1);
    let outcome = wait::try_every(
        scrape_interval,
        "every query to return data",
        FOUND_MAX,
        || {
            side::use_queue_and_cache(&cluster.nodes[0]);
            // One replica is dead, so this creates the series of quorum failures.
            let _ = cluster.nodes[0].ask(&Request::put("/kv/default/all?w=all", "v"));
            let listed =
                cluster.nodes[0].ask(&Request::get("/kv/default?prefix=metrics-&limit=10"));
            let listed = listed.map(|response| response.status);
            for number in 0..LARGE_VALUES {
                let _ = cluster.nodes[0].ask(&Request::get(&large(number)));
            }
            pending.retain(|query| prometheus.finds(&query.expression).is_err());
            if pending.is_empty() {
                Ok(())
            } else {
                Err(format!("{} pending, listing: {listed:?}", pending.len()))
            }
        },
    );
    load.finish();
    let broken: Vec<_> = pending
        .iter()
        .map(|query| {
            let found = prometheus.finds(&query.expression);
            format!("{}: {}\n    {found:?}", query.origin, query.expression)
        })
        .collect();
    assert!(
        outcome.is_ok(),
        "{outcome:?}; these return no data:\n{}",
        broken.join("\n")
    );
    for rule in prometheus.rules() {
        assert_eq!(rule["health"], "ok", "{rule}");
    }
    eprintln!("{} queries returned data", queries.len());
}

#[test]
fn compose_mounts_what_prometheus_reads() {
    // The configuration refers to its rules by relative paths, so Compose must mount them there.
    let compose = fs::read_to_string(docker().join("compose.yaml")).expect("read");
    for (from, to) in [
        (
            "./prometheus/prometheus.yml",
            "/etc/prometheus/prometheus.yml",
        ),
        ("./prometheus/rules", "/etc/prometheus/rules"),
        ("./grafana/dashboards", "/var/lib/grafana-dashboards"),
    ] {
        assert!(
            compose.contains(&format!("{from}:{to}:ro")),
            "{from} is not mounted at {to}"
        );
        assert!(
            docker().join(Path::new(from)).exists(),
            "{from} does not exist"
        );
    }
}
