//! Each side service is killed in turn while clients read and write keys on the nodes. No operation fails, and
//! everything catches up automatically when the service returns.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use torc_e2e::cluster::{Node, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::services::beside::Autoscaler;
use torc_e2e::services::prometheus::{Prometheus, Scraped};
use torc_e2e::services::redis::Redis;
use torc_e2e::workload::{Load, Mix, is_long, seed};
use torc_e2e::{ports, wait};

use super::support::{Platform, PlatformOptions, WAIT_MAX};
use crate::queue::writes::queue_survives_a_killed_broker;

/// The workload. Its deadlines allow for a busy machine, so that only the loss of a service can cause a failure.
const MIX: Mix = Mix {
    clients: 3,
    bucket: "default",
    operations_max: 1_000_000,
    keys: 20,
    prefix: "q-",
    puts: 40,
    deletes: 5,
    get_query: "r=quorum&deadline=20s",
    put_query: "w=quorum&deadline=20s",
    timeout: Duration::from_secs(30),
    pace: Duration::from_millis(10),
    rate: 0,
    one_clock: true,
};

/// Returns the number of operations that must succeed during each outage.
fn outage_operations() -> usize {
    if is_long() { 200 } else { 30 }
}

struct Clients {
    quorum: Load,
    /// A workload whose reads the cache may serve.
    cached: Load,
}

impl Clients {
    fn start(platform: &Platform) -> Self {
        let nodes = platform.cluster.addresses();
        let quorum = Mix {
            pace: if is_long() { MIX.pace } else { MIX.pace * 6 },
            ..MIX
        };
        let cached = Mix {
            prefix: "c-",
            get_query: "r=one&deadline=20s",
            ..quorum
        };
        Self {
            quorum: Load::start(&nodes, &quorum, seed()),
            cached: Load::start(&nodes, &cached, seed()),
        }
    }

    /// Waits for [`outage_operations`] more operations, and asserts that none failed.
    #[track_caller]
    fn assert_progress(&self, phase: &str) {
        for load in [&self.quorum, &self.cached] {
            let target = load.operations_so_far() + outage_operations();
            wait::until(&format!("operations {phase}"), READY_MAX * 4, || match load
                .operations_so_far()
            {
                now if now >= target => Ok(()),
                now => Err(format!("{now} of {target}")),
            });
            assert_eq!(load.failures_so_far(), 0, "operations failed {phase}");
        }
    }

    fn finish(self) {
        for load in [self.quorum, self.cached] {
            let seen = load.finish();
            let first = seen.failures.first();
            assert_eq!(seen.failures_count, 0, "{first:?}");
            eprintln!("{} operations, none failed", seen.succeeded());
        }
    }
}

/// Sends an asynchronous write to a node, and retries until it is accepted, because the node may just have lost its
/// broker. Returns the write's status URL.
fn enqueue(node: &Node, key: &str, value: &str) -> String {
    let request =
        Request::put(&format!("/kv/default/{key}"), value).header("prefer", "respond-async");
    wait::until(&format!("{key} to be accepted"), WAIT_MAX, || {
        let response = node.ask(&request)?;
        match (response.status, response.header("location")) {
            (202, Some(location)) => Ok(location.to_owned()),
            _ => Err(response.text()),
        }
    })
}

/// Waits until a cacheable read returns `value` on every node.
#[track_caller]
fn wait_seen(platform: &Platform, key: &str, value: &str) {
    for node in &platform.cluster.nodes {
        let what = format!("{key} to be {value} on {}", node.name);
        wait::until(&what, WAIT_MAX, || {
            match node.get(&format!("/kv/default/{key}?r=one")) {
                Some(found) if found == value.as_bytes() => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
}

fn nginx(platform: &mut Platform, clients: &Clients) {
    platform.nginx.kill();
    clients.assert_progress("without Nginx");
    platform.nginx.restart();
    let response = platform.ask(&Request::put("/kv/default/through", "again"));
    assert_eq!(response.status, 204, "{}", response.text());
}

fn worker(platform: &mut Platform, clients: &Clients) {
    if let Some(worker) = &mut platform.worker {
        worker.service.kill();
    }
    let writes: Vec<_> = (0..20)
        .map(|number| enqueue(&platform.cluster.nodes[0], &format!("w-{number}"), "queued"))
        .collect();
    clients.assert_progress("without a worker");
    platform.start_worker();
    for write in &writes {
        platform.wait_state(write, "applied");
    }
}

fn broker(platform: &mut Platform, clients: &Clients) {
    let node = &platform.cluster.nodes[0];
    let worker = platform.worker.as_ref().expect("a worker");
    let mut writes = vec![enqueue(node, "b-before", "1")];
    queue_survives_a_killed_broker(&mut platform.rabbit, node, worker, || {
        clients.assert_progress("without a broker");
        writes.push(enqueue(node, "b-meanwhile", "1"));
    });
    writes.push(enqueue(node, "b-after", "1"));
    for write in writes {
        platform.wait_state(&write, "applied");
    }
}

/// Kills the master, so that another server takes over, and then kills all servers.
fn redis(platform: &mut Platform, clients: &Clients) {
    let node = |platform: &Platform, value: &'static str| {
        platform.cluster.nodes[0].put("/kv/default/cached", value);
    };
    node(platform, "1");
    let master = platform.redis.master_port();
    let at = platform
        .redis
        .servers
        .iter()
        .position(|server| Some(server.address.port()) == master)
        .unwrap_or_else(|| panic!("no master: {master:?}"));
    platform.redis.servers[at].service.kill();
    node(platform, "2");
    clients.assert_progress("without the cache's master");
    platform.wait_connected();
    wait_seen(platform, "cached", "2");
    for server in &mut platform.redis.servers {
        server.service.kill();
    }
    node(platform, "3");
    clients.assert_progress("without the cache");
    wait_seen(platform, "cached", "3");
    // The servers restart empty and in their original configuration. The sentinels then reassign their roles.
    let directory = platform.cluster.folder().to_owned();
    for at in 0..platform.redis.servers.len() {
        let address = platform.redis.servers[at].address;
        platform.redis.servers[at] = Redis::start_at(&directory, address, None);
    }
    platform.wait_connected();
    wait::until("the cache to serve reads again", WAIT_MAX, || {
        let before = platform.hits();
        clients.assert_progress("with the cache again");
        if platform.hits() > before {
            Ok(())
        } else {
            Err("no hits")
        }
    });
    wait_seen(platform, "cached", "3");
}

fn sentinels(platform: &mut Platform, clients: &Clients) {
    platform.redis.kill_sentinels();
    clients.assert_progress("without the sentinels");
    platform.redis.restart_sentinels();
    platform.wait_connected();
}

/// Prometheus, and the autoscaler that acts on its metrics.
struct Monitoring {
    prometheus: Prometheus,
    autoscaler: Autoscaler,
    admins: Vec<SocketAddr>,
}

/// Returns a query that matches once all three nodes were scraped after `moment`, in Unix seconds.
fn scraped_after(moment: u64) -> String {
    format!("count(timestamp(up{{job=\"torc\"}} == 1) > {moment}) == 3")
}

fn now() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_secs())
}

impl Monitoring {
    fn start(platform: &Platform) -> Self {
        let admins: Vec<_> = platform
            .cluster
            .nodes
            .iter()
            .map(|node| node.admin)
            .collect();
        let prometheus = Prometheus::start(&Scraped {
            nodes: admins.clone(),
            ..Scraped::default()
        });
        let directory = platform.cluster.folder();
        let autoscaler = Autoscaler::launch(ports::free(), directory, &admins, prometheus.address);
        let monitoring = Self {
            prometheus,
            autoscaler,
            admins,
        };
        monitoring.wait_scraped(now());
        monitoring.autoscaler.wait_ready();
        monitoring
    }

    fn wait_scraped(&self, after: u64) {
        let query = scraped_after(after);
        wait::slowly_until("metrics of each node", WAIT_MAX, || {
            self.prometheus.finds(&query)
        });
    }
}

/// Restarts Prometheus. Earlier samples must survive, and scraping must resume.
fn prometheus(monitoring: &mut Monitoring, clients: &Clients) {
    let before = now();
    monitoring.wait_scraped(before);
    let seen = now();
    monitoring.prometheus.kill();
    clients.assert_progress("without Prometheus");
    monitoring.autoscaler.wait_down("Prometheus");
    monitoring.prometheus.restart();
    monitoring.wait_scraped(now());
    monitoring.autoscaler.wait_ready();
    let earlier = format!("count(up{{job=\"torc\"}} @ {seen} == 1) == 3");
    wait::until("earlier metrics", WAIT_MAX, || {
        monitoring.prometheus.finds(&earlier)
    });
}

fn autoscaler(platform: &Platform, monitoring: &mut Monitoring, clients: &Clients) {
    monitoring.autoscaler.service.kill();
    clients.assert_progress("without the autoscaler");
    let (directory, at) = (platform.cluster.folder(), monitoring.autoscaler.http);
    let prometheus_address = monitoring.prometheus.address;
    monitoring.autoscaler =
        Autoscaler::launch(at, directory, &monitoring.admins, prometheus_address);
    monitoring.autoscaler.wait_ready();
}

#[test]
fn killing_any_side_service_fails_no_operation() {
    if torc_e2e::lacks(&["nginx", "redis-sentinel", "rabbitmq-server", "prometheus"]) {
        return;
    }
    let mut platform = Platform::start(&PlatformOptions {
        cache: "ttl = \"2s\"",
        brokers: 3,
    });
    platform.start_worker();
    let mut monitoring = Monitoring::start(&platform);
    let clients = Clients::start(&platform);
    clients.assert_progress("with everything");
    prometheus(&mut monitoring, &clients);
    autoscaler(&platform, &mut monitoring, &clients);
    sentinels(&mut platform, &clients);
    nginx(&mut platform, &clients);
    worker(&mut platform, &clients);
    broker(&mut platform, &clients);
    redis(&mut platform, &clients);
    clients.finish();
}
