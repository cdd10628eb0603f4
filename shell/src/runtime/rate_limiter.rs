//! A rate limit that tenants share fairly.
//!
//! It is a leaky bucket (the generic cell rate algorithm) that holds one second's allowance. Beside other tenants, one
//! that has had less than an equal share of this second may borrow from the next, so the busy ones are refused first.

use std::collections::HashMap;
use std::num::NonZeroU32;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

const SECOND: Duration = Duration::from_secs(1);

/// Allows `rate` requests per second, with bursts of as many.
#[derive(Debug)]
pub(crate) struct Limiter {
    pub(crate) rate: NonZeroU32,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// When the allowed requests are paid for.
    empty_at: Instant,
    second_began: Instant,
    /// The allowed requests of each tenant that has asked in this second.
    allowed: HashMap<u64, u32>,
    previous_tenants: usize,
}

impl Limiter {
    pub(crate) fn new(rate: NonZeroU32) -> Self {
        let now = Instant::now();
        let state = Mutex::new(State {
            empty_at: now,
            second_began: now,
            allowed: HashMap::new(),
            previous_tenants: 0,
        });
        Self { rate, state }
    }

    /// Counts one request of a tenant, or returns the time until one is allowed.
    pub(crate) fn check(&self, tenant: u64, now: Instant) -> Result<(), Duration> {
        let state = &mut *self.state.lock();
        if now - state.second_began >= SECOND {
            let is_adjacent = now - state.second_began < 2 * SECOND;
            state.previous_tenants = if is_adjacent { state.allowed.len() } else { 0 };
            state.second_began = now;
            state.allowed.clear();
        }
        let own = *state.allowed.entry(tenant).or_default();
        let tenants = state.allowed.len().max(state.previous_tenants);
        let may_borrow = tenants > 1 && (own as usize) < self.rate.get() as usize / tenants;
        let capacity = if may_borrow { 2 * SECOND } else { SECOND };
        let empty_at = state.empty_at.max(now) + SECOND / self.rate.get();
        if let Some(excess) = (empty_at - now).checked_sub(capacity)
            && !excess.is_zero()
        {
            return Err(excess.min(SECOND));
        }
        state.empty_at = empty_at;
        state.allowed.insert(tenant, own + 1);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limiter(rate: u32) -> (Limiter, Instant) {
        (Limiter::new(rate.try_into().unwrap()), Instant::now())
    }

    #[test]
    fn lone_tenant_gets_a_burst_and_then_the_rate() {
        let (limiter, now) = limiter(10);
        let allowed = |at| (0..100).filter(|_| limiter.check(1, at).is_ok()).count();
        assert_eq!(allowed(now), 10);
        assert_eq!(limiter.check(1, now), Err(SECOND / 10));
        assert_eq!(allowed(now + SECOND / 2), 5);
        assert_eq!(allowed(now + 60 * SECOND), 10);
    }

    #[test]
    fn quiet_tenant_is_served_beside_a_flood_within_the_rate() {
        let (limiter, began) = limiter(100);
        let mut total = 0;
        for millis in 0..20_000 {
            let now = began + Duration::from_millis(millis);
            total += usize::from(limiter.check(1, now).is_ok());
            if millis % 100 == 99 && millis > 500 {
                assert_eq!(limiter.check(2, now), Ok(()), "after {millis} ms");
                total += 1;
            }
        }
        assert!((2_000..=2_200).contains(&total), "{total}");
    }
}
