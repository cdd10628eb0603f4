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

use super::{Handler, check_version, respond};
use crate::cluster::context::{ALIVE, Phase};
use crate::io::admin::{AdminError, AdminId, AdminReply, RecoveryRefusal, RecoveryRequest};

impl Handler<'_> {
    pub(super) fn force_recovery(
        &mut self,
        id: AdminId,
        request: &RecoveryRequest,
    ) -> Result<(), AdminError> {
        let running = matches!(self.cx.phase, Phase::Checking | Phase::Serving);
        let latest = self
            .cx
            .latest()
            .filter(|_| running)
            .cloned()
            .ok_or(AdminError::NotServing)?;
        let has_majority = self.cx.reaches_majority(&latest);
        // A recovery cannot be aborted. If a kept member dies during one, a second one excludes it too.
        if has_majority && !latest.is_forced() {
            return Err(RecoveryRefusal::MajorityReachable.into());
        }
        let mut forced = latest.force_recovery(&request.keep, self.cx.now.wall.0)?;
        self.bump_revisions(&mut forced, request.bump_revision)?;
        self.check_survivors(&latest, &request.keep, &request.supported)?;
        if request.commit.is_none() {
            let joint = Box::new(forced);
            respond(
                self.cx,
                id,
                Ok(AdminReply::Planned {
                    present: latest,
                    joint,
                }),
            );
            return Ok(());
        }
        check_version(request.commit, &latest)?;
        if has_majority {
            return self.propose_for(id, latest, forced);
        }
        self.cx
            .publish_to(*request.keep.first().unwrap_or(&self.cx.node), &forced);
        self.await_decision(id, latest, forced.into());
        Ok(())
    }

    /// Raises the revision floors of `forced`, which already include the minimum bump over this node's time.
    fn bump_revisions(&self, forced: &mut Config, bump: u64) -> Result<(), RecoveryRefusal> {
        let floors = &mut forced.extensions.revision_floors;
        // Revisions follow the members' clocks, which may have been ahead of this one.
        let reached = self.cx.highest_bound();
        floors.bump(
            reached
                .micros()
                .saturating_sub(self.cx.ordering_time(self.cx.now).0),
        );
        let most = RECOVERY_BUMP + (REVISION_FLOOR_MAX - floors.of_all());
        if bump > most {
            return Err(RecoveryRefusal::BumpTooLarge { most });
        }
        floors.bump(bump.saturating_sub(RECOVERY_BUMP));
        Ok(())
    }

    fn check_survivors(
        &self,
        latest: &Config,
        keep: &BTreeSet<NodeId>,
        supported: &BTreeMap<NodeId, ClusterVersion>,
    ) -> Result<(), RecoveryRefusal> {
        let check = |member: &Member| {
            let (id, name) = (member.id, member.name.clone());
            match (keep.contains(&id), self.cx.is_alive(id), supported.get(&id)) {
                (false, true, _) => Err(RecoveryRefusal::StillRunning { name }),
                (false, false, _) => Ok(()),
                _ if id == self.cx.node => Ok(()),
                (true, false, _) | (true, true, None) => Err(RecoveryRefusal::Unreachable { name }),
                (true, true, Some(&newest)) if newest < ClusterVersion::LATEST => {
                    Err(RecoveryRefusal::OldBinary { name })
                }
                _ if self.cx.peers.decided(id) != latest.version => Err(RecoveryRefusal::Unsettled),
                _ => Ok(()),
            }
        };
        if !latest.is_current(self.cx.node) {
            return Err(RecoveryRefusal::NotMember);
        }
        latest.voters().try_for_each(check)?;
        // Silence means nothing until this node has listened for a while.
        let listened = self.cx.now.mono.since(self.admin.started) > ALIVE;
        if listened && self.cx.configs.is_settled() {
            Ok(())
        } else {
            Err(RecoveryRefusal::Unsettled)
        }
    }
}
