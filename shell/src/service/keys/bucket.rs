//! A bucket as one request sees it: token scopes, contexts, and the options that its conflict mode allows.

use std::collections::BTreeSet;
use std::sync::Arc;

use torc_protocol::context::{Context, ContextError, ContextKey};
use torc_protocol::record::Record;
use torc_protocol::register::revision;
use torc_protocol::shard_io::View;
use torc_protocol::types::hidden::is_hidden;
use torc_protocol::types::snapshot_id::SnapshotId;
use torc_protocol::version::Digest;
use torc_ring::{Bucket, BucketId, ConflictMode, NodeId, PartitionId, Quorum, Token};

use super::{Access, KeyError, Keys, ModeError, Precondition, check_key};
use crate::regions;
use crate::service::auth::Caller;
use crate::service::quorums;

/// An existing bucket under one config. Look it up again for each request.
#[derive(Clone, Debug)]
pub struct OpenBucket {
    pub(crate) view: Arc<View>,
    id: BucketId,
    n: u8,
    pub(super) r: Quorum,
    w: Quorum,
    pub(super) mode: ConflictMode,
    /// The snapshot that reads use.
    pub(super) snapshot: Option<SnapshotId>,
    context_key: ContextKey,
}

/// The live values of a key in a `siblings` bucket.
pub struct Siblings {
    pub values: Vec<Record>,
    /// A write with this context replaces them all.
    pub context: String,
}

impl OpenBucket {
    pub(in crate::service) fn new(
        view: Arc<View>,
        name: &str,
        context_key: ContextKey,
    ) -> Result<Self, KeyError> {
        let Some(&Bucket {
            id,
            n,
            r,
            w,
            conflict,
            ..
        }) = view.config.bucket(name)
        else {
            return Err(KeyError::NoBucket(name.to_owned()));
        };
        Ok(Self {
            view,
            id,
            n,
            r,
            w,
            mode: conflict,
            snapshot: None,
            context_key,
        })
    }

    /// Makes gets, scans and listings read this snapshot, if one is given.
    pub fn at(self, snapshot: Option<SnapshotId>) -> Self {
        Self { snapshot, ..self }
    }

    pub fn id(&self) -> BucketId {
        self.id
    }

    pub fn name(&self) -> &str {
        name(&self.view, self.id)
    }

    pub fn token(&self, key: &[u8]) -> Token {
        self.view.ring.token(self.id, key)
    }

    /// Returns the replicas of a key in the current ring, in order of preference.
    pub(crate) fn replicas_of(&self, key: &[u8]) -> &[NodeId] {
        let partition = self.token(key).partition(self.view.config.partition_bits);
        let bucket = self.view.bucket(self.id);
        bucket.map_or(&[], |it| self.view.ring.owners_of(it, partition).current)
    }

    pub fn is_ordered(&self) -> bool {
        self.view.config.is_ordered(self.id)
    }

    pub fn is_read_only(&self) -> bool {
        self.view.config.is_read_only(self.id())
    }

    /// Returns whether a write can depend on the key's current state.
    pub fn supports_conditions(&self) -> bool {
        self.mode == ConflictMode::Linearizable
    }

    /// Returns whether reads default to `local`.
    pub fn reads_locally(&self) -> bool {
        self.r == Quorum::LOCAL
    }

    /// Returns the key's partition if the given quorum, or else the bucket's, needs a majority in each region.
    pub(super) fn partition_if_each(
        &self,
        access: Access,
        given: Option<Quorum>,
        key: &[u8],
    ) -> Option<PartitionId> {
        let quorum = given.unwrap_or(match access {
            Access::Read => self.r,
            Access::Write => self.w,
        });
        let ring = &self.view.ring;
        (quorum == Quorum::EACH && ring.has_regions() && !self.supports_conditions())
            .then(|| ring.partition(self.token(key)))
    }

    /// Returns the regions in which half of a partition's replicas or more are dead, sorted by name.
    pub(super) fn regions_without_majority(
        &self,
        partition: PartitionId,
        dead: &[NodeId],
    ) -> Box<[String]> {
        let (config, ring) = (&self.view.config, &self.view.ring);
        let Some(bucket) = self.view.bucket(self.id) else {
            return Box::default();
        };
        let owners = ring.owners_of(bucket, partition);
        let regions: BTreeSet<_> = std::iter::once(owners.current)
            .chain(owners.target)
            .flat_map(|owners| ring.by_region(owners))
            .filter(|part| 2 * part.iter().filter(|it| dead.contains(it)).count() >= part.len())
            .filter_map(|part| config.region_of(part[0]))
            .collect();
        regions.into_iter().map(str::to_owned).collect()
    }

    /// Returns whether a key can hold concurrent values.
    pub fn keeps_siblings(&self) -> bool {
        self.mode == ConflictMode::Siblings
    }

    /// Requires the caller's permission for a key or a prefix.
    pub fn authorize(
        &self,
        caller: &Caller,
        access: Access,
        prefix: &[u8],
    ) -> Result<(), KeyError> {
        authorize(&self.view, self.id, caller, access, prefix)
    }

    pub fn authorize_key(
        &self,
        caller: &Caller,
        access: Access,
        key: &[u8],
    ) -> Result<(), KeyError> {
        check_key(key)?;
        self.authorize(caller, access, key)
    }

    pub fn require_ordered(&self) -> Result<(), KeyError> {
        if self.is_ordered() {
            return Ok(());
        }
        Err(KeyError::NotOrdered(name(&self.view, self.id).to_owned()))
    }

    pub fn has_change_log(&self) -> bool {
        self.view.config.change_log(self.id).is_some()
    }

    pub(super) fn no_change_log(&self) -> KeyError {
        KeyError::NoChangeLog(name(&self.view, self.id).to_owned())
    }

    /// Refuses an `r` or `w` above `n`, or below the majority that consensus needs.
    pub fn check_quorum(&self, access: Access, given: Option<Quorum>) -> Result<(), KeyError> {
        let n = self.n;
        match given {
            Some(given) if !given.fits(n) => Err(KeyError::QuorumTooLarge { access, given, n }),
            _ if self.supports_conditions() => self.require_majority(given),
            _ => Ok(()),
        }
    }

    /// Returns a warning if a request waits for fewer replicas than the given quorum, or else the bucket's, names.
    pub fn quorum_warning(&self, access: Access, given: Option<Quorum>) -> Option<String> {
        let (name, quorum) = match access {
            Access::Read => ("r", given.unwrap_or(self.r)),
            Access::Write => ("w", given.unwrap_or(self.w)),
        };
        // The default is meant to adapt to a small cluster, and a majority read keeps its guarantee there.
        let is_majority = matches!(quorum, Quorum::Quorum | Quorum::LOCAL);
        if is_majority && (given.is_none() || access == Access::Read) {
            return None;
        }
        let bucket = self.view.bucket(self.id)?;
        quorums::shortage_warning(&self.view.ring, bucket, name, quorum)
            .or_else(|| quorums::excess_warning(bucket, name, quorum))
    }

    /// Refuses an `r` or `w` below a majority, in any conflict mode.
    pub fn require_majority(&self, given: Option<Quorum>) -> Result<(), KeyError> {
        match given {
            Some(given) if !given.is_majority(self.n) => {
                Err(ModeError::LinearizableMinority(given).into())
            }
            _ => Ok(()),
        }
    }

    /// Refuses the named feature unless the bucket is `linearizable`.
    pub(crate) fn require_linearizable(&self, feature: &'static str) -> Result<(), KeyError> {
        if self.supports_conditions() {
            return Ok(());
        }
        Err(ModeError::NeedsLinearizable(feature).into())
    }

    /// Returns whether the cluster has finalized the upgrade that brings `feature`.
    pub fn cluster_supports(&self, feature: torc_ring::Feature) -> bool {
        self.view.config.supports(feature)
    }

    pub fn check_keep_ttl(&self, keep_ttl: bool) -> Result<(), KeyError> {
        if !keep_ttl {
            return Ok(());
        }
        self.require_linearizable("`keep_ttl`")
    }

    pub fn check_precondition(&self, given: &Precondition) -> Result<(), KeyError> {
        if *given == Precondition::default() {
            return Ok(());
        }
        self.require_linearizable("a condition or an idempotency key")
    }

    /// Refuses a condition by its name, before it is parsed. Only consensus can enforce one (protocol, section 2).
    pub fn check_condition(&self, name: &'static str) -> Result<(), KeyError> {
        let mode = match self.mode {
            ConflictMode::Linearizable => return Ok(()),
            ConflictMode::Lww => "lww",
            ConflictMode::Siblings => "siblings",
        };
        Err(ModeError::Condition { name, mode }.into())
    }

    /// Checks an idempotency key that clients send with every write. An `lww` bucket has always ignored it.
    pub fn check_idempotency_key(&self) -> Result<(), KeyError> {
        if self.keeps_siblings() {
            return Err(ModeError::SiblingsIdempotencyKey.into());
        }
        Ok(())
    }

    /// Returns the revision of a state, if the bucket has revisions.
    pub fn revision(&self, digest: Digest) -> Option<u64> {
        self.supports_conditions().then(|| revision(digest))
    }

    /// Returns the context that orders a write after this state. The digest of a sibling set gives none, because the
    /// set may hold values that the client has not seen.
    pub fn context(&self, key: &[u8], digest: Digest) -> Option<String> {
        (!self.keeps_siblings()).then(|| self.sign(key, &Context::Version(digest.version)))
    }

    /// Unpacks a record that was read; `None` if the bucket keeps no siblings.
    pub fn siblings(&self, key: &[u8], set: &Record, now_micros: u64) -> Option<Siblings> {
        self.keeps_siblings().then(|| Siblings {
            values: set.sibling_values(now_micros),
            context: self.sign(key, &Context::Dots(set.sibling_context())),
        })
    }

    /// Verifies a context that a client sent for this key.
    pub fn parse_context(&self, key: &[u8], text: &[u8]) -> Result<Context, KeyError> {
        let context = self.context_key.decode(self.id, key, text).or_else(|_| {
            let config = &self.view.config;
            config.verify_signed(|secret| ContextKey::new(secret).decode(self.id, key, text))
        });
        let context = context.map_err(KeyError::Context)?;
        if matches!(context, Context::Dots(_)) != self.keeps_siblings() {
            return Err(KeyError::Context(ContextError::Forged));
        }
        Ok(context)
    }

    fn sign(&self, key: &[u8], context: &Context) -> String {
        // Encoding fails only for too many dots, and `sibling_context` respects that limit.
        let text = self.context_key.encode(self.id, key, context);
        text.unwrap_or_default()
    }
}

impl Keys {
    /// Returns a warning if a listing with the quorum `r` would silently lack the writes of another region.
    pub fn stale_read_warning(&self, open: &OpenBucket, r: Option<Quorum>) -> Option<String> {
        let bucket = open.view.bucket(open.id).filter(|it| it.spans_regions())?;
        let waits_for_all = matches!(r.unwrap_or(open.r), Quorum::EACH | Quorum::All);
        if open.supports_conditions() || waits_for_all {
            return None;
        }
        let (config, runtime) = (&open.view.config, self.runtime());
        let state = runtime.state();
        regions::stale_read_warning(
            config,
            bucket,
            runtime.node(),
            (&state.dead, &state.recently_dead()),
            &state.region_lag,
        )
    }
}

/// A deleted bucket has no name, so only tokens for all buckets cover it.
fn name(view: &View, bucket: BucketId) -> &str {
    view.bucket(bucket).map_or("", |bucket| &bucket.name)
}

pub(super) fn authorize(
    view: &View,
    bucket: BucketId,
    caller: &Caller,
    access: Access,
    prefix: &[u8],
) -> Result<(), KeyError> {
    if is_hidden(prefix) && !caller.is_internal {
        return Err(KeyError::HiddenKey);
    }
    if caller.is_scoped() {
        caller.require_on(access.role(), name(view, bucket), Some(prefix))?;
    }
    Ok(caller.require(access.role())?)
}
