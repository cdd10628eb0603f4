//! Admin requests: planned and validated here, executed by [`super::vote`] and [`super::drive`].
//!
//! Invariants:
//! - A commit succeeds only once a majority of the members that decided it has stored the decision.
//!   After a timeout its outcome is reported as *unknown*.
//! - A client's change is authorized by the config that it follows. If this node has missed a newer config,
//!   such as a revocation, that one takes the change's version, and a retry is checked against it.

use std::collections::BTreeMap;
use std::sync::Arc;

use torc_ring::change::{StageError, stage};
use torc_ring::{ChangeEnd, Config, ConfigVersion, Member, NodeId, RingChange};

use super::Cluster;
use crate::io::admin::{
    AdminError, AdminId, AdminReply, AdminRequest, ChangePhase, NodeStatus, RecoveryRefusal, Role,
    Status,
};
use crate::io::cluster::ClusterOutput;
use crate::types::time::{MS, Mono, Now, SECOND};

/// Maximum number of pending requests.
const PENDING_MAX: usize = 64;
/// Timeout after which a commit's outcome is reported as unknown, in microseconds.
const COMMIT_WAIT: u64 = 10 * SECOND;
/// Time that a status request waits for progress reports, in microseconds.
const STATUS_WAIT: u64 = 300 * MS;
/// Time for which a join request is remembered, in microseconds.
const WAITING_AGE_MAX: u64 = 30 * SECOND;
/// A node counts as alive this long after its last message, in microseconds.
pub(super) const ALIVE: u64 = 5 * SECOND;

#[derive(Debug, Default)]
pub(super) struct Admin {
    commits: Vec<Commit>,
    statuses: Vec<(AdminId, Mono)>,
    waiting: BTreeMap<NodeId, (Member, Mono)>,
}

/// A pending commit request.
#[derive(Debug)]
struct Commit {
    id: AdminId,
    base: Arc<Config>,
    wish: Arc<Config>,
    decided: bool,
    until: Mono,
}

impl Admin {
    pub(super) fn deadline(&self) -> Option<Mono> {
        let commits = self.commits.iter().map(|commit| commit.until);
        let statuses = self.statuses.iter().map(|(_, at)| *at);
        commits.chain(statuses).min()
    }

    pub(super) fn leads(&self, config: &Config) -> bool {
        self.commits.iter().any(|commit| *commit.wish == *config)
    }
}

impl Cluster {
    pub(super) fn on_admin(&mut self, id: AdminId, request: AdminRequest, now: Now) {
        if let Err(error) = self.admin(id, request, now) {
            self.reply(id, Err(error));
        }
    }

    pub(super) fn reply(&mut self, id: AdminId, reply: Result<AdminReply, AdminError>) {
        self.out.push_back(ClusterOutput::AdminReply(id, reply));
    }

    fn admin(&mut self, id: AdminId, request: AdminRequest, now: Now) -> Result<(), AdminError> {
        if let AdminRequest::OnBehalf(credential, request) = request {
            let auth = &self.latest().ok_or(AdminError::NotServing)?.extensions.auth;
            auth.authorize_admin(credential, now.wall.0 / MS)?;
            return self.admin(id, *request, now);
        }
        let waiting = self.admin.commits.len() + self.admin.statuses.len();
        if waiting >= PENDING_MAX {
            return Err(AdminError::TooMany);
        }
        if matches!(request, AdminRequest::Status) {
            return self.admin_status(id, now);
        }
        if let AdminRequest::Recover(request) = &request {
            return self.force_recovery(id, request, now);
        }
        let latest = self.deciding()?;
        match request {
            AdminRequest::Status | AdminRequest::Recover(_) | AdminRequest::OnBehalf(..) => {
                unreachable!("handled above")
            }
            AdminRequest::Plan(changes) => {
                let joint = self.staged(&latest, &changes, now)?;
                let reply = AdminReply::Planned {
                    present: latest,
                    joint: Box::new(joint),
                };
                self.reply(id, Ok(reply));
                Ok(())
            }
            AdminRequest::Commit { changes, version } => {
                is_still(version, &latest)?;
                let joint = self.staged(&latest, &changes, now)?;
                self.commit_wish(id, (latest, joint), now)
            }
            AdminRequest::Abort if latest.is_forced() => Err(RecoveryRefusal::CannotAbort.into()),
            AdminRequest::Abort => {
                let back = latest
                    .aborted(ChangeEnd::Aborted)
                    .ok_or(AdminError::NothingToAbort)?;
                if !self.may_abort(&latest, now) {
                    return Err(AdminError::Busy(Box::new(self.status(&latest, now))));
                }
                // An abort may race with a switch that this node proposed; only one is decided.
                self.withdraw_all();
                self.commit_wish(id, (latest, back), now)
            }
            AdminRequest::SetExtensions {
                version,
                extensions,
            } => {
                is_still(Some(version), &latest)?;
                latest.extensions.check_change(&extensions)?;
                let mut next = latest.with_extensions(*extensions);
                if next.extensions.revision_floors != latest.extensions.revision_floors {
                    // Fences off proposers that still use the old floors.
                    next.ring_version.0 = next.version.0;
                }
                self.commit_wish(id, (latest, next), now)
            }
            AdminRequest::Finalize { supported } => {
                let next = self.finalized(&latest, &supported, now)?;
                self.commit_wish(id, (latest, next), now)
            }
            AdminRequest::Bucket(change) => {
                let next = self.with_bucket(&latest, change, now)?;
                self.commit_wish(id, (latest, next), now)
            }
        }
    }

    /// The newest config, when this node may propose what follows it.
    fn deciding(&self) -> Result<Arc<Config>, AdminError> {
        if !self.is_serving() {
            return Err(AdminError::NotServing);
        }
        let latest = self.acting().ok_or(AdminError::NotMember)?;
        if self.clock_trusted() {
            Ok(latest)
        } else {
            Err(AdminError::ClockDrift)
        }
    }

    pub(super) fn staged(
        &mut self,
        latest: &Arc<Config>,
        changes: &[RingChange],
        now: Now,
    ) -> Result<Config, AdminError> {
        for change in changes {
            if let RingChange::Remove { node } | RingChange::Replace { dead: node, .. } = change
                && self.is_alive(*node, now)
            {
                return Err(AdminError::Alive { node: *node });
            }
        }
        let waiting = self.waiting(now);
        match stage(latest, changes, &waiting) {
            Err(StageError::Running) => Err(AdminError::Busy(Box::new(self.status(latest, now)))),
            staged => Ok(staged?),
        }
    }

    /// Whether the member was heard from recently.
    pub(super) fn is_alive(&self, node: NodeId, now: Now) -> bool {
        node == self.node || self.peers.heard_within(node, ALIVE, now.mono)
    }

    /// Proposes `wish`, and responds to request `id` once the outcome is known.
    pub(super) fn commit_wish(
        &mut self,
        id: AdminId,
        (base, wish): (Arc<Config>, Config),
        now: Now,
    ) -> Result<(), AdminError> {
        wish.validate()?;
        // The ring change must be able to complete, so quorums must also fit the target n.
        wish.switched().map_or(Ok(()), |next| next.validate())?;
        let wish = Arc::new(wish);
        if self.votes.is_proposing() || !self.propose(Arc::clone(&wish), now) {
            return Err(AdminError::Busy(Box::new(self.status(&base, now))));
        }
        self.await_decision(id, base, wish, now);
        Ok(())
    }

    /// Answers request `id` once the version after `base` is decided, or at the timeout.
    pub(super) fn await_decision(
        &mut self,
        id: AdminId,
        base: Arc<Config>,
        wish: Arc<Config>,
        now: Now,
    ) {
        assert!(
            base.version == self.configs.latest_version() && wish.version.0 == base.version.0 + 1,
            "a change follows the config that authorized it"
        );
        self.admin.commits.push(Commit {
            id,
            base,
            wish,
            decided: false,
            until: now.mono.plus(COMMIT_WAIT),
        });
    }

    /// Marks the commits that proposed `config` as decided, and fails those that lost to it.
    pub(super) fn admin_decided(&mut self, config: &Config) {
        let mut over = Vec::new();
        for commit in &mut self.admin.commits {
            if *commit.wish == *config {
                commit.decided = true;
            } else if commit.wish.version == config.version && !commit.decided {
                over.push(commit.id);
            }
        }
        self.admin
            .commits
            .retain(|commit| !over.contains(&commit.id));
        for id in over {
            let version = config.version;
            self.reply(id, Err(AdminError::Overtaken { version }));
        }
    }

    /// Completes a no-op `wish`: a majority has confirmed that `present` is the newest config.
    pub(super) fn admin_confirmed(&mut self, wish: &Config, present: &Config) {
        let commits = std::mem::take(&mut self.admin.commits).into_iter();
        let (done, rest) = commits.partition(|commit| *commit.wish == *wish);
        self.admin.commits = rest;
        let (version, ring) = (present.version, present.ring_version);
        for commit in done {
            self.reply(commit.id, Ok(AdminReply::Committed { version, ring }));
        }
    }

    pub(super) fn tick_admin(&mut self, now: Now) {
        if self.admin.commits.is_empty() && self.admin.statuses.is_empty() {
            return;
        }
        let (node, peers) = (self.node, &self.peers);
        let mine = self.configs.latest_version();
        let is_stored = |commit: &Commit| {
            let version = commit.wish.version;
            let knows = |id: NodeId| {
                let known = if id == node { mine } else { peers.decided(id) };
                known >= version
            };
            let voters = || {
                commit
                    .base
                    .voters()
                    .filter(|m| !commit.wish.is_excluded(m.id))
            };
            commit.decided && voters().filter(|m| knows(m.id)).count() > voters().count() / 2
        };
        let (done, rest): (Vec<Commit>, Vec<Commit>) = std::mem::take(&mut self.admin.commits)
            .into_iter()
            .partition(|commit| is_stored(commit) || commit.until <= now.mono);
        let replies: Vec<_> = done
            .iter()
            .map(|commit| {
                let (version, ring) = (commit.wish.version, commit.wish.ring_version);
                let reply = if is_stored(commit) {
                    Ok(AdminReply::Committed { version, ring })
                } else {
                    Err(AdminError::Unknown { version })
                };
                (commit.id, reply)
            })
            .collect();
        self.admin.commits = rest;
        for (id, reply) in replies {
            self.reply(id, reply);
        }
        let due: Vec<AdminId> = self
            .admin
            .statuses
            .iter()
            .filter(|(_, at)| *at <= now.mono)
            .map(|(id, _)| *id)
            .collect();
        self.admin.statuses.retain(|(id, _)| !due.contains(id));
        for id in due {
            if let Some(latest) = self.configs.latest().cloned() {
                let status = self.status(&latest, now);
                self.reply(id, Ok(AdminReply::Status(Box::new(status))));
            }
        }
    }

    fn admin_status(&mut self, id: AdminId, now: Now) -> Result<(), AdminError> {
        let latest = self
            .configs
            .latest()
            .cloned()
            .ok_or(AdminError::NotServing)?;
        if self.watch_progress(now) {
            self.admin.statuses.push((id, now.mono.plus(STATUS_WAIT)));
        } else {
            let status = self.status(&latest, now);
            self.reply(id, Ok(AdminReply::Status(Box::new(status))));
        }
        Ok(())
    }

    pub(super) fn status(&self, latest: &Arc<Config>, now: Now) -> Status {
        let mut members: Vec<&Member> = latest.all_members().collect();
        members.sort_by_key(|member| member.id);
        let phase = match (&latest.target, self.votes.is_proposing()) {
            (Some(_), true) if self.is_complete(latest) => ChangePhase::Switching,
            (Some(_), _) => ChangePhase::Joint,
            (None, true) => ChangePhase::Proposing,
            (None, false) => ChangePhase::Idle,
        };
        let nodes = members.into_iter().map(|member| {
            let own = member.id == self.node;
            NodeStatus {
                member: member.clone(),
                role: role(latest, member.id),
                silent_us: if own {
                    Some(0)
                } else {
                    self.peers.heard_at(member.id).map(|at| now.mono.since(at))
                },
                version: if own {
                    self.configs.latest_version()
                } else {
                    self.peers.decided(member.id)
                },
                progress: self.drive.told(member.id),
            }
        });
        Status {
            phase,
            nodes: nodes.collect(),
            last: latest.last_change,
            waiting: self
                .admin
                .waiting
                .values()
                .filter(|(member, at)| is_waiting(latest, member, *at, now))
                .map(|(member, _)| member.clone())
                .collect(),
            config: Arc::clone(latest),
        }
    }

    /// Records a join request.
    pub(super) fn note_waiting(&mut self, member: &Member, now: Now) {
        self.forget_waiting(now);
        if self.admin.waiting.len() < PENDING_MAX || self.admin.waiting.contains_key(&member.id) {
            let entry = (member.clone(), now.mono);
            self.admin.waiting.insert(member.id, entry);
        }
    }

    /// Drops expired join requests.
    fn forget_waiting(&mut self, now: Now) {
        let fresh = |at: Mono| now.mono.since(at) <= WAITING_AGE_MAX;
        self.admin.waiting.retain(|_, (_, at)| fresh(*at));
    }

    fn waiting(&mut self, now: Now) -> BTreeMap<NodeId, Member> {
        self.forget_waiting(now);
        let waiting = self.admin.waiting.iter();
        waiting
            .map(|(id, (member, _))| (*id, member.clone()))
            .collect()
    }
}

/// Rejects a request that was based on a config version other than the latest.
pub(super) fn is_still(version: Option<ConfigVersion>, latest: &Config) -> Result<(), AdminError> {
    let now = latest.version;
    match version {
        Some(planned) if planned != now => Err(AdminError::Moved { planned, now }),
        _ => Ok(()),
    }
}

/// Whether a join request made at `asked_at` is still pending.
fn is_waiting(config: &Config, member: &Member, asked_at: Mono, now: Now) -> bool {
    now.mono.since(asked_at) <= WAITING_AGE_MAX && config.member(member.id).is_none()
}

fn role(config: &Config, node: NodeId) -> Role {
    let Some(target) = &config.target else {
        return Role::Stays;
    };
    let stays = target.iter().any(|member| member.id == node);
    match (config.is_current(node), stays) {
        (true, true) => Role::Stays,
        (false, _) => Role::Joins,
        (true, false) if config.abandoned.contains(&node) => Role::Removed,
        (true, false) => Role::Leaves,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{config, member};

    #[test]
    fn ring_change_assigns_member_roles() {
        let mut config = config(3);
        let roles = |config: &Config| [1, 2, 3, 4].map(|id| role(config, NodeId(id)));
        assert_eq!(roles(&config)[..3], [Role::Stays; 3]);
        config.target = Some(vec![member(1), member(4)]);
        config.abandoned = vec![NodeId(3)];
        let expected = [Role::Stays, Role::Leaves, Role::Removed, Role::Joins];
        assert_eq!(roles(&config), expected);
    }

    #[test]
    fn join_requests_expire_and_are_bounded() {
        use crate::fixture::START;
        let mut cluster = Cluster::serving(&config(3));
        let at = |after: u64| Now {
            mono: START.mono.plus(after),
            ..START
        };
        for id in 0..=PENDING_MAX as u64 {
            cluster.note_waiting(&member(10 + id), at(0));
        }
        assert_eq!(cluster.waiting(at(0)).len(), PENDING_MAX);
        cluster.note_waiting(&member(10), at(5));
        assert_eq!(cluster.waiting(at(WAITING_AGE_MAX)).len(), PENDING_MAX);
        let left = cluster.waiting(at(WAITING_AGE_MAX + 1));
        assert!(left.keys().eq([&NodeId(10)]), "node 10 retried");
    }

    #[test]
    fn pending_requests_have_limit_and_deadline() {
        use crate::fixture::START;
        let mut cluster = Cluster::serving(&config(3));
        assert_eq!(cluster.admin.deadline(), None);
        let base = Arc::new(config(3));
        let commit = |until| Commit {
            id: AdminId(1),
            base: Arc::clone(&base),
            wish: Arc::clone(&base),
            decided: false,
            until: START.mono.plus(until),
        };
        cluster.admin.commits = vec![commit(7), commit(5)];
        assert_eq!(cluster.admin.deadline(), Some(START.mono.plus(5)));
        cluster.admin.statuses = vec![(AdminId(2), START.mono.plus(6)); PENDING_MAX - 3];
        let is_refused = |cluster: &mut Cluster| {
            let answer = cluster.admin(AdminId(9), AdminRequest::Status, START);
            matches!(answer, Err(AdminError::TooMany))
        };
        assert!(!is_refused(&mut cluster));
        cluster
            .admin
            .statuses
            .resize(PENDING_MAX - 2, (AdminId(2), START.mono));
        assert!(is_refused(&mut cluster));
    }
}
