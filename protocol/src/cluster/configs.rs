//! The log of decided configs: retained, fetched when missing, and stored in order.

use std::collections::BTreeMap;
use std::sync::Arc;

use torc_ring::{Config, ConfigVersion, NodeId, change};

use super::effects::{After, Effects};
use super::peers::Peers;
use crate::io::cluster::ClusterEvent;
use crate::io::store::{StateKey, Write};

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
/// Maximum bytes of configs per fetch response. The first config is sent regardless of size.
const FETCH_BYTES_MAX: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct Configs {
    kept: BTreeMap<ConfigVersion, Arc<Config>>,
    applied: ConfigVersion,

    /// A decided config is being persisted.
    storing: bool,
    /// The oldest version to retain once that commit completes.
    keep_from: ConfigVersion,
    /// Decided configs that wait to be stored, at most [`CONFIGS_MAX`] ahead of the newest.
    incoming: BTreeMap<ConfigVersion, Arc<Config>>,
    waiters: Vec<(NodeId, ConfigVersion)>,
    /// A peer, possibly not a known member, that is known to have this version.
    hint: Option<(NodeId, ConfigVersion)>,
    /// The peer and the deadline of the fetch in flight.
    fetching: Option<(NodeId, Mono)>,
    fetch_due: bool,
}

impl Configs {
    pub(super) fn new(decided: Vec<Arc<Config>>, applied: ConfigVersion) -> Self {
        Self {
            kept: decided
                .into_iter()
                .map(|config| (config.version, config))
                .collect(),
            applied,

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

    pub(super) fn set_applied(&mut self, version: ConfigVersion) {
        self.applied = version;
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        self.fetching.map(|(_, until)| until)
    }

    /// Stores this node's first config: the bootstrap config, or the one that admitted it.
    pub(super) fn store_base(&mut self, fx: &mut Effects, config: Arc<Config>) {
        if self.storing {
            return;
        }
        let Ok(value) = wire::encode_config(&config) else {
            return;
        };
        self.storing = true;
        let put = Write::StatePut {
            key: StateKey::Decided(config.version),
            value,
        };
        fx.will_store(&config);
        fx.commit(vec![put], After::Base(config));
    }

    pub(super) fn on_base(&mut self, fx: &mut Effects, config: &Arc<Config>) {
        self.storing = false;
        self.kept.insert(config.version, Arc::clone(config));
        fx.set_latest(config);
    }

    /// Records that `peer` has `version`, and schedules a fetch if it is newer.
    pub(super) fn on_newer_version(&mut self, peer: NodeId, version: ConfigVersion) {
        if version <= self.latest_version() || self.latest().is_none() {
            return;
        }
        if self.hint.is_none_or(|(_, known)| version > known) {
            self.hint = Some((peer, version));
        }
        self.fetch_due = true;
    }

    pub(super) fn on_fetch(
        &mut self,
        fx: &mut Effects,
        from: NodeId,
        after: Option<ConfigVersion>,
    ) {
        let kept = &self.kept;
        let oldest = kept.keys().next().copied().unwrap_or(ConfigVersion(0));
        let latest = self.latest_version();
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
        fx.send(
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
        fx: &mut Effects,
        peers: &Peers,
        from: NodeId,
        oldest: ConfigVersion,
        latest: ConfigVersion,
        configs: &[Blob],
    ) {
        let have = self.latest_version();
        self.fetching = None;

        if have.0 > 0 && oldest.0 > have.0 + 1 {
            fx.event(ClusterEvent::FarBehind {
                peer: from,
                have,
                oldest,
            });
            self.hint = None;
            return;
        }
        for blob in configs.iter().take(CONFIGS_MAX) {
            self.enqueue_decided(fx, peers, from, &blob.0);
        }
        if latest > have && !configs.is_empty() {
            self.on_newer_version(from, latest);
        }
    }

    pub(super) fn on_learn(&mut self, fx: &mut Effects, peers: &Peers, from: NodeId, bytes: &[u8]) {
        let Some(version) = self.enqueue_decided(fx, peers, from, bytes) else {
            return;
        };
        if version <= self.latest_version() {
            let version = self.latest_version();
            fx.send(from, ClusterMessage::Learned { version });
        } else if self.waiters.len() < WAITERS_MAX {
            self.waiters.push((from, version));
        }
    }

    /// Queues a config that a peer reports as decided, and returns its version.
    fn enqueue_decided(
        &mut self,
        fx: &mut Effects,
        peers: &Peers,
        from: NodeId,
        bytes: &[u8],
    ) -> Option<ConfigVersion> {
        let latest = Arc::clone(self.latest()?);
        let config = match wire::decode_config(bytes) {
            Ok(config) if config.cluster == latest.cluster => config,
            Ok(_) | Err(_) => {
                fx.event(ClusterEvent::BadConfig { peer: from });
                return None;
            }
        };
        let version = config.version;
        if version > latest.version {
            if version.0 <= latest.version.0 + CONFIGS_MAX as u64 {
                self.incoming
                    .entry(version)
                    .or_insert_with(|| Arc::new(config));
            }
            if version.0 > latest.version.0 + 1 {
                self.on_newer_version(from, version);
            }
            self.store_next(fx, peers, from);
        }
        Some(version)
    }

    pub(super) fn store_next(&mut self, fx: &mut Effects, peers: &Peers, from: NodeId) {
        let Some(latest) = self.latest().cloned() else {
            return;
        };
        if self.storing {
            return;
        }
        self.incoming = self
            .incoming
            .split_off(&ConfigVersion(latest.version.0 + 1));
        let Some(next) = self.incoming.remove(&ConfigVersion(latest.version.0 + 1)) else {
            return;
        };
        let encoded = wire::encode_config(&next)
            .ok()
            .filter(|_| change::follows(&latest, &next));
        let Some(value) = encoded else {
            fx.event(ClusterEvent::BadConfig { peer: from });
            return;
        };
        self.storing = true;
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
        self.keep_from = self.oldest_needed(fx, peers, &next);
        let outdated = self.kept.range(..self.keep_from);
        writes.extend(outdated.map(|(&version, _)| Write::StateDelete {
            key: StateKey::Decided(version),
        }));
        fx.will_store(&next);
        fx.commit(writes, After::Decided(next));
    }

    /// Returns the oldest version to retain once `next` is the newest.
    fn oldest_needed(&self, fx: &Effects, peers: &Peers, next: &Config) -> ConfigVersion {
        // Include joiners, which may also go down and return.
        let others = next.all_members().map(|member| member.id);
        let known = others
            .filter(|&id| id != fx.node)
            .map(|id| peers.decided(id));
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
        ConfigVersion(oldest).min(self.applied)
    }

    pub(super) fn on_decided(&mut self, fx: &mut Effects, config: &Arc<Config>) {
        let version = config.version;
        assert!(self.storing, "a decision counts once it is stored");
        assert_eq!(
            version.0,
            self.latest_version().0 + 1,
            "no version is skipped"
        );
        assert!(
            self.keep_from <= self.applied,
            "a config is kept until its successor is applied"
        );
        self.storing = false;
        self.kept = self.kept.split_off(&self.keep_from);
        self.kept.insert(version, Arc::clone(config));
        if self.hint.is_some_and(|(_, known)| known <= version) {
            self.hint = None;
        }
        self.fetch_due = true;
        let waiters = std::mem::take(&mut self.waiters);
        for (peer, wanted) in waiters {
            if wanted <= version {
                fx.send(peer, ClusterMessage::Learned { version });
            } else {
                self.waiters.push((peer, wanted));
            }
        }
        fx.set_latest(config);
    }

    pub(super) fn tick(&mut self, fx: &mut Effects, peers: &Peers, now: Now) {
        if let Some((silent, _)) = self.fetching.take_if(|(_, until)| *until <= now.mono) {
            // Another peer's hint stays, because all known members may have left.
            self.hint.take_if(|(peer, _)| *peer == silent);
            self.fetch_due = true;
        }
        let have = self.latest_version();
        if !self.fetch_due || self.fetching.is_some() || have.0 == 0 {
            return;
        }
        self.fetch_due = false;
        let busy = self.storing || self.incoming.contains_key(&ConfigVersion(have.0 + 1));
        if busy {
            return;
        }
        let pick = fx.rng.next_u64();
        let source = self.hint.map(|(peer, _)| peer);
        if let Some(peer) = source.or_else(|| peers.ahead_of(have, pick)) {
            self.fetching = Some((peer, now.mono.plus(FETCH_WAIT)));
            fx.send(peer, ClusterMessage::Fetch { after: Some(have) });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Cluster;

    use crate::fixture::config;
    use crate::io::cluster::ClusterOutput;

    /// Returns the oldest version that one of three members retains at `version`, when the slowest
    /// member has decided `known`.
    fn kept_from(version: u64, known: u64, buckets: u32) -> u64 {
        let mut config = config(3);
        config.version = ConfigVersion(version);
        let more = (2..=buckets)
            .map(|id| torc_ring::Bucket::new(torc_ring::BucketId(id), &format!("b{id}")));
        config.buckets.extend(more);
        let mut cluster = Cluster::serving(&config);
        cluster
            .cx
            .peers
            .on_learned(NodeId(2), ConfigVersion(version));
        cluster.cx.peers.on_learned(NodeId(3), ConfigVersion(known));
        cluster
            .cx
            .configs
            .oldest_needed(&cluster.cx.fx, &cluster.cx.peers, &config)
            .0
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
                cluster.cx.configs.keep_older(vec![Arc::new(last.clone())]);
            }
            cluster
                .cx
                .configs
                .on_fetch(&mut cluster.cx.fx, NodeId(2), Some(config(3).version));
            match cluster.sent().pop() {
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
    fn hint_survives_the_timeout_of_a_fetch_from_another_peer() {
        let mut cluster = Cluster::serving(&config(3));
        let newer = ConfigVersion(config(3).version.0 + 3);
        let (departed, stranger) = (NodeId(2), NodeId(9));
        cluster.cx.peers.on_learned(departed, newer);
        cluster.cx.configs.on_newer_version(departed, newer);
        let mut now = crate::fixture::START;
        let asked = [(); 3].map(|()| {
            let cx = &mut cluster.cx;
            cx.configs.tick(&mut cx.fx, &cx.peers, now);
            cx.configs.on_newer_version(stranger, newer);
            now.mono = now.mono.plus(FETCH_WAIT);
            cluster.sent().pop().map(|(to, _)| to)
        });
        assert_eq!(asked, [departed, departed, stranger].map(Some));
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
            cluster
                .cx
                .configs
                .on_newer_version(NodeId(peer), ConfigVersion(version));
        }
        assert_eq!(
            cluster.cx.configs.hint,
            Some((NodeId(3), ConfigVersion(have + 5)))
        );
    }

    #[test]
    fn history_gap_is_reported_as_far_behind() {
        let mut cluster = Cluster::serving(&config(3));
        let have = config(3).version.0;
        let mut is_far_behind = |oldest: u64| {
            let (oldest, latest) = (ConfigVersion(oldest), ConfigVersion(have + 9));
            cluster.cx.configs.on_configs(
                &mut cluster.cx.fx,
                &cluster.cx.peers,
                NodeId(2),
                oldest,
                latest,
                &[],
            );
            let far =
                |output| matches!(output, ClusterOutput::Event(ClusterEvent::FarBehind { .. }));
            cluster.outputs().any(far)
        };
        assert!(!is_far_behind(have) && !is_far_behind(have + 1) && is_far_behind(have + 2));
    }

    #[test]
    fn pending_config_is_not_settled() {
        let mut configs = Cluster::serving(&config(3)).cx.configs;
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
