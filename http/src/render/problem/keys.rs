//! Renders the errors of key operations.

use http::StatusCode;
use torc_protocol::client::ClientError;
use torc_protocol::siblings::{SIBLINGS_BYTES_MAX, SIBLINGS_REFUSE};
use torc_ring::Quorum;
use torc_shell::service::keys::{Access, KeyError, ModeError};

use super::{Problem, Refused};

impl Problem {
    /// Returns the problem of a cursor or an upload that no longer fits its key.
    #[allow(clippy::unnecessary_box_returns)] // see `Refused`
    pub(crate) fn collection_changed(detail: &'static str) -> Refused {
        Self::new(
            StatusCode::CONFLICT,
            "collection-changed",
            "Collection changed",
            detail,
        )
        .boxed()
    }

    /// Adds the regions that lack a majority of live replicas to the detail.
    fn name_regions(&mut self, regions: &[String]) {
        let place = match regions {
            [] => return,
            [_] => "in region",
            _ => "in regions",
        };
        let (detail, names) = (&self.detail, regions.join(", "));
        self.detail = format!("{detail}; too few replicas are reachable {place} {names}").into();
    }
}

impl From<KeyError> for Refused {
    fn from(error: KeyError) -> Self {
        match error {
            KeyError::Denied(denial) => denial.into(),
            KeyError::NotReady(reason) => Problem::not_ready(&reason),
            KeyError::RateLimited(name) => Problem::rate_limited(name),
            KeyError::TooManyRequests(limit) => Problem::too_many_requests(limit),
            KeyError::OutOfMemory => Problem::buffers_full(),
            KeyError::Busy => Problem::client(ClientError::Overloaded, Access::Write, Ok(())),
            KeyError::QuotaExceeded(full) => {
                let status = StatusCode::INSUFFICIENT_STORAGE;
                Problem::new(status, "quota-exceeded", "Quota exceeded", full.to_string())
                    .with("limit", full.quota)
                    .with("used", full.used)
                    .with("outcome", "not-written")
                    .boxed()
            }
            KeyError::NoBucket(name) => Problem::no_bucket(&name),
            KeyError::NotOrdered(name) => Problem::not_ordered(&name),
            KeyError::NoChangeLog(name) => Problem::no_change_log(&name).boxed(),
            KeyError::EmptyKey => Problem::empty_key(),
            KeyError::HiddenKey => Problem::bad(
                "key-reserved",
                "Reserved key",
                "keys with this prefix hold the pages of collections",
            )
            .boxed(),
            KeyError::OtherType => Problem::collection_changed(
                "the key is not a collection of the cursor's type; start again without the cursor",
            ),
            KeyError::Damaged(key) => Problem::new(
                StatusCode::INTERNAL_SERVER_ERROR,
                "collection-damaged",
                "Collection damaged",
                key.to_string(),
            )
            .with("outcome", "not-written")
            .boxed(),
            KeyError::Command(error) => {
                let status = StatusCode::from_u16(error.status).unwrap_or(StatusCode::BAD_REQUEST);
                Problem::new(
                    status,
                    "collection",
                    "Invalid collection",
                    error.message().to_owned(),
                )
                .boxed()
            }
            KeyError::KeyTooLong(len) => Problem::key_too_long(len),
            KeyError::ValueTooLarge(limit) => Problem::body_too_large(limit),
            KeyError::QuorumTooLarge { access, given, n } => {
                let name = if access == Access::Read { "r" } else { "w" };
                Problem::quorum_too_large(name, given, n)
            }
            KeyError::Context(error) => Problem::bad_context(error),
            KeyError::Mode(error) => error.into(),
            KeyError::MisplacedKeepTtl => Problem::bad_json(
                "\"keep_ttl\" is only allowed for put and incr, and not with \"expires_ms\"",
            ),
            KeyError::NotApplied(outcome) => Problem::not_applied(outcome),
            KeyError::InvalidTransaction(error) => Problem::invalid_transaction(error),
            KeyError::TransactionFailed { failure, replayed } => {
                Problem::transaction_failed(failure, replayed)
            }
            KeyError::Failed {
                error,
                access,
                readiness,
                lacking_regions,
            } => {
                let mut problem = Problem::client(error, access, readiness);
                problem.name_regions(&lacking_regions);
                problem
            }
            KeyError::NotWritten(error) => Problem::client(error, Access::Write, Ok(()))
                .excluding_earlier_attempts()
                .boxed(),
            KeyError::NoQueue => Problem::no_queue(),
            KeyError::NotQueueable(name) => Problem::not_asynchronous(name),
            KeyError::Queue(error) => Problem::queue(error),
            KeyError::BadWriteId(error) => Problem::no_write(&error.to_string()),
            KeyError::BadQueuedWrite(error) => Problem::bad_message(&error.to_string()),
            KeyError::WriteTooOld(lifetime_ms) => Problem::write_too_old(lifetime_ms),
            KeyError::WriteMustWait => Problem::read_only(StatusCode::SERVICE_UNAVAILABLE)
                .retry(5)
                .boxed(),
            KeyError::WriteForgotten => Problem::no_write("it is older than queue.lifetime"),
            KeyError::Internal => Problem::internal(),
        }
    }
}

impl From<ModeError> for Refused {
    fn from(error: ModeError) -> Self {
        let unsupported = |detail: std::borrow::Cow<'static, str>| {
            Problem::bad("conflict-mode", "Conflict mode not supported", detail).boxed()
        };
        match error {
            ModeError::NeedsLinearizable(what) => unsupported(format!(
                "{what} needs a bucket with conflict mode `linearizable`, because only consensus lets a write depend on the key's current state; create one with `torc bucket create NAME --conflict linearizable`"
            ).into()),
            ModeError::Condition { name, mode } => Problem::condition_refused(name, mode),
            ModeError::LinearizableMinority(Quorum::LOCAL) => Problem::not_linearizable(
                "a quorum of `local`",
                "every read and write needs a majority of all replicas; for local latency, keep the bucket in one region",
            ),
            ModeError::LinearizableMinority(given) => Problem::not_linearizable(
                &format!("a quorum of `{given}`"),
                "every read and write needs a majority of the replicas",
            ),
            ModeError::LinearizableSloppy => Problem::not_linearizable(
                "`sloppy=true`",
                "only a key's replicas take part in its consensus",
            ),
            ModeError::LinearizableQueued => Problem::not_linearizable(
                "`Prefer: respond-async`",
                "a queued write would take effect after its response",
            ),
            ModeError::SiblingsIdempotencyKey => unsupported(
                "`Idempotency-Key` is not allowed in a `siblings` bucket, where a repeated write adds another sibling; it needs a bucket with conflict mode `linearizable`".into(),
            ),
            ModeError::SiblingsQueued => unsupported(
                "`Prefer: respond-async` is not allowed in a `siblings` bucket: a redelivered write would bring back a replaced value".into(),
            ),
        }
    }
}

impl Problem {
    pub(super) fn too_many_siblings() -> Self {
        let detail = format!(
            "a key can hold at most {SIBLINGS_REFUSE} concurrent values of {} MiB in total; write a smaller value, or read the key, merge its values, and write the result with its X-Torc-Context",
            SIBLINGS_BYTES_MAX >> 20
        );
        Self::new(
            StatusCode::CONFLICT,
            "too-many-siblings",
            "Too many siblings",
            detail,
        )
        .with("limit", SIBLINGS_REFUSE)
        .with("outcome", "not-written")
    }
}
