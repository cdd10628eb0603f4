//! Damaged files: a node loses a range of records, and starts again with that range as a hole.

use torc_protocol::store::StateKey;
use torc_protocol::time::MS;
use torc_ring::spans::{Span, Spans};
use torc_ring::{BucketId, Feature, Token};

use crate::check::order::Floor;
use crate::world::{BUCKET, Ev, World};

impl World {
    /// Returns the holes that a node has not refilled yet, if it has any.
    pub(crate) fn holes_of(&self, node: usize) -> Option<Spans> {
        let stored = self.nodes[node].disk.visible.states.get(&StateKey::Holes)?;
        Spans::decode(stored)
    }

    /// Returns a range around one of the clients' keys: from that key alone to the whole bucket.
    pub(crate) fn draw_span(&mut self) -> Span {
        let key = self.rng.below(self.plan.keys);
        let Token(middle) = self.record_key(key).token;
        let reach = u64::MAX >> self.rng.pick(&[0, 2, 4, 6, 10, 63]);
        Span {
            first: (BUCKET, Token(middle.saturating_sub(reach))),
            last: (BUCKET, Token(middle.saturating_add(reach))),
        }
    }

    /// Damages a node's files. Other nodes may have holes too, even in the same partition, but no key is missing on two.
    pub(crate) fn damage(&mut self, node: usize) {
        let span = self.draw_span();
        let Some(latest) = self
            .agreed
            .latest()
            .filter(|it| it.supports(Feature::Healing))
        else {
            return;
        };
        let is_intact_there = |at: usize| {
            let other = &self.nodes[at];
            let listed = latest.extensions.holes.of(other.member.id).cloned();
            let mut holes = self.holes_of(at).into_iter().chain(listed);
            !other.disk.lost_any
                && !latest.recovers_all(other.member.id)
                && !holes.any(|it| it.touches(span))
        };
        if !self.nodes[node].is_up()
            || self.nodes[node].latest().is_none()
            || !(0..self.nodes.len()).all(|at| at == node || is_intact_there(at))
            || !self.may_recover(node)
        {
            return;
        }
        if latest
            .recovering
            .iter()
            .any(|&it| it != self.nodes[node].member.id)
        {
            self.count("rare: holes on two nodes");
        }
        self.make_hole(node, span);
    }

    /// Stops a node, removes the records that a healing would not have copied, and starts it again.
    pub(crate) fn make_hole(&mut self, node: usize, span: Span) {
        self.count("fault: damaged files");
        self.note(format_args!("n{node} has lost {span:?}"));
        self.crash(node);
        let mut holes = self.holes_of(node).unwrap_or_default();
        holes.insert(span);
        // Some records of a hole can be read singly.
        let (rng, survivors) = (&mut self.rng, self.now % 2 * 500);
        let is_lost = |place: (BucketId, Token)| {
            (span.first..=span.last).contains(&place) && !rng.chance(survivors)
        };
        self.nodes[node].disk.lose_records(&holes, is_lost);
        self.nodes[node].disk.unreported = Some(span);
        self.cut_at = Some(self.now);
        self.forget_fallback_writes();
        self.clients.forget(Floor::forget_one);
        let down = self.rng.tailed(200 * MS);
        self.schedule(down, Ev::Restart { node });
    }
}
