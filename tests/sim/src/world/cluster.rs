//! Drives the cluster machines: delivers their inputs and executes their outputs.

use torc_protocol::agree::Acceptor;
use torc_protocol::cluster_io::{
    ChangeOutcome, ClusterEvent, ClusterInput, ClusterOutput, LEFTOVERS_MAX,
};
use torc_protocol::cluster_message::ClusterMessage;
use torc_protocol::message::{PeerBody, PeerMessage};
use torc_protocol::shard_io::Input;
use torc_protocol::store::{Leftover, StateKey};
use torc_protocol::time::{MS, Mono};
use torc_ring::{Config, Member, NodeId, RingVersion};

use super::node::{CLUSTER, Fate, Machine, Place};
use super::stop::Stopping;
use super::text::{BriefCluster, BriefOutput};
use super::{Ev, World};
use crate::check::agreed::Agreed;
use crate::check::{Invariant, Violation};

/// Returns whether some node must fetch data from others before the next config.
fn requires_transfer(config: &Config) -> bool {
    config.target.is_some() || !config.recovering.is_empty()
}

impl World {
    pub(super) fn cluster_tick(&mut self, node: usize, life: u32) {
        let now = self.now;
        if !self.alive(node, life) {
            return;
        }
        if let Some(machine) = &mut self.nodes[node].machine
            && machine.tick_at.is_some_and(|due| due <= now)
        {
            machine.tick_at = None;
            self.cluster_input(node, ClusterInput::Tick);
        }
    }

    /// Sends a message from within a node to its cluster machine, preserving order.
    pub(crate) fn mail_cluster(&mut self, node: usize, input: ClusterInput) {
        let after = self.rng.below(50);
        let now = self.now;
        let this = &mut self.nodes[node];
        let life = this.life;
        let Some(machine) = &mut this.machine else {
            return;
        };
        machine.mail_at = machine.mail_at.max(now + after);
        let after = machine.mail_at - now;
        self.schedule(after, Ev::ClusterMail { node, life, input });
    }

    /// Delivers an input to a node's cluster machine, if it is running, and executes the outputs.
    pub(crate) fn cluster_input(&mut self, node: usize, input: ClusterInput) {
        let now = self.clock(node);
        if self.tracing && !matches!(input, ClusterInput::Tick) {
            self.note(format_args!("n{node} cluster <- {}", BriefCluster(&input)));
        }
        self.mix(node as u64);
        if self.nodes[node].stopping == Stopping::Saving {
            return;
        }
        if let Some(machine) = &mut self.nodes[node].machine {
            machine.cluster.handle(now, input);
            self.after_cluster(node);
        }
    }

    /// Executes a cluster machine's outputs, and schedules its timer.
    pub(super) fn after_cluster(&mut self, node: usize) {
        self.note_clocks_compared(node);
        let life = self.nodes[node].life;
        while let Some(output) = self.nodes[node]
            .machine
            .as_mut()
            .and_then(|machine| machine.cluster.next_output())
        {
            if self.tracing
                && !matches!(
                    output,
                    ClusterOutput::Send(..) | ClusterOutput::Event(ClusterEvent::PeerClock { .. })
                )
            {
                self.note(format_args!("n{node} cluster -> {}", BriefOutput(&output)));
            }
            self.cluster_output(node, output);
        }
        let now = self.now;
        let Some(machine) = &mut self.nodes[node].machine else {
            return;
        };
        if let Some(Mono(due)) = machine.cluster.next_deadline() {
            if due <= now {
                let what = format!("n{node} leaves an overdue timer in its cluster machine");
                self.fail(Violation::new(Invariant::Bounded, what));
            } else if machine.tick_at.is_none_or(|scheduled| due < scheduled) {
                machine.tick_at = Some(due);
                self.schedule(due - now, Ev::ClusterTick { node, life });
            }
        }
    }

    /// Executes one output of a cluster machine. A new kind of output goes here.
    fn cluster_output(&mut self, node: usize, output: ClusterOutput) {
        let life = self.nodes[node].life;
        match output {
            ClusterOutput::Send(to, message) => {
                self.observe_cluster(node, &message);
                self.send(node, to, &message);
            }
            ClusterOutput::Commit(id, batch) => {
                let shard = CLUSTER;
                self.commit(Place { node, life, shard }, id, batch);
            }
            ClusterOutput::Apply(config) => self.apply(node, &config),
            ClusterOutput::Dial(member) => self.dial(node, &member),
            ClusterOutput::Serve => self.serve(node),
            ClusterOutput::Recovered => {
                self.count("rare: recovered");
                let disk = &mut self.nodes[node].disk;
                (disk.lost, disk.lost_any) = (false, false);
            }
            ClusterOutput::MajorityTime(time) => self.mail_all(node, || Input::MajorityTime(time)),
            ClusterOutput::TimeReached(time) => self.report_time(node, time),
            ClusterOutput::RoundTrips(times) => {
                self.mail_all(node, || Input::RoundTrips(times.clone()));
            }
            ClusterOutput::ClockConfirmed(confirmed) => {
                self.mail_all(node, || Input::ClockConfirmed(confirmed));
            }
            ClusterOutput::ClockTrusted(trusted) => {
                self.count("rare: clock judged anew");
                self.mail_all(node, || Input::ClockTrusted(trusted));
            }
            ClusterOutput::JoinRefused(refusal) => {
                self.count("rare: join refused");
                if refusal.is_final() {
                    self.retire(node);
                }
            }
            ClusterOutput::BootstrapRefused(_) => {
                self.crash(node);
                let down = self.rng.tailed(200 * MS);
                self.schedule(down, Ev::Restart { node });
            }
            ClusterOutput::Amnesia { .. } => self.on_amnesia(node),
            ClusterOutput::FindLeftovers(config) => {
                self.find_leftovers(node, &config);
                self.crash_at_step(node);
            }
            ClusterOutput::AdminReply(_, reply) => self.count(match reply {
                Ok(_) => "operator's wish granted",
                Err(_) => "operator's wish refused",
            }),
            ClusterOutput::Removed { graceful, .. } => {
                self.count(if graceful {
                    "rare: left"
                } else {
                    "rare: removed"
                });
                self.retire(node);
            }
            ClusterOutput::Event(event) => {
                if let ClusterEvent::Applied { ring, version, .. } = event {
                    let joint = self
                        .agreed
                        .at(version.0)
                        .is_some_and(|c| requires_transfer(c));
                    self.applied(node, ring, joint);
                    self.crash_at_step(node);
                }
                if let ClusterEvent::Switching { .. } = event {
                    let other = self.rng.below(self.nodes.len() as u64) as usize;
                    self.crash_at_step(other);
                    self.hide_switch_from_one(node);
                }
                self.on_cluster_event(&event);
            }
        }
    }

    fn on_cluster_event(&mut self, event: &ClusterEvent) {
        let name = match event {
            ClusterEvent::Applied { .. } => "config applied",
            ClusterEvent::Change { outcome, .. } => match outcome {
                ChangeOutcome::Started => "change started",
                ChangeOutcome::Proposed => "change proposed",
                ChangeOutcome::Committed => "change committed",
                ChangeOutcome::Postponed => "rare: change postponed",
                ChangeOutcome::Unknown => "rare: change with unknown outcome",
            },
            ClusterEvent::StartWaits { .. } => "rare: start check waits",
            ClusterEvent::StoreFailed { .. } => "rare: cluster state not stored",
            ClusterEvent::ClockDrift { warn: true, .. } => "rare: clock drift warned of",
            ClusterEvent::FarBehind { .. } => "rare: far behind",
            ClusterEvent::Switching { .. } => "switch proposed",
            ClusterEvent::Amending { .. } => "rare: change amended for an absent member",
            ClusterEvent::TargetLost { .. } => "rare: target given up",
            ClusterEvent::Recovering { .. } => "rare: recovering",
            ClusterEvent::BadConfig { .. } => {
                self.fail(Violation::new(
                    Invariant::Agreed,
                    "a node received an invalid successor config",
                ));
                return;
            }
            _ => return,
        };
        self.count(name);
    }

    fn apply(&mut self, node: usize, config: &Config) {
        if self.agreed.at(config.version.0).is_none() {
            // The node that stored the config crashed before it could announce it.
            self.decided(config.clone());
        }
        let this = &mut self.nodes[node];
        this.applied_at = self.now;
        let stored = this.disk.visible.applied();
        let id = this.member.id;
        let Some(machine) = &mut this.machine else {
            return;
        };
        let before = machine.handed.replace(config.version);
        let in_order = Agreed::applied(id, stored, before, config.version);
        self.check(in_order);
        let durable = stored >= config.version.0;
        let placed = self.placed(config);
        self.mail_all(node, || Input::Config(placed.view.clone()));
        if durable {
            self.applied(node, config.ring_version, requires_transfer(config));
        }
    }

    /// Tells the shards that a config is durably applied, which starts anti-entropy. In some worlds this happens only
    /// if the config requires it.
    fn applied(&mut self, node: usize, ring: RingVersion, is_required: bool) {
        if is_required {
            self.slow_while_it_gains(node);
        }
        if self.plan.antientropy || is_required {
            self.mail_all(node, || Input::Applied(ring));
        }
    }

    /// Finds the records that the config does not assign to this node, each as its own range. The shards already serve
    /// under the new config during the search.
    fn find_leftovers(&mut self, node: usize, config: &Config) {
        let view = self.placed(config).view.clone();
        let this = &self.nodes[node];
        let id = this.member.id;
        let mut found: Vec<Leftover> = Vec::new();
        for key in this.disk.visible.records.keys() {
            let partition = key.token.partition(config.partition_bits);
            if !view.keeps(id, key.bucket, partition) {
                let (first, last) = (key.token, key.token);
                let bucket = key.bucket;
                found.push(Leftover {
                    bucket,
                    first,
                    last,
                });
            }
        }
        found.truncate(LEFTOVERS_MAX);
        let life = self.nodes[node].life;
        let mut after = if self.plan.orderly || self.rng.chance(700) {
            self.rng.below(MS)
        } else {
            self.rng.below(100 * MS)
        };
        if config.target.is_some() {
            after = after.max(self.crash_as_it_gains(node));
        }
        let input = ClusterInput::Leftovers(config.version, Ok(found));
        self.schedule(after, Ev::ClusterMail { node, life, input });
    }

    fn dial(&mut self, node: usize, member: &Member) {
        let life = self.nodes[node].life;
        let target = self.index_of(member.id);
        let reached = target.is_some_and(|target| {
            self.nodes[target].is_up() && !self.is_cut(node, target) && !self.is_cut(target, node)
        });
        let after = if reached {
            self.rng.tailed(MS) + target.map_or(0, |target| 2 * self.plan.round_trip(node, target))
        } else {
            // The shell's dial timeout.
            3_000 * MS
        };
        let input = ClusterInput::Dialled(member.id, reached);
        self.schedule(after, Ev::ClusterMail { node, life, input });
    }

    fn serve(&mut self, node: usize) {
        let this = &mut self.nodes[node];
        let warned = this.machine.as_ref().is_some_and(|machine| machine.warned);
        this.disk.unreported = None;
        if this.fate == Fate::SetBack {
            if warned {
                let what = format!("n{node} serves from an old disk despite a warning");
                self.fail(Violation::new(Invariant::Agreed, what));
            } else {
                // No reachable member could detect the old image, so this is outside the guarantees.
                self.count("rare: old disk image unnoticed");
                self.void = true;
            }
            return;
        }
        this.serving = true;
        self.mail_all(node, || Input::Serve);
    }

    fn on_amnesia(&mut self, node: usize) {
        if self.nodes[node].fate != Fate::SetBack {
            let what = format!("n{node} reports amnesia, but has lost nothing");
            self.fail(Violation::new(Invariant::Progress, what));
            return;
        }
        self.count("rare: amnesia noticed");
        self.crash(node);
        self.wipe(node);
        let down = self.rng.tailed(200 * MS);
        self.schedule(down, Ev::Restart { node });
    }

    /// Handles a response to a start check.
    pub(super) fn note_remembered(&mut self, to: usize, message: &ClusterMessage) {
        if let ClusterMessage::StartChecked { bound, remembered } = message
            && remembered > bound
            && self.nodes[to].disk.visible.cluster_bound() == *bound
            && let Some(machine) = &mut self.nodes[to].machine
        {
            machine.warned = true;
        }
    }

    /// Checks a cluster machine's message before it is sent.
    fn observe_cluster(&mut self, node: usize, message: &PeerMessage) {
        let PeerBody::Cluster(body) = &message.body else {
            return;
        };
        let id = self.nodes[node].member.id;
        let result = match body {
            ClusterMessage::Prepare { version, ballot } => {
                let life = self.nodes[node].life;
                let fresh = self.agreed.prepares(*ballot, (id, life));
                self.check(fresh);
                let decided = self.nodes[node].latest().map(|config| config.version);
                let based = Agreed::proposes(id, decided.unwrap_or_default(), *version);
                self.check(based);
                Agreed::takes_part(id, self.takes_part(node))
            }
            ClusterMessage::Promise {
                version, ballot, ..
            } => {
                self.check_vote_is_durable(node, id, StateKey::Acceptor(*version), (*ballot, false))
            }
            ClusterMessage::Accepted { version, ballot } => {
                self.check_vote_is_durable(node, id, StateKey::Acceptor(*version), (*ballot, true))
            }
            // A forced config is decided only once its receiver has stored it.
            ClusterMessage::Learn { config } if !self.plan.majority_lost => {
                // The receiver reports a config that cannot be decoded.
                let _ = self.heard_decided(&config.0);
                return;
            }
            _ => return,
        };
        self.check(result);
    }

    /// Returns whether a node has passed its start check. A node that has lost records votes before it serves.
    fn takes_part(&self, node: usize) -> bool {
        let this = &self.nodes[node];
        let votes = |machine: &Machine| this.disk.lost && machine.cluster.is_serving();
        this.serving || this.machine.as_ref().is_some_and(votes)
    }

    fn check_vote_is_durable(
        &self,
        node: usize,
        id: NodeId,
        key: StateKey,
        vote: (torc_protocol::agree::Ballot, bool),
    ) -> Result<(), Violation> {
        let states = &self.nodes[node].disk.durable().states;
        if let StateKey::Acceptor(version) = key
            && states.contains_key(&StateKey::Decided(version))
        {
            // A decision that was stored meanwhile supersedes the vote.
            return Ok(());
        }
        Agreed::takes_part(id, self.takes_part(node))?;
        let stored = states.get(&key).and_then(|b| Acceptor::decode(b).ok());
        Agreed::votes(id, stored.as_ref(), vote.0, vote.1)
    }
}
