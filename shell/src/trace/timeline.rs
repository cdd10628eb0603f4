//! Assembles the events of a request's operations into the steps of its trace.

use std::collections::BTreeSet;

use torc_client::api::{Trace, TraceStep};
use torc_protocol::io::trace::{Action, Call, CallResult, ReplicaState, TraceEvent};
use torc_protocol::version::Version;
use torc_ring::{NodeId, PartitionId};

/// Maximum number of operations in a trace. The shards bound the calls of each.
const OPS_MAX: usize = 8;

/// The events so far. Times are in microseconds since the request arrived.
#[derive(Debug, Default)]
pub(super) struct Timeline {
    ops: Vec<Op>,
    /// In the order of their start times.
    entries: Vec<(u64, Entry)>,
    running: usize,
    omitted: usize,
}

#[derive(Debug, Default)]
struct Op {
    partition: Option<PartitionId>,
    replicas: Vec<NodeId>,
    /// Each call, with the time and the content of its response.
    calls: Vec<(Call, Option<(u64, CallResult)>)>,
}

#[derive(Debug)]
enum Entry {
    Call { op: usize, number: usize },
    Dead(NodeId),
    Mark(Box<TraceStep>),
}

impl Timeline {
    /// Returns the index of a new operation, unless there are too many.
    pub(super) fn begin_op(&mut self) -> Option<usize> {
        if self.ops.len() == OPS_MAX {
            self.omitted += 1;
            return None;
        }
        self.running += 1;
        self.ops.push(Op::default());
        Some(self.ops.len() - 1)
    }

    pub(super) fn has_ended(&self) -> bool {
        self.running == 0
    }

    pub(super) fn mark(&mut self, now: u64, action: &str, result: &str, failed: bool) {
        let step = moment(now, action, result, failed);
        self.entries.push((now, Entry::Mark(Box::new(step))));
    }

    pub(super) fn on_event(&mut self, now: u64, index: usize, event: TraceEvent) {
        let op = &mut self.ops[index];
        match event {
            TraceEvent::Located {
                partition,
                replicas,
                dead,
            } => {
                (op.partition, op.replicas) = (Some(partition), replicas);
                self.entries
                    .extend(dead.into_iter().map(|node| (now, Entry::Dead(node))));
            }
            TraceEvent::Called(call) => {
                let number = op.calls.len();
                self.entries.push((now, Entry::Call { op: index, number }));
                op.calls.push((call, None));
            }
            TraceEvent::Responded(number, result) => op.calls[number].1 = Some((now, result)),
            TraceEvent::Omitted => self.omitted += 1,
            TraceEvent::Quorum(required) => {
                let result = op.describe_quorum(required);
                self.mark(now, "quorum", &result, false);
            }
            TraceEvent::NoQuorum => self.mark(now, "quorum", "not reached", true),
            TraceEvent::Ended => self.running -= 1,
        }
    }

    pub(super) fn render(&self, name: impl Fn(NodeId) -> String) -> Trace {
        let mut trace = Trace::default();
        if let Some(op) = self.ops.iter().find(|op| op.partition.is_some()) {
            trace.partition = op.partition.map(|it| it.0);
            trace.replicas = op.replicas.iter().copied().map(&name).collect();
        }
        for (start, entry) in &self.entries {
            trace.steps.push(match entry {
                Entry::Mark(step) => (**step).clone(),
                Entry::Dead(node) => {
                    let mut calls = self.ops.iter().flat_map(|op| &op.calls);
                    let action = if calls.any(|(call, _)| call.node == *node) {
                        "suspect"
                    } else {
                        "skip"
                    };
                    let mut step = moment(*start, action, "down", true);
                    step.node = Some(name(*node));
                    step
                }
                Entry::Call { op, number } => self.ops[*op].step(*start, *number, &name),
            });
        }
        trace.omitted = self.omitted;
        trace
    }
}

impl Op {
    /// Counts the replicas that have responded so far. Of a remote proposer's round, only `required` is known.
    fn describe_quorum(&self, required: u8) -> String {
        if self.replicas.is_empty() {
            return "reached".to_owned();
        }
        let (mut replicas, mut fallbacks) = (BTreeSet::new(), BTreeSet::new());
        for (call, response) in &self.calls {
            match (call.action, response) {
                (_, None | Some((_, CallResult::Failed(_))))
                | (Action::Probe | Action::Prepare | Action::Forward, _) => {}
                (Action::Hint, _) => _ = fallbacks.insert(call.node),
                _ => _ = replicas.insert(call.node),
            }
        }
        let (count, all) = (replicas.len(), self.replicas.len());
        match fallbacks.len() {
            0 => format!("{} of {all} replicas", count.max(required.into())),
            1 => format!("{count} of {all} replicas and 1 fallback"),
            more => format!("{count} of {all} replicas and {more} fallbacks"),
        }
    }

    fn step(&self, start: u64, number: usize, name: impl Fn(NodeId) -> String) -> TraceStep {
        let (call, response) = self.calls[number];
        // One response serves all copies of a request that was sent again.
        let response = response.or_else(|| {
            let key = |it: Call| (it.action, it.node, it.target);
            let copies = self.calls[..number]
                .iter()
                .filter(|it| key(it.0) == key(call));
            let (end, _) = copies.filter_map(|it| it.1).find(|(end, _)| *end > start)?;
            Some((end, CallResult::Done("sent again", None)))
        });
        let (result, version, failed) = match response.map(|(_, result)| result) {
            None => ("no response", None, false),
            Some(CallResult::State(None)) => ("absent", None, false),
            Some(CallResult::State(Some(it))) => {
                let mut equal = self.states().filter(|other| other.version == it.version);
                let version = equal.find_map(|other| other.value_version);
                (self.describe_state(it), version, false)
            }
            Some(CallResult::Done(result, version)) => (result, version, false),
            Some(CallResult::Failed(reason)) => (reason, None, true),
        };
        let mut step = moment(start, call.action.name(), result, failed);
        step.node = Some(name(call.node));
        step.target = call.target.map(name);
        step.hedge = call.is_hedge;
        step.end_us = response.map(|(end, _)| end);
        step.version = version.map(version_text);
        step
    }

    fn states(&self) -> impl Iterator<Item = ReplicaState> + Clone {
        self.calls
            .iter()
            .filter_map(|(_, response)| match response {
                Some((_, CallResult::State(state))) => *state,
                _ => None,
            })
    }

    /// Compares a replica's state with the others that were read.
    fn describe_state(&self, state: ReplicaState) -> &'static str {
        let states = self.states();
        let mut equal = states.clone().filter(|it| it.version == state.version);
        if states.clone().any(|it| it.version > state.version) {
            "stale"
        } else if equal.clone().any(|it| it.hash != state.hash) {
            "differs"
        } else if equal.any(|it| it.is_deletion) {
            "deleted"
        } else {
            "found"
        }
    }
}

fn moment(at: u64, action: &str, result: &str, failed: bool) -> TraceStep {
    let mut step = TraceStep::default();
    (step.action, step.result) = (action.to_owned(), result.to_owned());
    (step.start_us, step.end_us, step.failed) = (at, Some(at), failed);
    step
}

/// Returns the start of the version's ETag. The rest is a hash of the value, which a trace must not reveal.
fn version_text(version: Version) -> String {
    format!("{:016x}-{:016x}", version.hlc.0, version.node.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resend_lacks_a_response_only_if_its_node_stayed_silent() {
        let mut timeline = Timeline::default();
        let op = timeline.begin_op().expect("room");
        for (now, node) in [(1, 1), (1, 2), (5, 1), (5, 2)] {
            let call = Call {
                action: Action::Write,
                node: NodeId(node),
                target: None,
                is_hedge: false,
            };
            timeline.on_event(now, op, TraceEvent::Called(call));
        }
        timeline.on_event(
            9,
            op,
            TraceEvent::Responded(0, CallResult::Done("stored", None)),
        );
        let steps = timeline.render(|_| String::new()).steps;
        let results: Vec<_> = steps.iter().map(|it| it.result.as_str()).collect();
        assert_eq!(
            results,
            ["stored", "no response", "sent again", "no response"]
        );
    }
}
