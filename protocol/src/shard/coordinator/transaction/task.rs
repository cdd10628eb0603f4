//! What the procedure of a transaction shares with the coordinator.
//!
//! A task works through calls: register operations of this shard, on keys of any shard. They fail over, restart
//! under a new ring and wait for intents by themselves.
//!
//! Invariant: a task gets exactly one result for each call that it has not cancelled.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;
use torc_ring::{BucketId, Feature, NodeId, Token};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::calls::{Call, CallResult, Calls};
use super::contention::{ChangingKeys, ContendedKeys};
use super::homes::BusyKeys;
use super::lanes::Lanes;
use super::recent::Recent;
use super::work::Batch;
use crate::conflict::register::UpdateId;
use crate::io::client::ClientReply;
use crate::io::program::Evaluation;
use crate::io::shard::Event;
use crate::io::transaction::{NARROW_KEYS_MAX, TxnEvent};
use crate::mutant::Mutant;
use crate::shard::coordinator::context::{OpCx, OpHeader};
use crate::shard::coordinator::procedure::{Handle, State};
use crate::shard::coordinator::register::intent::{Settle, Verdict};
use crate::shard::effects::{Notice, RequestHeader};
use crate::types::hlc::Hlc;
use crate::types::quorum::Need;
use crate::types::time::Mono;
use crate::types::version::Version;
use crate::wire::delegation::Delegation;
use crate::wire::message::OpId;
use crate::wire::register::ProposerRequest;

pub(crate) type TaskCx = Handle<Task>;

#[derive(Debug)]
pub(crate) enum Wake {
    Timer,
    /// The call with this tag has ended.
    Call(usize, CallResult),
    Evaluated(Box<Evaluation>),
    /// These members of its group are withdrawn.
    Withdrawn(Vec<OpId>),
    /// From the origin or the home of a delegated program.
    Message(NodeId, Box<Delegation>),
}

/// A register keeps the receipts of a space until its oldest attempt has ended. So slow attempts have their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum IdSpace {
    Narrow,
    Wide,
    /// The updates of the key with this token.
    Updates(Token),
    /// See [`Lanes`].
    Lane(OpId),
}

/// What the tasks of a shard share.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// The attempts whose coordinator may still send a Lock or a Decide.
    pub(super) open_attempts: BTreeSet<(IdSpace, Hlc)>,
    pub(super) changing: ChangingKeys,
    pub(super) contended: ContendedKeys,
    pub(super) wide_commits: WideCommits,
    pub(super) recent: Recent,
    pub(crate) busy: BusyKeys,
    pub(crate) lanes: Lanes,
}

/// A group of clients' requests, a delegated program, or the settling of an attempt.
#[derive(Debug)]
pub(crate) struct Task {
    pub(crate) header: OpHeader,
    pub(crate) calls: Calls,
    pub(crate) actions: Actions,
    /// The shard's, while the procedure runs.
    pub(crate) shared: Shared,
    /// The requests with which its group began.
    pub(crate) members: Vec<OpId>,
    /// The attempt that it settles, unless it is a group.
    pub(crate) settling: Option<Settle>,
    /// Its entry in [`Shared::open_attempts`].
    pub(super) attempt: Option<(IdSpace, Hlc)>,
}

/// What the coordinator does when the procedure next waits or ends, in this order. New calls start after `settle`.
#[derive(Debug, Default)]
pub(crate) struct Actions {
    pub(crate) cancelled: Vec<OpId>,
    pub(crate) settle: Option<Settle>,
    pub(crate) groups: Vec<Batch>,
    /// The members whose snapshot has waited for its turn.
    pub(crate) resumed: Vec<OpId>,
    /// The members that are finished, each with its response, or with `None` if it is to run again alone.
    pub(crate) members: Vec<(OpId, Option<ClientReply>)>,
    /// A blocked operation, and what the primary of its blocker has said.
    pub(crate) verdict: Option<(OpId, Option<Verdict>)>,
}

impl State for Task {
    type Event = Wake;
    type Output = ();
}

impl Shared {
    pub(crate) fn expire(&mut self, now: Mono) {
        self.recent.expire(now);
        self.busy.expire(now);
        self.lanes.expire(now);
    }

    /// Closes the attempt of a task that is dropped because its bucket is deleted.
    pub(crate) fn forget(&mut self, task: &Task) {
        if let Some(attempt) = &task.attempt {
            self.open_attempts.remove(attempt);
        }
    }
}

impl Task {
    pub(crate) fn new(cx: &mut OpCx<'_>, bucket: BucketId, trace: Bytes) -> Self {
        let request = RequestHeader {
            op: cx.fx.new_op(),
            ring: cx.topo.ring_version(),
            deadline: cx.now.mono,
            trace,
        };
        Self {
            header: OpHeader::internal(request, bucket, cx.now.mono),
            calls: Calls::default(),
            actions: Actions::default(),
            shared: Shared::default(),
            members: Vec::new(),
            settling: None,
            attempt: None,
        }
    }
}

impl TaskCx {
    pub(super) fn call(
        &self,
        tag: usize,
        key: &Bytes,
        request: impl Into<ProposerRequest>,
        deadline: Mono,
    ) {
        self.start(Call::new(tag, key, request.into(), deadline));
    }

    pub(super) fn start(&self, call: Call) {
        self.with(|_, task| task.calls.new.push(call));
    }

    pub(super) fn has_calls(&self) -> bool {
        self.with(|_, task| !task.calls.is_empty())
    }

    pub(super) fn cancel_calls(&self) {
        self.with(|_, task| task.actions.cancelled.extend(task.calls.cancel()));
    }

    /// Starts a task that settles an attempt.
    pub(super) fn settle(&self, settle: Settle) {
        let earlier = self.with(|_, task| task.actions.settle.replace(settle));
        assert!(earlier.is_none(), "each event ends at most one attempt");
    }

    pub(super) fn respond(&self, member: OpId, event: TxnEvent, reply: ClientReply) {
        self.event(event);
        self.with(|_, task| task.actions.members.push((member, Some(reply))));
    }

    pub(super) fn event(&self, event: TxnEvent) {
        self.with(|cx, _| cx.fx.event(Event::Transaction(event)));
    }

    pub(super) fn id(&self) -> OpId {
        self.with(|_, task| task.header.request.op)
    }

    pub(super) fn supports(&self, feature: Feature) -> bool {
        self.with(|cx, _| cx.topo.supports(feature))
    }

    pub(super) fn acceptors(&self, key: &Bytes) -> Need {
        self.with(|cx, task| cx.acceptors(&cx.record_key(task.header.bucket, key.clone())))
    }

    pub(super) fn default_ttl_ms(&self) -> Option<u64> {
        self.with(|cx, task| cx.topo.view.as_ref()?.bucket(task.header.bucket)?.ttl_ms)
    }

    /// Returns the id of a new attempt. Receipts are dropped per coordinator, and each shard knows only its own attempts.
    pub(super) fn open_id(&self, space: IdSpace, hlc: Hlc) -> UpdateId {
        self.with(|cx, task| {
            let shard = cx.topo.settings.index * u8::from(!cx.topo.has(Mutant::ShardsShareIds));
            let name = |name: &[u8]| NodeId(xxh3_64_with_seed(name, cx.topo.node().0));
            let node = match space {
                IdSpace::Narrow => name(&[shard]),
                IdSpace::Wide => name(&[shard, 1]),
                IdSpace::Updates(_) => name(&[shard, 2]),
                IdSpace::Lane(lane) => name(&lane.0.to_be_bytes()),
            };
            let earlier = task.attempt.replace((space, hlc));
            assert!(earlier.is_none(), "a task has one attempt at a time");
            task.shared.open_attempts.insert((space, hlc));
            let oldest = task.shared.open_attempts.range((space, Hlc(0))..).next();
            UpdateId {
                version: Version { hlc, node },
                oldest_open: oldest.map_or(hlc, |&(_, oldest)| oldest),
            }
        })
    }

    /// Returns a new timestamp, or asks for the clock's bound to be raised.
    pub(super) fn mint(&self) -> Option<Hlc> {
        self.with(|cx, _| {
            let minted = cx.fx.clock.mint(cx.now.wall);
            minted
                .map_err(|_| cx.fx.notify(Notice::ClockBoundNeeded))
                .ok()
        })
    }
}

const WIDE_COMMITS_MAX: usize = 32;

/// The last attempts on many keys that are known to have committed. A primary's verdict lists all keys, so asking for it
/// at each intent would take quadratic time. A commit is final, so this knowledge cannot become wrong.
#[derive(Debug, Default)]
pub(super) struct WideCommits(VecDeque<Version>);

impl WideCommits {
    pub(super) fn contains(&self, attempt: Version) -> bool {
        self.0.contains(&attempt)
    }

    pub(super) fn add(&mut self, attempt: Version, keys: usize) {
        if keys > NARROW_KEYS_MAX && !self.contains(attempt) {
            self.0.push_front(attempt);
            self.0.truncate(WIDE_COMMITS_MAX);
        }
    }
}
