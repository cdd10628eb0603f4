//! Agreement: this node as an acceptor and as a proposer of the version after the newest decided one.

use std::collections::BTreeSet;
use std::sync::Arc;

use torc_ring::{Config, ConfigVersion, NodeId, change};

use super::{After, COMMITS_MAX, Cluster};
use crate::cluster::agree::{Acceptor, Ballot, Proposer, Verdict};
use crate::io::cluster::ClusterEvent;
use crate::io::store::{StateKey, Write};
use crate::mutant::Mutant;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono, Now, SECOND};
use crate::wire::cluster::ClusterMessage;
use crate::wire::{self, Blob};

/// Delay before this node re-proposes an accepted value not known to be decided, in microseconds.
const DRIVE_AFTER: (u64, u64) = (2 * SECOND, 4 * SECOND);
/// Round timeout in microseconds, multiplied by the number of rounds up to [`ROUND_MAX`].
const ROUND: (u64, u64) = (400 * MS, 700 * MS);
const ROUND_MAX: u64 = 8;
/// Delay before retrying a rejected round, in microseconds.
const AFTER_REFUSAL: (u64, u64) = (20 * MS, 300 * MS);
/// Retry delay while the clock bound is being persisted, in microseconds.
const BOUND_WAIT: u64 = 20 * MS;
/// Timeout after which a proposal's outcome is reported as unknown, in microseconds.
const UNKNOWN_AFTER: u64 = 10 * SECOND;

#[derive(Debug)]
pub(super) struct Votes {
    /// For the version after the newest decided one.
    acceptor: Acceptor,
    proposal: Option<Proposal>,
    drive_at: Option<Mono>,
}

#[derive(Debug)]
struct Proposal {
    wish: Arc<Config>,
    round: Option<Proposer>,
    retry_at: Mono,
    rounds: u64,
    unknown_at: Mono,
    said_unknown: bool,
}

impl Votes {
    pub(super) fn new(acceptors: Vec<(ConfigVersion, Acceptor)>, next: ConfigVersion) -> Self {
        let acceptor = acceptors.into_iter().find(|(version, _)| *version == next);
        Self {
            acceptor: acceptor.map(|(_, acceptor)| acceptor).unwrap_or_default(),
            proposal: None,
            drive_at: None,
        }
    }

    /// Whether this node knows of no proposal in progress.
    pub(super) fn is_quiet(&self) -> bool {
        self.proposal.is_none() && self.acceptor.accepted().is_none()
    }

    pub(super) fn is_proposing(&self) -> bool {
        self.proposal.is_some()
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        let retry = self.proposal.as_ref().map(|proposal| proposal.retry_at);
        [retry, self.drive_at].into_iter().flatten().min()
    }
}

impl Cluster {
    pub(super) fn on_prepare(
        &mut self,
        from: NodeId,
        version: ConfigVersion,
        ballot: Ballot,
        now: Now,
    ) {
        if !self.is_instance(from, version) || !self.is_timely(ballot, now) {
            return;
        }
        match self.votes.acceptor.prepare(ballot) {
            Ok(accepted) => {
                let accepted = accepted.and_then(|(ballot, value)| {
                    Some((ballot, Blob(wire::encode_config(&value).ok()?)))
                });
                self.store_vote(
                    from,
                    version,
                    ClusterMessage::Promise {
                        version,
                        ballot,
                        accepted,
                    },
                );
            }
            Err(refused) => {
                let promised = refused.promised;
                self.send(
                    from,
                    ClusterMessage::Rejected {
                        version,
                        ballot,
                        promised,
                    },
                );
            }
        }
    }

    pub(super) fn on_accept(&mut self, from: NodeId, ballot: Ballot, bytes: &[u8], now: Now) {
        let Ok(config) = wire::decode_config(bytes) else {
            self.event(ClusterEvent::BadConfig { peer: from });
            return;
        };
        let version = config.version;
        if !self.is_instance(from, version) || !self.is_timely(ballot, now) {
            return;
        }
        let fits = self
            .configs
            .latest()
            .is_some_and(|latest| change::follows(latest, &config));
        if !fits {
            self.event(ClusterEvent::BadConfig { peer: from });
            return;
        }
        let config = Arc::new(config);
        match self.votes.acceptor.accept(ballot, Arc::clone(&config)) {
            Ok(()) => {
                self.will_store(&config);
                self.store_vote(from, version, ClusterMessage::Accepted { version, ballot });
                self.drive_later(now);
            }
            Err(refused) => {
                let promised = refused.promised;
                self.send(
                    from,
                    ClusterMessage::Rejected {
                        version,
                        ballot,
                        promised,
                    },
                );
            }
        }
    }

    /// Whether this node is currently an acceptor for `version`. If that version is decided, sends
    /// it to the requester. If the requester is ahead, this node catches up first.
    fn is_instance(&mut self, from: NodeId, version: ConfigVersion) -> bool {
        // Any node that knows a decision shares it, even a leaving member.
        let decided = self.configs.at(version).cloned();
        if let Some(config) = decided.filter(|_| from != self.node) {
            self.publish_to(from, &config);
            return false;
        }
        let Some(latest) = self.acting().filter(|latest| version > latest.version) else {
            return false;
        };
        if version.0 > latest.version.0 + 1 {
            self.news(from, ConfigVersion(version.0 - 1));
            return false;
        }
        let acceptor = |id| {
            let any = self.has(Mutant::AcceptorsFromTarget) && latest.member(id).is_some();
            latest.is_current(id) || any
        };
        acceptor(from) && acceptor(self.node) && self.commits.len() < COMMITS_MAX
    }

    /// Rejects a ballot beyond the allowed clock drift: once promised, it would block all other proposers.
    fn is_timely(&mut self, ballot: Ballot, now: Now) -> bool {
        self.observe_ballot(ballot.hlc, now)
    }

    fn store_vote(&mut self, to: NodeId, version: ConfigVersion, answer: ClusterMessage) {
        assert_eq!(
            version.0,
            self.configs.latest_version().0 + 1,
            "a node votes only on the next version"
        );
        assert!(self.acting().is_some(), "only a serving member votes");
        let Ok(value) = self.votes.acceptor.encode() else {
            return;
        };
        let put = Write::StatePut {
            key: StateKey::Acceptor(version),
            value,
        };
        if self.has(Mutant::VoteBeforeDurable) {
            self.send(to, answer.clone());
        }
        self.commit(vec![put], After::Send(to, answer));
    }

    pub(super) fn drive_later(&mut self, now: Now) {
        if self.votes.acceptor.accepted().is_some() {
            self.votes.drive_at = Some(self.jitter(now, DRIVE_AFTER.0, DRIVE_AFTER.1));
        }
    }

    /// The config that a proposal follows: the newest decided one, never one that is merely accepted.
    pub(super) fn base(&self) -> Option<Arc<Config>> {
        let latest = self.acting()?;
        let accepted = self.votes.acceptor.accepted();
        match accepted.filter(|_| self.has(Mutant::ProposalOnUndecided)) {
            Some((_, value)) => Some(Arc::clone(value)),
            None => Some(latest),
        }
    }

    /// Starts proposing `wish`, which must follow the newest decided config. Returns whether it started.
    pub(super) fn propose(&mut self, wish: Arc<Config>, now: Now) -> bool {
        let Some(latest) = self.base() else {
            return false;
        };
        let fits = change::follows(&latest, &wish) && wish.validate().is_ok();
        if !fits || self.votes.proposal.is_some() || !self.clock_trusted() {
            return false;
        }
        let unknown_at = now.mono.plus(UNKNOWN_AFTER);
        self.votes.proposal = Some(Proposal {
            wish,
            round: None,
            retry_at: now.mono,
            rounds: 0,
            unknown_at,
            said_unknown: false,
        });
        self.begin_round(now);
        true
    }

    /// Stops proposing `wish` if it is the current proposal. Another proposer may still complete it.
    pub(super) fn withdraw(&mut self, wish: &Config) {
        if self
            .votes
            .proposal
            .as_ref()
            .is_some_and(|p| *p.wish == *wish)
        {
            self.votes.proposal = None;
        }
    }

    /// Stops the current proposal, if any.
    pub(super) fn withdraw_all(&mut self) {
        self.votes.proposal = None;
    }

    fn begin_round(&mut self, now: Now) {
        let latest = self.base().filter(|_| self.clock_trusted());
        let pause = self.jitter(now, ROUND.0, ROUND.1).since(now.mono);
        let time = self.ordering_time(now);
        let reuses = self.has(Mutant::BallotReused);
        let shifts_base = self.has(Mutant::ProposalOnUndecided);
        let base = latest.map(|latest| self.voting_config(&latest));
        let Some(proposal) = &mut self.votes.proposal else {
            return;
        };
        let Some(base) = base else {
            proposal.retry_at = now.mono.plus(pause);
            return;
        };
        let minted = if reuses {
            Ok(Hlc(proposal.rounds + 1))
        } else {
            self.clock.mint(time)
        };
        let Ok(hlc) = minted else {
            proposal.retry_at = now.mono.plus(BOUND_WAIT);
            return;
        };
        let ballot = Ballot {
            hlc,
            node: self.node,
        };
        let version = proposal.wish.version;
        if shifts_base && version.0 != base.version.0 + 1 {
            self.votes.proposal = None;
            return;
        }
        assert!(
            proposal
                .round
                .as_ref()
                .is_none_or(|last| last.ballot() < ballot),
            "each round has a higher ballot"
        );
        let round = Proposer::new(ballot, &base, Arc::clone(&proposal.wish));
        let acceptors = round.acceptors().to_vec();
        proposal.round = Some(round);
        proposal.rounds += 1;
        proposal.retry_at = now
            .mono
            .plus(pause.saturating_mul(proposal.rounds.min(ROUND_MAX)));
        for acceptor in acceptors {
            self.send(acceptor, ClusterMessage::Prepare { version, ballot });
        }
    }

    pub(super) fn on_promise(
        &mut self,
        from: NodeId,
        version: ConfigVersion,
        ballot: Ballot,
        accepted: Option<(Ballot, Blob)>,
        now: Now,
    ) {
        let Some(latest) = self.acting() else {
            return;
        };
        // Ignore a late promise for an already decided version; its sender is not at fault.
        let is_mine = self
            .round(version)
            .is_some_and(|round| round.ballot() == ballot);
        if !is_mine && !self.has(Mutant::LatePromiseBlamed) {
            return;
        }
        let told = match accepted {
            None => None,
            Some(_) if self.has(Mutant::AcceptedIgnored) => None,
            Some((theirs, blob)) => match wire::decode_config(&blob.0) {
                Ok(config) if change::follows(&latest, &config) => Some((theirs, Arc::new(config))),
                // A promise with an undecodable value must not count as a promise without one.
                Ok(_) | Err(_) => {
                    self.event(ClusterEvent::BadConfig { peer: from });
                    return;
                }
            },
        };
        let verdict = self
            .round(version)
            .map(|round| round.on_promise(from, ballot, told));
        self.follow(verdict, ballot, now);
    }

    pub(super) fn on_accepted(
        &mut self,
        from: NodeId,
        version: ConfigVersion,
        ballot: Ballot,
        now: Now,
    ) {
        let verdict = self
            .round(version)
            .map(|round| round.on_accepted(from, ballot));
        self.follow(verdict, ballot, now);
    }

    fn round(&mut self, version: ConfigVersion) -> Option<&mut Proposer> {
        let proposal = self.votes.proposal.as_mut()?;
        if proposal.wish.version == version {
            proposal.round.as_mut()
        } else {
            None
        }
    }

    fn follow(&mut self, verdict: Option<Verdict>, ballot: Ballot, now: Now) {
        match verdict {
            None | Some(Verdict::Pending) => {}
            Some(Verdict::Accept(value)) if self.is_asked_whether_it_holds(&value) => {
                // A no-op change only needs a majority to confirm that nothing newer exists. It
                // consumes no version.
                self.withdraw(&value);
                if let Some(present) = self.acting() {
                    self.admin_confirmed(&value, &present);
                }
            }
            Some(Verdict::Accept(value)) => {
                let Ok(config) = wire::encode_config(&value) else {
                    return;
                };
                let config = Blob(config);
                let pause = self.jitter(now, ROUND.0, ROUND.1);
                let mut acceptors = Vec::new();
                if let Some(proposal) = &mut self.votes.proposal {
                    proposal.retry_at = proposal.retry_at.max(pause);
                    acceptors = proposal
                        .round
                        .as_ref()
                        .map_or(acceptors, |r| r.acceptors().to_vec());
                }
                for acceptor in acceptors {
                    let config = config.clone();
                    self.send(acceptor, ClusterMessage::Accept { ballot, config });
                }
            }
            Some(Verdict::Decided(value)) => self.publish(&value),
        }
    }

    /// Whether `next` is an admin request that leaves the newest decided config unchanged.
    fn is_asked_whether_it_holds(&self, next: &Config) -> bool {
        let again =
            |latest: Arc<Config>| latest.with_buckets(latest.buckets.clone(), latest.next_bucket);
        self.admin.leads(next) && self.acting().is_some_and(|latest| again(latest) == *next)
    }

    /// Sends a decided config to all its members and those of its predecessor, including this node.
    fn publish(&mut self, value: &Config) {
        let Ok(config) = wire::encode_config(value) else {
            return;
        };
        let before = self.configs.latest().cloned();
        let members = before
            .iter()
            .flat_map(|config| config.all_members())
            .chain(value.all_members());
        let everybody: BTreeSet<NodeId> = members.map(|member| member.id).collect();
        for member in everybody {
            self.send(
                member,
                ClusterMessage::Learn {
                    config: Blob(config.clone()),
                },
            );
        }
    }

    /// Sends a decided config to one node.
    pub(super) fn publish_to(&mut self, to: NodeId, config: &Config) {
        if let Ok(config) = wire::encode_config(config) {
            self.send(
                to,
                ClusterMessage::Learn {
                    config: Blob(config),
                },
            );
        }
    }

    pub(super) fn on_rejected(
        &mut self,
        version: ConfigVersion,
        ballot: Ballot,
        promised: Ballot,
        now: Now,
    ) {
        let is_mine = self
            .round(version)
            .is_some_and(|round| round.ballot() == ballot);
        if !is_mine {
            return;
        }
        self.observe_ballot(promised.hlc, now);
        let soon = self.jitter(now, AFTER_REFUSAL.0, AFTER_REFUSAL.1);
        if let Some(proposal) = &mut self.votes.proposal {
            proposal.round = None;
            proposal.retry_at = soon;
        }
    }

    /// Resets the Paxos state for the next instance, once `version` is decided and stored.
    pub(super) fn votes_decided(&mut self, version: ConfigVersion) {
        assert_eq!(
            version,
            self.configs.latest_version(),
            "votes are dropped only once the decision is stored"
        );
        self.votes.acceptor = Acceptor::default();
        self.votes.drive_at = None;
        if self
            .votes
            .proposal
            .as_ref()
            .is_some_and(|proposal| proposal.wish.version <= version)
        {
            self.votes.proposal = None;
        }
    }

    pub(super) fn tick_votes(&mut self, now: Now) {
        if self.votes.drive_at.is_some_and(|at| at <= now.mono) {
            self.votes.drive_at = None;
            self.drive_later(now);
            let value = self
                .votes
                .acceptor
                .accepted()
                .map(|(_, value)| Arc::clone(value));
            if let Some(value) = value.filter(|_| self.votes.proposal.is_none()) {
                self.propose(value, now);
            }
        }
        let Some(proposal) = &mut self.votes.proposal else {
            return;
        };
        let is_unknown = proposal.unknown_at <= now.mono && !proposal.said_unknown;
        proposal.said_unknown |= is_unknown;
        let retry = proposal.retry_at <= now.mono;
        if is_unknown {
            self.change_unknown();
        }
        if retry {
            self.begin_round(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::fixture::{START, config};

    fn next(config: &Config) -> Arc<Config> {
        Arc::new(config.reissued())
    }

    #[test]
    fn only_one_valid_proposal_runs_at_a_time() {
        let mut cluster = Cluster::serving(&config(3));
        assert!(cluster.votes.is_quiet() && !cluster.votes.is_proposing());
        assert!(
            !cluster.propose(Arc::new(config(3)), START),
            "the same version"
        );
        let mut invalid = config(3).reissued();
        invalid.current.clear();
        assert!(!cluster.propose(Arc::new(invalid), START));
        assert!(cluster.propose(next(&config(3)), START));
        assert!(cluster.votes.is_proposing() && !cluster.votes.is_quiet());
        assert!(cluster.votes.deadline().is_some());
        assert!(!cluster.propose(next(&config(3)), START), "one at a time");
        cluster.withdraw_all();
        assert!(cluster.votes.is_quiet());
    }

    #[test]
    fn a_node_votes_with_current_members_on_the_next_version() {
        let version = config(3).version.0;
        let votes = |from: u64, version: u64| {
            let mut cluster = Cluster::serving(&config(3));
            let votes = cluster.is_instance(NodeId(from), ConfigVersion(version));
            (
                votes,
                cluster.configs.deadline().is_some() || !cluster.said().is_empty(),
            )
        };
        assert_eq!(votes(2, version + 1), (true, false));
        assert_eq!(votes(1, version + 1), (true, false));
        assert_eq!(votes(9, version + 1), (false, false), "not a member");
        assert_eq!(
            votes(2, version),
            (false, true),
            "the decided config is sent"
        );
        assert!(!votes(2, version + 2).0, "this node has to catch up first");
    }

    #[test]
    fn a_ballot_from_far_ahead_is_not_promised() {
        let mut cluster = Cluster::serving(&config(3));
        let ballot = |seconds: u64| Ballot {
            hlc: Hlc::from_micros(START.wall.0 + seconds * SECOND),
            node: NodeId(2),
        };
        assert!(cluster.is_timely(ballot(60), START));
        assert!(!cluster.is_timely(ballot(61), START));
    }
}
