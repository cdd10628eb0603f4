//! A client's transaction or program, as queues and groups see it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use torc_ring::{BucketId, NodeId, Token};

use crate::conflict::register::Addition;
use crate::conflict::register::{Action, Condition, Expiry, TxnAction};
use crate::io::client::ClientOp;
use crate::io::program::{KeyUse, Need, Program};
use crate::io::transaction::{NARROW_KEYS_MAX, Transaction};
use crate::shard::coordinator::context::OpHeader;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono};
use crate::wire::message::OpId;

#[derive(Clone, Debug)]
pub(crate) enum Work {
    Transaction(Arc<Transaction>),
    Program(Arc<Program>),
}

/// The shard that has delegated a program to this one.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Origin {
    pub(crate) address: (NodeId, OpId),
    /// After this, the origin would probably take the program back before it commits.
    pub(crate) offer_by: Mono,
    /// The label of the program's keys, if they are still busy.
    pub(crate) label: Option<Token>,
}

/// Replaces the output of a delegated program once its origin has been sent the verdict on its commit.
pub(crate) struct AlreadyReported;

/// Returns how long an origin waits for the home, if its request has this much time. Both are in microseconds.
pub(crate) fn home_timeout(time: u64) -> u64 {
    (time / 2).min(750 * MS)
}

/// A member of a group.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) member: OpId,
    pub(crate) deadline: Mono,
    /// In microseconds, and equal for all members of a group.
    pub(crate) overtime: u64,
    /// The time of a writer's arrival, if the clock could give one.
    pub(crate) priority: Option<Hlc>,
    pub(crate) work: Work,
    pub(crate) is_withdrawn: bool,
    pub(crate) origin: Option<Origin>,
}

/// The members with which a group starts.
#[derive(Debug, Default)]
pub(crate) struct Batch {
    pub(crate) jobs: Vec<Job>,
    pub(crate) cause: Cause,
}

/// Why members are in one group.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Cause {
    #[default]
    Queued,
    /// They have been split off from another group, because their conditions seemed to fail.
    FailedConditions,
    /// They all use a key that has failed before, so the group keeps no time for running them apart.
    FailedKey,
}

impl From<Vec<Job>> for Batch {
    fn from(jobs: Vec<Job>) -> Self {
        Self {
            jobs,
            ..Self::default()
        }
    }
}

/// Only requests of one queue wait for each other. So readers never delay writers here.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueId {
    pub(crate) bucket: BucketId,
    pub(crate) is_program: bool,
    pub(crate) is_read_only: bool,
    pub(crate) is_small: bool,
    pub(crate) overtime: u64,
}

/// A client's request, from its arrival until its response.
#[derive(Debug)]
pub(crate) struct Member {
    pub(crate) header: OpHeader,
    pub(crate) work: Work,
    pub(crate) is_withdrawn: bool,
    pub(crate) priority: Option<Hlc>,
    /// `None` if it runs alone.
    pub(crate) queue: Option<QueueId>,
    /// The requests that it waits for.
    pub(crate) after: BTreeSet<OpId>,
    pub(crate) has_followers: bool,
    /// It is at its home, and in no queue here.
    pub(crate) is_delegated: bool,
    /// Set if this shard is its home.
    pub(crate) origin: Option<Origin>,
}

impl Member {
    pub(crate) fn job(&self) -> Job {
        Job {
            member: self.header.request.op,
            deadline: self.header.request.deadline,
            overtime: self.header.caller.overtime,
            priority: self.priority,
            work: self.work.clone(),
            is_withdrawn: self.is_withdrawn,
            origin: self.origin,
        }
    }
}

impl Work {
    /// Returns `None` for an operation that is neither a transaction nor a program.
    pub(crate) fn of(op: &ClientOp) -> Option<Self> {
        match op {
            ClientOp::Transact(it) => Some(Self::Transaction(Arc::new((**it).clone()))),
            ClientOp::Execute(it) => Some(Self::Program(Arc::clone(it))),
            _ => None,
        }
    }

    /// See [`Program::encode`].
    pub(super) fn is_portable(&self) -> bool {
        matches!(self, Self::Program(program) if program.encode.is_some())
    }

    pub(crate) fn is_read_only(&self) -> bool {
        match self {
            Self::Transaction(transaction) => transaction.is_read_only(),
            Self::Program(program) => program.is_read_only(),
        }
    }

    /// Returns its keys, possibly several times, with what must be read to predict its outcome.
    pub(crate) fn uses(&self) -> Box<dyn Iterator<Item = (&Bytes, KeyUse)> + '_> {
        match self {
            Self::Transaction(it) => {
                Box::new(it.ops.iter().map(|op| (&op.key, use_of(&op.action))))
            }
            Self::Program(it) => Box::new(it.keys.iter().map(|(key, key_use)| (key, *key_use))),
        }
    }

    /// Returns the number of its steps, and the size of its arguments in bytes.
    pub(crate) fn size(&self) -> (usize, usize) {
        match self {
            Self::Transaction(it) => (
                it.ops.len(),
                it.ops.iter().map(|op| op.action.weight()).sum(),
            ),
            Self::Program(it) => (it.steps, it.bytes),
        }
    }

    /// Returns whether it stops when its client leaves, because it is wide. With an idempotency key it goes on, for its retry.
    pub(crate) fn needs_client(&self) -> bool {
        let is_keyed = matches!(self, Self::Transaction(it) if it.idempotency_key.is_some() && !it.is_read_only());
        let keys: BTreeSet<_> = self.uses().map(|(key, _)| key).collect();
        !is_keyed && keys.len() > NARROW_KEYS_MAX
    }

    /// Returns whether it can share a commit. An idempotency key needs its own primary. And a transaction sees its own
    /// put even if that has expired, which later ones must not.
    pub(crate) fn can_share(&self) -> bool {
        let transaction = match self {
            Self::Transaction(transaction) => transaction,
            Self::Program(program) => return !program.is_long,
        };
        let mut updates = transaction.ops.iter().filter_map(|op| op.action.update());
        transaction.is_read_only()
            || (transaction.idempotency_key.is_none()
                && !updates.any(|it| matches!(it.expiry, Expiry::At(1..))))
    }
}

fn use_of(action: &TxnAction) -> KeyUse {
    let of_action = match action {
        TxnAction::Get(_) => Need::Value,
        TxnAction::Check(_) => Need::Metadata,
        TxnAction::Write(update) => match update.action {
            Action::Increment(_) | Action::Add(_) => Need::Value,
            Action::Expire => Need::Metadata,
            Action::Put | Action::Shrink | Action::Delete => Need::Nothing,
        },
    };
    let of_condition = match action.condition() {
        condition if condition.needs_value() => Need::Value,
        condition if *condition == Condition::default() => Need::Nothing,
        _ => Need::Metadata,
    };
    KeyUse {
        need: of_action.max(of_condition),
        writes: action.update().is_some(),
    }
}

/// Returns the keys of a group, with what it must read of each.
pub(crate) fn uses_of(jobs: &[Job]) -> BTreeMap<Bytes, KeyUse> {
    let mut all = BTreeMap::<Bytes, KeyUse>::new();
    for (key, key_use) in jobs.iter().flat_map(|job| job.work.uses()) {
        match all.get_mut(key) {
            Some(known) => known.merge(key_use),
            None => _ = all.insert(key.clone(), key_use),
        }
    }
    // The registers evaluate a transaction that is alone. It reads a written key only to test a condition early.
    if let [
        Job {
            work: Work::Transaction(transaction),
            ..
        },
    ] = jobs
    {
        let is_bounded = |action: &TxnAction| {
            let addition = action.update().and_then(|update| update.action.addition());
            addition.is_some_and(Addition::is_bounded)
        };
        let conditional = transaction
            .ops
            .iter()
            .filter(|op| *op.action.condition() != Condition::default() || is_bounded(&op.action));
        let conditional: BTreeSet<_> = conditional.map(|op| &op.key).collect();
        for (key, key_use) in &mut all {
            if key_use.writes && !conditional.contains(key) {
                key_use.need = Need::Nothing;
            }
        }
    }
    all
}
