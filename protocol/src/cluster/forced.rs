//! Forced recovery: decides the next config without a majority, at an operator's request.
//!
//! Invariants:
//! - The kept members are exactly the reachable ones, and all have the same newest config.
//! - The kept member with the lowest id decides. It stores the first forced config that it receives and the
//!   others fetch it from there, so concurrent requests cannot split the survivors.
//!
//! Undecided votes are discarded: completing one could remove a survivor along with the last replica.

use std::collections::{BTreeMap, BTreeSet};

use torc_ring::revisions::{RECOVERY_BUMP, REVISION_FLOOR_MAX};
use torc_ring::{ClusterVersion, Config, Member, NodeId};

use super::admin::ALIVE;
use super::{Cluster, Phase};
use crate::io::admin::{AdminError, AdminId, AdminReply, RecoveryRefusal, RecoveryRequest};
use crate::types::time::Now;

impl Cluster {
    pub(super) fn force_recovery(
        &mut self,
        id: AdminId,
        request: &RecoveryRequest,
        now: Now,
    ) -> Result<(), AdminError> {
        let running = matches!(self.phase, Phase::Checking(_) | Phase::Serving);
        let latest = self
            .latest()
            .filter(|_| running)
            .cloned()
            .ok_or(AdminError::NotServing)?;
        let has_majority = self.reaches_majority(&latest, now);
        // A recovery cannot be aborted. If a kept member dies during one, a second one excludes it too.
        if has_majority && !latest.is_forced() {
            return Err(RecoveryRefusal::MajorityReachable.into());
        }
        let mut forced = latest.force_recovery(&request.keep, now.wall.0)?;
        self.bump_revisions(&mut forced, request.bump_revision, now)?;
        self.check_survivors(&latest, &request.keep, &request.supported, now)?;
        if request.commit.is_none() {
            let joint = Box::new(forced);
            self.reply(
                id,
                Ok(AdminReply::Planned {
                    present: latest,
                    joint,
                }),
            );
            return Ok(());
        }
        super::admin::is_still(request.commit, &latest)?;
        if has_majority {
            return self.commit_wish(id, (latest, forced), now);
        }
        self.publish_to(*request.keep.first().unwrap_or(&self.node), &forced);
        self.await_decision(id, latest, forced.into(), now);
        Ok(())
    }

    /// Raises the revision floors of `forced`, which already include the minimum bump over this node's time.
    fn bump_revisions(
        &self,
        forced: &mut Config,
        bump: u64,
        now: Now,
    ) -> Result<(), RecoveryRefusal> {
        let floors = &mut forced.extensions.revision_floors;
        // Revisions follow the members' clocks, which may have been ahead of this one.
        let reached = self.clock.bound().max(self.peers.highest_bound());
        floors.bump(reached.micros().saturating_sub(self.ordering_time(now).0));
        let most = RECOVERY_BUMP + (REVISION_FLOOR_MAX - floors.of_all());
        if bump > most {
            return Err(RecoveryRefusal::BumpTooLarge { most });
        }
        floors.bump(bump.saturating_sub(RECOVERY_BUMP));
        Ok(())
    }

    pub(super) fn reaches_majority(&self, config: &Config, now: Now) -> bool {
        let alive = config.voters().filter(|m| self.is_alive(m.id, now));
        2 * alive.count() > config.voters().count()
    }

    fn check_survivors(
        &self,
        latest: &Config,
        keep: &BTreeSet<NodeId>,
        supported: &BTreeMap<NodeId, ClusterVersion>,
        now: Now,
    ) -> Result<(), RecoveryRefusal> {
        let check = |member: &Member| {
            let (id, name) = (member.id, member.name.clone());
            match (
                keep.contains(&id),
                self.is_alive(id, now),
                supported.get(&id),
            ) {
                (false, true, _) => Err(RecoveryRefusal::StillRunning { name }),
                (false, false, _) => Ok(()),
                _ if id == self.node => Ok(()),
                (true, false, _) | (true, true, None) => Err(RecoveryRefusal::Unreachable { name }),
                (true, true, Some(&newest)) if newest < ClusterVersion::LATEST => {
                    Err(RecoveryRefusal::OldBinary { name })
                }
                _ if self.peers.decided(id) != latest.version => Err(RecoveryRefusal::Unsettled),
                _ => Ok(()),
            }
        };
        if !latest.is_current(self.node) {
            return Err(RecoveryRefusal::NotMember);
        }
        latest.voters().try_for_each(check)?;
        // Silence means nothing until this node has listened for a while.
        let listened = now.mono.since(self.started) > ALIVE;
        if listened && self.configs.is_settled() {
            Ok(())
        } else {
            Err(RecoveryRefusal::Unsettled)
        }
    }
}
