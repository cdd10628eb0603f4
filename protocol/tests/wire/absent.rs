//! The messages and config sections of ring changes with members down.

use torc_protocol::cluster_admin::{Obstacles, Progress};
use torc_protocol::cluster_message::{ClusterMessage, JoinRefusal};
use torc_protocol::floor_message::{FloorAnswer, FloorBody, FloorMessage};
use torc_protocol::hlc::Hlc;
use torc_protocol::message::{OpId, PeerBody};
use torc_protocol::wire;
use torc_ring::change::stage;
use torc_ring::{BucketId, Feature, Member, NodeId, PartitionId, RingChange, RingVersion};

use super::hex;
use super::samples::{config, member};

pub(crate) fn samples() -> Vec<(&'static str, PeerBody)> {
    let ring = RingVersion(2);
    let obstacles = Obstacles {
        nodes: [NodeId(3)].into(),
        disk_space: true,
    };
    let progress = Progress {
        covered: false,
        done: 1,
        total: 4,
        bytes: 9,
    };
    let promised = FloorMessage {
        op: OpId(0x70),
        ring,
        bucket: BucketId(1),
        partition: PartitionId(6),
        floor: Hlc(1),
        body: FloorBody::Answer(FloorAnswer::Promised {
            close: Hlc(2),
            promise: Hlc(3),
        }),
    };
    vec![
        (
            "waiting",
            PeerBody::Cluster(ClusterMessage::Waiting {
                ring,
                progress,
                obstacles,
            }),
        ),
        (
            "hints cleared",
            PeerBody::Cluster(ClusterMessage::HintsCleared { ring }),
        ),
        (
            "damaged",
            PeerBody::Cluster(ClusterMessage::Damaged {
                above: ring,
                holes: holes(),
            }),
        ),
        ("floor promised", PeerBody::Floor(promised)),
        (
            "join refused being replaced",
            PeerBody::Cluster(ClusterMessage::JoinRefused {
                refusal: JoinRefusal::BeingReplaced {
                    name: "n".into(),
                    by: "m".into(),
                },
            }),
        ),
    ]
}

fn holes() -> torc_ring::spans::Spans {
    [torc_ring::spans::Span::of_bucket(BucketId(1))]
        .into_iter()
        .collect()
}

#[test]
fn holes_keep_their_bytes() {
    let finalized = config().finalized(Feature::Healing.version());
    let node = finalized.current[0].id;
    let holed = finalized.with_holes(node, &holes()).expect("a member");
    let bytes = wire::encode_config(&holed).expect("encodes");
    assert_eq!(wire::decode_config(&bytes).expect("decodes"), holed);
    let number = |it: u64| hex(&it.to_le_bytes());
    let span = format!("01000000{}01000000{}", number(0), number(u64::MAX));
    let section = [
        hex(b"holes"),
        number(1),
        number(node.0),
        number(1),
        span,
        "00".into(),
        number(0),
    ]
    .concat();
    assert!(
        hex(&bytes).contains(&section),
        "{section} in {}",
        hex(&bytes)
    );
}

#[test]
fn sections_keep_their_bytes() {
    let node = |id: u64| Member {
        id: NodeId(id),
        name: format!("n{id}"),
        peer: format!("n{id}:7001"),
        ..member()
    };
    let mut old = config().regrouped(vec![node(1), node(2)]);
    old.last_change = Some(torc_ring::LastChange {
        ring: RingVersion(1),
        end: torc_ring::ChangeEnd::Switched,
    });
    let finalized = old.finalized(Feature::AbsentMembers.version());
    let replace = [RingChange::Replace {
        dead: NodeId(2),
        by: NodeId(3),
    }];
    let joint = stage(&finalized, &replace, &[(NodeId(3), node(3))].into()).expect("staged");
    let bytes = wire::encode_config(&joint).expect("encodes");
    assert_eq!(wire::decode_config(&bytes).expect("decodes"), joint);
    let (text, number) = (
        |it: &str| hex(it.as_bytes()),
        |it: u64| hex(&it.to_le_bytes()),
    );
    let running = [
        text("running_change"),
        "01".into(),
        number(joint.ring_version.0),
        number(1),
        number(3),
        number(2),
        "00".into(),
        number(1),
        number(2),
        "00000000".into(),
        hex(&member().weight.to_le_bytes()),
        number(member().zone.len() as u64),
        text(&member().zone),
    ];
    let holders = [
        text("hint_holders"),
        number(2),
        number(1),
        "00000000".into(),
        number(2),
        "00000000".into(),
    ];
    for section in [running.concat(), holders.concat()] {
        assert!(
            hex(&bytes).contains(&section),
            "{section} in {}",
            hex(&bytes)
        );
    }
}
