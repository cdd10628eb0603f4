//! Decides when a node with damaged files stops in order to heal them, and says what it waits for.
//!
//! A node first announces by gossip that it is about to stop. Of two replicas that do so at once, the one with the higher id
//! withdraws. Invariant: a node gives up the only copy of a record only after an operator has accepted that.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep};
use torc_protocol::cluster_admin::AdminRequest;
use torc_protocol::fitness::{self, Peers};
use torc_protocol::shard_io::View;
use torc_ring::spans::{Span, Spans};
use torc_ring::{Config, Feature, NodeId, RingVersion};
use torc_storage::{Damage, Healing, Method, Store, Survey};

use super::findings::shown;
use super::{RuntimeHandle, peer_checks};
use crate::config::format_size;
use crate::logs::warn;
use crate::random;
use crate::status::{DAMAGED_HEADING, DamageStage, OwnDamage, State};

const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The rounds of gossip for which a node announces its healing.
const ANNOUNCE_ROUNDS: u32 = 20;
/// The pause after a healing that found nothing to leave out. A fault that a copy does not cure must not restart the node
/// again and again.
const PAUSE_AFTER_NOTHING: Duration = Duration::from_secs(600);
/// The pause after a survey or a request that has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// Buckets, and runs of partitions in each, that one message names.
const NAMED_MAX: usize = 5;

const RESTORE_ADVICE: &str = "`torc restore DEST --only-missing` then gets the absent keys from a backup, along with any that were deleted since.";

/// What a damaged node does next.
enum Step {
    Heal(Method),
    /// The sentence says for what.
    Wait(String),
    /// Likewise, for an operator to accept a loss.
    AwaitConsent(String),
    Survey,
    /// Estimates whether a refill fits on the disk.
    Measure,
    /// Waits until the other replicas have read the records that a refill discards.
    AwaitChecks,
}

struct Healer {
    handle: RuntimeHandle,
    store: Store,
    /// The healing with which this run began.
    previous: Option<Healing>,
    started: Instant,
    survey: Option<Survey>,
    /// Whether a refill fits on the disk, and when that was estimated.
    refill_fits: Option<(bool, Instant)>,
    announced: Option<Instant>,
}

/// Resolves once the store has damage, the node may stop, and the next start will heal it.
pub(crate) async fn await_turn(handle: RuntimeHandle, store: Store, previous: Option<Healing>) {
    if let Some(Healing::Done { cause, .. }) = &previous {
        handle
            .update_state(|state| state.healed = Some((Instant::now().into_std(), cause.clone())));
    }
    let mut healer = Healer {
        handle: handle.clone(),
        store: store.clone(),
        previous,
        started: Instant::now(),
        survey: None,
        refill_fits: None,
        announced: None,
    };
    let own_turn = async {
        let mut may_have_original = true;
        while !healer.advance().await {
            may_have_original = may_have_original && !healer.release_original().await;
            sleep(CHECK_INTERVAL).await;
        }
    };
    tokio::select! {
        () = own_turn => {}
        () = peer_checks::serve(&handle, &store) => {}
    }
}

/// Records as lost the writes that the refill under `ring` has not brought back. The node must not count again before that.
/// Returns false if the ring version has changed meanwhile, so that the refill begins again.
pub(super) async fn record_losses(
    handle: &RuntimeHandle,
    store: &Store,
    ring: RingVersion,
) -> bool {
    let mut unrestored = None;
    while let Some(view) = handle.view().filter(|it| it.config.ring_version <= ring) {
        let Some(lost) = &unrestored else {
            let (store, node) = (store.clone(), handle.node());
            match spawn_blocking(move || store.unrestored(node, &view)).await {
                Ok(Ok(found)) => unrestored = Some(found),
                error => {
                    warn!(?error, "failed to check the refill; retrying");
                    sleep(RETRY_PAUSE).await;
                }
            }
            continue;
        };
        let (version, mut extensions) = (
            view.config.version,
            Box::new(view.config.extensions.clone()),
        );
        let holes = &mut extensions.holes;
        if holes.lost.covers(&lost.spans) && holes.lost_keys >= lost.keys {
            return true;
        }
        holes.lost.extend(lost.spans.iter());
        holes.lost_keys = holes.lost_keys.max(lost.keys);
        // The next round sees whether it was decided.
        let _ = handle
            .admin(AdminRequest::SetExtensions {
                version,
                extensions,
            })
            .await;
        sleep(CHECK_INTERVAL).await;
    }
    false
}

impl Healer {
    /// Returns whether the healing is requested.
    async fn advance(&mut self) -> bool {
        let (Some(damage), Some(view)) = (self.store.damage(), self.handle.view()) else {
            return false;
        };
        let step = self.next_step(&damage, &view, &self.handle.state());
        let announced = self.announced.take().unwrap_or_else(Instant::now);
        let store = self.store.clone();
        if matches!(step, Step::Wait(_) | Step::AwaitConsent(_)) {
            // The wait can be long, and the peers' checks say nothing of damage that arises meanwhile.
            self.handle
                .update_state(|state| state.checks.requested = None);
        }
        match step {
            Step::Wait(next) => self.publish(&damage, DamageStage::Waiting, &next),
            Step::AwaitConsent(next) => self.publish(&damage, DamageStage::NeedsConsent, &next),
            Step::Survey => {
                self.publish(
                    &damage,
                    DamageStage::Waiting,
                    "It is finding out which keys it cannot read.",
                );
                match spawn_blocking(move || store.survey()).await {
                    Ok(Ok(survey)) => self.survey = Some(survey),
                    error => {
                        warn!(?error, "failed to survey the damaged files; retrying");
                        sleep(RETRY_PAUSE).await;
                    }
                }
            }
            Step::Measure => {
                let result = spawn_blocking(move || store.has_space_for_refill()).await;
                if !matches!(result, Ok(Ok(_))) {
                    warn!(?result, "failed to estimate the space for a healing");
                }
                self.refill_fits = Some((matches!(result, Ok(Ok(true))), Instant::now()));
            }
            Step::AwaitChecks => {
                self.handle.update_state(|state| {
                    state.checks.requested.get_or_insert_with(random::value);
                });
                let next = "It has no disk space for a copy, and heals once the other replicas have checked their data.";
                self.publish(&damage, DamageStage::Waiting, next);
            }
            Step::Heal(method) => {
                self.announced = Some(announced);
                let next = "It restarts by itself, copies what it can read, and then refills the rest from other replicas. If its process has ended, its log says why.";
                self.publish(&damage, DamageStage::Healing, next);
                if announced.elapsed() < self.handle.settings().gossip_interval * ANNOUNCE_ROUNDS {
                    return false;
                }
                match spawn_blocking(move || store.request_healing(method, &damage.cause)).await {
                    Ok(Ok(())) => return true,
                    error => warn!(?error, "failed to request a healing; retrying"),
                }
                sleep(RETRY_PAUSE).await;
            }
        }
        false
    }

    /// Returns whether the damaged database of an earlier healing is gone.
    async fn release_original(&self) -> bool {
        let (store, view) = (self.store.clone(), self.handle.view());
        let is_loss_open = view.is_none_or(|it| !it.config.extensions.holes.lost.is_empty());
        match spawn_blocking(move || store.release_original(is_loss_open)).await {
            Ok(Ok(is_gone)) => is_gone,
            error => {
                warn!(?error, "failed to delete the damaged database; retrying");
                sleep(RETRY_PAUSE).await;
                false
            }
        }
    }

    fn publish(&self, damage: &Damage, stage: DamageStage, next: &str) {
        let name = &self.handle.settings().name;
        let message = format!("{name} has damaged files ({}). {next}", damage.cause);
        let damage = Some(OwnDamage { stage, message });
        self.handle.update_state(|state| state.damage = damage);
    }

    fn next_step(&self, damage: &Damage, view: &Arc<View>, state: &State) -> Step {
        let (config, own) = (&view.config, self.handle.node());
        let name = &self.handle.settings().name;
        let everything: Spans = config
            .buckets
            .iter()
            .map(|it| Span::of_bucket(it.id))
            .collect();
        let has_only_copies = !fitness::unreplicated(view, own, &everything).is_empty();
        let replace = replacement_advice(config, name, has_only_copies);
        if !config.supports(Feature::Healing) {
            return Step::Wait(format!(
                "It heals once the upgrade is finalized. Until then, {replace}."
            ));
        }
        if self.store.is_unreadable() || self.handle.is_disk_stalled() {
            return Step::Wait("It heals once its disk works again.".to_owned());
        }
        let needs_consent = match &self.survey {
            None if has_only_copies => return Step::Survey,
            Some(survey) if !survey.unreplicated.is_empty() && !state.accepts_loss => {
                return Step::AwaitConsent(consent_message(config, name, survey));
            }
            survey => survey
                .as_ref()
                .is_some_and(|it| !it.unreplicated.is_empty()),
        };
        match &self.previous {
            Some(Healing::Failed(reason)) if !needs_consent => {
                return Step::Wait(format!(
                    "Healing has failed ({reason}): restart it to try again, or {replace}."
                ));
            }
            Some(Healing::OutOfSpace(Method::Copy | Method::AcceptLoss)) => {
                return Step::Wait(
                    "Its disk filled up during the healing: add disk space, and restart it."
                        .to_owned(),
                );
            }
            Some(Healing::Done {
                has_gaps: false, ..
            }) if self.started.elapsed() < PAUSE_AFTER_NOTHING => {
                return Step::Wait(
                    "It has only just healed, and heals again within ten minutes.".to_owned(),
                );
            }
            _ => {}
        }
        let (down, healing) = (state.down(), self.healing_peers(state));
        let peers = Peers {
            down: &down,
            healing: &healing,
        };
        if let missing @ 1.. = self.store.space_missing_for_copy() {
            if !needs_consent && let Some(step) = self.next_refill_step(view, state, peers) {
                return step;
            }
            let missing = format_size(missing.next_multiple_of(1 << 20));
            return Step::Wait(format!(
                "It heals once it has {missing} more disk space, or once two other replicas are sound and known to have most of its data."
            ));
        }
        let awaited = fitness::healing_awaits(view, own, &damage.places, peers)
            .filter(|_| !damage.is_blocking);
        match awaited.and_then(|it| config.member(it)) {
            Some(peer) => Step::Wait(format!(
                "It keeps serving, and heals once {} is up and has recovered.",
                peer.name
            )),
            None if needs_consent => Step::Heal(Method::AcceptLoss),
            None => Step::Heal(Method::Copy),
        }
    }

    /// Returns the next step of a healing that discards records, unless that is unsafe or does not fit on the disk either.
    fn next_refill_step(&self, view: &View, state: &State, peers: Peers<'_>) -> Option<Step> {
        let own = self.handle.node();
        let (partners, mut buckets) = (fitness::partners(view, own), view.config.buckets.iter());
        if self.previous == Some(Healing::OutOfSpace(Method::Refill))
            || !buckets.any(|it| fitness::has_spare_replica(view, it.id))
            || fitness::healing_awaits(view, own, &[], peers).is_some()
            || partners.iter().any(|it| state.peer_damage.contains_key(it))
        {
            return None;
        }
        let has_checked = |peer: &NodeId| {
            let answer = state.checks.requested.zip(state.peer_checks.get(peer));
            answer.is_some_and(|(request, checks)| checks.passed.contains(&request))
        };
        match self.refill_fits {
            Some((true, _)) if partners.iter().all(has_checked) => Some(Step::Heal(Method::Refill)),
            Some((true, _)) => Some(Step::AwaitChecks),
            Some((false, at)) if at.elapsed() < RETRY_PAUSE => None,
            _ => Some(Step::Measure),
        }
    }

    /// Returns the members whose healing comes before this node's.
    fn healing_peers(&self, state: &State) -> Vec<NodeId> {
        let healing = state
            .peer_damage
            .iter()
            .filter(|it| *it.1 == DamageStage::Healing);
        let withdraws = |node: &NodeId| {
            self.announced.is_some() && *node > self.handle.node() && !state.dead.contains(node)
        };
        healing
            .map(|it| *it.0)
            .filter(|it| !withdraws(it))
            .collect()
    }
}

fn replacement_advice(config: &Config, name: &str, has_only_copies: bool) -> String {
    if config.current.len() <= 1 {
        return "start a new node, and run `torc restore DEST`".to_owned();
    }
    let replace = format!("start it with `--join ADDRESS --replace {name}`");
    if has_only_copies {
        return format!(
            "give up the keys that have no other replica: move its data directory aside, {replace}, and run \
             `torc restore DEST --only-missing`"
        );
    }
    format!("empty its data directory and {replace}")
}

fn consent_message(config: &Config, name: &str, survey: &Survey) -> String {
    let mut message = format!(
        "It cannot read some keys of {}, and no other replica has them. To give them up, run `torc repair --accept-loss` \
         with the `--admin` address of {name}. {RESTORE_ADVICE}",
        describe(config, &survey.unreplicated)
    );
    let keys: Vec<String> = survey.keys.iter().map(|it| shown(&it.key)).collect();
    if !keys.is_empty() {
        message = format!(
            "{message}{DAMAGED_HEADING}{}; its log has all that it can name.",
            keys.join(", ")
        );
    }
    message
}

/// Returns the message of the finding about the cluster's lost ranges, if it has any.
pub(super) fn loss_message(config: &Config) -> Option<String> {
    let holes = &config.extensions.holes;
    let lost = describe(config, &holes.lost);
    let known = match holes.lost_keys {
        0 => "It is unknown whether any key is lost; each node's log names the keys that it could not read".to_owned(),
        1 => "At least 1 key is lost, which the nodes' logs name".to_owned(),
        count => format!("At least {count} keys are lost, which the nodes' logs name"),
    };
    (!lost.is_empty()).then(|| format!(
        "Every replica may have lost keys of {lost}, so reads of these partitions fail. {known}. Run `torc repair --accept-loss` \
         to give up their last writes: each such key is then absent, or has an older value, even if it was deleted. {RESTORE_ADVICE}"
    ))
}

/// Names the buckets and partitions of these records.
fn describe(config: &Config, spans: &Spans) -> String {
    let shorten = |mut parts: Vec<String>, separator| {
        if parts.len() > NAMED_MAX {
            parts.splice(NAMED_MAX.., ["and more".to_owned()]);
        }
        parts.join(separator)
    };
    let buckets = config.buckets.iter().filter_map(|bucket| {
        let runs = spans.partitions(bucket.id, config.partition_bits);
        let count: u32 = runs
            .iter()
            .map(|(first, last)| u32::from(last.0 - first.0) + 1)
            .sum();
        let all = 1_u32 << config.partition_bits;
        let runs = runs.into_iter().map(|(first, last)| {
            if first == last {
                first.0.to_string()
            } else {
                format!("{} to {}", first.0, last.0)
            }
        });
        let runs = shorten(runs.collect(), ", ");
        (!runs.is_empty()).then(|| {
            format!(
                "bucket `{}` ({count} of {all} partitions: {runs})",
                bucket.name
            )
        })
    });
    shorten(buckets.collect(), "; ")
}
