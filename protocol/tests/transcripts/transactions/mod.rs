//! Transactions. Three nodes hold the only partition, and a fourth coordinates, so every step crosses the network.

use bytes::Bytes;
use torc_protocol::client::{ClientOp, ClientReply, RequestId};
use torc_protocol::message::{PeerBody, PeerMessage, Request, RequestKind};
use torc_protocol::register::{Action, Condition, ProposerRequest, TxnRequest, Update};
use torc_protocol::shard::ShardSettings;
use torc_protocol::shard_io::{Event, View};
use torc_protocol::time::{MS, SECOND};
use torc_protocol::transaction::{Transaction, TxnAction, TxnEvent, TxnOp, TxnOutcome, TxnResult};
use torc_ring::{BucketId, ClusterVersion, ConflictMode, Feature, NodeId, PartitionId};

use crate::nodes::{Cluster, Tune};

mod conditions;
mod delegation;
mod expiry;
mod groups;
mod kept;
mod late;
mod operations;
mod overtime;
mod queues;
mod recovery;
mod retries;
mod wide;
mod windows;
mod withdrawal;

struct Bed {
    cluster: Cluster,
    /// In order of preference.
    replicas: [NodeId; 3],
    coordinator: NodeId,
}

fn collect_quickly(_: NodeId, settings: &mut ShardSettings) {
    settings.floor_interval = 4 * SECOND;
    settings.floor_margin = 5 * SECOND;
}

impl Bed {
    fn new() -> Self {
        Self::with(collect_quickly)
    }

    fn with(tune: Tune) -> Self {
        Self::at(ClusterVersion::LATEST, tune)
    }

    fn at(version: ClusterVersion, tune: Tune) -> Self {
        let mut cluster = Cluster::build(4, 0, tune);
        let mut config = cluster.view(NodeId(1)).config.finalized(version);
        config.buckets[0].conflict = ConflictMode::Linearizable;
        config.set_initial_layout(BucketId(1), Some(true), 0);
        let view = View::new(config);
        for node in cluster.ids() {
            cluster.apply_view(node, &view);
        }
        cluster.settle();
        let replicas: [NodeId; 3] = view.ring.owners(3, PartitionId(0)).try_into().unwrap();
        let coordinator = cluster.ids().into_iter().find(|id| !replicas.contains(id));
        Self {
            cluster,
            replicas,
            coordinator: coordinator.unwrap(),
        }
    }

    /// Starts a transaction on the coordinator, and lets it run as far as it gets in 20 ms.
    fn start(&mut self, ops: &[TxnOp]) -> RequestId {
        let request = self.cluster.client(self.coordinator, transact(ops, None));
        self.cluster.advance(20 * MS);
        request
    }

    /// Runs a request on a replica.
    fn run(&mut self, op: ClientOp) -> Option<ClientReply> {
        let request = self.cluster.client(self.replicas[1], op);
        self.cluster.advance(100 * MS);
        self.cluster.reply(request)
    }

    fn commit(&mut self, ops: &[TxnOp]) {
        let reply = self.run(transact(ops, None));
        assert!(is_committed(reply.as_ref()), "{reply:?}");
    }

    /// Reads keys singly. An absent one is empty.
    fn values<const N: usize>(&mut self, keys: [&str; N]) -> [String; N] {
        keys.map(|key| {
            let request = self
                .cluster
                .client(self.replicas[1], crate::nodes::get(key.as_bytes()));
            self.cluster.advance(20 * MS);
            String::from_utf8(self.cluster.found(request).unwrap_or_default().into()).unwrap()
        })
    }

    fn lose(&mut self, filter: crate::nodes::Filter) {
        self.cluster.lose = Some((self.coordinator, filter));
    }

    fn unsettled(&self) -> usize {
        self.replicas
            .iter()
            .map(|&node| self.cluster.unsettled(node))
            .sum()
    }

    /// Returns the number of rounds in which a register was written.
    fn accepts(&self) -> usize {
        let events = self
            .replicas
            .iter()
            .flat_map(|&node| self.cluster.events(node));
        events
            .filter(|it| **it == Event::Consensus { step: "accept" })
            .count()
    }

    /// Has each client repeat its request for this long, and returns how many each has completed. None may fail.
    fn repeat(&mut self, clients: &[(NodeId, &dyn Fn() -> ClientOp)], micros: u64) -> Vec<usize> {
        self.cluster.delay = self.cluster.delay.max(MS / 2);
        let mut running: Vec<_> = clients
            .iter()
            .map(|(node, op)| Some(self.cluster.client(*node, op())))
            .collect();
        let (mut counts, end) = (vec![0; clients.len()], self.cluster.now.mono.plus(micros));
        while running.iter().any(Option::is_some) {
            self.cluster.advance(MS / 2);
            for ((request, count), (node, op)) in running.iter_mut().zip(&mut counts).zip(clients) {
                if let Some(reply) = request.and_then(|it| self.cluster.reply(it)) {
                    assert!(
                        !matches!(
                            reply,
                            ClientReply::Failed(_)
                                | ClientReply::Transacted(TxnOutcome::NotWritten(_))
                        ),
                        "{reply:?}"
                    );
                    *count += 1;
                    *request =
                        (self.cluster.now.mono < end).then(|| self.cluster.client(*node, op()));
                }
            }
        }
        self.cluster.advance(50 * MS);
        self.cluster.delay = 0;
        counts
    }

    fn count(&self, node: NodeId, event: TxnEvent) -> usize {
        let events = self.cluster.events(node).iter();
        events
            .filter(|it| **it == Event::Transaction(event))
            .count()
    }
}

fn transact(ops: &[TxnOp], idempotency_key: Option<u64>) -> ClientOp {
    ClientOp::Transact(Box::new(Transaction {
        ops: ops.to_vec(),
        idempotency_key,
    }))
}

fn increment(key: &str) -> ClientOp {
    ClientOp::Update {
        key: Bytes::copy_from_slice(key.as_bytes()),
        update: Box::new(Update::new(Action::Increment(1))),
    }
}

/// Returns the last cluster version without `feature`.
fn before(feature: Feature) -> ClusterVersion {
    ClusterVersion(feature.version().0 - 1)
}

fn op(key: &str, action: TxnAction) -> TxnOp {
    let key = Bytes::copy_from_slice(key.as_bytes());
    TxnOp { key, action }
}

fn put(key: &str, value: &'static str) -> TxnOp {
    let update = Update {
        value: value.into(),
        ..Update::new(Action::Put)
    };
    op(key, TxnAction::Write(update))
}

fn incr(key: &str) -> TxnOp {
    op(key, TxnAction::Write(Update::new(Action::Increment(1))))
}

fn delete(key: &str) -> TxnOp {
    op(key, TxnAction::Write(Update::new(Action::Delete)))
}

fn get(key: &str) -> TxnOp {
    op(key, TxnAction::Get(Condition::default()))
}

fn is_committed(reply: Option<&ClientReply>) -> bool {
    matches!(
        reply,
        Some(ClientReply::Transacted(TxnOutcome::Committed(_)))
    )
}

#[track_caller]
fn results(reply: Option<ClientReply>) -> Vec<TxnResult> {
    match reply {
        Some(ClientReply::Transacted(TxnOutcome::Committed(results))) => results,
        other => panic!("not committed: {other:?}"),
    }
}

fn asks_for(message: &PeerMessage, key: &str) -> bool {
    matches!(&message.body, PeerBody::Request(request) if request.kind.key().is_some_and(|it| it.key == key))
}

fn step(message: &PeerMessage) -> Option<&TxnRequest> {
    match &message.body {
        PeerBody::Request(Request {
            kind:
                RequestKind::Proposer {
                    request: ProposerRequest::Transaction(request),
                    ..
                },
            ..
        }) => Some(request),
        _ => None,
    }
}

fn is_decide(message: &PeerMessage) -> bool {
    step(message).is_some_and(|request| request.decide().is_some())
}

fn is_forget(message: &PeerMessage) -> bool {
    matches!(step(message), Some(TxnRequest::Forget(_)))
}
