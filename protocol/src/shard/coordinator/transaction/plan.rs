//! Combines the members of a group into one transaction, and derives each member's response from its results.
//!
//! Invariant: if that transaction commits, the responses are those of running the members one after the other. So a
//! member that fails contributes no writes, but the condition that the key on which it failed is unchanged.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::reads::Reads;
use super::work::{AlreadyReported, Job, Origin, Work};
use crate::conflict::register::{
    Action, Condition, Current, FailureCause, TXN_READ_BYTES_MAX, TxnAction, TxnFailure, TxnResult,
};
use crate::io::client::ClientReply;
use crate::io::program::{Evaluation, ProgramOutput};
use crate::io::transaction::{InvalidTransaction, Transaction, TxnOp, TxnOutcome};
use crate::types::record::Record;

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) transaction: Arc<Transaction>,
    /// One for each of the first members. The others did not fit.
    parts: Vec<Part>,
    /// The number of checks before the members' operations.
    pins: usize,
}

/// A member's part in a plan.
#[derive(Debug)]
enum Part {
    /// It has these operations.
    Ops(Range<usize>),
    /// It fails. The check at this position returns the version that it met.
    Failure(TxnFailure, usize),
    Output(Result<ProgramOutput, InvalidTransaction>),
}

/// The values that earlier operations have written.
type Overlay<'a> = BTreeMap<&'a Bytes, Option<Current>>;

impl Plan {
    pub(super) fn of_transactions(members: &[&Transaction], reads: &Reads) -> Self {
        let (mut ops, mut parts) = (Vec::new(), Vec::new());
        let (mut overlay, mut pinned) = (Overlay::new(), BTreeSet::new());
        for member in members {
            let start = ops.len();
            match predict(member, reads, &overlay) {
                Ok(written) => {
                    overlay.extend(written);
                    ops.extend_from_slice(&member.ops);
                    parts.push(Part::Ops(start..ops.len()));
                }
                Err(failure) => {
                    let key = &member.ops[usize::from(failure.index)].key;
                    pinned.insert(key);
                    ops.push(check(key, Condition::default()));
                    parts.push(Part::Failure(failure, start));
                }
            }
        }
        let pin = |key: &Bytes| Some(check(key, reads.stored(key)?.unchanged()));
        let pins: Vec<_> = pinned.into_iter().filter_map(pin).collect();
        let idempotency_key = match (members, &parts[..]) {
            ([only], [Part::Ops(_)]) => only.idempotency_key,
            _ => None,
        };
        Self {
            pins: pins.len(),
            transaction: Arc::new(Transaction {
                ops: pins.into_iter().chain(ops).collect(),
                idempotency_key,
            }),
            parts,
        }
    }

    /// Returns the operation of a transaction that fails on the value of its own key, as that was read.
    pub(super) fn failure_of(work: &Work, reads: &Reads) -> Option<TxnFailure> {
        let Work::Transaction(transaction) = work else {
            return None;
        };
        let failure = predict(transaction, reads, &Overlay::new()).err()?;
        let key = &transaction.ops[usize::from(failure.index)].key;
        let cause = match failure.cause {
            FailureCause::TooLarge => return None,
            FailureCause::ConditionFailed(_) => {
                FailureCause::ConditionFailed(reads.stored(key)?.live_digest())
            }
            cause => cause,
        };
        Some(TxnFailure { cause, ..failure })
    }

    /// Returns the plan of a transaction that only the registers evaluate.
    pub(super) fn unpredicted(transaction: Arc<Transaction>) -> Self {
        let parts = vec![Part::Ops(0..transaction.ops.len())];
        Self {
            transaction,
            parts,
            pins: 0,
        }
    }

    pub(super) fn of_programs(evaluation: Evaluation, is_checked: bool) -> Self {
        let put = if evaluation.may_use_reserve {
            Action::Shrink
        } else {
            Action::Put
        };
        let mut ops = evaluation.draft.into_ops(is_checked, put);
        if let [first, .., last] = &evaluation.programs[..] {
            choose_primary(&mut ops, |key| {
                first.keys.contains_key(key) && last.keys.contains_key(key)
            });
        }
        Self {
            transaction: Arc::new(Transaction {
                ops,
                idempotency_key: None,
            }),
            parts: evaluation.outputs.into_iter().map(Part::Output).collect(),
            pins: 0,
        }
    }

    /// Removes the outputs of the delegated programs, which reach their origins in offers.
    pub(super) fn take_delegated_outputs(&mut self, jobs: &[Job]) -> Vec<(Origin, Bytes)> {
        let mut outputs = Vec::new();
        for (job, part) in jobs.iter().zip(&mut self.parts) {
            if let (Some(origin), Part::Output(Ok(output))) = (job.origin, part)
                && let Some(encoded) = output.get::<Bytes>()
            {
                outputs.push((origin, encoded.clone()));
                *output = ProgramOutput::new(AlreadyReported);
            }
        }
        outputs
    }

    /// Returns the results of a plan that writes nothing. Programs need none.
    pub(super) fn read_results(&self, reads: &Reads) -> Vec<TxnResult> {
        if matches!(self.parts[..], [Part::Output(_), ..]) {
            return Vec::new();
        }
        self.transaction
            .ops
            .iter()
            .map(|op| reads.result(&op.key, &op.action))
            .collect()
    }

    /// Returns the responses of its members, given the results of its transaction.
    pub(super) fn into_replies(self, results: &[TxnResult]) -> Vec<ClientReply> {
        let results = results.get(self.pins..).unwrap_or_default();
        let reply = |part| match part {
            Part::Ops(range) => {
                ClientReply::Transacted(TxnOutcome::Committed(results[range].to_vec()))
            }
            Part::Failure(mut failure, at) => {
                if let FailureCause::ConditionFailed(digest) = &mut failure.cause {
                    *digest = results[at].digest;
                }
                let replayed = false;
                ClientReply::Transacted(TxnOutcome::Failed { failure, replayed })
            }
            Part::Output(Ok(output)) => ClientReply::Executed(output),
            Part::Output(Err(error)) => ClientReply::Failed(error.into()),
        };
        self.parts.into_iter().map(reply).collect()
    }
}

/// Moves the cheapest primary to the front. That is a busy key, whose Forget can share a round with the next commit.
fn choose_primary(ops: &mut [TxnOp], is_busy: impl Fn(&Bytes) -> bool) {
    let busy = ops.iter().enumerate().filter(|(_, op)| is_busy(&op.key));
    let sizes = busy.filter_map(|(index, op)| Some((op.action.update()?.weight(), index)));
    // Without keys to validate, the primary is the only key that needs no intent. With them, it takes a round more.
    let validates = ops.iter().any(|op| op.action.update().is_none());
    if let Some((_, index)) = if validates { sizes.min() } else { sizes.max() } {
        ops.swap(0, index);
    }
}

fn check(key: &Bytes, condition: Condition) -> TxnOp {
    TxnOp {
        key: key.clone(),
        action: TxnAction::Check(condition),
    }
}

/// Runs a transaction's operations on the keys that were read, and returns what it writes to them.
fn predict<'a>(
    transaction: &'a Transaction,
    reads: &Reads,
    earlier: &Overlay<'_>,
) -> Result<Overlay<'a>, TxnFailure> {
    let (mut written, mut read_bytes) = (Overlay::new(), 0);
    for (index, TxnOp { key, action }) in (0..).zip(&transaction.ops) {
        let Some(stored) = reads.stored(key) else {
            continue;
        };
        let current = match written.get(key).or_else(|| earlier.get(key)) {
            Some(current) => current.clone(),
            None => stored.is_live.then(|| Current {
                digest: stored.digest,
                value: stored
                    .value
                    .as_ref()
                    .map(Record::value_bytes)
                    .unwrap_or_default(),
            }),
        };
        let failure = |cause| TxnFailure { index, cause };
        let Some(update) = action.update() else {
            action
                .condition()
                .check(current.as_ref())
                .map_err(failure)?;
            if let (TxnAction::Get(_), Some(current)) = (action, current) {
                read_bytes += current.value.len();
            }
            if read_bytes > TXN_READ_BYTES_MAX {
                return Err(failure(FailureCause::TooLarge));
            }
            continue;
        };
        let value = match (
            update.check(current.as_ref()).map_err(failure)?,
            update.action,
        ) {
            (Some(sum), _) => Some(sum.to_string().into()),
            (None, Action::Delete) => None,
            (None, Action::Expire) => current.map(|current| current.value),
            (None, _) => Some(update.value.clone()),
        };
        written.insert(
            key,
            value.map(|value| Current {
                digest: None,
                value,
            }),
        );
    }
    Ok(written)
}
