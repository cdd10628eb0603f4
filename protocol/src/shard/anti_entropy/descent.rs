//! Finds the differences between two replicas by descending through their cached Merkle trees. Only a cluster that has
//! not finalized [`torc_ring::Feature::LargeNodes`] does this.

use std::collections::BTreeMap;

use torc_ring::BucketId;

use super::SessionCx;
use super::ranges::ranges;
use super::session::{Flow, Session, Stage};
use crate::shard::local::trees::Ended;
use crate::types::merkle::Span;
use crate::wire::sync::{Root, SyncAsk};

/// Tree levels descended per request.
const LEVELS: u8 = 5;

/// The position of a descent through a tree.
#[derive(Debug)]
pub(super) struct Descent {
    bucket: BucketId,
    /// The maximum depth that both trees have.
    deepest: u8,
    /// The level that is being compared, and its nodes.
    level: u8,
    nodes: Vec<u16>,
}

impl Session {
    pub(super) fn refresh_trees(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        let mut missing = BTreeMap::new();
        for &bucket in &self.compared {
            if let Some(round) = cx
                .shared
                .refresher
                .refresh(cx.local, (bucket, self.partition))
            {
                missing.insert(bucket, round);
            }
        }
        self.stage = Stage::Trees(missing);
        self.compare_roots(cx)
    }

    /// Starts the comparison if all local trees are refreshed.
    fn compare_roots(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        match &self.stage {
            Stage::Trees(_) if self.compared.is_empty() => self.next_bucket(cx),
            Stage::Trees(missing) if missing.is_empty() => {
                self.stage = Stage::Roots;
                let buckets = self.compared.clone();
                self.ask(cx, SyncAsk::Roots { buckets })
            }
            _ => Flow::Going,
        }
    }

    /// Handles a finished refresh of a local tree.
    pub(super) fn on_tree(&mut self, cx: &mut SessionCx<'_, '_>, ended: &Ended) -> Flow {
        let Stage::Trees(missing) = &mut self.stage else {
            return Flow::Going;
        };
        let awaited = ended.id.1 == self.partition
            && missing
                .get(&ended.id.0)
                .is_some_and(|&round| round <= ended.round);
        if !awaited {
            return Flow::Going;
        }
        if !ended.ok {
            return Flow::Failed("storage");
        }
        missing.remove(&ended.id.0);
        self.compare_roots(cx)
    }

    pub(super) fn on_roots(&mut self, cx: &mut SessionCx<'_, '_>, roots: &[Root]) -> Flow {
        if roots.len() != self.compared.len() {
            return Flow::Failed("peer");
        }
        for (bucket, theirs) in self.compared.clone().into_iter().zip(roots) {
            let Some(ours) = cx.root((bucket, self.partition)) else {
                return Flow::Failed("tree");
            };
            if let Err(reason) = self.check_source(cx, bucket, theirs.floor, theirs.whole) {
                return Flow::Failed(reason);
            }
            if ours.sum != theirs.sum {
                self.todo.push_back((bucket, Some(*theirs)));
            }
        }
        self.next_bucket(cx)
    }

    pub(super) fn next_bucket(&mut self, cx: &mut SessionCx<'_, '_>) -> Flow {
        let Some((bucket, theirs)) = self.todo.pop_front() else {
            return self.close(cx);
        };
        let Some(theirs) = theirs else {
            return self.take_all(cx, bucket, true, None);
        };
        let Some(ours) = cx.local.trees.root((bucket, self.partition)) else {
            return Flow::Failed("tree");
        };
        if ours.keys == 0 && cx.local.trees.is_fresh((bucket, self.partition)) {
            return self.take_all(cx, bucket, false, None);
        }
        self.descend(
            cx,
            Descent {
                bucket,
                deepest: ours.depth.min(theirs.depth),
                level: 0,
                nodes: vec![0],
            },
        )
    }

    /// Requests the children of the differing nodes, or compares keys if those nodes are leaves.
    fn descend(&mut self, cx: &mut SessionCx<'_, '_>, differing: Descent) -> Flow {
        let Descent {
            bucket,
            deepest,
            level,
            nodes,
        } = differing;
        if nodes.is_empty() {
            return self.next_bucket(cx);
        }
        if level >= deepest {
            let span = Span {
                partition: self.partition,
                bits: cx.local.topo.partition_bits(),
            };
            let ranges = ranges(span, level, &nodes);
            self.stage = Stage::Diff(self.new_diff(cx, bucket, ranges));
            return self.go_on(cx);
        }
        let next = (level + LEVELS).min(deepest);
        let width = 1_u16 << (next - level);
        let children: Vec<u16> = nodes
            .iter()
            .flat_map(|&node| node * width..(node + 1) * width)
            .collect();
        self.stage = Stage::Sums(Descent {
            bucket,
            deepest,
            level: next,
            nodes: children.clone(),
        });
        self.ask(
            cx,
            SyncAsk::Sums {
                bucket,
                depth: next,
                nodes: children,
            },
        )
    }

    pub(super) fn on_sums(&mut self, cx: &mut SessionCx<'_, '_>, depth: u8, sums: &[u128]) -> Flow {
        let Stage::Sums(descent) = &mut self.stage else {
            return Flow::Failed("peer");
        };
        let id = (descent.bucket, self.partition);
        if depth < descent.level || sums.len() != descent.nodes.len() {
            return Flow::Failed("tree");
        }
        let mut differing = Vec::new();
        for (&node, &theirs) in descent.nodes.iter().zip(sums) {
            match cx.local.trees.sum(id, descent.level, usize::from(node)) {
                None => return Flow::Failed("tree"),
                Some(ours) if ours != theirs => differing.push(node),
                Some(_) => {}
            }
        }
        let next = Descent {
            nodes: differing,
            ..*descent
        };
        self.descend(cx, next)
    }
}
