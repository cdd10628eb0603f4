//! The tokens of the newest decided config, indexed for requests.
//!
//! They take effect when a config is decided, so that a revocation does not wait for it to be applied.

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::sync::Arc;

use torc_protocol::cluster::Freshness;
use torc_protocol::time::Wall;
use torc_ring::auth::ApiToken;
use torc_ring::{Config, ConfigVersion};

use super::rate_limiter::Limiter;

/// A token and its rate limiter on this node.
#[derive(Debug)]
pub struct Grant {
    pub(crate) token: ApiToken,
    pub(crate) limiter: Option<Limiter>,
}

#[derive(Debug, Default)]
pub(crate) struct TokenIndex {
    /// `None` until the node knows a config.
    pub(crate) version: Option<ConfigVersion>,
    /// Under the same lock as the tokens, so that a request never pairs old tokens with a newer state.
    pub(crate) freshness: Freshness,
    pub(crate) enabled: bool,
    /// The map's hasher is randomly keyed and `blake3::Hash` compares in constant time, so a lookup's timing
    /// reveals nothing about a stored hash.
    pub(crate) grants: HashMap<blake3::Hash, Arc<Grant>>,
}

impl TokenIndex {
    /// Returns whether the token whose secret has this hash was revoked or has expired.
    pub(super) fn has_ended(&self, hash: &blake3::Hash, now: Wall) -> bool {
        let grant = self.grants.get(hash);
        grant.is_none_or(|it| it.token.is_expired(now.0 / 1_000))
    }

    /// Loads the tokens of a newer config. Unchanged tokens keep their rate limiters.
    pub(super) fn update(&mut self, config: &Config, rate: Option<NonZeroU32>) {
        if self.version >= Some(config.version) {
            return;
        }
        let auth = &config.extensions.auth;
        let grants = auth.tokens().iter().map(|token| {
            let hash = blake3::Hash::from_bytes(token.hash.0);
            let kept = self.grants.remove(&hash).filter(|old| old.token == *token);
            let new = || {
                Arc::new(Grant {
                    token: token.clone(),
                    limiter: rate.map(Limiter::new),
                })
            };
            (hash, kept.unwrap_or_else(new))
        });
        *self = Self {
            version: Some(config.version),
            freshness: self.freshness,
            enabled: auth.is_enabled(),
            grants: grants.collect(),
        };
    }
}
