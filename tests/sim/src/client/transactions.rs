//! Clients that run transactions on the registers that other clients use singly. Each operation is a call in its
//! key's history, and the calls of one transaction must take effect at one point.

use std::collections::BTreeMap;

use torc_protocol::client::{ClientError, ClientOp, ClientReply, RequestId};
use torc_protocol::register::{Action, Condition, IDEMPOTENCY_WINDOW, Outcome, Tags, Update};
use torc_protocol::transaction::{
    FailureCause, Transaction, TxnAction, TxnFailure, TxnOp, TxnOutcome, TxnResult,
};

use super::OpKind;
use super::bank::Bank;
use crate::check::register::{Call, Response};
use crate::check::serial::{self, CallId};
use crate::check::{Invariant, Violation};
use crate::world::World;

/// The clients' records of their transactions.
#[derive(Debug, Default)]
pub(super) struct Transactions {
    sent: Vec<Sent>,
    /// The calls of each transaction in `sent`.
    calls: Vec<Vec<CallId>>,
    /// By client: the index of its last transaction with an idempotency key.
    retryable: BTreeMap<usize, usize>,
    /// By client: its successful transactions.
    successes: BTreeMap<usize, u64>,
    pub(super) bank: Bank,
}

#[derive(Debug)]
struct Sent {
    transaction: Transaction,
    at: u64,
    is_retried: bool,
    status: Status,
    /// From the first response that had them.
    results: Option<Vec<TxnResult>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Unknown,
    Refused,
    Committed,
    Failed(TxnFailure),
}

/// Returns the number in a get's result.
pub(super) fn number_in(result: &TxnResult) -> Option<i64> {
    let bytes = result.value.as_ref()?.value_bytes();
    let number = String::from_utf8_lossy(&bytes).parse();
    Some(number.expect("clients write only numbers"))
}

/// Returns the error of a response that rules out every request with the same idempotency key, as `not-written` does.
pub(super) fn not_written(reply: &ClientReply) -> Option<ClientError> {
    match *reply {
        ClientReply::Transacted(TxnOutcome::NotWritten(error)) => Some(error),
        ClientReply::Failed(error) if error.excludes_earlier_commit() => Some(error),
        _ => None,
    }
}

/// Makes a call one that saw this value, or none, without learning its number.
fn observe(call: &mut Call, condition: Condition, seen: Option<torc_protocol::version::Digest>) {
    call.update = Some(Update {
        condition,
        ..Update::new(Action::Expire)
    });
    call.response = Response::Outcome(Outcome::ConditionFailed(seen));
}

impl World {
    /// Sends a client's next transaction. Returns false if it is to send another request instead.
    pub(super) fn transaction_turn(&mut self, client: usize, node: usize) -> bool {
        if self.plan.has_accounts()
            && (client % 4 != 3 || self.plan.has_busy_keys())
            && !self.plan.majority_lost
        {
            self.bank_turn(client, node);
            return true;
        }
        if let Some(index) = self.clients.transactions.retryable.remove(&client)
            && self.may_retry_since(self.clients.transactions.sent[index].at)
            && match self.clients.transactions.sent[index].status {
                Status::Unknown => true,
                Status::Refused => false,
                Status::Committed | Status::Failed(_) => self.rng.chance(150),
            }
        {
            self.count("rare: transaction retried under an idempotency key");
            self.clients.transactions.sent[index].is_retried = true;
            self.send_transaction(Some(client), node, index);
            return true;
        }
        if !self.plan.is_contended() && self.rng.chance(400) {
            return false;
        }
        let operations = self.draw_operations(client);
        self.transact(Some(client), node, operations);
        true
    }

    /// Records and sends a new transaction.
    pub(crate) fn transact(
        &mut self,
        client: Option<usize>,
        node: usize,
        operations: Vec<(u64, Option<Action>)>,
    ) -> RequestId {
        let (mut ops, mut calls) = (Vec::new(), Vec::new());
        let begun = self.next_tick();
        for (key, action) in operations {
            let action = self.draw_action(key, action);
            let history = &mut self.history(key).calls;
            calls.push((key, history.len()));
            history.push(Call {
                begun,
                ended: u64::MAX,
                update: action.update().cloned(),
                response: Response::Unknown,
            });
            let key = self.record_key(key).key;
            ops.push(TxnOp { key, action });
        }
        let index = self.clients.transactions.sent.len();
        // Idempotency keys delay collection, so half of the registers never see one.
        let is_named = calls[0].0 % 2 == 1 && self.rng.chance(700);
        let transaction = Transaction {
            ops,
            idempotency_key: is_named.then_some(u64::MAX - index as u64),
        };
        self.clients.transactions.calls.push(calls);
        self.clients.transactions.sent.push(Sent {
            transaction,
            at: self.now,
            is_retried: false,
            status: Status::Unknown,
            results: None,
        });
        self.send_transaction(client, node, index)
    }

    /// Returns whether an idempotency key from this time is certainly still known.
    pub(super) fn may_retry_since(&mut self, sent_at: u64) -> bool {
        // When a majority of the clocks jumps, so does the window.
        self.now < sent_at + IDEMPOTENCY_WINDOW / 4 && !self.may_time_have_jumped()
    }

    /// Draws keys, each with a write or with `None` for a get or a check.
    fn draw_operations(&mut self, client: usize) -> Vec<(u64, Option<Action>)> {
        let increment = Some(Action::Increment(1));
        if self.plan.is_contended() {
            let first = client as u64 % 2;
            return vec![(first, increment), (1 - first, increment)];
        }
        let (put, delete) = (Some(Action::Put), Some(Action::Delete));
        if self.plan.races_validation() && self.rng.chance(900) {
            return match client % 3 {
                0 => vec![(0, None), (1, put)],
                1 => vec![(0, put)],
                _ => vec![(1, None)],
            };
        }
        let choices: &[_] = match self.rng.below(5) {
            0 => &[None],
            1 => &[increment],
            // Write skew: read one key, and write another.
            2 => &[None, put],
            _ => &[None, put, increment, delete],
        };
        let count = self.rng.pick(&[1, 2, 2, 2, 3, 4]);
        let draw = |_| (self.rng.below(self.plan.keys), self.rng.pick(choices));
        (0..count).map(draw).collect()
    }

    fn draw_action(&mut self, key: u64, action: Option<Action>) -> TxnAction {
        if let Some(action) = action {
            let mut update = self.draw_update(key, action);
            // One stale condition fails the whole transaction.
            if self.rng.chance(600) {
                update.condition = Condition::default();
            }
            update.idempotency_key = None;
            return TxnAction::Write(update);
        }
        let known = self.history(key).calls.iter().rev().find_map(Call::seen);
        let mut condition = Condition::default();
        match self.rng.below(8) {
            0 => condition.if_none_match = Some(Tags::Any),
            1 => condition.if_match = Some(Tags::OneOf(known.into_iter().collect())),
            2 => {}
            _ => return TxnAction::Get(condition),
        }
        TxnAction::Check(condition)
    }

    fn send_transaction(&mut self, client: Option<usize>, node: usize, index: usize) -> RequestId {
        let state = &mut self.clients.transactions;
        let transaction = Box::new(state.sent[index].transaction.clone());
        if let Some(client) = client
            && transaction.idempotency_key.is_some()
            && !transaction.is_read_only()
        {
            state.retryable.insert(client, index);
        }
        let op = ClientOp::Transact(transaction);
        self.ask(client, node, op, OpKind::Transaction(index))
    }

    pub(super) fn on_transaction_reply(
        &mut self,
        client: usize,
        index: usize,
        reply: &ClientReply,
    ) {
        let state = &mut self.clients.transactions;
        let Sent {
            is_retried, status, ..
        } = state.sent[index];
        let (new, is_replay) = match reply {
            ClientReply::Transacted(
                outcome @ (TxnOutcome::Committed(results) | TxnOutcome::Replayed(Some(results))),
            ) => {
                let first = state.sent[index]
                    .results
                    .get_or_insert_with(|| results.clone());
                if first != results {
                    let what = format!("a replay got {results:?} instead of {first:?}");
                    return self.fail(Violation::new(Invariant::Serializable, what));
                }
                (
                    Status::Committed,
                    matches!(outcome, TxnOutcome::Replayed(_)),
                )
            }
            &ClientReply::Transacted(TxnOutcome::Failed { failure, replayed }) => {
                (Status::Failed(failure), replayed)
            }
            ClientReply::Failed(error)
                if not_written(reply).is_none() && (is_retried || error.may_have_applied()) =>
            {
                return self.on_transaction_error(*error);
            }
            ClientReply::Failed(error) | ClientReply::Transacted(TxnOutcome::NotWritten(error)) => {
                self.on_transaction_error(*error);
                (Status::Refused, false)
            }
            ClientReply::Transacted(TxnOutcome::Replayed(None))
                if is_retried
                    && matches!(status, Status::Unknown | Status::Committed)
                    && Some(state.sent[index].at) <= self.clients.without_results_at =>
            {
                return self.count("rare: replay without results");
            }
            _ => (Status::Unknown, true),
        };
        let is_expected = match status {
            Status::Unknown => new != Status::Unknown && (is_retried || !is_replay),
            known => known == new && is_replay,
        };
        let state = &mut self.clients.transactions;
        state.sent[index].status = new;
        *state.successes.entry(client).or_default() += u64::from(new == Status::Committed);
        if !is_expected || (status == Status::Unknown && !self.record_outcome(index, reply)) {
            let sent = &self.clients.transactions.sent[index].transaction;
            let what = format!("a transaction that was {status:?} got {reply:?}: {sent:?}");
            self.fail(Violation::new(Invariant::Serializable, what));
        }
        self.note_expiries();
    }

    /// Checks that no transaction or program fails without faults, however busy its keys are.
    pub(super) fn on_transaction_error(&mut self, error: ClientError) {
        if self.plan.is_contended() {
            let what = format!("a transaction fails without any fault: {error:?}");
            self.fail(Violation::new(Invariant::Progress, what));
        }
    }

    /// Gives a transaction's calls their responses. Returns false if the reply does not fit its operations.
    fn record_outcome(&mut self, index: usize, reply: &ClientReply) -> bool {
        let ended = self.next_tick();
        let state = &self.clients.transactions;
        let (ops, calls) = (
            state.sent[index].transaction.ops.clone(),
            state.calls[index].clone(),
        );
        for (at, (op, &(key, place))) in ops.iter().zip(&calls).enumerate() {
            let call = &mut self.history(key).calls[place];
            match reply {
                ClientReply::Transacted(
                    TxnOutcome::Committed(results) | TxnOutcome::Replayed(Some(results)),
                ) => {
                    if results.len() != ops.len() || !record_result(call, &op.action, &results[at])
                    {
                        return false;
                    }
                }
                ClientReply::Transacted(TxnOutcome::Failed { failure, .. })
                    if usize::from(failure.index) == at =>
                {
                    let FailureCause::ConditionFailed(seen) = failure.cause else {
                        return false;
                    };
                    // After the transaction's own write, it saw a state that never existed for others.
                    let mut earlier = ops[..at].iter();
                    if earlier.any(|it| it.key == op.key && it.action.update().is_some()) {
                        call.response = Response::Refused;
                    } else {
                        observe(call, op.action.condition().clone(), seen);
                    }
                }
                _ => call.response = Response::Refused,
            }
            call.ended = ended;
        }
        true
    }

    /// Checks the order across keys, and that every client of a contended world has made progress.
    pub(crate) fn check_transactions(&mut self) {
        // A forced recovery may keep half a transaction.
        if !self.plan.has_transactions() || self.plan.majority_lost || !self.should_continue() {
            return;
        }
        let state = &self.clients.transactions;
        let checked = serial::check(self.clients.registers.histories(), &state.calls);
        let starved = state.successes.iter().find(|(_, count)| **count == 0);
        if let Some((client, _)) = starved.filter(|_| self.plan.is_contended()) {
            let what = format!("client {client} never committed a transaction");
            self.fail(Violation::new(Invariant::Progress, what));
        }
        self.check(checked);
    }

    /// Returns whether a transaction writes, and was sent only once.
    pub(super) fn is_first_write(&self, index: usize) -> bool {
        let sent = &self.clients.transactions.sent[index];
        !sent.is_retried && !sent.transaction.is_read_only()
    }

    /// Keeps clients from retrying transactions from before a forced recovery.
    pub(super) fn forget_transactions(&mut self) {
        self.clients.transactions.retryable.clear();
    }
}

fn record_result(call: &mut Call, action: &TxnAction, result: &TxnResult) -> bool {
    let value = result
        .value
        .as_ref()
        .map(torc_protocol::record::Record::digest);
    match (action, result.digest, result.number) {
        (TxnAction::Write(_), Some(digest), number) => {
            let outcome =
                number.map_or(Outcome::Written(digest), |it| Outcome::Counted(digest, it));
            call.response = Response::Outcome(outcome);
            return value.is_none();
        }
        (TxnAction::Get(_), digest, None) if value == digest => {
            let found = digest.zip(number_in(result));
            call.response =
                found.map_or(Response::Absent, |(digest, n)| Response::Value(digest, n));
        }
        (TxnAction::Check(_), digest, None) if value.is_none() => {
            let never = Condition {
                if_match: Some(Tags::OneOf(Vec::new())),
                if_none_match: None,
            };
            observe(call, never, digest);
        }
        _ => return false,
    }
    action.condition().holds(result.digest) && result.existed == result.digest.is_some()
}
