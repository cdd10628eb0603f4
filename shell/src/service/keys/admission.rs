//! Rate limits and the limit on requests in flight, shared by all front ends.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::{Access, KeyError, Keys, Request};
use crate::fair_pool::Account;
use crate::metrics::Shed;
use crate::runtime::rate_limiter::Limiter;
use crate::service::auth::Caller;
use crate::status::NotReady;

/// The operations that all wide requests together keep in flight, if `limits.requests` is lower.
const OPERATIONS_MIN: usize = 1_024;
/// Parsing a transaction up to this size costs little more than refusing it.
const CHEAP_BYTES_MAX: usize = 2 << 10;

impl Keys {
    /// Returns how many operations one request may run concurrently, from 1 to `wanted`. It is fewer in a crowd.
    pub fn concurrency(&self, wanted: usize) -> usize {
        let requests = &self.tenant().requests;
        let share = requests.capacity().max(OPERATIONS_MIN) / requests.active_accounts();
        (share / requests.used().max(1)).clamp(1, wanted)
    }

    /// Refuses a transaction of `bytes` before it is parsed, if that is costly and too many wait already.
    pub fn check_backlog(&self, bytes: usize, timeout: Duration) -> Result<(), KeyError> {
        if bytes <= CHEAP_BYTES_MAX || !self.tenant().refuses_large_transactions(timeout) {
            return Ok(());
        }
        Err(self.busy("transaction_backlog"))
    }

    /// Refuses a new listing earlier than the pages of running ones, which a refusal would waste.
    pub(super) fn check_page_backlog(&self, timeout: Duration) -> Result<(), KeyError> {
        if self.tenant().refuses_listings(timeout) {
            return Err(self.busy("read_backpressure"));
        }
        Ok(())
    }

    pub(super) fn busy(&self, reason: &'static str) -> KeyError {
        self.runtime().metrics().on_shed_count(reason, 1);
        self.tenant().on_overload();
        KeyError::Busy
    }

    /// Delays the refusal of a request of `bytes`, if its tenant is refused all the time. Clients that retry at once
    /// would otherwise take the CPU from those that are served. `left` is the request's remaining time.
    pub async fn pace_refusal(&self, bytes: usize, left: Duration) {
        struct Delayed<'a>(&'a Account);
        impl Drop for Delayed<'_> {
            fn drop(&mut self) {
                self.0.give_back(1);
            }
        }
        let (tenant, weight) = (self.tenant(), 1 + (bytes >> 10).min(100) as u32);
        let delay = tenant.refusal_delay(weight, left.min(self.settings().deadline) / 4);
        if !delay.is_zero() && tenant.delayed_refusals.take(1) {
            let _delayed = Delayed(&tenant.delayed_refusals);
            tokio::time::sleep(delay).await;
        }
    }

    /// Counts `keys` further keys of an admitted request against the rate limits, but at most one second's allowance.
    /// Waits for that, and returns the request with its remaining time.
    pub async fn pace<'a>(
        &self,
        request: Request<'a>,
        keys: usize,
    ) -> Result<Request<'a>, KeyError> {
        let (limiters, began) = (self.limiters(request.caller), Instant::now());
        for (limiter, name) in limiters.into_iter().flatten() {
            for _ in 0..keys.min(limiter.rate.get() as usize) {
                while let Err(wait) = self.count(limiter) {
                    if began.elapsed() + wait > request.timeout * 3 / 4 {
                        return Err(self.rate_limited(name));
                    }
                    Box::pin(tokio::time::sleep(wait)).await;
                }
            }
        }
        Ok(request.until(began + request.timeout))
    }

    /// Returns whether a rate limit applies to the caller.
    pub fn limits_rate(&self, caller: &Caller) -> bool {
        self.limiters(caller).iter().any(Option::is_some)
    }

    /// Returns the rate limiters of a caller with their names. The token's comes first, so that its excess does not use
    /// up the node's.
    fn limiters<'a>(&'a self, caller: &'a Caller) -> [Option<(&'a Limiter, &'static str)>; 2] {
        let of_token = caller.grant.as_ref().and_then(|it| it.limiter.as_ref());
        [
            of_token.zip(Some("token_rate")),
            self.inner.limiter.as_ref().zip(Some("rate")),
        ]
    }

    /// Counts a request of this tenant, or returns the time until one is allowed.
    fn count(&self, limiter: &Limiter) -> Result<(), Duration> {
        limiter.check(self.tenant().id, Instant::now())
    }

    fn rate_limited(&self, name: &'static str) -> KeyError {
        self.runtime().metrics().on_shed_count(name, 1);
        KeyError::RateLimited(name)
    }
}

/// A request's share of `limits.requests`. It starts empty, and is released when dropped.
#[derive(Debug)]
pub struct Slot {
    keys: Keys,
    is_request: AtomicBool,
    is_watch: AtomicBool,
}

impl Slot {
    pub fn new(keys: Keys) -> Self {
        Self {
            keys,
            is_request: AtomicBool::new(false),
            is_watch: AtomicBool::new(false),
        }
    }

    /// Authenticates a key request, applies the rate limits, and acquires the slot. Never waits.
    pub fn admit(&self, caller: &Caller, access: Access) -> Result<(), KeyError> {
        if !caller.has_policy {
            return Err(KeyError::NotReady(NotReady::NoConfig));
        }
        caller.require_current_tokens(access)?;
        caller.authenticate()?;
        for (limiter, name) in self.keys.limiters(caller).into_iter().flatten() {
            self.keys
                .count(limiter)
                .map_err(|_| self.keys.rate_limited(name))?;
        }
        self.acquire()
    }

    /// Acquires the slot, unless it is held.
    pub fn acquire(&self) -> Result<(), KeyError> {
        if self.is_request.load(Ordering::Relaxed) {
            return Ok(());
        }
        self.take(&self.keys.tenant().requests, Shed::Requests)?;
        self.is_request.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Releases the slot while the client controls the pace. Returns whether it was held.
    pub fn release(&self) -> bool {
        let was_held = self.is_request.swap(false, Ordering::Relaxed);
        if was_held {
            self.keys.tenant().requests.give_back(1);
        }
        was_held
    }

    /// Exchanges the slot for a watch slot. A watch is long-lived and cheap, so it must not block other requests.
    pub fn start_watch(&self) -> Result<(), KeyError> {
        if !self.is_watch() {
            self.take(&self.keys.tenant().watches, Shed::Watches)?;
            self.is_watch.store(true, Ordering::Relaxed);
        }
        self.release();
        Ok(())
    }

    pub fn is_watch(&self) -> bool {
        self.is_watch.load(Ordering::Relaxed)
    }

    pub fn is_held(&self) -> bool {
        self.is_request.load(Ordering::Relaxed) || self.is_watch()
    }

    /// Returns the operations that are charged to the slot's tenant.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    fn take(&self, account: &Account, shed: Shed) -> Result<(), KeyError> {
        if account.take(1) {
            return Ok(());
        }
        self.keys.runtime().metrics().on_shed(shed);
        self.keys.tenant().on_overload();
        Err(KeyError::TooManyRequests(account.capacity()))
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.release();
        if self.is_watch() {
            self.keys.tenant().watches.give_back(1);
        }
    }
}
