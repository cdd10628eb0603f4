//! Every public field, variant and derived trait of the first release. Adding, removing or retyping a field
//! or variant fails to compile here, as it would in a user's program.
#![allow(
    clippy::wildcard_imports,
    clippy::type_complexity,
    clippy::option_option
)]

use std::fmt::Debug;
use std::hash::Hash;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value as Json};
use torc_client::*;

structs! {
    Agreement { node: String, pairs: u64, doubts: u64, age_seconds: f64, target_seconds: f64 }
    BatchReply { status: u16, value: Option<String>, encoding: Option<String>, more: Map<String, Json> }
    PlanView { config_version: u64, partitions: u32, estimated_bytes: Option<u64>, layouts: Vec<LayoutView> }
    LayoutView { n_before: u8, n_after: u8, buckets: Vec<String>, partitions_moving: u32,
        partitions_majority_abandoned: u32, replicas_before: u32, replicas_after: u32, replicas_moved: u32,
        unavoidable: f64, fullest_before: f64, fullest_after: f64, nodes: Vec<NodePlanView> }
    NodePlanView { id: String, name: String, before: u32, after: u32, gains: u32, loses: u32 }
    ChangeView { phase: String, config_version: u64, ring_version: u64, running_seconds: Option<f64>,
        nodes: Vec<ChangeNode>, plan: Option<PlanView>, last: Option<LastView>, waiting: Vec<WaitingView> }
    ChangeNode { id: String, name: String, role: String, silent_ms: Option<u64>, config_version: u64,
        progress: Option<ProgressView> }
    ProgressView { covered: bool, done: u64, total: u64, bytes: u64 }
    LastView { ring_version: u64, end: String }
    WaitingView { id: String, name: String, peer: String }
    Decided { config_version: u64, ring_version: u64 }
    BucketView { name: String, id: Option<u32>, config_version: Option<u64>, n: u8, r: String, w: String,
        conflict: String, ttl: Option<String>, read_repair: String, sloppy: bool }
    BucketWish { n: Option<u8>, r: Option<String>, w: Option<String>, conflict: Option<String>,
        ttl: Option<Option<String>>, read_repair: Option<String>, sloppy: Option<bool> }
    Meta { etag: Option<String>, content_type: Option<String>, last_modified: Option<String>,
        length: Option<u64>, expires_ms: Option<u64> }
    Value { bytes: Bytes, meta: Meta }
    Read { value: Option<Value>, context: Option<String> }
    Written { etag: Option<String>, context: Option<String>, superseded: bool }
    ListOptions { prefix: String, page: Option<usize>, cursor: Option<String>, deadline: Option<Duration> }
    ListedKey { key: String, encoding: Option<String>, etag: String, size: u64, expires_ms: Option<u64> }
    Page { keys: Vec<ListedKey>, cursor: Option<String> }
    ClientConfig { nodes: Vec<String>, deadline: Duration, connect_timeout: Duration,
        hedge_after: Option<Duration>, attempts_max: usize, idle_connections_max: usize,
        idle_timeout: Duration, answer_bytes_max: usize, routing: Routing, ring_refresh: Duration,
        retry_unknown: bool }
    ReadOptions { r: Option<Quorum>, deadline: Option<Duration> }
    WriteOptions { w: Option<Quorum>, deadline: Option<Duration>, ttl: Option<Duration>,
        content_type: Option<String>, context: Option<String>, sloppy: Option<bool>, fsync: bool }
    Problem { kind: String, title: String, status: u16, detail: String, required: Option<u64>,
        received: Option<u64>, limit: Option<u64>, outcome: Option<String>, retry_after: Option<u64> }
    RingView { cluster: String, node: String, config_version: u64, ring_version: u64, partition_bits: u8,
        token_seed: u64, changing: bool, members: Vec<RingMember>, buckets: Vec<RingBucket>,
        tables: Vec<RingTable> }
    RingTable { n: u8, owners: String }
    RingBucket { name: String, id: u32, n: u8 }
    RingMember { id: String, name: String, zone: String, weight: u32, share: f64, peer: String, http: String,
        alive: bool, state: String }
    OwnersView { bucket: String, key: String, encoding: Option<String>, n: u8, token: String, partition: u32,
        owners: Vec<Owner>, stand_ins: Vec<Owner> }
    Owner { id: String, name: Option<String>, http: Option<String>, zone: Option<String>, alive: bool }
    VerifyView { bucket: String, key: String, encoding: Option<String>, n: u8, partition: u32, agree: bool,
        owners: Vec<CopyView> }
    CopyView { owner: Owner, answer: String, version: Option<String>, hash: Option<String>,
        floor_micros: Option<u64> }
    Status { verdict: Verdict, reasons: Vec<String>, failures_survived: u32, seen_from: String,
        config_version: u64, change: Option<ChangeStatus>, agreement_age_seconds: Option<f64>,
        nodes: Vec<NodeStatus> }
    ChangeStatus { phase: String, done: u64, total: u64, bytes: u64, seconds_left: Option<u64>,
        waits_for: Vec<String> }
    NodeStatus { name: String, id: String, zone: String, http: String, alive: bool, share: f64,
        hints_waiting: u64, hint_bytes: u64, requests_per_second: Option<u64>, disk_bytes: Option<u64> }
    Text { text: String, is_base64: bool }
}

enums! {
    BatchOp { Put { key: Bytes, value: Bytes }, Get { key: Bytes }, Delete { key: Bytes } }
    Change { Join { node: String }, Leave { node: String }, Remove { node: String }, Replace { dead: String,
        by: String }, Reweigh { node: String, weight: u32 }, Rezone { node: String, zone: String }, Replicas {
        bucket: String, n: u8 } }
    Watched { Changed(Read), Unchanged }
    Outcome { NotWritten, Unknown }
    Cause { Connect(hyper_util::client::legacy::Error), Broken(Box<dyn std::error::Error + Send + Sync>),
        Deadline(Duration), TooLarge { limit: usize }, NotUnderstood { what: &'static str } }
    Error { NoNodes, BadNode { given: String }, BadRequest(http::Error), BatchTooLong { given: usize,
        limit: usize }, Refused { node: String, problem: Box<Problem> }, Unreachable { tried: usize,
        node: String, cause: Cause }, Unknown { node: String, cause: Cause }, Malformed { node: String,
        what: &'static str } }
    Routing { Ring, InTurn, InOrder }
    Verdict { Healthy, Degraded, Unavailable }
    Quorum { One, Quorum, All, Count(u8) }
}

traits! {
    Clone: Agreement, Admin, BatchOp, BatchReply, Change, PlanView, LayoutView, NodePlanView, ChangeView,
        ChangeNode, ProgressView, LastView, WaitingView, Decided, BucketView, BucketWish, Client, Meta, Value,
        Read, Written, Watched, Outcome, ListOptions, ListedKey, Page, Routing, ClientConfig, ReadOptions,
        WriteOptions, Problem, RingView, RingTable, RingBucket, RingMember, OwnersView, Owner, VerifyView,
        CopyView, Verdict, Status, ChangeStatus, NodeStatus, Text, Quorum;
    Debug: Agreement, Admin, BatchOp, BatchReply, Change, PlanView, LayoutView, NodePlanView, ChangeView,
        ChangeNode, ProgressView, LastView, WaitingView, Decided, BucketView, BucketWish, Meta, Value, Read,
        Written, Watched, Outcome, Cause, Error, ListOptions, ListedKey, Page, Pages, Routing, ClientConfig,
        ReadOptions, WriteOptions, Problem, RingView, RingTable, RingBucket, RingMember, OwnersView, Owner,
        VerifyView, CopyView, Verdict, Status, ChangeStatus, NodeStatus, Text, Quorum, Client;
    PartialEq: Agreement, BatchOp, BatchReply, Change, PlanView, LayoutView, NodePlanView, ChangeView,
        ChangeNode, ProgressView, LastView, WaitingView, Decided, BucketView, BucketWish, Meta, Value, Read,
        Written, Watched, Outcome, ListedKey, Page, Routing, Problem, RingView, RingTable, RingBucket,
        RingMember, OwnersView, Owner, VerifyView, CopyView, Verdict, Status, ChangeStatus, NodeStatus, Text,
        Quorum;
    Serialize: Agreement, BatchReply, Change, PlanView, LayoutView, NodePlanView, ChangeView, ChangeNode,
        ProgressView, LastView, WaitingView, Decided, BucketView, BucketWish, ListedKey, Page, RingView,
        RingTable, RingBucket, RingMember, OwnersView, Owner, VerifyView, CopyView, Verdict, Status,
        ChangeStatus, NodeStatus, Text, Quorum;
    DeserializeOwned: Agreement, BatchReply, Change, PlanView, LayoutView, NodePlanView, ChangeView,
        ChangeNode, ProgressView, LastView, WaitingView, Decided, BucketView, ListedKey, Page, Problem,
        RingView, RingTable, RingBucket, RingMember, OwnersView, Owner, VerifyView, CopyView, Verdict, Status,
        ChangeStatus, NodeStatus, Text, Quorum;
    Eq: BatchOp, BatchReply, Change, NodePlanView, ChangeNode, ProgressView, LastView, WaitingView, Decided,
        BucketView, BucketWish, Meta, Value, Read, Written, Watched, Outcome, ListedKey, Page, Routing,
        Problem, RingTable, RingBucket, OwnersView, Owner, VerifyView, CopyView, Verdict, ChangeStatus, Text,
        Quorum;
    Copy: ProgressView, Decided, Outcome, Routing, Verdict, Quorum;
    Default: ProgressView, BucketWish, Meta, Read<Meta>, Written, ListOptions, Routing, ReadOptions, WriteOptions,
        Problem;
    std::error::Error: Cause, Error;
    Hash: Quorum;
}
