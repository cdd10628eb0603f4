//! The public methods that 0.4.0 added, called with their argument and result types. Frozen, like `shapes.rs`.
#![allow(dead_code, clippy::wildcard_imports)]

use std::borrow::Cow;
use std::time::Duration;

use bytes::Bytes;
use torc_client::*;

const _: fn(&str) -> bool = content_type::has_escapes;
const _: fn(&[u8]) -> Cow<'_, str> = content_type::to_text;
const _: fn(&str) -> Vec<u8> = content_type::from_text;

async_methods! { Admin:
    set_quota(this: &Admin, name: &str, size: Option<&str>) -> Result<(), Error>;
    avoid_unready_nodes(this: &Admin) -> ();
    create_snapshot(this: &Admin, request: &api::NewSnapshot) -> Result<api::Snapshot, Error>;
    snapshots(this: &Admin) -> Result<Vec<api::Snapshot>, Error>;
    renew_snapshot(this: &Admin, id: &str, ttl: Duration) -> Result<(), Error>;
    delete_snapshot(this: &Admin, id: &str) -> Result<(), Error>;
    changed_slots(this: &Admin, id: &str, bucket: &str, first: u32) -> Result<api::ChangedSlots, Error>;
    record_point(this: &Admin, report: &api::PointReport) -> Result<(), Error>;
    rotate_secret(this: &Admin) -> Result<(), Error>;
    revoke_old_secrets(this: &Admin, force: bool) -> Result<(), Error>;
}

methods! { api::BucketPlacement:
    quorums(this: &api::BucketPlacement) -> String;
}

methods! { api::NewSnapshot:
    new(buckets: Vec<String>, ttl: Duration) -> api::NewSnapshot;
}

methods! { api::PlannedQuorums:
    new(bucket: &str, is_linearizable: bool, before: &api::Replication, after: &api::Replication) ->
        api::PlannedQuorums;
}

methods! { api::Replication:
    new(n: u8, replicas: Option<Replicas>, r: Quorum, w: Quorum) -> api::Replication;
    warning(this: &api::Replication, after: &api::Replication, bucket: &str, is_linearizable: bool) ->
        Option<String>;
}

methods! { api::SyncStatus:
    is_synced(this: &api::SyncStatus, age: Duration) -> bool;
}

methods! { BatchLine:
    if_value(this: BatchLine, value: impl AsRef<[u8]>) -> BatchLine;
    check_value(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> BatchLine;
    min(this: BatchLine, min: i64) -> BatchLine;
    max(this: BatchLine, max: i64) -> BatchLine;
}

methods! { bulk::Entry:
    is_collection(this: &bulk::Entry) -> bool;
    is_partial(this: &bulk::Entry) -> bool;
    largest_part(this: &bulk::Entry) -> usize;
}

methods! { Client:
    with_single_reads(this: &Client) -> Client;
    on_warning(this: &Client, handler: impl Fn(&str) + Send + Sync + 'static) -> ();
    at_snapshot(this: &Client, id: &str) -> Client;
    only_if(this: &Client, condition: ValueCondition) -> Conditional;
}

async_methods! { Client:
    avoid_unready_nodes(this: &Client) -> ();
    complete_entry(this: &Client, bucket: &str, entry: &mut bulk::Entry) -> Result<(), Error>;
    create_temporary_snapshot(this: &Client, bucket: &str) -> Result<api::Snapshot, Error>;
    renew_temporary_snapshot(this: &Client, id: &str) -> Result<(), Error>;
    delete_temporary_snapshot(this: &Client, id: &str) -> Result<(), Error>;
    transact_detailed(this: &Client, bucket: &str, lines: &[String], options: &TransactOptions) ->
        Result<TransactResponse, Error>;
}

async_methods! { Conditional:
    put(this: &Conditional, bucket: &str, key: &[u8], value: impl Into<Bytes>, options: &AtomicOptions) ->
        Result<Committed, Error>;
    put_keep_ttl(this: &Conditional, bucket: &str, key: &[u8], value: impl Into<Bytes>, options: &AtomicOptions) ->
        Result<Committed, Error>;
    delete(this: &Conditional, bucket: &str, key: &[u8], options: &AtomicOptions) -> Result<Committed, Error>;
    expire(this: &Conditional, bucket: &str, key: &[u8], ttl: Option<Duration>, options: &AtomicOptions) ->
        Result<Committed, Error>;
    incr(this: &Conditional, bucket: &str, key: &[u8], by: i64, options: &AtomicOptions) -> Result<(i64, Committed),
        Error>;
    incr_keep_ttl(this: &Conditional, bucket: &str, key: &[u8], by: i64, options: &AtomicOptions) -> Result<(i64,
        Committed), Error>;
}

methods! { ValueCondition:
    new() -> ValueCondition;
    equals(this: ValueCondition, value: impl AsRef<[u8]>) -> ValueCondition;
    min(this: ValueCondition, min: i64) -> ValueCondition;
    max(this: ValueCondition, max: i64) -> ValueCondition;
}
