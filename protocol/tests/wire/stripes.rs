//! The messages that concern a whole stripe of partitions.

use torc_protocol::floor_message::{
    FloorAsk, FloorBody, FloorMessage, MarkedPartitions, StripeMarks,
};
use torc_protocol::hlc::Hlc;
use torc_protocol::message::{OpId, PeerBody};
use torc_protocol::sync_message::{SyncAnswer, SyncAsk, SyncBody};
use torc_ring::{BucketId, ConfigVersion, PartitionId, RingVersion};

use super::samples::sync;

pub(crate) fn samples() -> Vec<(&'static str, PeerBody)> {
    let partitions = || [6, 38, 2_054].into_iter().map(PartitionId).collect();
    let (config, remaining_us) = (ConfigVersion(4), 9);
    let request = |ask| sync(SyncBody::Ask { remaining_us, ask });
    let floor = |body| {
        PeerBody::Floor(FloorMessage {
            op: OpId(0x70),
            ring: RingVersion(2),
            bucket: BucketId(0),
            partition: PartitionId(6),
            floor: Hlc(0),
            body,
        })
    };
    let inventory = SyncAnswer::Inventory {
        buckets: vec![BucketId(1)],
        stripe: Some(partitions()),
    };
    let marks = StripeMarks {
        marked: vec![MarkedPartitions {
            bucket: BucketId(1),
            partitions: partitions(),
        }],
        quick_promises: Hlc(5),
    };
    vec![
        (
            "sync inventory",
            request(SyncAsk::Inventory {
                config,
                with_stripe: true,
            }),
        ),
        ("sync inventory response", sync(SyncBody::Answer(inventory))),
        (
            "sync catch up stripe",
            request(SyncAsk::CatchUpStripe { age_us: 7, config }),
        ),
        (
            "floor inherit stripe",
            floor(FloorBody::Ask(FloorAsk::InheritStripe)),
        ),
        ("floor stripe marks", floor(FloorBody::Marks(marks))),
    ]
}
