//! Backfills the configs that predate this node's join. A member that was down can then still catch
//! up after all members that stored those configs have left.
//!
//! Invariant: the history has no gaps. Older versions are stored in one batch that ends directly before
//! the oldest retained one, and only if each validly follows its predecessor. They are never applied.

use std::sync::Arc;

use torc_ring::{Config, ConfigVersion, NodeId, change};

use super::configs::HISTORY_MAX;
use super::context::Context;
use super::effects::After;
use crate::io::store::{StateKey, Write};
use crate::types::time::{Mono, SECOND};
use crate::wire::cluster::{CONFIGS_MAX, ClusterMessage};
use crate::wire::{self, Blob};

/// Interval between backfill requests, in microseconds.
const ASK_EVERY: u64 = SECOND;
/// Consecutive fruitless requests after which the backfill assumes that no member has older configs.
const FRUITLESS_MAX: u32 = 64;

/// The state of the backfill.
#[derive(Debug)]
pub(super) struct History {
    /// Versions requested at a time; reduced if they do not fit in one response.
    step: u64,
    ask_at: Option<Mono>,
    fruitless: u32,
    storing: bool,
}

impl History {
    pub(super) fn new(now: Mono) -> Self {
        Self {
            step: CONFIGS_MAX as u64,
            ask_at: Some(now),
            fruitless: 0,
            storing: false,
        }
    }

    pub(super) fn deadline(&self) -> Option<Mono> {
        self.ask_at
    }

    pub(super) fn storing_failed(&mut self) {
        self.storing = false;
    }

    /// Requests older versions from a random member until the history is complete.
    pub(super) fn tick(&mut self, cx: &mut Context) {
        if self.ask_at.is_none_or(|at| at > cx.now.mono) {
            return;
        }
        self.ask_at = Some(cx.now.mono.plus(ASK_EVERY));
        // Until a config is applied, the oldest version is this node's starting point.
        let (Some(oldest), true) = (cx.configs.oldest(), cx.configs.applied().0 > 0) else {
            return;
        };
        let latest = cx.configs.latest_version().0;
        let is_all = oldest.0 <= 1 || latest - oldest.0 >= HISTORY_MAX / 2;
        if is_all || self.fruitless >= FRUITLESS_MAX {
            self.ask_at = None;
            return;
        }
        if self.storing {
            return;
        }
        let members = cx.configs.latest().into_iter().flat_map(|c| &c.current);
        let others: Vec<NodeId> = members.map(|m| m.id).filter(|id| *id != cx.node).collect();
        if others.is_empty() {
            return;
        }
        let pick = cx.fx.rng.between(0, others.len() as u64) as usize;
        let after = ConfigVersion(oldest.0.saturating_sub(self.step + 1));
        self.fruitless += 1;
        cx.fx
            .send(others[pick], ClusterMessage::Fetch { after: Some(after) });
    }

    /// Stores the older versions in a fetch response if they are contiguous with the local history.
    pub(super) fn store_older(
        &mut self,
        cx: &mut Context,
        theirs: ConfigVersion,
        configs: &[Blob],
    ) {
        let Some(oldest) = cx.configs.oldest().filter(|_| cx.configs.applied().0 > 0) else {
            return;
        };
        if self.ask_at.is_none() || self.storing || theirs >= oldest {
            return;
        }
        let Some(next) = cx.configs.at(oldest).cloned() else {
            return;
        };
        let mut older: Vec<Arc<Config>> = Vec::new();
        for blob in configs.iter().take(CONFIGS_MAX) {
            let Ok(config) = wire::decode_config(&blob.0) else {
                return;
            };
            if config.version < oldest {
                older.push(Arc::new(config));
            }
        }
        let chain = older.iter().chain(std::iter::once(&next));
        let chain: Vec<&Arc<Config>> = chain.collect();
        let joins_up = chain
            .windows(2)
            .all(|pair| change::follows(pair[0], pair[1]));
        if older.is_empty() || !joins_up {
            // The range did not fit in one response, or the peer retains fewer versions.
            let missing = oldest.0 - theirs.0;
            self.step = (self.step / 2).min(missing).max(1);
            return;
        }
        let mut writes = Vec::with_capacity(older.len());
        // Write newest first, so that whatever survives a crash leaves no gap.
        for config in older.iter().rev() {
            let Ok(value) = wire::encode_config(config) else {
                return;
            };
            let key = StateKey::Decided(config.version);
            writes.push(Write::StatePut { key, value });
        }
        self.storing = true;
        self.fruitless = 0;
        cx.fx.commit(writes, After::Older(older));
    }

    pub(super) fn on_older(&mut self, cx: &mut Context, older: Vec<Arc<Config>>) {
        self.storing = false;
        self.ask_at = Some(cx.now.mono);
        cx.configs.keep_older(older);
    }
}
