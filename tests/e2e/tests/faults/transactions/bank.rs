//! Eight clients transfer between 20 accounts while nodes are killed, paused and partitioned and the ring changes.
//! Each fault hits one node; with `TORC_LONG=1`, every node ten times. A second test loses each of three regions.

use std::net::SocketAddr;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use torc_e2e::cluster::{Cluster, Formation, Node, Options, READY_MAX};
use torc_e2e::http::{self, HttpError, Request, Response};
use torc_e2e::linearize::check;
use torc_e2e::proxy::{Link, Network};
use torc_e2e::regions::Regions;
use torc_e2e::wait;
use torc_e2e::workload::{Load, Mix, Random, is_long, seed};

use super::{each, numbers, read, transaction, wait_until_settled};
use crate::settings::delay_detection;

const ACCOUNTS: usize = 20;
const OPENING_BALANCE: i64 = 10;
/// Two counters that change without a condition, which would hide a second application.
const COUNTERS: [usize; 2] = [ACCOUNTS, ACCOUNTS + 1];
/// Two flags, of which each client clears one only if the other is set. Write skew would clear both.
const FLAGS: [usize; 2] = [ACCOUNTS + 2, ACCOUNTS + 3];
const KEYS: usize = ACCOUNTS + 4;

#[derive(Default)]
struct Bank {
    nodes: Vec<SocketAddr>,
    /// The deadline of an ordinary request.
    deadline_seconds: u64,
    /// The sum of the acknowledged changes of each key.
    expected: [AtomicI64; KEYS],
    transfers: AtomicU64,
    audits: AtomicU64,
    flags_cleared: AtomicU64,
    unknown: AtomicU64,
    replayed: AtomicU64,
    stop: AtomicBool,
}

/// Stops the clients, also when the test or one of them panics.
struct StopOnDrop<'a>(&'a Bank);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stop.store(true, SeqCst);
    }
}

fn names(keys: impl IntoIterator<Item = usize>) -> Vec<String> {
    keys.into_iter().map(|key| key.to_string()).collect()
}

fn check_invariants(all: &[i64]) {
    let accounts = &all[..ACCOUNTS];
    let total = OPENING_BALANCE * (ACCOUNTS as u64).cast_signed();
    assert_eq!(accounts.iter().sum::<i64>(), total, "{all:?}");
    assert!(accounts.iter().all(|balance| *balance >= 0), "{all:?}");
    assert_eq!(all[COUNTERS[0]], all[COUNTERS[1]], "{all:?}");
    assert!(all[FLAGS[0]] + all[FLAGS[1]] >= 1, "write skew: {all:?}");
}

struct BankClient<'a> {
    bank: &'a Bank,
    random: Random,
}

impl BankClient<'_> {
    fn run(mut self) {
        let _stop = StopOnDrop(self.bank);
        while !self.bank.stop.load(SeqCst) {
            match self.random.below(8) {
                0 => self.audit(),
                1 => drop(self.commit(&COUNTERS.map(|key| (key, 1, None)))),
                2 | 3 => self.toggle_flag(),
                _ => self.transfer(),
            }
            // Leaves the nodes enough CPU to detect failures in time.
            thread::sleep(Duration::from_millis(50));
        }
    }

    fn send(&mut self, request: &Request) -> Result<Response, HttpError> {
        let nodes = &self.bank.nodes;
        let timeout = Duration::from_millis(self.bank.deadline_seconds * 1_500);
        http::send(nodes[self.random.below(nodes.len())], request, timeout)
    }

    fn snapshot(&mut self, keys: impl IntoIterator<Item = usize>) -> Option<Value> {
        let request = each("get", &names(keys)).header("x-torc-deadline", &self.bank.deadline());
        let response = self.send(&request).ok()?;
        (response.status == 200).then(|| response.json())
    }

    fn audit(&mut self) {
        if let Some(snapshot) = self.snapshot(0..KEYS) {
            check_invariants(&numbers(&snapshot));
            self.bank.audits.fetch_add(1, SeqCst);
        }
    }

    fn transfer(&mut self) {
        let from = self.random.below(ACCOUNTS);
        let to = (from + 1 + self.random.below(ACCOUNTS - 1)) % ACCOUNTS;
        let Some(snapshot) = self.snapshot([from]) else {
            return;
        };
        // Often the whole balance, so that a stale read would overdraw the account.
        let amount = numbers(&snapshot)[0].min([1, 5, 100][self.random.below(3)]);
        let etag = &snapshot["results"][0]["etag"];
        let mut changes = [(from, -amount, Some(etag)), (to, amount, None)];
        changes.rotate_left(self.random.below(2));
        let committed = self.commit(&changes);
        self.bank.transfers.fetch_add(committed.into(), SeqCst);
    }

    fn toggle_flag(&mut self) {
        let mut flags = FLAGS;
        flags.rotate_left(self.random.below(2));
        let Some(snapshot) = self.snapshot(flags) else {
            return;
        };
        let [own, other] = [0, 1].map(|at| Some(&snapshot["results"][at]["etag"]));
        match numbers(&snapshot)[..] {
            [1, 1] => {
                let cleared = self.commit(&[(flags[0], -1, own), (flags[1], 0, other)]);
                self.bank.flags_cleared.fetch_add(cleared.into(), SeqCst);
            }
            [0, 1] => drop(self.commit(&[(flags[0], 1, own)])),
            [1, 0] => {}
            _ => panic!("write skew: {snapshot}"),
        }
    }

    /// Adds to each key if it has the given ETag, and retries until the outcome is known. Adding 0 only checks.
    fn commit(&mut self, changes: &[(usize, i64, Option<&Value>)]) -> bool {
        let operation = |&(key, by, etag): &(usize, i64, Option<&Value>)| match etag {
            Some(etag) if by == 0 => {
                json!({"op": "check", "key": key.to_string(), "if_match": etag})
            }
            Some(etag) => json!({"op": "incr", "key": key.to_string(), "by": by, "if_match": etag}),
            None => json!({"op": "incr", "key": key.to_string(), "by": by}),
        };
        let name = self.random.next_u64().to_string();
        let request =
            transaction(&changes.iter().map(operation).collect()).header("idempotency-key", &name);
        let within = |deadline: &str| request.clone().header("x-torc-deadline", deadline);
        // Some deadlines are too short, so that many outcomes are unknown.
        let usual = &self.bank.deadline();
        let deadline = ["5ms", "20ms", usual, usual][self.random.below(4)];
        let status = match self.send(&within(deadline)) {
            Ok(response) if response.json()["outcome"] != "unknown" => {
                assert!(
                    [200, 404, 412, 503].contains(&response.status),
                    "{response:?}"
                );
                response.status
            }
            Err(error) if !error.may_have_had_effect() => return false,
            _ => self.retry(&within(usual)),
        };
        for &(key, by, _) in changes.iter().filter(|_| status == 200) {
            self.bank.expected[key].fetch_add(by, SeqCst);
        }
        status == 200
    }

    fn retry(&mut self, request: &Request) -> u16 {
        self.bank.unknown.fetch_add(1, SeqCst);
        let response = wait::until("the outcome of a retry", READY_MAX, || {
            match self.send(request) {
                Ok(response) if [200, 412].contains(&response.status) => Ok(response),
                other => Err(format!("{other:?}")),
            }
        });
        let is_replay = response.json()["replayed"] == true;
        self.bank.replayed.fetch_add(is_replay.into(), SeqCst);
        response.status
    }
}

impl Bank {
    fn deadline(&self) -> String {
        format!("{}s", self.deadline_seconds)
    }

    fn open(&self, cluster: &Cluster) {
        let accounts = (0..ACCOUNTS).map(|key| (key, OPENING_BALANCE));
        for (key, value) in accounts.chain(FLAGS.map(|key| (key, 1))) {
            cluster.nodes[0].put(&format!("/kv/b/{key}?deadline=20s"), value.to_string());
            self.expected[key].store(value, SeqCst);
        }
    }

    fn check_balances(&self, node: &Node) {
        let all = read(node, &names(0..KEYS));
        check_invariants(&all);
        let expected = self.expected.each_ref().map(|sum| sum.load(SeqCst));
        assert_eq!(all, expected, "a transaction was lost or applied twice");
    }

    fn wait_for_progress(&self, during: &str) {
        let counts = || [&self.transfers, &self.audits].map(|count| count.load(SeqCst));
        let before = counts();
        wait::until(&format!("transfers and audits {during}"), READY_MAX, || {
            assert!(!self.stop.load(SeqCst), "a client failed {during}");
            let now = counts();
            let is_enough = now[0] >= before[0] + 8 && now[1] >= before[1] + 2;
            is_enough
                .then_some(())
                .ok_or(format!("{before:?}, then {now:?}"))
        });
    }

    fn inject_faults(&self, cluster: &mut Cluster, network: &Network, round: usize) {
        let [paused, isolated, killed] = [0, 1, 2].map(|node| (node + round) % 3);
        self.wait_for_progress("without faults");
        cluster.nodes[paused].pause();
        self.wait_for_progress("while a node is paused");
        cluster.nodes[paused].resume();
        let cut = Link {
            cut: true,
            ..Link::default()
        };
        for other in 0..3 {
            network.set(isolated, other, cut);
            network.set(other, isolated, cut);
        }
        self.wait_for_progress("during a partition");
        network.set_all(Link::default());
        cluster.nodes[killed].kill();
        self.wait_for_progress("while a node is dead");
        cluster.nodes[killed].start(&Formation::Known);
    }
}

#[test]
fn transfers_apply_once_and_snapshots_add_up_under_faults() {
    let mut cluster = Cluster::empty(Options {
        config: Some("partition_bits = 4\n".to_owned()),
        ..Options::default()
    });
    let peers = [(); 4].map(|()| cluster.add().peer);
    let network = Network::start(&peers, seed());
    let fronts = [0, 1, 2, 3].map(|node| network.front(node));
    for (node, front) in cluster.nodes.iter_mut().zip(fronts) {
        let arguments = ["--advertise-peer".to_owned(), front.to_string()];
        node.options.arguments.extend(arguments);
    }
    let bank = &Bank {
        nodes: cluster.addresses(),
        deadline_seconds: 1,
        ..Bank::default()
    };
    let joiner = cluster.nodes.pop().expect("four nodes");
    cluster.form(&fronts);
    cluster.create_linearizable_bucket("b");
    bank.open(&cluster);

    thread::scope(|scope| {
        let (_stop, mut seeds) = (StopOnDrop(bank), Random(seed()));
        for _ in 0..8 {
            let random = Random(seeds.next_u64());
            scope.spawn(move || BankClient { bank, random }.run());
        }
        for round in 0..if is_long() { 30 } else { 1 } {
            bank.inject_faults(&mut cluster, &network, round);
        }
        cluster.nodes.push(joiner);
        cluster.nodes[3].start(&Formation::Join(fronts[..3].to_vec()));
        cluster.wait_members(4);
        cluster.nodes[1].assert_command("ring leave node-1 --yes --no-wait", 0, "");
        cluster.nodes[0].wait_exit(READY_MAX);
        bank.wait_for_progress("after the ring changes");
    });

    wait_until_settled(&cluster.nodes[1..]);
    bank.check_balances(&cluster.nodes[3]);
    let Bank {
        transfers,
        audits,
        flags_cleared,
        unknown,
        replayed,
        ..
    } = bank;
    eprintln!(
        "{transfers:?} transfers, {audits:?} audits, {flags_cleared:?} flags cleared, {unknown:?} unknown at first, {replayed:?} replayed"
    );
    assert!(
        unknown.load(SeqCst) > 0,
        "the faults caused no unknown outcome"
    );
    assert!(flags_cleared.load(SeqCst) > 0, "write skew was not tried");
}

#[test]
fn five_replicas_in_three_regions_survive_the_loss_of_each() {
    const REGIONS: [&str; 3] = ["eu", "us", "ap"];
    let mut regions = Regions::plan(&[("eu", 2), ("us", 2), ("ap", 1)], 20, 0);
    for node in &mut regions.cluster.nodes {
        delay_detection(&mut node.options);
    }
    regions.start(&REGIONS);
    let settings = r#"{"conflict":"linearizable","replicas":{"eu":2,"us":2,"ap":1}}"#;
    regions.put_bucket("b", settings);
    let bank = &Bank {
        nodes: regions.cluster.addresses(),
        deadline_seconds: 5,
        ..Bank::default()
    };
    bank.open(&regions.cluster);
    let mix = Mix {
        clients: 2,
        bucket: "b",
        keys: 2,
        get_query: "deadline=4s",
        put_query: "deadline=4s",
        pace: Duration::from_millis(200),
        ..Mix::default()
    };
    let registers = Load::start(&bank.nodes, &mix, seed());

    thread::scope(|scope| {
        let (_stop, mut seeds) = (StopOnDrop(bank), Random(seed()));
        for _ in 0..4 {
            let random = Random(seeds.next_u64());
            scope.spawn(move || BankClient { bank, random }.run());
        }
        for lost in REGIONS {
            regions.cut_off(lost);
            for survivor in REGIONS.into_iter().filter(|region| *region != lost) {
                let key = format!("/kv/b/{survivor}?deadline=20s");
                regions.nodes(survivor)[0].put(&key, lost);
            }
            bank.wait_for_progress(&format!("without {lost}"));
            regions.heal();
            regions.cluster.wait_members(5);
        }
    });

    registers.wait_for_total_successes(20);
    let seen = registers.finish_reading(&bank.nodes[4..]);
    if let Err(violation) = check(&seen.operations) {
        panic!("{violation}");
    }
    wait_until_settled(&regions.cluster.nodes);
    bank.check_balances(&regions.cluster.nodes[4]);
    assert!(
        bank.unknown.load(SeqCst) > 0,
        "the faults caused no unknown outcome"
    );
}
