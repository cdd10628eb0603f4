//! Causes each event in the table of `docs/guides/alerts.md`, and compares Prometheus's alerts with its row.

use std::collections::BTreeSet;
use std::fs;
use std::time::{Duration, Instant};

use torc_e2e::cluster::Formation;
use torc_e2e::http::Request;
use torc_e2e::proxy::Link;
use torc_e2e::wait;
use torc_e2e::workload::is_long;

use super::queries::docker;
use super::site::{KEY, NODES, Site};

/// These tickets also report a test machine that is starved or whose disk fills, so any row may raise them.
const HOST_ALERTS: [&str; 3] = ["TorcDiskFilling", "TorcDiskSlow", "TorcSlow"];
const FIRING: &str = r#"ALERTS{alertstate="firing"}"#;

/// The name of a row, how to cause its event, and how to end it.
type Event = (&'static str, fn(&mut Site), fn(&mut Site));

const EVENTS: &[Event] = &[
    ("One node is cut off", cut_off_node, heal),
    ("One link is cut", |it| it.cut(1, 2), heal),
    ("Rolling restart", rolling_restart, |_| {}),
    ("Two nodes of one zone die", |it| kill(it, &[1, 4]), restart),
    (
        "Two nodes of different zones die",
        kill_two_replicas,
        restart,
    ),
    (
        "A disk hangs",
        |it| fs::write(&it.disk_switch, "").expect("write"),
        |it| fs::remove_file(&it.disk_switch).expect("remove"),
    ),
    ("A bucket reaches its quota", fill_quota, |it| {
        run(it, "bucket delete small --yes");
    }),
    ("The queue has no worker", stop_worker, restart_worker),
    ("The broker has a memory alarm", memory_alarm, |it| {
        it.rabbit.control(0, "set_vm_memory_high_watermark 0.4");
    }),
    ("A node joins", join, |_| {}),
];

const LONG_EVENTS: &[Event] = &[
    ("One node dies", |it| kill(it, &[2]), restart),
    ("The broker stops", stop_broker, |it| it.rabbit.restart(0)),
    (
        "The worker reaches no node",
        |it| it.restart_worker(&[torc_e2e::ports::free()]),
        restart_worker,
    ),
    ("The network is slow", slow_network, heal),
    ("Most nodes die", |it| kill(it, &[1, 2, 4, 5]), restart),
    ("Every node dies", |it| it.cluster.kill_all(), restart),
];

/// The factor by which the rules' durations are shortened.
fn speedup() -> u64 {
    if is_long() { 5 } else { 20 }
}

/// Waits for at most 40 minutes of the rules' time.
#[track_caller]
fn until(what: &str, check: impl FnMut() -> Result<(), String>) {
    let timeout = Duration::from_secs(2_400 / speedup());
    if let Err(error) = wait::try_every(Duration::from_millis(500), what, timeout, check) {
        panic!("{error}");
    }
}

#[track_caller]
fn wait_query(site: &Site, query: &str) {
    until(query, || site.prometheus.finds(query));
}

fn run(site: &Site, command: &str) {
    site.cluster.nodes[0].assert_command(command, 0, "");
}

fn heal(site: &mut Site) {
    site.network.set_all(Link::default());
}

fn restart(site: &mut Site) {
    site.cluster.restart_all();
}

fn kill(site: &mut Site, nodes: &[usize]) {
    for &node in nodes {
        site.cluster.nodes[node].kill();
    }
}

fn kill_two_replicas(site: &mut Site) {
    let mut replicas = site.cluster.replicas_of("default", KEY);
    // The first node serves the client.
    replicas.retain(|&node| node != 0);
    kill(site, &replicas[..2]);
}

/// Cuts off a node that then takes over the audit of collections. The node that has already run it would wait an hour.
fn cut_off_node(site: &mut Site) {
    wait_query(site, "torc_background_ops_total > 0");
    let has_audited = |at: usize| {
        let count = site.cluster.nodes[at].metric("torc_background_ops_total", &[]);
        count.expect("metrics").is_some_and(|it| it > 0.0)
    };
    let node = (1..NODES).find(|at| !has_audited(*at));
    let node = node.expect("only one node audits a bucket");
    for other in (0..NODES).filter(|at| *at != node) {
        site.cut(node, other);
    }
    // Its own scans fail, which concerns no client.
    wait_query(
        site,
        r#"torc_background_ops_total{outcome=~"quorum|unavailable"}"#,
    );
    wait_query(site, "job:torc_nodes_dead:max == 1");
}

fn rolling_restart(site: &mut Site) {
    for at in 0..NODES {
        let witness = usize::from(at == 0);
        site.send_client_to(witness);
        let nodes = &mut site.cluster.nodes;
        let check = format!("status --safe-to-stop {}", nodes[at].name);
        nodes[witness].wait_command(&check, "is safe to stop");
        nodes[at].stop();
        nodes[at].start(&Formation::Known);
    }
}

fn join(site: &mut Site) {
    let mut node = site.spare.take().expect("one join");
    node.launch(&Formation::Join(vec![site.network.front(0)]));
    site.cluster.nodes.push(node);
    let admins: Vec<_> = site.cluster.nodes.iter().map(|it| it.admin).collect();
    site.prometheus.set_nodes(&admins);
    site.cluster.wait_members(NODES + 1);
    wait_query(site, &format!("count(torc_ready == 1) > {NODES}"));
}

fn fill_quota(site: &mut Site) {
    run(site, "bucket create small --quota 100KiB");
    site.cluster.nodes[0].put("/kv/small/k", vec![b'x'; 98 << 10]);
}

/// Asks a node without clients, which must know of the fault too.
fn assert_degraded(site: &Site, reason: &str) {
    let node = &site.cluster.nodes[3];
    node.wait_command("status", reason);
    node.assert_command("status --check", 1, "degraded");
    until("the queue to be unhealthy", || {
        let health = node.ask(&Request::get("/health"))?.json();
        let is_reported =
            health["status"] == "degraded" && health["components"]["queue"]["status"] != "ok";
        is_reported.then_some(()).ok_or(health.to_string())
    });
}

fn stop_worker(site: &mut Site) {
    site.worker.service.stop();
    assert_degraded(site, "no worker, so accepted writes are not applied");
}

fn restart_worker(site: &mut Site) {
    site.restart_worker(&site.cluster.addresses());
}

fn memory_alarm(site: &mut Site) {
    site.rabbit.control(0, "set_vm_memory_high_watermark 0");
    assert_degraded(site, "memory or disk alarm");
}

fn stop_broker(site: &mut Site) {
    site.rabbit.stop(0);
    assert_degraded(site, "reaches no queue broker");
}

fn slow_network(site: &mut Site) {
    site.network.set_all(Link {
        delay_us: 250_000,
        ..Link::default()
    });
    let slow = r#"alertname="TorcSlow", alertstate="firing", op=~"transact|scan|redis_write""#;
    wait_query(site, &format!("count(ALERTS{{{slow}}}) == 3"));
}

/// A row of the manual's table.
struct Row {
    event: String,
    pages: BTreeSet<String>,
    tickets: BTreeSet<String>,
    /// Tickets that depend on how long the event lasts.
    later: BTreeSet<String>,
}

fn rows() -> Vec<Row> {
    let manual = fs::read_to_string(docker().join("../docs/guides/alerts.md")).expect("read");
    let lines = manual.lines().filter(|it| it.starts_with("| ")).skip(1);
    let parse = |line: &str| {
        let cells: Vec<_> = line.split('|').map(str::trim).collect();
        let names = |at: usize| {
            cells[at]
                .split('`')
                .skip(1)
                .step_by(2)
                .map(str::to_owned)
                .collect()
        };
        Row {
            event: cells[1].to_owned(),
            pages: names(2),
            tickets: names(3),
            later: names(4),
        }
    };
    lines.map(parse).collect()
}

impl Row {
    fn allows_ticket(&self, name: &str) -> bool {
        self.tickets.contains(name) || self.later.contains(name) || HOST_ALERTS.contains(&name)
    }

    /// Waits until its alerts fire, and no other is about to.
    fn wait_for_alerts(&self, site: &Site) {
        until(&format!("the alerts of {:?}", self.event), || {
            let [firing, active] =
                [FIRING, "ALERTS"].map(|it| site.prometheus.labels(it, "alertname"));
            let is_exact = firing.is_superset(&(&self.pages | &self.tickets))
                && active
                    .iter()
                    .all(|it| self.pages.contains(it) || self.allows_ticket(it));
            is_exact
                .then_some(())
                .ok_or(format!("{firing:?} of {active:?} are firing"))
        });
    }

    /// Compares all alerts that have fired since `began` with this row.
    fn check_history(&self, site: &Site, began: Instant) -> Result<(), String> {
        let [pages, tickets] = ["page", "ticket"].map(|severity| {
            let millis = began.elapsed().as_millis();
            let query = format!(r#"last_over_time(ALERTS{{alertstate="firing", severity="{severity}"}}[{millis}ms])"#);
            site.prometheus.labels(&query, "alertname")
        });
        let seen = format!("{}: pages {pages:?}, tickets {tickets:?}", self.event);
        eprintln!("{seen}, after {:.0?}", began.elapsed());
        let is_exact = pages == self.pages && tickets.iter().all(|it| self.allows_ticket(it));
        is_exact.then_some(()).ok_or(seen)
    }
}

/// Waits until the cluster is healthy and scraped, and no alert is pending or firing.
fn wait_quiet(site: &Site) {
    site.cluster.nodes[0].wait_command("status --check", "healthy");
    wait_query(
        site,
        &format!("count(torc_ready == 1) == {}", site.cluster.nodes.len()),
    );
    let query = format!(
        r#"last_over_time(ALERTS{{alertname!~"{}"}}[2s])"#,
        HOST_ALERTS.join("|")
    );
    until("all alerts to end", || {
        let active = site.prometheus.labels(&query, "alertname");
        active.is_empty().then_some(()).ok_or(format!("{active:?}"))
    });
}

#[test]
fn each_event_raises_exactly_the_alerts_in_the_manual() {
    if torc_e2e::lacks(&["prometheus", "rabbitmq-server"]) {
        return;
    }
    let rows = rows();
    assert_eq!(rows.len(), EVENTS.len() + LONG_EVENTS.len());
    let mut site = Site::start(speedup());
    for op in ["put", "get", "scan", "transact", "redis_write"] {
        wait_query(
            &site,
            &format!(r#"job_op:torc_latency_seconds:p99_rate5m{{op="{op}"}}"#),
        );
    }
    wait_quiet(&site);
    let mut wrong = Vec::new();
    for (event, cause, end) in EVENTS
        .iter()
        .chain(LONG_EVENTS.iter().filter(|_| is_long()))
    {
        let row = rows.iter().find(|it| it.event == *event).expect(event);
        let began = Instant::now();
        cause(&mut site);
        row.wait_for_alerts(&site);
        end(&mut site);
        wait_quiet(&site);
        wrong.extend(row.check_history(&site, began).err());
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}
