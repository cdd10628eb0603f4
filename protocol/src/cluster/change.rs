//! The member's side of a join: batches joiners, checks that they are reachable, and proposes.
//!
//! A node leads one change at a time. It gathers joins that arrive together, probes the joiners'
//! reachability without storing anything, and proposes a joint config, which [`super::drive`]
//! completes. If a change is running, that config amends it. If any step fails, the joiners retry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use torc_ring::change::stage_around;
use torc_ring::config::{MEMBERS_MAX, WEIGHT_MAX, is_node_name};
use torc_ring::region::is_region_name;
use torc_ring::{
    ClusterId, Config, ConfigVersion, DEFAULT_REGION, Feature, Member, NodeId, RingChange,
};

use super::admin::Admin;
use super::context::{Context, RESEND};
use super::vote::Votes;
use crate::io::cluster::{ChangeOutcome, ClusterEvent};
use crate::types::rng::Rng;
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::cluster::{CLUSTER_PROTOCOL, ClusterMessage, JOINERS_MAX, JoinRefusal};

/// Joins that arrive within this time become one change, in microseconds.
const GATHER: u64 = 100 * MS;
/// If several nodes join, each node beyond this many adds [`GATHER`], because every further config is work for all.
const FEW_NODES: usize = 16;
/// It covers a joiner's longest backoff.
const GATHER_MAX: u64 = 5 * SECOND;
/// A change takes this many joiners, or [`JOINERS_PER_MEMBER`] if that is more. All of them copy from the members.
const JOINERS_MIN: usize = 16;
const JOINERS_PER_MEMBER: usize = 4;
/// Timeout for the members to reach the joiners, in microseconds.
const PROBE_WAIT: u64 = 5 * SECOND;
/// Maximum lengths of a zone and of an address, in bytes.
const ZONE_LEN_MAX: usize = 64;
const ADDRESS_LEN_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct Changes {
    /// Joiners batched for the next change, which starts at `gather_until`.
    gathered: BTreeMap<NodeId, Joiner>,
    gather_until: Option<Mono>,
    running: Option<Change>,
    ids: Rng,
}

/// The fields of [`ClusterMessage::Join`].
pub(super) struct JoinRequest {
    pub(super) protocol: u32,
    pub(super) version: ConfigVersion,
    pub(super) cluster: ClusterId,
    pub(super) member: Member,
    pub(super) replaces: Option<String>,
}

impl JoinRequest {
    /// Returns the request in either of the two join messages.
    pub(super) fn of(message: ClusterMessage) -> Option<Self> {
        match message {
            ClusterMessage::Join {
                protocol,
                version,
                cluster,
                member,
                replaces,
            } => Some(Self {
                protocol,
                version,
                cluster,
                member,
                replaces,
            }),
            ClusterMessage::JoinRegion {
                protocol,
                version,
                cluster,
                member,
                replaces,
                region,
            } => Some(Self {
                protocol,
                version,
                cluster,
                member: Member { region, ..member },
                replaces,
            }),
            _ => None,
        }
    }
}

/// A node that has requested to join.
#[derive(Debug)]
struct Joiner {
    member: Member,
    /// The dead member that it replaces.
    dead: Option<NodeId>,
}

/// A change that this node leads.
#[derive(Debug)]
struct Change {
    id: u64,
    base: Arc<Config>,
    joiners: BTreeMap<NodeId, Joiner>,
    /// The proposed joint config.
    proposed: Option<Arc<Config>>,
    step: Step,
    deadline: Mono,
    resend_at: Mono,
}

#[derive(Debug)]
enum Step {
    /// The members that have reached each joiner.
    Probing(BTreeMap<NodeId, BTreeSet<NodeId>>),
    Proposing,
}

/// Returns why `member` cannot join `config`, if so. It may reuse the name and address of `dead`, and
/// those of an earlier replacement for it.
fn refusal_of(config: &Config, member: &Member, dead: Option<NodeId>) -> Option<JoinRefusal> {
    let address_is_valid = |address: &str| !address.is_empty() && address.len() <= ADDRESS_LEN_MAX;
    let is_valid = is_node_name(&member.name)
        && member.zone.len() <= ZONE_LEN_MAX
        && is_region_name(&member.region)
        && (1..=WEIGHT_MAX).contains(&member.weight)
        && address_is_valid(&member.peer)
        && address_is_valid(&member.http);
    if !is_valid {
        return Some(JoinRefusal::BadMember);
    }
    if let Some(refusal) = region_refusal(config, member, dead) {
        return Some(refusal);
    }
    let is_superseded = |other: NodeId| {
        dead.is_some_and(|dead| {
            other == dead
                || config.replacement_of(dead) == Some(other)
                || config.replacement_of(other) == Some(dead)
        })
    };
    let others = || {
        config
            .all_members()
            .filter(|other| !is_superseded(other.id))
    };
    if others().any(|other| other.name == member.name) {
        return Some(JoinRefusal::NameTaken {
            name: member.name.clone(),
        });
    }
    if others().any(|other| other.peer == member.peer) {
        return Some(JoinRefusal::AddressTaken {
            address: member.peer.clone(),
        });
    }
    let count = config.all_members().count();
    (count >= MEMBERS_MAX).then_some(JoinRefusal::TooManyMembers {
        count: count as u32,
    })
}

fn region_refusal(config: &Config, member: &Member, dead: Option<NodeId>) -> Option<JoinRefusal> {
    if let Some(dead) = dead.and_then(|id| config.member(id))
        && dead.region != member.region
    {
        let (name, region) = (dead.name.clone(), dead.region.clone());
        return Some(JoinRefusal::OtherRegion { name, region });
    }
    if member.region != DEFAULT_REGION {
        return (!config.supports(Feature::Regions)).then_some(JoinRefusal::RegionsNotFinalized);
    }
    // A forgotten `--region` would otherwise found a region without replicas.
    let regions = config.regions();
    (!regions.contains(&DEFAULT_REGION)).then(|| JoinRefusal::RegionRequired {
        regions: regions.join(", "),
    })
}

/// Returns how long to wait for further joiners, in microseconds.
fn gather_time(config: &Config, waiting: usize) -> u64 {
    if waiting <= 1 && config.target.is_none() {
        return GATHER;
    }
    let nodes = config.all_members().count() + waiting;
    GATHER_MAX.min(GATHER * (1 + nodes.saturating_sub(FEW_NODES) as u64))
}

impl Changes {
    pub(super) fn new(seed: u64) -> Self {
        Self {
            gathered: BTreeMap::new(),
            gather_until: None,
            running: None,
            ids: Rng::new(seed),
        }
    }

    pub(super) fn leads(&self, config: &Config) -> bool {
        let proposed = self.running.as_ref().and_then(|run| run.proposed.as_ref());
        proposed.is_some_and(|proposed| **proposed == *config)
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        let running = self
            .running
            .as_ref()
            .map(|change| change.deadline.min(change.resend_at));
        [self.gather_until, running].into_iter().flatten().min()
    }

    pub(super) fn on_join(
        &mut self,
        cx: &mut Context,
        votes: &Votes,
        admin: &mut Admin,
        from: NodeId,
        request: JoinRequest,
    ) {
        let JoinRequest {
            protocol,
            version,
            cluster,
            member,
            replaces,
        } = request;
        let Some(latest) = cx.acting().filter(|_| !cx.is_sick()) else {
            cx.fx.send(from, ClusterMessage::JoinBusy);
            return;
        };
        if latest.member(from).is_some() {
            cx.publish_to(from, &latest);
            return;
        }
        let other_protocol = (protocol != CLUSTER_PROTOCOL).then_some(JoinRefusal::Protocol {
            cluster: CLUSTER_PROTOCOL,
            joiner: protocol,
        });
        let other_cluster = (cluster != latest.cluster).then_some(JoinRefusal::OtherCluster {
            theirs: latest.cluster,
            ours: cluster,
        });
        let not_itself = (member.id != from).then_some(JoinRefusal::BadMember);
        let dead = match other_protocol.or(other_cluster).or(not_itself) {
            Some(refusal) => Err(refusal),
            None => Self::replaced(cx, &latest, replaces),
        };
        let dead = match dead {
            Ok(dead) => dead,
            Err(refusal) => {
                Self::refuse(cx, from, refusal);
                return;
            }
        };
        if let Some(refusal) = refusal_of(&latest, &member, dead) {
            Self::refuse(cx, from, refusal);
            return;
        }
        admin.record_join_request(&member, cx.now.mono);
        let staged = self.gathered.contains_key(&from)
            || self
                .running
                .as_ref()
                .is_some_and(|run| run.joiners.contains_key(&from));
        if staged {
            return;
        }
        if let Some(refusal) = self.clash_with_gathered(&member) {
            Self::refuse(cx, from, refusal);
            return;
        }
        let can_begin = version == latest.version
            && (latest.target.is_none() || latest.is_amendable())
            && cx.configs.is_settled()
            && votes.is_quiet()
            && self.running.is_none()
            && (dead.is_some() || self.has_room(&latest))
            && self.gathered.len() < JOINERS_MAX.min(MEMBERS_MAX - latest.all_members().count());
        if !can_begin {
            cx.fx.send(from, ClusterMessage::JoinBusy);
            return;
        }
        self.gathered.insert(from, Joiner { member, dead });
        let wait = gather_time(&latest, admin.count_waiting(&latest, cx.now));
        self.gather_until.get_or_insert(cx.now.mono.plus(wait));
    }

    /// Returns whether the members can supply one more joiner. Replacements are exempt: the change may need them.
    fn has_room(&self, config: &Config) -> bool {
        let members = config.current.len();
        let joiners = config.all_members().count() - members + self.gathered.len();
        joiners < JOINERS_MIN.max(JOINERS_PER_MEMBER * members)
    }

    /// Resolves the dead member that a joiner replaces, if any.
    fn replaced(
        cx: &Context,
        config: &Config,
        replaces: Option<String>,
    ) -> Result<Option<NodeId>, JoinRefusal> {
        let Some(name) = replaces else {
            return Ok(None);
        };
        let id = name.parse::<NodeId>().ok();
        let mut members = config.all_members();
        let Some(dead) = members.find(|m| m.name == name || Some(m.id) == id) else {
            return Err(JoinRefusal::NoSuchMember { name });
        };
        if !cx.is_gone(dead.id) {
            return Err(JoinRefusal::Alive { name });
        }
        let earlier = config.replacement_of(dead.id).filter(|&it| !cx.is_gone(it));
        match earlier.and_then(|it| config.member(it)) {
            Some(joiner) => Err(JoinRefusal::BeingReplaced {
                name,
                by: joiner.name.clone(),
            }),
            None => Ok(Some(dead.id)),
        }
    }

    fn clash_with_gathered(&self, member: &Member) -> Option<JoinRefusal> {
        let clash = self
            .gathered
            .values()
            .map(|other| &other.member)
            .find(|other| other.name == member.name || other.peer == member.peer)?;
        Some(if clash.name == member.name {
            JoinRefusal::NameTaken {
                name: member.name.clone(),
            }
        } else {
            JoinRefusal::AddressTaken {
                address: member.peer.clone(),
            }
        })
    }

    fn refuse(cx: &mut Context, joiner: NodeId, refusal: JoinRefusal) {
        cx.fx.event(ClusterEvent::JoinerRefused {
            joiner,
            refusal: refusal.clone(),
        });
        cx.fx.send(joiner, ClusterMessage::JoinRefused { refusal });
    }

    fn begin_change(&mut self, cx: &mut Context, votes: &Votes) {
        let joiners = std::mem::take(&mut self.gathered);
        let base = cx.acting().filter(|latest| {
            cx.configs.is_settled()
                && votes.is_quiet()
                && joiners
                    .values()
                    .all(|joiner| refusal_of(latest, &joiner.member, joiner.dead).is_none())
        });
        let Some(base) = base else {
            for joiner in joiners.keys() {
                cx.fx.send(*joiner, ClusterMessage::JoinBusy);
            }
            return;
        };
        let names = joiners.keys().copied().collect();
        cx.fx.event(ClusterEvent::Change {
            joiners: names,
            outcome: ChangeOutcome::Started,
        });
        self.running = Some(Change {
            id: self.ids.next_u64(),
            base,
            joiners,
            proposed: None,
            step: Step::Probing(BTreeMap::new()),
            deadline: cx.now.mono.plus(PROBE_WAIT),
            resend_at: cx.now.mono.plus(RESEND),
        });
        self.ask_members(cx);
    }

    /// Sends the probe to the members that have not yet reached all joiners.
    fn ask_members(&mut self, cx: &mut Context) {
        let Some(change) = &self.running else {
            return;
        };
        let Step::Probing(reached) = &change.step else {
            return;
        };
        let lacks = |id: &NodeId| {
            let by = |joiner| reached.get(joiner).is_some_and(|by| by.contains(id));
            !change.joiners.keys().all(by)
        };
        let members = change.base.current.iter().map(|member| member.id);
        let silent: Vec<NodeId> = members.filter(lacks).collect();
        let joiners = change.joiners.values().map(|j| j.member.clone()).collect();
        let message = ClusterMessage::Probe {
            change: change.id,
            joiners,
        };
        for member in silent {
            cx.fx.send(member, message.clone());
        }
    }

    pub(super) fn on_probed(&mut self, from: NodeId, id: u64, reached_by: &[NodeId]) {
        let running = self.running.as_mut();
        let Some(change) = running.filter(|change| change.id == id) else {
            return;
        };
        let Step::Probing(reached) = &mut change.step else {
            return;
        };
        if !change.base.is_current(from) {
            return;
        }
        for joiner in reached_by
            .iter()
            .filter(|joiner| change.joiners.contains_key(joiner))
        {
            reached.entry(*joiner).or_default().insert(from);
        }
    }

    /// Ends probing once a majority has reached each joiner, or at the timeout.
    fn finish_probing(&mut self, cx: &mut Context, votes: &mut Votes) {
        let Some(change) = &mut self.running else {
            return;
        };
        let Step::Probing(reached) = &change.step else {
            return;
        };
        let members = change.base.current.len();
        let count = |joiner: &NodeId| reached.get(joiner).map_or(0, BTreeSet::len);
        let is_reached = |joiner: &NodeId| count(joiner) > members / 2;
        if change.deadline > cx.now.mono && !change.joiners.keys().all(is_reached) {
            return;
        }
        let lost: Vec<(NodeId, JoinRefusal)> = change
            .joiners
            .values()
            .map(|joiner| &joiner.member)
            .filter(|joiner| !is_reached(&joiner.id))
            .map(|joiner| {
                let address = joiner.peer.clone();
                let (reached, members) = (count(&joiner.id) as u32, members as u32);
                (
                    joiner.id,
                    JoinRefusal::Unreachable {
                        address,
                        reached,
                        members,
                    },
                )
            })
            .collect();
        change
            .joiners
            .retain(|joiner, _| lost.iter().all(|(id, _)| id != joiner));
        if change.joiners.is_empty() {
            self.running = None;
        } else {
            self.propose_joint(cx, votes);
        }
        for (joiner, refusal) in lost {
            Self::refuse(cx, joiner, refusal);
        }
    }

    /// Proposes the joint config that adds the reachable joiners.
    fn propose_joint(&mut self, cx: &mut Context, votes: &mut Votes) {
        let Some(change) = &mut self.running else {
            return;
        };
        let changes: Vec<RingChange> = change
            .joiners
            .iter()
            .map(|(&node, joiner)| match joiner.dead {
                None => RingChange::Join { node },
                Some(dead) => RingChange::Replace { dead, by: node },
            })
            .collect();
        let waiting = change
            .joiners
            .iter()
            .map(|(&node, joiner)| (node, joiner.member.clone()));
        let absent = cx.absent_members(&change.base);
        let staged = stage_around(&change.base, &changes, &waiting.collect(), &absent);
        let Ok(proposed) = staged else {
            self.postpone_change(cx);
            return;
        };
        let proposed = Arc::new(proposed);
        change.step = Step::Proposing;
        change.proposed = Some(Arc::clone(&proposed));
        let joiners = change.joiners.keys().copied().collect();
        if votes.propose(cx, proposed) {
            cx.fx.event(ClusterEvent::Change {
                joiners,
                outcome: ChangeOutcome::Proposed,
            });
        } else {
            self.postpone_change(cx);
        }
    }

    /// Reports that the proposal's outcome is unknown after a timeout. The proposal continues.
    pub(super) fn on_unknown(&mut self, cx: &mut Context) {
        if let Some(change) = &self.running {
            let joiners = change.joiners.keys().copied().collect();
            cx.fx.event(ClusterEvent::Change {
                joiners,
                outcome: ChangeOutcome::Unknown,
            });
        }
    }

    /// Ends the running change if `config` is newer than its base.
    pub(super) fn on_decided(&mut self, cx: &mut Context, config: &Config) {
        let Some(change) = self.running.take_if(|c| c.base.version < config.version) else {
            return;
        };
        let (taken, left): (Vec<NodeId>, Vec<NodeId>) = change
            .joiners
            .into_keys()
            .partition(|joiner| config.member(*joiner).is_some());
        for joiner in &left {
            cx.fx.send(*joiner, ClusterMessage::JoinBusy);
        }
        if !taken.is_empty() {
            let outcome = ChangeOutcome::Committed;
            cx.fx.event(ClusterEvent::Change {
                joiners: taken,
                outcome,
            });
        }
        if !left.is_empty() {
            let outcome = ChangeOutcome::Postponed;
            cx.fx.event(ClusterEvent::Change {
                joiners: left,
                outcome,
            });
        }
    }

    /// Abandons the running change and tells its joiners to retry.
    fn postpone_change(&mut self, cx: &mut Context) {
        let Some(change) = self.running.take() else {
            return;
        };
        for joiner in change.joiners.keys() {
            cx.fx.send(*joiner, ClusterMessage::JoinBusy);
        }
        let joiners = change.joiners.into_keys().collect();
        let outcome = ChangeOutcome::Postponed;
        cx.fx.event(ClusterEvent::Change { joiners, outcome });
    }

    pub(super) fn tick(&mut self, cx: &mut Context, votes: &mut Votes) {
        if self.gather_until.is_some_and(|until| until <= cx.now.mono) {
            self.gather_until = None;
            self.begin_change(cx, votes);
        }
        self.finish_probing(cx, votes);
        let Some(change) = &mut self.running else {
            return;
        };
        if matches!(change.step, Step::Proposing) {
            // The proposal has its own timers.
            change.resend_at = cx.now.mono.plus(SECOND);
            change.deadline = cx.now.mono.plus(SECOND);
        } else if change.resend_at <= cx.now.mono {
            change.resend_at = cx.now.mono.plus(RESEND);
            self.ask_members(cx);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{config, member};

    #[test]
    fn invalid_joiner_is_refused_with_reason() {
        let config = config(1);
        let refusal = |change: &dyn Fn(&mut Member)| {
            let mut joiner = member(2);
            change(&mut joiner);
            refusal_of(&config, &joiner, None)
        };
        assert_eq!(refusal(&|_| ()), None);
        let address = |len: usize| "a".repeat(len);
        assert_eq!(refusal(&|m| m.peer = address(ADDRESS_LEN_MAX)), None);
        assert_eq!(refusal(&|m| m.zone = address(ZONE_LEN_MAX)), None);
        assert_eq!(refusal(&|m| m.weight = WEIGHT_MAX), None);
        let bad: [&dyn Fn(&mut Member); 8] = [
            &|m| m.name.clear(),
            &|m| m.zone = address(ZONE_LEN_MAX + 1),
            &|m| m.weight = 0,
            &|m| m.weight = WEIGHT_MAX + 1,
            &|m| m.peer.clear(),
            &|m| m.http.clear(),
            &|m| m.peer = address(ADDRESS_LEN_MAX + 1),
            &|m| m.http = address(ADDRESS_LEN_MAX + 1),
        ];
        for (case, change) in bad.iter().enumerate() {
            assert_eq!(refusal(change), Some(JoinRefusal::BadMember), "{case}");
        }
        let taken = refusal(&|m| m.peer = member(1).peer);
        assert!(matches!(taken, Some(JoinRefusal::AddressTaken { .. })));
    }
}
