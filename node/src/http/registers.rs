//! Writes to `linearizable` buckets: conditions, counters, expiry updates and idempotency keys.

use std::time::Duration;

use http::header::{CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use torc_protocol::client::{ClientOp, ClientReply, update_of};
use torc_protocol::register::{Action, Condition, Expiry, Outcome, Update};
use torc_ring::Quorum;

use super::body::Body;
use super::keys::{self, Target};
use super::openapi::params;
use super::problem::{Access, Problem, Refused};
use super::query::{self, KeyQuery};
use super::response::Reply;
use super::tags::parse_condition;
use super::{Call, writes};

pub(super) const REVISION: HeaderName = HeaderName::from_static("x-torc-revision");
pub(super) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const IDEMPOTENCY_KEY_LEN_MAX: usize = 255;

/// The options of a write that only a `linearizable` bucket supports.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct WriteGuard {
    condition: Condition,
    idempotency_key: Option<u64>,
    keep_ttl: bool,
}

impl WriteGuard {
    pub(super) fn parse(
        if_match: Option<&str>,
        if_none_match: Option<&str>,
        idempotency_key: Option<&str>,
        keep_ttl: bool,
    ) -> Result<Self, Refused> {
        if let Some(key) = idempotency_key
            && !(key.is_ascii() && (1..=IDEMPOTENCY_KEY_LEN_MAX).contains(&key.len()))
        {
            return Err(Problem::bad_parameter(
                "Idempotency-Key",
                key,
                "1 to 255 ASCII characters",
            ));
        }
        Ok(Self {
            condition: Condition {
                if_match: if_match
                    .map(|list| parse_condition("If-Match", list, false))
                    .transpose()?,
                if_none_match: if_none_match
                    .map(|list| parse_condition("If-None-Match", list, true))
                    .transpose()?,
            },
            idempotency_key: idempotency_key.map(|key| Update::hash_key(key.as_bytes())),
            keep_ttl,
        })
    }

    /// Reads a request's headers, and refuses the options that would weaken the guarantee.
    fn of(call: &Call<'_>, query: &KeyQuery) -> Result<Self, Refused> {
        if query.sloppy == Some(true) {
            return Err(Problem::not_linearizable(
                "`sloppy=true`",
                "only a key's replicas take part in its consensus",
            ));
        }
        if writes::is_preferred(call) {
            return Err(Problem::not_linearizable(
                "`Prefer: respond-async`",
                "a queued write would take effect after its response",
            ));
        }
        if call
            .heads
            .if_modified_since
            .or(call.heads.if_unmodified_since)
            .is_some()
        {
            return Err(Problem::not_linearizable(
                "a date condition",
                "a key can change twice in a second; use `If-Match`",
            ));
        }
        let [if_match, if_none_match, key] =
            [IF_MATCH, IF_NONE_MATCH, IDEMPOTENCY_KEY].map(|name| {
                let lines = call
                    .parts
                    .headers
                    .get_all(name)
                    .iter()
                    .map(|line| String::from_utf8_lossy(line.as_bytes()));
                lines.reduce(|list, line| list + "," + line)
            });
        Self::parse(
            if_match.as_deref(),
            if_none_match.as_deref(),
            key.as_deref(),
            query.keep_ttl,
        )
    }

    /// Applies the guard and the rules of its bucket to the operation of a batch line.
    pub(super) fn protect_line(
        self,
        op: ClientOp,
        has_registers: bool,
        n: u8,
    ) -> Result<ClientOp, Refused> {
        check_keep_ttl(self.keep_ttl, has_registers)?;
        let is_plain = self == Self::default();
        let (key, update) = match op {
            ClientOp::Update { key, update } => {
                check_action(&update, has_registers)?;
                (key, *update)
            }
            op if !has_registers => {
                return require_registers(is_plain, "a condition or an idempotency key")
                    .map(|()| op);
            }
            ClientOp::Get { r, .. } if is_plain => return check_quorum(r, n).map(|()| op),
            ClientOp::Put { key, value, w, .. } => {
                check_quorum(w, n)?;
                (key, update_of(value))
            }
            _ => {
                return Err(Problem::bad_json(
                    "conditions, idempotency keys and \"keep_ttl\" are only allowed on writes",
                ));
            }
        };
        let update = self.protect(update)?;
        Ok(ClientOp::Update { key, update })
    }

    fn protect(self, mut update: Update) -> Result<Box<Update>, Refused> {
        if self.keep_ttl {
            update = update
                .keeping_ttl()
                .ok_or_else(Problem::misplaced_keep_ttl)?;
        }
        Ok(Box::new(Update {
            condition: self.condition,
            idempotency_key: self.idempotency_key,
            ..update
        }))
    }
}

/// Refuses an operation or option that needs consensus, unless the bucket is `linearizable`.
fn require_registers(has_registers: bool, what: &str) -> Result<(), Refused> {
    if has_registers {
        return Ok(());
    }
    Err(Problem::needs_linearizable(what))
}

/// Refuses `keep_ttl` unless the bucket is `linearizable`, which also rules out a queued write.
pub(super) fn check_keep_ttl(keep_ttl: bool, has_registers: bool) -> Result<(), Refused> {
    require_registers(has_registers || !keep_ttl, "`keep_ttl`")
}

/// Refuses an increment or an `expire` unless the bucket is `linearizable`.
fn check_action(update: &Update, has_registers: bool) -> Result<(), Refused> {
    match update.action {
        Action::Put | Action::Delete => Ok(()),
        Action::Increment(_) => require_registers(has_registers, "`incr`"),
        Action::Expire => require_registers(has_registers, "`expire`"),
    }
}

/// Refuses an `r` or `w` below a majority of `n`.
pub(super) fn check_quorum(given: Option<Quorum>, n: u8) -> Result<(), Refused> {
    match given {
        Some(given) if !given.is_majority(n) => Err(Problem::not_linearizable(
            &format!("a quorum of `{given}`"),
            "every read and write needs a majority of the replicas",
        )),
        _ => Ok(()),
    }
}

pub(super) fn increment(by: i64, ttl: Option<Duration>) -> Update {
    let expiry = ttl.map_or(Expiry::Default, |ttl| Expiry::After(ttl.as_millis() as u64));
    Update {
        expiry,
        ..Update::new(Action::Increment(by))
    }
}

pub(super) fn expire(expiry: Expiry) -> Update {
    Update {
        expiry,
        ..Update::new(Action::Expire)
    }
}

/// Add to a counter, or change a key's expiry
///
/// In a `linearizable` bucket. With `incr`, an absent key counts as 0, and the counter keeps its expiry unless `ttl` is
/// given without `keep_ttl`. With `expire`, the value stays and gets a new `ETag` and revision.
#[utoipa::path(post, path = "/kv/{bucket}/{key}", tag = "keys",
    params(params::Update, params::Ttl, params::Conditions, params::Deadline),
    responses(
        (status = 200, description = "The counter's new value", body = String, content_type = "text/plain"),
        (status = 204, description = "The expiry was changed"),
        (status = 404, description = "No such bucket; with `expire`, no such key"),
        (status = 405, description = "Neither `incr` nor `expire` is given"),
        (status = 409, description = "The value is not a number, the sum overflows, or an upgrade is not finalized"),
        (status = 412, description = "The precondition failed"),
        (status = 422, description = "The idempotency key was used for a different request"),
        (status = 503, description = "No quorum before the deadline; `outcome` tells whether the write may still take effect"),
        (status = 507, description = "A disk is full"),
    ),
)]
pub(super) async fn post(call: &Call<'_>) -> Reply {
    let Some(known) = query::of_key_post(call.parts.uri.query()) else {
        let mut problem = Problem::method("GET, HEAD, PUT, DELETE");
        problem.detail += "; POST needs `?incr=N` or `?expire=TTL`";
        return Err(problem);
    };
    let (target, query, time) = keys::resolve(call, known).await?;
    let update = query
        .expire
        .map_or_else(|| increment(query.incr, query.ttl), expire);
    check_action(&update, target.has_registers())?;
    write(call, &target, update, &query, time).await
}

/// Applies an update under the request's condition, idempotency key and `keep_ttl`.
pub(super) async fn write(
    call: &Call<'_>,
    target: &Target,
    update: Update,
    query: &KeyQuery,
    time: Duration,
) -> Reply {
    let op = ClientOp::Update {
        key: target.key.clone(),
        update: WriteGuard::of(call, query)?.protect(update)?,
    };
    let (response, status, digest) = match call.submit(target.bucket, op, time).await {
        ClientReply::Stored { digest, .. } => {
            (Response::new(Body::empty()), StatusCode::NO_CONTENT, digest)
        }
        ClientReply::Updated(Outcome::Counted(digest, number)) => {
            let mut response = Response::new(Body::full(number.to_string()));
            response
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
            (response, StatusCode::OK, digest)
        }
        ClientReply::Updated(outcome @ Outcome::ConditionFailed(Some(digest))) => (
            Problem::not_applied(outcome).into_response(),
            StatusCode::PRECONDITION_FAILED,
            digest,
        ),
        ClientReply::Updated(outcome) => return Err(Problem::not_applied(outcome)),
        ClientReply::Failed(error) => {
            return Err(Problem::client(error, Access::Write, call.handle().ready()));
        }
        _ => return Err(Problem::internal()),
    };
    Ok(keys::stamped(
        response,
        status,
        &target.scope(call),
        &digest,
    ))
}
