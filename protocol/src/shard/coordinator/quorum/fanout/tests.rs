use proptest::prelude::*;
use torc_ring::Owners;

use super::*;
use crate::fixture::{START, asked, key, need, op_cx, outputs};
use crate::io::shard::Output;
use crate::shard::coordinator::context::OpKind;
use crate::types::quorum::Verdict;
use crate::types::time::SECOND;
use crate::wire::message::PeerBody;

// Node 2 is the coordinator. Its requests to itself are not outputs, so it is no candidate here.
const A: NodeId = NodeId(11);
const B: NodeId = NodeId(12);
const C: NodeId = NodeId(13);
const D: NodeId = NodeId(14);

#[derive(Debug)]
struct Read;

impl Query for Read {
    type Response = u8;

    fn request(_: &Fanout<Self>, _: &OpCx<'_>, _: NodeId, with_value: bool) -> RequestKind {
        RequestKind::Read {
            key: key(0),
            digest_only: !with_value,
        }
    }
}

fn quorum(current: &[NodeId], target: Option<&[NodeId]>, count: usize) -> Need {
    Need::new(Owners { current, target }, |_| count)
}

fn setup(candidates: &[NodeId]) -> (OpCx<'static>, RequestHeader, Fanout<Read>) {
    let mut cx = op_cx(3);
    let header = asked(&mut cx, OpKind::Get).request;
    (cx, header, Fanout::new(Read, candidates.to_vec()))
}

/// Drains the requests in order, each with whether it asks for the value.
fn sent(cx: &mut OpCx<'_>) -> Vec<(NodeId, bool)> {
    let read = |output| match output {
        Output::Send(to, message) => match message.body {
            PeerBody::Request(request) => match request.kind {
                RequestKind::Read { digest_only, .. } => Some((to, !digest_only)),
                _ => None,
            },
            _ => None,
        },
        _ => None,
    };
    outputs(cx.fx).into_iter().filter_map(read).collect()
}

#[test]
fn first_replica_of_each_quorum_sends_the_value() {
    let (mut cx, header, mut fanout) = setup(&[A, B, C, D]);
    let mut expected = [[A, B, C], [C, D, NodeId(15)]].map(|it| quorum(&it, None, 2).tally());
    let last = fanout.ask_enough(&mut cx, &header, &mut expected, ValueFrom::First);
    assert_eq!(last, Some(D));
    assert_eq!(
        sent(&mut cx),
        [(A, true), (B, false), (C, true), (D, false)]
    );
}

#[test]
fn hedge_asks_one_replica_and_resend_only_the_pending() {
    let (mut cx, header, mut fanout) = setup(&[C, A, B]);
    let need = quorum(&[A, B, C], None, 2);
    fanout.ask_enough(&mut cx, &header, &mut [need.tally()], ValueFrom::First);
    assert_eq!(sent(&mut cx), [(C, true), (A, false)]);
    fanout.on_response(A, 1);
    let tally = fanout.tally(&need);
    assert_eq!(fanout.ask_next(&mut cx, &header, &tally), Some(B));
    assert_eq!(fanout.ask_next(&mut cx, &header, &tally), None);
    assert_eq!(sent(&mut cx), [(B, true)]);
    fanout.resend(&mut cx, &header);
    assert_eq!(sent(&mut cx), [(C, true), (B, true)]);
    fanout.forget_pending();
    assert_eq!(fanout.asked().collect::<Vec<_>>(), [A]);
}

#[test]
fn late_response_replaces_a_refusal() {
    let (mut cx, header, mut fanout) = setup(&[A]);
    let need = quorum(&[A], None, 1);
    fanout.on_response(A, 1);
    assert_eq!(fanout.response(A), None, "it was not asked");
    fanout.ask_all(&mut cx, &header);
    assert!(fanout.on_refusal(A) && !fanout.on_refusal(A));
    assert_eq!(fanout.tally(&need).verdict(), Verdict::Unreachable);
    fanout.on_response(A, 2);
    assert_eq!(fanout.tally(&need).verdict(), Verdict::Met);
    assert!(!fanout.has_refusals());
    fanout.ask(&mut cx, &header, A);
    assert!(fanout.is_pending(A) && fanout.response(A).is_none());
}

#[test]
fn ring_mismatch_queues_one_retry_unless_this_node_is_behind() {
    let (mut cx, header, mut fanout) = setup(&[A, B, C]);
    fanout.ask_all(&mut cx, &header);
    sent(&mut cx);
    let ours = cx.topo.view.as_ref().expect("a config").config.version.0;
    let mut refuse = |node, config| fanout.on_ring_mismatch(&cx, node, ConfigVersion(config));
    assert_eq!(refuse(A, ours + 1), None);
    assert_eq!(refuse(C, ours), Some(RetryCause::NotServing));
    assert_eq!(refuse(C, ours), None);
    assert_eq!(refuse(B, ours - 1), Some(RetryCause::OlderConfig));
    assert_eq!(fanout.expected(&quorum(&[A, B, C], None, 2)).received(), 1);
    fanout.send_retries(&mut cx, &header);
    fanout.send_retries(&mut cx, &header);
    assert_eq!(sent(&mut cx), [(C, true), (B, true)]);
}

#[test]
fn timer_is_the_earliest_of_hedge_retry_and_deadline() {
    let (now, deadline) = (START.mono, START.mono.plus(SECOND));
    let mut fanout = Fanout::new(Read, vec![A]);
    assert_eq!(fanout.wake_at(now, deadline), now.plus(1));
    fanout.hedge_at = now.plus(2 * SECOND);
    assert_eq!(fanout.wake_at(now, deadline), deadline);
    fanout.queue_retry(A);
    assert_eq!(fanout.wake_at(now, deadline), now.plus(RETRY_OLDER));
}

#[test]
fn backoff_doubles_three_times_and_adds_round_trips() {
    let (mut cx, header, mut fanout) = setup(&[A, B]);
    cx.latency.set_round_trips(vec![(A, 3 * MS), (B, 9 * MS)]);
    fanout.ask_all(&mut cx, &header);
    fanout.on_response(B, 1);
    for millis in [56, 106, 206, 406, 406] {
        fanout.back_off(&cx, 2);
        assert_eq!(fanout.hedge_at, START.mono.plus(millis * MS));
    }
}

#[test]
fn only_pending_replicas_give_latency_samples() {
    let (mut cx, header, mut fanout) = setup(&[A]);
    fanout.ask_all(&mut cx, &header);
    for _ in 0..2 {
        cx.now.mono = cx.now.mono.plus(800);
        fanout.observe_latency(&mut cx, A);
        fanout.on_response(A, 1);
        assert_eq!(cx.latency.mean(A), 800);
    }
}

#[test]
fn error_describes_the_largest_shortfall() {
    let mut nearly = need(3).tally();
    nearly.ack(NodeId(1));
    nearly.ack(NodeId(2));
    let tallies = vec![need(2).tally(), nearly];
    assert_eq!(worst_shortfall(tallies), no_quorum(2, 0));
}

fn replicas() -> impl Strategy<Value = Vec<NodeId>> {
    let nodes: Vec<NodeId> = (11..=17).map(NodeId).collect();
    prop::sample::subsequence(nodes, 3..=5).prop_shuffle()
}

proptest! {
    #[test]
    fn refusals_are_replaced_until_the_quorum_is_decided(
        current in replicas(),
        target in prop::option::of(replicas()),
        count in 1..=3_usize,
        refusing in prop::collection::vec((11..=17_u64).prop_map(NodeId), 0..5),
    ) {
        let need = quorum(&current, target.as_deref(), count);
        let (mut cx, header, mut fanout) = setup(need.nodes());
        fanout.ask_enough(&mut cx, &header, &mut [need.tally()], ValueFrom::First);
        let first: Vec<NodeId> = fanout.asked().collect();
        prop_assert!(first.is_sorted_by_key(|node| need.nodes().iter().position(|it| it == node)));
        prop_assert!(target.is_some() || first.len() == count);
        loop {
            let Some(node) = fanout.pending().next() else { break };
            if refusing.contains(&node) {
                fanout.on_refusal(node);
                let expected = &mut [fanout.expected(&need)];
                fanout.ask_enough(&mut cx, &header, expected, ValueFrom::All);
            } else {
                fanout.on_response(node, 0);
            }
        }
        let verdict = match need.shortage(|node| !refusing.contains(&node), 0) {
            None => Verdict::Met,
            Some(_) => Verdict::Unreachable,
        };
        prop_assert_eq!(fanout.tally(&need).verdict(), verdict);
        let mut recipients: Vec<NodeId> = sent(&mut cx).iter().map(|(node, _)| *node).collect();
        prop_assert_eq!(&recipients, &fanout.asked().collect::<Vec<_>>());
        recipients.sort_unstable();
        prop_assert!(recipients.windows(2).all(|pair| pair[0] != pair[1]));
    }
}
