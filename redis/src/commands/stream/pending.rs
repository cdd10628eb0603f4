//! Commands on the entries that a group has delivered: `XACK`, `XPENDING`, `XCLAIM` and `XAUTOCLAIM`.

use bytes::Bytes;

use super::records::{Consumer, Group, Pending, Record as _, Section, check_name};
use super::{Id, Outcome, Stream, no_key_or_group};
use crate::args::{integer, is};
use crate::db::Open;
use crate::{Db, Error, Reply, quoted};

/// The default and the highest `COUNT` of `XAUTOCLAIM`.
const SCAN_COUNT: u64 = 100;
const SCAN_COUNT_MAX: i64 = i64::MAX / 16;
/// `XAUTOCLAIM` examines up to this many pending entries for each that it may return.
const SCAN_FACTOR: u64 = 10;

/// Opens the stream and the group that the first two arguments name.
fn open<'o, 'a>(db: &'o mut Db<'a>, args: &[Bytes]) -> Result<(Open<'o, 'a>, Group), Error> {
    let mut stream = db.open(&args[0], Stream)?;
    let group = stream.group(&args[1]);
    Ok((
        stream,
        group.ok_or_else(|| no_key_or_group(&args[0], &args[1], ""))?,
    ))
}

pub(super) fn acknowledge(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (mut stream, mut count) = (db.open(&args[0], Stream)?, 0);
    if stream.group(&args[1]).is_some() {
        let ids = args[2..].iter().map(|it| Id::parse(it, 0));
        for id in ids.collect::<Result<Vec<_>, _>>()? {
            let pending = stream.pending(&args[1], id);
            stream.store(pending.as_ref(), None);
            count += i64::from(pending.is_some());
        }
    }
    Ok(Reply::Integer(count))
}

pub(super) fn list(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (min_idle_ms, rest) = match &args[2..] {
        [] => return Ok(summary(&mut open(db, args)?.0, &args[1])),
        rest if !(3..=6).contains(&rest.len()) => return Err(Error::SYNTAX),
        [name, given, rest @ ..] if is(name, "idle") => (integer(given)?.max(0) as u64, rest),
        rest => (0, rest),
    };
    let [first, last, count, consumer @ ..] = rest else {
        return Err(Error::SYNTAX);
    };
    let count = integer(count)?.max(0) as u64;
    let ids = [Id::parse_bound(first, false)?, Id::parse_bound(last, true)?];
    let (now_ms, (mut stream, group)) = (db.now_ms(), open(db, args)?);
    let (ranks, mut found) = (
        stream.pending_ranks(&group.name, consumer.first(), ids),
        Vec::new(),
    );
    if count > 0 {
        stream.search(ranks, false, |_, entry| {
            found.extend(Pending::decode(entry).filter(|it| it.idle_ms(now_ms) >= min_idle_ms));
            (found.len() as u64) < count
        });
    }
    let rows = found.into_iter().map(|it| {
        let idle = Reply::count(it.idle_ms(now_ms));
        stream.row([
            it.id.reply(),
            Reply::Bulk(it.consumer),
            idle,
            Reply::count(it.deliveries),
        ])
    });
    Ok(Reply::Array(rows.collect()))
}

/// Returns the number of pending entries, the lowest and the highest ID, and the number of each consumer that has any.
fn summary(stream: &mut Open<'_, '_>, group: &Bytes) -> Reply {
    let ranks = stream.ranks_of(Section::Pending, &[group]);
    if ranks.is_empty() {
        return stream.row([
            Reply::Integer(0),
            Reply::Null,
            Reply::Null,
            Reply::NullArray,
        ]);
    }
    let [first, last] = [ranks.start, ranks.end - 1].map(|rank| {
        let pending = stream.at(rank).and_then(Pending::decode);
        pending.map_or(Reply::Null, |it| it.id.reply())
    });
    let mut owners = Vec::new();
    for Consumer { name, .. } in stream.records_of(Section::Consumers, &[group], u64::MAX) {
        if let count @ 1.. = stream.count_of(Section::Index, &[group, &name]) {
            owners.push(stream.row([Reply::Bulk(name), Reply::bulk(count.to_string())]));
        }
    }
    stream.row([
        Reply::count(ranks.end - ranks.start),
        first,
        last,
        Reply::Array(owners),
    ])
}

/// Moves pending entries to one consumer.
#[derive(Default)]
struct Claim {
    group: Bytes,
    consumer: Bytes,
    min_idle_ms: u64,
    /// The new time of delivery, instead of the present.
    delivered_ms: Option<u64>,
    /// The new number of deliveries.
    deliveries: Option<u64>,
    returns_ids: bool,
    claimed: Vec<Reply>,
    /// The IDs that were pending, although their entries are deleted.
    dropped: Vec<Reply>,
}

fn number(text: &[u8], what: &str, command: &str) -> Result<i64, Error> {
    integer(text).map_err(|_| Error::invalid(format!("Invalid {what} argument for {command}")))
}

impl Claim {
    fn new(db: &mut Db<'_>, args: &[Bytes], command: &str) -> Result<Self, Error> {
        check_name(db, &args[2])?;
        Ok(Self {
            group: args[1].clone(),
            consumer: args[2].clone(),
            min_idle_ms: number(&args[3], "min-idle-time", command)?.max(0) as u64,
            ..Self::default()
        })
    }

    /// Claims an entry unless it was delivered too recently. `old` is `None` if it is not pending yet.
    fn take(&mut self, stream: &mut Open<'_, '_>, id: Id, old: Option<&Pending>) {
        let now_ms = stream.db.now_ms();
        let Some(entry) = stream.entry(id) else {
            stream.store(old, None);
            return self.dropped.push(id.reply());
        };
        if old.is_some_and(|it| it.idle_ms(now_ms) < self.min_idle_ms) {
            return;
        }
        let counted = old
            .map_or(1, |it| it.deliveries)
            .saturating_add((!self.returns_ids).into());
        let new = Pending {
            group: self.group.clone(),
            id,
            consumer: self.consumer.clone(),
            delivered_ms: self.delivered_ms.map_or(now_ms, |it| it.min(now_ms)),
            deliveries: self.deliveries.unwrap_or(counted),
        };
        stream.store(old, Some(&new));
        self.claimed.push(if self.returns_ids {
            id.reply()
        } else {
            stream.entry_reply(entry)
        });
    }

    /// Returns the claimed entries and the dropped IDs.
    fn finish(self, stream: &mut Open<'_, '_>) -> (Reply, Reply) {
        stream.touch_consumer(&self.group, &self.consumer, !self.claimed.is_empty());
        (Reply::Array(self.claimed), Reply::Array(self.dropped))
    }
}

pub(super) fn claim(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let (mut stream, group) = open(db, args)?;
    let mut claim = Claim::new(stream.db, args, "XCLAIM")?;
    let ids: Vec<_> = args[4..]
        .iter()
        .map_while(|it| Id::parse(it, 0).ok())
        .collect();
    let (mut options, mut is_forced, mut last_id) = (args[4 + ids.len()..].iter(), false, Id(0));
    while let Some(option) = options.next() {
        let unknown = || Error::invalid(format!("Unrecognized XCLAIM option '{}'", quoted(option)));
        let mut value = || options.next().ok_or_else(unknown);
        let mut unsigned =
            |what| Ok::<_, Error>(u64::try_from(number(value()?, what, "XCLAIM")?).ok());
        match &option.to_ascii_lowercase()[..] {
            b"force" => is_forced = true,
            b"justid" => claim.returns_ids = true,
            b"idle" => {
                claim.delivered_ms =
                    unsigned("IDLE option")?.and_then(|it| stream.db.now_ms().checked_sub(it));
            }
            b"time" => claim.delivered_ms = unsigned("TIME option")?,
            b"retrycount" => claim.deliveries = unsigned("RETRYCOUNT option")?,
            b"lastid" => last_id = Id::parse(value()?, 0)?,
            _ => return Err(unknown()),
        }
    }
    if last_id > group.last_id {
        stream.store(
            Some(&group),
            Some(&Group {
                last_id,
                ..group.clone()
            }),
        );
    }
    for id in ids {
        let old = stream.pending(&group.name, id);
        if old.is_some() || is_forced {
            claim.take(&mut stream, id, old.as_ref());
        }
    }
    Ok(claim.finish(&mut stream).0)
}

pub(super) fn claim_idle(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let mut claim = Claim::new(db, args, "XAUTOCLAIM")?;
    let (first, mut options, mut count) = (
        Id::parse_bound(&args[4], false)?,
        args[5..].iter(),
        SCAN_COUNT,
    );
    while let Some(option) = options.next() {
        if is(option, "justid") {
            claim.returns_ids = true;
            continue;
        }
        let given = options.next().filter(|_| is(option, "count"));
        count = match integer(given.ok_or(Error::SYNTAX)?) {
            Ok(count @ 1..=SCAN_COUNT_MAX) => count as u64,
            _ => return Err(Error::fixed("ERR COUNT must be > 0")),
        };
    }
    let (mut stream, group) = open(db, args)?;
    let (ranks, mut cursor) = (
        stream.pending_ranks(&group.name, None, [first, Id::MAX]),
        Id(0),
    );
    let (lowest, deleted) = (stream.first_id(), Id::from(stream.counters().deleted));
    for (examined, old) in (0..).zip(stream.records::<Pending>(ranks, count * SCAN_FACTOR + 1)) {
        if count * SCAN_FACTOR == examined
            || (claim.claimed.len() + claim.dropped.len()) as u64 == count
        {
            cursor = old.id;
            break;
        }
        // Workers poll with this command, so it does not read the pages of entries that are in progress.
        let may_be_deleted = old.id <= deleted || lowest.is_none_or(|lowest| old.id < lowest);
        if may_be_deleted || old.idle_ms(stream.db.now_ms()) >= claim.min_idle_ms {
            claim.take(&mut stream, old.id, Some(&old));
        }
    }
    let (claimed, dropped) = claim.finish(&mut stream);
    Ok(Reply::Array(vec![cursor.reply(), claimed, dropped]))
}
