//! Conditions on ETags, and idempotency keys.

use http::header::{GetAll, IF_MATCH, IF_NONE_MATCH};
use http::{HeaderName, HeaderValue};
use torc_protocol::context::parse_etag;
use torc_protocol::register::{self, Condition, Update};
use torc_protocol::version::Digest;
use torc_shell::service::keys::{KeyError, OpenBucket, Precondition};

use crate::context::Call;
use crate::render::problem::{Problem, Refused};

/// Maximum number of this cluster's ETags in the condition of a write. A header of the default size holds 600.
const WRITE_TAGS_MAX: usize = 1_024;
const IDEMPOTENCY_KEY: HeaderName = HeaderName::from_static("idempotency-key");
const IDEMPOTENCY_KEY_LEN_MAX: usize = 255;

/// Conditions of `If-Match` and `If-None-Match`: a list of entity tags, or `*`.
pub(crate) struct Tags<'a>(pub(crate) GetAll<'a, HeaderValue>);

/// The key's state as the client knows it, according to a list of entity tags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Known {
    /// The state with this digest.
    State(Digest),
    /// A single ETag that torc did not generate.
    Foreign,
    /// No ETag, `*`, or several ETags.
    NotOne,
}

/// One member of a list of entity tags.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Tag<'a> {
    Any,
    Strong(&'a [u8]),
    Weak(&'a [u8]),
    /// Text that is not an entity tag, up to the next comma.
    Unquoted(&'a [u8]),
}

impl Tags<'_> {
    /// Returns whether any tag matches `digest` by weak comparison, as for `If-None-Match`.
    pub(crate) fn match_weakly(&self, digest: &Digest) -> bool {
        self.any(|tag| match tag {
            Tag::Any => true,
            Tag::Strong(text) | Tag::Weak(text) => digest_of(text) == Some(*digest),
            Tag::Unquoted(_) => false,
        })
    }

    /// Returns whether any tag matches `digest` by strong comparison, as for `If-Match`.
    pub(crate) fn match_strongly(&self, digest: &Digest) -> bool {
        self.any(|tag| match tag {
            Tag::Any => true,
            Tag::Strong(text) => digest_of(text) == Some(*digest),
            Tag::Weak(_) | Tag::Unquoted(_) => false,
        })
    }

    /// Returns whether the list has this quoted ETag, by weak comparison.
    pub(crate) fn contain(&self, etag: &str) -> bool {
        self.any(|tag| match tag {
            Tag::Any => true,
            Tag::Strong(text) | Tag::Weak(text) => text == etag.trim_matches('"').as_bytes(),
            Tag::Unquoted(_) => false,
        })
    }

    /// The state that the client knows, if the list is one entity tag.
    pub(crate) fn single(&self) -> Known {
        let mut known = Known::NotOne;
        let mut count = 0;
        self.any(|tag| {
            count += 1;
            known = match tag {
                Tag::Strong(text) | Tag::Weak(text) if count == 1 => {
                    digest_of(text).map_or(Known::Foreign, Known::State)
                }
                _ => Known::NotOne,
            };
            count > 1
        });
        known
    }

    fn any(&self, mut test: impl FnMut(Tag<'_>) -> bool) -> bool {
        self.0.iter().any(|value| each(value.as_bytes(), &mut test))
    }
}

fn digest_of(tag: &[u8]) -> Option<Digest> {
    parse_etag(std::str::from_utf8(tag).ok()?)
}

/// Returns whether `If-Range` has a strong entity tag for `digest`. Dates resolve only seconds, so they never match.
pub(crate) fn if_range_matches(value: &HeaderValue, digest: &Digest) -> bool {
    each(
        value.as_bytes(),
        &mut |tag| matches!(tag, Tag::Strong(text) if digest_of(text) == Some(*digest)),
    )
}

/// Returns whether `test` accepts a member of a read's list, which ends at the first malformed one.
fn each(list: &[u8], test: &mut impl FnMut(Tag<'_>) -> bool) -> bool {
    members(list)
        .take_while(|tag| !matches!(tag, Tag::Unquoted(_)))
        .any(test)
}

/// Splits a list of entity tags (RFC 9110, section 8.8.3). Empty members are skipped, and a tag may contain commas.
fn members(mut list: &[u8]) -> impl Iterator<Item = Tag<'_>> {
    fn quoted(text: &[u8]) -> Option<(&[u8], &[u8])> {
        let text = text.strip_prefix(b"\"")?;
        let end = text.iter().position(|&byte| byte == b'"')?;
        Some((&text[..end], &text[end + 1..]))
    }
    std::iter::from_fn(move || {
        while let [b' ' | b'\t' | b',', rest @ ..] = list {
            list = rest;
        }
        let tag;
        (tag, list) = if *list.first()? == b'*' {
            (Tag::Any, &list[1..])
        } else if let Some((text, rest)) = quoted(list) {
            (Tag::Strong(text), rest)
        } else if let Some((text, rest)) = list.strip_prefix(b"W/").and_then(quoted) {
            (Tag::Weak(text), rest)
        } else {
            let end = list.iter().position(|&byte| byte == b',');
            let (text, rest) = list.split_at(end.unwrap_or(list.len()));
            (Tag::Unquoted(text), rest)
        };
        Some(tag)
    })
}

/// Parses the `If-Match` of a write or, with `weak_matches`, its `If-None-Match`. Our own tags may lack their
/// quotes, as they do in JSON. Anything else that is malformed is an error, because ignoring it would let an
/// `If-None-Match` write through. So would a quoted `*`.
fn parse_condition(
    name: &'static str,
    list: &str,
    weak_matches: bool,
) -> Result<register::Tags, Refused> {
    let malformed =
        || Problem::bad_parameter(name, list, "* or up to 1024 ETags, separated by commas");
    let mut tags = members(list.as_bytes()).peekable();
    tags.peek().ok_or_else(malformed)?;
    let (mut digests, mut has_any) = (Vec::new(), false);
    for tag in tags {
        let (digest, is_weak) = match tag {
            Tag::Any => {
                has_any = true;
                continue;
            }
            Tag::Strong(b"*") | Tag::Weak(b"*") if weak_matches => return Err(malformed()),
            Tag::Strong(text) => (digest_of(text), false),
            Tag::Weak(text) => (digest_of(text), true),
            Tag::Unquoted(text) => (
                Some(digest_of(text).ok_or_else(malformed)?),
                text.starts_with(b"W/"),
            ),
        };
        digests.extend(digest.filter(|_| weak_matches || !is_weak));
        if digests.len() > WRITE_TAGS_MAX {
            return Err(malformed());
        }
    }
    Ok(if has_any {
        register::Tags::Any
    } else {
        register::Tags::OneOf(digests)
    })
}

pub(crate) fn parse_precondition(
    if_match: Option<&str>,
    if_none_match: Option<&str>,
    idempotency_key: Option<&str>,
) -> Result<Precondition, Refused> {
    if let Some(key) = idempotency_key
        && !(key.is_ascii() && (1..=IDEMPOTENCY_KEY_LEN_MAX).contains(&key.len()))
    {
        let expected = "1 to 255 ASCII characters";
        return Err(Problem::bad_parameter("Idempotency-Key", key, expected));
    }
    Ok(Precondition {
        condition: Condition {
            if_match: if_match
                .map(|list| parse_condition("If-Match", list, false))
                .transpose()?,
            if_none_match: if_none_match
                .map(|list| parse_condition("If-None-Match", list, true))
                .transpose()?,
        },
        idempotency_key: idempotency_key.map(|key| Update::hash_key(key.as_bytes())),
    })
}

/// Reads the precondition of a write from the request's headers.
pub(crate) fn precondition(call: &Call<'_>) -> Result<Precondition, Refused> {
    let heads = &call.heads;
    if heads.if_modified_since.is_some() || heads.if_unmodified_since.is_some() {
        return Err(Problem::not_linearizable(
            "a date condition",
            "a key can change twice in a second; use `If-Match`",
        ));
    }
    let [if_match, if_none_match, key] = [IF_MATCH, IF_NONE_MATCH, IDEMPOTENCY_KEY].map(|name| {
        let lines = call.parts.headers.get_all(name).iter();
        let lines = lines.map(|line| String::from_utf8_lossy(line.as_bytes()));
        lines.reduce(|list, line| list + "," + line)
    });
    parse_precondition(
        if_match.as_deref(),
        if_none_match.as_deref(),
        key.as_deref(),
    )
}

pub(crate) fn check_idempotency_key(call: &Call<'_>, bucket: &OpenBucket) -> Result<(), KeyError> {
    let given = call.heads.idempotency_key;
    given.map_or(Ok(()), |_| bucket.check_idempotency_key())
}

#[cfg(test)]
mod tests {
    use http::HeaderMap;
    use proptest::prelude::*;
    use torc_protocol::context::etag;
    use torc_protocol::hlc::Hlc;
    use torc_protocol::version::Version;
    use torc_ring::NodeId;

    use super::*;

    fn digest(hash: u64) -> Digest {
        let version = Version {
            hlc: Hlc(1),
            node: NodeId(0),
        };
        Digest { version, hash }
    }

    #[test]
    fn write_conditions_are_parsed_strictly() {
        let (tag, ours) = (
            etag(digest(2)),
            Some(register::Tags::OneOf(vec![digest(2)])),
        );
        let parse = |list: &str, weak| parse_condition("If-Match", list, weak).ok();
        assert_eq!(parse(tag.trim_matches('"'), false), ours);
        assert_eq!(parse(&format!("W/{tag}"), true), ours);
        let too_many = format!("{tag},").repeat(WRITE_TAGS_MAX + 1);
        for malformed in ["", " , ", "\"", "\"*\"", "any", "*x", "\"a\", b", &too_many] {
            assert_eq!(parse(malformed, true), None, "{malformed}");
        }
    }

    proptest! {
        #[test]
        fn reads_and_writes_agree_on_every_list(
            members in prop::collection::vec((0..200_u64, "[a-z, ]{0,4}", "[, \t]{0,3}"), 1..100),
        ) {
            let mut list = String::new();
            for (kind, foreign, separator) in members {
                let member = match kind {
                    0 => "*".to_owned(),
                    1..100 => etag(digest(kind)),
                    100..150 => format!("W/{}", etag(digest(kind - 100))),
                    _ => format!("\"{foreign}\""),
                };
                list.extend([member, separator]);
            }
            let headers = HeaderMap::from_iter([(IF_MATCH, list.parse().unwrap())]);
            let read = Tags(headers.get_all(IF_MATCH));
            let [strong, weak] = [false, true].map(|weak| Condition {
                if_match: Some(parse_condition("If-Match", &list, weak).unwrap()),
                if_none_match: None,
            });
            for digest in (1..8).map(digest) {
                prop_assert_eq!(strong.holds(Some(digest)), read.match_strongly(&digest));
                prop_assert_eq!(weak.holds(Some(digest)), read.match_weakly(&digest));
            }
        }

        #[test]
        fn any_text_is_a_condition_or_a_400(list in "[W/\"*, 1é-]{0,24}") {
            if let Err(problem) = parse_condition("If-Match", &list, true) {
                prop_assert_eq!(problem.status, 400);
            }
        }
    }
}
