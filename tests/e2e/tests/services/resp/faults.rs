//! Counters, transactions and pipelined reads while nodes are killed.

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

/// The increments of one counter.
#[derive(Default)]
struct Counter {
    /// The values that acknowledged increments produced.
    acknowledged: Mutex<BTreeSet<u64>>,
    unknown: AtomicU64,
}

impl Counter {
    /// Records an increment that produced `value` if its reply is a success.
    fn record(
        &self,
        reply: io::Result<Reply>,
        value: impl Fn(&Reply) -> Option<u64>,
    ) -> io::Result<()> {
        let reply = reply.inspect_err(|_| {
            self.unknown.fetch_add(1, SeqCst);
        })?;
        let text = reply.text();
        if let Some(value) = value(&reply) {
            let is_new = self.acknowledged.lock().expect("no panic").insert(value);
            assert!(is_new, "two increments produced {value}");
        } else if text.starts_with("-UNKNOWN") {
            self.unknown.fetch_add(1, SeqCst);
        } else {
            let not_written = ["-TRYAGAIN", "-LOADING", "-REFUSED", "-EXECABORT", "*-1"];
            assert!(not_written.iter().any(|it| text.starts_with(it)), "{text}");
        }
        Ok(())
    }

    fn count(&self) -> u64 {
        self.acknowledged.lock().expect("no panic").len() as u64
    }

    fn check(&self, value: u64) {
        let (acknowledged, unknown) = (self.count(), self.unknown.load(SeqCst));
        eprintln!("{value} after {acknowledged} acknowledged and {unknown} unknown increments");
        assert!((acknowledged..=acknowledged + unknown).contains(&value));
        assert!(self.acknowledged.lock().expect("no panic").last() <= Some(&value));
    }
}

#[derive(Default)]
struct Load {
    incremented: Counter,
    watched: Counter,
    stop: AtomicBool,
}

struct StopOnDrop<'a>(&'a Load);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stop.store(true, SeqCst);
    }
}

fn number(reply: &Reply) -> Option<u64> {
    reply.text().trim_start_matches(':').parse().ok()
}

impl Load {
    fn run(&self, nodes: &[SocketAddr], id: u64) {
        let mut random = Random(seed() ^ id);
        while !self.stop.load(SeqCst) {
            let address = nodes[random.below(nodes.len())];
            if Client::try_connect(address)
                .and_then(|it| self.run_round(it, id))
                .is_err()
            {
                thread::sleep(Duration::from_millis(20));
            }
        }
    }

    fn run_round(&self, mut client: Client, id: u64) -> io::Result<()> {
        let mut last_reply = |lines: &[&str]| client.try_pipeline(lines);
        let last = |mut replies: Vec<Reply>| replies.pop().expect("a reply");
        if id.is_multiple_of(2) {
            self.incremented
                .record(last_reply(&["INCR n"]).map(last), number)?;
            // Pipelined reads run concurrently, but must see the counter rise in their order.
            let seen: Vec<_> = last_reply(&["GET n"; 6])?
                .iter()
                .filter_map(number)
                .collect();
            assert!(seen.is_sorted(), "{seen:?}");
            return Ok(());
        }
        let read = last(last_reply(&["WATCH a", "MGET a b"])?);
        let Reply::List(_, values) = &read else {
            return Ok(());
        };
        assert_eq!(values[0], values[1], "part of a transaction");
        let next = number(&values[0]).unwrap_or(0) + 1;
        let reply = last_reply(&["MULTI", &format!("SET a {next}"), "INCR b", "EXEC"]).map(last);
        self.watched.record(reply, |reply| {
            let is_committed = matches!(reply, Reply::List(..));
            assert!(
                !is_committed || reply.text() == format!("[+OK :{next}]"),
                "{reply:?}"
            );
            is_committed.then_some(next)
        })
    }

    fn wait_for_progress(&self) {
        for counter in [&self.incremented, &self.watched] {
            let goal = counter.count() + 10;
            wait::until("ten more increments", 2 * READY_MAX, || {
                (counter.count() >= goal)
                    .then_some(())
                    .ok_or(counter.count())
            });
        }
    }
}

mod heavy {
    use super::*;

    #[test]
    fn killed_nodes_lose_no_acknowledged_redis_update() {
        let Nodes { mut cluster, resp } = Nodes::start(3, DEFAULT_DEADLINE);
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
        let values = wait::until("the final values", READY_MAX, || {
            match Client::connect(resp[0]).inline("MGET n a b") {
                Reply::List(_, values) => Ok(values),
                other => Err(other.text()),
            }
        });
        assert_eq!(values[1], values[2]);
        load.incremented
            .check(number(&values[0]).expect("a number"));
        load.watched.check(number(&values[1]).expect("a number"));
    }
}
