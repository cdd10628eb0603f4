//! `XGROUP`, which creates and removes groups and consumers.

use bytes::Bytes;

use super::records::{Consumer, Group, Pending, Section, check_name};
use super::{Id, Outcome, Stream, no_group, subcommand, subcommand_syntax};
use crate::args::{integer, is};
use crate::db::Open;
use crate::{Db, Error, Reply};

/// A consumer that gets nothing has its time of last contact stored only this often. Otherwise every poll would be a write,
/// and blocked consumers would wake each other without end.
const SEEN_INTERVAL_MS: u64 = 10_000;

const SUBCOMMANDS: [(&str, i8); 5] = [
    ("create", -5),
    ("setid", -5),
    ("destroy", 4),
    ("createconsumer", 5),
    ("delconsumer", 5),
];

pub(super) fn run(db: &mut Db<'_>, args: &[Bytes]) -> Outcome {
    let action = subcommand("xgroup", &SUBCOMMANDS, args)?;
    let (key, name) = (&args[1], &args[2]);
    let (mut options, mut creates_stream, mut entries_read) = (args.iter().skip(4), false, None);
    let bad_option = || match action {
        "create" => subcommand_syntax("[MKSTREAM] [ENTRIESREAD count]", args),
        _ => subcommand_syntax("[ENTRIESREAD count]", args),
    };
    while let Some(option) = options.next() {
        if action == "create" && is(option, "mkstream") {
            creates_stream = true;
            continue;
        }
        let given = options.next().filter(|_| is(option, "entriesread"));
        entries_read = match integer(given.ok_or_else(bad_option)?)? {
            ..-1 => {
                return Err(Error::fixed(
                    "ERR value for ENTRIESREAD must be positive or -1",
                ));
            }
            number => u64::try_from(number).ok(),
        };
    }
    let mut stream = db.open(key, Stream)?;
    if !stream.exists() && !creates_stream {
        return Err(Error::fixed(
            "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to use the MKSTREAM option to create an empty stream automatically.",
        ));
    }
    let top = stream.last_id();
    let new_group = || {
        let last_id = match &args[3][..] {
            _ if args.len() > 7 => return Err(bad_option()),
            b"$" => top,
            end @ (b"-" | b"+") if action == "setid" => Id::parse_bound(end, false)?,
            id => Id::parse(id, 0)?,
        };
        Ok(Group {
            name: name.clone(),
            last_id,
            entries_read,
        })
    };
    match (action, stream.group(name)) {
        ("create", Some(_)) => new_group().and(Err(Error::fixed(
            "BUSYGROUP Consumer Group name already exists",
        ))),
        ("create", None) => create(&mut stream, &new_group()?),
        ("destroy", None) => Ok(Reply::Integer(0)),
        (_, None) => Err(no_group(key, name)),
        ("destroy", Some(group)) => {
            destroy(&mut stream, &group);
            Ok(Reply::Integer(1))
        }
        ("setid", Some(old)) => {
            stream.store(Some(&old), Some(&new_group()?));
            Ok(Reply::OK)
        }
        ("createconsumer", _) => {
            check_name(stream.db, &args[3])?;
            let is_new = stream.consumer(name, &args[3]).is_none();
            if is_new {
                stream.touch_consumer(name, &args[3], false);
            }
            Ok(Reply::count(is_new))
        }
        _ => Ok(Reply::count(delete_consumer(&mut stream, name, &args[3]))),
    }
}

fn create(stream: &mut Open<'_, '_>, group: &Group) -> Outcome {
    check_name(stream.db, &group.name)?;
    if !stream.has_groups() {
        stream.set_counters_record(true);
    }
    stream.store(None, Some(group));
    Ok(Reply::OK)
}

fn destroy(stream: &mut Open<'_, '_>, group: &Group) {
    let owned = [Section::Consumers, Section::Pending, Section::Index].map(|section| {
        let ranks = stream.ranks_of(section, &[&group.name]);
        stream.range(ranks)
    });
    for entry in owned.into_iter().flatten() {
        stream.store_encoded(Some(entry), None);
    }
    stream.store(Some(group), None);
    if stream.record_counts().items == 1 {
        stream.set_counters_record(false);
    }
}

/// Returns the number of pending entries that the consumer had.
fn delete_consumer(stream: &mut Open<'_, '_>, group: &Bytes, name: &Bytes) -> usize {
    let consumer = stream.consumer(group, name);
    let owned: Vec<Pending> = stream.records_of(Section::Index, &[group, name], u64::MAX);
    for pending in &owned {
        stream.store(Some(pending), None);
    }
    stream.store(consumer.as_ref(), None);
    owned.len()
}

impl Open<'_, '_> {
    /// Records that a consumer has tried to read or claim, and creates it if needed. It `is_active` if it got a pending entry.
    pub(super) fn touch_consumer(&mut self, group: &Bytes, name: &Bytes, is_active: bool) {
        let (old, now_ms) = (self.consumer(group, name), self.db.now_ms());
        let old = old.as_ref();
        // A time in the future stays, or nodes whose clocks differ would keep correcting each other.
        if is_active || old.is_none_or(|it| now_ms.saturating_sub(it.seen_ms) >= SEEN_INTERVAL_MS) {
            let new = Consumer {
                group: group.clone(),
                name: name.clone(),
                seen_ms: now_ms,
                active_ms: is_active.then_some(now_ms).or_else(|| old?.active_ms),
            };
            self.store(old, Some(&new));
        }
    }
}
