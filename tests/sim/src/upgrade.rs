//! Finalizes an upgrade under faults, and checks that until then an older release could decode the shards' messages.

use torc_protocol::cluster_admin::AdminRequest;
use torc_protocol::message::{PeerBody, ReplyKind, RequestKind};
use torc_protocol::register::{TxnReply, TxnRequest};
use torc_protocol::siblings::SiblingLimit;
use torc_protocol::time::SECOND;
use torc_protocol::wire::floor::{FloorAsk, FloorBody};
use torc_protocol::wire::register::{AcceptorRequest, ProposerRequest, RegisterReply};
use torc_protocol::wire::snapshot::SnapshotRequest;
use torc_protocol::wire::sync::{SyncAnswer, SyncAsk, SyncBody};
use torc_ring::{ClusterVersion, Feature};

use crate::check::{Invariant, Violation};
use crate::world::World;

/// The virtual time within which a healthy cluster must finalize, in microseconds.
const FINALIZE_MAX: u64 = 30 * SECOND;

impl World {
    /// Returns whether the newest decided config has a feature.
    pub(crate) fn supports(&self, feature: Feature) -> bool {
        self.agreed.latest().is_some_and(|it| it.supports(feature))
    }

    fn is_finalized(&self) -> bool {
        let latest = self.agreed.latest();
        latest.is_some_and(|it| it.cluster_version == ClusterVersion::LATEST)
    }

    /// Sometimes asks this node to finalize, just before a client's request.
    pub(crate) fn upgrade_turn(&mut self, node: usize) {
        let Some(upgrade) = self.plan.upgrade else {
            return;
        };
        let mut views = self.nodes[node].slots.iter().flat_map(|it| &it.placed);
        if views.any(|it| !it.view.config.supports(Feature::TransactionReplay)) {
            self.clients.without_results_at = Some(self.now);
        }
        if self.is_finalized() {
            self.count("rare: request after finalizing");
        } else if self.clients.issued() * 1_000 >= self.plan.ops * upgrade.after_permille
            && self.rng.chance(100)
        {
            self.finalize(node);
        }
    }

    fn finalize(&mut self, node: usize) {
        let running = self.nodes.iter().filter(|it| it.is_up());
        let supported = running
            .map(|it| (it.member.id, ClusterVersion::LATEST))
            .collect();
        self.admin_request(node, AdminRequest::Finalize { supported });
    }

    /// Checks that an upgrade that the faults have delayed can be finalized once they have ended.
    pub(crate) fn finish_upgrade(&mut self) {
        let end = self.now + FINALIZE_MAX;
        while self.plan.upgrade.is_some() && self.should_continue() && !self.is_finalized() {
            if self.now > end {
                let what = "the upgrade cannot be finalized long after faults have ended";
                return self.fail(Violation::new(Invariant::Progress, what));
            }
            let node = self.any_serving();
            self.finalize(node);
            self.pass(SECOND);
        }
    }

    pub(crate) fn check_compatible(&mut self, body: &PeerBody) {
        if self.plan.upgrade.is_some()
            && let Some(feature) = feature_of(body).filter(|&it| !self.supports(it))
        {
            let what = format!("{body:?} is sent before the cluster has {feature:?}");
            self.fail(Violation::new(Invariant::Compatible, what));
        }
    }
}

/// Returns the feature that introduced a message. The matches on requests are exhaustive, so that new ones get an entry.
fn feature_of(body: &PeerBody) -> Option<Feature> {
    Some(match body {
        PeerBody::Request(request) => return feature_of_request(&request.kind),
        PeerBody::Relay(_) => Feature::Regions,
        PeerBody::Reply(reply) => match &reply.kind {
            ReplyKind::ScannedShare(_) => Feature::LargeClusters,
            ReplyKind::Register(RegisterReply::Waiting) => Feature::ProposerTurns,
            ReplyKind::Register(RegisterReply::Queued) => Feature::BusyKeys,
            ReplyKind::Register(RegisterReply::Transaction(reply)) => match **reply {
                TxnReply::LockedWith(..) | TxnReply::Replayed(_) => Feature::TransactionReplay,
                TxnReply::Validating => Feature::BusyKeys,
                _ => Feature::Transactions,
            },
            _ => return None,
        },
        PeerBody::Sync(message) => match message.body {
            SyncBody::Ask {
                ask: SyncAsk::Inventory { .. } | SyncAsk::CatchUpStripe { .. },
                ..
            }
            | SyncBody::Answer(SyncAnswer::Inventory { .. }) => Feature::LargeClusters,
            SyncBody::Ask {
                ask:
                    SyncAsk::Heads { .. }
                    | SyncAsk::Journal(_)
                    | SyncAsk::Ranges { .. }
                    | SyncAsk::Vote { .. },
                ..
            } => Feature::LargeNodes,
            _ => return None,
        },
        PeerBody::Floor(message) => match message.body {
            FloorBody::Ask(FloorAsk::InheritStripe) | FloorBody::Marks(_) => Feature::LargeClusters,
            FloorBody::Ask(FloorAsk::Fetch { .. }) => Feature::LargeNodes,
            _ => return None,
        },
        PeerBody::Cluster(_) => return None,
    })
}

fn feature_of_request(kind: &RequestKind) -> Option<Feature> {
    Some(match kind {
        RequestKind::Write { .. }
        | RequestKind::StandIn { .. }
        | RequestKind::Read { .. }
        | RequestKind::List { .. }
        | RequestKind::Watch { .. } => return None,
        RequestKind::Mint { write, .. } => match write.limit {
            SiblingLimit::Write => Feature::Siblings,
            SiblingLimit::Copy => Feature::SiblingCopies,
        },
        RequestKind::Scan(_) | RequestKind::WatchRange { .. } => Feature::OrderedKeys,
        RequestKind::ReadPart { .. } => Feature::PartialReads,
        RequestKind::Quiesce(_) => Feature::ReadOnly,
        RequestKind::ReadLog(_) | RequestKind::AwaitLog(_) => Feature::ChangeStream,
        RequestKind::Renew(_) => Feature::BusyKeys,
        RequestKind::Home(_) | RequestKind::ScanShare(_) => Feature::LargeClusters,
        RequestKind::Snapshot(request) if matches!(**request, SnapshotRequest::ScanShare(..)) => {
            Feature::LargeClusters
        }
        RequestKind::Snapshot(_) => Feature::Snapshots,
        RequestKind::Acceptor { request, .. } => match request {
            AcceptorRequest::Read { .. }
            | AcceptorRequest::Prepare { .. }
            | AcceptorRequest::Accept { .. }
            | AcceptorRequest::Confirm { .. } => Feature::Linearizable,
            AcceptorRequest::AcceptInReserve { .. } => Feature::CollectionUpkeep,
            AcceptorRequest::ReadPart(_) => Feature::PartialReads,
            AcceptorRequest::Deleted(_) => Feature::ChosenDeletions,
            AcceptorRequest::Archive { .. } => Feature::ReceiptArchive,
            AcceptorRequest::QuickPrepare { .. } => Feature::QuickPrepare,
        },
        RequestKind::Proposer { request, .. } => match request {
            ProposerRequest::HeldUpdate(.., update)
                if update.action == torc_protocol::register::Action::Shrink =>
            {
                Feature::CollectionUpkeep
            }
            ProposerRequest::Read | ProposerRequest::Update(..) | ProposerRequest::Probe => {
                Feature::Linearizable
            }
            ProposerRequest::Hold { .. }
            | ProposerRequest::HeldUpdate(..)
            | ProposerRequest::AbortIfIdle(..) => Feature::BusyKeys,
            ProposerRequest::ResolveWithNext(_) => Feature::LargeClusters,
            ProposerRequest::Transaction(request) => match **request {
                TxnRequest::DecideWith(..) | TxnRequest::LookUp { .. } | TxnRequest::Expire(_) => {
                    Feature::TransactionReplay
                }
                TxnRequest::Lock(..)
                | TxnRequest::Decide(_)
                | TxnRequest::Abort(_)
                | TxnRequest::Status(_)
                | TxnRequest::Resolve { .. }
                | TxnRequest::Forget(_)
                | TxnRequest::ReadStored => Feature::Transactions,
            },
        },
    })
}
