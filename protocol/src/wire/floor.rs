//! Messages that raise a partition's floor (see [`crate::wire::message::PeerBody::Floor`]).
//!
//! Every request belongs to one ring version and is refused at any other. Requests are idempotent: a
//! node responds once the condition holds, and it keeps holding for as long as the ring version does.

use torc_ring::{BucketId, PartitionId, RingVersion};

use crate::codec::{Decode, Encode};
use crate::types::hlc::Hlc;
use crate::types::partition_set::PartitionSet;
use crate::wire::message::OpId;

/// A request or response about a bucket partition's floor.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct FloorMessage {
    /// Identifies the step; the response echoes it.
    pub op: OpId,
    /// Ring version of the sender when it was sent.
    #[bincode(with_serde)]
    pub ring: RingVersion,
    /// Bucket.
    #[bincode(with_serde)]
    pub bucket: BucketId,
    /// Partition: decides which shard takes the message, on both sides.
    #[bincode(with_serde)]
    pub partition: PartitionId,
    /// The sender's floor for the partition.
    pub floor: Hlc,
    /// The payload.
    pub body: FloorBody,
}

/// The payload of a [`FloorMessage`].
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FloorBody {
    /// A request.
    Ask(FloorAsk),
    /// A response.
    Answer(FloorAnswer),
    /// The response to [`FloorAsk::InheritStripe`].
    Marks(StripeMarks),
}

/// What a new replica has to inherit from the sender in one stripe.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StripeMarks {
    /// At most one entry for each bucket.
    pub marked: Vec<MarkedPartitions>,
    /// An upper bound of the ballots that the sender may have promised without storing a promise record.
    pub quick_promises: Hlc,
}

/// The partitions of a bucket that have a floor, a close or a promise.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct MarkedPartitions {
    /// The bucket.
    #[bincode(with_serde)]
    pub bucket: BucketId,
    /// The partitions.
    pub partitions: PartitionSet,
}

/// A step of a floor raise, or a new replica's query for the close.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FloorAsk {
    /// To a replica: report the highest floor that its own clock allows.
    Limit,
    /// To a replica or a present or former fallback replica: durably promise not to hold, create or accept a counted hint up to `to`.
    Confirm {
        /// Highest timestamp, inclusive.
        to: Hlc,
    },
    /// To a replica: durably close up to `to`.
    Close {
        /// Highest timestamp, inclusive.
        to: Hlc,
    },
    /// To a replica: run anti-entropy now with the replicas that have higher ids.
    Compare {
        /// The timestamp up to which the replicas have closed.
        to: Hlc,
    },
    /// To a replica: raise the floor, since all replicas have compared.
    Raise {
        /// The new floor.
        to: Hlc,
    },
    /// To a current replica, from one that gains the partition: report the close.
    Inherit,
    /// Like [`Self::Inherit`], for all buckets and the partition's whole stripe. The message's bucket is 0. Needs
    /// [`torc_ring::Feature::LargeClusters`].
    InheritStripe,
    /// To a replica: merge now from all other replicas. It replaces [`Self::Compare`] from
    /// [`torc_ring::Feature::LargeNodes`] on.
    Fetch {
        /// The timestamp up to which the replicas have closed.
        to: Hlc,
    },
}

/// A response to a [`FloorAsk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Encode, Decode)]
pub enum FloorAnswer {
    /// Response to [`FloorAsk::Limit`].
    Limit {
        /// Highest timestamp that this replica would close now.
        upto: Hlc,
    },
    /// The step is complete and durable.
    Done,
    /// Response to [`FloorAsk::Inherit`].
    Closed {
        /// This replica's highest close.
        upto: Hlc,
    },
    /// The request was refused.
    Refused(FloorRefusal),
    /// [`FloorAnswer::Closed`] with the replica's promise. Needs [`torc_ring::Feature::AbsentMembers`].
    Promised {
        /// This replica's highest close.
        close: Hlc,
        /// The timestamp up to which it has promised to accept no counted hint.
        promise: Hlc,
    },
    /// Response to a repeated [`FloorAsk::Fetch`]: its sessions are still running, and each ends if it makes no progress.
    Fetching,
}

/// The reason why a node refuses a step. The raise is aborted and retried later.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Encode, Decode)]
pub enum FloorRefusal {
    /// The two nodes are at different ring versions.
    RingVersion,
    /// It is not a replica, or the partition is moving.
    NotOwner,
    /// It is not serving, has not drained, is rebuilding the partition, or distrusts its clock.
    NotReady,
    /// Its floor differs from the sender's.
    Uneven,
    /// The timestamp is too recent by its own clock.
    TooYoung,
    /// It holds a hint that counted towards a write.
    Hints,
    /// It could not read or write, or a comparison failed.
    Failed,
}

impl FloorRefusal {
    /// For metrics and logs.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::RingVersion => "ring_version",
            Self::NotOwner => "not_owner",
            Self::NotReady => "not_ready",
            Self::Uneven => "uneven",
            Self::TooYoung => "too_young",
            Self::Hints => "hints",
            Self::Failed => "failed",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_have_these_labels() {
        use FloorRefusal as R;
        let refusals = [
            R::RingVersion,
            R::NotOwner,
            R::NotReady,
            R::Uneven,
            R::TooYoung,
            R::Hints,
            R::Failed,
        ];
        let labels = [
            "ring_version",
            "not_owner",
            "not_ready",
            "uneven",
            "too_young",
            "hints",
            "failed",
        ];
        assert_eq!(refusals.map(R::name), labels);
    }
}
