//! Clients of a `linearizable` bucket: compare-and-set, counters, and retries under idempotency keys.

use std::collections::{BTreeMap, BTreeSet};

use torc_protocol::client::{ClientError, ClientOp, ClientReply, RequestId};
use torc_protocol::io::memory_store::Tables;
use torc_protocol::message::RecordKey;
use torc_protocol::mutant::Mutant;
use torc_protocol::record::{Kind, Record};
use torc_protocol::register::{
    Action, Expiry, IDEMPOTENCY_WINDOW, Outcome, Tags, Update, is_promise, revision,
};
use torc_protocol::store::Write;
use torc_protocol::version::Digest;
use torc_ring::ConflictMode;

use super::{Clients, OpKind};
use crate::check::fencing::Fence;
use crate::check::register::{Call, History, Response, number_of_put};
use crate::check::{Invariant, Violation};
use crate::disk::Store;
use crate::world::{World, number_of_bytes};

/// The histories of all registers.
#[derive(Debug, Default)]
pub(super) struct Registers {
    histories: BTreeMap<u64, History>,
    /// Where a forced recovery divides each history.
    fences: BTreeMap<u64, Fence>,
    tick: u64,
    /// By client: its last update with an idempotency key, and when that was first sent.
    retryable: BTreeMap<usize, (Attempt, u64)>,
    /// Recent updates with idempotency keys, and when each was first sent.
    pub(super) keyed: Vec<(Attempt, u64)>,
    /// Expiry, key and revision of proposed values that no credible clock allows to expire yet.
    expiring: BTreeSet<(u64, u64, u64)>,
    /// The values for which each node has had a change feed entry, or that it accepted before it was a replica.
    stored: BTreeSet<(usize, Option<Digest>)>,
    /// Each node's records a few requests ago, for a deliberate bug.
    earlier: Vec<Store>,
}

impl Registers {
    pub(super) fn histories(&self) -> &BTreeMap<u64, History> {
        &self.histories
    }
}

/// A request, by its place in a history.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) key: u64,
    pub(super) index: usize,
    pub(super) is_retry: bool,
}

impl Clients {
    /// Returns whether a node has stored a register with this value before.
    pub(crate) fn has_stored(&self, node: usize, value: Option<Digest>) -> bool {
        self.registers.stored.contains(&(node, value))
    }
}

impl World {
    pub(crate) fn has_registers(&self) -> bool {
        self.plan.conflict == ConflictMode::Linearizable
    }

    pub(super) fn history(&mut self, key: u64) -> &mut History {
        self.clients.registers.histories.entry(key).or_default()
    }

    pub(super) fn next_tick(&mut self) -> u64 {
        self.clients.registers.tick += 1;
        self.clients.registers.tick
    }

    /// Sends a client's next request.
    pub(super) fn register_turn(&mut self, client: usize, node: usize) {
        if self.plan.mutant == Some(Mutant::TruncatedWalTrusted)
            && self.clients.issued.is_multiple_of(16)
        {
            self.clients.registers.earlier = self
                .nodes
                .iter()
                .map(|node| node.disk.visible.clone())
                .collect();
        }
        if let Some(&(attempt, since)) = self.clients.registers.retryable.get(&client)
            && self.now < since + IDEMPOTENCY_WINDOW / 4
            && self.history(attempt.key).calls[attempt.index].response == Response::Unknown
            // When a majority of the clocks jumps, so does the window.
            && !self.may_time_have_jumped()
        {
            self.count("rare: retry under an idempotency key");
            self.send_attempt(
                Some(client),
                node,
                Attempt {
                    is_retry: true,
                    ..attempt
                },
            );
            return;
        }
        if self.replay_turn(client, node) {
            return;
        }
        let key = self.rng.below(self.plan.keys);
        let [reads, writes, deletes, ..] = self.plan.mix;
        let action = match self.rng.below(reads + writes + deletes) {
            drawn if drawn < reads => None,
            drawn if drawn < reads + deletes => Some(Action::Delete),
            _ => Some(self.rng.pick(&[Action::Put, Action::Increment(1)])),
        };
        let update = action.map(|action| self.draw_update(key, action));
        self.call_register(Some(client), node, key, update);
    }

    pub(super) fn draw_update(&mut self, key: u64, action: Action) -> Update {
        let mut update = Update::new(action);
        let calls = &self.history(key).calls;
        let (index, known) = (calls.len(), calls.iter().rev().find_map(Call::seen));
        if action == Action::Put {
            update.value = number_of_put(index).to_string().into();
        }
        match (action, self.rng.below(6)) {
            (Action::Increment(_), _) | (_, 0) => {}
            (Action::Put, 1) => update.condition.if_none_match = Some(Tags::Any),
            _ => update.condition.if_match = Some(Tags::OneOf(known.into_iter().collect())),
        }
        if self.plan.ttl && self.rng.chance(300) {
            update.expiry = Expiry::After(self.rng.pick(&[1, 20, 300, 3_000]));
            update.content_type = super::probes::large_content_type();
        }
        // Idempotency keys delay collection, so half of the registers never see one.
        if (key % 2 == 1 || self.plan.archives_receipts()) && self.rng.chance(700) {
            update.idempotency_key = Some(index as u64);
        }
        update
    }

    /// Records and sends a read or an update.
    pub(crate) fn call_register(
        &mut self,
        client: Option<usize>,
        node: usize,
        key: u64,
        update: Option<Update>,
    ) -> RequestId {
        let is_retryable = update
            .as_ref()
            .is_some_and(|it| it.idempotency_key.is_some());
        let attempt = self.begin_call(key, update);
        if let Some(client) = client.filter(|_| is_retryable) {
            self.clients
                .registers
                .retryable
                .insert(client, (attempt, self.now));
            self.clients.registers.keyed.push((attempt, self.now));
        }
        self.send_attempt(client, node, attempt)
    }

    /// Sends the last call of a key again, as the checker's own request.
    pub(crate) fn retry_register(&mut self, node: usize, key: u64) -> RequestId {
        let attempt = Attempt {
            key,
            index: self.history(key).calls.len() - 1,
            is_retry: true,
        };
        self.send_attempt(None, node, attempt)
    }

    /// Waits for a key to change from the state that was last read, as the checker's own request.
    pub(crate) fn watch_register(&mut self, node: usize, key: u64) -> RequestId {
        let attempt = self.begin_call(key, None);
        let op = ClientOp::Watch {
            key: self.record_key(key).key,
            r: None,
            known: self.history(key).calls.iter().rev().find_map(Call::seen),
        };
        self.ask(None, node, op, OpKind::Register(attempt))
    }

    /// Adds a read or an update without a response to a key's history.
    pub(super) fn begin_call(&mut self, key: u64, update: Option<Update>) -> Attempt {
        let (begun, index) = (self.next_tick(), self.history(key).calls.len());
        self.history(key).calls.push(Call {
            begun,
            ended: u64::MAX,
            update,
            response: Response::Unknown,
        });
        Attempt {
            key,
            index,
            is_retry: false,
        }
    }

    /// Adds a read that began at the tick `begun` and ends now.
    pub(super) fn record_read(&mut self, key: u64, begun: u64, record: Option<Record>) {
        let attempt = self.begin_call(key, None);
        self.history(key).calls[attempt.index].begun = begun;
        let now_micros = 0;
        self.on_register_reply(attempt, &ClientReply::Found { record, now_micros });
    }

    fn send_attempt(&mut self, client: Option<usize>, node: usize, attempt: Attempt) -> RequestId {
        let key = self.record_key(attempt.key).key;
        let watches = client.is_some() && self.rng.chance(100 * self.plan.mix[3]);
        let calls = &self.history(attempt.key).calls;
        let op = match calls[attempt.index].update.clone() {
            Some(update) => ClientOp::Update {
                key,
                update: Box::new(update),
            },
            None if watches => ClientOp::Watch {
                key,
                r: None,
                known: calls.iter().rev().find_map(Call::seen),
            },
            None => ClientOp::Get { key, r: None },
        };
        self.ask(client, node, op, OpKind::Register(attempt))
    }

    pub(super) fn on_register_reply(&mut self, attempt: Attempt, reply: &ClientReply) {
        let response = match reply {
            ClientReply::Found { record, now_micros } => match record {
                Some(record) if record.is_visible(*now_micros) => {
                    let number = String::from_utf8_lossy(&record.value_bytes()).parse();
                    Response::Value(record.digest(), number.expect("clients write only numbers"))
                }
                _ => Response::Absent,
            },
            ClientReply::Stored { digest, .. } => Response::Outcome(Outcome::Written(*digest)),
            ClientReply::Updated(
                outcome @ (Outcome::Counted(..) | Outcome::ConditionFailed(_)),
            ) => Response::Outcome(*outcome),
            ClientReply::Failed(
                ClientError::Quorum {
                    maybe_applied: true,
                    ..
                }
                | ClientError::DiskFull {
                    maybe_applied: true,
                    ..
                }
                | ClientError::Contended {
                    maybe_applied: true,
                },
            ) => return,
            ClientReply::Failed(error) if attempt.is_retry && !error.excludes_earlier_commit() => {
                return;
            }
            ClientReply::Failed(_) => Response::Refused,
            _ => {
                return self.fail(Violation::new(
                    Invariant::Genuine,
                    format!("{attempt:?} was answered with {reply:?}"),
                ));
            }
        };
        let ended = self.next_tick();
        let call = &mut self.history(attempt.key).calls[attempt.index];
        (call.ended, call.response) = (ended, response);
        self.note_expiries();
    }

    /// Records the values that a credible clock allows to expire from now on.
    pub(crate) fn note_expiries(&mut self) {
        let (time, tick) = (self.credible_time(), self.clients.registers.tick);
        while let Some(&(expiry, key, revision)) = self.clients.registers.expiring.first()
            && expiry <= time
        {
            self.clients.registers.expiring.pop_first();
            self.history(key).expired.entry(revision).or_insert(tick);
        }
    }

    /// Records the expiry of a proposed value.
    pub(super) fn saw_register(&mut self, key: &RecordKey, record: &Record) {
        // A staged value may expire in the round that resolves it.
        for value in record.client_view().into_iter().chain(record.staged()) {
            if let Some(expiry) = value.expiry() {
                let entry = (expiry, number_of_bytes(&key.key), revision(value.digest()));
                self.clients.registers.expiring.insert(entry);
            }
        }
    }

    /// Returns whether a batch only rewrites registers with values that the node has stored before, so
    /// that it needs no change feed entry.
    pub(crate) fn keeps_register_value(&mut self, node: usize, writes: &[Write]) -> bool {
        let mut unchanged = self.has_registers();
        for write in writes {
            if let Write::Merge { record, .. } = write
                && record.kind() == Kind::Register
            {
                unchanged &= !self
                    .clients
                    .registers
                    .stored
                    .insert((node, record.client_digest()));
            }
        }
        unchanged
    }

    /// Applies the deliberate bugs by which a disk loses synced votes in a crash.
    pub(crate) fn lose_votes(&mut self, node: usize) {
        let Tables { records, index, .. } = &mut *self.nodes[node].disk.visible;
        if self.plan.mutant == Some(Mutant::PromiseLost) {
            records.retain(|key, record| !is_promise(key, record));
        } else if let Some(earlier) = self.clients.registers.earlier.get(node) {
            *records = records
                .keys()
                .filter_map(|key| Some((key.clone(), earlier.records.get(key)?.clone())))
                .collect();
            // Index entries are in the same WAL.
            index.extend(earlier.index.clone());
        }
    }

    /// Records that a forced recovery may roll every register back. Returns the highest revision seen.
    pub(crate) fn roll_back_registers(&mut self) -> u64 {
        self.forget_transactions();
        let registers = &mut self.clients.registers;
        registers.retryable.clear();
        registers.keyed.clear();
        for (&key, history) in &mut registers.histories {
            registers.fences.insert(key, Fence::roll_back(history));
        }
        let revisions = registers.fences.values().map(|fence| fence.revision);
        revisions.max().unwrap_or(0)
    }

    /// Checks the histories so far.
    pub(crate) fn check_registers(&mut self) {
        let registers = &self.clients.registers;
        let checked = registers.histories.iter().try_for_each(|(&key, history)| {
            history.check(key)?;
            let fence = registers.fences.get(&key);
            fence.map_or(Ok(()), |fence| fence.check(key, history))
        });
        if self.should_continue() {
            self.check(checked);
        }
        self.check_transactions();
    }
}
