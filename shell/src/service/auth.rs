//! Authentication and authorization. Every check is local, so it works without a quorum. The cluster machine
//! checks a config change again, against the config that it changes.

use std::borrow::Cow;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use torc_protocol::client::ClientError;
use torc_protocol::cluster::Freshness;
use torc_protocol::time::MS;
use torc_ring::auth::{AccessError, ApiToken, Credential, Role, SecretHash};

use super::keys::{Access, KeyError, Keys};
use crate::runtime::tokens::Grant;
use crate::status::NotReady;

/// How long a request waits for a starting node to catch up. A node without peers gives up on them after 3 s.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(4);
const CATCH_UP_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How often a waiting request checks whether its token has expired, in microseconds.
const EXPIRY_CHECK_INTERVAL: u64 = 500 * MS;
/// A token of this many characters cannot be guessed, so it is accepted from a throttled address too.
const UNGUESSABLE_LEN: usize = 32;

/// The reason that a request is denied.
#[derive(Debug)]
pub enum Denial {
    NoToken,
    /// Wrong or revoked.
    UnknownToken,
    /// Unknown to a node that may lack the newest tokens, for this reason.
    Unverified(NotReady),
    Expired,
    /// The client's address has presented too many wrong tokens.
    Throttled,
    /// The token lacks this role.
    Role(Role),
    /// The token has this role, but not for these keys.
    Scope(Role, Arc<Grant>),
}

impl Denial {
    pub fn message(&self) -> Cow<'static, str> {
        match self {
            Self::NoToken => "a token is required".into(),
            Self::UnknownToken => "the token is unknown or was revoked".into(),
            Self::Unverified(reason) => {
                format!("this node does not know the token, but it may be a new one: {reason}")
                    .into()
            }
            Self::Expired => "the token has expired".into(),
            Self::Throttled => {
                "too many wrong tokens were sent from this address; try again later".into()
            }
            Self::Role(role) => format!("the token lacks the `{role}` permission").into(),
            Self::Scope(role, grant) => {
                let token = &grant.token;
                let bucket = token.bucket.iter().map(|name| format!("bucket `{name}`"));
                let prefix = token.prefix.iter().map(|text| format!("prefix `{text}`"));
                let scope = bucket.chain(prefix).collect::<Vec<_>>().join(" and ");
                format!("the token lacks the `{role}` permission outside {scope}").into()
            }
        }
    }
}

impl From<AccessError> for Denial {
    fn from(error: AccessError) -> Self {
        match error {
            AccessError::NoToken => Self::NoToken,
            AccessError::UnknownToken => Self::UnknownToken,
            AccessError::Expired => Self::Expired,
            AccessError::NotAdmin => Self::Role(Role::Admin),
        }
    }
}

/// The sender of a request, by the tokens at the time of the lookup.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The hash of the presented secret.
    pub(super) hash: Option<blake3::Hash>,
    /// Whether the listener requires a token even while the cluster does not.
    exposed: bool,
    pub enforced: bool,
    /// False while the node has no config, and so cannot know whether tokens are required.
    pub has_policy: bool,
    /// How far the node could rely on its tokens when it looked this one up.
    pub freshness: Freshness,
    pub(super) grant: Option<Arc<Grant>>,
    /// Why a secret without a grant may still be a token.
    doubt: Option<NotReady>,
    expired: bool,
    /// Its secret was ignored, because its address has presented too many wrong ones.
    pub(crate) is_throttled: bool,
    /// The node itself, which may use hidden keys.
    pub(super) is_internal: bool,
    /// Its token counts as covering nothing.
    is_outside_scope: bool,
}

impl Keys {
    /// Identifies the client that presented `secret` to the listener at `listener`. Beyond loopback, a token is always
    /// required, unless the node runs with `--insecure`.
    pub fn identify(&self, secret: Option<&[u8]>, listener: SocketAddr) -> Caller {
        let exposed = !self.settings().insecure && !listener.ip().is_loopback();
        Caller::new(self, secret.map(blake3::hash), exposed)
    }

    /// Like [`Self::identify`], and limits the wrong secrets that `peer` may try.
    pub fn log_in(&self, secret: Option<&[u8]>, listener: SocketAddr, peer: IpAddr) -> Caller {
        let caller = self.identify(secret, listener);
        let is_token = caller.grant.is_some();
        let is_exempt =
            !caller.enforced || (is_token && secret.is_some_and(|it| it.len() >= UNGUESSABLE_LEN));
        match &caller.hash {
            Some(hash)
                if !is_exempt && !self.logins().admit(peer, hash, is_token, Instant::now) =>
            {
                Caller {
                    is_throttled: true,
                    ..self.identify(None, listener)
                }
            }
            _ => caller,
        }
    }

    pub fn is_token_secret(&self, secret: &[u8]) -> bool {
        let hash = blake3::hash(secret);
        self.runtime().tokens().grants.contains_key(&hash)
    }

    pub fn is_token_name(&self, name: &str) -> bool {
        let tokens = self.runtime().tokens();
        tokens.grants.values().any(|it| it.token.name == name)
    }
}

impl Caller {
    pub(super) fn new(keys: &Keys, hash: Option<blake3::Hash>, exposed: bool) -> Self {
        let runtime = keys.runtime();
        let tokens = runtime.tokens();
        let grant = hash.and_then(|hash| tokens.grants.get(&hash).cloned());
        let expired = grant.as_ref().is_some_and(|grant| {
            grant.token.expires_ms.is_some() && grant.token.is_expired(runtime.now().wall.0 / 1_000)
        });
        let (enforced, has_policy, freshness) = (
            tokens.enabled || exposed,
            tokens.version.is_some(),
            tokens.freshness,
        );
        drop(tokens);
        let is_unknown = enforced && hash.is_some() && grant.is_none();
        Self {
            hash,
            exposed,
            enforced,
            has_policy,
            freshness,
            doubt: is_unknown.then(|| runtime.config_doubt()).flatten(),
            grant,
            expired,
            is_throttled: false,
            is_internal: false,
            is_outside_scope: false,
        }
    }

    /// Returns the caller of the node's own operations. It needs no token.
    pub fn internal() -> Self {
        Self {
            hash: None,
            exposed: false,
            enforced: false,
            has_policy: true,
            freshness: Freshness::Current,
            grant: None,
            doubt: None,
            expired: false,
            is_throttled: false,
            is_internal: true,
            is_outside_scope: false,
        }
    }

    /// Looks the same secret up again, for a long request or the next one on a connection.
    pub fn refreshed(&self, keys: &Keys) -> Self {
        if self.is_internal {
            return self.clone();
        }
        Self {
            is_throttled: self.is_throttled,
            ..Self::new(keys, self.hash, self.exposed)
        }
    }

    /// Checks that the token is still valid.
    pub fn reauthenticate(&self, keys: &Keys) -> Result<(), Denial> {
        self.refreshed(keys).authenticate().map(drop)
    }

    /// Runs a long request only for as long as `check` accepts the caller by the current tokens.
    pub async fn while_authorized<T, E>(
        &self,
        keys: &Keys,
        check: impl Fn(&Self) -> Result<(), E>,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut work = pin!(work);
        loop {
            let changed = keys.runtime().tokens_changed();
            let caller = self.refreshed(keys);
            check(&caller)?;
            let grant = caller.grant.as_ref();
            let may_expire = grant.is_some_and(|grant| grant.token.expires_ms.is_some());
            // These requests all check at the same moment, which wakes the runtime once.
            let pause = EXPIRY_CHECK_INTERVAL - keys.runtime().now().mono.0 % EXPIRY_CHECK_INTERVAL;
            tokio::select! {
                biased;
                result = &mut work => return check(&self.refreshed(keys)).and(result),
                () = changed => {}
                () = tokio::time::sleep(Duration::from_micros(pause)), if may_expire => {}
            }
        }
    }

    /// Like [`Self::refreshed`], after a bounded wait for a starting node to get its peers' config.
    pub async fn caught_up(&self, keys: &Keys) -> Self {
        let caught_up = async {
            while keys.runtime().tokens().freshness == Freshness::CatchingUp {
                tokio::time::sleep(CATCH_UP_POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(CATCH_UP_TIMEOUT, caught_up).await;
        self.refreshed(keys)
    }

    /// Refuses a request unless the node had confirmed that its tokens are current.
    pub fn require_current_tokens(&self, access: Access) -> Result<(), KeyError> {
        let reason = match self.freshness {
            Freshness::Current => return Ok(()),
            Freshness::Behind => NotReady::Behind,
            Freshness::CatchingUp | Freshness::Unconfirmed => NotReady::StartCheck,
        };
        Err(KeyError::Failed {
            error: ClientError::NotReady,
            access,
            readiness: Err(reason),
            lacking_regions: Box::default(),
        })
    }

    /// Returns what the cluster machine needs to authorize a config change.
    pub fn credential(&self) -> Credential {
        Credential {
            secret: self.hash.map(|hash| SecretHash(hash.into())),
            required: self.exposed,
        }
    }

    /// Returns the presented token if it is valid.
    pub fn token(&self) -> Option<&ApiToken> {
        self.grant
            .as_ref()
            .filter(|_| !self.expired)
            .map(|grant| &grant.token)
    }

    pub fn is_scoped(&self) -> bool {
        self.enforced && self.token().is_some_and(ApiToken::is_scoped)
    }

    /// Returns the grant that limits the caller, or `None` if tokens are not required.
    pub fn authenticate(&self) -> Result<Option<&Arc<Grant>>, Denial> {
        match &self.grant {
            _ if !self.enforced => Ok(None),
            Some(_) if self.expired => Err(Denial::Expired),
            Some(grant) => Ok(Some(grant)),
            None if self.is_throttled => Err(Denial::Throttled),
            None if self.hash.is_some() => Err(self
                .doubt
                .clone()
                .map_or(Denial::UnknownToken, Denial::Unverified)),
            None => Err(Denial::NoToken),
        }
    }

    pub fn require(&self, role: Role) -> Result<(), Denial> {
        match self.authenticate()? {
            Some(grant) if !grant.token.role.includes(role) => Err(Denial::Role(role)),
            _ => Ok(()),
        }
    }

    /// Requires `role` for a key or prefix; without one, for some part of the bucket.
    pub fn require_on(&self, role: Role, bucket: &str, key: Option<&[u8]>) -> Result<(), Denial> {
        self.require(role)?;
        match self.authenticate()? {
            Some(grant) if self.is_outside_scope || !grant.token.covers(bucket, key) => {
                Err(Denial::Scope(role, Arc::clone(grant)))
            }
            _ => Ok(()),
        }
    }

    /// Returns this caller, whose token is scoped, without the right to any key or channel.
    pub fn outside_scope(&self) -> Self {
        Self {
            is_outside_scope: true,
            ..self.clone()
        }
    }

    /// Returns the bucket that pays for work in `bucket`: the token's own, if it is limited to one. Such a token can run
    /// a script without keys in any bucket.
    pub fn charged_bucket<'a>(&'a self, bucket: &'a str) -> &'a str {
        let own = self.token().and_then(|token| token.bucket.as_deref());
        own.unwrap_or(bucket)
    }
}
