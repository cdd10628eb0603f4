//! The Paxos acceptor of consensus registers.
//!
//! Invariant: the requests for one key are served in batches, one at a time: load the register and the
//! promise, decide, fsync, reply. No reply therefore rests on a vote that is not durable, except for a quick promise
//! (`local/promises.rs`).
//!
//! Scans and repair bypass these batches: repair may copy a register while a promise is being stored, and a
//! scan may vote for the copy. So a promise reports the register as it is after the promise's commit.

use std::collections::BTreeMap;

use smallvec::SmallVec;
use torc_ring::{BucketId, RingVersion};

use super::archive::{self, Archive};
use super::batch::{Batch, Deferred};
use super::{Requester, accept_at, refusal_of, refuse, stale};
use crate::io::shard::Output;
use crate::io::store::{CommitId, Found, Query, ReadId, StoreError, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::copies::Quiet;
use crate::shard::local::promises::last_ballot;
use crate::shard::local::{LocalCx, trees};
use crate::types::hlc::Hlc;
use crate::types::record::Record;
use crate::types::version::{Digest, Version};
use crate::wire::message::{RecordKey, Refusal, ReplyKind};
use crate::wire::register::{AcceptorRequest, RegisterReply, promise_key};

/// Memory of a queued request besides its payload, in bytes.
const REQUEST_BYTES: usize = 4 << 10;

type Queue = SmallVec<[(Requester, AcceptorRequest); 1]>;

/// The acceptor of all registers in a shard.
#[derive(Debug, Default)]
pub(crate) struct Acceptor {
    /// The next batch of each key that has a load or a commit in flight.
    queues: BTreeMap<RecordKey, Queue>,
    queued_bytes: usize,
    loads: BTreeMap<ReadId, Load>,
    commits: BTreeMap<CommitId, Batch>,
    /// Chosen deletions of keys in `queues`, whose accept may not be stored yet.
    deletions: BTreeMap<RecordKey, Digest>,
    /// The last commit that copied a register, until a later commit is fsynced.
    unsynced_copy: Option<CommitId>,
    archive: Archive,
}

#[derive(Debug)]
struct Load {
    key: RecordKey,
    ring: RingVersion,
    floor: Hlc,
    /// The register is read first, then the promise.
    reads_promise: bool,
    register: Option<Record>,
    /// The state of copies when the load began.
    quiet: Option<Quiet>,
    was_drained: bool,
    /// The durable promises of the previous batch, whose replies wait for the register.
    promises: Vec<(Requester, Version)>,
}

pub(super) fn name_of(request: &AcceptorRequest) -> &'static str {
    match request {
        AcceptorRequest::Read { with_value: true } | AcceptorRequest::ReadPart(_) => "read",
        AcceptorRequest::Read { .. } | AcceptorRequest::Confirm(_) => "digest",
        AcceptorRequest::Prepare { .. } | AcceptorRequest::QuickPrepare { .. } => "promise",
        AcceptorRequest::Accept { .. }
        | AcceptorRequest::AcceptInReserve { .. }
        | AcceptorRequest::Deleted(_) => "accept",
        AcceptorRequest::Archive { .. } => archive::NAME,
    }
}

impl Acceptor {
    pub(super) fn on_request(
        &mut self,
        cx: &mut LocalCx<'_>,
        from: Requester,
        key: RecordKey,
        request: AcceptorRequest,
    ) {
        if let AcceptorRequest::Deleted(deletion) = request {
            self.deletions.insert(key.clone(), deletion);
            return self.retire_if_idle(cx, &key);
        }
        if let AcceptorRequest::Archive {
            ballot,
            clock,
            request,
        } = &request
        {
            return self
                .archive
                .on_request(cx, from, &key, *ballot, *clock, request);
        }
        if !cx
            .topo
            .settings
            .admits_queued(self.queued_bytes, request.weight())
        {
            return refuse(cx, &from, name_of(&request), Refusal::Overloaded);
        }
        self.queued_bytes += REQUEST_BYTES + request.weight();
        if let Some(queue) = self.queues.get_mut(&key) {
            queue.push((from, request));
        } else {
            self.queues
                .insert(key.clone(), Queue::from([(from, request)]));
            self.load(cx, key, Vec::new());
        }
    }

    /// Removes the index entry of a chosen deletion, once no earlier request can write it again.
    fn retire_if_idle(&mut self, cx: &mut LocalCx<'_>, key: &RecordKey) {
        if !self.queues.contains_key(key)
            && let Some((key, deletion)) = self.deletions.remove_entry(key)
            && !cx.topo.closing
        {
            let write = Write::IndexRetire { key, deletion };
            cx.fx.commit(Owner::Scanner, write, Sync::Lazy);
        }
    }

    pub(crate) fn on_unsynced_copy(&mut self, id: CommitId) {
        self.unsynced_copy = Some(id);
    }

    /// Handles the result of a commit with an fsync, which covers all earlier commits.
    pub(crate) fn on_fsync(&mut self, id: CommitId, ok: bool) {
        self.unsynced_copy.take_if(|copy| ok && *copy < id);
    }

    fn load(&mut self, cx: &mut LocalCx<'_>, key: RecordKey, promises: Vec<(Requester, Version)>) {
        let id = cx.fx.read(Owner::Acceptor, Query::Record(key.clone()));
        let (ring, floor) = (
            cx.topo.ring_version(),
            cx.floors.floor(cx.topo.tree_of(&key)),
        );
        self.loads.insert(
            id,
            Load {
                key,
                ring,
                floor,
                reads_promise: false,
                register: None,
                quiet: cx.known.copies.quiet(),
                was_drained: cx.topo.drained >= ring,
                promises,
            },
        );
    }

    pub(crate) fn on_read(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: ReadId,
        result: Result<Found, StoreError>,
    ) {
        let Some(mut load) = self.loads.remove(&id) else {
            return self.archive.on_read(cx, id, &result);
        };
        let tree = cx.topo.tree_of(&load.key);
        if load.ring != cx.topo.ring_version() || load.floor != cx.floors.floor(tree) {
            return self.load(cx, load.key, load.promises);
        }
        let Ok(Found::Record(found)) = result else {
            for (from, _) in &load.promises {
                refuse(cx, from, "promise", Refusal::Storage);
            }
            for (from, request) in self.take_queue(&load.key) {
                refuse(cx, &from, name_of(&request), Refusal::Storage);
            }
            return self.retire_if_idle(cx, &load.key);
        };
        let found = cx.alive(tree, found);
        if cx.topo.over_budget {
            self.shed_readers(cx, &mut load);
        }
        if load.reads_promise {
            return self.serve(cx, load, found.as_ref().map(Record::version));
        }
        for (from, ballot) in load.promises.drain(..) {
            let reply = match found.as_ref().map(Record::version) {
                _ if from.ring != load.ring => {
                    refuse(cx, &from, "promise", stale(cx));
                    continue;
                }
                Some(accepted) if accepted >= ballot => RegisterReply::Rejected(accepted),
                // A higher ballot may have been accepted and collected since the promise.
                _ if ballot.hlc <= load.floor => RegisterReply::Rejected(last_ballot(load.floor)),
                _ => RegisterReply::Promised(found.clone()),
            };
            accept_at(cx, &from, tree, "promise", ReplyKind::Register(reply));
        }
        let queue = self.queues.get(&load.key).expect("a busy key has a queue");
        if queue.is_empty() {
            self.queues.remove(&load.key);
            return self.retire_if_idle(cx, &load.key);
        }
        // A stored promise matters only if it may be above the register, and above the ballot of a request.
        let place = promise_key(&load.key);
        let bound = cx.known.promises.stored_bound(&place);
        let may_matter = bound > found.as_ref().map(Record::version)
            && queue.iter().any(|(_, request)| request.ballot() <= bound)
            && !cx.topo.has(Mutant::StoredPromiseUnread);
        (load.reads_promise, load.register) = (true, found);
        if may_matter {
            let id = cx.fx.read(Owner::Acceptor, Query::Record(place));
            self.loads.insert(id, load);
        } else {
            self.serve(cx, load, None);
        }
    }

    /// Refuses the requests whose replies would carry a register that exceeds the memory budget.
    fn shed_readers(&mut self, cx: &mut LocalCx<'_>, load: &mut Load) {
        for (from, _) in load.promises.drain(..) {
            refuse(cx, &from, "promise", Refusal::Overloaded);
        }
        let Some(queue) = self.queues.get_mut(&load.key) else {
            return;
        };
        queue.retain(|(from, request)| {
            let is_shed = match request {
                // This node's own coordinator sheds the read when it gets the value.
                AcceptorRequest::Read { with_value } => *with_value && from.node != cx.topo.node(),
                AcceptorRequest::ReadPart(_)
                | AcceptorRequest::Prepare { .. }
                | AcceptorRequest::QuickPrepare { .. } => true,
                _ => false,
            };
            if is_shed {
                self.queued_bytes -= REQUEST_BYTES + request.weight();
                refuse(cx, from, name_of(request), Refusal::Overloaded);
            }
            !is_shed
        });
    }

    pub(super) fn bucket_of(&self, read: ReadId) -> Option<BucketId> {
        Some(self.loads.get(&read)?.key.bucket)
    }

    /// Makes a key idle and returns true, unless requests wait for it.
    fn end_if_drained(&mut self, cx: &mut LocalCx<'_>, key: &RecordKey) -> bool {
        let queue = self.queues.get(key).expect("a busy key has a queue");
        let is_drained = queue.is_empty();
        if is_drained {
            self.queues.remove(key);
            self.retire_if_idle(cx, key);
        }
        is_drained
    }

    fn take_queue(&mut self, key: &RecordKey) -> Queue {
        let queue = self.queues.remove(key).unwrap_or_default();
        self.queued_bytes -= queue
            .iter()
            .map(|(_, request)| REQUEST_BYTES + request.weight())
            .sum::<usize>();
        queue
    }

    fn serve(&mut self, cx: &mut LocalCx<'_>, load: Load, promise: Option<Version>) {
        let Load {
            key,
            ring,
            floor,
            register,
            quiet,
            was_drained,
            ..
        } = load;
        let tree = cx.topo.tree_of(&key);
        let mut queue = self.take_queue(&key);
        // Reads go first, so that they see only what is durable.
        queue.sort_by_key(|(_, request)| {
            !matches!(
                request,
                AcceptorRequest::Read { .. } | AcceptorRequest::ReadPart(_)
            )
        });
        let may_be_unsynced = register.is_some()
            && self.unsynced_copy.is_some()
            && !cx.topo.has(Mutant::CopyVotesUnsynced);
        let before = register.as_ref().and_then(Record::client_digest);
        let value_len = (register.as_ref().filter(|it| !it.is_deletion())).map(Record::len);
        let promised = promise.max(register.as_ref().map(Record::version));
        let mut batch = Batch {
            key,
            ring,
            register,
            promised,
            new_register: false,
            uses_reserve: false,
            garbage: Vec::new(),
            new_promise: None,
            floor,
            was_drained,
            replies: SmallVec::new(),
        };
        for (from, request) in queue {
            let name = name_of(&request);
            let (writes, prepared) = match request {
                AcceptorRequest::Prepare { ballot, .. }
                | AcceptorRequest::QuickPrepare { ballot, .. } => (true, Some(ballot)),
                AcceptorRequest::Accept { .. } | AcceptorRequest::AcceptInReserve { .. } => {
                    (true, None)
                }
                _ => (false, None),
            };
            let decided = if from.ring == ring {
                batch.decide(cx, request)
            } else {
                Err(stale(cx))
            };
            let waits = |reply: &RegisterReply| match reply {
                RegisterReply::Vote { .. } | RegisterReply::ExcerptVote(..) => may_be_unsynced,
                _ => writes && (batch.new_register || batch.new_promise.is_some()),
            };
            match decided {
                Ok(reply) if waits(&reply) => batch.replies.push(Deferred {
                    from,
                    name,
                    reply,
                    prepared,
                }),
                Ok(reply) => accept_at(cx, &from, tree, name, ReplyKind::Register(reply)),
                Err(refusal) => refuse(cx, &from, name, refusal),
            }
        }
        if batch.replies.is_empty() {
            assert!(
                batch.records().next().is_none(),
                "a vote is stored before it is sent"
            );
            return self.retire_if_idle(cx, &batch.key);
        }
        // Without a copy since the load, an accepted register is the newest, and needs no merge.
        let is_current = (quiet.is_some() && quiet == cx.known.copies.quiet())
            || cx.topo.has(Mutant::AcceptOverwritesCopy);
        let mut writes = Vec::with_capacity(3);
        for (key, record) in batch.records() {
            cx.floors.touch(tree, &key, record);
            writes.push(Write::Merge {
                newest: is_current && key == batch.key,
                record: record.clone(),
                key,
            });
        }
        let deletes =
            value_len.is_some() && batch.register.as_ref().is_some_and(Record::is_deletion);
        if deletes || batch.uses_reserve {
            let (bucket, bytes) = (tree.0, value_len.unwrap_or(0) as u64);
            writes.push(Write::Garbage { bucket, bytes });
        }
        let id = if batch.client_digest() == before {
            cx.commit_without_feed(Owner::Acceptor, writes, Sync::Fsync)
        } else {
            cx.commit(Owner::Acceptor, writes, Sync::Fsync)
        };
        self.queues.insert(batch.key.clone(), Queue::new());
        self.commits.insert(id, batch);
    }

    /// Sends the replies of a batch. Returns the key and digest of a newly accepted value, for watches.
    pub(crate) fn on_committed(
        &mut self,
        cx: &mut LocalCx<'_>,
        id: CommitId,
        result: Result<(), StoreError>,
    ) -> Option<(RecordKey, Option<Digest>)> {
        self.on_fsync(id, result.is_ok());
        self.archive.on_committed(cx, id, result);
        let mut batch = self.commits.remove(&id)?;
        for (key, record) in batch.records() {
            trees::wrote(cx, &key);
            let (tree, ballot) = (cx.topo.tree_of(&key), record.version());
            match result {
                Ok(()) => cx.known.promises.on_durable(&batch.key, ballot),
                Err(StoreError::Full) => cx.note_full(tree, ballot.hlc),
                Err(_) if key == batch.key => cx.known.promises.on_failed_accept(tree, ballot.hlc),
                Err(_) => {}
            }
        }
        for garbage in batch.garbage.drain(..).filter(|_| result.is_ok()) {
            cx.fx.emit(Output::Garbage(Box::new(garbage)));
        }
        let mut promises = Vec::new();
        for deferred in batch.replies.drain(..) {
            let Deferred {
                from,
                name,
                reply,
                prepared,
            } = deferred;
            match (result, &reply, prepared) {
                (Err(error), ..) => refuse(cx, &from, name, refusal_of(error)),
                (Ok(()), RegisterReply::Promised(_), Some(ballot))
                    if !cx.topo.has(Mutant::PromiseMissesCopy) =>
                {
                    promises.push((from, ballot));
                }
                (Ok(()), ..) => {
                    super::did(cx, &from, batch.floor, name, ReplyKind::Register(reply));
                }
            }
        }
        if !promises.is_empty() || !self.end_if_drained(cx, &batch.key) {
            self.load(cx, batch.key.clone(), promises);
        }
        let digest = batch.client_digest();
        (result.is_ok() && batch.new_register).then_some((batch.key, digest))
    }

    pub(super) fn has_commits_below(&self, ring: RingVersion) -> bool {
        self.commits.values().any(|batch| batch.ring < ring) || self.archive.has_commits_below(ring)
    }

    pub(super) fn has_writes(&self) -> bool {
        !self.commits.is_empty() || self.archive.has_writes()
    }
}
