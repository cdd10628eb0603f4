//! Blocking commands, pub/sub, queues and locks across nodes.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Mutex;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::thread;
use std::time::Duration;

use torc_e2e::cluster::{Formation, READY_MAX};
use torc_e2e::redis::{Client, Reply};
use torc_e2e::wait;
use torc_e2e::workload::{Random, seed};

use super::{DEFAULT_DEADLINE, Nodes};

const RELEASE: &str =
    "if redis.call('get', KEYS[1]) == ARGV[1] then redis.call('del', KEYS[1]) end return 1";

fn wait_blocked(client: &mut Client, count: usize) {
    wait::until("the blocked clients", READY_MAX, || {
        let info = client.inline("INFO clients").text();
        info.contains(&format!("blocked_clients:{count}"))
            .then_some(())
            .ok_or(info)
    });
}

#[track_caller]
fn next(client: &mut Client) -> String {
    client.receive().expect("a reply").text()
}

#[test]
fn waiters_and_subscribers_hear_of_other_nodes() {
    let nodes = Nodes::start(2, "");
    let (mut near, mut far) = (nodes.client(), Client::connect(nodes.resp[1]));
    let cases = [
        ("BLPOP none list 0", "RPUSH list a => :1", "[list a]"),
        ("BZPOPMAX zset 0", "ZADD zset 1 a 2 b => :2", "[zset b 2]"),
        (
            "XREAD BLOCK 0 STREAMS x $",
            "XADD x 1-1 a b => 1-1",
            "[[x [[1-1 [a b]]]]]",
        ),
        (
            "BLMOVE list done LEFT LEFT 0",
            r#"EVAL "return redis.call('rpush', 'list', 'b')" 0 => :1"#,
            "b",
        ),
    ];
    for (command, write, reply) in cases {
        let mut waiter = nodes.client();
        waiter
            .send(format!("{command}\r\n").as_bytes())
            .expect("send");
        wait_blocked(&mut near, 1);
        far.expect(write);
        assert_eq!(next(&mut waiter), reply);
    }

    // A client that has left takes nothing.
    let mut waiter = nodes.client();
    waiter.send(b"BLPOP list 0\r\n").expect("send");
    wait_blocked(&mut near, 1);
    drop(waiter);
    wait_blocked(&mut near, 0);
    far.expect(
        "RPUSH list c => :1\nSCRIPT LOAD \"return 1\" => e0e1f9fabfc9d4800c877a703b823ac0578ff8db",
    );
    near.expect(
        "BLPOP list 0 => [list c]
        BLPOP list 0.01 => *-1
        EVALSHA e0e1f9fabfc9d4800c877a703b823ac0578ff8db 0 => :1
        SUBSCRIBE news => [subscribe news :1]
        PSUBSCRIBE n* => [psubscribe n* :2]",
    );
    far.expect(
        "PUBSUB NUMSUB news => [news :1]
        PUBLISH news 1 => :2
        MULTI => +OK
        PUBLISH notes 2 => +QUEUED
        EXEC => [:1]",
    );
    for message in [
        "[message news 1]",
        "[pmessage n* news 1]",
        "[pmessage n* notes 2]",
    ] {
        assert_eq!(next(&mut near), message);
    }
}

#[test]
fn subscriptions_to_keyspace_notifications_are_refused_or_reported() {
    let nodes = Nodes::start(1, "");
    let (node, mut client) = (&nodes.cluster.nodes[0], nodes.client());
    client.expect(
        "CONFIG SET notify-keyspace-events KEA => -...
        PSUBSCRIBE __keyspace*:traefik* => -LIMIT torc sends no keyspace notifications...
        SUBSCRIBE __keyevent@0__:del => [subscribe __keyevent@0__:del :1]",
    );
    node.wait_command("status", "waits for keyspace notifications");
    node.wait_log(0, "torc sends no keyspace notifications");
    nodes.client().expect("PUBLISH __keyevent@0__:del k => :1");
    assert_eq!(next(&mut client), "[message __keyevent@0__:del k]");
    drop(client);
    node.wait_metric(
        "torc_finding",
        &[("kind", "keyspace-notifications")],
        |it| it == 0.0,
    );
}

#[derive(Default)]
struct Load {
    jobs: AtomicU64,
    pushed: Mutex<BTreeSet<String>>,
    /// The jobs that a worker has got from `BLMOVE`.
    taken: Mutex<BTreeSet<String>>,
    is_locked: AtomicBool,
    locks: AtomicU64,
    stop: AtomicBool,
}

struct StopOnDrop<'a>(&'a Load);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stop.store(true, SeqCst);
    }
}

impl Load {
    fn run(&self, nodes: &[SocketAddr], id: u64) {
        let mut random = Random(seed() ^ id);
        while !self.stop.load(SeqCst) {
            let client = Client::try_connect(nodes[random.below(nodes.len())]);
            if client.and_then(|it| self.run_round(it, id)).is_err() {
                thread::sleep(Duration::from_millis(20));
            }
        }
    }

    fn run_round(&self, mut client: Client, id: u64) -> io::Result<()> {
        let mut call = |line: &str| Ok::<_, io::Error>(client.try_pipeline(&[line])?.remove(0));
        match id % 3 {
            0 => {
                let job = format!("job{}", self.jobs.fetch_add(1, SeqCst));
                if call(&format!("RPUSH jobs {job}"))?.text().starts_with(':') {
                    self.pushed.lock().expect("no panic").insert(job);
                }
            }
            1 => {
                if let Reply::Blob(_, job) = call("BLMOVE jobs taken LEFT RIGHT 0.2")? {
                    let is_new = self.taken.lock().expect("no panic").insert(job.clone());
                    assert!(is_new, "{job} was popped twice");
                }
            }
            _ => {
                // This also releases a lock whose `SET` had an unknown outcome.
                call(&format!("EVAL \"{RELEASE}\" 1 lock {id}"))?;
                if call(&format!("SET lock {id} NX"))?.text() == "+OK" {
                    assert!(
                        !self.is_locked.swap(true, SeqCst),
                        "the lock has two holders"
                    );
                    thread::sleep(Duration::from_millis(5));
                    self.is_locked.store(false, SeqCst);
                    self.locks.fetch_add(1, SeqCst);
                }
            }
        }
        Ok(())
    }

    fn wait_for_progress(&self) {
        let counts = || {
            [
                self.taken.lock().expect("no panic").len() as u64,
                self.locks.load(SeqCst),
            ]
        };
        let goals = counts().map(|count| count + 20);
        wait::until("more jobs and locks", 2 * READY_MAX, || {
            let counts = counts();
            (counts[0] >= goals[0] && counts[1] >= goals[1])
                .then_some(())
                .ok_or(format!("{counts:?}"))
        });
    }
}

mod heavy {
    use super::*;

    #[test]
    fn killed_nodes_lose_no_job_and_give_no_lock_twice() {
        let Nodes { mut cluster, resp } = Nodes::start(
            3,
            &format!("collection_page_bytes = \"256B\"\n{DEFAULT_DEADLINE}"),
        );
        let kills = if std::env::var_os("TORC_LONG").is_some() {
            30
        } else {
            3
        };
        let load = Load::default();
        thread::scope(|scope| {
            let _stop = StopOnDrop(&load);
            for id in 0..6 {
                let (load, resp) = (&load, &resp);
                scope.spawn(move || load.run(resp, id));
            }
            for victim in (0..3).cycle().take(kills) {
                load.wait_for_progress();
                cluster.nodes[victim].kill();
                load.wait_for_progress();
                cluster.nodes[victim].start(&Formation::Known);
            }
        });
        let lists = wait::until("the final lists", READY_MAX, || {
            let lines = ["MULTI", "LRANGE jobs 0 -1", "LRANGE taken 0 -1", "EXEC"];
            match Client::connect(resp[0])
                .try_pipeline(&lines)
                .expect("replies")
                .pop()
            {
                Some(Reply::List(_, lists)) => Ok(lists),
                other => Err(format!("{other:?}")),
            }
        });
        let mut stored = BTreeSet::new();
        for job in lists.iter().flat_map(Reply::items) {
            assert!(stored.insert(job.text()), "{job:?} is stored twice");
        }
        let pushed = load.pushed.lock().expect("no panic");
        assert_eq!(pushed.difference(&stored).next(), None);
        let moved = lists[1].items().iter().map(Reply::text).collect();
        assert_eq!(
            load.taken
                .lock()
                .expect("no panic")
                .difference(&moved)
                .next(),
            None
        );
    }
}
