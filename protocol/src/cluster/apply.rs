//! Applies decided configs in order: drains the shards, drops leftover data, and stores the version as applied.

use std::sync::Arc;

use torc_ring::{Config, ConfigVersion, RingVersion};

use super::context::Context;
use super::effects::{After, put_number};
use crate::io::cluster::{ClusterEvent, ClusterOutput, LEFTOVERS_MAX};
use crate::io::store::{Leftover, StateKey, StoreError, Write};
use crate::mutant::Mutant;
use crate::types::time::{Mono, SECOND};

/// Delay before retrying a failed cleanup, in microseconds.
const CLEAN_AGAIN: u64 = SECOND;
/// Delay before retrying a failed commit, in microseconds.
const STORE_RETRY: u64 = SECOND;

#[derive(Debug, Default)]
pub(super) struct Applier {
    applying: Applying,
}

#[derive(Debug, Default)]
enum Applying {
    #[default]
    Idle,
    /// The shards are finishing the writes admitted under the older ring version.
    Draining(Arc<Config>),
    /// Data that this node no longer owns is being dropped.
    Cleaning(Arc<Config>),
    Storing,
    CleanAt(Mono, Arc<Config>),
    RetryAt(Mono, Arc<Config>),
}

impl Applier {
    pub(super) fn deadline(&self) -> Option<Mono> {
        match &self.applying {
            Applying::RetryAt(at, _) | Applying::CleanAt(at, _) => Some(*at),
            _ => None,
        }
    }

    /// Hands the version after the applied one to the shell.
    pub(super) fn apply_next(&mut self, cx: &mut Context) {
        if !matches!(self.applying, Applying::Idle) {
            return;
        }
        let applied = cx.configs.applied();
        let next = match applied.0 {
            _ if cx.fx.has(Mutant::VersionSkipped) => {
                let newest = cx.configs.latest();
                newest.filter(|config| config.version > applied)
            }
            0 => cx.configs.kept().next(),
            _ => cx.configs.at(ConfigVersion(applied.0 + 1)),
        };
        let Some(next) = next.cloned() else {
            return;
        };
        let before = cx
            .configs
            .applied_config()
            .map(|config| config.ring_version);
        cx.fx.output(ClusterOutput::Apply(Arc::clone(&next)));
        if before == Some(next.ring_version) || cx.fx.has(Mutant::AppliedUndrained) {
            self.clean(cx, next);
            return;
        }
        self.applying = Applying::Draining(next);
    }

    pub(super) fn on_drained(&mut self, cx: &mut Context, ring: RingVersion) {
        match std::mem::take(&mut self.applying) {
            Applying::Draining(config) if config.ring_version <= ring => self.clean(cx, config),
            other => self.applying = other,
        }
    }

    /// Drops all data that this node does not own in `config`, since leftovers would be resurrected
    /// if it regained the partition. The disk is compared with the config, rather than the config
    /// with its predecessor, so that this also works after downtime.
    fn clean(&mut self, cx: &mut Context, config: Arc<Config>) {
        if cx.fx.has(Mutant::LeftoversKept) {
            self.store_applied(cx, config);
            return;
        }
        let early = cx.fx.has(Mutant::CleanedEarly).then(|| config.switched());
        let kept = early
            .flatten()
            .map_or_else(|| Arc::clone(&config), Arc::new);
        cx.fx.output(ClusterOutput::FindLeftovers(kept));
        self.applying = Applying::Cleaning(config);
    }

    pub(super) fn on_leftovers(
        &mut self,
        cx: &mut Context,
        version: ConfigVersion,
        found: Result<Vec<Leftover>, StoreError>,
    ) {
        let early = cx.fx.has(Mutant::CleanedEarly);
        let config = match std::mem::take(&mut self.applying) {
            Applying::Cleaning(config) if config.version == version || early => config,
            other => {
                self.applying = other;
                return;
            }
        };
        match found {
            Ok(found) if found.is_empty() => self.store_applied(cx, config),
            Ok(found) => {
                let more = found.len() >= LEFTOVERS_MAX;
                let drops = found.into_iter().map(Write::Drop).collect();
                self.applying = Applying::Storing;
                cx.fx.commit(drops, After::Cleaned(config, more));
            }
            Err(error) => {
                cx.fx.event(ClusterEvent::StoreFailed { error });
                self.clean_later(cx, config);
            }
        }
    }

    pub(super) fn clean_later(&mut self, cx: &Context, config: Arc<Config>) {
        self.applying = Applying::CleanAt(cx.now.mono.plus(CLEAN_AGAIN), config);
    }

    pub(super) fn on_cleaned(&mut self, cx: &mut Context, config: Arc<Config>, more: bool) {
        if more {
            self.clean(cx, config);
        } else {
            self.store_applied(cx, config);
        }
    }

    fn store_applied(&mut self, cx: &mut Context, config: Arc<Config>) {
        self.applying = Applying::Storing;
        let mut writes = vec![put_number(StateKey::Applied, config.version.0)];
        for peer in cx.peers.take_forgotten() {
            writes.push(Write::StateDelete {
                key: StateKey::PeerBound(peer),
            });
        }
        cx.fx.commit(writes, After::Applied(config));
    }

    pub(super) fn on_applied(&mut self, cx: &mut Context, config: &Arc<Config>) {
        assert!(
            matches!(self.applying, Applying::Storing),
            "a config counts as applied once that is stored"
        );
        assert!(
            config.version > cx.configs.applied(),
            "configs are applied in order"
        );
        assert!(
            config.version <= cx.configs.latest_version(),
            "only a decided config is applied"
        );
        cx.configs.set_applied(config.version);
        self.applying = Applying::Idle;
        cx.fx.event(ClusterEvent::Applied {
            version: config.version,
            ring: config.ring_version,
            members: config.current.len(),
        });
    }

    pub(super) fn retry_applied(&mut self, cx: &Context, config: Arc<Config>) {
        self.applying = Applying::RetryAt(cx.now.mono.plus(STORE_RETRY), config);
    }

    pub(super) fn tick(&mut self, cx: &mut Context) {
        match std::mem::take(&mut self.applying) {
            Applying::RetryAt(at, config) if at <= cx.now.mono => self.store_applied(cx, config),
            Applying::CleanAt(at, config) if at <= cx.now.mono => self.clean(cx, config),
            other => self.applying = other,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Cluster;
    use crate::fixture::{START, config};

    #[test]
    fn apply_waits_for_drain_and_cleanup() {
        let mut cluster = Cluster::serving(&config(3));
        let next = Arc::new(config(3).reissued());
        cluster.applier.applying = Applying::Draining(Arc::clone(&next));
        cluster
            .applier
            .on_drained(&mut cluster.cx, RingVersion(next.ring_version.0 - 1));
        assert!(matches!(cluster.applier.applying, Applying::Draining(_)));
        cluster
            .applier
            .on_drained(&mut cluster.cx, next.ring_version);
        assert!(matches!(cluster.applier.applying, Applying::Cleaning(_)));
        cluster.applier.on_leftovers(
            &mut cluster.cx,
            ConfigVersion(next.version.0 - 1),
            Ok(Vec::new()),
        );
        assert!(matches!(cluster.applier.applying, Applying::Cleaning(_)));
        cluster
            .applier
            .on_leftovers(&mut cluster.cx, next.version, Err(StoreError::Failed));
        let again = START.mono.plus(CLEAN_AGAIN);
        assert_eq!(cluster.applier.deadline(), Some(again));
        assert!(matches!(cluster.applier.applying, Applying::CleanAt(at, _) if at == again));
    }
}
