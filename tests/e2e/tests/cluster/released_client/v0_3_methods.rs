//! The public methods that 0.3.0 added, called with their argument and result types. Frozen, like `shapes.rs`.
#![allow(dead_code, clippy::wildcard_imports)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use torc_client::*;

const _: fn(usize, &str) -> String = plural;

/// The future must stay `Send`, and the function's error may be the caller's own.
fn transaction(
    client: &Client,
) -> impl Future<Output = Result<u8, Box<dyn std::error::Error + Send + Sync>>> + Send {
    client.transaction("bucket", |_: Transaction| async { Ok(1) })
}

async_methods! { Admin:
    ring_report(this: &Admin) -> Result<RingReport, Error>;
    status_report(this: &Admin) -> Result<StatusReport, Error>;
    plan_with_warnings(this: &Admin, changes: &[Change]) -> Result<api::PlanReport, Error>;
    plan_edits(this: &Admin, changes: &[api::RingEdit]) -> Result<api::PlanReport, Error>;
    commit_edits(this: &Admin, changes: &[api::RingEdit], version: Option<u64>) -> Result<Decided, Error>;
    list_buckets(this: &Admin) -> Result<Vec<api::BucketDetails>, Error>;
    update_bucket(this: &Admin, name: &str, update: &api::BucketUpdate) -> Result<api::BucketDetails, Error>;
    set_read_only(this: &Admin, name: &str, read_only: bool) -> Result<(), Error>;
    set_changes(this: &Admin, name: &str, size: Option<&str>) -> Result<(), Error>;
    metrics_history(this: &Admin, node: Option<&str>, since_ms: u64) -> Result<api::MetricsHistory, Error>;
    top(this: &Admin, node: Option<&str>, limit: usize) -> Result<api::Top, Error>;
    cluster_details(this: &Admin) -> Result<api::ClusterDetails, Error>;
    plan_recovery_with(this: &Admin, options: &api::RecoveryOptions) -> Result<api::RecoveryPreview, Error>;
    force_recovery_with(this: &Admin, options: &api::RecoveryOptions, plan: &api::RecoveryPlan) -> Result<Decided,
        Error>;
    restores(this: &Admin) -> Result<api::Restores, Error>;
    record_restore(this: &Admin, buckets: Vec<String>, restore: Option<api::UnfinishedRestore>) -> Result<(),
        Error>;
}

methods! { api::Finding:
    peer_unreachable(node: &str, peer: &str) -> api::Finding;
    unreachable_peer(this: &api::Finding) -> Option<&str>;
}

methods! { api::PlannedReplicas:
    new(bucket: String, before: Replicas, after: Replicas) -> api::PlannedReplicas;
}

methods! { api::PlanReport:
    new(plan: PlanView, warnings: Vec<String>) -> api::PlanReport;
}

methods! { api::RecoveryOptions:
    new(keep: Vec<String>) -> api::RecoveryOptions;
}

methods! { api::RecoveryPreview:
    new(plan: api::RecoveryPlan, revision_floor: u64) -> api::RecoveryPreview;
}

methods! { api::RingDetails:
    new(ring: api::Ring, regions: api::RingRegions) -> api::RingDetails;
}

methods! { api::RingEdit:
    replicas(bucket: impl Into<String>, replicas: Replicas) -> api::RingEdit;
}

methods! { api::RingRegions:
    of_member(this: &'static api::RingRegions, id: &str) -> Option<&'static str>;
}

methods! { api::UnfinishedRestore:
    new(backup: String, job: String) -> api::UnfinishedRestore;
}

methods! { api::UpdatedToken:
    new(info: api::TokenInfo, token: Option<api::TokenSecret>) -> api::UpdatedToken;
}

methods! { BatchLine:
    get(key: impl AsRef<[u8]>) -> BatchLine;
    put(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> BatchLine;
    delete(key: impl AsRef<[u8]>) -> BatchLine;
    check(key: impl AsRef<[u8]>, condition: &Condition) -> BatchLine;
    incr(key: impl AsRef<[u8]>, by: i64) -> BatchLine;
    expire(key: impl AsRef<[u8]>, ttl: Option<Duration>) -> BatchLine;
    ttl(this: BatchLine, ttl: Duration) -> BatchLine;
    content_type(this: BatchLine, content_type: &str) -> BatchLine;
    expires_ms(this: BatchLine, at: Option<u64>) -> BatchLine;
    keep_ttl(this: BatchLine) -> BatchLine;
    condition(this: BatchLine, condition: &Condition) -> BatchLine;
    quorum(this: BatchLine, quorum: Quorum) -> BatchLine;
    idempotency_key(this: BatchLine, name: &str) -> BatchLine;
    text(this: &BatchLine) -> String;
}

methods! { BatchReply:
    etag(this: &BatchReply) -> Option<&str>;
}

methods! { Client:
    follow(this: &Client, bucket: &str, options: FollowOptions) -> Follower;
    sticky(this: &Client) -> Client;
}

async_methods! { Client:
    batch_with(this: &Client, bucket: &str, operations: &[BatchLine]) -> Result<Vec<BatchReply>, Error>;
    limits(this: &Client) -> Result<api::Limits, Error>;
    replace_entries(this: &Client, bucket: &str, entries: &[bulk::Entry], keeps_siblings: bool, w: Option<Quorum>)
        -> Result<Vec<Result<bulk::Stored, Box<Problem>>>, Error>;
    put_entries(this: &Client, bucket: &str, entries: &[bulk::Entry], if_absent: bool, w: Option<Quorum>) ->
        Result<Vec<Result<bulk::Stored, Box<Problem>>>, Error>;
    changes(this: &Client, bucket: &str, options: &FollowOptions, wait: Duration) -> Result<Changes, Error>;
    mirror(this: &Client, bucket: &str, prefix: impl Into<Bytes>) -> Result<Mirror, Error>;
    fetch_listed(this: &Client, bucket: &str, versions: &[(&[u8], &str)]) -> Result<Vec<Option<bulk::EntryValue>>,
        Error>;
    put_keep_ttl(this: &Client, bucket: &str, key: &[u8], value: impl Into<Bytes>, options: &AtomicOptions) ->
        Result<Committed, Error>;
    expire(this: &Client, bucket: &str, key: &[u8], ttl: Option<Duration>, options: &AtomicOptions) ->
        Result<Committed, Error>;
    incr_keep_ttl(this: &Client, bucket: &str, key: &[u8], by: i64, options: &AtomicOptions) -> Result<(i64,
        Committed), Error>;
    transact(this: &Client, bucket: &str, operations: &[BatchLine], options: &TransactOptions) -> Result<Transacted,
        Error>;
    transact_lines(this: &Client, bucket: &str, lines: &[String], options: &TransactOptions) -> Result<Transacted,
        Error>;
}

methods! { Error:
    is_cursor_gap(this: &Error) -> bool;
    is_key_absent(this: &Error) -> bool;
    failed_operation(this: &Error) -> Option<usize>;
}

async_methods! { Follower:
    next(this: &mut Follower) -> Result<FollowEvent, Error>;
}

methods! { FollowOptions:
    prefix(prefix: impl Into<Bytes>) -> FollowOptions;
}

methods! { Lease:
    held_until(this: &Lease) -> std::time::Instant;
}

async_methods! { Lease:
    renew_when_due(this: &mut Lease) -> Result<(), LeaseLost>;
}

methods! { Mirror:
    get(this: &Mirror, key: &[u8]) -> Result<Vec<Value>, Arc<Error>>;
    snapshot(this: &Mirror) -> Result<BTreeMap<Bytes, Vec<Value>>, Arc<Error>>;
    age(this: &Mirror) -> Duration;
}

methods! { Quorum:
    is_regional(this: Quorum) -> bool;
    required(this: Quorum, owners: usize) -> usize;
    is_majority(this: Quorum, n: u8) -> bool;
    fits(this: Quorum, n: u8) -> bool;
}

methods! { Replicas:
    iter(this: &Replicas) -> impl Iterator<Item = (&str, u8)>;
    get(this: &Replicas, region: &str) -> u8;
    len(this: &Replicas) -> usize;
    is_empty(this: &Replicas) -> bool;
    total(this: &Replicas) -> u8;
}

methods! { StatusReport:
    judge(ring: &RingReport, seen: api::ClusterDetails, change: Option<&ChangeView>,
        agreement_age_seconds: Option<f64>) -> StatusReport;
}

methods! { Transacted:
    results(this: &Transacted) -> Option<&[BatchReply]>;
}

methods! { Transaction:
    put(this: &Transaction, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> ();
    delete(this: &Transaction, key: impl AsRef<[u8]>) -> ();
    incr(this: &Transaction, key: impl AsRef<[u8]>, by: i64) -> ();
    write(this: &Transaction, operation: BatchLine) -> ();
}

async_methods! { Transaction:
    get(this: &Transaction, key: impl AsRef<[u8]>) -> Result<Option<Bytes>, Error>;
    get_all(this: &Transaction, keys: Vec<String>) -> Result<Vec<Option<Bytes>>, Error>;
    get_many(this: &Transaction, keys: [&str; 2]) -> Result<[Option<Bytes>; 2], Error>;
}
