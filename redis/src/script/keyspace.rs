//! `KEYS` and `SCAN` in scripts.
//!
//! The node lists the keys before the run. The run reads each of them, so it misses only keys that others have created since.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::args::{cursor, glob, integer, is};
use crate::{Db, Error, Kind, Reply, Stop};

fn matching(db: &mut Db<'_>, pattern: &Bytes) -> Result<BTreeSet<Bytes>, Error> {
    let glob = glob(pattern)?;
    let Some(listed) = db.context.host.listed_keys(pattern) else {
        db.stop(Stop::NeedsListing(pattern.clone()));
        return Ok(BTreeSet::new());
    };
    let work = db.written.iter().map(|key| key.len() * glob.steps());
    if !db.charge(work.chain(listed.iter().map(Bytes::len)).sum()) {
        return Ok(BTreeSet::new());
    }
    let written = db.written.iter().filter(|key| glob.matches(key));
    let mut keys: BTreeSet<_> = listed.iter().chain(written).cloned().collect();
    keys.retain(|key| {
        db.declare_read(key);
        db.get(key).is_some()
    });
    Ok(keys)
}

pub(super) fn keys(db: &mut Db<'_>, args: &[Bytes]) -> Result<Reply, Error> {
    let [pattern] = args else {
        return Err(Error::arity("keys"));
    };
    Ok(Reply::bulks(matching(db, pattern)?))
}

/// Returns all keys in one page.
pub(super) fn scan(db: &mut Db<'_>, args: &[Bytes]) -> Result<Reply, Error> {
    cursor(args.first().ok_or_else(|| Error::arity("scan"))?)?;
    let (mut pattern, mut kind) = (Bytes::from_static(b"*"), None);
    for option in args[1..].chunks(2) {
        match option {
            [name, value] if is(name, "match") => pattern = value.clone(),
            [name, value] if is(name, "type") => kind = Some(value),
            [name, value] if is(name, "count") && integer(value)? > 0 => {}
            _ => return Err(Error::SYNTAX),
        }
    }
    let mut keys = matching(db, &pattern)?;
    if let Some(kind) = kind {
        keys.retain(|key| db.get(key).is_some_and(|it| is(kind, Kind::name_of(it))));
    }
    Ok(Reply::Array(vec![Reply::bulk("0"), Reply::bulks(keys)]))
}
