//! Busy clients lose no command to frozen and cut-off processes. The tests in `node/src/node/tests` have the single cases.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;
use std::time::Duration;

use torc_e2e::cluster::READY_MAX;
use torc_e2e::proxy::{Link, Network};
use torc_e2e::redis::Client;
use torc_e2e::wait;
use torc_e2e::workload::seed;

use super::{DEFAULT_DEADLINE, Nodes};

/// Attempts time out quickly, and no node is marked down.
const HASTY: &str = "deadline = \"500ms\"\ngossip.interval = \"5s\"";

fn start(size: usize, config: &str) -> (Nodes, Network) {
    let mut nodes = Nodes::plan(size, config, "redis,default");
    let peers: Vec<_> = nodes.cluster.nodes.iter().map(|it| it.peer).collect();
    let network = Network::start(&peers, seed());
    let fronts: Vec<_> = (0..size).map(|node| network.front(node)).collect();
    for (node, front) in nodes.cluster.nodes.iter_mut().zip(&fronts) {
        let argument = format!("--advertise-peer={front}");
        node.options.arguments.push(argument);
    }
    nodes.cluster.form(&fronts);
    (nodes, network)
}

fn cut_off(nodes: &Nodes, network: &Network, node: usize) {
    let cut = Link {
        cut: true,
        ..Link::default()
    };
    for other in (0..nodes.resp.len()).filter(|&it| it != node) {
        network.set(node, other, cut);
        network.set(other, node, cut);
    }
}

pub(super) struct SetOnDrop<'a>(pub(super) &'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

mod heavy {
    use super::*;

    #[test]
    fn stalls_lose_and_repeat_no_command() {
        let (nodes, network) = start(4, HASTY);
        let (stop, rounds) = (AtomicBool::new(false), [0; 6].map(AtomicUsize::new));
        let work = |id: usize| {
            let mut client = nodes.client();
            while !stop.load(SeqCst) {
                let n = rounds[id].fetch_add(1, SeqCst) + 1;
                client.expect(&format!(
                    "INCR n{id} => :{n}
                    LPUSH new{id} {n} => :1
                    BLMOVE new{id} taken{id} LEFT LEFT 0 => {n}
                    BRPOP taken{id} 0 => [taken{id} {n}]"
                ));
            }
        };
        let await_progress = || {
            for round in &rounds {
                let goal = round.load(SeqCst) + 2;
                wait::until("two more rounds", READY_MAX, || {
                    (round.load(SeqCst) >= goal).then_some(()).ok_or(goal)
                });
            }
        };
        thread::scope(|scope| {
            let _stop = SetOnDrop(&stop);
            for id in 0..rounds.len() {
                scope.spawn(move || work(id));
            }
            for (node, freezes) in [(0, true), (0, false), (1, true), (0, true)] {
                await_progress();
                if freezes {
                    nodes.cluster.nodes[node].pause();
                } else {
                    cut_off(&nodes, &network, node);
                }
                thread::sleep(Duration::from_millis(1_500));
                nodes.cluster.nodes[node].resume();
                network.set_all(Link::default());
            }
            await_progress();
        });
    }
}

mod long {
    use torc_e2e::cluster::Formation;
    use torc_e2e::ports;

    use super::super::clients::{APP_REQUIREMENTS, pytest_command};
    use super::super::nginx;
    use super::*;

    /// Longer than `deadline`, and shorter than the timeouts after which the clients close their connections.
    const FAULT: Duration = Duration::from_secs(3);
    /// Nginx uses a node again after 5 s.
    const CALM: Duration = Duration::from_secs(6);

    /// Runs a test of `apps/test_faults.py` behind Nginx, while each of five nodes in turn is disturbed.
    fn run_workers(test: &str, disturb: impl Fn(&mut Nodes, &Network, usize)) {
        let ((mut nodes, network), address) = (start(5, DEFAULT_DEADLINE), ports::free());
        let _nginx = nginx::start(&nodes, &address.to_string());
        wait::until("Nginx", READY_MAX, || Client::try_connect(address));
        let directory = nodes.cluster.folder().to_owned();
        let test = format!("apps/test_faults.py::{test}");
        let mut pytest = pytest_command(&[address], &test, APP_REQUIREMENTS);
        pytest.arg("-rP").env("TORC_TEST_DIR", &directory);
        let mut pytest = pytest.spawn().expect("run pytest");
        wait::slowly_until("the workers", 10 * READY_MAX, || {
            assert_eq!(pytest.try_wait().expect("a child"), None);
            directory.join("ready").metadata()
        });
        for node in 0..nodes.resp.len() {
            disturb(&mut nodes, &network, node);
            thread::sleep(CALM);
        }
        std::fs::write(directory.join("done"), "").expect("write");
        assert!(pytest.wait().expect("a child").success());
    }

    #[test]
    fn workers_lose_no_job_to_freezes_cuts_and_restarts() {
        run_workers("test_stalls", |nodes, network, node| {
            nodes.cluster.nodes[node].pause();
            thread::sleep(FAULT);
            nodes.cluster.nodes[node].resume();
            thread::sleep(FAULT);
            cut_off(nodes, network, node);
            thread::sleep(FAULT);
            network.set_all(Link::default());
            thread::sleep(CALM);
            nodes.cluster.nodes[node].stop();
            nodes.cluster.nodes[node].start(&Formation::Known);
        });
    }

    #[test]
    fn reliable_queues_lose_no_job_to_kills_and_long_cuts() {
        run_workers("test_kills", |nodes, network, node| {
            nodes.cluster.nodes[node].kill();
            thread::sleep(FAULT);
            nodes.cluster.nodes[node].start(&Formation::Known);
            thread::sleep(CALM);
            cut_off(nodes, network, (node + 2) % nodes.resp.len());
            thread::sleep(4 * FAULT);
            network.set_all(Link::default());
        });
    }
}
