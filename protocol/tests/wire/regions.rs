//! The messages and the config format of regions.

use torc_protocol::cluster_message::ClusterMessage;
use torc_protocol::hlc::Hlc;
use torc_protocol::message::{OpId, PeerBody, Relay, Route};
use torc_protocol::sync_message::{SyncAnswer, SyncAsk, SyncBody, SyncMessage};
use torc_protocol::wire::{decode_config, encode_config};
use torc_ring::change::stage;
use torc_ring::{
    ClusterId, ClusterVersion, Config, ConfigVersion, Member, NodeId, PartitionId, RingChange,
    RingVersion, Secret,
};

pub(crate) fn samples(write: PeerBody, member: Member) -> Vec<(&'static str, PeerBody)> {
    let PeerBody::Request(request) = write else {
        panic!("not a request")
    };
    let relay = |route| {
        PeerBody::Relay(Box::new(Relay {
            route,
            request: request.clone(),
        }))
    };
    let join = ClusterMessage::JoinRegion {
        protocol: 1,
        version: ConfigVersion(2),
        cluster: ClusterId(3),
        member,
        replaces: None,
        region: "us".into(),
    };
    vec![
        (
            "relay onward",
            relay(Route::Onward(vec![NodeId(4), NodeId(5)])),
        ),
        ("relay from", relay(Route::From(NodeId(6)))),
        ("join region", PeerBody::Cluster(join)),
    ]
}

pub(crate) fn catch_up() -> [(&'static str, PeerBody); 2] {
    let message = SyncMessage {
        session: OpId(0x70),
        number: 3,
        ring: RingVersion(2),
        partition: PartitionId(6),
        floor: Hlc(0x60),
        body: SyncBody::Ask {
            remaining_us: 1_000,
            ask: SyncAsk::CatchUp {
                age_us: 7,
                config: ConfigVersion(9),
            },
        },
    };
    let response = SyncMessage {
        body: SyncBody::Answer(SyncAnswer::CaughtUp { age_us: 5 }),
        ..message
    };
    [
        ("sync catch up", PeerBody::Sync(message)),
        ("sync caught up", PeerBody::Sync(response)),
    ]
}

#[test]
fn config_keeps_its_regions_and_decodes_only_canonically() {
    let member = |id: u64| Member {
        id: NodeId(id),
        name: format!("n{id}"),
        zone: String::new(),
        weight: 100,
        peer: format!("h:{id}"),
        http: format!("h:1{id}"),
        region: ["eu", "us"][id as usize % 2].into(),
    };
    let mut config = Config::bootstrap(ClusterId(1), (7, Secret([0; 32])), 3, member(0))
        .regrouped((0..8).map(member).collect());
    config.cluster_version = ClusterVersion::LATEST;
    let change = RingChange::Regions {
        bucket: "default".into(),
        replicas: "us=3,eu=2".parse().expect("valid"),
        r: None,
        w: None,
    };
    let joint = stage(&config, &[change], &std::collections::BTreeMap::new()).expect("valid");
    for config in [config, joint.switched().expect("joint"), joint] {
        let bytes = encode_config(&config).expect("encodes");
        assert_eq!(decode_config(&bytes).expect("decodes"), config);
        for at in 0..bytes.len() {
            assert!(decode_config(&bytes[..at]).is_err(), "cut at {at}");
            let mut damaged = bytes.to_vec();
            damaged[at] ^= 1;
            if let Ok(other) = decode_config(&damaged) {
                assert_eq!(encode_config(&other).expect("encodes"), damaged);
            }
        }
    }
}
