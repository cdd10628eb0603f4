//! Chaos tests: under load, nodes crash, pause, lose links, run out of disk space and see their clocks jump. The
//! recorded history is then checked.
//!
//! `make chaos` sets `CHAOS_SECONDS` (default 120, divided between the two networks) and `CHAOS_SEED`. Without them,
//! each fault is injected once, for its minimum duration; `TORC_LONG=1` injects faults for 25 s. One cluster runs in
//! network namespaces, where the kernel cuts the links. The other runs on loopback, behind proxies that also delay,
//! drop, duplicate and reorder datagrams. Its long form has five nodes, and so more nodes than replicas.

mod faults;
mod net;

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use torc_e2e::cluster::{Cluster, Node, READY_MAX};
use torc_e2e::http::Request;
use torc_e2e::linearize::{Checked, check};
use torc_e2e::netns::Netns;
use torc_e2e::proxy::Network;
use torc_e2e::shim::Clock;
use torc_e2e::tmpfs::Tmpfs;
use torc_e2e::workload::{Load, Mix, Random, Seen, is_long};
use torc_e2e::{history, netns, wait};

use self::faults::{ALL_FAULTS, Fault, inject};
use self::net::{Net, place_behind_proxies, place_in_namespaces};
use crate::settings::options_for;

const DISK_MEBIBYTES: u32 = 256;
/// A small memtable and reserve, so that the small disk holds a store and can be filled.
const CONFIG: &str = "[storage]\nwrite_buffer = \"4MiB\"\nreserve = \"24MiB\"\n";
/// Timeout for recovery after the last fault: hint delivery, backoffs and clock corrections.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(90);

/// A cluster, its fault injectors and its load.
struct Scenario {
    cluster: Cluster,
    net: Net,
    clocks: Vec<Clock>,
    /// The third node's disk, if mounting is allowed.
    disk: Option<Tmpfs>,
    load: Option<Load>,
    random: Random,
    /// Whether faults last for a random time, instead of their minimum.
    long: bool,
}

impl Scenario {
    fn load(&self) -> &Load {
        self.load.as_ref().expect("the load runs until the end")
    }

    /// Returns how long a fault lasts.
    fn fault_duration(&mut self, from_ms: u64, to_ms: u64) -> Duration {
        let extra_ms = self.random.below((to_ms - from_ms) as usize) as u64;
        Duration::from_millis(from_ms + if self.long { extra_ms } else { 0 })
    }
}

#[test]
fn a_cluster_in_network_namespaces_keeps_its_promises_through_chaos() {
    if let Err(reason) = netns::available() {
        torc_e2e::skip(reason);
        return;
    }
    let (seed, time) = settings();
    let network = Netns::lay(3).unwrap_or_else(|error| panic!("create the network: {error}"));
    run("namespaces", Net::Namespaces(network), "fsync", seed, time);
}

#[test]
fn a_cluster_behind_bad_links_keeps_its_promises_through_chaos() {
    let (seed, time) = settings();
    run("proxies", Net::Proxies(None), "os", seed, time);
}

/// Returns the seed (`CHAOS_SEED`, else `TORC_SEED`) and the duration of the faults on each network, which is
/// zero in the short form.
fn settings() -> (u64, Duration) {
    let number = |name: &str| -> Option<u64> { std::env::var(name).ok()?.parse().ok() };
    let seed = number("CHAOS_SEED").unwrap_or_else(torc_e2e::workload::seed);
    let default = if is_long() { 25 } else { 0 };
    let seconds = number("CHAOS_SECONDS").map_or(default, |all| (all / 2).max(10));
    (seed, Duration::from_secs(seconds))
}

fn start(net: Net, durability: &'static str, seed: u64, long: bool) -> Scenario {
    let mut cluster = Cluster::empty(options_for(long, durability, CONFIG));
    let disk = Tmpfs::mount_or_skip(DISK_MEBIBYTES);
    let size = match net {
        Net::Proxies(_) if long => 5,
        _ => 3,
    };
    for number in 0..size {
        let name = format!("node-{}", number + 1);
        match &disk {
            Some(disk) if number == 2 => cluster.add_in(&name, &disk.path().join("data")),
            _ => cluster.add(),
        };
    }
    let clocks: Vec<Clock> = (1..=size)
        .map(|number| {
            let path = cluster.folder().join(format!("clock-{number}"));
            Clock::in_file(path).unwrap_or_else(|error| panic!("create a clock: {error}"))
        })
        .collect();
    for (node, clock) in cluster.nodes.iter_mut().zip(&clocks) {
        node.options.environment.extend(clock.environment());
    }
    let net = match net {
        Net::Namespaces(network) => place_in_namespaces(&mut cluster, network),
        Net::Proxies(_) => place_behind_proxies(&mut cluster, seed),
    };
    let peers = net.peers(&cluster);
    cluster.form(&peers);
    Scenario {
        cluster,
        net,
        clocks,
        disk,
        load: None,
        random: Random(seed),
        long,
    }
}

fn run(name: &str, net: Net, durability: &'static str, seed: u64, time: Duration) {
    eprintln!(
        "chaos in {name}: CHAOS_SEED={seed}, at least {} s of faults",
        time.as_secs()
    );
    let mut scenario = start(net, durability, seed, !time.is_zero());
    let mix = Mix {
        clients: 10,
        operations_max: usize::MAX,
        keys: 8,
        get_query: "r=quorum&deadline=1s",
        put_query: "w=quorum&deadline=1s",
        timeout: Duration::from_millis(1_500),
        pace: Duration::from_millis(match time.as_secs() {
            0 => 30,
            1..=60 => 2,
            _ => 6,
        }),
        one_clock: false,
        ..Mix::default()
    };
    let addresses = scenario.cluster.addresses();
    scenario.load = Some(Load::start(&addresses, &mix, seed));
    scenario.load().wait_for_successes(100);
    let mut injected: BTreeMap<Fault, u32> = BTreeMap::new();
    let began = Instant::now();
    for number in 0.. {
        if began.elapsed() >= time && number >= ALL_FAULTS.len() {
            break;
        }
        // Each kind once, then at random.
        let random_fault = ALL_FAULTS[scenario.random.below(ALL_FAULTS.len())];
        let fault = ALL_FAULTS.get(number).copied().unwrap_or(random_fault);
        if inject(&mut scenario, fault) {
            *injected.entry(fault).or_default() += 1;
        }
        if scenario.long {
            thread::sleep(Duration::from_millis(400));
        } else {
            scenario.load().wait_for_successes(50);
        }
    }
    scenario.load().wait_for_total_successes(500);
    settle(&scenario);
    assert_hint_counts_add_up(&mut scenario);
    let load = scenario.load.take().expect("the load runs until the end");
    let seen = load.finish_reading(&addresses);
    wait_for_convergence(&scenario, &mix);
    let checked = check_history(&scenario, &seen, seed);
    eprintln!("chaos in {name}, CHAOS_SEED={seed}:");
    eprintln!("  faults      {injected:?}");
    if let Net::Proxies(Some(network)) = &scenario.net {
        eprintln!("  datagrams   {:?}", Network::passed(network));
    }
    eprintln!(
        "  operations  {} ({} succeeded, {} failed or unknown)",
        seen.operations.len(),
        seen.succeeded(),
        seen.failures_count
    );
    eprintln!(
        "  verdict     linearizable over {} keys, nothing acknowledged lost, hints add up, replicas agree",
        checked.keys
    );
}

/// Waits until all nodes are back and all hints are delivered.
fn settle(scenario: &Scenario) {
    let size = scenario.cluster.nodes.len();
    scenario.cluster.wait_members(size);
    for node in &scenario.cluster.nodes {
        let what = format!("the hints of {} to be delivered", node.name);
        wait::slowly_until(&what, SETTLE_TIMEOUT, || match waiting(node) {
            Ok(0.0) => Ok(()),
            Ok(some) => Err(format!("{some} waiting")),
            Err(error) => Err(error),
        });
    }
}

fn waiting(node: &Node) -> Result<f64, String> {
    let value = node.metric("torc_hints_waiting", &[])?;
    Ok(value.unwrap_or_default())
}

/// Returns a node's hint counts since its start: stored, delivered, dropped and waiting.
fn hint_counts(node: &Node) -> Result<[f64; 4], String> {
    let names = [
        "torc_hints_stored_total",
        "torc_hints_delivered_total",
        "torc_hints_dropped_total",
        "torc_hints_waiting",
    ];
    let mut values = [0.0; 4];
    for (value, name) in values.iter_mut().zip(names) {
        *value = node.metric(name, &[])?.unwrap_or_default();
    }
    Ok(values)
}

/// Checks that stored = delivered + dropped + waiting hints. Counters reset at each restart, so those of the chaos
/// phase cannot be used. Instead, starting with no waiting hints, this kills and restarts one more node and checks
/// the counters of the others.
fn assert_hint_counts_add_up(scenario: &mut Scenario) {
    let before: Vec<[f64; 4]> = scenario.cluster.nodes[..2]
        .iter()
        .map(hint_counts_at_rest)
        .collect();
    scenario.cluster.nodes[2].kill();
    wait::slowly_until("a hint for the dead node", SETTLE_TIMEOUT, || {
        for (node, before) in scenario.cluster.nodes.iter().zip(&before) {
            if node.metric("torc_hints_stored_total", &[])? > Some(before[0]) {
                return Ok(());
            }
        }
        Err("no hint was stored".to_owned())
    });
    scenario
        .load()
        .wait_for_successes(if scenario.long { 2_000 } else { 100 });
    scenario.cluster.nodes[2].start(&torc_e2e::cluster::Formation::Known);
    settle(scenario);
    let mut stored_by_all = 0.0;
    for (node, before) in scenario.cluster.nodes.iter().zip(before) {
        let what = format!("the hints of {} to add up", node.name);
        stored_by_all += wait::slowly_until(&what, READY_MAX, || {
            let now = hint_counts(node)?;
            let [stored, delivered, dropped, waiting] =
                [0, 1, 2, 3].map(|at: usize| now[at] - before[at]);
            if (stored - delivered - dropped - waiting).abs() < 0.5 {
                return Ok(stored);
            }
            Err(format!(
                "{stored} stored, {delivered} delivered, {dropped} dropped, {waiting} waiting"
            ))
        });
    }
    assert!(
        stored_by_all > 0.0,
        "a node was dead under load, but no hint was stored for it"
    );
}

/// Returns the hint counts once no hint waits and two readings agree. Each count comes from a scrape of its own,
/// so while hints flow they describe different moments.
fn hint_counts_at_rest(node: &Node) -> [f64; 4] {
    let mut previous = None;
    let what = format!("the hints of {} to be at rest", node.name);
    wait::slowly_until(&what, SETTLE_TIMEOUT, || {
        let counts = hint_counts(node)?;
        let is_unchanged = previous.replace(counts) == Some(counts);
        if is_unchanged && counts[3] < 0.5 {
            Ok(counts)
        } else {
            Err(format!("{counts:?}"))
        }
    })
}

/// Waits until all replicas of every key agree.
fn wait_for_convergence(scenario: &Scenario, mix: &Mix) {
    for key in mix.keys() {
        let what = format!("all replicas of {key} to agree");
        wait::until(&what, SETTLE_TIMEOUT, || {
            let read = |node: &Node, r: &str| {
                let response = node.ask(&Request::get(&format!("/kv/default/{key}?r={r}")))?;
                match response.status {
                    200 | 404 => Ok((response.status, response.body)),
                    status => Err(format!("{status} from {}", node.name)),
                }
            };
            let newest = read(&scenario.cluster.nodes[0], "all")?;
            for node in &scenario.cluster.nodes {
                let local = read(node, "one")?;
                if local != newest {
                    return Err(format!("{local:?} on {}, {newest:?} with r=all", node.name));
                }
            }
            Ok(())
        });
    }
}

fn check_history(scenario: &Scenario, seen: &Seen, seed: u64) -> Checked {
    match check(&seen.operations) {
        Ok(checked) => checked,
        Err(violation) => {
            let path = scenario.cluster.folder().join("history.txt");
            let dumped = history::dump(&seen.operations, &path);
            panic!(
                "CHAOS_SEED={seed}: {violation}\nthe whole history: {} ({dumped:?})",
                path.display()
            );
        }
    }
}
