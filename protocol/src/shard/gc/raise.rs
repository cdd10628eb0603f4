//! The leader side of a floor raise: asks every replica for the limit by its clock and every possible holder about
//! counted hints, then closes, compares and raises.
//!
//! Invariant: a step starts only when all participants have completed the previous one. Any other outcome aborts the
//! raise, and a new one starts after a pause. The leader persists no progress; closes remain, which is safe. Former
//! fallback replicas are asked about hints too, for as long as the config lists them.

use std::collections::BTreeSet;

use torc_ring::{Feature, NodeId};

use super::state::{RAISES_MAX, TombstoneGc};
use crate::io::shard::{Event, View};
use crate::mutant::Mutant;
use crate::shard::local::LocalCx;
use crate::shard::topology::{Topology, TreeId};
use crate::types::hlc::Hlc;
use crate::types::time::{Mono, SECOND};
use crate::wire::floor::{FloorAnswer, FloorAsk, FloorBody};
use crate::wire::message::OpId;

/// Resend interval, in microseconds.
const ASK_EVERY: u64 = SECOND;
/// Timeout of a step, in microseconds.
const STEP_MAX: u64 = 30 * SECOND;
/// Timeout of the compare step with Merkle trees, which reports no progress, in microseconds.
const COMPARE_MAX: u64 = 600 * SECOND;

/// A floor that only other replicas may wait for rises after this many floor intervals.
const BLIND_RAISE_INTERVALS: u64 = 4;

#[derive(Debug)]
pub(super) struct Raise {
    /// The id of the current step.
    pub(super) op: OpId,
    step: Step,
    owners: Vec<NodeId>,
    /// The participants of the confirm step.
    members: Vec<NodeId>,
    waiting: BTreeSet<NodeId>,
    /// Those that have reported progress since the deadline was set.
    fetching: BTreeSet<NodeId>,
    /// The lowest limit reported so far; after the limit step, the new floor.
    to: Hlc,
    ask_at: Mono,
    deadline: Mono,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Limit,
    Confirm,
    Close,
    Compare,
    Raise,
}

impl Step {
    fn name(self) -> &'static str {
        match self {
            Self::Limit => "limit",
            Self::Confirm => "confirm",
            Self::Close => "close",
            Self::Compare => "compare",
            Self::Raise => "raise",
        }
    }
}

/// Returns the replicas, and the members that may hold or accept a counted hint of the partition.
fn confirming_members(
    topo: &Topology,
    view: &View,
    tree: TreeId,
    owners: &[NodeId],
) -> Vec<NodeId> {
    let config = &view.config;
    if !config.supports(Feature::AbsentMembers) || topo.has(Mutant::FloorAwaitsAllMembers) {
        return config.all_members().map(|member| member.id).collect();
    }
    let mut members: BTreeSet<NodeId> = owners.iter().copied().collect();
    // Registers have no hints.
    if let Some(bucket) = view.bucket(tree.0).filter(|_| !topo.has_registers(tree.0)) {
        if !topo.has(Mutant::FallbacksUnasked) {
            members.extend(view.ring.stand_ins_of(bucket, tree.1));
        }
        members.extend(config.extensions.hint_holders.of(tree.1));
    }
    members.into_iter().collect()
}

impl TombstoneGc {
    /// Schedules the partition's next check after about one interval, with jitter to spread out the raises.
    pub(super) fn look_again(&mut self, cx: &LocalCx<'_>, tree: TreeId) {
        let interval = cx.topo.settings.floor_interval;
        let wait = self.rng.between(interval / 2, interval + interval / 2 + 1);
        let at = cx.now.mono.plus(wait);
        self.due.insert((at, tree));
    }

    /// Brings every partition's next check forward. Overdue ones keep their place, so none starves.
    pub(crate) fn make_all_due(&mut self, now: Mono) {
        self.due = self
            .due
            .iter()
            .map(|&(at, tree)| (at.min(now), tree))
            .collect();
    }

    /// Whether a floor at `to` would collect a record, or spare change logs from logging its copies.
    fn is_worth_raising(&self, cx: &LocalCx<'_>, tree: TreeId, to: Hlc) -> bool {
        let newest = cx.floors.place(tree).map_or(Hlc(0), |place| place.newest);
        let started = Hlc::from_micros(self.started.micros() + cx.topo.clock_offset());
        let floor = cx.floors.floor(tree);
        let may_collect = cx.floors.estimate(tree).is_some_and(|estimate| {
            // The other replicas may count records that this one has scanned away, or has not counted before a crash.
            let others_may_wait =
                estimate.counts.is_incomplete || estimate.others_count_until > floor;
            let pause = BLIND_RAISE_INTERVALS * cx.topo.settings.floor_interval;
            estimate.counts.dead.may_have_between(floor, to)
                || (others_may_wait && to >= floor.after(pause))
        });
        may_collect || (cx.topo.has_change_log(tree.0) && newest.max(started) > floor)
    }

    /// Starts the raises that are due and worthwhile.
    pub(super) fn begin_raises(&mut self, cx: &mut LocalCx<'_>) {
        let now = cx.now.mono;
        while self.raises.len() < RAISES_MAX
            && let Some(&(at, tree)) = self.due.first()
            && at <= now
        {
            self.due.pop_first();
            self.look_again(cx, tree);
            if cx.floors.known_counts(tree).is_none() {
                if !self.is_collecting(tree) {
                    self.want_collection(tree);
                }
                continue;
            }
            if !self.is_worth_raising(cx, tree, cx.limit(tree)) {
                continue;
            }
            self.begin_raise(cx, tree);
        }
    }

    fn begin_raise(&mut self, cx: &mut LocalCx<'_>, tree: TreeId) {
        let Some(owners) = cx.topo.steady_owners(tree).map(<[NodeId]>::to_vec) else {
            self.hold(cx, tree, "begin", "moving", vec![cx.topo.node()]);
            return;
        };
        let Some(view) = cx.topo.view.clone() else {
            return;
        };
        let members = confirming_members(cx.topo, &view, tree, &owners);
        let dead = members.iter().filter(|node| cx.topo.dead.contains(node));
        let dead: Vec<NodeId> = dead.copied().collect();
        if !dead.is_empty() {
            self.hold(cx, tree, "begin", "dead", dead);
            return;
        }
        if cx.floors.is_rebuilding(tree) {
            self.hold(cx, tree, "begin", "rebuilding", vec![cx.topo.node()]);
            return;
        }
        if self.raises.contains_key(&tree) {
            return;
        }
        let mut asked = owners.clone();
        if cx.topo.has(Mutant::FloorSkipsOwner) && asked.len() > 1 {
            asked.pop();
        }
        if cx.topo.has(Mutant::FloorSkipsRegion) {
            asked.retain(|&node| !cx.topo.is_remote(node));
        }
        let raise = Raise {
            op: cx.fx.new_op(),
            step: Step::Limit,
            owners: asked,
            members,
            waiting: BTreeSet::new(),
            fetching: BTreeSet::new(),
            to: Hlc(u64::MAX),
            ask_at: cx.now.mono,
            deadline: cx.now.mono,
        };
        self.raises.insert(tree, raise);
        self.step(cx, tree, Step::Limit);
    }

    fn step(&mut self, cx: &mut LocalCx<'_>, tree: TreeId, step: Step) {
        let op = cx.fx.new_op();
        let Some(raise) = self.raises.get_mut(&tree) else {
            return;
        };
        raise.op = op;
        raise.step = step;
        let whom = match step {
            Step::Confirm => &raise.members,
            _ => &raise.owners,
        };
        raise.waiting = whom.iter().copied().collect();
        let most = if step == Step::Compare && !cx.topo.has_journals() {
            COMPARE_MAX
        } else {
            STEP_MAX
        };
        raise.deadline = cx.now.mono.plus(most);
        self.ask(cx, tree);
    }

    fn ask(&mut self, cx: &mut LocalCx<'_>, tree: TreeId) {
        let Some(raise) = self.raises.get_mut(&tree) else {
            return;
        };
        raise.ask_at = cx.now.mono.plus(ASK_EVERY);
        let to = raise.to;
        let ask = match raise.step {
            Step::Limit => FloorAsk::Limit,
            Step::Confirm => FloorAsk::Confirm { to },
            Step::Close => FloorAsk::Close { to },
            Step::Compare if cx.topo.has_journals() => FloorAsk::Fetch { to },
            Step::Compare => FloorAsk::Compare { to },
            Step::Raise => FloorAsk::Raise { to },
        };
        let (op, waiting) = (raise.op, raise.waiting.clone());
        for node in waiting {
            Self::send(cx, node, op, tree, FloorBody::Ask(ask));
        }
    }

    /// Handles a response to the current step.
    pub(super) fn on_step(
        &mut self,
        cx: &mut LocalCx<'_>,
        tree: TreeId,
        from: NodeId,
        floor: Hlc,
        answer: FloorAnswer,
    ) {
        let ours = cx.floors.floor(tree);
        let Some(raise) = self.raises.get_mut(&tree) else {
            return;
        };
        match (raise.step, answer) {
            (_, FloorAnswer::Refused(refusal)) => {
                self.give_up(cx, tree, refusal.name(), vec![from]);
                return;
            }
            (Step::Limit, FloorAnswer::Limit { upto }) => {
                if floor != ours {
                    self.give_up(cx, tree, "uneven", vec![from]);
                    return;
                }
                raise.to = raise.to.min(upto);
            }
            (_, FloorAnswer::Fetching) => {
                raise.fetching.insert(from);
                if raise.waiting.is_subset(&raise.fetching) {
                    raise.fetching.clear();
                    raise.deadline = cx.now.mono.plus(STEP_MAX);
                }
                return;
            }
            (Step::Limit, _)
            | (
                _,
                FloorAnswer::Limit { .. }
                | FloorAnswer::Closed { .. }
                | FloorAnswer::Promised { .. },
            ) => {
                return;
            }
            (_, FloorAnswer::Done) => {}
        }
        raise.waiting.remove(&from);
        if !raise.waiting.is_empty() {
            return;
        }
        let (step, to) = (raise.step, raise.to);
        match step {
            Step::Limit => {
                if to > ours && self.is_worth_raising(cx, tree, to) {
                    self.step(cx, tree, Step::Confirm);
                } else {
                    self.raises.remove(&tree);
                }
            }
            Step::Confirm if cx.topo.has(Mutant::FloorBeforeCloses) => {
                self.step(cx, tree, Step::Compare);
            }
            Step::Confirm => self.step(cx, tree, Step::Close),
            Step::Close => self.step(cx, tree, Step::Compare),
            Step::Compare => self.step(cx, tree, Step::Raise),
            Step::Raise => {
                self.raises.remove(&tree);
                self.held.remove(&tree);
            }
        }
    }

    fn give_up(
        &mut self,
        cx: &mut LocalCx<'_>,
        tree: TreeId,
        reason: &'static str,
        who: Vec<NodeId>,
    ) {
        if let Some(raise) = self.raises.remove(&tree) {
            self.hold(cx, tree, raise.step.name(), reason, who);
            cx.fx.event(Event::FloorGivenUp {
                partition: tree.1,
                step: raise.step.name(),
                reason,
            });
        }
    }

    /// Resends pending requests, and aborts raises that have timed out or wait for a dead node.
    pub(super) fn ask_again(&mut self, cx: &mut LocalCx<'_>) {
        let now = cx.now.mono;
        let trees: Vec<TreeId> = self.raises.keys().copied().collect();
        for tree in trees {
            let Some(raise) = self.raises.get(&tree) else {
                continue;
            };
            let waiting = raise.waiting.iter().copied();
            let dead: Vec<NodeId> = waiting.filter(|node| cx.topo.dead.contains(node)).collect();
            if !dead.is_empty() {
                self.give_up(cx, tree, "dead", dead);
            } else if raise.deadline <= now {
                let silent = raise.waiting.iter().copied().collect();
                self.give_up(cx, tree, "timeout", silent);
            } else if raise.ask_at <= now {
                self.ask(cx, tree);
            }
        }
    }
}
