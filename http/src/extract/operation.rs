//! The parser of the operations in batches and transactions. `syntax` reads their JSON; this module validates it.

use std::borrow::Cow;
use std::io::BufRead as _;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::HeaderValue;
use serde_json::Value as Json;
use torc_client::api::QuorumSetting;
use torc_protocol::client::Value;
use torc_protocol::record::CONTENT_TYPE_MAX;
use torc_protocol::register::{Addition, Condition};
use torc_ring::Quorum;
use torc_shell::memory_budget::{SMALL, Share};
use torc_shell::service::keys::{
    Access, Change, KeyError, Keys, OpenBucket, Precondition, Write, WriteOptions, check_key,
};

use super::syntax::{Encoding, Line, Op, Text, parse_line};
use super::{conditions, query};
use crate::render::problem::{Problem, Refused};

const LINES_MAX: usize = 1_000;
pub(crate) const EXPIRES_MS_MAX: u64 = 253_402_300_799_999;

/// Returns the text of a `ttl`, which may be a string or a number of seconds.
fn ttl_text(ttl: &Json) -> Cow<'_, str> {
    ttl.as_str()
        .map_or_else(|| ttl.to_string().into(), Cow::from)
}

fn parse_ttl(ttl: &Json) -> Result<Duration, Refused> {
    query::ttl(&ttl_text(ttl))
}

/// The operation of a line.
#[derive(Debug)]
pub(crate) enum Operation {
    /// A `get` or a `check`.
    Read {
        key: Bytes,
        quorum: Option<Quorum>,
        /// Always empty in a batch.
        condition: Condition,
    },
    Write(Write),
}

impl Operation {
    /// Returns the line's `r` or `w`.
    pub(crate) fn quorum(&self) -> Option<Quorum> {
        match self {
            Self::Read { quorum, .. } => *quorum,
            Self::Write(write) => write.w(),
        }
    }

    /// Returns the value of a put; otherwise nothing.
    pub(crate) fn value(&self) -> &[u8] {
        match self {
            Self::Read { .. } => &[],
            Self::Write(write) => write.value(),
        }
    }

    pub(crate) fn key(&self) -> &Bytes {
        match self {
            Self::Read { key, .. } => key,
            Self::Write(write) => write.key(),
        }
    }

    pub(crate) fn has_idempotency_key(&self) -> bool {
        matches!(self, Self::Write(write) if write.has_idempotency_key())
    }

    pub(crate) fn access(&self) -> Access {
        match self {
            Self::Read { .. } => Access::Read,
            Self::Write(_) => Access::Write,
        }
    }
}

/// The kind of request that an operation is part of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Container {
    Batch,
    Transaction,
}

/// Parses the operations of one request.
pub(crate) struct Parser<'a> {
    pub(crate) container: Container,
    pub(crate) bucket: &'a OpenBucket,
    /// Maximum size of a value in bytes.
    pub(crate) value_bytes: usize,
}

impl Parser<'_> {
    /// Returns the `op` of a line, and its operation.
    pub(crate) fn parse(&self, text: &Bytes) -> Result<(Op, Operation), Refused> {
        let mut line = parse_line(text).map_err(Problem::bad_json)?;
        self.refuse_nulls(&line)?;
        let read_condition = match self.container {
            Container::Batch => Condition::default(),
            Container::Transaction => {
                check_transaction_fields(&line)?;
                take_read_condition(text, &mut line)?
            }
        };
        Ok((line.op, self.operation(text, line, read_condition)?))
    }

    /// Refuses a null that would silently drop a safeguard or add 1. Programs send it for an unset variable or NaN.
    fn refuse_nulls(&self, line: &Line<'_>) -> Result<(), Refused> {
        let is_batch = self.container == Container::Batch;
        let takes_condition = !(is_batch && line.op == Op::Get);
        // Without a context, a delete also removes the siblings that its client has not seen.
        let deletes_siblings = line.op == Op::Delete && self.bucket.keeps_siblings();
        let fields = [
            ("if_match", line.if_match.is_null && takes_condition),
            (
                "if_none_match",
                line.if_none_match.is_null && takes_condition,
            ),
            ("if_value", line.if_value.is_null && takes_condition),
            ("by", line.by.is_null && line.op == Op::Incr),
            ("min", line.min.is_null && line.op == Op::Incr),
            ("max", line.max.is_null && line.op == Op::Incr),
            (
                "idempotency_key",
                line.idempotency_key.is_null && is_batch && takes_condition,
            ),
            ("context", line.context.is_null && deletes_siblings),
        ];
        match fields.iter().find(|(_, is_refused)| *is_refused) {
            Some((name, _)) => Err(Problem::bad_json(format!(
                "\"{name}\" is null; give it a value, or omit it"
            ))),
            None => Ok(()),
        }
    }

    /// Validates the `line` that was parsed from `text`.
    fn operation(
        &self,
        text: &Bytes,
        mut line: Line<'_>,
        read_condition: Condition,
    ) -> Result<Operation, Refused> {
        let bucket = self.bucket;
        // Copy the key: a long-lived slice would keep the whole batch in memory.
        let key =
            Bytes::copy_from_slice(&bytes(text, std::mem::take(&mut line.key), line.encoding)?);
        check_key(&key)?;
        let precondition = conditions::parse_precondition(
            line.if_match.given.as_deref(),
            line.if_none_match.given.as_deref(),
            line.idempotency_key.given.as_deref(),
        )?;
        let precondition = precondition.and_value(take_if_value(text, &mut line)?.as_deref());
        for (name, field) in [("by", &line.by), ("min", &line.min), ("max", &line.max)] {
            if field.given.is_some() && line.op != Op::Incr {
                return Err(Problem::bad_json(format!(
                    "\"{name}\" is only allowed for incr"
                )));
            }
        }
        let change = match (line.op, line.value.take()) {
            (Op::Incr | Op::Expire, None) => Some(update(&line)?),
            (Op::Check, _) if self.container == Container::Batch => {
                return Err(Problem::bad_json("check is only allowed in a transaction"));
            }
            (Op::Get | Op::Check, None) => None,
            (Op::Put, Some(Text(value))) => {
                let value = bytes(text, value, line.encoding)?;
                if value.len() > self.value_bytes {
                    return Err(Problem::body_too_large(self.value_bytes));
                }
                Some(put(&mut line, value)?)
            }
            (Op::Delete, None) => Some(Change::Delete),
            (Op::Put, None) => return Err(Problem::bad_json("put requires a \"value\"")),
            (_, Some(_)) => {
                return Err(Problem::bad_json("\"value\" is only allowed for put"));
            }
        };
        let (access, quorum) = match change {
            None => (Access::Read, quorum("r", line.r)?),
            Some(_) => (Access::Write, quorum("w", line.w)?),
        };
        bucket.check_quorum(access, quorum)?;
        if matches!(line.op, Op::Incr | Op::Expire) {
            // Reported before the wrong conflict mode, as in 0.2.0.
            bucket.require_majority(quorum)?;
        }
        let keep_ttl = line.keep_ttl == Some(true);
        bucket.check_keep_ttl(keep_ttl)?;
        let Some(change) = change else {
            bucket.check_precondition(&precondition)?;
            if keep_ttl || precondition != Precondition::default() {
                return Err(Problem::bad_json(
                    "conditions, idempotency keys and \"keep_ttl\" are only allowed on writes",
                ));
            }
            return match line.context.given {
                None => Ok(Operation::Read {
                    key,
                    quorum,
                    condition: read_condition,
                }),
                Some(_) => Err(misplaced_context()),
            };
        };
        let context = line.context.given.map(|text| {
            if !bucket.keeps_siblings() {
                return Err(misplaced_context());
            }
            Ok(bucket.parse_context(&key, text.as_bytes())?)
        });
        // An invalid context is reported last.
        let (context, invalid) = match context.transpose() {
            Ok(context) => (context, None),
            Err(problem) => (None, Some(problem)),
        };
        let options = WriteOptions {
            w: quorum,
            keep_ttl,
            context,
            precondition,
            ..WriteOptions::default()
        };
        let write = bucket.prepare(key, change, options)?;
        invalid.map_or(Ok(Operation::Write(write)), Err)
    }
}

/// Refuses the fields that a batch accepts and a transaction does not.
fn check_transaction_fields(line: &Line<'_>) -> Result<(), Refused> {
    if line.idempotency_key.given.is_some() {
        return Err(Problem::bad_json(
            "an operation cannot have an \"idempotency_key\"; send the header Idempotency-Key",
        ));
    }
    let describes_value =
        line.ttl.is_some() || line.expires_ms.is_some() || line.content_type.is_some();
    if describes_value && matches!(line.op, Op::Get | Op::Check | Op::Delete) {
        return Err(Problem::bad_json(
            "get, check and delete take no \"ttl\", \"expires_ms\" or \"content_type\"",
        ));
    }
    Ok(())
}

/// Removes the condition from a transaction's `get` or `check`, and returns it. A write keeps its own.
fn take_read_condition(text: &Bytes, line: &mut Line<'_>) -> Result<Condition, Refused> {
    if !matches!(line.op, Op::Get | Op::Check) {
        return Ok(Condition::default());
    }
    let (if_match, if_none_match) = (line.if_match.given.take(), line.if_none_match.given.take());
    let (if_match, if_none_match) = (if_match.as_deref(), if_none_match.as_deref());
    let precondition = conditions::parse_precondition(if_match, if_none_match, None)?;
    let condition = precondition
        .and_value(take_if_value(text, line)?.as_deref())
        .condition;
    if line.op == Op::Check && condition == Condition::default() {
        return Err(Problem::bad_json(
            "check requires \"if_match\", \"if_none_match\" or \"if_value\"",
        ));
    }
    Ok(condition)
}

fn take_if_value(text: &Bytes, line: &mut Line<'_>) -> Result<Option<Bytes>, Refused> {
    let given = line.if_value.given.take();
    given
        .map(|value| bytes(text, value.into(), line.encoding))
        .transpose()
}

#[allow(clippy::unnecessary_box_returns)] // see `Refused`
fn misplaced_context() -> Refused {
    Problem::bad_json("\"context\" is only allowed for put and delete in a `siblings` bucket")
}

fn put(line: &mut Line<'_>, bytes: Bytes) -> Result<Change, Refused> {
    let content_type = Bytes::from(torc_client::content_type::from_text(
        &line.content_type.take().unwrap_or_default(),
    ));
    if content_type.len() > CONTENT_TYPE_MAX {
        return Err(Problem::content_type_too_long(content_type.len()));
    }
    HeaderValue::from_bytes(&content_type)
        .map_err(|_| Problem::bad_json("content_type is not a valid header value"))?;
    let ttl = line.ttl.as_ref().map(parse_ttl).transpose()?;
    let expires_ms = line.expires_ms;
    if expires_ms.is_some_and(|at| ttl.is_some() || at > EXPIRES_MS_MAX) {
        return Err(Problem::bad_json(
            "expires_ms must be in milliseconds since 1970, before the year 10000, and \
             cannot be combined with ttl",
        ));
    }
    Ok(Change::Put(Value {
        bytes,
        content_type,
        expires_ms,
        ttl_ms: ttl.map(|ttl| ttl.as_millis() as u64),
    }))
}

/// Returns the change of an `incr` or `expire` line.
fn update(line: &Line<'_>) -> Result<Change, Refused> {
    if line.expires_ms.is_some() {
        return Err(Problem::bad_json(
            "incr and expire accept \"ttl\", not \"expires_ms\"",
        ));
    }
    if line.op == Op::Incr {
        let ttl = line.ttl.as_ref().map(parse_ttl).transpose()?;
        let addition = Addition {
            by: line.by.given.unwrap_or(1),
            min: line.min.given,
            max: line.max.given,
            is_strict: false,
        };
        query::check_bounds(addition)?;
        return Ok(Change::Increment { addition, ttl });
    }
    let (Some(ttl), None) = (&line.ttl, &line.content_type) else {
        return Err(Problem::bad_json(
            "expire requires a \"ttl\", which may be \"never\", and cannot change \"content_type\"",
        ));
    };
    query::expiry("ttl", &ttl_text(ttl)).map(Change::Expire)
}

/// Decodes a key or value, without copying if it needs no unescaping or base64 decoding.
pub(crate) fn bytes(
    line: &Bytes,
    text: Cow<'_, str>,
    encoding: Option<Encoding>,
) -> Result<Bytes, Refused> {
    match encoding {
        None => Ok(match text {
            Cow::Borrowed(text) => line.slice_ref(text.as_bytes()),
            Cow::Owned(text) => Bytes::from(text),
        }),
        Some(Encoding::Base64) => STANDARD.decode(&*text).map(Bytes::from).map_err(|_| {
            Problem::bad_json("\"encoding\" is base64, but the key or value is not valid base64")
        }),
    }
}

fn quorum(name: &'static str, given: Option<QuorumSetting>) -> Result<Option<Quorum>, Refused> {
    let text = match given {
        None => return Ok(None),
        Some(QuorumSetting::Number(number)) => number.to_string(),
        Some(QuorumSetting::Word(word)) => word,
    };
    query::quorum(name, &text).map(Some)
}

/// Returns the lines that are not blank, unless there are too many.
pub(crate) fn lines(mut text: &[u8]) -> Result<Vec<&[u8]>, Refused> {
    let all = std::iter::from_fn(|| {
        let start = text;
        // Unlike `split`, this searches many bytes at a time.
        let len = text.skip_until(b'\n').ok().filter(|&len| len > 0)?;
        Some(start[..len].trim_ascii())
    });
    let mut rest = all.filter(|line| !line.is_empty());
    let lines = rest.by_ref().take(LINES_MAX).collect();
    match rest.count() {
        0 => Ok(lines),
        excess => Err(Problem::too_many_lines(LINES_MAX + excess, LINES_MAX)),
    }
}

/// Reserves the memory of `count` parsed operations, and of those `values` that are not part of `text`.
pub(crate) fn reserve<'a>(
    keys: &Keys,
    text: &[u8],
    count: usize,
    values: impl Iterator<Item = &'a [u8]>,
) -> Result<Option<Share>, KeyError> {
    const OPERATION_BYTES: usize = 512;
    let decoded = values.filter(|value| !text.as_ptr_range().contains(&value.as_ptr()));
    // Not their sum, so that an idle node has room for the largest body.
    let bytes = decoded
        .map(<[u8]>::len)
        .sum::<usize>()
        .max(count * OPERATION_BYTES);
    (bytes > SMALL).then(|| keys.reserve(bytes)).transpose()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use torc_shell::service::fake;

    use super::*;
    use crate::extract::syntax::FIELDS_BYTES_MAX;

    fn parse_in(
        container: Container,
        text: &Bytes,
        is_linearizable: bool,
    ) -> Result<Operation, Refused> {
        let parser = Parser {
            container,
            bucket: fake::bucket(is_linearizable),
            value_bytes: 1 << 20,
        };
        parser.parse(text).map(|(_, operation)| operation)
    }

    fn plan(text: &Bytes, is_linearizable: bool) -> Result<Operation, Refused> {
        parse_in(Container::Batch, text, is_linearizable)
    }

    #[test]
    fn batches_and_transactions_keep_their_own_rules() {
        // The fields, and the start of the error in a batch and in a transaction.
        let cases = [
            (
                r#""op":"check","if_match":"*""#,
                Some("check is only"),
                None,
            ),
            (
                r#""op":"check""#,
                Some("check is only"),
                Some("check requires"),
            ),
            (
                r#""op":"check","if_match":"*","value":"v""#,
                Some("check is only"),
                Some("\"value\" is only"),
            ),
            (r#""op":"get","if_match":"*""#, Some("conditions, "), None),
            (r#""op":"get","ttl":5"#, None, Some("get, check and delete")),
            (
                r#""op":"incr","by":null"#,
                Some("\"by\" is null"),
                Some("\"by\" is null"),
            ),
            (
                r#""op":"delete","if_match":null"#,
                Some("\"if_match\" is null"),
                Some("\"if_match\" is null"),
            ),
            (
                r#""op":"get","if_match":null"#,
                None,
                Some("\"if_match\" is null"),
            ),
            (
                r#""op":"incr","idempotency_key":null"#,
                Some("\"idempotency_key\" is null"),
                None,
            ),
            (
                r#""op":"put","value":"v","by":null,"ttl":null,"w":null,"encoding":null,"context":null"#,
                None,
                None,
            ),
            (
                r#""op":"delete","idempotency_key":"i""#,
                None,
                Some("an operation cannot"),
            ),
        ];
        for (fields, in_batch, in_transaction) in cases {
            let text = Bytes::from(format!(r#"{{"key":"k",{fields}}}"#));
            for (container, expected) in [
                (Container::Batch, in_batch),
                (Container::Transaction, in_transaction),
            ] {
                match (parse_in(container, &text, true), expected) {
                    (Ok(_), None) => {}
                    (Err(problem), Some(start)) if problem.detail.starts_with(start) => {}
                    (other, _) => panic!("{fields} in {container:?}: {other:?}"),
                }
            }
        }
    }

    #[test]
    fn only_the_value_may_be_long() {
        let line = |field: &str, len| {
            let text = format!(
                r#"{{"op":"put","key":"k","{field}":"{}"}}"#,
                "x".repeat(len)
            );
            plan(&text.into(), true)
        };
        assert!(line("value", 2 * FIELDS_BYTES_MAX).is_ok());
        for field in ["ttl", "w", "if_match", "unknown"] {
            let refused = line(field, FIELDS_BYTES_MAX).expect_err(field);
            assert!(refused.detail.contains("besides its"), "{field}");
        }
    }

    #[test]
    fn minority_quorum_is_reported_before_the_conflict_mode() {
        for op in ["incr", "expire"] {
            for (w, is_linearizable, expected) in [
                ("one", false, "not-linearizable"),
                ("one", true, "not-linearizable"),
                ("all", false, "conflict-mode"),
            ] {
                let text = format!(r#"{{"op":"{op}","key":"k","ttl":5,"w":"{w}"}}"#);
                let problem = plan(&text.into(), is_linearizable).expect_err(op).to_json();
                let found = problem["type"].as_str().expect("a type");
                assert!(found.ends_with(expected), "{op} with w={w}: {found}");
            }
        }
    }

    proptest! {
        #[test]
        fn any_line_is_an_operation_or_a_short_error(
            op in "put|get|delete|incr|expire|check",
            fields in prop::collection::vec((
                "value|encoding|ttl|keep_ttl|expires_ms|w|by|if_match|idempotency_key|context|x{2000}",
                r#"true|null|0|-1|1e999|\[\[1]]|\{|"(never|5s|all|base64|\*|\\u0000|\x7f{2000})""#,
            ), 0..4),
            is_linearizable: bool,
        ) {
            let fields: Vec<_> = fields.iter().map(|(name, it)| format!(r#","{name}":{it}"#)).collect();
            let text = format!(r#"{{"op":"{op}","key":"a2V5"{}}}"#, fields.concat());
            match plan(&text.into(), is_linearizable) {
                Ok(planned) => prop_assert_eq!(
                    matches!(planned, Operation::Write(write) if write.is_consensus()),
                    is_linearizable && op != "get"
                ),
                Err(problem) => prop_assert!(problem.status == 400 && problem.detail.len() < 1_000),
            }
        }
    }

    #[test]
    fn value_is_borrowed_and_key_is_copied() {
        let line = Bytes::from_static(br#"{"op":"put","key":"k","value":"as it is"}"#);
        let Ok(Operation::Write(write)) = plan(&line, false) else {
            panic!("a write");
        };
        let (key, value) = (write.key(), write.value());
        assert_eq!((&key[..], value), (&b"k"[..], &b"as it is"[..]));
        let inside = line.as_ptr_range();
        assert!(inside.contains(&value.as_ptr()));
        assert!(!inside.contains(&key.as_ptr()));
    }
}
