//! The public fields, variants and derived traits that 0.2.0 added. Frozen, like `shapes.rs`.
#![allow(
    clippy::wildcard_imports,
    clippy::type_complexity,
    clippy::option_option
)]

use std::fmt::Debug;
use std::io;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use torc_client::api::{CompactionState, HealthStatus, QuorumSetting, Role};
use torc_client::bulk::Expiry;
use torc_client::*;
use torc_ring::{ConflictMode, ReadRepair};

const _: fn(String) -> api::TokenSecret = api::TokenSecret;
const _: fn(&std::path::Path) -> Result<String, CredentialsError> = read_token;

const _: fn(PathBuf, io::Error) -> [CredentialsError; 4] = |path, source| {
    [
        CredentialsError::EmptyFile(path.clone()),
        CredentialsError::BadToken,
        CredentialsError::BadCa(path.clone()),
        CredentialsError::Read { path, source },
    ]
};

structs! {
    api::TokenRequest { name: String, role: Role, bucket: Option<String>, prefix: Option<String>, expires:
        Option<String>, secret: Option<api::TokenSecret> }
    api::TokenInfo { name: String, role: Role, bucket: Option<String>, prefix: Option<String>, expires_ms:
        Option<u64> }
    api::CreatedToken { token: api::TokenSecret, info: api::TokenInfo }
    api::Tokens { tokens: Vec<api::TokenInfo> }
    api::AuthStatus { enabled: bool, token: Option<api::TokenInfo> }
    api::BucketBrief { bucket: RingBucket, conflict: String, ordered: bool, colocate: u8 }
    api::Bucket { settings: BucketView, ordered: bool, colocate: u8, index_percent: Option<u8>, revision_floor:
        Option<u64>, revision_offset: Option<u64> }
    api::BackupReport { buckets: Vec<String> }
    api::Buckets { buckets: Vec<api::Bucket> }
    api::BucketRequest { name: Option<String>, id: Option<serde_json::Value>, n: Option<u8>, r:
        Option<QuorumSetting>, w: Option<QuorumSetting>, conflict: Option<ConflictMode>, ttl:
        Option<Option<String>>, read_repair: Option<ReadRepair>, sloppy: Option<bool>, ordered: Option<bool>,
        colocate: Option<u8>, index_percent: Option<u8>, revision_offset: Option<u64>, revision_floor: Option<u64> }
    api::ClusterView { cluster: String, config_version: u64, ring_version: u64, seen_from: api::SeenFrom, ready:
        bool, not_ready: Option<String>, members: usize, alive: usize, replicas: u8, under_replicated: bool,
        disk_full: bool, clock_trusted: Option<bool>, nodes: Vec<api::ClusterNode>, buckets: Vec<api::BucketBrief>,
        findings: Vec<api::Finding>, recoveries: Vec<api::RecoveryRecord> }
    api::SeenFrom { id: String, name: String }
    api::ClusterNode { member: RingMember, clock_offset_us: Option<i64>, hints_waiting: u64, hint_bytes: u64,
        requests_per_second: Option<u64>, agreement_age_seconds: Option<u64>, disk_bytes: Option<u64>,
        disk_free_bytes: Option<u64>, disk_full: Option<bool> }
    api::Probe { status: String }
    api::Health { status: HealthStatus, components: api::Components, findings: Vec<api::Finding> }
    api::Components { store: api::Component, membership: api::Membership, clock: api::Component, cache:
        api::Component, queue: api::Component }
    api::Component { status: HealthStatus, reason: Option<String> }
    api::Membership { health: api::Component, members: Option<usize>, alive: Option<usize>, recovering:
        Option<usize> }
    api::QueuedWrite { id: String, state: String, superseded: Option<bool>, reason: Option<String>, bucket:
        Option<String>, key: Option<String>, encoding: Option<String>, etag: Option<String>, accepted_us:
        Option<u64> }
    api::Detail { detail: String }
    api::LegacyRead { data: api::LegacyValue }
    api::LegacyValue { value: String, encoding: Option<String>, source: String }
    api::CacheStats { keys_count: u64, max_keys_limit: u64, memory_used_bytes: u64, hits: u64, misses: u64 }
    api::Siblings { context: String, siblings: Vec<api::Sibling> }
    api::Sibling { value: String, encoding: String, content_type: String, expires_ms: Option<u64> }
    api::Finding { kind: String, node: String, message: String, unhealthy: bool }
    api::UpgradeStatus { cluster_version: u32, newest_version: u32, finalized: bool, nodes: Vec<api::NodeVersion> }
    api::NodeVersion { name: String, binary: Option<String>, oldest_version: Option<u32>, newest_version:
        Option<u32> }
    api::RecoveryRequest { keep: Vec<String>, config_version: Option<u64> }
    api::RecoveryPlan { config_version: u64, excluded: Vec<String>, finalizes_upgrade: bool, partitions: u32,
        buckets: Vec<api::BucketLoss> }
    api::BucketLoss { name: String, partitions_lost: u32, partitions_at_risk: u32 }
    api::RecoveryRecord { config_version: u64, at_ms: u64, excluded: Vec<String> }
    api::Ring { cluster: String, node: String, config_version: u64, ring_version: u64, partition_bits: u8,
        token_seed: String, changing: bool, transfer: Option<api::Transfer>, members: Vec<RingMember>, buckets:
        Vec<api::BucketBrief>, tables: Vec<RingTable> }
    api::Transfer { done: u64, total: u64, bytes: u64 }
    api::Owners { current: OwnersView, next_owners: Option<Vec<Owner>> }
    api::RingChanges { changes: Vec<Change>, config_version: Option<u64> }
    api::ScanPage { keys: Vec<api::ScanKey>, prefixes: Option<Vec<String>>, prefixes_encoding: Option<String>,
        cursor: Option<String> }
    api::ScanKey { listed: ListedKey, value: Option<String>, content_type: Option<String>, siblings:
        Option<Vec<api::Sibling>>, context: Option<String>, revision: Option<u64> }
    api::PrefixDeleted { deleted: u64, cursor: Option<String> }
    api::Usage { buckets: Vec<api::BucketUsage> }
    api::BucketUsage { name: String, keys: u64, bytes: u64, node_disk_bytes: u64 }
    api::Compaction { node: String, state: CompactionState, error: Option<String>, disk_bytes: u64, free_bytes:
        u64 }
    bulk::Entry { key: Bytes, values: Vec<bulk::EntryValue> }
    bulk::EntryValue { bytes: Bytes, content_type: String, expiry: Expiry }
    AtomicOptions { write: WriteOptions, condition: Condition, idempotency_key: Option<String> }
}

fields! {
    bulk::Fetched { entry: bulk::Entry, etag: String, revision: Option<u64>, context: Option<String> }
    bulk::BucketIdentity { cluster: String, name: String, id: u32, conflict: String }
    bulk::PageRequest { prefix: String, cursor: Option<String>, limit: Option<usize>, r: Option<Quorum> }
    Committed { etag: String, revision: u64 }
    ScanOptions { prefix: Bytes, start: Bytes, end: Bytes, reverse: bool, delimiter: Bytes, values: bool, limit:
        Option<usize>, cursor: Option<String>, r: Option<Quorum>, deadline: Option<Duration> }
    Scanned { keys: Vec<ScannedKey>, prefixes: Vec<Bytes>, cursor: Option<String>, etag: Option<String> }
    ScannedKey { key: Bytes, values: Vec<Bytes>, entry: api::ScanKey }
    Siblings { values: Vec<Value>, context: Option<String> }
}

enums! {
    QuorumSetting { Number(u8), Word(String) }
    HealthStatus { Ok, Degraded, Down, Absent }
    CompactionState { Idle, Running, Done, Failed }
    Expiry { BucketDefault, Never, At(u64), After(Duration) }
    LeaseLost { Revoked, TimedOut }
    Condition { Always, Matches(String), Exists, Absent }
}

traits! {
    Clone: Admin, api::TokenRequest, api::TokenInfo, api::CreatedToken, api::Tokens, api::AuthStatus,
        api::BucketBrief, api::Bucket, api::BackupReport, api::Buckets, api::BucketRequest, QuorumSetting,
        api::ClusterView, api::SeenFrom, api::ClusterNode, api::Probe, api::Health, api::Components, api::Component,
        api::Membership, HealthStatus, api::QueuedWrite, api::Detail, api::LegacyRead, api::LegacyValue,
        api::CacheStats, api::Siblings, api::Sibling, api::Finding, api::UpgradeStatus, api::NodeVersion,
        api::RecoveryRequest, api::RecoveryPlan, api::BucketLoss, api::RecoveryRecord, api::Ring, api::Transfer,
        api::Owners, api::RingChanges, api::ScanPage, api::ScanKey, api::PrefixDeleted, api::Usage,
        api::BucketUsage, api::Compaction, CompactionState, bulk::Entry, bulk::EntryValue, Expiry,
        bulk::Fetched, bulk::BucketIdentity, bulk::PageRequest, Client, Credentials, LeaseLost, Condition,
        AtomicOptions, Committed, ScanOptions, Scanned, ScannedKey, Siblings;
    Debug: Admin, api::TokenRequest, api::TokenInfo, api::CreatedToken, api::Tokens, api::AuthStatus,
        api::BucketBrief, api::Bucket, api::BackupReport, api::Buckets, api::BucketRequest, QuorumSetting,
        api::ClusterView, api::SeenFrom, api::ClusterNode, api::Probe, api::Health, api::Components, api::Component,
        api::Membership, HealthStatus, api::QueuedWrite, api::Detail, api::LegacyRead, api::LegacyValue,
        api::CacheStats, api::Siblings, api::Sibling, api::Finding, api::UpgradeStatus, api::NodeVersion,
        api::RecoveryRequest, api::RecoveryPlan, api::BucketLoss, api::RecoveryRecord, api::Ring, api::Transfer,
        api::Owners, api::RingChanges, api::ScanPage, api::ScanKey, api::PrefixDeleted, api::Usage,
        api::BucketUsage, api::Compaction, CompactionState, bulk::Entry, bulk::EntryValue, Expiry,
        bulk::Fetched, bulk::BucketIdentity, bulk::PageRequest, Credentials, Pages, Lease, LeaseLost, Condition,
        AtomicOptions, Committed, ScanOptions, Scanned, ScannedKey, Siblings;
    PartialEq: api::TokenRequest, api::TokenInfo, api::CreatedToken, api::Tokens, api::AuthStatus, api::BucketBrief,
        api::Bucket, api::BackupReport, api::Buckets, api::BucketRequest, QuorumSetting, api::ClusterView,
        api::SeenFrom, api::ClusterNode, api::Probe, api::Health, api::Components, api::Component, api::Membership,
        HealthStatus, api::QueuedWrite, api::Detail, api::LegacyRead, api::LegacyValue, api::CacheStats,
        api::Finding, api::UpgradeStatus, api::NodeVersion, api::RecoveryRequest, api::RecoveryPlan,
        api::BucketLoss, api::RecoveryRecord, api::Ring, api::Transfer, api::Owners, api::RingChanges,
        api::PrefixDeleted, api::Usage, api::BucketUsage, api::Compaction, CompactionState, bulk::Entry,
        bulk::EntryValue, Expiry, LeaseLost, Condition, Committed, Siblings;
    Serialize: api::TokenRequest, api::TokenInfo, api::CreatedToken, api::Tokens, api::AuthStatus, api::BucketBrief,
        api::Bucket, api::BackupReport, api::Buckets, api::BucketRequest, QuorumSetting, api::ClusterView,
        api::SeenFrom, api::ClusterNode, api::Probe, api::Health, api::Components, api::Component, api::Membership,
        HealthStatus, api::QueuedWrite, api::Detail, api::LegacyRead, api::LegacyValue, api::CacheStats,
        api::Siblings, api::Sibling, api::Finding, api::UpgradeStatus, api::NodeVersion, api::RecoveryRequest,
        api::RecoveryPlan, api::BucketLoss, api::RecoveryRecord, api::Ring, api::Transfer, api::Owners,
        api::RingChanges, api::ScanPage, api::ScanKey, api::PrefixDeleted, api::Usage, api::BucketUsage,
        api::Compaction, CompactionState;
    DeserializeOwned: api::TokenRequest, api::TokenInfo, api::CreatedToken, api::Tokens, api::AuthStatus,
        api::BucketBrief, api::Bucket, api::BackupReport, api::Buckets, api::BucketRequest, QuorumSetting,
        api::ClusterView, api::SeenFrom, api::ClusterNode, api::Probe, api::Health, api::Components, api::Component,
        api::Membership, HealthStatus, api::QueuedWrite, api::Detail, api::LegacyRead, api::LegacyValue,
        api::CacheStats, api::Siblings, api::Sibling, api::Finding, api::UpgradeStatus, api::NodeVersion,
        api::RecoveryRequest, api::RecoveryPlan, api::BucketLoss, api::RecoveryRecord, api::Ring, api::Transfer,
        api::Owners, api::RingChanges, api::ScanPage, api::ScanKey, api::PrefixDeleted, api::Usage,
        api::BucketUsage, api::Compaction, CompactionState, bulk::BucketIdentity;
    Default: api::BucketRequest, api::ClusterView, api::SeenFrom, api::ClusterNode, api::QueuedWrite, api::Usage,
        bulk::Entry, bulk::EntryValue, Expiry, bulk::Fetched, bulk::PageRequest, Credentials, Condition,
        AtomicOptions, ScanOptions, Siblings;
    Eq: QuorumSetting, HealthStatus, api::Finding, api::UpgradeStatus, api::NodeVersion,
        api::RecoveryRequest, api::RecoveryPlan, api::BucketLoss, api::RecoveryRecord, api::PrefixDeleted,
        api::Usage, api::BucketUsage, api::Compaction, CompactionState, bulk::Entry, bulk::EntryValue,
        Expiry, LeaseLost, Condition, Committed, Siblings;
    Copy: HealthStatus, CompactionState, Expiry, LeaseLost;
    std::error::Error: LeaseLost, CredentialsError;
}
