//! The public fields, constants and traits that 0.4.0 added. Frozen, like `shapes.rs`.
//!
//! It added no enum and no exhaustive struct. The files of the earlier releases check those.
#![allow(clippy::wildcard_imports, clippy::option_option)]

use std::collections::BTreeMap;
use std::fmt::Debug;

use serde::Serialize;
use serde::de::DeserializeOwned;
use torc_client::*;

const _: usize = bulk::SLOTS_MAX;
const _: &str = collection::CONTENT_TYPE;

fields! {
    api::BucketDetails { quota: Option<String>, initial: bool }
    api::BucketUpdate { quota: Option<Option<String>>, initial: Option<bool>, create: bool }
    api::MetricsPoint { cpu_cores: Option<f64>, memory_bytes: Option<u64> }
    api::ClusterEvents { nodes: Vec<api::EventsNode>, events: Vec<api::ClusterEvent> }
    api::EventsNode { name: String, state: String }
    api::ClusterEvent { time_ms: u64, kind: String, message: String, seen_by: Vec<String> }
    api::RecoveryPreview { quorums: Vec<api::PlannedQuorums> }
    api::BucketQuorums { bucket: String, r: String, w: String, conflict: String, read_repair: String,
        read_only: bool, changes: bool }
    api::TargetRing { members: Vec<RingMember>, regions: Vec<api::RingRegion>, recovering: Vec<String> }
    api::ClusterDetails { sync: Option<api::SyncStatus>, quorums: Vec<api::BucketQuorums>,
        target_ring: Option<api::TargetRing>, ownership: Vec<api::Ownership> }
    api::RegionStatus { lag_unknown: bool }
    api::BucketPlacement { r: Option<String>, w: Option<String> }
    api::Replication { replicas: Replicas, r: Quorum, w: Quorum }
    api::PlannedQuorums { bucket: String, r_before: String, r_after: String, w_before: String, w_after: String,
        warning: Option<String> }
    api::PlanReport { quorums: Vec<api::PlannedQuorums>, members: Vec<api::PlannedMember> }
    api::PlannedMember { id: String, zone: String, region: String }
    api::Ownership { buckets: Vec<String>, partitions: u32, replicas: BTreeMap<String, u32> }
    api::Snapshot { id: String, buckets: Vec<String>, taken_ms: u64, expires_ms: u64, nodes: Vec<String>,
        lost: Vec<String>, incomplete: Vec<String> }
    api::Snapshots { snapshots: Vec<api::Snapshot> }
    api::NewSnapshot { buckets: Vec<String>, ttl: Option<String>, partial: bool, track: Option<String>,
        since: Option<String> }
    api::SnapshotRenewal { ttl: String }
    api::ChangedSlots { slots: Vec<u32>, next: Option<u32> }
    api::PointReport { buckets: Vec<String>, point_ms: Option<u64>, every_ms: Option<u64> }
    api::SyncStatus { supported: bool, lag_seconds: f64, lag_unknown: Option<String>, silent: Vec<String>,
        hints_waiting: u64, agreement_age_seconds: Option<f64>, nodes: Vec<api::NodeSync> }
    api::NodeSync { id: String, name: String, lag_seconds: f64, lag_unknown: bool, hints_waiting: u64,
        hint_bytes: u64 }
    bulk::PageRequest { slots: Vec<u32> }
    StatusReport { sync: Option<api::SyncStatus>, notices: Vec<String> }
    TransactResponse { replayed: bool, is_complete: bool, results: Vec<BatchReply> }
}

traits! {
    Clone: api::ClusterEvents, api::EventsNode, api::ClusterEvent, api::BucketQuorums, api::TargetRing,
        api::Replication, api::PlannedQuorums, api::PlannedMember, api::Ownership, api::Snapshot, api::Snapshots,
        api::NewSnapshot, api::SnapshotRenewal, api::ChangedSlots, api::PointReport, api::SyncStatus, api::NodeSync,
        TransactResponse, ValueCondition, Conditional;
    Debug: api::ClusterEvents, api::EventsNode, api::ClusterEvent, api::BucketQuorums, api::TargetRing,
        api::Replication, api::PlannedQuorums, api::PlannedMember, api::Ownership, api::Snapshot, api::Snapshots,
        api::NewSnapshot, api::SnapshotRenewal, api::ChangedSlots, api::PointReport, api::SyncStatus, api::NodeSync,
        TransactResponse, ValueCondition, Conditional;
    Default: api::ClusterEvents, api::EventsNode, api::ClusterEvent, api::TargetRing, api::PlannedMember,
        api::Ownership, api::Snapshot, api::Snapshots, api::NewSnapshot, api::ChangedSlots, api::PointReport,
        api::SyncStatus, api::NodeSync, ValueCondition;
    PartialEq: api::ClusterEvents, api::EventsNode, api::ClusterEvent, api::BucketQuorums, api::TargetRing,
        api::Replication, api::PlannedQuorums, api::PlannedMember, api::Ownership, api::Snapshot, api::Snapshots,
        api::NewSnapshot, api::SnapshotRenewal, api::ChangedSlots, api::PointReport, api::SyncStatus, api::NodeSync,
        TransactResponse, ValueCondition;
    Eq: api::ClusterEvents, api::EventsNode, api::ClusterEvent, api::BucketQuorums, api::Replication,
        api::PlannedQuorums, api::PlannedMember, api::Ownership, api::Snapshot, api::Snapshots, api::NewSnapshot,
        api::SnapshotRenewal, api::ChangedSlots, api::PointReport, TransactResponse, ValueCondition;
    Serialize: api::ClusterEvents, api::EventsNode, api::ClusterEvent, api::BucketQuorums, api::TargetRing,
        api::PlannedQuorums, api::PlannedMember, api::Ownership, api::Snapshot, api::Snapshots, api::NewSnapshot,
        api::SnapshotRenewal, api::ChangedSlots, api::PointReport, api::SyncStatus, api::NodeSync;
    DeserializeOwned: api::ClusterEvents, api::EventsNode, api::ClusterEvent, api::BucketQuorums, api::TargetRing,
        api::PlannedQuorums, api::PlannedMember, api::Ownership, api::Snapshot, api::Snapshots, api::NewSnapshot,
        api::SnapshotRenewal, api::ChangedSlots, api::PointReport, api::SyncStatus, api::NodeSync;
    From<api::BucketDetails>: api::BucketQuorums;
}
