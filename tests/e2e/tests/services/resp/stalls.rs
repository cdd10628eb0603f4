//! Clients wait through frozen and cut-off nodes, and get the true outcome of each command.

use std::net::Shutdown;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;
use std::time::Duration;

use torc_e2e::cluster::READY_MAX;
use torc_e2e::proxy::{Link, Network};
use torc_e2e::wait;
use torc_e2e::workload::seed;

use super::Nodes;
use super::client::{Client, Reply};

/// Attempts time out quickly, and no node is marked down.
const HASTY: &str = "deadline = \"500ms\"\ngossip.interval = \"5s\"";
const RETRIES: &str = "torc_resp_retries_total";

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

fn send(nodes: &Nodes, lines: &str) -> Client {
    let mut client = nodes.client();
    client.send(format!("{lines}\n").as_bytes()).expect("send");
    client
}

fn texts(replies: &[Reply]) -> String {
    let texts: Vec<_> = replies.iter().map(Reply::text).collect();
    texts.join(" ")
}

#[test]
fn every_kind_of_command_waits_for_a_quorum() {
    let (nodes, network) = start(3, HASTY);
    let mut client = nodes.client();
    client.expect("SET text a => +OK\nRPUSH jobs 1 => :1\nRPUSH kept 1 => :1");
    client.expect("SELECT 1 => +OK\nSET old a => +OK\nSELECT 0 => +OK");
    cut_off(&nodes, &network, 0);
    let cases = [
        ("GET text\nSTRLEN text", "a :1"),
        ("MGET text none", "[a $-1]"),
        ("INCR n", ":1"),
        ("SET lock me NX", "+OK"),
        ("INCR m\nINCR m\nINCR m\nGET m", ":1 :2 :3 3"),
        ("BRPOP jobs 0.1", "[jobs 1]"),
        ("BRPOP none 0.1", "*-1"),
        ("EVAL \"return redis.call('incr', 'e')\" 0", ":1"),
        ("MULTI\nRPUSH list a\nEXEC", "+OK +QUEUED [:1]"),
        ("WATCH w\nMULTI\nINCR w\nEXEC", "+OK +OK +QUEUED [:1]"),
        ("KEYS tex*", "[text]"),
        ("SELECT 1\nSET a 1\nDEL old\nGET a", "+OK +OK :1 1"),
        ("SELECT 5\nINCR n", "+OK :1"),
    ];
    let mut clients = cases.map(|(lines, _)| send(&nodes, lines));
    // Its first attempt cannot read `none`, and there must be no second one.
    drop(send(&nodes, "BRPOP none kept 0"));
    nodes.cluster.nodes[0].wait_metric(RETRIES, &[], |it| it >= 30.0);
    network.set_all(Link::default());
    for ((lines, expected), client) in cases.iter().zip(&mut clients) {
        let replies = lines.lines().map(|_| client.receive().expect("a reply"));
        assert_eq!(texts(&replies.collect::<Vec<_>>()), *expected, "{lines}");
    }
    client.expect("MGET n m e w => [1 3 1 1]\nLLEN kept => :1");
}

#[test]
fn pipeline_is_not_repeated_after_its_client_has_left() {
    let (nodes, network) = start(3, HASTY);
    nodes.client().expect("RPUSH jobs 1 2 => :2");
    cut_off(&nodes, &network, 0);
    let departed = send(&nodes, "LPOP jobs\nLLEN none\nLPOP jobs\nLLEN none");
    let stream = departed.drained_stream().expect("no reply");
    stream.shutdown(Shutdown::Write).expect("close");
    nodes.cluster.nodes[0].wait_metric(RETRIES, &[], |it| it >= 1.0);
    network.set_all(Link::default());
    let replies = departed.rest();
    assert_eq!(replies.matches("-TRYAGAIN").count(), 4, "{replies}");
    nodes.client().expect("LLEN jobs => :2");
}

#[test]
fn pipeline_without_time_left_is_repeated_only_for_a_connected_client() {
    let (nodes, network) = start(3, &format!("deadline_max = \"500ms\"\n{HASTY}"));
    nodes.client().expect("INCR n => :1");
    cut_off(&nodes, &network, 0);
    // The first read uses up the time. An increment's outcome is unknown only if it has run alone.
    let lines = "GET none\nINCR n\nLLEN none\nINCR n\nLLEN none";
    let departed = send(&nodes, lines);
    let stream = departed.drained_stream().expect("no reply");
    stream.shutdown(Shutdown::Write).expect("close");
    let replies = departed.rest();
    assert_eq!(replies.matches("-TRYAGAIN").count(), 5, "{replies}");

    let mut connected = send(&nodes, lines);
    let replies = [(); 2].map(|()| connected.receive().expect("a reply").text());
    assert!(replies[1].starts_with("-UNKNOWN"), "{replies:?}");
}

#[test]
fn error_codes_are_the_last_resort() {
    let (nodes, network) = start(3, &format!("deadline_max = \"2s\"\n{HASTY}"));
    nodes.client().expect("RPUSH jobs 1 => :1");
    cut_off(&nodes, &network, 0);
    // The pop cannot read `none`, so it writes nothing and its outcome is never in doubt.
    let (mut pop, mut client) = (send(&nodes, "BRPOP none jobs 1"), nodes.client());
    client.expect("GET n => -TRYAGAIN...\nINCR n => -UNKNOWN...");
    network.set_all(Link::default());
    assert_eq!(pop.receive().expect("a reply").text(), "[jobs 1]");
}

#[test]
fn cut_off_node_keeps_only_the_connections_that_write() {
    let (nodes, network) = start(3, "");
    cut_off(&nodes, &network, 0);
    let writes = ["INCR n", "HSET taken job 1"].map(|it| send(&nodes, it));
    let others = ["GET n", "BRPOP jobs 0"].map(|it| send(&nodes, it));
    assert_eq!(others.map(Client::rest), ["", ""]);
    network.set_all(Link::default());
    let replies = writes.map(|mut it| it.receive().expect("a reply"));
    assert_eq!(texts(&replies), ":1 :1");
    Client::connect(nodes.resp[1]).expect("GET n => 1");
}

#[test]
fn resumed_node_catches_up_with_the_cluster() {
    let nodes = Nodes::with_buckets(3, "", "redis");
    let (frozen, mut other) = (&nodes.cluster.nodes[0], Client::connect(nodes.resp[1]));
    let mut subscriber = nodes.client();
    subscriber.expect("SUBSCRIBE news => [subscribe news :1]");
    frozen.pause();
    for number in 0..10 {
        other.expect(&format!("PUBLISH news {number} => :..."));
        thread::sleep(Duration::from_millis(300));
    }
    // A signal takes effect with a delay. By now, the node cannot read this before it resumes.
    let abandoned = send(&nodes, "SET lock stale");
    let stream = abandoned.drained_stream().expect("no reply");
    stream.shutdown(Shutdown::Write).expect("close");
    other.expect("SET lock new NX => +OK\nSELECT 7 => +OK\nSET k v => +OK");
    let mut counter = send(&nodes, "SELECT 7\nDBSIZE");
    frozen.resume();
    let reply = abandoned.rest();
    assert!(reply.starts_with("-TRYAGAIN"), "{reply}");
    other.expect("SELECT 0 => +OK\nGET lock => new");
    let replies = [(); 2].map(|()| counter.receive().expect("a reply"));
    assert_eq!(texts(&replies), "+OK :1");
    for number in 0..10 {
        let message = subscriber.receive().expect("a message").text();
        assert_eq!(message, format!("[message news {number}]"));
    }
}

mod heavy {
    use super::*;

    struct SetOnDrop<'a>(&'a AtomicBool);

    impl Drop for SetOnDrop<'_> {
        fn drop(&mut self) {
            self.0.store(true, SeqCst);
        }
    }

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
        let ((mut nodes, network), address) = (start(5, ""), ports::free());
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
