//! I14: transactions and single-key requests have one serial order that respects real time.
//!
//! Each key's history is checked on its own first, with a transaction's operations as calls. Revisions then give
//! every key's order of writes, so the order across keys needs no search: it exists if the graph of all known
//! precedences has no cycle. Source: Adya, "Weak Consistency" (1999): the direct serialization graph.
//!
//! A read of an absent key names no revision. It is placed between the earliest and the latest gap that it may
//! have seen. A transaction with an unknown outcome is part of the graph through those of its puts that were read.

use std::collections::BTreeMap;

use torc_protocol::register::revision;

use super::register::{History, STRIDE};
use super::{Invariant, Violation};

/// A call, by its key and its index in that key's history.
pub type CallId = (u64, usize);

/// An event that happens at one point of the serial order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Node {
    /// A single-key call, or a transaction by its first call.
    Request(CallId),
    /// The write of a key's revision by an unknown request.
    Write(u64, u64),
    /// A tick of the clock that stamps calls.
    Tick(u64),
}

#[derive(Debug, Default)]
struct Graph {
    numbers: BTreeMap<Node, usize>,
    /// Each node, and those that precede it.
    nodes: Vec<(Node, Vec<usize>)>,
}

impl Graph {
    fn number(&mut self, node: Node) -> usize {
        *self.numbers.entry(node).or_insert_with(|| {
            self.nodes.push((node, Vec::new()));
            self.nodes.len() - 1
        })
    }

    fn order(&mut self, first: Node, second: Node) {
        if first != second {
            let (first, second) = (self.number(first), self.number(second));
            self.nodes[second].1.push(first);
        }
    }

    /// Returns the nodes of a cycle, each before the next.
    fn cycle(&self) -> Option<Vec<Node>> {
        let mut is_done = vec![false; self.nodes.len()];
        let mut is_on_path = is_done.clone();
        for root in 0..self.nodes.len() {
            let mut path = vec![(root, 0)];
            while let Some(&mut (at, ref mut next)) = path.last_mut() {
                is_on_path[at] = true;
                let earlier = self.nodes[at].1.get(*next).filter(|_| !is_done[at]);
                *next += 1;
                match earlier {
                    None => {
                        (is_done[at], is_on_path[at]) = (true, false);
                        path.pop();
                    }
                    Some(&earlier) if is_on_path[earlier] => {
                        let cycle = path.iter().skip_while(|(at, _)| *at != earlier);
                        let mut cycle: Vec<_> = cycle.map(|(at, _)| self.nodes[*at].0).collect();
                        cycle.reverse();
                        return Some(cycle);
                    }
                    Some(&earlier) => path.push((earlier, 0)),
                }
            }
        }
        None
    }

    /// Adds the order of one key's writes, and of the reads between them.
    fn add_key(&mut self, key: u64, history: &History, request: impl Fn(usize) -> Node) {
        let mut writers = BTreeMap::new();
        for (index, call) in history.calls.iter().enumerate() {
            let Some(at) = call.seen().map(revision) else {
                continue;
            };
            let put = call.number().filter(|number| number % STRIDE == 0);
            let put = put.and_then(|number| usize::try_from(number / STRIDE - 1).ok());
            let writer = writers.entry(at).or_insert(Node::Write(key, at));
            if let Some(index) = call.written().map(|_| index).or(put) {
                *writer = request(index);
            }
        }
        for (first, second) in writers.values().zip(writers.values().skip(1)) {
            self.order(*first, *second);
        }
        let gaps = history.gaps();
        for (index, call) in history.calls.iter().enumerate() {
            let (after, until) = match call.seen().map(revision) {
                Some(at) => (at, at),
                None if call.found_no_value() => gaps.bounds(call),
                None => continue,
            };
            if let Some(writer) = writers.get(&after) {
                self.order(*writer, request(index));
            }
            if let Some((_, next)) = writers.range(until + 1..).next() {
                self.order(request(index), *next);
            }
        }
    }
}

/// Checks histories that have each passed [`History::check`]. `transactions` lists the calls of each one.
///
/// # Errors
/// Names the requests of a cycle.
pub fn check(
    histories: &BTreeMap<u64, History>,
    transactions: &[Vec<CallId>],
) -> Result<(), Violation> {
    let firsts: BTreeMap<CallId, CallId> = transactions
        .iter()
        .flat_map(|calls| calls.iter().map(|&call| (call, calls[0])))
        .collect();
    let request = |call| Node::Request(firsts.get(&call).copied().unwrap_or(call));
    let mut graph = Graph::default();
    for (&key, history) in histories {
        graph.add_key(key, history, |index| request((key, index)));
        for (index, call) in history.calls.iter().enumerate() {
            graph.order(Node::Tick(call.begun), request((key, index)));
            graph.order(request((key, index)), Node::Tick(call.ended));
        }
    }
    let ticks = graph.numbers.range(Node::Tick(0)..);
    let ticks: Vec<Node> = ticks.map(|(tick, _)| *tick).collect();
    for pair in ticks.windows(2) {
        graph.order(pair[0], pair[1]);
    }
    let Some(mut cycle) = graph.cycle() else {
        return Ok(());
    };
    cycle.dedup_by(|a, b| matches!((a, b), (Node::Tick(_), Node::Tick(_))));
    let what = format!("each of these must precede the next, and the last the first: {cycle:?}");
    Err(Violation::new(Invariant::Serializable, what))
}

#[cfg(test)]
mod tests {
    use torc_protocol::hlc::Hlc;
    use torc_protocol::register::{Action, Outcome, Update};
    use torc_protocol::version::{Digest, Version};
    use torc_ring::NodeId;

    use super::*;
    use crate::check::register::{Call, Response};

    #[derive(Clone, Copy)]
    enum Op {
        /// Increments a key to this number, which is also its revision.
        Write(u64, i64),
        /// Finds this number; 0 for an absent key.
        Read(u64, i64),
    }
    use Op::{Read, Write};

    /// Checks transactions, each with the ticks of its start and end.
    fn passes(transactions: &[(u64, u64, &[Op])]) -> bool {
        let (mut histories, mut groups) = (BTreeMap::<u64, History>::new(), Vec::new());
        for &(begun, ended, ops) in transactions {
            let calls = ops.iter().map(|&op| {
                let (Read(key, number) | Write(key, number)) = op;
                let (hlc, node) = (Hlc::from_micros(number.unsigned_abs()), NodeId(0));
                let (version, hash) = (Version { hlc, node }, 0);
                let (update, response) = match op {
                    Read(_, 0) => (None, Response::Absent),
                    Read(..) => (None, Response::Value(Digest { version, hash }, number)),
                    Write(..) => (
                        Some(Update::new(Action::Increment(1))),
                        Response::Outcome(Outcome::Counted(Digest { version, hash }, number)),
                    ),
                };
                let calls = &mut histories.entry(key).or_default().calls;
                calls.push(Call {
                    begun,
                    ended,
                    update,
                    response,
                });
                (key, calls.len() - 1)
            });
            groups.push(calls.collect());
        }
        assert!(histories.values().all(|history| history.check(0).is_ok()));
        check(&histories, &groups).is_ok()
    }

    const CREATE: (u64, u64, &[Op]) = (1, 2, &[Write(0, 1), Write(1, 1)]);

    #[test]
    fn concurrent_snapshot_sees_all_or_nothing() {
        let sees = |first, second| {
            let snapshot = [Read(0, first), Read(1, second)];
            passes(&[
                CREATE,
                (3, 9, &[Write(0, 2), Write(1, 2)]),
                (4, 8, &snapshot),
            ])
        };
        assert!(sees(1, 1) && sees(2, 2));
        assert!(!sees(1, 2) && !sees(2, 1));
    }

    #[test]
    fn write_skew_is_reported() {
        let first = (3, 9, &[Write(0, 2), Read(1, 1)][..]);
        assert!(passes(&[CREATE, first, (4, 8, &[Write(1, 2), Read(0, 2)])]));
        assert!(!passes(&[
            CREATE,
            first,
            (4, 8, &[Write(1, 2), Read(0, 1)])
        ]));
        assert!(!passes(&[
            (1, 9, &[Write(0, 1), Read(1, 0)]),
            (2, 8, &[Write(1, 1), Read(0, 0)]),
        ]));
    }

    #[test]
    fn single_reads_cannot_see_half_a_transaction() {
        let both = (3, 20, &[Write(0, 2), Write(1, 2)][..]);
        let reads = |begun| {
            passes(&[
                CREATE,
                both,
                (4, 6, &[Read(0, 2)]),
                (begun, 9, &[Read(1, 1)]),
            ])
        };
        assert!(reads(5));
        assert!(!reads(7));
    }
}
