//! Errors of writes to `linearizable` buckets.

use http::StatusCode;
use torc_protocol::register::{IDEMPOTENCY_KEYS_MAX, Outcome};

use super::{Problem, Refused};

#[allow(clippy::unnecessary_box_returns)] // see `Refused`
impl Problem {
    pub(crate) fn not_linearizable(option: &str, reason: &str) -> Refused {
        let detail = format!("{option} is not allowed in a `linearizable` bucket: {reason}");
        Self::bad(
            "not-linearizable",
            "Option would break linearizability",
            detail,
        )
        .boxed()
    }

    /// Describes an outcome that changed nothing.
    pub(crate) fn not_applied(outcome: Outcome) -> Refused {
        let problem = match outcome {
            Outcome::Written(_) | Outcome::Counted(..) | Outcome::Transaction(_) => {
                return Self::internal();
            }
            Outcome::ConditionFailed(_) => *Self::precondition_failed(),
            Outcome::Absent => *Self::no_key(),
            Outcome::ReadOnly => Self::read_only(StatusCode::LOCKED),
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
                "this key cannot record more idempotency keys until older ones expire; finalizing the upgrade removes this limit",
            )
            .with("limit", IDEMPOTENCY_KEYS_MAX)
            .retry(5),
        };
        let problem = problem.excluding_earlier_attempts();
        problem.with("outcome", "not-written").boxed()
    }
}
