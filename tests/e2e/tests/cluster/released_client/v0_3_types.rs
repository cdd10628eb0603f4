//! The public fields, variants and traits that 0.3.0 added. Frozen, like `shapes.rs`.
#![allow(clippy::wildcard_imports, clippy::option_option)]

use std::collections::BTreeMap;
use std::fmt::{Debug, Display};
use std::hash::Hash;
use std::str::FromStr;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use torc_client::api::{ChangeItem, RegionChange, RingEdit, Role};
use torc_client::*;

const _: [Quorum; 2] = [Quorum::LOCAL, Quorum::EACH];
const _: [&str; 4] = [
    api::Finding::NOT_READY,
    api::Finding::DISK_STALLED,
    api::Finding::PEER_UNREACHABLE,
    api::Finding::REGION_UNREACHABLE,
];

structs! {
    api::BucketList { buckets: Vec<api::BucketDetails> }
    api::ChangesPage { changes: Vec<ChangeItem>, cursor: String, more: bool, r: Option<String> }
    TransactOptions { deadline: Option<Duration>, idempotency_key: Option<String> }
}

fields! {
    api::TokenUpdate { role: Option<Role>, bucket: Option<Option<String>>, prefix: Option<Option<String>>,
        expires: Option<Option<String>>, rotate: bool }
    api::UpdatedToken { token: Option<api::TokenSecret>, info: api::TokenInfo }
    api::UnfinishedRestore { backup: String, job: String }
    api::Restores { restores: BTreeMap<String, api::UnfinishedRestore> }
    api::RestoreReport { buckets: Vec<String>, restore: Option<api::UnfinishedRestore> }
    api::Limits { value_bytes: u64 }
    api::BucketDetails { bucket: api::Bucket, read_only: bool, changes: Option<String>, last_backup_ms: Option<u64>,
        replicas: Option<Replicas>, warnings: Vec<String> }
    api::BucketUpdate { settings: api::BucketRequest, read_only: Option<bool>, changes: Option<Option<String>>,
        last_backup_ms: Option<u64>, replicas: Option<Replicas> }
    api::ChangesRequest { cursor: Option<String>, prefix: Option<String>, encoding: Option<String>,
        limit: Option<usize>, values: Option<bool>, wait: Option<serde_json::Value> }
    api::MetricsHistory { now_ms: u64, step_ms: u64, nodes: Vec<api::HistoryNode>, points: Vec<api::MetricsPoint> }
    api::HistoryNode { name: String, state: String, latest: Option<api::MetricsPoint> }
    api::MetricsPoint { time_ms: u64, nodes: u32, requests_per_second: f64, errors_per_second: f64,
        latency_p50_seconds: Option<f64>, latency_p99_seconds: Option<f64>, disk_bytes: u64, disk_free_bytes: u64,
        hints_waiting: u64, repaired_keys_per_second: f64, agreement_age_seconds: u64, wan_lag_seconds: Option<f64>
        }
    api::Top { now_ms: u64, keys_hidden: bool, operations_per_second: f64, nodes: Vec<api::TopNode>,
        keys: Vec<api::HotKey>, partitions: Vec<api::HotPartition>, slow: Vec<api::SlowOperation> }
    api::TopNode { name: String, state: String, operations_per_second: Option<f64> }
    api::HotKey { bucket: String, key: String, encoding: Option<String>, partition: u32, reads_per_second: f64,
        writes_per_second: f64 }
    api::HotPartition { bucket: String, partition: u32, replicas: Vec<String>, reads_per_second: f64,
        writes_per_second: f64 }
    api::SlowOperation { time_ms: u64, seconds: f64, node: String, operation: String, outcome: String,
        bucket: String, key: Option<String>, encoding: Option<String>, request_id: Option<String>,
        waited_for: Vec<String> }
    api::RecoveryOptions { keep: Vec<String>, config_version: Option<u64>, bump_revision: Option<u64> }
    api::RecoveryPreview { plan: api::RecoveryPlan, revision_floor: Option<u64> }
    api::RingDetails { ring: api::Ring, regions: api::RingRegions }
    api::RingRegions { region: Option<String>, regions: Vec<api::RingRegion> }
    api::RingRegion { name: String, members: Vec<String>, buckets: BTreeMap<String, u8>, tables: Vec<RingTable> }
    api::ClusterDetails { cluster: api::ClusterView, regions: api::RegionOverview }
    api::RegionOverview { region: Option<String>, regions: Vec<api::RegionStatus>,
        placement: Vec<api::BucketPlacement> }
    api::RegionStatus { name: String, nodes: Vec<String>, alive: usize, rtt_ms: Option<f64>, lag_seconds: u64,
        hints_waiting: u64, hint_bytes: u64 }
    api::BucketPlacement { bucket: String, replicas: Replicas, quorum: String, survives: Vec<String> }
    api::PlanReport { plan: PlanView, warnings: Vec<String>, replicas: Vec<api::PlannedReplicas> }
    api::PlannedReplicas { bucket: String, before: Replicas, after: Replicas }
    api::RingEdits { changes: Vec<RingEdit>, config_version: Option<u64> }
    bulk::Stored { superseded: bool }
    FollowOptions { prefix: Bytes, cursor: Option<String>, values: bool, limit: Option<usize>,
        retry_for: Option<Duration> }
    Changes { changes: Vec<KeyChange>, cursor: String, more: bool, r: Quorum }
    KeyState { key: Bytes, values: Vec<Value>, etag: String, expires_ms: Option<u64>, context: Option<String>,
        revision: Option<u64> }
    RingReport { ring: RingView, regions: api::RingRegions }
    StatusReport { status: Status, regions: api::RegionOverview }
    ScanOptions { content_etag: bool }
}

enums! {
    KeyChange { Put(KeyState), Delete(Bytes) }
    Transacted { Committed(Vec<BatchReply>), Replayed }
    Role { Read, Write, Admin, Metrics }
}

variants! {
    ChangeItem { Put(Box<api::ScanKey>), Delete { key: String, encoding: Option<String> } }
    RingEdit { Change(Change), Regions(RegionChange) }
    RegionChange { Replicas { bucket: String, replicas: Replicas } }
    FollowEvent { ScanStart, Change(KeyChange), ScanEnd, Checkpoint { cursor: String, is_caught_up: bool },
        Reconnecting(Error) }
}

traits! {
    Clone: api::TokenSecret, api::TokenUpdate, api::UpdatedToken, api::UnfinishedRestore, api::Restores,
        api::RestoreReport, api::Limits, api::BucketDetails, api::BucketList, api::BucketUpdate,
        api::ChangesRequest, api::ChangesPage, ChangeItem, api::MetricsHistory, api::HistoryNode,
        api::MetricsPoint, api::Top, api::TopNode, api::HotKey, api::HotPartition, api::SlowOperation,
        api::RecoveryOptions, api::RecoveryPreview, api::RingDetails, api::RingRegions, api::RingRegion,
        api::ClusterDetails, api::RegionOverview, api::RegionStatus, api::BucketPlacement, api::PlanReport,
        api::PlannedReplicas, api::RingEdits, RingEdit, RegionChange, BatchLine, bulk::Stored,
        FollowOptions, Changes, KeyChange, KeyState, RingReport, StatusReport, TransactOptions, Transacted,
        Replicas;
    PartialEq: api::TokenSecret, api::TokenUpdate, api::UpdatedToken, api::UnfinishedRestore, api::Restores,
        api::RestoreReport, api::Limits, api::BucketDetails, api::BucketList, api::BucketUpdate,
        api::ChangesRequest, api::MetricsHistory, api::HistoryNode, api::MetricsPoint, api::Top, api::TopNode,
        api::HotKey, api::HotPartition, api::SlowOperation, api::RecoveryOptions, api::RecoveryPreview,
        api::RingDetails, api::RingRegions, api::RingRegion, api::ClusterDetails, api::RegionOverview,
        api::RegionStatus, api::BucketPlacement, api::PlanReport, api::PlannedReplicas, api::RingEdits,
        RingEdit, RegionChange, BatchLine, bulk::Stored, KeyChange, KeyState, RingReport, StatusReport,
        Transacted, Replicas;
    Eq: api::TokenSecret, api::TokenUpdate, api::UnfinishedRestore, api::Restores, api::RestoreReport, api::Limits,
        api::RecoveryOptions, api::RecoveryPreview, api::RingRegions, api::RingRegion, api::BucketPlacement,
        api::PlannedReplicas, api::RingEdits, RingEdit, RegionChange, BatchLine, bulk::Stored, KeyChange,
        KeyState, Transacted, Replicas;
    Serialize: api::TokenSecret, api::TokenUpdate, api::UpdatedToken, api::UnfinishedRestore, api::Restores,
        api::RestoreReport, api::Limits, api::BucketDetails, api::BucketList, api::BucketUpdate,
        api::ChangesRequest, api::ChangesPage, ChangeItem, api::MetricsHistory, api::HistoryNode,
        api::MetricsPoint, api::Top, api::TopNode, api::HotKey, api::HotPartition, api::SlowOperation,
        api::RecoveryOptions, api::RecoveryPreview, api::RingDetails, api::RingRegions, api::RingRegion,
        api::ClusterDetails, api::RegionOverview, api::RegionStatus, api::BucketPlacement, api::PlanReport,
        api::PlannedReplicas, api::RingEdits, RingEdit, RegionChange, RingReport, StatusReport, Replicas;
    DeserializeOwned: api::TokenSecret, api::TokenUpdate, api::UpdatedToken, api::UnfinishedRestore, api::Restores,
        api::RestoreReport, api::Limits, api::BucketDetails, api::BucketList, api::BucketUpdate,
        api::ChangesRequest, api::ChangesPage, ChangeItem, api::MetricsHistory, api::HistoryNode,
        api::MetricsPoint, api::Top, api::TopNode, api::HotKey, api::HotPartition, api::SlowOperation,
        api::RecoveryOptions, api::RecoveryPreview, api::RingDetails, api::RingRegions, api::RingRegion,
        api::ClusterDetails, api::RegionOverview, api::RegionStatus, api::BucketPlacement, api::PlanReport,
        api::PlannedReplicas, api::RingEdits, RingReport, StatusReport, RingEdit, Replicas;
    Debug: api::TokenUpdate, api::UpdatedToken, api::UnfinishedRestore, api::Restores, api::RestoreReport,
        api::Limits, api::BucketDetails, api::BucketList, api::BucketUpdate, api::ChangesRequest, api::ChangesPage,
        ChangeItem, api::MetricsHistory, api::HistoryNode, api::MetricsPoint, api::Top, api::TopNode,
        api::HotKey, api::HotPartition, api::SlowOperation, api::RecoveryOptions, api::RecoveryPreview,
        api::RingDetails, api::RingRegions, api::RingRegion, api::ClusterDetails, api::RegionOverview,
        api::RegionStatus, api::BucketPlacement, api::PlanReport, api::PlannedReplicas, api::RingEdits,
        RingEdit, RegionChange, BatchLine, bulk::Stored, FollowOptions, Changes, KeyChange, KeyState,
        FollowEvent, Follower, Mirror, RingReport, StatusReport, TransactOptions, Transacted, Transaction,
        api::TokenSecret, Replicas;
    Default: api::TokenUpdate, api::UnfinishedRestore, api::Restores, api::Limits, api::BucketUpdate,
        api::ChangesRequest, api::MetricsHistory, api::HistoryNode, api::MetricsPoint, api::Top, api::TopNode,
        api::HotKey, api::HotPartition, api::SlowOperation, api::RingRegions, api::RingRegion, api::ClusterDetails,
        api::RegionOverview, api::RegionStatus, api::BucketPlacement, api::RingEdits, bulk::Stored, TransactOptions,
        FollowOptions, Replicas;
    Copy: bulk::Stored;
    Ord: Replicas;
    Hash: Replicas;
    Display: Replicas, Problem, Text;
    FromStr: Replicas;
    FromIterator<(String, u8)>: Replicas;
    From<api::Bucket>: api::BucketDetails;
    From<api::BucketRequest>: api::BucketUpdate;
    From<Change>: RingEdit;
    From<ListedKey>: api::ScanKey;
    From<BatchOp>: BatchLine;
    From<Condition>: AtomicOptions;
    From<api::HealthStatus>: api::Component;
    TryFrom<api::QuorumSetting>: Quorum;
}
