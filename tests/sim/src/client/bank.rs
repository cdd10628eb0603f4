//! Clients that transfer money between accounts. These checks also cover transactions whose outcome no client
//! learned: every snapshot has the right total, no balance is negative, and each transfer applies once.
//!
//! An absent account has the opening balance, and one that returns to it is deleted. Each transfer also increments
//! its client's counter. It is either a snapshot and a conditional transaction, or one program.

use std::collections::BTreeMap;

use torc_protocol::client::{ClientOp, ClientReply, RequestId};
use torc_protocol::register::{Action, Condition, Expiry, Tags, Update};
use torc_protocol::transaction::{Transaction, TxnAction, TxnOp, TxnOutcome, TxnResult};

use super::OpKind;
use super::programs::{self, Balances, Counted};
use super::transactions::{not_written, number_in};
use crate::check::{Invariant, Violation};
use crate::world::World;

pub(super) const OPENING_BALANCE: i64 = 2;
/// The key numbers of the first account and of the first client's counter, beyond those of other clients.
pub(super) const ACCOUNTS: u64 = 1_000;
const COUNTERS: u64 = 2_000;
/// The key number of the tally of tickets, which all clients share.
const TICKETS: u64 = 3_000;

#[derive(Debug, Default)]
pub(super) struct Bank {
    customers: BTreeMap<usize, Customer>,
    transfers: u64,
    /// The time when the bucket became read-only, and the balances read individually since then, as a backup would.
    backup: (u64, BTreeMap<u64, i64>),
}

#[derive(Debug, Default)]
struct Customer {
    /// The numbers of its transfers that have committed, and that may have committed.
    committed: i64,
    in_doubt: i64,
    transfer: Option<Transfer>,
    /// The least and the most tickets that it can have taken.
    tickets: (i64, i64),
}

/// A transfer without a definite outcome.
#[derive(Debug)]
struct Transfer {
    transaction: Transaction,
    first_sent: Option<u64>,
    is_retried: bool,
}

#[derive(Clone, Debug)]
pub(super) enum BankRequest {
    /// Reads all accounts, and then these clients' counters, which must have at least these values.
    Audit(Vec<(usize, i64)>),
    /// Reads the two accounts of a transfer.
    Balances([u64; 2]),
    /// Reads one account of a bucket that has been read-only since this time.
    Backup {
        account: u64,
        since: u64,
    },
    Transfer,
    /// A program of `programs`.
    Program,
    Ticket,
}

fn balance(result: &TxnResult) -> i64 {
    number_in(result).unwrap_or(OPENING_BALANCE)
}

impl World {
    fn customer(&mut self, client: usize) -> &mut Customer {
        let bank = &mut self.clients.transactions.bank;
        bank.customers.entry(client).or_default()
    }

    pub(super) fn bank_turn(&mut self, client: usize, node: usize) {
        if let Some(frozen) = self.frozen()
            && self.rng.chance(700)
        {
            let (account, since) = (ACCOUNTS + self.rng.below(self.plan.keys), frozen.since);
            self.read_together(
                Some(client),
                node,
                &[account],
                BankRequest::Backup { account, since },
            );
        } else if let Some(mut transfer) = self.customer(client).transfer.take()
            && transfer.first_sent.is_none_or(|at| {
                transfer.transaction.idempotency_key.is_some() && self.may_retry_since(at)
            })
        {
            transfer.is_retried = transfer.first_sent.is_some();
            transfer.first_sent.get_or_insert(self.now);
            let op = ClientOp::Transact(Box::new(transfer.transaction.clone()));
            let customer = self.customer(client);
            customer.in_doubt += i64::from(!transfer.is_retried);
            customer.transfer = Some(transfer);
            self.ask(Some(client), node, op, OpKind::Bank(BankRequest::Transfer));
        } else if self.plan.has_busy_keys() && self.rng.chance(400) {
            let op = ClientOp::Execute(programs::take_ticket(self.record_key(TICKETS).key, client));
            self.customer(client).tickets.1 += 1;
            self.ask(Some(client), node, op, OpKind::Bank(BankRequest::Ticket));
        } else if self.plan.has_busy_keys() && self.rng.chance(900) {
            self.run_program(client, node);
        } else if self.rng.chance(300) {
            self.audit(Some(client), node);
        } else if self.rng.chance(500) {
            self.run_program(client, node);
        } else {
            let from = self.rng.below(self.plan.keys);
            let to = (from + self.rng.between(1, self.plan.keys.max(2) - 1)) % self.plan.keys;
            let accounts = [from, to].map(|account| ACCOUNTS + account);
            self.read_together(
                Some(client),
                node,
                &accounts,
                BankRequest::Balances(accounts),
            );
        }
    }

    /// Sends a program that reads all accounts, only counts, or transfers.
    fn run_program(&mut self, client: usize, node: usize) {
        let key = |number| self.record_key(number).key;
        let accounts: Vec<_> = (ACCOUNTS..ACCOUNTS + self.plan.keys).map(key).collect();
        let counter = key(COUNTERS + client as u64);
        let [from, to] =
            [(); 2].map(|()| accounts[self.rng.below(self.plan.keys) as usize].clone());
        let program = match self.rng.below(6) {
            0 => programs::audit(accounts),
            1 => programs::count(counter),
            _ => programs::transfer(from, to, counter),
        };
        self.customer(client).in_doubt += 1;
        self.ask(
            Some(client),
            node,
            ClientOp::Execute(program),
            OpKind::Bank(BankRequest::Program),
        );
    }

    fn on_ticket(&mut self, client: usize, reply: &ClientReply) -> bool {
        let (least, most) = &mut self.customer(client).tickets;
        match reply {
            ClientReply::Failed(error) => {
                *most -= i64::from(!error.may_have_applied());
                true
            }
            ClientReply::Executed(output) => output.get().is_some_and(|&count: &i64| {
                std::mem::replace(least, count) < count && count <= *most
            }),
            _ => false,
        }
    }

    fn on_executed(&mut self, client: usize, reply: &ClientReply) -> bool {
        let customer = self.customer(client);
        let output = match reply {
            ClientReply::Failed(error) => {
                customer.in_doubt -= i64::from(!error.may_have_applied());
                return true;
            }
            ClientReply::Executed(output) => output,
            _ => return false,
        };
        customer.in_doubt -= 1;
        match (output.get(), output.get()) {
            (Some(&Counted(Some(count))), _) => {
                customer.committed += 1;
                (customer.committed..=customer.committed + customer.in_doubt).contains(&count)
            }
            (Some(Counted(None)), _) => {
                self.count("rare: program failed");
                true
            }
            (_, Some(Balances(all))) => {
                all.iter().all(|&it| it >= 0)
                    && all.iter().map(|it| it - OPENING_BALANCE).sum::<i64>() == 0
            }
            _ => false,
        }
    }

    /// Reads all accounts. The checker's own audit also reads every counter.
    pub(crate) fn audit(&mut self, client: Option<usize>, node: usize) -> RequestId {
        let customers = self.clients.transactions.bank.customers.iter();
        let counters = customers.filter(|_| client.is_none());
        let counters: Vec<_> = counters
            .map(|(&client, it)| (client, it.committed))
            .collect();
        let mut keys: Vec<u64> = (ACCOUNTS..ACCOUNTS + self.plan.keys).collect();
        keys.extend(counters.iter().map(|&(client, _)| COUNTERS + client as u64));
        self.read_together(client, node, &keys, BankRequest::Audit(counters))
    }

    fn read_together(
        &mut self,
        client: Option<usize>,
        node: usize,
        keys: &[u64],
        request: BankRequest,
    ) -> RequestId {
        let ops = keys.iter().map(|&key| TxnOp {
            key: self.record_key(key).key,
            action: TxnAction::Get(Condition::default()),
        });
        let transaction = Box::new(Transaction {
            ops: ops.collect(),
            idempotency_key: None,
        });
        self.ask(
            client,
            node,
            ClientOp::Transact(transaction),
            OpKind::Bank(request),
        )
    }

    pub(super) fn on_bank_reply(
        &mut self,
        client: Option<usize>,
        request: &BankRequest,
        reply: &ClientReply,
    ) {
        if let ClientReply::Failed(error) | ClientReply::Transacted(TxnOutcome::NotWritten(error)) =
            reply
        {
            self.on_transaction_error(*error);
        }
        let holds = match (request, client, reply) {
            (BankRequest::Program, Some(client), _) => self.on_executed(client, reply),
            (BankRequest::Ticket, Some(client), _) => self.on_ticket(client, reply),
            (BankRequest::Transfer, Some(client), _) => self.on_transferred(client, reply),
            (_, _, ClientReply::Failed(error)) => !error.may_have_applied(),
            (
                BankRequest::Audit(counters),
                _,
                ClientReply::Transacted(TxnOutcome::Committed(results)),
            ) => {
                self.count("rare: accounts audited");
                let (accounts, counts) = results.split_at(self.plan.keys as usize);
                let is_counted = counters
                    .iter()
                    .zip(counts)
                    .all(|(&(client, least), count)| {
                        let customer = self.customer(client);
                        let most = customer.committed + customer.in_doubt;
                        (least..=most).contains(&number_in(count).unwrap_or(0))
                    });
                is_counted
                    && accounts.iter().all(|it| balance(it) >= 0)
                    && accounts
                        .iter()
                        .map(|it| balance(it) - OPENING_BALANCE)
                        .sum::<i64>()
                        == 0
            }
            (
                &BankRequest::Balances(accounts),
                Some(client),
                ClientReply::Transacted(TxnOutcome::Committed(results)),
            ) => {
                if balance(&results[0]) > 0 && accounts[0] != accounts[1] {
                    self.prepare_transfer(client, accounts, results);
                }
                true
            }
            (
                &BankRequest::Backup { account, since },
                _,
                ClientReply::Transacted(TxnOutcome::Committed(results)),
            ) => self.on_backed_up(account, balance(&results[0]), since),
            _ => false,
        };
        if !holds {
            let results = match reply {
                ClientReply::Transacted(TxnOutcome::Committed(results)) => &results[..],
                _ => &[],
            };
            let numbers: Vec<_> = results
                .iter()
                .map(|it| it.number.or(number_in(it)))
                .collect();
            let customer = client.map(|client| self.customer(client));
            let what = format!(
                "{request:?} of {customer:?} got {numbers:?}: {:.200}",
                format!("{reply:?}")
            );
            self.fail(Violation::new(Invariant::Serializable, what));
        }
    }

    /// Returns whether the single reads of a read-only bucket agree, and have the right total.
    fn on_backed_up(&mut self, account: u64, balance: i64, since: u64) -> bool {
        if self.frozen().is_none_or(|frozen| frozen.since != since) {
            return true;
        }
        let backup = &mut self.clients.transactions.bank.backup;
        if backup.0 != since {
            *backup = (since, BTreeMap::new());
        }
        if let Some(earlier) = backup.1.insert(account, balance) {
            return earlier == balance;
        }
        let (count, total) = (backup.1.len() as u64, backup.1.values().sum::<i64>());
        if count < self.plan.keys {
            return true;
        }
        self.count("rare: read-only accounts backed up");
        total == OPENING_BALANCE * count.cast_signed()
    }

    /// Builds a transfer of one unit that commits only if both accounts are as they were read.
    fn prepare_transfer(&mut self, client: usize, accounts: [u64; 2], results: &[TxnResult]) {
        let mut updates = vec![(COUNTERS + client as u64, Update::new(Action::Increment(1)))];
        for ((account, read), change) in accounts.into_iter().zip(results).zip([-1, 1]) {
            let mut update = Update::new(Action::Delete);
            if balance(read) + change != OPENING_BALANCE {
                update.action = Action::Put;
                update.value = (balance(read) + change).to_string().into();
            }
            match read.digest {
                Some(digest) => update.condition.if_match = Some(Tags::OneOf(vec![digest])),
                None => update.condition.if_none_match = Some(Tags::Any),
            }
            updates.push((account, update));
        }
        updates.rotate_left(self.rng.below(3) as usize);
        // Idempotency keys delay collection, so half of the accounts never see one.
        let is_named = updates[0].0 % 2 == 1 || updates[0].0 >= COUNTERS;
        let ops = updates.into_iter().map(|(key, update)| TxnOp {
            key: self.record_key(key).key,
            // Operators may give the bucket a TTL.
            action: TxnAction::Write(Update {
                expiry: Expiry::At(0),
                ..update
            }),
        });
        let ops = ops.collect();
        let bank = &mut self.clients.transactions.bank;
        bank.transfers += 1;
        let idempotency_key = is_named.then_some(bank.transfers);
        self.customer(client).transfer = Some(Transfer {
            transaction: Transaction {
                ops,
                idempotency_key,
            },
            first_sent: None,
            is_retried: false,
        });
    }

    fn on_transferred(&mut self, client: usize, reply: &ClientReply) -> bool {
        let without_results_at = self.clients.without_results_at;
        let customer = self.customer(client);
        let first_sent = customer.transfer.as_ref().and_then(|it| it.first_sent);
        let is_retried = customer.transfer.as_ref().is_some_and(|it| it.is_retried);
        let (has_committed, count) = match reply {
            _ if not_written(reply).is_some() => (false, None),
            ClientReply::Failed(error) if is_retried || error.may_have_applied() => return true,
            ClientReply::Failed(_) | ClientReply::Transacted(TxnOutcome::Failed { .. }) => {
                (false, None)
            }
            ClientReply::Transacted(TxnOutcome::Replayed(None))
                if is_retried && first_sent <= without_results_at =>
            {
                (true, None)
            }
            ClientReply::Transacted(TxnOutcome::Replayed(Some(results))) if is_retried => {
                (true, results.iter().find_map(|result| result.number))
            }
            ClientReply::Transacted(TxnOutcome::Committed(results)) => {
                (true, results.iter().find_map(|result| result.number))
            }
            _ => return false,
        };
        customer.transfer = None;
        customer.in_doubt -= 1;
        customer.committed += i64::from(has_committed);
        let possible = customer.committed..=customer.committed + customer.in_doubt;
        if has_committed {
            self.count("rare: transfer committed");
        }
        count.is_none_or(|count| possible.contains(&count))
    }
}
