//! Writes to one key: the options that each conflict mode allows, and the operation that implements them.

use std::time::Duration;

use bytes::Bytes;
use torc_protocol::client::{ClientOp, ClientReply, MultiStepOp, Value, update_of};
use torc_protocol::context::Context;
use torc_protocol::register::{Action, Addition, Condition, Expiry, Outcome, Update};
use torc_protocol::siblings::Causal;
use torc_protocol::version::Digest;
use torc_ring::{ConflictMode, Quorum};

use super::{Access, KeyError, Keys, ModeError, OpenBucket, Request};

/// The effect of a write.
#[derive(Debug)]
pub enum Change {
    Put(Value),
    Delete,
    /// An absent key counts as 0. Without `ttl`, the counter keeps its expiry.
    Increment {
        addition: Addition,
        ttl: Option<Duration>,
    },
    Expire(Expiry),
}

impl Change {
    /// Returns a put with this expiry. [`Expiry::Keep`] also needs [`WriteOptions::keep_ttl`].
    pub fn put(bytes: Bytes, content_type: Bytes, expiry: Expiry) -> Self {
        let (ttl_ms, expires_ms) = match expiry {
            Expiry::Default => (None, None),
            Expiry::After(ttl_ms) => (Some(ttl_ms), None),
            Expiry::At(at) | Expiry::KeepOrAt(at) => (None, Some(at)),
            Expiry::Keep(ttl_ms) => (ttl_ms, None),
        };
        Self::Put(Value {
            bytes,
            content_type,
            ttl_ms,
            expires_ms,
        })
    }
}

/// Whether a write goes through the queue. On a node without a queue, none does.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Delivery {
    #[default]
    Direct,
    /// The client asked for the queue. Refused if the conflict mode rules that out, even without a queue.
    Queued,
    /// The legacy API's policy: the client did not ask, so a node without a queue refuses nothing.
    QueuedIfConfigured,
}

/// The requirements of a write on the key's state and history. The default has none.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Precondition {
    pub condition: Condition,
    /// From [`Update::hash_key`].
    pub idempotency_key: Option<u64>,
}

impl Precondition {
    /// Adds the condition that the key has this value, if one is given.
    pub fn and_value(mut self, value: Option<&[u8]>) -> Self {
        if let Some(value) = value {
            self.condition = self.condition.and_value(value);
        }
        self
    }
}

/// The options of a write. The defaults are the bucket's settings.
#[derive(Debug, Default)]
pub struct WriteOptions {
    pub w: Option<Quorum>,
    pub sloppy: Option<bool>,
    pub fsync: bool,
    pub keep_ttl: bool,
    /// From [`OpenBucket::if_missing`].
    pub if_missing: bool,
    /// `Some` from [`OpenBucket::as_copy`], with the values that [`Write::absorb`] has added.
    pub copied: Option<Vec<Value>>,
    pub delivery: Delivery,
    /// From [`OpenBucket::parse_context`].
    pub context: Option<Context>,
    pub precondition: Precondition,
}

/// A write that its bucket allows, from [`OpenBucket::prepare`].
#[derive(Debug)]
pub struct Write {
    pub(super) key: Bytes,
    pub(super) plan: Plan,
    /// Whether a quota applies to it.
    pub(super) adds_data: bool,
    w: Option<Quorum>,
}

#[derive(Debug)]
#[allow(
    clippy::large_enum_variant,
    reason = "a box would add an allocation to every write"
)]
pub(super) enum Plan {
    /// Independent of the key's state.
    Blind(Option<Value>, WriteOptions),
    Consensus(Box<Update>),
}

/// A successful write.
#[derive(Debug)]
pub enum Written {
    Stored {
        digest: Digest,
        /// A newer version already existed.
        superseded: bool,
    },
    Counted {
        digest: Digest,
        value: i64,
    },
    /// The queue has confirmed it; [`Keys::queued_status`] reports on `id`.
    Queued {
        digest: Digest,
        id: String,
    },
}

impl Write {
    pub fn key(&self) -> &Bytes {
        &self.key
    }

    /// Returns the quorum that the client asked for.
    pub fn w(&self) -> Option<Quorum> {
        self.w
    }

    /// Returns the value of a put; otherwise nothing.
    pub fn value(&self) -> &[u8] {
        match &self.plan {
            Plan::Blind(value, _) => value.as_ref().map_or(&[], |value| &value.bytes),
            Plan::Consensus(update) => &update.value,
        }
    }

    /// Takes over the value of `next` if both copy siblings of one key with the same options, and `next` replaces
    /// nothing. Returns whether it did; `next` must then be dropped.
    pub fn absorb(&mut self, next: &Self) -> bool {
        let (Plan::Blind(Some(_), own), Plan::Blind(Some(value), other)) =
            (&mut self.plan, &next.plan)
        else {
            return false;
        };
        let is_alike = self.key == next.key
            && (own.w, own.sloppy, own.fsync) == (other.w, other.sloppy, other.fsync)
            && other.context.is_none();
        match (&mut own.copied, &other.copied) {
            (Some(more), Some(_)) if is_alike => more.push(value.clone()),
            _ => return false,
        }
        true
    }

    /// Returns how many writes it has absorbed.
    pub fn absorbed(&self) -> usize {
        match &self.plan {
            Plan::Blind(_, options) => options.copied.as_ref().map_or(0, Vec::len),
            Plan::Consensus(_) => 0,
        }
    }

    /// Returns whether it fails for an absent key.
    pub(super) fn requires_value(&self) -> bool {
        matches!(&self.plan, Plan::Consensus(update) if update.requires_value())
    }

    pub fn has_idempotency_key(&self) -> bool {
        matches!(&self.plan, Plan::Consensus(update) if update.idempotency_key.is_some())
    }

    pub fn is_consensus(&self) -> bool {
        matches!(self.plan, Plan::Consensus(_))
    }
}

impl OpenBucket {
    /// Refuses the options that the bucket does not allow.
    pub fn check_options(&self, options: &WriteOptions) -> Result<(), KeyError> {
        self.check_quorum(Access::Write, options.w)?;
        self.check_keep_ttl(options.keep_ttl)?;
        self.check_precondition(&options.precondition)?;
        let is_queued = options.delivery == Delivery::Queued;
        let error = if self.supports_conditions() && options.sloppy == Some(true) {
            ModeError::LinearizableSloppy
        } else if self.supports_conditions() && is_queued {
            ModeError::LinearizableQueued
        } else if self.keeps_siblings() && is_queued {
            ModeError::SiblingsQueued
        } else {
            return Ok(());
        };
        Err(error.into())
    }

    /// Makes a put into an `lww` bucket replace no value. Returns `None` for any other write.
    pub fn if_missing(&self, mut write: Write) -> Option<Write> {
        let Plan::Blind(Some(_), options) = &mut write.plan else {
            return None;
        };
        options.if_missing = true;
        (self.mode == ConflictMode::Lww).then_some(write)
    }

    /// Lets a write to a `siblings` bucket exceed the limits for writes. Returns `None` in any other bucket.
    pub fn as_copy(&self, mut write: Write) -> Option<Write> {
        let Plan::Blind(_, options) = &mut write.plan else {
            return None;
        };
        options.copied = Some(Vec::new());
        self.keeps_siblings().then_some(write)
    }

    /// Validates a write without running it.
    pub fn prepare(
        &self,
        key: Bytes,
        change: Change,
        options: WriteOptions,
    ) -> Result<Write, KeyError> {
        let with_expiry = |action, expiry| Update {
            expiry,
            ..Update::new(action)
        };
        let value = match change {
            Change::Put(value) => Some(self.stored(value)?),
            Change::Delete => None,
            Change::Increment { addition, ttl } => {
                self.require_linearizable("`incr`")?;
                let after = |ttl: Duration| Expiry::After(ttl.as_millis() as u64);
                let update = with_expiry(addition.into(), ttl.map_or(Expiry::Default, after));
                return self.prepare_update(key, update, options);
            }
            Change::Expire(expiry) => {
                self.require_linearizable("`expire`")?;
                return self.prepare_update(key, with_expiry(Action::Expire, expiry), options);
            }
        };
        if self.supports_conditions() && options.delivery != Delivery::QueuedIfConfigured {
            return self.prepare_update(key, update_of(value), options);
        }
        self.check_options(&options)?;
        let (adds_data, w) = (value.is_some(), options.w);
        let plan = Plan::Blind(value, options);
        Ok(Write {
            key,
            plan,
            adds_data,
            w,
        })
    }

    fn prepare_update(
        &self,
        key: Bytes,
        mut update: Update,
        options: WriteOptions,
    ) -> Result<Write, KeyError> {
        self.check_options(&options)?;
        if options.keep_ttl {
            update = update.keeping_ttl().ok_or(KeyError::MisplacedKeepTtl)?;
        }
        update.condition = options.precondition.condition;
        update.idempotency_key = options.precondition.idempotency_key;
        let adds_data = !matches!(update.action, Action::Delete | Action::Expire);
        let plan = Plan::Consensus(Box::new(update));
        Ok(Write {
            key,
            plan,
            adds_data,
            w: options.w,
        })
    }
}

impl Keys {
    /// Runs a put, delete, increment or expiry change that `bucket` has prepared.
    pub async fn write(
        &self,
        request: Request<'_>,
        bucket: &OpenBucket,
        write: Write,
    ) -> Result<Written, KeyError> {
        bucket.authorize_key(request.caller, Access::Write, &write.key)?;
        let limit = self.settings().limits.value_bytes;
        if write.value().len() > limit {
            return Err(KeyError::ValueTooLarge(limit));
        }
        let request = self.check_quota(request, bucket, [&write]).await?;
        let Write { key, plan, .. } = write;
        let (value, options) = match plan {
            Plan::Consensus(update) => {
                let op = ClientOp::Update { key, update };
                return self.written(self.run_atomic(request, bucket.id(), op).await?);
            }
            Plan::Blind(value, options)
                if options.delivery != Delivery::Direct && self.side().queue.is_some() =>
            {
                // Boxed, so that this future's size does not affect direct writes.
                return Box::pin(self.enqueue(request, bucket, key, value, options)).await;
            }
            Plan::Blind(value, options) => (value, options),
        };
        let each = bucket.partition_if_each(Access::Write, options.w, &key);
        let op = match (value, options.w) {
            (Some(value), w) if options.if_missing => {
                MultiStepOp::PutIfMissing { key, value, w }.into()
            }
            (value, _) => put_op(key, value, options),
        };
        self.written(self.run(request, bucket.id(), op).await)
            .map_err(|error| self.name_regions(error, bucket, each))
    }

    pub(super) fn written(&self, reply: ClientReply) -> Result<Written, KeyError> {
        match reply {
            ClientReply::Stored { digest, superseded } => {
                Ok(Written::Stored { digest, superseded })
            }
            ClientReply::Updated(Outcome::Counted(digest, value)) => {
                Ok(Written::Counted { digest, value })
            }
            ClientReply::Updated(outcome) => Err(KeyError::NotApplied(outcome)),
            other => Err(self.failure(&other, Access::Write)),
        }
    }
}

pub(super) fn put_op(key: Bytes, value: Option<Value>, options: WriteOptions) -> ClientOp {
    let put = |context| ClientOp::Put {
        key,
        value,
        w: options.w,
        sloppy: options.sloppy,
        fsync: options.fsync,
        context,
    };
    match (options.context, options.copied) {
        (None, None) => put(None),
        (None, Some(more)) => put(None).copying(Causal::new(), more),
        (Some(Context::Version(version)), _) => put(Some(version)),
        (Some(Context::Dots(seen)), None) => put(None).replacing(seen),
        (Some(Context::Dots(seen)), Some(more)) => put(None).copying(seen, more),
    }
}
