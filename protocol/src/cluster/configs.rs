//! Decided configs: kept, fetched when missing, stored and applied in order.

use std::collections::BTreeMap;
use std::sync::Arc;

use torc_ring::{Config, ConfigVersion, NodeId, RingVersion, change};

use super::{After, Cluster, Phase, put_number};
use crate::io::cluster::{ClusterEvent, ClusterOutput, LEFTOVERS_MAX};
use crate::io::store::{Leftover, StateKey, StoreError, Write};
use crate::mutant::Mutant;
use crate::types::time::{Mono, Now, SECOND};
use crate::wire::cluster::{CONFIGS_MAX, ClusterMessage};
use crate::wire::{self, Blob};

/// Minimum number of decided versions that a node retains.
pub(super) const HISTORY_MAX: u64 = 1_000;
/// Maximum number of versions retained for lagging members. A member that is further behind can
/// only rejoin as a new node.
const HISTORY_LONGEST: u64 = 10_000;
/// Approximate memory budget for retained versions, and the size of one member or bucket, in bytes.
const HISTORY_BYTES: usize = 64 << 20;
const ENTRY_BYTES: usize = 128;
/// Maximum number of peers to notify when a version is stored. Others learn it from the next ping.
const WAITERS_MAX: usize = 64;
/// Timeout after which a fetch is retried with another peer, in microseconds.
const FETCH_WAIT: u64 = SECOND;
/// Delay before retrying a failed cleanup, in microseconds.
const CLEAN_AGAIN: u64 = SECOND;
/// Maximum bytes of configs per fetch response. The first config is sent regardless of size.
const FETCH_BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Configs {
    kept: BTreeMap<ConfigVersion, Arc<Config>>,
    applied: ConfigVersion,
    applying: Applying,
    /// A decided config is being persisted.
    storing: bool,
    /// The oldest version to retain once that commit completes.
    keep_from: ConfigVersion,
    /// Decided configs that wait to be stored, at most [`CONFIGS_MAX`] ahead of the newest.
    incoming: BTreeMap<ConfigVersion, Arc<Config>>,
    waiters: Vec<(NodeId, ConfigVersion)>,
    /// A peer, possibly not a known member, that is known to have this version.
    hint: Option<(NodeId, ConfigVersion)>,
    /// The deadline of the fetch in flight.
    fetching: Option<Mono>,
    fetch_due: bool,
}

#[derive(Debug)]
enum Applying {
    Idle,
    /// The shards are finishing the writes admitted under the older ring version.
    Draining(Arc<Config>),
    /// Data that this node no longer owns is being dropped.
    Cleaning(Arc<Config>),
    Storing,
    CleanAt(Mono, Arc<Config>),
    RetryAt(Mono, Arc<Config>),
}

impl Configs {
    pub(super) fn new(decided: Vec<Arc<Config>>, applied: ConfigVersion) -> Self {
        Self {
            kept: decided
                .into_iter()
                .map(|config| (config.version, config))
                .collect(),
            applied,
            applying: Applying::Idle,
            storing: false,
            keep_from: ConfigVersion(0),
            incoming: BTreeMap::new(),
            waiters: Vec::new(),
            hint: None,
            fetching: None,
            fetch_due: false,
        }
    }

    pub(super) fn latest(&self) -> Option<&Arc<Config>> {
        self.kept.values().next_back()
    }

    /// The oldest version that is kept.
    pub(super) fn oldest(&self) -> Option<ConfigVersion> {
        self.kept.keys().next().copied()
    }

    /// Adds the versions that directly precede the oldest one.
    pub(super) fn keep_older(&mut self, older: Vec<Arc<Config>>) {
        let older = older.into_iter().map(|config| (config.version, config));
        self.kept.extend(older);
    }

    pub(super) fn latest_version(&self) -> ConfigVersion {
        self.latest()
            .map_or(ConfigVersion(0), |config| config.version)
    }

    pub(super) fn applied(&self) -> ConfigVersion {
        self.applied
    }

    pub(super) fn applied_config(&self) -> Option<&Arc<Config>> {
        self.kept.get(&self.applied)
    }

    /// All decided configs that are kept, in order.
    pub(super) fn kept(&self) -> impl Iterator<Item = &Arc<Config>> {
        self.kept.values()
    }

    pub(super) fn at(&self, version: ConfigVersion) -> Option<&Arc<Config>> {
        self.kept.get(&version)
    }

    /// Whether the newest config is applied and no other one is known of.
    pub(super) fn is_settled(&self) -> bool {
        self.applied == self.latest_version() && !self.storing && self.incoming.is_empty()
    }

    /// Drops the buffered configs and fetches them again. Otherwise they would block further
    /// fetches, and stay unstored until a peer sent another one.
    pub(super) fn storing_failed(&mut self) {
        self.storing = false;
        self.incoming.clear();
        self.fetch_due = true;
    }

    pub(super) fn retry_applied(&mut self, config: Arc<Config>, at: Mono) {
        self.applying = Applying::RetryAt(at, config);
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        let retry = match &self.applying {
            Applying::RetryAt(at, _) | Applying::CleanAt(at, _) => Some(*at),
            Applying::Idle | Applying::Draining(_) | Applying::Cleaning(_) | Applying::Storing => {
                None
            }
        };
        [retry, self.fetching].into_iter().flatten().min()
    }
}

impl Cluster {
    /// Stores this node's first config: the bootstrap config, or the one that admitted it.
    pub(super) fn store_base(&mut self, config: Arc<Config>) {
        if self.configs.storing {
            return;
        }
        let Ok(value) = wire::encode_config(&config) else {
            return;
        };
        self.configs.storing = true;
        let put = Write::StatePut {
            key: StateKey::Decided(config.version),
            value,
        };
        self.will_store(&config);
        self.commit(vec![put], After::Base(config));
    }

    pub(super) fn on_base(&mut self, config: &Arc<Config>, now: Now) {
        self.configs.storing = false;
        self.configs.kept.insert(config.version, Arc::clone(config));
        self.sync_peers();
        self.drive_decided(config, false, now);
        self.begin_start_check(now);
        self.apply_next();
    }

    /// Records that `peer` has `version`, and schedules a fetch if it is newer.
    pub(super) fn news(&mut self, peer: NodeId, version: ConfigVersion) {
        if version <= self.configs.latest_version() || self.configs.latest().is_none() {
            return;
        }
        if self.configs.hint.is_none_or(|(_, known)| version > known) {
            self.configs.hint = Some((peer, version));
        }
        self.configs.fetch_due = true;
    }

    pub(super) fn on_fetch(&mut self, from: NodeId, after: Option<ConfigVersion>) {
        let kept = &self.configs.kept;
        let oldest = kept.keys().next().copied().unwrap_or(ConfigVersion(0));
        let latest = self.configs.latest_version();
        let first = after.map_or(latest, |version| ConfigVersion(version.0.saturating_add(1)));
        let mut configs = Vec::new();
        let mut bytes = 0;
        // The requester can use configs only if they directly follow `after`.
        let wanted = kept
            .range(first..)
            .take(CONFIGS_MAX)
            .filter(|_| first >= oldest);
        for (_, config) in wanted {
            let Ok(encoded) = wire::encode_config(config) else {
                break;
            };
            bytes += encoded.len();
            if !configs.is_empty() && bytes > FETCH_BYTES_MAX {
                break;
            }
            configs.push(Blob(encoded));
        }
        self.send(
            from,
            ClusterMessage::Configs {
                oldest,
                latest,
                configs,
            },
        );
    }

    pub(super) fn on_configs(
        &mut self,
        from: NodeId,
        (oldest, latest): (ConfigVersion, ConfigVersion),
        configs: &[Blob],
        now: Now,
    ) {
        if matches!(self.phase, Phase::Joining(_)) {
            self.on_fetched_by_joiner(from, configs.last(), now);
            return;
        }
        let have = self.configs.latest_version();
        self.configs.fetching = None;
        self.take_older(oldest, configs);
        if have.0 > 0 && oldest.0 > have.0 + 1 {
            self.event(ClusterEvent::FarBehind {
                peer: from,
                have,
                oldest,
            });
            self.configs.hint = None;
            return;
        }
        for blob in configs.iter().take(CONFIGS_MAX) {
            self.take_decided(from, &blob.0);
        }
        if latest > have && !configs.is_empty() {
            self.news(from, latest);
        }
    }

    pub(super) fn on_learn(&mut self, from: NodeId, bytes: &[u8]) {
        if matches!(self.phase, Phase::Joining(_)) {
            match wire::decode_config(bytes) {
                Ok(config) => self.adopt_if_member(Arc::new(config)),
                Err(_) => self.event(ClusterEvent::BadConfig { peer: from }),
            }
            return;
        }
        let Some(version) = self.take_decided(from, bytes) else {
            return;
        };
        if version <= self.configs.latest_version() {
            let version = self.configs.latest_version();
            self.send(from, ClusterMessage::Learned { version });
        } else if self.configs.waiters.len() < WAITERS_MAX {
            self.configs.waiters.push((from, version));
        }
    }

    /// Queues a config that a peer reports as decided, and returns its version.
    fn take_decided(&mut self, from: NodeId, bytes: &[u8]) -> Option<ConfigVersion> {
        let latest = Arc::clone(self.configs.latest()?);
        let config = match wire::decode_config(bytes) {
            Ok(config) if config.cluster == latest.cluster => config,
            Ok(_) | Err(_) => {
                self.event(ClusterEvent::BadConfig { peer: from });
                return None;
            }
        };
        let version = config.version;
        if version > latest.version {
            if version.0 <= latest.version.0 + CONFIGS_MAX as u64 {
                self.configs
                    .incoming
                    .entry(version)
                    .or_insert_with(|| Arc::new(config));
            }
            if version.0 > latest.version.0 + 1 {
                self.news(from, version);
            }
            self.store_next(from);
        }
        Some(version)
    }

    fn store_next(&mut self, from: NodeId) {
        let Some(latest) = self.configs.latest().cloned() else {
            return;
        };
        if self.configs.storing {
            return;
        }
        self.configs.incoming = self
            .configs
            .incoming
            .split_off(&ConfigVersion(latest.version.0 + 1));
        let Some(next) = self
            .configs
            .incoming
            .remove(&ConfigVersion(latest.version.0 + 1))
        else {
            return;
        };
        let encoded = wire::encode_config(&next)
            .ok()
            .filter(|_| change::follows(&latest, &next));
        let Some(value) = encoded else {
            self.event(ClusterEvent::BadConfig { peer: from });
            return;
        };
        self.configs.storing = true;
        let version = next.version;
        let mut writes = vec![
            Write::StatePut {
                key: StateKey::Decided(version),
                value,
            },
            // Votes are obsolete once the decision is known. The previous version's vote is deleted
            // again because its write may have raced with its deletion.
            Write::StateDelete {
                key: StateKey::Acceptor(version),
            },
            Write::StateDelete {
                key: StateKey::Acceptor(latest.version),
            },
        ];
        // Delete oldest first, because a node does not start with a gap in its configs.
        self.configs.keep_from = self.oldest_needed(&next);
        let outdated = self.configs.kept.range(..self.configs.keep_from);
        writes.extend(outdated.map(|(&version, _)| Write::StateDelete {
            key: StateKey::Decided(version),
        }));
        self.will_store(&next);
        self.commit(writes, After::Decided(next));
    }

    /// Returns the oldest version to retain once `next` is the newest.
    fn oldest_needed(&self, next: &Config) -> ConfigVersion {
        // Include joiners, which may also go down and return.
        let others = next.all_members().map(|member| member.id);
        let known = others
            .filter(|&id| id != self.node)
            .map(|id| self.peers.decided(id));
        let lacking = known.min().map_or(next.version.0, |known| known.0 + 1);
        let tables = next.tables.iter().chain(&next.target_tables);
        let tables: usize = tables.map(|table| table.as_bytes().len()).sum();
        let each = (next.current.len() + next.buckets.len() + 1) * ENTRY_BYTES + tables;
        // Extension sections can outweigh the rest.
        let each = each.max(wire::encode_config(next).map_or(0, |bytes| bytes.len()));
        let longest = (HISTORY_BYTES / each) as u64;
        let longest = longest.clamp(HISTORY_MAX, HISTORY_LONGEST);
        let kept_always = (next.version.0 + 1).saturating_sub(HISTORY_MAX);
        let kept_at_most = (next.version.0 + 1).saturating_sub(longest);
        let oldest = kept_always.min(lacking.max(kept_at_most));
        ConfigVersion(oldest).min(self.configs.applied)
    }

    pub(super) fn on_decided(&mut self, config: &Arc<Config>, now: Now) {
        let version = config.version;
        assert!(self.configs.storing, "a decision counts once it is stored");
        assert_eq!(
            version.0,
            self.configs.latest_version().0 + 1,
            "no version is skipped"
        );
        assert!(
            self.configs.keep_from <= self.configs.applied,
            "a config is kept until its successor is applied"
        );
        self.configs.storing = false;
        self.configs.kept = self.configs.kept.split_off(&self.configs.keep_from);
        self.configs.kept.insert(version, Arc::clone(config));
        if self.configs.hint.is_some_and(|(_, known)| known <= version) {
            self.configs.hint = None;
        }
        self.configs.fetch_due = true;
        let waiters = std::mem::take(&mut self.configs.waiters);
        for (peer, wanted) in waiters {
            if wanted <= version {
                self.send(peer, ClusterMessage::Learned { version });
            } else {
                self.configs.waiters.push((peer, wanted));
            }
        }
        self.sync_peers();
        let led = self.admin.leads(config) || self.changes.leads(config);
        self.drive_decided(config, led, now);
        self.votes_decided(version);
        self.change_decided(config);
        self.admin_decided(config);
        self.store_next(self.node);
        self.apply_next();
    }

    /// Hands the version after the applied one to the shell.
    pub(super) fn apply_next(&mut self) {
        if !matches!(self.configs.applying, Applying::Idle) {
            return;
        }
        let applied = self.configs.applied;
        let next = match applied.0 {
            _ if self.has(Mutant::VersionSkipped) => {
                let newest = self.configs.latest();
                newest.filter(|config| config.version > applied)
            }
            0 => self.configs.kept.values().next(),
            _ => self.configs.kept.get(&ConfigVersion(applied.0 + 1)),
        };
        let Some(next) = next.cloned() else {
            return;
        };
        let before = self
            .configs
            .applied_config()
            .map(|config| config.ring_version);
        self.out.push_back(ClusterOutput::Apply(Arc::clone(&next)));
        if before == Some(next.ring_version) || self.has(Mutant::AppliedUndrained) {
            self.clean(next);
            return;
        }
        self.configs.applying = Applying::Draining(next);
    }

    pub(super) fn on_drained(&mut self, ring: RingVersion) {
        match std::mem::replace(&mut self.configs.applying, Applying::Idle) {
            Applying::Draining(config) if config.ring_version <= ring => self.clean(config),
            other => self.configs.applying = other,
        }
    }

    /// Drops all data that this node does not own in `config`, since leftovers would be resurrected
    /// if it regained the partition. The disk is compared with the config, rather than the config
    /// with its predecessor, so that this also works after downtime.
    fn clean(&mut self, config: Arc<Config>) {
        if self.has(Mutant::LeftoversKept) {
            self.store_applied(config);
            return;
        }
        let kept = self.cleaning_config(&config);
        self.out.push_back(ClusterOutput::FindLeftovers(kept));
        self.configs.applying = Applying::Cleaning(config);
    }

    pub(super) fn on_leftovers(
        &mut self,
        version: ConfigVersion,
        found: Result<Vec<Leftover>, StoreError>,
        now: Now,
    ) {
        let early = self.has(Mutant::CleanedEarly);
        let config = match std::mem::replace(&mut self.configs.applying, Applying::Idle) {
            Applying::Cleaning(config) if config.version == version || early => config,
            other => {
                self.configs.applying = other;
                return;
            }
        };
        match found {
            Ok(found) if found.is_empty() => self.store_applied(config),
            Ok(found) => {
                let more = found.len() >= LEFTOVERS_MAX;
                let drops = found.into_iter().map(Write::Drop).collect();
                self.configs.applying = Applying::Storing;
                self.commit(drops, After::Cleaned(config, more));
            }
            Err(error) => {
                self.event(ClusterEvent::StoreFailed { error });
                self.clean_later(config, now);
            }
        }
    }

    pub(super) fn clean_later(&mut self, config: Arc<Config>, now: Now) {
        self.configs.applying = Applying::CleanAt(now.mono.plus(CLEAN_AGAIN), config);
    }

    pub(super) fn on_cleaned(&mut self, config: Arc<Config>, more: bool) {
        if more {
            self.clean(config);
        } else {
            self.store_applied(config);
        }
    }

    fn store_applied(&mut self, config: Arc<Config>) {
        self.configs.applying = Applying::Storing;
        let mut writes = vec![put_number(StateKey::Applied, config.version.0)];
        for peer in self.peers.take_forgotten() {
            writes.push(Write::StateDelete {
                key: StateKey::PeerBound(peer),
            });
        }
        self.commit(writes, After::Applied(config));
    }

    pub(super) fn on_applied(&mut self, config: &Arc<Config>, now: Now) {
        assert!(
            matches!(self.configs.applying, Applying::Storing),
            "a config counts as applied once that is stored"
        );
        assert!(
            config.version > self.configs.applied,
            "configs are applied in order"
        );
        assert!(
            config.version <= self.configs.latest_version(),
            "only a decided config is applied"
        );
        self.configs.applied = config.version;
        self.configs.applying = Applying::Idle;
        self.event(ClusterEvent::Applied {
            version: config.version,
            ring: config.ring_version,
            members: config.current.len(),
        });
        self.note_removal(now);
        self.recovery_applied(config);
        self.serve_if_ready(now);
        self.let_shards_serve();
        self.apply_next();
    }

    pub(super) fn tick_configs(&mut self, now: Now) {
        if matches!(&self.configs.applying, Applying::RetryAt(at, _) if *at <= now.mono)
            && let Applying::RetryAt(_, config) =
                std::mem::replace(&mut self.configs.applying, Applying::Idle)
        {
            self.store_applied(config);
        }
        if matches!(&self.configs.applying, Applying::CleanAt(at, _) if *at <= now.mono)
            && let Applying::CleanAt(_, config) =
                std::mem::replace(&mut self.configs.applying, Applying::Idle)
        {
            self.clean(config);
        }
        if self.configs.fetching.is_some_and(|until| until <= now.mono) {
            self.configs.fetching = None;
            self.configs.hint = None;
            self.configs.fetch_due = true;
        }
        let have = self.configs.latest_version();
        if !self.configs.fetch_due || self.configs.fetching.is_some() || have.0 == 0 {
            return;
        }
        self.configs.fetch_due = false;
        let busy = self.configs.storing
            || self
                .configs
                .incoming
                .contains_key(&ConfigVersion(have.0 + 1));
        if busy {
            return;
        }
        let pick = self.rng.next_u64();
        let source = self.configs.hint.map(|(peer, _)| peer);
        if let Some(peer) = source.or_else(|| self.peers.ahead_of(have, pick)) {
            self.configs.fetching = Some(now.mono.plus(FETCH_WAIT));
            self.send(peer, ClusterMessage::Fetch { after: Some(have) });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    use crate::fixture::{START, config};

    /// Returns the oldest version that one of three members retains at `version`, when the slowest
    /// member has decided `known`.
    fn kept_from(version: u64, known: u64, buckets: u32) -> u64 {
        let mut config = config(3);
        config.version = ConfigVersion(version);
        let more = (2..=buckets)
            .map(|id| torc_ring::Bucket::new(torc_ring::BucketId(id), &format!("b{id}")));
        config.buckets.extend(more);
        let mut cluster = Cluster::serving(&config);
        cluster.peers.on_learned(NodeId(2), ConfigVersion(version));
        cluster.peers.on_learned(NodeId(3), ConfigVersion(known));
        cluster.oldest_needed(&config).0
    }

    #[test]
    fn versions_are_kept_for_members_that_lack_them() {
        let next = 50_000;
        assert_eq!(
            kept_from(next, next, 1),
            next + 1 - HISTORY_MAX,
            "the minimum history"
        );
        assert_eq!(kept_from(next, next - 4_000, 1), next - 4_000 + 1);
        assert_eq!(
            kept_from(next, 7, 1),
            next + 1 - HISTORY_LONGEST,
            "the maximum history"
        );
        assert_eq!(kept_from(500, 7, 1), 0);
        // 64 MiB for configs of more than 200 entries of 128 bytes, and tables.
        let large = next - kept_from(next, 7, 200);
        assert!((2_000..2_600).contains(&large), "{large}");
    }

    /// Returns the successor of `config`, with `buckets` buckets.
    fn after(config: &Config, buckets: u32) -> Config {
        let mut next = config.clone();
        next.version.0 += 1;
        next.buckets.truncate(1);
        let bucket =
            |id| torc_ring::Bucket::new(torc_ring::BucketId(id), &format!("bucket-{id:058}"));
        next.buckets.extend((2..=buckets).map(bucket));
        next.next_bucket = torc_ring::BucketId(buckets + 1);
        next
    }

    #[test]
    fn fetch_returns_what_fits_and_at_least_one() {
        let fetched = |buckets: u32| {
            let mut cluster = Cluster::serving(&config(3));
            let mut last = config(3);
            for _ in 0..4 {
                last = after(&last, buckets);
                cluster.configs.keep_older(vec![Arc::new(last.clone())]);
            }
            cluster.on_fetch(NodeId(2), Some(config(3).version));
            match cluster.said().pop() {
                Some((_, ClusterMessage::Configs { configs, .. })) => {
                    let bytes: usize = configs.iter().map(|config| config.0.len()).sum();
                    (configs.len(), bytes <= FETCH_BYTES_MAX)
                }
                other => panic!("no configs: {other:?}"),
            }
        };
        assert_eq!(fetched(1), (4, true));
        assert_eq!(fetched(5_000), (2, true));
        assert_eq!(fetched(20_000), (1, false));
    }

    #[test]
    fn fetch_prefers_peer_with_newest_version() {
        let mut cluster = Cluster::serving(&config(3));
        let have = config(3).version.0;
        for (peer, version) in [
            (2, have + 3),
            (3, have + 5),
            (2, have + 4),
            (2, have + 5),
            (2, have),
        ] {
            cluster.news(NodeId(peer), ConfigVersion(version));
        }
        assert_eq!(
            cluster.configs.hint,
            Some((NodeId(3), ConfigVersion(have + 5)))
        );
    }

    #[test]
    fn history_gap_is_reported_as_far_behind() {
        let mut cluster = Cluster::serving(&config(3));
        let have = config(3).version.0;
        let mut is_far_behind = |oldest: u64| {
            let versions = (ConfigVersion(oldest), ConfigVersion(have + 9));
            cluster.on_configs(NodeId(2), versions, &[], START);
            let far =
                |output| matches!(output, ClusterOutput::Event(ClusterEvent::FarBehind { .. }));
            cluster.out.drain(..).any(far)
        };
        assert!(!is_far_behind(have) && !is_far_behind(have + 1) && is_far_behind(have + 2));
    }

    #[test]
    fn apply_waits_for_drain_and_cleanup() {
        let mut cluster = Cluster::serving(&config(3));
        let next = Arc::new(config(3).reissued());
        cluster.configs.applying = Applying::Draining(Arc::clone(&next));
        cluster.on_drained(RingVersion(next.ring_version.0 - 1));
        assert!(matches!(cluster.configs.applying, Applying::Draining(_)));
        cluster.on_drained(next.ring_version);
        assert!(matches!(cluster.configs.applying, Applying::Cleaning(_)));
        cluster.on_leftovers(ConfigVersion(next.version.0 - 1), Ok(Vec::new()), START);
        assert!(matches!(cluster.configs.applying, Applying::Cleaning(_)));
        cluster.on_leftovers(next.version, Err(StoreError::Failed), START);
        let again = START.mono.plus(CLEAN_AGAIN);
        assert_eq!(cluster.configs.deadline(), Some(again));
        assert!(matches!(cluster.configs.applying, Applying::CleanAt(at, _) if at == again));
    }

    #[test]
    fn pending_config_is_not_settled() {
        let mut configs = Cluster::serving(&config(3)).configs;
        assert!(configs.is_settled());
        configs.storing = true;
        assert!(!configs.is_settled());
        configs.storing = false;
        let next = after(&config(3), 1);
        configs
            .incoming
            .insert(next.version, Arc::new(next.clone()));
        assert!(!configs.is_settled());
        configs.incoming.clear();
        configs.keep_older(vec![Arc::new(next)]);
        assert!(!configs.is_settled(), "it is not applied");
    }
}
