//! Clients that take snapshots and read them in every way, and a client that writes a chain of keys in turn.
//!
//! All reads of a snapshot agree. Its accounts have the right total. It holds an unbroken prefix of the chain, with every
//! link that was acknowledged before it was requested. It differs from its predecessor only in the reported slots.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use torc_protocol::client::{ClientError, ClientOp, ClientReply, ScanItem, ScanOp, Value};
use torc_protocol::io::snapshot::{Part, SnapshotOp, SnapshotRead, SnapshotResult};
use torc_protocol::key_range::KeyRange;
use torc_protocol::time::SECOND;
use torc_protocol::types::snapshot_id::SnapshotId;
use torc_protocol::version::Digest;
use torc_protocol::wire::snapshot::{Slot, SnapshotError, Tracking, slot_of};
use torc_ring::{PartitionId, Quorum};

use super::bank::{ACCOUNTS, OPENING_BALANCE};
use super::{OpKind, Written};
use crate::check::{Invariant, Violation};
use crate::world::{BUCKET, World, number_of_bytes};

/// The clients below this number take snapshots, and the next one writes the chain.
const AUDITORS: usize = 2;
/// The key number of the chain's first link.
const CHAIN: u64 = 3_000;
/// The number of failed reads after which a snapshot is given up.
const FAILURES_MAX: u32 = 6;

#[derive(Debug, Default)]
pub(super) struct Snapshots {
    auditors: [Auditor; AUDITORS],
    /// The number of acknowledged links.
    links: u64,
}

/// The live keys of a snapshot, with their digests and expiries.
type Content = BTreeMap<u64, (Digest, Option<u64>)>;

#[derive(Debug, Default)]
struct Auditor {
    audit: Option<Audit>,
    /// The last snapshot that it has read completely.
    previous: Option<(SnapshotId, Content)>,
}

#[derive(Debug)]
struct Audit {
    id: SnapshotId,
    /// The links that were acknowledged before it was requested.
    links: u64,
    /// The reads to make. The listings come first, and establish the content.
    reads: VecDeque<SnapshotRead>,
    content: Content,
    scanned: Vec<u64>,
    balances: i64,
    changed: Option<BTreeSet<Slot>>,
    failures: u32,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum SnapshotRequest {
    /// With the number of acknowledged links.
    Create(u64),
    Read,
    Delete,
}

impl super::Clients {
    /// Returns whether this client is reading a snapshot.
    pub(super) fn is_auditing(&self, client: usize) -> bool {
        self.snapshots
            .auditors
            .get(client)
            .is_some_and(|it| it.audit.is_some())
    }
}

impl World {
    /// Returns whether this client takes snapshots or writes the chain, and has sent its request.
    pub(super) fn snapshot_turn(&mut self, client: usize, node: usize) -> bool {
        if !self.plan.takes_snapshots() || client > AUDITORS {
            return false;
        }
        if client == AUDITORS {
            let has_chain = !self.has_registers() && !self.has_siblings();
            return has_chain && self.write_link(client, node);
        }
        if !self.read_snapshot(client, node) {
            let snapshots = &self.clients.snapshots;
            let since = snapshots.auditors[client].previous.as_ref().map(|it| it.0);
            let request = SnapshotRequest::Create(snapshots.links);
            let op = SnapshotOp::Create {
                buckets: vec![BUCKET],
                ttl_us: self.rng.pick(&[1, 20, 20]) * SECOND,
                is_partial: false,
                is_temporary: false,
                tracking: Some(Tracking {
                    since,
                    keep_us: 60 * SECOND,
                }),
            };
            self.ask(Some(client), node, op.into(), OpKind::Snapshot(request));
        }
        true
    }

    fn write_link(&mut self, client: usize, node: usize) -> bool {
        let written = Written {
            write: self.clients.next,
            key: CHAIN + self.clients.snapshots.links,
            w: Some(Quorum::Quorum),
            sloppy: Some(false),
            fsync: false,
            context: None,
            queued: false,
        };
        self.clients.writes.insert(written.write, written.key);
        let value = Value {
            bytes: self.clients.value_of(written.write),
            content_type: Bytes::new(),
            ttl_ms: None,
            expires_ms: Some(0),
        };
        let op = written.op(self.record_key(written.key).key, Some(value));
        self.ask(Some(client), node, op, OpKind::Write(written));
        true
    }

    /// Returns whether a link with this key has been sent.
    pub(super) fn is_link(&self, key: u64) -> bool {
        self.plan.takes_snapshots() && (CHAIN..=CHAIN + self.clients.snapshots.links).contains(&key)
    }

    pub(super) fn on_link_stored(&mut self, key: u64) {
        let links = &mut self.clients.snapshots.links;
        *links += u64::from(self.plan.takes_snapshots() && key == CHAIN + *links);
    }

    /// Sends the next read of the client's snapshot, if it has one.
    fn read_snapshot(&mut self, client: usize, node: usize) -> bool {
        let audit = self.clients.snapshots.auditors[client].audit.as_ref();
        let Some((id, read)) = audit.and_then(|it| Some((it.id, it.reads.front()?.clone()))) else {
            return false;
        };
        let op: ClientOp = SnapshotOp::Read(id, read).into();
        self.ask(
            Some(client),
            node,
            op,
            OpKind::Snapshot(SnapshotRequest::Read),
        );
        true
    }

    /// Returns whether the client has sent its next request already.
    pub(super) fn on_snapshot_reply(
        &mut self,
        client: usize,
        request: SnapshotRequest,
        reply: &ClientReply,
    ) -> bool {
        let mut ended = None;
        match (request, reply) {
            (SnapshotRequest::Create(links), ClientReply::Snapshot(result)) => {
                if let SnapshotResult::Created(info, _) = &**result {
                    self.begin_audit(client, info.id, links);
                }
            }
            (SnapshotRequest::Read, _) => {
                let auditor = &mut self.clients.snapshots.auditors[client];
                let mut audit = auditor.audit.take().expect("a read belongs to an audit");
                if let Err(what) = self.on_snapshot_read(&mut audit, reply) {
                    let what = format!("snapshot {}: {what}", audit.id);
                    self.fail(Violation::new(Invariant::Snapshot, what));
                    return false;
                }
                if audit.reads.is_empty() || audit.failures > FAILURES_MAX {
                    ended = Some(audit.id);
                    self.end_audit(client, audit);
                } else {
                    self.clients.snapshots.auditors[client].audit = Some(audit);
                }
            }
            _ => {}
        }
        let node = self.rng.below(self.nodes.len() as u64) as usize;
        if !self.takes_clients(node) {
            return false;
        }
        let Some(id) = ended.filter(|_| self.rng.chance(900)) else {
            return self.read_snapshot(client, node);
        };
        let delete = OpKind::Snapshot(SnapshotRequest::Delete);
        self.ask(Some(client), node, SnapshotOp::Delete(id).into(), delete);
        true
    }

    fn begin_audit(&mut self, client: usize, id: SnapshotId, links: u64) {
        self.count("rare: snapshot taken");
        let limit = self.rng.between(3, 30) as usize;
        let listings = (0..1_u16 << self.plan.bits).map(|partition| SnapshotRead::List {
            part: Part::Partition(PartitionId(partition)),
            after: None,
            prefix: Bytes::new(),
            limit,
        });
        let mut reads: VecDeque<_> = listings.collect();
        let mut keys: Vec<u64> = (0..4).map(|_| self.rng.below(self.plan.keys)).collect();
        keys.extend([CHAIN + links, CHAIN + links + 1]);
        if self.plan.has_accounts() {
            keys.extend(ACCOUNTS..ACCOUNTS + self.plan.keys);
        }
        reads.extend(
            keys.into_iter()
                .map(|it| SnapshotRead::Key(self.record_key(it).key)),
        );
        let mut range = KeyRange::prefixed(Bytes::new());
        range.reverse = self.rng.chance(500);
        reads.push_back(SnapshotRead::Scan(ScanOp {
            range,
            limit,
            bytes: None,
            values: self.rng.chance(500),
            r: None,
        }));
        reads.push_back(SnapshotRead::Changes(0));
        self.clients.snapshots.auditors[client].audit = Some(Audit {
            id,
            links,
            reads,
            content: Content::new(),
            scanned: Vec::new(),
            balances: 0,
            changed: None,
            failures: 0,
        });
    }

    fn on_snapshot_read(&mut self, audit: &mut Audit, reply: &ClientReply) -> Result<(), String> {
        let read = audit.reads.pop_front().expect("it was sent");
        match (read, reply) {
            (
                SnapshotRead::List {
                    part,
                    prefix,
                    limit,
                    ..
                },
                ClientReply::Listed { keys, next },
            ) => {
                let listed = keys
                    .iter()
                    .map(|it| (number_of_bytes(&it.key), (it.digest, it.expiry)));
                audit.content.extend(listed);
                if let after @ Some(_) = next.clone() {
                    audit.reads.push_front(SnapshotRead::List {
                        part,
                        after,
                        prefix,
                        limit,
                    });
                }
            }
            (SnapshotRead::Key(key), ClientReply::Found { record, .. }) => {
                let key = number_of_bytes(&key);
                audit.compare(
                    key,
                    record.as_ref().map(torc_protocol::record::Record::digest),
                )?;
                if let Some(record) = record.as_ref().filter(|_| self.is_account(key)) {
                    let balance = String::from_utf8_lossy(&record.value_bytes()).parse::<i64>();
                    audit.balances += balance.expect("a number") - OPENING_BALANCE;
                }
            }
            (SnapshotRead::Scan(mut op), ClientReply::Scanned { items, next }) => {
                for item in items {
                    if let ScanItem::Key(key, summary, _) = item {
                        audit.scanned.push(number_of_bytes(key));
                        audit.compare(number_of_bytes(key), Some(summary.digest))?;
                    }
                }
                if let Some(position) = next {
                    op.range.advance(position);
                    audit.reads.push_front(SnapshotRead::Scan(op));
                    return Ok(());
                }
                if op.range.reverse {
                    audit.scanned.reverse();
                }
                if !audit.scanned.iter().eq(audit.content.keys()) {
                    return Err(format!(
                        "a scan has {:?}, a listing {:?}",
                        audit.scanned,
                        audit.content.keys()
                    ));
                }
                self.count("rare: snapshot scanned");
            }
            (SnapshotRead::Changes(_), ClientReply::Snapshot(result)) => {
                if let SnapshotResult::Changed(slots, None) = &**result {
                    audit.changed = Some(slots.iter().copied().collect());
                }
            }
            (SnapshotRead::Changes(_), ClientReply::Failed(_))
            | (SnapshotRead::Scan(_), ClientReply::Failed(ClientError::NotOrdered)) => {}
            (read, ClientReply::Failed(error)) => {
                let is_gone = *error == ClientError::Snapshot(SnapshotError::Gone);
                audit.failures += if is_gone { 3 } else { 1 };
                audit.reads.push_front(read);
            }
            (read, reply) => return Err(format!("{read:?} got {reply:?}")),
        }
        Ok(())
    }

    fn is_account(&self, key: u64) -> bool {
        self.plan.has_accounts() && (ACCOUNTS..ACCOUNTS + self.plan.keys).contains(&key)
    }

    fn end_audit(&mut self, client: usize, audit: Audit) {
        if !audit.reads.is_empty() {
            return self.count("rare: snapshot lost");
        }
        self.count("rare: snapshot audited");
        let links: Vec<u64> = audit
            .content
            .range(CHAIN..)
            .map(|(key, _)| key - CHAIN)
            .collect();
        let mut problem = None;
        if audit.balances != 0 {
            problem = Some(format!("its accounts are off by {}", audit.balances));
        } else if !links
            .iter()
            .copied()
            .eq(0..audit.links.max(links.len() as u64))
        {
            problem = Some(format!(
                "it has the links {links:?}, and {} were acknowledged",
                audit.links
            ));
        }
        let previous = self.clients.snapshots.auditors[client].previous.take();
        if let (Some(changed), Some((_, before))) = (&audit.changed, previous) {
            self.count("rare: snapshot changes known");
            let is_unreported = |key: &&u64| {
                let (old, new) = (before.get(*key), audit.content.get(*key));
                // Clocks may go either way between two snapshots.
                let has_expired = old.xor(new).is_some_and(|(_, expiry)| expiry.is_some());
                old.map(|it| it.0) != new.map(|it| it.0)
                    && !has_expired
                    && !changed.contains(&slot_of(self.record_key(**key).token))
            };
            if let Some(key) = before
                .keys()
                .chain(audit.content.keys())
                .find(is_unreported)
            {
                problem = Some(format!(
                    "key {key} has changed, but its slot is not reported"
                ));
            }
        }
        if let Some(what) = problem {
            let what = format!("snapshot {}: {what}", audit.id);
            return self.fail(Violation::new(Invariant::Snapshot, what));
        }
        self.clients.snapshots.auditors[client].previous = Some((audit.id, audit.content));
    }
}

impl Audit {
    fn compare(&self, key: u64, found: Option<Digest>) -> Result<(), String> {
        let listed = self.content.get(&key).map(|it| it.0);
        if listed == found {
            return Ok(());
        }
        Err(format!(
            "key {key} was listed as {listed:?}, and then read as {found:?}"
        ))
    }
}
