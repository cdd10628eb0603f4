//! What unit tests of the shard's machines start from.

use bytes::Bytes;
use torc_ring::{
    Bucket, BucketId, ClusterId, Config, Member, NodeId, Owners, Quorum, Secret, Token,
};

use crate::io::client::RequestId;
use crate::io::shard::{Event, Output, View};
use crate::shard::core::{Ask, Caller, Core, ShardSettings};
use crate::types::hlc::Hlc;
use crate::types::quorum::Need;
use crate::types::record::Record;
use crate::types::time::{Mono, Now, SECOND, Wall};
use crate::types::version::Version;
use crate::wire::message::{PeerBody, RecordKey};

/// When tests begin.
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
    }
}

/// So many members and four partitions, each of three owners.
pub(crate) fn config(members: u64) -> Config {
    let mut config = Config::bootstrap(ClusterId(1), (7, Secret([0; 32])), 2, member(1));
    config.current = (1..=members).map(member).collect();
    config
}

/// Node 2 of so many, which serves. There is a second bucket, which is on a single node of each partition.
pub(crate) fn node_two(members: u64) -> Core {
    let mut core = Core::new(ShardSettings::new(NodeId(2), 0, 1), START);
    let mut config = config(members);
    let mut alone = Bucket::new(BucketId(2), "alone");
    (alone.n, alone.r, alone.w) = (1, Quorum::One, Quorum::One);
    config.buckets.push(alone);
    core.view = Some(View::new(config));
    core.serving = true;
    core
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

/// What a machine has wanted and told since it was last asked.
pub(crate) fn outputs(core: &mut Core) -> Vec<Output> {
    core.out.drain(..).collect()
}

pub(crate) fn events(core: &mut Core) -> Vec<Event> {
    let events = outputs(core).into_iter().filter_map(|output| match output {
        Output::Event(event) => Some(event),
        _ => None,
    });
    events.collect()
}

/// An operation of a client of node 2, which has two seconds.
pub(crate) fn asked(core: &mut Core, op: &'static str) -> (Ask, Caller) {
    let ask = Ask {
        op: core.new_op(),
        ring: core.ring_version(),
        deadline: core.now.mono.plus(2 * SECOND),
        trace: Bytes::new(),
    };
    let caller = Caller {
        request: Some(RequestId(1)),
        started: core.now.mono,
        op,
        mended: false,
    };
    (ask, caller)
}

/// So many of nodes 1 to 3 have to answer.
pub(crate) fn need(count: usize) -> Need {
    let owners = Owners {
        current: &[NodeId(1), NodeId(2), NodeId(3)],
        target: None,
    };
    Need::new(owners, |_| count)
}

/// Whom a machine has sent requests since it was last looked at, node 2 itself included, in order.
pub(crate) fn requested(core: &mut Core) -> Vec<u64> {
    let own = core.loopback.drain(..).map(|message| (NodeId(2), message));
    let sent = core.out.drain(..).filter_map(|output| match output {
        Output::Send(to, message) => Some((to, message)),
        _ => None,
    });
    let requests = own
        .chain(sent)
        .filter(|(_, m)| matches!(m.body, PeerBody::Request(_)));
    let mut nodes: Vec<u64> = requests.map(|(to, _)| to.0).collect();
    nodes.sort_unstable();
    nodes
}
