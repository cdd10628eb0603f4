//! Every public method of 0.2.0, called with its argument and result types. Frozen, like `shapes.rs`.
#![allow(dead_code, clippy::wildcard_imports)]

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::HeaderValue;
use hyper_util::client::legacy::connect::HttpConnector;
use torc_client::*;

methods! { Admin:
    new(addresses: Vec<String>, deadline: Duration) -> Result<Admin, Error>;
    with_credentials(addresses: Vec<String>, deadline: Duration, credentials: Credentials) -> Result<Admin, Error>;
}

async_methods! { Admin:
    ring(this: &Admin) -> Result<RingView, Error>;
    owners(this: &Admin, bucket: &str, key: &[u8]) -> Result<OwnersView, Error>;
    verify(this: &Admin, bucket: &str, key: &[u8]) -> Result<VerifyView, Error>;
    status(this: &Admin) -> Result<Status, Error>;
    repair(this: &Admin) -> Result<Agreement, Error>;
    agreement(this: &Admin) -> Result<Agreement, Error>;
    ready(this: &Admin) -> Result<Result<(), String>, Error>;
    plan(this: &Admin, changes: &[Change]) -> Result<PlanView, Error>;
    commit(this: &Admin, changes: &[Change], version: Option<u64>) -> Result<Decided, Error>;
    abort(this: &Admin) -> Result<Decided, Error>;
    change(this: &Admin) -> Result<ChangeView, Error>;
    buckets(this: &Admin) -> Result<Vec<BucketView>, Error>;
    put_bucket(this: &Admin, name: &str, wish: &BucketWish) -> Result<BucketView, Error>;
    bucket_details(this: &Admin) -> Result<Vec<api::Bucket>, Error>;
    bucket(this: &Admin, name: &str) -> Result<api::Bucket, Error>;
    set_bucket(this: &Admin, name: &str, settings: &api::BucketRequest) -> Result<api::Bucket, Error>;
    buckets_json(this: &Admin) -> Result<Vec<serde_json::Map<String, serde_json::Value>>, Error>;
    put_bucket_json(this: &Admin, name: &str, settings: &serde_json::Value) -> Result<BucketView, Error>;
    record_backup(this: &Admin, buckets: Vec<String>) -> Result<(), Error>;
    delete_bucket(this: &Admin, name: &str) -> Result<(), Error>;
    cluster(this: &Admin) -> Result<api::ClusterView, Error>;
    upgrade_status(this: &Admin) -> Result<api::UpgradeStatus, Error>;
    finalize_upgrade(this: &Admin) -> Result<Decided, Error>;
    plan_recovery(this: &Admin, keep: &[String]) -> Result<api::RecoveryPlan, Error>;
    force_recovery(this: &Admin, keep: &[String], plan: &api::RecoveryPlan) -> Result<Decided, Error>;
    safe_to_stop(this: &Admin, node: &str) -> Result<Result<(), String>, Error>;
    usage(this: &Admin) -> Result<api::Usage, Error>;
    compact(this: &Admin, bucket: Option<&str>) -> Result<api::Compaction, Error>;
    compaction(this: &Admin) -> Result<api::Compaction, Error>;
    create_token(this: &Admin, request: &api::TokenRequest) -> Result<api::CreatedToken, Error>;
    tokens(this: &Admin) -> Result<api::Tokens, Error>;
    revoke_token(this: &Admin, name: &str) -> Result<(), Error>;
    auth(this: &Admin) -> Result<api::AuthStatus, Error>;
    set_auth(this: &Admin, enabled: bool) -> Result<(), Error>;
}

methods! { BatchReply:
    value(this: &BatchReply) -> Option<Bytes>;
}

methods! { Client:
    new(config: ClientConfig) -> Result<Client, Error>;
    with_credentials(config: ClientConfig, credentials: Credentials) -> Result<Client, Error>;
    config(this: &Client) -> &ClientConfig;
    list(this: &Client, bucket: &str, options: ListOptions) -> Pages;
}

async_methods! { Client:
    batch(this: &Client, bucket: &str, operations: &[BatchOp]) -> Result<Vec<BatchReply>, Error>;
    batch_lines(this: &Client, bucket: &str, lines: &[String]) -> Result<Vec<BatchReply>, Error>;
    bucket_identity(this: &Client, name: &str) -> Result<Option<bulk::BucketIdentity>, Error>;
    list_page(this: &Client, bucket: &str, request: &bulk::PageRequest) -> Result<Page, Error>;
    read_entries(this: &Client, bucket: &str, keys: &[Bytes], r: Option<Quorum>) -> Result<Vec<Result<bulk::Fetched,
        Box<Problem>>>, Error>;
    write_entries(this: &Client, bucket: &str, entries: &[bulk::Entry], keeps_siblings: bool, w: Option<Quorum>) ->
        Result<Vec<Result<(), Box<Problem>>>, Error>;
    get(this: &Client, bucket: &str, key: &[u8], options: &ReadOptions) -> Result<Read, Error>;
    head(this: &Client, bucket: &str, key: &[u8], options: &ReadOptions) -> Result<Read<Meta>, Error>;
    watch(this: &Client, bucket: &str, key: &[u8], known: (&str, Duration), options: &ReadOptions) ->
        Result<Watched, Error>;
    put(this: &Client, bucket: &str, key: &[u8], value: impl Into<Bytes>, options: &WriteOptions) -> Result<Written,
        Error>;
    delete(this: &Client, bucket: &str, key: &[u8], options: &WriteOptions) -> Result<Written, Error>;
    ring(this: &Client) -> Result<RingView, Error>;
    lock(this: &Client, bucket: &str, key: &[u8], ttl: Duration, wait: Duration) -> Result<Option<Lease>, Error>;
    get_with_revision(this: &Client, bucket: &str, key: &[u8], options: &ReadOptions) -> Result<(Read, Option<u64>),
        Error>;
    put_if(this: &Client, bucket: &str, key: &[u8], value: impl Into<Bytes>, options: &AtomicOptions) ->
        Result<Committed, Error>;
    delete_if(this: &Client, bucket: &str, key: &[u8], options: &AtomicOptions) -> Result<Committed, Error>;
    incr(this: &Client, bucket: &str, key: &[u8], by: i64, options: &AtomicOptions) -> Result<(i64, Committed),
        Error>;
    update(this: &Client, bucket: &str, key: &[u8], options: &WriteOptions, change: impl FnMut(Option<&Value>) ->
        Option<String>) -> Result<Option<Committed>, Error>;
    scan(this: &Client, bucket: &str, options: &ScanOptions) -> Result<Scanned, Error>;
    watch_scan(this: &Client, bucket: &str, options: &ScanOptions, etag: &str, wait: Duration) ->
        Result<Option<Scanned>, Error>;
    delete_prefix(this: &Client, bucket: &str, prefix: &[u8], cursor: Option<&str>, options: &WriteOptions) ->
        Result<api::PrefixDeleted, Error>;
    get_siblings(this: &Client, bucket: &str, key: &[u8], options: &ReadOptions) -> Result<Siblings, Error>;
    watch_siblings(this: &Client, bucket: &str, key: &[u8], etag: Option<&str>, wait: Duration, options:
        &ReadOptions) -> Result<Option<Siblings>, Error>;
    resolve(this: &Client, bucket: &str, key: &[u8], reading: &ReadOptions, writing: &WriteOptions, merge: impl
        FnOnce(&[Value]) -> String) -> Result<Written, Error>;
}

methods! { bulk::Entry:
    new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> bulk::Entry;
    size(this: &bulk::Entry) -> usize;
    has_siblings(this: &bulk::Entry) -> bool;
}

methods! { ChangeView:
    is_idle(this: &ChangeView) -> bool;
    incomplete(this: &ChangeView) -> impl Iterator<Item = &str>;
    progress(this: &ChangeView) -> ProgressView;
    seconds_left(this: &ChangeView) -> Option<u64>;
}

methods! { Credentials:
    with_token(this: Credentials, token: &str) -> Result<Credentials, CredentialsError>;
    with_ca_file(this: Credentials, path: &Path) -> Result<Credentials, CredentialsError>;
    with_system_cas(this: Credentials) -> Credentials;
    for_addresses(this: Credentials, addresses: &[String]) -> Credentials;
    authorization(this: &Credentials) -> Option<&HeaderValue>;
    tls(this: &Credentials) -> Option<Arc<rustls::ClientConfig>>;
    scheme(this: &Credentials) -> &'static str;
    connector(this: &Credentials, tcp: HttpConnector) -> impl hyper_util::client::legacy::connect::Connect;
}

methods! { Error:
    is_clusters_fault(this: &Error) -> bool;
    outcome(this: &Error) -> Outcome;
    problem(this: &Error) -> Option<&Problem>;
    is_condition_failed(this: &Error) -> bool;
    has_siblings(this: &Error) -> bool;
}

methods! { ListedKey:
    key(this: &ListedKey) -> Text;
}

async_methods! { Pages:
    next_page(this: &mut Pages) -> Result<Option<Page>, Error>;
}

methods! { Lease:
    token(this: &Lease) -> u64;
}

async_methods! { Lease:
    keep_alive(this: &mut Lease) -> LeaseLost;
    release(this: Lease) -> Result<bool, Error>;
}

methods! { ClientConfig:
    new(nodes: impl IntoIterator<Item = String>) -> ClientConfig;
}

methods! { Problem:
    outcome(this: &Problem) -> Outcome;
    is_clusters_fault(this: &Problem) -> bool;
}

methods! { Condition:
    unchanged(value: Option<&Value>) -> Condition;
}

methods! { VerifyView:
    key(this: &VerifyView) -> Text;
}

methods! { OwnersView:
    key(this: &OwnersView) -> Text;
}

methods! { ScanOptions:
    prefix(prefix: impl Into<Bytes>) -> ScanOptions;
}

methods! { Status:
    judge(ring: &RingView, cluster: &api::ClusterView, change: Option<&ChangeView>, agreement_age_seconds:
        Option<f64>) -> Status;
}

methods! { Text:
    of(bytes: &[u8]) -> Text;
    bytes(this: &Text) -> Option<Bytes>;
}
