//! Agreement: this node as an acceptor and as a proposer of the version after the newest decided one.

use std::collections::BTreeSet;
use std::sync::Arc;

use torc_ring::{Config, ConfigVersion, NodeId, change};

use super::context::Context;
use super::effects::After;
use crate::cluster::agree::{Acceptor, Ballot, Proposer, Verdict};
use crate::io::cluster::ClusterEvent;
use crate::io::store::{StateKey, Write};
use crate::mutant::Mutant;
use crate::types::hlc::Hlc;
use crate::types::time::{MS, Mono, SECOND, Wall};
use crate::wire::cluster::ClusterMessage;
use crate::wire::{self, Blob};

/// With this many commits in flight, Paxos requests are dropped; their senders retry.
const COMMITS_MAX: usize = 256;
/// Delay before this node re-proposes an accepted value not known to be decided, in microseconds.
const DRIVE_AFTER: (u64, u64) = (2 * SECOND, 4 * SECOND);
/// Round timeout in microseconds, multiplied by the number of rounds up to [`ROUND_MAX`].
const ROUND: (u64, u64) = (400 * MS, 700 * MS);
const ROUND_MAX: u64 = 8;
/// Delay before retrying a rejected round, in microseconds. It is multiplied likewise, so that rivals on slow disks
/// do not keep ending each other's rounds.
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
    repropose_at: Option<Mono>,
}

#[derive(Debug)]
struct Proposal {
    proposed: Arc<Config>,
    round: Option<Proposer>,
    retry_at: Mono,
    rounds: u64,
    unknown_at: Mono,
    reported_unknown: bool,
}

impl Votes {
    pub(super) fn new(acceptors: Vec<(ConfigVersion, Acceptor)>, next: ConfigVersion) -> Self {
        let acceptor = acceptors.into_iter().find(|(version, _)| *version == next);
        Self {
            acceptor: acceptor.map(|(_, acceptor)| acceptor).unwrap_or_default(),
            proposal: None,
            repropose_at: None,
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
        [retry, self.repropose_at].into_iter().flatten().min()
    }

    pub(super) fn on_prepare(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        version: ConfigVersion,
        ballot: Ballot,
    ) {
        if !Self::is_instance(cx, from, version) || !Self::observe_ballot(cx, ballot) {
            return;
        }
        match self.acceptor.prepare(ballot) {
            Ok(accepted) => {
                let accepted = accepted.and_then(|(ballot, value)| {
                    Some((ballot, Blob(wire::encode_config(&value).ok()?)))
                });
                if let Some(proposal) = self.proposal.as_mut().filter(|_| from != cx.node) {
                    proposal.retry_at = proposal
                        .retry_at
                        .max(cx.now.mono.plus(Self::rival_time(cx)));
                }
                self.store_vote(
                    cx,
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
                cx.fx.send(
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

    pub(super) fn on_accept(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        ballot: Ballot,
        bytes: &[u8],
    ) {
        let Ok(config) = wire::decode_config(bytes) else {
            cx.fx.event(ClusterEvent::BadConfig { peer: from });
            return;
        };
        let version = config.version;
        if !Self::is_instance(cx, from, version) || !Self::observe_ballot(cx, ballot) {
            return;
        }
        let fits = cx
            .configs
            .latest()
            .is_some_and(|latest| change::follows(latest, &config));
        if !fits {
            cx.fx.event(ClusterEvent::BadConfig { peer: from });
            return;
        }
        let config = Arc::new(config);
        match self.acceptor.accept(ballot, Arc::clone(&config)) {
            Ok(()) => {
                cx.fx.will_store(&config);
                self.store_vote(
                    cx,
                    from,
                    version,
                    ClusterMessage::Accepted { version, ballot },
                );
                self.repropose_later(cx);
            }
            Err(refused) => {
                let promised = refused.promised;
                cx.fx.send(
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
    fn is_instance(cx: &mut Context, from: NodeId, version: ConfigVersion) -> bool {
        // Any node that knows a decision shares it, even a leaving member.
        let decided = cx.configs.at(version).cloned();
        if let Some(config) = decided.filter(|_| from != cx.node) {
            cx.publish_to(from, &config);
            return false;
        }
        let Some(latest) = cx.acting().filter(|latest| version > latest.version) else {
            return false;
        };
        if version.0 > latest.version.0 + 1 {
            cx.configs
                .on_newer_version(from, ConfigVersion(version.0 - 1));
            return false;
        }
        let acceptor = |id| {
            let any = cx.fx.has(Mutant::AcceptorsFromTarget) && latest.member(id).is_some();
            latest.is_current(id) || any
        };
        acceptor(from) && acceptor(cx.node) && cx.fx.commits_in_flight().len() < COMMITS_MAX
    }

    fn store_vote(
        &mut self,
        cx: &mut Context,
        to: NodeId,
        version: ConfigVersion,
        answer: ClusterMessage,
    ) {
        assert_eq!(
            version.0,
            cx.configs.latest_version().0 + 1,
            "a node votes only on the next version"
        );
        assert!(cx.acting().is_some(), "only a serving member votes");
        let Ok(value) = self.acceptor.encode() else {
            return;
        };
        let put = Write::StatePut {
            key: StateKey::Acceptor(version),
            value,
        };
        if cx.fx.has(Mutant::VoteBeforeDurable) {
            cx.fx.send(to, answer.clone());
        }
        cx.fx.commit(vec![put], After::Send(to, answer));
    }

    pub(super) fn repropose_later(&mut self, cx: &mut Context) {
        if self.acceptor.accepted().is_some() {
            self.repropose_at = Some(cx.jitter(DRIVE_AFTER.0, DRIVE_AFTER.1));
        }
    }

    /// The config that a proposal follows: the newest decided one, never one that is merely accepted.
    fn base(&self, cx: &Context) -> Option<Arc<Config>> {
        let latest = cx.acting()?;
        let accepted = self.acceptor.accepted();
        match accepted.filter(|_| cx.fx.has(Mutant::ProposalOnUndecided)) {
            Some((_, value)) => Some(Arc::clone(value)),
            None => Some(latest),
        }
    }

    /// Starts proposing `proposed`, which must follow the newest decided config. Returns whether it started.
    pub(super) fn propose(&mut self, cx: &mut Context, proposed: Arc<Config>) -> bool {
        let Some(latest) = self.base(cx) else {
            return false;
        };
        let fits = change::follows(&latest, &proposed) && proposed.validate().is_ok();
        if !fits || self.proposal.is_some() || !cx.clock_trusted {
            return false;
        }
        let unknown_at = cx.now.mono.plus(UNKNOWN_AFTER);
        self.proposal = Some(Proposal {
            proposed,
            round: None,
            retry_at: cx.now.mono,
            rounds: 0,
            unknown_at,
            reported_unknown: false,
        });
        self.begin_round(cx);
        true
    }

    /// Stops proposing `proposed` if it is the current proposal. Another proposer may still complete it.
    pub(super) fn withdraw(&mut self, proposed: &Config) {
        if self
            .proposal
            .as_ref()
            .is_some_and(|p| *p.proposed == *proposed)
        {
            self.proposal = None;
        }
    }

    /// Stops the current proposal, if any.
    pub(super) fn withdraw_all(&mut self) {
        self.proposal = None;
    }

    fn begin_round(&mut self, cx: &mut Context) {
        let latest = self.base(cx).filter(|_| cx.clock_trusted);
        let pause = cx.jitter(ROUND.0, ROUND.1).since(cx.now.mono) + cx.longest_round_trip();
        let time = cx.ordering_time(cx.now);
        let reuses = cx.fx.has(Mutant::BallotReused);
        let shifts_base = cx.fx.has(Mutant::ProposalOnUndecided);
        let base = latest.map(|latest| Self::voting_config(cx, &latest));
        let Some(proposal) = &mut self.proposal else {
            return;
        };
        let Some(base) = base else {
            proposal.retry_at = cx.now.mono.plus(pause);
            return;
        };
        let minted = if reuses {
            Ok(Hlc(proposal.rounds + 1))
        } else {
            cx.fx.hlc.mint(time)
        };
        let Ok(hlc) = minted else {
            proposal.retry_at = cx.now.mono.plus(BOUND_WAIT);
            return;
        };
        let ballot = Ballot { hlc, node: cx.node };
        let version = proposal.proposed.version;
        if shifts_base && version.0 != base.version.0 + 1 {
            self.proposal = None;
            return;
        }
        assert!(
            proposal
                .round
                .as_ref()
                .is_none_or(|last| last.ballot() < ballot),
            "each round has a higher ballot"
        );
        let round = Proposer::new(ballot, &base, Arc::clone(&proposal.proposed));
        let acceptors = round.acceptors().to_vec();
        proposal.round = Some(round);
        proposal.rounds += 1;
        proposal.retry_at = cx
            .now
            .mono
            .plus(pause.saturating_mul(proposal.rounds.min(ROUND_MAX)));
        for acceptor in acceptors {
            cx.fx
                .send(acceptor, ClusterMessage::Prepare { version, ballot });
        }
    }

    /// Counts a promise. The caller passes the result to [`Self::follow`].
    pub(super) fn on_promise(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        version: ConfigVersion,
        ballot: Ballot,
        accepted: Option<(Ballot, Blob)>,
    ) -> Option<Verdict> {
        let latest = cx.acting()?;
        // Ignore a late promise for an already decided version; its sender is not at fault.
        let is_mine = self
            .round(version)
            .is_some_and(|round| round.ballot() == ballot);
        if !is_mine && !cx.fx.has(Mutant::LatePromiseBlamed) {
            return None;
        }
        let reported = match accepted {
            None => None,
            Some(_) if cx.fx.has(Mutant::AcceptedIgnored) => None,
            Some((theirs, blob)) => match wire::decode_config(&blob.0) {
                Ok(config) if change::follows(&latest, &config) => Some((theirs, Arc::new(config))),
                // A promise with an undecodable value must not count as a promise without one.
                Ok(_) | Err(_) => {
                    cx.fx.event(ClusterEvent::BadConfig { peer: from });
                    return None;
                }
            },
        };
        Some(self.round(version)?.on_promise(from, ballot, reported))
    }

    pub(super) fn on_accepted(
        &mut self,
        cx: &mut Context,
        from: NodeId,
        version: ConfigVersion,
        ballot: Ballot,
    ) {
        let verdict = self
            .round(version)
            .map(|round| round.on_accepted(from, ballot));
        self.follow(cx, verdict, ballot);
    }

    fn round(&mut self, version: ConfigVersion) -> Option<&mut Proposer> {
        let proposal = self.proposal.as_mut()?;
        if proposal.proposed.version == version {
            proposal.round.as_mut()
        } else {
            None
        }
    }

    pub(super) fn follow(&mut self, cx: &mut Context, verdict: Option<Verdict>, ballot: Ballot) {
        match verdict {
            None | Some(Verdict::Pending) => {}
            Some(Verdict::Accept(value)) => {
                let Ok(config) = wire::encode_config(&value) else {
                    return;
                };
                let config = Blob(config);
                let pause = cx.jitter(ROUND.0, ROUND.1).plus(cx.longest_round_trip());
                let mut acceptors = Vec::new();
                if let Some(proposal) = &mut self.proposal {
                    proposal.retry_at = proposal.retry_at.max(pause);
                    acceptors = proposal
                        .round
                        .as_ref()
                        .map_or(acceptors, |r| r.acceptors().to_vec());
                }
                for acceptor in acceptors {
                    let config = config.clone();
                    cx.fx
                        .send(acceptor, ClusterMessage::Accept { ballot, config });
                }
            }
            Some(Verdict::Decided(value)) => Self::publish(cx, &value),
        }
    }

    /// Sends a decided config to all its members and those of its predecessor, including this node.
    fn publish(cx: &mut Context, value: &Config) {
        let Ok(config) = wire::encode_config(value) else {
            return;
        };
        let before = cx.configs.latest().cloned();
        let members = before
            .iter()
            .flat_map(|config| config.all_members())
            .chain(value.all_members());
        let everybody: BTreeSet<NodeId> = members.map(|member| member.id).collect();
        for member in everybody {
            cx.fx.send(
                member,
                ClusterMessage::Learn {
                    config: Blob(config.clone()),
                },
            );
        }
    }

    /// Returns the time that a rival gets for its round between regions, in microseconds; 0 with one region. Without
    /// it, retries would come faster than a round can finish, and each would end another's.
    fn rival_time(cx: &Context) -> u64 {
        3 * cx.longest_round_trip()
    }

    pub(super) fn on_rejected(
        &mut self,
        cx: &mut Context,
        version: ConfigVersion,
        ballot: Ballot,
        promised: Ballot,
    ) {
        let is_mine = self
            .round(version)
            .is_some_and(|round| round.ballot() == ballot);
        if !is_mine {
            return;
        }
        Self::observe_ballot(cx, promised);
        let now = cx.now.mono;
        let pause = cx.jitter(AFTER_REFUSAL.0, AFTER_REFUSAL.1).since(now);
        if let Some(proposal) = &mut self.proposal {
            proposal.round = None;
            let pause = pause * proposal.rounds.min(ROUND_MAX);
            proposal.retry_at = now.plus(pause + Self::rival_time(cx));
        }
    }

    /// Resets the Paxos state for the next instance, once `version` is decided and stored.
    pub(super) fn on_decided(&mut self, cx: &Context, version: ConfigVersion) {
        assert_eq!(
            version,
            cx.configs.latest_version(),
            "votes are dropped only once the decision is stored"
        );
        self.acceptor = Acceptor::default();
        self.repropose_at = None;
        if self
            .proposal
            .as_ref()
            .is_some_and(|proposal| proposal.proposed.version <= version)
        {
            self.proposal = None;
        }
    }

    /// Calls `on_unknown` once if the proposal is not decided in time.
    pub(super) fn tick(&mut self, cx: &mut Context, on_unknown: impl FnOnce(&mut Context)) {
        if self.repropose_at.is_some_and(|at| at <= cx.now.mono) {
            self.repropose_at = None;
            self.repropose_later(cx);
            let value = self.acceptor.accepted().map(|(_, value)| Arc::clone(value));
            if let Some(value) = value.filter(|_| self.proposal.is_none()) {
                self.propose(cx, value);
            }
        }
        let Some(proposal) = &mut self.proposal else {
            return;
        };
        let is_unknown = proposal.unknown_at <= cx.now.mono && !proposal.reported_unknown;
        proposal.reported_unknown |= is_unknown;
        let retry = proposal.retry_at <= cx.now.mono;
        if is_unknown {
            on_unknown(cx);
        }
        if retry {
            self.begin_round(cx);
        }
    }

    /// Observes a ballot unless it is far beyond both the time and every member's durable bound: once promised, it
    /// would block all other proposers. Bounds count because a cluster whose clocks were ahead must still agree on
    /// the upgrade and on the offset.
    fn observe_ballot(cx: &mut Context, ballot: Ballot) -> bool {
        let bound = cx.highest_bound().micros();
        let reached = Wall(bound.saturating_sub(cx.settings.drift_max / 2));
        let time = cx.ordering_time(cx.now).max(reached);
        cx.fx.hlc.observe(ballot.hlc, time)
    }

    /// The config whose current members vote on the successor of `latest`.
    fn voting_config(cx: &Context, latest: &Config) -> Config {
        let mut base = latest.clone();
        if cx.fx.has(Mutant::AcceptorsFromTarget)
            && let Some(target) = &latest.target
        {
            base.current.clone_from(target);
        }
        base
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Cluster;

    use crate::fixture::{START, config};

    fn next(config: &Config) -> Arc<Config> {
        Arc::new(config.reissued())
    }

    #[test]
    fn only_one_valid_proposal_runs_at_a_time() {
        let mut cluster = Cluster::serving(&config(3));
        assert!(cluster.votes.is_quiet() && !cluster.votes.is_proposing());
        assert!(
            !cluster.votes.propose(&mut cluster.cx, Arc::new(config(3))),
            "the same version"
        );
        let mut invalid = config(3).reissued();
        invalid.current.clear();
        assert!(!cluster.votes.propose(&mut cluster.cx, Arc::new(invalid)));
        assert!(cluster.votes.propose(&mut cluster.cx, next(&config(3))));
        assert!(cluster.votes.is_proposing() && !cluster.votes.is_quiet());
        assert!(cluster.votes.deadline().is_some());
        assert!(
            !cluster.votes.propose(&mut cluster.cx, next(&config(3))),
            "one at a time"
        );
        cluster.votes.withdraw_all();
        assert!(cluster.votes.is_quiet());
    }

    #[test]
    fn a_node_votes_with_current_members_on_the_next_version() {
        let version = config(3).version.0;
        let votes = |from: u64, version: u64| {
            let mut cluster = Cluster::serving(&config(3));
            let votes = Votes::is_instance(&mut cluster.cx, NodeId(from), ConfigVersion(version));
            (
                votes,
                cluster.cx.configs.deadline().is_some() || !cluster.sent().is_empty(),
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
    fn repeated_rejections_lengthen_the_pause() {
        let mut cluster = Cluster::serving(&config(3));
        let (votes, cx) = (&mut cluster.votes, &mut cluster.cx);
        let proposed = next(&config(3));
        assert!(votes.propose(cx, Arc::clone(&proposed)));
        let mut pauses = Vec::new();
        for rounds in 1..40 {
            let (hlc, node) = (Hlc(rounds), cx.node);
            let ballot = Ballot { hlc, node };
            let proposal = votes.proposal.as_mut().expect("a proposal");
            proposal.round = Some(Proposer::new(ballot, &config(3), Arc::clone(&proposed)));
            proposal.rounds = rounds;
            votes.on_rejected(cx, proposed.version, ballot, ballot);
            pauses.push(votes.deadline().expect("a retry").since(cx.now.mono));
        }
        assert!(pauses[0] <= AFTER_REFUSAL.1);
        let longest = pauses.into_iter().max().expect("a pause");
        assert!((SECOND..=ROUND_MAX * AFTER_REFUSAL.1).contains(&longest));
    }

    #[test]
    fn a_ballot_from_far_ahead_is_not_promised() {
        let mut cluster = Cluster::serving(&config(3));
        let ballot = |seconds: u64| Ballot {
            hlc: Hlc::from_micros(START.wall.0 + seconds * SECOND),
            node: NodeId(2),
        };
        assert!(Votes::observe_ballot(&mut cluster.cx, ballot(60)));
        assert!(!Votes::observe_ballot(&mut cluster.cx, ballot(61)));
    }
}
