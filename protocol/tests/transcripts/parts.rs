//! Reads of a part of a value, through a node that is no replica of its key.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_protocol::client::{ClientOp, ClientReply};
use torc_protocol::shard_io::View;
use torc_protocol::siblings::Causal;
use torc_protocol::time::{MS, SECOND};
use torc_protocol::types::excerpt::{ByteRange, Extent, ValuePart};
use torc_protocol::version::Digest;
use torc_ring::{ClusterVersion, ConflictMode, Feature, NodeId};

use crate::nodes::{Cluster, delete, get, put};

const KEY: &[u8] = b"k";
const VALUE_LEN: usize = 100_000;
const MODES: [ConflictMode; 3] = [
    ConflictMode::Lww,
    ConflictMode::Siblings,
    ConflictMode::Linearizable,
];

fn value(seed: usize) -> Vec<u8> {
    (seed..seed + VALUE_LEN).map(|at| at as u8).collect()
}

struct Setup {
    cluster: Cluster,
    replicas: Vec<NodeId>,
    outsider: NodeId,
}

impl Setup {
    fn new(mode: ConflictMode, version: ClusterVersion) -> Self {
        let mut cluster = Cluster::new(4);
        let mut config = cluster.view(NodeId(1)).config.finalized(version);
        config.buckets[0].conflict = mode;
        let view = View::new(config);
        for node in cluster.ids() {
            cluster.apply_view(node, &view);
        }
        cluster.settle();
        let (replicas, outsider) = cluster.placement(KEY);
        let mut setup = Self {
            cluster,
            replicas,
            outsider,
        };
        let write = put(KEY, &value(0));
        let is_set = mode == ConflictMode::Siblings;
        let (reply, _) = setup.run(if is_set {
            write.replacing(Causal::new())
        } else {
            write
        });
        assert!(matches!(reply, ClientReply::Stored { .. }), "{reply:?}");
        setup
    }

    /// Returns the reply, and the bytes that the nodes have sent meanwhile.
    fn run(&mut self, op: ClientOp) -> (ClientReply, usize) {
        self.cluster.traffic = Some(BTreeMap::new());
        let request = self.cluster.client(self.outsider, op);
        self.cluster.settle();
        while self.cluster.reply(request).is_none() {
            self.cluster.advance(50 * MS);
        }
        let bytes = self.cluster.traffic.take().unwrap().into_values().sum();
        (self.cluster.reply(request).unwrap(), bytes)
    }

    fn digest(&mut self) -> Digest {
        match self.run(get(KEY)).0 {
            ClientReply::Found { record, .. } => record.unwrap().digest(),
            other => panic!("{other:?}"),
        }
    }
}

fn get_part(range: ByteRange, known: Option<Digest>) -> ClientOp {
    let slack = 1_024;
    ClientOp::GetPart {
        key: KEY.into(),
        r: None,
        part: Box::new(ValuePart {
            range,
            known,
            slack,
        }),
    }
}

/// Returns the digest, bytes and extent that a reply shows.
fn shown(reply: ClientReply) -> (Digest, Bytes, Option<Extent>) {
    let (record, extent) = match reply {
        ClientReply::Found { record, .. } => (record.unwrap(), None),
        ClientReply::FoundPart { record, extent, .. } => (record, Some(extent)),
        other => panic!("{other:?}"),
    };
    let digest = record.digest();
    let value = record.sibling_values(0).pop().unwrap_or(record);
    (digest, value.value_bytes(), extent)
}

#[test]
fn only_the_part_travels_also_with_a_hedge() {
    for mode in MODES {
        let mut setup = Setup::new(mode, ClusterVersion::LATEST);
        let digest = setup.digest();
        for silent in [None, Some(0), Some(1), Some(2)] {
            setup.cluster.heal();
            if let Some(at) = silent {
                setup.cluster.cut(setup.outsider, setup.replicas[at]);
            }
            for (range, known, start, end) in [
                (ByteRange::EMPTY, None, 0, 0),
                (ByteRange::Span(500, 600), None, 500, 600),
                (ByteRange::ALL, Some(digest), 0, 0),
            ] {
                let (reply, bytes) = setup.run(get_part(range, known));
                let extent = Extent {
                    start,
                    end,
                    value_len: VALUE_LEN as u64,
                };
                let part = value(0)[start as usize..end as usize].to_vec();
                assert_eq!(shown(reply), (digest, part.into(), Some(extent)));
                assert!(bytes < VALUE_LEN / 10, "{mode:?} {range:?}: {bytes} bytes");
            }
        }
    }
}

#[test]
fn watch_of_an_unchanged_value_moves_none_of_it() {
    for mode in MODES {
        let mut setup = Setup::new(mode, ClusterVersion::LATEST);
        let digest = setup.digest();
        setup.cluster.timeout = SECOND;
        let (reply, bytes) = setup.run(ClientOp::Watch {
            key: KEY.into(),
            r: None,
            known: Some(digest),
        });
        assert_eq!(shown(reply), (digest, Bytes::new(), None));
        assert!(bytes < VALUE_LEN / 10, "{mode:?}: {bytes} bytes");
    }
}

#[test]
fn replicas_that_differ_are_repaired_with_the_whole_value() {
    for stale in 0..2 {
        let mut setup = Setup::new(ConflictMode::Lww, ClusterVersion::LATEST);
        let (old, replicas) = (setup.digest(), setup.replicas.clone());
        setup.cluster.advance(MS);
        let newer = setup.cluster.record(9, &value(1));
        setup.cluster.plant(replicas[1 - stale], KEY, newer.clone());
        setup.cluster.cut(setup.outsider, replicas[2]);
        let (reply, _) = setup.run(get_part(ByteRange::EMPTY, Some(old)));
        assert_eq!(shown(reply), (newer.digest(), value(1).into(), None));
        assert_eq!(setup.cluster.stored(replicas[stale], KEY), Some(newer));
    }
}

#[test]
fn deleted_key_has_no_part() {
    for mode in [ConflictMode::Lww, ConflictMode::Linearizable] {
        let mut setup = Setup::new(mode, ClusterVersion::LATEST);
        setup.run(delete(KEY));
        let digest = setup.digest();
        let (reply, _) = setup.run(get_part(ByteRange::EMPTY, None));
        assert_eq!(shown(reply), (digest, Bytes::new(), None));
    }
}

#[test]
fn whole_value_is_read_until_the_upgrade_is_finalized() {
    for mode in MODES {
        let mut setup = Setup::new(mode, Feature::Compression.version());
        let (_, bytes, extent) = shown(setup.run(get_part(ByteRange::EMPTY, None)).0);
        assert_eq!((bytes, extent), (value(0).into(), None));
    }
}
