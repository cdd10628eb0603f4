//! Parses one line of a batch into an operation.
//!
//! Invariant: parsing needs memory in proportion to the line's value, whatever else the line holds. JSON trees and
//! error messages can be a hundred times larger than their text, so all other fields are bounded before they are parsed.

use std::borrow::Cow;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http::HeaderValue;
use serde::Deserialize;
use serde_json::Value as Json;
use serde_json::value::RawValue;
use torc_client::api::QuorumSetting;
use torc_protocol::client::{ClientOp, Value};
use torc_protocol::record::{CONTENT_TYPE_MAX, KEY_LEN_MAX};
use torc_protocol::register::Update;
use torc_ring::Quorum;

use crate::http::problem::{Problem, Refused};
use crate::http::query;
use crate::http::registers::{self, WriteGuard};
use crate::http::siblings::Contexts;

/// Maximum size of a line without its value, in bytes.
const FIELDS_BYTES_MAX: usize = 64 << 10;
/// Maximum length of the parser's message in an error, in characters. It may quote the line.
const MESSAGE_LEN_MAX: usize = 400;
const EXPIRES_MS_MAX: u64 = 253_402_300_799_999;

/// One line.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Line<'a> {
    op: Op,
    #[serde(borrow)]
    key: Cow<'a, str>,
    #[serde(borrow)]
    value: Option<Text<'a>>,
    /// `base64` if key and value are base64-encoded.
    encoding: Option<Encoding>,
    content_type: Option<String>,
    ttl: Option<Json>,
    keep_ttl: Option<bool>,
    /// Absolute expiry in milliseconds since 1970; 0 for never.
    expires_ms: Option<u64>,
    r: Option<QuorumSetting>,
    w: Option<QuorumSetting>,
    context: Option<String>,
    by: Option<i64>,
    if_match: Option<String>,
    if_none_match: Option<String>,
    idempotency_key: Option<String>,
}

/// A string borrowed from the line unless it has escapes. (Inside an `Option`, serde copies a bare `Cow`.)
#[derive(Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
enum Op {
    Put,
    Get,
    Delete,
    Incr,
    Expire,
}

#[derive(Clone, Copy, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Encoding {
    Base64,
}

/// Returns the text of a `ttl`, which may be a string or a number of seconds.
fn ttl_text(ttl: &Json) -> Cow<'_, str> {
    ttl.as_str()
        .map_or_else(|| ttl.to_string().into(), Cow::from)
}

fn parse_ttl(ttl: &Json) -> Result<Duration, Refused> {
    query::ttl(&ttl_text(ttl))
}

/// The key and the operation of a line, or the reason to refuse it.
pub(super) type Planned = Result<(Bytes, ClientOp), Refused>;

/// The settings of the bucket and the node that a line must respect.
pub(super) struct Rules {
    /// Only in a `siblings` bucket.
    pub(super) contexts: Option<Contexts>,
    pub(super) n: u8,
    pub(super) value_bytes: usize,
    pub(super) has_registers: bool,
}

fn parse<'a, T: Deserialize<'a>>(text: &'a [u8]) -> Result<T, Refused> {
    const FORMAT: &str = "each line must be {\"op\":\"put\"|\"get\"|\"delete\"|\"incr\"|\"expire\",\"key\":…} with \
        \"value\" for put, \"ttl\" for expire, and optionally \"encoding\":\"base64\", \"content_type\", \"ttl\", \
        \"keep_ttl\", \"expires_ms\", \"r\", \"w\"";
    serde_json::from_slice(text).map_err(|error| {
        // The parser's line number is always 1, not the line within the batch.
        let what = error
            .to_string()
            .replace(" at line 1 column ", " at column ");
        Problem::bad_json(format!("{what:.MESSAGE_LEN_MAX$}; {FORMAT}"))
    })
}

/// Rejects a line whose fields other than `value` are too long. Skipping a field allocates nothing.
fn check_size(text: &[u8]) -> Result<(), Refused> {
    #[derive(Deserialize)]
    struct OnlyValue<'a> {
        #[serde(borrow)]
        value: Option<&'a RawValue>,
    }
    let mut fields_len = text.len();
    if fields_len > FIELDS_BYTES_MAX && text.starts_with(b"{") {
        let OnlyValue { value } = parse(text)?;
        fields_len -= value.map_or(0, |value| value.get().len());
    }
    if fields_len > FIELDS_BYTES_MAX {
        return Err(Problem::bad_json(format!(
            "the line has {fields_len} bytes besides its \"value\"; the limit is {FIELDS_BYTES_MAX}"
        )));
    }
    Ok(())
}

pub(super) fn plan(text: &Bytes, rules: &Rules) -> Planned {
    check_size(text)?;
    let mut line: Line<'_> = parse(text)?;
    // Copy the key: a long-lived slice would keep the whole batch in memory.
    let key = Bytes::copy_from_slice(&bytes(text, std::mem::take(&mut line.key), line.encoding)?);
    match key.len() {
        0 => return Err(Problem::empty_key()),
        len if len > KEY_LEN_MAX => return Err(Problem::key_too_long(len)),
        _ => {}
    }
    let guard = WriteGuard::parse(
        line.if_match.as_deref(),
        line.if_none_match.as_deref(),
        line.idempotency_key.as_deref(),
        line.keep_ttl == Some(true),
    )?;
    if line.by.is_some() && line.op != Op::Incr {
        return Err(Problem::bad_json("\"by\" is only allowed for incr"));
    }
    let op = match (line.op, line.value.take()) {
        (Op::Incr | Op::Expire, None) => {
            let update = Box::new(update(&line)?);
            registers::check_quorum(quorum("w", line.w, rules.n)?, rules.n)?;
            ClientOp::Update {
                key: key.clone(),
                update,
            }
        }
        (Op::Get, None) => ClientOp::Get {
            key: key.clone(),
            r: quorum("r", line.r, rules.n)?,
        },
        (Op::Put, Some(Text(value))) => {
            let value = bytes(text, value, line.encoding)?;
            if value.len() > rules.value_bytes {
                return Err(Problem::body_too_large(rules.value_bytes));
            }
            let content_type = Bytes::from(line.content_type.unwrap_or_default());
            if content_type.len() > CONTENT_TYPE_MAX {
                return Err(Problem::content_type_too_long(content_type.len()));
            }
            HeaderValue::from_bytes(&content_type)
                .map_err(|_| Problem::bad_json("content_type is not a valid header value"))?;
            let ttl = line.ttl.as_ref().map(parse_ttl).transpose()?;
            if line
                .expires_ms
                .is_some_and(|at| ttl.is_some() || at > EXPIRES_MS_MAX)
            {
                return Err(Problem::bad_json(
                    "expires_ms must be in milliseconds since 1970, before the year 10000, and \
                     cannot be combined with ttl",
                ));
            }
            let value = Value {
                bytes: value,
                content_type,
                expires_ms: line.expires_ms,
                ttl_ms: ttl.map(|ttl| ttl.as_millis() as u64),
            };
            write(key.clone(), Some(value), quorum("w", line.w, rules.n)?)
        }
        (Op::Delete, None) => write(key.clone(), None, quorum("w", line.w, rules.n)?),
        (Op::Put, None) => return Err(Problem::bad_json("put requires a \"value\"")),
        (_, Some(_)) => {
            return Err(Problem::bad_json("\"value\" is only allowed for put"));
        }
    };
    let op = guard.protect_line(op, rules.has_registers, rules.n)?;
    let op = with_context(op, line.context.as_deref(), rules)?;
    Ok((key, op))
}

/// Returns the update of an `incr` or `expire` line.
fn update(line: &Line<'_>) -> Result<Update, Refused> {
    if line.expires_ms.is_some() {
        return Err(Problem::bad_json(
            "incr and expire accept \"ttl\", not \"expires_ms\"",
        ));
    }
    if line.op == Op::Incr {
        let ttl = line.ttl.as_ref().map(parse_ttl).transpose()?;
        return Ok(registers::increment(line.by.unwrap_or(1), ttl));
    }
    let (Some(ttl), None) = (&line.ttl, &line.content_type) else {
        return Err(Problem::bad_json(
            "expire requires a \"ttl\", which may be \"never\", and cannot change \"content_type\"",
        ));
    };
    query::expiry("ttl", &ttl_text(ttl)).map(registers::expire)
}

fn with_context(op: ClientOp, context: Option<&str>, rules: &Rules) -> Result<ClientOp, Refused> {
    let Some(context) = context else {
        return Ok(op);
    };
    let (ClientOp::Put { key, .. }, Some(contexts)) = (&op, &rules.contexts) else {
        return Err(Problem::bad_json(
            "\"context\" is only allowed for put and delete in a `siblings` bucket",
        ));
    };
    let seen = contexts.decode(key, context.as_bytes())?;
    Ok(op.replacing(seen))
}

fn write(key: Bytes, value: Option<Value>, w: Option<Quorum>) -> ClientOp {
    ClientOp::Put {
        key,
        value,
        w,
        sloppy: None,
        fsync: false,
        context: None,
    }
}

/// Decodes a key or value, without copying if it needs no unescaping or base64 decoding.
fn bytes(line: &Bytes, text: Cow<'_, str>, encoding: Option<Encoding>) -> Result<Bytes, Refused> {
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

fn quorum(
    name: &'static str,
    given: Option<QuorumSetting>,
    n: u8,
) -> Result<Option<Quorum>, Refused> {
    let text = match given {
        None => return Ok(None),
        Some(QuorumSetting::Number(number)) => number.to_string(),
        Some(QuorumSetting::Word(word)) => word,
    };
    let quorum = query::quorum(name, &text)?;
    if quorum.fits(n) {
        Ok(Some(quorum))
    } else {
        Err(Problem::quorum_too_large(name, quorum, n))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn rules(has_registers: bool) -> Rules {
        Rules {
            contexts: None,
            has_registers,
            n: 3,
            value_bytes: 1 << 20,
        }
    }

    #[test]
    fn only_the_value_may_be_long() {
        let line = |field: &str, len| {
            let text = format!(
                r#"{{"op":"put","key":"k","{field}":"{}"}}"#,
                "x".repeat(len)
            );
            plan(&text.into(), &rules(true))
        };
        assert!(line("value", 2 * FIELDS_BYTES_MAX).is_ok());
        for field in ["ttl", "w", "if_match", "unknown"] {
            let refused = line(field, FIELDS_BYTES_MAX).expect_err(field);
            assert!(refused.detail.contains("besides its"), "{field}");
        }
    }

    proptest! {
        #[test]
        fn any_line_is_an_operation_or_a_short_error(
            op in "put|get|delete|incr|expire",
            fields in prop::collection::vec((
                "value|encoding|ttl|keep_ttl|expires_ms|w|by|if_match|idempotency_key|context|x{2000}",
                r#"true|null|0|-1|1e999|\[\[1]]|\{|"(never|5s|all|base64|\*|\\u0000|\x7f{2000})""#,
            ), 0..4),
            has_registers: bool,
        ) {
            let fields: Vec<_> = fields.iter().map(|(name, it)| format!(r#","{name}":{it}"#)).collect();
            let text = format!(r#"{{"op":"{op}","key":"a2V5"{}}}"#, fields.concat());
            match plan(&text.into(), &rules(has_registers)) {
                Ok((_, planned)) => prop_assert_eq!(
                    matches!(planned, ClientOp::Update { .. }),
                    has_registers && op != "get"
                ),
                Err(problem) => prop_assert!(problem.status == 400 && problem.detail.len() < 1_000),
            }
        }
    }

    #[test]
    fn value_is_borrowed_and_key_is_copied() {
        let line = Bytes::from_static(br#"{"op":"put","key":"k","value":"as it is"}"#);
        let (key, op) = plan(&line, &rules(false)).expect("a good line");
        let ClientOp::Put {
            value: Some(value), ..
        } = op
        else {
            panic!("a put: {op:?}");
        };
        assert_eq!((&key[..], &value.bytes[..]), (&b"k"[..], &b"as it is"[..]));
        let inside = line.as_ptr_range();
        assert!(inside.contains(&value.bytes.as_ptr()));
        assert!(!inside.contains(&key.as_ptr()));
    }
}
