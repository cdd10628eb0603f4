//! One cell of the table of sick nodes: a fault lasts, and an operation must end as it does beside a dead node.

use std::sync::Arc;

use torc_protocol::client::{ClientReply, RequestId};
use torc_protocol::cluster::Freshness;
use torc_protocol::cluster_admin::AdminRequest;
use torc_protocol::cluster_io::ClusterInput;
use torc_protocol::fitness::{self, Peers};
use torc_protocol::register::Action;
use torc_protocol::time::{MS, SECOND};
use torc_ring::auth::{ApiToken, Auth, SecretHash};
use torc_ring::spans::Span;
use torc_ring::{Config, NodeId, Quorum, RingChange};

use crate::absence::Absence;
use crate::check::Invariant;
use crate::plan::{Operation, Sickness};
use crate::world::{Ev, World};

/// The time in which a node notices that its disk hangs or fails, in microseconds.
const NOTICED_AFTER: u64 = 2 * SECOND;
/// The time after a fault from which every request must succeed at its first attempt, in microseconds.
const SETTLED_AFTER: u64 = 3 * SECOND;
/// The longest that a request may take then, in microseconds.
const REQUEST_MAX: u64 = SECOND;
/// The longest that any other step may take, in microseconds. A change that relies on a dead member is amended after 10 s.
const STEP_MAX: u64 = 25 * SECOND;
/// How long a paused node stays so at most, in microseconds.
const PAUSE: u64 = 50 * SECOND;
const TOKEN: &str = "revoked";

/// The fault of a cell while it lasts.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Patient {
    pub(crate) node: usize,
    pub(crate) sickness: Sickness,
    since: u64,
}

impl World {
    pub(crate) fn suffers(&self, node: usize, sickness: Sickness) -> bool {
        self.patient
            .is_some_and(|it| it.node == node && it.sickness == sickness)
    }

    /// Clients use only sound nodes.
    pub(crate) fn takes_clients(&self, node: usize) -> bool {
        self.nodes[node].is_open() && self.patient.is_none_or(|it| it.node != node)
    }

    /// Returns the members that `node` knows to have reported that they cannot serve, and tells its cluster machine.
    pub(crate) fn gossip_fitness(&mut self, node: usize) -> Vec<NodeId> {
        if self.plan.cell.is_none() {
            return Vec::new();
        }
        let ailing = [
            Sickness::HungFsync,
            Sickness::HungReads,
            Sickness::ReadErrors,
        ];
        let sick = self
            .patient
            .filter(|it| ailing.contains(&it.sickness) && self.now >= it.since + NOTICED_AFTER);
        let sick: Vec<NodeId> = sick.iter().map(|it| self.id_of(it.node)).collect();
        let is_relayed = |at: &usize| self.cuts.contains(&(*at, node)) && self.nodes[*at].is_up();
        let relayed = (0..self.nodes.len())
            .filter(is_relayed)
            .map(|at| self.id_of(at))
            .collect();
        let input = ClusterInput::Fitness {
            sick: sick.clone(),
            relayed,
        };
        self.mail_cluster(node, input);
        self.heal_in_turn(node);
        sick
    }

    /// Lets a node with a damaged block heal, once no other replica is out.
    fn heal_in_turn(&mut self, node: usize) {
        let is_noticed = self
            .patient
            .is_some_and(|it| self.now >= it.since + NOTICED_AFTER);
        let (Some(span), Some(placed)) = (
            self.nodes[node].disk.damaged.filter(|_| is_noticed),
            self.newest(),
        ) else {
            return;
        };
        let down: Vec<NodeId> = self.nodes[node].believed_dead.iter().copied().collect();
        let peers = Peers {
            down: &down,
            healing: &[],
        };
        if fitness::healing_awaits(&placed.view, self.id_of(node), &[span.first], peers).is_none() {
            self.nodes[node].disk.damaged = None;
            self.make_hole(node, span);
        }
    }

    pub(crate) fn run_cell(&mut self) {
        let Some((sickness, operation)) = self.plan.cell.filter(|_| self.should_continue()) else {
            return;
        };
        self.pass(5 * SECOND);
        if operation == Operation::Revocation {
            let token = ApiToken::admin(TOKEN.to_owned(), SecretHash([7; 32]));
            self.change_tokens(true, |auth| auth.create(token.clone()).is_ok());
            self.pass(SECOND);
        }
        // It is the first replica of the key that the requests use, and so its proposer.
        let (placed, key) = (self.newest().expect("a formed cluster"), self.record_key(0));
        let node = self
            .index_of(placed.sets(&key)[0].nodes[0])
            .expect("a member");
        self.make_sick(node, sickness, operation);
        match operation {
            Operation::Join => self.join(None),
            Operation::Leave => self.leave(),
            Operation::Replacement => self.replace_member(node, sickness),
            Operation::Revocation => self.revoke(node, sickness),
            Operation::Backup => self.back_up(),
            _ => self.send_requests(operation),
        }
        self.check_named(node, sickness);
        self.patient = None;
        self.end_absence(node);
        self.cuts.clear();
        self.count("cell checked");
    }

    fn make_sick(&mut self, node: usize, sickness: Sickness, operation: Operation) {
        self.note(format_args!("n{node} is sick: {sickness:?}"));
        self.patient = Some(Patient {
            node,
            sickness,
            since: self.now,
        });
        match sickness {
            Sickness::Dead => {
                self.absences.insert(node, Absence::Stopped);
                self.crash(node);
            }
            Sickness::CutOff => _ = self.absences.insert(node, Absence::CutOff),
            Sickness::Paused => self.nodes[node].paused_until = self.now + PAUSE,
            Sickness::CutLink => {
                // The link that the operation needs most. A replacement needs both remaining replicas, dead or sick.
                let other = match operation {
                    Operation::Join => self.plan.nodes,
                    Operation::Replacement => self.sound_nodes()[1],
                    Operation::Leave => self.leaver(),
                    _ => self.sound_nodes()[0],
                };
                self.cuts.extend([(node, other), (other, node)]);
            }
            Sickness::DamagedBlock => {
                let key = self.record_key(0);
                let partition = key.token.partition(self.plan.bits);
                self.nodes[node].disk.damaged =
                    Some(Span::of_partition(key.bucket, partition, self.plan.bits));
            }
            Sickness::HungFsync | Sickness::HungReads | Sickness::ReadErrors => {}
        }
    }

    fn sound_nodes(&self) -> Vec<usize> {
        let is_sound =
            |&at: &usize| self.nodes[at].serving && self.patient.is_none_or(|it| it.node != at);
        (0..self.nodes.len()).filter(is_sound).collect()
    }

    /// Runs until the newest config `is_done`, and lets operators `act` through a sound node every two seconds.
    fn await_config(
        &mut self,
        what: &str,
        is_done: impl Fn(&Config) -> bool,
        act: impl Fn(&mut Self, usize),
    ) {
        let (end, mut act_at) = (self.now + STEP_MAX, self.now);
        while self.should_continue() && !is_done(&self.config()) {
            if self.now > end {
                let what = format!(
                    "{what} does not end beside {:?}: {}",
                    self.patient,
                    self.describe_state()
                );
                return self.require(false, Invariant::Progress, &what);
            }
            if self.now >= act_at {
                act_at = self.now + 2 * SECOND;
                let nodes = self.sound_nodes();
                let node = self.rng.pick(&nodes);
                act(self, node);
            }
            self.pass(100 * MS);
        }
    }

    fn send_requests(&mut self, operation: Operation) {
        self.pass(SETTLED_AFTER);
        let nodes = self.sound_nodes();
        for (at, &node) in nodes.iter().enumerate() {
            match operation {
                Operation::Transaction => self.must_be_quick("a transaction", |world| {
                    world.transact(
                        None,
                        node,
                        [0, 1].map(|key| (key, Some(Action::Increment(1)))).into(),
                    )
                }),
                Operation::BlockingPop => {
                    // A pop waits with a watch, and then updates the key.
                    self.must_be_quick("a read", |world| world.read_at(node, 0, Quorum::Quorum));
                    let watch = self.watch_register(node, 0);
                    self.pass(50 * MS);
                    let pusher = nodes[(at + 1) % nodes.len()];
                    self.must_be_quick("a push", |world| world.write_at(pusher, 0, Quorum::Quorum));
                    self.pass(REQUEST_MAX / 2);
                    self.require(
                        !self.clients.is_waiting(watch),
                        Invariant::Progress,
                        "a blocked pop is not woken",
                    );
                }
                _ => {}
            }
            self.must_be_quick("a write", |world| world.write_at(node, 0, Quorum::Quorum));
            self.must_be_quick("a read", |world| world.read_at(node, 0, Quorum::Quorum));
        }
    }

    fn must_be_quick(&mut self, what: &str, send: impl FnOnce(&mut Self) -> RequestId) {
        let (began, id) = (self.now, send(self));
        let (reply, took) = (self.await_reply(id), self.now - began);
        let is_ok = took <= REQUEST_MAX && !matches!(reply, None | Some(ClientReply::Failed(_)));
        let what = format!(
            "{what} beside {:?} gets {reply:?} after {took} µs",
            self.patient
        );
        self.require(is_ok, Invariant::Progress, &what);
    }

    fn join(&mut self, replaces: Option<String>) {
        let spare = self.plan.nodes;
        let id = self.id_of(spare);
        self.nodes[spare].replaces = replaces;
        self.wake(spare);
        self.await_config("a join", |it| it.is_current(id), |_, _| {});
    }

    /// Returns a member that can leave beside a dead patient. If those two were a whole zone, the patient would have to
    /// take all of its partitions.
    fn leaver(&self) -> usize {
        let sound = self.sound_nodes();
        let zone = |at: usize| &self.nodes[at].member.zone;
        let can_leave = |&at: &usize| {
            self.patient.is_some_and(|it| zone(it.node) != zone(at))
                || sound.iter().any(|&it| it != at && zone(it) == zone(at))
        };
        sound
            .iter()
            .copied()
            .find(can_leave)
            .expect("four sound nodes")
    }

    /// A member that leaves hands its partitions to the others. With a cut link, its own link to the sick node is the cut one.
    fn leave(&mut self) {
        let node = self.id_of(self.leaver());
        let request = |world: &mut Self, at| {
            if world.config().target.is_none() {
                world.commit_changes(at, vec![RingChange::Leave { node }]);
            }
        };
        self.await_config("a leave", |it| it.member(node).is_none(), request);
    }

    /// Replaces the sick node. One that still serves must not be replaced, so another member is lost instead.
    fn replace_member(&mut self, sick: usize, sickness: Sickness) {
        let lost = match sickness {
            Sickness::CutLink | Sickness::DamagedBlock => self.sound_nodes()[0],
            _ => sick,
        };
        if lost != sick {
            self.absences.insert(lost, Absence::Stopped);
            self.crash(lost);
        }
        self.nodes[lost].doomed = true;
        self.forget_fallback_writes();
        self.pass(crate::moves::DEAD_AFTER);
        // In another zone, it would leave the lost member's partitions to that one's neighbour, dead or alive.
        self.nodes[self.plan.nodes].member.zone = self.nodes[lost].member.zone.clone();
        self.join(Some(self.nodes[lost].member.name.clone()));
        self.end_absence(lost);
        self.schedule(0, Ev::Restart { node: lost });
    }

    fn change_tokens(&mut self, is_listed: bool, change: impl Fn(&mut Auth) -> bool) {
        let request = |world: &mut Self, node| {
            let latest: Arc<Config> = world.config();
            let mut extensions = Box::new(latest.extensions.clone());
            assert!(change(&mut extensions.auth), "the change is valid");
            let version = latest.version;
            world.admin_request(
                node,
                AdminRequest::SetExtensions {
                    version,
                    extensions,
                },
            );
        };
        self.await_config(
            "a change of tokens",
            |it| has_token(it) == is_listed,
            request,
        );
    }

    /// A sick node that other members can reach either knows of the revocation, or refuses all tokens.
    fn revoke(&mut self, sick: usize, sickness: Sickness) {
        self.change_tokens(false, |auth| auth.revoke(TOKEN, 0).is_ok());
        self.pass(SETTLED_AFTER);
        for node in 0..self.plan.nodes {
            let is_away = node == sick && [Sickness::Paused, Sickness::CutOff].contains(&sickness);
            let cluster = self.nodes[node].machine.as_ref().map(|it| &it.cluster);
            let accepts = cluster.is_some_and(|it| {
                it.freshness(self.clock(node)) == Freshness::Current
                    && it.latest().is_some_and(|it| has_token(it))
            });
            self.require(
                is_away || !accepts,
                Invariant::Progress,
                &format!("n{node} accepts a revoked token"),
            );
        }
    }

    /// Two of the clients take snapshots and read them, as a backup does.
    fn back_up(&mut self) {
        self.pass(SETTLED_AFTER);
        let counts = |world: &Self| {
            ["rare: snapshot taken", "rare: snapshot audited"].map(|it| world.counts.of(it))
        };
        let (before, end) = (counts(self), self.now + STEP_MAX + 15 * SECOND);
        let is_done = |world: &Self| counts(world)[0] > before[0] && counts(world)[1] > before[1];
        while self.should_continue() && self.now < end && !is_done(self) {
            self.step();
        }
        self.require(
            is_done(self),
            Invariant::Progress,
            "no snapshot is taken and read beside a sick node",
        );
    }

    /// Checks what status reports: a sound node counts the sick one as down, or it has healed.
    fn check_named(&mut self, node: usize, sickness: Sickness) {
        self.pass(SETTLED_AFTER);
        let id = self.id_of(node);
        let is_named = match sickness {
            Sickness::DamagedBlock => self.counts.of("fault: damaged files") > 0,
            // Its link to a member that has left no longer matters.
            Sickness::CutLink if self.plan.cell.is_some_and(|it| it.1 == Operation::Leave) => true,
            _ => {
                let mut others = self.sound_nodes().into_iter();
                self.config().member(id).is_none()
                    || others.any(|at| self.nodes[at].believed_dead.contains(&id))
            }
        };
        self.require(
            is_named,
            Invariant::Progress,
            &format!("no node reports n{node}: {sickness:?}"),
        );
    }
}

fn has_token(config: &Config) -> bool {
    config
        .extensions
        .auth
        .tokens()
        .iter()
        .any(|it| it.name == TOKEN)
}
