//! `XINFO`, which describes a stream, its groups and their consumers.

use bytes::Bytes;

use super::progress::Progress;
use super::records::{Consumer, Group, Pending, Section};
use super::{Id, Outcome, Stream, no_group, subcommand, subcommand_syntax};
use crate::args::{integer, is};
use crate::db::Open;
use crate::{Db, Error, Reply};

/// The default length of the lists of entries in `XINFO STREAM FULL`.
const FULL_COUNT: u64 = 10;
/// The time of a consumer that has never been active.
const NEVER: Reply = Reply::Integer(-1);

type Fields = Vec<(&'static str, Reply)>;

pub(super) fn run(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let subject = subcommand(
        "xinfo",
        &[("stream", -3), ("groups", 3), ("consumers", 4)],
        args,
    )?;
    let stream = &mut db.open(&args[1], Stream)?;
    if !stream.exists() {
        return Err(Error::NO_KEY);
    }
    let details = match (subject, &args[2..]) {
        ("groups", _) => return Ok(each_group(stream, group_summary)),
        ("consumers", [group]) => {
            stream
                .group(group)
                .ok_or_else(|| no_group(&args[1], group))?;
            return Ok(each_consumer(stream, group, consumer_summary));
        }
        (_, []) => stream_summary(stream),
        (_, [full]) if is(full, "full") => stream_details(stream, FULL_COUNT),
        (_, [full, name, given]) if is(full, "full") && is(name, "count") => {
            let count = u64::try_from(integer(given)?).unwrap_or(FULL_COUNT);
            stream_details(stream, if count == 0 { u64::MAX } else { count })
        }
        _ => return Err(subcommand_syntax("[FULL [COUNT count]]", args)),
    };
    let counters = stream.counters();
    let mut fields = vec![
        ("length", Reply::count(stream.len())),
        ("last-generated-id", stream.last_id().reply()),
        ("max-deleted-entry-id", Id::from(counters.deleted).reply()),
        ("entries-added", Reply::count(counters.added)),
        (
            "recorded-first-entry-id",
            stream.first_id().unwrap_or_default().reply(),
        ),
    ];
    fields.extend(details);
    Ok(map(stream, fields))
}

fn map(stream: &mut Open<'_, '_>, fields: Fields) -> Reply {
    if !stream.db.charge(2 * fields.len() * size_of::<Reply>()) {
        return Reply::Null;
    }
    Reply::map(fields.into_iter().map(|(name, value)| (name.into(), value)))
}

/// `describe` gets a group's name, and the fields about its position.
fn each_group(
    stream: &mut Open<'_, '_>,
    describe: impl Fn(&mut Open<'_, '_>, &Bytes, Fields) -> Fields,
) -> Reply {
    let progress = Progress::of(stream);
    let groups: Vec<Group> = stream.records_of(Section::Groups, &[], u64::MAX);
    let replies = groups.into_iter().map(|group| {
        let position = vec![
            ("last-delivered-id", group.last_id.reply()),
            (
                "entries-read",
                group.entries_read.map_or(Reply::Null, Reply::count),
            ),
            (
                "lag",
                progress.lag(&group).map_or(Reply::Null, Reply::count),
            ),
        ];
        let mut fields = describe(stream, &group.name, position);
        fields.insert(0, ("name", Reply::Bulk(group.name)));
        map(stream, fields)
    });
    Reply::Array(replies.collect())
}

fn each_consumer(
    stream: &mut Open<'_, '_>,
    group: &Bytes,
    describe: impl Fn(&mut Open<'_, '_>, &Consumer) -> Fields,
) -> Reply {
    let consumers: Vec<Consumer> = stream.records_of(Section::Consumers, &[group], u64::MAX);
    let replies = consumers.into_iter().map(|consumer| {
        let mut fields = describe(stream, &consumer);
        fields.insert(0, ("name", Reply::Bulk(consumer.name)));
        map(stream, fields)
    });
    Reply::Array(replies.collect())
}

fn stream_summary(stream: &mut Open<'_, '_>) -> Fields {
    let [first, last] = [0, stream.len().saturating_sub(1)].map(|rank| {
        stream
            .entry_replies(rank..rank + 1)
            .pop()
            .unwrap_or(Reply::Null)
    });
    let groups = Reply::count(stream.count_of(Section::Groups, &[]));
    vec![
        ("groups", groups),
        ("first-entry", first),
        ("last-entry", last),
    ]
}

fn group_summary(stream: &mut Open<'_, '_>, group: &Bytes, position: Fields) -> Fields {
    let sections = [
        ("consumers", Section::Consumers),
        ("pending", Section::Pending),
    ];
    let counts =
        sections.map(|(name, section)| (name, Reply::count(stream.count_of(section, &[group]))));
    counts.into_iter().chain(position).collect()
}

fn consumer_summary(stream: &mut Open<'_, '_>, consumer: &Consumer) -> Fields {
    let pending = stream.count_of(Section::Index, &[&consumer.group, &consumer.name]);
    let age = |time_ms| Reply::count(stream.db.now_ms().saturating_sub(time_ms));
    vec![
        ("pending", Reply::count(pending)),
        ("idle", age(consumer.seen_ms)),
        ("inactive", consumer.active_ms.map_or(NEVER, age)),
    ]
}

fn stream_details(stream: &mut Open<'_, '_>, limit: u64) -> Fields {
    let groups = each_group(stream, |stream, group, mut fields| {
        fields.extend(pending_details(stream, Section::Pending, &[group], limit));
        let consumers = each_consumer(stream, group, |stream, consumer| {
            let mut fields = vec![
                ("seen-time", Reply::count(consumer.seen_ms)),
                (
                    "active-time",
                    consumer.active_ms.map_or(NEVER, Reply::count),
                ),
            ];
            fields.extend(pending_details(
                stream,
                Section::Index,
                &[group, &consumer.name],
                limit,
            ));
            fields
        });
        fields.push(("consumers", consumers));
        fields
    });
    vec![
        ("entries", Reply::Array(stream.entry_replies(0..limit))),
        ("groups", groups),
    ]
}

fn pending_details(
    stream: &mut Open<'_, '_>,
    section: Section,
    owners: &[&Bytes],
    limit: u64,
) -> Fields {
    let ranks = stream.ranks_of(section, owners);
    let count = Reply::count(ranks.end - ranks.start);
    let rows = stream.records(ranks, limit).into_iter().map(|it: Pending| {
        let [time, deliveries] = [it.delivered_ms, it.deliveries].map(Reply::count);
        match section {
            Section::Index => stream.row([it.id.reply(), time, deliveries]),
            _ => stream.row([it.id.reply(), Reply::Bulk(it.consumer), time, deliveries]),
        }
    });
    vec![
        ("pel-count", count),
        ("pending", Reply::Array(rows.collect())),
    ]
}
