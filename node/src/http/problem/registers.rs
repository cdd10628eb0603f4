//! Errors of writes to `linearizable` buckets.

use http::StatusCode;
use torc_protocol::register::{IDEMPOTENCY_KEYS_MAX, Outcome};

use super::{Problem, Refused};

#[allow(clippy::unnecessary_box_returns)] // see `Refused`
impl Problem {
    pub(in crate::http) fn needs_linearizable(what: &str) -> Refused {
        let detail = format!(
            "{what} needs a bucket with conflict mode `linearizable`, because only consensus lets a write depend on the key's current state; create one with `torc bucket create NAME --conflict linearizable`"
        );
        Self::bad("conflict-mode", "Conflict mode not supported", detail).boxed()
    }

    pub(in crate::http) fn not_linearizable(option: &str, reason: &str) -> Refused {
        let detail = format!("{option} is not allowed in a `linearizable` bucket: {reason}");
        Self::bad(
            "not-linearizable",
            "Option would break linearizability",
            detail,
        )
        .boxed()
    }

    pub(in crate::http) fn misplaced_keep_ttl() -> Refused {
        Self::bad_json("\"keep_ttl\" is only allowed for put and incr, and not with \"expires_ms\"")
    }

    /// Describes an outcome that changed nothing.
    pub(in crate::http) fn not_applied(outcome: Outcome) -> Refused {
        let problem = match outcome {
            Outcome::Written(_) | Outcome::Counted(..) => return Self::internal(),
            Outcome::ConditionFailed(_) => *Self::precondition_failed(),
            Outcome::Absent => *Self::no_key(),
            Outcome::NotANumber => Self::new(
                StatusCode::CONFLICT,
                "not-a-number",
                "Not a number",
                "the key's value is not a signed 64-bit decimal number",
            ),
            Outcome::Overflow => Self::new(
                StatusCode::CONFLICT,
                "counter-overflow",
                "Counter overflow",
                "the sum does not fit in a signed 64-bit number",
            ),
            Outcome::KeyReused => Self::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                "idempotency-key-reused",
                "Idempotency key reused",
                "this idempotency key was used for a different request; give each write its own",
            ),
            Outcome::TooManyKeys => Self::new(
                StatusCode::TOO_MANY_REQUESTS,
                "idempotency-keys-full",
                "Too many idempotency keys",
                "this key cannot record more idempotency keys until older ones expire",
            )
            .with("limit", IDEMPOTENCY_KEYS_MAX)
            .retry(5),
        };
        problem.with("outcome", "not-written").boxed()
    }
}
