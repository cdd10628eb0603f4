//! Admin requests: planned and validated here, executed by [`super::vote`] and [`super::drive`].
//!
//! Invariants:
//! - A commit succeeds only once a majority of the members that decided it has stored the decision.
//!   After a timeout its outcome is reported as *unknown*.
//! - A client's change is authorized by the config that it follows. If this node has missed a newer config,
//!   such as a revocation, that one takes the change's version, and a retry is checked against it.

mod buckets;
mod forced;
mod upgrade;

use std::collections::BTreeMap;
use std::sync::Arc;

use torc_ring::change::{StageError, stage_around};
use torc_ring::{ChangeEnd, Config, ConfigVersion, Member, NodeId, RingChange};

use super::context::Context;
use super::drive::{self, Drive};
use super::vote::Votes;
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
#[derive(Debug, Default)]
pub(super) struct Admin {
    started: Mono,
    commits: Vec<Commit>,
    statuses: Vec<(AdminId, Mono)>,
    waiting: BTreeMap<NodeId, (Member, Mono)>,
}

/// A pending commit request.
#[derive(Debug)]
struct Commit {
    id: AdminId,
    base: Arc<Config>,
    proposed: Arc<Config>,
    decided: bool,
    until: Mono,
}

impl Admin {
    pub(super) fn new(started: Mono) -> Self {
        Self {
            started,
            ..Self::default()
        }
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        let commits = self.commits.iter().map(|commit| commit.until);
        let statuses = self.statuses.iter().map(|(_, at)| *at);
        commits.chain(statuses).min()
    }

    pub(super) fn leads(&self, config: &Config) -> bool {
        self.commits
            .iter()
            .any(|commit| *commit.proposed == *config)
    }

    /// Records a join request.
    pub(super) fn record_join_request(&mut self, member: &Member, now: Mono) {
        self.forget_waiting(now);
        if self.waiting.len() < PENDING_MAX || self.waiting.contains_key(&member.id) {
            let entry = (member.clone(), now);
            self.waiting.insert(member.id, entry);
        }
    }

    /// Returns the number of nodes that have recently asked to join, and are not in `config`.
    pub(super) fn count_waiting(&self, config: &Config, now: Now) -> usize {
        let requests = self.waiting.values();
        requests
            .filter(|(member, at)| is_waiting(config, member, *at, now))
            .count()
    }

    /// Drops expired join requests.
    fn forget_waiting(&mut self, now: Mono) {
        let fresh = |at: Mono| now.since(at) <= WAITING_AGE_MAX;
        self.waiting.retain(|_, (_, at)| fresh(*at));
    }

    fn waiting(&mut self, now: Mono) -> BTreeMap<NodeId, Member> {
        self.forget_waiting(now);
        let waiting = self.waiting.iter();
        waiting
            .map(|(id, (member, _))| (*id, member.clone()))
            .collect()
    }

    /// Marks the commits that proposed `config` as decided, and fails those that lost to it.
    pub(super) fn on_decided(&mut self, cx: &mut Context, config: &Config) {
        let mut over = Vec::new();
        for commit in &mut self.commits {
            if *commit.proposed == *config {
                commit.decided = true;
            } else if commit.proposed.version == config.version && !commit.decided {
                over.push(commit.id);
            }
        }
        self.commits.retain(|commit| !over.contains(&commit.id));
        for id in over {
            let version = config.version;
            respond(cx, id, Err(AdminError::Overtaken { version }));
        }
    }

    /// Completes the requests for `proposed` if it changes nothing, and returns whether it did. A majority's promises
    /// have confirmed that no newer config exists, so no version is consumed.
    pub(super) fn confirm_unchanged(&mut self, cx: &mut Context, proposed: &Config) -> bool {
        let is_unchanged = |latest: &Arc<Config>| {
            latest.with_buckets(latest.buckets.clone(), latest.next_bucket) == *proposed
        };
        let Some(latest) = cx
            .acting()
            .filter(|it| self.leads(proposed) && is_unchanged(it))
        else {
            return false;
        };
        let (version, ring) = (latest.version, latest.ring_version);
        for commit in self
            .commits
            .extract_if(.., |commit| *commit.proposed == *proposed)
        {
            respond(cx, commit.id, Ok(AdminReply::Committed { version, ring }));
        }
        true
    }
}

fn respond(cx: &mut Context, id: AdminId, reply: Result<AdminReply, AdminError>) {
    cx.fx.output(ClusterOutput::AdminReply(id, reply));
}

/// The components that an admin request works on.
pub(super) struct Handler<'a> {
    pub(super) admin: &'a mut Admin,
    pub(super) cx: &'a mut Context,
    pub(super) votes: &'a mut Votes,
    pub(super) drive: &'a mut Drive,
}

impl Handler<'_> {
    pub(super) fn on_request(&mut self, id: AdminId, request: AdminRequest) {
        if let Err(error) = self.execute(id, request) {
            respond(self.cx, id, Err(error));
        }
    }

    fn execute(&mut self, id: AdminId, request: AdminRequest) -> Result<(), AdminError> {
        if let AdminRequest::OnBehalf(credential, request) = request {
            let auth = &self
                .cx
                .latest()
                .ok_or(AdminError::NotServing)?
                .extensions
                .auth;
            auth.authorize_admin(credential, self.cx.now.wall.0 / MS)?;
            return self.execute(id, *request);
        }
        let waiting = self.admin.commits.len() + self.admin.statuses.len();
        if waiting >= PENDING_MAX {
            return Err(AdminError::TooMany);
        }
        if matches!(request, AdminRequest::Status) {
            return self.request_status(id);
        }
        if let AdminRequest::Recover(request) = &request {
            return self.force_recovery(id, request);
        }
        let latest = self.deciding()?;
        match request {
            AdminRequest::Status | AdminRequest::Recover(_) | AdminRequest::OnBehalf(..) => {
                unreachable!("handled above")
            }
            AdminRequest::Plan(changes) => {
                let joint = self.staged(&latest, &changes)?;
                let reply = AdminReply::Planned {
                    present: latest,
                    joint: Box::new(joint),
                };
                respond(self.cx, id, Ok(reply));
                Ok(())
            }
            AdminRequest::Commit { changes, version } => {
                self.check_plan_version(version, &latest)?;
                let joint = self.staged(&latest, &changes)?;
                self.propose_for(id, latest, joint)
            }
            AdminRequest::Abort if latest.is_forced() => Err(RecoveryRefusal::CannotAbort.into()),
            AdminRequest::Abort => {
                let back = latest
                    .aborted(ChangeEnd::Aborted)
                    .ok_or(AdminError::NothingToAbort)?;
                if !drive::may_abort(self.cx, &latest) {
                    return Err(AdminError::Busy(Box::new(self.status(&latest))));
                }
                // An abort may race with a switch that this node proposed; only one is decided.
                self.votes.withdraw_all();
                self.propose_for(id, latest, back)
            }
            AdminRequest::SetExtensions {
                version,
                extensions,
            } => {
                check_version(Some(version), &latest)?;
                latest.extensions.check_change(&extensions)?;
                let mut next = latest.with_extensions(*extensions);
                if next.extensions.revision_floors != latest.extensions.revision_floors {
                    // Fences off proposers that still use the old floors.
                    next.ring_version.0 = next.version.0;
                }
                self.propose_for(id, latest, next)
            }
            AdminRequest::Finalize { supported } => {
                let next = self.finalized(&latest, &supported)?;
                self.propose_for(id, latest, next)
            }
            AdminRequest::Bucket(change) => {
                let next = self.with_bucket(&latest, change)?;
                self.propose_for(id, latest, next)
            }
        }
    }

    /// The newest config, when this node may propose what follows it.
    fn deciding(&self) -> Result<Arc<Config>, AdminError> {
        if !self.cx.is_serving() {
            return Err(AdminError::NotServing);
        }
        let latest = self.cx.acting().ok_or(AdminError::NotMember)?;
        if self.cx.clock_trusted {
            Ok(latest)
        } else {
            Err(AdminError::ClockDrift)
        }
    }

    /// Like [`check_version`], but ignores the configs that only release hint holders. They follow each ring change by
    /// themselves, and alter no plan.
    fn check_plan_version(
        &self,
        version: Option<ConfigVersion>,
        latest: &Config,
    ) -> Result<(), AdminError> {
        check_version(version, latest).or_else(|moved| {
            let planned = version.and_then(|version| self.cx.configs.at(version));
            let is_same = planned.is_some_and(|it| it.differs_only_in_hint_holders(latest));
            is_same.then_some(()).ok_or(moved)
        })
    }

    fn staged(
        &mut self,
        latest: &Arc<Config>,
        changes: &[RingChange],
    ) -> Result<Config, AdminError> {
        for change in changes {
            if let RingChange::Remove { node } | RingChange::Replace { dead: node, .. } = change
                && !self.cx.is_gone(*node)
            {
                return Err(AdminError::Alive { node: *node });
            }
        }
        let waiting = self.admin.waiting(self.cx.now.mono);
        let mut absent = self.cx.absent_members(latest);
        let resizes = changes
            .iter()
            .any(|it| matches!(it, RingChange::Replicas { .. } | RingChange::Regions { .. }));
        if resizes {
            // Requests would fail at once, so it does not wait until a silent member counts as absent.
            absent.extend(
                self.cx
                    .peers
                    .suspects()
                    .filter(|it| !self.cx.relayed.contains(it)),
            );
        }
        match stage_around(latest, changes, &waiting, &absent) {
            Err(StageError::Running) => Err(AdminError::Busy(Box::new(self.status(latest)))),
            Ok(joint) if resizes && drive::loses_quorum(&joint, self.cx.node, &absent) => {
                Err(StageError::TooFewUp.into())
            }
            staged => Ok(staged?),
        }
    }

    /// Proposes `proposed`, and responds to request `id` once the outcome is known.
    fn propose_for(
        &mut self,
        id: AdminId,
        base: Arc<Config>,
        proposed: Config,
    ) -> Result<(), AdminError> {
        proposed.validate()?;
        // The ring change must be able to complete, so quorums must also fit the target n.
        proposed.switched().map_or(Ok(()), |next| next.validate())?;
        let proposed = Arc::new(proposed);
        if self.votes.is_proposing() {
            return Err(AdminError::Contended);
        }
        if !self.votes.propose(self.cx, Arc::clone(&proposed)) {
            return Err(AdminError::Busy(Box::new(self.status(&base))));
        }
        self.await_decision(id, base, proposed);
        Ok(())
    }

    /// Answers request `id` once the version after `base` is decided, or at the timeout.
    fn await_decision(&mut self, id: AdminId, base: Arc<Config>, proposed: Arc<Config>) {
        assert!(
            base.version == self.cx.configs.latest_version()
                && proposed.version.0 == base.version.0 + 1,
            "a change follows the config that authorized it"
        );
        self.admin.commits.push(Commit {
            id,
            base,
            proposed,
            decided: false,
            until: self.cx.now.mono.plus(COMMIT_WAIT),
        });
    }

    pub(super) fn tick(&mut self) {
        if self.admin.commits.is_empty() && self.admin.statuses.is_empty() {
            return;
        }
        let (node, peers) = (self.cx.node, &self.cx.peers);
        let mine = self.cx.configs.latest_version();
        let is_stored = |commit: &Commit| {
            let version = commit.proposed.version;
            let knows = |id: NodeId| {
                let known = if id == node { mine } else { peers.decided(id) };
                known >= version
            };
            let voters = || {
                commit
                    .base
                    .voters()
                    .filter(|m| !commit.proposed.is_excluded(m.id))
            };
            commit.decided && voters().filter(|m| knows(m.id)).count() > voters().count() / 2
        };
        let (done, rest): (Vec<Commit>, Vec<Commit>) = std::mem::take(&mut self.admin.commits)
            .into_iter()
            .partition(|commit| is_stored(commit) || commit.until <= self.cx.now.mono);
        let replies: Vec<_> = done
            .iter()
            .map(|commit| {
                let (version, ring) = (commit.proposed.version, commit.proposed.ring_version);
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
            respond(self.cx, id, reply);
        }
        let due: Vec<AdminId> = self
            .admin
            .statuses
            .iter()
            .filter(|(_, at)| *at <= self.cx.now.mono)
            .map(|(id, _)| *id)
            .collect();
        self.admin.statuses.retain(|(id, _)| !due.contains(id));
        for id in due {
            if let Some(latest) = self.cx.configs.latest().cloned() {
                let status = self.status(&latest);
                respond(self.cx, id, Ok(AdminReply::Status(Box::new(status))));
            }
        }
    }

    fn request_status(&mut self, id: AdminId) -> Result<(), AdminError> {
        let latest = self
            .cx
            .configs
            .latest()
            .cloned()
            .ok_or(AdminError::NotServing)?;
        if self.drive.watch_progress(self.cx) {
            self.admin.statuses.push((
                id,
                self.cx
                    .now
                    .mono
                    .plus(STATUS_WAIT + self.cx.longest_round_trip()),
            ));
        } else {
            let status = self.status(&latest);
            respond(self.cx, id, Ok(AdminReply::Status(Box::new(status))));
        }
        Ok(())
    }

    fn status(&self, latest: &Arc<Config>) -> Status {
        let mut members: Vec<&Member> = latest.all_members().collect();
        members.sort_by_key(|member| member.id);
        let phase = match (&latest.target, self.votes.is_proposing()) {
            (Some(_), true) if self.drive.is_complete(self.cx, latest) => ChangePhase::Switching,
            (Some(_), _) => ChangePhase::Joint,
            (None, true) => ChangePhase::Proposing,
            (None, false) => ChangePhase::Idle,
        };
        let nodes = members.into_iter().map(|member| {
            let own = member.id == self.cx.node;
            NodeStatus {
                member: member.clone(),
                role: role(latest, member.id),
                silent_us: if own {
                    Some(0)
                } else {
                    self.cx
                        .peers
                        .heard_at(member.id)
                        .map(|at| self.cx.now.mono.since(at))
                },
                version: if own {
                    self.cx.configs.latest_version()
                } else {
                    self.cx.peers.decided(member.id)
                },
                progress: self.drive.reported(member.id),
                round_trip_us: self.cx.peers.round_trip(member.id),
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
                .filter(|(member, at)| is_waiting(latest, member, *at, self.cx.now))
                .map(|(member, _)| member.clone())
                .collect(),
            waits: self.drive.waits(self.cx, latest),
            dispensable: self.drive.dispensable(self.cx, latest),
            absent: self.cx.absent_members(latest),
            config: Arc::clone(latest),
        }
    }
}

/// Rejects a request that was based on a config version other than the latest.
fn check_version(version: Option<ConfigVersion>, latest: &Config) -> Result<(), AdminError> {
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
    use crate::cluster::Cluster;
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
    fn resize_is_refused_only_if_it_would_cost_a_quorum() {
        let mut latest = config(3);
        (latest.cluster_version, latest.buckets[0].n) = (torc_ring::ClusterVersion::LATEST, 1);
        let (mut cluster, latest) = (Cluster::serving(&latest), Arc::new(latest));
        let now = cluster.cx.now.mono;
        for node in [2, 3].map(NodeId) {
            cluster.cx.peers.heard(node, now);
        }
        let mut resize = |n, suspects: &[u64], relayed: &[u64]| {
            cluster
                .cx
                .peers
                .set_suspects(suspects.iter().copied().map(NodeId).collect());
            cluster.cx.relayed = relayed.iter().copied().map(NodeId).collect();
            let bucket = "default".to_owned();
            cluster
                .admin()
                .staged(&latest, &[RingChange::Replicas { bucket, n }])
                .err()
                .map(|it| it.to_string())
        };
        assert_eq!(resize(3, &[2], &[]), None);
        assert_eq!(resize(3, &[2, 3], &[3]), None);
        assert_eq!(
            resize(3, &[2, 3], &[]),
            Some(StageError::TooFewUp.to_string())
        );
    }

    #[test]
    fn join_requests_expire_and_are_bounded() {
        use crate::fixture::START;
        let mut admin = Admin::default();
        let at = |after: u64| START.mono.plus(after);
        for id in 0..=PENDING_MAX as u64 {
            admin.record_join_request(&member(10 + id), at(0));
        }
        assert_eq!(admin.waiting(at(0)).len(), PENDING_MAX);
        admin.record_join_request(&member(10), at(5));
        assert_eq!(admin.waiting(at(WAITING_AGE_MAX)).len(), PENDING_MAX);
        let left = admin.waiting(at(WAITING_AGE_MAX + 1));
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
            proposed: Arc::clone(&base),
            decided: false,
            until: START.mono.plus(until),
        };
        cluster.admin.commits = vec![commit(7), commit(5)];
        assert_eq!(cluster.admin.deadline(), Some(START.mono.plus(5)));
        cluster.admin.statuses = vec![(AdminId(2), START.mono.plus(6)); PENDING_MAX - 3];
        let is_refused = |cluster: &mut Cluster| {
            let answer = cluster.admin().execute(AdminId(9), AdminRequest::Status);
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
