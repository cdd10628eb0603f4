//! The randomness behind the node's choices, which a test can seed: ids, the ring, the core's seeds and jitter.
//!
//! Secrets, and numbers that must never repeat, do not come from here.

use std::sync::OnceLock;

use parking_lot::Mutex;
use rand::distr::uniform::{SampleRange, SampleUniform};
use rand::distr::{Distribution, StandardUniform};
use rand::rngs::StdRng;
use rand::{Rng as _, RngCore, SeedableRng as _};

use crate::logs::info;

static SEEDED: OnceLock<Mutex<StdRng>> = OnceLock::new();

/// Seeds all later choices of this process. Only the first call has an effect.
pub fn seed(text: &str) {
    SEEDED.get_or_init(|| Mutex::new(StdRng::from_seed(blake3::hash(text.as_bytes()).into())));
}

/// Applies `TORC_TEST_SEED`. An optimized build ignores it, because a wiped node must never get its old id again.
pub fn seed_from_environment(node_name: &str) {
    if cfg!(debug_assertions)
        && let Ok(text) = std::env::var("TORC_TEST_SEED")
    {
        info!(
            seed = text,
            "TORC_TEST_SEED decides this node's id; use it only in tests"
        );
        seed(&format!("{text}/{node_name}"));
    }
}

pub(crate) fn with<T>(choose: impl FnOnce(&mut dyn RngCore) -> T) -> T {
    match SEEDED.get() {
        Some(rng) => choose(&mut *rng.lock()),
        None => choose(&mut rand::rng()),
    }
}

pub(crate) fn value<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    with(|rng| rng.random())
}

pub fn in_range<T: SampleUniform>(range: impl SampleRange<T>) -> T {
    with(|rng| rng.random_range(range))
}
