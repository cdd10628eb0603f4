//! A `local` request awaits no other region while its own holds replicas in every ring.

use torc_protocol::client::{ClientError, ClientReply};
use torc_protocol::time::{MS, SECOND};
use torc_ring::{Bucket, Quorum};

use super::{Op, OpKind};
use crate::check::{Invariant, Violation};
use crate::world::{BUCKET, Place, World, bucket_of};

/// Less than the shortest round trip between regions, in microseconds.
const LOCAL_LATENCY_MAX: u64 = 19 * MS;
/// Nodes may wait for each other to apply a config for this long after one has, in microseconds.
const CONFIG_SPREAD_TIME: u64 = 2 * SECOND;

impl World {
    /// Returns whether this run has no failures or delays within a region.
    pub(crate) fn expects_local_latency(&self) -> bool {
        self.plan.regions.is_some() && (self.plan.orderly || self.clients.is_rehearsing)
    }

    pub(super) fn check_local(&mut self, at: Place, op: &Op, reply: &ClientReply) {
        let Some(placed) = self.placed_at(at).filter(|_| self.expects_local_latency()) else {
            return;
        };
        let (key, own, default): (_, _, fn(&Bucket) -> Quorum) = match &op.what {
            OpKind::Write(written) if !written.queued => {
                (written.key, written.w, |bucket| bucket.w)
            }
            OpKind::Read { key, r } if op.watched.is_none() => (*key, *r, |bucket| bucket.r),
            _ => return,
        };
        let (home, id) = (self.plan.region_of(at.node), self.nodes[at.node].member.id);
        let is_local = bucket_of(key) == BUCKET
            && self
                .settings(op, &placed, BUCKET)
                .all(|it| own.unwrap_or(default(it)) == Quorum::LOCAL);
        // The region must also have replicas in newer configs, which its other nodes may have applied already.
        let versions = (op.since.0..).map_while(|version| self.agreed.at(version));
        let configs: Vec<_> = versions
            .filter_map(|it| self.places.at(it.version))
            .collect();
        let has_replicas = configs.iter().all(|placed| {
            let sets = placed.sets(&self.record_key(key));
            placed.view.config.is_current(id) && sets.iter().all(|set| set.shape[home] > 0)
        });
        let is_excused =
            matches!(reply, ClientReply::Failed(ClientError::TooManySiblings)) || !op.was_serving;
        if !is_local || !has_replicas || is_excused {
            return;
        }
        let is_steady = self.nodes_of(home).into_iter().all(|node| {
            let this = &self.nodes[node];
            this.dormant || (this.serving && this.applied_at + CONFIG_SPREAD_TIME < op.begun)
        });
        let took = self.now - op.begun;
        // A snapshot holds writes for a round trip between the regions, and never for over a second.
        let limit = if self.plan.takes_snapshots() {
            SECOND
        } else {
            LOCAL_LATENCY_MAX
        };
        if matches!(reply, ClientReply::Failed(_)) || (is_steady && took > limit) {
            let what = format!(
                "a local request for key {key} through n{} takes {took} us: {:.100}",
                at.node,
                format!("{reply:?}")
            );
            self.fail(Violation::new(Invariant::Regional, what));
        }
        self.count(if self.wan.is_whole() {
            "local request checked"
        } else {
            "local request checked during a cut"
        });
    }
}
