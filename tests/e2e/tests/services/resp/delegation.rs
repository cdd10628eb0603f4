//! Commands on busy keys run on one node. Their clients notice nothing, even if that node fails.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::thread;

use serde_json::json;
use torc_e2e::cluster::READY_MAX;
use torc_e2e::redis::Client;
use torc_e2e::wait;

use super::access::{create_token, require_tokens};
use super::{DEFAULT_DEADLINE, Nodes};

const STEPS: &str = "torc_consensus_steps_total";
const DELEGATED: [(&str, &str); 1] = [("step", "delegated")];
/// Adds a job under the prefix in its argument, and returns the job's number.
const ENQUEUE: &str =
    "local id = redis.call('INCR', KEYS[1]) redis.call('HSET', ARGV[1] .. id, 'id', id) return id";

struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, SeqCst);
    }
}

fn enqueue(client: &mut Client, prefix: &str) -> String {
    client
        .call(&["EVAL", ENQUEUE, "1", "app/id", prefix])
        .text()
}

/// Has the clients enqueue jobs while `meanwhile` runs, which gets a function that waits for further jobs. Asserts that
/// each number was returned exactly once, beginning with `first`, and returns the next.
fn while_busy(clients: Vec<Client>, first: usize, meanwhile: impl FnOnce(&dyn Fn())) -> usize {
    let (stop, count) = (AtomicBool::new(false), AtomicUsize::new(0));
    let work = |mut client| {
        let mut numbers = Vec::<usize>::new();
        while !stop.load(SeqCst) {
            let reply = enqueue(&mut client, "app/job");
            numbers.push(reply[1..].parse().expect(&reply));
            count.fetch_add(1, SeqCst);
        }
        numbers
    };
    let mut numbers: Vec<_> = thread::scope(|scope| {
        let stopper = SetOnDrop(&stop);
        let workers: Vec<_> = clients
            .into_iter()
            .map(|it| scope.spawn(move || work(it)))
            .collect();
        meanwhile(&|| {
            let goal = count.load(SeqCst) + 100;
            wait::until("more jobs", READY_MAX, || {
                (count.load(SeqCst) >= goal).then_some(()).ok_or(goal)
            });
        });
        drop(stopper);
        workers
            .into_iter()
            .flat_map(|it| it.join().expect("no error"))
            .collect()
    });
    numbers.sort_unstable();
    let next = first + numbers.len();
    assert_eq!(numbers, (first..next).collect::<Vec<_>>());
    next
}

/// Waits until all nodes but one delegate, and returns that one.
fn find_home(nodes: &Nodes) -> usize {
    wait::until("one home", READY_MAX, || {
        let delegated = |at: usize| {
            nodes.cluster.nodes[at]
                .metric(STEPS, &DELEGATED)
                .expect("metrics")
        };
        let homes: Vec<_> = (0..nodes.resp.len())
            .filter(|&at| delegated(at) < Some(20.0))
            .collect();
        <[_; 1]>::try_from(homes)
            .map(|[home]| home)
            .map_err(|it| format!("{it:?}"))
    })
}

#[test]
fn clients_of_other_nodes_get_true_replies_when_the_home_is_frozen_or_killed() {
    let mut nodes = Nodes::with_buckets(4, &format!("shards = 1\n{DEFAULT_DEADLINE}"), "redis");
    let connect = |all: &[_]| all.repeat(3).into_iter().map(Client::connect).collect();
    let mut home = 0;
    let next = while_busy(connect(&nodes.resp), 1, |_| home = find_home(&nodes));
    nodes.resp.remove(home);
    let next = while_busy(connect(&nodes.resp), next, |await_jobs| {
        let home = &mut nodes.cluster.nodes[home];
        await_jobs();
        home.pause();
        await_jobs();
        home.resume();
        await_jobs();
        await_jobs();
        home.kill();
        await_jobs();
    });
    nodes.client().expect(&format!("DBSIZE => :{next}"));
}

#[test]
fn delegated_commands_keep_their_permissions_protocol_and_effects() {
    let nodes = Nodes::with_buckets(3, "shards = 1", "redis");
    let connect = |address, token: &str| {
        let mut client = Client::connect(address);
        wait::until("the token", READY_MAX, || {
            let reply = client.inline(&format!("AUTH {token}")).text();
            (reply == "+OK").then_some(()).ok_or(reply)
        });
        client
    };
    let (all, mut home) = (nodes.resp.repeat(2).into_iter(), 0);
    let next = while_busy(all.clone().map(Client::connect).collect(), 1, |_| {
        home = find_home(&nodes);
    });
    let root = require_tokens(&nodes.cluster.nodes[0]);
    let scope = json!({"name": "app", "role": "write", "bucket": "redis", "prefix": "app/"});
    let app = create_token(&nodes.cluster.nodes[0], &root, &scope);
    let [mut client, mut subscriber] = [1, 2].map(|it| connect(nodes.resp[(home + it) % 3], &app));
    subscriber.expect("SUBSCRIBE app/news => [subscribe app/news :1]");
    while_busy(
        all.map(|it| connect(it, &root)).collect(),
        next,
        |await_jobs| {
            await_jobs();
            assert!(enqueue(&mut client, "secret").starts_with("-NOPERM"));
            let mut run = |commands: &[&str]| {
                let lines = [&["MULTI", "PERSIST app/id"], commands, &["EXEC"]].concat();
                client
                    .try_pipeline(&lines)
                    .expect("replies")
                    .pop()
                    .expect("a reply")
                    .text()
            };
            assert_eq!(
                run(&["ZINCRBY app/z 1.5 m", "SET app/s v NX PX 99000"]),
                "[:0 1.5 +OK]"
            );
            assert!(run(&["LPOP app/z"]).starts_with("[:0 -WRONGTYPE"));
            assert_eq!(run(&["PUBLISH app/news hello"]), "[:0 :1]");
            // This reply is too long to come from the home, and the increment must still happen once.
            assert!(run(&["SETRANGE app/s 20000 x", "GET app/s", "INCR app/n"]).ends_with("x :1]"));
            client.expect(
                "HELLO 3 => [server redis...
            MULTI => +OK
            PERSIST app/id => +QUEUED
            ZRANGE app/z 0 0 WITHSCORES => +QUEUED
            EXEC => [:0 [[m ,1.5]]]",
            );
        },
    );
    assert_eq!(
        subscriber.receive().expect("a message").text(),
        "[message app/news hello]"
    );
}
