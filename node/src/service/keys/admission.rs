//! Rate limits and the limit on requests in flight, shared by all front ends.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use governor::DefaultDirectRateLimiter;

use super::{Access, KeyError, Keys};
use crate::config::Settings;
use crate::metrics::Shed;
use crate::runtime::tokens::limiter;
use crate::service::auth::Caller;
use crate::status::NotReady;

#[derive(Debug)]
pub(super) struct Admission {
    requests: AtomicUsize,
    watches: AtomicUsize,
    /// Enforces `limits.rate`.
    limiter: Option<DefaultDirectRateLimiter>,
}

impl Admission {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            requests: AtomicUsize::new(0),
            watches: AtomicUsize::new(0),
            limiter: limiter(settings.security.rate),
        }
    }
}

impl Keys {
    /// Returns how many slots a client may take to run its requests concurrently. A quarter of `limits.requests` is
    /// left for clients that need only one.
    pub(crate) fn spare_slots(&self) -> usize {
        let taken = self.0.admission.requests.load(Ordering::Relaxed);
        (self.settings().limits.requests * 3 / 4).saturating_sub(taken)
    }
}

/// A request's share of `limits.requests`. It starts empty, and is released when dropped.
#[derive(Debug)]
pub(crate) struct Slot {
    keys: Keys,
    is_request: AtomicBool,
    is_watch: AtomicBool,
}

impl Slot {
    pub(crate) fn new(keys: &Keys) -> Self {
        Self {
            keys: keys.clone(),
            is_request: AtomicBool::new(false),
            is_watch: AtomicBool::new(false),
        }
    }

    /// Authenticates a key request, applies the rate limits, and acquires the slot. Never waits.
    pub(crate) fn admit(&self, caller: &Caller, access: Access) -> Result<(), KeyError> {
        if !caller.has_policy {
            return Err(KeyError::NotReady(NotReady::NoConfig));
        }
        caller.require_current_tokens(access)?;
        caller.authenticate()?;
        // The token's limit comes first, so that its excess does not use up the node's.
        let of_token = caller.grant.as_ref().and_then(|it| it.limiter.as_ref());
        let of_node = self.admission().limiter.as_ref();
        for (limiter, name) in [(of_token, "token_rate"), (of_node, "rate")] {
            if limiter.is_some_and(|limiter| limiter.check().is_err()) {
                self.keys.runtime().metrics().on_shed_count(name, 1);
                return Err(KeyError::RateLimited(name));
            }
        }
        self.acquire()
    }

    /// Acquires the slot again after [`Self::release`].
    pub(crate) fn acquire(&self) -> Result<(), KeyError> {
        self.increment(&self.admission().requests, Shed::Requests)?;
        self.is_request.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Releases the slot while the client controls the pace. Returns whether it was held.
    pub(crate) fn release(&self) -> bool {
        let was_held = self.is_request.swap(false, Ordering::Relaxed);
        if was_held {
            self.admission().requests.fetch_sub(1, Ordering::Relaxed);
        }
        was_held
    }

    /// Exchanges the slot for a watch slot. A watch is long-lived and cheap, so it must not block other requests.
    pub(super) fn start_watch(&self) -> Result<(), KeyError> {
        if !self.is_watch() {
            self.increment(&self.admission().watches, Shed::Watches)?;
            self.is_watch.store(true, Ordering::Relaxed);
        }
        self.release();
        Ok(())
    }

    pub(crate) fn is_watch(&self) -> bool {
        self.is_watch.load(Ordering::Relaxed)
    }

    pub(crate) fn is_held(&self) -> bool {
        self.is_request.load(Ordering::Relaxed) || self.is_watch()
    }

    fn admission(&self) -> &Admission {
        &self.keys.0.admission
    }

    fn increment(&self, count: &AtomicUsize, shed: Shed) -> Result<(), KeyError> {
        let limit = self.keys.settings().limits.requests;
        if count.fetch_add(1, Ordering::Relaxed) >= limit {
            count.fetch_sub(1, Ordering::Relaxed);
            self.keys.runtime().metrics().on_shed(shed);
            return Err(KeyError::TooManyRequests(limit));
        }
        Ok(())
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.release();
        if self.is_watch() {
            self.admission().watches.fetch_sub(1, Ordering::Relaxed);
        }
    }
}
