//! Programs that run at the home of their busy keys, or on the state that the previous group has left.

use std::sync::Arc;

use bytes::Bytes;
use torc_protocol::client::{ClientOp, ClientReply, RequestId};
use torc_protocol::io::program::{
    DELEGATED_BYTES_MAX, Decoder, KeyUse, Need, Program, ProgramLimits, ProgramOutput,
};
use torc_protocol::message::{PeerBody, PeerMessage, Reply, ReplyKind};
use torc_protocol::register::Expiry;
use torc_protocol::shard_io::{Event, Input};
use torc_protocol::time::{MS, SECOND};
use torc_protocol::wire::delegation::Delegation;
use torc_ring::{BucketId, ClusterVersion, Feature, NodeId};

use super::{Bed, before, collect_quickly, increment};

/// One key commits as an update, and two as a transaction.
const KEY_SETS: [&str; 2] = ["a", "ab"];

#[derive(Debug)]
struct Counters;

impl Decoder for Counters {
    /// Increments the key that each byte names, and returns the last sum. The key `L` makes the output too long to send.
    fn decode(&self, _: BucketId, encoded: &Bytes) -> Option<Program> {
        let keys: Vec<_> = encoded.chunks(1).map(Bytes::copy_from_slice).collect();
        let (key_use, encoded) = (
            KeyUse {
                need: Need::Value,
                writes: true,
            },
            encoded.clone(),
        );
        let width = if encoded.contains(&b'L') {
            DELEGATED_BYTES_MAX + 1
        } else {
            0
        };
        Some(Program {
            keys: keys.iter().map(|key| (key.clone(), key_use)).collect(),
            steps: 1,
            bytes: 0,
            value_bytes_max: 32,
            limits: ProgramLimits::SHARED,
            is_long: false,
            function: Box::new(move |draft| {
                let mut sum = 0;
                for key in &keys {
                    sum = draft.get(key).map_or(0, |it| number(&it.value)) + 1;
                    draft
                        .put(key, sum.to_string().into(), Expiry::Default)
                        .unwrap();
                }
                Ok(ProgramOutput::new(Bytes::from(format!("{sum:0width$}"))))
            }),
            encode: Some(Box::new(move || Some(encoded.clone()))),
        })
    }
}

fn number(text: &[u8]) -> usize {
    str::from_utf8(text).unwrap().parse().unwrap()
}

fn count(keys: &'static str) -> ClientOp {
    ClientOp::Execute(Counters.decode(BucketId(1), &keys.into()).unwrap().into())
}

fn delegation(message: &PeerMessage) -> Option<&Delegation> {
    match &message.body {
        PeerBody::Reply(Reply {
            kind: ReplyKind::Delegation(it),
            ..
        }) => Some(it),
        _ => None,
    }
}

fn is_verdict(message: &PeerMessage) -> bool {
    matches!(delegation(message), Some(Delegation::Verdict { .. }))
}

impl Bed {
    /// Runs four clients on each node, and returns the number of their increments.
    fn busy_at(version: ClusterVersion, keys: &'static str) -> (Self, usize) {
        Self::at(version, collect_quickly).made_busy(keys)
    }

    fn made_busy(self, keys: &'static str) -> (Self, usize) {
        let (mut bed, op) = (self, || count(keys));
        bed.cluster.set_decoder(&(Arc::new(Counters) as _));
        (bed.cluster.timeout, bed.cluster.overtime) = (2 * SECOND, 10 * SECOND);
        let clients: Vec<_> = bed
            .cluster
            .ids()
            .repeat(4)
            .into_iter()
            .map(|it| (it, &op as _))
            .collect();
        let total = bed.repeat(&clients, 300 * MS).iter().sum();
        (bed, total)
    }

    fn busy(keys: &'static str) -> (Self, usize) {
        Self::busy_at(ClusterVersion::LATEST, keys)
    }

    fn count_on(&mut self, node: NodeId, keys: &'static str) -> RequestId {
        let request = self.cluster.client(node, count(keys));
        self.cluster.advance(20 * MS);
        request
    }

    #[track_caller]
    fn sum(&self, request: RequestId) -> usize {
        match self.cluster.reply(request) {
            Some(ClientReply::Executed(output)) => number(output.get::<Bytes>().unwrap()),
            other => panic!("not executed: {other:?}"),
        }
    }

    /// Repeats a request that has certainly had no effect, as the front end does if its client is still there.
    #[track_caller]
    fn repeat_unwritten(&mut self, request: RequestId, keys: &'static str) -> RequestId {
        let reply = self.cluster.reply(request);
        assert!(matches!(reply, Some(ClientReply::Failed(it)) if !it.may_have_applied()));
        self.count_on(self.coordinator, keys)
    }

    fn steps(&self, step: &'static str) -> usize {
        let events = self.cluster.events(self.coordinator).iter();
        events
            .filter(|it| **it == Event::Consensus { step })
            .count()
    }

    #[track_caller]
    fn expect_end(&mut self, total: usize, taken_back: usize) {
        self.cluster.advance(5 * SECOND);
        assert_eq!(self.values(["a"]), [total.to_string()]);
        assert_eq!(
            (self.steps("taken_back"), self.unsettled()),
            (taken_back, 0)
        );
        assert!(
            self.cluster
                .ids()
                .into_iter()
                .all(|it| self.cluster.open(it) == 0)
        );
    }
}

#[test]
fn the_programs_of_all_nodes_share_commits() {
    for keys in KEY_SETS {
        let (old, old_total) = Bed::busy_at(before(Feature::LargeClusters), keys);
        let (mut bed, total) = Bed::busy(keys);
        assert_eq!(old.steps("delegated"), 0);
        let rounds = [old.accepts() * 100 / old_total, bed.accepts() * 100 / total];
        assert!(
            2 * rounds[1] <= rounds[0],
            "rounds for 100 programs: {rounds:?}"
        );
        bed.expect_end(total, 0);
    }
}

#[test]
fn keys_that_are_no_longer_busy_are_used_locally() {
    let (mut bed, total) = Bed::busy("a");
    for _ in 0..120 {
        bed.count_on(bed.coordinator, "a");
    }
    let (delegated, request) = (bed.steps("delegated"), bed.count_on(bed.coordinator, "a"));
    assert_eq!(
        (bed.sum(request), bed.steps("delegated")),
        (total + 121, delegated)
    );
}

#[test]
fn the_primary_knows_a_lost_verdict_after_later_commits() {
    for keys in KEY_SETS {
        let (mut bed, total) = Bed::busy(keys);
        bed.lose(is_verdict);
        let request = bed.count_on(bed.coordinator, keys);
        for node in bed.replicas.repeat(3) {
            bed.count_on(node, keys);
        }
        assert_eq!(bed.cluster.reply(request), None);
        bed.expect_end(total + 10, 0);
        assert_eq!(bed.sum(request), total + 1);
    }
}

#[test]
fn the_client_gets_its_reply_after_the_home_has_failed() {
    let is_consent = |it: &PeerMessage| matches!(delegation(it), Some(Delegation::Consent { .. }));
    let is_offer = |it: &PeerMessage| matches!(delegation(it), Some(Delegation::Offer(_)));
    for keys in KEY_SETS {
        for (filter, taken_back) in [
            (is_verdict as fn(&_) -> _, 0),
            (is_consent, 1),
            (is_offer, 1),
        ] {
            let (mut bed, total) = Bed::busy(keys);
            bed.lose(filter);
            let mut request = bed.count_on(bed.coordinator, keys);
            bed.cluster.restart(bed.replicas[0]);
            if taken_back > 0 {
                bed.expect_end(total, taken_back);
                request = bed.repeat_unwritten(request, keys);
            }
            bed.expect_end(total + 1, taken_back);
            assert_eq!(bed.sum(request), total + 1);
        }
    }
}

#[test]
fn a_silent_origin_delays_the_others_only_briefly() {
    let (mut bed, total) = Bed::busy("ab");
    bed.lose(|it| delegation(it).is_some());
    let [silent, other] = [bed.coordinator, bed.replicas[1]].map(|it| bed.count_on(it, "ab"));
    bed.cluster.advance(250 * MS);
    assert_eq!(bed.sum(other), total + 1);
    bed.expect_end(total + 1, 1);
    let repeated = bed.repeat_unwritten(silent, "ab");
    assert_eq!(bed.sum(repeated), total + 2);
}

#[test]
fn a_slow_home_keeps_committing() {
    let (mut bed, total) = Bed::busy("ab");
    let (op, before) = (|| count("ab"), bed.steps("delegated"));
    bed.cluster.delay = 60 * MS;
    let clients = [bed.coordinator, bed.replicas[1]].repeat(4);
    let clients: Vec<_> = clients.into_iter().map(|it| (it, &op as _)).collect();
    let counts = bed.repeat(&clients, 3 * SECOND);
    assert!(bed.steps("delegated") >= before + 16, "{counts:?}");
    bed.expect_end(total + counts.iter().sum::<usize>(), 0);
}

#[test]
fn a_withdrawn_program_gets_no_consent() {
    let (mut bed, total) = Bed::busy("ab");
    let request = bed.cluster.client(bed.coordinator, count("ab"));
    bed.cluster
        .input(bed.coordinator, Input::Withdraw([request].into()));
    bed.expect_end(total, 1);
    assert!(
        matches!(bed.cluster.reply(request), Some(ClientReply::Failed(it)) if !it.may_have_applied())
    );
}

#[test]
fn a_home_takes_no_more_programs_than_a_shard_may_have_requests() {
    let bed = Bed::at(ClusterVersion::LATEST, |_, it| it.ops_max = 40);
    let (mut bed, total) = bed.made_busy("a");
    let (home, mut requests) = (bed.replicas[0], Vec::new());
    let (nodes, mut most) = (bed.cluster.ids(), 0);
    bed.cluster.hold_commits(&nodes);
    for &node in nodes.iter().filter(|&&it| it != home) {
        for _ in 0..30 {
            requests.push(bed.cluster.client(node, count("a")));
        }
    }
    for _ in 0..100 {
        bed.cluster.advance(MS / 10);
        most = most.max(bed.cluster.open(home));
    }
    assert_eq!(most, 40);
    for &node in &nodes {
        bed.cluster.release_commits(node);
    }
    bed.cluster.advance(SECOND);
    assert_eq!(
        requests.iter().map(|&it| bed.sum(it)).max(),
        Some(total + requests.len())
    );
}

#[test]
fn long_outputs_and_stopping_homes_return_the_program() {
    let (mut bed, total) = Bed::busy("a");
    let long = bed.count_on(bed.coordinator, "La");
    bed.cluster.input(bed.replicas[0], Input::Stop);
    let late = bed.count_on(bed.coordinator, "a");
    assert_eq!([bed.sum(long), bed.sum(late)], [total + 1, total + 2]);
    bed.expect_end(total + 2, 2);
}

#[test]
fn a_group_continues_from_the_last_one_until_another_writer_appears() {
    let mut bed = Bed::new();
    let messages = |bed: &mut Bed| {
        let (before, request) = (bed.cluster.sent, bed.count_on(bed.coordinator, "a"));
        (bed.sum(request), bed.cluster.sent - before)
    };
    messages(&mut bed);
    // The update and its two accepts, each with a reply. A hold takes two more.
    assert_eq!(messages(&mut bed), (2, 6));
    bed.run(increment("a"));
    assert_eq!(messages(&mut bed).0, 4);
    assert_eq!(messages(&mut bed), (5, 8));
}

#[test]
fn one_round_resolves_a_commit_and_locks_for_the_next() {
    let (mut bed, op) = (Bed::new(), || count("abc"));
    let commits: usize = bed
        .repeat(&[(bed.coordinator, &op as _); 2], 200 * MS)
        .iter()
        .sum();
    // The last commit needs its own Resolves and Forget.
    assert_eq!(bed.accepts(), 3 * commits + 3);
}
