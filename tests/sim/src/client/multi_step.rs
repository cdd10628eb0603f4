//! Clients of multi-step operations. The simulator submits each step as the shell does, and the checkers judge it
//! like any other request. The operation's response must then follow from the results of its steps.

use std::collections::BTreeMap;

use bytes::{Buf as _, Bytes};
use torc_protocol::changes::Change;
use torc_protocol::client::{
    ClientOp, ClientReply, ClientRequest, MultiStepOp, RequestId, ScanItem, ScanOp, StepId,
    update_of,
};
use torc_protocol::key_range::KeyRange;
use torc_protocol::record::Record;
use torc_protocol::register::revision;
use torc_protocol::shard_io::Input;
use torc_ring::PartitionId;

use super::{Listing, OpKind, Written, is_ok};
use crate::check::siblings::Write;
use crate::check::{Invariant, Violation};
use crate::world::{Ev, Place, World, number_of_bytes};

/// A step, and its result once it has one.
#[derive(Debug)]
struct Step {
    op: ClientOp,
    reply: Option<ClientReply>,
}

impl Step {
    /// Returns the result of a successful read: the record, and the time that expiry is judged by.
    fn found(&self) -> Option<(Option<&Record>, u64)> {
        match &self.reply {
            Some(ClientReply::Found { record, now_micros }) => Some((record.as_ref(), *now_micros)),
            _ => None,
        }
    }

    fn deleted_key(&self) -> Option<&Bytes> {
        match &self.op {
            ClientOp::Put { key, .. } | ClientOp::Replace { key, .. } => Some(key),
            ClientOp::MultiStep(op) => match &**op {
                MultiStepOp::DeleteSiblings { key, .. } => Some(key),
                _ => None,
            },
            _ => None,
        }
    }
}

/// The multi-step operations in flight.
#[derive(Debug, Default)]
pub(super) struct MultiSteps {
    /// The steps of each operation, in the order in which they started.
    steps: BTreeMap<RequestId, Vec<Step>>,
    running: BTreeMap<RequestId, RunningStep>,
}

#[derive(Debug)]
struct RunningStep {
    at: Place,
    id: StepId,
    parent: RequestId,
    index: usize,
}

/// Returns a request's trace id. Steps inherit it, which identifies their operation.
pub(super) fn trace(id: RequestId, op: &ClientOp) -> Bytes {
    match op {
        ClientOp::MultiStep(_) => Bytes::copy_from_slice(&id.0.to_be_bytes()),
        _ => Bytes::new(),
    }
}

impl World {
    /// Starts a random multi-step operation.
    pub(super) fn multi_step_turn(&mut self, client: usize, node: usize) {
        let number = self.rng.below(self.plan.keys);
        let key = self.record_key(number);
        let is_lww = !self.has_registers() && !self.has_siblings();
        let stored = self.nodes[node].disk.visible.records.get(&key).cloned();
        let stored = if self.has_registers() {
            stored.and_then(|record| record.client_view())
        } else {
            stored
        };
        let op = match (self.rng.below(4), stored) {
            (0, Some(record)) => MultiStepOp::ResolveChange(Change::of(&key, &record, 0)),
            (1, _) => MultiStepOp::ListLive {
                partition: PartitionId(self.partition_of(number)),
                after: None,
                prefix: Bytes::new(),
                limit: self.rng.between(1, 20) as usize,
                r: None,
            },
            (2, _) if self.has_siblings() => MultiStepOp::DeleteSiblings {
                key: key.key,
                w: self.own_quorum(),
                sloppy: Some(false),
                fsync: false,
            },
            _ => {
                let mut range = KeyRange::prefixed(Bytes::new());
                range.start_at(&key.key);
                let end = number + self.rng.between(1, 4);
                range.end_at(&self.record_key(end).key);
                // The checkers of registers and siblings need the values.
                let scan = ScanOp {
                    range,
                    limit: self.rng.between(1, 4) as usize,
                    bytes: None,
                    values: !is_lww,
                    r: None,
                };
                MultiStepOp::DeleteRange {
                    scan,
                    w: self.own_quorum(),
                }
            }
        };
        self.ask(
            Some(client),
            node,
            op.clone().into(),
            OpKind::MultiStep(Box::new(op)),
        );
    }

    /// Submits a step that the shard `at` has emitted.
    pub(crate) fn start_step(&mut self, at: Place, id: StepId, request: ClientRequest) {
        let parent = RequestId(request.trace.clone().get_u64());
        let what = self.describe_step(parent, &request.op);
        let state = &mut self.clients.multi_steps;
        let steps = state.steps.entry(parent).or_default();
        let running = RunningStep {
            at,
            id,
            parent,
            index: steps.len(),
        };
        steps.push(Step {
            op: request.op.clone(),
            reply: None,
        });
        state.running.insert(RequestId(self.clients.next), running);
        self.submit(None, at.node, request.op, what, request.deadline.0);
    }

    /// Adds a step to the checkers' histories.
    fn describe_step(&mut self, parent: RequestId, op: &ClientOp) -> OpKind {
        match op {
            ClientOp::Get { key, .. } if self.has_registers() => {
                OpKind::Register(self.begin_call(number_of_bytes(key), None))
            }
            ClientOp::Put { key, .. } if self.has_registers() => {
                OpKind::Register(self.begin_call(number_of_bytes(key), Some(update_of(None))))
            }
            ClientOp::Update { key, update } => {
                OpKind::Register(self.begin_call(number_of_bytes(key), Some((**update).clone())))
            }
            ClientOp::Get { key, r } => OpKind::Read {
                key: number_of_bytes(key),
                r: *r,
            },
            ClientOp::Put {
                key,
                w,
                sloppy,
                fsync,
                ..
            }
            | ClientOp::Replace {
                key,
                w,
                sloppy,
                fsync,
                ..
            } => {
                let (write, key) = (self.clients.next, number_of_bytes(key));
                let mut sloppy = *sloppy;
                if self.has_siblings() {
                    // The bucket's setting applies, and operators change it.
                    sloppy = sloppy.or(Some(true));
                    let replaces = self.values_read_by(parent);
                    self.sibling_history(key).0.insert(
                        write,
                        Write {
                            replaces,
                            ..Write::default()
                        },
                    );
                } else {
                    self.clients.writes.insert(write, key);
                }
                OpKind::Write(Written {
                    write,
                    key,
                    w: *w,
                    sloppy,
                    fsync: *fsync,
                    context: None,
                    queued: false,
                })
            }
            ClientOp::List {
                partition, limit, ..
            } => OpKind::List(Listing {
                partition: partition.0,
                limit: *limit,
                listed: BTreeMap::new(),
            }),
            ClientOp::Scan(scan) => OpKind::Scan(self.begin_scan((**scan).clone())),
            ClientOp::MultiStep(op) => OpKind::MultiStep(op.clone()),
            other => panic!("no checker for the step {other:?}"),
        }
    }

    /// Returns the writes whose values an operation's first step has read.
    fn values_read_by(&self, parent: RequestId) -> Vec<u64> {
        let steps = self.clients.multi_steps.steps.get(&parent);
        let set = steps.and_then(|steps| steps.first()?.found()?.0);
        let values = set.map(|set| set.sibling_values(0)).unwrap_or_default();
        values
            .iter()
            .map(|value| value.value_bytes().get_u64())
            .collect()
    }

    /// Delivers a step's result to its shard. Returns false if the request is not a step.
    pub(super) fn finish_step(&mut self, request: RequestId, reply: &ClientReply) -> bool {
        let state = &mut self.clients.multi_steps;
        let Some(RunningStep {
            at,
            id,
            parent,
            index,
        }) = state.running.remove(&request)
        else {
            return false;
        };
        if let Some(step) = state
            .steps
            .get_mut(&parent)
            .and_then(|steps| steps.get_mut(index))
        {
            step.reply = Some(reply.clone());
        }
        let (input, after) = (Input::StepDone(id, reply.clone()), self.rng.below(200));
        self.schedule(after, Ev::Mail { at, input });
        true
    }

    pub(super) fn check_multi_step(
        &mut self,
        id: RequestId,
        op: &MultiStepOp,
        reply: &ClientReply,
    ) {
        let steps = self
            .clients
            .multi_steps
            .steps
            .remove(&id)
            .unwrap_or_default();
        let (path, holds) = match (op, reply) {
            (_, ClientReply::Failed(error)) => {
                let had_no_effect = |step: &Step| matches!(step.reply, Some(ClientReply::Failed(error)) if !error.may_have_applied());
                let mut deletes = steps.iter().filter(|step| step.deleted_key().is_some());
                (
                    "rare: multi-step failure",
                    error.may_have_applied() || deletes.all(had_no_effect),
                )
            }
            (MultiStepOp::DeleteSiblings { .. }, ClientReply::Stored { .. }) => (
                "rare: siblings deleted",
                matches!(&steps[..], [read, delete] if read.found().is_some() && delete.reply.as_ref() == Some(reply)),
            ),
            (MultiStepOp::DeleteRange { .. }, ClientReply::Deleted { count, next }) => (
                "rare: range deleted",
                is_range_deleted(&steps, *count, next.as_ref()),
            ),
            (MultiStepOp::ListLive { .. }, ClientReply::Listed { .. }) => (
                "rare: live keys listed",
                self.lists_live_keys(&steps, reply),
            ),
            (MultiStepOp::ResolveChange(change), ClientReply::Resolved(event)) => (
                "rare: change resolved",
                self.is_resolved(&steps, change, event),
            ),
            _ => ("rare: multi-step failure", false),
        };
        self.count(path);
        if !holds {
            let what = format!("{op:?} was answered with {reply:?} after {steps:?}");
            self.fail(Violation::new(Invariant::Genuine, what));
        }
    }

    /// A listing names exactly the candidates whose reads found a live value, with the digests that they found.
    fn lists_live_keys(&self, steps: &[Step], reply: &ClientReply) -> bool {
        let Some((
            Step {
                reply: Some(page), ..
            },
            reads,
        )) = steps.split_first()
        else {
            return false;
        };
        if !self.has_registers() && !self.has_siblings() {
            return page == reply;
        }
        let (
            ClientReply::Listed {
                keys: candidates,
                next: end,
            },
            ClientReply::Listed { keys, next },
        ) = (page, reply)
        else {
            return false;
        };
        let live = candidates
            .iter()
            .zip(reads)
            .filter_map(|(candidate, read)| {
                let (record, now_micros) = read.found()?;
                Some((&candidate.key, record?.summary(now_micros)?.digest))
            });
        next == end
            && reads.iter().filter_map(Step::found).count() == candidates.len()
            && live.eq(keys.iter().map(|listed| (&listed.key, listed.digest)))
    }

    /// A register's event is what a consensus read returned, after a Paxos round if that is older than the entry.
    fn is_resolved(&self, steps: &[Step], change: &Change, event: &Change) -> bool {
        let read = steps.last().and_then(Step::found);
        let digest = read.and_then(|(record, _)| record).map(Record::digest);
        if !self.has_registers() {
            return event == change
                || (Some(event.digest) == digest && event.digest.version >= change.digest.version);
        }
        let is_decided = steps.iter().any(|step| {
            matches!(step.op, ClientOp::Update { .. }) && step.reply.as_ref().is_some_and(is_ok)
        });
        read.is_some()
            && digest.map_or(event.deleted, |digest| digest == event.digest)
            && (is_decided
                || digest.is_some_and(|digest| revision(digest) >= revision(change.digest)))
    }
}

/// The count is of acknowledged deletes, and the position skips no key that was not scanned or not deleted.
fn is_range_deleted(steps: &[Step], count: u64, next: Option<&Bytes>) -> bool {
    let acknowledged = steps
        .iter()
        .filter(|step| step.reply.as_ref().is_some_and(is_ok));
    let deleted: Vec<&Bytes> = acknowledged.filter_map(Step::deleted_key).collect();
    let (mut scanned, mut end) = (Vec::new(), None);
    for step in steps {
        if let Some(ClientReply::Scanned { items, next }) = &step.reply {
            scanned.extend(items.iter().map(ScanItem::key));
            end = next.as_ref();
        }
    }
    // A result that arrives after its step has timed out does not count.
    count <= deleted.len() as u64
        && end.is_none_or(|end| next.is_some_and(|next| next <= end))
        && scanned
            .iter()
            .all(|key| deleted.contains(key) || next.is_some_and(|next| next <= *key))
        && (next.is_some() || count == scanned.len() as u64)
}
