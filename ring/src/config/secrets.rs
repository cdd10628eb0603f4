//! Rotation of the cluster secret, which signs contexts, change stream cursors and queued writes.
//!
//! Invariant: a secret stays accepted until an operator revokes it, so a rotation invalidates nothing. The hashes of
//! Merkle trees always use [`Config::secret`].

use serde::{Deserialize, Serialize};

use crate::config::extensions::Section;
use crate::config::version::Feature;
use crate::config::{Config, Secret};

/// The maximum number of accepted secrets besides the current one.
pub const OLD_SECRETS_MAX: usize = 8;

/// The secrets that replace or accompany [`Config::secret`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secrets {
    /// `None` until the first rotation.
    current: Option<Secret>,
    /// Accepted, but not used for signing.
    others: Vec<Secret>,
    /// The time of the last rotation, in milliseconds since 1970.
    rotated_ms: u64,
}

impl Secrets {
    /// Accepts `secret` without signing with it. Returns false if too many are accepted already.
    pub fn accept(&mut self, secret: &Secret) -> bool {
        let has_room = self.others.len() < OLD_SECRETS_MAX;
        if has_room {
            self.others.push(secret.clone());
        }
        has_room
    }

    /// Signs with `next` from now on, and keeps accepting `previous`.
    pub fn switch(&mut self, previous: &Secret, next: &Secret, now_ms: u64) {
        self.rotated_ms = now_ms;
        self.others.retain(|it| it != next);
        self.others.push(previous.clone());
        self.current = Some(next.clone());
    }

    /// Accepts only the current secret from now on.
    pub fn revoke_old(&mut self) {
        self.others.clear();
    }

    /// Returns the secret of the last rotation, if there was one.
    #[must_use]
    pub fn rotated(&self) -> Option<&Secret> {
        self.current.as_ref()
    }

    /// Returns the time of the last rotation, in milliseconds since 1970, or 0.
    #[must_use]
    pub fn rotated_ms(&self) -> u64 {
        self.rotated_ms
    }

    /// Returns the accepted secrets besides the current one.
    #[must_use]
    pub fn old(&self) -> &[Secret] {
        &self.others
    }
}

impl Section for Secrets {
    const FEATURE: Feature = Feature::SecretRotation;

    fn validate(&self, _config: &Config) -> Result<(), String> {
        if self.others.len() > OLD_SECRETS_MAX {
            return Err(format!("more than {OLD_SECRETS_MAX} old secrets"));
        }
        Ok(())
    }
}

impl Config {
    /// Returns the secret that signs.
    #[must_use]
    pub fn signing_secret(&self) -> &Secret {
        self.extensions.secrets.rotated().unwrap_or(&self.secret)
    }

    /// Calls `verify` with each accepted secret until it succeeds.
    ///
    /// # Errors
    /// The error for the current secret, if none fits.
    pub fn verify_signed<T, E>(&self, verify: impl Fn(&Secret) -> Result<T, E>) -> Result<T, E> {
        verify(self.signing_secret()).or_else(|error| {
            let mut old = self.extensions.secrets.old().iter();
            old.find_map(|secret| verify(secret).ok()).ok_or(error)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotations_keep_every_old_secret_or_are_refused() {
        let (mut secrets, secret) = (Secrets::default(), |n: usize| Secret([n as u8; 32]));
        for n in 0..OLD_SECRETS_MAX {
            assert!(secrets.accept(&secret(n + 1)));
            secrets.switch(&secret(n), &secret(n + 1), 1);
        }
        assert!(!secrets.accept(&secret(99)));
        let all: Vec<_> = (0..OLD_SECRETS_MAX).map(secret).collect();
        assert_eq!(secrets.old(), all);
        secrets.revoke_old();
        assert_eq!(secrets.rotated(), Some(&secret(OLD_SECRETS_MAX)));
        assert!(secrets.old().is_empty());
    }
}
