//! The replica role: serves writes, reads and watches.
//!
//! Invariants: a response is sent only after the commit or read that it reports, and carries the ring
//! version under which the request was accepted. A write reads first only if a newer version may be stored:
//! [`crate::shard::local::newest::Newest`] holds an upper bound on the stored versions per key hash, so a version above it is
//! certainly the newest, and the ack can say so.

use std::collections::BTreeMap;

use bytes::Bytes;
use torc_ring::{BucketId, NodeId, RingVersion};

use self::write::IncomingWrite;
use crate::io::shard::Event;
use crate::io::store::{CommitId, Found, Query, ReadId, StoreError};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::LocalCx;
use crate::shard::local::trees::{self};
use crate::shard::settings::ShardSettings;
use crate::shard::topology::TreeId;
use crate::types::excerpt::ValuePart;
use crate::types::hlc::Hlc;
use crate::types::record::{Outline, Record};
use crate::types::time::{Mono, SECOND};
use crate::types::version::{Digest, Version};
use crate::wire::Blob;
use crate::wire::message::{
    Cursor, ListEntry, Listed, OpId, RecordKey, Refusal, ReplyKind, Request, RequestKind,
    WritePurpose,
};

mod acceptor;
mod archive;
mod batch;
pub(crate) mod early;
mod log_server;
mod minter;
mod mutants;
mod scanner;
mod share;
mod watches;
mod write;

/// Maximum number of disk reads in flight. Further requests are refused.
const READS_MAX: usize = 1 << 14;
/// Maximum number of keys in a list response.
pub(crate) const LIST_MAX: u32 = 10_000;

/// The replica's state.
#[derive(Debug)]
pub(crate) struct Replica {
    reads: BTreeMap<ReadId, Read>,
    commits: BTreeMap<CommitId, Commit>,
    /// The latest open commit of each request, to recognize retransmissions.
    committing: BTreeMap<(NodeId, OpId), CommitId>,
    watches: BTreeMap<RecordKey, Vec<Watch>>,
    watch_count: usize,
    pub(super) acceptor: acceptor::Acceptor,
    pub(super) minter: minter::Minter,
    pub(super) scanner: scanner::Scanner,
    pub(super) logs: log_server::LogServer,
    /// Records that a mutant serves before they are committed.
    mutant: mutants::Uncommitted,
}

/// The sender of a request, and the fields needed to respond.
#[derive(Clone, Debug)]
struct Requester {
    node: NodeId,
    op: OpId,
    ring: RingVersion,
    deadline: Mono,
    trace: Bytes,
}

#[derive(Debug)]
struct Read {
    from: Requester,
    why: ReadPurpose,
    /// The bucket and partition being read.
    tree: TreeId,
    /// The query, and the partition's floor when it was issued.
    query: Query,
    floor: Hlc,
}

#[derive(Debug)]
enum ReadPurpose {
    /// Respond with the record or its digest.
    Read {
        digest_only: bool,
    },
    /// Respond with a part of the value.
    ReadPart(Box<ValuePart>),
    /// Read before writing, because a newer version may be stored.
    BeforeWrite(IncomingWrite),
    /// See whether a watched key has changed already.
    Watch {
        key: RecordKey,
        known: Option<Digest>,
    },
    List,
}

#[derive(Debug)]
struct Commit {
    from: Requester,
    key: RecordKey,
    digest: Digest,
    stored: Version,
    purpose: WritePurpose,
}

#[derive(Debug)]
struct Watch {
    from: Requester,
    known: Option<Digest>,
}

impl Replica {
    pub(crate) fn new(settings: &ShardSettings) -> Self {
        Self {
            reads: BTreeMap::new(),
            commits: BTreeMap::new(),
            committing: BTreeMap::new(),
            watches: BTreeMap::new(),
            watch_count: 0,
            acceptor: acceptor::Acceptor::default(),
            minter: minter::Minter::default(),
            scanner: scanner::Scanner::default(),
            logs: log_server::LogServer::new(settings),
            mutant: mutants::Uncommitted::default(),
        }
    }

    /// Handles a coordinator's request.
    pub(crate) fn on_request(&mut self, cx: &mut LocalCx<'_>, node: NodeId, request: Request) {
        let Request {
            op,
            ring,
            remaining_us,
            trace,
            kind,
        } = request;
        let deadline = cx.now.mono.plus(u64::from(remaining_us));
        let from = Requester {
            node,
            op,
            ring,
            deadline,
            trace: trace.0,
        };
        if matches!(kind, RequestKind::Mint { .. }) && self.minter.is_duplicate(node, op) {
            return;
        }
        let name = name_of(&kind);
        if self.reads.len() >= READS_MAX {
            refuse(cx, &from, name, Refusal::Overloaded);
            return;
        }
        if let Err(refusal) = admit(cx, &from, &kind) {
            refuse(cx, &from, name, refusal);
            return;
        }
        match kind {
            RequestKind::Write {
                key,
                record,
                purpose,
                fsync,
                floor,
            } => {
                let write = IncomingWrite {
                    key,
                    record,
                    purpose,
                    fsync,
                    floor,
                };
                self.write(cx, from, write);
            }
            RequestKind::Read { key, digest_only } => {
                if let Some(kind) = self.mutant.read(&key, digest_only) {
                    return accept(cx, &from, name, kind);
                }
                let tree = cx.topo.tree_of(&key);
                self.start_read(
                    cx,
                    from,
                    ReadPurpose::Read { digest_only },
                    tree,
                    Query::Record(key),
                );
            }
            RequestKind::ReadPart { key, part } => {
                let (tree, why) = (cx.topo.tree_of(&key), ReadPurpose::ReadPart(part));
                self.start_read(cx, from, why, tree, Query::Record(key));
            }
            RequestKind::Watch { key, known } => self.watch(cx, &from, &key, known),
            RequestKind::List {
                bucket,
                partition,
                after,
                prefix,
                limit,
            } => {
                let bits = cx
                    .topo
                    .view
                    .as_ref()
                    .map_or(0, |view| view.config.partition_bits);
                let query = Query::List {
                    bucket,
                    first: partition.first_token(bits),
                    last: partition.last_token(bits),
                    after: after.map(|cursor| (cursor.token, cursor.key.0)),
                    prefix: prefix.0,
                    limit: limit.clamp(1, LIST_MAX) as usize,
                };
                self.start_read(cx, from, ReadPurpose::List, (bucket, partition), query);
            }
            RequestKind::Mint { key, write } => self.minter.on_request(cx, from, key, write),
            RequestKind::Acceptor { key, request } => {
                self.acceptor.on_request(cx, from, key, request);
            }
            RequestKind::Scan(request) => self.scanner.scan(cx, from, request, None),
            RequestKind::ScanShare(request) => {
                self.scanner
                    .scan(cx, from, Box::new(request.scan), Some(request.share));
            }
            RequestKind::WatchRange {
                bucket,
                range,
                watcher,
            } => self.scanner.watch(cx, &from, bucket, *range, watcher),
            RequestKind::ReadLog(request) => self.logs.read(cx, from, request),
            RequestKind::AwaitLog(request) => self.logs.wait(cx, &from, request),
            // The shard routes these to other components, so they never arrive here.
            RequestKind::StandIn { .. }
            | RequestKind::Proposer { .. }
            | RequestKind::Renew(_)
            | RequestKind::Home(_)
            | RequestKind::Snapshot(_)
            | RequestKind::Quiesce(_) => {
                refuse(cx, &from, name, Refusal::NotOwner);
            }
        }
    }

    fn start_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: Requester,
        why: ReadPurpose,
        tree: TreeId,
        query: Query,
    ) {
        let id = cx.fx.read(Owner::Replica, query.clone());
        let floor = cx.floors.floor(tree);
        self.reads.insert(
            id,
            Read {
                from,
                why,
                tree,
                query,
                floor,
            },
        );
    }

    /// Returns the bucket of a read in flight.
    pub(crate) fn bucket_of(&self, id: ReadId) -> Option<BucketId> {
        let own = self.reads.get(&id).map(|read| read.tree.0);
        own.or_else(|| self.acceptor.bucket_of(id))
    }

    /// Handles the result of a read.
    pub(crate) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: ReadId,
        result: Result<Found, StoreError>,
    ) {
        let Some(Read {
            from,
            why,
            tree,
            query,
            floor,
        }) = self.reads.remove(&id)
        else {
            return;
        };
        let name = why.name();
        if from.ring != cx.topo.ring_version() && !cx.topo.has(Mutant::ServesAcrossRings) {
            refuse(cx, &from, name, stale(cx));
            return;
        }
        if cx.now.mono >= from.deadline {
            refuse(cx, &from, name, Refusal::Expired);
            return;
        }
        if floor != cx.floors.floor(tree) {
            // The floor changed during the read, so the result is stale.
            self.start_read(cx, from, why, tree, query);
            return;
        }
        match (result, why) {
            (Err(error), _) => refuse(cx, &from, name, refusal_of(error)),
            (_, ReadPurpose::Read { digest_only: false } | ReadPurpose::ReadPart(_))
                if cx.topo.over_budget && from.node != cx.topo.node() =>
            {
                refuse(cx, &from, name, Refusal::Overloaded);
            }
            (Ok(Found::Record(found)), ReadPurpose::BeforeWrite(write))
                if cx.topo.has_siblings(tree.0) =>
            {
                self.merge_siblings(cx, from, write, found.as_ref());
            }
            (Ok(Found::Record(found)), ReadPurpose::Read { digest_only }) => {
                let found = cx.alive(tree, found);
                let kind = if digest_only {
                    ReplyKind::Digest {
                        digest: found.as_ref().and_then(Record::client_digest),
                    }
                } else {
                    ReplyKind::Full { record: found }
                };
                accept_at(cx, &from, tree, name, kind);
            }
            (Ok(Found::Record(found)), ReadPurpose::ReadPart(part)) => {
                let record = cx.alive(tree, found);
                let kind = match record.as_ref().and_then(|it| part.cut(it)) {
                    Some(excerpt) => ReplyKind::Excerpt(Box::new(excerpt)),
                    None => ReplyKind::Full { record },
                };
                accept_at(cx, &from, tree, name, kind);
            }
            (Ok(Found::Record(found)), ReadPurpose::BeforeWrite(write)) => {
                self.write_over(cx, from, write, found.as_ref());
            }
            (Ok(Found::Record(found)), ReadPurpose::Watch { key, known }) => {
                let found = cx.alive(tree, found);
                let digest = found.as_ref().and_then(Record::client_digest);
                if digest != known {
                    self.fire(cx, &key, digest);
                }
            }
            (Ok(Found::List { entries, reached }), ReadPurpose::List) => {
                let entries = entries
                    .into_iter()
                    .filter(|(_, outline)| !cx.floors.is_dead(tree, outline.dead_at))
                    .filter(|(key, _)| !cx.topo.is_internal(key))
                    .map(|(key, outline)| list_entry(key, &outline))
                    .collect();
                let reached = reached.map(|(token, key)| Cursor {
                    token,
                    key: Blob(key),
                });
                accept_at(
                    cx,
                    &from,
                    tree,
                    name,
                    ReplyKind::Listed(Listed { entries, reached }),
                );
            }
            (Ok(_), _) => refuse(cx, &from, name, Refusal::Storage),
        }
    }

    /// Handles the result of a commit.
    pub(crate) fn on_committed(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: CommitId,
        result: Result<(), StoreError>,
    ) {
        let Some(commit) = self.commits.remove(&id) else {
            return;
        };
        self.committing.remove(&(commit.from.node, commit.from.op));
        trees::wrote(cx, &commit.key);
        self.mutant.after_commit(&commit.key);
        let name = purpose_name(commit.purpose);
        if result == Err(StoreError::Full) {
            cx.note_full(cx.topo.tree_of(&commit.key), commit.digest.version.hlc);
        }
        match result {
            Ok(()) => {
                // The ack carries the ring version under which the write was accepted.
                accept(
                    cx,
                    &commit.from,
                    name,
                    ReplyKind::Written {
                        stored: commit.stored,
                    },
                );
                if commit.purpose != WritePurpose::Client {
                    cx.fx.event(Event::Repaired {
                        purpose: commit.purpose,
                    });
                }
                self.fire(cx, &commit.key, Some(commit.digest));
            }
            Err(error) => refuse(cx, &commit.from, name, refusal_of(error)),
        }
    }

    /// Whether a write accepted under a ring version below `ring` is still being committed.
    pub(crate) fn has_commits_below(&self, ring: RingVersion) -> bool {
        self.commits.values().any(|commit| commit.from.ring < ring)
            || self.acceptor.has_commits_below(ring)
            || self.minter.has_commits_below(ring)
    }

    /// Whether any write is being committed, or is reading before its commit.
    pub(crate) fn has_writes(&self) -> bool {
        !self.commits.is_empty()
            || self.acceptor.has_writes()
            || self.minter.has_writes()
            || self
                .reads
                .values()
                .any(|read| matches!(read.why, ReadPurpose::BeforeWrite(_)))
    }
}

impl ReadPurpose {
    fn name(&self) -> &'static str {
        match self {
            Self::Read { digest_only: false } | Self::ReadPart(_) => "read",
            Self::Read { digest_only: true } => "digest",
            Self::BeforeWrite(write) => purpose_name(write.purpose),
            Self::Watch { .. } => "watch",
            Self::List => "list",
        }
    }
}

fn purpose_name(purpose: WritePurpose) -> &'static str {
    match purpose {
        WritePurpose::Client => "write",
        WritePurpose::Hint => "hint",
        WritePurpose::Repair => "repair",
    }
}

fn name_of(kind: &RequestKind) -> &'static str {
    match kind {
        RequestKind::Write { purpose, .. } => purpose_name(*purpose),
        RequestKind::StandIn { .. } => "stand_in",
        RequestKind::Read {
            digest_only: false, ..
        }
        | RequestKind::ReadPart { .. } => "read",
        RequestKind::Read {
            digest_only: true, ..
        } => "digest",
        RequestKind::List { .. } | RequestKind::Snapshot(_) => "list",
        RequestKind::Scan(_) | RequestKind::ScanShare(_) => "scan",
        RequestKind::Watch { .. } | RequestKind::WatchRange { .. } | RequestKind::Quiesce(_) => {
            "watch"
        }
        RequestKind::ReadLog(_) | RequestKind::AwaitLog(_) => log_server::OP,
        RequestKind::Acceptor { request, .. } => acceptor::name_of(request),
        RequestKind::Mint { .. }
        | RequestKind::Proposer { .. }
        | RequestKind::Renew(_)
        | RequestKind::Home(_) => "write",
    }
}

/// Checks that the request has this ring version, has not expired, and concerns a partition of this node.
fn admit(cx: &mut LocalCx<'_>, from: &Requester, kind: &RequestKind) -> Result<(), Refusal> {
    // A joining node has the ring before it serves. Have the coordinator retry, since no other node can replace it.
    let same = from.ring == cx.topo.ring_version() || cx.topo.has(Mutant::ServesAcrossRings);
    if !same || !cx.topo.serving {
        return Err(stale(cx));
    }
    if cx.now.mono >= from.deadline {
        return Err(Refusal::Expired);
    }
    let Some(view) = cx.topo.view.as_ref() else {
        return Err(Refusal::NotOwner);
    };
    let (bucket, partition) = match kind {
        RequestKind::Write { key, .. }
        | RequestKind::Read { key, .. }
        | RequestKind::ReadPart { key, .. }
        | RequestKind::Mint { key, .. }
        | RequestKind::Acceptor { key, .. }
        | RequestKind::Proposer { key, .. }
        | RequestKind::Watch { key, .. } => {
            (key.bucket, key.token.partition(view.config.partition_bits))
        }
        RequestKind::List {
            bucket, partition, ..
        } => (*bucket, *partition),
        RequestKind::ScanShare(it) if cx.topo.is_to_come(it.scan.bucket) => return Err(stale(cx)),
        RequestKind::Scan(request) if cx.topo.is_to_come(request.bucket) => return Err(stale(cx)),
        RequestKind::StandIn { .. }
        | RequestKind::Scan(_)
        | RequestKind::ScanShare(_)
        | RequestKind::WatchRange { .. }
        | RequestKind::Quiesce(_)
        | RequestKind::Snapshot(_)
        | RequestKind::Renew(_)
        | RequestKind::Home(_)
        | RequestKind::ReadLog(_)
        | RequestKind::AwaitLog(_) => {
            return Ok(());
        }
    };
    if cx.topo.is_to_come(bucket) {
        return Err(stale(cx));
    }
    if !view.keeps(cx.topo.settings.node, bucket, partition) {
        return Err(Refusal::NotOwner);
    }
    match kind {
        RequestKind::Write {
            purpose,
            record,
            floor,
            ..
        } => admit_write(cx, (bucket, partition), record.version(), *purpose, *floor),
        _ => Ok(()),
    }
}

/// Checks whether a write may be accepted now.
pub(crate) fn admit_write(
    cx: &LocalCx<'_>,
    tree: TreeId,
    version: Version,
    purpose: WritePurpose,
    floor: Hlc,
) -> Result<(), Refusal> {
    if cx.topo.closing {
        return Err(Refusal::Overloaded);
    }
    if purpose == WritePurpose::Client {
        let horizon = cx.now.wall.0.saturating_add(cx.topo.settings.drift_max);
        if !cx.topo.clock_orders || version.hlc.micros() > horizon {
            return Err(Refusal::ClockDrift);
        }
    }
    cx.admit_version(tree, version, purpose, floor)
}

/// Returns the refusal for a sender with a different ring version or a newer config.
pub(crate) fn stale(cx: &LocalCx<'_>) -> Refusal {
    let config = cx
        .topo
        .view
        .as_ref()
        .map(|view| view.config.version)
        .unwrap_or_default();
    Refusal::RingVersion { config }
}

fn refusal_of(error: StoreError) -> Refusal {
    match error {
        StoreError::Full => Refusal::DiskFull,
        StoreError::Corrupt | StoreError::Failed => Refusal::Storage,
    }
}

pub(crate) fn outcome_of(refusal: Refusal) -> &'static str {
    match refusal {
        Refusal::RingVersion { .. } => "ring_version",
        Refusal::NotOwner => "not_owner",
        Refusal::Expired => "expired",
        Refusal::DiskFull => "disk_full",
        Refusal::Overloaded => "overloaded",
        Refusal::ClockDrift => "clock",
        Refusal::Storage => "storage",
        Refusal::Closed => "closed",
        Refusal::Inheriting => "inheriting",
        Refusal::TooManySiblings => "too_many_siblings",
    }
}

/// Responds with a read's result and the partition's current floor.
fn accept_at(
    cx: &mut LocalCx<'_>,
    from: &Requester,
    tree: TreeId,
    op: &'static str,
    kind: ReplyKind,
) {
    let floor = cx.floors.floor(tree);
    did(cx, from, floor, op, kind);
}

fn accept(cx: &mut LocalCx<'_>, from: &Requester, op: &'static str, kind: ReplyKind) {
    did(cx, from, Hlc(0), op, kind);
}

fn did(cx: &mut LocalCx<'_>, from: &Requester, floor: Hlc, op: &'static str, kind: ReplyKind) {
    cx.fx.event(Event::Replica {
        op,
        outcome: "ok",
        from: from.node,
        trace: from.trace.clone(),
    });
    cx.fx.respond_at(from.node, from.op, from.ring, floor, kind);
}

fn refuse(cx: &mut LocalCx<'_>, from: &Requester, op: &'static str, refusal: Refusal) {
    let outcome = outcome_of(refusal);
    cx.fx.event(Event::Replica {
        op,
        outcome,
        from: from.node,
        trace: from.trace.clone(),
    });
    cx.fx
        .respond(from.node, from.op, from.ring, ReplyKind::Refused(refusal));
}

/// Refuses a request on behalf of another component of this shard.
pub(crate) fn refuse_request(
    cx: &mut LocalCx<'_>,
    node: NodeId,
    request: &Request,
    refusal: Refusal,
) {
    let deadline = cx.now.mono.plus(SECOND);
    let from = Requester {
        node,
        op: request.op,
        ring: request.ring,
        deadline,
        trace: request.trace.0.clone(),
    };
    refuse(cx, &from, name_of(&request.kind), refusal);
}

fn list_entry(key: RecordKey, outline: &Outline) -> ListEntry {
    ListEntry {
        at: Cursor {
            token: key.token,
            key: Blob(key.key),
        },
        digest: outline.digest,
        live: outline.live,
        expiry: outline.expiry.unwrap_or(0),
        value_len: outline.value_len,
    }
}

#[cfg(test)]
mod tests;
