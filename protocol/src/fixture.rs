//! Fixtures for the unit tests of the state machines.

use bytes::Bytes;
use torc_ring::{
    Bucket, BucketId, ClusterId, Config, Member, NodeId, Owners, Quorum, Secret, Token,
};

use crate::io::client::RequestId;
use crate::io::shard::{Event, Output, View};
use crate::shard::ShardSettings;
use crate::shard::coordinator::context::{Caller, OpKind};
use crate::shard::coordinator::{Latencies, OpCx, OpHeader};
use crate::shard::effects::{Cx, Effects, RequestHeader};
use crate::shard::local::floors::Floors;
use crate::shard::local::newest::Newest;
use crate::shard::local::trees::Trees;
use crate::shard::local::unsettled::Unsettled;
use crate::shard::local::{Known, LocalCx};
use crate::shard::topology::Topology;
use crate::types::hlc::Hlc;
use crate::types::quorum::Need;
use crate::types::record::Record;
use crate::types::time::{Mono, Now, SECOND, Wall};
use crate::types::version::Version;
use crate::wire::message::{PeerBody, RecordKey};

/// The start time of all tests.
pub(crate) const START: Now = Now {
    mono: Mono(1_000 * SECOND),
    wall: Wall(1_800_000_000 * SECOND),
};

pub(crate) fn member(id: u64) -> Member {
    Member {
        id: NodeId(id),
        name: format!("n{id}"),
        zone: String::new(),
        weight: 100,
        peer: format!("h:{id}"),
        http: format!("h:{}", 100 + id),
        region: torc_ring::DEFAULT_REGION.to_owned(),
    }
}

/// Returns a config with `members` members and four partitions of three replicas each.
pub(crate) fn config(members: u64) -> Config {
    let mut config = Config::bootstrap(ClusterId(1), (7, Secret([0; 32])), 2, member(1));
    config.current = (1..=members).map(member).collect();
    config
}

/// Returns the context of serving node 2 of `members`, with a second bucket that has n = 1.
pub(crate) fn node_two(members: u64) -> Cx<'static> {
    let mut topo = Topology::new(ShardSettings::new(NodeId(2), 0, 1));
    topo.physical = START.wall;
    let mut config = config(members);
    let mut alone = Bucket::new(BucketId(2), "alone");
    (alone.n, alone.r, alone.w) = (1, Quorum::One, Quorum::One);
    config.buckets.push(alone);
    topo.view = Some(View::new(config));
    topo.serving = true;
    Cx {
        now: START,
        fx: leak(Effects::new(&topo.settings)),
        topo: leak(topo),
    }
}

/// [`node_two`] for components that store records.
pub(crate) fn local_cx(members: u64) -> LocalCx<'static> {
    let Cx { now, fx, topo } = node_two(members);
    LocalCx {
        now,
        fx,
        topo,
        known: leak(Known::new(topo, Newest::restore(&topo.settings, now))),
        trees: leak(Trees::default()),
        floors: leak(Floors::default()),
        unsettled: leak(Unsettled::default()),
        counted_hints: 0,
    }
}

/// [`node_two`] for the coordinator.
pub(crate) fn op_cx(members: u64) -> OpCx<'static> {
    let Cx { now, fx, topo } = node_two(members);
    OpCx {
        now,
        fx,
        topo: leak(std::sync::Arc::new(topo.clone())),
        latency: leak(Latencies::default()),
    }
}

/// Replaces a context's read-only topology with a changed copy.
pub(crate) fn edit<P, T>(topo: &mut &P, change: impl FnOnce(&mut Topology) -> T)
where
    P: std::borrow::Borrow<Topology> + From<Topology> + 'static,
{
    let mut copy = P::borrow(topo).clone();
    change(&mut copy);
    *topo = leak(copy.into());
}

/// Leaks a part of a context, so that a test can keep the context without a shard behind it.
fn leak<T>(value: T) -> &'static mut T {
    Box::leak(Box::new(value))
}

/// A key of the first bucket with that token.
pub(crate) fn key_at(token: u64) -> RecordKey {
    RecordKey {
        bucket: BucketId(1),
        token: Token(token),
        key: Bytes::from_static(b"key"),
    }
}

/// A key of the first bucket in that partition of four.
pub(crate) fn key(partition: u64) -> RecordKey {
    key_at(partition << 62)
}

pub(crate) fn tombstone(hlc: u64) -> Record {
    Record::tombstone(Version {
        hlc: Hlc(hlc),
        node: NodeId(1),
    })
}

/// Drains the pending outputs.
pub(crate) fn outputs(fx: &mut Effects) -> Vec<Output> {
    std::iter::from_fn(|| fx.next_output()).collect()
}

pub(crate) fn events(fx: &mut Effects) -> Vec<Event> {
    let events = outputs(fx).into_iter().filter_map(|output| match output {
        Output::Event(event) => Some(event),
        _ => None,
    });
    events.collect()
}

/// Returns a client operation on node 2 with a two-second deadline.
pub(crate) fn asked(cx: &mut OpCx<'_>, op: OpKind) -> OpHeader {
    let request = RequestHeader {
        op: cx.fx.new_op(),
        ring: cx.topo.ring_version(),
        deadline: cx.now.mono.plus(2 * SECOND),
        trace: Bytes::new(),
    };
    let caller = Caller {
        overtime: 0,
        request: Some(RequestId(1)),
        started: cx.now.mono,
        op,
        repaired: false,
        is_remote: false,
        may_write: false,
    };
    OpHeader {
        request,
        bucket: BucketId(1),
        caller,
        wake: None,
    }
}

/// Returns a quorum of `count` of nodes 1 to 3.
pub(crate) fn need(count: usize) -> Need {
    let owners = Owners {
        current: &[NodeId(1), NodeId(2), NodeId(3)],
        target: None,
    };
    Need::new(owners, |_| count)
}

/// Drains the outputs and returns the sorted targets of all requests, including node 2 itself.
pub(crate) fn requested(cx: &mut OpCx<'_>) -> Vec<u64> {
    let sent = outputs(cx.fx)
        .into_iter()
        .filter_map(|output| match output {
            Output::Send(to, message) => Some((to, message)),
            _ => None,
        });
    let own = std::iter::from_fn(|| cx.fx.next_loopback()).map(|message| (NodeId(2), message));
    let requests = own
        .chain(sent)
        .filter(|(_, m)| matches!(m.body, PeerBody::Request(_)));
    let mut nodes: Vec<u64> = requests.map(|(to, _)| to.0).collect();
    nodes.sort_unstable();
    nodes
}
