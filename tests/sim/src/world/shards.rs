//! Drives the shards: delivers their inputs, and executes their outputs on the simulated network and disks.

use torc_protocol::client::{ClientRequest, RequestId};
use torc_protocol::cluster_io::ClusterInput;
use torc_protocol::message::RecordKey;
use torc_protocol::shard_io::{ClockFault, Event, Input, Output};
use torc_protocol::store::{Query, StateKey, Write};
use torc_protocol::time::{MS, Mono, SECOND};
use torc_protocol::transaction::TxnEvent;
use torc_ring::RingVersion;

use super::node::{Gather, Machine, Place, SHARDS_MAX, Slot};
use super::text::Brief;
use super::{Ev, World};
use crate::check::{Invariant, Violation, books, exchanges, feed};

impl World {
    pub(super) fn slot(&mut self, at: Place) -> Option<&mut Slot> {
        if !self.alive(at.node, at.life) {
            return None;
        }
        self.nodes[at.node].slots.get_mut(usize::from(at.shard))
    }

    pub(super) fn tick(&mut self, at: Place) {
        let now = self.now;
        // Ignore a tick that an earlier one has replaced.
        if let Some(slot) = self
            .slot(at)
            .filter(|slot| slot.tick_at.is_some_and(|due| due <= now))
        {
            slot.tick_at = None;
            self.input(at, Input::Tick);
        }
    }

    pub(super) fn input_if_alive(&mut self, at: Place, input: Input) {
        if self.slot(at).is_some() {
            self.input(at, input);
        }
    }

    /// Sends a message from within a node to all its shards. Each receives it after its own delay, in order.
    pub(crate) fn mail_all(&mut self, node: usize, mut input: impl FnMut() -> Input) {
        let life = self.nodes[node].life;
        for shard in 0..self.nodes[node].slots.len() {
            let after = if !self.plan.orderly && self.rng.chance(100) {
                // A shard that hears nothing from its own node for seconds is a fault, and ends with the others.
                let limit = if self.is_healed { SECOND } else { u64::MAX };
                self.rng.tailed(MS).min(limit)
            } else {
                self.rng.below(20)
            };
            let slot = &mut self.nodes[node].slots[shard];
            slot.mail_at = slot.mail_at.max(self.now + after);
            let after = slot.mail_at - self.now;
            let shard = shard as u8;
            let at = Place { node, life, shard };
            let input = input();
            self.schedule(after, Ev::Mail { at, input });
        }
    }

    /// Delivers an input to a running shard, and executes the outputs.
    pub(super) fn input(&mut self, at: Place, input: Input) {
        let now = self.clock(at.node);
        if self.tracing {
            self.note(format_args!(
                "n{} s{} <- {}",
                at.node,
                at.shard,
                Brief(&input)
            ));
        }
        self.mix(((at.node as u64) << 8) | u64::from(at.shard));
        if let Input::Config(view) = &input {
            let (placed, may_hold) = (self.placed(&view.config), self.plan.takes_snapshots());
            if let Some(slot) = self.slot(at) {
                let replaced = slot.placed.replace(placed);
                slot.replaced.extend(replaced.filter(|_| may_hold));
            }
        }
        // A node fires due timers either after an input, or only after all that are waiting.
        let defers_timers = self.plan.seed % 2 == 1;
        let Some(slot) = self.slot(at) else { return };
        if defers_timers {
            slot.shard.defer_timers();
        }
        let is_joint = matches!(&input, Input::Config(view) if view.config.target.is_some());
        slot.shard.handle(now, input);
        if is_joint {
            self.check_kept_trees(at);
        }
        let mut has_committed = false;
        while let Some(output) = self.slot(at).and_then(|slot| slot.shard.next_output()) {
            has_committed |= matches!(output, Output::Commit(..));
            self.output(at, output);
        }
        let Some(slot) = self.slot(at) else { return };
        if has_committed {
            slot.replaced.clear();
        }
        if let Some(Mono(due)) = slot.shard.next_deadline()
            && slot.tick_at.is_none_or(|scheduled| due < scheduled)
        {
            slot.tick_at = Some(due);
            let after = due.saturating_sub(self.now);
            self.schedule(after, Ev::Tick { at });
        }
    }

    /// Floors, version bounds and Merkle trees are kept per shard, so only a key's own shard may read or write it.
    fn check_own_shard(&mut self, at: Place, key: &RecordKey) {
        let partition = usize::from(key.token.partition(self.plan.bits).0);
        if partition % self.nodes[at.node].slots.len().max(1) != usize::from(at.shard) {
            let what = format!(
                "n{} s{} accesses {key:?} of another shard",
                at.node, at.shard
            );
            self.fail(Violation::new(Invariant::Genuine, what));
        }
    }

    /// Executes one output of a shard. A new kind of output goes here.
    fn output(&mut self, at: Place, output: Output) {
        match output {
            Output::Reply(request, reply) => self.on_reply(at, request, &reply),
            Output::Step(step, request) => self.start_step(at, step, *request),
            Output::Garbage(garbage) => self.on_garbage(&garbage),
            Output::Evaluate(mut evaluation) => {
                evaluation.run();
                if evaluation.program_count() > 1 {
                    self.count("rare: programs grouped");
                }
                let (input, after) = (Input::Evaluated(evaluation), self.rng.pick(&[0, 0, 2_000]));
                self.schedule(after, Ev::Mail { at, input });
            }
            Output::Send(to, message) => {
                self.check_compatible(&message.body);
                self.observe_sent(at, to, &message);
                self.send(at.node, to, &message);
            }
            Output::ToShard(shard, message) => {
                let input = Input::Peer(self.nodes[at.node].member.id, message);
                let (at, after) = (Place { shard, ..at }, self.rng.below(200));
                self.schedule(after, Ev::Mail { at, input });
            }
            Output::Read(id, query) => {
                if let Query::Record(key) = &query {
                    self.check_own_shard(at, key);
                }
                self.schedule_read(at, id, query);
            }
            Output::Commit(id, mut batch) => {
                self.check_residency(at, &batch.writes);
                if !self.check_stubs(at, &batch.writes) {
                    self.check_log_entries(at, &batch.writes);
                    self.take_feed_entries(at, &mut batch.writes);
                }
                for write in &batch.writes {
                    match write {
                        Write::Merge {
                            key,
                            record,
                            newest,
                        } => {
                            let stored = self.nodes[at.node].disk.visible.records.get(key);
                            self.check(exchanges::overwritten(record, stored.filter(|_| *newest)));
                            self.check_own_shard(at, key);
                            self.saw(key, record);
                        }
                        Write::IndexRetire { deletion, .. } => {
                            self.retired.insert((at.node, *deletion));
                        }
                        Write::HintPut { .. } => self.check_fallback_promise(at.node, write),
                        Write::Remove { .. }
                        | Write::StatePut {
                            key: StateKey::Floor(..),
                            ..
                        } => self.note(format_args!("n{} s{} -> {write:?}", at.node, at.shard)),
                        _ => {}
                    }
                }
                if let Some(slot) = self.slot(at)
                    && let Some(placed) = &slot.placed
                    && batch
                        .writes
                        .iter()
                        .any(|w| matches!(w, Write::Merge { .. }))
                {
                    slot.drain.begins(id, placed.view.config.ring_version);
                }
                if let Some(slot) = self.slot(at) {
                    slot.open_commits += 1;
                }
                self.commit(at, id, batch);
            }
            Output::Drained(ring) => {
                if let Some(slot) = self.slot(at) {
                    slot.drained = slot.drained.max(ring);
                    let drained = slot.drain.drained(ring);
                    self.check(drained);
                }
                self.gather(
                    at,
                    ring,
                    |machine| &mut machine.drained,
                    ClusterInput::Drained,
                );
            }
            Output::Covered(ring) => {
                self.count("rare: covered");
                self.check_inherited(at, ring);
                self.gather(
                    at,
                    ring,
                    |machine| &mut machine.covered,
                    ClusterInput::Covered,
                );
                self.crash_at_step(at.node);
            }
            Output::Obstacles(ring, obstacles) => {
                let shard = at.shard;
                self.mail_cluster(
                    at.node,
                    ClusterInput::Obstacles {
                        ring,
                        shard,
                        obstacles,
                    },
                );
            }
            Output::HintsCleared(ring) => self.gather(
                at,
                ring,
                |machine| &mut machine.hints_cleared,
                ClusterInput::HintsCleared,
            ),
            Output::NewerConfig(from, version) => {
                self.mail_cluster(at.node, ClusterInput::NewerConfig(from, version));
            }
            Output::Event(event) => self.on_event(at, &event),
        }
    }

    /// Checks a batch's change feed entries and removes them: the outbox and its publisher are not simulated.
    fn take_feed_entries(&mut self, at: Place, writes: &mut Vec<Write>) {
        let node = self.nodes[at.node].member.id;
        if !self.keeps_register_value(at.node, writes)
            && let Some(slot) = self.slot(at)
            && let Some(placed) = &slot.placed
        {
            let mut complete = feed::batch(&placed.view, node, writes);
            for earlier in &slot.replaced {
                complete = complete.or_else(|_| feed::batch(&earlier.view, node, writes));
            }
            self.check(complete);
        }
        writes.retain(|write| feed::entry(write).is_none());
    }

    /// Records that one shard has drained, or has all the data that it gains. Notifies the cluster machine once all
    /// shards have.
    fn gather(
        &mut self,
        at: Place,
        ring: RingVersion,
        of: impl Fn(&mut Machine) -> &mut Gather,
        input: impl Fn(RingVersion) -> ClusterInput,
    ) {
        let this = &mut self.nodes[at.node];
        let count = this.slots.len();
        let Some(machine) = &mut this.machine else {
            return;
        };
        if of(machine).add(at.shard, ring, count) {
            self.mail_cluster(at.node, input(ring));
        }
    }

    fn on_event(&mut self, at: Place, event: &Event) {
        let books = &mut self.nodes[at.node].books;
        match event {
            Event::HintDelivered { .. } | Event::HintReplaced { .. } => books.delivered += 1,
            Event::HintsDropped {
                reason: "bytes" | "full" | "storage" | "residency" | "region",
                count,
                ..
            } => books.refused += count,
            Event::HintsDropped { count, .. } => books.dropped += count,
            Event::Hints {
                target,
                waiting,
                bytes,
            } => {
                if let Some(slot) = self.slot(at) {
                    slot.waiting.insert(*target, *waiting);
                }
                // Hints that count towards a quorum are exempt. A node that restarts with fewer shards inherits the
                // hints of several.
                if !self.plan.sloppy {
                    let maximum = u64::from(SHARDS_MAX) * self.plan.hint_bytes_max;
                    let kept = books::bound("bytes of hints", *bytes, maximum);
                    self.check(kept);
                }
            }
            Event::Clock(Some(ClockFault::IssuedAhead(hlc))) | Event::StoredAhead(hlc) => {
                self.mail_cluster(at.node, ClusterInput::IssuedAhead(*hlc));
            }
            Event::Lag(time, report) => self.on_lag(at, *time, report),
            Event::Coordinated { .. } => self.clients.reported += 1,
            _ => {}
        }
        let changing = self.agreed.latest().is_some_and(|c| c.target.is_some());
        let name = match event {
            Event::Rebuilt { .. } if changing => "rare: copy rebuilt while a change runs",
            Event::FloorRaised { .. } if changing => "rare: floor raised while a change runs",
            Event::FloorRaised { .. } => "rare: floor raised",
            Event::FloorGivenUp { .. } => "rare: raise given up",
            Event::Collected { .. } => "rare: tombstone collected",
            Event::ExpiredFreed { .. } => "rare: expired value freed",
            Event::Rebuilt { .. } => "rare: copy rebuilt",
            Event::RebuildFailed { .. } => "rare: rebuild failed",
            Event::HintsDropped {
                reason: "closed", ..
            } => "rare: hint met a close",
            Event::Replica {
                outcome: "closed", ..
            } => "rare: replica refused a closed version",
            Event::HintDelivered { .. } => "rare: hint delivered",
            Event::HintReplaced { .. } => "rare: hint replaced",
            Event::HintsDropped { .. } => "rare: hint dropped",
            Event::Synced { .. } => "rare: repaired by comparison",
            Event::SyncFailed { .. } => "rare: comparison failed",
            Event::Consensus { step: "conflict" } => "rare: proposers in conflict",
            Event::Consensus { step: "slow_read" } => "rare: read by consensus",
            Event::Consensus { step: "archive" } => "rare: receipt archive consulted",
            Event::Consensus { step: "delegated" } => "rare: program ran at its home",
            Event::Consensus { step: "taken_back" } => "rare: program taken back",
            Event::Transaction(event) => transaction_path(*event),
            Event::Hedged => "rare: hedged read",
            Event::ReadRepair { .. } => "rare: read repair",
            Event::VersionCollision { .. } => "rare: version collision",
            Event::Shed { .. } => "rare: shed",
            Event::Replica {
                outcome: "expired", ..
            } => "rare: replica refused expired work",
            Event::Replica {
                outcome: "ring_version",
                ..
            } => "rare: replica refused another ring",
            Event::Replica {
                outcome: "clock", ..
            } => "rare: replica refused a version for drift",
            Event::Replica { op: "stand_in", .. } => "rare: stand-in",
            _ => return,
        };
        self.count(name);
    }

    /// Delivers a client's request to the shard of its partition.
    pub(crate) fn hand_over(
        &mut self,
        node: usize,
        partition: u16,
        id: RequestId,
        request: ClientRequest,
        has_client: bool,
    ) {
        let this = &self.nodes[node];
        let shard = usize::from(partition) % this.slots.len().max(1);
        let at = Place {
            node,
            life: this.life,
            shard: shard as u8,
        };
        self.input_if_alive(at, Input::Client(id, request));
        // The checkers' own requests have no client, and must finish.
        while self.plan.withdraws() && has_client && self.rng.chance(300) {
            let (input, after) = (Input::Withdraw([id].into()), self.rng.tailed(2 * MS));
            self.schedule(after, Ev::Mail { at, input });
        }
        // Multi-step operations, the change stream and snapshots have limits of their own.
        let plan = &self.plan;
        let own = [
            plan.has_multi_steps(),
            plan.follows_changes(),
            plan.takes_snapshots(),
        ];
        let maximum = (3 + own.map(u64::from).iter().sum::<u64>()) * plan.ops_max as u64;
        if let Some(slot) = self.slot(at) {
            let open = slot.shard.open_requests() as u64;
            let kept = books::bound("open requests of a shard", open, maximum);
            self.check(kept);
        }
    }
}

fn transaction_path(event: TxnEvent) -> &'static str {
    match event {
        TxnEvent::Committed => "rare: transaction committed",
        TxnEvent::Snapshot { locked: false } => "rare: snapshot without holds",
        TxnEvent::Snapshot { locked: true } => "rare: snapshot with holds",
        TxnEvent::Replayed => "rare: transaction replayed",
        TxnEvent::Aborted { cause: "conflict" } => "rare: attempt aborted in a conflict",
        TxnEvent::Aborted { cause: "withdrawn" } => "rare: transaction withdrawn",
        TxnEvent::Aborted { .. } => "rare: transaction not written",
        TxnEvent::Unknown => "rare: transaction with an unknown outcome",
        TxnEvent::Waited => "rare: request waited for an intent",
        TxnEvent::Recovered => "rare: transaction settled by a replica",
    }
}
