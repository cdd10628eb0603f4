//! `XREAD` and `XREADGROUP`. They never wait here: one that finds nothing reports what it would wait for.

use std::time::Duration;

use bytes::Bytes;

use super::progress::Progress;
use super::records::{Pending, check_name};
use super::{Id, Outcome, Stream, no_key_or_group};
use crate::args::{integer, is};
use crate::commands::{blocking, members};
use crate::db::Open;
use crate::{Blocked, Db, Error, Protocol, Reply};

/// Without `COUNT`, a group gets at most this many new entries of a stream, and about this many bytes. If it took all, a
/// backlog beyond the limits of one command would stop its consumers for good.
const BATCH_ENTRIES: u64 = 10_000;
const BATCH_BYTES: usize = 4 << 20;
/// The number of leaves from which the size of a batch is estimated.
const BATCH_LEAVES: u64 = 1_024;

#[derive(Default)]
struct Request<'a> {
    /// The group and the consumer.
    reader: Option<(&'a Bytes, &'a Bytes)>,
    count: Option<u64>,
    blocks: bool,
    timeout: Option<Duration>,
    skips_pending: bool,
    keys: &'a [Bytes],
    ids: &'a [Bytes],
}

impl Blocked {
    /// Returns the consumer group for which an `XREADGROUP` waits. It must also be repeated when its key is removed.
    pub fn group(&self) -> Option<&Bytes> {
        let is_group_read = self.kind == Stream && is(self.args.first()?, "group");
        self.args.get(1).filter(|_| is_group_read)
    }
}

/// Splits off the next option with its values. `STREAMS` takes all the rest.
fn next_option<'a>(args: &mut &'a [Bytes]) -> Option<(&'a Bytes, &'a [Bytes])> {
    let name = args.split_off_first()?;
    let lengths = [
        ("streams", args.len()),
        ("group", 2),
        ("count", 1),
        ("block", 1),
    ];
    let len = lengths
        .iter()
        .find(|it| is(name, it.0))
        .map_or(0, |it| it.1);
    Some((name, args.split_off(..len)?))
}

/// Returns the keys among the arguments. A group or a consumer may be named `streams`.
pub(crate) fn keys(mut args: &[Bytes]) -> Option<&[Bytes]> {
    let (_, values) =
        std::iter::from_fn(|| next_option(&mut args)).find(|it| is(it.0, "streams"))?;
    Some(&values[..values.len() / 2])
}

impl<'a> Request<'a> {
    fn parse(db: &Db<'_>, mut args: &'a [Bytes], is_group: bool) -> Result<Self, Error> {
        let mut request = Self::default();
        while request.keys.is_empty() {
            match next_option(&mut args).ok_or(Error::SYNTAX)? {
                (name, [given]) if is(name, "count") => {
                    request.count = u64::try_from(integer(given)?).ok().filter(|it| *it > 0);
                }
                (name, [given]) if is(name, "block") => {
                    let invalid = |_| Error::fixed("ERR timeout is not an integer or out of range");
                    request.timeout = blocking::timeout(db, integer(given).map_err(invalid)?)?;
                    request.blocks = true;
                }
                (name, [group, consumer]) if is_group && is(name, "group") => {
                    request.reader = Some((group, consumer));
                }
                (name, _) if is_group && is(name, "noack") => request.skips_pending = true,
                (name, _) if !is(name, "streams") => return Err(Error::SYNTAX),
                (_, values) if values.len() % 2 == 1 => {
                    let (command, id) = if is_group {
                        ("xreadgroup", '>')
                    } else {
                        ("xread", '$')
                    };
                    return Err(Error::invalid(format!(
                        "Unbalanced '{command}' list of streams: for each stream key an ID or '{id}' must be specified."
                    )));
                }
                (_, values) => (request.keys, request.ids) = values.split_at(values.len() / 2),
            }
        }
        Ok(request)
    }

    /// Returns the entries of each stream. If there are none, records the wait, and the arguments of the next attempt.
    fn finish(&self, db: &mut Db<'_>, found: Vec<(Bytes, Reply)>, args: Vec<Bytes>) -> Reply {
        if found.is_empty() {
            db.effects.blocked = self.blocks.then(|| Blocked {
                keys: self.keys.to_vec(),
                kind: Stream,
                timeout: self.timeout,
                args,
            });
            return Reply::NullArray;
        }
        match db.context.protocol {
            Protocol::Resp2 => members::pairs(Protocol::Resp3, found.into_iter()),
            Protocol::Resp3 => Reply::map(found),
        }
    }
}

pub(super) fn plain(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let request = Request::parse(db, args, false)?;
    let (mut found, mut next_args) = (Vec::new(), args[..args.len() - request.ids.len()].to_vec());
    for (key, id) in request.keys.iter().zip(request.ids) {
        let mut stream = db.open(key, Stream)?;
        let after = match &id[..] {
            b"$" => stream.last_id(),
            id => Id::parse(id, 0)?,
        };
        next_args.push(after.to_string().into());
        let start = stream.rank_after(after);
        let entries =
            stream.entry_replies(start..start.saturating_add(request.count.unwrap_or(u64::MAX)));
        found.extend((!entries.is_empty()).then(|| (key.clone(), Reply::Array(entries))));
    }
    Ok(request.finish(db, found, next_args))
}

pub(super) fn in_group(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let request = Request::parse(db, args, true)?;
    let reader @ (group, consumer) = request
        .reader
        .ok_or(Error::fixed("ERR Missing GROUP option for XREADGROUP"))?;
    check_name(db, consumer)?;
    check_name(db, group)?;
    let check = |(key, id): (&Bytes, &Bytes)| match (db.open(key, Stream)?.group(group), &id[..]) {
        (None, _) => Err(no_key_or_group(
            key,
            group,
            " in XREADGROUP with GROUP option",
        )),
        (_, b"$") => Err(Error::fixed(
            "ERR The $ ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer by specifying a proper ID, or use the > ID to get new messages. The $ ID would just return an empty result set.",
        )),
        (_, b">") => Ok(Id::MAX),
        (_, id) => Id::parse(id, 0),
    };
    // Nothing is delivered unless all streams pass. Checking goes on after an error, so that one run finds all their pages.
    let checked: Vec<_> = request.keys.iter().zip(request.ids).map(check).collect();
    let mut found = Vec::new();
    for (key, after) in request
        .keys
        .iter()
        .zip(checked.into_iter().collect::<Result<Vec<_>, _>>()?)
    {
        let mut stream = db.open(key, Stream)?;
        let entries = match after {
            Id::MAX => deliver_new(&mut stream, reader, &request),
            Id(after) => Some(deliver_again(
                &mut stream,
                reader,
                Id(after + 1),
                request.count,
            )),
        };
        let is_active = after == Id::MAX && entries.is_some() && !request.skips_pending;
        stream.touch_consumer(group, consumer, is_active);
        found.extend(entries.map(|it| (key.clone(), Reply::Array(it))));
    }
    // Options may have any order, and `Blocked::group` needs this one first.
    let first = [
        Bytes::from_static(b"GROUP"),
        group.clone(),
        consumer.clone(),
    ];
    Ok(request.finish(db, found, [&first, args].concat()))
}

/// Returns the rank at which a batch ends that begins after this ID, at the rank `start`.
fn batch_end(stream: &mut Open<'_, '_>, after: Id, start: u64) -> u64 {
    let (end, mut bytes) = (stream.len().min(start + BATCH_ENTRIES), 0);
    let leaves = stream.leaves(&after.key(), BATCH_LEAVES.min(end - start + 1) as usize);
    let excess = leaves.found.into_iter().find(|leaf| {
        bytes += leaf.bytes();
        bytes > BATCH_BYTES
    });
    let bound = excess
        .map(|leaf| leaf.low)
        .or(leaves.next.filter(|_| end - start >= BATCH_LEAVES));
    bound.map_or(end, |key| stream.rank(&key).clamp(start + 1, end))
}

/// Returns the entries that the group has not seen, if there are any.
fn deliver_new(
    stream: &mut Open<'_, '_>,
    (name, consumer): (&Bytes, &Bytes),
    request: &Request<'_>,
) -> Option<Vec<Reply>> {
    let old = stream.group(name)?;
    let start = Some(stream.rank_after(old.last_id)).filter(|it| *it < stream.len())?;
    let end = match request.count {
        Some(count) => start.saturating_add(count),
        None => batch_end(stream, old.last_id, start),
    };
    let (progress, mut group, mut replies) = (Progress::of(stream), old.clone(), Vec::new());
    for entry in stream.entries(start..end) {
        let id = Id::of_key(&entry.0);
        progress.advance(&mut group, id);
        replies.push(stream.entry_reply(entry));
        if !request.skips_pending {
            // It can be pending already after `XGROUP SETID` or `XCLAIM FORCE`.
            let earlier = stream.pending(name, id);
            let pending = Pending {
                group: name.clone(),
                id,
                consumer: consumer.clone(),
                delivered_ms: stream.db.now_ms(),
                deliveries: 1,
            };
            stream.store(earlier.as_ref(), Some(&pending));
        }
    }
    stream.store(Some(&old), Some(&group));
    Some(replies)
}

/// Returns the consumer's pending entries from an ID on. One that was deleted has no fields.
fn deliver_again(
    stream: &mut Open<'_, '_>,
    (group, consumer): (&Bytes, &Bytes),
    first: Id,
    count: Option<u64>,
) -> Vec<Reply> {
    let ranks = stream.pending_ranks(group, Some(consumer), [first, Id::MAX]);
    let owned: Vec<Pending> = stream.records(ranks, count.unwrap_or(u64::MAX));
    let deliver = |old: Pending| {
        let Some(entry) = stream.entry(old.id) else {
            return stream.row([old.id.reply(), Reply::NullArray]);
        };
        let new = Pending {
            delivered_ms: stream.db.now_ms(),
            deliveries: old.deliveries.saturating_add(1),
            ..old.clone()
        };
        stream.store(Some(&old), Some(&new));
        stream.entry_reply(entry)
    };
    owned.into_iter().map(deliver).collect()
}
