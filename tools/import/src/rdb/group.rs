//! A consumer group in an RDB file. It lists its pending entries first, and then each consumer with the IDs that it owns.

use std::collections::BTreeMap;
use std::io::Read;

use super::decode::{Decoder, Parsed, corrupt};
use crate::collection::Builder;
use crate::collection::groups::{LONG_NAME, NAME_BYTES_MAX};

struct Delivery {
    time_ms: i64,
    count: u64,
    /// The position of its consumer.
    owner: Option<usize>,
}

fn text(value: impl std::fmt::Display) -> Vec<u8> {
    format!("{value}").into_bytes()
}

fn time_ms(input: &mut Decoder<impl Read>) -> Parsed<i64> {
    input.array().map(i64::from_le_bytes)
}

fn raw_id(input: &mut Decoder<impl Read>) -> Parsed<u128> {
    input.array().map(u128::from_be_bytes)
}

/// Adds the items of a group to a stream with this version of the encoding. Returns the reason if torc cannot store it.
pub(super) fn read(
    input: &mut Decoder<impl Read>,
    version: u8,
    builder: &mut Builder,
) -> Parsed<Option<&'static str>> {
    let (group, last_id) = (
        input.string()?,
        format!("{}-{}", input.length()?, input.length()?),
    );
    let entries_read = if version >= 2 {
        input.length()?.cast_signed()
    } else {
        -1
    };
    let mut has_long_name = group.len() > NAME_BYTES_MAX;
    builder.push(&[
        &b"group"[..],
        &group,
        last_id.as_bytes(),
        &text(entries_read),
    ]);

    let (mut pending, mut consumers) = (BTreeMap::new(), Vec::new());
    input.each(|input| {
        let (id, time_ms, count) = (raw_id(input)?, time_ms(input)?, input.length()?);
        let earlier = pending.insert(
            id,
            Delivery {
                time_ms,
                count,
                owner: None,
            },
        );
        earlier.map_or(Ok(()), |_| Err(corrupt("pending entry")))
    })?;
    input.each(|input| {
        let (name, seen_ms) = (input.string()?, time_ms(input)?);
        let active_ms = if version >= 3 {
            time_ms(input)?
        } else {
            seen_ms
        };
        input.each(|input| {
            let delivery = pending
                .get_mut(&raw_id(input)?)
                .filter(|it| it.owner.is_none());
            delivery.ok_or_else(|| corrupt("pending entry"))?.owner = Some(consumers.len());
            Ok(())
        })?;
        has_long_name |= name.len() > NAME_BYTES_MAX;
        if !has_long_name {
            builder.push(&[
                &b"consumer"[..],
                &group,
                &name,
                &text(seen_ms),
                &text(active_ms),
            ]);
            consumers.push(name);
        }
        Ok(())
    })?;
    if version >= 5 {
        // The entries that `XNACK` has released. They are pending without an owner.
        input.each(|it| raw_id(it).map(drop))?;
    }
    if has_long_name {
        return Ok(Some(LONG_NAME));
    }
    for (
        id,
        Delivery {
            time_ms,
            count,
            owner,
        },
    ) in pending
    {
        let Some(owner) = owner else {
            return Ok(Some("the stream has pending entries without a consumer"));
        };
        let id = format!("{}-{}", id >> 64, id as u64);
        builder.push(&[
            &b"pending"[..],
            &group,
            id.as_bytes(),
            &consumers[owner],
            &text(time_ms),
            &text(count),
        ]);
    }
    Ok(None)
}
