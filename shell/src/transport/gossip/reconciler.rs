//! Runs chitchat, which stores the members' status and computes the deltas between two nodes.
//!
//! Invariant: chitchat never receives a SYN. It fits its response to that into one UDP datagram together with its digest,
//! and panics when the digest leaves too little space. A SYN-ACK yields the same delta whatever the digest's size, so
//! every message is passed in as one. The digest that peers get has only the newest generation of each member.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context as _;
use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatMessage, Deserializable,
    FailureDetectorConfig, NodeState, Serializable, spawn_chitchat,
};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use torc_ring::NodeId;

use super::message::{EMPTY_DELTA, Encoding, Entry, Message};
use crate::logs::debug;

/// How long chitchat keeps the status of a dead generation.
const FORGET_AFTER: Duration = Duration::from_secs(600);
/// The interval of chitchat's own rounds. They send nothing, and only forget dead generations.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(2);
/// Sampling window of chitchat's failure detector, which decides only what is forgotten.
const SAMPLES: usize = 16;

/// One generation of this node's chitchat. Its task ends when this is dropped.
pub(super) struct Reconciler {
    chitchat: ChitchatHandle,
    requests: mpsc::Sender<(SocketAddr, ChitchatMessage)>,
    deltas: mpsc::Receiver<Vec<u8>>,
    own: Entry,
    /// The highest generation of this node in any digest.
    highest_generation: u64,
    /// Sorted.
    members: Vec<NodeId>,
    /// Sorted by node. A dead member stays, so that all nodes list the same ones.
    digest: Vec<Entry>,
    /// The other generations that chitchat has not forgotten yet.
    obsolete: Vec<Entry>,
}

impl Reconciler {
    pub(super) async fn start(own: Entry, patience: Duration) -> anyhow::Result<Self> {
        let config = ChitchatConfig {
            chitchat_id: own.id(),
            cluster_id: String::new(),
            gossip_interval: CLEANUP_INTERVAL,
            listen_addr: own.address,
            seed_nodes: Vec::new(),
            failure_detector_config: FailureDetectorConfig {
                sampling_window_size: SAMPLES,
                initial_interval: patience,
                max_interval: patience,
                dead_node_grace_period: FORGET_AFTER,
                ..FailureDetectorConfig::default()
            },
            marked_for_deletion_grace_period: FORGET_AFTER,
            catchup_callback: None,
            extra_liveness_predicate: None,
        };
        let ((requests, input), (output, deltas)) = (mpsc::channel(1), mpsc::channel(1));
        let pipe = Unopened(Mutex::new(Some(Pipe { input, output })));
        Ok(Self {
            chitchat: spawn_chitchat(config, Vec::new(), &pipe).await?,
            requests,
            deltas,
            own,
            highest_generation: own.generation,
            members: Vec::new(),
            digest: vec![own],
            obsolete: Vec::new(),
        })
    }

    pub(super) fn digest(&self) -> &[Entry] {
        &self.digest
    }

    /// Sets the members, which must be sorted.
    pub(super) async fn set_members(&mut self, members: Vec<NodeId>) {
        self.digest
            .retain(|it| it.node == self.own.node || members.binary_search(&it.node).is_ok());
        self.members = members;
        self.refresh(|_| {}).await;
    }

    /// Raises the clock bound of a member, or of this node.
    pub(super) fn raise_bound(&mut self, node: NodeId, bound: u64) {
        if let Ok(at) = self.digest.binary_search_by_key(&node, |it| it.node) {
            self.digest[at].bound = bound.max(self.digest[at].bound);
        }
    }

    /// Returns a generation of this node that peers know, and that is above the current one.
    pub(super) fn superseded_by(&self) -> Option<u64> {
        Some(self.highest_generation).filter(|it| *it > self.own.generation)
    }

    /// Sets a key of this node's status.
    pub(super) async fn set(&mut self, key: &str, value: &str) {
        self.refresh(|chitchat| chitchat.self_node_state().set(key, value))
            .await;
    }

    /// Calls `read` with a member's status, unless that is forgotten.
    pub(super) async fn read<T>(
        &self,
        entry: &Entry,
        read: impl FnOnce(Option<&NodeState>) -> T,
    ) -> T {
        read(
            self.chitchat
                .chitchat()
                .lock()
                .await
                .node_state(&entry.id()),
        )
    }

    /// Applies a peer's digest and delta, and returns the delta that the peer lacks. Ignores both if the delta is malformed.
    ///
    /// # Errors
    /// If chitchat's task has ended.
    pub(super) async fn merge(
        &mut self,
        mut digest: Vec<Entry>,
        delta: &[u8],
    ) -> anyhow::Result<Vec<u8>> {
        for entry in &digest {
            if entry.node == self.own.node {
                self.highest_generation = entry.generation.max(self.highest_generation);
            } else {
                self.raise_bound(entry.node, entry.bound);
            }
        }
        digest.retain(|entry| self.is_current(entry));
        // Otherwise chitchat would send their status in every delta.
        digest.extend(&self.obsolete);
        let bytes = Message::SynAck { digest, delta }.encode(Encoding::Full, "");
        let Ok(message) = ChitchatMessage::deserialize(&mut &bytes[..]) else {
            debug!("failed to decode a gossip delta");
            return Ok(EMPTY_DELTA.to_vec());
        };
        self.requests.send((self.own.address, message)).await?;
        let delta = self.deltas.recv().await.context("chitchat has ended")?;
        self.refresh(|_| {}).await;
        Ok(delta)
    }

    /// Returns whether the entry is of a member, and no newer generation of that is known.
    fn is_current(&self, entry: &Entry) -> bool {
        if entry.node == self.own.node {
            return entry.generation == self.own.generation;
        }
        match self.digest.binary_search_by_key(&entry.node, |it| it.node) {
            Ok(at) => entry.generation >= self.digest[at].generation,
            Err(_) => self.members.binary_search(&entry.node).is_ok(),
        }
    }

    /// Rebuilds the digest from chitchat's state, after `change`.
    async fn refresh(&mut self, change: impl FnOnce(&mut Chitchat)) {
        let mut chitchat = self.chitchat.chitchat().lock_owned().await;
        change(&mut chitchat);
        let forgotten = |it: &Entry| (it.node, Entry { version: 0, ..*it });
        let mut newest: BTreeMap<NodeId, Entry> = self.digest.iter().map(forgotten).collect();
        self.obsolete.clear();
        // The newest generation of a node comes first.
        for (id, state) in chitchat.node_states().iter().rev() {
            let node = id.node_id.parse().expect("all ids come from entries");
            let known = newest.get(&node);
            let entry = Entry {
                node,
                generation: id.generation_id,
                address: id.gossip_advertise_addr,
                heartbeat: state.heartbeat().into(),
                version: state.max_version(),
                bound: known.map_or(0, |it| it.bound),
            };
            if self.is_current(&entry) && known.is_none_or(|it| it.generation <= entry.generation) {
                newest.insert(entry.node, entry);
            } else {
                self.obsolete.push(entry);
            }
        }
        self.digest = newest.into_values().collect();
    }
}

/// chitchat's end of the channels to the [`Reconciler`].
struct Pipe {
    input: mpsc::Receiver<(SocketAddr, ChitchatMessage)>,
    output: mpsc::Sender<Vec<u8>>,
}

struct Unopened(Mutex<Option<Pipe>>);

#[async_trait]
impl Transport for Unopened {
    async fn open(&self, _: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(self.0.lock().take().context("opened twice")?))
    }
}

#[async_trait]
impl Socket for Pipe {
    async fn send(&mut self, _: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        if let ChitchatMessage::Ack { delta } = message {
            self.output.send(delta.serialize_to_vec()).await?;
        }
        Ok(())
    }

    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        match self.input.recv().await {
            Some(request) => Ok(request),
            // chitchat would log an error. It ends because its handle is dropped too.
            None => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(node: u64, generation: u64) -> Entry {
        Entry {
            node: NodeId(node),
            generation,
            address: ([127, 0, 0, 1], 1).into(),
            heartbeat: 1,
            version: 0,
            bound: 0,
        }
    }

    async fn start(own: Entry, members: u64) -> Reconciler {
        let mut node = Reconciler::start(own, Duration::from_secs(1))
            .await
            .unwrap();
        node.set_members((1..=members).map(NodeId).collect()).await;
        node.set("key", "value").await;
        node
    }

    /// Passes what `from` knows to `to`, and returns the delta.
    async fn pull(to: &mut Reconciler, from: &mut Reconciler) -> Vec<u8> {
        let delta = from.merge(to.digest.clone(), EMPTY_DELTA).await.unwrap();
        to.merge(from.digest.clone(), &delta).await.unwrap();
        delta
    }

    /// chitchat's own digest fills a UDP datagram at 1,148 generations.
    #[tokio::test]
    async fn status_spreads_at_any_number_of_generations() {
        let (mut one, mut other) = (
            start(entry(1, 0), 1_000).await,
            start(entry(2, 0), 1_000).await,
        );
        let mut restarts = (0..).flat_map(|run| (3..=1_000).map(move |node| entry(node, run)));
        let mut known = 2;
        for generations in [1_147, 1_148, 1_149, 1_150, 3_000] {
            let more = restarts.by_ref().take(generations - known).collect();
            one.merge(more, EMPTY_DELTA).await.unwrap();
            one.set("key", &generations.to_string()).await;
            pull(&mut other, &mut one).await;
            known = one
                .chitchat
                .with_chitchat(|it| it.node_states().len())
                .await;
            assert_eq!((known, one.digest.len()), (generations, 1_000));
            let value = other.read(&one.own, |state| state?.get("key")?.parse().ok());
            assert_eq!(value.await, Some(generations));
        }
    }

    #[tokio::test]
    async fn former_generations_and_members_are_not_spread() {
        let (mut one, mut other) = (start(entry(1, 0), 4).await, start(entry(2, 0), 3).await);
        for (node, generation) in [(3, 0), (3, 1), (3, 0), (4, 0)] {
            pull(&mut one, &mut start(entry(node, generation), 4).await).await;
        }
        one.set_members(other.members.clone()).await;
        assert_ne!(pull(&mut other, &mut one).await, EMPTY_DELTA);
        assert_eq!(pull(&mut other, &mut one).await, EMPTY_DELTA);
        let known: Vec<_> = other
            .digest
            .iter()
            .map(|it| (it.node.0, it.generation))
            .collect();
        assert_eq!(
            (known, other.obsolete),
            (vec![(1, 0), (2, 0), (3, 1)], vec![])
        );
    }
}
