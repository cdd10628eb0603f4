//! The joiner's side of a join: a node without a config retries its contacts until it is admitted.

use std::sync::Arc;

use torc_ring::{Config, DEFAULT_REGION, Feature, NodeId};

use super::context::{Context, Phase};
use crate::io::cluster::{ClusterEvent, ClusterOutput};
use crate::types::time::{MS, Mono, SECOND};
use crate::wire::cluster::{CLUSTER_PROTOCOL, ClusterMessage, JoinRefusal};
use crate::wire::{self, Blob};

/// Maximum number of `--join` contacts that are used.
const CONTACTS_MAX: usize = 64;
/// Timeout after which the next contact is tried, in microseconds.
const ANSWER_WAIT: (u64, u64) = (700 * MS, 1_100 * MS);
/// Backoff when the cluster is busy, in microseconds. It doubles up to [`BUSY_STEPS_MAX`] times.
const BUSY_WAIT: (u64, u64) = (100 * MS, 300 * MS);
const BUSY_STEPS_MAX: u32 = 4;
/// Delay before retrying after a temporary refusal, in microseconds.
const REFUSED_WAIT: (u64, u64) = (2 * SECOND, 4 * SECOND);
/// Delay before a joiner retries after an aborted change, in microseconds.
const ASK_AGAIN: (u64, u64) = (3 * SECOND, 6 * SECOND);

#[derive(Debug, Default)]
pub(super) struct Joiner {
    /// When a node that has a config, but is not listed in it, next retries its join.
    rejoin_at: Option<Mono>,
    contacts: Vec<NodeId>,
    turn: usize,
    busy: u32,
    next_try: Mono,
    /// The config seen last; all contacts must belong to its cluster.
    seen: Option<Arc<Config>>,
    /// A final refusal was reported, so there are no more retries.
    refused: bool,
}

impl Joiner {
    pub(super) fn next_try(&self) -> Mono {
        self.next_try
    }

    pub(super) fn on_contacts(&mut self, cx: &mut Context, mut contacts: Vec<NodeId>) {
        contacts.retain(|contact| *contact != cx.node);
        contacts.truncate(CONTACTS_MAX);
        match cx.phase {
            Phase::Blank if !contacts.is_empty() => {
                cx.phase = Phase::Joining;
                self.contacts = contacts;
                self.next_try = cx.now.mono;
            }
            Phase::Joining => self.contacts = contacts,
            Phase::Checking | Phase::Serving => {
                // The pong reveals a contact that belongs to another cluster.
                for contact in contacts {
                    cx.ping(contact);
                }
            }
            Phase::Blank
            | Phase::Bootstrapping
            | Phase::Leaving
            | Phase::Removed
            | Phase::Halted => {}
        }
    }

    pub(super) fn tick(&mut self, cx: &mut Context) {
        let wait = cx.jitter(ANSWER_WAIT.0, ANSWER_WAIT.1);
        if cx.phase != Phase::Joining || self.next_try > cx.now.mono {
            return;
        }
        self.next_try = wait;
        if self.contacts.is_empty() || self.refused {
            return;
        }
        let contact = self.contacts[self.turn % self.contacts.len()];
        self.turn = self.turn.wrapping_add(1);
        cx.fx.send(contact, ClusterMessage::Fetch { after: None });
    }

    pub(super) fn on_fetched(&mut self, cx: &mut Context, from: NodeId, newest: Option<&Blob>) {
        let Some(blob) = newest else {
            // The contact has not joined a cluster yet.
            self.on_join_busy(cx);
            return;
        };
        let Ok(config) = wire::decode_config(&blob.0) else {
            cx.fx.event(ClusterEvent::BadConfig { peer: from });
            return;
        };
        if let Some(seen) = &self.seen
            && seen.cluster != config.cluster
        {
            let refusal = JoinRefusal::OtherCluster {
                theirs: config.cluster,
                ours: seen.cluster,
            };
            self.on_join_refused(cx, refusal);
            return;
        }

        let config = Arc::new(config);
        self.seen = Some(Arc::clone(&config));
        if config.member(cx.node).is_some() {
            cx.configs.store_base(&mut cx.fx, config);
        } else if cx.member.region != DEFAULT_REGION && !config.supports(Feature::Regions) {
            self.on_join_refused(cx, JoinRefusal::RegionsNotFinalized);
        } else {
            Self::request_join(cx, from, &config);
        }
    }

    fn request_join(cx: &mut Context, to: NodeId, config: &Config) {
        let (protocol, version, cluster) = (CLUSTER_PROTOCOL, config.version, config.cluster);
        let (member, replaces) = (cx.member.clone(), cx.settings.replaces.clone());
        let join = if member.region == DEFAULT_REGION {
            ClusterMessage::Join {
                protocol,
                version,
                cluster,
                member,
                replaces,
            }
        } else {
            let region = member.region.clone();
            ClusterMessage::JoinRegion {
                protocol,
                version,
                cluster,
                member,
                replaces,
                region,
            }
        };
        cx.fx.send(to, join);
    }

    /// Adopts a decided config if it lists this joiner.
    pub(super) fn on_learn(cx: &mut Context, from: NodeId, bytes: &[u8]) {
        match wire::decode_config(bytes) {
            Ok(config) if config.member(cx.node).is_none() => {}
            Ok(config) => cx.configs.store_base(&mut cx.fx, Arc::new(config)),
            Err(_) => cx.fx.event(ClusterEvent::BadConfig { peer: from }),
        }
    }

    pub(super) fn on_join_busy(&mut self, cx: &mut Context) {
        if self.rejoin_at.is_some() {
            self.rejoin_at = Some(cx.jitter(REFUSED_WAIT.0, REFUSED_WAIT.1));
        }
        let wait = cx.jitter(BUSY_WAIT.0, BUSY_WAIT.1).since(cx.now.mono);
        if cx.phase == Phase::Joining {
            self.next_try = cx.now.mono.plus(wait << self.busy);
            self.busy = (self.busy + 1).min(BUSY_STEPS_MAX);
        }
    }

    pub(super) fn on_join_refused(&mut self, cx: &mut Context, refusal: JoinRefusal) {
        let wait = cx.jitter(REFUSED_WAIT.0, REFUSED_WAIT.1);
        if self.rejoin_at.is_some() {
            self.rejoin_at = (!refusal.is_final()).then_some(wait);
            cx.fx.output(ClusterOutput::JoinRefused(refusal));
            return;
        }
        if cx.phase != Phase::Joining || self.refused {
            return;
        }
        self.refused = refusal.is_final();
        self.next_try = wait;
        cx.fx.output(ClusterOutput::JoinRefused(refusal));
    }

    pub(super) fn rejoin_deadline(&self) -> Option<Mono> {
        self.rejoin_at
    }

    /// Schedules a retry after the change that was to admit this node has failed.
    pub(super) fn rejoin_later(&mut self, cx: &mut Context) {
        if self.rejoin_at.is_none() {
            self.rejoin_at = Some(cx.jitter(ASK_AGAIN.0, ASK_AGAIN.1));
        }
    }

    /// Retries the join of a node that has a config but is not listed in it.
    pub(super) fn tick_rejoin(&mut self, cx: &mut Context) {
        let Some(at) = self.rejoin_at else {
            return;
        };
        let Some(latest) = cx.configs.latest().cloned() else {
            return;
        };
        if latest.member(cx.node).is_some() || !matches!(cx.phase, Phase::Checking | Phase::Serving)
        {
            self.rejoin_at = None;
            return;
        }
        if at > cx.now.mono {
            return;
        }
        self.rejoin_at = Some(cx.jitter(ASK_AGAIN.0, ASK_AGAIN.1));
        let pick = cx.fx.rng.between(0, latest.current.len() as u64) as usize;
        if let Some(member) = latest.current.get(pick) {
            Self::request_join(cx, member.id, &latest);
        }
    }
}
