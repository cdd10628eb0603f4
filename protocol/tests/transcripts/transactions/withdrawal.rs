//! Requests that are withdrawn while they wait for a busy key.

use torc_protocol::client::{ClientError, ClientOp, ClientReply, RequestId};
use torc_protocol::io::shard::Input;
use torc_protocol::message::PeerMessage;
use torc_protocol::register::TxnRequest;
use torc_protocol::time::{MS, SECOND};
use torc_protocol::transaction::TxnOp;

use super::groups::append;
use super::{
    Bed, asks_for, get, incr, increment, is_committed, is_decide, results, step, transact,
};

const WITHDRAWN: ClientReply = ClientReply::Failed(ClientError::Contended {
    maybe_applied: false,
});

fn keyed_increment() -> ClientOp {
    let mut op = increment("a");
    if let ClientOp::Update { update, .. } = &mut op {
        update.idempotency_key = Some(7);
    }
    op
}

impl Bed {
    /// Starts a transaction that keeps the key `a` until [`Self::unblock`].
    fn block(&mut self, ops: &[TxnOp]) -> RequestId {
        self.lose(|message| asks_for(message, "slow") && step(message).is_some());
        self.start(ops)
    }

    fn unblock(&mut self, holder: RequestId) {
        self.cluster.lose = None;
        self.cluster.deliver_lost(|_| true);
        self.cluster.advance(SECOND);
        assert_eq!(results(self.cluster.reply(holder)).len(), 2);
    }

    fn withdraw(&mut self, request: RequestId) {
        let input = Input::Withdraw([request].into());
        self.cluster.input(self.replicas[1], input);
    }
}

const WRITES: [fn() -> ClientOp; 7] = [
    || increment("a"),
    keyed_increment,
    || append("0"),
    || transact(&[incr("a"), incr("b")], None),
    || transact(&[incr("b"), incr("a")], None),
    || transact(&[incr("a"), incr("b")], Some(7)),
    || transact(&[incr("b"), incr("a")], Some(7)),
];

#[test]
fn withdrawn_write_never_commits() {
    let (locking, holding) = ([incr("slow"), incr("a")], [get("a"), incr("slow")]);
    for (ops, expected) in [(locking, "1"), (holding, "")] {
        for (number, write) in WRITES.iter().enumerate() {
            for wait in [0, 50 * MS, 300 * MS] {
                let mut bed = Bed::new();
                let holder = bed.block(&ops);
                let request = bed.cluster.client(bed.replicas[1], write());
                bed.cluster.advance(wait);
                bed.withdraw(request);
                bed.cluster.advance(200 * MS);
                bed.unblock(holder);
                let reply = bed.cluster.reply(request);
                assert_eq!(reply, Some(WITHDRAWN), "{number} {wait}");
                assert_eq!(bed.values(["a", "b"]), [expected, ""], "{number} {wait}");
            }
        }
    }
}

#[test]
fn group_commits_without_its_withdrawn_member() {
    // The later requests are still in their line, or already form a group.
    for wait in [10 * MS, 400 * MS] {
        let mut bed = Bed::new();
        let holder = bed.block(&[incr("slow"), incr("a")]);
        let requests = ["b", "c", "d", "e"].map(|key| {
            let op = transact(&[incr("a"), incr(key)], None);
            bed.cluster.client(bed.replicas[1], op)
        });
        bed.cluster.advance(wait);
        bed.withdraw(requests[2]);
        bed.cluster.advance(100 * MS);
        bed.unblock(holder);
        let replies = requests.map(|it| bed.cluster.reply(it));
        assert_eq!(replies[2], Some(WITHDRAWN));
        let committed = replies.each_ref().map(|it| is_committed(it.as_ref()));
        assert_eq!(committed, [true, true, false, true]);
        assert_eq!(bed.values(["a", "c", "d", "e"]), ["4", "1", "", "1"]);
    }
}

fn is_abort(message: &PeerMessage) -> bool {
    matches!(step(message), Some(TxnRequest::Abort(_)))
}

#[test]
fn withdrawal_during_the_decide_reports_which_came_first() {
    for commits in [true, false] {
        let mut bed = Bed::new();
        bed.lose(|message| is_decide(message) || is_abort(message));
        let request = bed.start(&[incr("a"), incr("b")]);
        let input = Input::Withdraw([request].into());
        bed.cluster.input(bed.coordinator, input);
        bed.cluster.advance(10 * MS);
        assert_eq!(bed.cluster.reply(request), None);
        bed.cluster.lose = None;
        bed.cluster
            .deliver_lost(if commits { is_decide } else { is_abort });
        bed.cluster.advance(SECOND);
        let reply = bed.cluster.reply(request);
        assert_eq!(is_committed(reply.as_ref()), commits, "{reply:?}");
        assert!(commits || reply == Some(WITHDRAWN), "{reply:?}");
        assert_eq!(bed.values(["a", "b"]), [if commits { "1" } else { "" }; 2]);
    }
}

#[test]
fn repeated_withdrawal_replaces_an_abort_without_a_majority() {
    for (number, write) in WRITES.iter().enumerate() {
        let mut bed = Bed::new();
        let holder = bed.block(&[incr("slow"), incr("a")]);
        let request = bed.cluster.client(bed.replicas[1], write());
        bed.cluster.advance(300 * MS);
        let [first, node, last] = bed.replicas;
        bed.cluster.believe_dead(node, &[first, last]);
        bed.withdraw(request);
        bed.cluster.advance(MS);
        bed.cluster.believe_dead(node, &[]);
        bed.withdraw(request);
        bed.cluster.advance(200 * MS);
        bed.unblock(holder);
        assert_eq!(bed.cluster.reply(request), Some(WITHDRAWN), "{number}");
        assert_eq!(bed.values(["a", "b"]), ["1", ""], "{number}");
    }
}
