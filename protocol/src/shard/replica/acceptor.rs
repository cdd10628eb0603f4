//! The Paxos acceptor of consensus registers.
//!
//! Invariant: the requests for one key are served in batches, one at a time: load the register and the
//! promise, decide, fsync, reply. No reply therefore rests on a vote that is not durable.
//!
//! Scans and repair bypass these batches: repair may copy a register while a promise is being stored, and a
//! scan may vote for the copy. So a promise reports the register as it is after the promise's commit.

use std::collections::BTreeMap;

use torc_ring::{BucketId, NodeId, RingVersion};

use super::archive::{self, Archive};
use super::{Requester, accept_at, admit_write, refusal_of, refuse, stale};
use crate::conflict::register;
use crate::io::store::{CommitId, Found, Query, ReadId, StoreError, Sync, Write};
use crate::mutant::Mutant;
use crate::shard::effects::Owner;
use crate::shard::local::{LocalCx, trees};
use crate::shard::topology::TreeId;
use crate::types::hlc::Hlc;
use crate::types::record::{Kind, Record};
use crate::types::version::{Digest, Version};
use crate::wire::message::{RecordKey, Refusal, ReplyKind, WritePurpose};
use crate::wire::register::{AcceptorRequest, RegisterReply, promise_key};

/// Memory of a queued request besides its payload, in bytes.
const REQUEST_BYTES: usize = 4 << 10;

/// The acceptor of all registers in a shard.
#[derive(Debug, Default)]
pub(crate) struct Acceptor {
    /// The next batch of each key that has a load or a commit in flight.
    queues: BTreeMap<RecordKey, Vec<(Requester, AcceptorRequest)>>,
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
    /// The durable promises of the previous batch, whose replies wait for the register.
    promises: Vec<(Requester, Version)>,
}

/// A reply that waits for a commit.
#[derive(Debug)]
struct Deferred {
    from: Requester,
    name: &'static str,
    reply: RegisterReply,
    /// The ballot, if the request is a prepare.
    prepared: Option<Version>,
}

/// A key's state while a batch is decided and committed.
#[derive(Debug)]
struct Batch {
    key: RecordKey,
    ring: RingVersion,
    register: Option<Record>,
    /// The highest ballot that was promised or accepted.
    promised: Option<Version>,
    new_register: bool,
    new_promise: Option<Record>,
    /// The floor at which the state was read.
    floor: Hlc,
    replies: Vec<Deferred>,
}

pub(super) fn name_of(request: &AcceptorRequest) -> &'static str {
    match request {
        AcceptorRequest::Read { with_value: true } => "read",
        AcceptorRequest::Read { .. } | AcceptorRequest::Confirm(_) => "digest",
        AcceptorRequest::Prepare { .. } => "promise",
        AcceptorRequest::Accept { .. } | AcceptorRequest::Deleted(_) => "accept",
        AcceptorRequest::Archive { .. } => archive::NAME,
    }
}

/// Checks whether a round may write. A ballot may be ahead of every clock, so it is the proposer's time that
/// must be admissible.
pub(super) fn admit_round(cx: &LocalCx<'_>, tree: TreeId, clock: Hlc) -> Result<(), Refusal> {
    let record = Record::tombstone(Version {
        hlc: clock,
        node: NodeId(u64::MAX),
    });
    admit_write(cx, tree, &record, WritePurpose::Client, Hlc(0))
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
            self.queues.insert(key.clone(), vec![(from, request)]);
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
                _ => RegisterReply::Promised(found.clone()),
            };
            accept_at(cx, &from, tree, "promise", ReplyKind::Register(reply));
        }
        if !self.end_if_drained(cx, &load.key) {
            (load.reads_promise, load.register) = (true, found);
            let id = cx
                .fx
                .read(Owner::Acceptor, Query::Record(promise_key(&load.key)));
            self.loads.insert(id, load);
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
                AcceptorRequest::Prepare { .. } => true,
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

    fn take_queue(&mut self, key: &RecordKey) -> Vec<(Requester, AcceptorRequest)> {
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
            ..
        } = load;
        let tree = cx.topo.tree_of(&key);
        let mut queue = self.take_queue(&key);
        // Reads go first, so that they see only what is durable.
        queue.sort_by_key(|(_, request)| !matches!(request, AcceptorRequest::Read { .. }));
        let may_be_unsynced = register.is_some()
            && self.unsynced_copy.is_some()
            && !cx.topo.has(Mutant::CopyVotesUnsynced);
        let before = register.as_ref().and_then(Record::client_digest);
        let promised = promise.max(register.as_ref().map(Record::version));
        let mut batch = Batch {
            key,
            ring,
            register,
            promised,
            new_register: false,
            new_promise: None,
            floor,
            replies: Vec::new(),
        };
        for (from, request) in queue {
            let name = name_of(&request);
            let (writes, prepared) = match request {
                AcceptorRequest::Prepare { ballot, .. } => (true, Some(ballot)),
                AcceptorRequest::Accept { .. } => (true, None),
                _ => (false, None),
            };
            let decided = if from.ring == ring {
                batch.decide(cx, request)
            } else {
                Err(stale(cx))
            };
            let waits = |reply: &RegisterReply| match reply {
                RegisterReply::Vote { .. } => may_be_unsynced,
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
        let mut writes = Vec::new();
        for (key, record) in batch.records() {
            cx.floors.touch(tree, &key, record);
            writes.push(Write::merge(key, record.clone()));
        }
        let id = if batch.client_digest() == before {
            cx.commit_without_feed(Owner::Acceptor, writes, Sync::Fsync)
        } else {
            cx.commit(Owner::Acceptor, writes, Sync::Fsync)
        };
        self.queues.insert(batch.key.clone(), Vec::new());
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
            if result == Err(StoreError::Full) {
                cx.note_full(cx.topo.tree_of(&key), record.version().hlc);
            }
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

impl Batch {
    fn client_digest(&self) -> Option<Digest> {
        self.register.as_ref().and_then(Record::client_digest)
    }

    /// Returns the records to be written.
    fn records(&self) -> impl Iterator<Item = (RecordKey, &Record)> {
        let register = self
            .register
            .iter()
            .filter(|_| self.new_register)
            .map(|record| (self.key.clone(), record));
        register.chain(
            self.new_promise
                .iter()
                .map(|record| (promise_key(&self.key), record)),
        )
    }

    fn decide(
        &mut self,
        cx: &LocalCx<'_>,
        request: AcceptorRequest,
    ) -> Result<RegisterReply, Refusal> {
        let tree = cx.topo.tree_of(&self.key);
        // Closing a partition promises all ballots up to the close, so their records can be collected.
        let closed = Version {
            hlc: cx.floors.mark(tree).close,
            node: NodeId(u64::MAX),
        };
        let highest = self
            .promised
            .map_or(closed, |promised| promised.max(closed));
        Ok(match request {
            AcceptorRequest::Read { with_value } => {
                let ballot = self.register.as_ref().map(Record::version);
                if self.promised > ballot && !cx.topo.has(Mutant::RepairedStateVotes) {
                    return Ok(RegisterReply::Rejected(highest));
                }
                // The proposer reports the intent, once it is chosen.
                let has_staged = self.register.as_ref().is_some_and(Record::has_staged);
                if has_staged && !cx.topo.has(Mutant::ReadIgnoresIntent) {
                    return Ok(RegisterReply::Rejected(highest));
                }
                let value = self
                    .register
                    .as_ref()
                    .filter(|_| with_value)
                    .and_then(Record::client_view);
                RegisterReply::Vote {
                    ballot,
                    with_value,
                    value,
                }
            }
            AcceptorRequest::Confirm(ballot) if ballot >= highest => RegisterReply::Accepted,
            AcceptorRequest::Prepare {
                ballot,
                for_deletion,
                clock,
            } if ballot > highest => {
                admit_round(cx, tree, clock)?;
                self.promised = Some(ballot);
                self.new_promise = Some(register::promise(ballot, for_deletion));
                RegisterReply::Promised(self.register.clone())
            }
            AcceptorRequest::Accept { record, clock }
                if record.version() >= highest && record.kind() == Kind::Register =>
            {
                admit_round(cx, tree, clock)?;
                self.promised = Some(record.version());
                (self.register, self.new_register, self.new_promise) = (Some(record), true, None);
                RegisterReply::Accepted
            }
            _ => RegisterReply::Rejected(highest),
        })
    }
}
