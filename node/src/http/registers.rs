//! Writes to `linearizable` buckets: conditions, counters and idempotency keys.

use std::time::Duration;

use http::header::{CONTENT_TYPE, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderName, HeaderValue, Response, StatusCode};
use torc_protocol::client::{ClientOp, ClientReply, update_of};
use torc_protocol::context::parse_etag;
use torc_protocol::register::{Action, Condition, Expiry, Outcome, Tags, Update};
use torc_ring::Quorum;

use super::body::Body;
use super::keys::{self, Target};
use super::openapi::params;
use super::problem::{Access, Problem, Refused};
use super::query::{self, KeyQuery};
use super::response::Reply;
use super::{Call, writes};

pub(super) const REVISION: HeaderName = HeaderName::from_static("x-torc-revision");
pub(super) const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const IDEMPOTENCY_KEY_LEN_MAX: usize = 255;
/// Maximum number of entity tags in one condition.
const TAGS_MAX: usize = 64;

/// The condition and the idempotency key of a write.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct WriteGuard {
    condition: Condition,
    idempotency_key: Option<u64>,
}

impl WriteGuard {
    pub(super) fn parse(
        if_match: Option<&str>,
        if_none_match: Option<&str>,
        idempotency_key: Option<&str>,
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
                    .map(|list| parse_tags("If-Match", list, false))
                    .transpose()?,
                if_none_match: if_none_match
                    .map(|list| parse_tags("If-None-Match", list, true))
                    .transpose()?,
            },
            idempotency_key: idempotency_key.map(|key| Update::hash_key(key.as_bytes())),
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
        )
    }

    /// Applies the guard and the rules of its bucket to the operation of a batch line.
    pub(super) fn protect_line(
        self,
        op: ClientOp,
        has_registers: bool,
        n: u8,
    ) -> Result<ClientOp, Refused> {
        let is_plain = self == Self::default() && !matches!(op, ClientOp::Update { .. });
        match op {
            op if is_plain && !has_registers => Ok(op),
            _ if !has_registers => Err(Problem::needs_linearizable(
                "a condition, an idempotency key or `incr`",
            )),
            ClientOp::Get { r, .. } if is_plain => check_quorum(r, n).map(|()| op),
            ClientOp::Put { key, value, w, .. } => {
                check_quorum(w, n)?;
                Ok(ClientOp::Update {
                    key,
                    update: self.protect(update_of(value)),
                })
            }
            ClientOp::Update { key, update } => Ok(ClientOp::Update {
                key,
                update: self.protect(*update),
            }),
            _ => Err(Problem::bad_json(
                "conditions and idempotency keys are only allowed on writes",
            )),
        }
    }

    fn protect(self, update: Update) -> Box<Update> {
        Box::new(Update {
            condition: self.condition,
            idempotency_key: self.idempotency_key,
            ..update
        })
    }
}

/// Parses `*` or a list of entity tags. Our own may lack their quotes, as they do in JSON. Anything
/// malformed is an error, because ignoring it would let an `If-None-Match` write through.
fn parse_tags(name: &'static str, list: &str, weak_matches: bool) -> Result<Tags, Refused> {
    if list.trim() == "*" {
        return Ok(Tags::Any);
    }
    let mut digests = Vec::new();
    for (index, item) in list.split(',').map(str::trim).enumerate() {
        let tag = item.strip_prefix("W/").unwrap_or(item);
        let quoted = tag
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'));
        let digest = parse_etag(quoted.unwrap_or(tag));
        if index == TAGS_MAX || quoted == Some("*") || (quoted.is_none() && digest.is_none()) {
            return Err(Problem::bad_parameter(
                name,
                list,
                "* or up to 64 ETags, separated by commas",
            ));
        }
        digests.extend(digest.filter(|_| weak_matches || tag == item));
    }
    Ok(Tags::OneOf(digests))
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

/// Add to a counter
///
/// In a `linearizable` bucket. An absent key counts as 0. The counter keeps its expiry unless `ttl` is given.
#[utoipa::path(post, path = "/kv/{bucket}/{key}", tag = "keys",
    params(("incr" = i64, Query, description = "The number to add"), params::Ttl, params::Conditions, params::Deadline),
    responses(
        (status = 200, description = "The new value", body = String, content_type = "text/plain"),
        (status = 404, description = "No such bucket"),
        (status = 405, description = "`incr` is missing"),
        (status = 409, description = "The value is not a number, or the sum overflows"),
        (status = 412, description = "The precondition failed"),
        (status = 422, description = "The idempotency key was used for a different request"),
        (status = 503, description = "No quorum before the deadline; `outcome` tells whether the write may still take effect"),
        (status = 507, description = "A disk is full"),
    ),
)]
pub(super) async fn incr(call: &Call<'_>) -> Reply {
    let mut pairs = call.parts.uri.query().unwrap_or_default().split('&');
    if !pairs.any(|pair| pair.split('=').next() == Some("incr")) {
        let mut problem = Problem::method("GET, HEAD, PUT, DELETE");
        problem.detail += "; POST needs `?incr=N`";
        return Err(problem);
    }
    let (target, query, time) = keys::resolve(call, query::INCR).await?;
    if !target.has_registers() {
        return Err(Problem::needs_linearizable("`incr`"));
    }
    write(
        call,
        &target,
        increment(query.incr, query.ttl),
        &query,
        time,
    )
    .await
}

/// Applies an update under the request's condition and idempotency key.
pub(super) async fn write(
    call: &Call<'_>,
    target: &Target,
    update: Update,
    query: &KeyQuery,
    time: Duration,
) -> Reply {
    let op = ClientOp::Update {
        key: target.key.clone(),
        update: WriteGuard::of(call, query)?.protect(update),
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

#[cfg(test)]
mod tests {
    use torc_protocol::context::etag;
    use torc_protocol::hlc::Hlc;
    use torc_protocol::version::{Digest, Version};
    use torc_ring::NodeId;

    use super::*;

    #[test]
    fn conditions_are_parsed_strictly() {
        let digest = Digest {
            version: Version {
                hlc: Hlc(1),
                node: NodeId(0),
            },
            hash: 2,
        };
        let (tag, ours) = (etag(digest), Some(Tags::OneOf(vec![digest])));
        let parse = |list: &str, weak| parse_tags("If-Match", list, weak).ok();
        assert_eq!(parse(&format!("\"other\", {tag}"), false), ours);
        assert_eq!(parse(tag.trim_matches('"'), false), ours);
        assert_eq!(parse(&format!("W/{tag}"), true), ours);
        assert_eq!(
            parse(&format!("W/{tag}"), false),
            Some(Tags::OneOf(Vec::new()))
        );
        for malformed in [
            "",
            "\"",
            "\"*\"",
            "*, *",
            "any",
            &["\"a\""; TAGS_MAX + 1].join(","),
        ] {
            assert_eq!(parse(malformed, true), None, "{malformed}");
        }
    }
}
