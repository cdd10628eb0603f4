//! Many clients that repeat one kind of request.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use torc_e2e::cluster::READY_MAX;
use torc_e2e::http::Connection;
use torc_e2e::redis::{Client, Reply};

use super::requests::{Load, Protocol};
use super::uploads::Uploads;
use crate::resp::Nodes;

/// How long after its deadline a response may come, because the node waits for a busy machine's CPU.
const SLACK: Duration = Duration::from_secs(1);
/// The outcome of a Redis command whose connection was refused, or closed without a reply.
const DISCONNECTED: &str = "disconnected";

pub(super) struct Crowd<'a> {
    pub(super) nodes: &'a Nodes,
    /// The index of the node that gets the requests.
    pub(super) node: usize,
    pub(super) load: &'a Load,
    pub(super) uploads: &'a Uploads,
}

#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Counts of the statuses or Redis error codes.
    pub(super) outcomes: BTreeMap<String, usize>,
    /// The requests that had no response by their deadline.
    pub(super) late: usize,
    /// The Redis commands that were turned away because their node was not ready.
    pub(super) disconnected: usize,
}

struct Exchange {
    is_sent: bool,
    outcome: Result<String, String>,
    is_late: bool,
}

impl Crowd<'_> {
    /// Lets `clients` repeat the load's requests until `is_over`.
    pub(super) fn run(&self, clients: usize, is_over: &AtomicBool) -> Tally {
        let client = |number: usize| {
            // Hundreds of client threads would otherwise take the cores from the nodes.
            let is_slowed = number > 0;
            #[cfg(target_os = "linux")]
            if is_slowed {
                rustix::process::nice(19).expect("a lower priority");
            }
            let (requests, mut results) = (&self.load.requests, Vec::new());
            while results.is_empty() || !is_over.load(Ordering::Relaxed) {
                results.push(self.send(&requests[number % requests.len()], is_slowed));
            }
            results
        };
        let node = &self.nodes.cluster.nodes[self.node];
        let open_since = node.log().rfind("accepting Redis connections again");
        let mut tally = Tally::default();
        thread::scope(|scope| {
            let clients: Vec<_> = (0..clients)
                .map(|it| scope.spawn(move || client(it)))
                .collect();
            let results = clients
                .into_iter()
                .flat_map(|it| it.join().expect("a client"));
            for (outcome, is_late) in results {
                *tally.outcomes.entry(outcome).or_default() += 1;
                tally.late += usize::from(is_late);
            }
        });
        tally.disconnected = tally.outcomes.remove(DISCONNECTED).unwrap_or(0);
        // A node that gets no CPU for seconds is not ready, and closes its Redis port. Nothing else may end a connection.
        assert!(
            tally.disconnected == 0
                || node
                    .log_since(open_since.unwrap_or(0))
                    .contains("refusing Redis connections"),
            "{}: no response: {tally:?}",
            self.load.name
        );
        tally
    }

    /// Returns a request's outcome, and whether it was late. A node may close the connection during a refused upload.
    fn send(&self, bytes: &[u8], is_slowed: bool) -> (String, bool) {
        let exchange = match self.load.protocol {
            Protocol::Http => self.send_http(bytes, is_slowed),
            Protocol::Redis { replies } => self.send_redis(bytes, replies),
        };
        let outcome = match (exchange.outcome, self.load.protocol) {
            (Ok(outcome), _) => outcome,
            (Err(_), _) if !exchange.is_sent => "closed".to_owned(),
            (Err(_), Protocol::Redis { .. }) => DISCONNECTED.to_owned(),
            (Err(error), Protocol::Http) => panic!("{}: no response: {error}", self.load.name),
        };
        (outcome, exchange.is_late)
    }

    /// A response must begin in time. It must also end in time, unless the client is slowed.
    fn send_http(&self, bytes: &[u8], is_slowed: bool) -> Exchange {
        let (address, limit) = (
            self.nodes.cluster.nodes[self.node].http,
            self.load.deadline + SLACK,
        );
        let mut connection = Connection::open(address, READY_MAX).expect("a connection");
        let (is_sent, sent_at) = (connection.send(bytes).is_ok(), Instant::now());
        let has_begun = self.uploads.is_answered_within(connection.stream(), limit);
        let response = connection.receive(false, READY_MAX);
        let took = self.uploads.time_since_read(connection.stream(), sent_at);
        Exchange {
            is_sent,
            outcome: response
                .map(|it| it.status.to_string())
                .map_err(|it| it.to_string()),
            is_late: !has_begun || (!is_slowed && took > limit),
        }
    }

    /// Each reply must begin in time.
    fn send_redis(&self, bytes: &[u8], replies: usize) -> Exchange {
        let Ok(mut client) = Client::try_connect(self.nodes.resp[self.node]) else {
            thread::sleep(Duration::from_millis(50));
            return Exchange {
                is_sent: false,
                outcome: Ok(DISCONNECTED.to_owned()),
                is_late: false,
            };
        };
        let (is_sent, limit) = (client.send(bytes).is_ok(), self.load.deadline + SLACK);
        let (mut outcome, mut is_late) = (Ok("ok".to_owned()), false);
        for _ in 0..replies {
            let stream = client.drained_stream();
            is_late |= stream.is_some_and(|it| !self.uploads.is_answered_within(it, limit));
            match client.skim() {
                Ok(Reply::Line(line)) if line.starts_with('-') => {
                    outcome = Ok(line.split(' ').next().expect("a word").to_owned());
                }
                Ok(_) => {}
                Err(_) if matches!(outcome.as_deref(), Ok("-TRYAGAIN" | "-REFUSED")) => break,
                Err(error) => {
                    outcome = Err(error.to_string());
                    break;
                }
            }
        }
        Exchange {
            is_sent,
            outcome,
            is_late,
        }
    }
}
