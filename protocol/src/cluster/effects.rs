//! The sink for the components' effects: messages, commits and other outputs.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use torc_ring::{ClusterVersion, Config, NodeId};

use crate::io::cluster::{
    CLUSTER_CLOCK_SHARD, ClusterEvent, ClusterOutput, ClusterSettings, Persisted,
};
use crate::io::store::{Batch, CommitId, StateKey, Sync, Write};
use crate::mutant::Mutant;
use crate::types::hlc::{Hlc, HlcClock, Pace};
use crate::types::rng::Rng;
use crate::wire::cluster::ClusterMessage;
use crate::wire::message::{PeerBody, PeerMessage};

/// The action to take once a batch is durable.
#[derive(Debug)]
pub(super) enum After {
    /// Send the response that depended on the batch.
    Send(NodeId, ClusterMessage),
    /// The first config that this node has.
    Base(Arc<Config>),
    /// The next decided config.
    Decided(Arc<Config>),
    /// Configs that predate this node's join.
    Older(Vec<Arc<Config>>),
    /// Data that this node does not own in that config was dropped; `true` if more may remain.
    Cleaned(Arc<Config>, bool),
    /// The config that is applied.
    Applied(Arc<Config>),
    /// This node's clock bound.
    Bound,
    /// Bounds of peers.
    PeerBounds(Vec<(NodeId, Hlc)>),
    /// The stored holes are deleted. If that fails, the next start refills them again.
    Healed,
}

#[derive(Debug)]
pub(super) struct Effects {
    pub(super) node: NodeId,
    /// Stamps every message, and mints ballots.
    pub(super) hlc: HlcClock,
    pub(super) rng: Rng,
    #[cfg(feature = "mutants")]
    mutant: Option<Mutant>,
    /// The newest decided config. Nothing is sent to the nodes that it excludes.
    latest: Option<Arc<Config>>,
    commits: BTreeMap<CommitId, After>,
    next_commit: u64,
    data_format: ClusterVersion,
    /// This node's messages to itself.
    local: VecDeque<ClusterMessage>,
    out: VecDeque<ClusterOutput>,
}

impl Effects {
    pub(super) fn new(persisted: &Persisted, settings: &ClusterSettings) -> Self {
        let (latest, bound) = (persisted.decided.last(), persisted.own_bound);
        Self {
            node: persisted.node,
            hlc: HlcClock::new(
                CLUSTER_CLOCK_SHARD,
                bound,
                settings.drift_max,
                Pace::BALLOTS,
            ),
            rng: Rng::new(settings.rng_seed ^ persisted.node.0.rotate_left(32)),
            #[cfg(feature = "mutants")]
            mutant: settings.mutant,
            latest: latest.cloned(),
            commits: BTreeMap::new(),
            next_commit: 0,
            data_format: latest.map_or(ClusterVersion::BASE, |config| config.cluster_version),
            local: VecDeque::new(),
            out: VecDeque::new(),
        }
    }

    pub(super) fn set_latest(&mut self, config: &Arc<Config>) {
        self.latest = Some(Arc::clone(config));
    }

    pub(super) fn is_excluded(&self, node: NodeId) -> bool {
        self.latest
            .as_ref()
            .is_some_and(|config| config.is_excluded(node))
    }

    pub(super) fn send(&mut self, to: NodeId, message: ClusterMessage) {
        if self.is_excluded(to) {
            return;
        }
        if to == self.node {
            self.local.push_back(message);
            return;
        }
        let message = PeerMessage {
            hlc: self.hlc.last(),
            body: PeerBody::Cluster(message),
        };
        self.out.push_back(ClusterOutput::Send(to, message));
    }

    pub(super) fn commit(&mut self, writes: Vec<Write>, after: After) {
        let id = CommitId(self.next_commit);
        self.next_commit += 1;
        self.commits.insert(id, after);
        self.out.push_back(ClusterOutput::Commit(
            id,
            Batch {
                writes,
                sync: Sync::Fsync,
            },
        ));
    }

    pub(super) fn event(&mut self, event: ClusterEvent) {
        self.out.push_back(ClusterOutput::Event(event));
    }

    #[cfg(feature = "mutants")]
    pub(super) fn has(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    #[cfg(not(feature = "mutants"))]
    #[allow(clippy::unused_self)]
    pub(super) const fn has(&self, _: Mutant) -> bool {
        false
    }

    /// Records that `config` is about to be stored, as a vote or as a decision.
    pub(super) fn will_store(&mut self, config: &Config) {
        self.data_format = self.data_format.max(config.cluster_version);
    }

    pub(super) fn data_format(&self) -> ClusterVersion {
        self.data_format
    }

    pub(super) fn commits_in_flight(&self) -> impl ExactSizeIterator<Item = &After> {
        self.commits.values()
    }

    pub(super) fn finish_commit(&mut self, id: CommitId) -> Option<After> {
        self.commits.remove(&id)
    }

    pub(super) fn output(&mut self, output: ClusterOutput) {
        self.out.push_back(output);
    }

    pub(super) fn next_output(&mut self) -> Option<ClusterOutput> {
        self.out.pop_front()
    }

    pub(super) fn next_local(&mut self) -> Option<ClusterMessage> {
        self.local.pop_front()
    }
}

pub(super) fn put_number(key: StateKey, number: u64) -> Write {
    Write::StatePut {
        key,
        value: Bytes::copy_from_slice(&number.to_be_bytes()),
    }
}
